//! The parts of a freeze that need no lock: compressing pages, and building and changing topic indexes.
//!
//! A freeze has at most one task at a time, and does nothing else until it has stored the task's result. The pages and
//! indexes that a task reads therefore do not change while it runs.

use crate::access::ShardAccess;
use crate::erasure::{Erasure, RewrittenPage};
use crate::page::PageRef;
use crate::page_encoding::{EncodedPage, EntryBatch};
use crate::shard::Shard;
use crate::topic_index::{self, EncodedSegment, Segment};
use nightjar_base::{SessionId, Tables, TablesError};
use std::sync::{Arc, Mutex, PoisonError};

#[derive(Debug)]
pub(crate) enum Work {
    Pack(EntryBatch),
    RewritePages(Erasure, Vec<PageRef>),
    RewriteIndex(Erasure, Segment),
    /// Indexes the entries of these pages, from the given offset on.
    Index(u64, Vec<PageRef>),
}

#[derive(Debug)]
enum Output {
    /// The number of packed entries, and their pages.
    Packed(usize, Vec<EncodedPage>),
    RewrittenPages(Vec<RewrittenPage>),
    /// The offsets before the first value are indexed, or cannot be. An index must never stop the checkpoints, so
    /// unreadable rows give no segment. Queries then read the pages, and report any damage.
    Indexed(u64, Option<EncodedSegment>),
}

/// Work of the freeze in progress. If the checkpoint does not [run](Self::run) it, the next step of the freeze does.
#[derive(Debug)]
pub struct FreezeTask {
    queue: SessionId,
    work: Work,
    output: Mutex<Option<Output>>,
}

impl FreezeTask {
    pub(crate) fn new(queue: SessionId, work: Work) -> Arc<Self> {
        Arc::new(Self { queue, work, output: Mutex::default() })
    }

    /// Does the work, and keeps its result for the next step of the freeze.
    ///
    /// # Errors
    /// When the tables cannot be read. The task can be run again.
    pub fn run(&self, access: &dyn ShardAccess) -> Result<(), TablesError> {
        let output = self.compute(access)?;
        *self.output.lock().unwrap_or_else(PoisonError::into_inner) = Some(output);
        Ok(())
    }

    fn compute(&self, access: &dyn ShardAccess) -> Result<Output, TablesError> {
        let indexed = |end, result: Result<EncodedSegment, _>| match result {
            Ok(encoded) => Ok(Output::Indexed(encoded.segment.offsets.end, Some(encoded))),
            Err(TablesError::Corrupt { .. } | TablesError::Damaged(_)) => Ok(Output::Indexed(end, None)),
            Err(error) => Err(error),
        };
        match &self.work {
            Work::Pack(batch) => Ok(Output::Packed(batch.entries.len(), batch.encode())),
            Work::RewritePages(erasure, pages) => erasure.rewrite_pages(access, pages).map(Output::RewrittenPages),
            Work::RewriteIndex(erasure, segment) => {
                indexed(segment.offsets.end, topic_index::rewrite(access, erasure, segment))
            }
            Work::Index(head, pages) => {
                let end = pages.last().map_or(0, PageRef::end_sequence);
                indexed(end, topic_index::build(access, self.queue, *head, pages))
            }
        }
    }
}

impl Shard {
    /// The task that the freeze in progress waits for, if any.
    #[must_use]
    pub fn freeze_task(&self) -> Option<Arc<FreezeTask>> {
        self.freeze_task.clone()
    }

    /// Stores the result of the current task. Returns false if there is no task.
    pub(crate) fn complete_freeze_task(&mut self, tables: &dyn Tables) -> Result<bool, TablesError> {
        let Some(task) = self.freeze_task.clone() else { return Ok(false) };
        let output = task.output.lock().unwrap_or_else(PoisonError::into_inner).take();
        match output.map_or_else(|| task.compute(&(&*self, tables)), Ok)? {
            Output::Packed(count, pages) => {
                let pages = self.sessions.freezer.write_packed_entries(task.queue, count, pages);
                self.add_pages(task.queue, pages);
            }
            Output::RewrittenPages(pages) => pages.into_iter().for_each(|page| self.replace_page(task.queue, page)),
            Output::Indexed(end, encoded) => {
                let (index, freezer) = (self.topic_indexes.entry(task.queue).or_default(), &mut self.sessions.freezer);
                if let Work::RewriteIndex(_, old) = &task.work {
                    index.delete_segment((self.id, task.queue), old, freezer);
                    self.erasures.rewritten_row_count += 1;
                }
                index.write_segment((self.id, task.queue), end, encoded, freezer);
            }
        }
        self.freeze_task = None;
        Ok(true)
    }
}
