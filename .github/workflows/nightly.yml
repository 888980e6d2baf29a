# Every test, with branch coverage, on the oldest and on the newest PostgreSQL that Coterie supports.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-all:
    name: PostgreSQL ${{ matrix.postgres }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        postgres: ["14", "18"]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/upgrades runs the previous release.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v7
        with:
          go-version: stable
          cache: false
      - uses: mamba-org/setup-micromamba@v3
      # Root installs the system's packages, and makes network namespaces.
      - run: >
          sudo env "PATH=$PATH" make test-all POSTGRES=${{ matrix.postgres }}
          ARGS="--cov --cov-report=term --cov-report=html:build/coverage-report"
      - uses: actions/upload-artifact@v7
        if: ${{ !cancelled() }}
        with:
          name: coverage-${{ matrix.postgres }}
          path: build/coverage-report
