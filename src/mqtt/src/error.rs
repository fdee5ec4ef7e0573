//! Decoding errors.

use crate::ReasonCode;
use thiserror::Error;

/// The categories of decoding errors that a receiver handles differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The bytes cannot be parsed (v5 "Malformed Packet").
    Malformed,
    /// The packet can be parsed, but violates the protocol (v5 "Protocol Error").
    Protocol,
    /// The packet exceeds the receiver's maximum packet size.
    TooLarge,
    /// A CONNECT has an unsupported protocol version. The reply is return code 1 in 3.x, and 0x84 in v5.
    UnsupportedVersion,
    /// A topic name or topic filter that the rules of section 4.7 forbid.
    Topic,
}

/// An invalid packet, with the specification clause that it violates and the reason code for a v5 peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{what} [{clause}]")]
pub struct DecodeError {
    /// The category of the error.
    pub kind: ErrorKind,
    /// The reason code for CONNACK or DISCONNECT in v5.
    pub reason: ReasonCode,
    /// A human-readable description.
    pub what: &'static str,
    /// The normative statement or section that the packet violates.
    pub clause: &'static str,
}

impl DecodeError {
    #[cold]
    pub(crate) fn malformed(what: &'static str, clause: &'static str) -> Self {
        Self { kind: ErrorKind::Malformed, reason: ReasonCode::MalformedPacket, what, clause }
    }

    #[cold]
    pub(crate) fn protocol_violation(what: &'static str, clause: &'static str) -> Self {
        Self { kind: ErrorKind::Protocol, reason: ReasonCode::ProtocolError, what, clause }
    }

    #[cold]
    pub(crate) fn too_large() -> Self {
        Self {
            kind: ErrorKind::TooLarge,
            reason: ReasonCode::PacketTooLarge,
            what: "packet larger than the maximum packet size",
            clause: "MQTT-3.2.2-15",
        }
    }

    #[cold]
    pub(crate) fn unsupported_version() -> Self {
        Self {
            kind: ErrorKind::UnsupportedVersion,
            reason: ReasonCode::UnsupportedProtocolVersion,
            what: "protocol version not supported",
            clause: "MQTT-3.1.2-2",
        }
    }

    #[cold]
    pub(crate) fn invalid_topic_name(what: &'static str, clause: &'static str) -> Self {
        Self { kind: ErrorKind::Topic, reason: ReasonCode::TopicNameInvalid, what, clause }
    }

    #[cold]
    pub(crate) fn invalid_topic_filter(what: &'static str, clause: &'static str) -> Self {
        Self { kind: ErrorKind::Topic, reason: ReasonCode::TopicFilterInvalid, what, clause }
    }

    #[cold]
    pub(crate) fn invalid_topic_alias(what: &'static str, clause: &'static str) -> Self {
        Self { kind: ErrorKind::Protocol, reason: ReasonCode::TopicAliasInvalid, what, clause }
    }
}
