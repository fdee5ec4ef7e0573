//! What a data folder holds, as far as it can be read: for an export, while no broker uses it.
//!
//! A whole folder is opened as a start does. Of a damaged one, each row and each entry of the journal counts that is whole: an
//! operation on a session that is lost does nothing, and its messages are listed as [strays](Contents::strays).

mod gaps;

pub(crate) use gaps::range_with_gaps;

use crate::config::StoreConfig;
use crate::export::{Found, lock_data_folder, read_segment};
use crate::files::{DiskFiles, Files, FolderLock};
use crate::group_log::{Content, Log, read_payloads};
use crate::open::RecoveredStore;
use crate::record::{Entry, EntryKind, Part, u64_at};
use crate::recovery::{GroupScan, ROWS_ARE_LOST, list_segments};
use crate::sled::{SledEngine, wait_until_closed};
use crate::table_engine::{FolderIdentity, MemoryEngine, TableEngine};
use crate::{Store, StoreError};
use nightjar_base::{Change, SessionId, ShardId};
use nightjar_mqtt::{Message, QoS};
use nightjar_proposals::internal::{decode_batches, decode_ops};
use nightjar_shard::internal::Op;
use nightjar_shard::{RowVisitor, Shard, Tables, TablesError, Target};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Entries of a log that are read at a time, in bytes.
const READ_BYTES: usize = 1 << 20;

/// A place that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file.
    pub file: PathBuf,
    /// Where in it, if that is known.
    pub offset: u64,
    /// What is wrong, or what is lost.
    pub what: String,
}

/// A queued message whose session cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stray {
    /// The shard and the number of the session.
    pub session: (ShardId, SessionId),
    /// The quality of service of the delivery.
    pub qos: QoS,
    /// The message.
    pub message: Arc<Message>,
}

/// What a data folder holds. It stays locked until this is dropped.
pub struct Contents {
    shards: Vec<Shard>,
    tables: Overlay,
    damage: Vec<Damage>,
    strays: Vec<Stray>,
    /// The folder's lock, of a whole and of a damaged one.
    _open: (Option<Store>, Option<FolderLock>),
}

impl Contents {
    /// Reads `folder`.
    ///
    /// # Errors
    /// When it is in use, no data folder, or of a newer format. Damage is no error.
    pub fn read(folder: &Path) -> Result<Self, StoreError> {
        drop(lock_data_folder(folder)?);
        match RecoveredStore::open(StoreConfig::new(folder)) {
            Ok(opened) => Ok(Self::of_whole(opened)),
            Err(error) if error.is_damage() => Self::of_damaged(folder, &error),
            Err(error) => Err(error),
        }
    }

    /// The shards, whose rows are in [`Self::tables`].
    #[must_use]
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// What the shards need for their reads.
    #[must_use]
    pub fn tables(&self) -> &dyn Tables {
        &self.tables
    }

    /// What could not be read.
    #[must_use]
    pub fn damage(&self) -> &[Damage] {
        &self.damage
    }

    /// Messages in queues of sessions that could not be read. Some may have been delivered.
    #[must_use]
    pub fn strays(&self) -> &[Stray] {
        &self.strays
    }

    fn of_whole(opened: RecoveredStore) -> Self {
        let core = &opened.store.core;
        let take = |(number, shard): (u16, &parking_lot::Mutex<Shard>)| {
            std::mem::replace(&mut *shard.lock(), Shard::new(ShardId(number)))
        };
        let mut shards: Vec<Shard> = (0..).zip(&*core.shards).map(take).collect();
        let mut damage = Vec::new();
        // In a cluster, what is behind the last checkpoint is in the logs. The end may not be committed.
        for (shard, log) in shards.iter_mut().zip(opened.logs.iter().flatten()) {
            if let Err(error) = apply_log(&*core.files, shard, log) {
                damage.push(Damage { file: core.files.folder().to_owned(), offset: 0, what: error.to_string() });
            }
        }
        let tables = Overlay::new(Arc::clone(&core.engine), NewerRows::new());
        Self { shards, tables, damage, strays: Vec::new(), _open: (Some(opened.store), None) }
    }

