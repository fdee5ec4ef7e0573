//! Recognizes the messages of an export that a data directory already holds.
//!
//! Messages have no global ID, so a line and a stored message are compared by their content and arrival times. Each
//! stored message matches one line at most, so equal messages keep their number.

use nightjar_base::{QueueId, SessionId, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_shard::{ArrivalTime, DelayedMessage, Reason, Session, StoredEntry};
use nightjar_store::{Restoration, StoreError};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of stored messages that are read at a time.
const MAX_MESSAGES_PER_READ: usize = 500;
/// The size limit for the stored messages that are read at a time.
const MAX_BYTES_PER_READ: usize = 1 << 20;

/// The time at which the exported state was captured, or 0 if the file does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SnapshotTime(pub(super) Wall);

impl SnapshotTime {
    /// Whether a message arrived too late to be in the export.
    pub(super) fn precedes(self, arrived: Option<ArrivalTime>) -> bool {
        arrived.is_some_and(|arrived| arrived.wall() > self.0)
    }
}

/// A stored message. The order of the fields is the order of the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StoredCopy {
    digest: u64,
    pub(super) arrived: Option<ArrivalTime>,
    pub(super) queue: SessionId,
    pub(super) sequence: u64,
}

/// An index of the stored messages that no line has matched yet.
#[derive(Debug, Default)]
pub(super) struct Copies(BTreeSet<StoredCopy>);

impl Copies {
    pub(super) fn insert(&mut self, queue: SessionId, entry: &StoredEntry) {
        let digest = digest_of(&entry.message, ());
        self.0.insert(StoredCopy { digest, arrived: entry.arrived, queue, sequence: entry.sequence });
    }

    /// Removes and returns the stored copy of a line's entry. Most lines have no arrival time. They match any message
    /// with the same content, unless it arrived after the snapshot: that message is a new one.
    pub(super) fn take(&mut self, entry: &StoredEntry, snapshot: SnapshotTime) -> Option<StoredCopy> {
        if self.0.is_empty() {
            return None;
        }
        self.take_first(digest_of(&entry.message, ()), entry.arrived, snapshot)
    }

    /// Removes the stored copy of a delayed message. Returns whether there was one.
    pub(super) fn take_delayed(&mut self, delayed: &DelayedMessage) -> bool {
        !self.0.is_empty() && self.take_first(delayed_digest(delayed), None, SnapshotTime::default()).is_some()
    }

    fn take_first(&mut self, digest: u64, arrived: Option<ArrivalTime>, snapshot: SnapshotTime) -> Option<StoredCopy> {
        let first = *self.0.range(StoredCopy { digest, arrived, queue: SessionId(0), sequence: 0 }..).next()?;
        let is_same_time = if arrived.is_some() { first.arrived == arrived } else { !snapshot.precedes(first.arrived) };
        (first.digest == digest && is_same_time).then(|| self.0.take(&first)).flatten()
    }

    /// Indexes all delayed messages.
    pub(super) fn of_delayed_messages(restoration: &mut Restoration) -> Result<Self, StoreError> {
        let mut copies = Self::default();
        for shard in (0..).map(ShardId).take(restoration.shards().len()) {
            let mut after = None;
            loop {
                let page = restoration.read(shard, |shard, tables| {
                    shard.read_delayed(tables, shard.delayed_ids(after).take(MAX_MESSAGES_PER_READ))
                })?;
                let Some((last, _)) = page.last() else { break };
                after = Some(*last);
                for (_, delayed) in &page {
                    let (digest, sequence) = (delayed_digest(delayed), copies.0.len() as u64);
                    copies.0.insert(StoredCopy { digest, arrived: None, queue: SessionId(0), sequence });
                }
            }
        }
        Ok(copies)
    }

