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
const MAX_RECENT_KEYS: usize = 65_536;
/// How long the old session must have nothing to send before the bridge ends it.
const OLD_SESSION_QUIET_MS: u64 = 1_000;

/// The state of a connection that empties a session for a change of the client ID.
#[derive(Debug, Default)]
pub(crate) struct SessionDrain {
    /// This broker has delivered a message that was never sent in the old session, so all further messages wait for the
    /// new session.
    is_holding_messages: bool,
    /// The packet identifiers of outgoing QoS 2 messages that await PUBCOMP.
    pub(super) awaiting_pubcomp: HashSet<u16>,
    /// The [`handover_key`]s of the messages that were sent or received in this session, oldest first.
    recent_keys: VecDeque<u64>,
    /// The [`handover_key`]s of the messages that the session of the new client ID has already delivered.
    delivered_keys: HandoverKeys,
}

/// During a client ID change: the hashes of the last messages that were sent or received in the other remote session.
pub(crate) type HandoverKeys = HashSet<u64>;

impl SessionDrain {
    pub(crate) fn with_delivered_keys(delivered: HandoverKeys) -> Self {
        Self { delivered_keys: delivered, ..Self::default() }
    }

    /// Whether an outgoing PUBLISH with this first byte must wait for the session of the new client ID.
    pub(super) fn must_hold_back(&mut self, first_byte: u8) -> bool {
        let (has_qos, is_repeated) = (first_byte & 0b110 != 0, first_byte & 0b1000 != 0);
        self.is_holding_messages |= has_qos && !is_repeated;
        self.is_holding_messages && has_qos
    }

    /// Records a message that was sent in the old session. The new session is another subscriber, so it receives the
    /// message despite No Local.
    pub(super) fn record_sent(&mut self, publish: &PublishRef<'_>, remote_topic: &str) {
        if let Some(key) = handover_key(publish, remote_topic.as_bytes()) {
            self.remember_key(key);
        }
    }

    fn remember_key(&mut self, key: u64) {
        if self.recent_keys.len() >= MAX_RECENT_KEYS {
            self.recent_keys.pop_front();
        }
        self.recent_keys.push_back(key);
    }

    pub(crate) fn into_handover(self) -> HandoverKeys {
        self.recent_keys.into_iter().collect()
    }
}

impl Splice {
    /// During a client ID change: whether an incoming message was already sent or received in the other remote session.
    /// Also records the message if the current session is being emptied.
    pub(super) fn is_handover_duplicate(&mut self, publish: &PublishRef<'_>) -> bool {
        if self.session_drain.is_none() && self.handover.is_empty() {
            return false;
        }
        let Some(key) = handover_key(publish, publish.topic) else { return false };
        let Some(session_drain) = &mut self.session_drain else { return self.handover.contains(&key) };
        session_drain.remember_key(key);
        session_drain.delivered_keys.contains(&key)
    }

    /// Whether the old session can be ended. `is_queue_empty` refers to this broker's queue. `timeout` limits the wait,
    /// in milliseconds, for a remote that does not complete a QoS 2 exchange.
    pub(crate) fn can_end_old_session(&self, is_queue_empty: bool, now: Tick, timeout: u64) -> bool {
        let (Some(session_drain), backlog) = (&self.session_drain, &self.reconciler.backlog) else { return false };
        let is_complete = (session_drain.is_holding_messages || is_queue_empty)
            && session_drain.awaiting_pubcomp.is_empty()
            && backlog.was_quiet_for(OLD_SESSION_QUIET_MS);
        self.in_flight_count() == 0
            && (is_complete || now.since(backlog.last_activity_at()) >= timeout.max(10 * OLD_SESSION_QUIET_MS))
    }
}

/// A hash that identifies a message by its origin stamp, whatever its hop count. `None` if it has no stamp.
fn handover_key(publish: &PublishRef<'_>, remote_topic: &[u8]) -> Option<u64> {
    let stamp = stamp_of(publish)?;
    // The key distinguishes QoS 0, because such a copy does not replace one that would be queued for offline clients.
    let head = [stamp.node, stamp.number, u64::from(publish.qos > QoS::AtMostOnce)].map(u64::to_be_bytes);
    Some(fnv1a(head.as_flattened().iter().chain(remote_topic).chain(publish.payload)))
}
