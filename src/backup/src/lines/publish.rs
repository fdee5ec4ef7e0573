//! Publishes the retained messages of an export to any MQTT server, with the RETAIN flag set.

mod lookup;

use crate::lines::Selector;
use crate::lines::conflicts::{Conflicts, ImportMode};
use crate::lines::line::Line;
use crate::lines::read::{ExportReader, validate_export};
use crate::{ImportError, Selection, Source};
use lookup::{Answer, Lookup, MAX_TOPICS_PER_LOOKUP, SILENCE};
use nightjar_base::{Wall, fnv1a};
use nightjar_config::Remote;
use nightjar_mqtt::{
    Ack, ConnAck, Connect, Delivery, Disconnect, Frame, Message, Packet, PacketType, QoS, ReasonCode, Version, decode,
    encode, encode_publish, frame, publish_size,
};
use nightjar_platform::{entropy, task};
use nightjar_transport::{DialTls, Socket, Target, dial};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::time::Duration;

/// The timeout for each response from the server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a merge waits for a retained message that the server must have. It is shorter than [`RESPONSE_TIMEOUT`],
/// so that a server that hides the message is not reported as silent.
const MERGE_MARKER_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of unacknowledged messages. The server's Receive Maximum can lower it.
const MAX_IN_FLIGHT: u16 = 100;
/// The maximum total size of unacknowledged messages.
const MAX_IN_FLIGHT_BYTES: usize = 16 << 20;
/// If the server disconnects on more than this many messages in a row, the import assumes that the server is at fault
/// rather than the messages.
const MAX_CONSECUTIVE_DISCONNECTS: u32 = 10;
const READ_BUFFER_BYTES: usize = 16 << 10;
/// The maximum size of a packet on the publishing connection, which receives only short responses.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The maximum number of rejected messages listed in the result.
const MAX_LISTED_REJECTIONS: usize = 10;

/// The address of an MQTT server, and the credentials for it.
#[derive(Clone, Debug)]
pub struct Server {
    /// The server's address.
    pub address: Remote,
    /// The TLS settings, if the address requires TLS.
    pub tls: Option<DialTls>,
    /// The user name.
    pub username: Option<String>,
    /// The password.
    pub password: Option<Vec<u8>>,
}

/// The outcome of publishing an export.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// The number of messages that the server accepted.
    pub published: u64,
    /// Why the server may have silently discarded some accepted messages, if that is possible.
    pub unconfirmed: Option<&'static str>,
    /// The number of messages sent without their expiry and properties, which MQTT 3.1.1 does not support.
    pub stripped: u64,
    /// The number of messages skipped because they had expired.
    pub expired: u64,
    /// The number of messages skipped because their topics start with `$`, which is reserved for the server.
    pub reserved: u64,
    /// The number of messages that the server rejected, or that exceed its maximum packet size.
    pub refused: u64,
    /// The line, topic and reason for the first few rejected messages.
    pub reasons: Vec<String>,
    /// The number of `damage` lines, which report data missing from the export.
    pub damaged: u64,
}

/// An error in the communication with the server.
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
    #[error("the server did not return the retained message of {0}: check that the user may read this topic")]
    Unreadable(String),
    #[error("a subscription was refused: {0}")]
    Denied(&'static str),
}

impl ServerError {
    /// Whether the server has ended the connection, perhaps because of a message.
    fn is_disconnect(&self) -> bool {
        match self {
            Self::Io(error) => matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset),
            other => matches!(other, Self::Closed | Self::Refused(_)),
        }
    }
}

