//! Makes sled reuse the segments that a deletion has emptied.
//!
//! sled moves one page out of a mostly dead segment for every ten writes. A large deletion outruns that, and grows the
//! file. This module supplies small writes. They go to a separate tree, which no release reads and which a compaction
//! does not copy.

use super::{KEYS_PER_FLUSH, SledEngine, is_sync_due};
use crate::table_engine::EngineError;

const FILLER_TREE: &str = "filler";
const FILLER_BYTES: usize = 256;

impl SledEngine {
    pub(super) fn write_filler(&self, writes: usize) -> Result<(), EngineError> {
        let _writing = self.compaction_copy.lock();
        for _ in 0..writes.div_ceil(KEYS_PER_FLUSH) {
            self.write_exclusive(|open| {
                let tree = open.database.open_tree(FILLER_TREE)?;
                // The values differ, because sled skips a write that changes nothing.
                (0..=u8::MAX)
                    .take(KEYS_PER_FLUSH)
                    .try_for_each(|byte| tree.insert([0], &[byte; FILLER_BYTES][..]).map(drop))
            })?;
            self.flush(is_sync_due)?;
        }
        Ok(())
    }
}
