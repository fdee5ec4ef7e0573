//! Deduplicates QoS 2 publications and wills, which may be published again after a crash.
//!
//! A QoS 2 publication affects several shards, and a crash may occur when only some of them have applied it. The
//! publication is then repeated under the same ID, and those shards ignore it. The ID is forgotten when the publisher's
//! own shard has recorded that the publication is complete.

use crate::codec::PublicationsV1;
use crate::op::PublicationId;
use crate::shard::Shard;
use crate::{codec, keys};
use nightjar_base::{Change, QueueId, SessionId, ShardId, TablesError, parts};
use std::collections::{BTreeMap, BTreeSet};

/// Whether a publication was queued or retained in this shard. One publication may be both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PublicationKind {
    Enqueued,
    Retained,
}

/// The message digests of one session's known publications, by publication number.
#[derive(Debug, Default)]
struct PublicationDigests {
    enqueued: BTreeMap<u64, u64>,
    retained: BTreeMap<u64, u64>,
}

/// The publications that this shard has applied and that may still be repeated.
#[derive(Debug, Default)]
pub(crate) struct PublicationDedup {
    digests: BTreeMap<QueueId, PublicationDigests>,
    /// The total number of recorded publications.
    publication_count: usize,
    /// The number of publications recorded since the last freeze began.
    recorded_since_freeze: usize,
    /// The publishers that have changed since the last freeze began.
    dirty_publishers: BTreeSet<QueueId>,
    /// The publishers whose rows the freeze in progress has yet to write. Before such a publisher changes, its row is
    /// copied to `rows_copied_before_change`.
    unwritten_publishers: BTreeSet<QueueId>,
    rows_copied_before_change: Vec<(QueueId, Option<PublicationsV1>)>,
    /// The number of parts of each publisher's row.
    row_part_counts: BTreeMap<QueueId, u16>,
}

impl Shard {
    /// The number of publications whose IDs the shard remembers for deduplication.
    #[must_use]
    pub fn publication_count(&self) -> usize {
        self.publication_dedup.publication_count
    }

    /// The publishing sessions for which this shard keeps deduplication IDs, in order. The IDs of sessions that have
    /// ended can be forgotten.
    pub fn publishers(&self) -> impl Iterator<Item = (ShardId, SessionId)> {
        self.publication_dedup.digests.keys().copied()
    }

    /// The numbers of the known publications of this session, which may belong to another shard.
    pub fn publication_numbers(&self, session: (ShardId, SessionId)) -> impl Iterator<Item = u64> {
        self.publication_dedup.digests.get(&session).into_iter().flat_map(PublicationDigests::publication_numbers)
    }

    /// Whether this shard remembers this ID for a publication that it queued, or that had no recipients in the shard.
    #[must_use]
    pub fn has_publication(&self, id: PublicationId) -> bool {
        self.publication_dedup.has_enqueued(id)
    }

    /// Whether this shard remembers any publication of the session, which may belong to another shard.
    #[must_use]
    pub fn has_publisher(&self, session: (ShardId, SessionId)) -> bool {
        self.publication_dedup.digests.contains_key(&session)
    }
}

impl PublicationDedup {
    fn has_enqueued(&self, id: PublicationId) -> bool {
        self.digests.get(&id.session).is_some_and(|digests| digests.enqueued.contains_key(&id.number))
    }

    /// Records a publication. Returns false if it is a duplicate, with a known ID and digest, which the caller must
    /// ignore.
    pub(crate) fn record_if_new(&mut self, id: PublicationId, kind: PublicationKind, digest: u64) -> bool {
        self.snapshot_before_change(id.session);
        let digests = self.digests.entry(id.session).or_default();
        let before = digests.digests_mut(kind).insert(id.number, digest);
        if before == Some(digest) {
            return false;
        }
        self.publication_count += usize::from(before.is_none());
        self.recorded_since_freeze += 1;
        self.dirty_publishers.insert(id.session);
        true
    }