/// Publishes the selected retained messages of an export. `progress` receives the numbers of accepted and total
/// messages.
///
/// # Errors
/// When the file is invalid, in which case nothing is published. When the server fails, the error reports the progress.
pub async fn publish(
    source: &mut Source,
    (selection, mode): (&Selection, ImportMode),
    server: &Server,
    now: Wall,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(Published, Conflicts), ImportError> {
    // The server applies its own topic limits.
    let counts = validate_export(source, selection, None, &mut |_| {})?;
    let (mut lines, mut selector) = (ExportReader::open(source)?, Selector::new(selection));
    let failed = |what: String| ImportError::Server { server: server.address.to_string(), what };
    let connection = Connection::open(server, MAX_RESPONSE_BYTES).await.map_err(|error| failed(error.to_string()))?;
    let result = Published { damaged: counts.damaged, ..Published::default() };
    let mut publisher = Publisher {
        server,
        mode,
        now,
        connection,
        lookup: None,
        batch: Vec::new(),
        conflicts: Conflicts::default(),
        in_flight: VecDeque::new(),
        last_packet_id: 0,
        consecutive_disconnects: 0,
        summary: result,
    };
    while let Some(line) = lines.next()? {
        let Line::Retained(line) = line else { continue };
        if !selector.selects_topic(&line.topic) {
            continue;
        }
        let message = line.to_message().map_err(|what| lines.error_at_current_line(what))?;
        if line.topic.starts_with('$') {
            publisher.summary.reserved += 1;
        } else if message.is_expired(now) {
            publisher.summary.expired += 1;
        } else if let Err(error) = publisher.add_to_batch(lines.line_number(), message).await {
            return Err(failed(publisher.describe_error(&error, counts.retained)));
        }
        progress(publisher.summary.published, counts.retained);
    }
    match publisher.finish().await {
        Ok(()) => Ok((publisher.summary, publisher.conflicts)),
        Err(error) => Err(failed(publisher.describe_error(&error, counts.retained))),
    }
}

/// A message that the server has not acknowledged yet.
struct InFlightMessage {
    line_number: u64,
    message: Message,
    packet_id: u16,
    /// Whether the server has another value on the topic.
    replaces_value: bool,
}

impl InFlightMessage {
    fn line_and_topic(&self) -> String {
        format!("line {}, {}", self.line_number, nightjar_telemetry::escape(self.message.topic()))
    }
}

struct Publisher<'a> {
    server: &'a Server,
    mode: ImportMode,
    now: Wall,
    connection: Connection,
    lookup: Option<Lookup>,
    /// The messages whose topics have yet to be looked up.
    batch: Vec<InFlightMessage>,
    conflicts: Conflicts,
    /// The unacknowledged messages, in line order.
    in_flight: VecDeque<InFlightMessage>,
    last_packet_id: u16,
    /// The number of consecutive messages on which the server has disconnected.
    consecutive_disconnects: u32,
    summary: Published,
}