    /// `refusal` is why no broker starts with it.
    fn of_damaged(folder: &Path, refusal: &StoreError) -> Result<Self, StoreError> {
        let (files, lock) = lock_data_folder(folder)?;
        let mut rescue = Rescue::default();
        let below = rescue.open_tables(folder);
        let segments = list_segments(&files)?;
        rescue.read_journal(&files, &segments, &mut Rescue::note_checkpoint);
        let checkpoints = std::mem::take(&mut rescue.groups).into_iter().flat_map(|group| group.rows);
        let tables = Overlay::new(below, checkpoints.collect());
        if let Ok(Some(identity)) = FolderIdentity::read(&*tables.below) {
            rescue.shards = identity.shards;
        }
        let damage_of_tables =
            |error: TablesError| Damage { file: folder.join("sled"), offset: 0, what: error.to_string() };
        let mut shards = Vec::new();
        for number in 0..rescue.shards {
            let damage = &mut rescue.damage;
            let mut damaged = |error| damage.push(damage_of_tables(error));
            shards.push(Shard::load_readable(ShardId(number), &tables, &mut damaged));
        }
        rescue.damage.extend(tables.gaps.take().into_iter().map(damage_of_tables));
        // Missing rows cause no read error, or only errors about the rows that depend on them.
        if rescue.damage.is_empty() || refusal.to_string().contains(ROWS_ARE_LOST) {
            rescue.damage.push(Damage { file: folder.to_owned(), offset: 0, what: refusal.to_string() });
        }
        let known = rescue.damage.len();
        let (mut strays, mut logs) = (Vec::new(), vec![BTreeMap::new(); shards.len()]);
        rescue.read_journal(&files, &segments, &mut |_, entry| {
            let at = usize::from(entry.shard.0);
            let Some((shard, log)) = shards.get_mut(at).zip(logs.get_mut(at)) else { return };
            apply_entry(shard, log, entry, &mut strays);
        });
        // The second pass has found the same.
        rescue.damage.truncate(known);
        for (shard, log) in shards.iter_mut().zip(logs) {
            for (index, payload) in log {
                for (_, ops) in decode_batches(&payload).unwrap_or_default() {
                    apply_ops(shard, index, ops, &mut strays);
                }
            }
        }
        Ok(Self { shards, tables, damage: rescue.damage, strays, _open: (None, Some(lock)) })
    }
}

/// Applies what a group's log has behind the state of the shard.
fn apply_log(files: &dyn Files, shard: &mut Shard, log: &Log) -> io::Result<()> {
    let last = log.last().index;
    let mut effects = Vec::new();
    while shard.applied() < last {
        let found = log.find(shard.applied() + 1, last + 1, READ_BYTES)?;
        for entry in read_payloads(files, &found)? {
            shard.note_index(entry.point.index);
            if entry.content != Content::Batches {
                continue;
            }
            for (batch, ops) in decode_batches(&entry.payload).map_err(io::Error::other)? {
                // What was not applied was repeated, or came from a process that had ended.
                let _ = shard.apply_ops(entry.point.index, batch.incarnation, batch.sequence, ops, &mut effects);
                effects.clear();
            }
        }
    }
    Ok(())
}

/// What is known of a damaged folder.
#[derive(Default)]
struct Rescue {
    shards: u16,
    groups: Vec<Checkpoints>,
    damage: Vec<Damage>,
}

/// Rows by key; `None` for one that is removed.
type NewerRows = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// What the checkpoints of a group have written: the journal has it too, when the tables have lost it.
#[derive(Default)]
struct Checkpoints {
    scan: GroupScan,
    /// Of all that follow each other without a gap, up to the one with `index`.
    rows: NewerRows,
    index: u64,
}

impl Rescue {
    fn note_checkpoint(&mut self, entry: &Entry<'_>) {
        if entry.kind != EntryKind::Checkpoint {
            return;
        }
        let at = usize::from(entry.shard.0);
        self.groups.resize_with(self.groups.len().max(at + 1), Checkpoints::default);
        let group = &mut self.groups[at];
        // A part that does not fit is followed by another checkpoint.
        let _ = group.scan.add_checkpoint_part(entry);
        let Some(checkpoint) = group.scan.checkpoint.take() else { return };
        let mut changes = Vec::new();
        for part in checkpoint.payloads.iter().filter_map(|payload| Part::parse(payload)) {
            // What lies in between may have changed the rows of the earlier ones.
            if part.base > group.index {
                group.rows.clear();
            }
            let _ = part.changes(&mut changes);
        }
        group.rows.extend(changes.into_iter().map(|Change { key, value }| (key, value)));
        group.index = checkpoint.index;
    }

    fn open_tables(&mut self, folder: &Path) -> Arc<dyn TableEngine> {
        // The first attempt may not have ended wholly. If it never does, opening fails and says so.
        let path = folder.join("sled");
        let _ = wait_until_closed(&path);
        let cache_bytes = StoreConfig::new(folder).sled_cache_bytes;
        let opened = SledEngine::open(&path, cache_bytes).or_else(|error| {
            self.damage.push(Damage { file: path.clone(), offset: 0, what: error.to_string() });
            SledEngine::open_before_damage(&path, cache_bytes)
        });
        match opened {
            Ok(engine) => Arc::new(engine),
            Err(_) => Arc::new(MemoryEngine::default()),
        }
    }

