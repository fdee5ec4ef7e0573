//! What the connections of one event-loop thread share.

use crate::outbound::flush::FlushInbox;
use crate::outbound::timers::Timers;

/// The state of one event loop. It is not thread-local, because simulated nodes share a thread.
#[derive(Default)]
pub(crate) struct EventLoop {
    pub(crate) inbox: FlushInbox,
    pub(crate) timers: Timers,
}
