//! Forwards live messages to the clients of other nodes. Each message arrives once and in order, as long as both
//! processes run.
//!
//! ```text
//! push ─► ForwardQueue (one per process) ─ numbered batch ─► ForwardDedup: drop duplicates ─► broker
//!               └── resent until acknowledged ──┘
//! ```
//! One batch is in flight to each process, and later messages wait for the next batch. This module does no I/O.

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use nightjar_base::{IncarnationId, SessionId, ShardId, Wall, fnv1a};
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::PublicationId;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// The maximum size of a batch, unless a single message is larger.
const MAX_BATCH_BYTES: usize = 256 * 1024;
/// The soft limit on the bytes queued for one receiving process. Above it, QoS 0 messages are dropped and publishers
/// are paused.
const SOFT_MAX_QUEUED_BYTES: usize = 32 * 1024 * 1024;
/// The hard limit on queued bytes per process. Above it, the receiver is considered stuck and every message is dropped.
const HARD_MAX_QUEUED_BYTES: usize = 4 * SOFT_MAX_QUEUED_BYTES;

/// A message for clients that are connected to another node.
#[derive(Clone, Debug, PartialEq)]
pub struct Forwarded {
    /// The message as it was published, with its quality of service and retain flag.
    pub message: Arc<Message>,
    /// Whether to deliver the message to the receiving node's non-shared subscriptions.
    pub plain: bool,
    /// The shared subscriptions (`$share/…`) for which the receiving node delivers the message to one member.
    pub groups: Vec<Arc<str>>,
    /// The number of nodes that have passed the message on because they had no subscriber left in its shared
    /// subscription.
    pub hops: u8,
    /// Identifies the client's QoS 2 publication, so that a retransmission can be recognized. `None` if the client
    /// cannot retransmit it.
    pub publication: Option<Publication>,
}

/// A QoS 2 publication of a persistent session. The client retransmits it if the outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Publication {
    /// The session, and the number of the publication within it.
    pub id: PublicationId,
    /// The digest of the message.
    pub digest: u64,
    /// Whether this is a retransmission by the client.
    pub again: bool,
}

impl Publication {
    /// Creates the publication with the given `number` within `session`. `again` marks a retransmission.
    #[must_use]
    pub fn new(session: (ShardId, SessionId), number: u64, message: &Message, again: bool) -> Self {
        Self { id: PublicationId { session, number }, digest: digest(message), again }
    }
}

/// Hashes a message, to distinguish different messages with the same packet identifier. The result is the same on every
/// node.
fn digest(message: &Message) -> u64 {
    let parts = [message.topic_bytes(), &[0], message.properties(), &[u8::from(message.retain)], message.payload()];
    fnv1a(parts.into_iter().flatten())
}

/// The outgoing messages for one process of another node.
#[derive(Debug, Default)]
pub struct ForwardQueue {
    queued_messages: VecDeque<Bytes>,
    /// The sending processes that have ended, and whose end must be announced to the receiver before any further
    /// messages.
    ended_incarnations: Vec<IncarnationId>,
    queued_bytes: usize,
    /// The batch that was sent and is not acknowledged yet.
    in_flight_batch: Option<Bytes>,
    last_batch_number: u64,
    /// The total number of messages that this queue has packed into batches.
    packed_messages: u64,
}

impl ForwardQueue {
    /// Appends a message. Returns false if the queue is full and the message was dropped.
    pub fn push(&mut self, forwarded: &Forwarded) -> bool {
        let is_droppable = forwarded.message.qos == QoS::AtMostOnce;
        if self.queued_bytes >= if is_droppable { SOFT_MAX_QUEUED_BYTES } else { HARD_MAX_QUEUED_BYTES } {
            return false;
        }
        let bytes = encode(forwarded);
        self.queued_bytes += bytes.len();
        self.queued_messages.push_back(bytes);
        true
    }

    /// Tells the receiver, before any further messages, to reject batches from the ended `incarnation`. The next
    /// messages may come from that incarnation's former clients, and the receiver may not know of its end yet.
    pub fn announce_end(&mut self, incarnation: IncarnationId) {
        self.ended_incarnations.push(incarnation);
    }

