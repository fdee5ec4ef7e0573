#!/usr/bin/env bash
# Runs each test once with cargo-nextest, and lists those that this machine cannot run. Arguments go to `cargo nextest run`:
#
#   tests/run.sh                          every test
#   tests/run.sh --test broker retained   the tests in tests/broker whose names contain "retained"
#
# Without cargo-nextest, it uses `cargo test`. It respects CARGO, CARGOFLAGS and NEXTEST_TEST_THREADS.
set -euo pipefail
cd "$(dirname "$0")/.."

# Debian installs the mosquitto broker there.
export PATH="$PATH:/usr/sbin"
# A broker raises an alert if its data is in memory, and some systems keep /tmp there.
if [ "$(stat -f -c %T "${TMPDIR:-/tmp}")" = tmpfs ]; then export TMPDIR=/var/tmp; fi
NIGHTJAR_SEED=$(tests/seed.sh)
export NIGHTJAR_SEED PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-$NIGHTJAR_SEED}"
# A test that needs a missing tool adds its name to this file, and fails.
NIGHTJAR_SKIPPED=$(mktemp)
export NIGHTJAR_SKIPPED
trap 'rm -f "$NIGHTJAR_SKIPPED"' EXIT

cargo=${CARGO:-cargo}
read -ra flags <<<"--workspace --exclude nightjar-test-support --no-fail-fast ${CARGOFLAGS:-}"
report=target/nextest/default/junit.xml
rm -f "$report"
status=0
if "$cargo" nextest --version >/dev/null 2>&1; then
    # Most tests spend most of their time waiting. The upper limit leaves each test enough of the 80 port ranges.
    threads=$(($(nproc) * 4))
    export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-$((threads < 32 ? threads : 32))}"
    "$cargo" nextest run --profile default --retries 0 "${flags[@]}" "$@" || status=$?
else
    echo "cargo-nextest is not installed: using cargo test, which is slower and counts a missing tool as a failure"
    "$cargo" test "${flags[@]}" "$@" || status=$?
fi

if [ -s "$NIGHTJAR_SKIPPED" ]; then
    printf '\nThese tests could not run, because something is missing on this machine:\n'
    sort -u "$NIGHTJAR_SKIPPED"
fi
grep -qs '<testcase ' "$report" || exit "$status"

count() { sed -n "s/^<testsuites .* $1=\"\([0-9]*\)\".*/\1/p" "$report"; }
# The binary and the name of each test that did not pass.
unsuccessful_tests() {
    awk -F '"' '/^ *<testcase / { test = $4 " " $2 } /^ *<(failure|error)[ >\/]/ { print test }' "$report"
}
unsuccessful=$(($(count failures) + $(count errors)))
# Matched by name, so that one test's missing tool never excuses the failure of another test.
skipped=$(comm -12 <(unsuccessful_tests | sort -u) <(cut -d ' ' -f 1,2 "$NIGHTJAR_SKIPPED" | sort -u) | wc -l)
failed=$((unsuccessful - skipped))
printf '\n%d passed, %d failed, %d skipped (NIGHTJAR_SEED=%s)\n' \
    $(($(count tests) - unsuccessful)) "$failed" "$skipped" "$NIGHTJAR_SEED"
# nextest exits with 100 if tests failed and nothing else went wrong.
if [ "$status" = 100 ] && [ "$skipped" -gt 0 ] && [ "$failed" = 0 ]; then
    status=0
fi
exit "$status"
