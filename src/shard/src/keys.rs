//! Row keys: `shard u16 | kind u8 | … | part u16`. All numbers are big-endian, so each shard is one key range.
//!
//! A row's *base* is its key without the part number. Client identifiers, filters and topics are stored in values and
//! never in keys, because they may be 64 KiB long.

use crate::delayed::DelayedId;
use nightjar_base::{QueueId, SessionId, ShardId};

/// The kind of a row. Its number is part of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Meta = 0,
    Session = 1,
    Queue = 2,
    Subscription = 3,
    Page = 4,
    Message = 5,
    Retained = 6,
    Proposer = 7,
    Publications = 8,
    Group = 9,
    User = 10,
    Delayed = 11,
    Pinned = 12,
    /// A row with the full contents of a large page or message, whose main row then holds only a summary. Startup does
    /// not read these rows.
    Body = 13,
    Record = 14,
    /// The directory of a segment of a stream's topic index.
    Index = 15,
    /// The blocks of such a segment. Startup does not read these rows.
    IndexBlocks = 16,
}

impl Kind {
    pub(crate) fn from_u8(kind: u8) -> Option<Self> {
        const ALL_KINDS: [Kind; 17] = [
            Kind::Meta,
            Kind::Session,
            Kind::Queue,
            Kind::Subscription,
            Kind::Page,
            Kind::Message,
            Kind::Retained,
            Kind::Proposer,
            Kind::Publications,
            Kind::Group,
            Kind::User,
            Kind::Delayed,
            Kind::Pinned,
            Kind::Body,
            Kind::Record,
            Kind::Index,
            Kind::IndexBlocks,
        ];
        ALL_KINDS.get(usize::from(kind)).copied()
    }

    /// The length of a key of this kind without its part number.
    pub(crate) fn key_length_without_part(self) -> usize {
        3 + match self {
            Self::Meta => 0,
            Self::Session
            | Self::Queue
            | Self::Message
            | Self::Retained
            | Self::Proposer
            | Self::Group
            | Self::User
            | Self::Record
            | Self::Pinned => 8,
            Self::Publications => 10,
            Self::Subscription => 12,
            Self::Page | Self::Delayed | Self::Body | Self::Index | Self::IndexBlocks => 16,
        }
    }
}

fn key_prefix(shard: ShardId, kind: Kind) -> Vec<u8> {
    let mut key = Vec::with_capacity(24);
    key.extend_from_slice(&shard.0.to_be_bytes());
    key.push(kind as u8);
    key
}

fn numbered_key(shard: ShardId, kind: Kind, number: u64) -> Vec<u8> {
    let mut key = key_prefix(shard, kind);
    key.extend_from_slice(&number.to_be_bytes());
    key
}

fn key_within_queue((shard, queue): QueueId, kind: Kind, number: u64) -> Vec<u8> {
    let mut key = numbered_key(shard, kind, queue.0);
    key.extend_from_slice(&number.to_be_bytes());
    key
}

/// The half-open key range of a shard.
fn shard_key_range(shard: ShardId) -> (Vec<u8>, Vec<u8>) {
    let from = shard.0.to_be_bytes().to_vec();
    let mut to = from.clone();
    to.push(u8::MAX);
    (from, to)
}

/// A shard's key ranges in load order. Messages come first, because page entries take their expiry times from them.
pub(crate) fn ranges_in_load_order(shard: ShardId, with_bodies: bool) -> [(Vec<u8>, Vec<u8>); 5] {
    let (from, to) = shard_key_range(shard);
    let at = |kind| key_prefix(shard, kind);
    let from_body = |kind| {
        let mut key = key_prefix(shard, kind);
        key[2] += u8::from(!with_bodies);
        key
    };
    [
        (at(Kind::Message), at(Kind::Retained)),
        (from, at(Kind::Message)),
        (at(Kind::Retained), at(Kind::Body)),
        (from_body(Kind::Body), at(Kind::IndexBlocks)),
        (from_body(Kind::IndexBlocks), to),
    ]
}

pub(crate) fn meta_key(shard: ShardId) -> Vec<u8> {
    key_prefix(shard, Kind::Meta)
}

