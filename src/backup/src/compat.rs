//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::restore::Progress;
use crate::{
    BackupError, ImportError, Imported, Published, Restored, Selection, Server, Source, Summary, inspect_from,
    internal, publish_from, restore_from,
};
use nightjar_base::Wall;
use nightjar_config::Mqtt;
use std::path::Path;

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
    internal::import(source, selection, target, &mqtt.to_internal(), now, progress)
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
