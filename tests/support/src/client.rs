//! A scripted MQTT client on a plain socket. It sends exactly the given bytes and reads packet by packet.

use super::wire::{self, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, Prop, Publish, V5, V31};
use super::{SILENCE_TIMEOUT, Stream, WAIT_TIMEOUT, secs};
use socket2::{Domain, Socket, Type};
use std::collections::VecDeque;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Read {
    /// A complete packet.
    Packet(Packet),
    /// The connection is closed, by FIN or RST.
    Closed,
    /// No complete packet arrived in time.
    Timeout,
}

/// One connection to the broker.
#[derive(Debug)]
pub struct Client {
    stream: Stream,
    bytes: Vec<u8>,
    version: u8,
    /// Packets that arrived while the client was waiting for a different one.
    buffered_packets: VecDeque<Packet>,
    next_packet_id: u16,
    /// Whether PUBLISH and PUBREL are acknowledged automatically when they are read.
    pub auto_ack: bool,
    /// The Session Present flag of the CONNACK.
    pub session_present: bool,
    /// The CONNACK's properties.
    pub connack: Vec<Prop>,
}

impl Client {
    /// Opens a TCP connection without sending CONNECT.
    #[track_caller]
    pub fn raw(port: u16, version: u8) -> Self {
        Self::raw_with(port, version, None).expect("TCP connect")
    }

