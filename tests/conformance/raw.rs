//! A client that exposes the undecoded bytes, for statements about packet sizes and length fields.

use crate::support::wire::{field, packet};
use crate::support::{Broker, Connect, ms, secs};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

/// An MQTT client that returns packets as undecoded bytes.
pub(crate) struct RawClient {
    stream: TcpStream,
    read_buffer: Vec<u8>,
}

impl RawClient {
    /// Opens a connection and sends the CONNECT, without reading the response.
    pub(crate) fn open(broker: &Broker, connect: &Connect) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", broker.port())).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut raw = Self { stream, read_buffer: Vec::new() };
        raw.send(&connect.encode());
        raw
    }

    /// Sends the bytes, ignoring the error if the broker has already closed the connection.
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).ok();
    }

    /// Reads packets until the connection is idle. Each returned packet includes its fixed header.
    pub(crate) fn read_until_idle(&mut self) -> Vec<Vec<u8>> {
        let mut timeout = secs(5);
        while self.read_into_buffer(timeout) {
            timeout = ms(150);
        }
        self.take_packets()
    }

    /// Waits for a packet of this type and drops others.
    #[track_caller]
    pub(crate) fn wait_for_packet_type(&mut self, kind: u8) {
        while !self.take_packets().iter().any(|packet| packet[0] >> 4 == kind) {
            assert!(self.read_into_buffer(secs(10)), "no packet of kind {kind}");
        }
    }

    /// Reads packets until the broker closes.
    #[track_caller]
    pub(crate) fn read_until_closed(&mut self) -> Vec<Vec<u8>> {
        while self.read_into_buffer(secs(10)) {}
        let mut one = [0];
        assert!(!matches!(self.stream.read(&mut one), Err(e) if e.kind() == ErrorKind::WouldBlock), "still open");
        self.take_packets()
    }

    fn read_into_buffer(&mut self, limit: Duration) -> bool {
        let mut chunk = [0; 4096];
        self.stream.set_read_timeout(Some(limit)).unwrap();
        match self.stream.read(&mut chunk) {
            Ok(0) | Err(_) => false,
            Ok(n) => {
                self.read_buffer.extend_from_slice(&chunk[..n]);
                true
            }
        }
    }

    /// Removes the complete packets from the buffer.
    fn take_packets(&mut self) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        while let Some(size) = first_packet_size(&self.read_buffer) {
            packets.push(self.read_buffer.drain(..size).collect());
        }
        packets
    }
}

/// Returns the size of the first packet in `bytes`, or `None` if that packet is incomplete.
fn first_packet_size(bytes: &[u8]) -> Option<usize> {
    let (mut length, mut at) = (0, 1);
    loop {
        let byte = *bytes.get(at)?;
        length |= usize::from(byte & 127) << (7 * (at - 1));
        at += 1;
        if byte < 128 {
            return (bytes.len() >= at + length).then_some(at + length);
        }
    }
}

/// Builds a CONNECT with these flags. `rest` holds the payload fields, which follow the keep alive and, in v5, an empty
/// property block.
pub(crate) fn connect_packet(version: u8, flags: u8, rest: &[&[u8]]) -> Vec<u8> {
    let mut body = field(if version == 3 { b"MQIsdp" } else { b"MQTT" });
    body.extend([version, flags, 0, 60]);
    if version == 5 {
        body.push(0);
    }
    rest.iter().for_each(|part| body.extend_from_slice(part));
    packet(0x10, &body)
}
