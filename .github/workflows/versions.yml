# A new release of an ORM, a web framework or a task queue can break our patches without any change on our side.
name: Versions

on:
  schedule:
    - cron: "17 4 * * 1" # every Monday
  workflow_dispatch:

permissions:
  contents: read

jobs:
  versions:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { packages: oldest, python: "3.14" } # the oldest drivers have no build for 3.15
          - { packages: newest, python: "3.15" }
    # This is Debian 12 with a compiler.
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --init
    steps:
      - name: Install PostgreSQL, MariaDB and Redis
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends libmariadb-dev pkg-config postgresql mariadb-server redis-server
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install MySQL
        run: micromamba create --quiet --yes --prefix /opt/coordlib-mysql --override-channels -c conda-forge mysql-server
      # MySQL comes last on the PATH, so that its other programs do not hide the system's.
      - run: PATH=$PATH:/opt/coordlib-mysql/bin make versions-${{ matrix.packages }}
