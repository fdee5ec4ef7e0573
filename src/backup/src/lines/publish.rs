//! Publishes the retained messages of an export to any MQTT server, which retains them.

use crate::lines::Selector;
use crate::lines::line::Line;
use crate::lines::read::{Lines, check};
use crate::{ImportError, Selection, Source};
use nightjar_base::Wall;
use nightjar_config::Remote;
use nightjar_mqtt::{
    Ack, ConnAck, Connect, Delivery, Disconnect, Frame, Message, Packet, PacketType, QoS, ReasonCode, Version, decode,
    encode, encode_publish, frame, publish_size,
};
use nightjar_platform::{entropy, task};
use nightjar_transport::{DialTls, Socket, Target, dial};
use std::collections::VecDeque;
use std::io;
use std::time::Duration;

/// How long the server may take for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Messages that wait for an acknowledgement at a time, if the server takes so many.
const WINDOW: u16 = 100;
/// Their bytes.
const WINDOW_BYTES: usize = 16 << 20;
/// If the server closes at so many messages in a row, the messages are not the reason.
const MAX_CLOSINGS: u32 = 10;
const READ_BYTES: usize = 16 << 10;
/// Servers answer with short packets.
const MAX_ANSWER_BYTES: usize = 1 << 20;
/// How many refused topics are named.
const NAMED: usize = 10;

/// A server, and who connects to it.
#[derive(Clone, Debug)]
pub struct Server {
    /// Its address.
    pub address: Remote,
    /// TLS, if the address asks for it.
    pub tls: Option<DialTls>,
    /// The user name.
    pub username: Option<String>,
    /// The password.
    pub password: Option<Vec<u8>>,
}

/// What became of the messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// How many the server has taken.
    pub published: u64,
    /// Why it may have thrown some of them away all the same.
    pub unconfirmed: Option<&'static str>,
    /// How many of them went without their expiry and properties, which MQTT 3.1.1 does not have.
    pub stripped: u64,
    /// How many had expired.
    pub expired: u64,
    /// How many have topics that begin with `$`, which belong to each server.
    pub reserved: u64,
    /// How many it has refused, or cannot take.
    pub refused: u64,
    /// Some of them: the line, the topic, and why.
    pub reasons: Vec<String>,
    /// Lines that say that the export lacks something.
    pub damaged: u64,
}

