//! The state that a bridge keeps about its remote: link outages, a remote that restarts with older data, and changes of
//! rules or client ID.

use super::misbehaving::{read_packet, start_fake_remote};
use super::streams::{DeliveryGuarantee, MessageStreams, check_guarantee};
use super::support::command::nightjar;
use super::support::wire::prop;
use super::support::{Broker, Connect, Mosquitto, Proxy, Publish, Read, SILENCE_TIMEOUT, ms, wait_until};
use super::{
    WAIT_TIMEOUT, bridge_queue_length, config_with_listener, connect_subscriber, expect_payloads, hub_bridge_config,
    publish, start_bridged_broker, wait_for_bridge_state,
};
use std::collections::HashSet;
use std::io::Write as _;

/// Returns the payload that a new subscriber receives as the retained message of `topic`, if any.
fn read_retained_value(port: u16, topic: &str) -> Option<String> {
    let mut client = connect_subscriber(port, "finds", &[topic]);
    let found = match client.read_packet(ms(200)) {
        Read::Packet(super::support::Packet::Publish(message)) => Some(message.text()),
        _ => None,
    };
    client.disconnect();
    found
}

/// Waits until all these brokers retain `value` on `topic`, and checks that the value does not change afterwards.
#[track_caller]
pub(crate) fn expect_retained_value<const N: usize>(ports: [u16; N], topic: &str, value: Option<&str>) {
    let is_there = || ports.iter().all(|port| read_retained_value(*port, topic).as_deref() == value);
    wait_until(&format!("{value:?} on both sides"), WAIT_TIMEOUT, is_there);
    std::thread::sleep(SILENCE_TIMEOUT);
    assert!(is_there(), "{value:?} does not stay");
}

#[test]
fn a_hub_that_lost_power_gets_the_newer_value_again() {
    let mut remote = Mosquitto::with("persistence true\npersistence_location {folder}/\n");
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["t/# both 1"]"##, ""));
    let ports = [broker.port(), remote.port()];
    wait_for_bridge_state(&broker, "1");
    let mut client = broker.v5("client");
    client.retain("t/x", "old", 1);
    expect_retained_value(ports, "t/x", Some("old"));
    // A stop saves the data, a kill does not.
    remote.stop();
    remote.launch();
    wait_for_bridge_state(&broker, "1");
    client.retain("t/x", "new", 1);
    expect_retained_value(ports, "t/x", Some("new"));
    remote.kill();
    remote.launch();
    expect_retained_value(ports, "t/x", Some("new"));
}

#[test]
fn a_hub_that_lost_power_does_not_resurrect_stale_values_of_its_own_clients() {
    let mut remote = Mosquitto::with("persistence true\npersistence_location {folder}/\n");
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["t/# both 1"]"##, ""));
    let ports = [broker.port(), remote.port()];
    wait_for_bridge_state(&broker, "1");
    for topic in ["t/changed", "t/deleted"] {
        remote.client(5, "there").retain(topic, "old", 1);
        expect_retained_value(ports, topic, Some("old"));
    }
    remote.stop();
    remote.launch();
    let values = [("t/changed", Some("new")), ("t/deleted", None)];
    for (topic, value) in values {
        broker.v5("client").retain(topic, value.unwrap_or_default(), 1);
        expect_retained_value(ports, topic, value);
    }
    remote.kill();
    remote.launch();
    values.into_iter().for_each(|(topic, value)| expect_retained_value(ports, topic, value));
}

