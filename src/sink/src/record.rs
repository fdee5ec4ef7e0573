//! A message for a sink, with a time and an ID that are the same on every attempt.

use nightjar_base::{Wall, fnv1a, hex};
use nightjar_expression::Input;
use nightjar_mqtt::Message;
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_policy::{Direction, Stamp};
use ring::digest::{Context, SHA256};

/// 2020-01-01, the earliest time that is accepted from an untimed stamp. Stamps of early releases are counters, which
/// would be read as times long before that.
const EARLIEST_UNTIMED_STAMP_TIME: Wall = Wall(1_577_836_800_000);
/// How many bits of a stamp number count the messages of one process within a millisecond.
const COUNTER_BITS: u32 = 11;
const IDEMPOTENCY_ID_BYTES: usize = 16;

/// Identifies a message among all messages of all brokers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The IDs of the broker and the session that own the queue.
    pub queue: (u64, u64),
    /// The message's sequence number in the queue. QoS 0 messages that bypass the queue have none.
    pub sequence: Option<u64>,
    /// The stamp that says where and when the message was published. The broker's `$SYS` messages have none.
    pub stamp: Option<Stamp>,
    /// Distinguishes messages that have neither a sequence nor a stamp.
    pub nonce: u64,
    /// The arrival time in microseconds, which replaces the stamp in the ID. Messages of older releases have none.
    pub arrived: Option<u64>,
    /// For a replayed dead letter: its original session ID and sequence number, which determine its idempotency ID.
    pub first_position: Option<(u64, u64)>,
}

impl Origin {
    /// Creates an origin with a nonce of 0.
    #[must_use]
    pub fn new(queue: (u64, u64), sequence: Option<u64>, stamp: Option<Stamp>) -> Self {
        Self { queue, sequence, stamp, nonce: 0, arrived: None, first_position: None }
    }

    /// The message's stamp, if its idempotency ID is derived from the stamp rather than from the arrival time.
    pub(crate) fn identifying_stamp(&self) -> Option<Stamp> {
        self.stamp.filter(|_| self.arrived.is_none())
    }

    fn session_and_sequence(&self) -> (u64, u64) {
        self.first_position.unwrap_or((self.queue.1, self.sequence.unwrap_or(0)))
    }

    /// The arrival time in nanoseconds since 1970, if the origin has one.
    #[must_use]
    pub fn time_ns(&self, now: Wall) -> Option<u64> {
        let stamped = |stamp: Stamp| arrival_ns(&stamp, now);
        let Some(micros) = self.arrived else { return self.stamp.and_then(stamped) };
        // The sequence number supplies the nanoseconds, which keeps timestamps distinct even if the nodes' clocks
        // differ.
        let arrived = micros.saturating_mul(1_000).saturating_add(self.session_and_sequence().1 % 1_000);
        // A message from another Nightjar broker keeps its publication time, unless that is after its arrival.
        let published = self.stamp.filter(|stamp| stamp.hops > 0).and_then(stamped);
        Some(published.map_or(arrived, |published| published.min(arrived)))
    }

    /// The idempotency ID of `message`. It does not depend on the bridge's settings.
    #[must_use]
    pub fn id(&self, message: &Message) -> String {
        let (node, number) =
            self.identifying_stamp().map_or((0, self.arrived.unwrap_or(0)), |stamp| (stamp.node, stamp.number));
        let (session, sequence) = self.session_and_sequence();
        let topic = fnv1a(message.topic_bytes());
        let mut hash = Context::new(&SHA256);
        for part in [self.queue.0, session, sequence, node, number, self.nonce, topic] {
            hash.update(&part.to_be_bytes());
        }
        hash.update(message.payload());
        format!("msg_{}", hex(&hash.finish().as_ref()[..IDEMPOTENCY_ID_BYTES]))
    }
}

