#!/usr/bin/env bash
# Builds all test programs, runs them side by side, and says at the end what failed and what was skipped.
#
#   tests/run.sh              every test
#   tests/run.sh NAME...      the test programs whose names hold one of these
#
# Most tests wait for something most of the time, so more run at once than there are cores: JOBS says how many programs,
# and RUST_TEST_THREADS how many tests of each. Some judge how long something takes: what fails beside others is run again
# alone, and named. CARGO and CARGOFLAGS are respected.
set -uo pipefail
cd "$(dirname "$0")/.."

# Where Debian puts the mosquitto broker.
export PATH="$PATH:/usr/sbin"
# shellcheck disable=SC2086 # CARGOFLAGS is a list of flags.
built=$(${CARGO:-cargo} test --workspace --exclude nightjar-test-support --lib --bins --tests --no-run --message-format=json-render-diagnostics ${CARGOFLAGS:-}) || exit 1

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Tests that need what this machine lacks add their names here, and fail.
export NIGHTJAR_SKIPPED="$work/skipped"
touch "$NIGHTJAR_SKIPPED"
# Test programs, each with the folder of its package, where cargo would start it; those with the most to do first. The
# broker itself is built with them: what its profile says tells it apart.
printf '%s\n' "$built" | grep '"profile":{[^}]*"test":true' |
    sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"executable":"\([^"]*\)".*|\2 \1|p' |
    grep -F -- "$(printf '%s\n' "${@:-/}")" | sort -u >"$work/programs"
long='cluster broker nightjar_cluster attack interop power bridge crash page'
{
    for name in $long; do grep "/$name-" "$work/programs"; done
    grep -vE "/(${long// /|})-" "$work/programs"
} >"$work/queue"

# The tests that failed by the log of their program, without those that were skipped.
failed_tests() {
    sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p' "$1" | grep -vxF -f <(sed 's/ (.*//' "$NIGHTJAR_SKIPPED")
}

run_program() {
    program=$1 folder=$2
    log="$work/$(basename "$program")"
    begun=$SECONDS
    # No program takes a third of this on a slow machine.
    (cd "$folder" && timeout 1500 "$program" >"$log" 2>&1 </dev/null)
    status=$?
    result=$(sed -n 's/^test result: [A-Za-z]*\. \(.*\); 0 measured.*/\1/p' "$log")
    if [ -z "$result" ]; then
        echo "$program $folder" >>"$work/died"
        result="ended by itself, exit code $status"
    fi
    failed_tests "$log" | sed "s|^|$program $folder |" >>"$work/failed"
    printf '%4d s  %-22s %s\n' $((SECONDS - begun)) "$(basename "${program%-*}")" "$result"
}
export -f run_program failed_tests
export work
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$(($(nproc) * 2))}"
touch "$work/failed" "$work/died"
xargs -P "${JOBS:-$(($(nproc) * 2))}" -L 1 bash -c 'run_program "$@"' run <"$work/queue"

failures=$(wc -l <"$work/died")
while read -r program folder; do
    printf '\n--- %s ---\n' "$(basename "${program%-*}")"
    tail -n 100 "$work/$(basename "$program")"
done <"$work/died"
while read -r program folder test; do
    if (cd "$folder" && "$program" --exact "$test" >"$work/again" 2>&1 </dev/null); then
        echo "failed beside others, passed alone: $(basename "${program%-*}") $test"
        grep -F -A 2 "thread '$test'" "$work/$(basename "$program")" | cut -c 1-400 | sed 's/^/    /'
    else
        failures=$((failures + 1))
        printf '\n--- %s ---\n' "$(basename "${program%-*}") $test"
        cat "$work/again"
    fi
done <"$work/failed"

skipped=$(sort -u "$NIGHTJAR_SKIPPED")
[ -z "$skipped" ] || printf '\nskipped, since something is missing on this machine:\n%s\n' "$skipped"
all=$(cat "$work"/*-* | sed -n 's/^test result:.* \([0-9]*\) passed; \([0-9]*\) failed;.*/\1 \2/p' | awk '{ sum += $1 + $2 } END { print sum + 0 }')
missing=$(printf '%s' "$skipped" | grep -c .)
printf '\n%d passed, %d failed, %d skipped\n' $((all - failures - missing)) "$failures" "$missing"
[ "$failures" = 0 ]
