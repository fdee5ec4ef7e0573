//! Sets up backups of the running broker, and their schedule.

use crate::node::{NodeShared, cluster};
use nightjar_backup::{Backups, Schedule};
use nightjar_broker::{Broker, Handle};
use nightjar_cluster::Member;
use nightjar_platform::clock::Clock;
use nightjar_store::Store;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Creates the backup service for `store` and for the settings that were changed at run time.
pub(super) fn create_backup_service(
    shared: &Weak<NodeShared>,
    store: &Store,
    broker: &Arc<Broker>,
    member: Option<&Arc<Member>>,
    clock: &Clock,
) -> Arc<Backups> {
    let shared = Weak::clone(shared);
    let files = move || {
        let shared = shared.upgrade().ok_or_else(|| io::Error::other("the broker is shutting down"))?;
        let overrides = shared.current_overrides(&shared.state.lock());
        let text = overrides.map_err(|errors| io::Error::other(errors.to_string()))?.text;
        Ok(if text.is_empty() { Vec::new() } else { vec![("bridges.toml", text.into_bytes())] })
    };
    let handle = Handle::new(Arc::clone(broker));
    Backups::new(store.clone(), handle, cluster::cluster_handle(member), clock.clone(), Box::new(files))
}

/// The schedule of automatic backups, if one is configured, and their time of day.
pub(super) fn backup_schedule(shared: &NodeShared) -> Option<(Schedule, Option<Duration>)> {
    let state = shared.state.lock();
    let (backup, data) = (&state.loaded.config.backup, &state.loaded.config.node.data);
    let (every, keep, makes_folder) = (backup.every?, backup.keep, backup.folder.is_none());
    let folder = backup.folder.clone().unwrap_or_else(|| data.join(Schedule::FOLDER));
    let free_space_floor = state.loaded.config.store.free_space_floor;
    Some((Schedule { every, keep, folder, makes_folder, free_space_floor }, backup.at))
}
