//! A buffered MQTT connection.

use nightjar_mqtt::{DecodeError, Packet, Version, decode, encode, frame};
use nightjar_transport::Socket;
use std::io;

/// Bytes read at a time.
const READ_BYTES: usize = 64 * 1024;
/// Bytes of small messages written at a time to a remote, less than fits into a TCP segment. A broker that reads
/// messages field by field, as mosquitto does, is faster with less data in its buffer: measured, 5.4 us a message
/// instead of 6.3.
const SEGMENT_BYTES: usize = 1000;
/// Size limit for an answer to one of the bridge's packets.
pub(super) const MAX_ANSWER_BYTES: usize = 1 << 20;

/// One of the two connections of a bridge.
pub(super) struct MqttConnection {
    pub(super) socket: Socket,
    /// Received bytes that are not handled yet.
    pub(super) input: Vec<u8>,
    /// What is read into. Room in `input` would have to be filled with zeros for each read.
    chunk: Vec<u8>,
    /// Output; bytes before `sent` are written already.
    pub(super) output: Vec<u8>,
    sent: usize,
    /// How many bytes were written since the beginning.
    written: u64,
    in_segments: bool,
    /// Plain TCP, without TLS or WebSocket.
    pub(super) is_plain: bool,
}

/// Why no packet was received.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the connection was closed")]
    Closed,
    #[error("invalid MQTT: {0}")]
    Decode(#[from] DecodeError),
}

impl MqttConnection {
    pub(super) fn new(socket: Socket) -> Self {
        Self {
            socket,
            input: Vec::new(),
            chunk: vec![0; READ_BYTES],
            output: Vec::new(),
            sent: 0,
            written: 0,
            in_segments: false,
            is_plain: false,
        }
    }

    /// Reads available bytes. False if there were none.
    pub(super) fn read(&mut self) -> Result<bool, ConnectionError> {
        match self.socket.try_read(&mut self.chunk) {
            Ok(0) => Err(ConnectionError::Closed),
            Ok(count) => {
                self.input.extend_from_slice(&self.chunk[..count]);
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes `count` handled bytes from the input. Frees the buffer if a large packet has left it large.
    pub(super) fn consume(&mut self, count: usize) {
        self.input.drain(..count);
        if self.input.is_empty() && self.input.capacity() > READ_BYTES * 4 {
            self.input = Vec::new();
        }
    }

    /// Whether a plain connection writes its output in small segments.
    pub(super) fn set_in_segments(&mut self, in_segments: bool) {
        self.in_segments = in_segments;
    }

    /// How many bytes were written since the connection began.
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Output that is not written yet.
    pub(super) fn pending_bytes(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Whether output is pending, in this buffer or in a lower layer.
    pub(super) fn wants_write(&self) -> bool {
        self.pending_bytes() > 0 || self.socket.holds_back()
    }

    /// Writes as much as the socket accepts now.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let max_bytes = if self.in_segments && self.is_plain { SEGMENT_BYTES } else { usize::MAX };
        while self.pending_bytes() > 0 {
            let end = self.sent + self.pending_bytes().min(max_bytes);
            match self.socket.try_write(&self.output[self.sent..end]) {
                Ok(count) => {
                    self.sent += count;
                    self.written += count as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        if self.pending_bytes() == 0 {
            self.sent = 0;
            self.output.clear();
            self.output.shrink_to(READ_BYTES * 4);
        }
        match self.socket.try_flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }

    /// Writes a packet and waits until it is sent.
    pub(super) async fn send(&mut self, packet: &Packet, version: Version) -> io::Result<()> {
        encode(packet, version, &mut self.output);
        self.flush_all().await
    }

    /// Sends a last packet and waits until the other side has closed. A new connection before that would be a session
    /// takeover, and the remote would publish the will.
    pub(super) async fn disconnect(&mut self, packet: &Packet, version: Version) -> Result<(), ConnectionError> {
        self.send(packet, version).await?;
        self.socket.finish();
        loop {
            self.socket.readable().await?;
            match self.read() {
                Err(ConnectionError::Closed) => return Ok(()),
                read => drop(read?),
            }
            self.input.clear();
        }
    }

    /// Waits until all output is written.
    pub(super) async fn flush_all(&mut self) -> io::Result<()> {
        loop {
            self.flush()?;
            if !self.wants_write() {
                return Ok(());
            }
            self.socket.writable().await?;
        }
    }

    /// Waits for the next packet, which must be smaller than [`MAX_ANSWER_BYTES`].
    pub(super) async fn receive(&mut self, version: Version) -> Result<Packet, ConnectionError> {
        loop {
            if let Some(frame) = frame::peek(&self.input, MAX_ANSWER_BYTES, version)? {
                let (packet, size) = (decode(&frame, version)?, frame.size);
                self.consume(size);
                return Ok(packet);
            }
            self.socket.readable().await?;
            self.read()?;
        }
    }
}
