//! A seeded model test of retention. It combines disk levels, clocks, restarts, lowered limits and nodes that differ.
//!
//! The real checks run against a real store, which all nodes share as if it were replicated without delay. Every
//! deletion must be justified by a limit in true time, by an operator, or by an equal amount of new data.

#![allow(clippy::unwrap_used)]

use super::dead_letters::{QUEUE_OVERHEAD_BYTES, total_bytes};
use super::{Retention, streams};
use crate::core::cluster::api::{BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes};
use crate::core::commit::commit;
use crate::core::session::expiry::tests::open_access;
use crate::core::time::GRACE_PERIOD_MS;
use crate::history::stream_catalog;
use crate::history::stream_catalog::definition::StreamLimits;
use crate::{Broker, Handle, Limits};
use nightjar_base::{ClientId, IncarnationId, QueueId, SessionId, ShardId, Wall};
use nightjar_config::{Config, Stream};
use nightjar_mqtt::Message;
use nightjar_platform::clock::Clock;
use nightjar_proposals::Forwarded;
use nightjar_shard::{NEWEST_PROTOCOL, Op};
use nightjar_store::{DiscardEffects, Durability, Store, StoreConfig};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const MIB: u64 = 1 << 20;
const STREAM: &str = "plant";
const INTENDED_LIMITS: StreamLimits = StreamLimits { max_age_ms: 2 * DAY, max_bytes: 4 * MIB };
const LARGEST_MESSAGE_BYTES: u64 = 128 << 10;
const SEEDS_PER_RUN: u64 = 40;
const EVENTS_PER_SEED: usize = 80;

/// The conditions that the nodes of a cluster agree on.
#[derive(Default)]
struct SharedState {
    leader: AtomicUsize,
    is_short_of_disk_space: AtomicBool,
}

struct FakeCluster(usize, Arc<SharedState>);

impl ClusterHandle for FakeCluster {
    fn incarnation(&self) -> IncarnationId {
        IncarnationId(self.0 as u64 + 1)
    }
    fn cluster(&self) -> u64 {
        1
    }
    fn protocol(&self) -> u16 {
        NEWEST_PROTOCOL
    }
    fn may_acknowledge(&self) -> bool {
        true
    }
    fn has_lost_quorum(&self) -> bool {
        false
    }
    fn is_short_of_disk_space(&self) -> bool {
        self.1.is_short_of_disk_space.load(Relaxed)
    }
    fn is_resuming(&self) -> bool {
        false
    }
    fn leads(&self, _: ShardId) -> bool {
        self.1.leader.load(Relaxed) == self.0
    }
    fn route_added(&self, _: &str) {}
    fn route_removed(&self, _: &str) {}
    fn subscription_barrier(&self) -> BoxFuture<()> {
        Box::pin(async {})
    }
    fn read_barrier(&self, _: ShardId) -> BoxFuture<bool> {
        Box::pin(async { true })
    }
    fn cluster_routes(&self, _: &str) -> ClusterRoutes {
        ClusterRoutes::default()
    }
    fn forward(&self, _: IncarnationId, _: Forwarded) {}
    fn node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        Some(incarnation.0.to_string().into())
    }
    fn member_names(&self) -> Option<Vec<Arc<str>>> {
        Some(["1", "2", "3"].map(Arc::from).into())
    }
    fn counts(&self) -> ClusterCounts {
        ClusterCounts::default()
    }
    fn is_behind(&self) -> bool {
        false
    }
    fn evict(&self, _: IncarnationId, _: ClientId, _: u64) -> BoxFuture<bool> {
        Box::pin(async { true })
    }
}

/// A stored message: its true arrival time, and the time that the broker gave it.
#[derive(Clone, Copy, Debug)]
struct Stamped {
    arrived: u64,
    stamp: u64,
}

impl Stamped {
    /// A timestamp that is too early can shorten the life of its own message.
    fn is_early(self) -> bool {
        self.stamp + MINUTE < self.arrived
    }
}

