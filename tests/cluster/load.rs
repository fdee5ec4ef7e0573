//! Publishers and subscribers that move between nodes during faults. At the end, all deliveries are checked.

use crate::checker::{self, Delivery, History, PublisherHistory, SubscriberHistory, ViolationCounts};
use crate::support::persist::{Delivered, Progress, Publisher, Subscriber};
use crate::support::{Connect, Random, V5, V31, V311, ms, secs, wait_until};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long the publishers may get no acknowledgement.
const STALL_TIMEOUT: Duration = secs(60);

/// The clients of the load, each running in its own thread.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    publishers: Vec<JoinHandle<Publisher>>,
    subscribers: Vec<JoinHandle<Subscriber>>,
    publisher_progress: Vec<Arc<Progress>>,
}

fn create_publishers() -> Vec<Publisher> {
    let new_publisher = |name: &str, version: u8, qos: u8, takeover: bool| {
        let mut publisher = Publisher::new(Connect::of(version, name).persistent(), name, &format!("c/{name}"), qos);
        (publisher.window, publisher.pause, publisher.takeover) = (10, ms(30), takeover);
        publisher
    };
    vec![
        new_publisher("one", V311, 1, false),
        new_publisher("two", V5, 2, false),
        new_publisher("one-taken", V5, 1, true),
        new_publisher("two-taken", V311, 2, true),
    ]
}

fn create_subscribers() -> Vec<Subscriber> {
    let new_subscriber = |name: &str, version: u8, qos: u8| {
        Subscriber::new(Connect::of(version, name).persistent(), name, &["c/#"], qos)
    };
    let mut taken = new_subscriber("taken-2", V311, 2);
    taken.takeover = true;
    vec![
        new_subscriber("steady-1", V311, 1),
        new_subscriber("steady-2", V5, 2),
        taken,
        new_subscriber("away-1", V5, 1),
        new_subscriber("away-2", V31, 2),
        new_subscriber("away-3", V5, 2),
    ]
}

impl Load {
    /// Starts the load. All subscribers subscribe before the first message, so they must receive everything.
    #[track_caller]
    pub(crate) fn start(ports: &[u16], seed: u64) -> Self {
        let (mut random, stop) = (Random(seed), Arc::new(AtomicBool::new(false)));
        let mut load = Self { stop, publishers: Vec::new(), subscribers: Vec::new(), publisher_progress: Vec::new() };
        for mut subscriber in create_subscribers() {
            subscriber.open(ports[0], secs(10)).expect("first connect").disconnect();
            let (stop, mut random, ports) = (Arc::clone(&load.stop), Random(random.next()), ports.to_vec());
            load.subscribers.push(std::thread::spawn(move || {
                while !stop.load(Ordering::SeqCst) {
                    let (port, until) =
                        (random_port(&ports, &mut random), Instant::now() + ms(50 + random.below(1_500)));
                    let is_often_offline = subscriber.name.starts_with("away");
                    subscriber.run(port, &|_| Instant::now() > until || stop.load(Ordering::SeqCst));
                    std::thread::sleep(ms(if is_often_offline { random.below(3_000) } else { 5 + random.below(10) }));
                }
                subscriber
            }));
        }
        for mut publisher in create_publishers() {
            load.publisher_progress.push(Arc::clone(&publisher.progress));
            let (stop, mut random, ports) = (Arc::clone(&load.stop), Random(random.next()), ports.to_vec());
            load.publishers.push(std::thread::spawn(move || {
                while !stop.load(Ordering::SeqCst) {
                    let (port, until) =
                        (random_port(&ports, &mut random), Instant::now() + ms(100 + random.below(2_000)));
                    publisher.run(port, &|_| Instant::now() > until || stop.load(Ordering::SeqCst));
                    std::thread::sleep(ms(5 + random.below(10)));
                }
                publisher
            }));
        }
        load
    }

