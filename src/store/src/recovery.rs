//! Recovers the state of a data directory at startup.
//!
//! ```text
//! verify the journal ─► complete each shard's interrupted checkpoint ─► load the shards ─► replay later ops
//! ```
//! Recovery bypasses the page cache, which may hold data whose write failed. A torn tail is zeroed. Any other damage
//! causes an error that reports its location.

use super::StoreError;
use super::files::Files;
use super::journal::{JournalEnd, Segment, SegmentList};
use super::record::{Entry, EntryKind, Part, u64_at};
use super::segment::{self, Header, scan};
use super::snapshot::SnapshotInstall;
use super::writer::STANDALONE_RAFT_TERM;
use crate::group_log::{Content, DiskLocation, EntryId, Log, LogEntry};
use crate::snapshot_install::{install_rows, must_truncate};
use crate::table_engine::{AppliedState, StoreIdentity, TableEngine, split_into_write_chunks};
use bytes::Bytes;
use nightjar_base::ShardId;
use nightjar_proposals::decode_ops;
use nightjar_shard::{Shard, TablesError};
use std::io;
use std::path::{Path, PathBuf};

/// The state that recovery has rebuilt from the tables and the journal.
pub(crate) struct RecoveredState {
    pub(crate) identity: StoreIdentity,
    pub(crate) shards: Vec<Shard>,
    /// For each Raft group, the applied state of its rows in the tables.
    pub(crate) applied_states: Vec<AppliedState>,
    /// The log of each Raft group, if a cluster node wrote the journal.
    pub(crate) logs: Option<Vec<Log>>,
    pub(crate) journal_end: JournalEnd,
}

/// Recovers the state from journal and tables. A new directory gets `new_identity`.
pub(crate) fn recover(
    files: &dyn Files,
    engine: &dyn TableEngine,
    segments: &SegmentList,
    new_identity: StoreIdentity,
) -> Result<RecoveredState, StoreError> {
    // Sync the directory too, so that recovery sees only entries that survive a power failure.
    let is_on_disk = files.drop_cached_pages().and_then(|()| files.sync_directory());
    is_on_disk.map_err(|source| StoreError::io("cannot sync", files.directory(), source))?;
    let identity = StoreIdentity::read(engine).map_err(|error| tables_error(files, error))?;
    let names = list_segments(files)?;
    if names.is_empty() && identity.is_some() {
        let file = files.directory().join(segment::file_name(1));
        let what = "the database exists, but the whole journal is missing".to_owned();
        return Err(StoreError::Corrupt { file, offset: 0, what });
    }
    let mut journal_scan = JournalScan::new(files, identity);
    for number in identity.iter().flat_map(|identity| 0..=identity.shard_count) {
        let state = AppliedState::read(engine, ShardId(number)).map_err(|error| tables_error(files, error))?;
        journal_scan.groups.push(GroupScan { checkpointed_index: state.point.index, ..GroupScan::default() });
    }
    for (at, &first) in names.iter().enumerate() {
        journal_scan.scan_segment(first, at + 1 == names.len())?;
    }
    let identity = journal_scan.identity.or(identity).unwrap_or(new_identity);
    let (mut shards, mut applied_states) = (Vec::new(), Vec::new());
    for number in 0..identity.shard_count + u16::from(journal_scan.is_replicated) {
        let id = ShardId(number);
        let start_index = journal_scan.start_indexes.get(usize::from(number)).copied().unwrap_or_default();
        let applied_state = finish_interrupted_checkpoint(
            files,
            engine,
            (id, start_index),
            journal_scan.groups.get_mut(usize::from(number)),
        )?;
        if number < identity.shard_count {
            shards.push(load_shard(files, engine, id, applied_state.point.index)?);
        }
        applied_states.push(applied_state);
    }
    replay_journal(files, &journal_scan.segments, &mut shards)?;
    let logs = if journal_scan.is_replicated { Some(journal_scan.take_logs(files, &applied_states)?) } else { None };
    let journal_end = JournalEnd {
        next_record_number: journal_scan.next_record_number.unwrap_or(1),
        last_segment: journal_scan.last_segment,
        protocol: journal_scan.protocol,
    };
    journal_scan.segments.into_iter().for_each(|segment| segments.push(segment));
    Ok(RecoveredState { identity, shards, applied_states, logs, journal_end })
}

