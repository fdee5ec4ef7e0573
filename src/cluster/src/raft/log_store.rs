//! openraft's log store for one group, in the journal that all groups share.

use super::types::{
    RaftEntry, RaftLogId, RaftVote, Types, decode_vote, encode_vote, entry_id_of, from_journal_entry,
    invalid_data_error, log_id_of, to_journal_entry,
};
use futures_util::stream::{self, Stream};
use nightjar_platform::task;
use nightjar_store::{Content, GroupLog};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use tokio::sync::oneshot;

/// The maximum size of the log entries that are read from the disk at a time.
pub(super) const READ_CHUNK_BYTES: usize = 1 << 20;

/// The log of one group.
#[derive(Clone)]
pub(super) struct LogStore(pub(super) GroupLog);

impl LogStore {
    /// Reads the entries in `from..to` that the log still has. The range uses openraft's indexes.
    pub(super) async fn read_entries(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        loop {
            let state = self.0.state();
            let from = from.max(state.first.saturating_sub(1)) + 1;
            let to = to.min(state.last.index) + 1;
            if from >= to {
                return Ok(Vec::new());
            }
            let entries = match self.0.read_cached(from, to, max_bytes)? {
                Some(entries) => entries,
                None => {
                    let log = self.0.clone();
                    match task::blocking("log", move || log.read(from, to, max_bytes)).await? {
                        // The installation of a snapshot has purged the first entries in the meantime.
                        Err(error) if error.kind() == io::ErrorKind::NotFound && self.0.state().first > from => {
                            continue;
                        }
                        read => read?,
                    }
                }
            };
            return entries.into_iter().map(|entry| from_journal_entry(entry).map_err(invalid_data_error)).collect();
        }
    }

    /// Like [`Self::read_entries`], but omits the batches that are only on disk.
    async fn read_outline(&self, from: u64, to: u64) -> io::Result<Vec<RaftEntry>> {
        let mut entries = Vec::new();
        for entry in self.0.outline(from + 1, to.saturating_add(1))? {
            if entry.content == Content::Members && entry.payload.is_empty() {
                entries.extend(self.read_entries(entry.point.index - 1, entry.point.index, 0).await?);
            } else {
                entries.push(from_journal_entry(entry).map_err(invalid_data_error)?);
            }
        }
        Ok(entries)
    }
}

fn bounds_of(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(from) => from + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(to) => to.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<RaftEntry>> {
        let (from, to) = bounds_of(&range);
        self.read_entries(from, to, usize::MAX).await
    }

    /// Returns the entries to apply. openraft keeps all of them in memory, and after a restart they are the whole log
    /// since the last checkpoint. The payloads that are only on disk are therefore left empty, and the state machine
    /// reads them when it needs them.
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<RaftEntry>> + OptionalSend {
        let (from, to) = bounds_of(&range);
        let entries = self.read_outline(from, to).await;
        let (entries, error) = entries.map_or_else(|error| (Vec::new(), Some(error)), |entries| (entries, None));
        stream::iter(entries.into_iter().map(Ok).chain(error.map(Err)))
    }

    async fn limited_get_log_entries(&mut self, from: u64, to: u64) -> io::Result<Vec<RaftEntry>> {
        self.read_entries(from, to, READ_CHUNK_BYTES).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<RaftVote>> {
        self.0.state().vote.map(|vote| decode_vote(&vote).map_err(invalid_data_error)).transpose()
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.0.state();
        Ok(LogState { last_purged_log_id: log_id_of(state.purged), last_log_id: log_id_of(state.last) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.0.save_vote(
            encode_vote(vote),
            Box::new(move || {
                let _ = sender.send(());
            }),
        )?;
        receiver.await.map_err(|_| io::Error::other("the store has stopped"))
    }

    async fn append<I>(&mut self, entries: I, done: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(to_journal_entry).collect();
        self.0.append(entries, Box::new(move || done.io_completed(Ok(()))))
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> io::Result<()> {
        // Do not wait for the truncation: the journal is written in order, so entries appended later reach the disk
        // only after it.
        self.0.truncate(entry_id_of(last).index, Box::new(|| {}))
    }

    async fn purge(&mut self, up_to: RaftLogId) -> io::Result<()> {
        self.0.purge(entry_id_of(Some(up_to)))
    }
}
