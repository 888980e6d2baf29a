# Every test, with branch coverage, on the oldest and on the newest Python and PostgreSQL that Coterie supports.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-all:
    name: Python ${{ matrix.python }}, PostgreSQL ${{ matrix.postgres }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", postgres: "14" }
          - { python: "3.15", postgres: "18" }
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/upgrades runs the previous release.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      # Root installs the system's packages, and makes network namespaces.
      - run: >
          sudo env "PATH=$PATH" make test-all PYTHON=python${{ matrix.python }} POSTGRES=${{ matrix.postgres }}
          ARGS="--cov --cov-report=term --cov-report=html:build/coverage-report"
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: coverage-${{ matrix.python }}
          path: build/coverage-report