/// The first record of each segment, in order.
pub(crate) fn list_segments(files: &dyn Files) -> Result<Vec<u64>, StoreError> {
    let list = files.list().map_err(|source| StoreError::io("cannot list", files.directory(), source))?;
    Ok(list.iter().filter_map(|(name, _)| segment::parse_file_name(name)).collect())
}

fn read_segment(files: &dyn Files, first: u64) -> Result<(PathBuf, Vec<u8>), StoreError> {
    let name = segment::file_name(first);
    let path = files.directory().join(&name);
    let content = files.open(&name).and_then(|file| file.read_all());
    match content {
        Ok(content) => Ok((path, content)),
        Err(source) => Err(StoreError::io("cannot read", path, source)),
    }
}

/// The first pass over the journal. It verifies every record, but applies none.
struct JournalScan<'a> {
    files: &'a dyn Files,
    identity: Option<StoreIdentity>,
    /// Whether a cluster node has written a segment.
    is_replicated: bool,
    /// The protocol version of the last segment.
    protocol: u16,
    segments: Vec<Segment>,
    groups: Vec<GroupScan>,
    /// For each Raft group, its newest log index before the journal's first segment.
    start_indexes: Vec<u64>,
    next_record_number: Option<u64>,
    last_segment: Option<(u64, u64, u64)>,
    /// The file and end offset of the previous segment, used in the error for a missing segment.
    previous_segment_end: Option<(PathBuf, usize)>,
}

/// The result of the journal scan for one group.
#[derive(Default)]
pub(crate) struct GroupScan {
    /// The index of the newest entry written by a standalone node.
    newest_index: Option<u64>,
    /// The checkpoint index of the tables. Checkpoints up to this index are skipped to save memory.
    checkpointed_index: u64,
    partial_checkpoint: Option<Checkpoint>,
    pub(crate) checkpoint: Option<Checkpoint>,
    log: Log,
    /// The last index of a gap in the log, or 0 if there is none. A gap is damage unless a later purge covers it.
    gap_end_index: u64,
    snapshot_install: Option<SnapshotInstall>,
}

pub(crate) struct Checkpoint {
    base_index: u64,
    pub(crate) index: u64,
    part_count: u32,
    pub(crate) part_payloads: Vec<Vec<u8>>,
}

impl<'a> JournalScan<'a> {
    fn new(files: &'a dyn Files, identity: Option<StoreIdentity>) -> Self {
        Self {
            files,
            identity,
            is_replicated: false,
            protocol: 0,
            segments: Vec::new(),
            groups: Vec::new(),
            start_indexes: Vec::new(),
            next_record_number: None,
            last_segment: None,
            previous_segment_end: None,
        }
    }

    fn scan_segment(&mut self, first: u64, is_last: bool) -> Result<(), StoreError> {
        let (path, content) = read_segment(self.files, first)?;
        let header = Header::parse(&content, &path)?;
        self.check_header(first, &header, &path)?;
        let start_indexes = header.start_indexes(&content, &path)?;
        if self.segments.is_empty() {
            self.start_indexes = start_indexes;
        }
        self.is_replicated |= header.is_replicated;
        let mut newest = vec![0; header.group_count()];
        let group_scans = &mut self.groups;
        group_scans.resize_with(newest.len(), GroupScan::default);
        let end = scan(&content, &header, &path, |offset, record| {
            let added = record.for_each_entry(|entry| {
                let at = usize::from(entry.shard.0);
                let group_scan = group_scans.get_mut(at).ok_or_else(|| format!("there is no shard {}", entry.shard))?;
                newest[at] = entry.index.max(newest[at]);
                group_scan.add_entry(&entry, DiskLocation { segment: first, offset: (offset + entry.offset) as u64 })
            });
            added.map_err(|what| corruption_error(&path, offset, what))
        })?;
        if is_last {
            self.repair_last_segment(first, &header, &path, &content, end)?;
        }
        self.next_record_number = Some(end.next_record_number);
        self.last_segment = Some((first, header.segment_length, end.offset as u64));
        self.protocol = header.protocol;
        self.previous_segment_end = Some((path, end.offset));
        let (used, has_record) = (end.offset as u64, end.offset > segment::HEADER_BLOCK_BYTES);
        self.segments.push(Segment {
            first_record: first,
            length: header.segment_length,
            used_bytes: used,
            has_synced_record: has_record,
            newest_indexes: newest,
        });
        Ok(())
    }

