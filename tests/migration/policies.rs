//! `mqtt.topic_policies`.

use crate::site::Site;
use crate::support::{Broker, Connect, Mosquitto, Publish, WAIT_TIMEOUT, Will, prop, wait_until};

/// The subscription options for QoS 1 with Retain As Published.
const QOS1_RETAIN_AS_PUBLISHED: u8 = 0b1001;

on_one_node_and_three!(the_retain_policy_stores_messages_without_the_retain_flag, mqtt_3_messages_get_a_default_expiry);

fn the_retain_policy_stores_messages_without_the_retain_flag(nodes: usize) {
    let mut site = Site::start(nodes, &["mqtt.topic_policies=sensors/# retain"]);
    let mut live = site.connect(1, &Connect::v5("live"));
    live.subscribe("sensors/a", QOS1_RETAIN_AS_PUBLISHED);
    let mut device = site.connect(0, &Connect::v311("device"));
    for (topic, payload) in
        [("sensors/a", "1"), ("sensors/a", "2"), ("sensors/a", ""), ("sensors/b", "1"), ("other", "1")]
    {
        device.publish(topic, payload, 1);
    }
    device.retain("sensors/b", "", 1);
    assert_eq!(["1", "2", ""].map(|payload| live.expect_payload(payload).retain), [false; 3]);
    site.kill_and_restart();
    let mut late = site.connect_subscriber(2, &Connect::v5("late"), "#");
    let kept = late.expect_payload("2");
    assert_eq!((&*kept.topic, kept.retain), ("sensors/a", true));
    late.expect_nothing();
    site.connect(0, &Connect::v311("device").will(Will::new("sensors/state", "offline").qos(1))).rst();
    late.expect_payload("offline");
    site.connect_subscriber(0, &Connect::v5("later"), "sensors/state").expect_payload("offline");
}

fn mqtt_3_messages_get_a_default_expiry(nodes: usize) {
    let mut site = Site::start(nodes, &["mqtt.topic_policies=cmd/now expiry=1s,cmd/# expiry=1h"]);
    let session = Connect::v5("actuator").persistent();
    site.connect_subscriber(0, &session, "cmd/#").disconnect();
    let (mut old, mut new) = (site.connect(1, &Connect::v311("old")), site.connect(2, &Connect::v5("new")));
    old.publish("cmd/now", "expires", 1);
    old.publish("cmd/later", "old", 1);
    new.publish("cmd/now", "new", 1);
    site.kill_and_restart();
    wait_until("one message expires", WAIT_TIMEOUT, || site.ctl(0, &["sessions", "show", "actuator"])["queued"] == 2);
    let mut client = site.connect(0, &session);
    assert!(
        client.expect_payload("old").number(prop::MESSAGE_EXPIRY).is_some_and(|left| (3_500..3_600).contains(&left))
    );
    assert_eq!(client.expect_payload("new").number(prop::MESSAGE_EXPIRY), None);
}

#[test]
fn a_limit_on_retained_messages_does_not_refuse_a_message_without_the_flag() {
    let site = Site::start(1, &["mqtt.topic_policies=# retain", "limits.retained_messages=1"]);
    let mut client = site.connect_subscriber(0, &Connect::v5("client"), "#");
    for topic in ["a", "b"] {
        assert_eq!(client.publish(topic, topic, 1), 0);
        client.expect_payload(topic);
    }
    assert_eq!(client.publish_as(Publish::new("c", "c").qos(1).retain()), 0x97);
}

#[test]
fn a_bridge_forwards_values_retained_by_policy() {
    let remote = Mosquitto::start();
    let config = format!(
        "[listeners.mqtt]\naddress = '127.0.0.1:{{port}}'\n[mqtt]\ntopic_policies = ['# retain']\n\
         [bridges.up]\naddress = 'mqtt://127.0.0.1:{}'\ntopics = ['s/# both 1']\n",
        remote.port()
    );
    let broker = Broker::configured(&config, &[]);
    broker.wait_log(&["connected", r#"bridge="up""#]);
    let (mut there, mut here) = (remote.client(5, "there"), broker.v5("here"));
    there.subscribe("s/#", QOS1_RETAIN_AS_PUBLISHED);
    here.subscribe("s/#", 1);
    for value in ["1", "2"] {
        here.publish("s/a", value, 1);
        assert!(there.expect_payload(value).retain);
        here.expect_payload(value);
    }
    here.expect_nothing();
}
