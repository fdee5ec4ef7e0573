//! How a connection has ended: the reason code for the client, and the words for the log.

use crate::limits::reached::LimitReached;
use crate::outbound::client::CloseReason;
use nightjar_flow::{Overdue, Violation};
use nightjar_mqtt::{DecodeError, ReasonCode};
use std::io;

/// Why a connection ended whose client, or another one with its identifier, has connected again.
pub(crate) const TAKEN_OVER: &str = "another connection took over the client id";

/// How a connection ended.
#[derive(Debug)]
pub(crate) enum DisconnectCause {
    /// DISCONNECT without will.
    Disconnected,
    /// DISCONNECT 0x04: the will must be published.
    WithWill,
    /// The stream ended without DISCONNECT.
    Closed,
    Io(io::Error),
    Decode(DecodeError),
    /// The client violated the protocol or a limit.
    Violation(ReasonCode, &'static str),
    /// A limit has refused a message, and before MQTT 5 an acknowledgement cannot say so.
    LimitReached(LimitReached),
    KeepAlive,
    PacketTimeout,
    WriteTimeout,
    Told(CloseReason),
    /// Its code failed.
    Panicked,
}

impl DisconnectCause {
    /// The reason code for a v5 client [MQTT-4.13.1-1].
    pub(crate) fn reason(&self) -> Option<ReasonCode> {
        match self {
            Self::Disconnected | Self::WithWill | Self::Closed | Self::Io(_) | Self::WriteTimeout => None,
            Self::Decode(error) => Some(error.reason),
            Self::Violation(reason, _) => Some(*reason),
            Self::LimitReached(_) => Some(ReasonCode::QuotaExceeded),
            Self::KeepAlive => Some(ReasonCode::KeepAliveTimeout),
            Self::PacketTimeout => Some(ReasonCode::MaximumConnectTime),
            Self::Told(close) => Some(close.reason()),
            Self::Panicked => Some(ReasonCode::UnspecifiedError),
        }
    }

    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Disconnected => "client disconnected".into(),
            Self::WithWill => "client disconnected, with will".into(),
            Self::Closed => "closed by the client without DISCONNECT".into(),
            Self::Io(error) => format!("socket: {error}"),
            Self::Decode(error) => error.to_string(),
            Self::Violation(reason, what) => format!("{what} (0x{:02x})", reason.as_u8()),
            Self::LimitReached(limit) => {
                format!("a message was refused by {} (0x{:02x})", limit.setting(), ReasonCode::QuotaExceeded.as_u8())
            }
            Self::KeepAlive => "no packet for one and a half keep alives".into(),
            Self::PacketTimeout => "one packet took too long to arrive".into(),
            Self::WriteTimeout => "the client read nothing for too long".into(),
            Self::Panicked => "a fault in the broker".into(),
            Self::Told(CloseReason::TakenOver) => TAKEN_OVER.into(),
            Self::Told(CloseReason::ShuttingDown) => "the broker stops".into(),
            Self::Told(CloseReason::QueueFull) => "its queue was full".into(),
            Self::Told(CloseReason::TooSlow) => "too much waited to be sent to it".into(),
            Self::Told(CloseReason::MemoryShort) => {
                "it held most of the memory for connections, a part of limits.memory_high_watermark".into()
            }
            Self::Told(CloseReason::TooSmall) => "its maximum packet size is too small for CONNACK".into(),
            Self::Told(CloseReason::StoreFailed) => "its queue cannot be read".into(),
            Self::Told(CloseReason::Revoked) => "its credentials do not stand any more".into(),
            Self::Told(CloseReason::Expired) => "its credentials have expired".into(),
            Self::Told(CloseReason::RightsChanged) => "its user, roles or groups have changed".into(),
            Self::Told(CloseReason::Kicked) => "disconnected by an operator".into(),
            Self::Told(CloseReason::CutOff) => "this node cannot acknowledge for now".into(),
            Self::Told(CloseReason::Moved) => "this node is being drained".into(),
        }
    }
}

impl From<Violation> for DisconnectCause {
    fn from(violation: Violation) -> Self {
        match violation {
            Violation::ReceiveMaximum => {
                Self::Violation(ReasonCode::ReceiveMaximumExceeded, "more under way than the receive maximum")
            }
            Violation::AliasInvalid => Self::Violation(ReasonCode::TopicAliasInvalid, "topic alias out of range"),
            Violation::AliasUnknown => Self::Violation(ReasonCode::ProtocolError, "topic alias that was never set"),
        }
    }
}

impl From<nightjar_mqtt::DecodeError> for DisconnectCause {
    fn from(error: nightjar_mqtt::DecodeError) -> Self {
        Self::Decode(error)
    }
}

impl From<Overdue> for DisconnectCause {
    fn from(overdue: Overdue) -> Self {
        match overdue {
            Overdue::KeepAlive => Self::KeepAlive,
            Overdue::Packet => Self::PacketTimeout,
            Overdue::Write => Self::WriteTimeout,
        }
    }
}
