//! Reads pages of a stream for readers, queries and replays, within the memory budget.

use crate::Broker;
use crate::core::limits::memory_budget::{MemoryCharge, MemoryPool};
use crate::core::request_error::RequestError;
use nightjar_base::{QueueId, SessionId, TablesError};
use nightjar_platform::task;
use nightjar_shard::{IndexLookup, ShardAccess, StoredEntry, StreamRead};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The limits of one page. Its last message may exceed the size.
pub(super) const MAX_PAGE_ENTRIES: usize = 512;
pub(super) const MAX_PAGE_BYTES: usize = 256 << 10;
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn unreadable_stream_error(error: TablesError) -> RequestError {
    RequestError::Unreadable(format!("cannot read the stream: {error}"))
}

/// Reads the pages of one stream and filter. The last page counts towards [`MemoryPool::StreamPages`] until it is
/// released.
#[derive(Clone, Debug, Default)]
pub(super) struct PageReader {
    lookup: IndexLookup,
    memory: Option<Arc<MemoryCharge>>,
}

impl PageReader {
    /// Releases the last page, and reads the next one. Returns `None` without reading if the memory pool is full.
    pub(super) async fn read(
        &mut self,
        broker: &Broker,
        stream: QueueId,
        selection: StreamRead,
    ) -> Result<Option<(StreamRead, Vec<StoredEntry>)>, RequestError> {
        self.release();
        let new_charge = || Arc::new(broker.memory_budget.new_charge(MemoryPool::StreamPages));
        let memory = Arc::clone(self.memory.get_or_insert_with(new_charge));
        let selection = StreamRead { lookup: self.lookup.clone(), ..selection };
        let watermark = broker.limits.load().memory_watermark;
        // Check and charge on the reading thread, because many reads can wait for one.
        let read = broker.store.read_in_steps(stream.0, true, move |access| {
            if memory.is_pool_exceeded(watermark) {
                return Ok(None);
            }
            let mut progress = selection.clone();
            let page = progress.next_page(access, MAX_PAGE_ENTRIES, MAX_PAGE_BYTES)?;
            memory.set_bytes(page.iter().map(|entry| (size_of::<StoredEntry>() + entry.message.size()) as u64).sum());
            Ok(Some((progress, page)))
        });
        let page = read.await.map_err(unreadable_stream_error)?;
        page.iter().for_each(|(progress, _)| self.lookup = progress.lookup.clone());
        // A read from memory never suspends, so yield to keep a scan from monopolizing the thread.
        tokio::task::yield_now().await;
        Ok(page)
    }

    /// Like [`Self::read`], but waits for memory. Fails if this node does not have the selected offsets yet.
    pub(super) async fn read_when_possible(
        &mut self,
        broker: &Broker,
        stream: QueueId,
        selection: StreamRead,
    ) -> Result<(StreamRead, Vec<StoredEntry>), RequestError> {
        loop {
            let Some((progress, page)) = self.read(broker, stream, selection.clone()).await? else {
                task::sleep(MEMORY_POLL_INTERVAL).await;
                continue;
            };
            let is_stuck = progress.offsets == selection.offsets && !selection.offsets.is_empty();
            if is_stuck && broker.store.lock(stream.0).stream_offsets(stream.1).end < selection.offsets.end {
                let cause = "this node has not received all of the stream yet: try again";
                return Err(RequestError::Unreadable(cause.to_owned()));
            }
            return Ok((progress, page));
        }
    }

    /// Records that the last page has been dropped.
    pub(super) fn release(&self) {
        self.memory.iter().for_each(|memory| _ = memory.set_bytes(0));
    }

    /// Whether the last page should be dropped and read again later, because other readers may need its memory.
    pub(super) fn should_give_way(&self, broker: &Broker) -> bool {
        let half = broker.limits.load().memory_watermark / 2;
        self.memory.as_ref().is_some_and(|memory| memory.is_pool_exceeded(half))
    }
}

/// Reads up to `limit` entries at `offsets`, and at least one if there is any. A large message is left empty.
pub(crate) fn read_entry_headers(
    access: &dyn ShardAccess,
    (stream, offsets): (SessionId, Range<u64>),
    is_newest_first: bool,
    limit: usize,
) -> Result<Vec<StoredEntry>, TablesError> {
    let mut read =
        StreamRead { is_newest_first, skips_large_messages: true, ..StreamRead::new(stream, "#".into(), offsets) };
    loop {
        let before = read.offsets.clone();
        let page = read.next_page(access, limit, MAX_PAGE_BYTES)?;
        if !page.is_empty() || read.offsets == before {
            return Ok(page);
        }
    }
}