    /// Whether the queue is so long that publishers must be paused.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.queued_bytes >= SOFT_MAX_QUEUED_BYTES
    }

    /// The size of the queued messages and the batch in flight.
    pub fn waiting_bytes(&self) -> usize {
        self.queued_bytes + self.in_flight_batch.as_ref().map_or(0, Bytes::len)
    }

    /// The total number of messages that have been appended to this queue.
    #[must_use]
    pub fn pushed(&self) -> u64 {
        self.packed_messages + self.queued_messages.len() as u64
    }

    /// The total number of messages sent, including the batch in flight.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.packed_messages
    }

    /// The batch to send from `from` to `to`: the batch in flight if there is one, or else a new batch.
    pub fn next_batch(&mut self, from: IncarnationId, to: IncarnationId) -> Option<Bytes> {
        if self.in_flight_batch.is_none() {
            self.in_flight_batch =
                self.ended_incarnations.pop().map(|ended| encode_batch_header(ended, to, END_BATCH_NUMBER).freeze());
        }
        if self.in_flight_batch.is_none() && !self.queued_messages.is_empty() {
            self.last_batch_number += 1;
            let mut out = encode_batch_header(from, to, self.last_batch_number);
            while let Some(next) = self.queued_messages.front() {
                if out.len() > BATCH_HEADER_BYTES && out.len() + next.len() > MAX_BATCH_BYTES {
                    break;
                }
                out.extend_from_slice(next);
                self.queued_bytes -= next.len();
                self.queued_messages.pop_front();
                self.packed_messages += 1;
            }
            self.in_flight_batch = Some(out.freeze());
        }
        self.in_flight_batch.clone()
    }

    /// Removes the batch in flight after the receiver has acknowledged it. Returns whether more messages are queued.
    pub fn acknowledge(&mut self) -> bool {
        self.in_flight_batch = None;
        !self.queued_messages.is_empty()
    }

    /// Drops all messages, which then count as [sent](Self::sent). The receiver may already have the batch in flight.
    pub fn clear(&mut self) {
        *self = Self { last_batch_number: self.last_batch_number, packed_messages: self.pushed(), ..Self::default() };
    }
}

const BATCH_HEADER_BYTES: usize = 24;
/// The number of the empty batch that other nodes send on behalf of an ended process. The receiver then treats all
/// batches of that process as duplicates.
const END_BATCH_NUMBER: u64 = u64::MAX;

fn encode_batch_header(from: IncarnationId, to: IncarnationId, number: u64) -> BytesMut {
    let mut out = BytesMut::new();
    [from.0, to.0, number].into_iter().for_each(|field| out.put_u64_le(field));
    out
}

/// Drops duplicate batches by tracking the last batch number for each pair of sending and receiving incarnations.
#[derive(Debug, Default)]
pub struct ForwardDedup(HashMap<(IncarnationId, IncarnationId), u64>);

impl ForwardDedup {
    /// The incarnation that sent a batch. Batches from a fenced incarnation must be rejected, because its clients have
    /// retransmitted elsewhere and have published newer messages since.
    #[must_use]
    pub fn sender(mut payload: &[u8]) -> Option<IncarnationId> {
        payload.try_get_u64_le().ok().map(IncarnationId)
    }

    /// Whether a batch only [announces the end of its sender](ForwardQueue::announce_end).
    #[must_use]
    pub fn is_end(payload: &[u8]) -> bool {
        payload.len() == BATCH_HEADER_BYTES && payload.ends_with(&END_BATCH_NUMBER.to_le_bytes())
    }

    /// The messages of a batch for the process `own`. Empty if the batch was received before; `None` if it is for
    /// another process or cannot be decoded.
    pub fn accept(&mut self, own: IncarnationId, mut payload: Bytes) -> Option<Vec<Forwarded>> {
        let from = IncarnationId(payload.try_get_u64_le().ok()?);
        if payload.try_get_u64_le().ok()? != own.0 {
            return None;
        }
        let number = payload.try_get_u64_le().ok()?;
        // Track each pair of incarnations separately. A process that was fenced continues as a new incarnation, with
        // new queues and batch numbers.
        let last = self.0.entry((from, own)).or_default();
        if number <= *last {
            return Some(Vec::new());
        }
        let mut messages = Vec::new();
        while payload.has_remaining() {
            messages.push(decode(&mut payload)?);
        }
        *last = number;
        Some(messages)
    }

