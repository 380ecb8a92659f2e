name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # This job needs no container and few packages, so it gives a pull request its first answer.
  quick:
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-latest
    timeout-minutes: 20
    strategy:
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make lint
      - run: make test

  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 100
    # .ci/run installs Debian packages. The fault tests need privileges to create network namespaces and loop devices,
    # and an init process to reap the processes that they orphan.
    container:
      image: python:3.14-bookworm # Debian 12. Ray, which a guide uses, has no build for Python 3.15.
      options: --privileged --init --volume /dev:/dev
    steps:
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2 # .ci/run installs MySQL from conda-forge
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ github.event_name == 'push' && 'full' || '' }}

  # The container above has only one Python, so this job checks the wheel on the others.
  wheel:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.14
            3.15
      - run: .ci/wheel

  macos:
    runs-on: macos-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make demo
      - run: make test ARGS="tests/unit tests/integration/test_local_dir.py tests/project/test_readme.py"