    fn check_header(&mut self, first: u64, header: &Header, path: &Path) -> Result<(), StoreError> {
        if header.salt.first_record != first {
            return Err(corruption_error(
                path,
                24,
                format!("the header belongs to another segment, which begins with record {}", header.salt.first_record),
            ));
        }
        if let (Some(next), Some((before, offset))) = (self.next_record_number, &self.previous_segment_end)
            && next != first
        {
            let what = format!("record {next} is damaged or missing: the next segment begins with record {first}");
            return Err(corruption_error(before, *offset, what));
        }
        let found = StoreIdentity { node_id: header.salt.node_id, shard_count: header.shard_count };
        if found.shard_count == 0 || *self.identity.get_or_insert(found) != found {
            return Err(corruption_error(path, 12, "the segment belongs to another data directory".to_owned()));
        }
        Ok(())
    }

    /// Overwrites a torn tail with zeros, so that its remains can never follow the next record. Also syncs what a
    /// killed process may have written without a sync, since the state depends on it from now on.
    fn repair_last_segment(
        &self,
        first: u64,
        header: &Header,
        path: &Path,
        content: &[u8],
        end: segment::SegmentEnd,
    ) -> Result<(), StoreError> {
        let zero_tail = || -> io::Result<()> {
            let file = self.files.open(&segment::file_name(first))?;
            if end.has_torn_tail {
                tracing::warn!(
                    file = %path.display(), offset = end.offset, record = end.next_record_number,
                    "the last record of the journal is damaged and is discarded: this is normal after a crash \
                     during a write, but if the disk damaged the record, its messages are lost"
                );
                let rest = content.get(end.offset..).unwrap_or_default();
                let used = rest.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
                let used = used.min(usize::try_from(header.segment_length).unwrap_or(usize::MAX));
                file.write_at(end.offset as u64, &vec![0; used])?;
            }
            file.sync()
        };
        zero_tail().map_err(|source| StoreError::io("cannot repair", path, source))
    }
}

/// The maximum size of the log entries that each Raft group caches in memory during the journal scan.
const MAX_CACHED_BYTES: usize = 1 << 20;

impl JournalScan<'_> {
    /// Returns the logs of all groups, after checking them against `applied_states`.
    fn take_logs(&mut self, files: &dyn Files, applied_states: &[AppliedState]) -> Result<Vec<Log>, StoreError> {
        self.groups.resize_with(applied_states.len(), GroupScan::default);
        let mut logs = Vec::new();
        for (number, (group_scan, applied_state)) in self.groups.iter_mut().zip(applied_states).enumerate() {
            let mut log = std::mem::take(&mut group_scan.log);
            let (purged, last, at) = (log.last_purged().index, log.last_entry_id().index, applied_state.point.index);
            if group_scan.gap_end_index > 0 || purged > at {
                let what = format!("group {number}: entries up to {purged} are missing, its applied state is {at}");
                return Err(corruption_error(files.directory(), 0, what));
            }
            if last < at {
                // The checkpointed entries may be older than all remaining segments, so advance the log to the
                // checkpoint.
                log.purge(applied_state.point);
            }
            log.record_durable_purge(log.last_purged());
            logs.push(log);
        }
        Ok(logs)
    }
}

impl GroupScan {
    fn add_entry(&mut self, entry: &Entry<'_>, location: DiskLocation) -> Result<(), String> {
        match entry.kind {
            EntryKind::Membership => Ok(()),
            EntryKind::Ops => {
                if let Some(newest) = self.newest_index
                    && entry.index != newest + 1
                {
                    return Err(format!(
                        "shard {}: entry {} follows entry {newest}, entries are missing",
                        entry.shard, entry.index
                    ));
                }
                self.newest_index = Some(entry.index);
                self.log.purge(EntryId { term: STANDALONE_RAFT_TERM, index: entry.index });
                Ok(())
            }
            EntryKind::Checkpoint if entry.index <= self.checkpointed_index => Ok(()),
            EntryKind::Checkpoint => self.add_checkpoint_part(entry),
            EntryKind::Blank | EntryKind::Members | EntryKind::Batches => self.add_log_entry(entry, location),
            EntryKind::Vote => {
                self.log.set_vote(Bytes::copy_from_slice(entry.payload));
                Ok(())
            }
            EntryKind::Truncate => {
                self.log.truncate(u64_at(entry.payload, 0).ok_or("a truncation is malformed")?);
                Ok(())
            }
            EntryKind::Purged => {
                self.purge(EntryId::decode(entry.payload).ok_or("a purge is malformed")?);
                Ok(())
            }
            EntryKind::Install => {
                let install = SnapshotInstall::decode(entry.payload).ok_or("an installation is malformed")?;
                self.purge(install.last_included_entry());
                self.snapshot_install = Some(install);
                Ok(())
            }
        }
    }

