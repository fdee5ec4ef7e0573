//! Streams, dead letters, their retention, and the protection of backlogs from edits.

pub(crate) mod dead_letters;
pub(crate) mod edits;
pub(crate) mod retention;
pub(crate) mod stream_catalog;
pub(crate) mod stream_refusal;
pub(crate) mod streams;

use crate::{Broker, Handle};
use nightjar_platform::task;
use std::sync::Arc;

/// The part of the in-process API for streams and dead letters. [`Handle::history`] returns it.
#[derive(Clone, ref_cast::RefCast)]
#[repr(transparent)]
pub struct HistoryHandle(Handle);

impl std::ops::Deref for HistoryHandle {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.0
    }
}

/// Starts the background tasks of this directory.
pub(crate) fn spawn_tasks(broker: &Arc<Broker>) {
    dead_letters::spawn_tasks(broker);
    streams::spawn_tasks(broker);
    task::spawn(retention::run(Arc::clone(broker)));
    task::spawn(edits::run(Arc::clone(broker)));
}
