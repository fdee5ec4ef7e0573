//! Reads CONNECT from a new socket, and validates it.

use crate::Broker;
use crate::core::connect::handshake_memory::HandshakeMemory;
use crate::core::delays::Delay;
use crate::core::limits::overload::AllocationKind;
use crate::core::limits::{Limits, overload};
use crate::core::refusal::{ConnectError, ConnectRefused, SHUTTING_DOWN, send_connack};
use crate::core::stats;
use crate::observe::sys_topics::is_reserved_topic;
use nightjar_config::ControlCharacters;
use nightjar_diagnostics::Cause;
use nightjar_mqtt::{
    ConnAck, Connect, DecodeError, ErrorKind, PacketType, ReasonCode, Version, connect_version, decode_connect,
    disallowed, frame,
};
use nightjar_platform::task;
use nightjar_policy::Name;
use nightjar_transport::Socket;
use std::io;

/// The approximate memory of a mostly idle connection.
const CONNECTION_MEMORY_BYTES: usize = 8 << 10;
/// The approximate memory of a decoded user property, excluding its text. In the packet, it may take only five bytes.
const USER_PROPERTY_MEMORY_BYTES: usize = 160;
/// The size of each read before CONNECT is complete. Most CONNECT packets are far smaller.
const READ_CHUNK_BYTES: usize = 2048;

/// A CONNECT, and the bytes that followed it in the same read.
pub(crate) struct ConnectRequest {
    pub(crate) connect: Box<Connect>,
    pub(crate) bytes_after_connect: Vec<u8>,
}

impl ConnectRequest {
    /// The approximate memory that the request uses during authentication. `size` is the packet's length.
    fn memory_size(&self, size: usize) -> usize {
        size + self.connect.properties.user_properties.len() * USER_PROPERTY_MEMORY_BYTES
            + self.bytes_after_connect.capacity()
    }
}

/// Reads CONNECT. `buffer` contains the bytes that were already read. The caller enforces the timeout.
///
/// The buffer grows only as bytes arrive, never to a length that a packet claims. An oversized packet is refused as
/// soon as its header has arrived.
pub(super) async fn receive_connect(
    socket: &Socket,
    mut buffer: Vec<u8>,
    limits: &Limits,
    memory: &HandshakeMemory<'_>,
) -> Result<ConnectRequest, ConnectRefused> {
    stats::add(|s| &s.bytes_received, buffer.len() as u64);
    loop {
        if buffer.first().is_some_and(|first| first >> 4 != PacketType::Connect as u8) {
            return Err(ConnectRefused::NotConnect);
        }
        let Some(frame) = frame::peek(&buffer, limits.max_connect_bytes, Version::V31)? else {
            read_more_bytes(socket, &mut buffer, memory).await?;
            continue;
        };
        let size = frame.size;
        stats::add(|s| &s.packets_received, 1);
        let connect = match decode_connect(&frame) {
            Ok(connect) => connect,
            Err(error) => {
                // With an invalid fixed header, there is no protocol version in which to respond.
                if frame.flags == 0 {
                    answer_bad_connect(socket, connect_version(&frame), &error).await;
                }
                return Err(error.into());
            }
        };
        let request = ConnectRequest { connect: Box::new(connect), bytes_after_connect: buffer.split_off(size) };
        let has_room = memory.try_charge(request.memory_size(size) + socket.held());
        return if has_room { Ok(request) } else { Err(ConnectRefused::Full) };
    }
}

/// Responds to a malformed CONNECT, if the client's version has a suitable reason code.
async fn answer_bad_connect(stream: &Socket, version: Option<Version>, error: &DecodeError) {
    let version = match (version, error.kind) {
        (Some(version), _) => version,
        // Use the 3.1.1 return code, which every version before 5 understands [MQTT-3.1.2-2].
        (None, ErrorKind::UnsupportedVersion) => Version::V311,
        _ => return,
    };
    if version == Version::V5 || error.kind == ErrorKind::UnsupportedVersion {
        send_connack(stream, version, usize::MAX, &ConnAck::new(false, error.reason)).await;
    }
}

/// Checks a CONNECT against the settings and the broker's state.
pub(super) fn check_connect(broker: &Broker, connect: &Connect, limits: &Limits) -> Result<(), ConnectError> {
    check_connect_against_settings(connect, limits)
        .map_err(|(reason, message)| ConnectError::new(reason, Cause::Setting, message))?;
    if broker.drain.is_stopping() {
        return Err(SHUTTING_DOWN);
    }
    let will = connect.will.as_ref().map_or(0, |will| will.topic.len() + will.properties.len() + will.payload.len());
    // A large will may outlive its connection, so it gets the lower memory threshold of stored data. That leaves memory
    // for a new connection that would remove the will.
    let kind = if will > CONNECTION_MEMORY_BYTES { AllocationKind::RetainedTopic } else { AllocationKind::Connection };
    // This broker's bridges have no memory watermark, because their connections drain queues.
    if limits.memory_watermark != u64::MAX && !overload::has_memory_for(broker, kind, CONNECTION_MEMORY_BYTES + will) {
        return refuse_for_low_memory("memory use is above limits.memory_high_watermark");
    }
    Ok(())
}

