//! An MQTT 3 bridge cannot be told that a message is denied, so the message becomes a dead letter.

use crate::support::burst::offline_subscriber;
use crate::support::command::{nightjar, run_ok, stdout_and_stderr};
use crate::support::secrets::password_line;
use crate::support::{Broker, Client, Connect, V5, V311, WAIT_TIMEOUT, Will, wait_until};

const CONFIG: &str =
    "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n[access]\nrules = \"{folder}/rules\"\n";
const RULES: &str =
    "allow everyone to publish on $SYS/broker/connection/+/state open/#\nallow everyone to subscribe on #\n";

fn start(more: &str) -> Broker {
    Broker::configured(&format!("{CONFIG}{more}"), &[("rules", RULES)])
}

fn allow(broker: &Broker, filter: &str) {
    broker.write("rules", &format!("{RULES}allow everyone to publish on {filter}\n"));
    broker.reload();
}

fn connect_bridge(broker: &Broker, version: u8, id: &str) -> Client {
    Connect::of(version, id).will(Will::new(&format!("$SYS/broker/connection/{id}/state"), "0")).open(broker)
}

/// The number of dead letters with this destination and reason.
fn dead_letters(broker: &Broker, destination: &str, reason: &str) -> u64 {
    let rows = broker.ctl_json(&["dead-letters", "list"]);
    let rows =
        rows.as_array().unwrap().iter().filter(|row| row["destination"] == destination && row["reason"] == reason);
    rows.map(|row| row["messages"].as_u64().unwrap()).sum()
}

#[test]
fn denied_messages_survive_a_crash_and_are_replayed_once_they_are_allowed() {
    let mut broker = start("");
    let consumer = offline_subscriber(&broker, "consumer", "#");
    let mut bridge = connect_bridge(&broker, V311, "site");
    for (topic, payload, qos) in [("plant/a", "1", 1), ("secret", "2", 1), ("plant/a", "3", 2), ("plant/a", "4", 1)] {
        bridge.retain(topic, payload, qos);
    }
    broker.crash();
    assert_eq!(dead_letters(&broker, "site", "publish_denied"), 4);
    let refused = broker.ctl_output(&["dead-letters", "replay", "--all"]);
    assert!(!refused.status.success() && stdout_and_stderr(&refused).contains("may not publish them"));

    allow(&broker, "plant/#");
    broker.v5("live").retain("plant/a", "newer", 1);
    broker.ctl_output(&["dead-letters", "replay", "--all"]);
    assert_eq!(dead_letters(&broker, "site", "publish_denied"), 1);
    broker.crash();
    let mut consumer = consumer.open(&broker);
    for payload in ["newer", "1", "3", "4"] {
        consumer.expect_payload(payload);
    }
    consumer.expect_nothing();
    consumer.subscribe("plant/a", 1);
    consumer.expect_payload("newer");
}

#[test]
fn the_denied_messages_of_a_removed_user_are_not_replayed() {
    let config = format!("{CONFIG}[auth]\npassword_file = \"{{folder}}/passwords\"\n");
    let (site, other) = (password_line("site", "secret"), password_line("other", "secret"));
    let broker = Broker::configured(&config, &[("rules", RULES), ("passwords", &site)]);
    let will = Will::new("$SYS/broker/connection/site/state", "0");
    let mut bridge = Connect::v311("site").user("site", Some(b"secret")).will(will).open(&broker);
    bridge.publish("plant/a", "denied", 1);
    bridge.disconnect();
    for (passwords, left) in [(other, 1), (site, 0)] {
        broker.write("passwords", &passwords);
        allow(&broker, "plant/#");
        broker.ctl_output(&["dead-letters", "replay", "--all"]);
        assert_eq!(dead_letters(&broker, "site", "publish_denied"), left);
    }
}

#[test]
fn only_messages_that_cannot_be_refused_are_kept() {
    let broker = start("");
    let mut bridge = connect_bridge(&broker, V311, "site");
    bridge.publish("plant/a", "no acknowledgement", 0);
    bridge.publish("$delayed/5/plant/a", "a command", 1);
    broker.v311("device").publish("plant/a", "not a bridge", 1);
    assert_eq!(connect_bridge(&broker, V5, "modern").publish("plant/a", "refused", 1), 0x87);
    broker.configure(&format!("{CONFIG}denied_publish = \"drop\"\n"));
    broker.reload();
    bridge.publish("plant/a", "the operator's choice", 1);
    assert_eq!(broker.ctl_json(&["dead-letters", "list"]), serde_json::json!([]));
}

#[test]
fn denied_messages_evict_no_other_dead_letters() {
    let broker = start("[limits]\ndead_letter_bytes = \"1MiB\"\n");
    offline_subscriber(&broker, "deleted", "open/#");
    let mut publisher = broker.v5("publisher");
    (0..60).for_each(|number| assert_eq!(publisher.publish("open/a", vec![number; 10_000], 1), 0));
    broker.ctl(&["sessions", "remove", "deleted"]);
    let flood = |id: &str| {
        let mut bridge = connect_bridge(&broker, V311, id);
        (0..35).for_each(|number| _ = bridge.publish("plant/a", vec![number; 10_000], 1));
    };
    let denied = |id: &str| dead_letters(&broker, id, "publish_denied");
    flood("a");
    wait_until("one client has a quarter of the budget", WAIT_TIMEOUT, || denied("a") <= 25);
    assert!(denied("a") >= 20);
    let ids = ["a", "b", "c", "d", "e"];
    ids.into_iter().for_each(flood);
    wait_until("all clients share the rest", WAIT_TIMEOUT, || ids.into_iter().map(denied).sum::<u64>() <= 44);
    assert_eq!(dead_letters(&broker, "deleted", "session_deleted"), 60);
}

#[test]
fn denied_messages_are_exported_and_imported() {
    let (mut source, mut target) = (start(""), Broker::prepare_with_config(CONFIG, &[]));
    connect_bridge(&source, V311, "site").publish("plant/a", "kept", 1);
    source.stop();
    target.write("rules", RULES);
    target.write("export", &run_ok(nightjar().args(["store", "export", "--data"]).arg(source.data())));
    run_ok(nightjar().args(["store", "import"]).arg(target.scratch().join("export")).arg("--data").arg(target.data()));
    target.start_again();
    allow(&target, "plant/#");
    let mut consumer = target.v5("consumer");
    consumer.subscribe("plant/#", 1);
    target.ctl(&["dead-letters", "replay", "--all"]);
    consumer.expect_payload("kept");
}
