//! A copy of a group's rows, which a leader makes for followers that are too far behind. It is read at the speed of the
//! disk and sent at that of the follower, and checkpoints go on all the time.
//!
//! ```text
//! rows, in the order of their keys ─► file ◄─ what checkpoints write meanwhile
//!                                      └─► chunks: first the rows that none of them has changed, then the changed ones
//! ```
//! A row may be read before a checkpoint changes it, or after. Either way the file has the changed one too, and only that
//! one is sent. So the chunks together are the state as of the newest of these checkpoints.

use crate::backup::{BackupFeed, CopiedState, ShardTotals};
use crate::core::Core;
use crate::files::File;
use crate::snapshot::{CHUNK_BYTES, RowChunk, applied_state_chunk, encoded_rows, file_name, push_row, read_chunk};
use crate::table_engine::AppliedState;
use nightjar_base::{FrozenRows, ShardId};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;

/// The changes that checkpoints write into the rows of one group.
#[derive(Default)]
pub(crate) struct CheckpointFeed(Mutex<FeedState>);

#[derive(Default)]
struct FeedState {
    /// The state as of the newest checkpoint, which may not be written completely yet.
    state: AppliedState,
    /// What it writes, until that is done.
    writing: Option<FrozenRows>,
    /// A snapshot of another node is replacing the rows.
    is_replacing: bool,
    /// The number of copies that were begun.
    copies: u64,
    /// All changes since the newest copy began, while it is being made.
    copied: Option<Vec<FrozenRows>>,
    /// What the group held at the newest checkpoint.
    totals: ShardTotals,
    backup: BackupFeed,
}

impl CheckpointFeed {
    pub(crate) fn new(state: AppliedState) -> Self {
        Self(Mutex::new(FeedState { state, ..FeedState::default() }))
    }

    /// A checkpoint begins to write `changes`, and then the tables contain `state`.
    pub(crate) fn begin(&self, changes: &FrozenRows, state: &AppliedState, totals: ShardTotals) {
        let mut feed = self.0.lock();
        (feed.state, feed.totals) = (state.clone(), totals);
        feed.writing = Some(changes.clone());
        if let Some(copied) = &mut feed.copied {
            copied.push(changes.clone());
        }
    }

    /// The changes are in the tables.
    pub(crate) fn end(&self) {
        let mut feed = self.0.lock();
        if let Some(written) = feed.writing.take() {
            feed.backup.note_written(written);
        }
    }

    /// All rows will be replaced. A copy that is being made is worth nothing, and none can be made until that is done.
    pub(crate) fn begin_replacing(&self) {
        let mut feed = self.0.lock();
        (feed.is_replacing, feed.copied) = (true, None);
        feed.backup.fail("a snapshot from another node replaced the shard during the backup: try again");
    }

    /// The rows are those of `state` now.
    pub(crate) fn replaced(&self, state: &AppliedState) {
        let mut feed = self.0.lock();
        (feed.is_replacing, feed.state) = (false, state.clone());
    }

    /// The state as of the newest checkpoint.
    pub(crate) fn state(&self) -> AppliedState {
        self.0.lock().state.clone()
    }

    /// A backup begins to read the rows. Returns its number.
    pub(crate) fn begin_backup(&self) -> u64 {
        let mut feed = self.0.lock();
        let number = feed.backup.begin();
        if feed.is_replacing {
            feed.backup.fail("this node is still receiving the shard from another node: try again");
        }
        number
    }

    /// The changes that have come into the tables since the last call, oldest first.
    pub(crate) fn take_written(&self, backup: u64) -> io::Result<Vec<FrozenRows>> {
        self.0.lock().backup.take(backup)
    }

    /// The last changes, and the state that all rows together are; `None` if that is still older than the entry `wanted`.
    pub(crate) fn finish_backup(&self, backup: u64, wanted: u64) -> io::Result<Option<CopiedState>> {
        let mut feed = self.0.lock();
        if feed.state.point.index < wanted {
            return Ok(None);
        }
        let mut changes = feed.backup.take(backup)?;
        changes.extend(feed.writing.clone());
        Ok(Some(CopiedState { changes, index: feed.state.point.index, totals: feed.totals }))
    }

    /// No backup follows the changes any more.
    pub(crate) fn end_backup(&self, backup: u64) {
        self.0.lock().backup.end(backup);
    }

    /// Begins a copy, and returns its number. One that is still being made is worth nothing any more.
    fn begin_copy(&self) -> u64 {
        let mut feed = self.0.lock();
        feed.copied = (!feed.is_replacing).then(|| feed.writing.iter().cloned().collect());
        feed.copies += 1;
        feed.copies
    }

    /// The changes since the last call, with the state that they lead to. `None` if another copy was begun, or the rows are being
    /// replaced.
    fn take_changes(&self, copy: u64) -> Option<(Vec<FrozenRows>, AppliedState)> {
        let mut feed = self.0.lock();
        let is_newest = feed.copies == copy;
        let changes = std::mem::take(feed.copied.as_mut().filter(|_| is_newest)?);
        Some((changes, feed.state.clone()))
    }

