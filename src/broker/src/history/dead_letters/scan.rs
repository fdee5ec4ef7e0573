//! Selects dead letters, and reads them a page at a time.

use crate::core::consumer::read_queue_page;
use crate::core::request_error::RequestError;
use crate::history::HistoryHandle;
use nightjar_base::{Owner, SessionId, ShardId};
use nightjar_mqtt::topic;
use nightjar_shard::{DeadLetterInfo, Reason, Session, StoredEntry};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// Identifies a dead-letter queue, or one of its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadLetterId {
    pub(crate) shard: ShardId,
    pub(crate) queue: SessionId,
    sequence: Option<u64>,
}

impl DeadLetterId {
    /// Returns the ID of the message with this sequence number in this dead-letter queue.
    #[must_use]
    pub fn of_message(self, sequence: u64) -> Self {
        Self { sequence: Some(sequence), ..self }
    }
}

impl fmt::Display for DeadLetterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.shard.0, self.queue.0)?;
        self.sequence.map_or(Ok(()), |sequence| write!(f, "-{sequence}"))
    }
}

impl FromStr for DeadLetterId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.splitn(3, '-');
        let shard = ShardId(parts.next().unwrap_or_default().parse()?);
        let queue = SessionId(parts.next().unwrap_or_default().parse()?);
        Ok(Self { shard, queue, sequence: parts.next().map(str::parse).transpose()? })
    }
}

/// Selects the dead letters that meet all conditions that are set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Selection {
    /// Selects only this dead-letter queue or message.
    pub id: Option<DeadLetterId>,
    /// Selects only the dead letters with this original destination.
    pub destination: Option<String>,
    /// Selects only the dead letters with this reason.
    pub reason: Option<Reason>,
    /// Selects only the dead letters whose topics match this filter.
    pub filter: Option<String>,
}

impl Selection {
    fn selects_queue(&self, queue: &DeadLetterQueue) -> bool {
        self.id.is_none_or(|id| DeadLetterId { sequence: None, ..id } == queue.id)
            && self.destination.as_deref().is_none_or(|destination| *destination == *queue.destination)
            && self.reason.is_none_or(|reason| reason == queue.info.reason)
    }
}

/// The position of a scan over dead letters. Once the scan has reached a shard or queue, it ignores the dead letters
/// that are added there. Otherwise a replay whose messages keep failing would never finish.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Cursor {
    shard: u16,
    last_queue: Option<u64>,
    queue: u64,
    sequences: Option<(u64, u64)>,
}

impl Cursor {
    /// Skips the rest of the current queue.
    pub fn finish_queue(&mut self) {
        self.queue = self.queue.saturating_add(1);
        self.sequences = None;
    }
}

/// A queue of dead letters that have the same destination and reason.
#[derive(Clone, Debug)]
pub struct DeadLetterQueue {
    /// The queue's ID.
    pub id: DeadLetterId,
    /// The original destination of the messages: a client ID, `$bridge/NAME` or a shared subscription.
    pub destination: Arc<str>,
    /// The owner of the destination's session.
    pub user: Option<Arc<str>>,
    /// Why and when the messages became dead letters.
    pub info: DeadLetterInfo,
    /// The number of messages.
    pub messages: u64,
    /// The total size of the messages.
    pub bytes: u64,
    next_sequence: u64,
}

impl DeadLetterQueue {
    /// The original destination of the messages.
    #[must_use]
    pub fn owner(&self) -> Owner<'_> {
        self.info.destination(&self.destination, self.user.as_deref())
    }

    pub(crate) fn new(shard: ShardId, queue: &Session) -> Option<Self> {
        Some(Self {
            id: DeadLetterId { shard, queue: queue.id(), sequence: None },
            destination: Arc::clone(queue.client_id()),
            user: queue.user().cloned(),
            info: queue.dead_letter_info()?,
            messages: queue.queued(),
            bytes: queue.queued_bytes(),
            next_sequence: queue.next_sequence(),
        })
    }
}

impl HistoryHandle {
    /// Moves the cursor to the next selected dead-letter queue, unless the cursor already points into such a queue. The
    /// selection's topic filter is ignored.
    pub fn seek_dead_letters(&self, selection: &Selection, cursor: &mut Cursor) -> Option<DeadLetterQueue> {
        while cursor.shard < self.broker.store.shard_count() {
            let shard = self.broker.store.lock(ShardId(cursor.shard));
            let queues = || shard.dead_letter_queues(SessionId(cursor.queue));
            let last = *cursor.last_queue.get_or_insert_with(|| queues().next_back().map_or(0, |queue| queue.id().0));
            let found = queues()
                .take_while(|queue| queue.id().0 <= last)
                .filter_map(|queue| DeadLetterQueue::new(shard.id(), queue))
                .find(|queue| selection.selects_queue(queue));
            if let Some(queue) = found {
                if std::mem::replace(&mut cursor.queue, queue.id.queue.0) != queue.id.queue.0 {
                    cursor.sequences = None;
                }
                return Some(queue);
            }
            *cursor = Cursor { shard: cursor.shard + 1, ..Cursor::default() };
        }
        None
    }

    /// Examines up to `limit` dead letters of one queue, and returns the selected ones. Returns `None` at the end.
    ///
    /// # Errors
    /// When the messages cannot be read.
    pub async fn read_dead_letters(
        &self,
        selection: &Selection,
        cursor: &mut Cursor,
        limit: usize,
    ) -> Result<Option<(DeadLetterQueue, Vec<StoredEntry>)>, RequestError> {
        let Some(queue) = self.seek_dead_letters(selection, cursor) else { return Ok(None) };
        let single = selection.id.and_then(|id| id.sequence).map(|sequence| (sequence, sequence.saturating_add(1)));
        let (from, end) = cursor.sequences.or(single).unwrap_or((0, queue.next_sequence));
        let (mut page, next) = read_queue_page(&self.broker, (queue.id.shard, queue.id.queue), from, limit).await?;
        cursor.sequences = Some((next, end));
        if next >= end || next <= from {
            cursor.finish_queue();
        }
        let matches = |entry: &StoredEntry| {
            selection.filter.as_ref().is_none_or(|filter| topic::matches(filter, entry.message.topic()))
        };
        page.retain(|entry| entry.sequence < end && matches(entry));
        nightjar_platform::task::yield_now().await;
        Ok(Some((queue, page)))
    }
}
