//! CONNECT (v5 section 3.1).

use super::auth::check_auth_method;
use super::connack::{read_maximum_packet_size, read_receive_maximum};
use crate::frame::invalid_flags_error;
use crate::property::{self, UserProperties, id};
use crate::wire::{self, Cursor};
use crate::{DecodeError, Frame, QoS, Version, topic};

/// A CONNECT packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    /// The protocol version of the connection.
    pub version: Version,
    /// Whether the client is a bridge. Mosquitto and others signal this with the high bit of the protocol level, so
    /// that the server forwards the retain flag and does not echo the bridge's own messages. Not used in v5.
    pub bridge: bool,
    /// Clean Start; Clean Session before v5.
    pub clean_start: bool,
    /// The keep alive in seconds, or 0 to disable it.
    pub keep_alive: u16,
    /// The client identifier, which may be empty.
    pub client_id: String,
    /// The message to publish if the connection ends without a normal DISCONNECT.
    pub will: Option<Will>,
    /// The user name.
    pub username: Option<String>,
    /// The password. Only v5 and 3.1 allow one without a user name.
    pub password: Option<Vec<u8>>,
    /// The v5 properties.
    pub properties: ConnectProperties,
}

/// The will: a message that the server publishes when the client disconnects unexpectedly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Will {
    /// The will's topic, which is a valid topic name.
    pub topic: String,
    /// The payload.
    pub payload: Vec<u8>,
    /// The QoS at which the will is published.
    pub qos: QoS,
    /// The retain flag with which the will is published.
    pub retain: bool,
    /// The seconds between the end of the connection and the publication of the will (v5).
    pub delay: u32,
    /// The lifetime of the will message in seconds, counted from its publication (v5).
    pub message_expiry: Option<u32>,
    /// The encoded v5 properties to forward, without a length prefix.
    pub properties: Vec<u8>,
}

/// The properties of CONNECT. Omitted properties have the specification's default values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectProperties {
    /// The seconds for which the session outlives the connection. `u32::MAX` means forever.
    pub session_expiry: u32,
    /// The maximum number of QoS 1 and 2 messages in flight to the client. Never 0.
    pub receive_maximum: u16,
    /// The largest packet that the client accepts. Never 0.
    pub maximum_packet_size: Option<u32>,
    /// How many topic aliases the server may use.
    pub topic_alias_maximum: u16,
    /// Whether the client asks for response information.
    pub request_response_information: bool,
    /// Whether reason strings and user properties may be sent with failures.
    pub request_problem_information: bool,
    /// User properties.
    pub user_properties: UserProperties,
    /// The authentication method's name.
    pub authentication_method: Option<String>,
    /// The authentication data, whose format depends on the method.
    pub authentication_data: Option<Vec<u8>>,
}

impl Default for ConnectProperties {
    fn default() -> Self {
        Self {
            session_expiry: 0,
            receive_maximum: u16::MAX,
            maximum_packet_size: None,
            topic_alias_maximum: 0,
            request_response_information: false,
            request_problem_information: true,
            user_properties: UserProperties::new(),
            authentication_method: None,
            authentication_data: None,
        }
    }
}

/// The protocol version of a CONNECT, if it is recognizable. Use it for the reply when [`decode_connect`] fails.
#[must_use]
pub fn connect_version(frame: &Frame<'_>) -> Option<Version> {
    read_protocol_version(&mut Cursor::new(frame.body)).ok().map(|(version, _)| version)
}

/// Decodes a CONNECT, which contains its own protocol version.
pub fn decode_connect(frame: &Frame<'_>) -> Result<Connect, DecodeError> {
    let mut body = Cursor::new(frame.body);
    let (version, bridge) = read_protocol_version(&mut body)?;
    if frame.flags != 0 && version != Version::V31 {
        return Err(invalid_flags_error(frame.kind));
    }
    let flags = Flags::decode(body.read_u8()?, version)?;
    let keep_alive = body.read_u16()?;
    let properties = if version == Version::V5 {
        ConnectProperties::decode(body.read_property_block()?)?
    } else {
        ConnectProperties::default()
    };
    let client_id = body.read_string()?.to_owned();
    let will = if flags.has_will { Some(Will::decode(&mut body, version, flags)?) } else { None };
    // In MQTT 3.1 "the remaining length takes precedence" over the user name and password flags, so either field may be
    // missing although its flag is set.
    let missing = |body: &Cursor<'_>| version == Version::V31 && body.is_empty();
    let username = if flags.has_username && !missing(&body) { Some(body.read_string()?.to_owned()) } else { None };
    let password = if flags.has_password && !missing(&body) { Some(body.read_binary()?.to_vec()) } else { None };
    body.require_end()?;
    Ok(Connect {
        version,
        bridge,
        clean_start: flags.clean_start,
        keep_alive,
        client_id,
        will,
        username,
        password,
        properties,
    })
}

