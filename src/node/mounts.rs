//! Detects bind mounts of single files that were replaced on the host.
//!
//! A bind mount refers to an inode, not to a name. Editors and `nightjar passwd` write a new file and rename it, so a container
//! keeps reading the old contents without any error.

use nightjar_platform::mounts::{self, Mount};
use nightjar_transport::files_at;
use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// The mounts of this process, by mount point.
pub(super) struct Mounts(HashMap<String, Mount>);

impl Mounts {
    /// Reads the mounts of this process.
    pub(super) fn read() -> Self {
        Self(mounts::by_mount_point())
    }

    /// Returns a warning for each mounted file in `paths` that was deleted on the host, or renamed since `self` was read.
    pub(super) fn stale_mount_warnings<'p>(&self, paths: impl IntoIterator<Item = &'p PathBuf>) -> Vec<String> {
        let current = Self::read();
        let is_stale = |path: &PathBuf| {
            let (Ok(point), Ok(file)) = (fs::canonicalize(path), fs::metadata(path)) else { return false };
            let point = point.to_string_lossy();
            current.0.get(&*point).is_some_and(|now| {
                // Some editors rename the old file to a backup name instead of deleting it, and the mount follows that
                // file.
                let was_renamed =
                    self.0.get(&*point).is_some_and(|then| then.id == now.id && then.source != now.source);
                was_renamed || now.source.ends_with("//deleted") || file.nlink() == 0
            })
        };
        let stale: BTreeSet<PathBuf> = paths.into_iter().flat_map(|path| files_at(path)).filter(is_stale).collect();
        let warning = |path: &PathBuf| {
            format!(
                "{}: this single-file mount was replaced or moved on the host, so the broker still reads the old contents; \
                 restart the container, and mount the directory instead of the file",
                path.display()
            )
        };
        stale.iter().map(warning).collect()
    }
}
