//! DISCONNECT (v5 section 3.14).

use super::read_reason_code;
use crate::property::{self, UserProperties, id};
use crate::wire::{self, Cursor};
use crate::{DecodeError, PacketType, ReasonCode, Version};

/// The last packet of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disconnect {
    /// The reason code. Before v5, it is always a normal disconnection.
    pub reason: ReasonCode,
    /// The v5 properties.
    pub properties: DisconnectProperties,
}

/// The properties of DISCONNECT.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DisconnectProperties {
    /// The new session expiry interval in seconds. `None` keeps the value from CONNECT. Only a client sends it.
    pub session_expiry: Option<u32>,
    /// A human-readable description of the reason.
    pub reason_string: Option<String>,
    /// The address of another server that the client should use.
    pub server_reference: Option<String>,
    /// User properties.
    pub user_properties: UserProperties,
}

impl DisconnectProperties {
    fn decode(block: &[u8]) -> Result<Self, DecodeError> {
        let mut found = Self::default();
        property::for_each_property(block, property::ONLY_USER_PROPERTY_REPEATS, |id, cursor| {
            match id {
                id::SESSION_EXPIRY => found.session_expiry = Some(cursor.read_u32()?),
                id::REASON_STRING => found.reason_string = Some(cursor.read_string()?.to_owned()),
                id::SERVER_REFERENCE => found.server_reference = Some(cursor.read_string()?.to_owned()),
                id::USER_PROPERTY => property::read_user_property(cursor, &mut found.user_properties)?,
                _ => return Err(property::not_allowed_error()),
            }
            Ok(())
        })?;
        Ok(found)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        wire::put_with_length(out, |out| {
            property::put_u32(out, id::SESSION_EXPIRY, self.session_expiry);
            property::put_string(out, id::REASON_STRING, self.reason_string.as_deref());
            property::put_string(out, id::SERVER_REFERENCE, self.server_reference.as_deref());
            property::put_user_properties(out, &self.user_properties);
        });
    }
}

impl Disconnect {
    /// A DISCONNECT without properties.
    #[must_use]
    pub fn new(reason: ReasonCode) -> Self {
        Self { reason, properties: DisconnectProperties::default() }
    }

    pub(super) fn decode(mut body: Cursor<'_>, version: Version) -> Result<Self, DecodeError> {
        let mut disconnect = Self::new(ReasonCode::Success);
        // In v5, the packet may end before the reason code or before the property length (section 3.14.2.2.1).
        if version == Version::V5 && !body.is_empty() {
            disconnect.reason = read_reason_code(PacketType::Disconnect, &mut body)?;
            if !body.is_empty() {
                disconnect.properties = DisconnectProperties::decode(body.read_property_block()?)?;
            }
        }
        body.require_end()?;
        Ok(disconnect)
    }

    pub(super) fn encode(&self, version: Version, out: &mut Vec<u8>) {
        if version != Version::V5 {
            return;
        }
        let plain = self.properties == DisconnectProperties::default();
        if self.reason != ReasonCode::Success || !plain {
            out.push(self.reason.as_u8());
        }
        if !plain {
            self.properties.encode(out);
        }
    }
}