/// Why a server cannot be used.
#[derive(Debug, thiserror::Error)]
enum ServerError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Dial(#[from] nightjar_transport::DialError),
    #[error("the server closed the connection")]
    Closed,
    #[error("timed out waiting for a response")]
    Timeout(#[from] task::Elapsed),
    #[error("invalid MQTT: {0}")]
    Decode(#[from] nightjar_mqtt::DecodeError),
    #[error("refused: {0}")]
    Refused(ReasonCode),
    #[error("expected a response to {0}, got {1}")]
    Unexpected(&'static str, &'static str),
}

impl ServerError {
    /// Whether the server has ended the connection, perhaps because of a message.
    fn is_closing(&self) -> bool {
        match self {
            Self::Io(error) => matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset),
            other => matches!(other, Self::Closed | Self::Refused(_)),
        }
    }
}

/// Publishes the selected retained messages of an export. `progress` receives the numbers of accepted and total messages.
///
/// # Errors
/// When the file is invalid, in which case nothing is published. When the server fails, the error reports the progress.
pub async fn publish_from(
    source: &mut Source,
    selection: &Selection,
    server: &Server,
    now: Wall,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Published, ImportError> {
    // The server applies its own topic limits.
    let counts = check(source, selection, None, &mut |_| {})?;
    let (mut lines, mut selector) = (Lines::open(source)?, Selector::new(selection));
    let failed = |what: String| ImportError::Server { server: server.address.to_string(), what };
    let connection = Connection::open(server).await.map_err(|error| failed(error.to_string()))?;
    let result = Published { damaged: counts.damaged, ..Published::default() };
    let mut publisher =
        Publisher { server, now, connection, in_flight: VecDeque::new(), last_id: 0, closings: 0, result };
    while let Some(line) = lines.next()? {
        let Line::Retained(line) = line else { continue };
        if !selector.takes_topic(&line.topic) {
            continue;
        }
        let message = line.message().map_err(|what| lines.wrong(what))?;
        if line.topic.starts_with('$') {
            publisher.result.reserved += 1;
        } else if message.is_expired(now) {
            publisher.result.expired += 1;
        } else if let Err(error) = publisher.publish(lines.number(), message).await {
            return Err(failed(publisher.explain(&error, counts.retained)));
        }
        progress(publisher.result.published, counts.retained);
    }
    match publisher.finish().await {
        Ok(()) => Ok(publisher.result),
        Err(error) => Err(failed(publisher.explain(&error, counts.retained))),
    }
}

/// A message that the server has not answered.
struct Unanswered {
    line: u64,
    message: Message,
    packet_id: u16,
}

impl Unanswered {
    fn name(&self) -> String {
        format!("line {}, {}", self.line, nightjar_telemetry::escape(self.message.topic()))
    }
}

struct Publisher<'a> {
    server: &'a Server,
    now: Wall,
    connection: Connection,
    /// In the order of their lines.
    in_flight: VecDeque<Unanswered>,
    last_id: u16,
    /// At how many messages in a row the server has closed.
    closings: u32,
    result: Published,
}

impl Publisher<'_> {
    async fn publish(&mut self, line: u64, message: Message) -> Result<(), ServerError> {
        self.last_id = self.last_id.checked_add(1).unwrap_or(1);
        let next = Unanswered { line, message, packet_id: self.last_id };
        if !self.connection.send(&next, self.now) {
            self.note_answer(&next, Err("the message exceeds the server's maximum packet size"));
            return Ok(());
        }
        self.in_flight.push_back(next);
        let bytes: usize = self.in_flight.iter().map(|of| of.message.size()).sum();
        if self.in_flight.len() >= self.connection.window || bytes >= WINDOW_BYTES {
            self.settle().await
        } else {
            Ok(())
        }
    }

    /// Waits until nothing is in flight. If the server closes, these messages are sent again one by one: the one at which it
    /// closes again is refused, and keeps no other from being taken.
    async fn settle(&mut self) -> Result<(), ServerError> {
        match self.wait_for_answers(0).await {
            Err(error) if error.is_closing() => self.connection = Connection::open(self.server).await?,
            done => return done,
        }
        while let Some(first) = self.in_flight.front() {
            let answered = match self.connection.send(first, self.now) {
                true => self.wait_for_answers(self.in_flight.len() - 1).await,
                false => Err(ServerError::Refused(ReasonCode::PacketTooLarge)),
            };
            match answered {
                Err(error) if error.is_closing() && self.closings < MAX_CLOSINGS => {
                    self.connection = Connection::open(self.server).await?;
                    self.closings += 1;
                    if let Some(first) = self.in_flight.pop_front() {
                        self.note_answer(&first, Err(&error.to_string()));
                    }
                }
                other => other?,
            }
        }
        Ok(())
    }

    /// Takes the server's answers until so many messages are `left` in flight.
    async fn wait_for_answers(&mut self, left: usize) -> Result<(), ServerError> {
        let is_acknowledged = self.connection.max_qos > QoS::AtMostOnce;
        if !is_acknowledged {
            // Packets are handled in order, so its answer stands for theirs.
            self.connection.add(&Packet::PingReq);
        }
        while self.in_flight.len() > left {
            self.connection.flush().await?;
            let (packet_id, outcome) = match self.connection.receive().await? {
                Answer::Refusal { packet_id, why } => (packet_id, Err(why)),
                Answer::Packet(Packet::PubAck(ack) | Packet::PubComp(ack)) => (ack.packet_id, Ok(())),
                Answer::Packet(Packet::PubRec(ack)) => {
                    self.connection.add(&Packet::PubRel(Ack::new(ack.packet_id, ReasonCode::Success)));
                    continue;
                }
                Answer::Packet(Packet::PingResp) if !is_acknowledged => {
                    let sent: Vec<_> = self.in_flight.drain(..self.in_flight.len() - left).collect();
                    sent.iter().for_each(|sent| self.note_answer(sent, Ok(())));
                    continue;
                }
                Answer::Packet(Packet::Disconnect(disconnect)) => return Err(ServerError::Refused(disconnect.reason)),
                Answer::Packet(other) => return Err(ServerError::Unexpected("PUBLISH", other.kind().name())),
            };
            let place = self.in_flight.iter().position(|of| of.packet_id == packet_id);
            if let Some(answered) = place.and_then(|place| self.in_flight.remove(place)) {
                self.note_answer(&answered, outcome);
            }
        }
        self.closings = 0;
        Ok(())
    }

    fn note_answer(&mut self, of: &Unanswered, outcome: Result<(), &str>) {
        let (result, Connection { version, max_qos, .. }) = (&mut self.result, &self.connection);
        if let Err(why) = outcome {
            result.refused += 1;
            if result.reasons.len() < NAMED {
                result.reasons.push(format!("{}: {why}", of.name()));
            }
            return;
        }
        result.published += 1;
        if *version != Version::V5 {
            result.unconfirmed = Some("the server uses MQTT 3.1.1, which cannot report rejected messages");
            result.stripped += u64::from(of.message.expires.is_some() || !of.message.properties().is_empty());
        } else if *max_qos == QoS::AtMostOnce {
            result.unconfirmed = Some("the server supports QoS 0 only, which has no acknowledgements");
        }
    }

    /// An error, and how far it came of `all` messages.
    fn explain(&self, error: &ServerError, all: u64) -> String {
        let Published { published, refused, .. } = self.result;
        let first =
            self.in_flight.front().map(|first| format!("; the first unacknowledged message is {}", first.name()));
        format!(
            "{error}: of {all} messages, the server accepted {published} and rejected {refused}{}",
            first.unwrap_or_default()
        )
    }

    /// Waits until the server has answered everything, and disconnects.
    async fn finish(&mut self) -> Result<(), ServerError> {
        self.settle().await?;
        self.connection.add(&Packet::Disconnect(Disconnect::new(ReasonCode::Success)));
        self.connection.flush().await?;
        self.connection.socket.finish();
        Ok(())
    }
}

