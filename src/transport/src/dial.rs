//! Connects to a remote broker: the counterpart of `accept`.

use super::dial_tls::DialTls;
use super::handshake::{HandshakeError, LayeredHandshake};
use super::socket::{RawSocket, Socket};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_platform::{entropy, net};
use rustls::CertificateError;
use rustls_pki_types::ServerName;
use std::io;
use tungstenite::protocol::Role;

/// The limit for unsent data in the kernel. It is enough for fast links, and drains within seconds on slow links.
const MAX_UNSENT_BYTES: u32 = 64 * 1024;
/// The maximum size of the status line and headers of an HTTP response.
const MAX_HEAD_BYTES: usize = 16 * 1024;
const MAX_HEADER_FIELDS: usize = 64;

/// The address of a remote broker, and the layers to use.
#[derive(Clone, Debug)]
pub struct Target {
    /// Host and port.
    pub authority: String,
    /// The host name that the remote's certificate must have.
    pub server_name: String,
    /// The TLS client configuration, or `None` to connect without TLS.
    pub tls: Option<DialTls>,
    /// The path of the WebSocket request, or `None` to connect without WebSocket.
    pub path: Option<String>,
    /// The WebSocket subprotocol.
    pub subprotocol: &'static str,
    /// The largest WebSocket frame to accept, in bytes.
    pub max_frame: usize,
}

/// Why a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The name cannot be resolved, or the connection was refused or lost.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The remote closed the connection before MQTT began.
    #[error("the remote closed the connection during the transport handshake")]
    Closed,
    /// TLS failed.
    #[error("TLS: {}", describe_tls_error(.0))]
    Tls(#[from] rustls::Error),
    /// `server_name` is not a valid host name.
    #[error("TLS: {0:?} is not a valid host name")]
    Name(String),
    /// The WebSocket handshake failed.
    #[error("WebSocket: {0}")]
    WebSocket(String),
}

/// Describes a TLS error, with advice for common causes. Messages from [`DialTls`]'s verifier are shown unchanged.
fn describe_tls_error(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::Other(why)) => why.0.to_string(),
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            format!("{error}: set `ca` to a file with the certificate of the server's CA")
        }
        rustls::Error::InvalidCertificate(CertificateError::BadSignature) => {
            format!("{error}: check that `ca` has the current certificate of the server's CA")
        }
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            format!("{error}: the server does not seem to use TLS on this port")
        }
        error => error.to_string(),
    }
}

impl From<HandshakeError> for DialError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Closed => Self::Closed,
            HandshakeError::Io(error) => Self::Io(error),
            HandshakeError::Tls(error) => Self::Tls(error),
            HandshakeError::Full => Self::Closed,
        }
    }
}

/// Connects to `target`. The caller must apply a timeout.
///
/// # Errors
/// When a handshake fails.
pub async fn dial(target: &Target) -> Result<Socket, DialError> {
    run_client_handshakes(connect(target).await?, target).await
}

/// Like [`dial`], for protocols that negotiate TLS on the TCP connection first. `negotiate` must read no more than its
/// own response, so that unencrypted bytes are never treated as encrypted.
///
/// # Errors
/// When `negotiate` or a handshake fails.
pub async fn dial_with(
    target: &Target,
    negotiate: impl AsyncFnOnce(&mut net::TcpStream) -> io::Result<()>,
) -> Result<Socket, DialError> {
    let mut stream = connect(target).await?;
    negotiate(&mut stream).await?;
    run_client_handshakes(stream, target).await
}

async fn connect(target: &Target) -> io::Result<net::TcpStream> {
    let stream = net::connect(&target.authority).await?;
    stream.set_nodelay(true)?;
    net::enable_keepalive(&stream)?;
    net::limit_unsent(&stream, MAX_UNSENT_BYTES)?;
    Ok(stream)
}

async fn run_client_handshakes(stream: net::TcpStream, target: &Target) -> Result<Socket, DialError> {
    let raw = RawSocket::Tcp(stream);
    if target.tls.is_none() && target.path.is_none() {
        return Ok(Socket::plain(raw));
    }
    let mut layered = LayeredHandshake::new(raw, &|_| true);
    if let Some(tls) = &target.tls {
        let name = ServerName::try_from(target.server_name.clone())
            .map_err(|_| DialError::Name(target.server_name.clone()))?;
        layered.run_tls_handshake(tls.new_connection(name)?, &[]).await?;
    }
    if let Some(path) = &target.path {
        upgrade_websocket(&mut layered, target, path).await?;
    }
    Ok(Socket::layered(layered.raw, layered.layers))
}

async fn upgrade_websocket(layered: &mut LayeredHandshake<'_>, target: &Target, path: &str) -> Result<(), DialError> {
    let mut nonce = [0; 16];
    entropy::fill(&mut nonce);
    let key = STANDARD.encode(nonce);
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: {}\r\n\r\n",
        target.authority, target.subprotocol
    );
    layered.layers.queue_output(request.as_bytes())?;
    layered.flush().await?;
    loop {
        if let Some(length) = parse_upgrade_response(layered.layers.inbox(), &key).map_err(DialError::WebSocket)? {
            let rest = layered.layers.take_inbox().split_off(length);
            layered.layers.upgrade_to_websocket(Role::Client, target.max_frame, &rest);
            return Ok(());
        }
        layered.receive_more().await?;
    }
}

/// Parses the server's response to a WebSocket upgrade. Returns its length in bytes, or `None` while it is incomplete.
fn parse_upgrade_response(bytes: &[u8], key: &str) -> Result<Option<usize>, String> {
    let mut fields = [httparse::EMPTY_HEADER; MAX_HEADER_FIELDS];
    let mut answer = httparse::Response::new(&mut fields);
    let length = match answer.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) if bytes.len() < MAX_HEAD_BYTES => return Ok(None),
        Ok(httparse::Status::Partial) => return Err("the response header is too long".to_owned()),
        Err(error) => return Err(format!("the response is not HTTP: {error}")),
    };
    let code = answer.code.unwrap_or_default();
    if code != 101 {
        return Err(format!("the remote answered {code} {}", answer.reason.unwrap_or_default().escape_debug()));
    }
    let accept = answer.headers.iter().find(|field| field.name.eq_ignore_ascii_case("sec-websocket-accept"));
    let expected = tungstenite::handshake::derive_accept_key(key.as_bytes());
    if accept.is_none_or(|accept| accept.value != expected.as_bytes()) {
        return Err("the response does not match the request".to_owned());
    }
    Ok(Some(length))
}

#[cfg(test)]
mod tests {
    use super::parse_upgrade_response;

    #[test]
    fn a_response_must_match_the_key() {
        let key = "dGhlIHNhbXBsZSBub25jZQ==";
        let answer = |accept: &str| {
            format!("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: {accept}\r\n\r\nx")
        };
        let good = answer("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert_eq!(parse_upgrade_response(good.as_bytes(), key), Ok(Some(good.len() - 1)));
        assert_eq!(parse_upgrade_response(&good.as_bytes()[..20], key), Ok(None));
        assert!(parse_upgrade_response(answer("other").as_bytes(), key).is_err());
        assert!(
            parse_upgrade_response(b"HTTP/1.1 403 Forbidden\r\n\r\n", key)
                .is_err_and(|why| why.contains("403 Forbidden"))
        );
        assert!(parse_upgrade_response(b"\x20\x02\x00\x00", key).is_err());
    }
}
