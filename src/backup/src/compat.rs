//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::internal::{self, ImportMode};
use crate::restore::Progress;
use crate::{
    BackupError, Backups, Exported, ImportError, Imported, Published, Restored, Schedule, Selection, Server, Source,
    Summary, inspect_from,
};
use nightjar_base::Wall;
use nightjar_config::Mqtt;
use nightjar_store::Contents;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

/// Writes the selected parts of `contents` to `out`, one item per line: first retained messages, then each session with
/// its subscriptions and queue, then the queues of shared subscriptions, delayed messages and dead letters. `progress`
/// receives the numbers of finished and total messages.
///
/// # Errors
/// When a write to `out` fails. Unreadable data is not an error, and is reported in `damage` lines.
pub fn export(
    contents: &Contents,
    selection: &Selection,
    now: Wall,
    out: &mut dyn Write,
    progress: &mut dyn FnMut(u64, u64),
) -> io::Result<Exported> {
    internal::export(contents, selection, (now, None), out, progress)
}

/// Imports the selected part of an export into a data directory, which is created with the given number of shards if
/// necessary. Imported retained messages, sessions and shared queues replace existing ones. `progress` receives the
/// numbers of finished and total lines. Topics must be within the default limits.
///
/// # Errors
/// When the file is invalid, or the directory cannot be used or written. The directory is then unchanged.
pub fn import(
    path: &Path,
    selection: &Selection,
    target: (&Path, u16),
    now: Wall,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Imported, ImportError> {
    import_from(&mut Source::from_path(path), selection, target, &Mqtt::default(), now, progress)
}

/// Like [`import`], with the topic limits of `mqtt`, and for a file that may be open already.
///
/// # Errors
/// The same as those of [`import`].
pub fn import_from(
    source: &mut Source,
    selection: &Selection,
    target: (&Path, u16),
    mqtt: &Mqtt,
    now: Wall,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Imported, ImportError> {
    let request = (selection, ImportMode::Replace);
    Ok(internal::import(source, request, target, &mqtt.to_internal(), now, progress)?.0)
}

/// Restores a backup into the empty directory `directory`, for a node that starts at `now` or later. Without `now`, the
/// restore assumes that no time has passed since the backup.
///
/// # Errors
/// When the directory is in use or not empty, or the backup cannot be read. The directory is then unchanged.
pub fn restore_from(
    source: &mut Source,
    directory: &Path,
    now: Option<Wall>,
    progress: Progress<'_>,
) -> Result<Restored, BackupError> {
    Ok(internal::restore(source, directory, now, None, progress)?.0)
}

/// Publishes the selected retained messages of an export. `progress` receives the numbers of accepted and total
/// messages.
///
/// # Errors
/// When the file is invalid, in which case nothing is published. When the server fails, the error reports the progress.
pub async fn publish_from(
    source: &mut Source,
    selection: &Selection,
    server: &Server,
    now: Wall,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Published, ImportError> {
    Ok(internal::publish(source, (selection, ImportMode::Replace), server, now, progress).await?.0)
}

/// Like [`inspect_from`], for the file at `path`.
///
/// # Errors
/// The same as those of [`inspect_from`].
pub fn inspect(path: &Path, progress: Progress<'_>) -> Result<Summary, BackupError> {
    inspect_from(&mut Source::from_path(path), progress)
}

/// Like [`restore_from`], for the file at `path`.
///
/// # Errors
/// The same as those of [`restore_from`].
pub fn restore(path: &Path, folder: &Path, now: Option<Wall>, progress: Progress<'_>) -> Result<Restored, BackupError> {
    restore_from(&mut Source::from_path(path), folder, now, progress)
}

/// Like [`publish_from`], for the file at `path`.
///
/// # Errors
/// The same as those of [`publish_from`].
pub async fn publish(
    path: &Path,
    selection: &Selection,
    server: &Server,
    now: Wall,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Published, ImportError> {
    publish_from(&mut Source::from_path(path), selection, server, now, progress).await
}

impl Backups {
    /// Creates scheduled backups forever. Polls `schedule` for the current settings.
    pub async fn run(self: Arc<Self>, schedule: impl Fn() -> Option<Schedule>) {
        self.run_schedule(move || Some((schedule()?, None))).await;
    }
}
