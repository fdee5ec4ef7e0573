//! A buffered MQTT connection.

use crate::MAX_RESPONSE_BYTES;
use nightjar_mqtt::{DecodeError, Packet, Version, decode, frame};
use nightjar_transport::Socket;
use std::io;

/// Bytes read at a time.
const READ_BYTES: usize = 64 * 1024;
/// The size of one write of small messages to a remote, which is less than a TCP segment. A broker that reads messages
/// field by field, as mosquitto does, is faster with less data in its buffer: 5.4 us per message instead of 6.3.
const SEGMENT_BYTES: usize = 1000;

/// One of the two connections of a bridge.
pub(super) struct MqttConnection {
    pub(super) socket: Socket,
    /// The read buffer. Reading directly into the caller's input would require zeroing its spare capacity each time.
    chunk: Vec<u8>,
    /// The output. Bytes before `sent` are already written.
    pub(super) output: Vec<u8>,
    sent: usize,
    /// How many bytes were written since the connection began.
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
            chunk: vec![0; READ_BYTES],
            output: Vec::new(),
            sent: 0,
            written: 0,
            in_segments: false,
            is_plain: false,
        }
    }

    /// Appends the available bytes to `input`.
    pub(super) fn read(&mut self, input: &mut Vec<u8>) -> Result<(), ConnectionError> {
        match self.socket.try_read(&mut self.chunk) {
            Ok(0) => return Err(ConnectionError::Closed),
            Ok(count) => input.extend_from_slice(&self.chunk[..count]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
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

    /// Writes all output and waits until the peer has closed. A new connection before that would be a session takeover,
    /// and the remote would publish the will.
    pub(super) async fn finish(&mut self) -> Result<(), ConnectionError> {
        self.flush_all().await?;
        self.socket.finish();
        loop {
            self.socket.readable().await?;
            match self.read(&mut Vec::new()) {
                Err(ConnectionError::Closed) => return Ok(()),
                read => read?,
            }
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

    /// Waits for the next packet, which must be smaller than [`MAX_RESPONSE_BYTES`], and removes it from `input`.
    pub(super) async fn receive(&mut self, version: Version, input: &mut Vec<u8>) -> Result<Packet, ConnectionError> {
        loop {
            if let Some(frame) = frame::peek(input, MAX_RESPONSE_BYTES, version)? {
                let (packet, size) = (decode(&frame, version)?, frame.size);
                input.drain(..size);
                return Ok(packet);
            }
            self.socket.readable().await?;
            self.read(input)?;
        }
    }
}
