//! A temporary copy of a group's rows, which a leader creates for followers that are too far behind. The copy is
//! written at the speed of the disk and sent at the speed of the follower, while checkpoints continue.
//!
//! ```text
//! rows in key order ─► file ◄─ changes of concurrent checkpoints
//!                       └─► chunks: first the unchanged rows, then the changed rows
//! ```
//! A row may be read before or after a checkpoint changes it. In both cases the file also contains the changed row, and
//! only that version is sent. The chunks therefore form the state at the latest of these checkpoints.

use crate::core::Core;
use crate::files::File;
use crate::snapshot::{
    RowChunk, SNAPSHOT_CHUNK_BYTES, applied_state_chunk, encoded_rows, file_name, push_row, read_chunk,
};
use crate::space::TemporarySpace;
use crate::table_engine::AppliedState;
use nightjar_base::{FrozenRows, ShardId};
use std::collections::HashMap;
use std::io;
use std::sync::Arc;

/// The location of one or more rows in the file.
#[derive(Clone, Copy)]
struct FileRange {
    offset: u64,
    length: usize,
}

/// The state of a group at a checkpoint. It is stored in an unlinked file, which disappears when the process exits.
pub struct SnapshotCopy {
    group: ShardId,
    state: AppliedState,
    file: Arc<dyn File>,
    /// The file ranges of the rows as they were first read, one per chunk, in key order.
    original_chunks: Vec<FileRange>,
    /// The newest version of each row that changed during the copy, or `None` if the row was deleted.
    changed_rows: HashMap<Vec<u8>, Option<FileRange>>,
    /// The file ranges of the rows that changed during the copy, grouped into chunks.
    changed_chunks: Vec<Vec<FileRange>>,
    _space: TemporarySpace,
}

impl SnapshotCopy {
    /// Copies the rows of `group`. Blocks on file I/O.
    pub(crate) fn create(core: &Core, group: ShardId) -> io::Result<Self> {
        let feed = &core.checkpoint_feeds[usize::from(group.0)];
        let number = feed.begin_snapshot_copy();
        let result = Self::copy_rows(core, group, || feed.take_snapshot_copy_changes(number));
        feed.end_snapshot_copy(number);
        result
    }

    fn copy_rows(
        core: &Core,
        group: ShardId,
        take_changes: impl Fn() -> Option<(Vec<FrozenRows>, AppliedState)>,
    ) -> io::Result<Self> {
        let name = format!("{}-copy", file_name(group));
        let (file, space) = (core.files.create(&name)?, core.temporary_space());
        let mut writer = CopyWriter { file, length: 0, max_length: core.files.free_space()? / 2, space };
        core.files.remove(&name)?;
        let (mut rows, mut changed, mut last_key) = (Vec::new(), HashMap::new(), Vec::new());
        let state = loop {
            if core.is_stopping() {
                return Err(io::Error::other("the store is shutting down"));
            }
            let RowChunk { encoded_rows: read, last_key: last } =
                read_chunk(&*core.engine, group, &last_key).map_err(io::Error::other)?;
            let is_end = read.is_empty();
            if !is_end {
                rows.push(writer.append(&read)?);
                last_key = last;
            }
            let (changes, state) = take_changes()
                .ok_or_else(|| io::Error::other("another copy was started, or the rows were replaced"))?;
            for (key, value) in changes.iter().flat_map(FrozenRows::iter) {
                let range = value.map(|value| writer.append_row(key, value)).transpose()?;
                changed.insert(key.to_vec(), range);
            }
            if is_end {
                break state;
            }
        };
        let changed_chunks = group_into_chunks(changed.values().copied().flatten().collect());
        let CopyWriter { file, space, .. } = writer;
        Ok(Self { group, state, file, original_chunks: rows, changed_rows: changed, changed_chunks, _space: space })
    }

    /// The last entry that the snapshot includes, and the members at that time.
    #[must_use]
    pub fn applied_state(&self) -> &AppliedState {
        &self.state
    }

