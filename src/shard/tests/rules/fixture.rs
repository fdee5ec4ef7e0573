//! A test fixture with a shard and its tables, and helpers that build operations.

use nightjar_base::{Change, SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use nightjar_shard::{Due, Effect, Entry, NEVER, Op, QueueLimits, STANDALONE, Shard, Subscription, Target, Will};
use std::collections::BTreeMap;
use std::sync::Arc;

pub type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A shard under test, together with its tables and the log index of the last applied operation.
pub struct Fixture {
    pub shard: Shard,
    pub tables: Rows,
    pub index: u64,
}

/// Applies `changes` to `tables`, as a checkpoint does.
pub fn write_changes(tables: &mut Rows, changes: &[Change]) {
    for change in changes {
        match &change.value {
            Some(value) => tables.insert(change.key.clone(), value.clone()),
            None => tables.remove(&change.key),
        };
    }
}

impl Fixture {
    pub fn new() -> Self {
        Self { shard: Shard::new(ShardId(0)), tables: Rows::new(), index: 0 }
    }

    pub fn apply(&mut self, op: Op) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.index += 1;
        self.shard.apply(self.index, op, &mut effects);
        effects
    }

    pub fn checkpoint(&mut self) -> usize {
        let changes = self.shard.freeze(&self.tables).unwrap();
        write_changes(&mut self.tables, &changes);
        self.shard.thaw();
        changes.len()
    }

    pub fn reload(&mut self) {
        self.checkpoint();
        self.shard = Shard::load(ShardId(0), &self.tables).unwrap();
    }

    /// Connects a client to its session. Returns the session's ID and whether the session already existed.
    pub fn attach(&mut self, attach: Attach) -> (SessionId, bool) {
        let effects = self.attach_effects(attach);
        match effects.last() {
            Some(Effect::Attached { session, present, .. }) => (*session, *present),
            other => panic!("{other:?}"),
        }
    }

    /// Connects a client to its session, and returns the effects of that operation.
    pub fn attach_effects(&mut self, attach: Attach) -> Vec<Effect> {
        let Attach { incarnation, client, clean_start, expiry, epoch, will, limits, now } = attach;
        let (client_id, user, now) = (client.into(), None, Wall(now));
        self.apply(if incarnation == STANDALONE {
            Op::Attach { client_id, user, clean_start, expiry, epoch, will, limits, now }
        } else {
            let will = will.map(Box::new);
            Op::AttachFrom { incarnation, client_id, user, clean_start, expiry, epoch, will, limits, now }
        })
    }

    pub fn detach(&mut self, session: SessionId, epoch: u64, now: u64) -> Vec<Effect> {
        self.apply(Op::Detach { session, epoch, expiry: None, discard_will: false, first_unsent: 0, now: Wall(now) })
    }

    pub fn enqueue(&mut self, session: SessionId, payload: &[u8]) -> Vec<Effect> {
        self.apply(enqueue_op(&[session], payload))
    }

    pub fn entries(&self, session: SessionId, from: u64) -> Vec<Entry> {
        let mut out = Vec::new();
        self.shard.read_queue(&self.tables, session, from, usize::MAX, usize::MAX, &mut out).unwrap();
        out
    }

    pub fn sequences(&self, session: SessionId) -> Vec<u64> {
        self.entries(session, 0).iter().map(|entry| entry.sequence).collect()
    }

    pub fn due(&mut self, now: u64) -> Vec<Due> {
        let mut due = Vec::new();
        self.shard.due(Wall(now), &mut due);
        due
    }
}

pub struct Attach {
    pub incarnation: u64,
    pub client: &'static str,
    pub clean_start: bool,
    pub expiry: u32,
    pub epoch: u64,
    pub will: Option<Will>,
    pub limits: QueueLimits,
    pub now: u64,
}

impl Default for Attach {
    fn default() -> Self {
        let limits = QueueLimits::UNLIMITED;
        Self {
            incarnation: STANDALONE,
            client: "client",
            clean_start: false,
            expiry: NEVER,
            epoch: 1,
            will: None,
            limits,
            now: 0,
        }
    }
}

pub fn will_with_delay(delay: u32) -> Option<Will> {
    Some(Will { message: Arc::new(Message::new("will", &[], b"gone")), delay })
}

pub fn enqueue_op(sessions: &[SessionId], payload: &[u8]) -> Op {
    let qos = QoS::AtLeastOnce;
    let target = |&session| Target { session, qos, retain: false, identifiers: Vec::new(), share: None };
    let targets = sessions.iter().map(target).collect();
    Op::Enqueue { message: Arc::new(Message::new("a/b", &[], payload)), targets, now: Wall(0) }
}

pub fn retain_op(topic: &str, payload: &[u8], expires: Option<u64>) -> Op {
    let mut message = Message::new(topic, &[], payload);
    message.expires = expires.map(Wall);
    Op::Retain { message: Arc::new(message), now: Wall(0) }
}

pub fn subscribe_op(session: SessionId, filter: &str, replay: bool) -> Op {
    let options = SubscriptionOptions::default();
    Op::Subscribe {
        session,
        subscriptions: vec![Subscription { filter: filter.into(), options, replay }],
        now: Wall(0),
    }
}
