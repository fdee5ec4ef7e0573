//! The socket of a connection: reads and writes MQTT bytes, directly or through layers.
//!
//! No method blocks, and all take `&self`: any thread may write, while the connection's task reads and waits for
//! readiness.

use super::layers::Layers;
use super::{CertificateNames, TlsInfo};
use nightjar_platform::net::{self, TcpStream, UnixStream};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::task::{Context, Poll};
use tokio::sync::watch;

/// A connection's socket.
pub struct Socket(SocketKind);

enum SocketKind {
    Tcp(TcpStream),
    Unix(UnixStream),
    Layered(Box<LayeredSocket>),
    Absent(watch::Sender<()>),
}

struct LayeredSocket {
    raw: RawSocket,
    layers: Mutex<Layers>,
}

/// Always send the closing messages of the layers. Without them the peer has to assume an attack (TLS) or a failure
/// (WebSocket).
impl Drop for LayeredSocket {
    fn drop(&mut self) {
        self.layers.get_mut().close(&self.raw);
    }
}

/// The TCP or Unix socket below the TLS and WebSocket layers.
pub(super) enum RawSocket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

macro_rules! with_stream {
    ($raw:expr, $stream:ident => $body:expr) => {
        match $raw {
            RawSocket::Tcp($stream) => $body,
            RawSocket::Unix($stream) => $body,
        }
    };
}

impl RawSocket {
    pub(super) fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        with_stream!(self, stream => net::receive(stream, buffer))
    }

    pub(super) fn receive_unannounced(&self, buffer: &mut [u8]) -> io::Result<usize> {
        with_stream!(self, stream => net::receive_unannounced(stream, buffer))
    }

    pub(super) fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        with_stream!(self, stream => net::peek(stream, buffer))
    }

    pub(super) fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        with_stream!(self, stream => stream.try_write(bytes))
    }

    fn send_unannounced(&self, bytes: &[u8]) -> io::Result<usize> {
        with_stream!(self, stream => net::send_unannounced(stream, bytes))
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        with_stream!(self, stream => stream.readable().await)
    }

    pub(super) async fn writable(&self) -> io::Result<()> {
        with_stream!(self, stream => stream.writable().await)
    }

    fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_stream!(self, stream => stream.poll_read_ready(context))
    }

    fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_stream!(self, stream => stream.poll_write_ready(context))
    }

    fn has_ended(&self) -> bool {
        with_stream!(self, stream => net::has_ended(stream))
    }

    fn shutdown_write(&self) {
        with_stream!(self, stream => net::shutdown_write(stream));
    }

    fn shutdown(&self) {
        with_stream!(self, stream => net::shutdown(stream));
    }
}

impl Socket {
    /// One end of a socket pair within this process.
    #[must_use]
    pub fn unix(stream: UnixStream) -> Self {
        Self(SocketKind::Unix(stream))
    }

    /// The placeholder of a client in this process that exchanges no bytes. It has no input, and discards its output.
    /// It has ended once the receiver of `owner` is dropped.
    #[must_use]
    pub fn absent(owner: watch::Sender<()>) -> Self {
        Self(SocketKind::Absent(owner))
    }

    /// The peer's IP address, if it has one.
    #[must_use]
    pub fn peer_ip(&self) -> Option<IpAddr> {
        let stream = match &self.0 {
            SocketKind::Tcp(stream) => stream,
            SocketKind::Layered(layered) => match &layered.raw {
                RawSocket::Tcp(stream) => stream,
                RawSocket::Unix(_) => return None,
            },
            SocketKind::Unix(_) | SocketKind::Absent(_) => return None,
        };
        stream.peer_addr().ok().map(|address| address.ip().to_canonical())
    }

    /// The names in the client's verified certificate. `tls` is the result of this socket's handshake.
    ///
    /// Each call parses the certificate, so connections do not store the names.
    #[must_use]
    pub fn client_certificate_names(&self, tls: Option<&TlsInfo>) -> Option<CertificateNames> {
        if let Some(name) = tls?.certificate.as_ref()?.proxied_name() {
            return Some(CertificateNames { subject: None, common_name: Some(name.to_owned()) });
        }
        let SocketKind::Layered(layered) = &self.0 else { return None };
        CertificateNames::parse(layered.layers.lock().tls()?.peer_certificates()?.first()?)
    }

