//! Bridges between two Nightjars, and changes that an operator makes to a running bridge.

use super::support::command::nightjar;
use super::support::{Broker, SILENCE_TIMEOUT, wait_until};
use super::{
    WAIT_TIMEOUT, config_with_listener, connect_subscriber, expect_payloads, hub_bridge_config, publish,
    start_bridged_broker, wait_for_bridge_state,
};

#[test]
fn every_version_forwards_once_in_both_directions() {
    for version in ["auto", "5", "3.1.1", "3.1"] {
        let remote = Broker::start();
        let client_id = if version == "3.1" { "client_id = \"short\"\n" } else { "" };
        let lines = format!("version = \"{version}\"\n{client_id}");
        let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["# both 2"]"##, &lines));
        wait_for_bridge_state(&broker, "1");
        let mut here = connect_subscriber(broker.port(), "here", &["t/#"]);
        let mut there = connect_subscriber(remote.port(), "there", &["t/#"]);
        for (port, name) in [(broker.port(), "here"), (remote.port(), "there")] {
            for qos in 0..=2 {
                publish(port, "t/x", &format!("{name} {qos}"), qos);
                here.expect_payload(format!("{name} {qos}"));
                there.expect_payload(format!("{name} {qos}"));
            }
        }
        here.expect_nothing();
        there.expect_nothing();
    }
}

