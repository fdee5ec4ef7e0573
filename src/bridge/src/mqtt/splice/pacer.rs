//! Paces the topics that the remote refuses temporarily, without closing the connection or delaying other topics.
//!
//! A refused message stays in this broker's queue, unacknowledged, and later messages of its topic wait behind it. Only
//! their packet identifiers are kept here, so the send window bounds the memory. After a delay the topic restarts with
//! one message in flight, and each accepted message allows one more.

use nightjar_base::{Tick, millis};
use nightjar_config::Bridge;
use std::collections::{BTreeSet, HashMap, VecDeque};

/// After this many consecutive refusals on a topic, the refused message is suspected of being at fault, provided that
/// the remote has accepted other topics meanwhile.
const REFUSALS_BEFORE_SUSPICION: u32 = 8;

/// Identifies an outgoing message without holding its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutgoingMessage {
    pub(crate) packet_id: u16,
    /// The hash of the local topic.
    pub(super) topic_hash: u64,
    /// The message's position among the outgoing messages of this connection.
    pub(super) send_order: u64,
    pub(super) retain: bool,
}

/// A topic whose messages are delayed, after a refusal or by `retained_interval`.
#[derive(Debug, Default)]
struct ThrottledTopic {
    /// The delayed messages, sorted by `send_order`.
    waiting_messages: VecDeque<OutgoingMessage>,
    in_flight_count: usize,
    /// How many messages of this topic may be in flight.
    max_in_flight: usize,
    resume_at: Tick,
    /// The time under which the topic is listed in the pacer's `send_schedule`, if it is listed.
    due_at: Option<Tick>,
    /// How often the remote has refused this topic since it last accepted one of the topic's messages.
    consecutive_refusals: u32,
    /// The time of the first of the consecutive refusals, and the number of messages that had been finished by
    /// then.
    first_refusal: (Tick, u64),
    /// The `send_order` of the topic's newest retained message.
    newest_retained_order: u64,
}

impl ThrottledTopic {
    fn push(&mut self, message: OutgoingMessage) {
        self.waiting_messages
            .insert(self.waiting_messages.partition_point(|waiting| waiting.send_order < message.send_order), message);
        self.record_if_retained(message);
    }

    fn record_if_retained(&mut self, message: OutgoingMessage) {
        if message.retain {
            self.newest_retained_order = self.newest_retained_order.max(message.send_order);
        }
    }
}

/// Delays the outgoing messages of throttled topics on one connection.
#[derive(Debug, Default)]
pub(crate) struct TopicPacer {
    /// The packet identifier of a message on which an earlier connection failed. If the remote refuses it, the
    /// connection ends, so that the failure counts against that message.
    pub(crate) suspect_packet_id: Option<u16>,
    retry_base_ms: u64,
    retry_cap_ms: u64,
    ack_timeout_ms: u64,
    /// The minimum time between retained messages on one topic; 0 for none.
    retained_interval_ms: u64,
    throttled_topics: HashMap<u64, ThrottledTopic>,
    /// The time at which each topic may send its next message, with the topic's hash. Topics that wait for an
    /// acknowledgement are not listed.
    send_schedule: BTreeSet<(Tick, u64)>,
    /// The earliest time for the next retained message, by topic hash.
    next_retained_at: HashMap<u64, Tick>,
    /// The entries of `next_retained_at`, in order of expiry.
    retained_expiry: VecDeque<(Tick, u64)>,
    pub(crate) finished_count: u64,
}

impl TopicPacer {
    pub(crate) fn new(bridge: &Bridge) -> Self {
        Self {
            retry_base_ms: millis(bridge.retry_base),
            retry_cap_ms: millis(bridge.retry_cap),
            ack_timeout_ms: millis(bridge.ack_timeout),
            retained_interval_ms: bridge.retained_interval.map_or(0, millis),
            ..Self::default()
        }
    }

    /// Delays a new outgoing message if its topic is throttled. Returns whether the message is delayed.
    #[inline]
    pub(super) fn hold_if_needed(&mut self, message: OutgoingMessage, now: Tick) -> bool {
        if self.throttled_topics.is_empty() && self.next_retained_at.is_empty() {
            return false;
        }
        let is_early =
            message.retain && self.next_retained_at.get(&message.topic_hash).is_some_and(|until| now < *until);
        if !is_early && !self.throttled_topics.contains_key(&message.topic_hash) {
            return false;
        }
        let unlimited = || ThrottledTopic { max_in_flight: usize::MAX, ..ThrottledTopic::default() };
        self.throttled_topics.entry(message.topic_hash).or_insert_with(unlimited).push(message);
        self.reschedule_topic(message.topic_hash);
        true
    }

