//! MQTT 5 properties: their identifiers, the validation common to all property blocks, and the properties that are
//! forwarded from publisher to subscriber. Each packet's typed properties are defined in its own module.

use crate::wire::{self, Cursor};
use crate::{DecodeError, topic};

pub use crate::packet::{
    AckProperties, AuthProperties, ConnAckProperties, ConnectProperties, DisconnectProperties, SubscribeProperties,
};

/// Name and value pairs in the order in which they were sent; names may repeat.
pub type UserProperties = Vec<(String, String)>;

/// Property identifiers (v5 table 2-4). All of them fit into one byte of a variable byte integer.
pub(crate) mod id {
    pub(crate) const PAYLOAD_FORMAT: u8 = 0x01;
    pub(crate) const MESSAGE_EXPIRY: u8 = 0x02;
    pub(crate) const CONTENT_TYPE: u8 = 0x03;
    pub(crate) const RESPONSE_TOPIC: u8 = 0x08;
    pub(crate) const CORRELATION_DATA: u8 = 0x09;
    pub(crate) const SUBSCRIPTION_IDENTIFIER: u8 = 0x0B;
    pub(crate) const SESSION_EXPIRY: u8 = 0x11;
    pub(crate) const ASSIGNED_CLIENT_ID: u8 = 0x12;
    pub(crate) const SERVER_KEEP_ALIVE: u8 = 0x13;
    pub(crate) const AUTH_METHOD: u8 = 0x15;
    pub(crate) const AUTH_DATA: u8 = 0x16;
    pub(crate) const REQUEST_PROBLEM_INFORMATION: u8 = 0x17;
    pub(crate) const WILL_DELAY: u8 = 0x18;
    pub(crate) const REQUEST_RESPONSE_INFORMATION: u8 = 0x19;
    pub(crate) const RESPONSE_INFORMATION: u8 = 0x1A;
    pub(crate) const SERVER_REFERENCE: u8 = 0x1C;
    pub(crate) const REASON_STRING: u8 = 0x1F;
    pub(crate) const RECEIVE_MAXIMUM: u8 = 0x21;
    pub(crate) const TOPIC_ALIAS_MAXIMUM: u8 = 0x22;
    pub(crate) const TOPIC_ALIAS: u8 = 0x23;
    pub(crate) const MAXIMUM_QOS: u8 = 0x24;
    pub(crate) const RETAIN_AVAILABLE: u8 = 0x25;
    pub(crate) const USER_PROPERTY: u8 = 0x26;
    pub(crate) const MAXIMUM_PACKET_SIZE: u8 = 0x27;
    pub(crate) const WILDCARD_SUBSCRIPTION_AVAILABLE: u8 = 0x28;
    pub(crate) const SUBSCRIPTION_IDENTIFIERS_AVAILABLE: u8 = 0x29;
    pub(crate) const SHARED_SUBSCRIPTION_AVAILABLE: u8 = 0x2A;
}

/// A bit set of property identifiers.
pub(crate) type PropertyIdSet = u64;

/// The properties that may repeat in any packet: only user properties.
pub(crate) const ONLY_USER_PROPERTY_REPEATS: PropertyIdSet = 1 << id::USER_PROPERTY;

/// The properties that may repeat in a PUBLISH from a server [MQTT-3.3.4-3].
pub(crate) const USER_AND_IDENTIFIERS_REPEAT: PropertyIdSet =
    ONLY_USER_PROPERTY_REPEATS | 1 << id::SUBSCRIPTION_IDENTIFIER;

const KNOWN_IDS: PropertyIdSet = 1 << id::PAYLOAD_FORMAT
    | 1 << id::MESSAGE_EXPIRY
    | 1 << id::CONTENT_TYPE
    | 1 << id::RESPONSE_TOPIC
    | 1 << id::CORRELATION_DATA
    | 1 << id::SUBSCRIPTION_IDENTIFIER
    | 1 << id::SESSION_EXPIRY
    | 1 << id::ASSIGNED_CLIENT_ID
    | 1 << id::SERVER_KEEP_ALIVE
    | 1 << id::AUTH_METHOD
    | 1 << id::AUTH_DATA
    | 1 << id::REQUEST_PROBLEM_INFORMATION
    | 1 << id::WILL_DELAY
    | 1 << id::REQUEST_RESPONSE_INFORMATION
    | 1 << id::RESPONSE_INFORMATION
    | 1 << id::SERVER_REFERENCE
    | 1 << id::REASON_STRING
    | 1 << id::RECEIVE_MAXIMUM
    | 1 << id::TOPIC_ALIAS_MAXIMUM
    | 1 << id::TOPIC_ALIAS
    | 1 << id::MAXIMUM_QOS
    | 1 << id::RETAIN_AVAILABLE
    | 1 << id::USER_PROPERTY
    | 1 << id::MAXIMUM_PACKET_SIZE
    | 1 << id::WILDCARD_SUBSCRIPTION_AVAILABLE
    | 1 << id::SUBSCRIPTION_IDENTIFIERS_AVAILABLE
    | 1 << id::SHARED_SUBSCRIPTION_AVAILABLE;