    /// Removes the batch numbers recorded for an incarnation that has ended.
    pub fn forget(&mut self, incarnation: IncarnationId) {
        self.0.retain(|(from, own), _| *from != incarnation && *own != incarnation);
    }
}

const FLAG_NON_SHARED_DELIVERY: u8 = 4;
const FLAG_RETAIN: u8 = 8;
const FLAG_HAS_EXPIRY: u8 = 16;
const FLAG_HAS_PUBLICATION: u8 = 32;
const FLAG_RETRANSMITTED: u8 = 64;
/// The record only adds shared subscriptions to the previous record. Its message is empty.
const FLAG_CONTINUATION: u8 = 128;

const MAX_GROUPS_PER_RECORD: usize = u8::MAX as usize;

/// Encodes a message as one record, followed by continuation records if its shared subscriptions do not fit.
fn encode(forwarded: &Forwarded) -> Bytes {
    let mut out = BytesMut::with_capacity(64 + forwarded.message.size());
    let mut groups = forwarded.groups.chunks(MAX_GROUPS_PER_RECORD);
    encode_record(&mut out, forwarded, groups.next().unwrap_or_default());
    for groups in groups {
        encode_continuation(&mut out, groups);
    }
    out.freeze()
}

/// Encodes a continuation record with no hops, and with an empty topic, properties and payload.
fn encode_continuation(out: &mut BytesMut, groups: &[Arc<str>]) {
    out.put_slice(&[FLAG_CONTINUATION, 0]);
    (0..3).for_each(|_| put_length_prefixed(out, &[]));
    put_groups(out, groups);
}

fn encode_record(out: &mut BytesMut, forwarded: &Forwarded, groups: &[Arc<str>]) {
    let Forwarded { message, plain, hops, .. } = forwarded;
    let publication = forwarded.publication;
    let flag = |is_set: bool, bit| if is_set { bit } else { 0 };
    let again = publication.is_some_and(|publication| publication.again);
    out.put_u8(
        message.qos as u8
            | flag(*plain, FLAG_NON_SHARED_DELIVERY)
            | flag(message.retain, FLAG_RETAIN)
            | flag(message.expires.is_some(), FLAG_HAS_EXPIRY)
            | flag(publication.is_some(), FLAG_HAS_PUBLICATION)
            | flag(again, FLAG_RETRANSMITTED),
    );
    out.put_u8(*hops);
    for part in [message.topic_bytes(), message.properties(), message.payload()] {
        put_length_prefixed(out, part);
    }
    if let Some(expires) = message.expires {
        out.put_u64_le(expires.0);
    }
    if let Some(Publication { id, digest, .. }) = publication {
        out.put_u16_le(id.session.0.0);
        out.put_u64_le(id.session.1.0);
        out.put_u64_le(id.number);
        out.put_u64_le(digest);
    }
    put_groups(out, groups);
}

fn put_groups(out: &mut BytesMut, groups: &[Arc<str>]) {
    out.put_u8(u8::try_from(groups.len()).expect("a record has at most `MAX_GROUPS_PER_RECORD` groups"));
    groups.iter().for_each(|group| put_length_prefixed(out, group.as_bytes()));
}

fn put_length_prefixed(out: &mut BytesMut, part: &[u8]) {
    out.put_u32_le(u32::try_from(part.len()).expect("parts of an MQTT packet have less than 256 MiB"));
    out.extend_from_slice(part);
}

/// Decodes a record and its continuation records.
fn decode(input: &mut Bytes) -> Option<Forwarded> {
    let mut forwarded = decode_record(input)?;
    while input.first().is_some_and(|flags| flags & FLAG_CONTINUATION != 0) {
        forwarded.groups.extend(decode_record(input)?.groups);
    }
    Some(forwarded)
}