/// Reads the protocol name and level, and returns the version and the bridge flag [MQTT-3.1.2-1], [MQTT-3.1.2-2].
fn read_protocol_version(body: &mut Cursor<'_>) -> Result<(Version, bool), DecodeError> {
    const BRIDGE_FLAG_BIT: u8 = 0x80;
    let name = body.read_binary()?;
    if name != b"MQTT" && name != b"MQIsdp" {
        return Err(DecodeError::malformed("unknown protocol name", "MQTT-3.1.2-1"));
    }
    let level = body.read_u8()?;
    match (name, level & !BRIDGE_FLAG_BIT) {
        (b"MQIsdp", 3) => Ok((Version::V31, level & BRIDGE_FLAG_BIT != 0)),
        (b"MQTT", 4) => Ok((Version::V311, level & BRIDGE_FLAG_BIT != 0)),
        (b"MQTT", 5) if level == 5 => Ok((Version::V5, false)),
        _ => Err(DecodeError::unsupported_version()),
    }
}

/// The connect flags (v5 section 3.1.2.3).
#[derive(Clone, Copy)]
struct Flags {
    clean_start: bool,
    has_will: bool,
    will_qos: QoS,
    will_retain: bool,
    has_password: bool,
    has_username: bool,
}

impl Flags {
    fn decode(bits: u8, version: Version) -> Result<Self, DecodeError> {
        if bits & 1 != 0 && version != Version::V31 {
            return Err(DecodeError::malformed("reserved connect flag", "MQTT-3.1.2-3"));
        }
        let will_qos =
            QoS::from_bits(bits >> 3).ok_or_else(|| DecodeError::malformed("will with QoS 3", "MQTT-3.1.2-12"))?;
        let flags = Self {
            clean_start: bits & 0x02 != 0,
            has_will: bits & 0x04 != 0,
            will_qos,
            will_retain: bits & 0x20 != 0,
            has_password: bits & 0x40 != 0,
            has_username: bits & 0x80 != 0,
        };
        // MQTT 3.1 does not restrict the will flags when there is no will.
        if !flags.has_will && version != Version::V31 {
            if will_qos != QoS::AtMostOnce {
                return Err(DecodeError::malformed("will QoS without a will", "MQTT-3.1.2-11"));
            }
            if flags.will_retain {
                return Err(DecodeError::malformed("will retain without a will", "MQTT-3.1.2-13"));
            }
        }
        if flags.has_password && !flags.has_username && version == Version::V311 {
            return Err(DecodeError::malformed("password without a user name", "3.1.1 MQTT-3.1.2-22"));
        }
        Ok(flags)
    }
}

impl Will {
    fn decode(body: &mut Cursor<'_>, version: Version, flags: Flags) -> Result<Self, DecodeError> {
        let mut will = Self { qos: flags.will_qos, retain: flags.will_retain, ..Self::default() };
        if version == Version::V5 {
            will.decode_properties(body.read_property_block()?)?;
        }
        topic::validate_name(body.read_binary()?)?.clone_into(&mut will.topic);
        will.payload = body.read_binary()?.to_vec();
        Ok(will)
    }

    /// Extracts the will delay and the message expiry. The other properties are forwarded with the message (v5 section
    /// 3.1.3.2).
    fn decode_properties(&mut self, block: &[u8]) -> Result<(), DecodeError> {
        property::for_each_property(block, property::ONLY_USER_PROPERTY_REPEATS, |id, cursor| {
            match id {
                id::WILL_DELAY => self.delay = cursor.read_u32()?,
                id::MESSAGE_EXPIRY => self.message_expiry = Some(cursor.read_u32()?),
                _ => match property::read_forwarded_property(id, cursor)? {
                    Some(property) => property.encode(&mut self.properties),
                    None => return Err(property::not_allowed_error()),
                },
            }
            Ok(())
        })
    }

    fn encode(&self, version: Version, out: &mut Vec<u8>) {
        if version == Version::V5 {
            wire::put_with_length(out, |out| {
                property::put_u32(out, id::WILL_DELAY, Some(self.delay).filter(|&delay| delay != 0));
                property::put_u32(out, id::MESSAGE_EXPIRY, self.message_expiry);
                out.extend_from_slice(&self.properties);
            });
        }
        wire::put_string(out, &self.topic);
        wire::put_binary(out, &self.payload);
    }
}

