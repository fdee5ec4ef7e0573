//! Decides whether and how a retained message is forwarded, in either direction.
//!
//! A `names` parameter holds the remote and the local topic of a message. A message is *marked* if it has the
//! subscription identifier with which the bridge requested a replay of the remote's retained messages.

use super::tracker::RetainedComparison;
use super::{ReconcileState, RetainedReconciler};
use crate::mqtt::backlog::POSSIBLY_FULL_QUEUE_LENGTH;
use crate::mqtt::memory::{OUTGOING_ONLY_FLAG, hash_payload, hash_topic};
use nightjar_base::{Tick, Wall};
use nightjar_broker::{OVERLAPPING_IDENTIFIER, STAMP_PROPERTY};
use nightjar_mqtt::{Message, PublishRef, QoS, topic};
use nightjar_policy::{Direction, Stamp, TopicRule, TopicRules};

/// How many sent retained messages are remembered, to drop the extra copies that overlapping rules queue.
const MAX_OVERLAPPING_VALUES: usize = 1_000_000;

/// What the bridge does with a message from the remote.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ForwardingDecision {
    Forward {
        retain: bool,
        strips_stamp: bool,
    },
    Discard,
    /// Resend this broker's retained message to the remote, because it is newer. The field is the stamp of the remote's
    /// message.
    ResendOurs(Option<Stamp>),
}

impl ForwardingDecision {
    pub(crate) const FORWARD_WITHOUT_RETAIN: Self = Self::Forward { retain: false, strips_stamp: false };
}

impl RetainedReconciler {
    /// Decides what to do with a message from the remote that this broker would retain. `is_sent_back` says whether an
    /// outgoing rule covers the topic, and `is_in_flight` whether an unacknowledged outgoing message may replace this
    /// one at the remote.
    pub(crate) fn decide_incoming_retained(
        &mut self,
        publish: &PublishRef<'_>,
        names: (&str, &str),
        is_marked: bool,
        times @ (now, _): (Tick, Wall),
        is_sent_back: impl FnOnce() -> bool,
        is_in_flight: impl FnOnce() -> bool,
    ) -> ForwardingDecision {
        // An empty payload deletes a retained message, and is never part of a replay.
        let is_value = !publish.payload.is_empty();
        let stamp = stamp_of(publish);
        let is_timed = stamp.is_some_and(|stamp| stamp.is_timed);
        let packet_id = (publish.qos != QoS::AtMostOnce).then_some(publish.packet_id);
        let is_replay = is_marked
            || (is_value && self.may_be_unmarked_replay(names.0, publish.dup, now))
            || (is_value && self.unmarked_replays.is_expected() && self.tracker.is_known_stale(names, publish.payload));
        if is_value && publish.properties.message_expiry.is_some() {
            self.tracker.remote_hashes.record_expiring_in_transit((hash_topic(names), hash_payload(publish.payload)));
        }
        // The replay requested on this connection starts after all local retained messages were sent. Any other replay
        // is as old as the messages that the remote has queued for the bridge.
        let is_current_replay = is_marked && self.has_requested_replay();
        if is_current_replay && !is_timed {
            let would_be_queued = packet_id.is_some() && self.backlog.packet_count() < POSSIBLY_FULL_QUEUE_LENGTH;
            self.tracker.detect_remote_revert(names, publish.payload, would_be_queued);
        }
        if is_replay {
            let comparison = self.tracker.compare_replayed(names, publish.payload, stamp.as_ref(), times);
            self.record_replayed(publish, names, is_marked, comparison, now);
            match comparison {
                RetainedComparison::RemoteNewer => {}
                // Before a replay is requested, the message belongs to an earlier replay, and the local retained
                // message may still be in transit.
                RetainedComparison::LocalNewer if self.has_requested_replay() => {
                    return ForwardingDecision::ResendOurs(stamp);
                }
                // A message without the replay's subscription identifier may be newly published, so it is still
                // delivered.
                RetainedComparison::Superseded if !is_marked => return ForwardingDecision::FORWARD_WITHOUT_RETAIN,
                _ => return ForwardingDecision::Discard,
            }
        }
        if !is_current_replay && !is_timed && (packet_id.is_some() || is_replay) {
            let was_queued = is_replay || self.backlog.is_arriving();
            // If a local retained message is in flight, the two have crossed: the remote sent this message before it
            // acknowledged the local one.
            if self.tracker.may_be_stale(names, (was_queued, is_value), is_sent_back)
                || (self.tracker.unretains_crossed_messages() && is_in_flight())
            {
                return ForwardingDecision::FORWARD_WITHOUT_RETAIN;
            }
        }
        if packet_id.is_none() {
            self.tracker.record_qos0_arrival(names.1, is_replay);
        }
        let is_locally_published = is_timed && stamp.is_some_and(|stamp| self.tracker.is_locally_published(&stamp));
        let strips_stamp = is_replay && (!is_timed || is_locally_published);
        self.tracker.record_forwarded(names, publish.payload, (packet_id, is_timed && !strips_stamp), times);
        if let Some(packet_id) = packet_id.filter(|_| is_locally_published || publish.dup) {
            self.tracker.record_origin(packet_id, is_locally_published, publish.dup);
        }
        ForwardingDecision::Forward { retain: true, strips_stamp }
    }