/// A packet of the server.
enum Answer {
    /// An acknowledgement with a reason code from 0x80 on. Some servers use codes that MQTT does not allow there.
    Refusal {
        packet_id: u16,
        why: &'static str,
    },
    Packet(Packet),
}

impl Answer {
    fn decode(frame: &Frame<'_>, version: Version) -> Result<Self, ServerError> {
        match (frame.kind, frame.body) {
            (PacketType::PubAck | PacketType::PubRec | PacketType::PubComp, &[high, low, code @ 0x80..=0xff, ..]) => {
                let why = ReasonCode::from_u8(code).unwrap_or(ReasonCode::UnspecifiedError).text();
                Ok(Self::Refusal { packet_id: u16::from_be_bytes([high, low]), why })
            }
            _ => Ok(Self::Packet(decode(frame, version)?)),
        }
    }
}

struct Connection {
    socket: Socket,
    version: Version,
    input: Vec<u8>,
    output: Vec<u8>,
    /// What the server takes.
    max_qos: QoS,
    max_packet: usize,
    window: usize,
}

impl Connection {
    /// Connects by MQTT 5, or 3.1.1 if the server does not speak that.
    async fn open(server: &Server) -> Result<Self, ServerError> {
        match Self::open_as(Version::V5, server).await {
            Err(
                ServerError::Closed
                | ServerError::Decode(_)
                | ServerError::Refused(ReasonCode::UnsupportedProtocolVersion | ReasonCode::MalformedPacket),
            ) => Self::open_as(Version::V311, server).await,
            connected => connected,
        }
    }

