//! A bridge of release `5e8adba` resumes after an upgrade, with its sessions and their queued messages.
//!
//! `5e8adba.tar.gz` holds the data directories of two killed brokers of that release: a site with a bridge, and its
//! hub. Both have queued messages, some of them in flight. `NIGHTJAR_OLD_BIN=PROGRAM cargo test --test bridge upgrade
//! -- --ignored` regenerates the archive.

use super::memory::expect_retained_value;
use super::support::{Broker, Connect, FAKETIME_LIBRARY, Proxy, SILENCE_TIMEOUT, ms, need, wait_until};
use super::{
    WAIT_TIMEOUT, bridge_queue_length, config_with_listener, expect_payloads, hub_bridge_config, publish,
    wait_for_bridge_state,
};
use std::path::Path;
use std::process::Command;

const OLD_DATA_ARCHIVE: &str = "tests/bridge/5e8adba.tar.gz";
/// Two days after the archive was written. The bridge's session at the hub expires after 14 days.
const START_TIME: &str = "@2026-12-27 20:00:00";
const BRIDGE_TOPIC_RULES: &str = r##"["out/# out 2", "in/# in 2", "in/+ in 1", "kept/# both 1"]"##;
const MESSAGE_COUNT: usize = 40;

fn reader_connect() -> Connect {
    Connect::v5("reads").clean(false).expiry(u32::MAX)
}

fn run_successfully(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

#[test]
#[ignore = "NIGHTJAR_OLD_BIN must name the program of the release"]
fn regenerate_the_archive() {
    let old = std::env::var("NIGHTJAR_OLD_BIN").unwrap();
    let start = |mut broker: Broker| {
        broker.set_program(Some(&old));
        broker.start_again();
        broker
    };
    let mut remote = start(Broker::prepare(&[]));
    let proxy = Proxy::to(remote.port());
    let mut site = start(Broker::prepare_with_config(
        &config_with_listener(&hub_bridge_config(proxy.port(), BRIDGE_TOPIC_RULES, "")),
        &[],
    ));
    wait_for_bridge_state(&site, "1");
    for (broker, filter) in [(&site, "in/#"), (&remote, "out/#")] {
        let mut client = reader_connect().open(broker);
        client.subscribe(filter, 2);
        client.disconnect();
    }
    let (mut ours, mut theirs) = (site.v5("ours"), remote.v5("theirs"));
    for topic in ["kept/same", "kept/ours", "kept/theirs", "kept/gone"] {
        ours.retain(topic, "old", 1);
        expect_retained_value([site.port(), remote.port()], topic, Some("old"));
    }
    // Delay the link, so that the cut interrupts QoS 2 flows at each of their steps.
    proxy.delay(ms(100));
    for number in 0..MESSAGE_COUNT {
        ours.publish("out/x", number.to_string(), 2);
        theirs.publish("in/x", number.to_string(), 2);
        std::thread::sleep(ms(30));
        if number == MESSAGE_COUNT / 2 {
            proxy.down();
        }
    }
    ours.retain("kept/ours", "new", 1);
    ours.retain("kept/gone", "", 1);
    theirs.retain("kept/theirs", "new", 1);
    let directory = tempfile::tempdir().unwrap();
    for (broker, name) in [(&mut site, "site"), (&mut remote, "hub")] {
        broker.kill();
        run_successfully(Command::new("cp").arg("-r").arg(broker.data()).arg(directory.path().join(name)));
    }
    run_successfully(
        Command::new("tar")
            .args(["--numeric-owner", "--exclude=admin.*", "-czf", OLD_DATA_ARCHIVE, "-C"])
            .arg(directory.path())
            .args(["site", "hub"]),
    );
}

#[test]
fn an_upgraded_bridge_delivers_the_backlog_of_the_previous_release() {
    need("libfaketime", Path::new(FAKETIME_LIBRARY).exists());
    let start = |mut broker: Broker, name: &str| {
        run_successfully(Command::new("tar").args(["-xzf", OLD_DATA_ARCHIVE, "-C"]).arg(broker.scratch()).arg(name));
        std::fs::rename(broker.scratch().join(name), broker.data()).unwrap();
        broker.add_variable("LD_PRELOAD", FAKETIME_LIBRARY);
        broker.add_variable("FAKETIME", START_TIME);
        broker.add_variable("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        broker.start_again();
        broker
    };
    let remote = start(Broker::prepare(&[]), "hub");
    let site = start(
        Broker::prepare_with_config(
            &config_with_listener(&hub_bridge_config(remote.port(), BRIDGE_TOPIC_RULES, "")),
            &[],
        ),
        "site",
    );
    site.wait_log(&["connected bridge=", "session_present=true"]);
    for (from, to, topic) in [(&site, &remote, "out/x"), (&remote, &site, "in/x")] {
        publish(from.port(), topic, &MESSAGE_COUNT.to_string(), 2);
        let mut client = reader_connect().open(to);
        assert_eq!(
            expect_payloads(&mut client, MESSAGE_COUNT + 1),
            (0..=MESSAGE_COUNT).map(|number| number.to_string()).collect::<Vec<_>>()
        );
        client.expect_nothing_for(SILENCE_TIMEOUT);
    }
    for (topic, value) in [("same", Some("old")), ("ours", Some("new")), ("theirs", Some("new")), ("gone", None)] {
        expect_retained_value([site.port(), remote.port()], &format!("kept/{topic}"), value);
    }
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&site) == 0);
}
