//! Why a connection to the remote has ended.

use crate::mqtt::splice::SpliceError;
use nightjar_mqtt::ReasonCode;
use std::io;

/// Why a connection has ended.
#[derive(Debug)]
pub(crate) enum EndReason {
    /// The connection failed for a reason that no packet caused.
    Lost(String),
    /// The remote does not respond.
    Silent(String),
    /// The remote closed the connection. `is_explained` is true if its DISCONNECT names a packet as the cause.
    Closed { why: String, is_explained: bool },
    /// The remote refused CONNECT, or temporarily refused a message. `packet_id` is set if the remote named the refused
    /// message.
    Refused { why: String, reason: ReasonCode, packet_id: Option<u16> },
    /// Another client has the same client ID.
    TakenOver(String),
    /// The bridge stops, or its settings have changed.
    Stopped,
    /// The bridge was removed.
    Removed,
    /// The bridge uses a fallback address, and its first address accepts connections again.
    PrimaryRecovered,
    /// A lazy bridge, which connects only when it has messages, was idle for `idle_timeout`.
    Idle,
    /// A draining bridge has forwarded everything.
    Drained,
    /// The connection has completed a step of a client ID change.
    Finished,
    /// The connection was opened only to test a suspected feature or message, and the test succeeded.
    ProbePassed,
    /// The connection should have tested the remote with a message other than the suspected one, but the queue has
    /// none.
    NothingToProbe,
}

impl EndReason {
    /// The remote closed the connection without DISCONNECT.
    pub(crate) fn closed_without_disconnect() -> Self {
        Self::Closed { why: "the remote closed the connection".to_owned(), is_explained: false }
    }

    /// Classifies a socket error. A reset counts as a close, because a remote that closes with unread data causes one.
    pub(crate) fn from_socket_error(error: &io::Error) -> Self {
        let why = error.to_string();
        match error.kind() {
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Self::Closed { why, is_explained: false },
            _ => Self::Lost(why),
        }
    }

    /// Whether the connection is broken, so that DISCONNECT cannot be sent.
    pub(crate) fn is_failure(&self) -> bool {
        self.error().is_some()
    }

    /// Whether a packet that the bridge sent may have caused the connection to end.
    pub(super) fn may_be_packet_related(&self) -> bool {
        matches!(self, Self::Silent(_) | Self::Closed { .. } | Self::Refused { .. })
    }

    pub(super) fn error(&self) -> Option<&str> {
        match self {
            Self::Lost(why) | Self::Silent(why) | Self::TakenOver(why) => Some(why),
            Self::Closed { why, .. } | Self::Refused { why, .. } => Some(why),
            _ => None,
        }
    }
}

impl From<SpliceError> for EndReason {
    fn from(error: SpliceError) -> Self {
        let why = error.to_string();
        match error {
            SpliceError::RemoteBusy { reason, packet_id } => Self::Refused { why, reason, packet_id: Some(packet_id) },
            SpliceError::RemoteClosed(disconnect) => match disconnect.reason {
                ReasonCode::SessionTakenOver => Self::TakenOver(why),
                reason if blames_packet(reason) => Self::Closed { why, is_explained: true },
                reason if is_ambiguous_disconnect(reason) => Self::Refused { why, reason, packet_id: None },
                _ => Self::Lost(why),
            },
            _ => Self::Lost(why),
        }
    }
}

/// Whether the remote closed the connection because of a packet that it received.
fn blames_packet(reason: ReasonCode) -> bool {
    matches!(
        reason,
        ReasonCode::MalformedPacket
            | ReasonCode::ProtocolError
            | ReasonCode::NotAuthorized
            | ReasonCode::TopicNameInvalid
            | ReasonCode::PacketTooLarge
            | ReasonCode::PayloadFormatInvalid
            | ReasonCode::TopicFilterInvalid
            | ReasonCode::RetainNotSupported
            | ReasonCode::QoSNotSupported
            | ReasonCode::SharedSubscriptionsNotSupported
            | ReasonCode::SubscriptionIdentifiersNotSupported
            | ReasonCode::WildcardSubscriptionsNotSupported
    )
}

/// Whether this DISCONNECT reason is ambiguous: either a packet or a temporary condition at the remote may be the
/// cause.
fn is_ambiguous_disconnect(reason: ReasonCode) -> bool {
    matches!(reason, ReasonCode::UnspecifiedError | ReasonCode::ImplementationSpecificError | ReasonCode::QuotaExceeded)
}
