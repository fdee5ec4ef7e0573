//! Deletes dead letters on request.

use super::scan::{Cursor, Selection};
use crate::core::commit::commit;
use crate::core::consumer::MAX_PAGE_ENTRIES;
use crate::core::request_error::RequestError;
use crate::history::HistoryHandle;
use nightjar_shard::{Op, Reason};

impl HistoryHandle {
    /// Durably erases the next page of dead letters. Returns the number erased, or `None` when none are left.
    ///
    /// # Errors
    /// When the messages cannot be read, or this node has lost contact with its cluster.
    pub async fn erase_dead_letters(
        &self,
        selection: &Selection,
        cursor: &mut Cursor,
    ) -> Result<Option<u64>, RequestError> {
        let Some((source, page)) = self.read_dead_letters(selection, cursor, MAX_PAGE_ENTRIES).await? else {
            return Ok(None);
        };
        if !page.is_empty() {
            let sequences = page.iter().map(|entry| entry.sequence).collect();
            let op = Op::RemoveDeadLetters { queue: source.id.queue, sequences, reason: Some(Reason::Erased) };
            commit(&self.broker, vec![(source.id.shard, op)]).await?;
        }
        Ok(Some(page.len() as u64))
    }
}
