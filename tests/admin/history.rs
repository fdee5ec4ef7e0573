//! Indexed queries, `$history/` and erasure.

use crate::http::AdminClient;
use crate::stream_readers::user_property;
use crate::streams::{PLANT_STREAM_SETTING, publish_numbers};
use crate::support::burst::publish_all;
use crate::support::command::stdout_and_stderr;
use crate::support::secrets::password_line;
use crate::support::{Connect, Publish, WAIT_TIMEOUT, wait_until};
use crate::team::{expect_success, start_three_nodes};
use serde_json::{Value, json};
use std::fs;

/// The values of one field in the output of `ctl history`.
fn history(admin: &AdminClient, arguments: &[&str], field: &str) -> Vec<String> {
    let output = admin.ctl(&[&["history", "--format", "jsonl"], arguments].concat());
    let value = |line| serde_json::from_str::<Value>(line).unwrap()[field].to_string().replace('"', "");
    output.lines().map(value).collect()
}

#[test]
fn history_has_a_newest_first_order_the_last_messages_and_the_silent_topics() {
    let mut admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut publisher = admin.broker.v5("publisher");
    // These messages fill enough pages for an index.
    let messages =
        (0..4_000).map(|number| Publish::new(&format!("plant/{}/t", number % 1_000), format!("{number:2000}")));
    assert_eq!(publish_all(&mut publisher, messages.collect::<Vec<_>>()), 0);
    admin.broker.restart();
    publish_numbers(&mut admin.broker.v5("publisher"), "plant/7/t", 1..3);
    let offsets = |arguments: &[&str]| history(&admin, arguments, "offset");
    assert_eq!(offsets(&["plant/7/t"]), ["8", "1008", "2008", "3008", "4001", "4002"]);
    assert_eq!(offsets(&["plant/7/+", "--newest-first", "--limit", "3"]), ["4002", "4001", "3008"]);
    assert!(offsets(&["#", "--newest-first"]).into_iter().eq((1..=4_002).rev().map(|offset| offset.to_string())));
    assert_eq!(offsets(&["plant/7/#", "--last"]), ["4002"]);
    let topics = history(&admin, &["plant/#", "--last"], "topic");
    assert!(topics.len() == 1_000 && topics.is_sorted());
    assert_eq!(offsets(&["plant/#", "--silent-for", "1h"]), [""; 0]);
    wait_until("all topics are silent", WAIT_TIMEOUT, || offsets(&["plant/#", "--silent-for", "1ms"]).len() == 1_000);
    assert_eq!(admin.get("/api/v1/stream-topics?silent_for=soon").status, 422);
    let stream = admin.stream_details("plant");
    assert!(stream["stored_bytes"].as_u64().unwrap() < stream["bytes"].as_u64().unwrap() / 10, "{stream}");

    let tree = |query: &str| admin.get(&format!("/api/v1/topic-tree?{query}")).json()["items"][0].take();
    assert_eq!([&tree("")["topic"], &tree("")["recorded"]], [&json!("plant"), &json!(1_000)]);
    assert_eq!(
        [&tree("search=999")["topic"], &tree("under=plant/5")["value"]["bytes"]],
        [&json!("plant/999/t"), &json!(2_000)]
    );
    assert!(admin.get("/api/v1/explain?topic=plant/999/t").text().contains("has recorded the last message"));
}

#[test]
fn history_topics_keep_their_prefix_also_in_a_queue_and_through_a_kill() {
    let mut admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    publish_numbers(&mut admin.broker.v5("publisher"), "plant/a", 1..3);
    for (version, qos) in [(4, 0), (5, 2)] {
        let mut reader = admin.broker.client(version, "transient");
        reader.subscribe("$history/plant@2/plant/+", qos);
        assert_eq!(reader.expect_payload("2").topic, "$history/plant@2/plant/a");
        assert_eq!(reader.unsubscribe("$history/plant@2/plant/+"), 0);
    }
    let connect = Connect::v5("reader").persistent();
    let mut stalled = connect.clone().manual().open(&admin.broker);
    stalled.subscribe_many(&[("$history/plant/#", 1), ("plant/#", 1)], &[]);
    stalled.expect_payload("1");
    admin.broker.crash();
    let mut reader = connect.open(&admin.broker);
    for number in ["1", "2"] {
        assert_eq!(reader.expect_payload(number).topic, "$history/plant/plant/a");
    }
    let mut publisher = admin.broker.v5("publisher");
    publisher.publish("plant/a", "3", 1);
    assert_eq!([0; 2].map(|_| reader.expect_payload("3").topic), ["plant/a", "$history/plant/plant/a"]);
    assert_eq!(
        [reader.subscribe("$history/plant", 1), publisher.publish("$history/plant/plant/a", "forged", 1)],
        [0x8f, 0x87]
    );
    // Without a stream of that name, the topic is an ordinary one.
    reader.subscribe("$history/other/#", 1);
    publisher.publish("$history/other/a", "ordinary", 1);
    reader.expect_payload("ordinary");
}

#[test]
fn an_idle_reader_misses_nothing_when_other_topics_are_trimmed() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING, "streams.plant.max_bytes=4KiB"]);
    let (mut publisher, mut reader) = (admin.broker.v5("publisher"), admin.broker.v5("reader"));
    reader.subscribe("$history/plant/plant/quiet", 1);
    publisher.publish("plant/quiet", "first", 1);
    reader.expect_payload("first");
    publish_numbers(&mut publisher, "plant/busy", 0..500);
    admin.ctl(&["stream", "trim", "plant", "--yes"]);
    assert!(admin.stream_details("plant")["first_offset"].as_u64() > Some(400));
    publisher.publish("plant/quiet", "second", 1);
    assert_eq!(user_property(&reader.expect_payload("second"), "stream-skipped"), None);
}

