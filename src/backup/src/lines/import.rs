//! Atomically imports an export into the data directory of a stopped broker.
//!
//! The lines are applied to a copy of the directory's state, which finally replaces the original. Messages are written
//! to disk as they are read, to bound memory. Only an [index](super::copies) of the existing messages of the affected
//! destinations stays in memory.

mod queues;

use crate::lines::Selector;
use crate::lines::conflicts::{Conflicts, ImportMode};
use crate::lines::copies::{Copies, SnapshotTime, has_same_content};
use crate::lines::line::{DeliveryState, Line, MessageLine, parse_qos};
use crate::lines::read::{ExportReader, is_selected, validate_export};
use crate::{Counts, ImportError, Selection, Source};
use nightjar_base::{QueueId, ShardId, Wall, fnv1a};
use nightjar_broker::Limits;
use nightjar_config::{Config, Mqtt};
use nightjar_mqtt::Message;
use nightjar_shard::{
    DelayedMessage, Entry, OLDEST_SERVED_PROTOCOL, Op, Publisher, QueueLimits, Reason, Shard, StoredEntry,
};
use nightjar_store::{Restoration, StoreError};
use queues::ImportedQueue;
use std::collections::{HashMap, HashSet, hash_map};
use std::path::Path;
use std::sync::Arc;

/// The number of imported bytes that are buffered in memory before they are written to disk.
const MAX_UNSAVED_BYTES: usize = 4 << 20;
/// The memory counted for each buffered line, in addition to its message.
const LINE_OVERHEAD_BYTES: usize = 256;

/// A summary of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The number of imported lines of each kind.
    pub counts: Counts,
    /// The number of shards in the data directory.
    pub shards: u16,
}

