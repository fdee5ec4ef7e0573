//! Reads the messages of a stream that match a topic filter. The topic index selects the pages, and a message is
//! decoded only if it matches.

use super::cursor::{Cursor, Location, intersection};
use crate::access::{ShardAccess, StoredPage};
use crate::page::LOG_PAGE_BYTES;
use crate::shard::Shard;
use crate::stored_entry::StoredEntry;
use crate::topic_index::{Blocks, TopicRange};
use nightjar_base::{SessionId, Tables, TablesError};
use nightjar_mqtt::{Message, topic};
use std::ops::Range;
use std::sync::Arc;

/// A read returns after about this many pages, index blocks or steps, even if it has found nothing.
const MAX_WORK_PER_READ: usize = 256;
const MAX_PAGES_PER_STEP: usize = 16;
/// With more matches than this in a segment, nearly all of its pages are needed, so the lookup is abandoned.
const MAX_MATCHES_PER_SEGMENT: usize = 16_384;

/// The result of the last lookup in the index. It stays valid, because an offset never gets another message.
#[derive(Clone, Debug, Default)]
pub struct IndexLookup {
    segment_offsets: Range<u64>,
    /// The ascending offsets that match, unless there are too many.
    matches: Option<Arc<[u64]>>,
}

/// A selection of a stream's messages, and the progress of reading them.
#[derive(Clone, Debug)]
pub struct StreamRead {
    /// The stream.
    pub stream: SessionId,
    /// The topic filter.
    pub filter: Arc<str>,
    /// The offsets that remain to be read.
    pub offsets: Range<u64>,
    /// Whether to read from the end of `offsets`.
    pub is_newest_first: bool,
    /// Whether a message that has its own row is returned with an empty topic and payload, instead of being read.
    pub skips_large_messages: bool,
    /// The number of offsets that were trimmed before the read reached them.
    pub trimmed: u64,
    /// Saves repeating the lookup for each page. It belongs to this stream and filter.
    pub lookup: IndexLookup,
}

enum Step {
    Finished,
    Lookup(Blocks),
    Memory(Range<u64>, Vec<Candidate>),
    Pages(Range<u64>, Vec<StoredPage>),
}

/// A message that may be selected.
struct Candidate {
    entry: StoredEntry,
    /// The ID of the message's own row if it has not been read yet, and otherwise 0.
    unread_message: u64,
}

/// The messages of one read, and the room for more.
struct Output {
    entries: Vec<StoredEntry>,
    entries_left: usize,
    bytes_left: usize,
    work: usize,
}

impl Output {
    fn is_full(&self) -> bool {
        self.entries_left == 0 || self.bytes_left == 0
    }
}

impl StreamRead {
    /// Selects the messages at `offsets` that match `filter`, oldest first.
    #[must_use]
    pub fn new(stream: SessionId, filter: Arc<str>, offsets: Range<u64>) -> Self {
        let lookup = IndexLookup::default();
        Self { stream, filter, offsets, is_newest_first: false, skips_large_messages: false, trimmed: 0, lookup }
    }