    /// Records that an outgoing message was sent to the remote.
    #[inline]
    pub(super) fn record_sent(&mut self, message: OutgoingMessage, now: Tick) {
        if self.retained_interval_ms == 0 || !message.retain {
            return;
        }
        while let Some((until, topic)) = self.retained_expiry.pop_front_if(|(until, _)| *until <= now) {
            if self.next_retained_at.get(&topic) == Some(&until) {
                self.next_retained_at.remove(&topic);
            }
        }
        let until = now.plus_millis(self.retained_interval_ms);
        self.next_retained_at.insert(message.topic_hash, until);
        self.retained_expiry.push_back((until, message.topic_hash));
        self.reschedule_topic(message.topic_hash);
    }

    /// Records that a message is no longer in flight, which allows more messages of its topic to be in flight.
    #[inline]
    pub(super) fn record_finished(&mut self, message: OutgoingMessage) {
        self.finished_count += 1;
        self.suspect_packet_id.take_if(|suspect| *suspect == message.packet_id);
        if self.throttled_topics.is_empty() {
            return;
        }
        let Some(topic) = self.throttled_topics.get_mut(&message.topic_hash) else { return };
        (topic.in_flight_count, topic.max_in_flight) =
            (topic.in_flight_count.saturating_sub(1), topic.max_in_flight.saturating_add(1));
        topic.consecutive_refusals = 0;
        if topic.waiting_messages.is_empty() {
            self.throttled_topics.remove(&message.topic_hash);
        }
        self.reschedule_topic(message.topic_hash);
    }

    /// Schedules a refused message for a retry. `in_flight` has the other unacknowledged messages. Returns false if
    /// waiting has not helped, so that the connection should end and the next one test the message.
    pub(super) fn schedule_retry(
        &mut self,
        message: OutgoingMessage,
        in_flight: impl Iterator<Item = OutgoingMessage>,
        now: Tick,
    ) -> bool {
        let topic = self.throttled_topics.entry(message.topic_hash).or_insert_with(|| {
            let mut topic = ThrottledTopic { in_flight_count: 1, ..ThrottledTopic::default() };
            for other in in_flight.filter(|other| other.topic_hash == message.topic_hash) {
                topic.in_flight_count += 1;
                topic.record_if_retained(other);
            }
            topic
        });
        topic.push(message);
        (topic.in_flight_count, topic.max_in_flight) = (topic.in_flight_count.saturating_sub(1), 1);
        // Messages that were in flight together count as one refused attempt.
        if now >= topic.resume_at {
            if topic.consecutive_refusals == 0 {
                topic.first_refusal = (now, self.finished_count);
            }
            topic.resume_at = now.plus_millis(
                self.retry_base_ms.saturating_mul(1 << topic.consecutive_refusals.min(20)).min(self.retry_cap_ms),
            );
            topic.consecutive_refusals += 1;
        }
        let (since, finished_before) = topic.first_refusal;
        let is_singled_out =
            topic.consecutive_refusals >= REFUSALS_BEFORE_SUSPICION && self.finished_count > finished_before;
        let has_timed_out = topic.consecutive_refusals > 1 && now.since(since) >= self.ack_timeout_ms;
        self.reschedule_topic(message.topic_hash);
        !(is_singled_out || has_timed_out || self.suspect_packet_id == Some(message.packet_id))
    }

    /// Takes a delayed message that may be sent now. A superseded retained message loses its retain flag: it then need
    /// not wait for `retained_interval`, and cannot overwrite a newer message that overtook it.
    pub(super) fn take_due_message(&mut self, now: Tick) -> Option<OutgoingMessage> {
        let &(_, key) = self.send_schedule.first().filter(|(at, _)| *at <= now)?;
        let topic = self.throttled_topics.get_mut(&key)?;
        let mut message = topic.waiting_messages.pop_front()?;
        message.retain &= message.send_order >= topic.newest_retained_order;
        topic.in_flight_count += 1;
        self.reschedule_topic(key);
        Some(message)
    }

    /// Finds the topic that the remote has refused most often in a row. Returns the packet identifier of its waiting
    /// message, and the number of refusals.
    pub(crate) fn most_refused_message(&self) -> Option<(u16, u32)> {
        let waiting = self
            .throttled_topics
            .values()
            .filter_map(|topic| Some((topic.waiting_messages.front()?.packet_id, topic.consecutive_refusals)));
        waiting.max_by_key(|(_, refusals)| *refusals)
    }

    /// When the next delayed message may be sent. Topics that wait for an acknowledgement are not considered.
    #[inline]
    pub(super) fn next_due_at(&self) -> Option<Tick> {
        self.send_schedule.first().map(|(at, _)| *at)
    }

