//! Delayed publishing.

use crate::retrying_publisher::RetryingPublisher;
use crate::site::{Site, connack_code};
use crate::support::burst::{self, publish_all};
use crate::support::command::nightjar;
use crate::support::{Broker, Connect, Publish, Random, WAIT_TIMEOUT, Will, ms, prop, secs, seed, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

const DELAYED_PUBLISH_SETTING: &str = "mqtt.delayed_publish=true";

on_one_node_and_three!(pending_messages_are_listed_and_cancelled, a_will_can_be_delayed,);

fn pending_delayed_messages(site: &Site, node: usize, filter: &[&str]) -> Vec<Value> {
    let list = site.ctl(node, &[&["delayed", "list"], filter].concat());
    list.get("items").unwrap_or(&list).as_array().unwrap().clone()
}

#[test]
fn acknowledged_messages_are_delivered_once_despite_kills_of_one_node() {
    deliver_once_despite_kills(1);
}

#[test]
fn acknowledged_messages_are_delivered_once_despite_kills_in_a_cluster() {
    deliver_once_despite_kills(3);
}

fn deliver_once_despite_kills(nodes: usize) {
    const MESSAGES_PER_ROUND: usize = 150;
    let rounds = std::env::var("NIGHTJAR_DELAYED_ROUNDS").map_or(4, |rounds| rounds.parse().unwrap());
    let (mut site, mut random) = (Site::start(nodes, &[DELAYED_PUBLISH_SETTING]), Random(seed()));
    let sessions = ["a", "b", "c"].map(|name| Connect::v5(name).persistent().expiry(3_600));
    sessions.iter().for_each(|session| site.connect_subscriber(0, session, "t/#").disconnect());
    let mut publisher = RetryingPublisher::for_ports(site.cluster.mqtt_ports(), "publisher");
    for round in 0..rounds {
        for number in round * MESSAGES_PER_ROUND..(round + 1) * MESSAGES_PER_ROUND {
            publisher.publish(&format!("$delayed/{}/t/{}", random.below(2), number % 7), &number.to_string(), 2);
        }
        // Time the kill to happen while this round's messages are being delivered.
        std::thread::sleep(ms(random.below(1_000)));
        let node = random.below(nodes as u64) as usize;
        site.cluster.kill(node);
        site.cluster.start_again(node);
    }
    wait_until("all messages are published", secs(60), || pending_delayed_messages(&site, 0, &[]).is_empty());
    publisher.publish("t/end", "end", 2);
    for session in &sessions {
        let mut client = site.connect(1, session);
        let texts = std::iter::repeat_with(|| client.expect_publish().text()).take_while(|text| text != "end");
        let mut numbers: Vec<usize> = texts.map(|text| text.parse().unwrap()).collect();
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(0..rounds * MESSAGES_PER_ROUND), "{numbers:?}");
    }
}

#[test]
fn the_remaining_nodes_publish_the_messages_of_a_dead_leader() {
    let mut site = Site::start(3, &[DELAYED_PUBLISH_SETTING]);
    let leader = site.cluster.control_group_leader(0).unwrap();
    let session = Connect::v5("subscriber").persistent();
    site.connect_subscriber(leader + 1, &session, "t/#").disconnect();
    let messages = (0..3_000).map(|number| Publish::new(&format!("$delayed/1/t/{}", number % 9), number.to_string()));
    assert_eq!(publish_all(&mut site.connect(leader, &Connect::v5("publisher")), messages), 0);
    wait_until("publishing has begun", WAIT_TIMEOUT, || {
        site.ctl(leader, &["sessions", "show", "subscriber"])["queued"] != 0
    });
    site.cluster.kill(leader);
    wait_until("all messages are published", secs(60), || pending_delayed_messages(&site, leader + 1, &[]).is_empty());
    site.connect(leader + 1, &Connect::v5("last")).publish("t/end", "end", 1);
    let mut client = site.connect(leader + 1, &session);
    let texts: Vec<_> =
        std::iter::repeat_with(|| client.expect_publish().text()).take_while(|text| text != "end").collect();
    assert_eq!((texts.len(), texts.iter().collect::<BTreeSet<_>>().len()), (3_000, 3_000));
}

fn pending_messages_are_listed_and_cancelled(nodes: usize) {
    let mut site = Site::start(nodes, &[DELAYED_PUBLISH_SETTING]);
    let mut publisher = site.connect(0, &Connect::v5("timer"));
    let messages = (0..1_500).map(|n| Publish::new(&format!("$delayed/{}/lamp/{}/{n}", 600 + n % 3, n % 2), "off"));
    assert_eq!(publish_all(&mut publisher, messages), 0);
    site.node(0).checkpoint();
    assert_eq!(publisher.publish("$delayed/300/door", "close", 1), 0);
    site.kill_and_restart();
    let all = pending_delayed_messages(&site, 1, &[]);
    assert_eq!(all.iter().map(|message| message["id"].as_str()).collect::<BTreeSet<_>>().len(), 1_501);
    assert!(all.is_sorted_by_key(|message| message["publish_at"].as_str()));
    assert_eq!(["topic", "client_id", "payload_preview"].map(|field| &all[0][field]), ["door", "timer", "close"]);
    let cancel = |id: &str| site.cluster.ctl_output(nodes - 1, &["delayed", "cancel", id]).status.success();
    assert_eq!([all[0]["id"].as_str().unwrap(); 2].map(cancel), [true, false]);
    assert_eq!(site.ctl(2, &["delayed", "cancel", "--all", "lamp/0/#"])["cancelled"], 750);
    site.kill_and_restart();
    assert_eq!(
        (pending_delayed_messages(&site, 0, &[]).len(), pending_delayed_messages(&site, 0, &["lamp/1/+"]).len()),
        (750, 750)
    );
}

