//! The reasons for refusing a connection, and the CONNACK that reports them.

use crate::core::stats;
use nightjar_auth::Denied;
use nightjar_diagnostics::Cause;
use nightjar_mqtt::{ConnAck, Connect, DecodeError, MAX_PACKET_SIZE, Packet, ReasonCode, Version, encode};
use nightjar_transport::{AcceptError, Socket};
use rustls::CertificateError;
use std::io;

pub(crate) const SHUTTING_DOWN: ConnectError =
    ConnectError::new(ReasonCode::ServerUnavailable, Cause::Maintenance, "the broker is shutting down");
pub(crate) const DRAINING: ConnectError =
    ConnectError::new(ReasonCode::UseAnotherServer, Cause::Maintenance, "this node is being drained");
/// The client closed its connection while its CONNACK was waiting for the cluster or the disk.
pub(crate) const CLIENT_DISCONNECTED: ConnectError =
    ConnectError::new(ReasonCode::ServerUnavailable, Cause::Other, "the client disconnected before CONNACK");

/// Why a well-formed CONNECT is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectError {
    /// The reason code for CONNACK.
    pub(crate) reason_code: ReasonCode,
    /// The category under which alerts report this refusal.
    pub(crate) cause: Cause,
    /// The message for the log.
    pub(crate) message: &'static str,
}

impl ConnectError {
    pub(crate) const fn new(reason: ReasonCode, cause: Cause, message: &'static str) -> Self {
        Self { reason_code: reason, cause, message }
    }
}

/// Why a socket never became a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectRefused {
    #[error("timeout while waiting for CONNECT")]
    Timeout,
    #[error("closed before CONNECT")]
    Closed,
    #[error("first packet is not CONNECT [MQTT-3.1.0-1]")]
    NotConnect,
    #[error("{0}")]
    Decode(#[from] DecodeError),
    #[error("socket error: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Transport(#[from] AcceptError),
    /// The client's address has reached a connection limit. This is checked before anything is read.
    #[error("{}", .0.message)]
    TooMany(ConnectError),
    /// Memory use is above the watermark, so the rest of a large CONNECT is not read.
    #[error("not enough memory for a large CONNECT (limits.memory_high_watermark)")]
    Full,
    #[error("{0}")]
    Protocol(&'static str),
    #[error("{}, client {client_id:?}", error.message)]
    ForClient { client_id: String, error: ConnectError },
    #[error("{reason}, client {client_id:?}, user {user:?}")]
    Denied { client_id: String, user: String, cause: Cause, reason: String },
    #[error("{reason}, client {client_id:?}")]
    Banned { client_id: String, reason: String },
}

impl ConnectRefused {
    /// Whether the refusal is logged only at debug level, because the peer is a health check or such refusals can occur
    /// in floods.
    pub(crate) fn is_logged_at_debug_level(&self) -> bool {
        match self {
            Self::Transport(refused) => refused.is_quiet(),
            Self::TooMany(_) | Self::Full => true,
            _ => false,
        }
    }

    /// Whether the peer was a health check or a port scan instead of a client.
    pub(crate) fn is_port_probe(&self) -> bool {
        match self {
            Self::Transport(refused) => refused.is_quiet(),
            Self::Closed => true,
            _ => false,
        }
    }

    /// The claimed client ID, if the CONNECT was read.
    pub(crate) fn client_id(&self) -> Option<&str> {
        match self {
            Self::Denied { client_id, .. } | Self::ForClient { client_id, .. } | Self::Banned { client_id, .. } => {
                Some(client_id)
            }
            _ => None,
        }
    }

    /// The claimed user name, in a form that is safe to log.
    pub(crate) fn user(&self) -> Option<&str> {
        match self {
            Self::Denied { user, .. } => Some(user).filter(|user| !user.is_empty()).map(String::as_str),
            _ => None,
        }
    }

    pub(crate) fn alert_category(&self) -> Cause {
        match self {
            Self::Timeout | Self::Closed | Self::Io(_) => Cause::Other,
            Self::NotConnect => Cause::WrongTransport,
            Self::Decode(error) => cause_of_violation(error.reason),
            Self::Transport(error) => cause_of_transport(error),
            Self::Full => Cause::Resources,
            Self::Protocol(_) => Cause::Protocol,
            Self::TooMany(error) | Self::ForClient { error, .. } => error.cause,
            Self::Denied { cause, .. } => *cause,
            Self::Banned { .. } => Cause::Credentials,
        }
    }

    /// The description of the refusal, without the client ID and the user name.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Denied { reason, .. } | Self::Banned { reason, .. } => reason.clone(),
            Self::ForClient { error, .. } => error.message.to_owned(),
            other => other.to_string(),
        }
    }

    /// Like [`Self::reason`], but without the current time that TLS errors contain, so that repetitions can be counted.
    pub(crate) fn reason_without_timestamp(&self) -> String {
        match self.alert_category() {
            Cause::CertificateExpired => "TLS: client certificate expired".to_owned(),
            Cause::CertificateNotYetValid => "TLS: client certificate not valid yet".to_owned(),
            _ => self.reason(),
        }
    }
}

