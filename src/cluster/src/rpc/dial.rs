//! Connects to another node.

use crate::rpc::api::ConnectionClass;
use crate::rpc::grpc::MAX_MESSAGE_BYTES;
use crate::rpc::handshake::HandshakeError;
use crate::rpc::proto::cluster_client::ClusterClient;
use crate::rpc::secret_mismatch::SecretMismatch;
use crate::rpc::stream::{ClosedByPeer, ConnectError, Socket};
use crate::rpc::tls::Security;
use hyper_util::rt::TokioIo;
use nightjar_platform::net;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

/// The HTTP/2 flow control window of a stream. It is large enough to saturate a fast network.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The HTTP/2 flow control window of a connection. It is large enough to saturate a fast network.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// The maximum size of an HTTP/2 frame. It exceeds the default of 16 KiB because each frame is written and read
/// separately, and a typical batch is several times that size.
pub(crate) const MAX_FRAME_BYTES: u32 = 1024 * 1024;

/// The reason why a node cannot be reached.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{}", format_error_chain(.0))]
    Http(#[from] tonic::transport::Error),
    /// The gRPC call failed, at the other node or in the connection to it.
    #[error("{}", describe_status(.0))]
    Call(tonic::Status),
    #[error("the connection attempt timed out")]
    TimedOut,
    #[error("the connection attempt was cancelled, because the peer has reconnected")]
    Cancelled,
    #[error("the peer closed the connection")]
    HungUp,
    /// This node has rejected the other node's handshake.
    #[error("{0}")]
    Mismatch(#[from] HandshakeError),
    /// The other node has rejected this node's handshake.
    #[error("the peer refuses this node: {0}")]
    Refused(String),
    /// The nodes share no cluster secret. This does not count as permanent, because nodes load a corrected secret
    /// without a restart.
    #[error("{0}")]
    Secret(SecretMismatch),
}

impl From<ConnectError> for DialError {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Io(error) => Self::Io(error),
            ConnectError::Secret(mismatch) => Self::Secret(mismatch),
        }
    }
}

impl From<tonic::Status> for DialError {
    fn from(status: tonic::Status) -> Self {
        match status.code() {
            Code::FailedPrecondition => Self::Refused(status.message().to_owned()),
            _ => Self::Call(status),
        }
    }
}

impl DialError {
    /// Whether the error lasts until an operator acts.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(self, Self::Mismatch(_) | Self::Refused(_))
    }
}

fn describe_status(status: &tonic::Status) -> String {
    match status.source() {
        Some(source) => format_error_chain(source),
        None => status.message().to_owned(),
    }
}

/// Formats an error with all its causes. The outermost error alone says little more than that something failed.
fn format_error_chain(error: &(dyn Error + 'static)) -> String {
    let (mut text, mut cause) = (error.to_string(), error.source());
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

/// The keep-alive interval and timeout. Heartbeat connections are never idle while the peer is alive; snapshot
/// connections nearly always are.
fn keep_alive_settings(class: ConnectionClass) -> (Duration, Duration) {
    match class {
        ConnectionClass::Heartbeat => (Duration::from_millis(800), Duration::from_millis(600)),
        ConnectionClass::Bulk => (Duration::from_millis(3000), Duration::from_millis(3000)),
        ConnectionClass::Snapshot => (Duration::from_secs(20), Duration::from_secs(5)),
    }
}

/// Connects to the node at `address`. The caller sets the connect timeout. `extra_keep_alive` extends the keep-alive
/// timeout. `resolved` replaces the name lookup, but the certificate must still be valid for `address`.
pub(crate) async fn dial(
    address: &str,
    resolved: Option<SocketAddr>,
    class: ConnectionClass,
    extra_keep_alive: Duration,
    security: watch::Receiver<Security>,
    closed_by_peer: ClosedByPeer,
) -> Result<Channel, DialError> {
    let target = resolved.map_or_else(|| address.to_owned(), |resolved| resolved.to_string());
    let stream = net::connect(&target).await.inspect_err(|error| closed_by_peer.record_error(error))?;
    closed_by_peer.set(false);
    stream.set_nodelay(true)?;
    let mut socket = Some(Socket::connect(stream, security, host_of_address(address), closed_by_peer).await?);
    let (interval, timeout) = keep_alive_settings(class);
    let channel = Endpoint::from_static("http://node")
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(MAX_FRAME_BYTES)
        .http2_keep_alive_interval(interval)
        .keep_alive_timeout(timeout + extra_keep_alive)
        .keep_alive_while_idle(true)
        // The connector works only once, so that tonic cannot reconnect on its own and skip the cluster handshake.
        .connect_with_connector(tower::service_fn(move |_| {
            let socket = socket.take().map(TokioIo::new).ok_or(io::ErrorKind::NotConnected);
            async move { socket.map_err(io::Error::from) }
        }))
        .await?;
    Ok(channel)
}

/// Creates the gRPC client for a connection.
pub(crate) fn grpc_client(channel: Channel) -> ClusterClient<Channel> {
    let client = ClusterClient::new(channel);
    client.max_decoding_message_size(MAX_MESSAGE_BYTES).max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// The host of an address, without the brackets of IPv6.
fn host_of_address(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_circumfix('[', ']').unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::host_of_address;

    #[test]
    fn hosts_are_parsed_from_addresses() {
        for (address, expected) in
            [("node-1.example:7000", "node-1.example"), ("[::1]:7000", "::1"), ("10.0.0.1:1", "10.0.0.1")]
        {
            assert_eq!(host_of_address(address), expected);
        }
    }
}