impl Publisher<'_> {
    async fn add_to_batch(&mut self, line_number: u64, message: Message) -> Result<(), ServerError> {
        self.last_packet_id = self.last_packet_id.checked_add(1).unwrap_or(1);
        let packet_id = self.last_packet_id;
        self.batch.push(InFlightMessage { line_number, message, packet_id, replaces_value: false });
        let bytes: usize = self.batch.iter().map(|pending| pending.message.size()).sum();
        if self.batch.len() >= MAX_TOPICS_PER_LOOKUP || bytes >= MAX_IN_FLIGHT_BYTES {
            self.publish_batch().await?;
        }
        Ok(())
    }

    /// Compares the batch with the server's retained messages, and publishes the messages that the mode allows.
    async fn publish_batch(&mut self) -> Result<(), ServerError> {
        let mut batch = VecDeque::from(std::mem::take(&mut self.batch));
        let mut answers = self.look_up(&batch).await?;
        while let Some(mut next) = batch.pop_front() {
            let is_same = |hash: &u64| *hash == fnv1a(next.message.payload());
            match (self.mode, answers.get(next.message.topic())) {
                (ImportMode::Merge, Some(Answer::Value(hash))) if is_same(hash) => self.conflicts.duplicates += 1,
                (ImportMode::Merge, Some(Answer::Value(_))) => self.conflicts.kept_retained += 1,
                (ImportMode::Merge, Some(Answer::Denied(why))) => {
                    self.record_outcome(&next, Err(&format!("--merge cannot subscribe to the topic: {why}")));
                }
                (_, answer) => {
                    next.replaces_value = matches!(answer, Some(Answer::Value(hash)) if !is_same(hash));
                    let lacks_marker = self.lookup.as_ref().is_some_and(|lookup| !lookup.has_marker());
                    self.publish(next).await?;
                    if lacks_marker {
                        // Silence is weak evidence, so only one message relies on it. That message is the marker for
                        // another lookup of the others.
                        self.drain_in_flight().await?;
                        if self.lookup.as_ref().is_some_and(Lookup::has_marker) {
                            answers = self.look_up(&batch).await?;
                        }
                    }
                }
            }
        }
        // A merge publishes at once, because a value that is retained after the lookup would be overwritten.
        if self.mode == ImportMode::Merge { self.drain_in_flight().await } else { Ok(()) }
    }

    /// Reads the server's retained messages on the topics of `batch`. Only a merge depends on them, so a failure
    /// otherwise just ends the lookups.
    async fn look_up(&mut self, batch: &VecDeque<InFlightMessage>) -> Result<HashMap<String, Answer>, ServerError> {
        if batch.is_empty() || self.conflicts.unchecked.is_some() {
            return Ok(HashMap::new());
        }
        let mut topics: Vec<&str> = batch.iter().map(|pending| pending.message.topic()).collect();
        topics.sort_unstable();
        topics.dedup();
        let is_merge = self.mode == ImportMode::Merge;
        let read = async {
            let marker_timeout = if is_merge { MERGE_MARKER_TIMEOUT } else { SILENCE };
            match &mut self.lookup {
                Some(lookup) => lookup.read(&topics).await,
                closed => closed.insert(Lookup::open(self.server, marker_timeout).await?).read(&topics).await,
            }
        };
        let answers = read.await;
        if is_merge {
            return answers;
        }
        let denial = |answer: &Answer| match answer {
            Answer::Denied(why) => Some(ServerError::Denied(why).to_string()),
            Answer::Value(_) => None,
        };
        self.conflicts.unchecked = match &answers {
            Ok(answers) => answers.values().find_map(denial),
            Err(error) => Some(error.to_string()),
        };
        self.lookup.take_if(|_| self.conflicts.unchecked.is_some());
        Ok(answers.unwrap_or_default())
    }

    async fn publish(&mut self, next: InFlightMessage) -> Result<(), ServerError> {
        if !self.connection.buffer_publish(&next, self.now) {
            self.record_outcome(&next, Err("the message exceeds the server's maximum packet size"));
            return Ok(());
        }
        self.in_flight.push_back(next);
        let bytes: usize = self.in_flight.iter().map(|pending| pending.message.size()).sum();
        if self.in_flight.len() >= self.connection.max_in_flight || bytes >= MAX_IN_FLIGHT_BYTES {
            self.drain_in_flight().await
        } else {
            Ok(())
        }
    }

    /// Waits until no message is in flight. If the server disconnects, the messages are resent one at a time. A message
    /// that causes another disconnect counts as rejected, so that it does not block the others.
    async fn drain_in_flight(&mut self) -> Result<(), ServerError> {
        match self.wait_for_responses(0).await {
            Err(error) if error.is_disconnect() => self.reconnect().await?,
            done => return done,
        }
        while let Some(first) = self.in_flight.front() {
            let answered = match self.connection.buffer_publish(first, self.now) {
                true => self.wait_for_responses(self.in_flight.len() - 1).await,
                false => Err(ServerError::Refused(ReasonCode::PacketTooLarge)),
            };
            match answered {
                Err(error) if error.is_disconnect() && self.consecutive_disconnects < MAX_CONSECUTIVE_DISCONNECTS => {
                    self.reconnect().await?;
                    self.consecutive_disconnects += 1;
                    if let Some(first) = self.in_flight.pop_front() {
                        self.record_outcome(&first, Err(&error.to_string()));
                    }
                }
                other => other?,
            }
        }
        Ok(())
    }

    async fn reconnect(&mut self) -> Result<(), ServerError> {
        self.connection = Connection::open(self.server, MAX_RESPONSE_BYTES).await?;
        Ok(())
    }

    /// Processes responses until only `remaining` messages are in flight.
    async fn wait_for_responses(&mut self, remaining: usize) -> Result<(), ServerError> {
        let is_acknowledged = self.connection.max_qos > QoS::AtMostOnce;
        if !is_acknowledged {
            // The server handles packets in order, so the PINGRESP confirms the preceding QoS 0 messages.
            self.connection.buffer_packet(&Packet::PingReq);
        }
        while self.in_flight.len() > remaining {
            self.connection.flush().await?;
            let (packet_id, outcome) = match self.connection.receive().await? {
                Response::Rejection { packet_id, why } => (packet_id, Err(why)),
                Response::Packet(Packet::PubAck(ack) | Packet::PubComp(ack)) => (ack.packet_id, Ok(())),
                Response::Packet(Packet::PubRec(ack)) => {
                    self.connection.buffer_packet(&Packet::PubRel(Ack::new(ack.packet_id, ReasonCode::Success)));
                    continue;
                }
                Response::Packet(Packet::PingResp) if !is_acknowledged => {
                    let sent: Vec<_> = self.in_flight.drain(..self.in_flight.len() - remaining).collect();
                    sent.iter().for_each(|sent| self.record_outcome(sent, Ok(())));
                    continue;
                }
                Response::Packet(Packet::Disconnect(disconnect)) => {
                    return Err(ServerError::Refused(disconnect.reason));
                }
                Response::Packet(other) => return Err(ServerError::Unexpected("PUBLISH", other.kind().name())),
            };
            let index = self.in_flight.iter().position(|pending| pending.packet_id == packet_id);
            if let Some(answered) = index.and_then(|index| self.in_flight.remove(index)) {
                self.record_outcome(&answered, outcome);
            }
        }
        self.consecutive_disconnects = 0;
        Ok(())
    }

    fn record_outcome(&mut self, pending: &InFlightMessage, outcome: Result<(), &str>) {
        let (result, Connection { mqtt_version: version, max_qos, .. }) = (&mut self.summary, &self.connection);
        if let Err(why) = outcome {
            result.refused += 1;
            if result.reasons.len() < MAX_LISTED_REJECTIONS {
                result.reasons.push(format!("{}: {why}", pending.line_and_topic()));
            }
            return;
        }
        result.published += 1;
        let message = &pending.message;
        if pending.replaces_value {
            self.conflicts.record_replaced(message.topic());
        }
        if let Some(lookup) = &mut self.lookup {
            lookup.offer_marker(message.topic(), message.expires.is_some(), message.payload().len());
        }
        if *version != Version::V5 {
            result.unconfirmed = Some("the server uses MQTT 3.1.1, which cannot report rejected messages");
            result.stripped += u64::from(message.expires.is_some() || !message.properties().is_empty());
        } else if *max_qos == QoS::AtMostOnce {
            result.unconfirmed = Some("the server supports QoS 0 only, which has no acknowledgements");
        }
    }

    /// Formats an error message that also says how many of the `total` messages were published.
    fn describe_error(&self, error: &ServerError, total: u64) -> String {
        let Published { published, refused, .. } = self.summary;
        let first = self
            .in_flight
            .front()
            .map(|first| format!("; the first unacknowledged message is {}", first.line_and_topic()));
        format!(
            "{error}: of {total} messages, the server accepted {published} and rejected {refused}{}",
            first.unwrap_or_default()
        )
    }

    /// Waits until the server has answered everything, and disconnects.
    async fn finish(&mut self) -> Result<(), ServerError> {
        self.publish_batch().await?;
        self.drain_in_flight().await?;
        if let Some(lookup) = self.lookup.take() {
            lookup.close().await;
        }
        self.connection.close().await
    }
}

