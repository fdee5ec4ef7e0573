//! Decides whether a rejected message or the remote is at fault, without I/O.
//!
//! A rejected message is held: it stays unacknowledged in the queue. It becomes a dead letter when the remote accepts
//! another message. If the remote rejects them all, the bridge waits, and retries them in order on the same connection.

use super::pacer::OutgoingMessage;
use crate::look_ahead::LookAhead;
use nightjar_base::Tick;
use nightjar_mqtt::{QoS, ReasonCode};
use std::collections::{HashSet, VecDeque};

/// How long held messages wait for a message that the remote accepts.
const HOLD_MS: u64 = 1_000;
const CONTROLS_PER_RETRY: usize = 1_024;
/// How many denied topics are remembered.
const MAX_TOPICS: usize = 65_536;

/// A held message.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeldMessage {
    pub(super) message: OutgoingMessage,
    pub(super) qos: QoS,
    /// `None` if the message has not been sent, because it waits behind older messages of its topic.
    pub(super) reason: Option<ReasonCode>,
}

/// The rejections on one connection.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    held: Vec<HeldMessage>,
    /// The messages to send again.
    pub(super) due: VecDeque<OutgoingMessage>,
    /// The messages that are at fault, and become dead letters.
    pub(super) dead_letters: Vec<HeldMessage>,
    /// Another rejection of these packet identifiers is final.
    last_attempts: HashSet<u16>,
    /// The topics that were rejected since the last success.
    pub(crate) look_ahead: LookAhead,
    /// The topics that were rejected while others succeeded. Their messages are not held.
    denied: HashSet<u64>,
    /// The rejections since the last success.
    count: u32,
    retry_at: Option<Tick>,
    /// The delay between retries. It is 0 until the remote is blamed.
    delay_ms: u64,
    /// The packet identifier and the sequence of the control message in flight.
    pub(super) control: Option<(u16, u64)>,
}

impl Rejections {
    /// Whether the bridge is waiting for the remote to accept messages again.
    pub(crate) fn is_waiting(&self) -> bool {
        self.delay_ms > 0
    }

    /// Holds a new message if it would overtake held ones.
    pub(super) fn defer_if_needed(&mut self, message: OutgoingMessage, qos: QoS) -> bool {
        let defers = self.is_waiting() && !self.held.is_empty() && self.look_ahead.has_tried(message.topic);
        self.held.extend(defers.then_some(HeldMessage { message, qos, reason: None }));
        defers
    }

    pub(super) fn rejected(&mut self, held: HeldMessage, now: Tick) {
        let OutgoingMessage { packet_id, topic, .. } = held.message;
        self.look_ahead.record(topic);
        if self.last_attempts.remove(&packet_id) || self.denied.contains(&topic) {
            return self.blame(held);
        }
        self.count = self.count.saturating_add(1);
        self.held.push(held);
        self.retry_at.get_or_insert(now.plus_millis(self.delay_ms.max(HOLD_MS)));
    }

    pub(super) fn accepted(&mut self, message: OutgoingMessage) {
        if self.count == 0 && self.denied.is_empty() && self.last_attempts.is_empty() {
            return;
        }
        self.last_attempts.remove(&message.packet_id);
        if self.is_waiting() {
            // The remote may have recovered just now.
            self.last_attempts.extend(self.held.iter().map(|held| held.message.packet_id));
            self.retry();
        } else {
            std::mem::take(&mut self.held).into_iter().for_each(|held| self.blame(held));
        }
        self.denied.remove(&message.topic);
        (self.count, self.retry_at, self.delay_ms, self.look_ahead) = Default::default();
    }

    fn blame(&mut self, held: HeldMessage) {
        if self.denied.len() >= MAX_TOPICS {
            self.denied.clear();
        }
        self.denied.insert(held.message.topic);
        self.dead_letters.push(held);
    }

    fn retry(&mut self) {
        self.held.sort_by_key(|held| held.message.order);
        self.due.extend(self.held.drain(..).map(|held| held.message));
        self.retry_at = None;
    }

    /// A message whose packet identifier is free at the remote, if the bridge should send a control message.
    pub(crate) fn blocking_message(&self) -> Option<OutgoingMessage> {
        let is_blocked = self.is_waiting() && self.is_stalled();
        self.held.iter().find(|held| held.reason.is_some()).filter(|_| is_blocked).map(|held| held.message)
    }

    /// Whether only held messages remain, provided that none is in flight.
    pub(crate) fn is_stalled(&self) -> bool {
        !self.held.is_empty() && self.due.is_empty()
    }

    /// Retries the stalled messages when that is due, and returns the packet identifier and reason code of the first
    /// one. After only one rejection, the message becomes a dead letter instead.
    pub(crate) fn poll(&mut self, now: Tick, max_delay_ms: u64) -> Option<(u16, ReasonCode)> {
        self.retry_at.take_if(|at| *at <= now)?;
        if self.count == 1 {
            self.dead_letters.append(&mut self.held);
            return None;
        }
        let first = self.held.iter().find_map(|held| Some((held.message.packet_id, held.reason?)));
        self.look_ahead.repeat(CONTROLS_PER_RETRY);
        self.delay_ms = (2 * self.delay_ms).min(max_delay_ms).max(HOLD_MS);
        self.retry();
        first
    }
}