    fn end_copy(&self, copy: u64) {
        let mut feed = self.0.lock();
        if feed.copies == copy {
            feed.copied = None;
        }
    }
}

/// Where a row or a series of rows is in the file.
#[derive(Clone, Copy)]
struct Range {
    offset: u64,
    length: usize,
}

/// The state of a group as of a checkpoint, in a file without a name: the system deletes it with the process.
pub struct SnapshotCopy {
    group: ShardId,
    state: AppliedState,
    file: Arc<dyn File>,
    /// The rows in the order of their keys.
    rows: Vec<Range>,
    /// The newest version of each row that was changed meanwhile; `None` if it was deleted.
    changed: HashMap<Vec<u8>, Option<Range>>,
    /// The changed rows, by chunk.
    changed_chunks: Vec<Vec<Range>>,
}

impl SnapshotCopy {
    /// Copies the rows of `group`. Reads and writes files.
    pub(crate) fn make(core: &Core, group: ShardId) -> io::Result<Self> {
        let feed = &core.checkpoint_feeds[usize::from(group.0)];
        let number = feed.begin_copy();
        let made = Self::copy(core, group, || feed.take_changes(number));
        feed.end_copy(number);
        made
    }

    fn copy(
        core: &Core,
        group: ShardId,
        take_changes: impl Fn() -> Option<(Vec<FrozenRows>, AppliedState)>,
    ) -> io::Result<Self> {
        let name = format!("{}-copy", file_name(group));
        let mut writer = CopyWriter { file: core.files.create(&name)?, length: 0, room: core.files.free_space()? / 2 };
        core.files.remove(&name)?;
        let (mut rows, mut changed, mut last_key) = (Vec::new(), HashMap::new(), Vec::new());
        let state = loop {
            if core.is_stopping() {
                return Err(io::Error::other("the store is shutting down"));
            }
            let RowChunk { rows: read, last_key: last } =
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
        let changed_chunks = into_chunks(changed.values().copied().flatten().collect());
        Ok(Self { group, state, file: writer.file, rows, changed, changed_chunks })
    }

    /// The last entry that the snapshot includes, and the members at that time.
    #[must_use]
    pub fn applied_state(&self) -> &AppliedState {
        &self.state
    }

    /// The chunk with this number, always the same one; `None` after the last. Reads the file.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn chunk(&self, number: usize) -> io::Result<Option<Vec<u8>>> {
        if let Some(range) = self.rows.get(number) {
            let rows = self.read(*range)?;
            if self.changed.is_empty() {
                return Ok(Some(rows));
            }
            let mut unchanged = Vec::with_capacity(rows.len());
            for (key, row) in encoded_rows(&rows).filter(|(key, _)| !self.changed.contains_key(*key)) {
                debug_assert!(row.len() > key.len());
                unchanged.extend_from_slice(row);
            }
            return Ok(Some(unchanged));
        }
        let number = number - self.rows.len();
        if let Some(ranges) = self.changed_chunks.get(number) {
            let mut rows = Vec::new();
            for range in ranges {
                rows.extend(self.read(*range)?);
            }
            return Ok(Some(rows));
        }
        Ok((number == self.changed_chunks.len()).then(|| applied_state_chunk(self.group, &self.state)))
    }

    fn read(&self, Range { offset, length }: Range) -> io::Result<Vec<u8>> {
        let mut rows = vec![0; length];
        self.file.read_at(offset, &mut rows)?;
        Ok(rows)
    }
}

/// Reads a copy from its first chunk to its last.
pub struct SnapshotReader {
    copy: Arc<SnapshotCopy>,
    next: usize,
}

impl SnapshotReader {
    /// A reader at the first chunk.
    #[must_use]
    pub fn new(copy: Arc<SnapshotCopy>) -> Self {
        Self { copy, next: 0 }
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
        let chunk = self.copy.chunk(self.next)?;
        self.next += usize::from(chunk.is_some());
        Ok(chunk)
    }
}

/// Puts rows together until a chunk is full, in the order in which they are in the file.
fn into_chunks(mut ranges: Vec<Range>) -> Vec<Vec<Range>> {
    ranges.sort_unstable_by_key(|range| range.offset);
    let (mut chunks, mut bytes) = (Vec::<Vec<Range>>::new(), CHUNK_BYTES);
    for range in ranges {
        bytes += range.length;
        match chunks.last_mut().filter(|_| bytes <= CHUNK_BYTES) {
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
    /// The largest length. The journal and the tables need space too.
    room: u64,
}

impl CopyWriter {
    fn append(&mut self, rows: &[u8]) -> io::Result<Range> {
        let range = Range { offset: self.length, length: rows.len() };
        if self.length + rows.len() as u64 > self.room {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the snapshot would use more than half of the free disk space",
            ));
        }
        self.file.write_at(self.length, rows)?;
        self.length += rows.len() as u64;
        Ok(range)
    }

    fn append_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<Range> {
        let mut row = Vec::with_capacity(8 + key.len() + value.len());
        push_row(&mut row, key, value);
        self.append(&row)
    }
}