#[test]
fn explain_knows_that_an_offline_reader_gets_a_recorded_topic() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut reader = Connect::v5("reader").persistent().open(&admin.broker);
    reader.subscribe("$history/plant/+/a", 0);
    reader.disconnect();
    wait_until("the reader is offline", WAIT_TIMEOUT, || {
        admin.ctl(&["explain", "reader", "plant/a"]).contains("offline")
    });
    let receives =
        |topic| admin.get(&format!("/api/v1/explain?client=reader&topic={topic}")).json()["receives"] == true;
    assert_eq!(["plant/a", "plant/b", "unrecorded/a"].map(receives), [true, false, false]);
}

#[test]
fn a_plot_ignores_payloads_that_would_exhaust_the_memory() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut publisher = admin.broker.v5("publisher");
    let long_key = format!(r#"{{"{}":[{}1]}}"#, "k".repeat(100_000), "1,".repeat(63));
    for payload in [r#"{"v":1}"#.to_owned(), format!("[{}1]", r#"{"v":2},"#.repeat(40_000)), long_key] {
        publisher.publish("plant/a", payload, 1);
    }
    let plot = admin.get("/api/v1/stream-plot/plant%2Fa").json();
    assert_eq!((&plot["messages"], plot["series"].as_array().unwrap().len()), (&json!(3), 1));
}

#[test]
fn an_erasure_removes_topics_everywhere_keeps_offsets_and_survives_a_kill() {
    let mut admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut offline = Connect::v5("offline").persistent().open(&admin.broker);
    offline.subscribe("plant/#", 1);
    offline.disconnect();
    let mut publisher = admin.broker.v5("publisher");
    for topic in ["plant/kept", "plant/secret-device/a", "plant/kept", "plant/secret-device/b"] {
        publisher.retain(topic, "value", 1);
    }
    expect_success(admin.delete("/api/v1/sessions/offline"));
    admin.broker.checkpoint();
    let erase = |admin: &AdminClient, flag| -> Value {
        serde_json::from_str(&admin.ctl(&["--json", "erase", "plant/secret-device/#", flag])).unwrap()
    };
    let counts = |erased| json!({"erased": erased, "streams": {"plant": 2}, "dead_letters": 2, "retained": 2});
    let unconfirmed = admin.broker.ctl_command(&["erase", "plant/secret-device/#"]).output().unwrap();
    assert!(!unconfirmed.status.success() && stdout_and_stderr(&unconfirmed).contains("add --yes"));
    assert_eq!(admin.delete("/api/v1/erasure?filter=plant/%23&stream=other").status, 422);
    assert_eq!(erase(&admin, "--dry-run"), counts(false));
    assert_eq!(erase(&admin, "--yes"), counts(true));
    admin.broker.crash();
    assert_eq!(erase(&admin, "--yes"), json!({"erased": true, "streams": {}, "dead_letters": 0, "retained": 0}));
    admin.broker.v5("publisher").publish("plant/kept", "later", 1);
    assert_eq!(history(&admin, &["#"], "offset"), ["1", "3", "5"]);
    assert_eq!(admin.stream_details("plant")["messages"], 3);
    let mut reader = admin.broker.v5("reader");
    reader.subscribe("$history/plant/#", 1);
    assert!(
        ["value", "value", "later"]
            .iter()
            .all(|text| user_property(&reader.expect_payload(text), "stream-skipped").is_none())
    );

    // The audit log names the filter, but no longer any erased topic.
    admin.ctl(&["store", "compact"]);
    let database = fs::read(admin.broker.data().join("sled/db")).unwrap();
    let contains = |text: &str| database.windows(text.len()).any(|bytes| bytes == text.as_bytes());
    assert!(contains("plant/kept") && !contains("secret-device/a") && !contains("secret-device/b"));
}

#[test]
fn an_erasure_reaches_every_node() {
    let nodes = start_three_nodes(&[]);
    nodes[0].ctl(&["stream", "set", "plant", "--topic", "plant/#"]);
    let mut publisher = nodes[1].broker.v5("publisher");
    publish_numbers(&mut publisher, "plant/gone", 0..700);
    publish_numbers(&mut publisher, "plant/kept", 0..3);
    assert!(nodes[2].ctl(&["erase", "plant/gone", "--yes"]).contains("stream plant: 700"));
    for node in &nodes {
        assert_eq!(history(node, &["#"], "offset"), ["701", "702", "703"]);
    }
}

#[test]
fn removing_a_tenant_reports_its_history() {
    let mut admin = AdminClient::prepare(&[PLANT_STREAM_SETTING]);
    admin.broker.write("passwords", &["ann", "bob"].map(|user| password_line(user, "p")).concat());
    admin.broker.configure(
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nmount_point = \"plant/%u/\"\n\
         [auth]\npassword_file = \"{folder}/passwords\"\n",
    );
    admin.broker.start_with_existing_config();
    let mut ann = Connect::v5("ann").user("ann", Some(b"p")).open(&admin.broker);
    ann.publish("door", "open", 1);
    ann.subscribe("$history/plant/#", 1);
    assert_eq!(ann.expect_payload("open").topic, "$history/plant/door");
    admin.broker.write("passwords", &password_line("bob", "p"));
    let output = stdout_and_stderr(&admin.broker.ctl_command(&["reload"]).output().unwrap());
    assert!(output.contains("could read any history of plant/ann/# in the stream plant"), "{output}");
}
