//! Bans and limits of single devices.

use crate::sql::{ADMINISTRATIVE_ACTION, connect};
use crate::support::cluster::Cluster;
use crate::support::secrets::password_line;
use crate::support::{Broker, Client, Connect, Publish, Read, WAIT_TIMEOUT, wait_until};
use crate::{LISTENER_CONFIG, login_reason_code, start_with_auth};
use std::time::Instant;

const BANNED: u8 = 0x8a;

fn start_with_users() -> Broker {
    let users = password_line("ann", "pw") + &password_line("bob", "pw");
    start_with_auth("password_file = '{folder}/pw'", &[("pw", &users)])
}

fn ban(broker: &Broker, arguments: &str) -> String {
    let arguments: Vec<_> = ["ban"].into_iter().chain(arguments.split(' ')).collect();
    broker.ctl(&arguments)
}

#[test]
fn a_ban_disconnects_at_once_survives_a_crash_and_keeps_the_queue() {
    let mut broker = start_with_users();
    let pump = connect("ann", "pump", "pw").persistent();
    for target in ["client pump", "user ann", "address 127.0.0.0/8"] {
        let mut client = pump.open(&broker);
        assert_eq!(client.subscribe("t", 1), 1);
        let preview = ban(&broker, &format!("add {target} --reason floods --dry-run"));
        assert!(preview.contains("connected clients affected: 1"), "{preview}");
        client.ping();
        assert!(ban(&broker, &format!("add {target} --reason floods")).contains("connected clients affected: 1"));
        client.expect_disconnect(&[ADMINISTRATIVE_ACTION]);
        broker.ctl(&["publish", "t", target, "--qos", "1"]);
        broker.crash();
        assert_eq!(login_reason_code(&broker, "pump", "ann", "pw"), BANNED, "a clean start must not end the session");
        assert_eq!(Connect::v311("pump").user("ann", Some(b"pw")).open_any(&broker).1, 5);
        let explained = broker.ctl_text(&["explain", "pump"]);
        assert!(explained.contains("is banned (floods)"), "{explained}");
        assert_eq!(login_reason_code(&broker, "other", "bob", "pw") == BANNED, target.starts_with("address"));
        ban(&broker, &format!("remove {target}"));
        let mut client = pump.open(&broker);
        client.expect_payload(target);
        client.ping();
    }
    let audit = broker.ctl(&["audit"]);
    assert!(["add ban", "remove ban", "user/ann"].iter().all(|text| audit.contains(text)), "{audit}");
}

#[test]
fn a_ban_ends_by_itself_and_its_refusals_raise_no_alert() {
    let broker = start_with_users();
    ban(&broker, "add client pump --reason floods --until 2999-01-01");
    assert!((0..30).all(|_| login_reason_code(&broker, "pump", "ann", "pw") == BANNED));
    assert!(!broker.ctl_text(&["alerts"]).contains("pump"));
    assert!(
        ban(&broker, "add client pump --reason shorter --for 1s")
            .contains("this replaces: the client pump is banned until 2999")
    );
    wait_until("the ban ends", WAIT_TIMEOUT, || login_reason_code(&broker, "pump", "ann", "pw") == 0);
    assert_eq!(broker.ctl_json(&["ban", "list"]), serde_json::json!([]));
}

#[test]
fn mistakes_change_nothing() {
    let broker = start_with_users();
    for (arguments, expected) in [
        ("add address 192.0.2.1:1883 --reason r", "without a port"),
        ("add client  --reason r", "expected a name"),
        ("add client c --reason ", "reason: expected"),
        ("add client c --reason r --until 2020-01-01", "future date"),
        ("add client c --reason r --for 10", "expected a duration"),
        ("limit client c --reason r --rate 0", "expected a rate"),
        ("limit client c --reason r", "--rate"),
        ("remove client c", "no such ban"),
    ] {
        let output = broker.ctl_text(&["ban"].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>());
        assert!(output.contains(expected), "{arguments}: {output}");
    }
    assert_eq!(broker.ctl_json(&["ban", "list"]), serde_json::json!([]));
}

/// Whether the client can publish a burst without being disconnected for its rate.
fn survives_burst(client: &mut Client) -> bool {
    (0..100).all(|_| {
        client.send_publish(Publish::new("t", "x").qos(1));
        matches!(client.read_packet(WAIT_TIMEOUT), Read::Packet(crate::support::Packet::Ack { kind: 4, .. }))
    })
}

#[test]
fn a_limit_applies_to_connected_and_new_clients_until_it_ends() {
    let broker = Broker::configured(&format!("{LISTENER_CONFIG}[limits]\nrate_policy = 'disconnect'"), &[]);
    let (mut limited, mut other) = (broker.v5("pump"), broker.v5("other"));
    assert!(survives_burst(&mut limited));
    assert!(ban(&broker, "limit client pump --rate 1 --reason floods").contains("limited to 1 messages per second"));
    assert!(broker.ctl_text(&["explain", "pump"]).contains("limited to 1 messages per second (floods)"));
    wait_until("the limit applies", WAIT_TIMEOUT, || !survives_burst(&mut limited));
    assert!(!survives_burst(&mut broker.v5("pump")) && survives_burst(&mut other));
    ban(&broker, "limit client pump --bytes 1B --reason floods --for 1s");
    wait_until("the limit ends", WAIT_TIMEOUT, || survives_burst(&mut broker.v5("pump")));
}

#[test]
fn a_limit_slows_a_publisher_down_and_loses_nothing() {
    let broker = Broker::start();
    ban(&broker, "limit address 127.0.0.1 --rate 20 --reason floods");
    let (mut pump, mut reader, start) = (broker.v5("pump"), broker.v5("reader"), Instant::now());
    assert_eq!(reader.subscribe("t", 0), 0);
    (0..50).for_each(|number| _ = pump.send_publish(Publish::new("t", number.to_string())));
    (0..50).for_each(|number| drop(reader.expect_payload(number.to_string())));
    assert!(start.elapsed().as_secs() >= 1);
}

#[test]
fn a_ban_applies_on_every_node_also_after_one_was_down() {
    let mut cluster = Cluster::start(3);
    let fleet = |id: &str| Connect::v5(id).user("meter", None);
    let mut clients = [0, 1].map(|node| cluster.connect_client(node, &fleet(&format!("m{node}"))));
    cluster.kill(2);
    let mut effect = serde_json::Value::Null;
    wait_until("the remaining nodes have a leader", crate::CONDITION_TIMEOUT, || {
        cluster.ctl_output(0, &["ban", "add", "client", "first", "--reason", "r"]).status.success() && {
            effect = cluster.ctl(1, &["ban", "add", "user", "meter", "--reason", "floods"]);
            true
        }
    });
    assert_eq!((&effect["connected_clients"], effect["missing"].as_array().unwrap().len()), (&2.into(), 1));
    clients.iter_mut().for_each(|client| client.expect_disconnect(&[ADMINISTRATIVE_ACTION]));
    cluster.start_again(2);
    for node in 0..3 {
        let mut answer = Read::Closed;
        wait_until("the node answers", crate::CONDITION_TIMEOUT, || {
            answer = fleet("m3").send_to_port(cluster.mqtt_port(node)).read_packet(WAIT_TIMEOUT);
            answer != Read::Closed
        });
        assert!(matches!(&answer, Read::Packet(crate::support::Packet::Connack { code: BANNED, .. })), "{answer:?}");
    }
}