fn decode_record(input: &mut Bytes) -> Option<Forwarded> {
    let (flags, hops) = (input.try_get_u8().ok()?, input.try_get_u8().ok()?);
    let is_set = |bit| flags & bit != 0;
    let (topic, properties, payload) =
        (get_length_prefixed(input)?, get_length_prefixed(input)?, get_length_prefixed(input)?);
    let mut message = Message::new(std::str::from_utf8(&topic).ok()?, &properties, &payload);
    message.qos = QoS::from_bits(flags & 3)?;
    message.retain = is_set(FLAG_RETAIN);
    message.expires = if is_set(FLAG_HAS_EXPIRY) { Some(Wall(input.try_get_u64_le().ok()?)) } else { None };
    let publication = if is_set(FLAG_HAS_PUBLICATION) {
        Some(decode_publication(input, is_set(FLAG_RETRANSMITTED)).ok()?)
    } else {
        None
    };
    let count = input.try_get_u8().ok()?;
    let group = |_| Some(Arc::from(std::str::from_utf8(&get_length_prefixed(input)?).ok()?));
    let groups = (0..count).map(group).collect::<Option<_>>()?;
    Some(Forwarded { message: Arc::new(message), plain: is_set(FLAG_NON_SHARED_DELIVERY), groups, hops, publication })
}

fn decode_publication(input: &mut Bytes, again: bool) -> Result<Publication, TryGetError> {
    let session = (ShardId(input.try_get_u16_le()?), SessionId(input.try_get_u64_le()?));
    let id = PublicationId { session, number: input.try_get_u64_le()? };
    Ok(Publication { id, digest: input.try_get_u64_le()?, again })
}

