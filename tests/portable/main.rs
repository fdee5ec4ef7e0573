//! The fallbacks that `nightjar-platform` uses on systems other than Linux, forced with `NIGHTJAR_PORTABLE=1`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod commands;
mod memory;
mod sockets;

use nightjar_test_support as support;
use std::process::{Command, Output};
use support::burst::offline_subscriber;
use support::{Broker, secs, wait_until};

const PORTABLE_WRAPPER_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/portable/program.sh");

fn start_with_fallbacks(mut broker: Broker) -> Broker {
    broker.set_program(Some(PORTABLE_WRAPPER_SCRIPT));
    broker.start_again();
    broker
}

/// Runs a shell command in the broker's scratch directory. `$N` is the program.
fn run_shell(broker: &Broker, line: &str) -> Output {
    let mut command = Command::new("bash");
    command.args(["-o", "pipefail", "-c", line]).env("N", PORTABLE_WRAPPER_SCRIPT).env("DATA", broker.data());
    command.current_dir(broker.scratch()).output().unwrap()
}

fn wait_for_admin_socket(broker: &Broker) {
    wait_until("the admin API answers", secs(60), || run_shell(broker, "$N health --data $DATA").status.success());
}

#[test]
fn acknowledged_messages_survive_a_kill() {
    let mut broker = start_with_fallbacks(Broker::prepare(&[]));
    let subscriber = offline_subscriber(&broker, "reader", "queued");
    let mut publisher = broker.v5("publisher");
    let payload = |number: usize| format!("{number:05000}");
    for number in 0..40 {
        assert_eq!(publisher.publish("queued", payload(number), 1), 0);
        // Half of the messages are recovered from the database, and half from the journal.
        if number == 20 {
            wait_for_admin_socket(&broker);
            broker.checkpoint();
        }
    }
    assert_eq!(publisher.retain("retained", "last", 1), 0);
    broker.crash();

    let mut subscriber = subscriber.open(&broker);
    for number in 0..40 {
        subscriber.expect_payload(payload(number));
    }
    subscriber.subscribe("retained", 1);
    subscriber.expect_payload("last");
}
