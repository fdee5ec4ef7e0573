//! Simulates three to five brokers in chains, rings, stars and pairs, on a virtual clock. One broker may behave like
//! mosquitto. Links fail for seconds or minutes, networks are slow, rules and client IDs change, queues overflow,
//! messages expire, and mosquitto loses power.
//!
//! Once the network has settled, every broker must have received every message and have the newest retained values, and
//! no message may circulate. Each [`Fault`] can be injected, and some seed must then detect it.
//!
//! `NIGHTJAR_MODEL_SEEDS=FIRST..END` selects other seeds. With a single seed, the test prints every event.

mod bridge;
mod broker;

use bridge::Bridge;
use broker::{Broker, Message};
use nightjar_base::{Tick, Wall};
use nightjar_mqtt::QoS;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The limit on steps, which is more than any simulated network needs to become idle.
const MAX_SIMULATION_STEPS: usize = 20_000;
/// The speed of a slow network in bytes per millisecond (40 kbit/s).
const SLOW_BYTES_PER_MS: usize = 5;
/// The size of a large message.
const LARGE_MESSAGE_BYTES: usize = 40_000;
/// Each rule set forwards every topic in both directions at QoS 2.
const RULE_SETS: [&[&str]; 5] = [
    &["# both 2"],
    &["a/# both 2", "b/# both 2"],
    &["# both 2", "a/# both 1"],
    &["# both 0", "a/# both 2", "b/+ both 2"],
    &["+/+ both 2", "b/# both 2"],
];

/// The number of rules in the longest rule set of [`RULE_SETS`].
const MAX_RULES_PER_SET: usize = 3;

/// A bug that can be injected, to show that the model detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The loop guard forgets the stamps of messages after the loop window.
    StampsExpire,
    /// An unstamped message that was delayed by an outage is not recognized when it returns.
    ContentExpires,
    /// The first copy of a message is kept, even if a copy with a higher QoS follows.
    FirstCopyWins,
    /// The remote's retained message always replaces the local one.
    RemoteAlwaysWins,
    /// The bridge forgets the remote's retained messages, so one that was deleted locally or has expired reappears.
    ValuesAreForgotten,
    /// The last retained message to arrive replaces the stored one, even if it is older.
    LastValueWins,
    /// A retained message on a topic that the remote lacks entirely is not resent.
    MissingValuesNotResent,
    /// After a change of rules, all packet identifiers are released in advance.
    AllIdentifiersAreReleased,
    /// Packet identifiers of one session make messages of another look like duplicates.
    SessionsShareIdentifiers,
    /// The acknowledgement timeout keeps running while the acknowledgement waits behind a large message from the
    /// remote.
    TimeoutIgnoresInflow,
    /// The session of an old client ID is not ended.
    OldSessionStays,
    /// The old session is ended while it has queued messages, or before PUBCOMP.
    OldSessionEndsEarly,
    /// A message that the sessions of both the old and the new client ID have received arrives twice.
    BothSessionsDeliver,
    /// Old filters are unsubscribed before their replacements are in place.
    OldFiltersGoFirst,
    /// Earlier filter lists are forgotten, so every copy of a message that was queued under earlier rules is delivered.
    OldListsAreForgotten,
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from((self.0 >> 11) % limit as u64).expect("the result is below a usize limit")
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }
}

/// Milliseconds since the start of the simulation.
#[derive(Clone, Copy, Debug)]
struct Time(u64);

impl Time {
    /// Prints an event, if only one seed is run.
    fn trace(self, what: std::fmt::Arguments<'_>) {
        static IS_TRACE_ENABLED: LazyLock<bool> = LazyLock::new(|| seed_range().count() == 1);
        if *IS_TRACE_ENABLED {
            println!("{:>8} {what}", self.0);
        }
    }

    fn tick(self) -> Tick {
        Tick(self.0)
    }

    fn wall(self) -> Wall {
        Wall(1_800_000_000_000 + self.0)
    }
}

/// The topology of a simulated network, and the events that occur in it besides link failures.
#[derive(Clone, Copy, Debug)]
struct Scenario {
    has_cycle: bool,
    /// The last broker behaves like mosquitto.
    has_mosquitto: bool,
    /// Bridges to mosquitto use MQTT 3.1.1, which has no stamps.
    is_mqtt3: bool,
    /// The last bridge forwards everything at QoS 0, in parallel to another bridge.
    has_qos0_parallel: bool,
    is_slow: bool,
    changes_rules: bool,
    changes_client_ids: bool,
    has_queue_limits: bool,
    has_expiry: bool,
    loses_power: bool,
}