pub(crate) fn session_key(shard: ShardId, session: SessionId) -> Vec<u8> {
    numbered_key(shard, Kind::Session, session.0)
}

pub(crate) fn queue_key(shard: ShardId, session: SessionId) -> Vec<u8> {
    numbered_key(shard, Kind::Queue, session.0)
}

/// The key of the row that records which members hold a shared subscription's messages. `session` is the ID of the
/// subscription's queue.
pub(crate) fn assignments_key(shard: ShardId, session: SessionId) -> Vec<u8> {
    numbered_key(shard, Kind::Group, session.0)
}

pub(crate) fn subscription_key(shard: ShardId, session: SessionId, row: u32) -> Vec<u8> {
    let mut key = numbered_key(shard, Kind::Subscription, session.0);
    key.extend_from_slice(&row.to_be_bytes());
    key
}

pub(crate) fn page_key(shard: ShardId, session: SessionId, first: u64) -> Vec<u8> {
    key_within_queue((shard, session), Kind::Page, first)
}

/// The key of the directory of the index segment that begins at the offset `first`.
pub(crate) fn index_key(stream: QueueId, first: u64) -> Vec<u8> {
    key_within_queue(stream, Kind::Index, first)
}

pub(crate) fn index_blocks_key(stream: QueueId, first: u64) -> Vec<u8> {
    key_within_queue(stream, Kind::IndexBlocks, first)
}

pub(crate) fn message_key(shard: ShardId, id: u64) -> Vec<u8> {
    numbered_key(shard, Kind::Message, id)
}

/// The placeholder session ID in the [`Kind::Body`] key of a message, which belongs to no single session.
pub(crate) const MESSAGE_BODY_OWNER: SessionId = SessionId(0);

/// The key of the contents of a large page or message. `number` is the page's first sequence or the message's ID.
pub(crate) fn body_key(shard: ShardId, owner: SessionId, number: u64) -> Vec<u8> {
    key_within_queue((shard, owner), Kind::Body, number)
}

pub(crate) fn pinned_message_key(shard: ShardId, key: u64) -> Vec<u8> {
    numbered_key(shard, Kind::Pinned, key)
}

pub(crate) fn retained_key(shard: ShardId, row: u64) -> Vec<u8> {
    numbered_key(shard, Kind::Retained, row)
}

pub(crate) fn delayed_key(shard: ShardId, id: DelayedId) -> Vec<u8> {
    let mut key = numbered_key(shard, Kind::Delayed, id.due.0);
    key.extend_from_slice(&id.number.to_be_bytes());
    key
}

pub(crate) fn batch_sender_key(shard: ShardId, incarnation: u64) -> Vec<u8> {
    numbered_key(shard, Kind::Proposer, incarnation)
}

/// The key of a user, a group, a role or the dynamic security settings.
pub(crate) fn user_key(shard: ShardId, id: u64) -> Vec<u8> {
    numbered_key(shard, Kind::User, id)
}

pub(crate) fn record_key(shard: ShardId, row: u64) -> Vec<u8> {
    numbered_key(shard, Kind::Record, row)
}

pub(crate) fn publications_key(shard: ShardId, (publisher_shard, session): (ShardId, SessionId)) -> Vec<u8> {
    let mut key = key_prefix(shard, Kind::Publications);
    key.extend_from_slice(&publisher_shard.0.to_be_bytes());
    key.extend_from_slice(&session.0.to_be_bytes());
    key
}

/// Extracts the publisher's shard and session from the key of a publications row.
pub(crate) fn publisher_from_key(key: &[u8]) -> (ShardId, SessionId) {
    (ShardId(u16::from_be_bytes([key[3], key[4]])), SessionId(read_u64(key, 5)))
}

/// Reads the 64-bit number at offset `at`. The caller must have checked the key's length.
pub(crate) fn read_u64(key: &[u8], at: usize) -> u64 {
    key[at..at + 8].iter().fold(0, |number, &byte| number << 8 | u64::from(byte))
}

/// Reads the 32-bit number at offset `at`. The caller must have checked the key's length.
pub(crate) fn read_u32(key: &[u8], at: usize) -> u32 {
    key[at..at + 4].iter().fold(0, |number, &byte| number << 8 | u32::from(byte))
}