    /// Calls `each` with every entry that can be read.
    fn read_journal(&mut self, files: &DiskFiles, segments: &[u64], each: &mut dyn FnMut(&mut Self, &Entry<'_>)) {
        for (number, first) in segments.iter().enumerate() {
            let mut found = |found: Found<'_>| {
                match found {
                    Found::Segment(shards) => self.shards = self.shards.max(shards),
                    Found::Damage(damage) => self.damage.push(damage),
                    Found::Record(record) => {
                        let read = record.entries(|entry| {
                            each(self, &entry);
                            Ok(())
                        });
                        if let Err(what) = read {
                            let what = format!("record {}: {what}", record.number);
                            self.damage.push(Damage { file: files.folder().to_owned(), offset: 0, what });
                        }
                    }
                }
                Ok(())
            };
            // Nothing in `found` fails.
            let _ = read_segment(files, *first, segments.get(number + 1).copied(), &mut found);
        }
    }
}

/// Applies an entry of a standalone node's journal. One of a cluster node's is noted in `log`, since later entries may remove it.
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
        note_strays(shard, &op, strays);
        shard.apply_op(index, op, &mut effects);
        effects.clear();
    }
}

/// Notes the messages that an operation has for sessions which are not there.
fn note_strays(shard: &Shard, op: &Op, strays: &mut Vec<Stray>) {
    let mut note = |message: &Arc<Message>, targets: &[Target]| {
        for target in targets.iter().filter(|target| shard.session(target.session).is_none()) {
            let (session, message) = ((shard.id(), target.session), Arc::clone(message));
            strays.push(Stray { session, qos: target.qos, message });
        }
    };
    match op {
        Op::Enqueue { message, targets, .. } => note(message, targets),
        Op::EnqueueOnce { message, targets, variants, .. } => {
            note(message, targets);
            variants.iter().for_each(|(message, targets)| note(message, targets));
        }
        Op::Publish { message, targets, details, .. } => {
            note(message, targets);
            details.variants.iter().for_each(|(message, targets)| note(message, targets));
        }
        _ => {}
    }
}

/// Tables with changes that are not in them yet.
struct Overlay {
    below: Arc<dyn TableEngine>,
    rows: NewerRows,
    /// What a scan has passed over, since it cannot be read.
    gaps: RefCell<Vec<TablesError>>,
}

impl Overlay {
    fn new(below: Arc<dyn TableEngine>, rows: NewerRows) -> Self {
        Self { below, rows, gaps: RefCell::default() }
    }
}

impl Tables for Overlay {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
        self.rows.get(key).map_or_else(|| self.below.get(key), |changed| Ok(changed.clone()))
    }

    fn range(&self, from: &[u8], to: &[u8], each: RowVisitor<'_>) -> Result<(), TablesError> {
        let mut newer = self.rows.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))).peekable();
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
        range_with_gaps(&*self.below, (from, to), &mut with_newer, &mut |error| self.gaps.borrow_mut().push(error));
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
    fn changes_lie_above_the_tables() {
        let below = Arc::new(MemoryEngine::default());
        let put = |key: &[u8], value: &[u8]| Change { key: key.to_vec(), value: Some(value.to_vec()) };
        below.write(&[put(b"b", b"1"), put(b"c", b"1"), put(b"d", b"1"), put(b"x", b"1")]).unwrap();
        let rows = [("a", Some("2")), ("c", None), ("d", Some("2")), ("e", Some("2"))];
        let rows = rows.map(|(key, value)| (key.as_bytes().to_vec(), value.map(|value| value.as_bytes().to_vec())));
        let tables = Overlay::new(below, rows.into());
        let read = |most: usize| {
            let mut found = String::new();
            let mut each = |key: &[u8], value: &[u8]| {
                found.push_str(std::str::from_utf8(&[key, value].concat()).unwrap());
                if found.len() == 2 * most { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            tables.range(b"a", b"f", &mut each).unwrap();
            found
        };
        assert_eq!(read(9), "a2b1d2e2");
        assert_eq!((read(1), read(2), read(3)), ("a2".to_owned(), "a2b1".to_owned(), "a2b1d2".to_owned()));
        assert_eq!((tables.get(b"c").unwrap(), tables.get(b"b").unwrap()), (None, Some(b"1".to_vec())));
    }
}