    fn purge(&mut self, point: EntryId) {
        if point.index >= self.gap_end_index {
            self.gap_end_index = 0;
        }
        self.log.purge(point);
    }

    /// Adds an entry of a group's log.
    fn add_log_entry(&mut self, entry: &Entry<'_>, location: DiskLocation) -> Result<(), String> {
        let content = Content::from_entry_kind(entry.kind).ok_or("not an entry of a log")?;
        let point = EntryId { term: entry.term, index: entry.index };
        let last = self.log.last_entry_id().index;
        if entry.index <= self.log.last_purged().index {
            // Skip an entry that was purged while its write was still queued on this node. It was already durable on
            // other nodes.
            return Ok(());
        }
        if entry.index <= last {
            return Err(format!("group {}: entry {} is repeated after entry {last}", entry.shard, entry.index));
        }
        if entry.index > last + 1 {
            // Entries are missing. That is valid only if a later purge shows that their segment was deleted on purpose.
            self.gap_end_index = entry.index - 1;
            self.log.purge(EntryId { term: 0, index: self.gap_end_index });
        }
        self.log.push(&LogEntry { point, content, payload: Bytes::copy_from_slice(entry.payload) }, Some(location));
        self.log.evict_payloads(MAX_CACHED_BYTES);
        Ok(())
    }

    /// Collects the parts of a checkpoint until it is complete. A checkpoint that a crash has left incomplete is
    /// replaced by the next one. The oldest checkpoint may lack its first parts, if their segment was deleted.
    pub(crate) fn add_checkpoint_part(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        let part = Part::parse(entry.payload).ok_or("a checkpoint's part is malformed")?;
        if part.part_number == 0 {
            let (base, index, parts) = (part.base_index, entry.index, part.part_count);
            self.partial_checkpoint =
                Some(Checkpoint { base_index: base, index, part_count: parts, part_payloads: Vec::new() });
        }
        let Some(partial) = &mut self.partial_checkpoint else { return Ok(()) };
        let next = u32::try_from(partial.part_payloads.len()).unwrap_or(u32::MAX);
        if (part.base_index, entry.index, part.part_count, part.part_number)
            != (partial.base_index, partial.index, partial.part_count, next)
        {
            return Err(format!("shard {}: a part of checkpoint {} is missing", entry.shard, entry.index));
        }
        partial.part_payloads.push(entry.payload.to_vec());
        if next + 1 == partial.part_count {
            self.checkpoint = self.partial_checkpoint.take();
        }
        Ok(())
    }
}

/// The text in the error message for tables that are older than the start of the journal.
pub(crate) const LOST_ROWS_MESSAGE: &str = "rows are lost";

/// Completes the last checkpoint or snapshot of a group if a crash has interrupted it. Returns the applied state of its
/// rows.
fn finish_interrupted_checkpoint(
    files: &dyn Files,
    engine: &dyn TableEngine,
    (id, start_index): (ShardId, u64),
    group: Option<&mut GroupScan>,
) -> Result<AppliedState, StoreError> {
    let damaged = |what: String| StoreError::Tables { folder: files.directory().join("sled"), key: None, what };
    let store_error = |error: TablesError| tables_error(files, error);
    let applied_state = || AppliedState::read(engine, id).map_err(store_error);
    let mut state = applied_state()?;
    if let Some(group_scan) = group {
        group_scan.partial_checkpoint = None;
        if let Some(install) =
            group_scan.snapshot_install.take().filter(|found| found.last_included_entry().index > state.point.index)
        {
            install_rows(files, engine, (id, &install), must_truncate(files, &install)).map_err(store_error)?;
            state = applied_state()?;
        }
        // A checkpoint contains only changes, so it can be applied only to tables that are at its base index.
        let fits = |found: &Checkpoint| found.base_index == state.point.index && found.index > state.point.index;
        if let Some(checkpoint) = group_scan.checkpoint.take().filter(fits) {
            apply_checkpoint(engine, id, checkpoint).map_err(store_error)?;
            state = applied_state()?;
        }
        let (newest, index) = (
            group_scan.newest_index.unwrap_or(state.point.index).max(group_scan.log.last_entry_id().index),
            state.point.index,
        );
        if newest < index {
            return Err(damaged(format!(
                "the database has shard {id} up to {index}, but the journal ends with {newest}"
            )));
        }
    }
    let index = state.point.index;
    if index < start_index {
        return Err(damaged(format!(
            "the database has shard {id} up to {index}, but the journal starts at {start_index}: {LOST_ROWS_MESSAGE}"
        )));
    }
    Ok(state)
}

