//! Reads a queue in sequence order from its pages and its tail, merging in the sequences that await PUBCOMP.

use crate::access::StoredPage;
use crate::effect::Entry;
use crate::frozen_tail::FrozenTail;
use crate::page::{PageRecord, PageRef};
use crate::queue::Queue;
use crate::session::Session;
use crate::shard::Shard;
use crate::stored_entry::StoredEntry;
use nightjar_base::{SessionId, Tables, TablesError, parts};
use nightjar_mqtt::{Message, QoS};
use std::iter::Peekable;
use std::sync::Arc;

/// Collects a queue's entries in sequence order until the limit on entries or bytes is reached.
pub(crate) struct QueueReader<'a, T> {
    queue: &'a Queue,
    start_sequence: u64,
    next_sequence: u64,
    entries_left: usize,
    bytes_left: usize,
    empty_message: &'a Arc<Message>,
    out: &'a mut Vec<T>,
}

impl<'a, T: From<StoredEntry>> QueueReader<'a, T> {
    pub(crate) fn new(
        queue: &'a Queue,
        from: u64,
        max_entries: usize,
        max_bytes: usize,
        empty_message: &'a Arc<Message>,
        out: &'a mut Vec<T>,
    ) -> Self {
        Self {
            queue,
            start_sequence: from,
            next_sequence: from,
            entries_left: max_entries,
            bytes_left: max_bytes.max(1),
            empty_message,
            out,
        }
    }

    /// The sequence at which the next read continues.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    fn is_full(&self) -> bool {
        self.entries_left == 0 || self.bytes_left == 0
    }

    fn push_entry(&mut self, entry: StoredEntry, size: usize) {
        self.next_sequence = entry.sequence + 1;
        self.entries_left -= 1;
        self.bytes_left = self.bytes_left.saturating_sub(size);
        self.out.push(entry.into());
    }

    /// Adds placeholder entries for the sequences before `sequence` that await PUBCOMP. Returns whether the reader has
    /// room for more entries.
    fn push_pubrec_placeholders(&mut self, sequence: u64) -> bool {
        let queue = self.queue;
        for received in queue.awaiting_pubcomp_from(self.next_sequence).take_while(|&received| received < sequence) {
            if self.is_full() {
                return false;
            }
            let entry = Entry {
                sequence: received,
                message: self.empty_message.clone(),
                qos: QoS::ExactlyOnce,
                retain: false,
                identifiers: None,
                share: None,
                pubrec_received: true,
            };
            self.push_entry(StoredEntry { entry, arrived: None, history: None }, 0);
        }
        !self.is_full()
    }

    /// Reads the entries in memory, up to the end of the queue. Returns the sequence to continue from.
    pub(crate) fn read_in_memory_entries(mut self, frozen: Option<&FrozenTail>) -> u64 {
        let (queue, from) = (self.queue, self.start_sequence);
        let frozen = frozen.into_iter().flat_map(|frozen| frozen.remaining_entries_from(queue, from));
        for entry in frozen.chain(queue.in_memory_entries_from(from)) {
            if !self.push_pubrec_placeholders(entry.sequence) || !self.fits_byte_limit(entry.message.size()) {
                return self.next_sequence;
            }
            self.push_entry(entry.clone(), entry.message.size());
        }
        if self.push_pubrec_placeholders(u64::MAX)
            || self.queue.awaiting_pubcomp_from(self.next_sequence).next().is_none()
        {
            return self.start_sequence.max(queue.next_sequence());
        }
        self.next_sequence
    }

    /// Takes about as many pages from `pages` as the remaining entry and byte limits allow, but at least one page.
    fn take_next_pages<'p>(&self, pages: &mut Peekable<impl Iterator<Item = &'p PageRef>>) -> Vec<PageRef> {
        let (mut entries, mut bytes) = (0, 0);
        let mut fits = |page: &&PageRef| {
            let fits = entries < self.entries_left && bytes < self.bytes_left;
            entries += page.end_sequence().saturating_sub(page.first_sequence.max(self.start_sequence)) as usize;
            bytes += usize::from(page.part_count) * parts::LENGTH + page.saved_bytes as usize;
            fits
        };
        std::iter::from_fn(|| pages.next_if(&mut fits)).copied().collect()
    }

    /// Adds the IDs of the large messages that a page references to `ids`, up to the byte limit. `bytes` is the running
    /// total across pages.
    fn collect_large_message_ids<'r>(
        &self,
        records: impl Iterator<Item = Result<PageRecord<'r>, TablesError>>,
        bytes: &mut usize,
        ids: &mut Vec<u64>,
    ) -> Result<(), TablesError> {
        for record in records {
            let record = record?;
            if *bytes >= self.bytes_left {
                break;
            }
            if record.sequence >= self.start_sequence && self.queue.has_entry(record.sequence) {
                *bytes += record.message_size();
                ids.extend(Some(record.large_message_id).filter(|&id| id != 0));
            }
        }
        Ok(())
    }

    /// Whether an entry of `size` bytes fits within the byte limit. The first entry always fits.
    fn fits_byte_limit(&self, size: usize) -> bool {
        self.next_sequence == self.start_sequence || size <= self.bytes_left
    }
}