/// The state against which the deletions from a stream, or from the dead letters, are checked.
#[derive(Default)]
struct Account {
    /// The bytes that were added during the present shortage, and have not replaced older data yet.
    new_bytes: u64,
    /// The highest limits of any node at each recent check, with the running time of that check.
    limits: VecDeque<(u64, StreamLimits)>,
}

impl Account {
    /// The highest limits that any node has had during the last grace period.
    fn limits_in_effect(&mut self, running_ms: u64, configured: &[StreamLimits]) -> StreamLimits {
        while self.limits.get(1).is_some_and(|(at, _)| at + GRACE_PERIOD_MS <= running_ms) {
            self.limits.pop_front();
        }
        self.limits.push_back((running_ms, configured.iter().copied().reduce(StreamLimits::max).unwrap()));
        self.limits.iter().map(|(_, limits)| *limits).reduce(StreamLimits::max).unwrap()
    }

    /// Checks a deletion that the age limit does not justify. `slack` is the most by which it may undercut `max_bytes`.
    fn justify(&mut self, (deleted, remaining): (u64, u64), max_bytes: u64, slack: u64) -> Option<&'static str> {
        if remaining + slack >= max_bytes {
            return Some("size");
        }
        self.new_bytes = self.new_bytes.checked_sub(deleted)?;
        Some("shortage")
    }
}

struct Model {
    seed: u64,
    random: u64,
    store: Store,
    clock: Clock,
    shared: Arc<SharedState>,
    nodes: Vec<(Arc<Broker>, Retention)>,
    configured: Vec<StreamLimits>,
    true_time: u64,
    running_ms: u64,
    messages: BTreeMap<u64, Stamped>,
    dead_letters: BTreeMap<(SessionId, u64), Stamped>,
    stream_account: Account,
    dead_letter_account: Account,
    /// The number of deletions for each justification.
    deletions: BTreeMap<&'static str, u64>,
}

impl Model {
    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn fail(&self, what: &str) -> ! {
        let (timeline, _) = self.broker().trusted_time.timeline();
        panic!("seed {}: {what} at {}, with {timeline:?}", self.seed, self.true_time);
    }

    fn broker(&self) -> Arc<Broker> {
        Arc::clone(&self.nodes[self.shared.leader.load(Relaxed)].0)
    }

    fn stream_id(&self) -> QueueId {
        stream_catalog::id_of(&self.broker(), STREAM)
    }

    fn node_limits(&self, node: usize) -> Limits {
        let StreamLimits { max_age_ms, max_bytes } = self.configured[node];
        let max_age = Some(Duration::from_millis(max_age_ms));
        let mut limits = Limits::for_clients(&Config::default(), None);
        limits.streams = vec![Stream { name: STREAM.to_owned(), topics: vec!["#".to_owned()], max_age, max_bytes }];
        (limits.dead_letters.max_age_ms, limits.dead_letters.max_bytes) = (Some(max_age_ms), max_bytes);
        limits
    }

    fn set_clock(&mut self, error_ms: i64) {
        self.clock.jump(Wall(self.true_time.saturating_add_signed(error_ms)));
        if self.configured.len() > 1 {
            self.clock.set_start_time(self.clock.machine_start_time());
        }
    }

    fn start_node(&self, node: usize) -> (Arc<Broker>, Retention) {
        let is_cluster = self.configured.len() > 1;
        let cluster =
            is_cluster.then(|| Arc::new(FakeCluster(node, Arc::clone(&self.shared))) as Arc<dyn ClusterHandle>);
        let (clock, limits) = (self.clock.clone(), self.node_limits(node));
        (Broker::new(self.store.clone(), clock, limits, open_access(&self.clock), cluster), Retention::default())
    }

    async fn restart(&mut self, downtime_ms: u64, clock_error_ms: i64) {
        self.true_time += downtime_ms;
        self.clock = Clock::manual(Wall(0));
        self.set_clock(clock_error_ms);
        self.nodes = (0..self.configured.len()).map(|node| self.start_node(node)).collect();
        self.check().await;
    }