    /// Records a publication that has no recipients in this shard. An existing digest is kept, because the earlier
    /// message went to a session that has since unsubscribed, and must not be delivered again if that session
    /// resubscribes.
    pub(crate) fn record_without_recipients(&mut self, id: PublicationId, digest: u64) {
        if !self.has_enqueued(id) {
            self.record_if_new(id, PublicationKind::Enqueued, digest);
        }
    }

    /// Forgets publications that will not be repeated. Empty `numbers` means all publications of the publisher.
    pub(crate) fn forget_publications(&mut self, publisher: QueueId, numbers: &[u64]) {
        self.snapshot_before_change(publisher);
        let Some(digests) = self.digests.get_mut(&publisher) else { return };
        self.publication_count -= digests.len();
        for number in numbers {
            digests.enqueued.remove(number);
            digests.retained.remove(number);
        }
        if numbers.is_empty() || digests.len() == 0 {
            self.digests.remove(&publisher);
        } else {
            self.publication_count += digests.len();
        }
        self.dirty_publishers.insert(publisher);
    }

    /// The approximate size, in bytes, of the deduplication changes that no checkpoint has begun to write.
    pub(crate) fn unwritten_change_bytes(&self) -> usize {
        self.dirty_publishers.len() * 48 + self.recorded_since_freeze * 24
    }

    /// Schedules the rows of all changed publishers to be written by the freeze that is beginning.
    pub(crate) fn begin_freeze(&mut self) {
        self.recorded_since_freeze = 0;
        self.unwritten_publishers = std::mem::take(&mut self.dirty_publishers);
    }

    fn snapshot_before_change(&mut self, publisher: QueueId) {
        if self.unwritten_publishers.remove(&publisher) {
            self.rows_copied_before_change
                .push((publisher, self.digests.get(&publisher).map(PublicationDigests::to_row)));
        }
    }

    /// Returns the row changes for the next unwritten publisher, or `None` if all are written.
    pub(crate) fn take_next_row_changes(&mut self, shard: ShardId) -> Option<Vec<Change>> {
        if self.rows_copied_before_change.is_empty() {
            self.snapshot_before_change(*self.unwritten_publishers.first()?);
        }
        let (publisher, row) = self.rows_copied_before_change.pop()?;
        let (base, mut changes) = (keys::publications_key(shard, publisher), Vec::new());
        let parts = self.row_part_counts.remove(&publisher).unwrap_or(0);
        if let Some(row) = row {
            self.row_part_counts.insert(publisher, parts::put(&mut changes, &base, codec::encode(&row), parts));
        } else {
            parts::remove(&mut changes, &base, parts);
        }
        Some(changes)
    }

    /// Restores one publisher's deduplication IDs from its row while the shard is loaded.
    pub(crate) fn restore_row(
        &mut self,
        publisher: QueueId,
        parts: u16,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), TablesError> {
        let PublicationsV1 { enqueued, retained } = codec::decode(key, value)?;
        let digests =
            PublicationDigests { enqueued: enqueued.into_iter().collect(), retained: retained.into_iter().collect() };
        self.publication_count += digests.len();
        self.digests.insert(publisher, digests);
        self.row_part_counts.insert(publisher, parts);
        Ok(())
    }
}

impl PublicationDigests {
    fn digests_mut(&mut self, kind: PublicationKind) -> &mut BTreeMap<u64, u64> {
        match kind {
            PublicationKind::Enqueued => &mut self.enqueued,
            PublicationKind::Retained => &mut self.retained,
        }
    }

    fn len(&self) -> usize {
        self.enqueued.len() + self.retained.len()
    }

    fn publication_numbers(&self) -> impl Iterator<Item = u64> {
        let retained = self.retained.keys().filter(|number| !self.enqueued.contains_key(number));
        self.enqueued.keys().chain(retained).copied()
    }

    fn to_row(&self) -> PublicationsV1 {
        let listed = |digests: &BTreeMap<u64, u64>| digests.iter().map(|(&number, &digest)| (number, digest)).collect();
        PublicationsV1 { enqueued: listed(&self.enqueued), retained: listed(&self.retained) }
    }
}
