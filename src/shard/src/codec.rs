//! Encodes row values as a format version followed by bincode. Long values are split into parts (`base::parts`).
//!
//! The structs are stored formats, so their fields must never change. A new layout needs a new struct and the next
//! version number, and an entry in the table of `protocol.rs`.

use crate::DelayedMessage;
use crate::assignments::Holder;
use crate::dead_letters::DeadLetterInfo;
use crate::ledger::{QueueLedger, ShardLedger};
use crate::login::Login;
use crate::op::{QueueLimits, STANDALONE, Will};
use crate::protocol::{BASE_PROTOCOL, NEWEST_PROTOCOL};
use crate::streams::StreamPosition;
use nightjar_base::{TablesError, Wall, encoding};
use nightjar_mqtt::{Message, MessageStart, SubscriptionOptions};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The default format version of a row.
pub(crate) const DEFAULT_ROW_VERSION: u8 = 1;

/// The format version of a session row that records the process of its connection, but no login.
const SESSION_INCARNATION_VERSION: u8 = 2;

/// The format version of a queue row that adds only in-flight state to [`QueueV1`].
const QUEUE_IN_FLIGHT_VERSION: u8 = 2;

/// The format version of a queue row with [`IdentifiersV3`].
const QUEUE_IDENTIFIERS_VERSION: u8 = 3;

/// The format version of the meta row of a shard that has had delayed messages. An older release reads this row before
/// the delayed messages, and so reports data from a newer release instead of corruption. The older release can still
/// open all other shards.
const META_DELAYED_VERSION: u8 = 2;

/// The format version of a meta row with counts of undelivered messages.
const META_LEDGER_VERSION: u8 = 3;
/// The format version of a meta row with the shard's protocol version.
const META_PROTOCOL_VERSION: u8 = 4;
/// The format version of a queue row with counts of undelivered messages.
const QUEUE_LEDGER_VERSION: u8 = 4;
/// The format version of the session row of a dead-letter queue.
const DEAD_LETTERS_VERSION: u8 = 3;
/// The format version of a session row with its login.
const SESSION_LOGIN_VERSION: u8 = 4;
/// The format version of a delayed message with its publisher.
const DELAYED_PUBLISHER_VERSION: u8 = 2;
/// The format version of a subscription row that has a position in a stream.
const SUBSCRIPTION_STREAM_VERSION: u8 = 2;

/// The size limit for decoding a row. An MQTT packet is at most 256 MiB.
const MAX_ROW_BYTES: u64 = 1 << 30;

