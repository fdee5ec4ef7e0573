//! A byte stream between two nodes, plain or encrypted.

use crate::rpc::tls::Security;
use nightjar_platform::net::TcpStream;
use rustls_pki_types::ServerName;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::transport::server::Connected;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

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

/// A byte stream to another node.
pub(crate) struct Socket {
    stream: Box<dyn Stream>,
    closed_by_peer: ClosedByPeer,
    /// Counts this connection among those that were accepted.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Socket {
    /// The connecting end. The other node's certificate must be valid for `host`.
    pub(crate) async fn connect(
        stream: TcpStream,
        security: &Security,
        host: &str,
        closed_by_peer: ClosedByPeer,
    ) -> io::Result<Self> {
        let stream: Box<dyn Stream> = match security {
            Security::Plain => Box::new(stream),
            Security::Tls(tls) => {
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                Box::new(TlsConnector::from(tls.client.clone()).connect(name, stream).await?)
            }
        };
        Ok(Self { stream, closed_by_peer, _permit: None })
    }

    fn observe<T>(&self, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        result.map(|result| result.inspect_err(|error| self.closed_by_peer.record_error(error)))
    }

    /// The accepting end.
    pub(crate) async fn accept(
        stream: TcpStream,
        security: &Security,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Self> {
        let stream: Box<dyn Stream> = match security {
            Security::Plain => Box::new(stream),
            Security::Tls(tls) => Box::new(TlsAcceptor::from(tls.server.clone()).accept(stream).await?),
        };
        Ok(Self { stream, closed_by_peer: ClosedByPeer::default(), _permit: Some(permit) })
    }
}

impl Connected for Socket {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if result.is_ok() && room > 0 && buffer.remaining() == room {
            self.closed_by_peer.set(true);
        }
        self.observe(Poll::Ready(result))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.observe(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.observe(result)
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
