# Searches for faults that the fixed seeds of CI miss, and checks that the simulation still finds the faults of its mutants.
name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        command:
          # Begins at a random seed. The log of a failure has the seed and the shrunk scenario.
          - scripts/simulate 10000
          - scripts/simulate --mutants
          # Includes the measurements, which a release leaves out.
          - scripts/check --long
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The long tests take the released commits from the history.
          fetch-depth: 0
      # The checkout belongs to the runner's user, so git would refuse it to the container's root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/release tools
      - run: ${{ matrix.command }}