    async fn run(&mut self, minutes: u64) {
        for step in std::iter::repeat_n(6, (minutes / 6) as usize).chain([minutes % 6]) {
            self.clock.advance(Duration::from_millis(step * MINUTE));
            (self.true_time, self.running_ms) = (self.true_time + step * MINUTE, self.running_ms + step * MINUTE);
            self.check().await;
        }
    }

    /// Adds messages to the stream, and dead letters to one destination.
    async fn publish(&mut self) {
        let (broker, (shard, stream)) = (self.broker(), self.stream_id());
        let sizes = (streams::stream_bytes(&broker, (shard, stream)), total_bytes(&broker));
        let destination = self.pick(&["noisy", "noisy", "noisy", "quiet", "other"]);
        for _ in 0..=self.below(8) {
            let payload = vec![0; self.below(LARGEST_MESSAGE_BYTES - 1_024) as usize];
            let (message, now) = (Arc::new(Message::new("t", &[], &payload)), broker.clock.now());
            let offset = self.store.lock(shard).stream_offsets(stream).end;
            self.messages.insert(offset, Stamped { arrived: self.true_time, stamp: now.0 });
            let record = Op::RecordUnacknowledged { stream, message: Arc::clone(&message), retain: false, now };
            let keep = Op::KeepUnmatched { destination: destination.into(), messages: vec![message], now };
            commit(&broker, vec![(shard, record), (shard, keep)]).await.unwrap();
        }
        for id in self.stored_dead_letters().into_keys() {
            self.dead_letters.entry(id).or_insert(Stamped { arrived: self.true_time, stamp: broker.clock.now().0 });
        }
        if self.shared.is_short_of_disk_space.load(Relaxed) {
            self.stream_account.new_bytes += streams::stream_bytes(&broker, (shard, stream)) - sizes.0;
            self.dead_letter_account.new_bytes += total_bytes(&broker) - sizes.1;
        }
        self.check().await;
    }

    fn stored_dead_letters(&self) -> BTreeMap<(SessionId, u64), u64> {
        let state = self.store.lock(self.stream_id().0);
        let queues = state.dead_letter_queues(SessionId(0));
        queues
            .flat_map(|queue| queue.entry_sizes_from(0).map(|(sequence, bytes)| ((queue.id(), sequence), bytes)))
            .collect()
    }

    fn stored_messages(&self) -> BTreeMap<u64, u64> {
        let (shard, id) = self.stream_id();
        self.store.lock(shard).stream(id).map(|log| log.entry_sizes_from(0).collect()).unwrap_or_default()
    }

    /// Runs the check of each node, and verifies every deletion.
    async fn check(&mut self) {
        let (messages, dead_letters) = (self.stored_messages(), self.stored_dead_letters());
        let is_short = self.shared.is_short_of_disk_space.load(Relaxed);
        let leader = self.shared.leader.load(Relaxed);
        // The leader's check is last, so that it sees every node's configuration.
        for node in (0..self.nodes.len()).map(|node| (leader + 1 + node) % self.configured.len()) {
            let (broker, retention) = &mut self.nodes[node];
            // In a cluster, the leader's own disk is always short, which must have no effect.
            broker.resource_pressure.set_disk_short(is_short || self.configured.len() > 1);
            // The store reports no effects here, so the catalog is reloaded by hand.
            stream_catalog::reload_catalog(broker);
            super::limits::synchronize(broker, false).await;
            stream_catalog::reload_catalog(broker);
            retention.check(broker).await;
        }
        self.verify_stream(messages);
        self.verify_dead_letters(dead_letters);
    }

