#!/usr/bin/env bash
# Tests the Java and Go client libraries against a cluster. An argument selects the tests whose names start with it.
set -euo pipefail
cd "$(dirname "$0")/../../.."

tests/setup.sh
tests/interop/drivers/build.sh
# The tests run one at a time, because each has up to 96 busy clients. They print their message counts.
export NEXTEST_TEST_THREADS=1 NEXTEST_SUCCESS_OUTPUT=immediate RUST_TEST_THREADS=1 RUST_TEST_NOCAPTURE=1
tests/run.sh --test interop "operations::libraries::${1:-}" -- --ignored
