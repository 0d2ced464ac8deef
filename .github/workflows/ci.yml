# Runs the checks that are required before a merge. docs/internals/releasing.md says what has been tested of this file.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # A fixed version, because each new one has new lints, which would fail changes that have nothing to do with them.
      - name: Install Rust
        run: |
          rustup toolchain install 1.95.0 --profile minimal --component clippy,rustfmt
          rustup default 1.95.0
      # With conda, the scripts download RocksDB instead of compiling it. Not all runners have it.
      - name: Offer conda to the scripts
        run: '[ -z "${CONDA:-}" ] || echo "$CONDA/condabin" >>"$GITHUB_PATH"'
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            ~/.cache/warren
          key: check-${{ matrix.runner }}-${{ hashFiles('Cargo.lock', '.github/workflows/ci.yml') }}
      - run: .ci/run

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny
      - run: cargo deny check

  workflows:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check the workflows with actionlint
        run: |
          "$CONDA/condabin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/lint" --override-channels --channel conda-forge actionlint
          "$RUNNER_TEMP/lint/bin/actionlint"
