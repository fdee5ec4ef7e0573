//! Cyclic topologies that bridge `#` in both directions. Each message must arrive once at every broker, and then
//! traffic must stop.
//!
//! `NIGHTJAR_LOOP_SECONDS` sets how long each test publishes.

use super::memory::expect_retained_value;
use super::support::{Broker, Client, Connect, Mosquitto, Packet, Proxy, Read, SILENCE_TIMEOUT, ms, wait_until};
use super::{
    WAIT_TIMEOUT, config_with_listener, connect_subscriber, hub_bridge_config, mosquitto_bridge_config, publish,
    wait_for_bridge_state, wait_until_bridged,
};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const QUOTA_EXCEEDED: u8 = 0x97;

/// Returns the configuration of a bridge to `port` that forwards `#` in both directions.
fn two_way_bridge(name: &str, port: u16, lines: &str) -> String {
    format!(
        "[bridges.{name}]\naddress = \"mqtt://127.0.0.1:{port}\"\ntopics = [\"# both 2\"]\nretry_base = \"100ms\"\n\
         retry_cap = \"500ms\"\n{lines}\n"
    )
}

fn test_duration() -> Duration {
    let seconds = std::env::var("NIGHTJAR_LOOP_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(2))
}

/// A subscriber that counts how often it receives each message.
struct CountingSubscriber {
    client: Client,
    counts_by_message: BTreeMap<String, usize>,
    total_count: usize,
}

impl CountingSubscriber {
    fn connect(port: u16) -> Self {
        Self {
            client: connect_subscriber(port, "counts", &["loop/#"]),
            counts_by_message: BTreeMap::new(),
            total_count: 0,
        }
    }

    /// Reads until the connection is idle. `timeout` maps the number of messages received so far to the idle time.
    fn read_until_idle(&mut self, timeout: impl Fn(usize) -> Duration) {
        loop {
            match self.client.read_packet(timeout(self.total_count)) {
                Read::Packet(Packet::Publish(publish)) => {
                    let payload = String::from_utf8_lossy(&publish.payload).into_owned();
                    *self.counts_by_message.entry(format!("{} {payload}", publish.topic)).or_insert(0) += 1;
                    self.total_count += 1;
                }
                Read::Packet(_) => {}
                Read::Timeout => return,
                Read::Closed => panic!("a broker closed the collector's connection"),
            }
        }
    }
}

/// Publishes on every broker for a while, at every QoS, with and without retain. Expects each message once at every
/// broker. `may_repeat` tolerates a few duplicate retained messages: before MQTT 5, a bridge cannot distinguish a
/// retained message that was queued at the remote from a new one.
#[track_caller]
fn expect_each_message_once(ports: &[u16], may_repeat: bool) {
    let mut seen: Vec<CountingSubscriber> = ports.iter().map(|port| CountingSubscriber::connect(*port)).collect();
    let mut publishers: Vec<Client> =
        ports.iter().map(|port| super::support::mosquitto::open(*port, &Connect::v5("publishes"))).collect();
    let (begin, mut expected) = (Instant::now(), Vec::new());
    while begin.elapsed() < test_duration() {
        for (broker_index, publisher) in publishers.iter_mut().enumerate() {
            for qos in 0..=2 {
                let payload = format!("{broker_index} {} {qos}", expected.len());
                // Publishing the same payload twice gives two messages.
                for retain in [false, true, false] {
                    let topic = format!("loop/{}", if retain { "kept" } else { "live" });
                    if retain {
                        publisher.retain(&topic, &payload, qos);
                    } else {
                        publisher.publish(&topic, &payload, qos);
                    }
                    expected.push(format!("{topic} {payload}"));
                }
            }
        }
        seen.iter_mut().for_each(|seen| seen.read_until_idle(|_| ms(5)));
    }
    println!("{} messages, each on {} brokers", expected.len(), ports.len());
    let mut wanted = BTreeMap::new();
    expected.iter().for_each(|message| *wanted.entry(message.clone()).or_insert(0) += 1);
    for (broker_index, seen) in seen.iter_mut().enumerate() {
        // Wait for all messages, then check that no more arrive.
        seen.read_until_idle(|count| if count < expected.len() { WAIT_TIMEOUT } else { SILENCE_TIMEOUT * 5 });
        let CountingSubscriber { counts_by_message: messages, total_count: count, .. } = seen;
        let is_repeated = |(message, times): &(&String, &usize)| {
            may_repeat && message.starts_with("loop/kept") && messages.get(*message) == Some(&(**times + 1))
        };
        let repeated = wanted.iter().filter(is_repeated).count();
        assert!(
            repeated * 20 <= wanted.len(),
            "at broker {broker_index}: {repeated} of {} came once more",
            wanted.len()
        );
        let is_wrong = |entry: &(&String, &usize)| messages.get(entry.0) != Some(entry.1) && !is_repeated(entry);
        let wrong: Vec<_> = wanted.iter().filter(is_wrong).collect();
        let found: Vec<_> = wrong.iter().map(|(message, _)| messages.get(*message)).collect();
        assert!(wrong.is_empty(), "at broker {broker_index}, of {}: {wrong:?} came {found:?}", wanted.len());
        assert_eq!(
            *count - repeated,
            expected.len(),
            "broker {broker_index}: {:?}",
            messages.keys().find(|message| !wanted.contains_key(*message))
        );
    }
}

fn start_nightjar(tables: &str) -> Broker {
    Broker::configured(&config_with_listener(tables), &[])
}

/// Without loop detection stamps, a message may arrive three times until its broker has detected the loop.
fn wait_for_loop_detection(brokers: &[&Broker], version: &str) {
    wait_until("all brokers have detected the loop", WAIT_TIMEOUT, || {
        let topic = format!("joined/{}", super::support::broker::free_port());
        brokers.iter().for_each(|broker| publish(broker.port(), &topic, &broker.port().to_string(), 1));
        version == "5" || brokers.iter().all(|broker| broker.log().contains("bridge loop detected"))
    });
}

/// Waits until `bridges` bridges of a broker have compared the retained messages. A bridge resends a value if it finds
/// that both brokers have just changed the same topic, which the tests do all the time.
fn wait_for_retained_comparison(broker: &Broker, bridges: usize) {
    wait_until("the retained messages are compared", WAIT_TIMEOUT, || {
        broker.log().matches("has compared the retained messages").count() >= bridges
    });
}

/// Tests three brokers in a ring, each with a bridge to the next.
fn run_ring_of_three(version: &str) {
    let lines = format!("version = \"{version}\"");
    let (first, second, third) = (start_nightjar(""), start_nightjar(""), start_nightjar(""));
    for (from, to) in [(&first, &second), (&second, &third), (&third, &first)] {
        from.configure(&config_with_listener(&two_way_bridge("next", to.port(), &lines)));
        from.reload();
    }
    let brokers = [&first, &second, &third];
    for broker in brokers {
        wait_until("the bridge is there", WAIT_TIMEOUT, || broker.log().contains("connected bridge="));
    }
    let ports = brokers.map(Broker::port);
    for (from, to) in [(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)] {
        wait_until_bridged(ports[from], ports[to], &format!("joined/{from}/{to}"), &format!("joined/{from}/{to}"));
    }
    wait_for_loop_detection(&brokers, version);
    brokers.iter().for_each(|broker| wait_for_retained_comparison(broker, 1));
    expect_each_message_once(&ports, version == "3.1.1");
}

#[test]
fn a_ring_of_three_delivers_once_with_mqtt_5() {
    run_ring_of_three("5");
}

#[test]
fn a_ring_of_three_delivers_once_with_mqtt_3_1_1() {
    run_ring_of_three("3.1.1");
}

/// Tests a broker that has two bridges to the same hub.
fn run_two_bridges_to_one_hub(version: &str) {
    let hub = start_nightjar("");
    let lines = format!("version = \"{version}\"");
    let broker =
        start_nightjar(&(two_way_bridge("one", hub.port(), &lines) + &two_way_bridge("two", hub.port(), &lines)));
    wait_until("both bridges are there", WAIT_TIMEOUT, || broker.log().matches("connected bridge=").count() > 1);
    wait_until_bridged(broker.port(), hub.port(), "joined/1", "joined/1");
    wait_until_bridged(hub.port(), broker.port(), "joined/2", "joined/2");
    wait_for_loop_detection(&[&broker, &hub], version);
    wait_for_retained_comparison(&broker, 2);
    expect_each_message_once(&[broker.port(), hub.port()], version == "3.1.1");
}

#[test]
fn two_bridges_to_one_hub_deliver_once_with_mqtt_5() {
    run_two_bridges_to_one_hub("5");
}

#[test]
fn two_bridges_to_one_hub_deliver_once_with_mqtt_3_1_1() {
    run_two_bridges_to_one_hub("3.1.1");
}

/// Tests two brokers that each have a bridge to the same mosquitto.
fn run_star_around_mosquitto(version: &str) {
    // Mosquitto would drop messages that are queued for the counting client.
    let hub = Mosquitto::with("max_queued_messages 0\nmax_inflight_messages 1000\n");
    let lines = format!("version = \"{version}\"");
    let brokers = [
        start_nightjar(&two_way_bridge("hub", hub.port(), &lines)),
        start_nightjar(&two_way_bridge("hub", hub.port(), &lines)),
    ];
    let ports = [brokers[0].port(), brokers[1].port(), hub.port()];
    for (from, to) in [(0, 2), (1, 2), (2, 0), (2, 1)] {
        wait_until_bridged(ports[from], ports[to], &format!("joined/{from}/{to}"), &format!("joined/{from}/{to}"));
    }
    brokers.iter().for_each(|broker| wait_for_retained_comparison(broker, 1));
    expect_each_message_once(&ports, version == "3.1.1");
}

#[test]
fn two_brokers_bridged_to_one_mosquitto_deliver_once() {
    run_star_around_mosquitto("5");
    run_star_around_mosquitto("3.1.1");
}

#[test]
fn two_bridges_in_opposite_directions_deliver_once() {
    let lines = "version = \"5\"";
    let first = start_nightjar("");
    let second = start_nightjar(&two_way_bridge("back", first.port(), lines));
    first.configure(&config_with_listener(&two_way_bridge("there", second.port(), lines)));
    first.reload();
    let ports = [first.port(), second.port()];
    wait_until_bridged(ports[0], ports[1], "joined/1", "joined/1");
    wait_until_bridged(ports[1], ports[0], "joined/2", "joined/2");
    [&first, &second].into_iter().for_each(|broker| wait_for_retained_comparison(broker, 1));
    expect_each_message_once(&ports, false);
}

#[test]
fn opposite_bridges_of_nightjar_and_mosquitto_deliver_once() {
    for (ours, theirs) in [("3.1.1", "mqttv311"), ("5", "mqttv50"), ("5", "mqttv311")] {
        let broker = start_nightjar("");
        let lines = format!("bridge_protocol_version {theirs}\ntopic # both 2\n");
        let limits = "max_queued_messages 0\nmax_inflight_messages 1000\n";
        let mosquitto = Mosquitto::with(&(limits.to_owned() + &mosquitto_bridge_config(broker.port(), &lines)));
        let ports = [broker.port(), mosquitto.port()];
        wait_until_bridged(ports[0], ports[1], "joined/1", "joined/1");
        broker.configure(&config_with_listener(&two_way_bridge(
            "hub",
            mosquitto.port(),
            &format!("version = \"{ours}\""),
        )));
        broker.reload();
        broker.wait_log(&["the remote has a bridge to here too"]);
        wait_until_bridged(ports[1], ports[0], "joined/2", "joined/2");
        wait_for_retained_comparison(&broker, 1);
        expect_each_message_once(&ports, false);
    }
}

/// Mosquitto's bridge maps our `t/#` to its `site/t/#`, at the same QoS as our bridge or a higher one.
#[test]
fn a_remote_bridge_that_remaps_topics_does_not_suppress_the_local_bridge() {
    for theirs in [2, 1] {
        let broker = start_nightjar("");
        let mosquitto =
            Mosquitto::with(&mosquitto_bridge_config(broker.port(), &format!("topic t/# in {theirs} site/ \"\"")));
        wait_until_bridged(broker.port(), mosquitto.port(), "t/joined", "site/t/joined");
        broker.configure(&config_with_listener(&hub_bridge_config(mosquitto.port(), r##"["t/# both 1"]"##, "")));
        broker.reload();
        broker.wait_log(&["the remote has a bridge to here too"]);
        let mut there = ["t/x", "site/t/x"].map(|topic| connect_subscriber(mosquitto.port(), topic, &[topic]));
        for payload in ["before it is known", "after"] {
            publish(broker.port(), "t/x", payload, 1);
            there.iter_mut().for_each(|client| drop(client.expect_payload(payload)));
        }
        there.iter_mut().for_each(Client::expect_nothing);
    }
}

#[test]
fn the_bridge_with_the_higher_qos_forwards_when_two_overlap() {
    let broker = start_nightjar("");
    let mosquitto = Mosquitto::with(&mosquitto_bridge_config(broker.port(), "topic t/# both 1"));
    wait_until_bridged(broker.port(), mosquitto.port(), "t/joined", "t/joined");
    broker.configure(&config_with_listener(&hub_bridge_config(mosquitto.port(), r##"["t/# both 0"]"##, "")));
    broker.reload();
    broker.wait_log(&["the remote has a bridge to here too"]);
    let mut there = connect_subscriber(mosquitto.port(), "there", &["t/x"]);
    for number in 0..5 {
        publish(broker.port(), "t/x", &number.to_string(), 1);
        assert_eq!(there.expect_payload(number.to_string()).qos, 1);
    }
    there.expect_nothing();
}

/// The first attempt matches both bridges. By the second, the broker knows that its own bridge suffices.
#[test]
fn a_refused_message_crosses_opposite_bridges_when_it_is_published_again() {
    let limits = ["session.queue_messages=10", "session.queue_overflow=refuse"];
    let broker = Broker::configured_with(&config_with_listener(""), &[], &limits);
    let mut reader = Connect::v5("reader").persistent().open(&broker);
    reader.subscribe("t/full", 1);
    reader.disconnect();
    let mut publisher = broker.v5("publisher");
    wait_until("the queue is full", WAIT_TIMEOUT, || publisher.publish("t/full", "filler", 1) == QUOTA_EXCEEDED);
    let mosquitto = Mosquitto::with(&mosquitto_bridge_config(broker.port(), "topic t/# both 1"));
    wait_until_bridged(broker.port(), mosquitto.port(), "t/joined", "t/joined");
    broker.configure(&config_with_listener(&hub_bridge_config(mosquitto.port(), r##"["t/# both 1"]"##, "")));
    broker.reload();
    broker.wait_log(&["the remote has a bridge to here too"]);
    wait_for_retained_comparison(&broker, 1);
    let mut there = connect_subscriber(mosquitto.port(), "there", &["t/full", "t/probe"]);

    assert_eq!(publisher.publish("t/full", "job", 1), QUOTA_EXCEEDED);
    publisher.publish("t/probe", "probe", 1);
    there.expect_payload("probe");
    wait_until("the probe has returned", WAIT_TIMEOUT, || broker.log().contains("dropping duplicate messages"));
    broker.v5("reader").disconnect();
    wait_until("the queue is deleted", WAIT_TIMEOUT, || publisher.publish("t/full", "job", 1) == 0);
    there.expect_payload("job");
    there.expect_nothing();
}

/// Builds a ring of a hub and two Nightjars, and takes one link to the hub down while messages use the other path.
/// Returns how many messages each broker delivers.
fn count_deliveries_after_link_outage(hub: u16, version: &str) -> Vec<usize> {
    let (link, lines) = (Proxy::to(hub), format!("version = \"{version}\"\nloop_window = \"1s\""));
    let first = start_nightjar(&two_way_bridge("hub", hub, &lines));
    let second =
        start_nightjar(&(two_way_bridge("hub", link.port(), &lines) + &two_way_bridge("first", first.port(), &lines)));
    [&first, &second].into_iter().for_each(|broker| wait_for_bridge_state(broker, "1"));
    wait_until("both bridges are connected", WAIT_TIMEOUT, || second.log().matches("connected bridge=").count() > 1);
    link.down();
    wait_for_bridge_state(&second, "0");
    let mut seen = [hub, first.port(), second.port()].map(CountingSubscriber::connect);
    publish(hub, "loop/hub", "waits", 2);
    publish(second.port(), "loop/second", "waits", 2);
    // Wait longer than `loop_window`.
    std::thread::sleep(ms(2_200));
    link.up();
    wait_for_bridge_state(&second, "1");
    let count = |seen: &mut CountingSubscriber| {
        seen.read_until_idle(|count| match count {
            0 | 1 => WAIT_TIMEOUT,
            2..100 => SILENCE_TIMEOUT * 5,
            _ => panic!("messages are looping"),
        });
        seen.total_count
    };
    seen.iter_mut().map(count).collect()
}

#[test]
fn messages_queued_during_a_link_outage_do_not_loop_in_a_ring() {
    assert_eq!(count_deliveries_after_link_outage(Broker::start().port(), "5"), [2, 2, 2]);
    for version in ["5", "3.1.1"] {
        let counts = count_deliveries_after_link_outage(Mosquitto::start().port(), version);
        assert!(counts.iter().all(|count| (2..40).contains(count)), "{version}: {counts:?}");
    }
}

#[test]
fn a_ring_agrees_on_the_newest_of_three_values() {
    let brokers = [start_nightjar(""), start_nightjar(""), start_nightjar("")];
    for (number, broker) in brokers.iter().enumerate() {
        broker.v5("client").retain("t/x", number.to_string(), 1);
        // Timestamps have millisecond resolution.
        std::thread::sleep(ms(5));
    }
    for (number, broker) in brokers.iter().enumerate() {
        broker.configure(&config_with_listener(&two_way_bridge("hub", brokers[(number + 1) % 3].port(), "")));
        broker.reload();
    }
    brokers.iter().for_each(|broker| wait_for_bridge_state(broker, "1"));
    expect_retained_value(brokers.each_ref().map(Broker::port), "t/x", Some("2"));
}