struct World {
    scenario: Scenario,
    brokers: Vec<Broker>,
    bridges: Vec<Bridge>,
    time: Time,
    random: Random,
    /// The published messages, indexed by their numbers.
    published_messages: Vec<Message>,
    /// How many messages were published before mosquitto regained its subscriptions after a power cut. mosquitto may
    /// have lost those messages.
    published_before_recovery: usize,
    is_recovering: bool,
    /// The messages that mosquitto received while a bridge had two sessions there, or both old and new subscriptions.
    possibly_duplicated_numbers: BTreeSet<usize>,
}

impl World {
    fn new(seed: u64, fault: Fault) -> Self {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let (size, shape) = (3 + random.below(3), random.below(4));
        let chain = (1..size).map(|node| [node - 1, node]);
        let mut all: Vec<[usize; 2]> = match shape {
            0 => chain.collect(),
            1 => (0..size - 1).map(|node| [node, size - 1]).collect(),
            2 => chain.chain([[size - 1, 0]]).collect(),
            _ => chain.chain([[size - 1, size - 2]]).collect(),
        };
        let (has_cycle, has_mosquitto) = (shape >= 2, random.one_in(2));
        let scenario = Scenario {
            has_cycle,
            has_mosquitto,
            is_mqtt3: has_mosquitto && random.one_in(3),
            has_qos0_parallel: shape == 3 && !has_mosquitto && random.one_in(2),
            // Without stamps, a trip around the cycle must be shorter than the loop window.
            is_slow: !(has_cycle && has_mosquitto) && random.one_in(5),
            changes_rules: random.one_in(2),
            changes_client_ids: random.one_in(2),
            has_queue_limits: random.one_in(3),
            has_expiry: random.one_in(3),
            loses_power: has_mosquitto && random.one_in(3),
        };
        let id = |node| if has_mosquitto && node == size - 1 { 0 } else { node as u64 + 1 };
        let mut brokers: Vec<Broker> = (0..size).map(|node| Broker::new(id(node), fault)).collect();
        let mut bridges = Vec::new();
        for (number, endpoints) in all.iter_mut().enumerate() {
            if id(endpoints[0]) == 0 || (id(endpoints[1]) != 0 && random.one_in(3)) {
                endpoints.swap(0, 1);
            }
            endpoints.iter().for_each(|end| brokers[*end].bridge_count += 1);
            let mut bridge = Bridge::new(number, *endpoints, &brokers[endpoints[0]], fault);
            bridge.is_mqtt3 = scenario.is_mqtt3 && id(endpoints[1]) == 0;
            let is_worse = scenario.has_qos0_parallel && number == size - 1;
            let rules = if is_worse { &["# both 0"] } else { RULE_SETS[random.below(RULE_SETS.len())] };
            bridge.set_rules(rules, &mut brokers, Time(0));
            bridges.push(bridge);
        }
        if scenario.is_slow {
            bridges[0].bytes_per_ms = SLOW_BYTES_PER_MS;
        }
        if scenario.has_queue_limits {
            brokers.iter_mut().for_each(|broker| broker.queue_limit = 3);
        }
        let (time, published, may_repeat) = (Time(0), Vec::new(), BTreeSet::new());
        Self {
            scenario,
            brokers,
            bridges,
            time,
            random,
            published_messages: published,
            published_before_recovery: 0,
            is_recovering: false,
            possibly_duplicated_numbers: may_repeat,
        }
    }

    fn step(&mut self) {
        let elapsed = 5 + self.random.below(40);
        self.time.0 += elapsed as u64;
        let last = self.brokers.len() - 1;
        let before = self.brokers[last].received_messages.len();
        let is_changing_subscriptions = self.is_changing_subscriptions();
        self.brokers.iter_mut().for_each(|broker| broker.remove_expired_messages(self.time));
        for bridge in &mut self.bridges {
            bridge.step(&mut self.brokers, (self.time, elapsed), &mut self.random);
        }
        if is_changing_subscriptions {
            self.possibly_duplicated_numbers
                .extend(self.brokers[last].received_messages[before..].iter().filter_map(Message::number));
        }
        if self.is_recovering {
            (self.published_before_recovery, self.is_recovering) =
                (self.published_messages.len(), is_changing_subscriptions);
        }
    }

    /// Whether a bridge to the mosquitto broker is changing its subscriptions or its session there.
    fn is_changing_subscriptions(&self) -> bool {
        self.bridges
            .iter()
            .any(|bridge| bridge.is_changing_subscriptions && self.brokers[bridge.broker_indexes[1]].id == 0)
    }