    fn verify_stream(&mut self, mut before: BTreeMap<u64, u64>) {
        let limits = self.stream_account.limits_in_effect(self.running_ms, &self.configured);
        let remaining = self.stored_messages();
        before.retain(|offset, _| !remaining.contains_key(offset));
        let deleted: Vec<_> =
            before.iter().map(|(offset, bytes)| (self.messages.remove(offset).unwrap(), *bytes)).collect();
        for (index, (message, bytes)) in deleted.iter().enumerate() {
            // A timestamp in the future is replaced by the next usable one.
            let is_wrong = message.stamp > message.arrived && deleted[index..].iter().any(|(next, _)| next.is_early());
            let is_old = message.is_early() || is_wrong || self.true_time - message.arrived >= limits.max_age_ms;
            let slack = LARGEST_MESSAGE_BYTES + limits.max_bytes / 100;
            let sizes = (*bytes, remaining.values().sum());
            let reason = if is_old { Some("age") } else { self.stream_account.justify(sizes, limits.max_bytes, slack) };
            let reason = reason.unwrap_or_else(|| self.fail(&format!("{message:?} was deleted under {limits:?}")));
            *self.deletions.entry(reason).or_default() += 1;
        }
    }

    fn verify_dead_letters(&mut self, mut before: BTreeMap<(SessionId, u64), u64>) {
        let account = &mut self.dead_letter_account;
        if before.is_empty() {
            account.limits.clear();
        }
        let limits = account.limits_in_effect(self.running_ms, &self.configured);
        let (stored, remaining) = (self.stored_dead_letters(), total_bytes(&self.broker()));
        before.retain(|id, _| !stored.contains_key(id));
        for (id, bytes) in before {
            let letter = self.dead_letters.remove(&id).unwrap();
            let is_old = letter.is_early() || self.true_time - letter.arrived >= limits.max_age_ms;
            let (account, slack) = (&mut self.dead_letter_account, LARGEST_MESSAGE_BYTES + QUEUE_OVERHEAD_BYTES);
            let reason =
                if is_old { Some("age") } else { account.justify((bytes, remaining), limits.max_bytes, slack) };
            let reason = reason.unwrap_or_else(|| self.fail(&format!("{letter:?} was evicted under {limits:?}")));
            assert!(
                is_old || Handle::new(self.broker()).history().retention_status().evictions.is_some(),
                "seed {}",
                self.seed
            );
            *self.deletions.entry(reason).or_default() += 1;
        }
    }

    /// Checks that wrong timestamps hide no correct message from a query.
    async fn verify_query(&mut self) {
        let from = self.true_time - self.pick(&[HOUR, DAY, 5 * DAY]);
        let times = Wall(from)..Wall(self.true_time - self.pick(&[0, MINUTE, HOUR / 2]));
        let scan = Handle::new(self.broker()).history().begin_scan(Some(STREAM), "#", times.clone()).await.unwrap();
        for (offset, message) in self.messages.iter().filter(|(_, message)| message.stamp == message.arrived) {
            let is_found = (scan.next..scan.end).contains(offset);
            assert!(is_found || !times.contains(&Wall(message.arrived)), "seed {}: {offset} is hidden", self.seed);
        }
    }

    /// Uses a wrong clock for less than the grace period, with restarts in between.
    async fn use_wrong_clock(&mut self) {
        let days: i64 = self.pick(&[365, 3, -3, -40, -20_000]);
        let error_ms = days * DAY.cast_signed();
        match (self.below(2), self.pick(&[MINUTE, 3 * DAY])) {
            (0, _) => self.set_clock(error_ms),
            (_, downtime_ms) => self.restart(downtime_ms, error_ms).await,
        }
        for _ in 0..self.below(4) {
            self.publish().await;
            let minutes = self.below(18);
            self.run(minutes).await;
            if self.below(3) == 0 {
                self.restart(MINUTE, error_ms).await;
            }
        }
        if self.below(2) == 0 {
            self.set_clock(0)
        } else {
            self.restart(MINUTE, 0).await
        }
        // Two mistakes in a row could otherwise add up to a whole grace period.
        self.run(72).await;
    }

