//! Ways in which a simulated disk loses data that was synced.

use super::{Random, SimDisk};
use crate::files::Files as _;
use crate::progress::{ProgressMark, ProgressState};
use crate::recovery::list_segments;
use crate::segment::{self, Header, scan};

impl SimDisk {
    /// Makes everything durable, as the kernel does within half a minute.
    pub fn write_back(&self) {
        let mut state = self.state.lock();
        state.durable_names = state.inodes_by_name.clone();
        state.unsynced_directory_changes.clear();
        for inode in state.inodes.iter_mut().filter(|inode| !inode.unsynced_writes.is_empty()) {
            inode.durable_content = inode.cached_content.clone();
            inode.unsynced_writes.clear();
        }
    }

    /// Flips a random bit in the last record of the journal. Returns false if the last segment has no record.
    pub fn damage_last_record(&self, random: &mut Random) -> bool {
        let name = segment::file_name(*list_segments(self).unwrap().last().unwrap());
        let (content, mut last) = (self.open(&name).unwrap().read_all().unwrap(), None);
        let header = Header::parse(&content, self.directory()).unwrap();
        let end = scan(&content, &header, self.directory(), |offset, _| {
            last = Some(offset);
            Ok(())
        });
        let Some(start) = last else { return false };
        let at = start + random.below((end.unwrap().offset - start) as u64) as usize;
        self.damage(&name, |bytes| bytes[at] ^= 1 << random.below(8));
        true
    }

    /// The progress of the node `peer` that this disk's node would remember after a restart.
    pub fn remembered_progress(&self, peer: u64) -> ProgressMark {
        ProgressState::read(self).and_then(|state| state.peers.get(&peer).copied()).unwrap_or_default()
    }
}