/// Refuses a new persistent session while memory is short. Otherwise offline sessions could use the memory that their
/// clients need to reconnect.
pub(super) fn check_new_session(
    broker: &Broker,
    connect: &Connect,
    limits: &Limits,
    client_id: &str,
) -> Result<(), ConnectError> {
    let is_new = || broker.store.lock(broker.store.shard_of(client_id)).session_by_client(client_id).is_none();
    let is_persistent = limits.memory_watermark != u64::MAX && limits.session_expiry_for(connect) > 0;
    if is_persistent && !overload::has_memory_for(broker, AllocationKind::Subscription, 0) && is_new() {
        return refuse_for_low_memory("new sessions are refused: memory use is near limits.memory_high_watermark");
    }
    Ok(())
}

fn refuse_for_low_memory(message: &'static str) -> Result<(), ConnectError> {
    Err(ConnectError::new(ReasonCode::ServerBusy, Cause::Resources, message))
}

/// Returns the reason code and the message for the first setting that a CONNECT violates.
fn check_connect_against_settings(connect: &Connect, limits: &Limits) -> Result<(), (ReasonCode, &'static str)> {
    use ReasonCode::ClientIdentifierNotValid;
    if connect.version == Version::V31 && !limits.allow_v31 {
        return Err((ReasonCode::UnsupportedProtocolVersion, "MQTT 3.1 is disabled (mqtt.allow_v31)"));
    }
    if connect.client_id.is_empty() {
        // [MQTT-3.1.3-8]: before MQTT 5, a client is not told its assigned ID, so it could never resume the session.
        if connect.version != Version::V5 && !connect.clean_start {
            return Err((ClientIdentifierNotValid, "an empty client ID requires a clean session"));
        }
        if !limits.allow_empty_client_id || connect.version == Version::V31 {
            return Err((ClientIdentifierNotValid, "the client ID is empty (mqtt.allow_empty_client_id)"));
        }
    }
    if connect.client_id.len() > limits.max_client_id_bytes {
        return Err((ClientIdentifierNotValid, "the client ID exceeds mqtt.max_client_id_length"));
    }
    let Some(will) = &connect.will else { return Ok(()) };
    if will.qos > limits.max_qos {
        return Err((ReasonCode::QoSNotSupported, "the last will's QoS exceeds mqtt.max_qos"));
    }
    if will.retain && !limits.retain_available {
        return Err((ReasonCode::RetainNotSupported, "the last will is retained, but mqtt.retain_available is false"));
    }
    if will.payload.len() + will.topic.len() > limits.max_will_size {
        return Err((ReasonCode::PacketTooLarge, "the last will exceeds limits.max_will_size"));
    }
    Ok(())
}

/// Checks the topic of a will. Call it after authentication, because the credentials may assign a mount point.
pub(super) fn check_will_topic(
    broker: &Broker,
    limits: &Limits,
    will: &Name<'_>,
) -> Result<(), (ReasonCode, &'static str)> {
    use ReasonCode::NotAuthorized;
    if let Some(Err(error)) = Delay::from_name(will).map(|delay| delay?.due_time(broker.clock.now())) {
        return Err((ReasonCode::TopicNameInvalid, error.text()));
    }
    let name = will.topic();
    if is_reserved_topic(name) {
        return Err((NotAuthorized, "the last will uses a reserved $SYS topic"));
    }
    if broker.dynsec.is_reserved_control_topic(name) {
        return Err((NotAuthorized, "the last will uses a reserved $CONTROL topic"));
    }
    if broker.client_events.reserves_topic(name) {
        return Err((NotAuthorized, "the last will uses a reserved $events topic (mqtt.client_events)"));
    }
    if will.stored().len() > nightjar_mqtt::topic::MAX_LENGTH || !limits.accepts_topic(name) {
        return Err((
            ReasonCode::TopicNameInvalid,
            "the last will's topic exceeds mqtt.max_topic_length or mqtt.max_topic_levels",
        ));
    }
    if limits.control_characters == ControlCharacters::Reject && disallowed::in_text(name.as_bytes()) {
        let message = "the last will's topic contains a control character (mqtt.control_characters)";
        return Err((ReasonCode::TopicNameInvalid, message));
    }
    Ok(())
}

/// Reads more bytes from the socket, and appends them to `buffer`. The end of the stream is an error.
pub(super) async fn read_more_bytes(
    socket: &Socket,
    buffer: &mut Vec<u8>,
    memory: &HandshakeMemory<'_>,
) -> Result<(), ConnectRefused> {
    let mut rounds = 0_u32;
    loop {
        // Yield to other connections while the transport layers make progress without producing data.
        if rounds > 1 {
            task::yield_now().await;
        }
        rounds = rounds.saturating_add(1);
        let length = buffer.len();
        buffer.resize(length + READ_CHUNK_BYTES, 0);
        let result = socket.try_read(&mut buffer[length..]);
        buffer.truncate(length + *result.as_ref().unwrap_or(&0));
        if !memory.try_charge(buffer.capacity().saturating_sub(READ_CHUNK_BYTES) + socket.held()) {
            return Err(ConnectRefused::Full);
        }
        match result {
            Ok(0) => return Err(ConnectRefused::Closed),
            Ok(count) => {
                stats::add(|s| &s.bytes_received, count as u64);
                return Ok(());
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket.readable().await?,
            Err(error) => return Err(error.into()),
        }
    }
}
