//! User properties with a line feed [MQTT-3.3.2-17].

use crate::site::Site;
use crate::support::{Broker, Client, Connect, Mosquitto, Packet, Publish, WAIT_TIMEOUT, Will, prop, wait_until};

const ORIGINAL_VALUE: &str = "{\n\"load\": 5\n}";
const ESCAPED_VALUE: &str = "{%0A\"load\": 5%0A}";

on_one_node_and_three!(only_a_listener_that_opts_in_escapes_properties);

fn message_with_multiline_property(topic: &str, payload: &str) -> Publish {
    Publish::new(topic, payload).qos(1).prop(prop::user("json", ORIGINAL_VALUE))
}

#[track_caller]
fn expect_property(client: &mut Client, payload: &str, value: &str) -> Publish {
    let received = client.expect_payload(payload);
    assert!(received.props.contains(&prop::user("json", value)), "expected {value:?}: {received:?}");
    received
}

fn only_a_listener_that_opts_in_escapes_properties(nodes: usize) {
    let site = Site::start_with_second_listener(nodes, &[], "anonymous = true\nescape_properties = 'always'", &[]);
    let open = |connect: fn(&str) -> Connect| {
        [
            (site.connect(0, &connect("plain")), ORIGINAL_VALUE),
            (site.connect_to_second_listener(2, &connect("strict")), ESCAPED_VALUE),
        ]
    };
    let offline = |name: &str| Connect::v5(&format!("{name}-offline")).persistent();
    for (mut client, _) in open(offline) {
        client.subscribe("queued", 1);
        client.disconnect();
    }
    let mut online = open(Connect::v5);
    online.iter_mut().for_each(|(client, _)| assert_eq!(client.subscribe("live/#", 1), 1));
    let will = Will::new("live/will", "will").qos(1).prop(prop::user("json", ORIGINAL_VALUE));
    let mut writer = site.connect(1, &Connect::v5("writer").will(will));
    writer.publish_as(message_with_multiline_property("queued", "queued"));
    site.wait_for_alert("control_character", &["Client writer", "127.0.0.1", "escape_properties"]);
    writer.publish_as(message_with_multiline_property("retained", "retained").retain());
    for (topic, qos, delivered) in [("live/a", 0, "live/a"), ("live/a", 1, "live/a"), ("live/\n", 1, "live/%0A")] {
        writer.publish_as(message_with_multiline_property(topic, "live").qos(qos));
        for (client, value) in &mut online {
            assert_eq!(expect_property(client, "live", value).topic, delivered);
        }
    }
    writer.rst();
    for (mut client, value) in online {
        expect_property(&mut client, "will", value);
        client.subscribe("retained", 1);
        expect_property(&mut client, "retained", value);
    }
    for (mut client, value) in open(offline) {
        expect_property(&mut client, "queued", value);
    }
}

#[test]
fn properties_are_escaped_only_where_topics_are_escaped() {
    let broker = Broker::with(&["mqtt.control_characters=allow", "mqtt.escape_properties=always"]);
    let mut client = broker.v5("client");
    client.subscribe("#", 1);
    client.publish_as(message_with_multiline_property("a\n", "x"));
    assert_eq!(expect_property(&mut client, "x", ORIGINAL_VALUE).topic, "a\n");
}

fn start_bridged_to(port: u16) -> Broker {
    let bridge = format!("[bridges.up]\naddress = 'mqtt://127.0.0.1:{port}'\ntopics = ['out/# out 1', 'in/# in 1']");
    let broker = Broker::configured(&format!("[listeners.mqtt]\naddress = '127.0.0.1:{{port}}'\n{bridge}"), &[]);
    broker.wait_log(&["connected", r#"bridge="up""#]);
    broker
}

/// The first message is retained, so it arrives even if the bridge has not subscribed yet.
#[track_caller]
fn expect_forwarded(from: &Broker, mut subscriber: Client, topic: &str, value: &str) {
    subscriber.subscribe(topic, 1);
    let mut writer = from.v5("writer");
    for sent in
        [message_with_multiline_property(topic, "retained").retain(), message_with_multiline_property(topic, "live")]
    {
        writer.publish_as(sent.clone());
        expect_property(&mut subscriber, &sent.text(), value);
    }
}

#[test]
fn a_bridge_between_nightjar_brokers_preserves_line_feeds() {
    let hub = Broker::start();
    let edge = start_bridged_to(hub.port());
    expect_forwarded(&edge, hub.v5("reader"), "out/a", ORIGINAL_VALUE);
    expect_forwarded(&hub, edge.v5("reader"), "in/a", ORIGINAL_VALUE);
}

/// This behaviour of mosquitto is why bridges escape properties by default.
#[test]
fn mosquitto_disconnects_a_client_that_publishes_line_feeds() {
    let remote = Mosquitto::start();
    let mut writer = remote.client(5, "writer");
    writer.send_publish(message_with_multiline_property("a", "x"));
    let packets = writer.expect_closed();
    assert!(packets.iter().all(|packet| matches!(packet, Packet::Disconnect { .. })), "{packets:?}");
}

#[test]
fn line_feeds_do_not_block_a_bridge_to_mosquitto() {
    let remote = Mosquitto::start();
    expect_forwarded(&start_bridged_to(remote.port()), remote.client(5, "reader"), "out/a", ESCAPED_VALUE);
}

#[test]
fn line_feeds_do_not_block_a_bridge_from_mosquitto() {
    let site = Site::start_with_second_listener(1, &[], "anonymous = true\nmount_point = 't/'", &[]);
    for (port, topic, rule) in
        [(site.node(0).port(), "a", "a in 1"), (site.second_listener_port(0), "t/a", "a in 1 t/ \"\"")]
    {
        let remote = Mosquitto::with(&format!(
            "connection hub{port}\naddress 127.0.0.1:{port}\nbridge_protocol_version mqttv50\ntopic {rule}"
        ));
        wait_until("the bridge has subscribed", WAIT_TIMEOUT, || remote.log().contains("Received SUBACK"));
        expect_forwarded(site.node(0), remote.client(5, "reader"), topic, ESCAPED_VALUE);
    }
}
