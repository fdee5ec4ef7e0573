//! Decides whether a rejected message or the remote is at fault, without I/O.
//!
//! A rejected message is held: it stays unacknowledged in the queue. It becomes a dead letter when the remote accepts
//! another message. If the remote rejects them all, the bridge waits, and retries them in order on the same connection.

use super::pacer::OutgoingMessage;
use crate::look_ahead::ControlMessageSearch;
use nightjar_base::Tick;
use nightjar_mqtt::{QoS, ReasonCode};
use std::collections::{HashSet, VecDeque};

/// How long rejected messages are held, waiting for the remote to accept another message.
const REJECTED_HOLD_MS: u64 = 1_000;
const CONTROL_MESSAGES_PER_RETRY: usize = 1_024;
/// How many topics are remembered on which the remote rejects messages.
const MAX_DENIED_TOPICS: usize = 65_536;

/// An outgoing message that stays unacknowledged in the queue until the bridge knows whether the message or the remote
/// is at fault for a rejection.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeldMessage {
    pub(super) message: OutgoingMessage,
    pub(super) qos: QoS,
    /// Why the remote rejected the message. `None` if it has not been sent, because it waits behind older messages of
    /// its topic.
    pub(super) reason: Option<ReasonCode>,
}

/// Tracks the messages that the remote has rejected on one connection.
#[derive(Debug, Default)]
pub(crate) struct RejectionTracker {
    held_messages: Vec<HeldMessage>,
    /// The rejected or deferred messages that are due to be sent again.
    pub(super) due_for_retry: VecDeque<OutgoingMessage>,
    /// The rejected messages that were found to be at fault themselves, and must become dead letters.
    pub(super) dead_letters: Vec<HeldMessage>,
    /// The packet identifiers of messages that become dead letters if they are rejected once more.
    last_attempt_ids: HashSet<u16>,
    /// The search for a test message. It remembers the topics that were rejected since the remote last accepted a
    /// message.
    pub(crate) look_ahead: ControlMessageSearch,
    /// Hashes of the topics that were rejected while others succeeded. Their rejected messages become dead letters at
    /// once.
    denied_topics: HashSet<u64>,
    /// How many messages the remote has rejected since it last accepted one.
    rejections_since_success: u32,
    retry_at: Option<Tick>,
    /// The delay between retries. It is 0 until the remote has rejected several messages and accepted none.
    retry_delay_ms: u64,
    /// The packet identifier and queue sequence number of the test message that was sent ahead of its turn, while it is
    /// in flight.
    pub(super) control_in_flight: Option<(u16, u64)>,
}

impl RejectionTracker {
    /// Whether the bridge is waiting for the remote to accept messages again.
    pub(crate) fn is_waiting_for_remote(&self) -> bool {
        self.retry_delay_ms > 0
    }

    /// Holds a new message if it would overtake held messages of its topic. Returns whether it is held.
    pub(super) fn defer_if_needed(&mut self, message: OutgoingMessage, qos: QoS) -> bool {
        let defers = self.is_waiting_for_remote()
            && !self.held_messages.is_empty()
            && self.look_ahead.has_tried_topic(message.topic_hash);
        self.held_messages.extend(defers.then_some(HeldMessage { message, qos, reason: None }));
        defers
    }

    pub(super) fn record_rejected(&mut self, held: HeldMessage, now: Tick) {
        let OutgoingMessage { packet_id, topic_hash: topic, .. } = held.message;
        self.look_ahead.record_failed_topic(topic);
        if self.last_attempt_ids.remove(&packet_id) || self.denied_topics.contains(&topic) {
            return self.reject_permanently(held);
        }
        self.rejections_since_success = self.rejections_since_success.saturating_add(1);
        self.held_messages.push(held);
        self.retry_at.get_or_insert(now.plus_millis(self.retry_delay_ms.max(REJECTED_HOLD_MS)));
    }

    pub(super) fn record_accepted(&mut self, message: OutgoingMessage) {
        if self.rejections_since_success == 0 && self.denied_topics.is_empty() && self.last_attempt_ids.is_empty() {
            return;
        }
        self.last_attempt_ids.remove(&message.packet_id);
        if self.is_waiting_for_remote() {
            // The remote may have recovered just now, so each held message gets one more attempt.
            self.last_attempt_ids.extend(self.held_messages.iter().map(|held| held.message.packet_id));
            self.retry_held_messages();
        } else {
            std::mem::take(&mut self.held_messages).into_iter().for_each(|held| self.reject_permanently(held));
        }
        self.denied_topics.remove(&message.topic_hash);
        (self.rejections_since_success, self.retry_at, self.retry_delay_ms, self.look_ahead) = Default::default();
    }

    fn reject_permanently(&mut self, held: HeldMessage) {
        if self.denied_topics.len() >= MAX_DENIED_TOPICS {
            self.denied_topics.clear();
        }
        self.denied_topics.insert(held.message.topic_hash);
        self.dead_letters.push(held);
    }

    fn retry_held_messages(&mut self) {
        self.held_messages.sort_by_key(|held| held.message.send_order);
        self.due_for_retry.extend(self.held_messages.drain(..).map(|held| held.message));
        self.retry_at = None;
    }

    /// Returns a rejected message whose packet identifier a test message can borrow. `None` unless the bridge should
    /// send a test message ahead of its turn.
    pub(crate) fn message_with_reusable_packet_id(&self) -> Option<OutgoingMessage> {
        let is_blocked = self.is_waiting_for_remote() && self.has_only_held_messages();
        self.held_messages.iter().find(|held| held.reason.is_some()).filter(|_| is_blocked).map(|held| held.message)
    }

    /// Whether there are held messages and none is due to be resent. The caller checks that none is in flight.
    pub(crate) fn has_only_held_messages(&self) -> bool {
        !self.held_messages.is_empty() && self.due_for_retry.is_empty()
    }

    /// Retries the held messages when that is due, and returns the packet identifier and reason code of the first one.
    /// If only one message was rejected, it becomes a dead letter instead.
    pub(crate) fn retry_if_due(&mut self, now: Tick, max_delay_ms: u64) -> Option<(u16, ReasonCode)> {
        self.retry_at.take_if(|at| *at <= now)?;
        if self.rejections_since_success == 1 {
            self.dead_letters.append(&mut self.held_messages);
            return None;
        }
        let first = self.held_messages.iter().find_map(|held| Some((held.message.packet_id, held.reason?)));
        self.look_ahead.allow_control_repeats(CONTROL_MESSAGES_PER_RETRY);
        self.retry_delay_ms = (2 * self.retry_delay_ms).min(max_delay_ms).max(REJECTED_HOLD_MS);
        self.retry_held_messages();
        first
    }
}