/// A message for a sink.
#[derive(Clone, Debug)]
pub struct Record {
    /// The message with its local topic, and without the broker's internal properties.
    pub message: Message,
    /// The topic after the bridge's rules have mapped it.
    pub topic: String,
    /// The message's identity.
    pub origin: Origin,
    /// The arrival time in nanoseconds since 1970. For an HTTP sink, the result of the `time` expression replaces it.
    pub time_ns: u64,
    /// The record's part of a request body, or `None` if the payload is sent unchanged.
    pub(crate) encoded_body: Option<Vec<u8>>,
    pub(crate) mapped_output: Option<Box<MappedOutput>>,
    /// The bytes that the sink's protocol adds to each row or Kafka record of this message.
    pub(crate) overhead_bytes: usize,
}

/// The result of a sink's expressions for one message.
#[derive(Clone, Debug, Default)]
pub(crate) struct MappedOutput {
    /// The time and body of each row or Kafka record that the message produces.
    pub(crate) readings: Vec<Reading>,
    /// The index of the first reading, if these are only a part of the message's readings.
    pub(crate) first_index: Option<usize>,
    /// The result of the expression in the setting `kafka_key`, if that is set.
    pub(crate) key: Option<Option<String>>,
    /// The content type of the mapped body, which replaces that of the message.
    pub(crate) content_type: Option<&'static str>,
}

#[derive(Clone, Debug)]
pub(crate) struct Reading {
    pub(crate) time_ns: u64,
    /// The body that replaces the message's payload, if an expression has produced one.
    pub(crate) body: Option<Vec<u8>>,
}

impl Record {
    /// Creates a record. Its time is `now` only if the origin has none.
    #[must_use]
    pub fn new(message: Message, topic: String, origin: Origin, now: Wall) -> Self {
        let time_ns = origin.time_ns(now);
        Self {
            message,
            topic,
            origin,
            time_ns: time_ns.unwrap_or(now.0.saturating_mul(1_000_000)),
            encoded_body: None,
            mapped_output: None,
            overhead_bytes: 0,
        }
    }

    /// The record's idempotency ID, which is the same on every attempt to write it.
    #[must_use]
    pub(crate) fn id(&self) -> String {
        self.origin.id(&self.message)
    }

    /// The approximate number of bytes that the record adds to a batch.
    #[must_use]
    #[inline]
    pub fn size(&self) -> usize {
        match (&self.encoded_body, &self.mapped_output) {
            (Some(encoded), _) => encoded.len(),
            (None, Some(mapped)) if !mapped.readings.is_empty() => self.size_of_readings(),
            (None, _) => self.topic.len() + self.message.payload().len() + self.overhead_bytes,
        }
    }

    #[inline(never)]
    fn size_of_readings(&self) -> usize {
        self.reading_sizes().sum()
    }

    pub(crate) fn reading_sizes(&self) -> impl Iterator<Item = usize> {
        self.readings().map(|(_, body)| self.topic.len() + body.len() + self.overhead_bytes)
    }

    /// The time and the body of each row or Kafka record.
    pub(crate) fn readings(&self) -> impl ExactSizeIterator<Item = (u64, &[u8])> {
        let (payload, mapped) = (self.message.payload(), self.mapped_output.as_deref());
        (0..mapped.map_or(1, |mapped| mapped.readings.len())).map(move |index| match mapped {
            Some(MappedOutput { readings, .. }) => {
                (readings[index].time_ns, readings[index].body.as_deref().unwrap_or(payload))
            }
            None => (self.time_ns, payload),
        })
    }

    /// The content type of the body, if it is known.
    pub(crate) fn content_type(&self) -> Option<&str> {
        let declared = |property| if let Forwarded::ContentType(text) = property { Some(text) } else { None };
        let mapped = self.mapped_output.as_ref().and_then(|mapped| mapped.content_type);
        mapped.or_else(|| forwarded_in(self.message.properties()).find_map(declared))
    }