    async fn random_event(&mut self) {
        let node = self.below(self.nodes.len() as u64) as usize;
        match self.below(16) {
            0..6 => self.publish().await,
            6 | 7 => {
                let minutes = self.pick(&[1, 20, 70]);
                self.run(minutes).await;
            }
            8 => {
                let downtime_ms = self.pick(&[0, 50 * MINUTE, 14 * HOUR, 3 * DAY]);
                self.restart(downtime_ms, 0).await;
            }
            9 => self.use_wrong_clock().await,
            10 => {
                if self.shared.is_short_of_disk_space.fetch_not(Relaxed) {
                    (self.stream_account.new_bytes, self.dead_letter_account.new_bytes) = (0, 0);
                }
                self.check().await;
            }
            11 | 12 => {
                let (max_age_ms, max_bytes) = (self.pick(&[2 * DAY, HOUR, 2_000]), self.pick(&[4 * MIB, 4 * MIB, MIB]));
                let changed = if self.below(2) == 0 { node..node + 1 } else { 0..self.nodes.len() };
                for node in changed {
                    self.configured[node] = StreamLimits { max_age_ms, max_bytes };
                    self.nodes[node].0.limits.store(Arc::new(self.node_limits(node)));
                }
                self.check().await;
            }
            13 => {
                self.nodes[node] = self.start_node(node);
                let leader = self.below(self.nodes.len() as u64) as usize;
                self.shared.leader.store(leader, Relaxed);
                self.check().await;
            }
            14 => {
                // The operator ends the grace period.
                self.stream_account.limits.clear();
                let before = self.stored_messages();
                Handle::new(self.broker()).history().trim_stream(STREAM).await.unwrap();
                self.verify_stream(before);
            }
            _ => self.verify_query().await,
        }
    }

    /// Checks that the limits take effect on a host that runs for half an hour each day.
    async fn verify_progress(&mut self) {
        self.publish().await;
        for _ in 0..10 {
            self.restart(DAY, 0).await;
            self.run(30).await;
        }
        assert_eq!(self.messages.len(), 0, "seed {}", self.seed);
        assert!(
            self.dead_letters.values().all(|letter| letter.stamp > self.true_time || Wall(letter.stamp).is_unset())
        );
    }
}

async fn run_seed(seed: u64) -> BTreeMap<&'static str, u64> {
    let directory = tempfile::tempdir().unwrap();
    let config = StoreConfig { shards: 1, durability: Durability::Memory, ..StoreConfig::new(directory.path()) };
    let opened = Store::open(config).unwrap();
    let store = opened.store().clone();
    opened.start_standalone(Box::new(DiscardEffects)).unwrap();
    let mut model = Model {
        seed,
        random: nightjar_base::fnv1a(&seed.to_le_bytes()),
        store: store.clone(),
        clock: Clock::manual(Wall(0)),
        shared: Arc::default(),
        nodes: Vec::new(),
        configured: vec![INTENDED_LIMITS; if seed.is_multiple_of(2) { 1 } else { 3 }],
        true_time: 20_800 * DAY,
        running_ms: 0,
        messages: BTreeMap::new(),
        dead_letters: BTreeMap::new(),
        stream_account: Account::default(),
        dead_letter_account: Account::default(),
        deletions: BTreeMap::new(),
    };
    model.restart(0, 0).await;
    for _ in 0..EVENTS_PER_SEED {
        model.random_event().await;
    }
    model.verify_progress().await;
    store.stop();
    model.deletions
}

/// `NIGHTJAR_SEED` sets the first seed.
#[tokio::test]
async fn every_deletion_is_justified() {
    let first: u64 = std::env::var("NIGHTJAR_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut deletions: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in (0..SEEDS_PER_RUN).map(|index| first.wrapping_add(index)) {
        run_seed(seed).await.into_iter().for_each(|(reason, count)| *deletions.entry(reason).or_default() += count);
    }
    println!("{deletions:?}");
    assert_eq!(deletions.into_keys().collect::<Vec<_>>(), ["age", "shortage", "size"]);
}
