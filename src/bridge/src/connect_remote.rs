//! Connects to the remote broker: TCP, TLS or WebSocket, then CONNECT in a version that it accepts.

use crate::BridgeHost;
use crate::connection::{ConnectionError, MAX_ANSWER_BYTES, MqttConnection};
use crate::remote_traits::ConnectForm;
use nightjar_broker::{BRIDGE_PROPERTY, CLOCK_PROPERTY};
use nightjar_config::Bridge;
use nightjar_mqtt::{ConnAck, Connect, Packet, PacketType, QoS, ReasonCode, Version, Will, frame};
use nightjar_platform::task;
use nightjar_transport::{DialError, DialTls, DialTlsSettings, Target, TlsProblem, dial};
use std::cell::Cell;
use std::path::Path;

/// The longest client identifier of MQTT 3.1, in bytes. Not every server enforces it.
const MAX_CLIENT_ID_V31: usize = 23;

/// A version of MQTT, with or without mosquitto's bridge flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProtocolVariant {
    pub(super) version: Version,
    /// Whether the protocol level in CONNECT has the bridge flag.
    pub(super) bridge_flag: bool,
}

/// The variants to try, preferred one first.
pub(super) fn protocol_variants(bridge: &Bridge) -> Vec<ProtocolVariant> {
    let plain = |version| ProtocolVariant { version, bridge_flag: false };
    let before_5 = |version| {
        let flagged = bridge.bridge_flag.then_some(ProtocolVariant { version, bridge_flag: true });
        flagged.into_iter().chain([plain(version)])
    };
    match bridge.version {
        nightjar_config::Version::V5 => vec![plain(Version::V5)],
        nightjar_config::Version::V311 => before_5(Version::V311).collect(),
        nightjar_config::Version::V31 => before_5(Version::V31).collect(),
        nightjar_config::Version::Auto => [plain(Version::V5)].into_iter().chain(before_5(Version::V311)).collect(),
    }
}

/// What is known of a remote that has accepted the bridge.
pub(super) struct RemoteInfo {
    pub(super) connack: ConnAck,
    pub(super) protocol: ProtocolVariant,
    /// The node id, if the remote is a Nightjar.
    pub(super) nightjar: Option<String>,
    /// The highest number of its stamps.
    pub(super) clock: Option<String>,
    /// How many milliseconds it took to connect, once that is known.
    pub(super) round_trip_ms: u64,
}

/// Why the remote could not be reached.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error(transparent)]
    Tls(#[from] TlsProblem),
    #[error("{0}: {1}")]
    Password(String, String),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("connection timed out")]
    Timeout,
    /// The remote has accepted the connection, and does not answer CONNECT.
    #[error("timed out waiting for CONNACK")]
    Silent,
    #[error("refused: {1}")]
    Refused(ReasonCode, String),
    /// The remote refuses the version, or considers CONNECT malformed.
    #[error("the remote does not support {}", describe(.0))]
    Version(ProtocolVariant),
    #[error("the connection was closed before CONNACK")]
    NoAnswer,
    #[error("{0}")]
    Connection(#[from] ConnectionError),
    #[error("expected CONNACK, but the remote sent {}", .0.name())]
    Answer(PacketType),
}

/// The variant as text.
pub(super) fn describe(protocol: &ProtocolVariant) -> String {
    let version = match protocol.version {
        Version::V31 => "3.1",
        Version::V311 => "3.1.1",
        Version::V5 => "5",
    };
    format!("MQTT {version}{}", if protocol.bridge_flag { " with the bridge flag" } else { "" })
}

/// What CONNECT contains besides the settings.
pub(super) struct ConnectParams<'a> {
    pub(super) client_id: &'a str,
    pub(super) node: &'a str,
    /// The state topic at the remote, if the bridge publishes its state there.
    pub(super) state_topic: Option<&'a str>,
    pub(super) form: ConnectForm,
    /// The largest packet that this broker accepts.
    pub(super) max_packet: usize,
}

