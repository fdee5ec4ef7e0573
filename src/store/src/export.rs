//! Rescues data from a damaged directory by writing every readable row and journal entry as text.

use super::StoreError;
use super::contents::{Damage, range_with_gaps};
use super::files::{DirectoryLock, DiskFiles, Files};
use super::record::{EntryKind, Record};
use super::recovery::list_segments;
use super::segment::{self, HEADER_BLOCK_BYTES, Header};
use super::sled::SledEngine;
use nightjar_base::hex;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::Path;

/// Writes every readable row and journal entry of the data directory to `out`, one per line:
///
/// ```text
/// row KEY VALUE CRC                                     the tables' rows, sorted by key
/// entry RECORD SHARD KIND INDEX TERM PAYLOAD CRC        the journal's entries, in order
/// damage FILE OFFSET WHAT                               what could not be read
/// ```
/// Keys, values and payloads are hexadecimal. The CRC covers the preceding text of its line.
///
/// # Errors
/// When the directory is in use or is not a data directory, or a write to `out` fails. Damage is not an error.
pub fn export(directory: &Path, out: &mut dyn Write) -> Result<(), StoreError> {
    let (files, _lock) = lock_data_directory(directory)?;
    let failed = |source| StoreError::io("cannot export", directory, source);
    writeln!(out, "# nightjar export 1").map_err(failed)?;
    export_rows(&directory.join("sled"), out).map_err(failed)?;
    let segments = list_segments(&files)?;
    for (number, first) in segments.iter().enumerate() {
        let mut each = |found: SegmentItem<'_>| match found {
            SegmentItem::Segment(_) => Ok(()),
            SegmentItem::Record(record) => export_record(record, out),
            SegmentItem::Damage(Damage { file, offset, what }) => {
                writeln!(out, "damage {} {offset} {what}", file.display())
            }
        };
        read_segment(&files, *first, segments.get(number + 1).copied(), &mut each).map_err(failed)?;
    }
    writeln!(out, "# end").and_then(|()| out.flush()).map_err(failed)
}

/// Opens and locks a data directory.
pub(crate) fn lock_data_directory(directory: &Path) -> Result<(DiskFiles, DirectoryLock), StoreError> {
    if !directory.join("lock").exists() {
        let source = io::Error::new(io::ErrorKind::NotFound, "this is not a data directory");
        return Err(StoreError::io("cannot read", directory, source));
    }
    Ok((DiskFiles::new(directory)?, DirectoryLock::acquire(directory)?))
}

fn write_line(out: &mut dyn Write, text: &str) -> io::Result<()> {
    writeln!(out, "{text} {:08x}", crc32fast::hash(text.as_bytes()))
}

fn export_rows(directory: &Path, out: &mut dyn Write) -> io::Result<()> {
    let (mut written, mut damage) = (Ok(()), Vec::new());
    match SledEngine::open(directory, 16 << 20) {
        Ok(tables) => {
            let mut each = |key: &[u8], value: &[u8]| {
                written = write_line(out, &format!("row {} {}", hex(key), hex(value)));
                if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            // The upper bound sorts after every key, because no key starts with that many 0xff bytes.
            range_with_gaps(&tables, (&[], &[0xff; 64]), &mut each, &mut |error| damage.push(error.to_string()));
        }
        Err(error) => damage.push(error.to_string()),
    }
    written?;
    damage.iter().try_for_each(|error| writeln!(out, "damage {} 0 {error}", directory.display()))
}

/// An item read from a journal segment.
pub(crate) enum SegmentItem<'a> {
    /// A valid segment header, with its shard count.
    Segment(u16),
    Record(&'a Record<'a>),
    Damage(Damage),
}

/// Reads one segment, skipping damaged parts and resuming at the next intact record. `next_segment` is the number of
/// the next segment's first record.
pub(crate) fn read_segment(
    files: &dyn Files,
    first: u64,
    next_segment: Option<u64>,
    each: &mut dyn FnMut(SegmentItem<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let name = segment::file_name(first);
    let path = files.directory().join(&name);
    let damage =
        |offset: usize, what: String| SegmentItem::Damage(Damage { file: path.clone(), offset: offset as u64, what });
    let content = match files.open(&name).and_then(|file| file.read_all()) {
        Ok(content) => content,
        Err(error) => return each(damage(0, error.to_string())),
    };
    let header = match parse_header_ignoring_length(&content, &path) {
        Ok(header) => header,
        Err(error) => return each(damage(0, error.to_string())),
    };
    each(SegmentItem::Segment(header.shard_count))?;
    if header.segment_length != content.len() as u64 {
        each(damage(content.len(), format!("the file has {} of {} bytes", content.len(), header.segment_length)))?;
    }
    let (mut offset, mut next) = (HEADER_BLOCK_BYTES, first);
    while let Some((at, record)) = Record::find_next_valid(&content, offset, header.salt) {
        if at != offset {
            each(damage(offset, format!("{} bytes", at - offset)))?;
        }
        each(SegmentItem::Record(&record))?;
        offset = at + record.len();
        next = record.number + 1;
    }
    // If no intact record follows in this segment, compare with the next segment's first record number to detect
    // missing records.
    match next_segment.filter(|beyond| next < *beyond) {
        Some(beyond) => each(damage(offset, format!("records {next} to {} are lost", beyond - 1))),
        None => Ok(()),
    }
}

/// Parses a segment header without checking the length of the file.
fn parse_header_ignoring_length(content: &[u8], path: &Path) -> Result<Header, StoreError> {
    let mut padded = content.to_vec();
    let length = super::record::u64_at(content, 32).filter(|&length| length < 8 << 30).unwrap_or_default();
    padded.resize(usize::try_from(length).unwrap_or_default(), 0);
    Header::parse(&padded, path)
}

fn export_record(record: &Record<'_>, out: &mut dyn Write) -> io::Result<()> {
    let mut lines = Vec::new();
    let read = record.for_each_entry(|entry| {
        let kind = match entry.kind {
            EntryKind::Membership => "membership",
            EntryKind::Ops => "ops",
            EntryKind::Checkpoint => "checkpoint",
            EntryKind::Blank => "blank",
            EntryKind::Members => "members",
            EntryKind::Batches => "batches",
            EntryKind::Vote => "vote",
            EntryKind::Truncate => "truncate",
            EntryKind::Purged => "purged",
            EntryKind::Install => "install",
        };
        let (shard, index, term) = (entry.shard, entry.index, entry.term);
        lines.push(format!("entry {} {shard} {kind} {index} {term} {}", record.number, hex(entry.payload)));
        Ok(())
    });
    for text in lines {
        write_line(out, &text)?;
    }
    read.or_else(|what| writeln!(out, "damage record {} {what}", record.number))
}
