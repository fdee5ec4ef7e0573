//! Encodes the pages of long queues in the compressed format. This work needs no access to the shard.

use crate::compression::Compressor;
use crate::footprint::MESSAGE_HEADER_BYTES;
use crate::page::{self, PackedPage, PageLimits, PagePacker, PageRef};
use crate::stored_entry::StoredEntry;
use crate::summary::{self, MIN_SUMMARIZED_BYTES};
use crate::weight::Weight;
use nightjar_base::parts;

/// The approximate disk space of the keys of a page and its summary, and of the summary of one entry.
const ROW_OVERHEAD_BYTES: usize = 80;
const ENTRY_SUMMARY_BYTES: usize = 1;

/// The rows of a page.
#[derive(Debug)]
pub(crate) struct EncodedPage {
    pub(crate) page: PageRef,
    pub(crate) contents: Vec<u8>,
    pub(crate) summary: Option<Vec<u8>>,
}

impl EncodedPage {
    /// Encodes a page in a format that protocol 5 allows. `has_summaries` is false for older protocols.
    pub(crate) fn uncompressed((mut page, contents, entries): PackedPage, has_summaries: bool) -> Self {
        page.has_summary = has_summaries && contents.len() >= MIN_SUMMARIZED_BYTES;
        page.part_count = part_count(&contents);
        let summary = || summary::encode(summary::PAGE_SUMMARY_VERSION, page.part_count, &entries);
        Self { summary: page.has_summary.then(summary), page, contents }
    }

    /// Compresses a page, unless it is short or incompressible.
    pub(crate) fn compressed(packed: PackedPage, is_log: bool, compressor: &mut Compressor) -> Self {
        if packed.1.len() < MIN_SUMMARIZED_BYTES {
            return Self::uncompressed(packed, false);
        }
        let (mut page, mut contents, mut entries) = packed;
        if let Some(compressed) = compressor.compress_if_worthwhile(&contents) {
            contents = [&[page::COMPRESSED_VERSION], &compressed[..]].concat();
            let inline = entries.iter().filter(|entry| entry.large_message == 0);
            let plain: u64 = inline.map(|entry| Weight::from_bits(entry.weight).bytes() + MESSAGE_HEADER_BYTES).sum();
            let stored = contents.len() + ROW_OVERHEAD_BYTES + ENTRY_SUMMARY_BYTES * entries.len();
            page.saved_bytes = u32::try_from(plain.saturating_sub(stored as u64)).unwrap_or(u32::MAX);
        }
        // A log delivers nothing by itself, so its summary needs no delivery state.
        for entry in entries.iter_mut().filter(|_| is_log) {
            (entry.is_qos0, entry.expires) = (false, None);
        }
        (page.has_summary, page.part_count) = (true, part_count(&contents));
        Self { summary: Some(summary::encode_compact_page(&page, &entries)), page, contents }
    }
}

fn part_count(contents: &[u8]) -> u16 {
    u16::try_from(contents.len().div_ceil(parts::LENGTH)).expect("a packet is at most 256 MiB on the wire")
}

/// Consecutive entries of one queue, each with the ID of its message's own row, or 0.
#[derive(Debug)]
pub(crate) struct EntryBatch {
    pub(crate) entries: Vec<(StoredEntry, u64)>,
    pub(crate) is_log: bool,
}

impl EntryBatch {
    pub(crate) fn encode(&self) -> Vec<EncodedPage> {
        let mut packer = PagePacker::new(PageLimits::compressed(self.is_log));
        let (mut compressor, mut pages) = (Compressor::default(), Vec::new());
        let mut encode = |packed| EncodedPage::compressed(packed, self.is_log, &mut compressor);
        for (entry, large_message) in &self.entries {
            pages.extend(packer.add(entry, Weight::of_stored_entry(entry), *large_message).map(&mut encode));
        }
        pages.extend(packer.finish().map(encode));
        pages
    }
}
