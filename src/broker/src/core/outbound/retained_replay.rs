//! Sends the retained messages that follow a SUBSCRIBE, a page at a time and as fast as the client accepts them.
//!
//! A replay starts after the SUBACK and scans the shards in order, each in topic order. It holds only a cursor.
//! Messages published meanwhile reach the client live, so the replay skips topics that had no message when it began,
//! and sends the newest message of the others. For a persistent session, QoS 1 and 2 messages go through its queue, and
//! the cursor is stored with them, so a resumed session gets the rest.
//!
//! QoS 0 messages do not use the client's send window. When the window is full, the replay is split: one part sends the
//! QoS 0 messages at once, and the other sends the rest when there is room.

use crate::Broker;
use nightjar_base::{Position, ShardId, Wall};
use nightjar_mqtt::{SubscriptionOptions, topic};
use std::sync::Arc;

/// Selects by QoS which retained messages a replay sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplayQosScope {
    All,
    /// Sends only the QoS 0 messages.
    Qos0,
    /// Sends only the QoS 1 and 2 messages.
    Qos1And2,
}

/// The progress of sending one filter's retained messages to one connection.
#[derive(Clone)]
pub(crate) struct RetainedReplay {
    pub(crate) filter: Arc<str>,
    pub(crate) options: SubscriptionOptions,
    /// The cursor: the replay continues after this topic in `current_shard`.
    pub(crate) after_topic: Option<Arc<str>>,
    pub(crate) current_shard: u16,
    /// The replay starts when the store has applied this position.
    pub(crate) start_position: Position,
    pub(crate) has_started: bool,
    /// For each shard, the last log index whose retained messages the replay covers. It is at most the shard's index at
    /// the start of the replay. Newer messages were delivered live.
    pub(crate) last_log_indexes: Vec<u64>,
    /// The log index of each shard when the replay was requested. A newer message was delivered live, unless it was
    /// already being routed at that time.
    pub(crate) log_indexes_at_request: Vec<u64>,
    pub(crate) is_for_persistent_session: bool,
    /// The time of the original SUBSCRIBE, if this replay resumes that of an earlier connection. Messages that were
    /// retained after that time were also added to the session's queue.
    pub(crate) subscribed_at: Option<Wall>,
    /// Messages that were retained before this time are left out.
    pub(crate) min_retained_time: Wall,
    pub(crate) qos_scope: ReplayQosScope,
    /// Whether the next message is blocked by a full send window.
    pub(crate) waits_for_window: bool,
}

impl RetainedReplay {
    /// Creates a replay of a non-shared `filter`. Set `durable` for a persistent session.
    pub(crate) fn new(filter: Arc<str>, options: SubscriptionOptions, durable: bool) -> Self {
        let after = None;
        let position = Position(0);
        let ceilings = Vec::new();
        let request_indexes = Vec::new();
        let not_before = Wall::default();
        let shard = 0;
        let has_started = false;
        let subscribed_at = None;
        Self {
            filter,
            options,
            after_topic: after,
            current_shard: shard,
            start_position: position,
            has_started,
            last_log_indexes: ceilings,
            log_indexes_at_request: request_indexes,
            is_for_persistent_session: durable,
            subscribed_at,
            min_retained_time: not_before,
            qos_scope: ReplayQosScope::All,
            waits_for_window: false,
        }
    }

    /// Resumes an earlier connection's unfinished replay after the topic `after`. `subscribed_at` is the time of its SUBSCRIBE.
    pub(crate) fn resume(
        filter: Arc<str>,
        options: SubscriptionOptions,
        after: Option<Arc<str>>,
        subscribed_at: Wall,
    ) -> Self {
        Self { subscribed_at: Some(subscribed_at), after_topic: after, ..Self::new(filter, options, true) }
    }

    pub(crate) fn filter(&self) -> &Arc<str> {
        &self.filter
    }

    /// The shards that may have matching messages.
    pub(crate) fn shards_to_scan(&self, broker: &Broker) -> Vec<ShardId> {
        match topic::has_wildcard(&self.filter) {
            true => broker.shard_ids().collect(),
            false => vec![broker.store.shard_of(&self.filter)],
        }
    }

    /// Delays the start of the replay until the store has applied `position`.
    pub(crate) fn set_start_position(&mut self, position: Position) {
        self.start_position = position;
    }

    /// Whether the store has applied the position that the replay waits for.
    pub(crate) fn is_ready(&self, applied: Position) -> bool {
        self.start_position <= applied
    }

    /// Whether the replay is blocked by a full send window.
    pub(crate) fn waits_for_window(&self) -> bool {
        self.waits_for_window
    }

    /// The applied log index of each shard.
    pub(crate) fn applied_log_indexes(broker: &Broker) -> Vec<u64> {
        (0..broker.store.shard_count()).map(|shard| broker.store.lock(ShardId(shard)).applied()).collect()
    }

    /// Records the log index of each shard at the time of the request.
    pub(crate) fn set_request_indexes(&mut self, ceilings: &[u64]) {
        self.log_indexes_at_request = ceilings.to_vec();
    }

    /// Leaves out messages that were retained before `time`.
    pub(crate) fn skip_retained_before(&mut self, time: Wall) {
        self.min_retained_time = time;
    }

    /// Sets the last log index of each shard that the replay covers. Newer messages reach the client live, from any
    /// node.
    pub(crate) fn set_last_log_indexes(&mut self, ceilings: &[u64]) {
        (self.last_log_indexes, self.log_indexes_at_request) = (ceilings.to_vec(), Vec::new());
    }
}
