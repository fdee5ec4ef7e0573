//! Distinguishes a directory from its copies.

use nightjar_base::fnv1a;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// A fingerprint of `folder` that is stable on one machine and file system, even after a rename or in another
/// container. A copy has a different fingerprint. A clone of the whole disk differs only if the machine gets its own
/// `machine-id`.
#[must_use]
pub fn of(folder: &Path) -> Option<u32> {
    let found = std::fs::metadata(folder).ok()?;
    // The device number is not used, because it may change at every boot.
    let created = found.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok()).unwrap_or_default();
    let machine = std::fs::read("/etc/machine-id").unwrap_or_default();
    let hash = fnv1a(machine.iter().chain(&found.ino().to_le_bytes()).chain(&created.as_nanos().to_le_bytes()));
    // Return only half of the hash, because clients may see the result and it is derived from the confidential
    // machine-id(5).
    Some((hash >> 32) as u32)
}