/// Imports the selected part of an export into a data directory, which is created with the given number of shards if
/// necessary. `progress` receives the numbers of finished and total lines. Topics must be within the limits of `mqtt`.
///
/// # Errors
/// When the file is invalid, or the directory cannot be used or written. The directory is then unchanged.
pub fn import(
    source: &mut Source,
    (selection, mode): (&Selection, ImportMode),
    (directory, shards): (&Path, u16),
    mqtt: &Mqtt,
    now: Wall,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(Imported, Conflicts), ImportError> {
    let mut topics = Vec::new();
    let limits = Limits::for_clients(&Config { mqtt: mqtt.clone(), ..Config::default() }, None);
    let counts = validate_export(source, selection, Some(&limits), &mut |topic| topics.push(fnv1a(topic.as_bytes())))?;
    let repeated_topics = find_duplicates(topics);
    let all = counts.retained + counts.sessions + counts.subscriptions + counts.queued;
    let mut state = Restoration::begin_with_present(directory, shards)?;
    let retained = vec![Vec::new(); state.shards().len()];
    let shards = u16::try_from(retained.len()).unwrap_or(u16::MAX);
    let existing_indexes = state.shards().iter().map(Shard::applied).collect();
    let old_dead_letters = dead_letter_count(&mut state);
    // Imported queues keep these limits until a running broker sets its own.
    let limits = limits.queue();
    let mut importer = Importer {
        restoration: state,
        mode,
        now,
        snapshot: SnapshotTime::default(),
        new_queue_limits: limits,
        queues: HashMap::new(),
        replaced_sessions: HashSet::new(),
        replaced_groups: HashMap::new(),
        dead_letters: HashMap::new(),
        delayed: None,
        accounted_dead_letters: old_dead_letters,
        existing_indexes,
        conflicts: Conflicts::default(),
        repeated_topics,
        unsaved_retained: retained,
        unsaved_bytes: 0,
    };
    let (mut lines, mut selector, mut done) = (ExportReader::open(source)?, Selector::new(selection), 0);
    while let Some(line) = lines.next()? {
        if let Line::Export(head) = &line {
            importer.snapshot = importer.snapshot.max(SnapshotTime(head.backed_up_at.unwrap_or(head.exported_at).0));
        }
        if is_selected(&line, &mut selector) {
            importer.import_line(&line).map_err(|failure| match failure {
                LineFailure::Invalid(what) => ImportError::from(lines.error_at_current_line(what)),
                LineFailure::Store(error) => error.into(),
            })?;
            importer.save_if_full()?;
            done += 1;
            progress(done, all.max(done));
        }
    }
    Ok((Imported { counts, shards }, importer.finish()?))
}

fn dead_letter_count(restoration: &mut Restoration) -> u64 {
    restoration.shards().iter().map(Shard::dead_letter_count).sum()
}

fn find_duplicates(mut hashes: Vec<u64>) -> HashSet<u64> {
    hashes.sort_unstable();
    hashes.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect()
}

/// Why a line was not imported.
enum LineFailure {
    Invalid(String),
    Store(StoreError),
}

impl From<String> for LineFailure {
    fn from(what: String) -> Self {
        Self::Invalid(what)
    }
}

impl From<StoreError> for LineFailure {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

struct Importer {
    restoration: Restoration,
    mode: ImportMode,
    now: Wall,
    snapshot: SnapshotTime,
    /// The limits for the queues that the import creates.
    new_queue_limits: QueueLimits,
    queues: HashMap<QueueId, ImportedQueue>,
    replaced_sessions: HashSet<QueueId>,
    /// The former messages of each replaced shared queue, until the queue's first message is imported.
    replaced_groups: HashMap<String, Copies>,
    /// The existing dead letters of each destination that a `dead_letter` line has named.
    dead_letters: HashMap<Arc<str>, Copies>,
    /// The existing delayed messages, from the first `delayed` line on.
    delayed: Option<Copies>,
    /// The number of dead letters that existed or were imported. Any others are replaced messages.
    accounted_dead_letters: u64,
    /// The applied index of each shard before the import. A retained message with a higher index is imported.
    existing_indexes: Vec<u64>,
    conflicts: Conflicts,
    /// The hashes of the topics that may occur in several `retained` lines of the file.
    repeated_topics: HashSet<u64>,
    /// For each shard, the retained messages whose topics are new and occur only once in the file. They are written
    /// directly to the tables, bypassing the shard's memory.
    unsaved_retained: Vec<Vec<(Arc<Message>, Wall)>>,
    unsaved_bytes: usize,
}

impl Importer {
    fn import_line(&mut self, line: &Line) -> Result<(), LineFailure> {
        self.unsaved_bytes += LINE_OVERHEAD_BYTES;
        match line {
            Line::Retained(line) => self.import_retained(line),
            Line::Session(line) => self.import_session(line),
            Line::Subscription(line) => self.import_subscription(line),
            Line::Group(line) => self.import_shared_queue(&line.share),
            Line::Queued(line) => match &line.share {
                Some(share) => self.import_shared_message(share, line),
                None => self.import_queued_message(line),
            },
            Line::Delayed(line) => self.import_delayed(line),
            Line::DeadLetter(line) => self.add_dead_letter(line),
            Line::Export(_) | Line::Damage(_) | Line::End(_) => Ok(()),
        }
    }

    fn shard_mut(&mut self, shard: ShardId) -> &mut Shard {
        &mut self.restoration.shards()[usize::from(shard.0)]
    }

    /// Converts a line to its message. The message is empty in the `Received` state, which needs only the packet
    /// identifier.
    fn message_from_line(&mut self, line: &MessageLine) -> Result<Message, String> {
        let is_received = line.state == Some(DeliveryState::Received);
        let message = if is_received { Message::new("", &[], &[]) } else { line.to_message()? };
        self.unsaved_bytes += message.size();
        Ok(message)
    }

    fn import_retained(&mut self, line: &MessageLine) -> Result<(), LineFailure> {
        let mut message = line.to_message()?;
        message.retain = true;
        if !self.should_retain(line, &message)? {
            return Ok(());
        }
        self.unsaved_bytes += message.size();
        let (message, now) = (Arc::new(message), line.retained_at.map_or(self.now, |at| at.0));
        let shard = self.restoration.shard_of(&line.topic);
        if shard.has_retained(&line.topic) || self.repeated_topics.contains(&fnv1a(line.topic.as_bytes())) {
            apply_op(shard, Op::Retain { message, now });
        } else {
            self.unsaved_retained[usize::from(shard.id().0)].push((message, now));
        }
        Ok(())
    }

    /// Compares a retained message with the topic's existing one, and records the outcome.
    fn should_retain(&mut self, line: &MessageLine, message: &Message) -> Result<bool, StoreError> {
        let shard = self.restoration.shard_of(&line.topic);
        let Some(retained_at) = shard.retained_age(&line.topic).map(|age| age.at) else { return Ok(true) };
        let shard = shard.id();
        let existing = self.restoration.read(shard, |shard, tables| shard.retained(tables, &line.topic))?;
        let existing = existing.filter(|(_, index)| *index <= self.existing_indexes[usize::from(shard.0)]);
        let Some((existing, _)) = existing.filter(|(old, _)| !old.is_expired(self.now)) else { return Ok(true) };
        let is_kept = self.mode == ImportMode::Merge && line.retained_at.is_none_or(|at| at.0 <= retained_at);
        if has_same_content(&existing, message) {
            self.conflicts.duplicates += 1;
        } else if is_kept {
            self.conflicts.kept_retained += 1;
        } else {
            self.conflicts.record_replaced(&line.topic);
        }
        Ok(!is_kept)
    }

    fn import_delayed(&mut self, line: &MessageLine) -> Result<(), LineFailure> {
        let mut message = self.message_from_line(line)?;
        message.retain = line.retain;
        let (due, client_id) = (line.publish_at.map_or(self.now, |at| at.0), line.client_id.as_deref().map(Arc::from));
        let delayed = Arc::new(DelayedMessage::new(Arc::new(message), due, client_id));
        let existing = match &mut self.delayed {
            Some(existing) => existing,
            unread => unread.insert(Copies::of_delayed_messages(&mut self.restoration)?),
        };
        if existing.take_delayed(&delayed) {
            self.conflicts.duplicates += 1;
            return Ok(());
        }
        let shard = self.restoration.shard_of(&line.topic);
        if let Some(user) = line.user.as_deref() {
            apply_op(shard, Op::EnableLedger);
            apply_op(
                shard,
                Op::DelayFor {
                    delayed,
                    publisher: Box::new(Publisher::vouched_for(Some(user.into()))),
                    publication: None,
                },
            );
        } else {
            apply_op(shard, Op::Delay { delayed, publication: None });
        }
        Ok(())
    }

    /// Converts a line to a queue entry. The sequence number is left at 0, because the queue assigns it.
    fn entry_from_line(&mut self, line: &MessageLine) -> Result<StoredEntry, String> {
        let identifiers = Some(&line.subscription_identifiers[..]).filter(|all| !all.is_empty()).map(Arc::from);
        let entry = Entry {
            sequence: 0,
            message: Arc::new(self.message_from_line(line)?),
            qos: parse_qos(line.qos)?,
            retain: line.retain,
            identifiers,
            share: None,
            pubrec_received: false,
        };
        Ok(StoredEntry { entry, arrived: line.arrived_us, history: line.history.clone() })
    }

    fn add_dead_letter(&mut self, line: &MessageLine) -> Result<(), LineFailure> {
        let entry = self.entry_from_line(line)?;
        let reason = Reason::of_dead_letter(line.reason.as_deref().unwrap_or_default())?;
        let destination: Arc<str> = line.client_id.as_deref().unwrap_or_default().into();
        let existing = match self.dead_letters.entry(Arc::clone(&destination)) {
            hash_map::Entry::Occupied(known) => known.into_mut(),
            hash_map::Entry::Vacant(new) => new.insert(Copies::of_dead_letters(&mut self.restoration, &destination)?),
        };
        if existing.take(&entry, self.snapshot).is_some() {
            self.conflicts.duplicates += 1;
            return Ok(());
        }
        if reason.min_protocol() > self.restoration.protocol().max(OLDEST_SERVED_PROTOCOL) {
            let advice = "run `nightjar ctl upgrade finalize`, and import the file again";
            return Err(format!("reason: {} needs a finalized upgrade: {advice}", reason.name()).into());
        }
        let shard = self.restoration.shard_of(&destination);
        apply_op(shard, Op::EnableLedger);
        shard.add_dead_letters(destination, line.user.as_deref().map(Arc::from), reason, vec![entry], self.now);
        self.accounted_dead_letters += 1;
        Ok(())
    }

    fn save_if_full(&mut self) -> Result<(), StoreError> {
        if self.unsaved_bytes >= MAX_UNSAVED_BYTES { self.save_to_tables() } else { Ok(()) }
    }

    fn save_to_tables(&mut self) -> Result<(), StoreError> {
        for (number, messages) in self.unsaved_retained.iter_mut().enumerate() {
            let rows = self.restoration.shards()[number].pack_retained(std::mem::take(messages));
            self.restoration.write(&rows)?;
        }
        self.unsaved_bytes = 0;
        self.restoration.save()
    }

    fn finish(mut self) -> Result<Conflicts, StoreError> {
        self.finish_queues()?;
        self.conflicts.dead_letters =
            dead_letter_count(&mut self.restoration).saturating_sub(self.accounted_dead_letters);
        self.save_to_tables()?;
        self.restoration.finish()?;
        Ok(self.conflicts)
    }
}

fn apply_op(shard: &mut Shard, op: Op) {
    shard.apply(shard.applied() + 1, op, &mut Vec::new());
}