fn get_length_prefixed(input: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(input.try_get_u32_le().ok()?).ok()?;
    (length <= input.len()).then(|| input.split_to(length))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const INCARNATION_A: IncarnationId = IncarnationId(1);
    const INCARNATION_B: IncarnationId = IncarnationId(2);

    fn forwarded_message(number: u8, size: usize) -> Forwarded {
        let mut message = Message::new("a/topic", &[number], &vec![number; size]);
        (message.qos, message.retain, message.expires) = (QoS::ExactlyOnce, number.is_multiple_of(2), Some(Wall(7)));
        let id = PublicationId { session: (ShardId(3), SessionId(4)), number: 5 };
        let publication = Some(Publication { id, digest: 6, again: true });
        Forwarded { message: Arc::new(message), plain: true, groups: vec!["$share/g/a/+".into()], hops: 1, publication }
    }

    #[test]
    fn repeated_batches_deliver_each_message_once_and_in_order() {
        let (mut queue, mut dedup) = (ForwardQueue::default(), ForwardDedup::default());
        let all: Vec<_> = (0..9).map(|number| forwarded_message(number, 100_000)).collect();
        assert!(all.iter().all(|one| queue.push(one)));
        let mut received = Vec::new();
        while let Some(batch) = queue.next_batch(INCARNATION_A, INCARNATION_B) {
            assert!(batch.len() <= MAX_BATCH_BYTES);
            assert_eq!(ForwardDedup::sender(&batch), Some(INCARNATION_A));
            received.extend(dedup.accept(INCARNATION_B, batch.clone()).unwrap());
            assert_eq!(dedup.accept(INCARNATION_B, batch.clone()), Some(Vec::new()));
            assert_eq!(dedup.accept(INCARNATION_A, batch.clone()), None, "it is for another process");
            assert_eq!(queue.next_batch(INCARNATION_A, INCARNATION_B), Some(batch), "resent until acknowledged");
            queue.acknowledge();
            assert_eq!((queue.sent(), queue.pushed()), (received.len() as u64, 9));
        }
        assert_eq!(received, all);
        assert_eq!(queue.queued_bytes, 0);
    }

    #[test]
    fn a_message_keeps_any_number_of_shared_subscriptions() {
        for count in [0, 255, 256, 510, 511, 2_000] {
            let groups = (0..count).map(|number| Arc::from(format!("$share/{number}/a/+"))).collect();
            let sent = vec![Forwarded { groups, ..forwarded_message(1, 10) }, forwarded_message(2, 10)];
            let mut queue = ForwardQueue::default();
            assert!(sent.iter().all(|one| queue.push(one)));
            let batch = queue.next_batch(INCARNATION_A, INCARNATION_B).unwrap();
            let received = ForwardDedup::default().accept(INCARNATION_B, batch);
            assert_eq!(received.as_ref(), Some(&sent), "{count} groups");
        }
    }

    #[test]
    fn compact_continuation_records_do_not_repeat_the_payload() {
        const PAYLOAD_BYTES: usize = 1 << 20;
        let groups = (0..2_000).map(|number| Arc::from(format!("$share/{number}/a/+"))).collect();
        let mut queue = ForwardQueue::default();
        assert!(queue.push(&Forwarded { groups, ..forwarded_message(1, PAYLOAD_BYTES) }));
        assert!(queue.waiting_bytes() < 2 * PAYLOAD_BYTES, "{} bytes", queue.waiting_bytes());
    }

    #[test]
    fn each_incarnation_has_separate_batch_numbers() {
        const INCARNATION_C: IncarnationId = IncarnationId(3);
        let (one, mut dedup) = (forwarded_message(1, 10), ForwardDedup::default());
        for own in [INCARNATION_B, INCARNATION_C] {
            let mut queue = ForwardQueue::default();
            queue.push(&one);
            let batch = queue.next_batch(INCARNATION_A, own).unwrap();
            assert_eq!(dedup.accept(own, batch.clone()), Some(vec![one.clone()]));
            assert_eq!(dedup.accept(own, batch), Some(Vec::new()));
        }
        assert_eq!(dedup.0.len(), 2);
        dedup.forget(INCARNATION_B);
        assert_eq!(dedup.0.len(), 1);
        dedup.forget(INCARNATION_A);
        assert_eq!(dedup.0.len(), 0);
    }

    #[test]
    fn a_dropped_batch_is_ignored_after_a_later_one() {
        let (mut queue, mut dedup) = (ForwardQueue::default(), ForwardDedup::default());
        queue.push(&forwarded_message(1, 10));
        let dropped = queue.next_batch(INCARNATION_A, INCARNATION_B).unwrap();
        queue.push(&forwarded_message(2, 10));
        queue.clear();
        assert_eq!((queue.sent(), queue.waiting_bytes(), queue.next_batch(INCARNATION_A, INCARNATION_B)), (2, 0, None));
        queue.push(&forwarded_message(3, 10));
        assert_eq!(
            dedup.accept(INCARNATION_B, queue.next_batch(INCARNATION_A, INCARNATION_B).unwrap()),
            Some(vec![forwarded_message(3, 10)])
        );
        assert_eq!(dedup.accept(INCARNATION_B, dropped), Some(Vec::new()));
    }

    #[test]
    fn the_end_of_a_process_is_announced_before_the_next_messages() {
        const ENDED_INCARNATION: IncarnationId = IncarnationId(3);
        let (mut late, mut queue, mut dedup) =
            (ForwardQueue::default(), ForwardQueue::default(), ForwardDedup::default());
        late.push(&forwarded_message(1, 10));
        queue.push(&forwarded_message(2, 10));
        queue.announce_end(ENDED_INCARNATION);
        for expected in [vec![], vec![forwarded_message(2, 10)]] {
            let batch = queue.next_batch(INCARNATION_A, INCARNATION_B).unwrap();
            assert_eq!(ForwardDedup::is_end(&batch), expected.is_empty());
            assert_eq!(dedup.accept(INCARNATION_B, batch), Some(expected));
            assert_eq!(
                dedup.accept(INCARNATION_B, late.next_batch(ENDED_INCARNATION, INCARNATION_B).unwrap()),
                Some(Vec::new())
            );
            queue.acknowledge();
        }
        assert_eq!((queue.sent(), queue.next_batch(INCARNATION_A, INCARNATION_B)), (1, None));
    }

    #[test]
    fn a_truncated_batch_is_refused() {
        let mut queue = ForwardQueue::default();
        queue.push(&forwarded_message(1, 10));
        let batch = queue.next_batch(INCARNATION_A, INCARNATION_B).unwrap();
        for cut in BATCH_HEADER_BYTES + 1..batch.len() {
            assert_eq!(ForwardDedup::default().accept(INCARNATION_B, batch.slice(..cut)), None);
        }
    }

    #[test]
    fn the_queue_is_bounded() {
        let mut queue = ForwardQueue::default();
        let large = forwarded_message(1, 1 << 20);
        let mut qos0 = large.clone();
        Arc::make_mut(&mut qos0.message).qos = QoS::AtMostOnce;
        while !queue.is_behind() {
            assert!(queue.push(&qos0));
        }
        assert!(!queue.push(&qos0));
        while queue.push(&large) {}
        assert!(queue.queued_bytes <= HARD_MAX_QUEUED_BYTES + (2 << 20));
    }
}
