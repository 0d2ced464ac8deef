# Builds and publishes a release when a tag such as v0.1.0 is pushed. Started by hand, it builds everything and
# publishes nothing. Linux on x86-64 makes the release; each other platform adds its files if its own jobs pass.
# The steps are in scripts/release, and docs/internals/releasing.md says what has been tested of them.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  WARREN_COMMIT: ${{ github.sha }}

jobs:
  notes:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/release notes dist
      - run: scripts/release chart dist
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: dist

  site:
    needs: notes
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/book
      - uses: actions/upload-pages-artifact@v3
        with:
          path: site

  linux:
    needs: notes
    uses: ./.github/workflows/linux.yml
    with: { runner: ubuntu-24.04, architecture: amd64 }

  arm:
    needs: notes
    uses: ./.github/workflows/linux.yml
    with: { runner: ubuntu-24.04-arm, architecture: arm64 }

  macos:
    needs: notes
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: rustup default 1.100.1
      - run: scripts/release macos dist
      - uses: actions/upload-artifact@v4
        with:
          name: files-${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  # Nothing leaves the workflow before this job.
  publish:
    if: github.event_name == 'push'
    needs: linux
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions: { contents: write, packages: write }
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: "{notes,*-amd64}"
      - run: scripts/release push images-amd64/images.tar amd64
      - run: scripts/release create notes
      - run: scripts/release upload files-linux-amd64 linux-x86_64

  publish-arm:
    needs: [publish, arm]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions: { contents: write, packages: write }
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: "*-arm64"
      - run: scripts/release push images-arm64/images.tar amd64 arm64
      - run: scripts/release upload files-linux-arm64 linux-aarch64

  # Also runs if one of the two builds has failed. The other one has left its files all the same.
  publish-macos:
    if: ${{ !cancelled() && needs.publish.result == 'success' }}
    needs: [publish, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions: { contents: write }
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: files-macos-*
          path: dist
          merge-multiple: true
      - run: scripts/release upload dist macos

  publish-site:
    needs: [publish, site]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: github-pages
    permissions: { pages: write, id-token: write }
    steps:
      - uses: actions/deploy-pages@v4

  # Runs only if the owner has registered the name with PyPI and has said so with this variable. It takes the wheels from
  # the release, which has only those that passed their tests.
  pypi:
    if: ${{ !cancelled() && needs.publish.result == 'success' && vars.PUBLISH_TO_PYPI == 'true' }}
    needs: [publish, publish-arm, publish-macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions: { contents: read, id-token: write }
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - run: gh release download "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --pattern '*.whl' --dir dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true
