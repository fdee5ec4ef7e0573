//! Filters and mappings.

use crate::cluster::Cluster;
use crate::commit_proxy::{CommitFault, CommitProxy};
use crate::endpoint::Endpoint;
use crate::exactly_once::{start_database, wait_for_sink_owner};
use crate::servers::TimeSeriesDatabase;
use crate::support::command::nightjar;
use crate::support::{Broker, Publish, prop, wait_until};
use crate::{
    CONDITION_TIMEOUT, assert_bridge_test, bridge_config, bridge_status, config_with_listener, publish_numbers,
    start_with_sink, wait_for_bridge_state, wait_for_bridge_status, wait_for_outcome_counts,
};
use serde_json::{Value, json};

#[test]
fn a_typo_in_a_mapping_is_recoverable_after_a_restore() {
    let endpoint = Endpoint::start(200);
    let mut broker = start_with_sink(&endpoint.url, "exclude = ['t/log/#']\nfilter = 'payload.v > 80'");
    broker.ctl(&["bridge", "set", "out", "body={'v': payload.w}"]);
    let mut client = broker.v5("publisher");
    for (topic, payload) in [("t/log", r#"{"v":99}"#), ("t/a", r#"{"v":80}"#), ("t/a", "{}"), ("t/a", r#"{"v":81}"#)] {
        client.publish_as(Publish::new(topic, payload).qos(1).prop(prop::user("unit", "K")));
    }
    let expected =
        json!({"accepted": 4, "delivered": 0, "queued": 0, "dead": {"expression": 1}, "discarded": {"filtered": 3}});
    assert_eq!(
        (wait_for_outcome_counts(&broker), bridge_status(&broker)["filtered"].take()),
        (expected.clone(), json!(3))
    );
    let backup = broker.scratch().join("backup");
    broker.ctl(&["backup", backup.to_str().unwrap()]);
    broker.kill();
    std::fs::remove_dir_all(broker.data()).unwrap();
    let restored = nightjar().args(["store", "restore"]).arg(backup).arg("--data").arg(broker.data()).output();
    assert!(restored.unwrap().status.success());
    broker.start_again();
    assert_eq!(wait_for_outcome_counts(&broker), expected);
    let letters: Value = serde_json::from_str(&broker.ctl(&["--json", "dead-letters", "show"])).unwrap();
    assert_bridge_test(
        &broker,
        &["--dead-letter", letters[0]["id"].as_str().unwrap()],
        false,
        "body: the message lacks payload.w",
    );
    broker.ctl(&["bridge", "set", "out", "body={'v': payload.v ~ properties.user.unit}"]);
    broker.ctl(&["dead-letters", "replay", "--bridge", "out"]);
    assert_eq!(endpoint.wait_for_requests(1)[0].body_text(), r#"{"v":"81K"}"#);
}

#[test]
fn a_misspelled_filter_is_reported_before_it_discards_a_backlog() {
    let (endpoint, cluster) = (Endpoint::start(200), Cluster::prepare_with_settings(3, &[]));
    (0..3).for_each(|node| cluster.append_config(node, &bridge_config(&endpoint.url, "")));
    let cluster = cluster.start_all();
    let node = wait_for_sink_owner(&cluster, &[0, 1, 2]);
    let (running, other) = (&cluster[node], &cluster[cluster.other_nodes(node)[0]]);
    other.ctl(&["bridge", "pause", "out"]);
    wait_for_bridge_state(running, "paused");
    let mut client = other.v5("publisher");
    for _ in 0..30 {
        client.publish("t/a", r#"{"temperature":91}"#, 1);
    }
    wait_for_bridge_status(running, "the backlog is replicated", |status| status["queue"]["messages"] == 30);
    let output = other.ctl_command(&["bridge", "set", "out", "filter=payload.temprature > 80"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("lack payload.temprature"), "{output:?}");
    assert!(other.ctl(&["bridge", "show", "out"]).contains("lack payload.temprature"));
    assert_bridge_test(running, &["--queued"], true, "(no payload.temprature)\ntopic: t/a\npayload: {");
    wait_until("an alert names the field", CONDITION_TIMEOUT, || {
        alerts_as_text(other).contains("lack payload.temprature")
    });

    running.ctl(&["bridge", "set", "out", "filter=payload.temperature > 80", "mode=running"]);
    assert_eq!(
        (wait_for_outcome_counts(running)["delivered"].take(), bridge_status(running)["filter_warning"].take()),
        (json!(30), json!(null))
    );
}

#[test]
fn a_misspelled_filter_raises_an_alert_until_a_message_has_the_field() {
    let endpoint = Endpoint::start(200);
    let broker = start_with_sink(&endpoint.url, "filter = 'payload.v is number and payload.v > 80'");
    publish_numbers(&broker, 0..20);
    wait_until("an alert names the field", CONDITION_TIMEOUT, || alerts_as_text(&broker).contains("lack payload.v"));
    broker.ctl(&["reload"]);
    assert!(bridge_status(&broker)["filter_warning"].is_string());
    broker.v5("publisher").publish("t/a", r#"{"v":1}"#, 1);
    wait_until("the alert clears", CONDITION_TIMEOUT, || !alerts_as_text(&broker).contains("lack payload.v"));
    assert_bridge_test(
        &broker,
        &["--topic", "t/a", "--message", "{\"v\":nan}", "filter=none", "body=payload.v"],
        false,
        "not a valid JSON",
    );
}

fn alerts_as_text(broker: &Broker) -> String {
    String::from_utf8(broker.ctl_command(&["alerts"]).output().unwrap().stdout).unwrap()
}

#[test]
fn an_oversized_result_fails_only_its_message() {
    let endpoint = Endpoint::start(200);
    let broker = start_with_sink(&endpoint.url, "format = 'raw'\nbody = '[[topic] * payload] * payload'");
    publish_numbers(&broker, [10_000, 90_000_000, 1]);
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({"expression": 2}));
    let request = &endpoint.requests()[0];
    assert_eq!((request.body_text(), &*request.headers["content-type"]), (r#"[["t/n"]]"#, "application/json"));
}

#[test]
fn the_rows_of_a_list_are_stored_once_despite_a_crash() {
    let database = start_database();
    let proxy = CommitProxy::start_for_port(database.port);
    let lines = "table = 'mqtt'\nack_timeout = '1h'\nfilter = 'payload is even'\neach = '[payload, none, payload + 1]'\n\
                 time = '1700000000 + item'";
    let mut broker = start_with_sink(&proxy.url, lines);
    proxy.inject_fault(CommitFault::WithholdResponse, || publish_numbers(&broker, 0..100));
    broker.crash();
    wait_for_outcome_counts(&broker);
    database.assert_stored_numbers(0..100);
    assert_eq!(database.query("select bool_and(time = to_timestamp(1700000000 + json::int)) from mqtt"), "t");
}

#[test]
fn points_have_the_selected_parts() {
    let influx = TimeSeriesDatabase::start_influxdb();
    let lines = "format = 'influx'\nusername = 'admin'\npassword = 'secret'\neach = 'payload.all'\ntime = 'item.at'\n\
                 measurement = 'levels[1]'\ntags = \"{'room': payload.room, 'topic': none}\"\nfields = \"item | pick('v', 'w')\"";
    let broker = start_with_sink(&format!("{}/write?db=plant", influx.origin), lines);
    let mut client = broker.v5("publisher");
    for all in [
        json!([{"at": 1_700_000_000, "v": 1, "x": 5}, {"at": "2023-11-14T23:13:21+01:00", "v": 2}]),
        json!([{"at": 1, "v": null}]),
        json!([]),
        json!([{"at": 1, "x": 5}]),
        json!([{"at": "noon", "v": 1}]),
    ] {
        client.publish("t/air", json!({"room": "a v=9\nb,c", "all": all}).to_string(), 1);
    }
    client.publish("t/air", "", 1);
    let account = wait_for_outcome_counts(&broker);
    assert_eq!((&account["dead"], &account["discarded"]), (&json!({"expression": 2}), &json!({"no_values": 3})));
    let expected =
        json!([[1_700_000_000_000_000_000_u64, "a v=9_b,c", 1], [1_700_000_001_000_000_000_u64, "a v=9_b,c", 2]]);
    assert_eq!(influx.query_influxql("select * from air"), expected);
}

#[test]
fn points_of_one_message_survive_equal_times_and_mixed_types() {
    let influx = TimeSeriesDatabase::start_influxdb();
    let lines = "format = 'influx'\neach = 'payload'\ntime = '1'\ntags = \"{'topic': none}\"";
    let broker = start_with_sink(&format!("{}/write?db=plant&u=admin&p=secret", influx.origin), lines);
    broker.v5("publisher").publish("t/a", r#"[{"v":1},{"w":2},{"v":"calm"},{"v":3}]"#, 1);
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({}));
    let expected =
        json!([[1_000_000_000, 1, null, 2], [1_000_000_001, null, "calm", null], [1_000_000_002, 3, null, null]]);
    assert_eq!(influx.query_influxql("select v, v_string, w from mqtt"), expected);
}

#[test]
fn retained_deletions_pass_a_filter_and_withheld_values_follow_its_removal() {
    let remote = Broker::start();
    let broker = start_with_sink(&format!("mqtt://127.0.0.1:{}", remote.port()), "filter = 'payload > 80'");
    wait_for_bridge_state(&broker, "connected");
    let (mut publisher, mut reader) = (broker.v5("publisher"), remote.v5("reader"));
    reader.subscribe("t/#", 1);
    publisher.retain("t/low", "1", 1);
    for payload in ["81", ""] {
        publisher.retain("t/high", payload, 1);
        reader.expect_payload(payload);
    }
    wait_for_outcome_counts(&broker);
    broker.ctl(&["bridge", "set", "out", "filter=none"]);
    reader.expect_payload("1");
}

#[test]
fn an_mqtt_bridge_filters_in_both_directions() {
    let remote = Broker::start();
    let lines = "topics = ['# both 2 t/ us/']\nexclude = ['t/private/#']\nfilter = 'payload > 80'";
    let mut broker = start_with_sink(&format!("mqtt://127.0.0.1:{}", remote.port()), lines);
    wait_for_bridge_state(&broker, "connected");
    broker.wait_log(&["also discards incoming messages"]);
    for (from, prefix, to) in [(&broker, "t", &remote), (&remote, "us", &broker)] {
        let (mut publisher, mut reader) = (from.v5("publisher"), to.v5("reader"));
        reader.subscribe(&format!("+/+/{prefix}"), 1);
        for qos in 0..=2 {
            publisher.retain(&format!("{prefix}/private/{prefix}"), "99", qos);
            for payload in ["80", "81"] {
                publisher.publish(&format!("{prefix}/a/{prefix}"), payload, qos);
            }
            reader.expect_payload("81");
        }
        publisher.publish(&format!("{prefix}/b/{prefix}"), "hot", 1);
    }
    wait_until("both messages are dead letters", CONDITION_TIMEOUT, || {
        let letters = broker.ctl(&["--json", "dead-letters", "show"]);
        letters.contains("cannot compare string") && letters.contains("us/b/us")
    });
    assert_eq!(bridge_status(&broker)["filtered"], 12);
    assert_eq!(wait_for_outcome_counts(&broker)["delivered"], 2);
    broker.crash();
    let (mut here, mut there) = (broker.v5("reader"), remote.v5("reader"));
    here.subscribe("t/+/us", 1);
    there.subscribe("us/+/t", 1);
    broker.ctl(&["bridge", "set", "out", "filter=none"]);
    here.expect_payload("hot");
    broker.ctl(&["dead-letters", "replay", "--bridge", "out"]);
    there.expect_payload("hot");
}

#[test]
fn a_filter_sees_the_mounted_topic_and_affects_no_other_subscriber() {
    let endpoint = Endpoint::start(200);
    let sink = bridge_config(&endpoint.url, "local_user = 'sink'\nfilter = \"levels[0] == 't' and payload > 1\"");
    let rules = "deny user sink to receive on t/secret\nallow everyone to all on #\n";
    let tables = format!("mount_point = 't/'\n[access]\nrules = '{{folder}}/rules'\n{sink}");
    let broker = Broker::configured(&config_with_listener(&tables), &[("rules", rules)]);
    let (mut publisher, mut member) = (broker.v5("publisher"), broker.v5("member"));
    member.subscribe("$share/group/#", 1);
    for (topic, payload) in [("a", "1"), ("secret", "2"), ("a", "3")] {
        publisher.publish(topic, payload, 1);
        member.expect_payload(payload);
    }
    wait_for_outcome_counts(&broker);
    assert_eq!(endpoint.accepted_payload_numbers(), [3]);
}

#[test]
fn a_different_filter_on_one_node_is_reported_and_a_run_time_filter_survives_failover() {
    let (endpoint, cluster) = (Endpoint::start(200), Cluster::prepare_with_settings(3, &["cluster.grace_period=5s"]));
    for (node, lines) in ["", "", "filter = 'payload < 5'"].into_iter().enumerate() {
        cluster.append_config(node, &bridge_config(&endpoint.url, lines));
    }
    let mut cluster = cluster.start_all();
    let diff = cluster[0].ctl_command(&["config", "diff"]).output().unwrap();
    assert!(String::from_utf8_lossy(&diff.stdout).contains("bridges.out.filter"), "{diff:?}");
    cluster[0].ctl(&["bridge", "set", "out", "filter=payload is odd"]);
    let first = wait_for_sink_owner(&cluster, &[0, 1, 2]);
    endpoint.set_response_status(503);
    publish_numbers(&cluster[first], [1]);
    let other = &cluster[cluster.other_nodes(first)[0]];
    wait_for_bridge_status(other, "the message is replicated", |status| status["account"]["queued"] == 1);
    assert_bridge_test(other, &["--queued"], true, r#""payload":1"#);
    cluster.kill(first);
    endpoint.set_response_status(200);
    let second = &cluster[wait_for_sink_owner(&cluster, &cluster.other_nodes(first))];
    publish_numbers(second, 2..6);
    wait_for_bridge_status(second, "two are filtered", |status| status["account"]["discarded"]["filtered"] == 2);
    wait_for_outcome_counts(second);
    let mut numbers = endpoint.accepted_payload_numbers();
    numbers.dedup();
    assert_eq!(numbers, [1, 3, 5]);
}
