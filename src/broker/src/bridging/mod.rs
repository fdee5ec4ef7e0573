//! The broker's side of bridges: their sessions, loop detection and pacing.

pub(crate) mod bridge_sessions;
pub(crate) mod catch_up;
pub(crate) mod loops;
pub(crate) mod slow_subscribers;

use crate::{Broker, Handle};
use nightjar_platform::task;
use std::sync::Arc;

/// The part of the in-process API for bridges and sinks. [`Handle::bridging`] returns it.
#[derive(Clone, ref_cast::RefCast)]
#[repr(transparent)]
pub struct BridgingHandle(Handle);

impl std::ops::Deref for BridgingHandle {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.0
    }
}

/// Starts the background tasks of this directory.
pub(crate) fn spawn_tasks(broker: &Arc<Broker>) {
    task::spawn(bridge_sessions::run(Arc::clone(broker)));
    if !broker.cluster.watches_slow_subscribers() {
        task::spawn(Arc::clone(broker).watch_slow_subscribers());
    }
}