    /// Runs until the connected bridges have nothing left to do.
    fn run_until_idle(&mut self) -> Result<(), String> {
        for _ in 0..MAX_SIMULATION_STEPS {
            self.step();
            if self.bridges.iter().all(Bridge::is_idle) && self.brokers.iter().all(Broker::is_idle) {
                return Ok(());
            }
        }
        Err("messages circle, or are stuck".to_owned())
    }

    /// Publishes a random message from a client of a random broker.
    fn publish_random_message(&mut self) {
        let (scenario, number, random) = (self.scenario, self.published_messages.len(), &mut self.random);
        let (node, retain) = (random.below(self.brokers.len()), random.one_in(2));
        // mosquitto keeps the last retained message to arrive, so with mosquitto each topic is published on only one
        // broker.
        let topic = format!("{}/{}", ["a", "b"][random.below(2)], if scenario.has_mosquitto { node } else { node % 2 });
        let spaces = if scenario.is_slow && random.one_in(15) { LARGE_MESSAGE_BYTES } else { 0 };
        let payload =
            if retain && random.one_in(6) { String::new() } else { format!("{number}{}", " ".repeat(spaces)) };
        let expires =
            (scenario.has_expiry && !scenario.is_mqtt3 && random.one_in(4)).then(|| Wall(self.time.wall().0 + 2_000));
        let message = Message { topic, payload: payload.into(), qos: QoS::ExactlyOnce, retain, stamp: None, expires };
        self.published_messages.push(message.clone());
        if self.is_changing_subscriptions() && self.brokers[node].id == 0 {
            self.possibly_duplicated_numbers.insert(number);
        }
        self.brokers[node].publish(message, self.time);
        self.step();
    }

    fn lose_power(&mut self) {
        let last = self.brokers.len() - 1;
        for bridge in self.bridges.iter_mut().filter(|bridge| bridge.broker_indexes[1] == last) {
            bridge.disconnect(&mut self.brokers, self.time);
            bridge.is_changing_subscriptions = true;
        }
        self.time.trace(format_args!("the mosquitto loses power"));
        self.brokers[last].lose_power();
        (self.is_recovering, self.published_before_recovery) = (true, self.published_messages.len());
    }

    /// Performs one random event.
    fn perform_random_event(&mut self) -> Result<(), String> {
        let (scenario, last) = (self.scenario, self.brokers.len() - 1);
        let number = self.random.below(self.bridges.len());
        let bridge = &mut self.bridges[number];
        match self.random.below(20) {
            0 | 1 => {
                bridge.disconnect(&mut self.brokers, self.time);
                bridge.is_network_up = self.random.one_in(3);
            }
            2..=4 => bridge.is_network_up = true,
            5 if scenario.changes_rules && !(scenario.has_qos0_parallel && number == last) => {
                bridge.set_rules(RULE_SETS[self.random.below(RULE_SETS.len())], &mut self.brokers, self.time);
            }
            6 if scenario.changes_client_ids => bridge.change_client_id(&mut self.brokers, self.time),
            12 if scenario.loses_power && self.random.one_in(3) => {
                // This simulates a broker without persistence.
                self.brokers[last].erase_saved_state();
                self.lose_power();
            }
            7 if scenario.loses_power => self.brokers[last].save_state(),
            8 if scenario.loses_power => self.lose_power(),
            9 => {
                self.run_until_idle()?;
                self.time.0 += [3_000, 60_000, 600_000][self.random.below(3)];
            }
            10 | 11 => (0..self.random.below(40)).for_each(|_| self.step()),
            _ => self.publish_random_message(),
        }
        Ok(())
    }

    fn run(&mut self) -> Result<(), String> {
        self.run_until_idle()?;
        self.brokers.iter_mut().for_each(Broker::save_state);
        (0..120).try_for_each(|_| self.perform_random_event())?;
        self.bridges.iter_mut().for_each(|bridge| bridge.is_network_up = true);
        self.run_until_idle()?;
        self.check_message_delivery()?;
        // Retained messages that a connected remote has lost or dropped are repaired at the next connection, one hop
        // per round.
        let Scenario { has_mosquitto, has_queue_limits, has_expiry, .. } = self.scenario;
        for _ in 0..if has_mosquitto || has_queue_limits || has_expiry { self.brokers.len() } else { 0 } {
            self.time.0 += 60_000;
            self.bridges.iter_mut().for_each(|bridge| bridge.disconnect(&mut self.brokers, self.time));
            self.run_until_idle()?;
        }
        self.check_retained_messages()?;
        self.check_old_sessions_ended()
    }

