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

/// More steps than any world needs to become quiet.
const MAX_STEPS: usize = 20_000;
/// The bytes per millisecond of a slow network (40 kbit/s), and the size of a large message.
const SLOW: usize = 5;
const LARGE: usize = 40_000;
/// Each rule set forwards every topic in both directions at QoS 2.
const RULES: [&[&str]; 5] = [
    &["# both 2"],
    &["a/# both 2", "b/# both 2"],
    &["# both 2", "a/# both 1"],
    &["# both 0", "a/# both 2", "b/+ both 2"],
    &["+/+ both 2", "b/# both 2"],
];

/// The length of the longest of [`RULES`].
const MAX_RULES: usize = 3;

/// A bug that can be injected, to show that the model detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// Stamps are forgotten after the window.
    StampsAge,
    /// An unstamped message that was delayed by an outage is not recognized when it returns.
    ContentAges,
    /// The first copy wins, even if a better one follows.
    FirstCopyCounts,
    /// The remote's value always replaces the local one.
    RemoteIsRight,
    /// The remote's last values are not kept, so a value that was deleted locally or has expired reappears.
    ValuesAreForgotten,
    /// An older value replaces a newer one.
    LastValueCounts,
    /// A value that the remote lacks entirely is not resent.
    MissingValuesStayAway,
    /// After a change of rules, all packet identifiers are released in advance.
    AllIdentifiersAreReleased,
    /// Packet identifiers of one session make messages of another look like duplicates.
    SessionsShareIdentifiers,
    /// The acknowledgement timeout runs while the acknowledgement is behind a large message of the remote.
    AnswersOvertake,
    /// The session of an old client ID is not ended.
    OldSessionStays,
    /// The old session is ended while it has queued messages, or before PUBCOMP.
    OldSessionEndsEarly,
    /// A message that both sessions have received arrives twice.
    BothSessionsDeliver,
    /// Old filters are unsubscribed before their replacements are in place.
    OldFiltersGoFirst,
    /// All copies that were queued under earlier rules are delivered.
    OldListsAreForgotten,
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from((self.0 >> 11) % limit as u64).expect("it is below a limit that fits")
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }
}

/// Milliseconds since the world began.
#[derive(Clone, Copy, Debug)]
struct Time(u64);

