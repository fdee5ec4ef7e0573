//! AUTH (v5 section 3.15).

use super::read_reason_code;
use crate::property::{self, UserProperties, id};
use crate::wire::{self, Cursor};
use crate::{DecodeError, PacketType, ReasonCode};

/// A step of an extended authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    /// The reason code: Success, Continue authentication or Re-authenticate.
    pub reason: ReasonCode,
    /// The properties.
    pub properties: AuthProperties,
}

/// The properties of AUTH.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthProperties {
    /// The name of the authentication method.
    pub authentication_method: Option<String>,
    /// The authentication data, whose format depends on the method.
    pub authentication_data: Option<Vec<u8>>,
    /// A human-readable description of the reason.
    pub reason_string: Option<String>,
    /// User properties.
    pub user_properties: UserProperties,
}

impl AuthProperties {
    fn decode(block: &[u8]) -> Result<Self, DecodeError> {
        let mut found = Self::default();
        property::for_each_property(block, property::ONLY_USER_PROPERTY_REPEATS, |id, cursor| {
            match id {
                id::AUTH_METHOD => found.authentication_method = Some(cursor.read_string()?.to_owned()),
                id::AUTH_DATA => found.authentication_data = Some(cursor.read_binary()?.to_vec()),
                id::REASON_STRING => found.reason_string = Some(cursor.read_string()?.to_owned()),
                id::USER_PROPERTY => property::read_user_property(cursor, &mut found.user_properties)?,
                _ => return Err(property::not_allowed_error()),
            }
            Ok(())
        })?;
        check_auth_method(found.authentication_method.as_deref(), found.authentication_data.as_deref())?;
        Ok(found)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        wire::put_with_length(out, |out| {
            property::put_string(out, id::AUTH_METHOD, self.authentication_method.as_deref());
            property::put_binary(out, id::AUTH_DATA, self.authentication_data.as_deref());
            property::put_string(out, id::REASON_STRING, self.reason_string.as_deref());
            property::put_user_properties(out, &self.user_properties);
        });
    }
}

/// Rejects authentication data without an authentication method (v5 section 3.1.2.11.10).
pub(super) fn check_auth_method(method: Option<&str>, data: Option<&[u8]>) -> Result<(), DecodeError> {
    if method.is_none() && data.is_some() {
        return Err(DecodeError::protocol_violation("authentication data without a method", "v5 3.1.2.11.10"));
    }
    Ok(())
}

impl Auth {
    pub(super) fn decode(mut body: Cursor<'_>) -> Result<Self, DecodeError> {
        let mut auth = Self { reason: ReasonCode::Success, properties: AuthProperties::default() };
        // The reason code and the properties may be omitted, but only together (section 3.15.2.1).
        if !body.is_empty() {
            auth.reason = read_reason_code(PacketType::Auth, &mut body)?;
            auth.properties = AuthProperties::decode(body.read_property_block()?)?;
        }
        body.require_end()?;
        Ok(auth)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        if self.reason != ReasonCode::Success || self.properties != AuthProperties::default() {
            out.push(self.reason.as_u8());
            self.properties.encode(out);
        }
    }
}