    fn check_message_delivery(&self) -> Result<(), String> {
        let scenario = self.scenario;
        let dropped = self.brokers.iter().flat_map(|broker| &broker.dropped_messages);
        let dropped: BTreeSet<usize> = dropped.filter_map(|(message, _)| message.number()).collect();
        let is_exact = !scenario.has_mosquitto || !(scenario.has_cycle || scenario.loses_power);
        // In these scenarios, retained messages are resent or cannot be distinguished from a replay, so they may
        // repeat.
        let repeats_no_values = !(scenario.changes_rules
            || scenario.has_queue_limits
            || scenario.has_expiry
            || scenario.has_qos0_parallel
            || scenario.is_mqtt3);
        for (node, broker) in self.brokers.iter().enumerate() {
            for message in &self.published_messages[self.published_before_recovery..] {
                let Some(number) = message.number() else { continue };
                let times = broker.received_messages.iter().filter(|other| other.number() == Some(number)).count();
                // Of two copies of a retained message, the first to arrive is delivered, whatever its QoS.
                let may_be_missed = dropped.contains(&number) || (message.retain && scenario.has_qos0_parallel);
                // If a disconnect has left the old session with a replay's subscription identifier, the bridge does not
                // recognize that session's copy as a duplicate.
                let is_unrecognized = scenario.changes_client_ids && dropped.contains(&number);
                let may_repeat = !is_exact
                    || self.possibly_duplicated_numbers.contains(&number)
                    || (message.retain && (!repeats_no_values || is_unrecognized));
                if (times == 0 && !may_be_missed) || (times > 1 && !may_repeat) {
                    let Message { topic, retain, .. } = message;
                    return Err(format!("{number} on {topic}, retained: {retain}, came {times} times to {node}"));
                }
            }
        }
        Ok(())
    }

    fn check_retained_messages(&self) -> Result<(), String> {
        let (scenario, retained) = (self.scenario, self.published_messages.iter().filter(|message| message.retain));
        let mut newest: BTreeMap<&str, Option<usize>> =
            retained.map(|message| (&*message.topic, message.number().filter(|_| message.expires.is_none()))).collect();
        // A replay does not show deletions, so the bridge cannot notice one that the remote has dropped.
        let dropped = self.brokers.iter().flat_map(|broker| &broker.dropped_messages);
        for (message, _) in dropped.filter(|(message, is_compensated)| message.retain && !is_compensated) {
            newest.retain(|topic, value| *topic != message.topic || value.is_some());
            // Before MQTT 5, a change of rules may restore an older value if the newest one overflowed the remote's
            // queue.
            let may_revert = scenario.is_mqtt3 && scenario.changes_rules;
            newest.retain(|_, value| !may_revert || value.is_none() || *value != message.number());
        }
        // The bridge also cannot notice a deletion that the remote has lost in a power cut.
        let since = &self.published_messages[self.published_before_recovery..];
        let has_changed = |topic: &str| since.iter().any(|message| message.retain && message.topic == topic);
        newest.retain(|topic, value| value.is_some() || !scenario.loses_power || has_changed(topic));
        // Values without a timestamp cannot be ordered if they arrive over two paths, or from restored data.
        if scenario.has_mosquitto && (scenario.has_cycle || scenario.loses_power) {
            let mosquitto_suffix = (self.brokers.len() - 1).to_string();
            newest.retain(|topic, _| !scenario.is_mqtt3 && !topic.ends_with(&mosquitto_suffix));
        }
        for (node, broker) in self.brokers.iter().enumerate() {
            for (topic, value) in &newest {
                let found = broker.retained.lock().get(*topic).and_then(|(message, _)| message.number());
                if found != *value {
                    return Err(format!("{node} has {found:?} on {topic}, not {value:?}"));
                }
            }
        }
        Ok(())
    }

    /// Checks that no session of an old client ID remains, unless a power cut has restored it.
    fn check_old_sessions_ended(&self) -> Result<(), String> {
        let names = self.brokers.iter().flat_map(|broker| broker.sessions.keys()).filter(|name| !name.starts_with('$'));
        let mut old = names.filter(|name| !self.bridges.iter().any(|bridge| bridge.remote_client_id() == *name));
        old.find(|_| !self.scenario.loses_power).map_or(Ok(()), |name| Err(format!("the session {name} is left")))
    }
}

fn seed_range() -> std::ops::Range<u64> {
    let given = std::env::var("NIGHTJAR_MODEL_SEEDS").ok();
    let range = |text: String| text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    given.and_then(range).unwrap_or(0..200)
}

