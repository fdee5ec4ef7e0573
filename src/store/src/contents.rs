//! Reads the contents of an offline data directory for an export, salvaging what it can from a damaged directory.
//!
//! An intact directory is opened with normal recovery. In a damaged directory, every intact row and journal entry is
//! used. Operations on a lost session have no effect, and their messages are listed as [strays](Contents::strays).

mod gaps;

pub(crate) use gaps::range_with_gaps;

use crate::config::StoreConfig;
use crate::export::{SegmentItem, lock_data_directory, read_segment};
use crate::files::{DirectoryLock, DiskFiles, Files};
use crate::group_log::{Content, Log, read_payloads};
use crate::open::RecoveredStore;
use crate::record::{Entry, EntryKind, Part, u64_at};
use crate::recovery::{GroupScan, LOST_ROWS_MESSAGE, list_segments};
use crate::sled::{SledEngine, wait_until_closed};
use crate::table_engine::{MemoryEngine, StoreIdentity, TableEngine};
use crate::{Store, StoreError};
use nightjar_base::{Change, SessionId, ShardId};
use nightjar_mqtt::{Message, QoS};
use nightjar_proposals::{decode_batches, decode_ops};
use nightjar_shard::{Op, RowVisitor, Shard, Tables, TablesError, Target};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The number of bytes of log entries to read at a time.
const LOG_READ_BYTES: usize = 1 << 20;

/// A part of the data directory that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file.
    pub file: PathBuf,
    /// The offset in the file, or 0 if unknown.
    pub offset: u64,
    /// A description of the damage or the lost data.
    pub what: String,
}

/// A queued message whose session cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stray {
    /// The shard and ID of the session.
    pub session: (ShardId, SessionId),
    /// The quality of service of the delivery.
    pub qos: QoS,
    /// The message.
    pub message: Arc<Message>,
}

/// The contents of a data directory. The directory stays locked until this value is dropped.
pub struct Contents {
    shards: Vec<Shard>,
    tables: OverlaidTables,
    damage: Vec<Damage>,
    stray_messages: Vec<Stray>,
    /// Holds the data directory's lock. The store holds it for an intact directory, and the `DirectoryLock` for a
    /// damaged one.
    _directory_lock: (Option<Store>, Option<DirectoryLock>),
}

impl Contents {
    /// Locks the data directory `directory` and reads its contents.
    ///
    /// # Errors
    /// When the directory is in use, is not a data directory, or has a newer format. Damage is not an error.
    pub fn read(directory: &Path) -> Result<Self, StoreError> {
        drop(lock_data_directory(directory)?);
        match crate::Store::open(StoreConfig::new(directory)) {
            Ok(opened) => Ok(Self::from_intact(opened)),
            Err(error) if error.is_damage() => Self::from_damaged(directory, &error),
            Err(error) => Err(error),
        }
    }

    /// The shards, whose rows are in [`Self::tables`].
    #[must_use]
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// The tables to pass to the shards' read methods.
    #[must_use]
    pub fn tables(&self) -> &dyn Tables {
        &self.tables
    }

    /// The parts that could not be read.
    #[must_use]
    pub fn damage(&self) -> &[Damage] {
        &self.damage
    }

    /// Messages in queues of sessions that could not be read. Some may have been delivered.
    #[must_use]
    pub fn strays(&self) -> &[Stray] {
        &self.stray_messages
    }

    fn from_intact(opened: RecoveredStore) -> Self {
        let core = &opened.store.core;
        let take = |(number, shard): (u16, &parking_lot::Mutex<Shard>)| {
            std::mem::replace(&mut *shard.lock(), Shard::new(ShardId(number)))
        };
        let mut shards: Vec<Shard> = (0..).zip(&*core.shards).map(take).collect();
        let mut damage = Vec::new();
        // In a cluster, changes after the last checkpoint are in the Raft logs, whose tails may be uncommitted.
        for (shard, log) in shards.iter_mut().zip(opened.logs.iter().flatten()) {
            if let Err(error) = apply_log(&*core.files, shard, log) {
                damage.push(Damage { file: core.files.directory().to_owned(), offset: 0, what: error.to_string() });
            }
        }
        let tables = OverlaidTables::new(Arc::clone(&core.engine), NewerRows::new());
        Self { shards, tables, damage, stray_messages: Vec::new(), _directory_lock: (Some(opened.store), None) }
    }

