//! Publishers and subscribers that keep running through broker failures, and the check of their history.
//!
//! Some subscribers stay offline for long, so that the store holds a backlog. Some messages are padded to produce large
//! rows, and those of one publisher span several rows.

use crate::checker::{
    Delivery, History, PublisherHistory, RetainedRead, SubscriberHistory, ViolationCounts, count_violations,
};
use crate::support::persist::{Progress, Publisher, Subscriber};
use crate::support::{Connect, Packet, Random, Read, ms, secs};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

/// The publishers and subscribers of a run, each on its own thread.
pub(crate) struct Load {
    port: u16,
    stop: Arc<AtomicBool>,
    publishers: Vec<JoinHandle<Publisher>>,
    subscriber_threads: Vec<JoinHandle<RecordingSubscriber>>,
    publisher_progress: Vec<Arc<Progress>>,
    retained_publisher_progress: Vec<(String, Arc<Progress>)>,
    history: History,
}

/// A subscriber and the messages that it has received.
struct RecordingSubscriber {
    subscriber: Subscriber,
    deliveries: Vec<Delivery>,
    /// For each connection, the number of messages delivered before it. Used to explain duplicates.
    deliveries_before_connection: Vec<usize>,
}

impl RecordingSubscriber {
    /// Stores the delivered messages with short names, to save memory.
    fn collect_deliveries(&mut self) {
        let shorten = |d: crate::support::persist::Delivered| {
            let publisher = unpadded_publisher_name(&d.publisher).to_owned();
            Delivery { publisher, sequence_number: d.seq, qos: d.qos }
        };
        self.deliveries_before_connection.push(self.deliveries.len());
        self.deliveries.extend(std::mem::take(&mut self.subscriber.delivered).into_iter().map(shorten));
    }

    /// Prints the connections and positions at which a QoS 2 message arrived twice.
    fn explain_duplicates(&self, test: &str) {
        let mut seen = BTreeMap::new();
        let name = &self.subscriber.name;
        let place = |at: usize| {
            let connection = self.deliveries_before_connection.partition_point(|&start| start <= at);
            format!("{} on connection {connection}", at - self.deliveries_before_connection[connection - 1])
        };
        for (at, d) in self.deliveries.iter().enumerate().filter(|(_, d)| d.qos == 2) {
            if let Some(before) = seen.insert((&d.publisher, d.sequence_number), at) {
                println!(
                    "  {test}: {name}: {}:{} is message {}, and {}",
                    d.publisher,
                    d.sequence_number,
                    place(before),
                    place(at)
                );
            }
        }
    }
}

/// A publisher's name without the padding that makes its payload larger.
fn unpadded_publisher_name(name: &str) -> &str {
    name.split('.').next().unwrap_or(name)
}

