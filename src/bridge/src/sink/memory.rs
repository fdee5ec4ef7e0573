//! Bounds the memory that the sinks of a node use for large messages.
//!
//! One message can reach any number of sinks, and each one copies and encodes it. The sinks therefore take turns.

use crate::queue::NodeContext;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Smaller messages need no reservation, so they never wait for another sink.
const LARGE_MESSAGE_BYTES: usize = 256 << 10;
/// A sink holds a message twice, and escaping can make its encoding six times as large.
const MAX_EXPANSION: usize = 8;
/// The pool is counted in shares instead of bytes, because a reload can change its size.
const SHARES: usize = 1 << 16;

/// The memory for the large messages of all sinks.
pub(crate) struct LargeMessagePool(Arc<Semaphore>);

impl Default for LargeMessagePool {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(SHARES)))
    }
}

/// The limit on the parsed size and on the encoded size of one message. It is also the size of the pool. The client
/// libraries copy an encoded message up to four times.
pub(crate) fn max_message_bytes(node: &NodeContext) -> usize {
    usize::try_from(node.handle.operator().memory_watermark() / 8).unwrap_or(usize::MAX)
}

fn shares_for(node: &NodeContext, bytes: usize) -> usize {
    bytes.div_ceil(max_message_bytes(node) / SHARES + 1).min(SHARES)
}

/// A part of the pool, which is returned when this value is dropped.
#[derive(Debug, Default)]
pub(super) struct Reservation(Option<OwnedSemaphorePermit>);

impl Reservation {
    /// Returns what the message has not needed.
    pub(super) fn shrink_to(&mut self, node: &NodeContext, bytes: usize) {
        if let Some(permit) = &mut self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(shares_for(node, bytes))));
        }
    }
}

/// The place of one sink in the line for the pool.
#[derive(Default)]
pub(super) struct Turn {
    waiting: Option<LocalBoxFuture<'static, Reservation>>,
    granted: Option<Reservation>,
}

impl Turn {
    /// Reserves the memory for a message of `bytes`. If the pool is full, joins the line and returns `None`.
    pub(super) fn reserve(&mut self, node: &NodeContext, bytes: usize) -> Option<Reservation> {
        if bytes < LARGE_MESSAGE_BYTES {
            return Some(Reservation::default());
        }
        self.granted.take().or_else(|| {
            let (pool, shares) = (&node.large_messages.0, shares_for(node, bytes.saturating_mul(MAX_EXPANSION)) as u32);
            let permit = Arc::clone(pool).try_acquire_many_owned(shares).ok();
            if permit.is_none() {
                let acquire = Arc::clone(pool).acquire_many_owned(shares);
                self.waiting = Some(acquire.map(|permit| Reservation(permit.ok())).boxed_local());
            }
            permit.map(|permit| Reservation(Some(permit)))
        })
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Waits until [`Self::reserve`] succeeds. Cancelling the call keeps the place in the line.
    pub(super) async fn wait(&mut self) {
        if let Some(waiting) = &mut self.waiting {
            self.granted = Some(waiting.await);
            self.waiting = None;
        }
    }

    /// Returns a reservation whose message has left the queue in the meantime.
    pub(super) fn release_unused(&mut self) {
        self.granted = None;
    }
}
