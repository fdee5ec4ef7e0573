//! Randomized fault injection under load: kills on each side of a bridge, link failures, and changes of its rules and
//! client ID. No acknowledged message may be lost, no QoS 2 message may be duplicated, each topic keeps its order, and
//! both sides retain the latest values.
//!
//! `NIGHTJAR_BRIDGE_ROUNDS` sets the number of rounds (default 10), and `NIGHTJAR_BRIDGE_SEED` repeats a run.

use super::streams::{DeliveryGuarantee, MessageStreams, check_acknowledged_arrived, check_guarantee, number_from_env};
use super::support::{Broker, Mosquitto, Proxy, Random, V5, V311, ms, wait_until};
use super::{WAIT_TIMEOUT, bridge_queue_length, config_with_listener};
use std::collections::HashSet;
use std::time::Duration;

/// The rule sets that the bridge cycles through. Each one forwards `out/#` to the remote and `in/#` from it.
const RULE_SETS: [&str; 3] =
    [r##"["out/# out 2", "in/# in 2"]"##, r##"["# both 2"]"##, r##"["+/+ both 2", "in/# in 1", "out/# out 1"]"##];

/// The rule sets for a ring, in which the remote's own messages also arrive through the third broker. Each one forwards
/// `in/#` back, because a message that is in flight when its rule is removed is sent again when the rule returns.
const RING_RULE_SETS: [&str; 3] = [r##"["out/# out 2", "in/# both 2"]"##, RULE_SETS[1], RULE_SETS[2]];

/// The fault or configuration change of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoundEvent {
    LocalCrash,
    LinkCut,
    LinkDown,
    LinkStall,
    LinkDelay,
    RemoteCrash,
    NewRules,
    NewClientId,
    /// Toggles the link of a third broker, whose bridges to the other two form a ring.
    ToggleThirdLink,
}

const LOCAL_FAULTS: [RoundEvent; 5] =
    [RoundEvent::LocalCrash, RoundEvent::LinkCut, RoundEvent::LinkDown, RoundEvent::LinkStall, RoundEvent::LinkDelay];
const CONFIG_CHANGES: [RoundEvent; 2] = [RoundEvent::NewRules, RoundEvent::NewClientId];

/// A remote broker that the test can crash.
trait Remote {
    fn port(&self) -> u16;
    /// Returns the remote's delivery guarantee for the messages that it sends to the bridge.
    fn guarantee(&self) -> DeliveryGuarantee;
    fn crash(&mut self);
}

impl Remote for Broker {
    fn port(&self) -> u16 {
        Broker::port(self)
    }

    fn guarantee(&self) -> DeliveryGuarantee {
        DeliveryGuarantee::InOrder
    }

    fn crash(&mut self) {
        self.kill();
        self.start_again();
    }
}

impl Remote for Mosquitto {
    fn port(&self) -> u16 {
        Mosquitto::port(self)
    }

    /// Mosquitto's guarantee is weaker in three ways. After a disconnect, it resends messages in another order. After a
    /// restart, it repeats QoS 2 messages that were in flight. It also repeats a released QoS 2 message if two
    /// connections in a row end before it has resent the PUBREL; the proxy detects that case.
    fn guarantee(&self) -> DeliveryGuarantee {
        if self.restarts() == 0 { DeliveryGuarantee::Unordered } else { DeliveryGuarantee::AtLeastOnce }
    }

    /// Stops mosquitto cleanly, which saves its database. A kill would cause losses that are not the bridge's fault.
    fn crash(&mut self) {
        self.stop();
        self.launch();
    }
}

/// A mosquitto that is killed and starts again with the last saved database.
struct MosquittoWithoutPersistence(Mosquitto);

impl Remote for MosquittoWithoutPersistence {
    fn port(&self) -> u16 {
        self.0.port()
    }

    fn guarantee(&self) -> DeliveryGuarantee {
        DeliveryGuarantee::MayLose
    }

    fn crash(&mut self) {
        self.0.kill();
        self.0.launch();
    }
}

fn bridge_config(name: &str, port: u16, rules: &str, lines: &str) -> String {
    format!(
        "[bridges.{name}]\naddress = \"mqtt://127.0.0.1:{port}\"\ntopics = {rules}\nkeep_alive = \"1s\"\n\
         retry_base = \"100ms\"\nretry_cap = \"300ms\"\n{lines}\n"
    )
}

/// Whether the bridge is connected with the client ID `crash{name}`, which implies that it has ended its previous
/// session.
fn is_connected_as(broker: &Broker, name: u64) -> bool {
    let mut client = super::connect_subscriber(broker.port(), "looks", &["$SYS/broker/connection/hub/session"]);
    client.expect_publish().text().contains(&format!("\"crash{name}\""))
}

fn run_fault_rounds(mut remote: impl Remote, version: &str, events: &[RoundEvent]) {
    let seed = number_from_env("NIGHTJAR_BRIDGE_SEED", crate::support::seed());
    println!("seed {seed}");
    let mut random = Random(seed);
    let proxy = Proxy::recording(remote.port(), if version == "5" { V5 } else { V311 });
    let is_ring = events.contains(&RoundEvent::ToggleThirdLink);
    let rule_sets = if is_ring { RING_RULE_SETS } else { RULE_SETS };
    let settings = |rules: usize, name: u64| {
        let lines = format!("version = \"{version}\"\nclient_id = \"crash{name}\"");
        config_with_listener(&bridge_config("hub", proxy.port(), rule_sets[rules % rule_sets.len()], &lines))
    };
    let (mut rules, mut name, mut is_third_link_down) = (0, 0, false);
    let mut broker = Broker::configured(&settings(rules, name), &[]);
    super::wait_for_bridge_state(&broker, "1");
    let (here, there) = (broker.port(), remote.port());
    let third_link = Proxy::to(there);
    let third = is_ring.then(|| {
        let third = super::start_bridged_broker(
            &(bridge_config("hub", third_link.port(), RULE_SETS[1], "")
                + &bridge_config("site", here, RULE_SETS[1], "")),
        );
        super::wait_for_bridge_state(&third, "1");
        third
    });
    let streams = MessageStreams::run(&[here], &[there], || {
        for round in 0..number_from_env("NIGHTJAR_BRIDGE_ROUNDS", 10) {
            std::thread::sleep(ms(random.below(400)));
            let event = events[random.below(events.len() as u64) as usize];
            println!("round {round}: {event:?}");
            match event {
                RoundEvent::LocalCrash => {
                    broker.kill();
                    std::thread::sleep(ms(random.below(100)));
                    broker.start_again();
                }
                RoundEvent::LinkCut => proxy.cut(),
                RoundEvent::LinkDown => {
                    proxy.down();
                    std::thread::sleep(ms(random.below(600)));
                    proxy.up();
                }
                RoundEvent::LinkStall => {
                    // A half-open connection, which the bridge has to detect by itself.
                    proxy.stall();
                    std::thread::sleep(ms(random.below(2_500)));
                    proxy.cut();
                    proxy.up();
                }
                RoundEvent::LinkDelay => {
                    proxy.delay(ms(random.below(30)));
                    std::thread::sleep(ms(300));
                    proxy.delay(Duration::ZERO);
                }
                RoundEvent::RemoteCrash => remote.crash(),
                RoundEvent::NewRules | RoundEvent::NewClientId => {
                    (rules, name) = if event == RoundEvent::NewRules { (rules + 1, name) } else { (rules, name + 1) };
                    broker.configure(&settings(rules, name));
                    broker.reload();
                    wait_until("the bridge uses the new client ID", 8 * WAIT_TIMEOUT, || {
                        is_connected_as(&broker, name)
                    });
                }
                RoundEvent::ToggleThirdLink => {
                    is_third_link_down = !is_third_link_down;
                    if is_third_link_down { third_link.down() } else { third_link.up() }
                }
            }
            // The admin API must report the queue in every round.
            bridge_queue_length(&broker);
        }
        third_link.up();
        // Gives the last messages time to arrive.
        std::thread::sleep(ms(1_000));
    });
    let MessageStreams { outbound: out, inbound, .. } = &streams;
    if remote.guarantee() == DeliveryGuarantee::MayLose {
        let [there, here] = proxy.acknowledged();
        out.iter().for_each(|stream| check_acknowledged_arrived(stream, |message| !there.contains(message)));
        inbound.iter().for_each(|stream| check_acknowledged_arrived(stream, |message| here.contains(message)));
        return wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    }
    let [ours, theirs] = proxy.republished();
    assert!(ours.is_empty(), "the bridge published these twice: {ours:?}");
    // The bridge uses loop detection stamps to detect duplicates from two sessions or filters. This detection does not
    // work across a kill, and mosquitto adds no stamps.
    let has_changed = events.contains(&RoundEvent::NewClientId) && remote.guarantee() != DeliveryGuarantee::InOrder;
    let guarantee = if third.is_some() || has_changed { DeliveryGuarantee::AtLeastOnce } else { remote.guarantee() };
    let again = if guarantee == DeliveryGuarantee::Unordered { theirs } else { HashSet::new() };
    // A restarted mosquitto also repeats messages to its own subscribers.
    let repeats_out = third.is_some() || remote.guarantee() == DeliveryGuarantee::AtLeastOnce;
    let out_guarantee = if repeats_out { DeliveryGuarantee::AtLeastOnce } else { DeliveryGuarantee::InOrder };
    out.iter().for_each(|stream| check_guarantee(stream, out_guarantee, &HashSet::new()));
    inbound.iter().for_each(|stream| check_guarantee(stream, guarantee, &again));
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    let Some(third) = third else { return streams.check_retained_values(&[here, there]) };
    // Until a bridge reconnects, mosquitto retains whichever copy arrived last. Values published at mosquitto have no
    // timestamp, so only those published at Nightjar are checked.
    proxy.cut();
    streams.check_outbound_retained_values(&[here, there, third.port()]);
}

#[test]
fn nothing_is_lost_between_two_nightjars_despite_kills_and_disconnects() {
    run_fault_rounds(Broker::start(), "5", &[&LOCAL_FAULTS[..], &[RoundEvent::RemoteCrash], &CONFIG_CHANGES].concat());
}

fn start_persistent_mosquitto() -> Mosquitto {
    Mosquitto::with(
        "persistence true\npersistence_location {folder}/\nautosave_interval 1\nmax_queued_messages 0\n\
         max_inflight_messages 1000\n",
    )
}

#[test]
fn nothing_is_lost_with_a_mosquitto_despite_local_kills_and_disconnects() {
    run_fault_rounds(start_persistent_mosquitto(), "5", &LOCAL_FAULTS);
}

#[test]
fn nothing_is_lost_with_a_mosquitto_despite_new_rules_and_client_ids() {
    run_fault_rounds(start_persistent_mosquitto(), "5", &[&LOCAL_FAULTS[..], &CONFIG_CHANGES].concat());
}

#[test]
fn nothing_is_lost_in_a_ring_with_a_mosquitto() {
    run_fault_rounds(
        start_persistent_mosquitto(),
        "5",
        &[&LOCAL_FAULTS[..], &[RoundEvent::ToggleThirdLink], &CONFIG_CHANGES].concat(),
    );
}

#[test]
fn nothing_is_lost_with_a_mosquitto_despite_restarts_of_both_brokers() {
    run_fault_rounds(start_persistent_mosquitto(), "3.1.1", &[&LOCAL_FAULTS[..], &[RoundEvent::RemoteCrash]].concat());
}

/// Mosquitto may lose messages that it acknowledged but did not save. The bridge must not lose any message that the
/// receiving side has not acknowledged.
#[test]
fn the_bridge_loses_nothing_when_mosquitto_is_killed() {
    run_fault_rounds(
        MosquittoWithoutPersistence(start_persistent_mosquitto()),
        "3.1.1",
        &[&LOCAL_FAULTS[..], &[RoundEvent::RemoteCrash; 3]].concat(),
    );
}