#[test]
fn local_expiry_does_not_delete_a_value_that_the_remote_has_renewed() {
    let remote = Mosquitto::start();
    let proxy = Proxy::to(remote.port());
    let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# both 1"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    let (mut here, mut device) = (connect_subscriber(broker.port(), "here", &["t/#"]), remote.client(5, "device"));
    let online = |qos, expiry| Publish { retain: true, ..Publish::new("t/x", "online").qos(qos).prop(expiry) };
    device.publish_as(online(1, prop::message_expiry(2)));
    here.expect_payload("online");
    wait_until("the message has expired", WAIT_TIMEOUT, || read_retained_value(broker.port(), "t/x").is_none());
    proxy.down();
    wait_for_bridge_state(&broker, "0");
    // The remote does not queue this QoS 0 message for the offline bridge.
    device.send_publish(online(0, prop::message_expiry(600)));
    device.ping();
    proxy.up();
    expect_retained_value([broker.port(), remote.port()], "t/x", Some("online"));
}

#[test]
fn a_truncated_replay_does_not_overwrite_newer_values_at_the_remote() {
    const TOPIC_COUNT: usize = 150;
    let remote = Mosquitto::with("max_queued_messages 100\nset_tcp_nodelay true\n");
    let proxy = Proxy::to(remote.port());
    let broker =
        start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# both 1"]"##, "receive_maximum = 10\n"));
    wait_for_bridge_state(&broker, "1");
    let mut client = broker.v5("client");
    (0..TOPIC_COUNT).for_each(|number| assert_eq!(client.retain(&format!("t/{number}"), "old", 1), 0));
    wait_until("all are there", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    proxy.down();
    wait_for_bridge_state(&broker, "0");
    let mut there = remote.client(5, "there");
    (0..TOPIC_COUNT).for_each(|number| assert_eq!(there.retain(&format!("t/{number}"), "new", 1), 0));
    let mut last = connect_subscriber(remote.port(), "last", &[&format!("t/{}", TOPIC_COUNT - 1)]);
    last.expect_payload("new");
    proxy.up();
    expect_retained_value([broker.port(), remote.port()], "t/0", Some("new"));
    // Wait until the replay of retained messages is over.
    last.expect_nothing_for(ms(3_000));
}

#[test]
fn a_locally_expired_value_is_not_restored_from_the_remote() {
    for version in ["5", "3.1.1"] {
        let remote = Mosquitto::start();
        let proxy = Proxy::to(remote.port());
        let broker = start_bridged_broker(&hub_bridge_config(
            proxy.port(),
            r##"["t/# both 1"]"##,
            &format!("version = \"{version}\"\n"),
        ));
        wait_for_bridge_state(&broker, "1");
        let mut client = broker.v5("client");
        client.retain("t/x", "open", 1);
        expect_retained_value([broker.port(), remote.port()], "t/x", Some("open"));
        proxy.down();
        wait_for_bridge_state(&broker, "0");
        let mut short = Publish::new("t/x", "closing").qos(1).prop(prop::message_expiry(1));
        short.retain = true;
        client.publish_as(short);
        wait_until("the message has expired", WAIT_TIMEOUT, || read_retained_value(broker.port(), "t/x").is_none());
        proxy.up();
        expect_retained_value([broker.port(), remote.port()], "t/x", None);
    }
}

#[test]
fn the_session_of_an_old_client_id_is_drained_before_it_ends() {
    let remote = Broker::start();
    let bridge = |client_id: &str, mode: &str| {
        let lines = format!("client_id = \"{client_id}\"\nmode = \"{mode}\"\n");
        config_with_listener(&hub_bridge_config(remote.port(), r##"["t/# in 1"]"##, &lines))
    };
    let broker = Broker::configured(&bridge("one", "running"), &[]);
    wait_for_bridge_state(&broker, "1");
    let mut here = connect_subscriber(broker.port(), "here", &["t/#"]);
    broker.configure(&bridge("one", "paused"));
    broker.reload();
    wait_for_bridge_state(&broker, "0");
    publish(remote.port(), "t/x", "waits for the old name", 1);
    broker.configure(&bridge("two", "running"));
    broker.reload();
    here.expect_payload("waits for the old name");
    let sessions = || {
        let mut ctl = nightjar();
        let output = ctl.args(["ctl", "--data"]).arg(remote.data()).args(["sessions", "list"]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    wait_until("the old session has ended", WAIT_TIMEOUT, || {
        let sessions = sessions();
        !sessions.contains("one") && sessions.contains("two")
    });
    publish(remote.port(), "t/x", "for the new name", 1);
    here.expect_payload("for the new name");
}

#[test]
fn a_parallel_qos_0_bridge_does_not_suppress_qos_1_messages() {
    let remote = Broker::start();
    let all = hub_bridge_config(remote.port(), r##"["# in 0"]"##, "").replace("bridges.hub", "bridges.all");
    let broker = start_bridged_broker(&(all + &hub_bridge_config(remote.port(), r##"["alarm/# in 1"]"##, "")));
    wait_for_bridge_state(&broker, "1");
    wait_until("both bridges are connected", WAIT_TIMEOUT, || broker.log().matches("connected bridge=").count() > 1);
    let offline = Connect::v5("away").persistent();
    let mut client = offline.open(&broker);
    client.subscribe("alarm/#", 1);
    client.disconnect();
    let mut publisher = remote.v5("publishes");
    for number in 0..50 {
        publisher.publish("alarm/x", number.to_string(), 1);
    }
    std::thread::sleep(SILENCE_TIMEOUT);
    let found = expect_payloads(&mut offline.open(&broker), 50);
    assert_eq!(found, (0..50).map(|number| number.to_string()).collect::<Vec<_>>());
}

/// Reconfigures the bridge three times under steady load. `lines` returns the configuration for each step.
fn reconfigure_under_load(remote: u16, inbound: DeliveryGuarantee, lines: impl Fn(usize) -> String) {
    let broker = Broker::configured(&config_with_listener(&lines(0)), &[]);
    wait_for_bridge_state(&broker, "1");
    let mut state = connect_subscriber(broker.port(), "state", &["$SYS/broker/connection/hub/state"]);
    state.expect_payload("1");
    let streams = MessageStreams::run(&[broker.port()], &[remote], || {
        for number in 1..=3 {
            broker.configure(&config_with_listener(&lines(number)));
            broker.reload();
            while state.expect_publish().payload != b"1" {}
        }
    });
    streams.outbound.iter().for_each(|stream| check_guarantee(stream, DeliveryGuarantee::InOrder, &HashSet::new()));
    streams.inbound.iter().for_each(|stream| check_guarantee(stream, inbound, &HashSet::new()));
    streams.check_retained_values(&[broker.port(), remote]);
}

fn start_unlimited_mosquitto() -> Mosquitto {
    Mosquitto::with("max_queued_messages 0\nmax_inflight_messages 1000\nset_tcp_nodelay true\n")
}

#[test]
fn changing_the_client_id_loses_nothing_under_load() {
    let (nightjar, mosquitto) = (Broker::start(), start_unlimited_mosquitto());
    for (port, inbound) in
        [(nightjar.port(), DeliveryGuarantee::InOrder), (mosquitto.port(), DeliveryGuarantee::AtLeastOnce)]
    {
        reconfigure_under_load(port, inbound, |name| {
            hub_bridge_config(port, r##"["# both 2"]"##, &format!("client_id = \"n{name}\""))
        });
    }
}

#[test]
fn a_rule_that_replaces_another_loses_nothing_under_load() {
    let remote = Broker::start();
    let rules = [r##"["# both 2"]"##, r##"["out/# out 2", "in/# in 2", "in/+ in 1"]"##];
    reconfigure_under_load(remote.port(), DeliveryGuarantee::InOrder, |number| {
        hub_bridge_config(remote.port(), rules[number % 2], "")
    });
}

#[test]
fn messages_retained_around_a_reconnect_arrive_once() {
    for version in ["5", "3.1.1"] {
        let remote = start_unlimited_mosquitto();
        let proxy = Proxy::to(remote.port());
        let broker = start_bridged_broker(&hub_bridge_config(
            proxy.port(),
            r##"["t/# both 1"]"##,
            &format!("version = \"{version}\"\n"),
        ));
        wait_for_bridge_state(&broker, "1");
        let (mut here, mut there) = (connect_subscriber(broker.port(), "here", &["t/#"]), remote.client(5, "there"));
        there.retain("t/x", "first", 1);
        here.expect_payload("first");
        proxy.down();
        wait_for_bridge_state(&broker, "0");
        // The first message may be resent before this one, if its acknowledgement was lost.
        there.retain("t/x", "waits", 1);
        proxy.up();
        while here.expect_publish().payload != b"waits" {}
        for number in 0..60 {
            there.retain("t/x", number.to_string(), 1);
            here.expect_payload(number.to_string());
            // Pause, so that the messages are spread over the duration of the replay.
            here.expect_nothing_for(ms(15));
        }
        here.expect_nothing_for(ms(1_500));
        assert_eq!(read_retained_value(broker.port(), "t/x").as_deref(), Some("59"), "{version}");
    }
}

#[test]
fn a_qos_0_value_is_not_overwritten_by_older_queued_values() {
    let remote = start_unlimited_mosquitto();
    let proxy = Proxy::to(remote.port());
    let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# in 1"]"##, "receive_maximum = 5\n"));
    wait_for_bridge_state(&broker, "1");
    proxy.down();
    wait_for_bridge_state(&broker, "0");
    let mut there = remote.client(5, "there");
    (0..300).for_each(|number| assert_eq!(there.retain("t/x", number.to_string(), 1), 0));
    there.retain("t/x", "last", 0);
    there.ping();
    proxy.up();
    expect_retained_value([broker.port(), remote.port()], "t/x", Some("last"));
}

#[test]
fn overlapping_rules_forward_a_retained_message_once_even_after_a_change() {
    for version in ["5", "3.1.1"] {
        let (remote, broker) = (Mosquitto::start(), start_bridged_broker(""));
        broker.v5("client").retain("t/here", "ours", 2);
        remote.client(5, "client").retain("t/there", "theirs", 2);
        let (mut here, mut there) = (
            connect_subscriber(broker.port(), "here", &["t/there"]),
            connect_subscriber(remote.port(), "there", &["t/here"]),
        );
        let lines = format!("version = \"{version}\"\n");
        broker.configure(&config_with_listener(&hub_bridge_config(
            remote.port(),
            r##"["# both 0", "t/# both 2"]"##,
            &lines,
        )));
        broker.reload();
        assert_eq!(there.expect_payload("ours").qos, 2);
        here.expect_payload("theirs");
        // Wait until the replays of retained messages are over.
        there.expect_nothing_for(ms(2_500));
        broker.configure(&config_with_listener(&hub_bridge_config(
            remote.port(),
            r##"["# both 0", "t/# both 2", "t/+ both 1"]"##,
            &lines,
        )));
        broker.reload();
        wait_until("the bridge has reconnected", WAIT_TIMEOUT, || {
            broker.log().matches("connected bridge=").count() > 1
        });
        there.expect_nothing_for(ms(1_000));
        here.expect_nothing();
    }
}

#[test]
fn values_that_a_full_queue_has_dropped_are_sent_again_and_no_others() {
    let remote = Mosquitto::start();
    let proxy = Proxy::to(remote.port());
    let mut broker =
        start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# both 1"]"##, "queue_messages = 10\n"));
    wait_for_bridge_state(&broker, "1");
    let mut client = broker.v5("client");
    for topic in ["t/same", "t/changed"] {
        client.retain(topic, "old", 1);
        expect_retained_value([broker.port(), remote.port()], topic, Some("old"));
    }
    let mut same = connect_subscriber(remote.port(), "same", &["t/same"]);
    same.expect_payload("old");
    // Wait until the replay of retained messages is over.
    same.expect_nothing_for(ms(2_000));
    proxy.down();
    wait_for_bridge_state(&broker, "0");
    client.retain("t/changed", "new", 1);
    client.retain("t/first", "new", 1);
    for number in 0..20 {
        client.publish("t/other", number.to_string(), 1);
    }
    let mut notes = connect_subscriber(broker.port(), "notes", &["$SYS/broker/connection/hub/session"]);
    while !notes.expect_publish().text().contains("\"has_dropped\":true") {}
    // This acknowledged write makes the bridge's earlier session state durable.
    client.retain("other", "x", 1);
    broker.crash();
    proxy.up();
    for topic in ["t/changed", "t/first"] {
        expect_retained_value([broker.port(), remote.port()], topic, Some("new"));
    }
    same.expect_nothing();
}

#[test]
fn an_acknowledgement_delayed_by_a_large_message_does_not_time_out() {
    let remote = Broker::start();
    let proxy = Proxy::to(remote.port());
    let broker =
        start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["t/# both 1"]"##, "ack_timeout = \"1s\"\n"));
    wait_for_bridge_state(&broker, "1");
    let mut here = connect_subscriber(broker.port(), "here", &["t/large"]);
    // The proxy forwards 16 KiB per delay.
    proxy.delay(ms(100));
    publish(remote.port(), "t/large", &"x".repeat(600_000), 1);
    publish(broker.port(), "t/small", "its acknowledgement is behind the large one", 1);
    assert_eq!(here.expect_publish().payload.len(), 600_000);
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    assert_eq!(proxy.accepted(), 1, "the bridge did not reconnect");
}

#[test]
fn removing_a_bridge_ends_its_remote_session_with_mqtt_3_1_1() {
    let remote = Broker::start();
    let broker = start_bridged_broker(&hub_bridge_config(
        remote.port(),
        r##"["t/# both 1"]"##,
        "version = \"3.1.1\"\nclient_id = \"gone\"\n",
    ));
    wait_for_bridge_state(&broker, "1");
    assert!(broker.ctl_command(&["bridge", "remove", "hub"]).status().unwrap().success());
    remote.wait_log(&["connected client=\"gone\"", "clean=true"]);
    assert!(!Connect::v311("gone").clean(false).open(&remote).session_present);
}

#[test]
fn two_remotes_do_not_share_packet_identifiers() {
    // Each remote sends the same QoS 2 message with packet identifier 1, and disconnects before PUBREL.
    let remote = || {
        start_fake_remote(move |mut stream, number| {
            if read_packet(&mut stream).is_some() && number == 0 {
                stream.write_all(&[0x20, 2, 1, 0, 0x34, 6, 0, 1, b't', 0, 1, b'1']).unwrap();
                while read_packet(&mut stream).is_some_and(|(first, _)| first != 0x50) {}
            }
        })
    };
    let [first, second] = [remote().0, remote().0];
    let broker = start_bridged_broker("");
    let mut here = connect_subscriber(broker.port(), "here", &["t"]);
    let addresses = format!("[\"mqtt://127.0.0.1:{first}\", \"mqtt://127.0.0.1:{second}\"]");
    let table = hub_bridge_config(first, r#"["t in 2"]"#, "version = \"3.1.1\"\nround_robin = true\n");
    broker.configure(&config_with_listener(&table.replace(&format!("\"mqtt://127.0.0.1:{first}\""), &addresses)));
    broker.reload();
    assert_eq!(expect_payloads(&mut here, 2), ["1", "1"]);
}

#[test]
fn a_faster_qos_0_path_does_not_suppress_retained_qos_1_messages_for_offline_clients() {
    let origin = Broker::start();
    let slow = Proxy::to(origin.port());
    let middle = start_bridged_broker(&hub_bridge_config(slow.port(), r##"["alarm/# in 1"]"##, ""));
    let direct = hub_bridge_config(origin.port(), r##"["alarm/# in 0"]"##, "").replace("bridges.hub", "bridges.direct");
    let broker = start_bridged_broker(&(direct + &hub_bridge_config(middle.port(), r##"["alarm/# in 1"]"##, "")));
    [&middle, &broker].into_iter().for_each(|broker| wait_for_bridge_state(broker, "1"));
    connect_subscriber(broker.port(), "state", &["$SYS/broker/connection/direct/state"])
        .recv_where("state 1", |packet| {
            matches!(packet, super::support::Packet::Publish(message) if message.payload == b"1").then_some(())
        });
    let offline = Connect::v5("away").persistent();
    let mut client = offline.open(&broker);
    client.subscribe("alarm/#", 1);
    client.disconnect();
    slow.stall();
    let (mut here, mut publisher) = (connect_subscriber(broker.port(), "here", &["alarm/#"]), origin.v5("publishes"));
    for number in 0..5 {
        publisher.retain("alarm/x", number.to_string(), 1);
        here.expect_payload(number.to_string());
    }
    slow.up();
    // Ignore the retained message and any QoS 0 copies, which may arrive too.
    let mut client = offline.open(&broker);
    let queued =
        std::iter::repeat_with(|| client.expect_publish()).filter(|message| message.qos == 1 && !message.retain);
    assert_eq!(queued.take(5).map(|message| message.text()).collect::<Vec<_>>(), ["0", "1", "2", "3", "4"]);
}

#[test]
fn a_value_published_after_a_restart_replaces_one_with_a_future_timestamp() {
    let remote = Broker::start();
    let mut broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["t/# both 1"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    // Imitate a bridge whose clock is an hour ahead. The stamp's last field is the checksum of the payload.
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let stamp = format!("0000000000000007/{:x}/00/fd0c5087", (now + 3_600_000) << 22);
    let stamped = |payload: &str| Publish { retain: true, ..Publish::new("t/x", payload).qos(1) };
    let mut ahead = Connect::v5("ahead").prop(prop::user("nightjar-bridge", "7")).open(&remote);
    ahead.publish_as(stamped("x").prop(prop::user("nightjar", &stamp)));
    expect_retained_value([broker.port(), remote.port()], "t/x", Some("x"));
    // Keep the link down, so that the restarted broker publishes before it learns the remote's clock again.
    let link = Proxy::to(remote.port());
    link.down();
    broker.configure(&config_with_listener(&hub_bridge_config(link.port(), r##"["t/# both 1"]"##, "")));
    broker.crash();
    broker.v5("client").publish_as(stamped("new"));
    link.up();
    expect_retained_value([broker.port(), remote.port()], "t/x", Some("new"));
}

#[test]
fn a_rule_that_is_widened_does_not_send_its_values_again() {
    let remote = Mosquitto::start();
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["t/# out 1"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    let (mut client, mut there) = (broker.v5("client"), connect_subscriber(remote.port(), "there", &["#"]));
    client.retain("t/x", "once", 1);
    there.expect_payload("once");
    client.retain("u", "new", 1);
    wait_until("the message is acknowledged", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    broker.configure(&config_with_listener(&hub_bridge_config(remote.port(), r##"["# out 1"]"##, "")));
    broker.reload();
    there.expect_payload("new");
    there.expect_nothing();
}

#[test]
fn a_value_forwarded_with_retain_dropped_is_not_repeated_on_reconnect() {
    let remote = Mosquitto::start();
    let proxy = Proxy::to(remote.port());
    let broker = start_bridged_broker(&hub_bridge_config(
        proxy.port(),
        r##"["t/# in 2 retain=drop"]"##,
        "version = \"3.1.1\"\n",
    ));
    wait_for_bridge_state(&broker, "1");
    let mut here = connect_subscriber(broker.port(), "here", &["t/#"]);
    remote.client(5, "there").retain("t/door", "open", 2);
    here.expect_payload("open");
    here.expect_nothing();
    proxy.cut();
    here.expect_nothing_for(ms(2_500));
}
