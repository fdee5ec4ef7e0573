//! A page stores consecutive queue entries in one row, because the database's cost is mostly per row.
//!
//! ```text
//! version u8 | record | record | …
//! record: sequence - first u32 | weight u16 | message id u64, 0 inline | length u32 | body (bincode)
//! ```
//! In version 2, each body ends with the arrival time and the history. Version 3 is followed by a compressed page of
//! version 1 or 2.
//! Numbers are little-endian. The record headers are enough to skip entries, and to rebuild a queue's weights and the
//! messages' reference counts.

use crate::effect::Entry;
use crate::stored_entry::StoredEntry;
use crate::summary::EntrySummary;
use crate::weight::Weight;
use crate::{codec, compression, keys};
use nightjar_base::{SessionId, ShardId, TablesError, encoding, parts};
use nightjar_mqtt::{Message, MessageStart, QoS};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const RECORD_HEADER_BYTES: usize = 18;
const VERSION_WITH_ARRIVAL_TIME: u8 = 2;
pub(crate) const COMPRESSED_VERSION: u8 = 3;
/// The size of a log's page before compression. Larger pages need fewer rows, but a query for one message must
/// decompress its whole page.
pub(crate) const LOG_PAGE_BYTES: usize = 3 * parts::LENGTH;
/// The size of the pages of other queues, whose readers often take only a few entries at a time.
const QUEUE_PAGE_BYTES: usize = 2 * parts::LENGTH;

/// The location and extent of a stored page of queue entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageRef {
    /// The sequence of the first entry, which is part of the page's key.
    pub(crate) first_sequence: u64,
    /// The number of sequences from the first entry to the last, inclusive.
    pub(crate) sequence_span: u32,
    /// The number of parts of the page's row.
    pub(crate) part_count: u16,
    /// Whether any entry references a message that has its own row.
    pub(crate) has_large_messages: bool,
    /// Whether the entries are stored in a separate row, and the page's own row holds only a [summary](crate::summary).
    /// `part_count` then refers to the separate row.
    pub(crate) has_summary: bool,
    /// How much less disk space the page needs than its entries would without compression.
    pub(crate) saved_bytes: u32,
}

impl PageRef {
    /// The key, without a part number, of the row that contains the page's entries.
    pub(crate) fn key(&self, shard: ShardId, session: SessionId) -> Vec<u8> {
        if self.has_summary {
            keys::body_key(shard, session, self.first_sequence)
        } else {
            keys::page_key(shard, session, self.first_sequence)
        }
    }

    /// The sequence after the page's last entry.
    pub(crate) fn end_sequence(&self) -> u64 {
        self.first_sequence + u64::from(self.sequence_span)
    }
}

#[derive(Serialize)]
struct BodyRef<'a> {
    qos: QoS,
    retain: bool,
    identifiers: Option<&'a [u32]>,
    share: Option<&'a str>,
    message: Option<&'a Message>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(Serialize))]
struct OwnedBody {
    qos: QoS,
    retain: bool,
    identifiers: Option<Vec<u32>>,
    share: Option<Arc<str>>,
    message: Option<Message>,
}

/// The beginning of a record's body, up to the message's expiry time.
#[derive(Deserialize)]
struct BodyStart<'a> {
    qos: QoS,
    _retain: bool,
    _identifiers: Option<Vec<u32>>,
    #[serde(borrow)]
    share: Option<&'a str>,
    message: Option<MessageStart>,
}

/// The beginning of a record's body, with the whole message.
#[derive(Deserialize)]
struct BorrowedBody<'a> {
    _qos: QoS,
    _retain: bool,
    _identifiers: Option<Vec<u32>>,
    _share: Option<&'a str>,
    #[serde(borrow)]
    message: Option<(MessageStart, &'a [u8])>,
}

/// The limits of a page. A page with one entry may exceed them.
#[derive(Clone, Copy)]
pub(crate) struct PageLimits {
    bytes: usize,
    entries: usize,
    /// The limit of the entries' weights, which include the messages that have their own rows.
    weight_bytes: u64,
}

impl PageLimits {
    pub(crate) const UNCOMPRESSED: Self = Self { bytes: parts::LENGTH, entries: usize::MAX, weight_bytes: u64::MAX };

    /// The limits of a page that will be compressed. The entry limit keeps its summary within one part. A log's weight
    /// is limited too, because the number of pages decides when they are indexed.
    pub(crate) fn compressed(is_log: bool) -> Self {
        let (bytes, weight_bytes) =
            if is_log { (LOG_PAGE_BYTES, 2 * LOG_PAGE_BYTES as u64) } else { (QUEUE_PAGE_BYTES, u64::MAX) };
        Self { bytes, entries: 256, weight_bytes }
    }
}

