//! Why a client is not let in, and the CONNACK that tells it so.

use crate::stats;
use nightjar_mqtt::{ConnAck, Connect, DecodeError, MAX_PACKET_SIZE, Packet, ReasonCode, Version, encode};
use nightjar_transport::Socket;
use std::io;

/// Why a CONNECT that was understood is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectError {
    /// For the client, in CONNACK.
    pub(crate) reason: ReasonCode,
    /// For the log.
    pub(crate) why: &'static str,
}

impl ConnectError {
    pub(crate) const fn new(reason: ReasonCode, why: &'static str) -> Self {
        Self { reason, why }
    }
}

/// Why a socket never became a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectRefused {
    #[error("no CONNECT within the time allowed")]
    Timeout,
    #[error("closed before CONNECT")]
    Closed,
    #[error("first packet is not CONNECT [MQTT-3.1.0-1]")]
    NotConnect,
    #[error("{0}")]
    Decode(#[from] DecodeError),
    #[error("socket: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Transport(#[from] nightjar_transport::AcceptError),
    #[error("{0}")]
    TooMany(&'static str),
    /// Above the mark not even the rest of a CONNECT is read.
    #[error("a large CONNECT, and too much memory is taken (limits.memory_high_watermark)")]
    Full,
    #[error("{0}")]
    Refused(&'static str),
    #[error("{reason}, client {client_id:?}")]
    OfClient { client_id: String, reason: &'static str },
    #[error("{reason}, client {client_id:?}, user {user:?}")]
    Denied { client_id: String, user: String, reason: String },
}

impl ConnectRefused {
    /// Whether there is nothing to tell an operator: a health check of a balancer, or one of very many refused
    /// connections.
    pub(crate) fn is_quiet(&self) -> bool {
        match self {
            Self::Transport(refused) => refused.is_quiet(),
            Self::TooMany(_) | Self::Full => true,
            _ => false,
        }
    }

    /// Whether it tells nothing about a client: a health check, or somebody who looks which ports are open.
    pub(crate) fn is_of_nobody(&self) -> bool {
        match self {
            Self::Transport(refused) => refused.is_quiet(),
            Self::Closed => true,
            _ => false,
        }
    }

    /// The client identifier that it claimed, if it came so far.
    pub(crate) fn client_id(&self) -> Option<&str> {
        match self {
            Self::Denied { client_id, .. } | Self::OfClient { client_id, .. } => Some(client_id),
            _ => None,
        }
    }

    /// The user that it claimed to be, as it may be shown.
    pub(crate) fn user(&self) -> Option<&str> {
        match self {
            Self::Denied { user, .. } => Some(user).filter(|user| !user.is_empty()).map(String::as_str),
            _ => None,
        }
    }

    /// Why, without who it was.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Denied { reason, .. } => reason.clone(),
            Self::OfClient { reason, .. } => (*reason).to_owned(),
            other => other.to_string(),
        }
    }
}

/// Sends a CONNACK that refuses; whether it arrives does not matter any more.
pub(crate) async fn send_connack(stream: &Socket, version: Version, maximum: usize, connack: &ConnAck) {
    let mut bytes = Vec::new();
    encode(&Packet::ConnAck(Box::new(connack.clone())), version, &mut bytes);
    // [MQTT-3.1.2-24]. A new socket has room for these few bytes; if it has not, nothing is lost.
    if bytes.len() <= maximum && stream.writable().await.is_ok() && stream.try_write(&bytes).is_ok() {
        let _ = stream.try_flush();
        stats::add(|s| &s.packets_sent, 1);
        stats::add(|s| &s.bytes_sent, bytes.len() as u64);
    }
}

/// The largest packet that a client takes.
pub(crate) fn client_maximum(connect: &Connect) -> usize {
    match connect.properties.maximum_packet_size.map(usize::try_from) {
        Some(Ok(size)) if size < MAX_PACKET_SIZE => size,
        _ => usize::MAX,
    }
}
