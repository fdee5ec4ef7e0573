//! Handshakes of TLS and WebSocket, for incoming and outgoing connections.

use super::client_hello;
use super::layers::Layers;
use super::socket::RawSocket;
use rustls::Connection;
use std::io;

/// The size of each read from the socket during a handshake.
const READ_CHUNK_BYTES: usize = 2048;

/// Why a handshake failed.
#[derive(Debug)]
pub(super) enum HandshakeError {
    /// The peer closed the connection.
    Closed,
    Io(io::Error),
    Tls(rustls::Error),
    /// The shared memory limit for incomplete handshakes is reached.
    Full,
}

/// A callback that decides whether the given number of bytes of an incomplete handshake or packet may be buffered.
pub(crate) type MayHold<'a> = &'a (dyn Fn(usize) -> bool + Send + Sync);

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// A socket during its handshakes, with the TLS and WebSocket layers that are established so far.
pub(super) struct LayeredHandshake<'a> {
    pub(super) raw: RawSocket,
    pub(super) layers: Layers,
    may_hold: MayHold<'a>,
    /// The number of bytes received so far.
    received_bytes: usize,
}

impl<'a> LayeredHandshake<'a> {
    pub(super) fn new(raw: RawSocket, may_hold: MayHold<'a>) -> Self {
        Self { raw, layers: Layers::new(None), may_hold, received_bytes: 0 }
    }

    /// Reads the first record of a TLS client.
    pub(super) async fn read_client_hello(&self) -> Result<Vec<u8>, HandshakeError> {
        let mut record = Vec::new();
        loop {
            let (start, missing) = (record.len(), client_hello::missing_record_bytes(&record));
            if missing == 0 {
                return Ok(record);
            }
            self.raw.readable().await?;
            record.resize(start + missing, 0);
            let received = self.raw.receive(&mut record[start..]);
            record.truncate(start + received.as_ref().map_or(0, |count| *count));
            match received {
                Ok(_) if !(self.may_hold)(record.len()) => return Err(HandshakeError::Full),
                Ok(0) => return Err(HandshakeError::Closed),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error.into()),
                _ => {}
            }
        }
    }

    /// Runs the TLS handshake. `received` is the input that was already read. There must be no other layer yet.
    pub(super) async fn run_tls_handshake(&mut self, tls: Connection, received: &[u8]) -> Result<(), HandshakeError> {
        self.layers = Layers::new(Some(Box::new(tls)));
        if !received.is_empty() {
            self.process_input(received)?;
        }
        loop {
            self.flush().await?;
            if self.layers.tls().is_none_or(|tls| !tls.is_handshaking()) {
                return Ok(());
            }
            self.receive().await?;
        }
    }

    /// Waits for more input. The layers may still have no decoded bytes when this returns.
    pub(super) async fn receive_more(&mut self) -> Result<(), HandshakeError> {
        if self.layers.has_ended() {
            return Err(HandshakeError::Closed);
        }
        self.receive().await
    }

    /// Reads from the socket and passes the input through the layers.
    async fn receive(&mut self) -> Result<(), HandshakeError> {
        self.raw.readable().await?;
        // The buffer is created after the wait, so that it does not enlarge the future of a waiting connection.
        let mut buffer = [0; READ_CHUNK_BYTES];
        let count = match self.raw.receive(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            other => other?,
        };
        if count == 0 {
            return Err(HandshakeError::Closed);
        }
        self.received_bytes += count;
        if !(self.may_hold)(self.received_bytes) {
            return Err(HandshakeError::Full);
        }
        self.process_input(&buffer[..count])
    }

    fn process_input(&mut self, bytes: &[u8]) -> Result<(), HandshakeError> {
        if let Err(error) = self.layers.receive(bytes) {
            // Send the alert that explains the error, if possible.
            let _ = self.layers.flush(&self.raw);
            let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
            return Err(inner.cloned().map_or_else(|| error.into(), HandshakeError::Tls));
        }
        Ok(())
    }

    pub(super) async fn flush(&mut self) -> Result<(), HandshakeError> {
        loop {
            match self.layers.flush(&self.raw) {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.raw.writable().await?,
                Err(error) => return Err(error.into()),
            }
        }
    }
}