    /// Salvages a damaged directory. `open_error` is the error with which normal recovery rejected it.
    fn from_damaged(directory: &Path, open_error: &StoreError) -> Result<Self, StoreError> {
        let (files, lock) = lock_data_directory(directory)?;
        let mut salvage = Salvage::default();
        let base = salvage.open_tables(directory);
        let segments = list_segments(&files)?;
        salvage.read_journal(&files, &segments, &mut Salvage::add_checkpoint_entry);
        let checkpoints = std::mem::take(&mut salvage.checkpoints_by_group).into_iter().flat_map(|group| group.rows);
        let tables = OverlaidTables::new(base, checkpoints.collect());
        if let Ok(Some(identity)) = StoreIdentity::read(&*tables.base_tables) {
            salvage.shard_count = identity.shard_count;
        }
        let table_damage =
            |error: TablesError| Damage { file: directory.join("sled"), offset: 0, what: error.to_string() };
        let mut shards = Vec::new();
        for number in 0..salvage.shard_count {
            let damage = &mut salvage.damage;
            let mut damaged = |error| damage.push(table_damage(error));
            shards.push(Shard::load_readable(ShardId(number), &tables, &mut damaged));
        }
        salvage.damage.extend(tables.skipped_range_errors.take().into_iter().map(table_damage));
        // Report why recovery failed if nothing else explains it: missing rows cause no read error, or only errors
        // about the rows that depend on them.
        if salvage.damage.is_empty() || open_error.to_string().contains(LOST_ROWS_MESSAGE) {
            salvage.damage.push(Damage { file: directory.to_owned(), offset: 0, what: open_error.to_string() });
        }
        let first_pass_damage = salvage.damage.len();
        let (mut strays, mut logs) = (Vec::new(), vec![BTreeMap::new(); shards.len()]);
        salvage.read_journal(&files, &segments, &mut |_, entry| {
            let at = usize::from(entry.shard.0);
            let Some((shard, log)) = shards.get_mut(at).zip(logs.get_mut(at)) else { return };
            apply_entry(shard, log, entry, &mut strays);
        });
        // Drop the duplicates that the second pass over the journal has added to the damage list.
        salvage.damage.truncate(first_pass_damage);
        for (shard, log) in shards.iter_mut().zip(logs) {
            for (index, payload) in log {
                for (_, ops) in decode_batches(&payload).unwrap_or_default() {
                    apply_ops(shard, index, ops, &mut strays);
                }
            }
        }
        Ok(Self { shards, tables, damage: salvage.damage, stray_messages: strays, _directory_lock: (None, Some(lock)) })
    }
}

/// Applies the log entries that follow the shard's applied index.
fn apply_log(files: &dyn Files, shard: &mut Shard, log: &Log) -> io::Result<()> {
    let last = log.last_entry_id().index;
    let mut effects = Vec::new();
    while shard.applied() < last {
        let found = log.find_entries(shard.applied() + 1, last + 1, LOG_READ_BYTES)?;
        for entry in read_payloads(files, &found)? {
            shard.note_index(entry.point.index);
            if entry.content != Content::Batches {
                continue;
            }
            for (batch, ops) in decode_batches(&entry.payload).map_err(io::Error::other)? {
                // Ignore the outcome, because the running node rejects the same batches: duplicates, batches that
                // follow a missing one, and batches from a fenced process.
                let _ = shard.apply_batch(entry.point.index, batch.incarnation, batch.sequence, ops, &mut effects);
                effects.clear();
            }
        }
    }
    Ok(())
}

/// The data and damage found so far in a damaged directory.
#[derive(Default)]
struct Salvage {
    shard_count: u16,
    checkpoints_by_group: Vec<JournalCheckpoints>,
    damage: Vec<Damage>,
}

