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
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make lint
      - run: make test

  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 100
    # .ci/run installs Debian packages. The fault tests need privileges to create network namespaces and loop devices,
    # and an init process to reap the processes that they orphan.
    container:
      image: python:3.15-bookworm # Debian 12
      options: --privileged --init --volume /dev:/dev
    steps:
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 2 # a pull request is checked out as a merge, whose first parent is its base
      - uses: mamba-org/setup-micromamba@v2 # .ci/run installs MySQL and Python 3.14 from conda-forge
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ github.event_name == 'push' && 'full' || 'since HEAD^' }}

  macos:
    runs-on: macos-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make demo
      - run: make test ARGS="tests/unit tests/integration/test_local_dir.py tests/project/test_readme.py"