/// Packs entries into pages.
pub(crate) struct PagePacker {
    limits: PageLimits,
    weight_bytes: u64,
    first_sequence: u64,
    end_sequence: u64,
    has_large_messages: bool,
    bytes: Vec<u8>,
    scratch: Vec<u8>,
    entries: Vec<EntrySummary>,
}

/// A finished page: its reference (with `part_count` still unset), its row value and the summaries of its entries.
pub(crate) type PackedPage = (PageRef, Vec<u8>, Vec<EntrySummary>);

impl PagePacker {
    pub(crate) fn new(limits: PageLimits) -> Self {
        let (bytes, scratch, entries) = Default::default();
        let has_large_messages = false;
        Self {
            limits,
            weight_bytes: 0,
            first_sequence: 0,
            end_sequence: 0,
            has_large_messages,
            bytes,
            scratch,
            entries,
        }
    }

    /// Adds an entry, whose sequence must be higher than that of the previous entry. `large_message` is the ID of the
    /// entry's message if the message has its own row, and otherwise 0. Returns the finished previous page if the entry
    /// did not fit into that page.
    pub(crate) fn add(&mut self, entry: &StoredEntry, weight: Weight, large_message: u64) -> Option<PackedPage> {
        let body = BodyRef {
            qos: entry.qos,
            retain: entry.retain,
            identifiers: entry.identifiers.as_deref(),
            share: entry.share.as_deref(),
            message: (large_message == 0).then_some(&*entry.message),
        };
        self.scratch.clear();
        encoding::append(&body, &mut self.scratch);
        let version = if entry.arrived.is_some() || entry.history.is_some() {
            VERSION_WITH_ARRIVAL_TIME
        } else {
            codec::DEFAULT_ROW_VERSION
        };
        if version == VERSION_WITH_ARRIVAL_TIME {
            encoding::append(&(entry.arrived, &entry.history), &mut self.scratch);
        }
        let full = self.bytes.first() != Some(&version)
            || self.bytes.len() + RECORD_HEADER_BYTES + self.scratch.len() > self.limits.bytes
            || self.entries.len() == self.limits.entries
            || self.weight_bytes + weight.bytes() > self.limits.weight_bytes;
        let before = if full { self.finish() } else { None };
        if self.bytes.is_empty() {
            self.bytes.push(version);
            (self.first_sequence, self.weight_bytes) = (entry.sequence, 0);
        }
        self.weight_bytes += weight.bytes();
        let delta =
            u32::try_from(entry.sequence - self.first_sequence).expect("a page's entries lie within one window");
        let length = u32::try_from(self.scratch.len()).expect("a packet is at most 256 MiB on the wire");
        self.bytes.extend_from_slice(&delta.to_le_bytes());
        self.bytes.extend_from_slice(&weight.to_bits().to_le_bytes());
        self.bytes.extend_from_slice(&large_message.to_le_bytes());
        self.bytes.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(&self.scratch);
        self.entries.push(EntrySummary {
            offset: delta,
            weight: weight.to_bits(),
            large_message,
            is_qos0: entry.qos == QoS::AtMostOnce,
            is_shared: entry.share.is_some(),
            expires: body.message.and_then(|message| message.expires),
        });
        self.end_sequence = entry.sequence + 1;
        self.has_large_messages |= large_message != 0;
        before
    }

    /// Finishes the page that is being packed, if there is one.
    pub(crate) fn finish(&mut self) -> Option<PackedPage> {
        if self.bytes.is_empty() {
            return None;
        }
        let span = u32::try_from(self.end_sequence - self.first_sequence).expect("deltas were checked");
        let page = PageRef {
            first_sequence: self.first_sequence,
            sequence_span: span,
            part_count: 0,
            has_summary: false,
            saved_bytes: 0,
            has_large_messages: std::mem::take(&mut self.has_large_messages),
        };
        // Clone to drop the spare capacity, because a checkpoint holds all its pages in memory at once.
        let value = self.bytes.clone();
        self.bytes.clear();
        let entries = self.entries.clone();
        self.entries.clear();
        Some((page, value, entries))
    }
}

/// One queue entry in a page, with its body not yet decoded.
pub(crate) struct PageRecord<'a> {
    pub(crate) sequence: u64,
    pub(crate) weight: Weight,
    /// The ID of the message if it is stored in its own row, or 0 if it is inline.
    pub(crate) large_message_id: u64,
    /// The record's header and body.
    encoded: &'a [u8],
    body: &'a [u8],
    version: u8,
}

