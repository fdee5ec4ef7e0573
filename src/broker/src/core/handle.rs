//! The in-process API of the broker. Bridges, the admin API and tests use it instead of a socket.

use crate::{AccessHandle, BridgingHandle, Broker, HistoryHandle, ObserveHandle, OperatorHandle};
use ref_cast::RefCast as _;
use std::sync::Arc;

/// A handle to the broker for code in the same process. It publishes and reads queues, and leads to the other handles.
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

    /// The API for streams and dead letters.
    #[must_use]
    pub fn history(&self) -> &HistoryHandle {
        HistoryHandle::ref_cast(self)
    }

    /// The API for inspection and administration.
    #[must_use]
    pub fn operator(&self) -> &OperatorHandle {
        OperatorHandle::ref_cast(self)
    }

    /// The API for presence and alert topics.
    #[must_use]
    pub fn observe(&self) -> &ObserveHandle {
        ObserveHandle::ref_cast(self)
    }

    /// The API for users, bans and permissions.
    #[must_use]
    pub fn access(&self) -> &AccessHandle {
        AccessHandle::ref_cast(self)
    }

    /// The API for bridges and sinks.
    #[must_use]
    pub fn bridging(&self) -> &BridgingHandle {
        BridgingHandle::ref_cast(self)
    }

    /// Registers the statistics counters of the calling thread. Each thread that uses a handle must call it once.
    pub fn enter_thread(&self) {
        crate::core::stats::set_thread_counters(self.broker.counters.register_thread());
    }
}
