//! The send statistics of one client, for operators.

use crate::outbound::send_state::SendState;

/// A snapshot of a client's send state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendStats {
    /// The number of messages in a transient session's queue. A persistent session's queue is in the store.
    pub(crate) waiting_messages: usize,
    pub(crate) waiting_bytes: u64,
    /// Messages sent and not yet acknowledged by the client.
    pub(crate) in_flight: usize,
    /// The maximum number of messages in flight.
    pub(crate) window: usize,
    pub(crate) outbox_bytes: usize,
    /// QoS 1 messages of the client that are not acknowledged yet.
    pub(crate) unacknowledged: usize,
    pub(crate) maximum_packet: Option<usize>,
}

impl SendState {
    /// Takes a snapshot of the statistics.
    pub(crate) fn send_stats(&self) -> SendStats {
        let (waiting, waiting_bytes) = self.transient_queue.as_ref().map_or((0, 0), |queue| queue.size());
        let in_flight = self.outbound.under_way();
        SendStats {
            waiting_messages: waiting,
            waiting_bytes,
            in_flight,
            window: in_flight + self.outbound.room(),
            outbox_bytes: self.outbox.len(),
            unacknowledged: self.pending_pubacks(),
            maximum_packet: Some(self.max_packet).filter(|size| *size != usize::MAX),
        }
    }
}