#[test]
fn every_message_reaches_every_broker_and_the_newest_values_win() {
    let failure = |seed| {
        let mut world = World::new(seed, Fault::None);
        world.run().err().map(|what| format!("seed {seed}: {what}; {:?}", world.scenario))
    };
    let failures: Vec<String> = seed_range().filter_map(failure).take(30).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn each_injected_fault_is_detected() {
    /// Whether a scenario can reveal the fault.
    type FaultPrecondition = fn(Scenario) -> bool;
    let faults: [(Fault, FaultPrecondition); 15] = [
        (Fault::StampsExpire, |scenario| scenario.has_cycle),
        (Fault::ContentExpires, |scenario| scenario.has_cycle && scenario.is_mqtt3),
        (Fault::FirstCopyWins, |scenario| scenario.has_qos0_parallel),
        (Fault::RemoteAlwaysWins, |scenario| scenario.loses_power),
        (Fault::ValuesAreForgotten, |scenario| scenario.has_expiry || scenario.has_queue_limits),
        (Fault::LastValueWins, |scenario| scenario.has_cycle),
        (Fault::MissingValuesNotResent, |scenario| scenario.has_queue_limits || scenario.loses_power),
        (Fault::AllIdentifiersAreReleased, |scenario| scenario.is_slow && scenario.changes_rules),
        (Fault::SessionsShareIdentifiers, |scenario| scenario.loses_power),
        (Fault::TimeoutIgnoresInflow, |scenario| scenario.is_slow),
        (Fault::OldSessionStays, |scenario| scenario.changes_client_ids),
        (Fault::OldSessionEndsEarly, |scenario| scenario.changes_client_ids),
        (Fault::BothSessionsDeliver, |scenario| scenario.changes_client_ids && !scenario.has_mosquitto),
        (Fault::OldFiltersGoFirst, |scenario| scenario.changes_rules && !scenario.has_cycle),
        (Fault::OldListsAreForgotten, |scenario| {
            scenario.changes_rules && scenario.has_mosquitto && !scenario.has_cycle && !scenario.loses_power
        }),
    ];
    let is_found = |fault, applies: FaultPrecondition| {
        let failure = |seed| {
            let what = Some(World::new(seed, fault)).filter(|world| applies(world.scenario))?.run().err()?;
            World::new(seed, Fault::None).run().is_ok().then(|| println!("{fault:?}, seed {seed}: {what}"))
        };
        (0..5_000).find_map(failure).is_some()
    };
    let missed: Vec<Fault> =
        faults.into_iter().filter(|(fault, applies)| !is_found(*fault, *applies)).map(|(fault, _)| fault).collect();
    assert_eq!(missed, []);
}

#[test]
fn a_change_of_the_client_id_repeats_nothing_and_keeps_the_newest_value() {
    for seed in [3_031, 3_881, 5_952] {
        assert_eq!(World::new(seed, Fault::None).run(), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_late_retained_message_during_a_replay_repeats_no_newer_value() {
    assert_eq!(World::new(321, Fault::None).run(), Ok(()));
}

#[test]
fn a_change_of_rules_during_a_change_of_the_client_id_repeats_nothing() {
    assert_eq!(World::new(2_580, Fault::None).run(), Ok(()));
}

#[test]
fn a_topology_without_a_cycle_forwards_every_repeated_reading() {
    const READING_COUNT: usize = 120;
    let is_suitable = |scenario: Scenario| {
        scenario.has_mosquitto && !(scenario.has_cycle || scenario.has_queue_limits || scenario.is_slow)
    };
    let worlds = (0..).map(|seed| World::new(seed, Fault::None)).filter(|world| is_suitable(world.scenario));
    for mut world in worlds.take(8) {
        assert_eq!(world.run_until_idle(), Ok(()));
        world.time.0 += 60_000;
        let mosquitto = world.brokers.len() - 1;
        let reading = Message {
            topic: "a/0".into(),
            payload: "0".into(),
            qos: QoS::ExactlyOnce,
            retain: true,
            stamp: None,
            expires: None,
        };
        for _ in 0..READING_COUNT {
            world.brokers[mosquitto].publish(reading.clone(), world.time);
            (0..4).for_each(|_| world.step());
        }
        assert_eq!(world.run_until_idle(), Ok(()));
        world
            .brokers
            .iter()
            .for_each(|broker| assert_eq!(broker.received_messages.len(), READING_COUNT, "{:?}", world.scenario));
    }
}
