//! What the broker reports about clients and topics: events, incidents, presence, `$SYS` and traces.

pub(crate) mod births;
pub(crate) mod event_topics;
pub(crate) mod events;
pub(crate) mod incidents;
pub(crate) mod notices;
pub(crate) mod presence;
pub(crate) mod reporting;
pub(crate) mod sys;
pub(crate) mod sys_topics;
pub(crate) mod topic_history;
pub(crate) mod topics;
pub(crate) mod trace;
pub(crate) mod trouble;

use crate::{Broker, Handle};
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// The part of the in-process API for presence and alert topics. [`Handle::observe`] returns it.
#[derive(Clone, ref_cast::RefCast)]
#[repr(transparent)]
pub struct ObserveHandle(Handle);

impl std::ops::Deref for ObserveHandle {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.0
    }
}

/// Starts the background tasks of this directory.
pub(crate) fn spawn_tasks(broker: &Arc<Broker>, sys_interval: Option<Duration>) {
    task::spawn(event_topics::run(Arc::clone(broker)));
    if let Some(interval) = sys_interval {
        task::spawn(sys::run(Arc::clone(broker), interval));
    }
}