fn a_will_can_be_delayed(nodes: usize) {
    let mut site = Site::start(nodes, &[DELAYED_PUBLISH_SETTING]);
    let session = Connect::v5("subscriber").persistent();
    site.connect_subscriber(0, &session, "gone/#").disconnect();
    site.connect(1, &Connect::v311("device").will(Will::new("$delayed/3/gone/device", "x").qos(2))).rst();
    wait_until("the will is pending", WAIT_TIMEOUT, || pending_delayed_messages(&site, 0, &[]).len() == 1);
    site.kill_and_restart();
    let mut client = site.connect(0, &session);
    assert_eq!(client.expect_publish().topic, "gone/device");
    client.expect_nothing();
}

#[test]
fn a_message_keeps_its_properties_and_order_and_is_not_early() {
    let site = Site::start(1, &[DELAYED_PUBLISH_SETTING]);
    let (mut subscriber, mut publisher) = (site.connect_subscriber(0, &Connect::v5("s"), "t"), site.node(0).v5("p"));
    let begin = Instant::now();
    publisher.publish_as(Publish::new("$delayed/2/t", "last").qos(1).retain().prop(prop::content_type("a/b")));
    publisher.publish_as(Publish::new("$delayed/1/t", "first").qos(1).prop(prop::topic_alias(1)));
    publisher.publish_as(Publish::new("", "second").prop(prop::topic_alias(1)));
    subscriber.expect_payload("first");
    assert!(begin.elapsed() >= ms(990));
    assert_eq!(subscriber.expect_payload("second").qos, 0);
    assert_eq!(subscriber.expect_payload("last").props, [prop::content_type("a/b")]);
    assert!(site.connect_subscriber(0, &Connect::v5("late"), "t").expect_payload("last").retain);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    publisher.publish(&format!("$delayed/{}/t", now + 1), "at a timestamp", 1);
    subscriber.expect_payload("at a timestamp");
    assert_eq!(site.ctl(0, &["publish", "$delayed/0/t", "by the API", "--qos", "1"])["code"], 0);
    subscriber.expect_payload("by the API");
}

#[test]
fn an_invalid_delay_gets_a_reason_code_and_a_log_line() {
    let site = Site::start(1, &[DELAYED_PUBLISH_SETTING]);
    let mut client = site.node(0).v5("publisher");
    for topic in ["$delayed/soon/t", "$delayed/5", "$delayed/-1/t", "$delayed/1.5/t", "$delayed/99999999999/t"] {
        assert_eq!([1, 2].map(|qos| client.publish(topic, "x", qos)), [0x90; 2], "{topic}");
    }
    site.node(0).wait_log(&["refused", "$delayed/soon/t", "whole number of seconds"]);
    assert_eq!(client.publish_as(Publish::new("$delayed/60/t", "x").qos(1).prop(prop::message_expiry(5))), 0x83);
    let mut old = site.node(0).v311("old");
    old.send_publish(Publish::new("$delayed/soon/t", "x").qos(1));
    assert_eq!(old.expect_closed(), []);
    assert_eq!(connack_code(site.node(0).port(), &Connect::v5("w").will(Will::new("$delayed/x/t", ""))), 0x90);
    assert_eq!(pending_delayed_messages(&site, 0, &[]), [Value::Null; 0]);
}

#[test]
fn access_rules_apply_to_the_target_topic() {
    let rules = "allow everyone to publish on open/# $delayed/# $SYS/#\n";
    let lines = "anonymous = true\n[access]\nrules = '{folder}/rules'";
    let site = Site::start_with_second_listener(1, &[DELAYED_PUBLISH_SETTING], lines, &[("rules", rules)]);
    let mut client = site.node(0).v5("publisher");
    let codes =
        ["open/a", "closed/a", "$SYS/broker/uptime"].map(|to| client.publish(&format!("$delayed/60/{to}"), "x", 1));
    assert_eq!(codes, [0, 0x87, 0x87]);
    let will = |to: &str| Connect::v5("w").will(Will::new(&format!("$delayed/60/{to}"), "x"));
    assert_eq!(["closed/a", "$SYS/a"].map(|to| connack_code(site.node(0).port(), &will(to))), [0x87; 2]);
    assert_eq!(pending_delayed_messages(&site, 0, &[]).len(), 1);
}

