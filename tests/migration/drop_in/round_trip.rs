//! Clean stops hand all sessions and messages to the other broker.

use super::Program::{Mosquitto, Nightjar};
use super::{Installation, PERSISTENCE, login};
use crate::support::broker::free_port;
use crate::support::command::{nightjar, run_ok};
use crate::support::wire::{PUBCOMP, PUBREC, PUBREL};
use crate::support::{self, Connect, Packet, Publish, V5, V311, Will, prop};
use std::collections::BTreeSet;

const ACL: &str = "\
user sensor
topic write plant/#
topic write up/#
user panel
topic read plant/#
topic read down/#
";

/// Receives the messages of the previous phase, then leaves new ones for the next broker.
fn exchange_queues(installation: &Installation, version: u8, phase: usize) {
    let mut sensor = installation.connect(&login(version, "sensor", "sensor"));
    for qos in [1, 2] {
        let topic = format!("plant/qos{qos}");
        let mut panel = installation.connect(&login(version, &format!("panel{qos}"), "panel").persistent());
        assert_eq!(panel.session_present, phase > 0);
        if let Some(previous) = phase.checked_sub(1) {
            for number in 0..30 {
                assert_eq!(panel.expect_payload(format!("{previous}-{number}")).qos, qos);
            }
        } else {
            panel.subscribe(&topic, qos);
        }
        sensor.publish(&topic, "end of queue", qos);
        panel.expect_payload("end of queue");
        panel.ping();
        panel.disconnect();
        for number in 0..30 {
            assert_eq!(sensor.publish(&topic, format!("{phase}-{number}"), qos), 0);
        }
    }
}

/// Checks the retained messages of the previous phase, then replaces one, adds one and deletes one.
fn exchange_retained(installation: &Installation, version: u8, phase: usize) {
    let mut sensor = installation.connect(&login(version, "sensor", "sensor"));
    if let Some(previous) = phase.checked_sub(1) {
        let mut panel = installation.connect(&login(version, "panel", "panel"));
        panel.subscribe("plant/state/#", 1);
        let received = [panel.expect_publish(), panel.expect_publish()];
        let found = BTreeSet::from(received.map(|message| format!("{} {}", message.topic, message.text())));
        let expected = [format!("plant/state/valve {previous}"), format!("plant/state/{previous} set")];
        assert_eq!(found, expected.into());
        sensor.retain(&format!("plant/state/{previous}"), "", 1);
        panel.expect_payload("");
    }
    sensor.retain("plant/state/valve", phase.to_string(), 1);
    sensor.retain(&format!("plant/state/{phase}"), "set", 1);
}

/// Lets the bridge deliver the backlog of the previous phase, then leaves a new one.
fn exchange_backlog(installation: &Installation, remote: &mut support::Mosquitto, phase: usize) {
    let mut sensor = installation.connect(&login(V5, "sensor", "sensor"));
    let mut collector = support::mosquitto::open(remote.port(), &Connect::v311("collector").persistent());
    if let Some(previous) = phase.checked_sub(1) {
        (0..30).for_each(|number| drop(collector.expect_payload(format!("{previous}-{number}"))));
    } else {
        collector.subscribe("up/#", 1);
    }
    sensor.publish("up/a", "end of backlog", 1);
    collector.expect_payload("end of backlog");
    // This message follows the remote's acknowledgements on the bridge's connection.
    let mut panel = installation.connect(&login(V5, "panel", "panel"));
    panel.subscribe("down/#", 0);
    collector.publish("down/a", "acknowledged", 0);
    panel.expect_payload("acknowledged");
    collector.disconnect();
    remote.stop();
    (0..30).for_each(|number| assert_eq!(sensor.publish("up/a", format!("{phase}-{number}"), 1), 0));
}

fn brokers_take_turns(version: u8) {
    let mut remote = support::Mosquitto::with("persistence true\npersistence_location {folder}/");
    let mut installation = Installation::new(&format!(
        "{PERSISTENCE}listener {{port}} 127.0.0.1\npassword_file {{folder}}/config/passwords\n\
         acl_file {{folder}}/config/acl\nconnection cloud\naddress 127.0.0.1:{}\ntopic up/# out 1\ntopic down/# in 0",
        remote.port()
    ));
    installation.write("config/acl", ACL);
    installation.add_mosquitto_user("sensor");
    installation.add_mosquitto_user("panel");
    for (phase, program) in [Mosquitto, Nightjar, Mosquitto, Nightjar, Nightjar, Mosquitto].into_iter().enumerate() {
        println!("phase {phase}: {program:?}");
        installation.run(program, |installation| {
            exchange_queues(installation, version, phase);
            exchange_retained(installation, version, phase);
            exchange_backlog(installation, &mut remote, phase);
        });
        remote.launch();
    }
    assert_eq!(installation.file_names("config"), ["acl", "mosquitto.conf", "passwords"]);
}

#[test]
fn nothing_is_lost_or_repeated_with_mqtt_3() {
    brokers_take_turns(V311);
}

