//! Sends SIGKILL at random moments (under load, during startup and during recovery), and then checks that nothing
//! acknowledged was lost.
//!
//! `cargo test --test crash` is a short run. `NIGHTJAR_CRASH_ROUNDS=200 cargo test --release --test crash --
//! --nocapture` is a long run. `NIGHTJAR_CRASH_SEED=n` repeats a run's random choices.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod checker;

use checker::{Delivery, History, PublisherHistory, RetainedRead, SubscriberHistory, ViolationCounts};
use nightjar_test_support as support;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use support::persist::{Progress, Publisher, Subscriber};
use support::{Broker, Connect, Packet, Random, Read, ms, secs};

const ROUNDS_VARIABLE: &str = "NIGHTJAR_CRASH_ROUNDS";
const SEED_VARIABLE: &str = "NIGHTJAR_CRASH_SEED";

/// A short run ends after this time, even if rounds are left.
const SHORT_RUN_LIMIT: Duration = secs(40);

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|v| v.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// Settings for several checkpoints a second, small journal segments and a small in-flight window, so that a short run
/// exercises each of them often.
const BUSY_STORE_SETTINGS: &[&str] = &[
    "store.segment_size=1MiB",
    "store.checkpoint_size=256KiB",
    "store.checkpoint_interval=100ms",
    "session.max_inflight=20",
];

#[test]
fn nothing_acknowledged_is_lost_by_sigkill_with_a_busy_store() {
    run_kill_rounds(BUSY_STORE_SETTINGS, 1);
}

#[test]
fn nothing_acknowledged_is_lost_by_sigkill_with_the_default_store() {
    run_kill_rounds(&[], 2);
}

fn run_kill_rounds(settings: &[&str], seed_salt: u64) {
    let seed = number_from_env(SEED_VARIABLE).unwrap_or_else(crate::support::seed);
    let rounds = number_from_env(ROUNDS_VARIABLE);
    println!("seed {seed}, {} rounds, settings {settings:?}", rounds.unwrap_or(10));
    let mut random = Random(seed ^ seed_salt);
    let mut broker = Broker::with(settings);
    let load = Load::start(broker.port(), &mut random);
    let mut history = History::default();
    let (mut kills, mut startup_kills) = (0u64, 0u64);
    let start = Instant::now();
    for round in 0..rounds.unwrap_or(10) {
        if rounds.is_none() && start.elapsed() > SHORT_RUN_LIMIT {
            println!("time is up after {round} rounds");
            break;
        }
        std::thread::sleep(ms(100 + random.below(900)));
        broker.kill();
        kills += 1;
        // In half of the rounds the next starts are killed too: during the recovery or just after it.
        while random.below(2) == 0 {
            broker.launch();
            std::thread::sleep(ms(random.below(150)));
            broker.kill();
            startup_kills += 1;
        }
        broker.start_again();
        load.record_retained_reads(&broker, &mut history);
    }
    load.finish(&broker, &mut history);
    print_statistics_and_check(&history, kills, startup_kills, seed);
}

/// The publishers and subscribers of a run, each on its own thread.
struct Load {
    stop: Arc<AtomicBool>,
    publishers: Vec<JoinHandle<Publisher>>,
    subscribers: Vec<JoinHandle<Subscriber>>,
    retained_publisher_progress: Vec<(String, Arc<Progress>)>,
}