#[test]
fn the_limit_is_exact_and_cancelling_makes_room() {
    let site = Site::start(1, &[DELAYED_PUBLISH_SETTING, "limits.delayed_messages=100"]);
    let mut client = site.node(0).v5("publisher");
    assert_eq!(publish_all(&mut client, (0..300).map(|_| Publish::new("$delayed/600/t", "x"))), 200);
    site.wait_for_alert("limit_reached", &["limits.delayed_messages"]);
    assert_eq!(site.ctl(0, &["delayed", "cancel", "--all", "#"])["cancelled"], 100);
    assert_eq!(client.publish("$delayed/600/t", "x", 1), 0);
}

#[test]
fn a_full_refusing_queue_rejects_new_messages_but_drops_no_due_message() {
    let site = Site::start(1, &[DELAYED_PUBLISH_SETTING, "session.queue_messages=2", "session.queue_overflow=refuse"]);
    let session = Connect::v5("subscriber").persistent();
    site.connect_subscriber(0, &session, "t").disconnect();
    let mut client = site.node(0).v5("publisher");
    assert_eq!(publish_all(&mut client, (0..5).map(|number| Publish::new("$delayed/1/t", number.to_string()))), 0);
    wait_until("all messages are published", WAIT_TIMEOUT, || pending_delayed_messages(&site, 0, &[]).is_empty());
    assert_eq!(client.publish("$delayed/1/t", "x", 1), 0x97);
    let mut subscriber = site.connect(0, &session);
    (0..5).for_each(|number| drop(subscriber.expect_payload(number.to_string())));
}

#[test]
fn backups_and_exports_contain_pending_messages() {
    let mut original = Broker::with(&[DELAYED_PUBLISH_SETTING]);
    let message = Publish::new("$delayed/600/t", "x".repeat(100_000)).qos(2).retain();
    assert_eq!(original.v5("publisher").publish_as(message), 0);
    let list = |broker: &Broker| {
        let output = broker.ctl_command(&["--json", "delayed"]).output().unwrap();
        let mut list: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        // An import assigns new IDs.
        list[0]["id"].take();
        list.to_string()
    };
    let (expected, backup, export) =
        (list(&original), original.scratch().join("backup"), original.scratch().join("export"));
    assert!(expected.contains("100000"), "{expected}");
    assert!(original.ctl_command(&["backup", backup.to_str().unwrap()]).output().unwrap().status.success());
    original.terminate();
    let store = |arguments: &[&str], broker: &Broker| {
        let output = nightjar().args(arguments).arg("--data").arg(broker.data()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    std::fs::write(&export, store(&["store", "export"], &original)).unwrap();
    for arguments in [["store", "restore", backup.to_str().unwrap()], ["store", "import", export.to_str().unwrap()]] {
        let mut copy = Broker::prepare(&[DELAYED_PUBLISH_SETTING]);
        store(&arguments, &copy);
        copy.start_again();
        assert_eq!(list(&copy), expected, "{arguments:?}");
    }
}

#[test]
#[ignore = "tests/long.sh delay_a_million"]
fn a_million_pending_messages_stay_on_disk_and_do_not_slow_other_traffic() {
    const PAYLOAD_BYTES: usize = 1_000;
    let count: usize = std::env::var("NIGHTJAR_DELAYED_COUNT").map_or(1_000_000, |count| count.parse().unwrap());
    let (mut full, empty) = (
        Broker::with(&[DELAYED_PUBLISH_SETTING, "store.segment_size=64MiB"]),
        Broker::with(&[DELAYED_PUBLISH_SETTING, "store.segment_size=64MiB"]),
    );
    let (begin, payload) = (Instant::now(), "x".repeat(PAYLOAD_BYTES));
    let messages = (0..count).map(|n| Publish::new(&format!("$delayed/{}/device/{n}", 3_600 + n % 86_400), &payload));
    assert_eq!(publish_all(&mut full.v5("publisher"), messages), 0);
    println!("{count} messages accepted in {:?}, {} MiB resident", begin.elapsed(), full.resident_kib() >> 10);
    full.terminate();
    let begin = Instant::now();
    full.launch();
    wait_until("the broker starts", secs(300), || Connect::v5("probe").try_open(full.port(), secs(5)).is_some());
    println!(
        "restarted in {:?}, {} MiB resident, {} MiB on disk",
        begin.elapsed(),
        full.resident_kib() >> 10,
        full.disk_mib()
    );
    assert!(full.resident_kib() << 10 < (count * PAYLOAD_BYTES / 2) as u64 + (150 << 20));
    for _ in 0..5 {
        let rate = |broker: &Broker| {
            let port = broker.port();
            let publish = || drop(std::thread::spawn(move || burst::publish(port, "other", 200_000, 100)));
            200_000.0 / burst::receive(port, "other", 200_000, false, publish).as_secs_f64()
        };
        println!("other traffic: {:.0}/s with them, {:.0}/s without", rate(&full), rate(&empty));
    }
    let mut client = full.v5("timer");
    client.subscribe("soon", 1);
    client.publish("$delayed/1/soon", "x", 1);
    client.expect_payload("x");
}
