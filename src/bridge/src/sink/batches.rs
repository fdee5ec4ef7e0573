//! Groups messages into batches, and isolates the messages that a sink rejects.
//!
//! Each topic belongs to one lane, and each lane has one batch in flight, which preserves the order per topic. A
//! rejected batch is halved until a single message remains, unless the server names the rejected messages.
//!
//! Some rejections do not show whether the message or the endpoint is at fault. Such a message is *held*: it stays in
//! the queue while later messages are tried, and becomes a dead letter once the endpoint accepts one of them.

use nightjar_base::fnv1a;
use nightjar_broker::internal::{Reason, StoredEntry};
use nightjar_sink::{Record, Rejection};
use std::collections::{BTreeMap, HashSet, VecDeque};

/// Bytes that may be buffered in addition to two batches.
const SPARE_BYTES: usize = 4 << 20;

/// A message that is not acknowledged yet.
#[derive(Debug)]
pub(super) struct PendingMessage {
    pub(super) record: Record,
    /// `None` if the message has bypassed the queue.
    pub(super) entry: Option<StoredEntry>,
    /// The index of the message's topic rule.
    pub(super) rule: usize,
    /// Whether the message is held after an ambiguous rejection.
    pub(super) may_hold: bool,
    /// The sink has accepted a later message, so any error response turns this one into a dead letter.
    pub(super) is_last_attempt: bool,
    /// The message has failed alone during a search.
    pub(super) has_failed: bool,
}

impl PendingMessage {
    pub(super) fn sequence(&self) -> Option<u64> {
        self.record.origin.sequence
    }