    /// The channel binding `tls-server-end-point` of an outgoing TLS connection.
    #[must_use]
    pub fn channel_binding(&self) -> Option<Vec<u8>> {
        let SocketKind::Layered(layered) = &self.0 else { return None };
        crate::certificate::end_point_hash(layered.layers.lock().tls()?.peer_certificates()?.first()?)
    }

    /// Creates a socket that carries MQTT directly, without TLS or WebSocket.
    pub(super) fn plain(raw: RawSocket) -> Self {
        Self(match raw {
            RawSocket::Tcp(stream) => SocketKind::Tcp(stream),
            RawSocket::Unix(stream) => SocketKind::Unix(stream),
        })
    }

    /// Creates a socket that carries MQTT through TLS, WebSocket or both.
    pub(super) fn layered(raw: RawSocket, layers: Layers) -> Self {
        Self(SocketKind::Layered(Box::new(LayeredSocket { raw, layers: Mutex::new(layers) })))
    }

    /// Reads MQTT bytes; `Ok(0)` is the end of the stream.
    #[inline]
    pub fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            SocketKind::Tcp(stream) => net::receive(stream, buffer),
            SocketKind::Unix(stream) => net::receive(stream, buffer),
            SocketKind::Absent(_) => Err(io::ErrorKind::WouldBlock.into()),
            SocketKind::Layered(layered) => {
                let raw = &layered.raw;
                layered.layers.lock().read(raw, buffer, |raw, into| raw.receive(into))
            }
        }
    }

    /// Like [`Self::try_read`], even if the runtime has not reported the socket as readable.
    pub fn try_read_unannounced(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            SocketKind::Tcp(stream) => net::receive_unannounced(stream, buffer),
            SocketKind::Unix(stream) => net::receive_unannounced(stream, buffer),
            SocketKind::Absent(_) => Err(io::ErrorKind::WouldBlock.into()),
            SocketKind::Layered(layered) => {
                let raw = &layered.raw;
                layered.layers.lock().read(raw, buffer, |raw, into| raw.receive_unannounced(into))
            }
        }
    }

    /// Writes MQTT bytes and returns how many were accepted. The TLS or WebSocket layer may buffer accepted bytes,
    /// which [`Self::try_flush`] sends.
    #[inline]
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.0 {
            SocketKind::Tcp(stream) => stream.try_write(bytes),
            SocketKind::Unix(stream) => stream.try_write(bytes),
            SocketKind::Absent(_) => Ok(bytes.len()),
            SocketKind::Layered(layered) => layered.layers.lock().write(&layered.raw, &[IoSlice::new(bytes)]),
        }
    }

    /// Like [`Self::try_write_vectored`], even if the runtime has not reported the socket as writable. A socket without
    /// layers writes only the first slice.
    pub fn try_write_unannounced(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let first = slices.first().map_or(&[][..], |first| first);
        match &self.0 {
            SocketKind::Tcp(stream) => net::send_unannounced(stream, first),
            SocketKind::Unix(stream) => net::send_unannounced(stream, first),
            SocketKind::Absent(_) => Ok(first.len()),
            SocketKind::Layered(layered) => {
                layered.layers.lock().write_with(&layered.raw, slices, RawSocket::send_unannounced)
            }
        }
    }

    /// The number of bytes that the TLS and WebSocket layers have written to the socket. Wraps around on overflow.
    /// `None` for plain MQTT.
    #[must_use]
    pub fn written_by_layers(&self) -> Option<u32> {
        match &self.0 {
            SocketKind::Layered(layered) => Some(layered.layers.lock().bytes_written()),
            _ => None,
        }
    }

    /// Like [`Self::try_write`], for several buffers.
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.0 {
            SocketKind::Tcp(stream) => stream.try_write_vectored(slices),
            SocketKind::Unix(stream) => stream.try_write_vectored(slices),
            SocketKind::Absent(_) => Ok(slices.iter().map(|slice| slice.len()).sum()),
            SocketKind::Layered(layered) => layered.layers.lock().write(&layered.raw, slices),
        }
    }

    /// Writes pending output of the layers. `WouldBlock` if not everything could be sent.
    #[inline]
    pub fn try_flush(&self) -> io::Result<()> {
        match &self.0 {
            SocketKind::Layered(layered) => layered.layers.lock().flush(&layered.raw),
            _ => Ok(()),
        }
    }

    /// Whether the TLS or WebSocket layer has buffered output that is not written to the socket yet.
    #[inline]
    #[must_use]
    pub fn holds_back(&self) -> bool {
        match &self.0 {
            SocketKind::Layered(layered) => layered.layers.lock().has_pending_output(),
            _ => false,
        }
    }

    /// The number of bytes received of an incomplete WebSocket message. They cannot be read yet.
    #[inline]
    #[must_use]
    pub fn unfinished(&self) -> usize {
        match &self.0 {
            SocketKind::Layered(layered) => layered.layers.lock().partial_message_bytes(),
            _ => 0,
        }
    }

    /// The approximate number of bytes buffered for incomplete TLS records and WebSocket messages.
    #[inline]
    #[must_use]
    pub fn held(&self) -> usize {
        match &self.0 {
            SocketKind::Layered(layered) => layered.layers.lock().partial_input_bytes(),
            _ => 0,
        }
    }

    /// Ready when there may be something to read.
    #[inline]
    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.0 {
            SocketKind::Tcp(stream) => stream.poll_read_ready(context),
            SocketKind::Unix(stream) => stream.poll_read_ready(context),
            SocketKind::Absent(_) => Poll::Pending,
            SocketKind::Layered(layered) if layered.layers.lock().has_input() => Poll::Ready(Ok(())),
            SocketKind::Layered(layered) => layered.raw.poll_read_ready(context),
        }
    }

    /// Ready when the socket can be written to.
    pub fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.0 {
            SocketKind::Tcp(stream) => stream.poll_write_ready(context),
            SocketKind::Unix(stream) => stream.poll_write_ready(context),
            SocketKind::Absent(_) => Poll::Ready(Ok(())),
            SocketKind::Layered(layered) => layered.raw.poll_write_ready(context),
        }
    }

    /// Waits until there may be something to read.
    pub async fn readable(&self) -> io::Result<()> {
        poll_fn(|context| self.poll_read_ready(context)).await
    }

    /// Waits until the socket can be written to.
    pub async fn writable(&self) -> io::Result<()> {
        poll_fn(|context| self.poll_write_ready(context)).await
    }

    /// Whether the peer has closed the connection or its sending direction.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        match &self.0 {
            SocketKind::Tcp(stream) => net::has_ended(stream),
            SocketKind::Unix(stream) => net::has_ended(stream),
            SocketKind::Absent(owner) => owner.is_closed(),
            SocketKind::Layered(layered) => layered.raw.has_ended(),
        }
    }

    /// Raises the size limit for WebSocket frames to `bytes`, but to at least 64 MiB, because a frame may hold many
    /// packets. The initial limit, before CONNECT, is low.
    pub fn allow_frames(&self, bytes: usize) {
        if let SocketKind::Layered(layered) = &self.0 {
            layered.layers.lock().raise_frame_limit(bytes);
        }
    }

    /// Sends the WebSocket close frame and the TLS `close_notify` alert, if those layers exist, and shuts down the
    /// writing direction.
    pub fn finish(&self) {
        match &self.0 {
            SocketKind::Tcp(stream) => net::shutdown_write(stream),
            SocketKind::Unix(stream) => net::shutdown_write(stream),
            SocketKind::Absent(_) => {}
            SocketKind::Layered(layered) => {
                layered.layers.lock().close(&layered.raw);
                layered.raw.shutdown_write();
            }
        }
    }

    /// Shuts down both directions, even if other handles to the socket exist.
    pub fn shutdown(&self) {
        match &self.0 {
            SocketKind::Tcp(stream) => net::shutdown(stream),
            SocketKind::Unix(stream) => net::shutdown(stream),
            SocketKind::Absent(_) => {}
            SocketKind::Layered(layered) => {
                layered.layers.lock().close(&layered.raw);
                layered.raw.shutdown();
            }
        }
    }
}
