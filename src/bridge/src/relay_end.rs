//! Why the connection to the remote has ended, and what that says about a message.

use crate::splice::SpliceError;
use nightjar_mqtt::ReasonCode;
use std::io;

/// Why the relay ended.
#[derive(Debug)]
pub(super) enum RelayEnd {
    /// The connection failed.
    Lost(String),
    /// The remote does not answer.
    Silent(String),
    /// The remote refused a message, or closed the connection, for a reason that no packet need be to blame for.
    Refused { why: String, reason: ReasonCode },
    /// The remote closed the connection. `explained`: its DISCONNECT gave a reason that blames a packet.
    Closed { why: String, explained: bool },
    /// The manager sent another command.
    Command,
    /// Another client has the same client identifier.
    TakenOver(String),
    /// The first address accepts connections again.
    PrimaryBack,
    /// A lazy bridge was idle for `idle_timeout`.
    Idle,
    /// A draining bridge has sent everything.
    Drained,
    /// The suspected message, which was sent alone, was acknowledged. The next connection uses the full window again.
    Cleared,
    /// The remote has taken another message than the suspected one.
    OthersTaken,
    /// The session of the bridge's old client identifier is empty.
    Left,
    /// There is no other message to compare the suspected one with.
    NoOthers,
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

/// Whether the remote closed the connection for a reason that may be a packet, or its own state.
fn may_pass(reason: ReasonCode) -> bool {
    matches!(reason, ReasonCode::UnspecifiedError | ReasonCode::ImplementationSpecificError | ReasonCode::QuotaExceeded)
}

/// The end that follows from a socket error. A remote that closes with unread data in its buffer causes a reset, so a
/// reset counts as a close.
pub(super) fn socket_error(error: &io::Error) -> RelayEnd {
    let why = error.to_string();
    match error.kind() {
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => RelayEnd::Closed { why, explained: false },
        _ => RelayEnd::Lost(why),
    }
}

pub(super) fn splice_error(broken: SpliceError) -> RelayEnd {
    let why = broken.to_string();
    match broken {
        SpliceError::RemoteClosed(disconnect) if blames_packet(disconnect.reason) => {
            RelayEnd::Closed { why, explained: true }
        }
        SpliceError::RemoteClosed(disconnect) if may_pass(disconnect.reason) => {
            RelayEnd::Refused { why, reason: disconnect.reason }
        }
        SpliceError::RemoteBusy(reason) => RelayEnd::Refused { why, reason },
        SpliceError::RemoteClosed(disconnect) if disconnect.reason == ReasonCode::SessionTakenOver => {
            RelayEnd::TakenOver(why)
        }
        _ => RelayEnd::Lost(why),
    }
}
