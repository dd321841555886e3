# Builds the packages for amd64 and arm64 when a tag vVERSION is pushed. If the tests pass too, it drafts a GitHub
# release. CONTRIBUTING.md lists the repository variables.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}
  MAINTAINER: ${{ vars.MAINTAINER }}

defaults:
  run:
    shell: bash

jobs:
  test:
    uses: ./.github/workflows/test.yml

  build:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check the tag and the variables
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "::error::The tag $GITHUB_REF_NAME does not match the version in Cargo.toml."; exit 1; }
          [ -n "$REGISTRY" ] ||
            { echo "::error::Set the repository variable REGISTRY, for example to ghcr.io/OWNER."; exit 1; }
      # The runner's own C library is newer than that of the oldest supported system.
      - name: Compile on Debian 12
        run: |
          toolchain=$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml)
          docker run --rm --volume "$PWD:/source" --workdir /source "rust:$toolchain-bookworm" \
            cargo build --release --locked --workspace --bins
      - name: Build the packages
        run: |
          sudo apt-get update
          sudo apt-get install -y mmdebstrap debian-archive-keyring rpm
          sudo env BINARIES=target/release deploy/package/check rpm
          sudo env BINARIES=target/release SUITE=bookworm MAINTAINER="$MAINTAINER" \
            deploy/package/build deb rpm tarball image
      - name: Install the Debian package and run a cluster
        run: |
          sudo apt-get install -y ./dist/stor_*.deb
          cd "$RUNNER_TEMP"
          storctl quickstart --once
      - name: Install the RPM on the oldest supported system
        run: |
          docker run --rm --volume "$PWD/dist:/dist:ro" almalinux:9 \
            sh -c 'dnf install -y /dist/*.rpm && id stor && stor-satellite --version && dnf remove -y stor'
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: dist/stor*
          if-no-files-found: error

  draft:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - name: Package the chart and write the checksums
        run: deploy/package/build chart
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes dist/*
