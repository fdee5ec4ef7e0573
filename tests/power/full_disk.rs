//! On a full disk, durable acknowledgements stop, QoS 0 keeps flowing, and the process stays alive. The broker resumes
//! automatically when space is freed. Acknowledged messages survive a SIGKILL, even while the disk is full.

use crate::checker::{Delivery, History, PublisherHistory, SubscriberHistory};
use crate::load::check_history;
use crate::support::persist::{Progress, Publisher, Subscriber};
use crate::support::{Broker, Client, Connect, Disk, Packet, Publish, Read, missing, ms, secs, wait_until};
use crate::{number_from_env, seeded_random};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const BROKER_SETTINGS: &[&str] =
    &["store.segment_size=1MiB", "store.checkpoint_interval=50ms", "store.free_space_floor=8MiB", "store.reserve=1MiB"];

/// How long the test checks that nothing durable is acknowledged while the disk is full.
const FULL_DISK_OBSERVATION_TIME: Duration = ms(1500);
/// The maximum time for acknowledgements to resume after space is freed.
const RECOVERY_TIMEOUT: Duration = secs(15);

#[test]
fn full_disk_pauses_acknowledgements_and_loses_nothing_on_tmpfs() {
    run_full_disk_rounds("full disk, tmpfs", |broker, size| Disk::tmpfs(&broker.data(), size));
}

#[test]
fn full_disk_pauses_acknowledgements_and_loses_nothing_on_ext4() {
    run_full_disk_rounds("full disk, ext4", |broker, size| {
        Disk::ext4(&broker.data(), broker.scratch().join("image"), size, "data=ordered")
    });
}

fn run_full_disk_rounds(test: &str, disk: impl Fn(&Broker, u64) -> Result<Disk, String>) {
    let mut random = seeded_random(test);
    let mut broker = Broker::prepare(BROKER_SETTINGS);
    let rounds = number_from_env("NIGHTJAR_CRASH_FULL_ROUNDS").unwrap_or(2);
    // The sessions keep the messages of each round, so every round needs more free space.
    let disk = match disk(&broker, 64 + 32 * rounds) {
        Ok(disk) => disk,
        Err(reason) => missing(&reason),
    };
    broker.start_again();
    let mut absent = Vec::new();
    for qos in [1, 2] {
        let name = format!("absent-{qos}");
        let mut s = Subscriber::new(Connect::v311(&name).persistent(), &name, &["full/#"], qos);
        s.open(broker.port(), secs(10)).expect("first connect").disconnect();
        absent.push(s);
    }
    let durable = DurablePublishers::start(broker.port());
    let live = Qos0Traffic::start(&broker);
    let (mut worst_gap, mut slowest) = (ms(0), ms(0));
    for round in 0..rounds {
        durable.wait_for_more(200, "before the disk is full");
        fill_until_acks_stop(&disk, &durable);
        let (before, flowed) = (durable.acknowledged_count(), live.delivered_count());
        live.reset_longest_gap();
        std::thread::sleep(FULL_DISK_OBSERVATION_TIME);
        assert_eq!(durable.acknowledged_count(), before, "{test}: acknowledged on a full disk");
        assert!(broker.is_running(), "{test}: the process must live");
        assert!(
            live.delivered_count() > flowed + 50,
            "{test}: QoS 0 stopped: {} in {FULL_DISK_OBSERVATION_TIME:?}",
            live.delivered_count() - flowed
        );
        worst_gap = worst_gap.max(live.longest_gap());
        if round % 2 == 1 || random.below(3) == 0 {
            kill_while_full(test, &mut broker, &disk);
        }
        let start = Instant::now();
        disk.release();
        if !broker.is_running() {
            broker.start_again();
        }
        wait_until("acknowledgements after the disk has space", RECOVERY_TIMEOUT, || {
            durable.acknowledged_count() > before
        });
        slowest = slowest.max(start.elapsed());
    }
    durable.wait_for_more(200, "after the last round");
    let publishers = durable.finish();
    live.finish();
    broker.crash();
    let mut history = History::default();
    for mut p in publishers {
        p.finish(broker.port());
        history.resumes_and_session_losses.insert(p.name().into(), (p.connects, p.session_losses));
        let stream =
            PublisherHistory { qos: p.qos(), highest_sent_sequence: p.attempted, acked_sequences: p.acked.clone() };
        history.streams.insert(p.name().into(), stream);
    }
    for mut s in absent {
        s.drain(broker.port(), secs(3));
        history.resumes_and_session_losses.insert(s.name.clone(), (s.connects, s.session_losses));
        let delivery = |d: crate::support::persist::Delivered| Delivery {
            publisher: d.publisher.split('.').next().unwrap().into(),
            sequence_number: d.seq,
            qos: d.qos,
        };
        let delivered = s.delivered.into_iter().map(delivery).collect();
        history.readers.insert(s.name, SubscriberHistory { qos: s.qos, is_shared_group: false, deliveries: delivered });
    }
    let streams = std::mem::take(&mut history.streams);
    let shorten_name =
        |(name, stream): (String, PublisherHistory)| (name.split('.').next().unwrap().to_owned(), stream);
    history.streams = streams.into_iter().map(shorten_name).collect();
    println!("{test}: {rounds} rounds, longest pause of QoS 0 {worst_gap:?}, slowest recovery {slowest:?}");
    check_history(test, &history);
}

