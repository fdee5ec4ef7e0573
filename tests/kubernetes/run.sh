#!/usr/bin/env bash
# Installs Helm and a Kubernetes control plane, and runs the tests that need them. Arguments go to tests/run.sh.
set -euo pipefail
cd "$(dirname "$0")/../.."

tests/install-tool.sh helm
tests/install-tool.sh kubernetes
# The tests finalize an upgrade, which needs a release with an older protocol.
NIGHTJAR_OLD_BIN=$(tests/release-binary.sh)
export NIGHTJAR_OLD_BIN
# Each test starts its own control plane and up to five brokers.
export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-2}" RUST_TEST_THREADS="${RUST_TEST_THREADS:-2}"
tests/run.sh --test kubernetes "$@" -- --ignored
