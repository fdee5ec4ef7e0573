//! `$queue`, EMQX's client events, and the alert for prefixes that have no effect.

use crate::site::{Site, receive_from_clients};
use crate::support::{Connect, WAIT_TIMEOUT, wait_until};
use serde_json::{Value, json};

on_one_node_and_three!(queue_subscribers_share_messages, client_events_have_the_format_of_emqx);

fn queue_subscribers_share_messages(nodes: usize) {
    let mut site = Site::start(nodes, &["mqtt.queue_prefix=true"]);
    let workers = [Connect::v311("w0").persistent(), Connect::v5("w1").persistent()];
    let mut clients = [0, 1].map(|node| site.connect_subscriber(node, &workers[node], "$queue/jobs/#"));
    let mut publisher = site.connect(2, &Connect::v5("publisher"));
    for number in 0..10 {
        assert_eq!(publisher.publish("jobs/print", number.to_string(), 2), 0);
    }
    let received = receive_from_clients(&mut clients, 10);
    assert!([0, 1].iter().all(|worker| received.iter().any(|(index, _)| index == worker)), "{received:?}");
    assert!(received.iter().all(|(_, message)| message.topic == "jobs/print"));
    assert_eq!(site.ctl(0, &["explain", "$queue/jobs/#"])["answers"][0]["name"], "$share/$queue/jobs/#");
    for mut client in clients {
        // The UNSUBACK shows that the broker has processed the client's earlier acknowledgements.
        client.unsubscribe("other");
        client.disconnect();
    }
    assert_eq!(publisher.publish("jobs/print", "while offline", 2), 0);
    site.kill_and_restart();
    let mut clients = [0, 1].map(|node| site.connect(node, &workers[node]));
    assert_eq!(receive_from_clients(&mut clients, 1)[0].1.text(), "while offline");
    assert_eq!(clients[1].unsubscribe("$queue/jobs/#"), 0);
    assert_eq!(clients[1].subscribe("$queue/", 1), 0x8f);
    site.node(1).wait_log(&["refused", "$queue/", "w1"]);
    assert_eq!(site.alert_texts("foreign_prefix"), "");
}

fn client_events_have_the_format_of_emqx(nodes: usize) {
    let mut site = Site::start(nodes, &["mqtt.client_events=connected,disconnected", "mqtt.client_event_format=emqx"]);
    let backend = Connect::v5("backend").persistent();
    site.connect_subscriber(0, &backend, "$SYS/brokers/+/clients/pump/+").disconnect();
    let mut live = site.connect_subscriber(1, &Connect::v311("live"), "$SYS/brokers/+/clients/+/disconnected");
    site.connect(2, &Connect::v311("pump").user("ann", None).keep_alive(30)).disconnect();
    let node = if nodes == 1 { "nightjar" } else { "n3" };
    let prefix = format!("$SYS/brokers/{node}/clients");
    while live.expect_publish().topic != format!("{prefix}/pump/disconnected") {}
    site.connect(2, &Connect::v5("a+b")).disconnect();
    assert_eq!(live.expect_publish().topic, format!("{prefix}/a%2Bb/disconnected"));
    // The PUBACK for this message shows that the earlier events are stored.
    site.connect(2, &Connect::v5("sync")).retain("sync", "x", 1);
    site.kill_and_restart();
    let mut backend = site.connect(0, &backend);
    let port = site.node(2).port();
    for (kind, field, value) in [("connected", "keepalive", json!(30)), ("disconnected", "reason", json!("normal"))] {
        let message = backend.expect_publish();
        assert_eq!(message.topic, format!("{prefix}/pump/{kind}"));
        let event: Value = serde_json::from_slice(&message.payload).unwrap();
        let found = ["clientid", "username", "ipaddress", "sockport", "proto_ver", field].map(|name| &event[name]);
        assert_eq!(json!(found), json!(["pump", "ann", "127.0.0.1", port, 4, value]));
        assert!(event["ts"].is_u64() && event["connected_at"].is_u64(), "{event}");
    }
    assert_eq!(site.alert_texts("foreign_prefix"), "");
}

#[test]
fn a_prefix_without_effect_raises_an_alert_that_names_the_alternative() {
    let site = Site::start(1, &["mqtt.ordinary_prefixes=$local"]);
    let mut client = site.connect_subscriber(0, &Connect::v5("worker"), "$local/a");
    for (filter, advice) in [
        ("$queue/jobs/#", "mqtt.queue_prefix"),
        ("$exclusive/a", "hash_topic"),
        ("$share/g/$SYS/brokers/+/clients/+/connected", "mqtt.client_event_format"),
        ("$SYS/brokers/+/stats/#", "$SYS/broker/#"),
        ("$SYS/VerneMQ@127.0.0.1/#", "$SYS/broker/#"),
    ] {
        assert_eq!(client.subscribe(filter, 1), 1);
        site.wait_for_alert("foreign_prefix", &["worker", filter, advice]);
    }
    // Unless their features are enabled, `$queue` and `$delayed` remain ordinary topics.
    assert_eq!(client.subscribe("$delayed/#", 1), 1);
    for topic in ["$queue/jobs/1", "$delayed/60/a"] {
        client.publish(topic, "x", 1);
        assert_eq!(client.expect_publish().topic, topic);
    }
    site.wait_for_alert("foreign_prefix", &["$delayed/60/a", "mqtt.delayed_publish"]);
    site.node(0).wait_log(&["WARN", "$queue/jobs/#", "mqtt.queue_prefix"]);
    assert!(!site.alert_texts("foreign_prefix").contains("$local"));
}

#[test]
fn a_subscription_from_before_the_setting_is_reported_until_it_is_renewed() {
    let mut site = Site::start(1, &[]);
    let worker = Connect::v311("worker").persistent();
    site.connect_subscriber(0, &worker, "$queue/jobs").disconnect();
    site.cluster.append_config(0, "[mqtt]\nqueue_prefix = true\n");
    site.kill_and_restart();
    let mut client = site.connect(0, &worker);
    site.wait_for_alert("foreign_prefix", &["worker", "subscribe again"]);
    client.subscribe("$queue/jobs", 1);
    client.publish("jobs", "x", 1);
    client.expect_payload("x");
    wait_until("the alert clears", WAIT_TIMEOUT, || site.alert_texts("foreign_prefix").is_empty());
}

#[test]
fn rules_are_checked_and_tested_without_the_prefixes() {
    let rules = "deny everyone to all on $delayed/# $queue/#\nallow everyone to all on open/#\n";
    let (settings, lines) =
        (["mqtt.queue_prefix=true", "mqtt.delayed_publish=true"], "[access]\nrules = '{folder}/rules'");
    let site = Site::start_with_second_listener(1, &settings, lines, &[("rules", rules)]);
    for (action, prefix) in [("publish", "$delayed/"), ("subscribe", "$queue/")] {
        site.node(0).wait_log(&["WARN", "rules:1", prefix, "never matches"]);
        let delay = if action == "publish" { "5/" } else { "" };
        let test = |topic| site.ctl(0, &["acl", "test", "-", "c", action, &format!("{prefix}{delay}{topic}")]);
        assert_eq!(json!(["open/a", "closed/a"].map(|topic| test(topic)["allowed"].take())), json!([true, false]));
    }
}