    /// Records a retained message that this broker gets without the retain flag. Returns whether it is a known payload
    /// that a replay without a subscription identifier merely repeats.
    pub(crate) fn check_unretained_replay(&mut self, publish: &PublishRef<'_>, remote_topic: &str, now: Tick) -> bool {
        // The hash omits the local topic, so that the entry does not look like a retained message that was deleted
        // here.
        let entry = (hash_topic((remote_topic, "")), hash_payload(publish.payload));
        let is_known = self.tracker.remote_hashes.get_by_topic_hash(entry.0) == Some(entry.1);
        self.tracker.remote_hashes.record_received(entry);
        let is_replay = is_known && !publish.dup && self.may_be_unmarked_replay(remote_topic, false, now);
        if is_replay {
            self.count_unmarked_replay_message(remote_topic, false);
        }
        is_replay
    }

    /// Handles a retained message from the remote that `exclude` or `filter` has removed.
    pub(crate) fn on_retained_filtered(
        &mut self,
        publish: &PublishRef<'_>,
        names: (&str, &str),
        is_marked: bool,
        now: Tick,
    ) {
        // Record that the remote has this retained message. Otherwise the remote would seem to have lost it, and an
        // older local one would replace it.
        self.tracker.remote_hashes.record_seen_on_remote(hash_topic(names));
        if is_marked {
            self.record_replayed(publish, names, true, RetainedComparison::Superseded, now);
        }
    }

    fn record_replayed(
        &mut self,
        publish: &PublishRef<'_>,
        names: (&str, &str),
        is_marked: bool,
        comparison: RetainedComparison,
        now: Tick,
    ) {
        let is_known = matches!(comparison, RetainedComparison::Known | RetainedComparison::LocalNewer);
        self.last_replay_message_at = now;
        if let ReconcileState::Replaying { received, .. } = &mut self.state {
            *received += 1;
        }
        if !is_marked && !publish.dup {
            self.count_unmarked_replay_message(names.0, !is_known);
        }
        if publish.qos == QoS::AtMostOnce {
            if is_known {
                self.tracker.record_qos0_arrival(names.1, true);
            }
        } else if (is_marked || (is_known && !self.unmarked_replays.is_carried_over)) && self.has_requested_replay() {
            self.backlog.record_end();
        }
    }

    /// Whether the remote needs a retained message that this broker has queued again. `entry` is its
    /// [`topic_and_payload_hashes`], `retain` says that the remote would retain it, and `is_in_flight` that the same
    /// payload awaits its acknowledgement.
    pub(crate) fn remote_needs_retained(
        &mut self,
        publish: &PublishRef<'_>,
        local_topic: &str,
        entry: (u64, u32),
        retain: bool,
        is_in_flight: bool,
    ) -> bool {
        let is_out_only = entry.0 & OUTGOING_ONLY_FLAG != 0;
        let overlaps = publish.properties.identifiers().any(|identifier| identifier == OVERLAPPING_IDENTIFIER);
        let was_sent = is_in_flight || self.tracker.remote_hashes.get_by_topic_hash(entry.0) == Some(entry.1);
        let is_missing = match self.state {
            ReconcileState::Filling | ReconcileState::Refilling => retain && !was_sent,
            // If an incoming rule covers the topic, the remote may have a newer message, which its replay will show.
            _ => !was_sent || (is_out_only && self.gaps.has_lost_data),
        };
        is_missing
            && (is_out_only || !self.tracker.is_replaced(local_topic, publish.payload))
            && (!overlaps
                || self.overlapping_values.len() >= MAX_OVERLAPPING_VALUES
                || self.overlapping_values.insert(entry))
    }

    /// Records that the remote has permanently rejected a message, so that it is neither resent nor verified.
    pub(crate) fn on_message_rejected(&mut self, rules: &TopicRules, message: &Message) {
        self.tracker.record_refused(message.topic(), message.payload());
        if let Some((_, remote_topic)) = rules.map(Direction::Out, message.topic()).filter(|_| message.retain) {
            self.tracker.remote_hashes.forget_topic(hash_topic((&remote_topic, message.topic())) | OUTGOING_ONLY_FLAG);
        }
    }
}

/// The topic hash and the payload hash under which an outgoing retained message is recorded.
pub(crate) fn topic_and_payload_hashes(rules: &TopicRules, names: (&str, &str), payload: &[u8]) -> (u64, u32) {
    let is_incoming = |rule: &TopicRule| rule.carries(Direction::In) && topic::matches(rule.remote_filter(), names.0);
    let flag = if rules.rules().iter().any(is_incoming) { 0 } else { OUTGOING_ONLY_FLAG };
    (hash_topic(names) | flag, hash_payload(payload))
}

pub(crate) fn stamp_of(publish: &PublishRef<'_>) -> Option<Stamp> {
    publish.properties.user(STAMP_PROPERTY)?.parse().ok()
}
