//! Manages sled's files directly: their lock, permissions, preallocation and crash leftovers.

use super::SLED_SEGMENT_BYTES;
use crate::files::{is_disk_full, remove_in_steps, sync_directory};
use nightjar_platform::disk;
use rustix::fs::{FlockOperation, flock};
use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

const MAX_CLOSE_POLLS: u32 = 500;
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until sled's threads have released the files in `directory`. They may write for a moment after sled was
/// closed, or has failed to open.
pub(crate) fn wait_until_closed(directory: &Path) -> std::io::Result<()> {
    let Ok(file) = std::fs::File::open(directory.join("db")) else { return Ok(()) };
    for _ in 0..MAX_CLOSE_POLLS {
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
            return Ok(());
        }
        std::thread::sleep(CLOSE_POLL_INTERVAL);
    }
    Err(std::io::Error::other("timed out waiting for the database to close"))
}

/// Deletes the closed database in `directory`. The directory stays, because it may be a link or a mount point.
pub(crate) fn delete_database(directory: &Path) -> std::io::Result<()> {
    super::compaction::clean_up_interrupted_compaction(directory)?;
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() { std::fs::remove_dir_all(path)? } else { remove_in_steps(&path)? }
    }
    sync_directory(directory)
}

/// Restricts sled's files to their owner, like all other files of the store, so that copies are private too. The files
/// contain messages, and sled creates them with the default permissions.
pub(super) fn restrict_permissions(directory: &Path) -> std::io::Result<()> {
    let set = |path: &Path, mode: u32| {
        let permissions = std::fs::metadata(path)?.permissions();
        if permissions.mode() & 0o077 == 0 {
            return Ok(());
        }
        match std::fs::set_permissions(path, Permissions::from_mode(mode)) {
            // The directory may belong to another user who lets us write, as in some containers.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            other => other,
        }
    };
    set(directory, 0o700)?;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        set(&entry.path(), if entry.file_type()?.is_dir() { 0o700 } else { 0o600 })?;
    }
    Ok(())
}

/// Preallocates the rest of the last segment and whole segments for `bytes` more, but at most `room` bytes in total.
/// sled fills its last segment with zeros when it opens, so this lets it start on a full disk. Rounding up covers
/// sled's write overhead.
pub(super) fn preallocate_segments(file: &std::fs::File, bytes: u64, room: u64) -> std::io::Result<()> {
    let segment = SLED_SEGMENT_BYTES as u64;
    let length = file.metadata()?.len();
    let end = length.next_multiple_of(segment) + bytes.next_multiple_of(segment);
    match disk::preallocate(file, length, (end - length).min(room).max(1)) {
        // Ignore other errors, because some file systems do not support preallocation.
        Err(error) if is_disk_full(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Removes unfinished sled snapshots left by a crash. sled would pick such a snapshot as the newest, and refuse to open
/// because its checksum is wrong.
pub(super) fn remove_unfinished_snapshots(directory: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            tracing::info!(%name, "removing an unfinished database snapshot");
            std::fs::remove_file(entry.path())?;
        }
    }
    sync_directory(directory)
}
