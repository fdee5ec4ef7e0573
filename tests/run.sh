#!/usr/bin/env bash
# Runs each test once with cargo-nextest, and lists those that this machine cannot run. Arguments go to `cargo nextest run`:
#
#   tests/run.sh                          every test
#   tests/run.sh --core                   the tests of `make test`
#   tests/run.sh --extended               all other tests
#   tests/run.sh --test broker retained   the tests in tests/broker whose names contain "retained"
#
# Without cargo-nextest, it uses `cargo test`. It respects CARGO, CARGOFLAGS and NEXTEST_TEST_THREADS.
set -euo pipefail
cd "$(dirname "$0")/.."

# The core tests: the unit tests and these test binaries, without the slow crates and modules. The extended tests are
# the complement, so every test is in exactly one of the two sets.
core_binaries=(bridge broker cluster config conformance crash layers)
slow_crates=(nightjar-{admin,bench,cluster,import,shard,store})
slow_modules='
    (binary(=cluster) - test(/^(failover|node_loss|qos2|routing|shared_subscriptions|takeover|wills)::/))
    | (binary(=broker) & test(/^(field|group_queues|memory|queue_model|rotation|server_certificates|windows)::|mqttjs/))
    | (binary(=bridge) & test(/^(crash|lagging_node|loops|memory|refusing)::/))
    | (package(nightjar-bridge) & test(/^mqtt::model::/))'
core="(kind(lib)$(printf ' | binary(=%s)' "${core_binaries[@]}"))"
core+=" - ($slow_modules$(printf ' | package(%s)' "${slow_crates[@]}"))"
filter=()
case "${1:-}" in
    --core)
        filter=(--filterset "$core")
        set -- --lib "${core_binaries[@]/#/--test=}" "${slow_crates[@]/#/--exclude=}" "${@:2}"
        ;;
    --extended)
        filter=(--filterset "not ($core)")
        set -- --tests "${@:2}"
        ;;
esac

# Debian installs the mosquitto broker in /usr/sbin.
export PATH="$PATH:/usr/sbin:$PWD/target/tools/nextest/bin"
# A broker raises an alert if its data is in memory, and some systems keep /tmp there.
if [ "$(stat -f -c %T "${TMPDIR:-/tmp}")" = tmpfs ]; then export TMPDIR=/var/tmp; fi
# The seed is fixed, so that an unrelated change cannot fail on a new one. tests/long.sh explores other seeds.
NIGHTJAR_SEED=${NIGHTJAR_SEED:-0}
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
    "$cargo" nextest run --profile default --retries 0 "${flags[@]}" "${filter[@]}" "$@" || status=$?
else
    echo "cargo-nextest is not installed: using cargo test, which is slower and counts a missing tool as a failure"
    "$cargo" test "${flags[@]}" "$@" || status=$?
fi

if [ -s "$NIGHTJAR_SKIPPED" ]; then
    printf '\nThese tests could not run, because something is missing on this machine:\n'
    sort -u "$NIGHTJAR_SKIPPED"
fi
grep -qs '<testcase ' "$report" || exit "$status"

printf '\nThe slowest tests:\n'
sed -n 's/^ *<testcase name="\([^"]*\)" classname="\([^"]*\)".* time="\([0-9.]*\)".*/\3 \2 \1/p' "$report" |
    LC_ALL=C sort -rn | awk 'NR <= 10 { printf "%7.1f s  %s %s\n", $1, $2, $3 }'

count() { sed -n "s/^<testsuites .* $1=\"\([0-9]*\)\".*/\1/p" "$report"; }
# The binary and the name of each test that did not pass.
unsuccessful_tests() {
    awk -F '"' '/^ *<testcase / { test = $4 " " $2 } /^ *<(failure|error)[ >\/]/ { print test }' "$report"
}
unsuccessful=$(($(count failures) + $(count errors)))
# Matched by name, so that one test's missing tool never excuses the failure of another test.
skipped=$(comm -12 <(unsuccessful_tests | sort -u) <(cut -d ' ' -f 1,2 "$NIGHTJAR_SKIPPED" | sort -u) | wc -l)
failed=$((unsuccessful - skipped))
if [ "$failed" -gt 0 ]; then
    # The logs of a failed cluster test are so long that its message is hard to find.
    printf '\nThe failures:\n'
    sed -n '/^ *<failure /{N;s/^ *<failure [^>]*>//;p;}' "$report" | cut -c 1-300 |
        sed "s/&apos;/'/g; s/&quot;/\"/g; s/&lt;/</g; s/&gt;/>/g; s/&amp;/\\&/g"
fi
printf '\n%d passed, %d failed, %d skipped (NIGHTJAR_SEED=%s)\n' \
    $(($(count tests) - unsuccessful)) "$failed" "$skipped" "$NIGHTJAR_SEED"
# nextest exits with 100 if tests failed and nothing else went wrong.
if [ "$status" = 100 ] && [ "$skipped" -gt 0 ] && [ "$failed" = 0 ]; then
    status=0
fi
exit "$status"
