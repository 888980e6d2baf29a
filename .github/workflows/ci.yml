# The targets of .ci/run, `make dist`, and the fast tests on macOS.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [check, test, test-slow, dist]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/upgrades runs the previous release.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
        if: matrix.target == 'test-slow' || matrix.target == 'dist'
      # Root installs the system's packages, and makes network namespaces.
      - run: sudo env "PATH=$PATH" make ${{ matrix.target }}
        if: matrix.target == 'test-slow'
      - run: make ${{ matrix.target }}
        if: matrix.target != 'test-slow'

  macos:
    name: make test on macOS
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make test
