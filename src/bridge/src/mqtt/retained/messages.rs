//! Decides whether and how a retained message is forwarded, in either direction.
//!
//! `names` are always the remote and the local topic of a message. A message is *marked* if it has the subscription
//! identifier of a replay.

use super::tracker::Comparison;
use super::{Reconciler, State};
use crate::mqtt::backlog::POSSIBLY_FULL_LENGTH;
use crate::mqtt::memory::{OUT_ONLY, hash_topic, hash_value};
use nightjar_base::{Tick, Wall};
use nightjar_broker::{OVERLAPPING_IDENTIFIER, STAMP_PROPERTY};
use nightjar_mqtt::{Message, PublishRef, QoS, topic};
use nightjar_policy::{Direction, Stamp, TopicRule, TopicRules};

/// How many values are remembered that overlapping rules queue more than once.
const MAX_OVERLAPPING: usize = 1_000_000;

/// What happens to a message from the remote.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Decision {
    Forward {
        retain: bool,
        strips_stamp: bool,
    },
    Discard,
    /// The local value is newer, and is resent. The message had this stamp.
    ResendOurs(Option<Stamp>),
}

impl Decision {
    pub(crate) const UNRETAINED: Self = Self::Forward { retain: false, strips_stamp: false };
}

impl Reconciler {
    /// Handles a message from the remote that this broker would retain. `is_sent_back` tells whether a rule carries the
    /// topic's values to the remote, and `is_in_flight` whether an unacknowledged value may replace this one there.
    pub(crate) fn on_retained(
        &mut self,
        publish: &PublishRef<'_>,
        names: (&str, &str),
        is_marked: bool,
        times @ (now, _): (Tick, Wall),
        is_sent_back: impl FnOnce() -> bool,
        is_in_flight: impl FnOnce() -> bool,
    ) -> Decision {
        // No replay contains a deletion.
        let is_value = !publish.payload.is_empty();
        let stamp = stamp_of(publish);
        let is_timed = stamp.is_some_and(|stamp| stamp.is_timed);
        let packet_id = (publish.qos != QoS::AtMostOnce).then_some(publish.packet_id);
        let is_replay = is_marked
            || (is_value && self.may_be_unmarked(names.0, publish.dup, now))
            || (is_value && self.unmarked.is_expected() && self.tracker.is_known_stale(names, publish.payload));
        if is_value && publish.properties.message_expiry.is_some() {
            self.tracker.values.expect_expiring((hash_topic(names), hash_value(publish.payload)));
        }
        // This connection's replay follows all our values. Any other replay is as old as the backlog.
        let is_current_replay = is_marked && self.has_requested();
        if is_current_replay && !is_timed {
            let would_be_queued = packet_id.is_some() && self.backlog.length() < POSSIBLY_FULL_LENGTH;
            self.tracker.detect_revert(names, publish.payload, would_be_queued);
        }
        if is_replay {
            let comparison = self.tracker.compare_replayed(names, publish.payload, stamp.as_ref(), times);
            self.record_replayed(publish, names, is_marked, comparison, now);
            match comparison {
                Comparison::RemoteNewer => {}
                // Before the request, the message belongs to an earlier replay, and our value may be in transit.
                Comparison::LocalNewer if self.has_requested() => return Decision::ResendOurs(stamp),
                // It may equally be a new message.
                Comparison::Superseded if !is_marked => return Decision::UNRETAINED,
                _ => return Decision::Discard,
            }
        }
        if !is_current_replay && !is_timed && (packet_id.is_some() || is_replay) {
            let was_queued = is_replay || self.backlog.is_running();
            // If our value is in flight, the two have crossed: the remote sent this one before it acknowledged ours.
            if self.tracker.may_be_stale(names, (was_queued, is_value), is_sent_back)
                || (self.tracker.resolves_crossings() && is_in_flight())
            {
                return Decision::UNRETAINED;
            }
        }
        if packet_id.is_none() {
            self.tracker.record_overtaking(names.1, is_replay);
        }
        let is_own = is_timed && stamp.is_some_and(|stamp| self.tracker.is_own(&stamp));
        let strips_stamp = is_replay && (!is_timed || is_own);
        self.tracker.record(names, publish.payload, (packet_id, is_timed && !strips_stamp), times);
        if let Some(packet_id) = packet_id.filter(|_| is_own || publish.dup) {
            self.tracker.record_origin(packet_id, is_own, publish.dup);
        }
        Decision::Forward { retain: true, strips_stamp }
    }