/// The alert category for an invalid packet that is answered with `reason`.
pub(crate) fn cause_of_violation(reason: ReasonCode) -> Cause {
    match reason {
        ReasonCode::NotAuthorized => Cause::NotAuthorized,
        ReasonCode::MalformedPacket
        | ReasonCode::ProtocolError
        | ReasonCode::UnsupportedProtocolVersion
        | ReasonCode::PayloadFormatInvalid
        | ReasonCode::ReceiveMaximumExceeded
        | ReasonCode::TopicAliasInvalid => Cause::Protocol,
        _ => Cause::Setting,
    }
}

pub(crate) fn cause_of_denial(denied: &Denied) -> Cause {
    match denied {
        Denied::BadCredentials | Denied::KeptOut(_) | Denied::NoCredentials | Denied::Banned { .. } => {
            Cause::Credentials
        }
        Denied::Busy => Cause::LoginBacklog,
        Denied::Unavailable(_) => Cause::AuthService,
    }
}

pub(crate) fn cause_of_transport(error: &AcceptError) -> Cause {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    match error {
        AcceptError::Tls(error) | AcceptError::Certificate { error, .. } => match error {
            rustls::Error::AlertReceived(_) => Cause::TlsRejectedByClient,
            rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. }) => Cause::CertificateExpired,
            rustls::Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => Cause::CertificateNotYetValid,
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented => Cause::CertificateInvalid,
            _ => Cause::WrongTransport,
        },
        AcceptError::Origin(_) => Cause::Origin,
        AcceptError::Full => Cause::Resources,
        AcceptError::Closed | AcceptError::HealthCheck | AcceptError::Io(_) => Cause::Other,
        AcceptError::Proxy(_)
        | AcceptError::Untrusted
        | AcceptError::Http(_)
        | AcceptError::TlsOnPlain
        | AcceptError::PlainOnTls
        | AcceptError::NotConnect
        | AcceptError::NotWebSocket => Cause::WrongTransport,
    }
}

/// Sends a refusing CONNACK, without checking that it arrives.
pub(crate) async fn send_connack(stream: &Socket, version: Version, maximum: usize, connack: &ConnAck) {
    let mut bytes = Vec::new();
    encode(&Packet::ConnAck(Box::new(connack.clone())), version, &mut bytes);
    // The CONNACK must not exceed the client's maximum [MQTT-3.1.2-24]. A new socket has room for these few bytes, and
    // a failed write is harmless.
    if bytes.len() <= maximum && stream.writable().await.is_ok() && stream.try_write(&bytes).is_ok() {
        let _ = stream.try_flush();
        stats::add(|s| &s.packets_sent, 1);
        stats::add(|s| &s.bytes_sent, bytes.len() as u64);
    }
}

/// The largest packet that a client accepts.
pub(crate) fn client_max_packet_size(connect: &Connect) -> usize {
    match connect.properties.maximum_packet_size.map(usize::try_from) {
        Some(Ok(size)) if size < MAX_PACKET_SIZE => size,
        _ => usize::MAX,
    }
}
