//! Why a connection ended: the reason code for the client, the category for alerts, and the message for the log.

use crate::core::limits::reached::LimitReached;
use crate::core::outbound::client::CloseReason;
use crate::core::refusal::{DRAINING, SHUTTING_DOWN, cause_of_violation};
use nightjar_diagnostics::Cause;
use nightjar_flow::{Overdue, Violation};
use nightjar_mqtt::{DecodeError, ReasonCode};
use std::io;

/// How a connection ended.
#[derive(Debug)]
pub(crate) enum DisconnectCause {
    /// The client sent DISCONNECT, and its will is discarded.
    Disconnected,
    /// The client sent DISCONNECT with a reason code other than 0x00, so its will must be published.
    WithWill,
    /// The stream ended without DISCONNECT.
    Closed,
    Io(io::Error),
    Decode(DecodeError),
    /// The client violated the protocol or a limit.
    Violation(ReasonCode, &'static str),
    /// A limit refused a message of a client older than MQTT 5, whose acknowledgements cannot report a refusal.
    LimitReached(LimitReached),
    KeepAlive,
    PacketTimeout,
    WriteTimeout,
    ClosedByBroker(CloseReason),
    /// The connection's task panicked.
    Panicked,
}

impl DisconnectCause {
    /// The reason code of the DISCONNECT that an MQTT 5 client gets, if any [MQTT-4.13.1-1].
    pub(crate) fn reason_code(&self) -> Option<ReasonCode> {
        match self {
            Self::Disconnected | Self::WithWill | Self::Closed | Self::Io(_) | Self::WriteTimeout => None,
            Self::Decode(error) => Some(error.reason),
            Self::Violation(reason, _) => Some(*reason),
            Self::LimitReached(_) => Some(ReasonCode::QuotaExceeded),
            Self::KeepAlive => Some(ReasonCode::KeepAliveTimeout),
            Self::PacketTimeout => Some(ReasonCode::MaximumConnectTime),
            Self::ClosedByBroker(close) => Some(close.reason_code()),
            Self::Panicked => Some(ReasonCode::UnspecifiedError),
        }
    }

    pub(crate) fn alert_category(&self) -> Cause {
        use CloseReason as Close;
        match self {
            Self::Disconnected | Self::WithWill => Cause::ClientDisconnected,
            Self::Decode(DecodeError { reason, .. }) | Self::Violation(reason, _) => cause_of_violation(*reason),
            Self::LimitReached(_) | Self::ClosedByBroker(Close::QueueFull) => Cause::Quota,
            Self::KeepAlive | Self::PacketTimeout | Self::WriteTimeout => Cause::SlowClient,
            Self::ClosedByBroker(Close::TooSlow | Close::OutOfMemory) => Cause::SlowClient,
            Self::ClosedByBroker(Close::TakenOver) => Cause::DuplicateClientId,
            Self::ClosedByBroker(Close::ShuttingDown | Close::Draining) => Cause::Maintenance,
            Self::ClosedByBroker(Close::Revoked | Close::Expired) => Cause::Credentials,
            Self::Closed | Self::Io(_) | Self::Panicked | Self::ClosedByBroker(_) => Cause::Other,
        }
    }

    /// The name of the disconnect reason in a client event. The names are a stable interface. Where EMQX has the same
    /// reason, they match its names.
    pub(crate) fn event_reason_name(&self) -> &'static str {
        use CloseReason as Close;
        match self {
            Self::Disconnected | Self::WithWill => "normal",
            Self::Closed | Self::Io(_) => "tcp_closed",
            Self::KeepAlive => "keepalive_timeout",
            Self::ClosedByBroker(Close::TakenOver) => "takenover",
            Self::ClosedByBroker(Close::Kicked | Close::Banned) => "kicked",
            Self::Violation(ReasonCode::NotAuthorized, _)
            | Self::ClosedByBroker(Close::Revoked | Close::Expired | Close::RightsChanged) => "not_authorized",
            Self::LimitReached(_)
            | Self::Violation(ReasonCode::QuotaExceeded, _)
            | Self::ClosedByBroker(Close::QueueFull) => "quota_exceeded",
            Self::Decode(_) | Self::Violation(..) | Self::ClosedByBroker(Close::MaxPacketTooSmall) => "protocol_error",
            Self::PacketTimeout | Self::WriteTimeout | Self::ClosedByBroker(Close::TooSlow | Close::OutOfMemory) => {
                "slow_client"
            }
            Self::ClosedByBroker(Close::ShuttingDown) => "server_shutting_down",
            Self::ClosedByBroker(Close::Draining | Close::NoQuorum) => "use_another_server",
            Self::Panicked | Self::ClosedByBroker(Close::StoreFailed) => "internal_error",
        }
    }

    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Disconnected => "client disconnected".into(),
            Self::WithWill => "client disconnected and requested its last will".into(),
            Self::Closed => "closed by the client without DISCONNECT".into(),
            Self::Io(error) => format!("socket error: {error}"),
            Self::Decode(error) => error.to_string(),
            Self::Violation(reason, message) => format!("{message} (0x{:02x})", reason.as_u8()),
            Self::LimitReached(limit) => {
                format!(
                    "a message was refused by {} (0x{:02x})",
                    limit.setting_name(),
                    ReasonCode::QuotaExceeded.as_u8()
                )
            }
            Self::KeepAlive => "keep alive timeout".into(),
            Self::PacketTimeout => "timeout while receiving a packet".into(),
            Self::WriteTimeout => "the client stopped reading (limits.write_timeout)".into(),
            Self::Panicked => "internal error in the broker".into(),
            Self::ClosedByBroker(reason) => match reason {
                CloseReason::TakenOver => "another connection took over the client ID",
                CloseReason::ShuttingDown => SHUTTING_DOWN.message,
                CloseReason::QueueFull => "the client's queue is full",
                CloseReason::TooSlow => "the client's send buffer is full (limits.outbox_max)",
                CloseReason::OutOfMemory => {
                    "buffer memory is exhausted, and this client used the most (limits.memory_high_watermark)"
                }
                CloseReason::MaxPacketTooSmall => "the client's Maximum Packet Size is too small for CONNACK",
                CloseReason::StoreFailed => "the client's queue cannot be read",
                CloseReason::Revoked => "the client's credentials were revoked",
                CloseReason::Expired => "the client's credentials have expired",
                CloseReason::RightsChanged => "the client's user, roles, groups or permissions have changed",
                CloseReason::Kicked => "disconnected by an operator",
                CloseReason::Banned => "banned by an operator",
                CloseReason::NoQuorum => "this node is temporarily unable to acknowledge messages",
                CloseReason::Draining => DRAINING.message,
            }
            .into(),
        }
    }
}

impl From<Violation> for DisconnectCause {
    fn from(violation: Violation) -> Self {
        match violation {
            Violation::ReceiveMaximum => Self::Violation(
                ReasonCode::ReceiveMaximumExceeded,
                "too many messages in flight: Receive Maximum exceeded",
            ),
            Violation::AliasInvalid => Self::Violation(ReasonCode::TopicAliasInvalid, "topic alias out of range"),
            Violation::AliasUnknown => Self::Violation(ReasonCode::ProtocolError, "unknown topic alias"),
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
