# Builds and publishes a release when a tag such as v0.1.0 is pushed. Started by hand, it builds everything and
# publishes nothing. docs/internals/releasing.md has the steps, and says what has been tested of this file.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    # Naming the shell makes a pipeline fail if any of its commands fails.
    shell: bash

env:
  WARREN_COMMIT: ${{ github.sha }}

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.read.outputs.version }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: read
        name: Compare the tag with the version, and take the notes from the changelog
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          echo "version=$version" >>"$GITHUB_OUTPUT"
          if [ "$GITHUB_EVENT_NAME" = push ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version."
            exit 1
          fi
          # The links of the changelog are relative to the repository, those of a release are not.
          awk -v version="$version" '/^## / { is_own = $2 == version; next } is_own' CHANGELOG.md |
            sed -E "s|\]\(([^):]+)\)|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/v$version/\1)|g" >notes.md
          [ -s notes.md ] || { echo "::error::CHANGELOG.md has no section for $version."; exit 1; }
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: notes.md

  check:
    needs: version
    uses: ./.github/workflows/ci.yml

  linux:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The packages need the glibc of the system that builds them, and Debian 12 has an older one than the runners.
    container: rust:1-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/package dist
      - run: WARREN_PROFILE=dist scripts/test-packages contents wrappers
      - run: amqp-tests/packages/restart.sh ~/.cache/warren/target/dist/warren
      # The job "chart" builds it once, with the name of the published image.
      - run: rm "dist/warren-$VERSION.tgz"
        env:
          VERSION: ${{ needs.version.outputs.version }}
      - uses: actions/upload-artifact@v4
        with:
          name: files-${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  # All tests, with the long ones, against the program that will be published. As root, so that none is skipped.
  long:
    needs: linux
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: files-${{ matrix.runner }}
          path: ${{ runner.temp }}/files
      - run: tar -xf "$RUNNER_TEMP"/files/warren-[0-9]*-linux-*.tar.gz -C "$RUNNER_TEMP" --strip-components=1
      - run: |
          sudo --preserve-env env PATH="$PATH:${CONDA:-}/condabin" HOME="$HOME" \
            WARREN_TEST_BIN="$RUNNER_TEMP/bin/warren" scripts/test --long

  macos:
    needs: version
    strategy:
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      MACOSX_DEPLOYMENT_TARGET: "13.0"
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: brew install protobuf
      - run: cargo build --profile dist --locked --package warren
      - name: Check that a message survives a restart
        run: amqp-tests/packages/restart.sh target/dist/warren
      - name: Pack the program
        run: |
          mkdir -p dist "warren-$VERSION/bin"
          cp target/dist/warren "warren-$VERSION/bin"
          cp LICENSE README.md config/warren.toml "warren-$VERSION"
          tar -czf "dist/warren-$VERSION-macos-$(uname -m).tar.gz" "warren-$VERSION"
      - uses: actions/upload-artifact@v4
        with:
          name: files-${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  images:
    needs: version
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, architecture: amd64 }
          - { runner: ubuntu-24.04-arm, architecture: arm64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build both images, and wait until a container of each is healthy
        run: |
          for target in warren rabbitmq; do
            docker build --target "$target" --build-arg WARREN_COMMIT --tag "built:$target-$ARCHITECTURE" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
            docker run --detach --name "$target" "built:$target-$ARCHITECTURE"
            timeout 120 sh -c "until docker inspect --format '{{.State.Health.Status}}' $target | grep -qx healthy; do sleep 1; done" ||
              { docker logs "$target"; exit 1; }
            docker stop "$target"
          done
          docker save --output "$ARCHITECTURE.tar" built
      - uses: actions/upload-artifact@v4
        with:
          name: images-${{ matrix.architecture }}
          path: ${{ matrix.architecture }}.tar

  chart:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Pack the chart with the published image as its default
        run: |
          sed -i "s|^  repository: warren$|  repository: ghcr.io/${GITHUB_REPOSITORY,,}|" config/helm/values.yaml
          helm lint --strict config/helm
          helm template config/helm | grep "image: .*ghcr.io/${GITHUB_REPOSITORY,,}:"
          helm package config/helm --destination dist
      - uses: actions/upload-artifact@v4
        with:
          name: files-chart
          path: dist

  # Nothing leaves the workflow before this job, so a failed build or test leaves no partial release.
  publish:
    if: github.event_name == 'push'
    needs: [version, check, linux, long, macos, images, chart]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: files-*
          path: dist
          merge-multiple: true
      - uses: actions/download-artifact@v4
        with:
          pattern: images-*
          merge-multiple: true
      - uses: actions/download-artifact@v4
        with:
          name: notes
      - name: Write the checksums
        working-directory: dist
        run: |
          # GitHub replaces the tilde, which the .deb of a pre-release has, in the names of files.
          for file in *; do [[ $file != *~* ]] || mv "$file" "${file//\~/.}"; done
          sha256sum warren* | tee SHA256SUMS
      - name: Push the images and the chart
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker load --input amd64.tar
          docker load --input arm64.tar
          # Pushes the target $1 for both architectures under the tag $2. The tag $3 moves there too, unless this is a pre-release.
          push() {
            local tags=(--tag "$image:$2")
            [[ $VERSION == *-* ]] || tags+=(--tag "$image:$3")
            for architecture in amd64 arm64; do
              docker tag "built:$1-$architecture" "$image:$2-$architecture"
              docker push "$image:$2-$architecture"
            done
            docker buildx imagetools create "${tags[@]}" "$image:$2-amd64" "$image:$2-arm64"
          }
          push warren "$VERSION" latest
          push rabbitmq "$VERSION-rabbitmq" rabbitmq
          helm push "dist/warren-$VERSION.tgz" "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
      - name: Create the release
        run: |
          options=(--verify-tag --title "Warren $VERSION" --notes-file notes.md)
          [[ $VERSION != *-* ]] || options+=(--prerelease)
          gh release create "v$VERSION" "${options[@]}" dist/*

  # Runs only if the owner has registered the name with PyPI and has said so with this variable.
  pypi:
    if: vars.PUBLISH_TO_PYPI == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: files-ubuntu-*
          path: files
          merge-multiple: true
      - run: mkdir dist && mv files/*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
