//! A buffered MQTT connection.

use crate::MAX_RESPONSE_BYTES;
use nightjar_mqtt::{DecodeError, Packet, Version, decode, frame};
use nightjar_transport::Socket;
use std::io;

/// How many bytes are read from the socket at a time.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// The size of one write of small messages to a remote, which is less than a TCP segment. A broker that reads messages
/// field by field, as mosquitto does, is faster with less data in its buffer: 5.4 us per message instead of 6.3.
const SMALL_WRITE_BYTES: usize = 1000;

/// A bridge's connection to either this broker or the remote broker.
pub(super) struct MqttConnection {
    pub(super) socket: Socket,
    /// The read buffer. Reading directly into the caller's input would require zeroing its spare capacity each time.
    read_buffer: Vec<u8>,
    /// The bytes to send. Those before `output_offset` are already written to the socket.
    pub(super) output: Vec<u8>,
    output_offset: usize,
    /// How many bytes were written since the connection began.
    total_written_bytes: u64,
    writes_in_segments: bool,
    /// Whether the connection is plain TCP, without TLS or WebSocket.
    pub(super) is_plain_tcp: bool,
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
            read_buffer: vec![0; READ_BUFFER_BYTES],
            output: Vec::new(),
            output_offset: 0,
            total_written_bytes: 0,
            writes_in_segments: false,
            is_plain_tcp: false,
        }
    }

    /// Appends the available bytes to `input`.
    pub(super) fn read(&mut self, input: &mut Vec<u8>) -> Result<(), ConnectionError> {
        match self.socket.try_read(&mut self.read_buffer) {
            Ok(0) => return Err(ConnectionError::Closed),
            Ok(count) => input.extend_from_slice(&self.read_buffer[..count]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Sets whether the output is written in pieces of [`SMALL_WRITE_BYTES`]. This applies only to plain TCP.
    pub(super) fn set_writes_in_segments(&mut self, writes_in_segments: bool) {
        self.writes_in_segments = writes_in_segments;
    }

    /// How many bytes were written since the connection began.
    pub(super) fn total_written_bytes(&self) -> u64 {
        self.total_written_bytes
    }

    /// How many bytes of the output are not written yet.
    pub(super) fn unwritten_bytes(&self) -> usize {
        self.output.len() - self.output_offset
    }

    /// Whether output is pending, in this buffer or in a lower layer.
    pub(super) fn wants_write(&self) -> bool {
        self.unwritten_bytes() > 0 || self.socket.holds_back()
    }

    /// Writes as much as the socket accepts now.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let max_bytes = if self.writes_in_segments && self.is_plain_tcp { SMALL_WRITE_BYTES } else { usize::MAX };
        while self.unwritten_bytes() > 0 {
            let end = self.output_offset + self.unwritten_bytes().min(max_bytes);
            match self.socket.try_write(&self.output[self.output_offset..end]) {
                Ok(count) => {
                    self.output_offset += count;
                    self.total_written_bytes += count as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        if self.unwritten_bytes() == 0 {
            self.output_offset = 0;
            self.output.clear();
            self.output.shrink_to(READ_BUFFER_BYTES * 4);
        }
        match self.socket.try_flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }

    /// Writes all output and waits until the peer has closed the connection. Reconnecting earlier would be a session
    /// takeover, and the remote would publish the will.
    pub(super) async fn flush_and_await_close(&mut self) -> Result<(), ConnectionError> {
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

    /// Waits for the next packet, which must not exceed [`MAX_RESPONSE_BYTES`], and removes it from `input`.
    pub(super) async fn receive_packet(
        &mut self,
        version: Version,
        input: &mut Vec<u8>,
    ) -> Result<Packet, ConnectionError> {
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
