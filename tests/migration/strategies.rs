//! The hash strategies of shared subscriptions.

use crate::site::{Site, receive_from_clients};
use crate::support::{Client, Connect, Publish};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

const KEY_COUNT: usize = 60;
const SHARED_FILTER: &str = "$share/g/up/#";

on_one_node_and_three!(
    a_topic_stays_with_one_member,
    a_publisher_stays_with_one_member,
    an_offline_member_keeps_its_topics_through_a_kill,
    the_messages_of_a_member_that_leaves_go_to_their_next_member,
    no_message_is_lost_with_a_session_that_ends_under_load,
);

/// The member that has received each key. Panics if a key has reached several members.
#[track_caller]
fn member_by_key(received: &[(usize, Publish)], key: impl Fn(&Publish) -> String) -> BTreeMap<String, usize> {
    let mut owners = BTreeMap::new();
    for (member, message) in received {
        assert_eq!(*owners.entry(key(message)).or_insert(*member), *member, "{message:?}");
    }
    owners
}

fn topic_of_message(message: &Publish) -> String {
    message.topic.clone()
}

/// Connects four transient members, of which three are on one node, and two persistent members.
fn connect_mixed_members(site: &Site) -> Vec<Client> {
    let transient = [0, 0, 0, 1].into_iter().enumerate().map(|(index, node)| (node, Connect::v5(&format!("t{index}"))));
    let persistent = [1, 2].map(|node| (node, Connect::v311(&format!("p{node}")).persistent()));
    transient.chain(persistent).map(|(node, connect)| site.connect_subscriber(node, &connect, SHARED_FILTER)).collect()
}

fn publish_each_topic(site: &Site, node: usize, payload: &str, qos: u8) {
    let mut publisher = site.connect(node, &Connect::v5(&format!("publisher-{node}")));
    (0..KEY_COUNT).for_each(|key| assert_eq!(publisher.publish(&format!("up/{key}"), payload, qos), 0));
    publisher.ping();
}

fn a_topic_stays_with_one_member(nodes: usize) {
    let site = Site::start(nodes, &["mqtt.shared_group_strategies=g=hash_topic"]);
    let mut members = connect_mixed_members(&site);
    let mut in_turn =
        [0, 1].map(|node| site.connect_subscriber(node, &Connect::v5(&format!("r{node}")), "$share/other/up/0"));
    for (node, qos) in [(0, 1), (1, 2), (2, 0), (0, 0), (1, 0), (2, 1)] {
        publish_each_topic(&site, node, "x", qos);
    }
    let owners = member_by_key(&receive_from_clients(&mut members, 6 * KEY_COUNT), topic_of_message);
    assert!(owners.values().collect::<BTreeSet<_>>().len() >= 4, "{owners:?}");
    let mut publisher = site.connect(0, &Connect::v5("publisher"));
    (0..4).for_each(|_| assert_eq!(publisher.publish("up/0", "x", 1), 0));
    let received = receive_from_clients(&mut in_turn, 10);
    assert!([0, 1].iter().all(|member| received.iter().any(|(index, _)| index == member)));
}

fn a_publisher_stays_with_one_member(nodes: usize) {
    let site = Site::start(nodes, &["mqtt.shared_strategy=hash_clientid"]);
    let mut members = connect_mixed_members(&site);
    for (node, key) in (0..3).flat_map(|node| (0..KEY_COUNT / 2).map(move |key| (node, key))) {
        let name = format!("device-{key}");
        let mut device = site.connect(node, &Connect::v311(&name));
        (0..2).for_each(|qos| assert_eq!(device.publish(&format!("up/{node}/{qos}"), &name, qos), 0));
        device.disconnect();
    }
    let owners = member_by_key(&receive_from_clients(&mut members, 3 * KEY_COUNT), Publish::text);
    assert!(owners.values().collect::<BTreeSet<_>>().len() >= 3, "{owners:?}");
}

