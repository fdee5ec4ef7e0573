#!/usr/bin/env bash
# Runs the crash tests and simulations for long enough to find rare faults.
#
#   tests/long.sh             all of them
#   tests/long.sh PART...     these
#
# docs/dev/reliability.md has the numbers of the longest runs, and how to repeat a failure.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$PATH:/usr/sbin"

# Each run explores new seeds, unless NIGHTJAR_SEED is set.
NIGHTJAR_SEED=${NIGHTJAR_SEED:-$((RANDOM << 15 | RANDOM))}
export NIGHTJAR_SEED PROPTEST_RNG_SEED=$NIGHTJAR_SEED
cargo_test() {
    # shellcheck disable=SC2086 # CARGOFLAGS is a list of flags.
    "${CARGO:-cargo}" test ${CARGOFLAGS:-} "$@" --nocapture
}

kill_a_process() { NIGHTJAR_CRASH_ROUNDS=100 cargo_test --test crash --; }
cut_the_power() { NIGHTJAR_CRASH_POWER_CUTS=60 cargo_test --test power power_cut --; }
interrupt_compactions() { NIGHTJAR_CRASH_COMPACTIONS=100 cargo_test --test power interrupted_by --; }
soak() { cargo_test --test power soak -- --ignored; }
fail_disks() { NIGHTJAR_CRASH_FAILING_DISKS=100 cargo_test --test power failing --; }
spare_neighbours() { cargo_test --test power neighbours -- --ignored --test-threads 1; }
grow() { cargo_test --test growth -- --ignored; }
model_queues() {
    NIGHTJAR_MODEL_SEEDS="$NIGHTJAR_SEED..$((NIGHTJAR_SEED + 200))" cargo_test --test broker whatever_clients_do --
}
model_bridges() {
    NIGHTJAR_MODEL_SEEDS="$NIGHTJAR_SEED..$((NIGHTJAR_SEED + 2000))" cargo_test -p nightjar-bridge --lib every_message_reaches --
}
# The property tests, and the randomised tests that have no long run of their own.
vary_inputs() {
    cargo_test --package=nightjar-{base,control,flow,import,mqtt,policy,router,shard,telemetry,trie} --
    cargo_test --test access --
    cargo_test -p nightjar-broker --lib retention::model --
    cargo_test --test mistakes --
    cargo_test --test migration mount_points:: --
    cargo_test --test sink exactly_once:: --
    cargo_test --test broker pace:: --
    cargo_test --test cluster -- bridges:: streams::
}
# Enforces the latency targets without the margin of a normal run. It needs an idle machine.
check_speed() {
    NIGHTJAR_CHECK_SPEED=1 cargo_test --test broker -- limits:: f21_ --test-threads 1
    NIGHTJAR_CHECK_SPEED=1 cargo_test --test cluster a_change_ends_connections --
    NIGHTJAR_CHECK_SPEED=1 cargo_test --test page many_clients --
}
# Runs tests against the release at commit $1.
test_with_release() {
    local old
    old=$(tests/release-binary.sh "$1")
    NIGHTJAR_OLD_BIN=$old cargo_test "${@:2}" -- --ignored
}
find_old_faults() { test_with_release 5e8adba --test broker each_old_fault; }
upgrade() { test_with_release c610e0aa --test cluster newer_program; }
roll_back() { test_with_release c610e0aa --test cluster rolled_back_with_the_backup; }
kill_at_start() { NIGHTJAR_CRASH_STARTUP_KILLS=150 cargo_test --test power startup --; }
fill_the_disk() { NIGHTJAR_CRASH_FULL_ROUNDS=6 cargo_test --test power full_disk --; }
refill() { NIGHTJAR_REFILL_ROUNDS=10 NIGHTJAR_REFILL_MIB=$1 cargo_test --test power "$2" -- --test-threads 1; }
# The largest disk of the cluster has four times the given size.
refill_disks() {
    refill 128 filled_and_drained
    NIGHTJAR_REFILL_EXT4=1 refill 512 filled_and_drained
    refill 2048 a_small_disk_is_filled
}
kill_bridges() { NIGHTJAR_BRIDGE_ROUNDS=60 cargo_test --test bridge crash --; }
kill_sinks() { NIGHTJAR_SINK_ROUNDS=${NIGHTJAR_SINK_ROUNDS:-100} cargo_test --test sink long::kills -- --ignored --test-threads 1; }
kill_delays() { NIGHTJAR_DELAYED_ROUNDS=${NIGHTJAR_DELAYED_ROUNDS:-60} cargo_test --test migration despite_kills --; }
delay_a_million() { cargo_test --test migration a_million -- --ignored; }
# For meaningful figures, NIGHTJAR_BIN must name an optimised binary. NIGHTJAR_SINK_BACKLOG sets the number of messages.
drain_a_sink() { cargo_test --test sink long::a_backlog -- --ignored; }
# `make test-long` installs Kafka for these two.
drain_to_kafka() { NIGHTJAR_OPTIMISE_JAVA=1 cargo_test --test sink kafka_long::backlog -- --ignored; }
kill_kafka() { NIGHTJAR_SINK_ROUNDS=${NIGHTJAR_SINK_ROUNDS:-50} cargo_test --test sink kafka_long::no_message -- --ignored; }
kill_nodes() { NIGHTJAR_NODES_ROUNDS=60 cargo_test --test cluster long_run -- --ignored; }
kill_two_of_five() { NIGHTJAR_NODES_ROUNDS=40 cargo_test --test cluster of_five -- --ignored; }
keep_leaders() { NIGHTJAR_BUSY_SECONDS=600 cargo_test --test cluster busy -- --ignored; }
part_networks() { NIGHTJAR_NODES_ROUNDS=30 cargo_test --test cluster in_namespaces -- --ignored; }
move_the_address() { NIGHTJAR_NODES_ROUNDS=20 cargo_test --test cluster keepalived --; }
slow_the_witness() { cargo_test --test cluster slow_witness -- --ignored; }
break_machines() { NIGHTJAR_MACHINE_ROUNDS=30 cargo_test --test cluster machines --; }
attack() { NIGHTJAR_ATTACK_SECONDS=15 cargo_test --test attack -- --test-threads 1; }
back_up() { cargo_test --test backup measure -- --ignored --test-threads 1; }
build_clients() { cargo_test --test interop rumqttc -- --ignored; }
simulate() { cargo_test --profile simulation -p nightjar-cluster --lib "simulation::tests::$1" -- --ignored; }
simulate_nodes() {
    if [[ ${NIGHTJAR_SIM_SEEDS:-} =~ ^[0-9]+$ ]]; then
        # One seed takes seconds in the build of `make test`. The optimised build takes minutes after every edit.
        tests/run.sh --lib simulation::tests::many -- --ignored --nocapture
    else
        simulate many
    fi
}
simulate_lasting_faults() { NIGHTJAR_SIM_LASTING=all simulate many; }
repeat_seeds() { NIGHTJAR_SIM_TWICE=1 NIGHTJAR_SIM_SEEDS="$NIGHTJAR_SEED..$((NIGHTJAR_SEED + 200))" simulate many; }
find_injected_faults() { simulate every_injected; }

parts=(build_clients kill_a_process cut_the_power fail_disks spare_neighbours grow kill_at_start fill_the_disk refill_disks kill_bridges kill_nodes
    keep_leaders kill_two_of_five part_networks move_the_address slow_the_witness break_machines attack simulate_nodes simulate_lasting_faults repeat_seeds
    kill_sinks drain_a_sink kill_kafka drain_to_kafka kill_delays delay_a_million find_injected_faults back_up model_queues find_old_faults upgrade roll_back interrupt_compactions soak
    model_bridges vary_inputs check_speed)
[ $# -gt 0 ] || set -- "${parts[@]}"
for part in "$@"; do
    if [[ " ${parts[*]} " != *" $part "* ]]; then
        echo "there is no part $part; there are: ${parts[*]}" >&2
        exit 2
    fi
    begun=$SECONDS
    repeat="NIGHTJAR_SEED=$NIGHTJAR_SEED make test-long PART=$part"
    echo "--- $part: $repeat ---"
    trap 'echo "--- $part failed. To repeat it, keep any other variables and run: $repeat ---"' EXIT
    "$part"
    trap - EXIT
    echo "--- $part: $((SECONDS - begun)) s ---"
done