/// Loads a shard from its last checkpoint, at `index`.
fn load_shard(files: &dyn Files, engine: &dyn TableEngine, id: ShardId, index: u64) -> Result<Shard, StoreError> {
    let shard = engine
        .verify_if_suspect()
        .and_then(|()| Shard::load(id, engine))
        .map_err(|error| tables_error(files, error))?;
    if shard.applied() != index {
        let what = format!("shard {id} is at entry {}, but its checkpoint is at entry {index}", shard.applied());
        return Err(StoreError::Tables { folder: files.directory().join("sled"), key: None, what });
    }
    Ok(shard)
}

/// Writes an interrupted checkpoint into the tables, a part at a time, so that it is not in memory twice.
fn apply_checkpoint(engine: &dyn TableEngine, id: ShardId, checkpoint: Checkpoint) -> Result<(), TablesError> {
    let Checkpoint { index, part_payloads: payloads, .. } = checkpoint;
    let mut last = AppliedState::standalone(index).to_row(id);
    for payload in payloads {
        let mut changes = Vec::new();
        let part = Part::parse(&payload).and_then(|part| part.decode_changes_into(&mut changes));
        part.ok_or_else(|| TablesError::Damaged(format!("checkpoint {index} of shard {id} is malformed")))?;
        // In a replicated group the last change is the applied-state row.
        last = changes.pop_if(|change| AppliedState::is_applied_state_row(change, id)).unwrap_or(last);
        split_into_write_chunks(&changes).try_for_each(|chunk| engine.write_unsynced(chunk))?;
    }
    // Sync before writing the applied-state row, because that row marks all other rows as durable.
    engine.sync()?;
    Ok(engine.write(&[last])?)
}

/// Runs the second pass over the journal, which applies the operations after each shard's checkpoint, in order and
/// without gaps.
fn replay_journal(files: &dyn Files, segments: &[Segment], shards: &mut [Shard]) -> Result<(), StoreError> {
    let mut effects = Vec::new();
    for segment in segments {
        if segment.newest_indexes.iter().zip(&*shards).all(|(&newest, shard)| newest <= shard.applied()) {
            continue;
        }
        let (path, content) = read_segment(files, segment.first_record)?;
        let header = Header::parse(&content, &path)?;
        scan(&content, &header, &path, |offset, record| {
            let applied = record.for_each_entry(|entry| {
                let Some(shard) = shards.get_mut(usize::from(entry.shard.0)) else { return Ok(()) };
                if entry.kind != EntryKind::Ops || entry.index <= shard.applied() {
                    return Ok(());
                }
                replay_entry(shard, &entry, &mut effects)
            });
            applied.map_err(|what: String| corruption_error(&path, offset, what))
        })?;
    }
    Ok(())
}

fn replay_entry(shard: &mut Shard, entry: &Entry<'_>, effects: &mut Vec<nightjar_shard::Effect>) -> Result<(), String> {
    let (id, at) = (entry.shard, shard.applied());
    if entry.index != at + 1 {
        return Err(format!("shard {id}: the database ends with {at}, but the journal continues with {}", entry.index));
    }
    let ops = decode_ops(entry.payload).map_err(|error| format!("shard {id}, entry {}: {error}", entry.index))?;
    for op in ops {
        shard.apply(entry.index, op, effects);
        // Discard the effects, because no clients are connected during recovery.
        effects.clear();
    }
    Ok(())
}

fn corruption_error(path: &Path, offset: usize, what: String) -> StoreError {
    StoreError::Corrupt { file: path.to_owned(), offset: offset as u64, what }
}

/// Converts an error of the tables into a store error.
pub(crate) fn tables_error(files: &dyn Files, error: TablesError) -> StoreError {
    let directory = files.directory().join("sled");
    match error {
        TablesError::Newer { found, known, .. } => {
            StoreError::NewerFormat { file: directory, found: found.into(), known: known.into() }
        }
        TablesError::Corrupt { key, what } => StoreError::Tables { folder: directory, key: Some(key), what },
        TablesError::Damaged(what) => StoreError::Tables { folder: directory, key: None, what },
        TablesError::Unavailable(what) => {
            StoreError::io("cannot use the database in", directory, io::Error::other(what))
        }
    }
}
