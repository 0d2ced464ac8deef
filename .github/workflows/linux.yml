# Builds and tests everything of a release for Linux on one architecture. release.yml calls it for each.
name: Linux

on:
  workflow_call:
    inputs:
      runner: { type: string, required: true }
      architecture: { type: string, required: true }

permissions:
  contents: read

env:
  WARREN_COMMIT: ${{ github.sha }}

jobs:
  packages:
    runs-on: ${{ inputs.runner }}
    # The packages need the glibc of the system that builds them, and Debian 12 has an older one than the runners.
    container: rust:1.100.1-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/release linux dist
      - uses: actions/upload-artifact@v4
        with:
          name: files-linux-${{ inputs.architecture }}
          path: dist
          if-no-files-found: error

  # Tests the program that will be published. The measurements are left out, because other jobs share the runner.
  long:
    needs: packages
    runs-on: ${{ inputs.runner }}
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The long tests take the released commits from the history.
          fetch-depth: 0
      # The checkout belongs to the runner's user, so git would refuse it to the container's root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/download-artifact@v4
        with:
          name: files-linux-${{ inputs.architecture }}
          path: /tmp/files
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/release tools
      - run: scripts/release long /tmp/files

  images:
    needs: packages
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: files-linux-${{ inputs.architecture }}
          path: /tmp/files
      - run: scripts/release images /tmp/files images.tar
      - uses: actions/upload-artifact@v4
        with:
          name: images-${{ inputs.architecture }}
          path: images.tar
