//! Summaries of large pages and messages, since cluster protocol 5. A summary holds the data needed to load a shard, so
//! that startup reads no payloads.
//!
//! A summary takes the place of its page or message, under the next format version. The contents move unchanged to a
//! row of [`Kind::Body`](crate::keys::Kind::Body). Numbers have a variable length.

use crate::codec;
use crate::page::PageRef;
use bincode::Options as _;
use nightjar_base::{TablesError, Wall};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A page or message below this size gets no summary, because reading it in full costs less than writing a second row.
pub(crate) const MIN_SUMMARIZED_BYTES: usize = 2048;

pub(crate) const PAGE_SUMMARY_VERSION: u8 = 3;
/// The version of a page's summary since cluster protocol 6.
const COMPACT_PAGE_SUMMARY_VERSION: u8 = 4;
pub(crate) const MESSAGE_SUMMARY_VERSION: u8 = 2;

/// The metadata of one queue entry in a page's summary. This is a stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct EntrySummary {
    /// The entry's sequence minus the page's first sequence.
    pub(crate) offset: u32,
    pub(crate) weight: u16,
    /// The ID of the entry's message if it is stored in its own row, or 0 if it is inline.
    pub(crate) large_message: u64,
    pub(crate) is_qos0: bool,
    pub(crate) is_shared: bool,
    pub(crate) expires: Option<Wall>,
}

/// An entry in a compact summary. This is a stored format.
#[derive(Serialize, Deserialize)]
enum CompactEntry {
    /// An inline entry without flags or expiry that directly follows the previous one. The value is the difference of
    /// their weights.
    Plain(i16),
    Full(EntrySummary),
}

/// The entry that [`CompactEntry::Plain`] describes.
fn plain_entry(previous: &EntrySummary, difference: i16) -> EntrySummary {
    let (offset, weight) = (previous.offset.wrapping_add(1), previous.weight.wrapping_add_signed(difference));
    EntrySummary { offset, weight, ..EntrySummary::default() }
}

pub(crate) fn encode_compact_page(page: &PageRef, entries: &[EntrySummary]) -> Vec<u8> {
    let mut previous = EntrySummary::default();
    let compact = |entry: &EntrySummary| {
        let previous = std::mem::replace(&mut previous, *entry);
        let difference = entry.weight.wrapping_sub(previous.weight).cast_signed();
        if plain_entry(&previous, difference) == *entry {
            CompactEntry::Plain(difference)
        } else {
            CompactEntry::Full(*entry)
        }
    };
    let entries: Vec<CompactEntry> = entries.iter().map(compact).collect();
    encode(COMPACT_PAGE_SUMMARY_VERSION, page.part_count, &(page.saved_bytes, entries))
}

/// The contents of a page's summary.
pub(crate) struct PageSummary {
    pub(crate) part_count: u16,
    pub(crate) saved_bytes: u32,
    pub(crate) entries: Vec<EntrySummary>,
}

/// Decodes a page's summary of any version. Returns `None` if the row holds the page itself.
pub(crate) fn decode_page(key: &[u8], value: &[u8]) -> Result<Option<PageSummary>, TablesError> {
    let compact = decode::<(u32, Vec<CompactEntry>)>(COMPACT_PAGE_SUMMARY_VERSION, key, value)?;
    let Some((part_count, (saved_bytes, compact))) = compact else {
        let summary = decode(PAGE_SUMMARY_VERSION, key, value)?;
        return Ok(summary.map(|(part_count, entries)| PageSummary { part_count, saved_bytes: 0, entries }));
    };
    let mut previous = EntrySummary::default();
    let expand = |entry| {
        previous = match entry {
            CompactEntry::Plain(difference) => plain_entry(&previous, difference),
            CompactEntry::Full(entry) => entry,
        };
        previous
    };
    Ok(Some(PageSummary { part_count, saved_bytes, entries: compact.into_iter().map(expand).collect() }))
}

/// Encodes a summary: the entry metadata of a page, or the expiry time of a message. `parts` is the number of parts of
/// the row with the full contents.
pub(crate) fn encode(version: u8, parts: u16, contents: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![version];
    bincode::options().serialize_into(&mut bytes, &(parts, contents)).expect("a Vec accepts every write");
    bytes
}

/// The inverse of [`encode`]. Returns `None` if the row has an earlier format, which holds the full contents instead of
/// a summary.
pub(crate) fn decode<T: DeserializeOwned>(
    version: u8,
    key: &[u8],
    value: &[u8],
) -> Result<Option<(u16, T)>, TablesError> {
    let (found, rest) = codec::split_version(key, value, version)?;
    (found == version)
        .then(|| bincode::options().deserialize(rest).map_err(|error| TablesError::corrupt(key, error)))
        .transpose()
}
