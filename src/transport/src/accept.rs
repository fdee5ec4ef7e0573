//! Turns a new socket into a stream of MQTT bytes.

use crate::acceptor::NewSocket;
use crate::client_verifier::take_refused_name;
use crate::handshake::{HandshakeError, LayeredHandshake, MayHold};
use crate::http::Request;
use crate::layers::Layers;
use crate::proxy::ProxyHeader;
use crate::socket::{RawSocket, Socket};
use crate::tls::{CertificateInfo, Tls, TlsInfo};
use crate::{ClientAddress, TransportKind, certificate, client_hello, http, proxy};
use ipnet::IpNet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tungstenite::protocol::Role;

/// The first byte of a TLS handshake record.
const TLS_HANDSHAKE_FIRST_BYTE: u8 = 0x16;
const CONNECT_FIRST_BYTE: u8 = 0x10;
/// The maximum number of bytes that are read and discarded after a rejected request.
const MAX_DRAINED_BYTES: usize = 64 * 1024;
const DRAIN_BUFFER_BYTES: usize = 2048;

/// The protocols of a listener.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Whether the listener accepts MQTT without WebSocket.
    pub mqtt: bool,
    /// The restrictions for MQTT over WebSocket, or `None` if the listener does not accept WebSockets.
    pub websocket: Option<WebSocket>,
    /// The TLS configuration, if the listener uses TLS.
    pub tls: Option<Arc<Tls>>,
    /// Every connection must begin with a PROXY header and come from an address in `trusted`.
    pub proxy_protocol: bool,
    /// Proxies that may report the client's address.
    pub trusted: Vec<IpNet>,
    /// Whether the common name of a certificate that a proxy has verified is the user name.
    pub proxied_user: bool,
    /// The maximum WebSocket frame size before CONNECT has been read, in bytes.
    pub max_first_frame: usize,
}

impl Options {
    /// Whether `remote` is a proxy that may report the client's address. Always false for a Unix socket.
    #[must_use]
    pub fn trusts_proxy(&self, remote: &ClientAddress) -> bool {
        *remote != ClientAddress::Unix && is_trusted_proxy(remote, self)
    }
}

/// Restrictions for WebSockets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebSocket {
    /// Allowed origins; `None` for all.
    pub origins: Option<Vec<String>>,
    /// Allowed paths; `None` for all.
    pub paths: Option<Vec<String>>,
}

/// A connection that is ready for MQTT.
pub struct Accepted {
    /// The connection's socket.
    pub socket: Socket,
    /// The client's address.
    pub remote: ClientAddress,
    /// The connection's transport, such as TCP, TLS or WebSocket.
    pub kind: TransportKind,
    /// The result of the TLS handshake.
    pub tls: Option<TlsInfo>,
    /// Whether the client is a program on this machine. It connects from a loopback address or a Unix socket, and is
    /// neither a remote client behind a proxy nor a web page from another site.
    pub is_local: bool,
}