    fn reschedule_topic(&mut self, key: u64) {
        let Some(topic) = self.throttled_topics.get_mut(&key) else { return };
        let due_at =
            topic.waiting_messages.front().filter(|_| topic.in_flight_count < topic.max_in_flight).map(|first| {
                let is_retained = first.retain && first.send_order >= topic.newest_retained_order;
                let interval_end = self.next_retained_at.get(&key).filter(|_| is_retained);
                interval_end.map_or(topic.resume_at, |until| topic.resume_at.max(*until))
            });
        if let Some(previous) = std::mem::replace(&mut topic.due_at, due_at) {
            self.send_schedule.remove(&(previous, key));
        }
        self.send_schedule.extend(due_at.map(|at| (at, key)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::iter::{empty, from_fn};
    use std::time::Duration;

    fn outgoing_message(topic: u64, packet_id: u16, retain: bool) -> OutgoingMessage {
        OutgoingMessage { packet_id, topic_hash: topic, send_order: packet_id.into(), retain }
    }

    fn take_due_messages(pacer: &mut TopicPacer, now: u64) -> Vec<(u16, bool)> {
        from_fn(|| pacer.take_due_message(Tick(now))).map(|message| (message.packet_id, message.retain)).collect()
    }

    #[test]
    fn a_refused_topic_restarts_in_order_with_a_growing_window() {
        let mut pacer = TopicPacer::new(&Bridge::default());
        assert!(pacer.schedule_retry(
            outgoing_message(7, 1, false),
            [outgoing_message(7, 2, false)].into_iter(),
            Tick(0)
        ));
        assert!(
            pacer.hold_if_needed(outgoing_message(7, 3, false), Tick(0))
                && !pacer.hold_if_needed(outgoing_message(8, 4, false), Tick(0))
        );
        assert!(pacer.schedule_retry(outgoing_message(7, 2, false), empty(), Tick(1)));
        assert_eq!((take_due_messages(&mut pacer, 999), pacer.next_due_at()), (vec![], Some(Tick(1_000))));
        assert_eq!((take_due_messages(&mut pacer, 1_000), pacer.next_due_at()), (vec![(1, false)], None));
        pacer.record_finished(outgoing_message(7, 1, false));
        assert_eq!(take_due_messages(&mut pacer, 1_001), [(2, false), (3, false)]);
        pacer.record_finished(outgoing_message(7, 2, false));
        assert!(!pacer.hold_if_needed(outgoing_message(7, 5, false), Tick(1_002)));
    }

    #[test]
    fn only_the_newest_retained_message_waits_for_the_interval() {
        let mut pacer =
            TopicPacer::new(&Bridge { retained_interval: Some(Duration::from_secs(1)), ..Bridge::default() });
        pacer.record_sent(outgoing_message(7, 1, true), Tick(0));
        assert!((2..=4).all(|packet_id| pacer.hold_if_needed(outgoing_message(7, packet_id, true), Tick(0))));
        assert!(!pacer.hold_if_needed(outgoing_message(8, 5, true), Tick(0)));
        assert_eq!(take_due_messages(&mut pacer, 0), [(2, false), (3, false)]);
        assert_eq!(
            (take_due_messages(&mut pacer, 999), take_due_messages(&mut pacer, 1_000)),
            (vec![], vec![(4, true)])
        );
        pacer.record_sent(outgoing_message(9, 6, true), Tick(1_000));
        assert_eq!(pacer.next_retained_at.len(), 1, "expired intervals are forgotten");
    }

    #[test]
    fn a_retry_does_not_overwrite_a_value_that_overtook_it() {
        let mut pacer = TopicPacer::new(&Bridge::default());
        pacer.schedule_retry(outgoing_message(7, 1, true), [outgoing_message(7, 2, true)].into_iter(), Tick(0));
        pacer.record_finished(outgoing_message(7, 2, true));
        assert_eq!(take_due_messages(&mut pacer, 1_000), [(1, false)]);
    }

    #[test]
    fn retries_end_at_the_timeout_or_when_only_this_topic_is_refused() {
        let retries = |accepts_others: bool| {
            let mut pacer = TopicPacer::new(&Bridge { retry_cap: Duration::from_secs(1), ..Bridge::default() });
            let retry = |second: &u64| {
                if accepts_others {
                    pacer.record_finished(outgoing_message(8, 2, false));
                }
                pacer.take_due_message(Tick(second * 1_000));
                pacer.schedule_retry(outgoing_message(7, 1, false), empty(), Tick(second * 1_000))
            };
            (0..).take_while(retry).count()
        };
        assert_eq!((retries(true), retries(false)), (7, 60));
    }
}
