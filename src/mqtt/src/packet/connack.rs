//! CONNACK (v5 section 3.2).

use super::auth::check_auth_method;
use super::read_reason_code;
use crate::property::{self, UserProperties, id};
use crate::wire::{self, Cursor};
use crate::{DecodeError, PacketType, QoS, ReasonCode, Version};

/// The answer to a CONNECT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnAck {
    /// Whether the session existed. MQTT 3.1 has no such flag.
    pub session_present: bool,
    /// The outcome. Before v5, it is encoded as the closest of the six return codes.
    pub reason: ReasonCode,
    /// The v5 properties.
    pub properties: ConnAckProperties,
}

/// The properties of CONNACK. `None` means that the specification's default applies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnAckProperties {
    /// The session expiry interval that overrides the client's.
    pub session_expiry: Option<u32>,
    /// The maximum number of QoS 1 and 2 messages in flight to the server. Defaults to 65,535.
    pub receive_maximum: Option<u16>,
    /// The highest QoS that the server supports. Defaults to 2.
    pub maximum_qos: Option<QoS>,
    /// Whether retained messages are supported. Defaults to true.
    pub retain_available: Option<bool>,
    /// The largest packet that the server accepts. Defaults to no limit.
    pub maximum_packet_size: Option<u32>,
    /// The client identifier that the server assigned.
    pub assigned_client_id: Option<String>,
    /// How many topic aliases the client may use. Defaults to 0.
    pub topic_alias_maximum: Option<u16>,
    /// A human-readable description of the outcome.
    pub reason_string: Option<String>,
    /// User properties.
    pub user_properties: UserProperties,
    /// Whether wildcard subscriptions are supported. Defaults to true.
    pub wildcard_available: Option<bool>,
    /// Whether subscription identifiers are supported. Defaults to true.
    pub identifiers_available: Option<bool>,
    /// Whether shared subscriptions are supported. Defaults to true.
    pub shared_available: Option<bool>,
    /// The keep alive that overrides the client's.
    pub server_keep_alive: Option<u16>,
    /// Information from which the client builds response topics.
    pub response_information: Option<String>,
    /// The address of another server that the client should use.
    pub server_reference: Option<String>,
    /// The authentication method's name.
    pub authentication_method: Option<String>,
    /// The authentication data, whose format depends on the method.
    pub authentication_data: Option<Vec<u8>>,
}

impl ConnAckProperties {
    fn decode(block: &[u8]) -> Result<Self, DecodeError> {
        let mut found = Self::default();
        property::for_each_property(block, property::ONLY_USER_PROPERTY_REPEATS, |id, cursor| {
            found.read_property(id, cursor)
        })?;
        check_auth_method(found.authentication_method.as_deref(), found.authentication_data.as_deref())?;
        Ok(found)
    }

    fn read_property(&mut self, id: u8, cursor: &mut Cursor<'_>) -> Result<(), DecodeError> {
        match id {
            id::SESSION_EXPIRY => self.session_expiry = Some(cursor.read_u32()?),
            id::RECEIVE_MAXIMUM => self.receive_maximum = Some(read_receive_maximum(cursor)?),
            id::MAXIMUM_QOS => {
                let above_0 = cursor.read_flag("maximum QoS is neither 0 nor 1", "v5 3.2.2.3.4")?;
                self.maximum_qos = Some(if above_0 { QoS::AtLeastOnce } else { QoS::AtMostOnce });
            }
            id::RETAIN_AVAILABLE => self.retain_available = Some(read_feature_available_flag(cursor)?),
            id::MAXIMUM_PACKET_SIZE => self.maximum_packet_size = Some(read_maximum_packet_size(cursor)?),
            id::ASSIGNED_CLIENT_ID => self.assigned_client_id = Some(cursor.read_string()?.to_owned()),
            id::TOPIC_ALIAS_MAXIMUM => self.topic_alias_maximum = Some(cursor.read_u16()?),
            id::REASON_STRING => self.reason_string = Some(cursor.read_string()?.to_owned()),
            id::USER_PROPERTY => property::read_user_property(cursor, &mut self.user_properties)?,
            id::WILDCARD_SUBSCRIPTION_AVAILABLE => self.wildcard_available = Some(read_feature_available_flag(cursor)?),
            id::SUBSCRIPTION_IDENTIFIERS_AVAILABLE => {
                self.identifiers_available = Some(read_feature_available_flag(cursor)?)
            }
            id::SHARED_SUBSCRIPTION_AVAILABLE => self.shared_available = Some(read_feature_available_flag(cursor)?),
            id::SERVER_KEEP_ALIVE => self.server_keep_alive = Some(cursor.read_u16()?),
            id::RESPONSE_INFORMATION => self.response_information = Some(cursor.read_string()?.to_owned()),
            id::SERVER_REFERENCE => self.server_reference = Some(cursor.read_string()?.to_owned()),
            id::AUTH_METHOD => self.authentication_method = Some(cursor.read_string()?.to_owned()),
            id::AUTH_DATA => self.authentication_data = Some(cursor.read_binary()?.to_vec()),
            _ => return Err(property::not_allowed_error()),
        }
        Ok(())
    }