/// Calls `each` with each property's identifier and a cursor at its value, which `each` must consume. Fails on an
/// unknown identifier, or on a duplicate that is not in `repeatable` (v5 section 2.2.2).
#[inline]
pub(crate) fn for_each_property<'a>(
    block: &'a [u8],
    repeatable: PropertyIdSet,
    mut each: impl FnMut(u8, &mut Cursor<'a>) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    let mut cursor = Cursor::new(block);
    let mut seen: PropertyIdSet = 0;
    while !cursor.is_empty() {
        let id = cursor.read_u8()?;
        let bit = 1u64.checked_shl(u32::from(id)).unwrap_or(0) & KNOWN_IDS;
        if bit == 0 {
            return Err(DecodeError::malformed("unknown property", "v5 2.2.2.2"));
        }
        if seen & bit & !repeatable != 0 {
            return Err(DecodeError::protocol_violation("property occurs twice", "v5 2.2.2.2"));
        }
        seen |= bit;
        each(id, &mut cursor)?;
    }
    Ok(())
}

/// The error for a known property that is not allowed in this packet (v5 table 2-4).
#[cold]
pub(crate) fn not_allowed_error() -> DecodeError {
    DecodeError::malformed("property not allowed in this packet", "v5 2.2.2.2")
}

/// Returns `value`, or a protocol error if it is 0.
pub(crate) fn require_nonzero<T: Default + PartialEq>(
    value: T,
    what: &'static str,
    clause: &'static str,
) -> Result<T, DecodeError> {
    if value == T::default() { Err(DecodeError::protocol_violation(what, clause)) } else { Ok(value) }
}

/// Reads a subscription identifier, which must be from 1 to 268,435,455 (v5 section 3.8.2.1.2).
#[inline]
pub(crate) fn read_subscription_identifier(cursor: &mut Cursor<'_>) -> Result<u32, DecodeError> {
    require_nonzero(cursor.read_varint()?, "subscription identifier 0", "v5 3.8.2.1.2")
}

/// Encodes a user property and appends it to the property block `properties`.
pub fn append_user(name: &str, value: &str, properties: &mut Vec<u8>) {
    properties.reserve(5 + name.len() + value.len());
    properties.push(id::USER_PROPERTY);
    wire::put_string(properties, name);
    wire::put_string(properties, value);
}

/// Reads a user property and appends it to `into`.
pub(crate) fn read_user_property(cursor: &mut Cursor<'_>, into: &mut UserProperties) -> Result<(), DecodeError> {
    let name = cursor.read_string()?.to_owned();
    into.push((name, cursor.read_string()?.to_owned()));
    Ok(())
}

/// Reads and validates a forwarded property (v5 section 3.3.2.3). Returns `Ok(None)` if `id` is not a forwarded
/// property.
pub(crate) fn read_forwarded_property<'a>(
    id: u8,
    cursor: &mut Cursor<'a>,
) -> Result<Option<Forwarded<'a>>, DecodeError> {
    Ok(Some(match id {
        id::PAYLOAD_FORMAT => Forwarded::PayloadFormat(read_payload_format(cursor)?),
        id::CONTENT_TYPE => Forwarded::ContentType(cursor.read_string()?),
        id::RESPONSE_TOPIC => Forwarded::ResponseTopic(read_response_topic(cursor)?),
        id::CORRELATION_DATA => Forwarded::CorrelationData(cursor.read_binary()?),
        id::USER_PROPERTY => Forwarded::User(cursor.read_string()?, cursor.read_string()?),
        _ => return Ok(None),
    }))
}

/// Reads the payload format indicator, which is true for UTF-8 text.
pub(crate) fn read_payload_format(cursor: &mut Cursor<'_>) -> Result<bool, DecodeError> {
    cursor.read_flag("payload format indicator is neither 0 nor 1", "v5 3.3.2.3.2")
}

/// Reads a response topic, which must not contain wildcards [MQTT-3.3.2-13], [MQTT-3.3.2-14].
pub(crate) fn read_response_topic<'a>(cursor: &mut Cursor<'a>) -> Result<&'a str, DecodeError> {
    let name = cursor.read_string()?;
    if topic::has_wildcard(name) {
        return Err(DecodeError::protocol_violation("wildcard in a response topic", "MQTT-3.3.2-14"));
    }
    Ok(name)
}

/// A property that the server forwards unaltered from the publisher to the subscribers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarded<'a> {
    /// Whether the payload is UTF-8 text.
    PayloadFormat(bool),
    /// The content type of the payload.
    ContentType(&'a str),
    /// The topic for a response.
    ResponseTopic(&'a str),
    /// The data that a response must echo.
    CorrelationData(&'a [u8]),
    /// A user property's name and value.
    User(&'a str, &'a str),
}

impl Forwarded<'_> {
    /// Appends the property to a block.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::PayloadFormat(is_utf8) => put_u8(out, id::PAYLOAD_FORMAT, Some(is_utf8.into())),
            Self::ContentType(text) => put_string(out, id::CONTENT_TYPE, Some(text)),
            Self::ResponseTopic(name) => put_string(out, id::RESPONSE_TOPIC, Some(name)),
            Self::CorrelationData(data) => put_binary(out, id::CORRELATION_DATA, Some(data)),
            Self::User(name, value) => put_user_property(out, name, value),
        }
    }
}

