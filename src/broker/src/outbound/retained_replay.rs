//! The retained messages that follow a SUBSCRIBE: a page at a time, as fast as the client takes them.
//!
//! A replay starts with the SUBACK and walks the shards in order, each in the order of topics. Only a cursor is held.
//! Messages that are published meanwhile reach the client live. So a topic that had no message when the replay began is
//! left out, and of the others the newest message is sent. For a persistent session the messages at QoS 1 and 2 go
//! through its queue, and the cursor is durable with them: a resumed session gets the rest.
//!
//! Copies of QoS 0 need no place in the client's window. When that is full, the replay is split: one part
//! sends these at once, the other one the rest when there is room.

use crate::Broker;
use nightjar_base::{Position, ShardId, Wall};
use nightjar_mqtt::{SubscriptionOptions, topic};
use std::sync::Arc;

/// The copies that a replay sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Whole,
    /// Those of QoS 0.
    Unacknowledged,
    /// Those of QoS 1 and 2.
    Acknowledged,
}

/// The retained messages of one filter, on their way to one connection.
#[derive(Clone)]
pub(crate) struct RetainedReplay {
    pub(crate) filter: Arc<str>,
    pub(crate) options: SubscriptionOptions,
    /// The topic after which to go on; with it the shard.
    pub(crate) after: Option<Arc<str>>,
    pub(crate) shard: u16,
    /// Not before this is applied.
    pub(crate) position: Position,
    pub(crate) begun: bool,
    /// The log index of each shard where the replay ends: that of its start, or earlier. Newer messages were delivered
    /// live.
    pub(crate) ceilings: Vec<u64>,
    /// The log index of each shard when the replay was requested. Newer messages were delivered live, or were in flight
    /// then.
    pub(crate) asked_at: Vec<u64>,
    pub(crate) durable: bool,
    /// The time of an earlier connection's SUBSCRIBE, if this continues its replay. Messages that were retained after
    /// it were queued too.
    pub(crate) asked: Option<Wall>,
    /// Messages that were retained before this time are left out.
    pub(crate) not_before: Wall,
    pub(crate) part: Part,
    /// The next message needs a place in the window, and there was none.
    pub(crate) waits_for_window: bool,
}

impl RetainedReplay {
    /// A replay of `filter` (not a shared one). `durable`: for a persistent session.
    pub(crate) fn new(filter: Arc<str>, options: SubscriptionOptions, durable: bool) -> Self {
        let (after, position, ceilings) = (None, Position(0), Vec::new());
        let (asked_at, not_before) = (Vec::new(), Wall::default());
        let (shard, begun, asked) = (0, false, None);
        Self {
            filter,
            options,
            after,
            shard,
            position,
            begun,
            ceilings,
            asked_at,
            durable,
            asked,
            not_before,
            part: Part::Whole,
            waits_for_window: false,
        }
    }

    /// Goes on with a replay that an earlier connection did not finish, from `after` on; `asked` is when it began.
    pub(crate) fn resume(filter: Arc<str>, options: SubscriptionOptions, after: Option<Arc<str>>, asked: Wall) -> Self {
        Self { asked: Some(asked), after, ..Self::new(filter, options, true) }
    }

    pub(crate) fn filter(&self) -> &Arc<str> {
        &self.filter
    }

    /// The shards that may have messages for it.
    pub(crate) fn shards(&self, broker: &Broker) -> Vec<ShardId> {
        match topic::has_wildcard(&self.filter) {
            true => (0..broker.store.shard_count()).map(ShardId).collect(),
            false => vec![broker.store.shard_of(&self.filter)],
        }
    }

    /// The replay may begin when `position` is applied.
    pub(crate) fn wait_for(&mut self, position: Position) {
        self.position = position;
    }

    /// Whether it waits for nothing but the client.
    pub(crate) fn is_ready(&self, applied: Position) -> bool {
        self.position <= applied
    }

    /// Whether it waits for a place in the client's window.
    pub(crate) fn waits_for_window(&self) -> bool {
        self.waits_for_window
    }

    /// The present index of each shard.
    pub(crate) fn ceilings(broker: &Broker) -> Vec<u64> {
        (0..broker.store.shard_count()).map(|shard| broker.store.lock(ShardId(shard)).applied()).collect()
    }

    /// It is asked for now.
    pub(crate) fn asked_at(&mut self, ceilings: &[u64]) {
        self.asked_at = ceilings.to_vec();
    }

    /// Leaves out messages that were retained before `time`.
    pub(crate) fn begin_at(&mut self, time: Wall) {
        self.not_before = time;
    }

    /// Sets where the replay ends: newer messages arrive live, from any node.
    pub(crate) fn end_at(&mut self, ceilings: &[u64]) {
        (self.ceilings, self.asked_at) = (ceilings.to_vec(), Vec::new());
    }
}
