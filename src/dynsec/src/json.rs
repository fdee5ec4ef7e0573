//! Case-insensitive access to the fields of JSON objects. Mosquitto's own tools vary the case of field names.

use crate::model::{HIGHEST_PRIORITY, NO_PRIORITY};
use serde_json::{Map, Value};
use std::sync::Arc;

/// The maximum length of an MQTT string in bytes.
const MAX_STRING_BYTES: usize = 65_535;

/// The fields of a JSON object.
#[derive(Clone, Copy)]
pub(crate) struct Fields<'j>(pub(crate) &'j Map<String, Value>);

impl<'j> Fields<'j> {
    pub(crate) fn from_value(value: &'j Value) -> Option<Self> {
        value.as_object().map(Self)
    }

    pub(crate) fn names(self) -> impl Iterator<Item = &'j String> {
        self.0.keys()
    }

    pub(crate) fn get(self, name: &str) -> Option<&'j Value> {
        self.0
            .get(name)
            .or_else(|| self.0.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value))
    }

    pub(crate) fn text(self, name: &str) -> Option<&'j str> {
        self.get(name)?.as_str()
    }

    pub(crate) fn list(self, name: &str) -> Option<&'j Vec<Value>> {
        self.get(name)?.as_array()
    }

    pub(crate) fn flag(self, name: &str) -> Option<bool> {
        self.get(name)?.as_bool()
    }

    /// Reads an integer. A fractional part is truncated, as in mosquitto.
    pub(crate) fn number(self, name: &str) -> Option<i64> {
        let value = self.get(name)?;
        value.as_i64().or_else(|| value.as_f64().map(|number| number as i64))
    }

    /// The priority of a role or group; [`NO_PRIORITY`] if it has none.
    pub(crate) fn priority(self) -> i32 {
        self.number("priority").map_or(NO_PRIORITY, clamp_priority)
    }

    /// The priority of an ACL, which is 0 if it has none.
    pub(crate) fn acl_priority(self) -> i32 {
        self.number("priority").map_or(0, clamp_priority)
    }
}

fn clamp_priority(priority: i64) -> i32 {
    let highest = i64::from(HIGHEST_PRIORITY);
    i32::try_from(priority.clamp(-highest, highest)).unwrap_or_default()
}

/// Returns `text` if it is a valid name: it has no control characters, and fits in an MQTT string.
pub(crate) fn validate_name(text: &str) -> Option<Arc<str>> {
    (text.len() <= MAX_STRING_BYTES && !text.contains(char::is_control)).then(|| text.into())
}