#[derive(Serialize, Deserialize)]
pub(crate) struct MetaV1 {
    /// The index of the last log entry that the shard has applied.
    pub(crate) applied: u64,
    /// The ID that the next new session gets.
    pub(crate) next_session: u64,
    /// Despite its name, the last ID that was assigned to a message with its own row.
    pub(crate) next_message: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SessionRowV1 {
    pub(crate) client_id: Arc<str>,
    pub(crate) user: Option<Arc<str>>,
    pub(crate) epoch: u64,
    pub(crate) attached: bool,
    pub(crate) expiry: u32,
    pub(crate) expires: Option<Wall>,
    pub(crate) will: Option<Will>,
    pub(crate) will_due: Option<Wall>,
    pub(crate) first_unsent: u64,
    pub(crate) limits: QueueLimits,
}

/// A session row that also records which broker process has the session's connection. Written only in a cluster.
#[derive(Serialize, Deserialize)]
struct SessionRowV2 {
    session_row: SessionRowV1,
    incarnation: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct QueueV1 {
    pub(crate) head: u64,
    /// The sequence that the next added entry gets.
    pub(crate) next: u64,
    /// The sequences after `head` whose entries were removed.
    pub(crate) gone: Vec<u64>,
    /// The sequences of the QoS 2 messages that have a PUBREC and await PUBCOMP.
    pub(crate) received: Vec<u64>,
    /// The packet identifiers of the client's QoS 2 messages that await PUBREL.
    pub(crate) inbound: Vec<u16>,
}

/// A queue row with in-flight state. A queue without such state is not written in this version.
#[derive(Serialize, Deserialize)]
struct QueueV2 {
    queue: QueueV1,
    flight: InFlightV2,
}

/// The stored send window of a queue, and the sequences of its remaining entries before the head.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct InFlightV2 {
    pub(crate) stragglers: Vec<u64>,
    pub(crate) window: u16,
    /// The sequence before which all entries are in flight.
    pub(crate) end: u64,
}

/// A queue row with additional packet identifier state. If `identifiers` is empty, an earlier version is written
/// instead.
#[derive(Serialize, Deserialize)]
struct QueueV3 {
    queue: QueueV1,
    flight: InFlightV2,
    identifiers: IdentifiersV3,
}

/// Additional state for a session's inbound and outbound packet identifiers.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct IdentifiersV3 {
    /// The digests of the messages in [`QueueV1::inbound`]; empty if all are unknown.
    pub(crate) digests: Vec<u64>,
    /// The sequence and packet identifier of each entry whose identifier is not derived from its sequence.
    pub(crate) packet_ids: Vec<(u64, u16)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct GroupV1<Held = BTreeMap<u64, Holder>> {
    /// The member that holds each message, by sequence. Generic so that encoding can borrow the map, which may be
    /// large.
    pub(crate) held: Held,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SubscriptionV1 {
    pub(crate) filter: Arc<str>,
    pub(crate) options: SubscriptionOptions,
    pub(crate) replaying: bool,
    pub(crate) replay_requested_at: Wall,
    /// The topic after which the sending of retained messages continues.
    pub(crate) after: Option<Arc<str>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RetainedV1 {
    /// The log index at which the message was retained.
    pub(crate) index: u64,
    /// When the message was retained.
    pub(crate) at: Wall,
    pub(crate) message: Arc<Message>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ProposerV1 {
    /// The sequence of the last batch that was applied from this broker process.
    pub(crate) last: u64,
    /// The log index at which the shard began to reject this process's batches, if it rejects them.
    pub(crate) gone: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PublicationsV1 {
    pub(crate) enqueued: Vec<(u64, u64)>,
    pub(crate) retained: Vec<(u64, u64)>,
}

/// Encodes `value`, with the format version in front.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_with_version(DEFAULT_ROW_VERSION, value)
}

/// The length of the output of [`encode`].
pub(crate) fn encoded_length(value: &impl Serialize) -> usize {
    1 + encoding::encoded_length(value)
}

/// Returns `range` of the output of [`encode`], truncated at its end. Payload bytes outside the range are not copied.
pub(crate) fn encode_range(value: &impl Serialize, range: Range<usize>) -> Vec<u8> {
    let (mut bytes, mut offset) = (Vec::with_capacity(range.len()), 0);
    let mut keep_part_in_range = |piece: &[u8]| {
        let within = |position: usize| position.saturating_sub(offset).min(piece.len());
        bytes.extend_from_slice(&piece[within(range.start)..within(range.end)]);
        offset += piece.len();
    };
    keep_part_in_range(&[DEFAULT_ROW_VERSION]);
    encoding::for_each_piece(value, keep_part_in_range);
    bytes
}

fn encode_with_version(version: u8, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    bytes.push(version);
    encoding::append(value, &mut bytes);
    bytes
}

/// Encodes a shard's meta row, including the serial number of the last delayed message.
pub(crate) fn encode_meta_row(meta: MetaV1, last_delayed: u64, ledger: Option<ShardLedger>, protocol: u16) -> Vec<u8> {
    match ledger {
        _ if protocol > BASE_PROTOCOL => {
            encode_with_version(META_PROTOCOL_VERSION, &(meta, last_delayed, ledger, protocol))
        }
        Some(ledger) => encode_with_version(META_LEDGER_VERSION, &(meta, last_delayed, ledger)),
        None if last_delayed == 0 => encode(&meta),
        None => encode_with_version(META_DELAYED_VERSION, &(meta, last_delayed)),
    }
}

/// The inverse of [`encode_meta_row`].
pub(crate) fn decode_meta_row(
    key: &[u8],
    bytes: &[u8],
) -> Result<(MetaV1, u64, Option<ShardLedger>, u16), TablesError> {
    let (meta, last_delayed, ledger) = match split_version(key, bytes, META_PROTOCOL_VERSION)? {
        (META_PROTOCOL_VERSION, rest) => {
            return match deserialize_value::<(_, _, _, u16)>(key, rest)? {
                (.., protocol) if protocol > NEWEST_PROTOCOL => {
                    Err(TablesError::newer(key, u8::try_from(protocol).unwrap_or(u8::MAX), NEWEST_PROTOCOL as u8))
                }
                row => Ok(row),
            };
        }
        (META_LEDGER_VERSION, rest) => {
            deserialize_value(key, rest).map(|(meta, delayed, ledger)| (meta, delayed, Some(ledger)))?
        }
        (META_DELAYED_VERSION, rest) => deserialize_value(key, rest).map(|(meta, delayed)| (meta, delayed, None))?,
        (_, rest) => (deserialize_value(key, rest)?, 0, None),
    };
    Ok((meta, last_delayed, ledger, BASE_PROTOCOL))
}

/// Encodes a session row, including the ID of the broker process that has the session's connection.
pub(crate) fn encode_session_row(
    session_row: SessionRowV1,
    incarnation: u64,
    dead: Option<DeadLetterInfo>,
    login: Option<&Login>,
) -> Vec<u8> {
    match (dead, login) {
        (Some(info), _) => encode_with_version(DEAD_LETTERS_VERSION, &(session_row, info)),
        (_, Some(login)) => encode_with_version(SESSION_LOGIN_VERSION, &(session_row, incarnation, login)),
        _ if incarnation == STANDALONE => encode(&session_row),
        _ => encode_with_version(SESSION_INCARNATION_VERSION, &SessionRowV2 { session_row, incarnation }),
    }
}

/// The inverse of [`encode_session_row`].
pub(crate) fn decode_session_row(
    key: &[u8],
    bytes: &[u8],
) -> Result<(SessionRowV1, u64, Option<DeadLetterInfo>, Option<Login>), TablesError> {
    match split_version(key, bytes, SESSION_LOGIN_VERSION)? {
        (SESSION_LOGIN_VERSION, rest) => {
            deserialize_value(key, rest).map(|(row, incarnation, login)| (row, incarnation, None, Some(login)))
        }
        (DEAD_LETTERS_VERSION, rest) => {
            deserialize_value(key, rest).map(|(row, info)| (row, STANDALONE, Some(info), None))
        }
        (SESSION_INCARNATION_VERSION, rest) => {
            deserialize_value(key, rest).map(|row: SessionRowV2| (row.session_row, row.incarnation, None, None))
        }
        (_, rest) => Ok((deserialize_value(key, rest)?, STANDALONE, None, None)),
    }
}

pub(crate) fn encode_subscription(row: &SubscriptionV1, position: Option<StreamPosition>) -> Vec<u8> {
    position.map_or_else(|| encode(row), |position| encode_with_version(SUBSCRIPTION_STREAM_VERSION, &(row, position)))
}

pub(crate) fn decode_subscription(
    key: &[u8],
    bytes: &[u8],
) -> Result<(SubscriptionV1, Option<StreamPosition>), TablesError> {
    match split_version(key, bytes, SUBSCRIPTION_STREAM_VERSION)? {
        (SUBSCRIPTION_STREAM_VERSION, rest) => {
            deserialize_value(key, rest).map(|(row, position)| (row, Some(position)))
        }
        (_, rest) => Ok((deserialize_value(key, rest)?, None)),
    }
}

pub(crate) fn encode_delayed(delayed: &DelayedMessage) -> Vec<u8> {
    match &delayed.publisher {
        Some(publisher) => encode_with_version(DELAYED_PUBLISHER_VERSION, &(delayed, publisher)),
        None => encode(delayed),
    }
}

pub(crate) fn decode_delayed(key: &[u8], bytes: &[u8]) -> Result<DelayedMessage, TablesError> {
    match split_version(key, bytes, DELAYED_PUBLISHER_VERSION)? {
        (DELAYED_PUBLISHER_VERSION, rest) => deserialize_value(key, rest)
            .map(|(delayed, publisher)| DelayedMessage { publisher: Some(publisher), ..delayed }),
        (_, rest) => deserialize_value(key, rest),
    }
}

/// Encodes a queue's row in the oldest format version that can hold its state.
pub(crate) fn encode_queue(
    queue: QueueV1,
    flight: InFlightV2,
    identifiers: IdentifiersV3,
    ledger: &QueueLedger,
) -> Vec<u8> {
    if *ledger != QueueLedger::default() {
        encode_with_version(QUEUE_LEDGER_VERSION, &(queue, flight, identifiers, ledger))
    } else if identifiers != IdentifiersV3::default() {
        encode_with_version(QUEUE_IDENTIFIERS_VERSION, &QueueV3 { queue, flight, identifiers })
    } else if flight != InFlightV2::default() {
        encode_with_version(QUEUE_IN_FLIGHT_VERSION, &QueueV2 { queue, flight })
    } else {
        encode(&queue)
    }
}

/// The inverse of [`encode_queue`].
pub(crate) fn decode_queue(
    key: &[u8],
    bytes: &[u8],
) -> Result<(QueueV1, InFlightV2, IdentifiersV3, QueueLedger), TablesError> {
    let (version, rest) = split_version(key, bytes, QUEUE_LEDGER_VERSION)?;
    let (queue, flight, identifiers) = match version {
        QUEUE_LEDGER_VERSION => return deserialize_value(key, rest),
        QUEUE_IDENTIFIERS_VERSION => {
            deserialize_value(key, rest).map(|row: QueueV3| (row.queue, row.flight, row.identifiers))?
        }
        QUEUE_IN_FLIGHT_VERSION => {
            deserialize_value(key, rest).map(|QueueV2 { queue, flight }| (queue, flight, IdentifiersV3::default()))?
        }
        _ => (deserialize_value(key, rest)?, InFlightV2::default(), IdentifiersV3::default()),
    };
    Ok((queue, flight, identifiers, QueueLedger::default()))
}

/// Reads the expiry time of the serialized message at the start of `bytes`.
pub(crate) fn read_message_expiry(key: &[u8], bytes: &[u8]) -> Result<Option<Wall>, TablesError> {
    deserialize_leading_fields::<MessageStart>(key, bytes).map(|start| start.expires)
}

/// Deserializes only the leading fields of a value without a format version.
pub(crate) fn deserialize_leading_fields<'a, T: Deserialize<'a>>(
    key: &[u8],
    bytes: &'a [u8],
) -> Result<T, TablesError> {
    encoding::decode_prefix(bytes).map_err(|error| TablesError::corrupt(key, error))
}

/// Deserializes a value without a format version.
pub(crate) fn deserialize_value<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, TablesError> {
    encoding::decode_within(MAX_ROW_BYTES, bytes).map_err(|error| TablesError::corrupt(key, error))
}

/// Checks a row's format version, and returns the bytes after it.
pub(crate) fn strip_version<'a>(key: &[u8], bytes: &'a [u8]) -> Result<&'a [u8], TablesError> {
    split_version(key, bytes, DEFAULT_ROW_VERSION).map(|(_, rest)| rest)
}

/// Splits a row into its format version and the remaining bytes. Fails if the version is newer than `known`.
pub(crate) fn split_version<'a>(key: &[u8], bytes: &'a [u8], known: u8) -> Result<(u8, &'a [u8]), TablesError> {
    match bytes.split_first() {
        Some((&found, _)) if found > known => Err(TablesError::newer(key, found, known)),
        Some((&found, rest)) if found != 0 => Ok((found, rest)),
        Some((found, _)) => Err(TablesError::corrupt(key, format_args!("unknown format {found}"))),
        None => Err(TablesError::corrupt(key, "it is empty")),
    }
}

/// The inverse of [`encode`].
pub(crate) fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, TablesError> {
    deserialize_value(key, strip_version(key, bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_equals_that_of_bincode_1() {
        use nightjar_test_encoding::assert_encoding_is_unchanged as check;
        check::<Vec<crate::op::Op>>();
        check::<(MetaV1, u64, Option<ShardLedger>, u16)>();
        check::<(SessionRowV2, DeadLetterInfo, Login)>();
        check::<(QueueV2, QueueV3, QueueLedger)>();
        check::<(GroupV1, ProposerV1, PublicationsV1)>();
        check::<(SubscriptionV1, StreamPosition)>();
        check::<Vec<RetainedV1>>();
        check::<(Message, MessageStart)>();
        check::<(DelayedMessage, crate::login::Publisher)>();
        check::<(Arc<str>, crate::records::Record)>();
        check::<nightjar_dynsec::Row>();
    }
}
