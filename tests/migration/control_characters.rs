//! Topics and properties with control characters.

use crate::site::Site;
use crate::support::{Broker, Connect, Mosquitto, Publish, Will, missing, prop};
use std::process::Command;

const CONTROL_CHARACTER_TOPIC: &str = "c/33/SERIAL\x10";
const ESCAPED_TOPIC: &str = "c/33/SERIAL%10";

on_one_node_and_three!(libmosquitto_receives_every_message, only_clients_that_expect_them_get_control_characters);

fn mosquitto_sub(port: u16, arguments: &[&str]) -> String {
    let mut command = Command::new("mosquitto_sub");
    command.args(["-h", "127.0.0.1", "-p", &port.to_string(), "-V", "5", "-i", "logger", "-c", "-q", "1", "-t", "#"]);
    let output = command.args(["-W", "30"]).args(arguments).output().unwrap_or_else(|_| missing("mosquitto_sub"));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn libmosquitto_receives_every_message(nodes: usize) {
    let mut site = Site::start(nodes, &["mqtt.escape_properties=always"]);
    mosquitto_sub(site.node(0).port(), &["-E"]);
    let mut stick = site.connect(1, &Connect::v311("stick"));
    stick.publish(CONTROL_CHARACTER_TOPIC, "queued", 1);
    stick.retain("meter\r", "retained", 0);
    let property = Publish::new("note", "x").qos(1).prop(prop::user("text", "a\nb"));
    site.connect(1, &Connect::v5("writer")).publish_as(property);
    site.wait_for_alert("control_character", &["stick", "127.0.0.1", "c/33/SERIAL"]);
    stick.publish("home/temperature", "21.5", 1);
    site.kill_and_restart();
    site.connect(2, &Connect::v5("probe")).disconnect();
    let output = mosquitto_sub(site.node(2).port(), &["-C", "4", "-F", "%t %p %P"]);
    let mut lines: Vec<_> = output.lines().map(str::trim).collect();
    lines.sort_unstable();
    assert_eq!(lines, ["c/33/SERIAL%10 queued", "home/temperature 21.5", "meter%0D retained", "note x text:a%0Ab"]);
}

fn only_clients_that_expect_them_get_control_characters(nodes: usize) {
    let site = Site::start_with_second_listener(nodes, &[], "anonymous = true\ncontrol_characters = 'allow'", &[]);
    let mut allowed = site.connect_to_second_listener(0, &Connect::v311("decoder"));
    allowed.subscribe("c/#", 1);
    // The PUBLISH with the unescaped topic has exactly this maximum packet size.
    let small = Connect::v5("small").prop(prop::maximum_packet_size(20));
    let mut subscribers = [
        (allowed, CONTROL_CHARACTER_TOPIC),
        (
            site.connect_subscriber(1, &Connect::v311("exact").persistent(), CONTROL_CHARACTER_TOPIC),
            CONTROL_CHARACTER_TOPIC,
        ),
        (site.connect_subscriber(2, &Connect::v311("wildcard"), "c/+/+"), ESCAPED_TOPIC),
        (site.connect_subscriber(0, &Connect::v5("member").persistent(), "$share/g/#"), ESCAPED_TOPIC),
        (site.connect_subscriber(0, &small, "#"), "c/33/SERIAL_"),
    ];
    let mut stick = site
        .connect_to_second_listener(0, &Connect::v311("stick").will(Will::new(CONTROL_CHARACTER_TOPIC, "w").qos(1)));
    stick.publish(CONTROL_CHARACTER_TOPIC, "x", 1);
    for (client, topic) in &mut subscribers {
        assert_eq!(client.expect_payload("x").topic, *topic);
    }
    stick.rst();
    for (client, topic) in &mut subscribers {
        assert_eq!(client.expect_payload("w").topic, *topic);
    }
    assert_eq!(site.alert_texts("control_character"), "");
}

#[test]
fn reject_disconnects_the_publisher() {
    let site = Site::start(1, &["mqtt.control_characters=reject"]);
    let mut stick = site.node(0).v5("stick");
    stick.send_publish(Publish::new(CONTROL_CHARACTER_TOPIC, "x").qos(1));
    stick.expect_disconnect(&[0x90]);
    site.wait_for_alert("control_character", &["stick"]);
}

#[test]
fn a_bridge_to_mosquitto_stays_connected() {
    let remote = Mosquitto::start();
    let config = format!(
        "[listeners.mqtt]\naddress = '127.0.0.1:{{port}}'\n[bridges.up]\naddress = 'mqtt://127.0.0.1:{}'\ntopics = ['c/# out 1']\n",
        remote.port()
    );
    let mut subscriber = remote.client(4, "subscriber");
    subscriber.subscribe("c/#", 1);
    let broker = Broker::configured(&config, &[]);
    broker.wait_log(&["connected", r#"bridge="up""#]);
    let mut stick = broker.v311("stick");
    stick.retain(CONTROL_CHARACTER_TOPIC, "retained", 1);
    stick.publish(CONTROL_CHARACTER_TOPIC, "plain", 1);
    assert_eq!(["retained", "plain"].map(|payload| subscriber.expect_payload(payload).topic), [ESCAPED_TOPIC; 2]);
    assert!(!remote.log().contains("malformed"), "{}", remote.log());
}
