//! The state that the connections of one event-loop thread share.

use crate::core::outbound::flush::FlushInbox;
use crate::core::outbound::timers::Timers;
use crate::core::outbound::write_gate::WriteGate;

/// The state of one event loop. It is not thread-local, because simulated nodes share a thread.
#[derive(Default)]
pub(crate) struct EventLoop {
    pub(crate) flush_inbox: FlushInbox,
    pub(crate) timers: Timers,
    /// Delays writes to clients after a pause of this process. `None` on a standalone node.
    pub(crate) write_gate: Option<WriteGate>,
}

impl EventLoop {
    /// The write gate, if it currently delays writes to clients.
    #[inline]
    pub(crate) fn write_gate_if_closed(&self) -> Option<&WriteGate> {
        self.write_gate.as_ref().filter(|gate| gate.is_closed())
    }
}
