//! Parses the JSON in payloads within a bound on memory. The text is measured first, because a parsed value can need a
//! hundred times as much memory as its text.

use serde::de::{DeserializeOwned, DeserializeSeed, IgnoredAny};
use std::marker::PhantomData;

/// The limit on the values in the arrays and objects of a payload.
pub const MAX_JSON_VALUES: usize = 65_536;

/// Why a payload was not parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonError {
    /// The payload is not JSON.
    Invalid,
    /// The payload is JSON with more than [`MAX_JSON_VALUES`] values.
    TooManyValues,
}

/// Parses the payload of a message. All code that builds values from a payload must use this function.
///
/// # Errors
/// If the payload is not JSON, or has too many values.
pub fn parse_json_payload<T: DeserializeOwned>(text: &str) -> Result<T, JsonError> {
    parse_json_payload_with(text, PhantomData)
}

/// Like [`parse_json_payload`], with a `builder` for the value.
///
/// # Errors
/// If the payload is not JSON, or has too many values.
pub fn parse_json_payload_with<'a, B: DeserializeSeed<'a>>(text: &'a str, builder: B) -> Result<B::Value, JsonError> {
    if text.len() > MAX_JSON_VALUES && JsonSize::of(text.as_bytes()).values > MAX_JSON_VALUES {
        // Check the syntax without building values, which the parser would allocate up to an error.
        return Err(serde_json::from_str::<IgnoredAny>(text).map_or(JsonError::Invalid, |_| JsonError::TooManyValues));
    }
    let mut parser = serde_json::Deserializer::from_str(text);
    builder.deserialize(&mut parser).and_then(|value| parser.end().map(|()| value)).map_err(|_| JsonError::Invalid)
}

/// Upper bounds for the number of values and objects in a JSON text.
#[derive(Clone, Copy, Debug, Default)]
pub struct JsonSize {
    /// The number of values in arrays and objects.
    pub values: usize,
    object_count: usize,
}

impl JsonSize {
    /// Counts the values and objects in `text`, which need not be valid JSON.
    #[must_use]
    pub fn of(text: &[u8]) -> Self {
        let mut size = Self::default();
        let mut is_in_string = false;
        let mut bytes = text.iter();
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => is_in_string = !is_in_string,
                b'\\' => _ = bytes.next(),
                b',' | b'[' | b'{' if !is_in_string => {
                    size.values += 1;
                    size.object_count += usize::from(*byte == b'{');
                }
                _ => {}
            }
        }
        size
    }

    /// The approximate memory in bytes of the parsed JSON, without its strings. Each object allocates a whole B-tree
    /// node.
    #[must_use]
    pub fn memory(self) -> u64 {
        128 * self.values as u64 + 512 * self.object_count as u64
    }
}