/// Why a connection failed before MQTT began.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The client closed the connection.
    #[error("closed before CONNECT")]
    Closed,
    /// A port probe: the peer closed the connection without sending anything but a PROXY header.
    #[error("health check or port probe")]
    HealthCheck,
    /// The socket failed.
    #[error("socket: {0}")]
    Io(#[from] io::Error),
    /// The PROXY header is malformed.
    #[error("PROXY protocol: {0}")]
    Proxy(&'static str),
    /// The PROXY header comes from an address that is not in `trusted_proxies`.
    #[error("PROXY protocol: only trusted_proxies may connect here")]
    Untrusted,
    /// TLS failed.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// The client's certificate was rejected.
    #[error("TLS: {error}")]
    Certificate {
        /// The name in the certificate.
        name: String,
        /// The reason for the rejection.
        error: rustls::Error,
    },
    /// The request comes from a web page whose origin is not in `origins`.
    #[error("HTTP: the origin {0} is not allowed: add it to the listener's origins setting")]
    Origin(String),
    /// The WebSocket handshake failed, or the HTTP request was not a WebSocket upgrade.
    #[error("HTTP: {0}")]
    Http(&'static str),
    /// The client started a TLS handshake on a listener without TLS.
    #[error("TLS on a listener without TLS: set certificate and key, or connect without TLS")]
    TlsOnPlain,
    /// The client used a protocol other than TLS on a listener with TLS.
    #[error("no TLS on a listener with TLS: connect with TLS (mqtts://, wss://)")]
    PlainOnTls,
    /// The shared memory limit for incomplete handshakes is reached.
    #[error("the memory limit for incomplete handshakes is reached")]
    Full,
    /// The client's first bytes belong neither to MQTT nor to another known protocol.
    #[error("first packet is not CONNECT [MQTT-3.1.0-1]")]
    NotConnect,
    /// The client sent plain MQTT to a listener that accepts only WebSockets.
    #[error("MQTT without WebSocket on a listener that only accepts WebSocket")]
    NotWebSocket,
}

impl From<HandshakeError> for AcceptError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Closed => Self::Closed,
            HandshakeError::Io(error) => Self::Io(error),
            HandshakeError::Tls(error) => Self::Tls(error),
            HandshakeError::Full => Self::Full,
        }
    }
}

impl AcceptError {
    /// Whether the error should be omitted from the log.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        matches!(self, Self::HealthCheck | Self::Full)
    }

    /// Wraps a TLS error, with the name in the client's certificate if it is known.
    fn from_tls_error(name: Option<String>, error: rustls::Error) -> Self {
        match name {
            Some(name) => Self::Certificate { name, error },
            None => Self::Tls(error),
        }
    }

    /// Classifies an error that precedes the client's first byte. A port probe ends with a close or a reset.
    fn classify_before_first_byte(self) -> Self {
        match self {
            Self::Closed => Self::HealthCheck,
            Self::Io(error) if error.kind() == io::ErrorKind::ConnectionReset => Self::HealthCheck,
            other => other,
        }
    }
}

/// Runs all handshakes until MQTT begins. The caller must apply a timeout, and limits memory through `may_hold`.
///
/// The first bytes identify the protocol. With `read_ahead`, the first bytes of plain MQTT are read into that buffer
/// instead of being peeked, which saves a system call.
///
/// # Errors
/// When a handshake fails. The client receives the reason if its protocol allows that.
pub async fn accept_within(
    new_socket: NewSocket,
    options: &Options,
    may_hold: MayHold<'_>,
    read_ahead: Option<&mut Vec<u8>>,
) -> Result<Accepted, AcceptError> {
    let mut remote = new_socket.remote();
    let raw = match new_socket {
        NewSocket::Tcp(stream, _) => RawSocket::Tcp(stream),
        NewSocket::Unix(stream) => RawSocket::Unix(stream),
        NewSocket::WebSocket(stream, _, rest) => {
            let mut layers = Layers::new(None);
            layers.upgrade_to_websocket(Role::Server, options.max_first_frame, &rest);
            let socket = Socket::layered(RawSocket::Tcp(stream), layers);
            return Ok(Accepted { socket, remote, kind: TransportKind::WebSocket, tls: None, is_local: false });
        }
    };
    let socket_peer = remote;
    let mut common_name = None;
    let mut is_relayed = false;
    if options.proxy_protocol {
        if !is_trusted_proxy(&socket_peer, options) {
            return Err(AcceptError::Untrusted);
        }
        match proxy::read_proxy_header(&raw).await.map_err(AcceptError::classify_before_first_byte)? {
            ProxyHeader::Client { address, common_name: name } => {
                remote = ClientAddress::Ip(address);
                common_name = name;
            }
            ProxyHeader::Local => {}
            ProxyHeader::Unknown => is_relayed = true,
        }
    }
    let layered = LayeredHandshake::new(raw, may_hold);
    let mut pending = PendingConnection { layered, options, remote, socket_peer, tls: None, is_relayed };
    let first = match read_ahead.is_some() && options.tls.is_none() {
        true => pending.read_first_byte().await,
        false => peek_first_byte(&pending.layered.raw).await,
    };
    let first = first.map_err(AcceptError::classify_before_first_byte)?;
    if options.tls.is_some() {
        if first != TLS_HANDSHAKE_FIRST_BYTE {
            // Explain the mistake to an HTTP client. A plain MQTT client could not read a TLS alert, so it gets no
            // response.
            if first.is_ascii_alphabetic() {
                pending.send_bad_request("this port speaks TLS: use https:// or wss://").await;
            }
            return Err(AcceptError::PlainOnTls);
        }
        // The future is boxed because it is large, and this function's state is copied for each connection.
        Box::pin(pending.tls_handshake()).await?;
    } else if first == TLS_HANDSHAKE_FIRST_BYTE {
        return Err(AcceptError::TlsOnPlain);
    }
    if let Some(name) = common_name {
        let tls = pending.tls.get_or_insert(TlsInfo { version: "proxied", certificate_user: None, certificate: None });
        if options.proxied_user {
            tls.certificate_user.get_or_insert(Arc::clone(&name));
        }
        tls.certificate.get_or_insert(CertificateInfo::proxied(name));
    }
    let is_websocket = pending.detect_protocol(first).await?;
    Ok(pending.into_accepted(is_websocket, read_ahead))
}

