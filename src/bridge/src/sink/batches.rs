//! Groups messages into batches, and isolates the messages that a sink rejects.
//!
//! Each topic belongs to one lane, and each lane has one batch in flight, which preserves the order per topic. A
//! rejected batch is halved until a single message remains, unless the server names the rejected messages.
//!
//! Some rejections do not show whether the message or the endpoint is at fault. Such a message is *held*: it stays in
//! the queue while later messages are tried, and becomes a dead letter once the endpoint accepts one of them.

use crate::sink::memory::Reservation;
use nightjar_base::fnv1a;
use nightjar_broker::{Reason, StoredEntry};
use nightjar_sink::{Record, Rejection};
use std::collections::{BTreeMap, HashSet, VecDeque};

/// How many bytes of messages may be buffered in addition to two full batches.
const EXTRA_BUFFER_BYTES: usize = 4 << 20;
/// How far one read may exceed the buffer. It fits a page of the queue, unless expressions have enlarged its messages.
const MAX_EXCESS_BYTES: usize = 8 << 20;

/// A message that was read from this broker, and that the sink has not committed yet.
#[derive(Debug)]
pub(super) struct PendingMessage {
    pub(super) record: Record,
    /// The message's entry in the queue. `None` for a QoS 0 message that has bypassed the queue.
    pub(super) entry: Option<StoredEntry>,
    /// The index of the message's topic rule.
    pub(super) rule_index: usize,
    /// Whether to keep the message queued after a rejection that may be the endpoint's fault.
    pub(super) may_hold_if_rejected: bool,
    /// The sink has accepted a later message, so any error response turns this one into a dead letter.
    pub(super) is_last_attempt: bool,
    /// A batch with only this message has failed during the search for the cause of repeated errors.
    pub(super) has_failed_alone: bool,
    /// The sink has rejected this message for its size.
    pub(super) is_too_large: bool,
    pub(super) reservation: Reservation,
}

impl PendingMessage {
    pub(super) fn sequence(&self) -> Option<u64> {
        self.record.origin.sequence
    }

    fn into_dead_letter(self, why: String) -> DeadLetter {
        DeadLetter { reason: if self.is_too_large { Reason::TooLarge } else { Reason::Rejected }, item: self, why }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.record.message.size() + self.record.size()
    }
}

/// A message that the sink will never accept.
#[derive(Debug)]
pub(super) struct DeadLetter {
    pub(super) item: PendingMessage,
    pub(super) why: String,
    pub(super) reason: Reason,
}

#[derive(Default)]
struct Lane {
    items: VecDeque<PendingMessage>,
    /// The sizes of the next batches while a rejected batch is being bisected. The last element is used first.
    next_batch_sizes: Vec<usize>,
}

/// The messages that were read from the queue and are not acknowledged.
#[derive(Default)]
pub(super) struct Batches {
    lanes: Vec<Lane>,
    max_messages: usize,
    max_bytes: usize,
    /// A message below this size that the sink finds too large is held, because the sink's limit may be wrong.
    pub(super) min_expected_limit_bytes: usize,
    /// Rejected messages that stay queued until it is known whether the endpoint works, in order, each with its error.
    held_messages: Vec<(PendingMessage, String)>,
    /// How many of the `held_messages` failed with a general error, rather than a rejection of their content.
    failed_held_count: usize,
    /// The topics whose messages are all held back while the sink is tested with other topics.
    blocked_topics: HashSet<String>,
    dead_letters: VecDeque<DeadLetter>,
    /// The number of buffered messages, including batches in flight. `memory_bytes` is the memory that they use.
    message_count: usize,
    memory_bytes: usize,
    /// How many of the buffered messages are QoS 0 messages that have bypassed the queue.
    pub(super) unqueued_count: u64,
}

