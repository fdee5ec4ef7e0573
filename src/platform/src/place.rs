//! Tells a folder from its copies.

use nightjar_base::fnv1a;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// A number that `folder` keeps while it stays on its machine and its file system, also under another name or in another
/// container. A copy has another one; an image of the whole disk only if the machine is given a `machine-id` of its own.
#[must_use]
pub fn of(folder: &Path) -> Option<u32> {
    let found = std::fs::metadata(folder).ok()?;
    // Not the number of the device: that may change at every boot.
    let made = found.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok()).unwrap_or_default();
    let machine = std::fs::read("/etc/machine-id").unwrap_or_default();
    let hash = fnv1a(machine.iter().chain(&found.ino().to_le_bytes()).chain(&made.as_nanos().to_le_bytes()));
    // Half of it, since clients may see it, and machine-id(5) is not to be told.
    Some((hash >> 32) as u32)
}