impl Load {
    fn start(port: u16, random: &mut Random) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut load =
            Self { stop, publishers: Vec::new(), subscribers: Vec::new(), retained_publisher_progress: Vec::new() };
        for mut subscriber in create_subscribers() {
            // All subscribers subscribe before the first message, so they must receive every message.
            subscriber.open(port, secs(10)).expect("first connect").disconnect();
            let (stop, mut random) = (load.stop.clone(), Random(random.next()));
            let thread = std::thread::spawn(move || {
                while !stop.load(Ordering::SeqCst) {
                    let until = Instant::now() + ms(50 + random.below(1500));
                    subscriber.run(port, &|_| Instant::now() > until || stop.load(Ordering::SeqCst));
                    let offline_ms =
                        if subscriber.name.contains("away") { random.below(2000) } else { random.below(10) };
                    std::thread::sleep(ms(offline_ms));
                }
                subscriber
            });
            load.subscribers.push(thread);
        }
        for (name, mut publisher) in create_publishers() {
            if publisher.retain {
                load.retained_publisher_progress.push((name, publisher.progress.clone()));
            }
            let (stop, mut random) = (load.stop.clone(), Random(random.next()));
            load.publishers.push(std::thread::spawn(move || {
                while !stop.load(Ordering::SeqCst) {
                    let until = Instant::now() + ms(100 + random.below(2000));
                    publisher.run(port, &|_| Instant::now() > until || stop.load(Ordering::SeqCst));
                    std::thread::sleep(ms(random.below(10)));
                }
                publisher
            }));
        }
        load
    }

    /// Reads the retained messages with a new subscriber, just after a restart.
    fn record_retained_reads(&self, broker: &Broker, history: &mut History) {
        for (name, progress) in &self.retained_publisher_progress {
            let acked_before = progress.acked.load(Ordering::SeqCst);
            let Some(mut client) = Connect::v311("retained-reader").try_open(broker.port(), secs(10)) else {
                panic!("the broker is up and does not answer");
            };
            client.subscribe(&format!("c/{name}"), 0);
            // Live messages may come first; only the copy made for the subscription has RETAIN = 1.
            let limit = if acked_before > 0 { secs(10) } else { ms(300) };
            let deadline = Instant::now() + limit;
            let value = loop {
                match client.read_packet(deadline.saturating_duration_since(Instant::now())) {
                    Read::Packet(Packet::Publish(m)) if m.retain => {
                        break Some(m.text().rsplit(':').next().unwrap().parse().unwrap_or(0));
                    }
                    Read::Packet(_) if Instant::now() < deadline => {}
                    Read::Packet(_) | Read::Timeout | Read::Closed => break None,
                }
            };
            let attempted_after = progress.attempted.load(Ordering::SeqCst);
            history.retained_reads.push(RetainedRead {
                publisher: name.clone(),
                retained_sequence: value,
                highest_acked_before: acked_before,
                highest_sent_after: attempted_after,
            });
            client.fin();
        }
    }

    /// Lets publishers finish and subscribers empty their queues. Adds the results to the history.
    fn finish(self, broker: &Broker, history: &mut History) {
        self.stop.store(true, Ordering::SeqCst);
        let publishers: Vec<Publisher> = self.publishers.into_iter().map(|t| t.join().unwrap()).collect();
        let subscribers: Vec<Subscriber> = self.subscribers.into_iter().map(|t| t.join().unwrap()).collect();
        for mut p in publishers {
            p.finish(broker.port());
            history.resumes_and_session_losses.insert(p.name().into(), (p.connects, p.session_losses));
            assert_eq!(p.refused, 0, "{} was refused", p.name());
            let stream =
                PublisherHistory { qos: p.qos(), highest_sent_sequence: p.attempted, acked_sequences: p.acked.clone() };
            history.streams.insert(p.name().into(), stream);
        }
        for (name, progress) in self.retained_publisher_progress {
            let last = progress.attempted.load(Ordering::SeqCst);
            let mut client = Connect::v5("retained-reader").open(broker);
            client.subscribe(&format!("c/{name}"), 1);
            let value = client.expect_publish().text().rsplit(':').next().unwrap().parse().ok();
            history.retained_reads.push(RetainedRead {
                publisher: name,
                retained_sequence: value,
                highest_acked_before: last,
                highest_sent_after: last,
            });
        }
        for mut s in subscribers {
            s.drain(broker.port(), secs(2));
            explain_duplicates(&s);
            if s.retained_copies > 0 {
                println!("{}: {} copies of retained messages", s.name, s.retained_copies);
            }
            history.resumes_and_session_losses.insert(s.name.clone(), (s.connects, s.session_losses));
            let deliver = |d: support::persist::Delivered| Delivery {
                publisher: d.publisher,
                sequence_number: d.seq,
                qos: d.qos,
            };
            let group = s.name.split_once('/').map(|(group, _)| group.to_owned());
            let (name, is_group) = (group.clone().unwrap_or(s.name), group.is_some());
            let reader = SubscriberHistory { qos: s.qos, is_shared_group: is_group, deliveries: Vec::new() };
            history.readers.entry(name).or_insert(reader).deliveries.extend(s.delivered.into_iter().map(deliver));
        }
    }
}