/// Socket address, TLS and WebSocket parameters of `address`.
pub(super) fn dial_target(
    host: &dyn BridgeHost,
    bridge: &Bridge,
    address: &nightjar_config::Remote,
    protocol: ProtocolVariant,
    max_packet: usize,
) -> Result<Target, TlsProblem> {
    let settings = tls_settings(bridge);
    let load = || DialTls::new(&settings).or_else(|problem| host.last_valid_tls(&settings).ok_or(problem));
    let tls = address.scheme.tls.then(load).transpose()?;
    Ok(Target {
        authority: address.authority(),
        server_name: bridge.server_name.clone().unwrap_or_else(|| address.host.clone()),
        tls,
        path: address.scheme.websocket.then(|| address.path.clone()),
        // [MQTT-6.0.0-3]
        subprotocol: if protocol.version == Version::V31 { "mqttv3.1" } else { "mqtt" },
        // A remote may put several packets into one frame. A frame is not buffered as a whole, so the limit may be
        // generous.
        max_frame: max_packet.saturating_mul(2).saturating_add(MAX_ANSWER_BYTES),
    })
}

/// The TLS settings of a bridge.
#[must_use]
pub fn tls_settings(bridge: &Bridge) -> DialTlsSettings {
    DialTlsSettings {
        ca: bridge.ca.clone(),
        pair: bridge.certificate.clone().zip(bridge.key.clone()),
        alpn: bridge.alpn.clone(),
        insecure: bridge.insecure,
        fingerprint: bridge.fingerprint,
        common_name: bridge.common_name,
    }
}

/// Connects to the remote at `address` within `connect_timeout`.
pub(super) async fn connect(
    host: &dyn BridgeHost,
    bridge: &Bridge,
    address: &nightjar_config::Remote,
    protocol: ProtocolVariant,
    params: &ConnectParams<'_>,
) -> Result<(MqttConnection, RemoteInfo), ConnectError> {
    let target = dial_target(host, bridge, address, protocol, params.max_packet)?;
    let connect = connect_packet(bridge, protocol, params)?;
    let is_reached = Cell::new(false);
    let connecting = async {
        let mut wire = MqttConnection::new(dial(&target).await?);
        is_reached.set(true);
        wire.is_plain = !address.scheme.tls && !address.scheme.websocket;
        wire.send(&Packet::Connect(Box::new(connect)), protocol.version).await.map_err(ConnectionError::from)?;
        let connack = receive_connack(&mut wire, protocol).await?;
        Ok((wire, connack))
    };
    let (wire, connack) = task::timeout(bridge.connect_timeout, connecting)
        .await
        .unwrap_or_else(|_| Err(if is_reached.get() { ConnectError::Silent } else { ConnectError::Timeout }))?;
    match connack.reason {
        ReasonCode::Success => {}
        ReasonCode::UnsupportedProtocolVersion => return Err(ConnectError::Version(protocol)),
        // Some brokers call an unknown protocol level malformed.
        ReasonCode::MalformedPacket | ReasonCode::ProtocolError
            if protocol.bridge_flag || protocol.version == Version::V5 =>
        {
            return Err(ConnectError::Version(protocol));
        }
        reason => {
            let detail = connack.properties.reason_string.as_deref().unwrap_or_default();
            let said = if detail.is_empty() { String::new() } else { format!(": {}", detail.escape_debug()) };
            let is_long = protocol.version == Version::V31 && params.client_id.len() > MAX_CLIENT_ID_V31;
            let said = match reason {
                ReasonCode::ClientIdentifierNotValid if is_long => {
                    format!(": MQTT 3.1 allows client identifiers of at most {MAX_CLIENT_ID_V31} bytes")
                }
                _ => said,
            };
            return Err(ConnectError::Refused(reason, format!("{reason}{said}")));
        }
    }
    let told = |wanted| {
        let property = connack.properties.user_properties.iter().find(|(name, _)| name == wanted);
        property.map(|(_, value)| value.clone())
    };
    let (nightjar, clock) = (told(BRIDGE_PROPERTY), told(CLOCK_PROPERTY));
    Ok((wire, RemoteInfo { connack, protocol, nightjar, clock, round_trip_ms: 0 }))
}

