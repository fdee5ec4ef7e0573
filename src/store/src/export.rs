//! Rescues data from a damaged directory: writes every readable row and entry as bytes, and moves the data aside so
//! that the broker can start with an empty directory.

use super::StoreError;
use super::contents::{Damage, range_with_gaps};
use super::files::{DirectoryLock, DiskFiles, Files, create_directory, sync_directory};
use super::record::{EntryKind, Record};
use super::recovery::list_segments;
use super::segment::{self, HEADER_BLOCK, Header};
use super::sled::{SledEngine, is_database_directory};
use super::snapshot;
use nightjar_base::{ShardId, hex};
use std::fs::DirEntry;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

/// The name of the file that identifies the node's cluster. The file is moved together with the data.
pub const CLUSTER_NOTE: &str = "cluster";
/// The subdirectory that quarantines damaged data, and its temporary name while the move is in progress.
const QUARANTINE_DIRECTORY: &str = "damaged";
const UNFINISHED_QUARANTINE_DIRECTORY: &str = "damaged.new";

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
pub fn export(folder: &Path, out: &mut dyn Write) -> Result<(), StoreError> {
    let (files, _lock) = lock_data_directory(folder)?;
    let failed = |source| StoreError::io("cannot export", folder, source);
    writeln!(out, "# nightjar export 1").map_err(failed)?;
    export_rows(&folder.join("sled"), out).map_err(failed)?;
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

/// Renames the data directory to `<folder>.damaged-<n>` and returns that name.
///
/// # Errors
/// When the directory is in use, is not a data directory, or cannot be renamed.
pub fn set_aside(folder: &Path) -> Result<PathBuf, StoreError> {
    let (_, lock) = lock_data_directory(folder)?;
    let failed = |source| StoreError::io("cannot quarantine", folder, source);
    let name = folder.canonicalize().map_err(failed)?;
    let free = (1..u32::MAX).map(|number| {
        let mut to = name.clone().into_os_string();
        to.push(format!(".damaged-{number}"));
        PathBuf::from(to)
    });
    let to = free.into_iter().find(|to| !to.exists()).ok_or_else(|| failed(io::ErrorKind::AlreadyExists.into()))?;
    match std::fs::rename(&name, &to) {
        // A volume cannot be renamed, and its parent may not be writable. Its contents move into a subdirectory
        // instead.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::ResourceBusy | io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied
            ) =>
        {
            drop(lock);
            return set_aside_within(folder, 0);
        }
        renamed => renamed.map_err(failed)?,
    }
    if let Some(parent) = name.parent() {
        sync_directory(parent).map_err(failed)?;
    }
    Ok(to)
}

/// Moves the data into a subdirectory, which is a valid data directory itself, and returns its path. Other files in the
/// data directory stay. This also works if the data directory is a volume or its parent is not writable.
///
/// # Errors
/// When an earlier quarantine exists, the disk is nearly full, or an I/O operation fails. An interrupted move is
/// completed the next time the directory is opened.
pub fn set_aside_within(folder: &Path, free_space_floor: u64) -> Result<PathBuf, StoreError> {
    let (files, _lock) = lock_data_directory(folder)?;
    let aside = folder.join(QUARANTINE_DIRECTORY);
    let refused = |kind, why: &str| Err(StoreError::io("cannot move data to", &aside, io::Error::new(kind, why)));
    if aside.exists() {
        return refused(io::ErrorKind::AlreadyExists, "files from an earlier quarantine are still present");
    }
    // A full disk can look like damage, and the new data needs as much space again.
    if files.free_space().map_err(|source| StoreError::io("cannot inspect", folder, source))? < free_space_floor {
        return refused(io::ErrorKind::StorageFull, "there is less free space than store.free_space_floor");
    }
    create_directory(&folder.join(UNFINISHED_QUARANTINE_DIRECTORY))?;
    finish_quarantine(&files)?;
    Ok(aside)
}

/// Whether a directory entry holds store data. Names must match exactly, because operators may keep their own files in
/// the data directory.
pub(crate) fn is_store_data(entry: &DirEntry) -> bool {
    let name = entry.file_name();
    let Some(name) = name.to_str() else { return false };
    let group = name.strip_prefix("snapshot-").and_then(|number| u16::from_str_radix(number, 16).ok());
    let is_snapshot = group.is_some_and(|group| snapshot::file_name(ShardId(group)) == name);
    match entry.path().is_dir() {
        true => is_database_directory(name),
        false => is_snapshot || segment::parse_name(name).is_some() || name == CLUSTER_NOTE,
    }
}

