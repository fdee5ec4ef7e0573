//! Reads a payload as a value, without changing its numbers.

use minijinja::value::Object;
use nightjar_base::{JsonError, JsonSize, MAX_JSON_VALUES, parse_json_payload_with};
use parking_lot::Mutex;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use std::collections::HashMap;
use std::fmt;
use std::marker::PhantomData;

/// An `f64` preserves every decimal number of this many characters, unless it has an exponent.
const MAX_SHORT_NUMBER_BYTES: usize = 16;
/// The length of JSON's longest escape for one byte, such as `\u0001`.
pub const MAX_ESCAPE_BYTES: usize = 6;

/// The payload as text, without surrounding white space, byte order mark and trailing NULs. `None` if it is not UTF-8.
pub fn trimmed_text(payload: &[u8]) -> Option<&str> {
    // Windows programs can start a text with a byte order mark, and C programs can send its terminating NUL.
    Some(str::from_utf8(payload).ok()?.trim_start_matches('\u{feff}').trim_end_matches('\0').trim())
}

/// The memory that [`parse`] needs for `payload`. The result may be too low if that memory is certainly within `limit`.
pub fn parsed_bytes(payload: &[u8], limit: usize) -> usize {
    // A byte opens at most one object, so a small payload need not be examined.
    let most_values = payload.len().min(MAX_JSON_VALUES);
    let is_small = payload.len() + most_values * (JsonSize::of(b"{").memory() as usize) < limit;
    if is_small || !trimmed_text(payload).is_some_and(|text| text.starts_with(['[', '{'])) {
        return payload.len();
    }
    // A payload with too many values is never built.
    let size = JsonSize::of(payload);
    payload.len() + if size.values > MAX_JSON_VALUES { 0 } else { size.memory() as usize }
}

/// The length of `text` within a JSON string.
pub fn escaped_length(text: &[u8]) -> usize {
    let length = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        ..0x20 => MAX_ESCAPE_BYTES,
        _ => 1,
    };
    text.iter().map(length).sum()
}

/// The text of those numbers in a payload that may have more digits than an `f64`, by the bits of that `f64`. The text
/// is `None` if different numbers have the same bits.
#[derive(Debug, Default)]
pub struct LongNumbers(Mutex<HashMap<u64, Option<String>>>);

impl Object for LongNumbers {}

impl LongNumbers {
    fn add(&self, number: f64, text: &str) {
        if text.len() > MAX_SHORT_NUMBER_BYTES {
            let mut texts = self.0.lock();
            texts.entry(number.to_bits()).or_insert_with(|| Some(text.to_owned())).take_if(|known| known != text);
        }
    }

    /// The text in which the payload has written `number`, if that is a long number.
    pub(crate) fn text_of(&self, number: f64) -> Result<Option<String>, &'static str> {
        let text = self.0.lock().get(&number.to_bits()).cloned();
        text.map(|text| text.ok_or("two numbers in the payload differ only beyond 16 digits: use `text`")).transpose()
    }
}

/// A type that holds a parsed payload.
pub trait Tree:
    for<'a> From<&'a str> + From<()> + From<bool> + From<u64> + From<i64> + From<f64> + From<Vec<Self>>
{
    /// The name of an object's member.
    type Key: DeserializeOwned;
    /// The object with these members.
    fn from_members(members: Vec<(Self::Key, Self)>) -> Self;
    /// The integer in `text`, which needs more than 64 bits, if this type can hold it.
    fn from_wide_integer(text: &str) -> Option<Self>;
}

impl Tree for minijinja::Value {
    type Key = Self;

    fn from_members(members: Vec<(Self, Self)>) -> Self {
        Self::from_pairs(members)
    }

    fn from_wide_integer(text: &str) -> Option<Self> {
        text.parse::<i128>().ok().filter(|integer| *integer != 0).map(Self::from)
    }
}

impl Tree for serde_json::Value {
    type Key = String;

    fn from_members(members: Vec<(String, Self)>) -> Self {
        Self::from_iter(members)
    }

    fn from_wide_integer(_: &str) -> Option<Self> {
        None
    }
}

/// Parses `text` as JSON or a number. Empty text becomes null, and anything else stays text.
pub fn parse<T: Tree>(text: &str, long_numbers: &LongNumbers) -> Result<T, &'static str> {
    match parse_json(text, long_numbers) {
        Ok(value) => Ok(value),
        Err(JsonError::Invalid) if text.is_empty() => Ok(().into()),
        // Devices also send numbers that are not JSON, such as `+5` and `007`.
        Err(JsonError::Invalid) => Ok(match text.parse::<f64>().ok().filter(|number| number.is_finite()) {
            Some(_)
                if text.len() > MAX_SHORT_NUMBER_BYTES
                    && let Some(wide) = T::from_wide_integer(text) =>
            {
                wide
            }
            Some(number) => number.into(),
            None => text.into(),
        }),
        Err(error @ JsonError::TooManyValues) => Err(describe_json_error(error)),
    }
}