    /// Whether an unmarked replay repeats a value that this broker receives without the retain flag.
    pub(crate) fn repeats_unretained(&mut self, publish: &PublishRef<'_>, remote_topic: &str, now: Tick) -> bool {
        // The entry has no local topic, so that it does not look like a value that was deleted here.
        let entry = (hash_topic((remote_topic, "")), hash_value(publish.payload));
        let is_known = self.tracker.values.get_entry(entry.0) == Some(entry.1);
        self.tracker.values.record_received(entry);
        let is_replay = is_known && !publish.dup && self.may_be_unmarked(remote_topic, false, now);
        if is_replay {
            self.record_unmarked(remote_topic, false);
        }
        is_replay
    }

    /// Handles a retained message from the remote that `exclude` or `filter` has removed.
    pub(crate) fn on_filtered(&mut self, publish: &PublishRef<'_>, names: (&str, &str), is_marked: bool, now: Tick) {
        // Otherwise the value would seem lost, and an older local one would replace it.
        self.tracker.values.record_seen_on_remote(hash_topic(names));
        if is_marked {
            self.record_replayed(publish, names, true, Comparison::Superseded, now);
        }
    }

    fn record_replayed(
        &mut self,
        publish: &PublishRef<'_>,
        names: (&str, &str),
        is_marked: bool,
        comparison: Comparison,
        now: Tick,
    ) {
        let is_known = matches!(comparison, Comparison::Known | Comparison::LocalNewer);
        self.replayed_at = now;
        if let State::Replaying { received, .. } = &mut self.state {
            *received += 1;
        }
        if !is_marked && !publish.dup {
            self.record_unmarked(names.0, !is_known);
        }
        if publish.qos == QoS::AtMostOnce {
            if is_known {
                self.tracker.record_overtaking(names.1, true);
            }
        } else if (is_marked || (is_known && !self.unmarked.is_carried_over)) && self.has_requested() {
            self.backlog.record_end();
        }
    }

    /// Whether the remote needs a retained message that this broker has queued again. `entry` is its [`value_entry`].
    /// `retain`: the remote would retain it. `is_in_flight`: the same value awaits its acknowledgement.
    pub(crate) fn is_needed(
        &mut self,
        publish: &PublishRef<'_>,
        local_topic: &str,
        entry: (u64, u32),
        retain: bool,
        is_in_flight: bool,
    ) -> bool {
        let is_out_only = entry.0 & OUT_ONLY != 0;
        let overlaps = publish.properties.identifiers().any(|identifier| identifier == OVERLAPPING_IDENTIFIER);
        let was_sent = is_in_flight || self.tracker.values.get_entry(entry.0) == Some(entry.1);
        let is_missing = match self.state {
            State::Filling | State::Refilling => retain && !was_sent,
            // On other topics the remote may have a newer value, which its replay will show.
            _ => !was_sent || (is_out_only && self.gaps.has_lost_data),
        };
        is_missing
            && (is_out_only || !self.tracker.is_replaced(local_topic, publish.payload))
            && (!overlaps || self.overlapping_values.len() >= MAX_OVERLAPPING || self.overlapping_values.insert(entry))
    }

    /// Excludes a message that the remote has permanently rejected from resending and from the verification.
    pub(crate) fn on_rejected(&mut self, rules: &TopicRules, message: &Message) {
        self.tracker.record_refused(message.topic(), message.payload());
        if let Some((_, remote_topic)) = rules.map(Direction::Out, message.topic()).filter(|_| message.retain) {
            self.tracker.values.forget(hash_topic((&remote_topic, message.topic())) | OUT_ONLY);
        }
    }
}

/// The hashes of the topic and the payload, under which the value of an outgoing message is recorded.
pub(crate) fn value_entry(rules: &TopicRules, names: (&str, &str), payload: &[u8]) -> (u64, u32) {
    let is_incoming = |rule: &TopicRule| rule.carries(Direction::In) && topic::matches(rule.remote_filter(), names.0);
    let flag = if rules.rules().iter().any(is_incoming) { 0 } else { OUT_ONLY };
    (hash_topic(names) | flag, hash_value(payload))
}

pub(crate) fn stamp_of(publish: &PublishRef<'_>) -> Option<Stamp> {
    publish.properties.user(STAMP_PROPERTY)?.parse().ok()
}
