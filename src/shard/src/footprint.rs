//! Estimates of a shard's unwritten changes and of its disk use.

use crate::dead_letters::DeadLetterTotals;
use crate::session::Session;
use crate::shard::{Shard, Totals};
use crate::streams::is_stream;
use nightjar_base::SessionId;
use std::collections::BTreeMap;

/// The approximate size of the rows that a freeze writes for a changed session.
const DIRTY_SESSION_BYTES: usize = 256;
/// The approximate disk space of an uncompressed message, in addition to its weight.
pub(crate) const MESSAGE_HEADER_BYTES: u64 = 16;

/// The disk space that compression saves in the stored pages.
#[derive(Debug, Default)]
pub(crate) struct Savings {
    by_stream: BTreeMap<SessionId, u64>,
    in_other_queues: u64,
}

impl Savings {
    /// The total that includes the pages of `queue`.
    pub(crate) fn of_mut(&mut self, queue: SessionId) -> &mut u64 {
        if is_stream(queue) { self.by_stream.entry(queue).or_default() } else { &mut self.in_other_queues }
    }
}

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
            + self.erasures.unwritten_bytes
            + self.batch_dedup.unwritten_change_bytes()
            + self.publication_dedup.unwritten_change_bytes()
            + self.users.unwritten_change_bytes()
            + self.records.unwritten_change_bytes()
    }

    /// The part of [`Self::overlay_bytes`] that is limited to a constant amount per session. Backpressure should ignore
    /// this part, because a single message to all sessions brings it to its maximum, and blocking publishers would not
    /// reduce it.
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
        let Totals { subscription_count: subscriptions, message_count: messages, queued_bytes: bytes, unfrozen_bytes } =
            self.totals;
        let (users, groups, roles) = self.directory().read().counts();
        let dead: DeadLetterTotals = self.dead_letter_totals().into_iter().sum();
        let logs = || self.sessions.logs.values().filter(|log| !is_stream(log.id));
        let messages = messages + dead.messages + logs().map(|log| log.queued()).sum::<u64>();
        let bytes = bytes + dead.bytes + logs().map(|log| log.queued_bytes()).sum::<u64>();
        let sessions = self.sessions.len() as u64 + dead.queues;
        // A session has two rows, and at least one more if it has messages.
        let rows = 2 * sessions
            + sessions.min(messages)
            + subscriptions
            + (users + groups + roles + self.delayed_count()) as u64;
        let queues = (bytes + MESSAGE_HEADER_BYTES * messages).saturating_sub(self.queue_bytes_saved());
        let streams: u64 = self.streams().map(|log| self.stream_table_bytes(log)).sum();
        (queues + streams)
            .saturating_sub(unfrozen_bytes + self.sessions.freezer.large_messages.bytes_saved_by_sharing())
            + self.retained_bytes()
            + self.delayed.total_message_bytes()
            + self.pinned().map(|(_, message)| message.size() as u64).sum::<u64>()
            + MESSAGE_HEADER_BYTES * self.retained_count() as u64
            + SMALL_ROW_DISK_BYTES * rows
    }

    /// The disk space that compression saves in queues and dead letters.
    #[must_use]
    pub fn queue_bytes_saved(&self) -> u64 {
        self.sessions.freezer.savings.in_other_queues
    }

    fn stream_table_bytes(&self, log: &Session) -> u64 {
        let saved = self.sessions.freezer.savings.by_stream.get(&log.id).copied().unwrap_or(0);
        // Trimmed pages wait for the next checkpoint, but their messages no longer count.
        let trimmed = log.queue.fully_consumed_pages();
        let saved = saved.saturating_sub(trimmed.map(|page| u64::from(page.saved_bytes)).sum());
        let index = self.topic_indexes.get(&log.id).map_or(0, |index| index.stored_bytes);
        (log.queued_bytes() + MESSAGE_HEADER_BYTES * log.queued()).saturating_sub(saved) + index
    }

    /// An estimate of the disk space of a stream's messages and its index. It is at most the size of the messages,
    /// at which those that await a checkpoint are counted.
    #[must_use]
    pub fn stream_stored_bytes(&self, log: &Session) -> u64 {
        self.stream_table_bytes(log).min(log.queued_bytes())
    }

    /// Whether any user, group, role or key-value record (such as a dashboard account) has changed since the last
    /// freeze. Records that the broker writes by itself do not count.
    #[must_use]
    pub fn has_user_changes(&self) -> bool {
        self.users.unwritten_change_bytes() > 0 || self.records.has_user_changes
    }
}
