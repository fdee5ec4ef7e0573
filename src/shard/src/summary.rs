//! Summaries of large pages and messages, since cluster protocol 5. A summary holds the data needed to load a shard, so
//! that startup reads no payloads.
//!
//! A summary takes the place of its page or message, under the next format version. The contents move unchanged to a
//! row of [`Kind::Body`](crate::keys::Kind::Body). Numbers have a variable length.

use crate::codec;
use crate::page::PageRef;
use nightjar_base::encoding::compact;
use nightjar_base::{TablesError, Wall};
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

/// A compact summary has the saved bytes, a byte for each entry, and the entries that such a byte cannot describe. This
/// is a stored format.
type CompactSummary<'a> = (u32, &'a [u8], Vec<EntrySummary>);

/// The byte that marks an entry that is listed in full.
const FULL_ENTRY: u8 = 0x80;

/// Decodes a byte other than [`FULL_ENTRY`], which is the entry's weight minus that of the previous entry. Such an
/// entry directly follows the previous one, is inline, and has no flags or expiry.
fn plain_entry(previous: &EntrySummary, byte: u8) -> EntrySummary {
    let weight = previous.weight.wrapping_add_signed(byte.cast_signed().into());
    EntrySummary { offset: previous.offset.wrapping_add(1), weight, ..EntrySummary::default() }
}

pub(crate) fn encode_compact_page(page: &PageRef, entries: &[EntrySummary]) -> Vec<u8> {
    let (mut previous, mut bytes, mut full) = (&EntrySummary::default(), Vec::with_capacity(entries.len()), Vec::new());
    for entry in entries {
        let byte = entry.weight.wrapping_sub(previous.weight) as u8;
        let byte = if plain_entry(previous, byte) == *entry { byte } else { FULL_ENTRY };
        full.extend((byte == FULL_ENTRY).then_some(*entry));
        bytes.push(byte);
        previous = entry;
    }
    let summary: CompactSummary<'_> = (page.saved_bytes, &bytes, full);
    encode(COMPACT_PAGE_SUMMARY_VERSION, page.part_count, &summary)
}

/// The contents of a page's summary.
pub(crate) struct PageSummary {
    pub(crate) part_count: u16,
    pub(crate) saved_bytes: u32,
    pub(crate) entries: Vec<EntrySummary>,
}

/// Decodes a page's summary of any version. Returns `None` if the row holds the page itself.
pub(crate) fn decode_page(key: &[u8], value: &[u8]) -> Result<Option<PageSummary>, TablesError> {
    let compact = decode::<CompactSummary<'_>>(COMPACT_PAGE_SUMMARY_VERSION, key, value)?;
    let Some((part_count, (saved_bytes, bytes, full))) = compact else {
        let summary = decode(PAGE_SUMMARY_VERSION, key, value)?;
        return Ok(summary.map(|(part_count, entries)| PageSummary { part_count, saved_bytes: 0, entries }));
    };
    let (mut entry, mut full, mut entries) =
        (EntrySummary::default(), full.into_iter(), Vec::with_capacity(bytes.len()));
    for &byte in bytes {
        entry = match byte {
            FULL_ENTRY => full.next().ok_or_else(|| TablesError::corrupt(key, "its summary is truncated"))?,
            _ => plain_entry(&entry, byte),
        };
        entries.push(entry);
    }
    Ok(Some(PageSummary { part_count, saved_bytes, entries }))
}

/// Encodes a summary: the entry metadata of a page, or the expiry time of a message. `parts` is the number of parts of
/// the row with the full contents.
pub(crate) fn encode(version: u8, parts: u16, contents: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![version];
    compact::append(&(parts, contents), &mut bytes);
    bytes
}

/// The inverse of [`encode`]. Returns `None` if the row has an earlier format, which holds the full contents instead of
/// a summary.
pub(crate) fn decode<'a, T: Deserialize<'a>>(
    version: u8,
    key: &[u8],
    value: &'a [u8],
) -> Result<Option<(u16, T)>, TablesError> {
    let (found, rest) = codec::split_version(key, value, version)?;
    (found == version).then(|| compact::decode(rest).map_err(|error| TablesError::corrupt(key, error))).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compact_summary_keeps_every_difference_of_weights() {
        let weights = (0..300).flat_map(|difference| [1_000, 1_000 + difference]);
        let entry = |(offset, weight)| EntrySummary { offset, weight, is_qos0: offset == 7, ..EntrySummary::default() };
        let entries: Vec<EntrySummary> = (0..).filter(|offset| *offset != 20).zip(weights).map(entry).collect();
        let page = PageRef {
            first_sequence: 1,
            sequence_span: 601,
            part_count: 2,
            has_large_messages: false,
            has_summary: true,
            saved_bytes: 9,
        };
        let summary = decode_page(b"key", &encode_compact_page(&page, &entries)).ok().flatten().expect("a summary");
        assert_eq!((summary.part_count, summary.saved_bytes, summary.entries), (2, 9, entries));
    }

    #[test]
    fn the_encoding_equals_that_of_bincode_1() {
        use nightjar_test_encoding::assert_compact_encoding_is_unchanged as check;
        check::<(u16, CompactSummary<'_>)>();
        check::<(u16, Option<Wall>)>();
    }
}
