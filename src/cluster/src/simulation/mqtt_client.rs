//! A client's MQTT connection, packet by packet.

use nightjar_mqtt::{MAX_PACKET_SIZE, Packet, Version, decode, encode, frame};
use nightjar_platform::net::UnixStream;
use nightjar_platform::task;
use std::io::ErrorKind;
use std::time::Duration;

/// The result of waiting for the next packet on a connection.
#[derive(Debug)]
pub(super) enum Received {
    Packet(Packet),
    /// Nothing arrived in time.
    TimedOut,
    /// The connection is closed.
    Closed,
}

/// The client's end of a connection.
pub(super) struct MqttConnection {
    socket: UnixStream,
    read_buffer: Vec<u8>,
    is_closed: bool,
}

impl MqttConnection {
    pub(super) async fn new(socket: UnixStream) -> Self {
        // The runtime must poll the socket once before it can be written to.
        let is_closed = socket.writable().await.is_err();
        Self { socket, read_buffer: Vec::new(), is_closed }
    }

    /// Sends a packet. A failed or partial write marks the connection as closed.
    pub(super) fn send(&mut self, packet: &Packet) {
        let mut bytes = Vec::new();
        encode(packet, Version::V5, &mut bytes);
        self.is_closed |= self.socket.try_write(&bytes).ok() != Some(bytes.len());
    }

    /// Waits for the next packet.
    pub(super) async fn receive_within(&mut self, timeout: Duration) -> Received {
        task::timeout(timeout, self.receive()).await.unwrap_or(Received::TimedOut)
    }

    async fn receive(&mut self) -> Received {
        let mut buffer = [0; 4096];
        loop {
            if let Some(frame) = frame::peek(&self.read_buffer, MAX_PACKET_SIZE, Version::V5).unwrap() {
                let packet = decode(&frame, Version::V5).unwrap();
                let size = frame.size;
                self.read_buffer.drain(..size);
                return Received::Packet(packet);
            }
            if self.is_closed || self.socket.readable().await.is_err() {
                return Received::Closed;
            }
            match self.socket.try_read(&mut buffer) {
                Ok(0) => self.is_closed = true,
                Ok(count) => self.read_buffer.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(_) => self.is_closed = true,
            }
        }
    }
}