pub(crate) fn parse_json<T: Tree>(text: &str, long_numbers: &LongNumbers) -> Result<T, JsonError> {
    let mut numbers = NumberTexts { rest: text, skipped: 0, long_numbers };
    parse_json_payload_with(text, TreeBuilder { numbers: &mut numbers, tree: PhantomData })
}

pub(crate) fn describe_json_error(error: JsonError) -> &'static str {
    match error {
        JsonError::Invalid => "the text is not valid JSON",
        JsonError::TooManyValues => "the payload has more than 65,536 JSON values",
    }
}

/// Finds the text of each number that the JSON parser reports. The parser's own `f64` can be off by one bit, and it
/// turns integers of more than 64 bits into `f64`.
struct NumberTexts<'a> {
    rest: &'a str,
    /// The number of integers that the parser has reported since the start of `rest`.
    skipped: usize,
    long_numbers: &'a LongNumbers,
}

impl<'a> NumberTexts<'a> {
    fn next_number(&mut self) -> Option<&'a str> {
        let (mut is_in_string, mut is_escaped) = (false, false);
        let start = self.rest.bytes().position(|byte| {
            is_in_string ^= byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            !is_in_string && matches!(byte, b'0'..=b'9' | b'-')
        })?;
        let text = &self.rest[start..];
        let length = text.bytes().take_while(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-'));
        let (number, rest) = text.split_at(length.count());
        self.rest = rest;
        Some(number)
    }

    fn exact<T: Tree>(&mut self) -> Option<T> {
        for _ in 0..std::mem::take(&mut self.skipped) {
            self.next_number();
        }
        let text = self.next_number()?;
        T::from_wide_integer(text).or_else(|| {
            let number = text.parse().ok()?;
            self.long_numbers.add(number, text);
            Some(T::from(number))
        })
    }
}

struct TreeBuilder<'n, 'a, T> {
    numbers: &'n mut NumberTexts<'a>,
    tree: PhantomData<T>,
}

impl<'a, T> TreeBuilder<'_, 'a, T> {
    fn child(&mut self) -> TreeBuilder<'_, 'a, T> {
        TreeBuilder { numbers: self.numbers, tree: PhantomData }
    }
}

impl<'de, T: Tree> DeserializeSeed<'de> for TreeBuilder<'_, '_, T> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, T: Tree> Visitor<'de> for TreeBuilder<'_, '_, T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<T, E> {
        Ok(().into())
    }

    fn visit_bool<E>(self, flag: bool) -> Result<T, E> {
        Ok(flag.into())
    }

    fn visit_str<E>(self, text: &str) -> Result<T, E> {
        Ok(text.into())
    }

    fn visit_u64<E>(self, integer: u64) -> Result<T, E> {
        self.numbers.skipped += 1;
        Ok(integer.into())
    }

    fn visit_i64<E>(self, integer: i64) -> Result<T, E> {
        self.numbers.skipped += 1;
        Ok(integer.into())
    }

    fn visit_f64<E>(self, approximate: f64) -> Result<T, E> {
        Ok(self.numbers.exact().unwrap_or_else(|| approximate.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut access: A) -> Result<T, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element_seed(self.child())? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut access: A) -> Result<T, A::Error> {
        let mut members = Vec::new();
        while let Some(key) = access.next_key()? {
            members.push((key, access.next_value_seed(self.child())?));
        }
        Ok(T::from_members(members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn parse_value(text: &str) -> Result<Value, &'static str> {
        parse(text, &LongNumbers::default())
    }

    #[test]
    fn the_number_of_json_values_is_limited() {
        let array = |count: usize| format!("[{}1]", "null,".repeat(count - 1));
        assert!(matches!(parse_value(&array(MAX_JSON_VALUES)), Ok(Value::Array(_))));
        assert!(parse_value(&array(MAX_JSON_VALUES + 1)).is_err());
        assert!(matches!(parse_value(&(array(MAX_JSON_VALUES + 1) + "x")), Ok(Value::String(_))));
        assert_eq!(JsonSize::of(br#"{"a":"\",[{\\","b":1}"#).values, 2);
    }

    #[test]
    fn numbers_are_read_exactly_among_strings_that_contain_digits() {
        let parsed = parse_value(r#"{"1\"2\\":-3,"a":[4,"5.5",13.436424411240123,-0],"b":94.52706955539223}"#);
        let expected =
            serde_json::json!({"1\"2\\":-3,"a":[4,"5.5",13.436_424_411_240_123,-0.0],"b":94.527_069_555_392_23});
        assert_eq!(parsed, Ok(expected));
    }
}
