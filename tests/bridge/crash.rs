//! Kills on every side of a bridge, and of the link, and new rules and names, at random under load: nothing that either side
//! acknowledged is lost, nothing of QoS 2 comes twice, the order of each topic is kept, and the last values are retained on both sides.
//!
//! `NIGHTJAR_BRIDGE_ROUNDS` (10) rounds; `NIGHTJAR_BRIDGE_SEED` repeats a run.

use super::streams::{Guarantee, Streams, check, check_passed, number};
use super::support::{Broker, Mosquitto, Proxy, Random, V5, V311, ms, wait_until};
use super::{WAIT_TIMEOUT, config, queued};
use std::collections::HashSet;
use std::time::Duration;

/// The rules of the bridge, in turn. Each carries all that is published.
const RULES: [&str; 3] =
    [r##"["out/# out 2", "in/# in 2"]"##, r##"["# both 2"]"##, r##"["+/+ both 2", "in/# in 1", "out/# out 1"]"##];

/// What happens in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Kill,
    Cut,
    Down,
    Stall,
    Delay,
    RemoteCrash,
    NewRules,
    NewName,
    /// The link of a third broker goes, or comes back. That has bridges to both, so that they make a ring.
    ThirdLink,
}

const OF_THE_SITE: [Event; 5] = [Event::Kill, Event::Cut, Event::Down, Event::Stall, Event::Delay];
const CHANGES: [Event; 2] = [Event::NewRules, Event::NewName];

/// The remote broker that fails in a round.
trait Remote {
    fn port(&self) -> u16;
    /// What the remote guarantees for messages that it sends to us.
    fn guarantee(&self) -> Guarantee;
    fn crash(&mut self);
}

impl Remote for Broker {
    fn port(&self) -> u16 {
        Broker::port(self)
    }