/// Reads the entries that are stored in pages. Returns whether the reader has room for more entries.
pub(crate) fn read_paged_entries(
    queue_reader: &mut QueueReader<'_, impl From<StoredEntry>>,
    shard: &Shard,
    tables: &dyn Tables,
    session: &Session,
) -> Result<bool, TablesError> {
    let (large_messages, reader) = (&shard.sessions.freezer.large_messages, &shard.row_reader(tables));
    let mut pages = session.queue.pages_from(queue_reader.start_sequence).peekable();
    while pages.peek().is_some() {
        if queue_reader.is_full() {
            return Ok(false);
        }
        let next = queue_reader.take_next_pages(&mut pages);
        let rows = shard.copy_pages(tables, session.id, &next)?.into_iter().map(StoredPage::expand);
        let rows = rows.collect::<Result<Vec<_>, TablesError>>()?;
        if next.iter().any(|page| page.has_large_messages) {
            let (mut ids, mut bytes) = (Vec::new(), 0);
            for page in &rows {
                queue_reader.collect_large_message_ids(page.records()?, &mut bytes, &mut ids)?;
            }
            large_messages.prefetch(shard.id, &ids, reader)?;
        }
        for page in &rows {
            for record in page.records()? {
                let record = record?;
                if record.sequence < queue_reader.start_sequence || !session.queue.has_entry(record.sequence) {
                    continue;
                }
                if !queue_reader.push_pubrec_placeholders(record.sequence)
                    || !queue_reader.fits_byte_limit(record.message_size())
                {
                    return Ok(false);
                }
                let entry =
                    record.decode_entry(&page.key, |id| large_messages.read(shard.id, &page.key, id, reader))?;
                let size = entry.message.size();
                queue_reader.push_entry(entry, size);
            }
        }
    }
    Ok(true)
}

impl Shard {
    /// Reads a queue's entries in order from the sequence `from`, including those that await PUBCOMP. Reads at most
    /// `max_entries` entries and `max_bytes` bytes, although the first entry may exceed `max_bytes`. Returns the
    /// sequence at which to continue, which is `next_sequence` at the end of the queue.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn read_queue(
        &self,
        tables: &dyn Tables,
        session: SessionId,
        from: u64,
        max_entries: usize,
        max_bytes: usize,
        out: &mut Vec<Entry>,
    ) -> Result<u64, TablesError> {
        if self.session(session).is_none() {
            return Ok(from);
        }
        self.read_stored(tables, session, from, max_entries, max_bytes, out)
    }

    /// Like [`Self::read_queue`], but can also read dead-letter queues and logs, and can include the entries' arrival
    /// times.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged.
    pub fn read_stored(
        &self,
        tables: &dyn Tables,
        queue: SessionId,
        from: u64,
        max_entries: usize,
        max_bytes: usize,
        out: &mut Vec<impl From<StoredEntry>>,
    ) -> Result<u64, TablesError> {
        let Some(session) = self.sessions.get_any_queue(&queue) else { return Ok(from) };
        let mut queue_reader =
            QueueReader::new(&session.queue, from, max_entries, max_bytes, &self.pubrec_placeholder_message, out);
        if !read_paged_entries(&mut queue_reader, self, tables, session)? {
            return Ok(queue_reader.next_sequence());
        }
        Ok(queue_reader.read_in_memory_entries(self.sessions.freezer.unpacked_entries(session.id)))
    }

    /// Like [`Self::read_queue`], but returns `None` and leaves `out` unchanged if the read would need the tables.
    pub fn read_queue_from_memory(
        &self,
        session: SessionId,
        from: u64,
        max_entries: usize,
        max_bytes: usize,
        out: &mut Vec<Entry>,
    ) -> Option<u64> {
        let Some(session) = self.sessions.get(&session) else { return Some(from) };
        if session.queue.pages_from(from).next().is_some() {
            return None;
        }
        let queue_reader =
            QueueReader::new(&session.queue, from, max_entries, max_bytes, &self.pubrec_placeholder_message, out);
        Some(queue_reader.read_in_memory_entries(self.sessions.freezer.unpacked_entries(session.id)))
    }
}