    pub(crate) fn expression_input(&self) -> Input<'_> {
        let message = &self.message;
        let (topic, payload, properties) = (message.topic(), message.payload(), message.properties());
        Input {
            topic,
            payload,
            properties,
            retain: message.retain,
            arrival_ns: self.time_ns,
            direction: Direction::Out,
        }
    }

    pub(crate) fn body(&self) -> &[u8] {
        self.encoded_body.as_deref().unwrap_or(self.message.payload())
    }

    /// [`Self::time_ns`] in RFC 3339 format, with milliseconds.
    pub(crate) fn rfc3339_time(&self) -> String {
        Wall(self.time_ns / 1_000_000).to_date_time()
    }
}

/// The ID of a request with several messages. It changes with the batch's composition, so that a receiver never
/// mistakes different content for a duplicate.
pub(crate) fn batch_id(batch: &[&Record]) -> String {
    let mut hash = Context::new(&SHA256);
    batch.iter().for_each(|record| hash.update(record.id().as_bytes()));
    format!("batch_{}", hex(&hash.finish().as_ref()[..IDEMPOTENCY_ID_BYTES]))
}

/// The time in a stamp. The digits below a millisecond come from its counter, because databases overwrite or reject
/// rows with equal times. Consecutive messages differ in their microseconds, which is PostgreSQL's resolution.
fn arrival_ns(stamp: &Stamp, now: Wall) -> Option<u64> {
    let per_millisecond = Stamp::first_number(Wall(1));
    // The lowest bit of the stamp number is a QoS flag, and is shifted out.
    let (millis, rest) = (stamp.number / per_millisecond, (stamp.number % per_millisecond) >> 1);
    let (process, counter) = (rest >> COUNTER_BITS, rest % (1 << COUNTER_BITS));
    // Messages from a remote broker have an untimed stamp whose number is nevertheless their local arrival time.
    let has_time = stamp.is_timed || millis >= EARLIEST_UNTIMED_STAMP_TIME.0;
    let is_credible = Stamp { is_timed: true, ..*stamp }.published(now).is_some();
    let nanos = counter % 1_000 * 1_000 + (process * 3 + counter / 1_000) % 1_000;
    (has_time && is_credible).then_some(millis * 1_000_000 + nanos)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::collections::HashSet;

    const NOW: Wall = Wall(1_800_000_000_000);

    fn stamp(counter: u64) -> Stamp {
        Stamp { node: 1, number: Stamp::first_number(NOW) + 2 * counter + 1, hops: 0, payload_hash: 0, is_timed: true }
    }

    pub(crate) fn sample_record(topic: &str, payload: &[u8]) -> Record {
        let origin = Origin::new((1, 1), Some(1), Some(stamp(0)));
        Record::new(Message::new(topic, &[], payload), topic.to_owned(), origin, NOW)
    }

    #[test]
    fn messages_of_one_millisecond_have_different_times_within_it() {
        let time = |counter| arrival_ns(&stamp(counter), Wall(NOW.0 + counter)).expect("a time");
        let times: HashSet<u64> = (0..100_000).map(time).collect();
        assert_eq!(times.len(), 100_000);
        assert!(times.iter().all(|time| time / 1_000_000 == NOW.0));
        assert!((1..1_000).all(|counter| time(counter - 1) / 1_000 < time(counter) / 1_000));
        assert_eq!(arrival_ns(&Stamp { number: 77, is_timed: false, ..stamp(0) }, NOW), None);
    }

    #[test]
    fn every_part_of_the_origin_changes_the_id() {
        let first = sample_record("a", b"1");
        let with = |origin| Record { origin, ..first.clone() };
        let all = [
            with(Origin { queue: (2, 1), ..first.origin }),
            with(Origin { queue: (1, 2), ..first.origin }),
            with(Origin { sequence: Some(2), ..first.origin }),
            with(Origin { stamp: Some(stamp(1)), ..first.origin }),
            sample_record("b", b"1"),
            sample_record("a", b""),
            sample_record("a", b"1"),
        ];
        assert_eq!(all.iter().map(Record::id).collect::<HashSet<_>>().len(), all.len());
        assert_ne!(batch_id(&[&all[0], &all[1]]), batch_id(&[&all[0]]));
    }
}
