//! UNSUBSCRIBE (v5 section 3.10).

use crate::property::{self, UserProperties, id};
use crate::wire::{self, Cursor};
use crate::{DecodeError, Version, topic};

/// An UNSUBSCRIBE packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsubscribe {
    /// The packet identifier.
    pub packet_id: u16,
    /// User properties, the only properties of this packet (v5).
    pub user_properties: UserProperties,
    /// One or more filters as they were sent. Each is a valid, non-empty string, but its syntax is not checked.
    pub filters: Vec<String>,
}

impl Unsubscribe {
    pub(super) fn decode(mut body: Cursor<'_>, version: Version) -> Result<Self, DecodeError> {
        let packet_id = body.read_packet_id("MQTT-2.2.1-3")?;
        let mut user_properties = UserProperties::new();
        if version == Version::V5 {
            property::for_each_property(
                body.read_property_block()?,
                property::ONLY_USER_PROPERTY_REPEATS,
                |id, cursor| match id {
                    id::USER_PROPERTY => property::read_user_property(cursor, &mut user_properties),
                    _ => Err(property::not_allowed_error()),
                },
            )?;
        }
        let mut filters = Vec::new();
        while !body.is_empty() {
            filters.push(topic::require_nonempty(body.read_string()?)?.to_owned());
        }
        if filters.is_empty() {
            return Err(DecodeError::protocol_violation("UNSUBSCRIBE without a filter", "MQTT-3.10.3-2"));
        }
        Ok(Self { packet_id, user_properties, filters })
    }

    pub(super) fn encode(&self, version: Version, out: &mut Vec<u8>) {
        wire::put_u16(out, self.packet_id);
        if version == Version::V5 {
            wire::put_with_length(out, |out| property::put_user_properties(out, &self.user_properties));
        }
        for filter in &self.filters {
            wire::put_string(out, filter);
        }
    }
}