impl Load {
    /// Connects all subscribers, then starts the publishers.
    pub(crate) fn start(port: u16, random: &mut Random) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut load = Self {
            port,
            stop,
            publishers: Vec::new(),
            subscriber_threads: Vec::new(),
            publisher_progress: Vec::new(),
            retained_publisher_progress: Vec::new(),
            history: History::default(),
        };
        for (max_offline_ms, mut subscriber) in create_subscribers() {
            let client = subscriber.open(port, secs(10)).expect("first connect");
            // Give the broker time to finish the (empty) retained replay.
            std::thread::sleep(ms(100));
            client.disconnect();
            load.spawn_subscriber(max_offline_ms, subscriber, Random(random.next()));
        }
        for publisher in create_publishers() {
            load.spawn_publisher(publisher, Random(random.next()));
        }
        load
    }

    fn spawn_subscriber(&mut self, max_offline_ms: u64, subscriber: Subscriber, mut random: Random) {
        let (stop, port) = (self.stop.clone(), self.port);
        let mut reader =
            RecordingSubscriber { subscriber, deliveries: Vec::new(), deliveries_before_connection: Vec::new() };
        self.subscriber_threads.push(std::thread::spawn(move || {
            while !stop.load(Ordering::SeqCst) {
                sleep_unless_stopped(&stop, random.below(max_offline_ms));
                let until = Instant::now() + ms(50 + random.below(1500));
                reader.subscriber.run(port, &|_| Instant::now() > until || stop.load(Ordering::SeqCst));
                reader.collect_deliveries();
            }
            reader
        }));
    }

    fn spawn_publisher(&mut self, mut publisher: Publisher, mut random: Random) {
        self.publisher_progress.push(publisher.progress.clone());
        if publisher.retain {
            self.retained_publisher_progress.push((publisher.name().to_owned(), publisher.progress.clone()));
        }
        let (stop, port) = (self.stop.clone(), self.port);
        self.publishers.push(std::thread::spawn(move || {
            while !stop.load(Ordering::SeqCst) {
                let until = Instant::now() + ms(100 + random.below(3000));
                publisher.run(port, &|_| Instant::now() > until || stop.load(Ordering::SeqCst));
                sleep_unless_stopped(&stop, random.below(10));
            }
            publisher
        }));
    }

    /// Returns the total number of acknowledged messages.
    pub(crate) fn acknowledged_count(&self) -> u64 {
        self.publisher_progress.iter().map(|m| m.acked.load(Ordering::SeqCst)).sum()
    }

    /// Reads the retained messages with a new subscriber, just after a restart.
    pub(crate) fn record_retained_reads(&mut self) {
        for (name, progress) in &self.retained_publisher_progress {
            let acked_before = progress.acked.load(Ordering::SeqCst);
            let mut client = Connect::v311("retained-reader").try_open(self.port, secs(10)).expect("the broker is up");
            client.subscribe(&publisher_topic(name), 0);
            // Live messages may come first; only the copy made for the subscription has RETAIN = 1.
            let limit = if acked_before > 0 { secs(10) } else { ms(300) };
            let value = loop {
                match client.read_packet(limit) {
                    Read::Packet(Packet::Publish(m)) if m.retain => break Some(sequence_number(&m.text())),
                    Read::Packet(_) => {}
                    Read::Timeout | Read::Closed => break None,
                }
            };
            let attempted_after = progress.attempted.load(Ordering::SeqCst);
            let publisher = unpadded_publisher_name(name).to_owned();
            self.history.retained_reads.push(RetainedRead {
                publisher,
                retained_sequence: value,
                highest_acked_before: acked_before,
                highest_sent_after: attempted_after,
            });
            client.fin();
        }
    }

    /// Lets publishers finish and subscribers empty their queues, then checks the history.
    pub(crate) fn finish(mut self, test: &str) -> History {
        self.stop.store(true, Ordering::SeqCst);
        let port = self.port;
        for thread in std::mem::take(&mut self.publishers) {
            let mut p = thread.join().unwrap();
            p.finish(port);
            let name = unpadded_publisher_name(p.name()).to_owned();
            assert_eq!(p.refused, 0, "{name} was refused");
            self.history.resumes_and_session_losses.insert(name.clone(), (p.connects, p.session_losses));
            let stream =
                PublisherHistory { qos: p.qos(), highest_sent_sequence: p.attempted, acked_sequences: p.acked.clone() };
            self.history.streams.insert(name, stream);
        }
        self.record_retained_reads();
        let drain = |thread: JoinHandle<RecordingSubscriber>| {
            std::thread::spawn(move || {
                let mut reader = thread.join().unwrap();
                reader.subscriber.drain(port, secs(3));
                reader.collect_deliveries();
                reader
            })
        };
        let draining: Vec<_> = std::mem::take(&mut self.subscriber_threads).into_iter().map(drain).collect();
        for thread in draining {
            let reader = thread.join().unwrap();
            reader.explain_duplicates(test);
            let RecordingSubscriber { subscriber: s, deliveries: delivered, .. } = reader;
            self.history.resumes_and_session_losses.insert(s.name.clone(), (s.connects, s.session_losses));
            self.history
                .readers
                .insert(s.name, SubscriberHistory { qos: s.qos, is_shared_group: false, deliveries: delivered });
        }
        let history = std::mem::take(&mut self.history);
        check_history(test, &history);
        history
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

/// Prints the statistics of a run. Panics if there is a violation.
pub(crate) fn check_history(test: &str, history: &History) {
    let acked: usize = history.streams.values().map(|s| s.acked_sequences.len()).sum();
    let delivered: usize = history.readers.values().map(|r| r.deliveries.len()).sum();
    let connects: u64 = history.resumes_and_session_losses.values().map(|s| s.0).sum();
    let verdict = count_violations(history, &mut |line| println!("  {test}: {line}"));
    println!("{test}: acknowledged {acked}, delivered {delivered}, connects {connects}; {verdict:?}");
    assert_eq!(verdict, ViolationCounts::default(), "{test}");
    assert!(acked > 100 && delivered > 100, "{test}: too little load to say anything");
}

fn sleep_unless_stopped(stop: &AtomicBool, millis: u64) {
    let until = Instant::now() + ms(millis);
    while Instant::now() < until && !stop.load(Ordering::SeqCst) {
        std::thread::sleep(ms(10).min(until.saturating_duration_since(Instant::now())));
    }
}

fn publisher_topic(name: &str) -> String {
    format!("p/{}", unpadded_publisher_name(name))
}

fn sequence_number(text: &str) -> u64 {
    text.rsplit(':').next().unwrap().parse().unwrap_or(0)
}

fn create_publishers() -> Vec<Publisher> {
    let build = |name: &str, width: usize, connect: fn(&str) -> Connect, qos: u8| {
        let wide = if width == 0 { name.to_owned() } else { format!("{name}.{}", "w".repeat(width)) };
        let mut p = Publisher::new(connect(name).persistent(), &wide, &publisher_topic(name), qos);
        p.window = 10;
        p.pause = ms(40);
        p
    };
    let mut all = vec![
        build("one", 0, Connect::v311, 1),
        build("two", 0, Connect::v5, 2),
        build("one-wide", 700, Connect::v5, 1),
        build("two-wide", 700, Connect::v311, 2),
        build("one-kept", 100, Connect::v5, 1),
        build("two-kept", 0, Connect::v31, 2),
        build("two-large", 40_000, Connect::v5, 2),
    ];
    for p in &mut all {
        p.retain = p.name().contains("-kept");
        if p.name().starts_with("two-large") {
            (p.window, p.pause) = (2, ms(200));
        }
    }
    all
}

/// Returns subscribers to all topics, each with its maximum offline time in milliseconds.
fn create_subscribers() -> Vec<(u64, Subscriber)> {
    let build = |name: &str, connect: Connect, qos: u8| Subscriber::new(connect.persistent(), name, &["p/#"], qos);
    // In a long run, this client may miss the broker for minutes, and its session must not expire.
    let absent = Connect::v5("absent-2").persistent().expiry(86_400);
    let mut slow = build("slow-2", Connect::v5("slow-2").receive_maximum(5), 2);
    slow.pace = ms(1);
    vec![
        (5, build("steady-1", Connect::v311("steady-1"), 1)),
        (5, build("steady-2", Connect::v5("steady-2"), 2)),
        (2000, build("away-1", Connect::v5("away-1"), 1)),
        (2000, build("away-2", Connect::v31("away-2"), 2)),
        (30_000, build("absent-1", Connect::v311("absent-1"), 1)),
        (30_000, Subscriber::new(absent, "absent-2", &["p/#"], 2)),
        (200, slow),
    ]
}