impl Time {
    /// Prints an event, if only one seed is run.
    fn tell(self, what: std::fmt::Arguments<'_>) {
        static IS_WANTED: LazyLock<bool> = LazyLock::new(|| seeds().count() == 1);
        if *IS_WANTED {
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

/// The topology of a world, and the events that occur in it besides link failures.
#[derive(Clone, Copy, Debug)]
struct Kind {
    has_circle: bool,
    /// The last broker behaves like mosquitto.
    has_mosquitto: bool,
    /// Bridges to mosquitto use MQTT 3.1.1, which has no stamps.
    is_before_5: bool,
    /// The last bridge forwards everything at QoS 0, in parallel to another bridge.
    has_worse_way: bool,
    is_slow: bool,
    changes_rules: bool,
    changes_names: bool,
    has_limits: bool,
    has_expiry: bool,
    loses_power: bool,
}

struct World {
    kind: Kind,
    brokers: Vec<Broker>,
    bridges: Vec<Bridge>,
    time: Time,
    random: Random,
    /// The published messages, indexed by their numbers.
    published: Vec<Message>,
    /// How many messages were published before mosquitto regained its subscriptions after a power cut. It may have lost
    /// those.
    lost_with_power: usize,
    is_recovering: bool,
    /// The messages that mosquitto received while a bridge had two sessions there, or both old and new subscriptions.
    may_repeat: BTreeSet<usize>,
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
        let (has_circle, has_mosquitto) = (shape >= 2, random.one_in(2));
        let kind = Kind {
            has_circle,
            has_mosquitto,
            is_before_5: has_mosquitto && random.one_in(3),
            has_worse_way: shape == 3 && !has_mosquitto && random.one_in(2),
            // Without stamps, a trip around the cycle must be shorter than the loop window.
            is_slow: !(has_circle && has_mosquitto) && random.one_in(5),
            changes_rules: random.one_in(2),
            changes_names: random.one_in(2),
            has_limits: random.one_in(3),
            has_expiry: random.one_in(3),
            loses_power: has_mosquitto && random.one_in(3),
        };
        let id = |node| if has_mosquitto && node == size - 1 { 0 } else { node as u64 + 1 };
        let mut brokers: Vec<Broker> = (0..size).map(|node| Broker::new(id(node), fault)).collect();
        let mut bridges = Vec::new();
        for (number, ends) in all.iter_mut().enumerate() {
            if id(ends[0]) == 0 || (id(ends[1]) != 0 && random.one_in(3)) {
                ends.swap(0, 1);
            }
            ends.iter().for_each(|end| brokers[*end].ways += 1);
            let mut bridge = Bridge::new(number, *ends, &brokers[ends[0]], fault);
            bridge.is_before_5 = kind.is_before_5 && id(ends[1]) == 0;
            let is_worse = kind.has_worse_way && number == size - 1;
            let rules = if is_worse { &["# both 0"] } else { RULES[random.below(RULES.len())] };
            bridge.set_rules(rules, &mut brokers, Time(0));
            bridges.push(bridge);
        }
        if kind.is_slow {
            bridges[0].rate = SLOW;
        }
        if kind.has_limits {
            brokers.iter_mut().for_each(|broker| broker.limit = 3);
        }
        let (time, published, may_repeat) = (Time(0), Vec::new(), BTreeSet::new());
        Self { kind, brokers, bridges, time, random, published, lost_with_power: 0, is_recovering: false, may_repeat }
    }

    fn step(&mut self) {
        let passed = 5 + self.random.below(40);
        self.time.0 += passed as u64;
        let last = self.brokers.len() - 1;
        let before = self.brokers[last].received.len();
        let is_switching = self.is_switching();
        self.brokers.iter_mut().for_each(|broker| broker.expire(self.time));
        for bridge in &mut self.bridges {
            bridge.step(&mut self.brokers, (self.time, passed), &mut self.random);
        }
        if is_switching {
            self.may_repeat.extend(self.brokers[last].received[before..].iter().filter_map(Message::number));
        }
        if self.is_recovering {
            (self.lost_with_power, self.is_recovering) = (self.published.len(), is_switching);
        }
    }

    /// Whether a bridge to the mosquitto changes its subscriptions there.
    fn is_switching(&self) -> bool {
        self.bridges.iter().any(|bridge| bridge.is_switching && self.brokers[bridge.ends[1]].id == 0)
    }

    /// Runs until the connected bridges have nothing left to do.
    fn settle(&mut self) -> Result<(), String> {
        for _ in 0..MAX_STEPS {
            self.step();
            if self.bridges.iter().all(Bridge::is_idle) && self.brokers.iter().all(Broker::is_idle) {
                return Ok(());
            }
        }
        Err("messages circle, or are stuck".to_owned())
    }

    /// A client publishes.
    fn publish(&mut self) {
        let (kind, number, random) = (self.kind, self.published.len(), &mut self.random);
        let (node, retain) = (random.below(self.brokers.len()), random.one_in(2));
        // mosquitto keeps the last value to arrive, so in its worlds each topic is published on only one broker.
        let topic = format!("{}/{}", ["a", "b"][random.below(2)], if kind.has_mosquitto { node } else { node % 2 });
        let spaces = if kind.is_slow && random.one_in(15) { LARGE } else { 0 };
        let payload =
            if retain && random.one_in(6) { String::new() } else { format!("{number}{}", " ".repeat(spaces)) };
        let expires =
            (kind.has_expiry && !kind.is_before_5 && random.one_in(4)).then(|| Wall(self.time.wall().0 + 2_000));
        let message = Message { topic, payload: payload.into(), qos: QoS::ExactlyOnce, retain, stamp: None, expires };
        self.published.push(message.clone());
        if self.is_switching() && self.brokers[node].id == 0 {
            self.may_repeat.insert(number);
        }
        self.brokers[node].publish(message, self.time);
        self.step();
    }

    fn lose_power(&mut self) {
        let last = self.brokers.len() - 1;
        for bridge in self.bridges.iter_mut().filter(|bridge| bridge.ends[1] == last) {
            bridge.disconnect(&mut self.brokers, self.time);
            bridge.is_switching = true;
        }
        self.time.tell(format_args!("the mosquitto loses power"));
        self.brokers[last].lose_power();
        (self.is_recovering, self.lost_with_power) = (true, self.published.len());
    }

    /// Performs one random event.
    fn happen(&mut self) -> Result<(), String> {
        let (kind, last) = (self.kind, self.brokers.len() - 1);
        let number = self.random.below(self.bridges.len());
        let bridge = &mut self.bridges[number];
        match self.random.below(20) {
            0 | 1 => {
                bridge.disconnect(&mut self.brokers, self.time);
                bridge.is_up = self.random.one_in(3);
            }
            2..=4 => bridge.is_up = true,
            5 if kind.changes_rules && !(kind.has_worse_way && number == last) => {
                bridge.set_rules(RULES[self.random.below(RULES.len())], &mut self.brokers, self.time);
            }
            6 if kind.changes_names => bridge.rename(&mut self.brokers, self.time),
            12 if kind.loses_power && self.random.one_in(3) => {
                // This simulates a broker without persistence.
                self.brokers[last].forget();
                self.lose_power();
            }
            7 if kind.loses_power => self.brokers[last].save(),
            8 if kind.loses_power => self.lose_power(),
            9 => {
                self.settle()?;
                self.time.0 += [3_000, 60_000, 600_000][self.random.below(3)];
            }
            10 | 11 => (0..self.random.below(40)).for_each(|_| self.step()),
            _ => self.publish(),
        }
        Ok(())
    }

    fn live(&mut self) -> Result<(), String> {
        self.settle()?;
        self.brokers.iter_mut().for_each(Broker::save);
        (0..120).try_for_each(|_| self.happen())?;
        self.bridges.iter_mut().for_each(|bridge| bridge.is_up = true);
        self.settle()?;
        self.check_messages()?;
        // Values that a connected remote has lost or dropped are repaired at the next connection, one hop per round.
        let Kind { has_mosquitto, has_limits, has_expiry, .. } = self.kind;
        for _ in 0..if has_mosquitto || has_limits || has_expiry { self.brokers.len() } else { 0 } {
            self.time.0 += 60_000;
            self.bridges.iter_mut().for_each(|bridge| bridge.disconnect(&mut self.brokers, self.time));
            self.settle()?;
        }
        self.check_values()?;
        self.check_sessions()
    }

    fn check_messages(&self) -> Result<(), String> {
        let kind = self.kind;
        let dropped = self.brokers.iter().flat_map(|broker| &broker.dropped);
        let dropped: BTreeSet<usize> = dropped.filter_map(|(message, _)| message.number()).collect();
        let is_exact = !kind.has_mosquitto || !(kind.has_circle || kind.loses_power);
        // Otherwise retained messages are resent, or cannot be distinguished from a replay.
        let is_calm =
            !(kind.changes_rules || kind.has_limits || kind.has_expiry || kind.has_worse_way || kind.is_before_5);
        for (node, broker) in self.brokers.iter().enumerate() {
            for message in &self.published[self.lost_with_power..] {
                let Some(number) = message.number() else { continue };
                let times = broker.received.iter().filter(|other| other.number() == Some(number)).count();
                // Of two retained copies the first one wins, at any QoS.
                let may_be_missed = dropped.contains(&number) || (message.retain && kind.has_worse_way);
                // If a cut has left the old session with the identifier of a replay, its copy is not recognized.
                let is_unrecognized = kind.changes_names && dropped.contains(&number);
                let may_repeat =
                    !is_exact || self.may_repeat.contains(&number) || (message.retain && (!is_calm || is_unrecognized));
                if (times == 0 && !may_be_missed) || (times > 1 && !may_repeat) {
                    let Message { topic, retain, .. } = message;
                    return Err(format!("{number} on {topic}, retained: {retain}, came {times} times to {node}"));
                }
            }
        }
        Ok(())
    }

    fn check_values(&self) -> Result<(), String> {
        let (kind, retained) = (self.kind, self.published.iter().filter(|message| message.retain));
        let mut newest: BTreeMap<&str, Option<usize>> =
            retained.map(|message| (&*message.topic, message.number().filter(|_| message.expires.is_none()))).collect();
        // A replay does not show deletions, so the bridge cannot notice one that the remote has dropped.
        let dropped = self.brokers.iter().flat_map(|broker| &broker.dropped);
        for (message, _) in dropped.filter(|(message, is_ours)| message.retain && !is_ours) {
            newest.retain(|topic, value| *topic != message.topic || value.is_some());
            // Before MQTT 5, a change of rules may restore an older value if the newest one overflowed the remote's
            // queue.
            let may_go_back = kind.is_before_5 && kind.changes_rules;
            newest.retain(|_, value| !may_go_back || value.is_none() || *value != message.number());
        }
        // The bridge also cannot notice a deletion that the remote has lost in a power cut.
        let since = &self.published[self.lost_with_power..];
        let has_changed = |topic: &str| since.iter().any(|message| message.retain && message.topic == topic);
        newest.retain(|topic, value| value.is_some() || !kind.loses_power || has_changed(topic));
        // Values without a timestamp cannot be ordered if they arrive over two paths, or from restored data.
        if kind.has_mosquitto && (kind.has_circle || kind.loses_power) {
            let of_mosquitto = (self.brokers.len() - 1).to_string();
            newest.retain(|topic, _| !kind.is_before_5 && !topic.ends_with(&of_mosquitto));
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
    fn check_sessions(&self) -> Result<(), String> {
        let names = self.brokers.iter().flat_map(|broker| broker.sessions.keys()).filter(|name| !name.starts_with('$'));
        let mut old = names.filter(|name| !self.bridges.iter().any(|bridge| bridge.name() == *name));
        old.find(|_| !self.kind.loses_power).map_or(Ok(()), |name| Err(format!("the session {name} is left")))
    }
}

fn seeds() -> std::ops::Range<u64> {
    let given = std::env::var("NIGHTJAR_MODEL_SEEDS").ok();
    let range = |text: String| text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    given.and_then(range).unwrap_or(0..200)
}

#[test]
fn every_message_comes_to_every_broker_and_the_newest_values_stay() {
    let failure = |seed| {
        let mut world = World::new(seed, Fault::None);
        world.live().err().map(|what| format!("seed {seed}: {what}; {:?}", world.kind))
    };
    let failures: Vec<String> = seeds().filter_map(failure).take(30).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn each_fault_that_is_switched_on_is_found() {
    /// Whether a world is worth trying.
    type Worth = fn(Kind) -> bool;
    let faults: [(Fault, Worth); 15] = [
        (Fault::StampsAge, |kind| kind.has_circle),
        (Fault::ContentAges, |kind| kind.has_circle && kind.is_before_5),
        (Fault::FirstCopyCounts, |kind| kind.has_worse_way),
        (Fault::RemoteIsRight, |kind| kind.loses_power),
        (Fault::ValuesAreForgotten, |kind| kind.has_expiry || kind.has_limits),
        (Fault::LastValueCounts, |kind| kind.has_circle),
        (Fault::MissingValuesStayAway, |kind| kind.has_limits || kind.loses_power),
        (Fault::AllIdentifiersAreReleased, |kind| kind.is_slow && kind.changes_rules),
        (Fault::SessionsShareIdentifiers, |kind| kind.loses_power),
        (Fault::AnswersOvertake, |kind| kind.is_slow),
        (Fault::OldSessionStays, |kind| kind.changes_names),
        (Fault::OldSessionEndsEarly, |kind| kind.changes_names),
        (Fault::BothSessionsDeliver, |kind| kind.changes_names && !kind.has_mosquitto),
        (Fault::OldFiltersGoFirst, |kind| kind.changes_rules && !kind.has_circle),
        (Fault::OldListsAreForgotten, |kind| {
            kind.changes_rules && kind.has_mosquitto && !kind.has_circle && !kind.loses_power
        }),
    ];
    let is_found = |fault, is_worth: Worth| {
        let failure = |seed| {
            let what = Some(World::new(seed, fault)).filter(|world| is_worth(world.kind))?.live().err()?;
            World::new(seed, Fault::None).live().is_ok().then(|| println!("{fault:?}, seed {seed}: {what}"))
        };
        (0..5_000).find_map(failure).is_some()
    };
    let missed: Vec<Fault> =
        faults.into_iter().filter(|(fault, is_worth)| !is_found(*fault, *is_worth)).map(|of| of.0).collect();
    assert_eq!(missed, []);
}

#[test]
fn a_change_of_the_client_id_repeats_nothing_and_keeps_the_newest_value() {
    for seed in [3_031, 3_881, 5_952] {
        assert_eq!(World::new(seed, Fault::None).live(), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_topology_without_a_cycle_forwards_every_repeated_reading() {
    const READINGS: usize = 120;
    let is_suitable = |kind: Kind| kind.has_mosquitto && !(kind.has_circle || kind.has_limits || kind.is_slow);
    let worlds = (0..).map(|seed| World::new(seed, Fault::None)).filter(|world| is_suitable(world.kind));
    for mut world in worlds.take(8) {
        assert_eq!(world.settle(), Ok(()));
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
        for _ in 0..READINGS {
            world.brokers[mosquitto].publish(reading.clone(), world.time);
            (0..4).for_each(|_| world.step());
        }
        assert_eq!(world.settle(), Ok(()));
        world.brokers.iter().for_each(|broker| assert_eq!(broker.received.len(), READINGS, "{:?}", world.kind));
    }
}