/// Encodes properties that do not come from a packet, and so may be invalid.
///
/// # Errors
/// Names the first invalid property as the JSON formats do.
pub fn encode_checked<'a>(properties: impl IntoIterator<Item = Forwarded<'a>>) -> Result<Vec<u8>, String> {
    let mut block = Vec::new();
    for property in properties {
        match property {
            Forwarded::PayloadFormat(_) => {}
            Forwarded::ContentType(text) => check_string("content_type", text)?,
            Forwarded::ResponseTopic(name) => {
                topic::validate_name(name.as_bytes()).map_err(|error| format!("response_topic {name:?}: {error}"))?;
            }
            Forwarded::CorrelationData(data) => check_length("correlation_data", data)?,
            Forwarded::User(name, value) => {
                [name, value].into_iter().try_for_each(|text| check_string("user_properties", text))?;
            }
        }
        property.encode(&mut block);
    }
    Ok(block)
}

fn check_length(field: &str, bytes: &[u8]) -> Result<(), String> {
    let too_long = |_| format!("{field}: expected at most {} bytes, found {}", u16::MAX, bytes.len());
    u16::try_from(bytes.len()).map(drop).map_err(too_long)
}

/// Checks that `text` is a valid MQTT string.
///
/// # Errors
/// The message begins with `field`.
pub fn check_string(field: &str, text: &str) -> Result<(), String> {
    check_length(field, text.as_bytes())?;
    if text.contains('\0') { Err(format!("{field}: MQTT does not allow the character U+0000")) } else { Ok(()) }
}

/// Iterates over a block of forwarded properties, such as [`Message::properties`](crate::Message::properties). Stops at
/// the first invalid or non-forwarded property.
pub fn forwarded_in(block: &[u8]) -> impl Iterator<Item = Forwarded<'_>> {
    let mut cursor = Cursor::new(block);
    std::iter::from_fn(move || {
        let id = cursor.read_u8().ok()?;
        read_forwarded_property(id, &mut cursor).ok()?
    })
}

pub(crate) fn put_u8(out: &mut Vec<u8>, id: u8, value: Option<u8>) {
    if let Some(value) = value {
        out.extend_from_slice(&[id, value]);
    }
}

pub(crate) fn put_flag(out: &mut Vec<u8>, id: u8, value: Option<bool>) {
    put_u8(out, id, value.map(u8::from));
}

pub(crate) fn put_u16(out: &mut Vec<u8>, id: u8, value: Option<u16>) {
    if let Some(value) = value {
        out.push(id);
        wire::put_u16(out, value);
    }
}

pub(crate) fn put_u32(out: &mut Vec<u8>, id: u8, value: Option<u32>) {
    if let Some(value) = value {
        out.push(id);
        out.extend_from_slice(&value.to_be_bytes());
    }
}

pub(crate) fn put_varint(out: &mut Vec<u8>, id: u8, value: Option<u32>) {
    if let Some(value) = value {
        out.push(id);
        wire::put_varint(out, value as usize);
    }
}

pub(crate) fn put_string(out: &mut Vec<u8>, id: u8, value: Option<&str>) {
    if let Some(value) = value {
        out.push(id);
        wire::put_string(out, value);
    }
}

pub(crate) fn put_binary(out: &mut Vec<u8>, id: u8, value: Option<&[u8]>) {
    if let Some(value) = value {
        out.push(id);
        wire::put_binary(out, value);
    }
}

fn put_user_property(out: &mut Vec<u8>, name: &str, value: &str) {
    out.push(id::USER_PROPERTY);
    wire::put_string(out, name);
    wire::put_string(out, value);
}

pub(crate) fn put_user_properties(out: &mut Vec<u8>, properties: &[(String, String)]) {
    for (name, value) in properties {
        put_user_property(out, name, value);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ReasonCode;

    #[test]
    fn a_forwarded_block_reads_back_as_written() {
        let all = [
            Forwarded::PayloadFormat(true),
            Forwarded::ContentType("text"),
            Forwarded::ResponseTopic("answer/1"),
            Forwarded::CorrelationData(&[0, 255]),
            Forwarded::User("a", "1"),
            Forwarded::User("a", ""),
        ];
        let mut block = Vec::new();
        all.iter().for_each(|property| property.encode(&mut block));
        assert_eq!(forwarded_in(&block).collect::<Vec<_>>(), all);
        assert_eq!(forwarded_in(&block[..block.len() - 1]).count(), 5);
    }

    #[test]
    fn unknown_properties_are_malformed() {
        for id in [0x00, 0x04, 0x2B, 0x3F, 0x40, 0x7F, 0x80, 0xFF] {
            let error =
                for_each_property(&[id, 0, 0, 0, 0], ONLY_USER_PROPERTY_REPEATS, |_, _| panic!("{id} is no property"))
                    .unwrap_err();
            assert_eq!(error.reason, ReasonCode::MalformedPacket);
        }
    }
}
