# Runs the default tier for pull requests, and before a release. The runs on main fill the cache that these read.
name: Test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # tests/tools names the packages of Debian 12. A skip fails the run, so the tests need root, loop devices and FUSE.
    container:
      image: rust:bookworm
      options: --privileged --init
      # New loop devices appear only in the host's /dev. /var/tmp holds the pools, and must not be an overlay.
      volumes: ["/dev:/dev", /var/tmp]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-node@v4
        with:
          node-version-file: controller/console/package.json
      - uses: actions/cache@v4
        with:
          path: |
            /usr/local/cargo/registry
            target
          key: test-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml', 'tests/install-tools') }}
      - name: Run the default tier
        env:
          # A new tag has no such commit, so a release also checks the mutation table.
          STOR_CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: |
          git config --global --add safe.directory "$PWD"
          rustup toolchain install
          .ci/run