/// Decompresses a page's row, if it is compressed.
pub(crate) fn expand(key: &[u8], value: Vec<u8>) -> Result<Vec<u8>, TablesError> {
    match codec::split_version(key, &value, COMPRESSED_VERSION)? {
        (COMPRESSED_VERSION, compressed) => compression::decompress(key, compressed),
        _ => Ok(value),
    }
}

/// Iterates over the entries of an [expanded](expand) page. `first` is the sequence of its first entry.
pub(crate) fn parse_records<'a>(
    key: &'a [u8],
    first: u64,
    value: &'a [u8],
) -> Result<impl Iterator<Item = Result<PageRecord<'a>, TablesError>>, TablesError> {
    let (version, mut rest) = codec::split_version(key, value, VERSION_WITH_ARRIVAL_TIME)?;
    Ok(std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let Some(record) = next_record(first, version, &mut rest) else {
            rest = &[];
            return Some(Err(TablesError::corrupt(key, "an entry is truncated")));
        };
        Some(Ok(record))
    }))
}

fn next_record<'a>(first: u64, version: u8, rest: &mut &'a [u8]) -> Option<PageRecord<'a>> {
    let (delta, after) = rest.split_first_chunk::<4>()?;
    let (weight, after) = after.split_first_chunk::<2>()?;
    let (large_message, after) = after.split_first_chunk::<8>()?;
    let (length, after) = after.split_first_chunk::<4>()?;
    let (body, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let encoded = &std::mem::replace(rest, after)[..RECORD_HEADER_BYTES + body.len()];
    Some(PageRecord {
        sequence: first.checked_add(u64::from(u32::from_le_bytes(*delta)))?,
        weight: Weight::from_bits(u16::from_le_bytes(*weight)),
        large_message_id: u64::from_le_bytes(*large_message),
        encoded,
        body,
        version,
    })
}

impl<'a> PageRecord<'a> {
    /// Appends the record to a page that has the same first sequence.
    pub(crate) fn append_to(&self, page: &mut Vec<u8>) {
        page.extend(page.is_empty().then_some(self.version));
        page.extend_from_slice(self.encoded);
    }

    /// The message's topic, unless the message has its own row.
    pub(crate) fn inline_topic(&self, key: &[u8]) -> Result<Option<&'a str>, TablesError> {
        let body: BorrowedBody<'a> = codec::deserialize_leading_fields(key, self.body)?;
        let topic = |(start, bytes): (MessageStart, &'a [u8])| {
            let topic = bytes.get(..start.topic_length()).and_then(|topic| str::from_utf8(topic).ok());
            topic.ok_or_else(|| TablesError::corrupt(key, "a topic is invalid"))
        };
        body.message.map(topic).transpose()
    }

    /// The approximate size of the message, without decoding it.
    pub(crate) fn message_size(&self) -> usize {
        usize::try_from(self.weight.bytes()).unwrap_or(usize::MAX)
    }

    /// Summarizes this entry of a page whose first sequence is `first`. The summary has an expiry time only if the
    /// message is inline.
    pub(crate) fn summary(&self, key: &[u8], first: u64) -> Result<EntrySummary, TablesError> {
        let start: BodyStart<'_> = codec::deserialize_leading_fields(key, self.body)?;
        Ok(EntrySummary {
            offset: (self.sequence - first) as u32,
            weight: self.weight.to_bits(),
            large_message: self.large_message_id,
            is_qos0: start.qos == QoS::AtMostOnce,
            is_shared: start.share.is_some(),
            expires: start.message.and_then(|message| message.expires),
        })
    }

    /// Decodes the entry. Calls `message` to read a message that has its own row.
    pub(crate) fn decode_entry(
        &self,
        key: &[u8],
        message: impl FnOnce(u64) -> Result<Arc<Message>, TablesError>,
    ) -> Result<StoredEntry, TablesError> {
        let (body, arrived, history): (OwnedBody, _, _) = match self.version {
            VERSION_WITH_ARRIVAL_TIME => codec::deserialize_value(key, self.body)?,
            _ => (codec::deserialize_value(key, self.body)?, None, None),
        };
        let message = match body.message {
            Some(inline) => Arc::new(inline),
            None => message(self.large_message_id)?,
        };
        let entry = Entry {
            sequence: self.sequence,
            message,
            qos: body.qos,
            retain: body.retain,
            identifiers: body.identifiers.map(Arc::from),
            share: body.share,
            pubrec_received: false,
        };
        Ok(StoredEntry { entry, arrived, history })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_equals_that_of_bincode_1() {
        use nightjar_test_encoding::assert_encoding_is_unchanged as check;
        check::<(OwnedBody, Option<crate::stored_entry::ArrivalTime>, Option<Box<crate::stored_entry::History>>)>();
    }
}
