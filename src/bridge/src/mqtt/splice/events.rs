//! The events and errors that a splice reports to the link.

use nightjar_broker::Reason;
use nightjar_mqtt::{DecodeError, Disconnect, Message, PacketType, QoS, ReasonCode, SubAck};
use nightjar_policy::Stamp;

/// An event that the relay must handle, besides forwarding bytes.
#[derive(Debug)]
pub(crate) enum SpliceEvent {
    /// A queued message cannot be forwarded. Call [`Splice::ack_dropped`](super::Splice::ack_dropped) once it is stored
    /// as a dead letter. `message` is `None` if it must be read from the queue.
    DeadLetter { packet_id: u16, qos: QoS, why: DeadLetterReason, message: Option<Message> },
    /// The bridge's rules, filter or permissions do not accept a message from the remote. Call
    /// [`Splice::ack_unmatched`](super::Splice::ack_unmatched) once the message is stored.
    Unmatched { packet_id: u16, message: Message },
    /// The remote has accepted the queued message with this sequence number, which was sent ahead of its turn as a
    /// test.
    ControlAccepted { sequence: u64 },
    /// The remote answered SUBSCRIBE.
    Subscribed(SubAck),
    /// The remote answered UNSUBSCRIBE with this packet identifier.
    Unsubscribed(u16),
    /// This broker has started to queue its retained messages for the remote.
    ReplayStarted,
    /// The remote reports whether its bridge with this client identifier is connected.
    RemoteBridge { client_id: String, connected: bool },
    /// The remote reports how many messages it has dropped since it started.
    DropCounter(u64),
    /// The remote answered PINGREQ.
    PingResponse,
    /// The remote lacks QoS 2, so further messages are sent with QoS 1.
    Qos2Unsupported,
    /// The remote has temporarily refused a message, which will be retried.
    Throttled { packet_id: u16, reason: ReasonCode },
    /// The remote has an older retained message than this broker on this topic.
    RemoteValueOutdated { topic: String, stamp: Option<Stamp> },
    /// A message from the remote was too large for this broker or was refused by it, or `filter` has failed on it.
    Rejected { topic: String, why: String },
}

/// Why a queued message cannot be forwarded, and becomes a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeadLetterReason {
    /// The packet or the topic is too large, or the topic has too many levels.
    TooLarge,
    /// The remote refused the message with this reason code.
    Refused(ReasonCode),
    /// The remote has repeatedly closed the connection after receiving the message.
    CausedDisconnect,
    /// No rule matches the message any more.
    Unmatched,
    /// The message expired while it waited for a retry.
    Expired,
    /// `exclude` or `filter` has removed the message.
    Filtered,
    /// Evaluating `filter` for the message has failed.
    Expression,
}

impl DeadLetterReason {
    pub(crate) fn to_stored_reason(self) -> Reason {
        match self {
            Self::TooLarge | Self::Refused(ReasonCode::PacketTooLarge) => Reason::TooLarge,
            Self::Refused(_) | Self::CausedDisconnect => Reason::Rejected,
            Self::Unmatched => Reason::Unmatched,
            Self::Expired => Reason::Expired,
            Self::Filtered => Reason::Filtered,
            Self::Expression => Reason::Expression,
        }
    }

    pub(crate) fn is_rejection(self) -> bool {
        !matches!(self, Self::Unmatched | Self::Expired | Self::Filtered | Self::Expression)
    }

    pub(crate) fn describe(self) -> String {
        match self {
            Self::Unmatched | Self::Expired | Self::Filtered | Self::Expression => String::new(),
            Self::TooLarge => "the packet or its topic is larger than the remote accepts".to_owned(),
            Self::Refused(reason) => format!("the remote refused it: {reason}"),
            Self::CausedDisconnect => {
                "the remote closed the connection repeatedly after receiving this message".to_owned()
            }
        }
    }
}

/// Why forwarding between this broker and the remote cannot continue on the current connections.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpliceError {
    #[error("the remote sent invalid MQTT: {0}")]
    Remote(DecodeError),
    #[error("the remote sent {}, which only a client may send", .0.name())]
    UnexpectedPacket(PacketType),
    #[error("the remote closed the connection: {}{}", .0.reason, disconnect_reason_string(.0))]
    RemoteClosed(Box<Disconnect>),
    #[error("the remote temporarily refuses messages: {reason}")]
    RemoteBusy { reason: ReasonCode, packet_id: u16 },
    #[error("the remote sent more unacknowledged messages than there are packet identifiers")]
    TooManyMessages,
    #[error("this broker ended the bridge's connection: {0}")]
    LocalClosed(ReasonCode),
    #[error("this broker temporarily refuses messages: {0}")]
    LocalBusy(ReasonCode),
    #[error("local broker error: {0}")]
    Local(DecodeError),
}

fn disconnect_reason_string(disconnect: &Disconnect) -> String {
    disconnect.properties.reason_string.as_ref().map(|text| format!(": {}", text.escape_debug())).unwrap_or_default()
}
