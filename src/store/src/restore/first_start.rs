//! Pauses session expiry between a restore and the first start of a broker, because no client can reconnect during that
//! time. A marker file records when the pause began.

use crate::StoreError;
use crate::files::{Files, sync_directory};
use crate::recovery::tables_error;
use crate::snapshot::write_rows;
use crate::table_engine::{StoreIdentity, TableEngine};
use nightjar_base::{ShardId, Wall};
use nightjar_platform::atomic_file;
use nightjar_shard::{Shard, TablesError};
use std::fs;
use std::path::Path;

/// The name of the file that marks session expiry as paused. It contains the start of the pause in milliseconds since
/// the Unix epoch.
pub(super) const PAUSE_MARKER_FILE: &str = "not-started-since";

pub(super) fn pause_session_expiry(directory: &Path, now: Wall) -> Result<(), StoreError> {
    let path = directory.join(PAUSE_MARKER_FILE);
    let written = atomic_file::write_atomic(&path, now.0.to_string().as_bytes());
    written.map_err(|source| StoreError::io("cannot write", path, source))
}

/// Postpones the expiry of all sessions by the length of the pause, before the shards are loaded. After a crash, some
/// sessions may be postponed twice, which only extends their lifetime.
pub(crate) fn postpone_session_expiry(
    files: &dyn Files,
    engine: &dyn TableEngine,
    now: Wall,
) -> Result<(), StoreError> {
    let marker = fs::read_to_string(files.directory().join(PAUSE_MARKER_FILE));
    let Some(since) = marker.ok().and_then(|text| text.parse().ok()).map(Wall) else { return Ok(()) };
    let delay = || -> Result<(), TablesError> {
        for number in 0..StoreIdentity::read(engine)?.map_or(0, |identity| identity.shard_count) {
            let (mut shard, _) = Shard::load_without_retained(ShardId(number), engine)?;
            shard.delay_sessions(since, now);
            write_rows(engine, &shard.freeze(engine)?)?;
        }
        Ok(engine.sync()?)
    };
    delay().map_err(|error| tables_error(files, error))?;
    pause_session_expiry(files.directory(), now)
}

/// Ends the pause of session expiry. Called when a broker starts with the data directory.
pub(crate) fn resume_session_expiry(directory: &Path) -> Result<(), StoreError> {
    let path = directory.join(PAUSE_MARKER_FILE);
    if !path.exists() {
        return Ok(());
    }
    let removed = fs::remove_file(&path).and_then(|()| sync_directory(directory));
    removed.map_err(|source| StoreError::io("cannot remove", path, source))
}
