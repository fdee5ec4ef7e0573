//! Erases the messages on a topic filter from streams and dead letters, including their stored contents.

use super::pages::PageReader;
use super::scan::stream_offset_range;
use crate::Broker;
use crate::core::commit::{CommitError, check_writable, commit};
use crate::core::consumer::MAX_PAGE_ENTRIES;
use crate::core::request_error::RequestError;
use crate::history::dead_letters::scan::{Cursor, Selection};
use crate::history::{HistoryHandle, stream_catalog};
use nightjar_base::{QueueId, ShardId};
use nightjar_platform::task;
use nightjar_shard::{Op, StreamRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// An erasure pauses when the next checkpoint has this many bytes to rewrite, so that publishers are not slowed down.
const MAX_UNWRITTEN_BYTES: u64 = 16 << 20;
/// A checkpoint that does not fit the disk cannot be divided, and would block all publishers.
const FREE_SPACE_PER_REWRITTEN_BYTE: u64 = 12;
const BYTES_PER_PAGE: usize = 40 << 10;
const MIN_PAGES_PER_OPERATION: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The progress of an erasure or its preview. This is the format of the API's cursors.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ErasureCursor {
    /// The streams that remain, each with its next and its end offset.
    streams: BTreeMap<String, (u64, u64)>,
    dead_letters: Cursor,
    #[serde(skip)]
    pages: PageReader,
}

/// The messages that one step has erased or counted.
#[derive(Debug)]
pub enum Erased {
    /// Messages of the stream with this name.
    Stream(String, u64),
    /// Dead letters.
    DeadLetters(u64),
}

/// Waits until the next checkpoint can rewrite further pages, and returns their number.
async fn wait_for_room(broker: &Broker, shard: ShardId) -> Result<usize, CommitError> {
    loop {
        let affordable = broker.store.free_space().unwrap_or(u64::MAX) / FREE_SPACE_PER_REWRITTEN_BYTE;
        let limit = affordable.min(MAX_UNWRITTEN_BYTES) as usize;
        let pages = limit.saturating_sub(broker.store.lock(shard).unwritten_erasure_bytes()) / BYTES_PER_PAGE;
        if pages >= MIN_PAGES_PER_OPERATION {
            return Ok(pages);
        }
        if limit < MIN_PAGES_PER_OPERATION * BYTES_PER_PAGE
            || broker.store.lacks_space()
            || broker.store.stats().checkpoint_held
        {
            return Err(CommitError::DiskFull);
        }
        broker.store.checkpoint();
        task::sleep(POLL_INTERVAL).await;
    }
}

async fn erase(broker: &Broker, (shard, queue): QueueId, mut sequences: &[u64]) -> Result<(), CommitError> {
    loop {
        // Each message may be in a different page.
        let (next, rest) = sequences.split_at(wait_for_room(broker, shard).await?.min(sequences.len()));
        commit(broker, vec![(shard, Op::Erase { queue, sequences: next.to_vec() })]).await?;
        if rest.is_empty() {
            return Ok(());
        }
        sequences = rest;
    }
}

impl HistoryHandle {
    /// Begins an erasure, which covers the messages that exist now.
    ///
    /// # Errors
    /// If the node has no quorum, or cannot erase now.
    pub async fn begin_erasure(&self, is_preview: bool) -> Result<ErasureCursor, RequestError> {
        let broker = &*self.broker;
        if !is_preview {
            check_writable(broker).map_err(RequestError::NotStarted)?;
        }
        self.catch_up().await.map_err(RequestError::NotStarted)?;
        let offsets = |name: &String| {
            let offsets = stream_offset_range(broker, stream_catalog::id_of(broker, name));
            (name.clone(), (offsets.start, offsets.end))
        };
        Ok(ErasureCursor { streams: broker.stream_catalog.all().keys().map(offsets).collect(), ..Default::default() })
    }

    /// Erases the next messages that match `filter`, or only counts them. Returns `None` when none remain.
    ///
    /// # Errors
    /// When the messages cannot be read, or the change cannot be stored.
    pub async fn continue_erasure(
        &self,
        filter: &str,
        cursor: &mut ErasureCursor,
        is_preview: bool,
    ) -> Result<Option<Erased>, RequestError> {
        let broker = &*self.broker;
        let Some((name, (next, end))) = cursor.streams.pop_first() else {
            return self.erase_next_dead_letters(filter, &mut cursor.dead_letters, is_preview).await;
        };
        let stream = stream_catalog::id_of(broker, &name);
        let selection =
            StreamRead { skips_large_messages: true, ..StreamRead::new(stream.1, filter.into(), next..end) };
        let (progress, page) = cursor.pages.read_when_possible(broker, stream, selection).await?;
        let offsets: Vec<u64> = page.into_iter().map(|entry| entry.sequence).collect();
        let (count, is_finished) = (offsets.len() as u64, progress.offsets.is_empty());
        // An operation without offsets still removes the contents of trimmed messages.
        if !is_preview && (count > 0 || is_finished) {
            erase(broker, stream, &offsets).await?;
        }
        if is_finished {
            cursor.pages = PageReader::default();
        } else {
            cursor.streams.insert(name.clone(), (progress.offsets.start, end));
        }
        Ok(Some(Erased::Stream(name, count)))
    }

    async fn erase_next_dead_letters(
        &self,
        filter: &str,
        cursor: &mut Cursor,
        is_preview: bool,
    ) -> Result<Option<Erased>, RequestError> {
        let selection = Selection { filter: Some(filter.to_owned()), ..Selection::default() };
        let Some((queue, page)) = self.read_dead_letters(&selection, cursor, MAX_PAGE_ENTRIES).await? else {
            return Ok(None);
        };
        let sequences: Vec<u64> = page.into_iter().map(|entry| entry.sequence).collect();
        let count = sequences.len() as u64;
        if !is_preview && count > 0 {
            erase(&self.broker, (queue.id.shard, queue.id.queue), &sequences).await?;
        }
        Ok(Some(Erased::DeadLetters(count)))
    }

    /// Waits until every running node has applied an erasure.
    pub async fn finish_erasure(&self) {
        self.broker.cluster.subscription_barrier(&self.broker.store).await;
        self.broker.store.checkpoint();
    }
}