    /// Reads up to `max_entries` messages, and stops once they have `max_bytes`. The result can be empty although
    /// offsets remain. No progress is made if the stream does not have the next offset yet.
    ///
    /// # Errors
    /// When the tables cannot be read or are damaged. The progress is then undefined.
    pub fn next_page(
        &mut self,
        access: &dyn ShardAccess,
        max_entries: usize,
        max_bytes: usize,
    ) -> Result<Vec<StoredEntry>, TablesError> {
        let mut out = Output { entries: Vec::new(), entries_left: max_entries, bytes_left: max_bytes, work: 0 };
        while !self.offsets.is_empty() && !out.is_full() && out.work < MAX_WORK_PER_READ {
            let (step, head, generation) = access.read(|shard, tables| {
                Ok((self.plan_step(shard, tables, &out)?, shard.stream_offsets(self.stream).start, shard.generation))
            })?;
            self.skip_trimmed(head);
            out.work += 1;
            match step {
                Step::Finished => break,
                Step::Lookup(blocks) => {
                    out.work += blocks.count();
                    self.look_up(&blocks)?;
                }
                Step::Memory(offsets, candidates) => self.select(access, generation, &offsets, candidates, &mut out)?,
                Step::Pages(offsets, pages) => {
                    out.work += pages.len();
                    let mut candidates = self.decode(&offsets, pages)?;
                    let head = access.read(|shard, _| {
                        let Some(log) = shard.stream(self.stream).filter(|_| shard.generation == generation) else {
                            return Ok(None);
                        };
                        candidates.retain(|candidate| log.queue.has_entry(candidate.entry.sequence));
                        Ok(Some(log.queue.head()))
                    })?;
                    let Some(head) = head else { break };
                    self.skip_trimmed(head);
                    self.select(access, generation, &offsets, candidates, &mut out)?;
                }
            }
        }
        Ok(out.entries)
    }

    fn cursor(&self) -> Cursor {
        Cursor { offsets: self.offsets.clone(), is_newest_first: self.is_newest_first }
    }

    fn pass(&mut self, passed: &Range<u64>) {
        let mut cursor = self.cursor();
        cursor.pass(passed);
        self.offsets = cursor.offsets;
    }

    fn skip_trimmed(&mut self, head: u64) {
        if self.is_newest_first && head < self.offsets.end {
            return;
        }
        let start = head.min(self.offsets.end).max(self.offsets.start);
        self.trimmed += start - std::mem::replace(&mut self.offsets.start, start);
    }

    fn selects_all(&self) -> bool {
        *self.filter == *"#"
    }

    fn matches(&self, topic: &str) -> bool {
        topic::matches(&self.filter, topic)
    }

    /// The offsets that match, if the index has given them for the segment of `offset`.
    fn matches_near(&self, offset: u64) -> Option<&[u64]> {
        self.lookup.matches.as_deref().filter(|_| self.lookup.segment_offsets.contains(&offset))
    }

    /// Copies what the next step needs from the locked shard.
    fn plan_step(&self, shard: &Shard, tables: &dyn Tables, out: &Output) -> Result<Step, TablesError> {
        let Some(log) = shard.stream(self.stream) else { return Ok(Step::Finished) };
        let Some((mut cursor, location)) = self.cursor().locate(shard, log) else { return Ok(Step::Finished) };
        let is_looked_up = self.lookup.segment_offsets.contains(&cursor.next_offset());
        match location {
            Location::Memory => {
                let matching = cursor.memory_entries(shard, log).filter(|entry| self.matches(entry.message.topic()));
                // One more than fits, so that the step ends before it.
                let limit = if self.is_newest_first { usize::MAX } else { out.entries_left.saturating_add(1) };
                let candidates =
                    matching.take(limit).map(|entry| Candidate { entry: entry.clone(), unread_message: 0 });
                Ok(Step::Memory(cursor.offsets.clone(), candidates.collect()))
            }
            Location::Pages(Some(segment)) if !is_looked_up && !self.selects_all() => {
                Blocks::copy(shard, tables, self.stream, segment, TopicRange::of_filter(&self.filter)).map(Step::Lookup)
            }
            Location::Pages(_) => {
                if is_looked_up {
                    cursor.offsets = intersection(&cursor.offsets, &self.lookup.segment_offsets);
                }
                let matches = self.matches_near(cursor.next_offset());
                let max_pages = match matches {
                    Some(_) => MAX_PAGES_PER_STEP,
                    None => out.bytes_left.div_ceil(LOG_PAGE_BYTES).min(MAX_PAGES_PER_STEP),
                };
                let (mut pages, mut entries) = (0, 0);
                let (offsets, pages) = cursor.select_pages(log, matches, |count| {
                    (pages, entries) = (pages + 1, entries + count);
                    pages < max_pages && entries < out.entries_left
                });
                Ok(Step::Pages(offsets, shard.copy_pages(tables, self.stream, &pages)?))
            }
        }
    }

