# Runs the parts of .ci/run in parallel. The script lists them, so this file cannot omit one.
name: CI

on:
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        run: |
          parts=$(.ci/run --jobs | jq --raw-input --null-input --compact-output '[inputs]')
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  run:
    name: ${{ matrix.part }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    container:
      # tests/setup.sh installs Debian 12's packages.
      image: rust:1.100-bookworm
      # The tests create namespaces and mount file systems, so this job must run on a disposable machine.
      options: --init --privileged --shm-size 1g
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # The upgrade tests build the previous release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          cache: false
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .github/toolchains.sh gcc java node python
          tests/install-tool.sh nextest
      - run: .ci/run "$CI_PART"
        env:
          CI_PART: ${{ matrix.part }}

  # The one check to require. It always runs, because GitHub counts a skipped job as successful.
  passed:
    if: always()
    needs: run
    runs-on: ubuntu-24.04
    permissions: {}
    steps:
      - run: test "$RESULT" = success
        env:
          RESULT: ${{ needs.run.result }}