/// A packet from the server.
enum Response {
    /// An acknowledgement with a reason code of 0x80 or higher. It is decoded leniently, because some servers use codes
    /// that MQTT does not allow there.
    Rejection {
        packet_id: u16,
        why: &'static str,
    },
    Packet(Packet),
}

impl Response {
    fn decode(frame: &Frame<'_>, version: Version) -> Result<Self, ServerError> {
        match (frame.kind, frame.body) {
            (PacketType::PubAck | PacketType::PubRec | PacketType::PubComp, &[high, low, code @ 0x80..=0xff, ..]) => {
                let why = ReasonCode::from_u8(code).unwrap_or(ReasonCode::UnspecifiedError).text();
                Ok(Self::Rejection { packet_id: u16::from_be_bytes([high, low]), why })
            }
            _ => Ok(Self::Packet(decode(frame, version)?)),
        }
    }
}

struct Connection {
    socket: Socket,
    mqtt_version: Version,
    read_buffer: Vec<u8>,
    write_buffer: Vec<u8>,
    /// The highest QoS that the server supports, from its CONNACK.
    max_qos: QoS,
    max_packet_bytes: usize,
    max_in_flight: usize,
    max_response_bytes: usize,
}

impl Connection {
    /// Connects with MQTT 5, and falls back to 3.1.1 if the server does not support it.
    async fn open(server: &Server, max_response_bytes: usize) -> Result<Self, ServerError> {
        match Self::open_with_version(Version::V5, server, max_response_bytes).await {
            Err(
                ServerError::Closed
                | ServerError::Decode(_)
                | ServerError::Refused(ReasonCode::UnsupportedProtocolVersion | ReasonCode::MalformedPacket),
            ) => Self::open_with_version(Version::V311, server, max_response_bytes).await,
            connected => connected,
        }
    }

