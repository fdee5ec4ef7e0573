//! The send statistics of one client, for operators.

use crate::core::outbound::send_state::SendState;

/// A snapshot of a client's send state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendStats {
    /// The number of messages in a transient session's queue. A persistent session's queue is in the store.
    pub(crate) waiting_messages: usize,
    pub(crate) waiting_bytes: u64,
    /// The number of messages that were sent to the client and are not acknowledged yet.
    pub(crate) in_flight_messages: usize,
    /// The maximum number of messages in flight.
    pub(crate) send_window_size: usize,
    pub(crate) outbox_bytes: usize,
    /// The number of the client's QoS 1 messages that the broker has not acknowledged yet.
    pub(crate) pending_puback_count: usize,
    pub(crate) max_packet_bytes: Option<usize>,
}

impl SendState {
    /// Takes a snapshot of the statistics.
    pub(crate) fn send_stats(&self) -> SendStats {
        let (waiting, waiting_bytes) =
            self.transient_queue.as_ref().map_or((0, 0), |queue| queue.message_count_and_bytes());
        let in_flight = self.outbound.under_way();
        SendStats {
            waiting_messages: waiting,
            waiting_bytes,
            in_flight_messages: in_flight,
            send_window_size: in_flight + self.outbound.room(),
            outbox_bytes: self.outbox.len(),
            pending_puback_count: self.pending_puback_count(),
            max_packet_bytes: Some(self.max_packet_bytes).filter(|size| *size != usize::MAX),
        }
    }
}