/// Fills the disk repeatedly, since the broker releases its reserve and preallocated files, until no acknowledgement
/// arrives for a while.
fn fill_until_acks_stop(disk: &Disk, durable: &DurablePublishers) {
    let start = Instant::now();
    let (mut acked, mut last_progress) = (durable.acknowledged_count(), Instant::now());
    while last_progress.elapsed() < ms(700) {
        assert!(start.elapsed() < secs(60), "acknowledgements go on without space: {acked}");
        disk.fill();
        let now = durable.acknowledged_count();
        if now != acked {
            (acked, last_progress) = (now, Instant::now());
        }
        std::thread::sleep(ms(30));
    }
}

/// Kills the broker while the disk is full. The next start may serve clients or report the full disk, but must not
/// report damage.
fn kill_while_full(test: &str, broker: &mut Broker, disk: &Disk) {
    broker.kill();
    disk.fill();
    let before = broker.log().len();
    broker.launch();
    // Wait for the outcome, because a start that is still in progress could fail after the caller has freed space.
    wait_until("the start succeeds or fails", 4 * RECOVERY_TIMEOUT, || {
        !broker.is_running() || broker.log()[before..].contains("listening name=main")
    });
    let start = Instant::now();
    while start.elapsed() < ms(1500) && broker.is_running() {
        std::thread::sleep(ms(20));
    }
    if !broker.is_running() {
        let code = broker.wait_exit(secs(1)).code();
        let log = broker.log()[before..].to_owned();
        println!("{test}: a start on the full disk ended with {code:?}: {}", log.lines().last().unwrap_or_default());
        assert_eq!(code, Some(1), "{test}: a full disk is no damage: {log}");
        assert!(log.contains("space"), "{test}: it must say what is wrong: {log}");
    }
}

/// Publishers whose messages are queued for a session.
struct DurablePublishers {
    stop: Arc<AtomicBool>,
    progress: Vec<Arc<Progress>>,
    threads: Vec<JoinHandle<Publisher>>,
}

impl DurablePublishers {
    fn start(port: u16) -> Self {
        let mut all = Self { stop: Arc::default(), progress: Vec::new(), threads: Vec::new() };
        for qos in [1, 2] {
            let id = format!("durable-{qos}");
            let name = format!("{id}.{}", "w".repeat(2000));
            let mut p = Publisher::new(Connect::v5(&id).persistent(), &name, &format!("full/{id}"), qos);
            p.pause = ms(5);
            all.progress.push(p.progress.clone());
            let stop = all.stop.clone();
            all.threads.push(std::thread::spawn(move || {
                while !stop.load(Ordering::SeqCst) {
                    p.run(port, &|_| stop.load(Ordering::SeqCst));
                    std::thread::sleep(ms(10));
                }
                p
            }));
        }
        all
    }