    async fn open_as(version: Version, server: &Server) -> Result<Self, ServerError> {
        let address = &server.address;
        let target = Target {
            authority: address.authority(),
            server_name: address.host.clone(),
            tls: server.tls.clone(),
            path: address.scheme.websocket.then(|| address.path.clone()),
            subprotocol: "mqtt",
            max_frame: MAX_ANSWER_BYTES,
        };
        let socket = task::timeout(ANSWER_TIMEOUT, dial(&target)).await??;
        let (input, output) = Default::default();
        let (max_qos, max_packet, window) = (QoS::ExactlyOnce, usize::MAX, WINDOW.into());
        let mut connection = Self { socket, version, input, output, max_qos, max_packet, window };
        let mut connect = Connect::new(version, format!("nightjar-import-{:08x}", entropy::u64() >> 32));
        connect.username.clone_from(&server.username);
        connect.password.clone_from(&server.password);
        connection.add(&Packet::Connect(Box::new(connect)));
        connection.flush().await?;
        let connack: ConnAck = match connection.receive().await? {
            Answer::Packet(Packet::ConnAck(connack)) => *connack,
            Answer::Packet(other) => return Err(ServerError::Unexpected("CONNECT", other.kind().name())),
            Answer::Refusal { .. } => return Err(ServerError::Unexpected("CONNECT", "an acknowledgement")),
        };
        if connack.reason != ReasonCode::Success {
            return Err(ServerError::Refused(connack.reason));
        }
        let properties = connack.properties;
        if properties.retain_available == Some(false) {
            return Err(ServerError::Refused(ReasonCode::RetainNotSupported));
        }
        connection.max_qos = properties.maximum_qos.unwrap_or(max_qos);
        connection.max_packet = properties.maximum_packet_size.map_or(max_packet, |size| size as usize);
        connection.window = properties.receive_maximum.map_or(window, |most| window.min(most.into()));
        Ok(connection)
    }

    fn add(&mut self, packet: &Packet) {
        encode(packet, self.version, &mut self.output);
    }

    /// Adds a message to the output, unless it is too large for the server. At QoS 0 it could be thrown away without a word.
    fn send(&mut self, of: &Unanswered, now: Wall) -> bool {
        let qos = of.message.qos.max(QoS::AtLeastOnce).min(self.max_qos);
        let packet_id = if qos == QoS::AtMostOnce { 0 } else { of.packet_id };
        let (parts, delivery) =
            (of.message.parts(now), Delivery { qos, retain: true, packet_id, ..Delivery::default() });
        let fits = publish_size(self.version, &parts, &delivery) <= self.max_packet;
        if fits {
            encode_publish(self.version, &parts, &delivery, &mut self.output);
        }
        fits
    }

    /// Writes all output.
    async fn flush(&mut self) -> Result<(), ServerError> {
        let mut sent = 0;
        while sent < self.output.len() || self.socket.holds_back() {
            let written = match sent < self.output.len() {
                true => self.socket.try_write(&self.output[sent..]),
                false => self.socket.try_flush().map(|()| 0),
            };
            match written {
                Ok(count) => sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    task::timeout(ANSWER_TIMEOUT, self.socket.writable()).await??;
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.output.clear();
        Ok(())
    }

    /// Waits for the next packet.
    async fn receive(&mut self) -> Result<Answer, ServerError> {
        loop {
            if let Some(frame) = frame::peek(&self.input, MAX_ANSWER_BYTES, self.version)? {
                let (packet, size) = (Answer::decode(&frame, self.version)?, frame.size);
                self.input.drain(..size);
                return Ok(packet);
            }
            task::timeout(ANSWER_TIMEOUT, self.socket.readable()).await??;
            let length = self.input.len();
            self.input.resize(length + READ_BYTES, 0);
            let read = self.socket.try_read(&mut self.input[length..]);
            self.input.truncate(length + read.as_ref().copied().unwrap_or(0));
            match read {
                Ok(0) => return Err(ServerError::Closed),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Err(ServerError::Closed),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error.into()),
                _ => {}
            }
        }
    }
}