    async fn open_with_version(
        version: Version,
        server: &Server,
        max_response_bytes: usize,
    ) -> Result<Self, ServerError> {
        let address = &server.address;
        let target = Target {
            authority: address.authority(),
            server_name: address.host.clone(),
            tls: server.tls.clone(),
            path: address.scheme.websocket.then(|| address.path.clone()),
            subprotocol: "mqtt",
            max_frame: max_response_bytes,
        };
        let socket = task::timeout(RESPONSE_TIMEOUT, dial(&target)).await??;
        let (input, output) = Default::default();
        let (max_qos, max_packet_bytes, max_in_flight) = (QoS::ExactlyOnce, usize::MAX, MAX_IN_FLIGHT.into());
        let mut connection = Self {
            socket,
            mqtt_version: version,
            read_buffer: input,
            write_buffer: output,
            max_qos,
            max_packet_bytes,
            max_in_flight,
            max_response_bytes,
        };
        let mut connect = Connect::new(version, format!("nightjar-import-{:08x}", entropy::u64() >> 32));
        connect.username.clone_from(&server.username);
        connect.password.clone_from(&server.password);
        connection.buffer_packet(&Packet::Connect(Box::new(connect)));
        connection.flush().await?;
        let connack: ConnAck = match connection.receive().await? {
            Response::Packet(Packet::ConnAck(connack)) => *connack,
            Response::Packet(other) => return Err(ServerError::Unexpected("CONNECT", other.kind().name())),
            Response::Rejection { .. } => return Err(ServerError::Unexpected("CONNECT", "an acknowledgement")),
        };
        if connack.reason != ReasonCode::Success {
            return Err(ServerError::Refused(connack.reason));
        }
        let properties = connack.properties;
        if properties.retain_available == Some(false) {
            return Err(ServerError::Refused(ReasonCode::RetainNotSupported));
        }
        connection.max_qos = properties.maximum_qos.unwrap_or(max_qos);
        connection.max_packet_bytes = properties.maximum_packet_size.map_or(max_packet_bytes, |size| size as usize);
        connection.max_in_flight =
            properties.receive_maximum.map_or(max_in_flight, |maximum| max_in_flight.min(maximum.into()));
        Ok(connection)
    }

    async fn close(&mut self) -> Result<(), ServerError> {
        self.buffer_packet(&Packet::Disconnect(Disconnect::new(ReasonCode::Success)));
        self.flush().await?;
        self.socket.finish();
        Ok(())
    }

    fn buffer_packet(&mut self, packet: &Packet) {
        encode(packet, self.mqtt_version, &mut self.write_buffer);
    }

    /// Buffers a PUBLISH, or returns false if it is too large for the server. QoS 0 is raised to 1 where possible,
    /// because the server could silently drop a QoS 0 message.
    fn buffer_publish(&mut self, pending: &InFlightMessage, now: Wall) -> bool {
        let qos = pending.message.qos.max(QoS::AtLeastOnce).min(self.max_qos);
        let packet_id = if qos == QoS::AtMostOnce { 0 } else { pending.packet_id };
        let (parts, delivery) =
            (pending.message.parts(now), Delivery { qos, retain: true, packet_id, ..Delivery::default() });
        let fits = publish_size(self.mqtt_version, &parts, &delivery) <= self.max_packet_bytes;
        if fits {
            encode_publish(self.mqtt_version, &parts, &delivery, &mut self.write_buffer);
        }
        fits
    }

    /// Writes all buffered packets to the socket.
    async fn flush(&mut self) -> Result<(), ServerError> {
        let mut sent = 0;
        while sent < self.write_buffer.len() || self.socket.holds_back() {
            let written = match sent < self.write_buffer.len() {
                true => self.socket.try_write(&self.write_buffer[sent..]),
                false => self.socket.try_flush().map(|()| 0),
            };
            match written {
                Ok(count) => sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    task::timeout(RESPONSE_TIMEOUT, self.socket.writable()).await??;
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.write_buffer.clear();
        Ok(())
    }

    /// Waits for the next packet.
    async fn receive(&mut self) -> Result<Response, ServerError> {
        loop {
            if let Some(frame) = frame::peek(&self.read_buffer, self.max_response_bytes, self.mqtt_version)? {
                let (packet, size) = (Response::decode(&frame, self.mqtt_version)?, frame.size);
                self.read_buffer.drain(..size);
                return Ok(packet);
            }
            task::timeout(RESPONSE_TIMEOUT, self.socket.readable()).await??;
            let length = self.read_buffer.len();
            self.read_buffer.resize(length + READ_BUFFER_BYTES, 0);
            let read = self.socket.try_read(&mut self.read_buffer[length..]);
            self.read_buffer.truncate(length + read.as_ref().copied().unwrap_or(0));
            match read {
                Ok(0) => return Err(ServerError::Closed),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Err(ServerError::Closed),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error.into()),
                _ => {}
            }
        }
    }
}