    fn acknowledged_count(&self) -> u64 {
        self.progress.iter().map(|m| m.acked.load(Ordering::SeqCst)).sum()
    }

    fn wait_for_more(&self, more: u64, when: &str) {
        let target = self.acknowledged_count() + more;
        wait_until(&format!("{more} acknowledgements {when}"), secs(30), || self.acknowledged_count() >= target);
    }

    fn finish(mut self) -> Vec<Publisher> {
        self.stop.store(true, Ordering::SeqCst);
        std::mem::take(&mut self.threads).into_iter().map(|t| t.join().unwrap()).collect()
    }
}

impl Drop for DurablePublishers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

/// A QoS 0 publisher and its subscriber, both without persistent sessions.
struct Qos0Traffic {
    stop: Arc<AtomicBool>,
    delivered_count: Arc<AtomicU64>,
    /// The longest time between two messages, in milliseconds.
    longest_gap_ms: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Qos0Traffic {
    fn start(broker: &Broker) -> Self {
        let live = Self {
            stop: Arc::default(),
            delivered_count: Arc::default(),
            longest_gap_ms: Arc::default(),
            thread: None,
        };
        let (stop, count, longest_gap, port) =
            (live.stop.clone(), live.delivered_count.clone(), live.longest_gap_ms.clone(), broker.port());
        let thread = std::thread::spawn(move || {
            while !stop.load(Ordering::SeqCst) {
                if let Some((publisher, subscriber)) = connect_publisher_and_subscriber(port) {
                    relay_qos0_messages(publisher, subscriber, &stop, &count, &longest_gap);
                }
                std::thread::sleep(ms(20));
            }
        });
        Self { thread: Some(thread), ..live }
    }

    fn delivered_count(&self) -> u64 {
        self.delivered_count.load(Ordering::SeqCst)
    }

    fn longest_gap(&self) -> Duration {
        ms(self.longest_gap_ms.load(Ordering::SeqCst))
    }

    fn reset_longest_gap(&self) {
        self.longest_gap_ms.store(0, Ordering::SeqCst);
    }

    fn finish(mut self) {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.take().unwrap().join().unwrap();
    }
}

fn connect_publisher_and_subscriber(port: u16) -> Option<(Client, Client)> {
    let mut subscriber = Connect::v5("live-subscriber").try_open(port, secs(2))?;
    subscriber.send_subscribe(&[("live", 0)], &[]);
    match subscriber.read_packet(secs(2)) {
        Read::Packet(Packet::Suback { .. }) => {}
        _ => return None,
    }
    Some((Connect::v311("live-publisher").try_open(port, secs(2))?, subscriber))
}

/// Sends one message at a time and waits for it, until a connection ends.
fn relay_qos0_messages(
    mut publisher: Client,
    mut subscriber: Client,
    stop: &AtomicBool,
    count: &AtomicU64,
    longest_gap: &AtomicU64,
) {
    let bytes = Publish::new("live", "x").encode(publisher.version());
    let mut last = Instant::now();
    while !stop.load(Ordering::SeqCst) && publisher.try_send(&bytes) {
        match subscriber.read_packet(secs(5)) {
            Read::Packet(Packet::Publish(_)) => {}
            Read::Packet(_) => continue,
            Read::Closed | Read::Timeout => return,
        }
        count.fetch_add(1, Ordering::SeqCst);
        longest_gap.fetch_max(last.elapsed().as_millis() as u64, Ordering::SeqCst);
        last = Instant::now();
        std::thread::sleep(ms(5));
    }
}
