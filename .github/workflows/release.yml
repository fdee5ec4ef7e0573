# Builds and publishes a release when a version tag is pushed. docs/dev/releasing.md lists the required settings.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+*"]

permissions:
  contents: read

concurrency:
  group: release

defaults:
  run:
    shell: bash

env:
  IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
  CHART_REPOSITORY: ${{ vars.CHART_REPOSITORY }}
  REGISTRY_USERNAME: ${{ vars.REGISTRY_USERNAME }}

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Check the settings and the version
        env:
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: .github/release.sh check

  glibc:
    needs: check
    runs-on: ubuntu-24.04
    # The packages and the image must run with Debian 12's C library, which is older than the runner's.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - run: .github/toolchains.sh python
      - name: Install the cross compiler
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
          rustup target add aarch64-unknown-linux-gnu
      - run: deploy/package.sh amd64 arm64
      - uses: actions/upload-artifact@v7
        with:
          name: glibc
          path: |
            target/package/*.tar.gz
            target/package/*.deb
            target/package/*.debug
          if-no-files-found: error

  static:
    needs: check
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - run: .github/toolchains.sh python
      - run: rustup default 1.100
      - run: deploy/package.sh amd64-static arm64-static armv7-static
      - uses: actions/upload-artifact@v7
        with:
          name: static
          path: |
            target/package/*.tar.gz
            target/package/*.debug
          if-no-files-found: error

  publish:
    needs: [glibc, static]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: target/package
          merge-multiple: true
      - name: Install the emulator for the ARM64 image
        run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends binfmt-support qemu-user-static
      - name: Log in to the registry
        env:
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: .github/release.sh login
      - run: .github/release.sh image
      - run: .github/release.sh chart
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: .github/release.sh draft