/// Rows from the journal that override those in the tables, by key. `None` marks a deleted row.
type NewerRows = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// The rows of a group's checkpoints as recorded in the journal, which can replace rows that the tables have lost.
#[derive(Default)]
struct JournalCheckpoints {
    scan: GroupScan,
    /// The merged rows of the latest gapless run of checkpoints, which ends at `last_checkpoint_index`.
    rows: NewerRows,
    last_checkpoint_index: u64,
}

impl Salvage {
    fn add_checkpoint_entry(&mut self, entry: &Entry<'_>) {
        if entry.kind != EntryKind::Checkpoint {
            return;
        }
        let at = usize::from(entry.shard.0);
        self.checkpoints_by_group.resize_with(self.checkpoints_by_group.len().max(at + 1), JournalCheckpoints::default);
        let group = &mut self.checkpoints_by_group[at];
        // Ignore a part that does not fit the checkpoint being assembled, because a later checkpoint replaces that one.
        let _ = group.scan.add_checkpoint_part(entry);
        let Some(checkpoint) = group.scan.checkpoint.take() else { return };
        let mut changes = Vec::new();
        for part in checkpoint.part_payloads.iter().filter_map(|payload| Part::parse(payload)) {
            // If a checkpoint is missing before this one, discard the rows collected so far, because the missing
            // checkpoint may have changed them.
            if part.base_index > group.last_checkpoint_index {
                group.rows.clear();
            }
            let _ = part.decode_changes_into(&mut changes);
        }
        group.rows.extend(changes.into_iter().map(|Change { key, value }| (key, value)));
        group.last_checkpoint_index = checkpoint.index;
    }

    fn open_tables(&mut self, directory: &Path) -> Arc<dyn TableEngine> {
        // sled may still be closing after the first attempt. If it never closes, the next open reports the error.
        let path = directory.join("sled");
        let _ = wait_until_closed(&path);
        let cache_bytes = StoreConfig::new(directory).sled_cache_bytes;
        let opened = SledEngine::open(&path, cache_bytes).or_else(|error| {
            self.damage.push(Damage { file: path.clone(), offset: 0, what: error.to_string() });
            SledEngine::open_before_damage(&path, cache_bytes)
        });
        match opened {
            Ok(engine) => Arc::new(engine),
            Err(_) => Arc::new(MemoryEngine::default()),
        }
    }

    /// Calls `each` with every journal entry that can be read.
    fn read_journal(&mut self, files: &DiskFiles, segments: &[u64], each: &mut dyn FnMut(&mut Self, &Entry<'_>)) {
        for (number, first) in segments.iter().enumerate() {
            let mut found = |found: SegmentItem<'_>| {
                match found {
                    SegmentItem::Segment(shards) => self.shard_count = self.shard_count.max(shards),
                    SegmentItem::Damage(damage) => self.damage.push(damage),
                    SegmentItem::Record(record) => {
                        let read = record.for_each_entry(|entry| {
                            each(self, &entry);
                            Ok(())
                        });
                        if let Err(what) = read {
                            let what = format!("record {}: {what}", record.number);
                            self.damage.push(Damage { file: files.directory().to_owned(), offset: 0, what });
                        }
                    }
                }
                Ok(())
            };
            // Ignore the result, because the callback never fails.
            let _ = read_segment(files, *first, segments.get(number + 1).copied(), &mut found);
        }
    }
}

/// Applies a journal entry of a standalone node. Raft log entries are buffered in `log` instead, because a later entry
/// may truncate them.
fn apply_entry(shard: &mut Shard, log: &mut BTreeMap<u64, Vec<u8>>, entry: &Entry<'_>, strays: &mut Vec<Stray>) {
    match entry.kind {
        EntryKind::Ops if entry.index > shard.applied() => {
            apply_ops(shard, entry.index, decode_ops(entry.payload).unwrap_or_default(), strays);
        }
        EntryKind::Batches if entry.index > shard.applied() => {
            log.insert(entry.index, entry.payload.to_vec());
        }
        EntryKind::Truncate => {
            let kept = u64_at(entry.payload, 0).unwrap_or(u64::MAX);
            log.retain(|index, _| *index <= kept);
        }
        _ => {}
    }
}

