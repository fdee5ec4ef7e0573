//! Delays writes to clients after a pause of this process.
//!
//! Other nodes may have taken their sessions over meanwhile. This node finds that out only when it has caught up.

use crate::outbound::client::ClientHandle;
use nightjar_platform::task;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Delays the socket writes of one event loop while this cluster node catches up after a pause.
pub(crate) struct WriteGate {
    is_closed: Box<dyn Fn() -> bool + Send + Sync>,
    held: Mutex<Vec<Arc<ClientHandle>>>,
    has_held: Notify,
}

impl WriteGate {
    pub(crate) fn new(is_closed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_closed: Box::new(is_closed), held: Mutex::default(), has_held: Notify::new() }
    }

    pub(crate) fn is_closed(&self) -> bool {
        (self.is_closed)()
    }

    /// Flushes `client` when the gate opens.
    pub(crate) fn hold(&self, client: &Arc<ClientHandle>) {
        self.held.lock().push(Arc::clone(client));
        self.has_held.notify_one();
    }

    /// Flushes the held clients, until the task is dropped.
    pub(crate) async fn run(&self) {
        loop {
            self.has_held.notified().await;
            while self.is_closed() {
                task::sleep(POLL_INTERVAL).await;
            }
            let held = std::mem::take(&mut *self.held.lock());
            held.iter().for_each(ClientHandle::flush);
        }
    }
}