    /// Indexes the messages of a session that have become dead letters since the snapshot.
    pub(super) fn of_recent_dead_letters(
        restoration: &mut Restoration,
        (client_id, user): (&str, Option<&str>),
        snapshot: SnapshotTime,
    ) -> Result<Self, StoreError> {
        let (shard, destination) = (&*restoration.shard_of(client_id), client_id.into());
        let reasons = Reason::ALL.iter().filter(|_| shard.dead_letter_count() > 0);
        let is_recent = |queue: &&Session| {
            queue.user().map(|user| &**user) == user
                && queue.dead_letter_info().is_some_and(|info| info.since > snapshot.0)
        };
        let recent = reasons.flat_map(|reason| shard.dead_letters_for(&destination, *reason)).filter(is_recent);
        let queues: Vec<_> = recent.map(|queue| (shard.id(), queue.id())).collect();
        let mut copies = Self::default();
        for queue in queues {
            let mut pages = QueuePages::new(queue, 0..u64::MAX);
            while let Some(page) = pages.next(restoration)? {
                page.iter().for_each(|entry| copies.insert(queue.1, entry));
            }
        }
        Ok(copies)
    }

    /// Indexes the dead letters of a destination, including those that a replay has returned to its queue.
    pub(super) fn of_dead_letters(restoration: &mut Restoration, destination: &Arc<str>) -> Result<Self, StoreError> {
        let shard = &*restoration.shard_of(destination);
        let dead = Reason::ALL.iter().flat_map(|reason| shard.dead_letters_for(destination, *reason));
        let queues = dead.chain(shard.session_by_client(destination)).chain(shard.group(destination));
        let queues: Vec<_> = queues.map(|queue| ((shard.id(), queue.id()), queue.dead_letter_info())).collect();
        let mut copies = Self::default();
        for (queue, info) in queues {
            let mut pages = QueuePages::new(queue, 0..u64::MAX);
            while let Some(page) = pages.next(restoration)? {
                let letters = page.iter().filter(|entry| info.is_some() || entry.history.is_some());
                letters.for_each(|entry| copies.insert(queue.1, entry));
            }
        }
        Ok(copies)
    }
}

fn delayed_digest(delayed: &DelayedMessage) -> u64 {
    digest_of(&delayed.message, (delayed.due.0, &delayed.client_id))
}

/// Hashes the content of a message. An export preserves only the order of the user properties, so the order of the
/// other properties is ignored.
fn digest_of(message: &Message, context: impl std::hash::Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    (context, message.topic_bytes(), message.payload(), message.expires.map(|at| at.0)).hash(&mut hasher);
    let mut single = (None, None, None, None);
    for property in forwarded_in(message.properties()) {
        match property {
            Forwarded::PayloadFormat(is_utf8) => single.0 = Some(is_utf8),
            Forwarded::ContentType(text) => single.1 = Some(text),
            Forwarded::ResponseTopic(name) => single.2 = Some(name),
            Forwarded::CorrelationData(data) => single.3 = Some(data),
            Forwarded::User(name, value) => (name, value).hash(&mut hasher),
        }
    }
    single.hash(&mut hasher);
    hasher.finish()
}

/// Whether two messages have the same content.
pub(super) fn has_same_content(one: &Message, other: &Message) -> bool {
    digest_of(one, ()) == digest_of(other, ())
}

/// Reads a range of a queue a page at a time. The queue may change between pages.
pub(super) struct QueuePages {
    queue: QueueId,
    sequences: Range<u64>,
}

impl QueuePages {
    pub(super) fn new(queue: QueueId, sequences: Range<u64>) -> Self {
        Self { queue, sequences }
    }

    pub(super) fn next(&mut self, restoration: &Restoration) -> Result<Option<Vec<StoredEntry>>, StoreError> {
        let ((shard, queue), mut page) = (self.queue, Vec::<StoredEntry>::new());
        let from = self.sequences.start;
        self.sequences.start = restoration.read(shard, |shard, tables| {
            shard.read_stored(tables, queue, from, MAX_MESSAGES_PER_READ, MAX_BYTES_PER_READ, &mut page)
        })?;
        page.retain(|entry| entry.sequence < self.sequences.end);
        Ok(Some(page).filter(|page| !page.is_empty()))
    }
}
