//! Delays writes to clients after a pause of this process.
//!
//! Other nodes may have taken their sessions over meanwhile. This node finds that out only when it has caught up.

use crate::core::outbound::client::ClientHandle;
use nightjar_platform::task;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

const GATE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Delays the socket writes of one event loop while this cluster node catches up after a pause.
pub(crate) struct WriteGate {
    is_closed: Box<dyn Fn() -> bool + Send + Sync>,
    deferred_clients: Mutex<Vec<Arc<ClientHandle>>>,
    on_flush_deferred: Notify,
}

impl WriteGate {
    pub(crate) fn new(is_closed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_closed: Box::new(is_closed), deferred_clients: Mutex::default(), on_flush_deferred: Notify::new() }
    }

    pub(crate) fn is_closed(&self) -> bool {
        (self.is_closed)()
    }

    /// Defers the flush of `client`'s outbox until the gate opens.
    pub(crate) fn defer_flush(&self, client: &Arc<ClientHandle>) {
        self.deferred_clients.lock().push(Arc::clone(client));
        self.on_flush_deferred.notify_one();
    }

    /// Flushes the deferred clients whenever the gate opens. Runs until the task is dropped.
    pub(crate) async fn run(&self) {
        loop {
            self.on_flush_deferred.notified().await;
            while self.is_closed() {
                task::sleep(GATE_POLL_INTERVAL).await;
            }
            let held = std::mem::take(&mut *self.deferred_clients.lock());
            held.iter().for_each(ClientHandle::flush);
        }
    }
}
