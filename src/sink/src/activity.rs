//! Times out a request on lack of progress, so that a slow link can take as long as it needs.

use crate::{Interruption, Record, WriteError};
use nightjar_platform::task;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often progress is checked within one timeout.
const CHECKS_PER_TIMEOUT: u32 = 10;
/// How many written bytes the operating system and the network may buffer.
const MAX_NETWORK_BUFFER_BYTES: usize = 128 << 10;

/// How long a slow link of 8 kbit/s needs for this many bytes.
#[must_use]
pub fn slow_transit_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64)
}

/// Whether a connection has sent or received bytes since the last check.
#[derive(Clone, Default)]
pub(crate) struct Activity(Arc<AtomicBool>);

impl Activity {
    pub(crate) fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Runs the `request` for `batch` until it ends, or the connection has been idle for `ack_timeout`.
    pub(crate) async fn watch<T>(
        &self,
        ack_timeout: Duration,
        batch: &[&Record],
        request: impl Future<Output = Result<T, WriteError>>,
    ) -> Result<T, WriteError> {
        // The progress of buffered bytes is invisible. A batch shrinks if they take too long, but one message cannot.
        let buffered = if let [record] = batch { record.size().min(MAX_NETWORK_BUFFER_BYTES) } else { 0 };
        let interval = (ack_timeout + slow_transit_time(buffered)) / CHECKS_PER_TIMEOUT;
        let (mut request, mut idle_checks) = (pin!(request), 0);
        while idle_checks < CHECKS_PER_TIMEOUT {
            if let Ok(result) = task::timeout(interval, &mut request).await {
                return result;
            }
            idle_checks = if self.0.swap(false, Ordering::Relaxed) { 0 } else { idle_checks + 1 };
        }
        Err(WriteError::interrupted(Interruption::TimedOut, "no response within ack_timeout"))
    }
}
