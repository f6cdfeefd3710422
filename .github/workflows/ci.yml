name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # .ci/run needs root, Python 3.15 and Debian's packages. --init reaps orphaned processes.
    container:
      image: python:3.15-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-go@v6
        with:
          go-version-file: benchmarks/hashicorp/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      # The checkout belongs to another user, and the commit id chooses the samples.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test PYTHON=python ARGS=--medium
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