    fn look_up(&mut self, blocks: &Blocks) -> Result<(), TablesError> {
        let (topics, mut matches) = (TopicRange::of_filter(&self.filter), Vec::new());
        blocks.for_each_topic(|topic, offsets| {
            if self.matches(topic) {
                matches.extend(offsets.decode()?);
            }
            Ok(matches.len() <= MAX_MATCHES_PER_SEGMENT && !topics.ends_before(topic.as_bytes()))
        })?;
        let matches = (matches.len() <= MAX_MATCHES_PER_SEGMENT).then(|| {
            matches.sort_unstable();
            matches.into()
        });
        self.lookup = IndexLookup { segment_offsets: blocks.offsets.clone(), matches };
        Ok(())
    }

    /// Decodes the records at `offsets` that may match, oldest first.
    fn decode(&self, offsets: &Range<u64>, mut pages: Vec<StoredPage>) -> Result<Vec<Candidate>, TablesError> {
        let (placeholder, mut candidates) = (Arc::new(Message::new("", &[], &[])), Vec::new());
        pages.sort_by_key(|stored| stored.page.first_sequence);
        for page in pages {
            let page = page.expand()?;
            for record in page.records()? {
                let record = record?;
                let is_candidate = offsets.contains(&record.sequence)
                    && match self.matches_near(record.sequence) {
                        Some(matches) => matches.binary_search(&record.sequence).is_ok(),
                        None => record.inline_topic(&page.key)?.is_none_or(|topic| self.matches(topic)),
                    };
                if is_candidate {
                    let entry = record.decode_entry(&page.key, |_| Ok(Arc::clone(&placeholder)))?;
                    candidates.push(Candidate { entry, unread_message: record.large_message_id });
                }
            }
        }
        Ok(candidates)
    }

    /// Adds the candidates at `offsets` to the output, as far as they fit, and moves past them.
    fn select(
        &mut self,
        access: &dyn ShardAccess,
        generation: u64,
        offsets: &Range<u64>,
        mut candidates: Vec<Candidate>,
        out: &mut Output,
    ) -> Result<(), TablesError> {
        if self.is_newest_first {
            candidates.reverse();
        }
        for Candidate { mut entry, unread_message: id } in candidates {
            let offset = entry.sequence;
            self.pass(&if self.is_newest_first { offset + 1..offsets.end } else { offsets.start..offset });
            if out.is_full() || out.work >= 2 * MAX_WORK_PER_READ {
                return Ok(());
            }
            // If a large message has just been removed, the next step finds out why.
            if id != 0 && !self.selects_all() && self.matches_near(offset).is_none() {
                out.work += 1;
                let Some(topic) = access.large_message_topic(generation, id)? else { return Ok(()) };
                if !self.matches(&topic) {
                    continue;
                }
            }
            if id != 0 && !self.skips_large_messages {
                out.work += 1;
                let Some(message) = self.read_large_message(access, generation, offset, id)? else { return Ok(()) };
                entry.entry.message = message;
            }
            out.entries_left -= 1;
            out.bytes_left = out.bytes_left.saturating_sub(entry.message.size());
            out.entries.push(entry);
        }
        self.pass(offsets);
        Ok(())
    }

    fn read_large_message(
        &self,
        access: &dyn ShardAccess,
        generation: u64,
        offset: u64,
        id: u64,
    ) -> Result<Option<Arc<Message>>, TablesError> {
        access.read(|shard, tables| {
            let exists = shard.stream(self.stream).is_some_and(|log| log.queue.has_entry(offset));
            if !exists || shard.generation != generation {
                return Ok(None);
            }
            let (messages, reader) = (&shard.sessions.freezer.large_messages, shard.row_reader(tables));
            messages.prefetch(shard.id, &[id], &reader)?;
            messages.read(shard.id, &crate::keys::queue_key(shard.id, self.stream), id, &reader).map(Some)
        })
    }
}