impl Batches {
    pub(super) fn new(lanes: usize, max_messages: usize, max_bytes: usize) -> Self {
        let lanes = (0..lanes).map(|_| Lane::default()).collect();
        Self { lanes, max_messages, max_bytes, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.message_count
    }

    pub(super) fn has_buffer_room(&self) -> bool {
        self.memory_bytes < 2 * self.max_bytes + EXTRA_BUFFER_BYTES
    }

    /// Whether the rest of a page that was read must stay in the queue.
    pub(super) fn is_overfull(&self) -> bool {
        self.memory_bytes >= 2 * self.max_bytes + EXTRA_BUFFER_BYTES + MAX_EXCESS_BYTES
    }

    /// Whether further messages could not enlarge the next batch of any lane.
    pub(super) fn has_full_batch(&self) -> bool {
        self.lanes.iter().all(|lane| lane.items.len() >= self.max_messages)
    }

    /// Adds a message. `encoded` is the result of encoding it for the sink.
    pub(super) fn push(&mut self, item: PendingMessage, encoded: Result<(), (Reason, String)>) {
        self.message_count += 1;
        self.memory_bytes += item.memory_bytes();
        self.unqueued_count += u64::from(item.entry.is_none());
        match encoded {
            Ok(()) if self.blocked_topics.contains(&item.record.topic) => {
                self.held_messages.push((item, String::new()))
            }
            Ok(()) => self.lane_of(&item).items.push_back(item),
            Err((reason, why)) => self.dead_letters.push_back(DeadLetter { item, why, reason }),
        }
    }

    fn lane_of(&mut self, item: &PendingMessage) -> &mut Lane {
        let count = self.lanes.len() as u64;
        let index = if count == 1 { 0 } else { fnv1a(item.record.topic.as_bytes()) % count };
        &mut self.lanes[index as usize]
    }

    /// Takes the next batch from the idle lane (topic partition) with the oldest message. Also returns the lane's
    /// index. `limit_bytes` applies in addition to the configured limits.
    pub(super) fn take_next_batch(
        &mut self,
        limit_bytes: usize,
        is_idle: impl Fn(usize) -> bool,
    ) -> Option<(usize, Vec<PendingMessage>)> {
        let ready = self.lanes.iter_mut().enumerate().filter(|(index, lane)| is_idle(*index) && !lane.items.is_empty());
        let (index, lane) = ready.min_by_key(|(_, lane)| lane.items.front().map(PendingMessage::sequence))?;
        let size = lane.next_batch_sizes.pop().unwrap_or_else(|| {
            let mut bytes = 0;
            let fits = |item: &&PendingMessage| {
                bytes += item.record.size() + 1;
                bytes < self.max_bytes.min(limit_bytes)
            };
            lane.items.iter().take(self.max_messages).take_while(fits).count().max(1)
        });
        Some((index, lane.items.drain(..size).collect()))
    }

    /// Records that the sink has committed a batch, which also shows that the endpoint works.
    pub(super) fn record_accepted(&mut self, batch: &[PendingMessage]) {
        batch.iter().for_each(|item| self.remove_from_totals(item));
        if batch.iter().any(|item| item.is_last_attempt) {
            // A suspected message has succeeded on its last attempt, so the other messages are no longer suspected.
            self.lanes.iter_mut().flat_map(|lane| &mut lane.items).for_each(|item| item.is_last_attempt = false);
        }
        self.release_held_messages();
    }

    /// Records that a trial write, which is not committed, has succeeded. The batch is written after the held messages
    /// are resolved.
    pub(super) fn record_probe_accepted(&mut self, lane: usize, batch: Vec<PendingMessage>) {
        self.lanes[lane].next_batch_sizes.push(batch.len());
        self.put_back_batch(lane, batch);
        self.release_held_messages();
    }

    /// Records that the sink has accepted a test message of another topic, so the topics of the held messages are at
    /// fault.
    pub(super) fn blame_held_topics(&mut self) {
        let topics: HashSet<&str> = self.held_messages.iter().map(|(item, _)| item.record.topic.as_str()).collect();
        for item in self.lanes.iter_mut().flat_map(|lane| &mut lane.items) {
            item.is_last_attempt |= topics.contains(item.record.topic.as_str());
        }
        self.release_held_messages();
    }

    /// The hashes of the local topics of the waiting and held messages.
    pub(super) fn topic_hashes(&self) -> impl Iterator<Item = u64> {
        let items =
            self.lanes.iter().flat_map(|lane| &lane.items).chain(self.held_messages.iter().map(|(item, _)| item));
        items.map(|item| fnv1a(item.record.message.topic_bytes()))
    }

    fn release_held_messages(&mut self) {
        self.blocked_topics.clear();
        let has_failures = std::mem::take(&mut self.failed_held_count) > 0;
        if self.held_messages.len() == 1 && !has_failures {
            return self.dead_letter_held();
        }
        // The endpoint may have rejected everything until just now, so each held message gets a last attempt.
        while let Some((item, _)) = self.held_messages.pop() {
            let lane = self.lane_of(&item);
            lane.items.push_front(PendingMessage {
                may_hold_if_rejected: false,
                is_last_attempt: has_failures,
                ..item
            });
            lane.next_batch_sizes.push(1);
        }
        if has_failures {
            self.lanes.iter_mut().for_each(|lane| lane.items.make_contiguous().sort_by_key(PendingMessage::sequence));
        }
    }

    /// Records that a batch keeps failing with an error that names no message. With `may_reorder`, the next message of
    /// the same topic may be sent first to test the endpoint.
    pub(super) fn record_failed(
        &mut self,
        lane: usize,
        mut batch: Vec<PendingMessage>,
        why: String,
        may_reorder: bool,
    ) {
        let is_alone = batch.len() == 1;
        let Some(item) = batch.pop_if(|item| is_alone && !item.is_last_attempt) else {
            return self.record_rejected(lane, batch, Rejection::Invalid, why);
        };
        let topic = item.record.topic.clone();
        self.held_messages.push((PendingMessage { has_failed_alone: true, ..item }, why));
        self.failed_held_count += 1;
        // A message of another topic tests the endpoint better, and sending it first cannot reorder this topic.
        if !may_reorder || self.lanes.iter().flat_map(|lane| &lane.items).any(|item| item.record.topic != topic) {
            let (same, others): (VecDeque<_>, _) =
                self.lanes[lane].items.drain(..).partition(|item| item.record.topic == topic);
            self.held_messages.extend(same.into_iter().map(|item| (item, String::new())));
            self.lanes[lane].next_batch_sizes = vec![1; others.len().min(1)];
            self.lanes[lane].items = others;
            self.blocked_topics.insert(topic);
        }
    }

    /// Whether the bridge is still searching for the message that causes repeated errors. Also true if `batch` is the
    /// last step of that search.
    pub(super) fn is_searching_for_culprit(&self, batch: &[PendingMessage]) -> bool {
        self.failed_held_count > 0 || batch.iter().any(|item| item.is_last_attempt)
    }

    /// The error with which to give up the search for a failing message, once `max_attempts` messages have failed or no
    /// other message is left to try.
    pub(super) fn error_if_search_exhausted(&self, max_attempts: usize) -> Option<String> {
        let has_ended = self.failed_held_count >= max_attempts
            || (self.failed_held_count > 0 && self.held_if_nothing_else().is_some());
        self.held_messages.first().filter(|_| has_ended).map(|(_, why)| why.clone())
    }

    /// Records that the sink has rejected a batch of `lane`.
    pub(super) fn record_rejected(
        &mut self,
        lane: usize,
        batch: Vec<PendingMessage>,
        rejection: Rejection,
        why: String,
    ) {
        match <[PendingMessage; 1]>::try_from(batch) {
            Ok([mut item]) => {
                item.is_too_large = rejection == Rejection::TooLarge;
                let is_ambiguous = rejection == Rejection::Ambiguous
                    || (item.is_too_large && item.record.size() < self.min_expected_limit_bytes);
                match is_ambiguous && item.may_hold_if_rejected {
                    true => self.held_messages.push((item, why)),
                    false => self.dead_letters.push_back(item.into_dead_letter(why)),
                }
            }
            Err(batch) => {
                self.lanes[lane].next_batch_sizes.extend([batch.len().div_ceil(2), batch.len() / 2]);
                self.put_back_batch(lane, batch);
            }
        }
    }

    /// Records that the sink has rejected the messages at the indexes in `blamed`. The rest of the batch is written
    /// again.
    pub(super) fn record_rejected_messages(
        &mut self,
        lane: usize,
        batch: Vec<PendingMessage>,
        rejection: Rejection,
        mut blamed: BTreeMap<usize, String>,
    ) {
        let mut others = Vec::new();
        for (index, item) in batch.into_iter().enumerate() {
            match blamed.remove(&index) {
                Some(why) => self.record_rejected(lane, vec![item], rejection, why),
                None => others.push(item),
            }
        }
        self.lanes[lane].next_batch_sizes.extend(Some(others.len()).filter(|size| *size > 0));
        self.put_back_batch(lane, others);
    }

    /// Returns a batch to the front of its lane.
    fn put_back_batch(&mut self, lane: usize, batch: Vec<PendingMessage>) {
        batch.into_iter().rev().for_each(|item| self.lanes[lane].items.push_front(item));
    }

    /// If every remaining message is held after a rejection, returns their number and the reason for the last
    /// rejection.
    pub(super) fn held_if_nothing_else(&self) -> Option<(usize, &str)> {
        self.held_messages
            .last()
            .filter(|_| self.held_messages.len() == self.message_count)
            .map(|(_, why)| (self.message_count, why.as_str()))
    }

    pub(super) fn holds_topic_of(&self, item: &PendingMessage) -> bool {
        self.held_messages.iter().any(|(held, _)| held.record.topic == item.record.topic)
    }

    pub(super) fn has_held_messages(&self) -> bool {
        !self.held_messages.is_empty()
    }

    /// Turns the held messages into dead letters.
    pub(super) fn dead_letter_held(&mut self) {
        self.dead_letters.extend(self.held_messages.drain(..).map(|(item, why)| item.into_dead_letter(why)));
    }

    pub(super) fn take_dead_letter(&mut self) -> Option<DeadLetter> {
        let letter = self.dead_letters.pop_front()?;
        self.remove_from_totals(&letter.item);
        Some(letter)
    }

    fn remove_from_totals(&mut self, item: &PendingMessage) {
        self.message_count -= 1;
        self.unqueued_count -= u64::from(item.entry.is_none());
        self.memory_bytes -= item.memory_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_base::Wall;
    use nightjar_mqtt::Message;
    use nightjar_sink::Origin;

    fn batches_with_messages(count: u64, max_bytes: usize) -> Batches {
        let mut batches = Batches::new(1, 8, max_bytes);
        for sequence in 0..count {
            let record = Record::new(
                Message::new("t", &[], &[0; 98]),
                "t".into(),
                Origin::new((0, 0), Some(sequence), None),
                Wall(0),
            );
            batches.push(
                PendingMessage {
                    record,
                    entry: None,
                    rule_index: 0,
                    may_hold_if_rejected: true,
                    is_last_attempt: false,
                    has_failed_alone: false,
                    is_too_large: false,
                    reservation: Reservation::default(),
                },
                Ok(()),
            );
        }
        batches
    }

    /// Writes all batches to a simulated sink. Returns the sequence numbers of the stored messages and the dead
    /// letters.
    fn write_all_batches(batches: &mut Batches, mut rejects: impl FnMut(u64) -> bool) -> (Vec<u64>, Vec<u64>) {
        let mut stored = Vec::new();
        while let Some((lane, batch)) = batches.take_next_batch(usize::MAX, |_| true) {
            if batch.iter().any(|item| rejects(item.sequence().unwrap_or_default())) {
                batches.record_rejected(lane, batch, Rejection::Ambiguous, String::new());
            } else {
                stored.extend(batch.iter().map(|item| item.sequence().unwrap_or_default()));
                batches.record_accepted(&batch);
            }
        }
        (
            stored,
            std::iter::from_fn(|| batches.take_dead_letter())
                .map(|letter| letter.item.sequence().unwrap_or_default())
                .collect(),
        )
    }

    #[test]
    fn any_set_of_bad_messages_is_isolated_and_the_rest_keeps_its_order() {
        for bad in 0..1 << 10 {
            let mut batches = batches_with_messages(11, 1 << 20);
            let is_bad = |id: u64| bad & (1 << id) != 0;
            assert_eq!(write_all_batches(&mut batches, is_bad), (0..11).partition(|id| !is_bad(*id)));
            assert_eq!((batches.len(), batches.memory_bytes), (0, 0));
        }
    }

    #[test]
    fn an_endpoint_that_rejects_everything_for_a_while_causes_no_dead_letters() {
        let mut batches = batches_with_messages(20, 1 << 20);
        assert_eq!(write_all_batches(&mut batches, |_| true), (vec![], vec![]));
        assert_eq!(batches.held_if_nothing_else(), Some((20, "")));
        let mut requests = 0;
        let (stored, dead) = write_all_batches(&mut batches_with_messages(20, 1 << 20), |_| {
            requests += 1;
            requests < 20
        });
        assert_eq!((stored.len(), dead), (20, vec![]));
    }

    #[test]
    fn a_batch_is_limited_by_bytes_but_never_empty() {
        for (max_bytes, size) in [(350, 3), (10, 1), (10_000, 8)] {
            assert_eq!(
                batches_with_messages(20, max_bytes)
                    .take_next_batch(usize::MAX, |_| true)
                    .map(|(_, batch)| batch.len()),
                Some(size)
            );
        }
    }
}
