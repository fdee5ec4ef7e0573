//! Tracks whether a client's socket is writable, and whether a thread is writing to it.
//!
//! ```text
//! Ready ── flush ──► Writing ── the socket is full ──► Blocked ── a deadline is checked ──► Retrying
//!   ▲                   │                               │  ▲                                   │
//!   ├─── all written ───┘                               │  └───────────────────────────────────┘
//!   └────────────────── the socket has room ────────────┘
//!
//! any ── the socket fails, or is abandoned ──► Broken
//! ```

/// The state of a client's socket. It changes under the lock of the client's send state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SocketState {
    /// Any thread may write.
    Ready,
    /// A thread is writing the outbox's bytes.
    Writing,
    /// The socket is full, and the connection's task waits until it is writable.
    Blocked,
    /// The socket was full, and the connection's task is retrying a write.
    Retrying,
    /// The socket has failed, so nothing more is written.
    Broken,
}

impl SocketState {
    /// Whether a thread has taken the outbox's bytes to write them.
    pub(crate) fn is_writing(self) -> bool {
        matches!(self, Self::Writing | Self::Retrying)
    }

    /// Whether the socket was full and has not reported being writable since.
    #[inline]
    pub(crate) fn is_full(self) -> bool {
        matches!(self, Self::Blocked | Self::Retrying)
    }

    /// Changes to `next`, unless the socket is broken. The connection's task may detect a failure while another thread
    /// writes.
    #[inline]
    pub(crate) fn set(&mut self, next: Self) {
        if *self != Self::Broken {
            *self = next;
        }
    }
}