fn apply_ops(shard: &mut Shard, index: u64, ops: Vec<Op>, strays: &mut Vec<Stray>) {
    let mut effects = Vec::new();
    for op in ops {
        collect_stray_messages(shard, &op, strays);
        shard.apply(index, op, &mut effects);
        effects.clear();
    }
}

/// Collects the messages that an operation addresses to missing sessions.
fn collect_stray_messages(shard: &Shard, op: &Op, strays: &mut Vec<Stray>) {
    let mut collect = |message: &Arc<Message>, targets: &[Target]| {
        for target in targets.iter().filter(|target| shard.session(target.session).is_none()) {
            let (session, message) = ((shard.id(), target.session), Arc::clone(message));
            strays.push(Stray { session, qos: target.qos, message });
        }
    };
    match op {
        Op::Enqueue { message, targets, .. } => collect(message, targets),
        Op::EnqueueOnce { message, targets, variants, .. } => {
            collect(message, targets);
            variants.iter().for_each(|(message, targets)| collect(message, targets));
        }
        Op::Publish { message, targets, details, .. } => {
            collect(message, targets);
            details.variants.iter().for_each(|(message, targets)| collect(message, targets));
        }
        _ => {}
    }
}

/// A view of the tables with newer rows layered on top.
struct OverlaidTables {
    base_tables: Arc<dyn TableEngine>,
    newer_rows: NewerRows,
    /// The errors for unreadable ranges that scans have skipped.
    skipped_range_errors: RefCell<Vec<TablesError>>,
}

impl OverlaidTables {
    fn new(base: Arc<dyn TableEngine>, rows: NewerRows) -> Self {
        Self { base_tables: base, newer_rows: rows, skipped_range_errors: RefCell::default() }
    }
}

impl Tables for OverlaidTables {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        self.newer_rows.get(key).map_or_else(|| self.base_tables.get(key), |changed| Ok(changed.clone()))
    }

    fn range(&self, from: &[u8], to: &[u8], each: RowVisitor<'_>) -> Result<(), TablesError> {
        let mut newer = self.newer_rows.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))).peekable();
        let mut has_ended = false;
        let mut with_newer = |key: &[u8], value: &[u8]| {
            let mut is_replaced = false;
            while let Some((changed, now)) = newer.next_if(|(changed, _)| changed.as_slice() <= key) {
                is_replaced = changed == key;
                has_ended = now.as_ref().is_some_and(|now| each(changed, now).is_break());
                if has_ended {
                    return ControlFlow::Break(());
                }
            }
            if is_replaced {
                return ControlFlow::Continue(());
            }
            has_ended = each(key, value).is_break();
            if has_ended { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        range_with_gaps(&*self.base_tables, (from, to), &mut with_newer, &mut |error| {
            self.skipped_range_errors.borrow_mut().push(error)
        });
        while !has_ended && let Some((changed, now)) = newer.next() {
            has_ended = now.as_ref().is_some_and(|now| each(changed, now).is_break());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn overlay_rows_shadow_table_rows() {
        let base = Arc::new(MemoryEngine::default());
        let put = |key: &[u8], value: &[u8]| Change { key: key.to_vec(), value: Some(value.to_vec()) };
        base.write(&[put(b"b", b"1"), put(b"c", b"1"), put(b"d", b"1"), put(b"x", b"1")]).unwrap();
        let rows = [("a", Some("2")), ("c", None), ("d", Some("2")), ("e", Some("2"))];
        let rows = rows.map(|(key, value)| (key.as_bytes().to_vec(), value.map(|value| value.as_bytes().to_vec())));
        let tables = OverlaidTables::new(base, rows.into());
        let read = |limit: usize| {
            let mut found = String::new();
            let mut each = |key: &[u8], value: &[u8]| {
                found.push_str(std::str::from_utf8(&[key, value].concat()).unwrap());
                if found.len() == 2 * limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            tables.range(b"a", b"f", &mut each).unwrap();
            found
        };
        assert_eq!(read(9), "a2b1d2e2");
        assert_eq!((read(1), read(2), read(3)), ("a2".to_owned(), "a2b1".to_owned(), "a2b1d2".to_owned()));
        assert_eq!((tables.get(b"c").unwrap(), tables.get(b"b").unwrap()), (None, Some(b"1".to_vec())));
    }
}
