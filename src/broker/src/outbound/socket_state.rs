//! Who writes to a client's socket, and whether it takes bytes.
//!
//! ```text
//! Ready ── flush ──► Writing ── the socket is full ──► Blocked ── a deadline is checked ──► Retrying
//!   ▲                   │                               │  ▲                                   │
//!   ├─── all written ───┘                               │  └───────────────────────────────────┘
//!   └────────────────── the socket has room ────────────┘
//!
//! any ── the socket fails, or is given up ──► Broken
//! ```

/// The state of a client's socket. It changes under the lock of the client's send state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SocketState {
    /// Any thread may write.
    Ready,
    /// Some thread is in a system call with the outbox's bytes.
    Writing,
    /// It was full; the connection's task waits for it.
    Blocked,
    /// It was full, and the connection's task is in a system call to see how much it takes by now.
    Retrying,
    /// It has failed; nothing more is written.
    Broken,
}

impl SocketState {
    /// Whether some thread has taken bytes of the outbox.
    pub(crate) fn is_writing(self) -> bool {
        matches!(self, Self::Writing | Self::Retrying)
    }

    /// Whether it was full, and has not reported room since.
    #[inline]
    pub(crate) fn is_full(self) -> bool {
        matches!(self, Self::Blocked | Self::Retrying)
    }

    /// Goes on to `next`. A socket stays broken: the connection's task may find it so while another thread writes.
    #[inline]
    pub(crate) fn set(&mut self, next: Self) {
        if *self != Self::Broken {
            *self = next;
        }
    }
}
