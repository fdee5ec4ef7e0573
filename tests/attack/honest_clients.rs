//! Well-behaved ("honest") clients in a ring. Each publishes to the next, and checks the order and latency of the
//! messages that it receives.

use crate::support::wire::PUBACK;
use crate::support::{Client, Connect, Packet, Publish, Read, V5, V311, WAIT_TIMEOUT, ms, secs, wait_until};
use crate::target;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The number of honest clients.
pub const HONEST_CLIENT_COUNT: usize = 20;
/// The time between two messages of a client.
const MESSAGE_INTERVAL: Duration = ms(20);
/// The number of messages that are measured before the attack.
const BASELINE_MESSAGE_COUNT: u64 = 600;
/// Returns the latency that is always tolerated, because the test machine may have other work. The value is lower in a
/// long test run, which has the machine to itself.
fn min_tolerated_latency() -> Duration {
    if target::configured_attack_seconds().is_some() { ms(250) } else { secs(2) }
}

/// The password of the honest clients. Its hash has only one iteration, because their logins are not measured.
pub const PASSWORD: &str = "secret of honest clients";
pub const PASSWORD_HASH: &str = "$7$1$c2FsdCBvZiB0aGUgdGVzdA==$d0sIVxFcMiDFbS9/5VQsr3Z9GFLsn0\
    +sEYIJNCMLMO5EPJ1bxo3kUtbNUWJgBMl5Dhv+p+C7AtcbgI9wASZ/gg==";

struct SharedState {
    port: u16,
    start: Instant,
    is_under_attack: AtomicBool,
    is_stopped: AtomicBool,
    /// The number of acknowledged messages of each client.
    acknowledged_counts: [AtomicU64; HONEST_CLIENT_COUNT],
    subscribed_count: AtomicUsize,
    finish_barrier: Barrier,
}

/// The running honest clients.
pub struct HonestClients {
    shared: Arc<SharedState>,
    threads: Vec<JoinHandle<Latencies>>,
}

/// Latencies of messages between clients, before and during the attack.
#[derive(Default)]
struct Latencies {
    before_attack: Vec<Duration>,
    during_attack: Vec<Duration>,
}

impl HonestClients {
    /// Connects all clients, and measures their baseline latency before the attack.
    pub fn start(port: u16) -> Self {
        let shared = Arc::new(SharedState {
            port,
            start: Instant::now(),
            is_under_attack: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
            acknowledged_counts: std::array::from_fn(|_| AtomicU64::new(0)),
            subscribed_count: AtomicUsize::new(0),
            finish_barrier: Barrier::new(HONEST_CLIENT_COUNT),
        });
        let threads = (0..HONEST_CLIENT_COUNT)
            .map(|number| {
                let shared = Arc::clone(&shared);
                thread::spawn(move || HonestClient::new(&shared, number).run())
            })
            .collect();
        let honest_clients = Self { shared, threads };
        wait_until("the honest clients are at work", secs(60), || {
            honest_clients.total_acknowledged() >= BASELINE_MESSAGE_COUNT
        });
        honest_clients.shared.is_under_attack.store(true, Ordering::SeqCst);
        honest_clients
    }

    fn total_acknowledged(&self) -> u64 {
        assert!(self.threads.iter().all(|thread| !thread.is_finished()), "an honest client has failed");
        self.shared.acknowledged_counts.iter().map(|count| count.load(Ordering::SeqCst)).sum()
    }

    /// Stops all clients and ignores their failures, since the test has already failed.
    pub fn stop(self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        let failed = self.threads.into_iter().filter_map(|thread| thread.join().err()).count();
        println!("{failed} honest clients have failed too");
    }

    /// Waits until all clients together have sent some more messages.
    fn wait_for_progress(&self) {
        let enough = self.total_acknowledged() + HONEST_CLIENT_COUNT as u64 * 5;
        wait_until("the honest clients are still at work", secs(30), || self.total_acknowledged() >= enough);
    }