    fn memory(&self) -> usize {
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
    /// The sizes of the next batches while a rejected batch is halved, last one first.
    sizes: Vec<usize>,
}

/// The messages that were read from the queue and are not acknowledged.
#[derive(Default)]
pub(super) struct Batches {
    lanes: Vec<Lane>,
    max_messages: usize,
    max_bytes: usize,
    /// Held messages with the reasons for their rejection, in order.
    held: Vec<(PendingMessage, String)>,
    /// How many held messages have failed with an error that blames no message.
    failed: usize,
    /// All messages on these topics are held, while other topics are tried.
    blocked: HashSet<String>,
    dead: VecDeque<DeadLetter>,
    /// The number of messages and their memory, including batches in flight.
    count: usize,
    memory: usize,
    /// How many of the messages have bypassed the queue.
    pub(super) unqueued: u64,
}

impl Batches {
    pub(super) fn new(lanes: usize, max_messages: usize, max_bytes: usize) -> Self {
        let lanes = (0..lanes).map(|_| Lane::default()).collect();
        Self { lanes, max_messages, max_bytes, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn has_room(&self) -> bool {
        self.memory < 2 * self.max_bytes + SPARE_BYTES
    }

    /// Whether further messages could not enlarge the next batch of any lane.
    pub(super) fn has_full_batch(&self) -> bool {
        self.lanes.iter().all(|lane| lane.items.len() >= self.max_messages)
    }

    /// Adds a message. `encoded` is the result of encoding it for the sink.
    pub(super) fn push(&mut self, item: PendingMessage, encoded: Result<(), (Reason, String)>) {
        self.count += 1;
        self.memory += item.memory();
        self.unqueued += u64::from(item.entry.is_none());
        match encoded {
            Ok(()) if self.blocked.contains(&item.record.topic) => self.held.push((item, String::new())),
            Ok(()) => self.lane_of(&item).items.push_back(item),
            Err((reason, why)) => self.dead.push_back(DeadLetter { item, why, reason }),
        }
    }

    fn lane_of(&mut self, item: &PendingMessage) -> &mut Lane {
        let count = self.lanes.len() as u64;
        let index = if count == 1 { 0 } else { fnv1a(item.record.topic.as_bytes()) % count };
        &mut self.lanes[index as usize]
    }

    /// Takes a batch from the idle lane with the oldest message.
    pub(super) fn next(&mut self, is_idle: impl Fn(usize) -> bool) -> Option<(usize, Vec<PendingMessage>)> {
        let ready = self.lanes.iter_mut().enumerate().filter(|(index, lane)| is_idle(*index) && !lane.items.is_empty());
        let (index, lane) = ready.min_by_key(|(_, lane)| lane.items.front().map(PendingMessage::sequence))?;
        let size = lane.sizes.pop().unwrap_or_else(|| {
            let mut bytes = 0;
            let fits = |item: &&PendingMessage| {
                bytes += item.record.size() + 1;
                bytes < self.max_bytes
            };
            lane.items.iter().take(self.max_messages).take_while(fits).count().max(1)
        });
        Some((index, lane.items.drain(..size).collect()))
    }

    /// Records that the sink has committed a batch, which also shows that the endpoint works.
    pub(super) fn accepted(&mut self, batch: &[PendingMessage]) {
        batch.iter().for_each(|item| self.forget(item));
        if batch.iter().any(|item| item.is_last_attempt) {
            // The suspect's topic works, so the other messages are no longer suspects.
            self.lanes.iter_mut().flat_map(|lane| &mut lane.items).for_each(|item| item.is_last_attempt = false);
        }
        self.release_held();
    }

    /// Records that the sink would accept a batch. It is written after the held messages are resolved.
    pub(super) fn probed(&mut self, lane: usize, batch: Vec<PendingMessage>) {
        self.lanes[lane].sizes.push(batch.len());
        self.put_back(lane, batch);
        self.release_held();
    }

    /// Records that the sink has accepted a control message, so the held topics are at fault.
    pub(super) fn blame_held(&mut self) {
        let topics: HashSet<&str> = self.held.iter().map(|(item, _)| item.record.topic.as_str()).collect();
        for item in self.lanes.iter_mut().flat_map(|lane| &mut lane.items) {
            item.is_last_attempt |= topics.contains(item.record.topic.as_str());
        }
        self.release_held();
    }

    /// The hashes of the local topics of the waiting and held messages.
    pub(super) fn topics(&self) -> impl Iterator<Item = u64> {
        let items = self.lanes.iter().flat_map(|lane| &lane.items).chain(self.held.iter().map(|(item, _)| item));
        items.map(|item| fnv1a(item.record.message.topic_bytes()))
    }

    fn release_held(&mut self) {
        self.blocked.clear();
        let has_failures = std::mem::take(&mut self.failed) > 0;
        if self.held.len() == 1 && !has_failures {
            return self.dead_letter_held();
        }
        // The endpoint may have rejected everything until just now, so each of these gets a last attempt.
        while let Some((item, _)) = self.held.pop() {
            let lane = self.lane_of(&item);
            lane.items.push_front(PendingMessage { may_hold: false, is_last_attempt: has_failures, ..item });
            lane.sizes.push(1);
        }
        if has_failures {
            self.lanes.iter_mut().for_each(|lane| lane.items.make_contiguous().sort_by_key(PendingMessage::sequence));
        }
    }

    /// Records that a batch keeps failing, although the error blames no message. `may_reorder` allows the next message
    /// of the same topic as a test.
    pub(super) fn failed(&mut self, lane: usize, mut batch: Vec<PendingMessage>, why: String, may_reorder: bool) {
        let is_alone = batch.len() == 1;
        let Some(item) = batch.pop_if(|item| is_alone && !item.is_last_attempt) else {
            return self.rejected(lane, batch, Rejection::Invalid, why);
        };
        let topic = item.record.topic.clone();
        self.held.push((PendingMessage { has_failed: true, ..item }, why));
        self.failed += 1;
        // Another topic is the better test, and trying it first cannot reorder this topic.
        if !may_reorder || self.lanes.iter().flat_map(|lane| &lane.items).any(|item| item.record.topic != topic) {
            let (same, others): (VecDeque<_>, _) =
                self.lanes[lane].items.drain(..).partition(|item| item.record.topic == topic);
            self.held.extend(same.into_iter().map(|item| (item, String::new())));
            self.lanes[lane].sizes = vec![1; others.len().min(1)];
            self.lanes[lane].items = others;
            self.blocked.insert(topic);
        }
    }

    /// Whether a search for failing messages is unfinished, or `batch` is its last step.
    pub(super) fn is_searching(&self, batch: &[PendingMessage]) -> bool {
        self.failed > 0 || batch.iter().any(|item| item.is_last_attempt)
    }

    /// The first error, if `max_attempts` messages have failed or no other message is left to try.
    pub(super) fn search_error(&self, max_attempts: usize) -> Option<String> {
        let has_ended = self.failed >= max_attempts || (self.failed > 0 && self.only_held().is_some());
        self.held.first().filter(|_| has_ended).map(|(_, why)| why.clone())
    }

    /// Records that the sink has rejected a batch of `lane`.
    pub(super) fn rejected(&mut self, lane: usize, batch: Vec<PendingMessage>, rejection: Rejection, why: String) {
        match <[PendingMessage; 1]>::try_from(batch) {
            Ok([item]) if rejection == Rejection::Ambiguous && item.may_hold => self.held.push((item, why)),
            Ok([item]) => {
                let reason = if rejection == Rejection::TooLarge { Reason::TooLarge } else { Reason::Rejected };
                self.dead.push_back(DeadLetter { item, why, reason });
            }
            Err(batch) => {
                self.lanes[lane].sizes.extend([batch.len().div_ceil(2), batch.len() / 2]);
                self.put_back(lane, batch);
            }
        }
    }

    /// Records that the sink has rejected the messages at these indexes. The others are written again.
    pub(super) fn blamed(
        &mut self,
        lane: usize,
        batch: Vec<PendingMessage>,
        rejection: Rejection,
        mut blamed: BTreeMap<usize, String>,
    ) {
        let mut others = Vec::new();
        for (index, item) in batch.into_iter().enumerate() {
            match blamed.remove(&index) {
                Some(why) => self.rejected(lane, vec![item], rejection, why),
                None => others.push(item),
            }
        }
        self.lanes[lane].sizes.extend(Some(others.len()).filter(|size| *size > 0));
        self.put_back(lane, others);
    }

    /// Returns a batch to the front of its lane.
    fn put_back(&mut self, lane: usize, batch: Vec<PendingMessage>) {
        batch.into_iter().rev().for_each(|item| self.lanes[lane].items.push_front(item));
    }

    /// If only held messages remain: their number, and the reason for the last rejection.
    pub(super) fn only_held(&self) -> Option<(usize, &str)> {
        self.held.last().filter(|_| self.held.len() == self.count).map(|(_, why)| (self.count, why.as_str()))
    }

    pub(super) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Turns the held messages into dead letters.
    pub(super) fn dead_letter_held(&mut self) {
        self.dead.extend(self.held.drain(..).map(|(item, why)| DeadLetter { item, why, reason: Reason::Rejected }));
    }

    pub(super) fn next_dead_letter(&mut self) -> Option<DeadLetter> {
        let letter = self.dead.pop_front()?;
        self.forget(&letter.item);
        Some(letter)
    }

    fn forget(&mut self, item: &PendingMessage) {
        self.count -= 1;
        self.unqueued -= u64::from(item.entry.is_none());
        self.memory -= item.memory();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_base::Wall;
    use nightjar_mqtt::Message;
    use nightjar_sink::Origin;

    fn batches_with(count: u64, max_bytes: usize) -> Batches {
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
                    rule: 0,
                    may_hold: true,
                    is_last_attempt: false,
                    has_failed: false,
                },
                Ok(()),
            );
        }
        batches
    }

