//! Tests of the whole store: on simulated disks that lose data, fill up or are damaged, and on a real one.
// Tests may use the real clock.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod backup;
mod crash;
mod damage;
mod deferred;
mod protocol;
mod real_disk;
mod replica;
mod unlocked_reads;

use super::{Durability, EffectHandler, RecoveredStore, Store, StoreConfig, StoreError, Waiter};
pub(super) use crate::simulated_disk::{Random, SimDisk, SimTables, open};
use nightjar_base::{Position, SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Effect, NEVER, Op, QueueLimits, Target};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The effects and positions that the store has reported.
#[derive(Default)]
pub(super) struct RecordedEffects {
    pub(super) effects: Vec<(ShardId, Effect)>,
    pub(super) applied_positions: Vec<Position>,
}

#[derive(Clone, Default)]
pub(super) struct RecordingHandler(pub(super) Arc<Mutex<RecordedEffects>>);

impl EffectHandler for RecordingHandler {
    fn effects(&mut self, shard: ShardId, effects: &mut Vec<Effect>) {
        self.0.lock().effects.extend(effects.drain(..).map(|effect| (shard, effect)));
    }

    fn applied(&mut self, position: Position) {
        self.0.lock().applied_positions.push(position);
    }
}

/// A waiter that remembers the last position.
#[derive(Default)]
pub(super) struct LastPosition(pub(super) Mutex<Position>);

impl Waiter for LastPosition {
    fn durable(self: Arc<Self>, position: Position) {
        let mut newest = self.0.lock();
        assert!(position > *newest, "waiters are called in the order of their positions");
        *newest = position;
    }
}

/// A configuration with small limits, so that checkpoints and new segments happen often.
pub(super) fn small_config(durability: Durability) -> StoreConfig {
    StoreConfig {
        durability,
        shards: 3,
        segment_bytes: 64 << 10,
        journal_budget: 512 << 10,
        checkpoint_interval: Duration::from_millis(3),
        free_space_floor: 0,
        reserve_bytes: 16 << 10,
        fatal: Arc::new(|_| {}),
        ..StoreConfig::new("simulated")
    }
}

pub(super) fn retain_topic_op(store: &Store, topic: &str, payload: &[u8]) -> (ShardId, Op) {
    let message = Arc::new(Message::new(topic, &[], payload));
    (store.shard_of(topic), Op::Retain { message, now: Wall(1) })
}

pub(super) fn attach_op(store: &Store, client: &str) -> (ShardId, Op) {
    let op = Op::Attach {
        client_id: client.into(),
        user: None,
        clean_start: false,
        expiry: NEVER,
        epoch: 1,
        will: None,
        limits: QueueLimits::UNLIMITED,
        now: Wall(1),
    };
    (store.shard_of(client), op)
}

pub(super) fn enqueue_op(shard: ShardId, session: SessionId, payload: &[u8]) -> (ShardId, Op) {
    let message = Arc::new(Message::new("a/topic", &[], payload));
    let target = Target { session, qos: QoS::AtLeastOnce, retain: false, identifiers: Vec::new(), share: None };
    (shard, Op::Enqueue { message, targets: vec![target], now: Wall(1) })
}

pub(super) fn retained_payload(store: &Store, topic: &str) -> Option<Vec<u8>> {
    let found = store.lock(store.shard_of(topic)).retained(store.tables(), topic).unwrap();
    found.map(|(message, _)| message.payload().to_vec())
}

/// All messages in a session's queue.
pub(super) fn queued_messages(store: &Store, shard: ShardId, session: SessionId) -> Vec<(u64, Vec<u8>)> {
    let guard = store.lock(shard);
    let (mut from, mut entries) = (0, Vec::new());
    loop {
        let mut page = Vec::new();
        let next = guard.read_queue(store.tables(), session, from, 50, 1 << 20, &mut page).unwrap();
        if page.is_empty() {
            return entries;
        }
        entries.extend(page.iter().map(|entry| (entry.sequence, entry.message.payload().to_vec())));
        from = next;
    }
}

pub(super) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

pub(super) fn submit(store: &Store, ops: Vec<(ShardId, Op)>) -> Position {
    let mut ops = ops;
    store.submit(&mut ops, None)
}

pub(super) fn submit_and_wait(store: &Store, ops: Vec<(ShardId, Op)>) {
    let position = submit(store, ops);
    assert!(store.wait_blocking(position, WAIT_TIMEOUT));
}