fn an_offline_member_keeps_its_topics_through_a_kill(nodes: usize) {
    let mut site = Site::start(nodes, &["mqtt.shared_strategy=hash_topic"]);
    let sessions = ["a", "b", "c"].map(|name| Connect::v5(name).persistent());
    sessions.iter().for_each(|session| site.connect_subscriber(0, session, SHARED_FILTER).disconnect());
    publish_each_topic(&site, 1, "1", 1);
    site.kill_and_restart();
    // The only member that is online must not get the backlog of the others.
    let mut members = vec![site.connect(2, &sessions[0])];
    publish_each_topic(&site, 2, "2", 1);
    members.extend([1, 2].map(|index| site.connect(index, &sessions[index])));
    let received = receive_from_clients(&mut members, 2 * KEY_COUNT);
    assert_eq!(member_by_key(&received, topic_of_message).values().collect::<BTreeSet<_>>().len(), 3);
    for key in 0..KEY_COUNT {
        let of_key = received.iter().filter(|(_, message)| message.topic == format!("up/{key}"));
        assert!(of_key.map(|(_, message)| message.text()).eq(["1", "2"]));
    }
}

fn the_messages_of_a_member_that_leaves_go_to_their_next_member(nodes: usize) {
    let site = Site::start(nodes, &["mqtt.shared_strategy=hash_topic"]);
    let mut staying =
        [1, 2].map(|node| site.connect_subscriber(node, &Connect::v5(&format!("w{node}")), SHARED_FILTER));
    let silent = site.connect_subscriber(0, &Connect::v5("silent").manual(), SHARED_FILTER);
    site.connect_subscriber(0, &Connect::v5("deleted").persistent(), SHARED_FILTER).disconnect();
    publish_each_topic(&site, 0, "1", 1);
    silent.rst();
    site.node(0).wait_log(&["disconnected", "silent"]);
    assert!(site.cluster.ctl_output(0, &["sessions", "delete", "deleted"]).status.success());
    let mut received = receive_from_clients(&mut staying, KEY_COUNT);
    publish_each_topic(&site, 0, "2", 1);
    received.extend(receive_from_clients(&mut staying, KEY_COUNT));
    assert_eq!(member_by_key(&received, topic_of_message).len(), KEY_COUNT);
}

fn no_message_is_lost_with_a_session_that_ends_under_load(nodes: usize) {
    let site = Site::start(nodes, &["mqtt.shared_strategy=hash_topic"]);
    let (staying, restarting) = (Connect::v5("staying").persistent(), Connect::v5("restarting").persistent().manual());
    site.connect_subscriber(1, &staying, SHARED_FILTER).disconnect();
    let (mut publisher, is_done) = (site.connect(2, &Connect::v5("publisher")), AtomicBool::new(false));
    let published = std::thread::scope(|scope| {
        let publishing = scope.spawn(|| {
            let numbers = (0..20_000).take_while(|_| !is_done.load(Ordering::Relaxed));
            numbers.map(|number| assert_eq!(publisher.publish(&format!("up/{number}"), "x", 1), 0)).count()
        });
        (0..30).for_each(|round| {
            site.connect_subscriber(round, &restarting.clone().clean(true), SHARED_FILTER).disconnect()
        });
        assert!(site.cluster.ctl_output(0, &["sessions", "delete", "restarting"]).status.success());
        is_done.store(true, Ordering::Relaxed);
        publishing.join().unwrap()
    });
    let received = receive_from_clients(&mut [site.connect(1, &staying)], published);
    assert_eq!(member_by_key(&received, topic_of_message).len(), published);
}

#[test]
fn the_only_member_finds_its_backlog_after_a_clean_start() {
    let site = Site::start(1, &["mqtt.shared_strategy=hash_topic"]);
    let session = Connect::v5("worker").persistent();
    site.connect_subscriber(0, &session, SHARED_FILTER).disconnect();
    publish_each_topic(&site, 0, "x", 1);
    assert!(site.ctl(0, &["explain", SHARED_FILTER]).to_string().contains("has 60 messages in its own queue"));
    let mut worker = [site.connect_subscriber(0, &session.clean(true), SHARED_FILTER)];
    assert_eq!(member_by_key(&receive_from_clients(&mut worker, KEY_COUNT), topic_of_message).len(), KEY_COUNT);
}
