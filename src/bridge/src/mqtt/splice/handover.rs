//! Hands messages over from the session of an old client ID to the session of the new one.
//!
//! In-flight messages are completed in the old session. Only that session knows their packet identifiers, and some
//! remotes deliver a QoS 2 message only at PUBREL. All later messages wait for the new session.
//!
//! Both sessions are briefly subscribed, so the new one may repeat the last messages of the old one. The bridge
//! recognizes those by their stamps. An unstamped message arrives twice.

use crate::mqtt::retained::stamp_of;
use crate::mqtt::splice::Splice;
use nightjar_base::{Tick, fnv1a};
use nightjar_mqtt::{PublishRef, QoS};
use std::collections::{HashSet, VecDeque};

/// How many of the old session's last messages are remembered.
const MAX_RECENT: usize = 65_536;
/// How long the old session must have nothing to send before the bridge ends it.
const QUIET_MS: u64 = 1_000;

/// The state of a connection that empties a session for a change of the client ID.
#[derive(Debug, Default)]
pub(crate) struct SessionDrain {
    /// This broker has delivered a message that the old session does not know, so all further messages wait.
    is_holding: bool,
    /// The packet identifiers of outgoing QoS 2 messages that await PUBCOMP.
    pub(super) incomplete: HashSet<u16>,
    /// The keys of the messages that have passed through this session, oldest first.
    recent: VecDeque<u64>,
    /// The messages that the session of the new client ID has already delivered.
    delivered: Handover,
}

/// The keys of the last messages that have passed through the other session.
pub(crate) type Handover = HashSet<u64>;

impl SessionDrain {
    pub(crate) fn after(delivered: Handover) -> Self {
        Self { delivered, ..Self::default() }
    }

    /// Whether an outgoing PUBLISH with this first byte must wait for the new session.
    pub(super) fn holds_back(&mut self, first_byte: u8) -> bool {
        let (has_qos, is_repeated) = (first_byte & 0b110 != 0, first_byte & 0b1000 != 0);
        self.is_holding |= has_qos && !is_repeated;
        self.is_holding && has_qos
    }

    /// Records a message that was sent in the old session. The new session is another subscriber, so it receives the
    /// message despite No Local.
    pub(super) fn record_sent(&mut self, publish: &PublishRef<'_>, remote_topic: &str) {
        if let Some(key) = handover_key(publish, remote_topic.as_bytes()) {
            self.remember(key);
        }
    }

    fn remember(&mut self, key: u64) {
        if self.recent.len() >= MAX_RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back(key);
    }

    pub(crate) fn into_handover(self) -> Handover {
        self.recent.into_iter().collect()
    }
}

impl Splice {
    /// Whether an incoming message has already passed through the other session. Records it if this session is being
    /// emptied.
    pub(super) fn is_handover_duplicate(&mut self, publish: &PublishRef<'_>) -> bool {
        if self.session_drain.is_none() && self.handover.is_empty() {
            return false;
        }
        let Some(key) = handover_key(publish, publish.topic) else { return false };
        let Some(session_drain) = &mut self.session_drain else { return self.handover.contains(&key) };
        session_drain.remember(key);
        session_drain.delivered.contains(&key)
    }

    /// Whether the old session can be ended. `is_queue_empty` refers to this broker's queue. `timeout` limits the wait,
    /// in milliseconds, for a remote that does not complete a QoS 2 exchange.
    pub(crate) fn can_end_old_session(&self, is_queue_empty: bool, now: Tick, timeout: u64) -> bool {
        let (Some(session_drain), backlog) = (&self.session_drain, &self.reconciler.backlog) else { return false };
        let is_complete = (session_drain.is_holding || is_queue_empty)
            && session_drain.incomplete.is_empty()
            && backlog.was_quiet_for(QUIET_MS);
        self.in_flight() == 0 && (is_complete || now.since(backlog.active_at()) >= timeout.max(10 * QUIET_MS))
    }
}

/// Identifies a stamped message, whatever its hop count.
fn handover_key(publish: &PublishRef<'_>, remote_topic: &[u8]) -> Option<u64> {
    let stamp = stamp_of(publish)?;
    // A QoS 0 copy does not replace one that offline clients would get.
    let head = [stamp.node, stamp.number, u64::from(publish.qos > QoS::AtMostOnce)].map(u64::to_be_bytes);
    Some(fnv1a(head.as_flattened().iter().chain(remote_topic).chain(publish.payload)))
}
