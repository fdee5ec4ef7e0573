//! Reads a shard in several short steps, so that decompressing and decoding need not hold the shard's lock.

use crate::page::{self, PageRecord, PageRef};
use crate::shard::Shard;
use nightjar_base::{SessionId, Tables, TablesError};

/// One step of a read. It must have no effect if it fails, because it is repeated once its rows are in memory.
pub type ReadStep<'a> = &'a mut dyn FnMut(&Shard, &dyn Tables) -> Result<(), TablesError>;

/// Gives temporary access to a shard and its tables. The shard may change between two steps.
pub trait ShardAccess {
    /// Runs one step.
    ///
    /// # Errors
    /// When the step fails, or the tables cannot be read.
    fn run_step(&self, step: ReadStep<'_>) -> Result<(), TablesError>;
}

impl ShardAccess for (&Shard, &dyn Tables) {
    fn run_step(&self, step: ReadStep<'_>) -> Result<(), TablesError> {
        step(self.0, self.1)
    }
}

impl dyn ShardAccess + '_ {
    /// Runs one step, and returns its result.
    pub(crate) fn read<T>(
        &self,
        mut step: impl FnMut(&Shard, &dyn Tables) -> Result<T, TablesError>,
    ) -> Result<T, TablesError> {
        let mut result = None;
        self.run_step(&mut |shard, tables| step(shard, tables).map(|value| result = Some(value)))?;
        Ok(result.expect("a successful step has a result"))
    }

    /// The topic of the message that has its own row `id`. `None` if the row has been deleted, or if the shard has been
    /// replaced since `generation`.
    pub(crate) fn large_message_topic(&self, generation: u64, id: u64) -> Result<Option<String>, TablesError> {
        self.read(|shard, tables| match shard.generation == generation {
            true => shard.sessions.freezer.large_messages.read_topic(shard.id, id, &shard.row_reader(tables)),
            false => Ok(None),
        })
    }
}

/// A copy of a page's row.
pub(crate) struct StoredPage {
    pub(crate) page: PageRef,
    pub(crate) key: Vec<u8>,
    value: Vec<u8>,
    generation: u64,
}

impl StoredPage {
    /// Decompresses the page, if it is compressed.
    pub(crate) fn expand(mut self) -> Result<Self, TablesError> {
        self.value = page::expand(&self.key, self.value)?;
        Ok(self)
    }

    /// The records of an [expanded](Self::expand) page.
    pub(crate) fn records(&self) -> Result<impl Iterator<Item = Result<PageRecord<'_>, TablesError>>, TablesError> {
        page::parse_records(&self.key, self.page.first_sequence, &self.value)
    }

    /// Visits the sequence and the topic of each record, including those of removed entries.
    pub(crate) fn for_each_topic(
        self,
        access: &dyn ShardAccess,
        mut visit: impl FnMut(u64, &str),
    ) -> Result<(), TablesError> {
        let page = self.expand()?;
        for record in page.records()? {
            let record = record?;
            if let Some(topic) = record.inline_topic(&page.key)? {
                visit(record.sequence, topic);
            } else if let Some(topic) = access.large_message_topic(page.generation, record.large_message_id)? {
                visit(record.sequence, &topic);
            }
        }
        Ok(())
    }
}

impl Shard {
    /// Copies the rows of pages of `queue`.
    pub(crate) fn copy_pages(
        &self,
        tables: &dyn Tables,
        queue: SessionId,
        pages: &[PageRef],
    ) -> Result<Vec<StoredPage>, TablesError> {
        let (reader, version) = (self.row_reader(tables), self.erasures.rewritten_row_count);
        reader.prefetch(pages.iter().map(|page| (page.key(self.id, queue), page.part_count, version)))?;
        let copy = |page: &PageRef| {
            let key = page.key(self.id, queue);
            let value = reader.read_row(&key, page.part_count)?;
            Ok(StoredPage { page: *page, key, value, generation: self.generation })
        };
        pages.iter().map(copy).collect()
    }
}