fn is_trusted_proxy(remote: &ClientAddress, options: &Options) -> bool {
    match remote.ip() {
        Some(ip) => {
            let ip = ip.to_canonical();
            options.trusted.iter().any(|net| net.contains(&ip))
        }
        // A peer on a Unix socket is trusted, because file permissions control access to the socket.
        None => true,
    }
}

async fn peek_first_byte(raw: &RawSocket) -> Result<u8, AcceptError> {
    loop {
        let mut first = [0];
        raw.readable().await?;
        match raw.peek(&mut first) {
            Ok(0) => return Err(AcceptError::Closed),
            Ok(_) => return Ok(first[0]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
    }
}

struct PendingConnection<'o> {
    layered: LayeredHandshake<'o>,
    options: &'o Options,
    remote: ClientAddress,
    /// The peer of the socket itself, which may be a proxy.
    socket_peer: ClientAddress,
    tls: Option<TlsInfo>,
    /// Whether the peer acts for another party: a client behind a proxy, or a web page from another site.
    is_relayed: bool,
}

impl PendingConnection<'_> {
    async fn tls_handshake(&mut self) -> Result<(), AcceptError> {
        let Some(tls) = &self.options.tls else { return Ok(()) };
        let hello = self.layered.read_client_hello().await?;
        let (connection, loaded) = tls.new_connection(client_hello::max_record_content(&hello))?;
        match self.layered.run_tls_handshake(connection.into(), &hello).await {
            Err(HandshakeError::Tls(error)) => return Err(AcceptError::from_tls_error(take_refused_name(), error)),
            done => done?,
        }
        let Some(connection) = self.layered.layers.tls() else { return Ok(()) };
        let name = || certificate::display_name(connection.peer_certificates()?.first()?);
        self.tls =
            Some(tls.handshake_info(connection, &loaded).map_err(|error| AcceptError::from_tls_error(name(), error))?);
        Ok(())
    }

    /// Returns the first byte of the application protocol, after TLS decryption if TLS is established.
    async fn read_first_byte(&mut self) -> Result<u8, AcceptError> {
        while self.layered.layers.inbox().is_empty() {
            self.layered.receive_more().await?;
        }
        Ok(self.layered.layers.inbox()[0])
    }

    /// Distinguishes MQTT from HTTP. Returns whether the connection was upgraded to a WebSocket.
    async fn detect_protocol(&mut self, first: u8) -> Result<bool, AcceptError> {
        let first = if self.layered.layers.tls().is_some() { self.read_first_byte().await? } else { first };
        if first.is_ascii_alphabetic() {
            return self.upgrade_websocket().await.map(|()| true);
        }
        if first & 0xf0 != CONNECT_FIRST_BYTE {
            return Err(AcceptError::NotConnect);
        }
        if !self.options.mqtt {
            return Err(AcceptError::NotWebSocket);
        }
        Ok(false)
    }

    fn into_accepted(self, websocket: bool, read_ahead: Option<&mut Vec<u8>>) -> Accepted {
        let LayeredHandshake { raw, mut layers, .. } = self.layered;
        let encrypted = layers.tls().is_some();
        let kind = match (&raw, encrypted, websocket) {
            (_, true, true) => TransportKind::SecureWebSocket,
            (_, true, false) => TransportKind::Tls,
            (_, false, true) => TransportKind::WebSocket,
            (RawSocket::Tcp(_), false, false) => TransportKind::Tcp,
            (RawSocket::Unix(_), false, false) => TransportKind::Unix,
        };
        let socket = if encrypted || websocket {
            Socket::layered(raw, layers)
        } else {
            read_ahead.into_iter().for_each(|bytes| *bytes = layers.take_inbox());
            Socket::plain(raw)
        };
        let is_local = !self.is_relayed && self.remote.is_local();
        Accepted { socket, remote: self.remote, kind, tls: self.tls, is_local }
    }

    async fn upgrade_websocket(&mut self) -> Result<(), AcceptError> {
        loop {
            match http::parse_request(self.layered.layers.inbox(), self.options.websocket.as_ref()) {
                Request::Partial => self.layered.receive_more().await?,
                Request::Refused { response: answer, why, origin } => {
                    self.send_final_http_response(&answer).await;
                    return Err(origin.map_or(AcceptError::Http(why), AcceptError::Origin));
                }
                Request::Upgrade { response: answer, length, forwarded, is_relayed } => {
                    let rest = self.layered.layers.take_inbox().split_off(length);
                    self.layered.layers.queue_output(answer.as_bytes())?;
                    self.layered.flush().await?;
                    self.layered.layers.upgrade_to_websocket(Role::Server, self.options.max_first_frame, &rest);
                    self.apply_forwarded_addresses(&forwarded);
                    self.is_relayed |= is_relayed;
                    return Ok(());
                }
            }
        }
    }

    /// Takes the client's address from the `X-Forwarded-For` header of a trusted proxy. Each proxy appends the address
    /// of its peer, so the client is the last entry that is not a trusted proxy. Earlier entries come from the client
    /// and cannot be trusted.
    fn apply_forwarded_addresses(&mut self, hops: &[Option<IpAddr>]) {
        if self.options.proxy_protocol || !self.options.trusts_proxy(&self.socket_peer) {
            return;
        }
        for hop in hops.iter().rev() {
            let Some(ip) = *hop else { return };
            self.remote = ClientAddress::Ip(SocketAddr::new(ip, 0));
            if !self.options.trusted.iter().any(|network| network.contains(&ip)) {
                return;
            }
        }
    }

    async fn send_final_http_response(&mut self, answer: &str) {
        // Ignore write errors, because the connection is closed next.
        if self.layered.layers.queue_output(answer.as_bytes()).is_ok() && self.layered.flush().await.is_ok() {
            self.layered.layers.close(&self.layered.raw);
            // Closing a socket with unread data resets it, which may discard the response. Read only a limited amount,
            // since the client may send faster than we read.
            let mut rest = [0; DRAIN_BUFFER_BYTES];
            for _ in 0..MAX_DRAINED_BYTES / DRAIN_BUFFER_BYTES {
                if !matches!(self.layered.raw.receive(&mut rest), Ok(count) if count > 0) {
                    break;
                }
            }
        }
    }

    async fn send_bad_request(&mut self, why: &'static str) {
        let answer = format!(
            "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\
             Connection: close\r\n\r\n{why}\n",
            why.len() + 1
        );
        self.send_final_http_response(&answer).await;
    }
}