    /// Stops all clients and returns a report. Panics if a message was lost or the latency was too high.
    pub fn finish(self) -> String {
        self.wait_for_progress();
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        let mut all = Latencies::default();
        for thread in self.threads {
            let latencies = thread.join().expect("an honest client has failed");
            all.before_attack.extend(latencies.before_attack);
            all.during_attack.extend(latencies.during_attack);
        }
        let (baseline, attacked) = (p99(&mut all.before_attack), p99(&mut all.during_attack));
        let count = all.before_attack.len() + all.during_attack.len();
        let report = format!("{count} honest messages, p99 {baseline:.1?} before, {attacked:.1?} under attack");
        assert!(attacked <= min_tolerated_latency().max(baseline * 2), "{report}");
        report
    }
}

fn p99(latencies: &mut [Duration]) -> Duration {
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

struct HonestClient<'a> {
    shared: &'a SharedState,
    client: Client,
    client_index: usize,
    sent_count: u64,
    received_count: u64,
    latencies: Latencies,
}

impl<'a> HonestClient<'a> {
    fn new(shared: &'a SharedState, number: usize) -> Self {
        let version = if number.is_multiple_of(2) { V311 } else { V5 };
        let mut connect = Connect::of(version, &format!("honest-{number}"));
        if number.is_multiple_of(4) {
            connect = connect.persistent();
        }
        let connect = connect.user(&format!("honest-{number}"), Some(PASSWORD.as_bytes()));
        let mut client = connect.try_open(shared.port, secs(30)).expect("an honest client is accepted");
        assert_eq!(client.subscribe(&format!("ring/{number}"), 1), 1);
        shared.subscribed_count.fetch_add(1, Ordering::SeqCst);
        // Messages to a client that is not subscribed yet would be lost.
        wait_until("all are subscribed", secs(60), || {
            shared.subscribed_count.load(Ordering::SeqCst) == HONEST_CLIENT_COUNT
        });
        Self { shared, client, client_index: number, sent_count: 0, received_count: 0, latencies: Latencies::default() }
    }

    fn run(mut self) -> Latencies {
        let next = format!("ring/{}", (self.client_index + 1) % HONEST_CLIENT_COUNT);
        while !self.shared.is_stopped.load(Ordering::SeqCst) {
            self.sent_count += 1;
            let now = self.shared.start.elapsed().as_nanos();
            let payload = format!("{} {now}", self.sent_count);
            let id = self.client.send_publish(Publish::new(&next, payload).qos(1));
            let due = Instant::now() + MESSAGE_INTERVAL;
            let mut pending_id = Some(id);
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while pending_id.is_some() || Instant::now() < due {
                assert!(Instant::now() < deadline, "no acknowledgement within {WAIT_TIMEOUT:?}");
                if self.read_one_packet(ms(5)) == Some(id) {
                    self.shared.acknowledged_counts[self.client_index].fetch_add(1, Ordering::SeqCst);
                    pending_id = None;
                }
            }
        }
        self.shared.finish_barrier.wait();
        let before = (self.client_index + HONEST_CLIENT_COUNT - 1) % HONEST_CLIENT_COUNT;
        let expected = self.shared.acknowledged_counts[before].load(Ordering::SeqCst);
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.received_count < expected {
            assert!(Instant::now() < deadline, "{} of {expected} messages came", self.received_count);
            self.read_one_packet(ms(50));
        }
        self.latencies
    }

    /// Reads one packet, if one arrives. Returns its packet identifier if it is a PUBACK.
    fn read_one_packet(&mut self, limit: Duration) -> Option<u16> {
        match self.client.read_packet(limit) {
            Read::Timeout => None,
            Read::Packet(Packet::Ack { kind: PUBACK, id, code: 0, .. }) => Some(id),
            Read::Packet(Packet::Publish(publish)) => {
                let text = publish.text();
                let (number, sent) = text.split_once(' ').expect("a number and a timestamp");
                self.received_count += 1;
                assert_eq!(number, self.received_count.to_string(), "in order, and each once");
                let wait = self.shared.start.elapsed() - Duration::from_nanos(sent.parse().unwrap());
                let attacked = self.shared.is_under_attack.load(Ordering::SeqCst);
                if attacked { &mut self.latencies.during_attack } else { &mut self.latencies.before_attack }.push(wait);
                None
            }
            other => panic!("honest client {} met {other:?}", self.client_index),
        }
    }
}