    /// Reads chunk `number` from the file, or returns `None` after the last chunk. Repeated calls return the same data.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn chunk(&self, number: usize) -> io::Result<Option<Vec<u8>>> {
        if let Some(range) = self.original_chunks.get(number) {
            let rows = self.read(*range)?;
            if self.changed_rows.is_empty() {
                return Ok(Some(rows));
            }
            let mut unchanged = Vec::with_capacity(rows.len());
            for (key, row) in encoded_rows(&rows).filter(|(key, _)| !self.changed_rows.contains_key(*key)) {
                debug_assert!(row.len() > key.len());
                unchanged.extend_from_slice(row);
            }
            return Ok(Some(unchanged));
        }
        let number = number - self.original_chunks.len();
        if let Some(ranges) = self.changed_chunks.get(number) {
            let mut rows = Vec::new();
            for range in ranges {
                rows.extend(self.read(*range)?);
            }
            return Ok(Some(rows));
        }
        Ok((number == self.changed_chunks.len()).then(|| applied_state_chunk(self.group, &self.state)))
    }

    fn read(&self, FileRange { offset, length }: FileRange) -> io::Result<Vec<u8>> {
        let mut rows = vec![0; length];
        self.file.read_at(offset, &mut rows)?;
        Ok(rows)
    }
}

/// Reads a [`SnapshotCopy`] from its first chunk to its last.
pub struct SnapshotReader {
    copy: Arc<SnapshotCopy>,
    next_chunk_number: usize,
}

impl SnapshotReader {
    /// Creates a reader that starts at the first chunk of `copy`.
    #[must_use]
    pub fn new(copy: Arc<SnapshotCopy>) -> Self {
        Self { copy, next_chunk_number: 0 }
    }

    /// The last entry that the snapshot includes, and the members at that time.
    #[must_use]
    pub fn applied_state(&self) -> AppliedState {
        self.copy.state.clone()
    }

    /// The next chunk; `None` after the last. Reads from disk.
    ///
    /// # Errors
    /// When the copy cannot be read.
    pub fn next_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let chunk = self.copy.chunk(self.next_chunk_number)?;
        self.next_chunk_number += usize::from(chunk.is_some());
        Ok(chunk)
    }
}

/// Groups rows into chunks of up to [`SNAPSHOT_CHUNK_BYTES`], in file order.
fn group_into_chunks(mut ranges: Vec<FileRange>) -> Vec<Vec<FileRange>> {
    ranges.sort_unstable_by_key(|range| range.offset);
    let (mut chunks, mut bytes) = (Vec::<Vec<FileRange>>::new(), SNAPSHOT_CHUNK_BYTES);
    for range in ranges {
        bytes += range.length;
        match chunks.last_mut().filter(|_| bytes <= SNAPSHOT_CHUNK_BYTES) {
            Some(chunk) => chunk.push(range),
            None => {
                chunks.push(vec![range]);
                bytes = range.length;
            }
        }
    }
    chunks
}

struct CopyWriter {
    file: Arc<dyn File>,
    length: u64,
    /// The maximum length of the snapshot copy's file, chosen to leave disk space for the journal and the tables.
    max_length: u64,
    space: TemporarySpace,
}

impl CopyWriter {
    fn append(&mut self, rows: &[u8]) -> io::Result<FileRange> {
        let range = FileRange { offset: self.length, length: rows.len() };
        if self.length + rows.len() as u64 > self.max_length {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the snapshot would use more than half of the free disk space",
            ));
        }
        self.space.set(self.length + rows.len() as u64);
        self.file.write_at(self.length, rows)?;
        self.length += rows.len() as u64;
        Ok(range)
    }

    fn append_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<FileRange> {
        let mut row = Vec::with_capacity(8 + key.len() + value.len());
        push_row(&mut row, key, value);
        self.append(&row)
    }
}
