//! The kinds of clients that the broker treats differently.

use std::sync::atomic::{AtomicU8, Ordering};

/// What kind of client a session has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// A device or an application.
    Ordinary,
    /// The dashboard's MQTT console.
    Console,
    /// The bridge of another broker.
    RemoteBridge,
    /// One of this broker's bridges to another MQTT broker.
    Bridge,
    /// One of this broker's sinks. A [`Consumer`](crate::Consumer) reads its queue.
    Sink,
}

impl ClientKind {
    /// Whether the client is a bridge or a sink, of this or another broker.
    #[inline]
    pub(crate) fn is_bridge(self) -> bool {
        matches!(self, Self::RemoteBridge | Self::Bridge | Self::Sink)
    }

    /// Whether the client is one of this broker's bridges or sinks.
    pub(crate) fn is_own_bridge(self) -> bool {
        matches!(self, Self::Bridge | Self::Sink)
    }

    /// Whether the client passes messages on to another MQTT broker, from which they can return.
    pub(crate) fn can_loop(self) -> bool {
        matches!(self, Self::RemoteBridge | Self::Bridge)
    }
}

/// A [`ClientKind`] that any thread may read and change. It begins as [`ClientKind::Ordinary`].
#[derive(Default)]
pub(crate) struct SharedKind(AtomicU8);

impl SharedKind {
    #[inline]
    pub(crate) fn get(&self) -> ClientKind {
        use ClientKind::{Bridge, Console, Ordinary, RemoteBridge, Sink};
        [Ordinary, Console, RemoteBridge, Bridge, Sink][usize::from(self.0.load(Ordering::Relaxed))]
    }

    pub(crate) fn set(&self, kind: ClientKind) {
        self.0.store(kind as u8, Ordering::Relaxed);
    }
}