    /// Writes all batches. Returns the stored messages and the dead letters.
    fn write(batches: &mut Batches, mut rejects: impl FnMut(u64) -> bool) -> (Vec<u64>, Vec<u64>) {
        let mut stored = Vec::new();
        while let Some((lane, batch)) = batches.next(|_| true) {
            if batch.iter().any(|item| rejects(item.sequence().unwrap_or_default())) {
                batches.rejected(lane, batch, Rejection::Ambiguous, String::new());
            } else {
                stored.extend(batch.iter().map(|item| item.sequence().unwrap_or_default()));
                batches.accepted(&batch);
            }
        }
        (
            stored,
            std::iter::from_fn(|| batches.next_dead_letter())
                .map(|letter| letter.item.sequence().unwrap_or_default())
                .collect(),
        )
    }

    #[test]
    fn any_set_of_bad_messages_is_isolated_and_the_rest_keeps_its_order() {
        for bad in 0..1 << 10 {
            let mut batches = batches_with(11, 1 << 20);
            let is_bad = |id: u64| bad & (1 << id) != 0;
            assert_eq!(write(&mut batches, is_bad), (0..11).partition(|id| !is_bad(*id)));
            assert_eq!((batches.len(), batches.memory), (0, 0));
        }
    }

    #[test]
    fn an_endpoint_that_rejects_everything_for_a_while_causes_no_dead_letters() {
        let mut batches = batches_with(20, 1 << 20);
        assert_eq!(write(&mut batches, |_| true), (vec![], vec![]));
        assert_eq!(batches.only_held(), Some((20, "")));
        let mut requests = 0;
        let (stored, dead) = write(&mut batches_with(20, 1 << 20), |_| {
            requests += 1;
            requests < 20
        });
        assert_eq!((stored.len(), dead), (20, vec![]));
    }

    #[test]
    fn a_batch_is_limited_by_bytes_but_never_empty() {
        for (max_bytes, size) in [(350, 3), (10, 1), (10_000, 8)] {
            assert_eq!(batches_with(20, max_bytes).next(|_| true).map(|(_, batch)| batch.len()), Some(size));
        }
    }
}