    fn encode(&self, out: &mut Vec<u8>) {
        wire::put_with_length(out, |out| {
            // Properties may come in any order (v5 2.2.2.2). The first three follow mosquitto's order, because test
            // suites compare the exact bytes.
            property::put_u16(out, id::TOPIC_ALIAS_MAXIMUM, self.topic_alias_maximum);
            property::put_string(out, id::ASSIGNED_CLIENT_ID, self.assigned_client_id.as_deref());
            property::put_u16(out, id::RECEIVE_MAXIMUM, self.receive_maximum);
            property::put_u32(out, id::SESSION_EXPIRY, self.session_expiry);
            // QoS 2 is expressed by omitting the property (section 3.2.2.3.4).
            let maximum_qos = self.maximum_qos.filter(|&qos| qos != QoS::ExactlyOnce);
            property::put_u8(out, id::MAXIMUM_QOS, maximum_qos.map(|qos| qos as u8));
            property::put_flag(out, id::RETAIN_AVAILABLE, self.retain_available);
            property::put_u32(out, id::MAXIMUM_PACKET_SIZE, self.maximum_packet_size);
            property::put_string(out, id::REASON_STRING, self.reason_string.as_deref());
            property::put_user_properties(out, &self.user_properties);
            property::put_flag(out, id::WILDCARD_SUBSCRIPTION_AVAILABLE, self.wildcard_available);
            property::put_flag(out, id::SUBSCRIPTION_IDENTIFIERS_AVAILABLE, self.identifiers_available);
            property::put_flag(out, id::SHARED_SUBSCRIPTION_AVAILABLE, self.shared_available);
            property::put_u16(out, id::SERVER_KEEP_ALIVE, self.server_keep_alive);
            property::put_string(out, id::RESPONSE_INFORMATION, self.response_information.as_deref());
            property::put_string(out, id::SERVER_REFERENCE, self.server_reference.as_deref());
            property::put_string(out, id::AUTH_METHOD, self.authentication_method.as_deref());
            property::put_binary(out, id::AUTH_DATA, self.authentication_data.as_deref());
        });
    }
}

fn read_feature_available_flag(cursor: &mut Cursor<'_>) -> Result<bool, DecodeError> {
    cursor.read_flag("availability is neither 0 nor 1", "v5 3.2.2.3")
}

pub(super) fn read_receive_maximum(cursor: &mut Cursor<'_>) -> Result<u16, DecodeError> {
    property::require_nonzero(cursor.read_u16()?, "receive maximum 0", "v5 3.1.2.11.3")
}

pub(super) fn read_maximum_packet_size(cursor: &mut Cursor<'_>) -> Result<u32, DecodeError> {
    property::require_nonzero(cursor.read_u32()?, "maximum packet size 0", "v5 3.1.2.11.4")
}

impl ConnAck {
    /// A CONNACK without properties.
    #[must_use]
    pub fn new(session_present: bool, reason: ReasonCode) -> Self {
        Self { session_present, reason, properties: ConnAckProperties::default() }
    }

    pub(super) fn decode(mut body: Cursor<'_>, version: Version) -> Result<Self, DecodeError> {
        let flags = body.read_u8()?;
        if flags & 0xfe != 0 && version != Version::V31 {
            return Err(DecodeError::malformed("reserved bits in the acknowledge flags", "MQTT-3.2.2-1"));
        }
        // In MQTT 3.1 the flags byte is reserved, and need not be zero.
        let session_present = flags & 1 != 0 && version != Version::V31;
        let mut connack = Self::new(session_present, ReasonCode::Success);
        if version == Version::V5 {
            connack.reason = read_reason_code(PacketType::ConnAck, &mut body)?;
            connack.properties = ConnAckProperties::decode(body.read_property_block()?)?;
        } else {
            connack.reason = ReasonCode::from_connack_v3(body.read_u8()?)
                .ok_or_else(|| DecodeError::malformed("unknown return code in CONNACK", "3.1.1 3.2.2.3"))?;
        }
        body.require_end()?;
        Ok(connack)
    }

    pub(super) fn encode(&self, version: Version, out: &mut Vec<u8>) {
        out.push((self.session_present && version != Version::V31).into());
        if version == Version::V5 {
            out.push(self.reason.as_u8());
            self.properties.encode(out);
        } else {
            out.push(self.reason.to_connack_v3());
        }
    }
}
