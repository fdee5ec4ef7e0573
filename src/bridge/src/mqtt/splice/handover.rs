//! From the session of an old client identifier to that of the new one.
//!
//! What is in flight to the old session is completed there: it alone knows the packet identifiers, and some remotes pass a message
//! of QoS 2 on only at PUBREL. All later messages are held back for the new session. For a moment both sessions are subscribed, so
//! the new one may bring again what the old one has brought last. That is known by its stamp; without one it arrives twice.

use crate::mqtt::retained::stamp_of;
use crate::mqtt::splice::Splice;
use nightjar_base::{Tick, fnv1a};
use nightjar_mqtt::{PublishRef, QoS};
use std::collections::{HashSet, VecDeque};

/// How many of the old session's last messages are remembered.
const MAX_TAKEN: usize = 65_536;
/// For how many milliseconds the old session has had nothing to send before it is ended.
const QUIET_MS: u64 = 1_000;

/// The connection to the old session.
#[derive(Debug, Default)]
pub(crate) struct Leaving {
    /// A message of this broker has come that the old session does not know.
    is_holding: bool,
    /// Messages of QoS 2 that it has received and not completed.
    pub(super) incomplete: HashSet<u16>,
    /// What it has brought, oldest first.
    taken: VecDeque<u64>,
    /// The messages that the session of the new client ID has already delivered.
    delivered: Handover,
}

/// The last messages that the old session has brought.
pub(crate) type Handover = HashSet<u64>;

impl Leaving {
    pub(crate) fn after(delivered: Handover) -> Self {
        Self { delivered, ..Self::default() }
    }

    /// Whether a PUBLISH of this broker with this first byte waits for the new session.
    pub(super) fn holds_back(&mut self, first: u8) -> bool {
        let (is_acknowledged, is_repeated) = (first & 0b110 != 0, first & 0b1000 != 0);
        self.is_holding |= is_acknowledged && !is_repeated;
        self.is_holding && is_acknowledged
    }

    /// Records a message for the old session. No Local does not keep it from the new session, which is another subscriber.
    pub(super) fn record_sent(&mut self, publish: &PublishRef<'_>, remote_topic: &str) {
        if let Some(key) = handover_key(publish, remote_topic.as_bytes()) {
            self.remember(key);
        }
    }

    fn remember(&mut self, key: u64) {
        if self.taken.len() >= MAX_TAKEN {
            self.taken.pop_front();
        }
        self.taken.push_back(key);
    }

    pub(crate) fn into_handover(self) -> Handover {
        self.taken.into_iter().collect()
    }
}

impl Splice {
    /// Whether a message of the remote has already passed through the other session. A session that is being left records it.
    pub(super) fn came_by_old_session(&mut self, publish: &PublishRef<'_>) -> bool {
        if self.leaving.is_none() && self.handover.is_empty() {
            return false;
        }
        let Some(key) = handover_key(publish, publish.topic) else { return false };
        let Some(leaving) = &mut self.leaving else { return self.handover.contains(&key) };
        leaving.remember(key);
        leaving.delivered.contains(&key)
    }

    /// Whether the old session can be ended. `is_queue_empty`: that of this broker. `timeout`: for how many milliseconds a remote
    /// is waited for that does not complete an exchange of QoS 2.
    pub(crate) fn has_left(&self, is_queue_empty: bool, now: Tick, timeout: u64) -> bool {
        let (Some(leaving), backlog) = (&self.leaving, &self.reconciler.backlog) else { return false };
        let is_complete =
            (leaving.is_holding || is_queue_empty) && leaving.incomplete.is_empty() && backlog.was_quiet_for(QUIET_MS);
        self.in_flight() == 0 && (is_complete || now.since(backlog.moved_at()) >= timeout.max(10 * QUIET_MS))
    }
}

/// Identifies a stamped message, whatever its hop count.
fn handover_key(publish: &PublishRef<'_>, remote_topic: &[u8]) -> Option<u64> {
    let stamp = stamp_of(publish)?;
    // A QoS 0 copy does not replace one that offline clients would get.
    let head = [stamp.node, stamp.number, u64::from(publish.qos > QoS::AtMostOnce)].map(u64::to_be_bytes);
    Some(fnv1a(head.as_flattened().iter().chain(remote_topic).chain(publish.payload)))
}
