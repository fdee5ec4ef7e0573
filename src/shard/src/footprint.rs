//! Estimates of a shard's unwritten changes and of its disk use.

use crate::dead_letters::DeadLetterTotals;
use crate::shard::{Shard, Totals};

/// The approximate size of the rows that a freeze writes for a changed session.
const DIRTY_SESSION_BYTES: usize = 256;

impl Shard {
    /// The approximate size of the overlay: the changes since the last freeze, which are only in memory.
    #[must_use]
    pub fn overlay_bytes(&self) -> usize {
        self.unwritten_entry_bytes(self.added_bytes.total_bytes())
            + self.pinned_messages.unwritten_bytes()
            + (self.dirty_sessions.len() * DIRTY_SESSION_BYTES).max(self.unfrozen_session_bytes)
            + self.retained.unwritten_change_bytes()
            + self.delayed.unwritten_change_bytes()
            + self.deleted_rows.memory_bytes()
            + self.batch_dedup.unwritten_change_bytes()
            + self.publication_dedup.unwritten_change_bytes()
            + self.users.unwritten_change_bytes()
            + self.records.unwritten_change_bytes()
    }

    /// The part of [`Self::overlay_bytes`] that is limited to a constant amount per session. Backpressure should ignore
    /// this part, because a single message to all sessions brings it to its maximum, and blocking publishers would not
    /// reduce it.
    #[doc(hidden)]
    #[must_use]
    pub fn bounded_overlay_bytes(&self) -> usize {
        let total_without_broadcasts = self.added_bytes.total_without_broadcasts(self.sessions.len());
        self.unwritten_entry_bytes(self.added_bytes.total_bytes())
            - self.unwritten_entry_bytes(total_without_broadcasts)
            + (self.dirty_sessions.len().min(self.sessions.len()) * DIRTY_SESSION_BYTES)
                .saturating_sub(self.unfrozen_session_bytes)
    }

    /// Estimates the bytes of the queue entries that are only in memory, as the smaller of two overestimates. The queue
    /// totals count a shared payload once per recipient, and `added` includes delivered messages.
    fn unwritten_entry_bytes(&self, added: u64) -> usize {
        let in_queues = self.totals.unfrozen_bytes - self.sessions.freezer.packed_bytes();
        usize::try_from(in_queues.min(added)).unwrap_or(usize::MAX)
    }

    /// An estimate of the disk space that this shard's rows need.
    #[must_use]
    pub fn table_bytes(&self) -> u64 {
        /// The disk space of a small row, including its share of the database's index pages.
        const SMALL_ROW_DISK_BYTES: u64 = 320;
        const MESSAGE_HEADER_BYTES: u64 = 16;
        let Totals { subscription_count: subscriptions, message_count: messages, queued_bytes: bytes, unfrozen_bytes } =
            self.totals;
        let (users, groups, roles) = self.directory().read().counts();
        let dead: DeadLetterTotals = self.dead_letter_totals().into_iter().sum();
        let logs = || self.sessions.logs.values();
        let messages = messages + dead.messages + logs().map(|log| log.queued()).sum::<u64>();
        let bytes = bytes + dead.bytes + logs().map(|log| log.queued_bytes()).sum::<u64>();
        let sessions = self.sessions.len() as u64 + dead.queues;
        // A session has two rows, and at least one more if it has messages.
        let rows = 2 * sessions
            + sessions.min(messages)
            + subscriptions
            + (users + groups + roles + self.delayed_count()) as u64;
        bytes.saturating_sub(unfrozen_bytes + self.sessions.freezer.large_messages.bytes_saved_by_sharing())
            + self.retained_bytes()
            + self.delayed.total_message_bytes()
            + self.pinned().map(|(_, message)| message.size() as u64).sum::<u64>()
            + MESSAGE_HEADER_BYTES * (messages + self.retained_count() as u64)
            + SMALL_ROW_DISK_BYTES * rows
    }

    /// Whether any user, group, role or key-value record (such as a dashboard account) has changed since the last
    /// freeze. Records that the broker writes by itself do not count.
    #[must_use]
    pub fn has_user_changes(&self) -> bool {
        self.users.unwritten_change_bytes() > 0 || self.records.has_user_changes
    }
}