#[test]
fn rules_can_be_changed_while_messages_wait_and_clients_are_connected() {
    let remote = Broker::start();
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["a/# out 1", "b/# in 1"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    let mut here = connect_subscriber(broker.port(), "here", &["#"]);
    let mut there = connect_subscriber(remote.port(), "there", &["#"]);
    publish(broker.port(), "a/1", "one", 1);
    there.expect_payload("one");
    broker.configure(&config_with_listener(&hub_bridge_config(remote.port(), r##"["c/# out 1", "d/# in 1"]"##, "")));
    assert!(broker.reload().contains("bridges.hub.topics"));
    wait_for_bridge_state(&broker, "1");
    publish(broker.port(), "a/2", "not any more", 1);
    publish(broker.port(), "c/2", "two", 1);
    there.expect_payload("two");
    publish(remote.port(), "b/3", "not any more", 1);
    publish(remote.port(), "d/3", "three", 1);
    let seen = expect_payloads(&mut here, 4);
    assert_eq!(seen, ["one", "not any more", "two", "three"]);
    here.ping();
}

#[test]
fn a_direction_removed_during_a_restart_is_unsubscribed_at_the_remote() {
    for version in ["5", "3.1.1"] {
        let remote = Broker::start();
        let with = |direction: &str| {
            let rules = format!(r##"["a/# {direction} 1", "b/# in 1"]"##);
            config_with_listener(&hub_bridge_config(remote.port(), &rules, &format!("version = \"{version}\"\n")))
        };
        let mut broker = Broker::configured(&with("both"), &[]);
        wait_for_bridge_state(&broker, "1");
        broker.terminate();
        broker.configure(&with("out"));
        broker.start_again();
        wait_for_bridge_state(&broker, "1");
        let mut here = connect_subscriber(broker.port(), "here", &["#"]);
        broker.wait_log(&["unsubscribing at the remote", "a/#"]);
        publish(remote.port(), "a/1", "not any more", 1);
        // The remote's subscription for `a/#` is gone, and the rule for `b/#` still works.
        wait_until("the remote subscription is removed", WAIT_TIMEOUT, || {
            let mut client = remote.v5("asks");
            let code = client.publish("a/2", "nobody's", 1);
            client.disconnect();
            code == 0x10
        });
        publish(remote.port(), "b/1", "taken", 1);
        here.expect_payload("taken");
        here.expect_nothing();
    }
}

#[test]
fn a_paused_bridge_queues_and_a_draining_one_only_sends() {
    let remote = Broker::start();
    let with = |mode: &str| hub_bridge_config(remote.port(), r##"["a/# both 1"]"##, &format!("mode = \"{mode}\"\n"));
    let broker = start_bridged_broker(&with("paused"));
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    for number in 0..20 {
        publish(broker.port(), "a/x", &number.to_string(), 1);
    }
    there.expect_nothing();
    broker.configure(&config_with_listener(&with("draining")));
    broker.reload();
    assert_eq!(expect_payloads(&mut there, 20), (0..20).map(|number| number.to_string()).collect::<Vec<_>>());
    let left = |line: &str| line.contains("disconnected client=\"hub.") && line.contains("client disconnected");
    wait_until("the bridge has disconnected from the remote", WAIT_TIMEOUT, || remote.log().lines().any(left));
    publish(broker.port(), "a/x", "new here", 1);
    let mut here = connect_subscriber(broker.port(), "here", &["a/#"]);
    publish(remote.port(), "a/x", "new there", 1);
    there.expect_payload("new there");
    here.expect_nothing_for(SILENCE_TIMEOUT);
    there.expect_nothing_for(SILENCE_TIMEOUT);
}

/// Neither broker may stop reading because its own writes are blocked.
#[test]
fn large_backlogs_in_both_directions_do_not_deadlock() {
    const MESSAGES_PER_DIRECTION: usize = 40;
    let remote = Broker::start();
    let with = |mode: &str| {
        hub_bridge_config(remote.port(), r##"["up/# out 1", "down/# in 1"]"##, &format!("mode = \"{mode}\"\n"))
    };
    let broker = start_bridged_broker(&with("running"));
    wait_for_bridge_state(&broker, "1");
    broker.configure(&config_with_listener(&with("paused")));
    broker.reload();
    wait_for_bridge_state(&broker, "0");
    let payload = "x".repeat(1_000_000);
    for (port, topic) in [(broker.port(), "up/x"), (remote.port(), "down/x")] {
        (0..MESSAGES_PER_DIRECTION).for_each(|_| publish(port, topic, &payload, 1));
    }
    std::thread::scope(|scope| {
        for (port, filter) in [(broker.port(), "down/#"), (remote.port(), "up/#")] {
            let mut reader = connect_subscriber(port, "reader", &[filter]);
            scope.spawn(move || {
                assert_eq!(expect_payloads(&mut reader, MESSAGES_PER_DIRECTION).len(), MESSAGES_PER_DIRECTION)
            });
        }
        broker.configure(&config_with_listener(&with("running")));
        broker.reload();
    });
}

#[test]
fn removing_a_bridge_deletes_its_state_and_remote_session() {
    let remote = Broker::start();
    let broker =
        start_bridged_broker(&hub_bridge_config(remote.port(), r##"["a/# both 1"]"##, "client_id = \"theirs\"\n"));
    wait_for_bridge_state(&broker, "1");
    assert!(broker.ctl_command(&["bridge", "remove", "hub"]).status().unwrap().success());
    wait_until("the bridge's state is gone", WAIT_TIMEOUT, || {
        let mut late_subscriber = connect_subscriber(broker.port(), "late", &["$SYS/broker/connection/hub/state"]);
        matches!(late_subscriber.read_packet(SILENCE_TIMEOUT), super::support::Read::Timeout)
    });
    // The bridge's session at the remote has been removed too.
    let old = super::support::Connect::v5("theirs").persistent().open(&remote);
    assert!(!old.resumed());
    // The bridge's local client ID stays reserved at this broker.
    let refused = super::support::Connect::v5("$bridge/hub").open_any(&broker);
    assert_eq!(refused.1, 0x85);
}

#[test]
fn with_clean_local_nothing_is_queued_for_a_lost_remote() {
    let mut remote = Broker::start();
    let broker = start_bridged_broker(&hub_bridge_config(
        remote.port(),
        r##"["a/# out 1", "b/# in 1"]"##,
        "clean_local = true\n",
    ));
    wait_for_bridge_state(&broker, "1");
    remote.kill();
    wait_for_bridge_state(&broker, "0");
    publish(broker.port(), "a/x", "while it is away", 1);
    let mut client = broker.v5("retains");
    client.retain("a/kept", "what is there", 1);
    client.disconnect();
    remote.start_again();
    wait_for_bridge_state(&broker, "1");
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    publish(broker.port(), "a/x", "back", 1);
    let mut seen = expect_payloads(&mut there, 2);
    seen.sort();
    assert_eq!(seen, ["back", "what is there"]);
    there.expect_nothing();
}

#[test]
fn a_lazy_bridge_connects_for_a_backlog_and_disconnects_when_idle() {
    let remote = Broker::start();
    let lines = "start = \"lazy\"\nlazy_threshold = 5\nidle_timeout = \"1s\"\n";
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["a/# out 1"]"##, lines));
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    for number in 0..4 {
        publish(broker.port(), "a/x", &number.to_string(), 1);
    }
    there.expect_nothing_for(SILENCE_TIMEOUT * 5);
    publish(broker.port(), "a/x", "4", 1);
    assert_eq!(expect_payloads(&mut there, 5), ["0", "1", "2", "3", "4"]);
    wait_for_bridge_state(&broker, "0");
}

#[test]
fn a_bridge_that_connects_once_does_not_reconnect() {
    let mut remote = Broker::start();
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["a/# out 1"]"##, "start = \"once\"\n"));
    wait_for_bridge_state(&broker, "1");
    remote.crash();
    wait_for_bridge_state(&broker, "0");
    publish(broker.port(), "a/x", "kept", 1);
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    there.expect_nothing_for(SILENCE_TIMEOUT * 8);
}

#[test]
fn the_next_address_is_tried_and_the_first_is_preferred() {
    let (mut first, second) = (Broker::start(), Broker::start());
    let table = |lines: &str| {
        format!(
            "[bridges.hub]\naddress = [\"mqtt://127.0.0.1:{}\", \"mqtt://127.0.0.1:{}\"]\ntopics = [\"a/# out 1\"]\n\
             retry_base = \"100ms\"\nretry_cap = \"200ms\"\nprimary_check_interval = \"1s\"\n{lines}",
            first.port(),
            second.port()
        )
    };
    let broker = start_bridged_broker(&table(""));
    wait_for_bridge_state(&broker, "1");
    wait_until("the bridge connects to the first address", WAIT_TIMEOUT, || first.log().contains("client=\"hub."));
    first.kill();
    wait_until("the bridge fails over", WAIT_TIMEOUT, || second.log().contains("client=\"hub."));
    publish(broker.port(), "a/x", "to the second", 1);
    first.start_again();
    wait_until("the bridge returns to the first address", WAIT_TIMEOUT, || {
        first.log().matches("client=\"hub.").count() > 1
    });
    let mut there = connect_subscriber(first.port(), "there", &["a/#"]);
    publish(broker.port(), "a/x", "to the first", 1);
    there.expect_payload("to the first");
}

#[test]
fn refused_messages_become_dead_letters_and_block_nothing() {
    let remote = Broker::with(&["mqtt.max_packet_size=1KiB"]);
    let broker =
        start_bridged_broker(&hub_bridge_config(remote.port(), r##"["a/# out 2"]"##, "dead_letter = \"dead/\"\n"));
    wait_for_bridge_state(&broker, "1");
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    let mut dead = connect_subscriber(broker.port(), "dead", &["dead/#"]);
    for qos in 0..=2 {
        publish(broker.port(), "a/large", &"x".repeat(2_000), qos);
        publish(broker.port(), "a/small", &format!("after {qos}"), qos);
        there.expect_payload(format!("after {qos}"));
        let letter = dead.expect_publish();
        assert_eq!((letter.topic.as_str(), letter.payload.len()), ("dead/a/large", 2_000));
    }
    broker.wait_log(&["the remote permanently rejects this message: it becomes a dead letter", "a/large"]);
}

#[test]
fn loops_within_one_bridge_are_rejected_before_the_start() {
    let broker = Broker::prepare(&[]);
    broker.configure(&config_with_listener(&hub_bridge_config(1, r##"["# out 1 \"\" a/", "# in 1 b/ \"\""]"##, "")));
    let mut check = nightjar();
    let output = check.args(["check-config", "--config"]).arg(broker.config_path()).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(reported.contains("bridges.hub.topics") && reported.contains("on a different topic"), "{reported}");
}