/// Explains the first duplicate at QoS 2, if there is one.
fn explain_duplicates(s: &Subscriber) {
    let mut seen = std::collections::BTreeSet::new();
    let twice = s.delivered.iter().filter(|d| d.qos == 2).find(|d| !seen.insert((&d.publisher, d.seq)));
    if let Some(d) = twice {
        s.explain(&format!("{}:{}", d.publisher, d.seq)).iter().for_each(|line| println!("  {}: {line}", s.name));
    }
}

fn create_publishers() -> Vec<(String, Publisher)> {
    let build = |name: &str, connect: Connect, qos: u8, customize: &dyn Fn(&mut Publisher)| {
        let mut p = Publisher::new(connect.persistent(), name, &format!("c/{name}"), qos);
        p.window = 10;
        p.pause = ms(15);
        customize(&mut p);
        (name.to_owned(), p)
    };
    vec![
        build("one", Connect::v311("one"), 1, &|_| {}),
        build("two", Connect::v5("two"), 2, &|_| {}),
        build("one-taken", Connect::v5("one-taken"), 1, &|p| p.takeover = true),
        build("two-taken", Connect::v311("two-taken"), 2, &|p| p.takeover = true),
        build("one-kept", Connect::v5("one-kept"), 1, &|p| p.retain = true),
        build("two-kept", Connect::v31("two-kept"), 2, &|p| p.retain = true),
    ]
}

fn create_subscribers() -> Vec<Subscriber> {
    let build = |name: &str, connect: Connect, qos: u8, customize: &dyn Fn(&mut Subscriber)| {
        let mut s = Subscriber::new(connect.persistent(), name, &["c/#"], qos);
        customize(&mut s);
        s
    };
    vec![
        build("steady-1", Connect::v311("steady-1"), 1, &|_| {}),
        build("steady-2", Connect::v5("steady-2"), 2, &|_| {}),
        build("away-1", Connect::v5("away-1"), 1, &|_| {}),
        build("away-2", Connect::v31("away-2"), 2, &|_| {}),
        build("slow-2", Connect::v5("slow-2").receive_maximum(5), 2, &|s| s.pace = ms(1)),
        build("taken-2", Connect::v311("taken-2"), 2, &|s| s.takeover = true),
        // Shared subscription groups: each message must reach at least one member.
        group_member("crew-1/steady", 1, &|_| {}),
        group_member("crew-1/away", 1, &|_| {}),
        group_member("crew-2/steady", 2, &|_| {}),
        group_member("crew-2/slow", 2, &|s| s.pace = ms(1)),
        group_member("crew-2/away", 2, &|_| {}),
    ]
}

/// Creates a group member. `name` has the form `GROUP/MEMBER`.
fn group_member(name: &str, qos: u8, customize: &dyn Fn(&mut Subscriber)) -> Subscriber {
    let group = name.split('/').next().unwrap();
    let mut member = Subscriber::new(Connect::v5(name).persistent(), name, &[&format!("$share/{group}/c/#")], qos);
    customize(&mut member);
    member
}

fn print_statistics_and_check(history: &History, kills: u64, startup_kills: u64, seed: u64) {
    let acked: usize = history.streams.values().map(|s| s.acked_sequences.len()).sum();
    let delivered: usize = history.readers.values().map(|r| r.deliveries.len()).sum();
    let connects: u64 = history.resumes_and_session_losses.values().map(|s| s.0).sum();
    let verdict = checker::count_violations(history, &mut |line| println!("  {line}"));
    println!(
        "kills {kills}, of starts {startup_kills}; acknowledged {acked}, delivered {delivered}, connects {connects}"
    );
    println!("retained reads {}; {verdict:?}", history.retained_reads.len());
    assert_eq!(verdict, ViolationCounts::default(), "seed {seed}");
    assert!(acked > 100 && delivered > 100, "too little load to say anything");
}
