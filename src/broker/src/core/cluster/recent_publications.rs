//! Deduplicates QoS 2 messages for live subscribers, which have no stored queue to do so.
//!
//! The publisher's node marks a message that may be a duplicate. The subscriber's node drops it if it equals the last
//! message delivered under the same identifier.

use nightjar_proposals::Publication;
use nightjar_shard::PublicationId;
use parking_lot::Mutex;
use std::collections::HashMap;

/// The minimum number of QoS 2 messages that are remembered for deduplication. It exceeds the number of messages that
/// are in flight when a node fails.
const MAX_ENTRIES_PER_GENERATION: usize = 65_536;

#[derive(Default)]
pub(crate) struct RecentPublications {
    /// The digest of the last message that was delivered to this node's live subscribers, by publication ID.
    delivered_digests: Mutex<RecentMap<u64>>,
    /// The publication IDs whose QoS 2 exchange has completed, on any node, since the cluster last lost a process.
    completed_exchanges: Mutex<RecentMap<()>>,
}

/// A bounded map that keeps its newest entries. When `newer_entries` is full, it replaces `older_entries`.
#[derive(Default)]
struct RecentMap<T> {
    newer_entries: HashMap<PublicationId, T, foldhash::fast::RandomState>,
    older_entries: HashMap<PublicationId, T, foldhash::fast::RandomState>,
}

impl<T: Copy> RecentMap<T> {
    fn get(&self, id: PublicationId) -> Option<T> {
        self.newer_entries.get(&id).or_else(|| self.older_entries.get(&id)).copied()
    }

    fn insert(&mut self, id: PublicationId, value: T) {
        if self.newer_entries.len() >= MAX_ENTRIES_PER_GENERATION {
            std::mem::swap(&mut self.newer_entries, &mut self.older_entries);
            self.newer_entries.clear();
        }
        self.newer_entries.insert(id, value);
    }
}

impl RecentPublications {
    /// Records the delivery of a QoS 2 message. Returns false if live subscribers have already received this message.
    pub(crate) fn record_unless_duplicate(&self, publication: Option<Publication>) -> bool {
        let Some(Publication { id, digest, again }) = publication else { return true };
        let mut delivered = self.delivered_digests.lock();
        let is_duplicate = again && delivered.get(id) == Some(digest);
        delivered.insert(id, digest);
        !is_duplicate
    }

    /// Records that the completion of the QoS 2 exchange `id` has been committed.
    pub(crate) fn record_exchange_completed(&self, id: PublicationId) {
        self.completed_exchanges.lock().insert(id, ());
    }

    /// Forgets all completed exchanges, because a process may have failed after forwarding messages that it had not
    /// stored.
    pub(crate) fn record_process_loss(&self) {
        *self.completed_exchanges.lock() = RecentMap::default();
    }

    /// Whether the QoS 2 exchange `id` has completed since the cluster last lost a process. If so, the publisher's
    /// session has a record of every later message with this ID.
    pub(crate) fn is_exchange_completed(&self, id: PublicationId) -> bool {
        self.completed_exchanges.lock().get(id).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_base::{SessionId, ShardId};

    fn id(number: u64) -> PublicationId {
        PublicationId { session: (ShardId(0), SessionId(1)), number }
    }

    #[test]
    fn only_the_last_message_of_an_identifier_can_be_repeated() {
        let recent = RecentPublications::default();
        let admit = |(digest, again)| recent.record_unless_duplicate(Some(Publication { id: id(1), digest, again }));
        assert_eq!(
            [(7, false), (7, true), (7, false), (8, false), (7, true)].map(admit),
            [true, false, true, true, true]
        );
    }

    #[test]
    fn only_two_generations_are_kept() {
        let recent = RecentPublications::default();
        let last = 2 * MAX_ENTRIES_PER_GENERATION as u64;
        (0..=last).for_each(|number| recent.record_exchange_completed(id(number)));
        assert_eq!([0, last / 2, last].map(|number| recent.is_exchange_completed(id(number))), [false, true, true]);
        recent.record_process_loss();
        assert!(!recent.is_exchange_completed(id(last)));
    }
}
