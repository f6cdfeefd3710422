name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    # .ci/run needs root, Python 3.15 and Debian's packages. --init reaps orphaned processes.
    container: &debian
      image: python:3.15-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v6
      - &go
        uses: actions/setup-go@v6
        with:
          go-version-file: benchmarks/hashicorp/go.mod
          cache: false
      # The checkout belongs to another user.
      - &trust
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make check

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container: *debian
    strategy:
      fail-fast: false
      matrix:
        part: [tests, rounds, simulation, explorer, crash, fuzz, clusters, bugs, mutants, oracles, environments, suites]
    steps:
      - uses: actions/checkout@v6
      - *go
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - *trust
      - run: make check-full PART=${{ matrix.part }}

  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test PYTHON=python
      - run: .venv/bin/python -m pytest tests/platforms/development
        if: ${{ !cancelled() }}

  windows:
    runs-on: windows-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The `test` extra has packages that do not run on Windows.
      - run: >-
          python -m pip install --editable ".[cron,hashicorp,simulation,tls,web]"
          django freezegun pytest pytest-django pytest-timeout setuptools tzdata
      - run: python -m pytest tests/platforms/development