impl ConnectProperties {
    fn decode(block: &[u8]) -> Result<Self, DecodeError> {
        let mut found = Self::default();
        property::for_each_property(block, property::ONLY_USER_PROPERTY_REPEATS, |id, cursor| {
            match id {
                id::SESSION_EXPIRY => found.session_expiry = cursor.read_u32()?,
                id::RECEIVE_MAXIMUM => found.receive_maximum = read_receive_maximum(cursor)?,
                id::MAXIMUM_PACKET_SIZE => found.maximum_packet_size = Some(read_maximum_packet_size(cursor)?),
                id::TOPIC_ALIAS_MAXIMUM => found.topic_alias_maximum = cursor.read_u16()?,
                id::REQUEST_RESPONSE_INFORMATION => {
                    found.request_response_information =
                        cursor.read_flag("request response information is neither 0 nor 1", "v5 3.1.2.11.6")?;
                }
                id::REQUEST_PROBLEM_INFORMATION => {
                    found.request_problem_information =
                        cursor.read_flag("request problem information is neither 0 nor 1", "v5 3.1.2.11.7")?;
                }
                id::USER_PROPERTY => property::read_user_property(cursor, &mut found.user_properties)?,
                id::AUTH_METHOD => found.authentication_method = Some(cursor.read_string()?.to_owned()),
                id::AUTH_DATA => found.authentication_data = Some(cursor.read_binary()?.to_vec()),
                _ => return Err(property::not_allowed_error()),
            }
            Ok(())
        })?;
        check_auth_method(found.authentication_method.as_deref(), found.authentication_data.as_deref())?;
        Ok(found)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let default = Self::default();
        wire::put_with_length(out, |out| {
            property::put_u32(out, id::SESSION_EXPIRY, Some(self.session_expiry).filter(|&seconds| seconds != 0));
            let receive_maximum = Some(self.receive_maximum).filter(|&count| count != default.receive_maximum);
            property::put_u16(out, id::RECEIVE_MAXIMUM, receive_maximum);
            property::put_u32(out, id::MAXIMUM_PACKET_SIZE, self.maximum_packet_size);
            let topic_alias_maximum = Some(self.topic_alias_maximum).filter(|&count| count != 0);
            property::put_u16(out, id::TOPIC_ALIAS_MAXIMUM, topic_alias_maximum);
            let response = self.request_response_information.then_some(true);
            property::put_flag(out, id::REQUEST_RESPONSE_INFORMATION, response);
            let problem = (!self.request_problem_information).then_some(false);
            property::put_flag(out, id::REQUEST_PROBLEM_INFORMATION, problem);
            property::put_user_properties(out, &self.user_properties);
            property::put_string(out, id::AUTH_METHOD, self.authentication_method.as_deref());
            property::put_binary(out, id::AUTH_DATA, self.authentication_data.as_deref());
        });
    }
}

impl Connect {
    /// A CONNECT without will, credentials and properties.
    #[must_use]
    pub fn new(version: Version, client_id: impl Into<String>) -> Self {
        Self {
            version,
            bridge: false,
            clean_start: true,
            keep_alive: 60,
            client_id: client_id.into(),
            will: None,
            username: None,
            password: None,
            properties: ConnectProperties::default(),
        }
    }

    fn connect_flags_byte(&self) -> u8 {
        let will = self.will.as_ref().map_or(0, |will| 0x04 | (will.qos as u8) << 3 | u8::from(will.retain) << 5);
        u8::from(self.clean_start) << 1
            | will
            | u8::from(self.password.is_some()) << 6
            | u8::from(self.username.is_some()) << 7
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        wire::put_string(out, if self.version == Version::V31 { "MQIsdp" } else { "MQTT" });
        let bridge = self.bridge && self.version != Version::V5;
        out.extend_from_slice(&[self.version as u8 | u8::from(bridge) << 7, self.connect_flags_byte()]);
        wire::put_u16(out, self.keep_alive);
        if self.version == Version::V5 {
            self.properties.encode(out);
        }
        wire::put_string(out, &self.client_id);
        if let Some(will) = &self.will {
            will.encode(self.version, out);
        }
        if let Some(username) = &self.username {
            wire::put_string(out, username);
        }
        if let Some(password) = &self.password {
            wire::put_binary(out, password);
        }
    }
}
