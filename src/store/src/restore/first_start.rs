//! No client can come back to a restored folder before a broker has started with it, so that time does not count against its
//! sessions. A note in the folder says since when it waits.

use crate::StoreError;
use crate::files::{Files, sync_folder};
use crate::recovery::tables_error;
use crate::snapshot::write_rows;
use crate::table_engine::{FolderIdentity, TableEngine};
use nightjar_base::{ShardId, Wall};
use nightjar_platform::atomic_file;
use nightjar_shard::{Shard, TablesError};
use std::fs;
use std::path::Path;

/// The file with the time, in milliseconds since 1970.
pub(super) const NOTE: &str = "not-started-since";

pub(super) fn note_stopped(folder: &Path, now: Wall) -> Result<(), StoreError> {
    let path = folder.join(NOTE);
    let written = atomic_file::write_atomic(&path, now.0.to_string().as_bytes());
    written.map_err(|source| StoreError::io("cannot write", path, source))
}

/// Moves the ends of all sessions by the time that the folder has waited, before it is loaded. After a crash some may be
/// moved twice, and only live longer.
pub(crate) fn delay_sessions(files: &dyn Files, engine: &dyn TableEngine, now: Wall) -> Result<(), StoreError> {
    let noted = fs::read_to_string(files.folder().join(NOTE));
    let Some(since) = noted.ok().and_then(|text| text.parse().ok()).map(Wall) else { return Ok(()) };
    let delay = || -> Result<(), TablesError> {
        for number in 0..FolderIdentity::read(engine)?.map_or(0, |identity| identity.shards) {
            let (mut shard, _) = Shard::load_without_retained(ShardId(number), engine)?;
            shard.delay_sessions(since, now);
            write_rows(engine, &shard.freeze(engine)?)?;
        }
        Ok(engine.sync()?)
    };
    delay().map_err(|error| tables_error(files, error))?;
    note_stopped(files.folder(), now)
}

/// A broker starts with the folder: time counts from now on.
pub(crate) fn note_started(folder: &Path) -> Result<(), StoreError> {
    let path = folder.join(NOTE);
    if !path.exists() {
        return Ok(());
    }
    let removed = fs::remove_file(&path).and_then(|()| sync_folder(folder));
    removed.map_err(|source| StoreError::io("cannot remove", path, source))
}
