//! Deduplicates QoS 2 publications and wills, which may be published again after a crash.
//!
//! A QoS 2 publication touches several shards, and a crash may come when only some of them have it. It is then repeated
//! under the same id, and the shards that have it ignore it. The id is forgotten when the publisher's own shard has
//! recorded that the publication is complete.

use crate::codec;
use crate::codec::PublicationsV1;
use crate::keys;
use crate::op::PublicationId;
use crate::shard::Shard;
use nightjar_base::{Change, SessionId, ShardId, TablesError, parts};
use std::collections::{BTreeMap, BTreeSet};

/// A session, seen from any shard: its shard, and its number there.
type Publisher = (ShardId, SessionId);

/// What a publication did in this shard. One message may do both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PublicationKind {
    Enqueued,
    Retained,
}

/// The known publications of one session: digests by number.
#[derive(Debug, Default)]
struct Notes {
    enqueued: BTreeMap<u64, u64>,
    retained: BTreeMap<u64, u64>,
}

/// The publications of all sessions that were taken and are not complete.
#[derive(Debug, Default)]
pub(crate) struct PublicationDedup {
    notes: BTreeMap<Publisher, Notes>,
    /// How many notes there are.
    count: usize,
    /// How many were made since the last freeze.
    fresh: usize,
    /// Publishers that differ from their rows.
    dirty: BTreeSet<Publisher>,
    /// Publishers that the freeze under way has still to write as they are, and those that have changed since it began, as
    /// they were.
    unwritten: BTreeSet<Publisher>,
    changed: Vec<(Publisher, Option<PublicationsV1>)>,
    /// How many parts the publishers' rows have.
    rows: BTreeMap<Publisher, u16>,
}

impl Shard {
    /// The number of remembered publications.
    #[must_use]
    pub fn publication_count(&self) -> usize {
        self.publication_dedup.count
    }

    /// The sessions, with their shards, that have publications here, in order. Some may have ended, so that their
    /// publications can be forgotten.
    pub fn publishers(&self) -> impl Iterator<Item = (ShardId, SessionId)> {
        self.publication_dedup.notes.keys().copied()
    }

    /// The numbers of the known publications of this session, which may belong to another shard.
    pub fn publication_numbers(&self, session: (ShardId, SessionId)) -> impl Iterator<Item = u64> {
        self.publication_dedup.notes.get(&session).into_iter().flat_map(Notes::numbers)
    }

    /// Whether a publication with this id was put into queues here.
    #[must_use]
    pub fn has_publication(&self, id: PublicationId) -> bool {
        self.publication_dedup.has(id)
    }

    /// Whether anything of this session, which may be of another shard, is remembered so.
    #[must_use]
    pub fn has_publisher(&self, session: (ShardId, SessionId)) -> bool {
        self.publication_dedup.notes.contains_key(&session)
    }
}

impl PublicationDedup {
    fn has(&self, id: PublicationId) -> bool {
        self.notes.get(&id.session).is_some_and(|notes| notes.enqueued.contains_key(&id.number))
    }

    /// Records a publication. Returns false if it was known with the same digest, and must be ignored.
    pub(crate) fn note(&mut self, id: PublicationId, taken: PublicationKind, digest: u64) -> bool {
        self.keep_for_freeze(id.session);
        let notes = self.notes.entry(id.session).or_default();
        let before = notes.of(taken).insert(id.number, digest);
        if before == Some(digest) {
            return false;
        }
        self.count += usize::from(before.is_none());
        self.fresh += 1;
        self.dirty.insert(id.session);
        true
    }

    /// Records a publication without recipients in this shard. A known one is kept: its message went to a session that
    /// has unsubscribed since, and may be repeated when it has subscribed again.
    pub(crate) fn note_without_recipients(&mut self, id: PublicationId, digest: u64) {
        if !self.has(id) {
            self.note(id, PublicationKind::Enqueued, digest);
        }
    }

    /// Forgets publications that will not be repeated: all of the publisher if `numbers` is empty.
    pub(crate) fn forget(&mut self, publisher: Publisher, numbers: &[u64]) {
        self.keep_for_freeze(publisher);
        let Some(notes) = self.notes.get_mut(&publisher) else { return };
        self.count -= notes.len();
        for number in numbers {
            notes.enqueued.remove(number);
            notes.retained.remove(number);
        }
        if numbers.is_empty() || notes.len() == 0 {
            self.notes.remove(&publisher);
        } else {
            self.count += notes.len();
        }
        self.dirty.insert(publisher);
    }

    /// The bytes in memory since the last freeze, roughly.
    pub(crate) fn overlay_bytes(&self) -> usize {
        self.dirty.len() * 48 + self.fresh * 24
    }

    /// A freeze begins.
    pub(crate) fn begin_freeze(&mut self) {
        self.fresh = 0;
        self.unwritten = std::mem::take(&mut self.dirty);
    }

    fn keep_for_freeze(&mut self, publisher: Publisher) {
        if self.unwritten.remove(&publisher) {
            self.changed.push((publisher, self.notes.get(&publisher).map(Notes::row)));
        }
    }

    /// The changes to the row of one more publisher; `None` when the freeze has all.
    pub(crate) fn next_row(&mut self, shard: ShardId) -> Option<Vec<Change>> {
        if self.changed.is_empty() {
            self.keep_for_freeze(*self.unwritten.first()?);
        }
        let (publisher, row) = self.changed.pop()?;
        let (base, mut changes) = (keys::publications(shard, publisher), Vec::new());
        let parts = self.rows.remove(&publisher).unwrap_or(0);
        if let Some(row) = row {
            self.rows.insert(publisher, parts::put(&mut changes, &base, codec::encode(&row), parts));
        } else {
            parts::remove(&mut changes, &base, parts);
        }
        Some(changes)
    }

    /// Restores one row, during a load.
    pub(crate) fn restore(
        &mut self,
        publisher: Publisher,
        parts: u16,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), TablesError> {
        let PublicationsV1 { enqueued, retained } = codec::decode(key, value)?;
        let notes = Notes { enqueued: enqueued.into_iter().collect(), retained: retained.into_iter().collect() };
        self.count += notes.len();
        self.notes.insert(publisher, notes);
        self.rows.insert(publisher, parts);
        Ok(())
    }
}

impl Notes {
    fn of(&mut self, taken: PublicationKind) -> &mut BTreeMap<u64, u64> {
        match taken {
            PublicationKind::Enqueued => &mut self.enqueued,
            PublicationKind::Retained => &mut self.retained,
        }
    }

    fn len(&self) -> usize {
        self.enqueued.len() + self.retained.len()
    }

    fn numbers(&self) -> impl Iterator<Item = u64> {
        let retained = self.retained.keys().filter(|number| !self.enqueued.contains_key(number));
        self.enqueued.keys().chain(retained).copied()
    }

    fn row(&self) -> PublicationsV1 {
        let listed = |notes: &BTreeMap<u64, u64>| notes.iter().map(|(&number, &digest)| (number, digest)).collect();
        PublicationsV1 { enqueued: listed(&self.enqueued), retained: listed(&self.retained) }
    }
}