/// Completes an interrupted [`set_aside_within`]. The caller has locked the directory.
pub(crate) fn finish_quarantine(files: &DiskFiles) -> Result<(), StoreError> {
    let (folder, unfinished) = (files.folder(), files.folder().join(UNFINISHED_QUARANTINE_DIRECTORY));
    if !unfinished.exists() {
        return Ok(());
    }
    let failed = |source| StoreError::io("cannot quarantine", folder, source);
    for entry in std::fs::read_dir(folder).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(failed)? {
        if is_store_data(&entry) {
            std::fs::rename(entry.path(), unfinished.join(entry.file_name())).map_err(failed)?;
        }
    }
    // The lock file marks the target as a data directory.
    drop(DirectoryLock::take(&unfinished)?);
    sync_directory(&unfinished).and_then(|()| files.sync_directory()).map_err(failed)?;
    std::fs::rename(&unfinished, folder.join(QUARANTINE_DIRECTORY))
        .and_then(|()| files.sync_directory())
        .map_err(failed)
}

/// The path of the quarantined data within `folder`, if any.
///
/// # Errors
/// When an interrupted move cannot be completed.
pub fn find_aside(folder: &Path) -> Result<Option<PathBuf>, StoreError> {
    if folder.join(UNFINISHED_QUARANTINE_DIRECTORY).exists() {
        let (files, _lock) = lock_data_directory(folder)?;
        finish_quarantine(&files)?;
    }
    Ok(Some(folder.join(QUARANTINE_DIRECTORY)).filter(|aside| aside.exists()))
}

/// Opens and locks a data directory.
pub(crate) fn lock_data_directory(folder: &Path) -> Result<(DiskFiles, DirectoryLock), StoreError> {
    if !folder.join("lock").exists() {
        let source = io::Error::new(io::ErrorKind::NotFound, "this is not a data directory");
        return Err(StoreError::io("cannot read", folder, source));
    }
    Ok((DiskFiles::new(folder)?, DirectoryLock::take(folder)?))
}

fn write_line(out: &mut dyn Write, text: &str) -> io::Result<()> {
    writeln!(out, "{text} {:08x}", crc32fast::hash(text.as_bytes()))
}

fn export_rows(folder: &Path, out: &mut dyn Write) -> io::Result<()> {
    let (mut written, mut damage) = (Ok(()), Vec::new());
    match SledEngine::open(folder, 16 << 20) {
        Ok(tables) => {
            let mut each = |key: &[u8], value: &[u8]| {
                written = write_line(out, &format!("row {} {}", hex(key), hex(value)));
                if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            // Above every key, since key prefixes are far below the highest byte.
            range_with_gaps(&tables, (&[], &[0xff; 64]), &mut each, &mut |error| damage.push(error.to_string()));
        }
        Err(error) => damage.push(error.to_string()),
    }
    written?;
    damage.iter().try_for_each(|error| writeln!(out, "damage {} 0 {error}", folder.display()))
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
    let path = files.folder().join(&name);
    let damage =
        |offset: usize, what: String| SegmentItem::Damage(Damage { file: path.clone(), offset: offset as u64, what });
    let content = match files.open(&name).and_then(|file| file.read_all()) {
        Ok(content) => content,
        Err(error) => return each(damage(0, error.to_string())),
    };
    let header = match readable_header(&content, &path) {
        Ok(header) => header,
        Err(error) => return each(damage(0, error.to_string())),
    };
    each(SegmentItem::Segment(header.shards))?;
    if header.length != content.len() as u64 {
        each(damage(content.len(), format!("the file has {} of {} bytes", content.len(), header.length)))?;
    }
    let (mut offset, mut next) = (HEADER_BLOCK, first);
    while let Some((at, record)) = Record::find(&content, offset, header.salt) {
        if at != offset {
            each(damage(offset, format!("{} bytes", at - offset)))?;
        }
        each(SegmentItem::Record(&record))?;
        offset = at + record.len();
        next = record.number + 1;
    }
    // Without a later record in this segment, only the next segment's number shows that records are missing at the end.
    match next_segment.filter(|beyond| next < *beyond) {
        Some(beyond) => each(damage(offset, format!("records {next} to {} are lost", beyond - 1))),
        None => Ok(()),
    }
}

/// Parses a segment header without checking the length of the file.
fn readable_header(content: &[u8], path: &Path) -> Result<Header, StoreError> {
    let mut padded = content.to_vec();
    let length = super::record::u64_at(content, 32).filter(|&length| length < 8 << 30).unwrap_or_default();
    padded.resize(usize::try_from(length).unwrap_or_default(), 0);
    Header::parse(&padded, path)
}

fn export_record(record: &Record<'_>, out: &mut dyn Write) -> io::Result<()> {
    let mut lines = Vec::new();
    let read = record.entries(|entry| {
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