    /// Like [`Self::raw`], but can limit the receive buffer, and returns an error instead of panicking.
    pub fn raw_with(port: u16, version: u8, receive_buffer: Option<usize>) -> std::io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        if let Some(n) = receive_buffer {
            socket.set_recv_buffer_size(n)?;
        }
        socket.connect_timeout(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into(), secs(5))?;
        socket.set_tcp_nodelay(true)?;
        let stream: TcpStream = socket.into();
        stream.set_write_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Self::over(Stream::Tcp(stream), version))
    }

    /// Wraps an open stream.
    pub fn over(stream: Stream, version: u8) -> Self {
        Self {
            stream,
            bytes: Vec::new(),
            version,
            buffered_packets: VecDeque::new(),
            next_packet_id: 0,
            auto_ack: true,
            session_present: false,
            connack: Vec::new(),
        }
    }

    /// The underlying stream.
    pub fn stream(&mut self) -> &mut Stream {
        &mut self.stream
    }

    /// Sends these bytes.
    #[track_caller]
    pub fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("write to the broker");
    }

    /// Sends these bytes. Returns false if the connection is closed.
    pub fn try_send(&mut self, bytes: &[u8]) -> bool {
        self.stream.write_all(bytes).is_ok()
    }

    /// Sends bytes given as hex digits. Write errors are ignored, because the broker may have closed the connection.
    pub fn send_hex(&mut self, digits: &str) {
        self.try_send(&wire::hex(digits));
    }

    /// A packet identifier that was not used on this connection.
    pub fn fresh_id(&mut self) -> u16 {
        self.next_packet_id = self.next_packet_id % 65_535 + 1;
        self.next_packet_id
    }

    /// Returns the next packet that was buffered earlier, or else reads one from the socket.
    pub fn read_packet(&mut self, limit: Duration) -> Read {
        match self.buffered_packets.pop_front() {
            Some(packet) => Read::Packet(packet),
            None => self.read_socket(limit),
        }
    }

    fn read_socket(&mut self, limit: Duration) -> Read {
        let deadline = Instant::now() + limit;
        loop {
            if let Some((packet, used)) = decode_first_packet(&self.bytes, self.version) {
                self.bytes.drain(..used);
                if self.auto_ack && self.acknowledge(&packet) {
                    continue;
                }
                return Read::Packet(packet);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Read::Timeout;
            }
            let mut chunk = [0; 16 * 1024];
            self.stream.socket().set_read_timeout(Some(left.max(Duration::from_millis(1)))).ok();
            match self.stream.read(&mut chunk) {
                Ok(0) => return Read::Closed,
                Ok(n) => self.bytes.extend_from_slice(&chunk[..n]),
                Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted) => {}
                Err(_) => return Read::Closed,
            }
        }
    }

    /// Acknowledges a packet. Returns true if the test does not need to see it.
    fn acknowledge(&mut self, packet: &Packet) -> bool {
        match packet {
            Packet::Publish(p) if p.qos == 1 => self.try_send(&ack_bytes(PUBACK, p.id)),
            Packet::Publish(p) if p.qos == 2 => self.try_send(&ack_bytes(PUBREC, p.id)),
            Packet::Ack { kind: PUBREL, id, .. } => {
                self.try_send(&ack_bytes(PUBCOMP, *id));
                return true;
            }
            _ => return false,
        };
        false
    }

    /// The next packet. Panics if none arrives or the connection is closed.
    #[track_caller]
    pub fn recv(&mut self) -> Packet {
        match self.read_packet(WAIT_TIMEOUT) {
            Read::Packet(packet) => packet,
            other => panic!("expected a packet, got {other:?}"),
        }
    }

    /// Reads until `take` accepts a packet, and returns its result. Other packets are buffered for later reads.
    #[track_caller]
    pub fn recv_where<T>(&mut self, what: &str, mut take: impl FnMut(&Packet) -> Option<T>) -> T {
        for at in 0..self.buffered_packets.len() {
            if let Some(found) = take(&self.buffered_packets[at]) {
                self.buffered_packets.remove(at);
                return found;
            }
        }
        loop {
            match self.read_socket(WAIT_TIMEOUT) {
                Read::Packet(packet) => match take(&packet) {
                    Some(found) => return found,
                    None => self.buffered_packets.push_back(packet),
                },
                other => panic!("waiting for {what}: {other:?}; put aside: {:?}", self.buffered_packets),
            }
        }
    }

    /// The next packet, which must be a PUBLISH.
    #[track_caller]
    pub fn expect_publish(&mut self) -> Publish {
        match self.recv() {
            Packet::Publish(publish) => publish,
            other => panic!("expected PUBLISH, got {other:?}"),
        }
    }

    /// The next packet, which must be a PUBLISH with this payload.
    #[track_caller]
    pub fn expect_payload(&mut self, payload: impl AsRef<[u8]>) -> Publish {
        let publish = self.expect_publish();
        let expected = String::from_utf8_lossy(payload.as_ref()).into_owned();
        assert_eq!(publish.text(), expected, "payload on {}", publish.topic);
        publish
    }

    /// The next packet, which must be this acknowledgement. Returns its reason code.
    #[track_caller]
    pub fn expect_ack(&mut self, kind: u8, id: u16) -> u8 {
        match self.recv() {
            Packet::Ack { kind: k, id: i, code, .. } if (k, i) == (kind, id) => code,
            other => panic!("expected acknowledgement {kind} of {id}, got {other:?}"),
        }
    }

    /// Sends PINGREQ, and expects PINGRESP followed by a short silence.
    #[track_caller]
    pub fn expect_nothing(&mut self) {
        self.expect_nothing_for(SILENCE_TIMEOUT);
    }

    /// Expects that nothing arrives for this long.
    #[track_caller]
    pub fn expect_nothing_for(&mut self, time: Duration) {
        self.send(&[0xc0, 0]);
        assert_eq!(self.recv(), Packet::Pingresp, "expected nothing but PINGRESP");
        let got = self.read_packet(time);
        assert_eq!(got, Read::Timeout, "expected nothing");
    }

    /// Sends PINGREQ and waits for PINGRESP. Other packets are buffered for later reads.
    #[track_caller]
    pub fn ping(&mut self) {
        self.send(&[0xc0, 0]);
        self.recv_where("PINGRESP", |p| (*p == Packet::Pingresp).then_some(()));
    }

    /// Expects the broker to close the connection. Returns the packets that arrived before.
    #[track_caller]
    pub fn expect_closed(&mut self) -> Vec<Packet> {
        self.expect_closed_within(WAIT_TIMEOUT)
    }

    /// Like [`Self::expect_closed`], with a custom timeout.
    #[track_caller]
    pub fn expect_closed_within(&mut self, limit: Duration) -> Vec<Packet> {
        let deadline = Instant::now() + limit;
        let mut seen = Vec::new();
        loop {
            match self.read_packet(deadline.saturating_duration_since(Instant::now())) {
                Read::Packet(packet) => seen.push(packet),
                Read::Closed => return seen,
                Read::Timeout => panic!("the broker did not close within {limit:?}; it sent {seen:?}"),
            }
        }
    }

    /// Returns all bytes that arrive until the broker closes the connection.
    #[track_caller]
    pub fn bytes_until_closed(&mut self) -> Vec<u8> {
        self.stream.socket().set_read_timeout(Some(WAIT_TIMEOUT)).expect("set the timeout");
        let mut bytes = std::mem::take(&mut self.bytes);
        match self.stream.read_to_end(&mut bytes) {
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                panic!("not closed: {bytes:x?}")
            }
            _ => bytes,
        }
    }

    /// Expects the broker to close the connection. In MQTT 5, a DISCONNECT with one of these codes must precede that.
    /// No other packet may arrive.
    #[track_caller]
    pub fn expect_disconnect(&mut self, codes: &[u8]) {
        let seen = self.expect_closed();
        match seen.as_slice() {
            [Packet::Disconnect { code, .. }] => assert!(codes.contains(code), "code {code:#x}, not of {codes:x?}"),
            [] if self.version != V5 => {}
            other => panic!("expected DISCONNECT {codes:x?} and close, got {other:?}"),
        }
    }

    /// Expects the broker to close the connection, optionally after a DISCONNECT with one of these codes.
    #[track_caller]
    pub fn expect_closed_by_broker(&mut self, codes: &[u8]) {
        match self.expect_closed().as_slice() {
            [] => {}
            [Packet::Disconnect { code, .. }] if codes.contains(code) => {}
            other => panic!("expected a closed connection, perhaps after DISCONNECT {codes:x?}, got {other:?}"),
        }
    }

    /// Subscribes to one filter; `options` is the QoS or the whole options byte. Returns the reason code.
    #[track_caller]
    pub fn subscribe(&mut self, filter: &str, options: u8) -> u8 {
        self.subscribe_many(&[(filter, options)], &[])[0]
    }

    /// Subscribes to several filters, with properties. Returns the reason codes.
    #[track_caller]
    pub fn subscribe_many(&mut self, filters: &[(&str, u8)], props: &[Prop]) -> Vec<u8> {
        let id = self.send_subscribe(filters, props);
        self.recv_where("SUBACK", |p| match p {
            Packet::Suback { id: i, codes, .. } if *i == id => Some(codes.clone()),
            _ => None,
        })
    }

    /// Sends a SUBSCRIBE without waiting. Returns its identifier.
    pub fn send_subscribe(&mut self, filters: &[(&str, u8)], props: &[Prop]) -> u16 {
        let id = self.fresh_id();
        let mut body = id.to_be_bytes().to_vec();
        if self.version == V5 {
            body.extend(wire::properties(props));
        }
        for (filter, options) in filters {
            body.extend(wire::field(filter.as_bytes()));
            body.push(*options);
        }
        self.try_send(&wire::packet(0x82, &body));
        id
    }

    /// Unsubscribes from one filter. Returns the reason code (0 for 3.1.1, which has none).
    #[track_caller]
    pub fn unsubscribe(&mut self, filter: &str) -> u8 {
        let id = self.fresh_id();
        let mut body = id.to_be_bytes().to_vec();
        if self.version == V5 {
            body.push(0);
        }
        body.extend(wire::field(filter.as_bytes()));
        self.send(&wire::packet(0xa2, &body));
        let codes = self.recv_where("UNSUBACK", |p| match p {
            Packet::Unsuback { id: i, codes, .. } if *i == id => Some(codes.clone()),
            _ => None,
        });
        codes.first().copied().unwrap_or(0)
    }

    /// Publishes and completes the exchange. Returns the reason code of PUBACK or PUBREC (0 at QoS 0).
    #[track_caller]
    pub fn publish(&mut self, topic: &str, payload: impl AsRef<[u8]>, qos: u8) -> u8 {
        self.publish_as(Publish::new(topic, payload).qos(qos))
    }

    /// Publishes a retained message and completes the exchange.
    #[track_caller]
    pub fn retain(&mut self, topic: &str, payload: impl AsRef<[u8]>, qos: u8) -> u8 {
        self.publish_as(Publish::new(topic, payload).qos(qos).retain())
    }

    /// Publishes this message and completes the exchange.
    #[track_caller]
    pub fn publish_as(&mut self, publish: Publish) -> u8 {
        let id = self.send_publish(publish.clone());
        match publish.qos {
            0 => 0,
            1 => self.wait_ack(PUBACK, id),
            _ => {
                let code = self.wait_ack(PUBREC, id);
                if code < 0x80 {
                    self.send(&ack_bytes(PUBREL, id));
                    assert_eq!(self.wait_ack(PUBCOMP, id), 0, "code of PUBCOMP");
                }
                code
            }
        }
    }

    /// Sends a PUBLISH without waiting, with a new identifier unless it has one.
    pub fn send_publish(&mut self, mut publish: Publish) -> u16 {
        if publish.qos > 0 && publish.id == 0 {
            publish.id = self.fresh_id();
        }
        self.try_send(&publish.encode(self.version));
        publish.id
    }

    /// Waits for this acknowledgement, and returns its reason code. Other packets are buffered for later reads.
    #[track_caller]
    pub fn wait_ack(&mut self, kind: u8, id: u16) -> u8 {
        self.recv_where(&format!("acknowledgement {kind} of {id}"), |p| match p {
            Packet::Ack { kind: k, id: i, code, .. } if (*k, *i) == (kind, id) => Some(*code),
            _ => None,
        })
    }

    /// Sends an acknowledgement.
    pub fn ack(&mut self, kind: u8, id: u16) {
        self.try_send(&ack_bytes(kind, id));
    }

    /// Sends DISCONNECT and waits until the broker has closed too.
    #[track_caller]
    pub fn disconnect(mut self) {
        self.send(&[0xe0, 0]);
        self.expect_closed();
    }

    /// Sends DISCONNECT with a reason code and properties (v5), and waits until the broker closes the connection.
    #[track_caller]
    pub fn disconnect_with(mut self, code: u8, props: &[Prop]) {
        let mut body = vec![code];
        body.extend(wire::properties(props));
        self.send(&wire::packet(0xe0, &body));
        self.expect_closed();
    }

    /// Closes with linger 0, so that the broker gets an RST.
    pub fn rst(self) {
        self.stream.socket().set_linger(Some(Duration::ZERO)).expect("set linger");
    }

    /// Closes without a DISCONNECT.
    pub fn fin(self) {
        self.stream.socket().shutdown(Shutdown::Both).ok();
    }

    /// Whether the session was present. Always true for MQTT 3.1, which has no Session Present flag.
    pub fn resumed(&self) -> bool {
        self.session_present || self.version == V31
    }

    /// The protocol version of this client.
    pub fn version(&self) -> u8 {
        self.version
    }

    /// Another handle on the same socket, for a thread that only writes.
    pub fn writer(&self) -> TcpStream {
        self.stream.try_clone()
    }
}

/// Decodes the first packet, if it is complete. Panics if it is invalid.
fn decode_first_packet(bytes: &[u8], version: u8) -> Option<(Packet, usize)> {
    if bytes.len() < 2 {
        return None;
    }
    wire::decode(bytes, version)
}

/// Encodes an acknowledgement with only a packet identifier, which is valid in every protocol version.
pub fn ack_bytes(kind: u8, id: u16) -> Vec<u8> {
    let flags = if kind == PUBREL { 2 } else { 0 };
    wire::packet(kind << 4 | flags, &id.to_be_bytes())
}