    /// Waits until every publisher has received another acknowledgement.
    #[track_caller]
    pub(crate) fn wait_for_progress(&self) {
        let acked = |progress: &Arc<Progress>| progress.acked.load(Ordering::SeqCst);
        let before: Vec<u64> = self.publisher_progress.iter().map(acked).collect();
        wait_until("everybody publishes", STALL_TIMEOUT, || {
            self.publisher_progress.iter().zip(&before).all(|(progress, before)| acked(progress) > *before)
        });
    }

    /// Lets publishers finish and subscribers empty their queues. Returns the history.
    fn stop_and_collect_history(self, ports: &[u16]) -> History {
        let mut history = History::default();
        self.stop.store(true, Ordering::SeqCst);
        let publishers: Vec<Publisher> = self.publishers.into_iter().map(|t| t.join().unwrap()).collect();
        let mut subscribers: Vec<Subscriber> = self.subscribers.into_iter().map(|t| t.join().unwrap()).collect();
        for (mut publisher, port) in publishers.into_iter().zip(ports.iter().cycle()) {
            publisher.finish(*port);
            let name = publisher.name().to_owned();
            println!("{name}: {} acknowledged, {} refused", publisher.acked.len(), publisher.refused);
            history.resumes_and_session_losses.insert(name.clone(), (publisher.connects, publisher.session_losses));
            let (qos, attempted) = (publisher.qos(), publisher.attempted);
            history.streams.insert(
                name,
                PublisherHistory { qos, highest_sent_sequence: attempted, acked_sequences: publisher.acked },
            );
        }
        std::thread::scope(|scope| {
            for (subscriber, port) in subscribers.iter_mut().zip(ports.iter().cycle()) {
                scope.spawn(|| subscriber.drain(*port, secs(1)));
            }
        });
        for subscriber in subscribers {
            explain_duplicates(&subscriber);
            history
                .resumes_and_session_losses
                .insert(subscriber.name.clone(), (subscriber.connects, subscriber.session_losses));
            let deliver = |delivered: Delivered| Delivery {
                publisher: delivered.publisher,
                sequence_number: delivered.seq,
                qos: delivered.qos,
            };
            let delivered = subscriber.delivered.into_iter().map(deliver).collect();
            history.readers.insert(
                subscriber.name,
                SubscriberHistory { qos: subscriber.qos, is_shared_group: false, deliveries: delivered },
            );
        }
        history
    }
}

fn random_port(ports: &[u16], random: &mut Random) -> u16 {
    ports[random.below(ports.len() as u64) as usize]
}

/// Ends the load. Nothing may be lost, duplicated or out of order, and no session may be lost.
#[track_caller]
pub(crate) fn finish_and_check(load: Load, ports: &[u16]) {
    let history = load.stop_and_collect_history(ports);
    let acked: usize = history.streams.values().map(|stream| stream.acked_sequences.len()).sum();
    let delivered: usize = history.readers.values().map(|reader| reader.deliveries.len()).sum();
    let connects: u64 = history.resumes_and_session_losses.values().map(|counts| counts.0).sum();
    let verdict = checker::count_violations(&history, &mut |line| println!("  {line}"));
    println!("acknowledged {acked}, delivered {delivered}, connects {connects}; {verdict:?}");
    assert_eq!(verdict, ViolationCounts::default());
    assert!(acked > 100 && delivered > 100, "too little load to say anything");
}

/// Explains the first duplicate at QoS 2, if there is one.
fn explain_duplicates(subscriber: &Subscriber) {
    let mut seen = BTreeSet::new();
    let twice = subscriber.delivered.iter().filter(|d| d.qos == 2).find(|d| !seen.insert((&d.publisher, d.seq)));
    if let Some(d) = twice {
        subscriber
            .explain(&format!("{}:{}", d.publisher, d.seq))
            .iter()
            .for_each(|line| println!("  {}: {line}", subscriber.name));
    }
}
