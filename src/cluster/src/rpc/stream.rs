//! A byte stream between two nodes, plain or encrypted.

use crate::rpc::api::BoxFuture;
use crate::rpc::secret_mismatch::SecretMismatch;
use crate::rpc::tls::{Security, Tls};
use nightjar_platform::net::TcpStream;
use nightjar_transport::cluster_secret::NODE_NAME;
use rustls::CommonState;
use rustls::server::Acceptor;
use rustls_pki_types::ServerName;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tonic::transport::server::Connected;

trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// Whether the other machine has closed or refused the last connection. A timeout does not count.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClosedByPeer(Arc<AtomicBool>);

impl ClosedByPeer {
    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, is_closed: bool) {
        self.0.store(is_closed, Ordering::Relaxed);
    }

    pub(crate) fn record_error(&self, error: &io::Error) {
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
        if matches!(error.kind(), BrokenPipe | ConnectionRefused | ConnectionReset | UnexpectedEof) {
            self.set(true);
        }
    }
}

/// The reason why a connection could not be secured.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Secret(#[from] SecretMismatch),
}

impl ConnectError {
    fn new(error: io::Error, tls: &Tls) -> Self {
        SecretMismatch::from_error(&error, tls.uses_secret()).map_or(Self::Io(error), Self::Secret)
    }
}

/// A byte stream to another node.
pub(crate) struct Socket {
    stream: Box<dyn ByteStream>,
    closed_by_peer: ClosedByPeer,
    /// Completes when the secret that authenticated the peer is removed. Reads fail from then on.
    secret_removed: Option<BoxFuture<'static, ()>>,
    /// The address from which an inbound connection comes.
    source: Option<IpAddr>,
    /// Counts an inbound connection towards the listener's connection limit until the socket is dropped.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Socket {
    /// Secures an outbound connection. With certificate files, the peer's certificate must be valid for `host`.
    pub(crate) async fn connect(
        stream: TcpStream,
        security: watch::Receiver<Security>,
        host: &str,
        closed_by_peer: ClosedByPeer,
    ) -> Result<Self, ConnectError> {
        let Security::Tls(tls) = security.borrow().clone() else {
            return Ok(Self {
                stream: Box::new(stream),
                closed_by_peer,
                secret_removed: None,
                source: None,
                _permit: None,
            });
        };
        let explain = |error| ConnectError::new(error, &tls);
        let name = if tls.uses_secret() { NODE_NAME } else { host };
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let mut stream = TlsConnector::from(Arc::clone(&tls.client)).connect(name, stream).await.map_err(explain)?;
        if tls.uses_secret() {
            // In TLS 1.3 the client learns only from its first read that the server has rejected it, and HTTP/2 would
            // hide the reason. A server that accepts the client sends its HTTP/2 settings without being asked.
            stream.fill_buf().await.map_err(explain)?;
        }
        let secret_removed = secret_removed(&tls, stream.get_ref().1, security);
        Ok(Self { stream: Box::new(stream), closed_by_peer, secret_removed, source: None, _permit: None })
    }

    fn record_if_closed<T>(&self, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        result.map(|result| result.inspect_err(|error| self.closed_by_peer.record_error(error)))
    }

    /// Secures an inbound connection.
    pub(crate) async fn accept(
        stream: TcpStream,
        security: watch::Receiver<Security>,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, ConnectError> {
        let closed_by_peer = ClosedByPeer::default();
        let source = stream.peer_addr().ok().map(|address| address.ip().to_canonical());
        let _permit = Some(permit);
        let Security::Tls(tls) = security.borrow().clone() else {
            return Ok(Self { stream: Box::new(stream), closed_by_peer, secret_removed: None, source, _permit });
        };
        let explain = |error| ConnectError::new(error, &tls);
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await.map_err(explain)?;
        let only_peer_uses_secret = !tls.uses_secret() && handshake.client_hello().server_name() == Some(NODE_NAME);
        let stream = match handshake.into_stream(Arc::clone(&tls.server)).await {
            Err(_) if only_peer_uses_secret => return Err(SecretMismatch::PeerUsesSecret.into()),
            result => result.map_err(explain)?,
        };
        let secret_removed = secret_removed(&tls, stream.get_ref().1, security);
        Ok(Self { stream: Box::new(stream), closed_by_peer, secret_removed, source, _permit })
    }
}

/// Returns a future that completes when this node no longer has the secret that authenticated the peer. Returns `None`
/// if the peer was not authenticated by a secret.
fn secret_removed(
    tls: &Tls,
    connection: &CommonState,
    mut security: watch::Receiver<Security>,
) -> Option<BoxFuture<'static, ()>> {
    let certificate = connection.peer_certificates()?.first().filter(|_| tls.uses_secret())?.clone();
    Some(Box::pin(async move {
        let is_removed = |now: &Security| !matches!(now, Security::Tls(tls) if tls.has_secret_of(&certificate));
        // `wait_for` also checks the current secrets, which may have changed during the handshake. It fails only after
        // the network has stopped, and then the connection should end as well.
        let _ = security.wait_for(is_removed).await;
    }))
}

impl Connected for Socket {
    type ConnectInfo = Option<IpAddr>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.source
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(removed) = &mut self.secret_removed
            && removed.as_mut().poll(context).is_ready()
        {
            // Replace the future, because a completed `async` block must not be polled again.
            *removed = Box::pin(std::future::ready(()));
            return Poll::Ready(Err(io::Error::other("the secret that authenticated this connection was removed")));
        }
        let room = buffer.remaining();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if result.is_ok() && room > 0 && buffer.remaining() == room {
            self.closed_by_peer.set(true);
        }
        self.record_if_closed(Poll::Ready(result))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.record_if_closed(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.record_if_closed(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