    fn guarantee(&self) -> Guarantee {
        Guarantee::Order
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

    /// After a disconnect mosquitto repeats messages in another order (observed within one connection). After a restart
    /// it repeats QoS 2 messages in flight. It also repeats a released QoS 2 message if two connections in a row end
    /// before it has repeated its PUBREL; the proxy detects that.
    fn guarantee(&self) -> Guarantee {
        if self.restarts() == 0 { Guarantee::Once } else { Guarantee::All }
    }

    /// A clean stop, which saves the database. What mosquitto loses when it is killed is not lost by the bridge.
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

    fn guarantee(&self) -> Guarantee {
        Guarantee::Nothing
    }

    fn crash(&mut self) {
        self.0.kill();
        self.0.launch();
    }
}

fn table(name: &str, port: u16, rules: &str, lines: &str) -> String {
    format!(
        "[bridges.{name}]\naddress = \"mqtt://127.0.0.1:{port}\"\ntopics = {rules}\nkeep_alive = \"1s\"\n\
         retry_base = \"100ms\"\nretry_cap = \"300ms\"\n{lines}\n"
    )
}

/// Whether the bridge is connected under this name: then it has left the session of the one before.
fn is_connected_as(broker: &Broker, name: u64) -> bool {
    let mut client = super::subscriber(broker.port(), "looks", &["$SYS/broker/connection/hub/session"]);
    client.expect_publish().text().contains(&format!("\"crash{name}\""))
}

fn run_rounds(mut remote: impl Remote, version: &str, events: &[Event]) {
    let seed = number("NIGHTJAR_BRIDGE_SEED", crate::support::seed());
    println!("seed {seed}");
    let mut random = Random(seed);
    let proxy = Proxy::recording(remote.port(), if version == "5" { V5 } else { V311 });
    let settings = |rules: usize, name: u64| {
        let lines = format!("version = \"{version}\"\nclient_id = \"crash{name}\"");
        config(&table("hub", proxy.port(), RULES[rules % RULES.len()], &lines))
    };
    let (mut rules, mut name, mut is_third_away) = (0, 0, false);
    let mut broker = Broker::configured(&settings(rules, name), &[]);
    super::wait_state(&broker, "1");
    let (here, there) = (broker.port(), remote.port());
    let third_link = Proxy::to(there);
    let third = events.contains(&Event::ThirdLink).then(|| {
        let third =
            super::bridged(&(table("hub", third_link.port(), RULES[1], "") + &table("site", here, RULES[1], "")));
        super::wait_state(&third, "1");
        third
    });
    let streams = Streams::run(&[here], &[there], || {
        for round in 0..number("NIGHTJAR_BRIDGE_ROUNDS", 10) {
            std::thread::sleep(ms(random.below(400)));
            let event = events[random.below(events.len() as u64) as usize];
            println!("round {round}: {event:?}");
            match event {
                Event::Kill => {
                    broker.kill();
                    std::thread::sleep(ms(random.below(100)));
                    broker.start_again();
                }
                Event::Cut => proxy.cut(),
                Event::Down => {
                    proxy.down();
                    std::thread::sleep(ms(random.below(600)));
                    proxy.up();
                }
                Event::Stall => {
                    // A half-open connection, which the bridge has to detect by itself.
                    proxy.stall();
                    std::thread::sleep(ms(random.below(2_500)));
                    proxy.cut();
                    proxy.up();
                }
                Event::Delay => {
                    proxy.delay(ms(random.below(30)));
                    std::thread::sleep(ms(300));
                    proxy.delay(Duration::ZERO);
                }
                Event::RemoteCrash => remote.crash(),
                Event::NewRules | Event::NewName => {
                    (rules, name) = if event == Event::NewRules { (rules + 1, name) } else { (rules, name + 1) };
                    broker.configure(&settings(rules, name));
                    broker.reload();
                    wait_until("it has its name", 8 * WAIT_TIMEOUT, || is_connected_as(&broker, name));
                }
                Event::ThirdLink => {
                    is_third_away = !is_third_away;
                    if is_third_away { third_link.down() } else { third_link.up() }
                }
            }
            // The queue is visible all the time.
            queued(&broker);
        }
        third_link.up();
        // Gives the last messages time to arrive.
        std::thread::sleep(ms(1_000));
    });
    let Streams { out, inwards, .. } = &streams;
    if remote.guarantee() == Guarantee::Nothing {
        let [there, here] = proxy.acknowledged();
        out.iter().for_each(|stream| check_passed(stream, |message| !there.contains(message)));
        inwards.iter().for_each(|stream| check_passed(stream, |message| here.contains(message)));
        return wait_until("the queue is empty", WAIT_TIMEOUT, || queued(&broker) == 0);
    }
    let [ours, theirs] = proxy.republished();
    assert!(ours.is_empty(), "the bridge published these twice: {ours:?}");
    // Stamps do not outlive a kill, and a mosquitto gives none, which tell what two sessions or filters have both got.
    let has_changed = events.contains(&Event::NewName) && remote.guarantee() != Guarantee::Order;
    let guarantee = if third.is_some() || has_changed { Guarantee::All } else { remote.guarantee() };
    let again = if guarantee == Guarantee::Once { theirs } else { HashSet::new() };
    // A mosquitto that was restarted also repeats messages to the clients that receive them there.
    let repeats_out = third.is_some() || remote.guarantee() == Guarantee::All;
    let out_guarantee = if repeats_out { Guarantee::All } else { Guarantee::Order };
    out.iter().for_each(|stream| check(stream, out_guarantee, &HashSet::new()));
    inwards.iter().for_each(|stream| check(stream, guarantee, &again));
    wait_until("the queue is empty", WAIT_TIMEOUT, || queued(&broker) == 0);
    let Some(third) = third else { return streams.check_values(&[here, there]) };
    // The mosquitto keeps the copy that comes last, until a bridge connects. Its own values tell no time.
    proxy.cut();
    streams.check_our_values(&[here, there, third.port()]);
}

#[test]
fn two_nightjars_with_kills_and_disconnects() {
    run_rounds(Broker::start(), "5", &[&OF_THE_SITE[..], &[Event::RemoteCrash], &CHANGES].concat());
}

fn mosquitto() -> Mosquitto {
    Mosquitto::with(
        "persistence true\npersistence_location {folder}/\nautosave_interval 1\nmax_queued_messages 0\n\
         max_inflight_messages 1000\n",
    )
}

#[test]
fn a_mosquitto_with_kills_and_disconnects_of_nightjar() {
    run_rounds(mosquitto(), "5", &OF_THE_SITE);
}

#[test]
fn a_mosquitto_with_new_rules_and_names() {
    run_rounds(mosquitto(), "5", &[&OF_THE_SITE[..], &CHANGES].concat());
}

#[test]
fn a_ring_with_a_mosquitto() {
    run_rounds(mosquitto(), "5", &[&OF_THE_SITE[..], &[Event::ThirdLink], &CHANGES].concat());
}

#[test]
fn a_mosquitto_with_restarts_of_both() {
    run_rounds(mosquitto(), "3.1.1", &[&OF_THE_SITE[..], &[Event::RemoteCrash]].concat());
}

/// Messages that mosquitto acknowledged but did not save are its own loss. The bridge must not lose any that one side
/// has not acknowledged.
#[test]
fn a_mosquitto_that_is_killed() {
    run_rounds(
        MosquittoWithoutPersistence(mosquitto()),
        "3.1.1",
        &[&OF_THE_SITE[..], &[Event::RemoteCrash; 3]].concat(),
    );
}
