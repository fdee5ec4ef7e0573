//! `explain` reports every obstacle for a client or a topic, and nothing untrue.

use crate::headline::create_offline_session;
use crate::http::AdminClient;
use crate::support::{Connect, Publish, Will, prop, secs, wait_until};
use crate::troubleshooting::{explain, sentences_about};

fn start_with_rules(text: &str) -> (AdminClient, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let rules = directory.path().join("rules");
    std::fs::write(&rules, format!("{text}\nallow everyone to all on #\n")).unwrap();
    (AdminClient::open(&[&format!("access.rules={}", rules.display())]), directory)
}

#[test]
fn explain_names_the_denying_rule_for_the_client_and_the_topic() {
    let (admin, _directory) =
        start_with_rules("deny client zeta to receive on hall/oven/#\ndeny everyone to retain on hall/#");
    let subscribed = |id: &str| {
        let mut client = admin.broker.v5(id);
        client.subscribe("hall/#", 1);
        client
    };
    let (mut zeta, _others) = (subscribed("zeta"), (0..20).map(|id| subscribed(&format!("c{id}"))).collect::<Vec<_>>());
    let reported = sentences_about(&explain(&admin, "zeta"), "subscriptions").join("");
    assert!(
        reported.contains("some topics are denied, such as hall/oven/x") && reported.contains("rules:1: deny"),
        "{reported}"
    );
    assert!(sentences_about(&explain(&admin, "c1"), "subscriptions")[0].contains("which is allowed"));
    let receivers = sentences_about(&explain(&admin, "hall/oven/temp"), "receivers");
    assert!(receivers[0].starts_with("zeta is subscribed, but is not authorized"), "{receivers:?}");
    assert_eq!(receivers[9..], ["Other subscribers that receive this topic: 12."]);
    assert_eq!(zeta.retain("hall/lamp", "on", 1), 0x87);
    let refused = sentences_about(&explain(&admin, "zeta"), "refused_publish").join("");
    assert!(refused.contains("with the retain flag") && refused.contains("rules:2: deny"), "{refused}");
}

#[test]
fn explain_reports_matched_messages_and_subscribers_that_miss_them() {
    let admin = AdminClient::open(&["session.queue_qos0=false"]);
    create_offline_session(&admin, "q0", "cmd/lamp", 0);
    let mut lamp = admin.broker.v5("lamp");
    lamp.subscribe("cmd/lamp", 1);
    let nothing =
        ["The broker has sent no messages on this connection.", "The broker has no record of a message on cmd/lamp."];
    assert_eq!(sentences_about(&explain(&admin, "lamp"), "matched"), nothing);
    let mut switch = Connect::v5("switch").will(Will::new("cmd/lamp", "off")).open(&admin.broker);
    switch.publish("cmd/lamp", "on", 1);
    lamp.expect_payload("on");
    let one = ["switch published last on cmd/lamp.", "The broker has sent 1 message on this connection."];
    assert_eq!(sentences_about(&explain(&admin, "lamp"), "matched"), one);
    let receivers = sentences_about(&explain(&admin, "cmd/lamp"), "receivers");
    assert!(receivers[0].starts_with("q0 is subscribed, but QoS 0 messages are not queued"), "{receivers:?}");
    switch.rst();
    lamp.expect_payload("off");
    assert_eq!(
        sentences_about(&explain(&admin, "cmd/lamp"), "published"),
        ["The broker (sending a client's last will) published last."]
    );
}

#[test]
fn explain_names_the_origin_of_each_client_with_a_duplicate_id() {
    let admin = AdminClient::open(&[]);
    let _all: Vec<_> =
        (0..5).map(|turn| Connect::v5("twin").user(["one", "other"][turn % 2], None).open(&admin.broker)).collect();
    wait_until("both are told", secs(10), || {
        let ends = sentences_about(&explain(&admin, "twin"), "disconnected").join("\n");
        ["one", "other"].iter().all(|user| ends.contains(&format!("twin from 127.0.0.1 as {user} ended 2 times")))
    });
}

#[test]
fn explain_reports_drops_from_persistent_queues() {
    let admin = AdminClient::open(&["session.queue_messages=2"]);
    create_offline_session(&admin, "away", "offers", 1);
    create_offline_session(&admin, "worker", "$share/g/jobs", 1);
    let mut publisher = admin.broker.v5("publisher");
    publisher.publish_as(Publish::new("offers", "x").qos(1).prop(prop::message_expiry(1)));
    for _ in 0..3 {
        publisher.publish("jobs", "x", 1);
    }
    for (name, why) in [("away", "expired before delivery"), ("worker", "the queue was full")] {
        wait_until(why, secs(30), || sentences_about(&explain(&admin, name), "dropped").join("").contains(why));
    }
}