/// Waits for CONNACK.
async fn receive_connack(wire: &mut MqttConnection, protocol: ProtocolVariant) -> Result<ConnAck, ConnectError> {
    loop {
        // A server without MQTT 5 answers with a CONNACK of its own version, which has no properties.
        if protocol.version == Version::V5
            && let [0x20, 2, _, _, ..] = wire.input[..]
            && let Ok(Some(frame)) = frame::peek(&wire.input, MAX_ANSWER_BYTES, Version::V311)
            && frame.size == 4
        {
            return Err(ConnectError::Version(protocol));
        }
        match frame::peek(&wire.input, MAX_ANSWER_BYTES, protocol.version).map_err(ConnectionError::from)? {
            None => {
                wire.socket.readable().await.map_err(ConnectionError::from)?;
                match wire.read() {
                    Err(ConnectionError::Closed) => return Err(ConnectError::NoAnswer),
                    Err(ConnectionError::Io(error)) if error.kind() == std::io::ErrorKind::ConnectionReset => {
                        return Err(ConnectError::NoAnswer);
                    }
                    other => drop(other?),
                }
            }
            Some(_) => {
                return match wire.receive(protocol.version).await? {
                    Packet::ConnAck(connack) => Ok(*connack),
                    other => Err(ConnectError::Answer(other.kind())),
                };
            }
        }
    }
}

fn connect_packet(
    bridge: &Bridge,
    protocol: ProtocolVariant,
    params: &ConnectParams<'_>,
) -> Result<Connect, ConnectError> {
    let mut connect = Connect::new(protocol.version, params.client_id);
    connect.bridge = protocol.bridge_flag;
    connect.clean_start = bridge.clean_start;
    connect.keep_alive = bridge.keep_alive;
    connect.username.clone_from(&bridge.username);
    connect.password = password(bridge)?;
    let has_will = matches!(params.form, ConnectForm::Complete | ConnectForm::WillNotRetained);
    connect.will = params.state_topic.filter(|_| has_will).map(|topic| Will {
        topic: topic.to_owned(),
        payload: b"0".to_vec(),
        qos: QoS::AtLeastOnce.min(QoS::from_bits(bridge.max_qos).unwrap_or_default()),
        retain: bridge.retain_available && bridge.outgoing_retain && params.form == ConnectForm::Complete,
        ..Will::default()
    });
    let properties = &mut connect.properties;
    properties.session_expiry = session_expiry(bridge);
    properties.receive_maximum = bridge.receive_maximum;
    properties.maximum_packet_size = u32::try_from(params.max_packet).ok().filter(|size| *size < 268_435_455);
    if bridge.identify && params.form != ConnectForm::Plain {
        properties.user_properties.push((BRIDGE_PROPERTY.to_owned(), params.node.to_owned()));
    }
    Ok(connect)
}

/// How many seconds the remote should keep the session.
fn session_expiry(bridge: &Bridge) -> u32 {
    match bridge.session_expiry {
        _ if bridge.clean_start => 0,
        None => u32::MAX,
        Some(time) => u32::try_from(time.as_secs()).unwrap_or(u32::MAX),
    }
}

fn password(bridge: &Bridge) -> Result<Option<Vec<u8>>, ConnectError> {
    let read = |path: &Path| {
        let text = nightjar_config::access::read_password(path)
            .map_err(|problem| ConnectError::Password(path.display().to_string(), problem))?;
        Ok(text.into_bytes())
    };
    match (&bridge.password, &bridge.password_file) {
        (Some(password), _) => Ok(Some(password.reveal().as_bytes().to_vec())),
        (None, Some(path)) => read(path).map(Some),
        (None, None) => Ok(None),
    }
}