#[test]
fn nothing_is_lost_or_repeated_with_mqtt_5() {
    brokers_take_turns(V5);
}

#[test]
fn mosquitto_continues_unfinished_deliveries() {
    let mut installation = Installation::persistent("");
    let connect = Connect::v5("reader").persistent().manual();
    installation.start(Nightjar);
    let (mut reader, mut publisher) = (installation.connect(&connect), installation.connect(&Connect::v5("publisher")));
    reader.subscribe("plant/#", 2);
    let [released, unanswered] = ["released", "unanswered"].map(|payload| {
        publisher.publish("plant/a", payload, 2);
        reader.expect_payload(payload).id
    });
    reader.ack(PUBREC, released);
    reader.expect_ack(PUBREL, released);
    installation.stop();

    installation.start(Mosquitto);
    let mut reader = installation.connect(&connect);
    reader.expect_ack(PUBREL, released);
    let resent = reader.expect_payload("unanswered");
    assert_eq!((resent.id, resent.dup), (unanswered, true));
    reader.ack(PUBCOMP, released);
    installation.publish(&["new"]);
    let Packet::Publish(new) = reader.recv() else { panic!("expected the new message") };
    assert!(new.text() == "new" && new.id != unanswered, "{new:?}");
}

#[test]
fn mosquitto_gets_the_properties_of_messages_and_subscriptions() {
    let mut installation = Installation::persistent("");
    let properties = [prop::content_type("text/plain"), prop::user("unit", "°C"), prop::correlation(&[0, 255])];
    installation.run(Nightjar, |installation| {
        let mut reader = installation.reader();
        reader.subscribe_many(&[("plant/#", 1)], &[prop::subscription_id(300)]);
        reader.disconnect();
        let message = Publish::new("plant/a", [0, 159]).qos(1).prop(prop::message_expiry(600));
        let message = properties.iter().cloned().fold(message, Publish::prop);
        installation.connect(&Connect::v5("publisher")).publish_as(message);
    });
    installation.start(Mosquitto);
    let mut reader = installation.reader();
    let message = reader.expect_publish();
    assert!(message.payload == [0, 159] && properties.iter().all(|found| message.props.contains(found)), "{message:?}");
    assert!((1..=601).contains(&message.number(prop::MESSAGE_EXPIRY).unwrap()), "{message:?}");
    installation.publish(&["new"]);
    assert_eq!(reader.expect_payload("new").number(prop::SUBSCRIPTION_ID), Some(300));
}

#[test]
fn mosquitto_gets_the_wills_of_connected_clients() {
    let mut installation = Installation::persistent("");
    installation.start(Nightjar);
    installation.create_reader();
    let _device = installation.connect(&Connect::v5("device").will(Will::new("plant/a", "offline").qos(1).retain()));
    installation.stop();
    assert!(!["pending wills", "number of shards"].iter().any(|warning| installation.log().contains(warning)));
    installation.run(Mosquitto, |installation| {
        installation.expect_queue(&["offline"]);
        let mut panel = installation.connect(&Connect::v5("panel"));
        panel.subscribe("plant/a", 0);
        panel.expect_payload("offline");
    });
}

#[test]
fn the_admin_token_and_bridges_added_at_run_time_outlast_an_import() {
    let mut installation = Installation::persistent("");
    let ctl = |installation: &Installation, arguments: &[&str]| {
        run_ok(nightjar().arg("ctl").arg("--data").arg(installation.path("data/nightjar")).args(arguments))
    };
    let token = |installation: &Installation| std::fs::read(installation.path("data/nightjar/admin.token")).unwrap();
    installation.run(Nightjar, Installation::create_reader);
    let original_token = token(&installation);
    let bridge = format!("[bridges.cloud]\naddress = \"mqtt://127.0.0.1:{}\"\ntopics = [\"up/# out 1\"]", free_port());
    installation.write("data/nightjar/bridges.toml", &bridge);
    installation.run(Mosquitto, |installation| installation.publish(&["new"]));
    installation.run(Nightjar, |installation| {
        installation.expect_queue(&["new"]);
        assert!(ctl(installation, &["bridge", "list"]).contains("cloud"));
    });
    assert_eq!(token(&installation), original_token);
}

#[test]
fn each_import_keeps_what_it_replaces() {
    let mut installation = Installation::persistent("");
    installation.run(Mosquitto, Installation::create_reader);
    let original = installation.database();
    installation.run(Nightjar, |installation| installation.publish(&["first"]));
    installation.run(Mosquitto, |installation| installation.publish(&["second"]));
    installation.run(Nightjar, |installation| installation.expect_queue(&["first", "second"]));
    assert_eq!(std::fs::read(installation.path("data/mosquitto.db.before-nightjar")).unwrap(), original);
    let expected = [
        "mosquitto.db",
        "mosquitto.db.before-nightjar",
        "mosquitto.db.before-nightjar-2",
        "mosquitto.db.lock",
        "nightjar",
        "nightjar.before-import",
    ];
    assert_eq!(installation.file_names("data"), expected);
}
