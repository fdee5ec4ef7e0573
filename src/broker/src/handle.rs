//! The in-process API of the broker. Bridges, the admin API and tests use it instead of a socket.

use crate::Broker;
use std::sync::Arc;

/// A handle to the broker for code in the same process.
#[derive(Clone)]
pub struct Handle {
    pub(crate) broker: Arc<Broker>,
}

impl Handle {
    /// Creates a handle to `broker`.
    #[must_use]
    pub fn new(broker: Arc<Broker>) -> Self {
        Self { broker }
    }

    /// The authentication methods and access rules that are in effect.
    #[must_use]
    pub fn access(&self) -> Arc<crate::Access> {
        self.broker.access.load_full()
    }

    /// Registers the statistics counters of the calling thread. Each thread that uses a handle must call it once.
    pub fn enter_thread(&self) {
        crate::stats::set_thread_counters(self.broker.counters.register_thread());
    }
}
