//! Encodes a message as a JSON object, and checks whether a payload is JSON.

use crate::Record;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_expression::payload::{MAX_ESCAPE_BYTES, escaped_length};
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use serde::Serialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

/// The deepest nesting of a payload that is embedded as JSON. With the message's object and the batch's array, it stays
/// below the common parser limit of 128.
const MAX_EMBEDDED_DEPTH: usize = 100;
/// The number of digits that PostgreSQL's `numeric` allows before the decimal point.
const MAX_INTEGER_DIGITS: i64 = 131_072;
/// The number of digits that PostgreSQL's `numeric` allows after the decimal point.
const MAX_FRACTION_DIGITS: i64 = 16_383;

/// Encodes one message as a JSON object. A JSON payload is embedded verbatim, so that its numbers keep their precision.
/// Everything is written to one buffer, because escaping can make a text six times as large. Returns `None`, without
/// allocating that buffer, if the payload and the properties would exceed `max_bytes`.
pub(crate) fn encode_object(record: &Record, max_bytes: usize) -> Option<Vec<u8>> {
    let (payload, properties) = (record.message.payload(), record.message.properties());
    let (json, text) = (as_portable_json(payload, MAX_EMBEDDED_DEPTH), str::from_utf8(payload));
    let base64_length = payload.len().div_ceil(3) * 4;
    if (payload.len() + properties.len()).saturating_mul(MAX_ESCAPE_BYTES) > max_bytes {
        let length = match (json, text) {
            (Some(json), _) => json.len(),
            (None, Ok(_)) => escaped_length(payload),
            (None, Err(_)) => base64_length,
        };
        if length + escaped_length(properties) > max_bytes {
            return None;
        }
    }
    let mut out = format!("{{\"id\":\"{}\",\"time\":\"{}\"", record.id(), record.rfc3339_time()).into_bytes();
    out.reserve(record.topic.len() + if text.is_ok() { payload.len() } else { base64_length } + 64);
    append_json(&mut out, ",\"topic\":", &record.topic);
    append_json(&mut out, ",\"retain\":", &record.message.retain);
    match (json, text) {
        (Some(text), _) => {
            out.extend_from_slice(b",\"encoding\":\"json\",\"payload\":");
            out.extend_from_slice(text.trim().as_bytes());
        }
        (None, Ok(text)) => append_json(&mut out, ",\"encoding\":\"text\",\"payload\":", &text),
        (None, Err(_)) => {
            out.extend_from_slice(b",\"encoding\":\"base64\",\"payload\":\"");
            let start = out.len();
            out.resize(start + base64_length, 0);
            STANDARD.encode_slice(payload, &mut out[start..]).expect("the buffer has the length of the encoding");
            out.push(b'"');
        }
    }
    append_properties(&mut out, properties);
    out.push(b'}');
    Some(out)
}

fn append_json(out: &mut Vec<u8>, prefix: &str, value: &impl Serialize) {
    out.extend_from_slice(prefix.as_bytes());
    serde_json::to_writer(out, value).expect("strings and flags can be written to memory");
}

fn append_properties(out: &mut Vec<u8>, properties: &[u8]) {
    let mut members: BTreeMap<&str, Vec<u8>> = BTreeMap::new();
    for property in forwarded_in(properties) {
        let mut set = |name, text: &str| append_json(members.entry(name).or_default(), "", &text);
        match property {
            Forwarded::PayloadFormat(_) => {}
            Forwarded::ContentType(text) => set("content_type", text),
            Forwarded::ResponseTopic(topic) => set("response_topic", topic),
            Forwarded::CorrelationData(data) => set("correlation_data", &STANDARD.encode(data)),
            Forwarded::User(name, value) => {
                let list = members.entry("user").or_default();
                let separator = if list.pop().is_some() { "," } else { "[" };
                append_json(list, separator, &[name, value]);
                list.push(b']');
            }
        }
    }
    for (index, (name, value)) in members.iter().enumerate() {
        append_json(out, if index == 0 { ",\"properties\":{" } else { "," }, name);
        out.push(b':');
        out.extend_from_slice(value);
    }
    out.extend((!members.is_empty()).then_some(b'}'));
}

/// The payload as text, if it is JSON that PostgreSQL's `jsonb` accepts. The grammar of JSON also allows `\u0000`,
/// unpaired surrogates, and numbers and nesting of any size.
pub(crate) fn as_portable_json(payload: &[u8], max_depth: usize) -> Option<&str> {
    let text = str::from_utf8(payload).ok()?;
    serde_json::from_str::<IgnoredAny>(text).ok()?;
    let (mut at, mut depth) = (0, 0);
    while let Some(byte) = payload.get(at) {
        at += match byte {
            b'"' => portable_string_length(&text[at..])?,
            b'0'..=b'9' => portable_number_length(&text[at..])?,
            b'[' | b'{' if depth == max_depth => return None,
            b'[' | b'{' => {
                depth += 1;
                1
            }
            b']' | b'}' => {
                depth -= 1;
                1
            }
            _ => 1,
        };
    }
    Some(text)
}

/// Replaces the escapes of non-ASCII characters in [`as_portable_json`] JSON with the characters themselves.
pub(crate) fn unescape_non_ascii(mut text: &str) -> Option<String> {
    let mut out = String::with_capacity(text.len());
    while let Some(start) = text.find('"') {
        let end = start + portable_string_length(&text[start..])?;
        out += &text[..start];
        out += &serde_json::from_str::<serde_json::Value>(&text[start..end]).ok()?.to_string();
        text = &text[end..];
    }
    Some(out + text)
}

/// The length of the well-formed string at the start of `text`, if all its escapes are characters other than NUL.
fn portable_string_length(text: &str) -> Option<usize> {
    let unit = |at: usize| u16::from_str_radix(text.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
    let mut at = 1;
    loop {
        at += match text.as_bytes().get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => match unit(at) {
                Some(0 | 0xdc00..=0xdfff) => return None,
                Some(0xd800..=0xdbff) => unit(at + 6).filter(|low| (0xdc00..=0xdfff).contains(low)).map(|_| 12)?,
                _ => 2,
            },
            _ => 1,
        };
    }
}

/// The length of the well-formed number at the start of `text`, if it is within the range of `numeric`.
fn portable_number_length(text: &str) -> Option<usize> {
    let length = text.bytes().take_while(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-')).count();
    let (digits, exponent) = text[..length].split_once(['e', 'E']).unwrap_or((&text[..length], "0"));
    let (integer, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let exponent = i64::from(exponent.parse::<i32>().ok()?);
    let fits = integer.len() as i64 + exponent <= MAX_INTEGER_DIGITS
        && fraction.len() as i64 - exponent <= MAX_FRACTION_DIGITS;
    fits.then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::sample_record;
    use serde_json::{Value, json};

    #[test]
    fn only_json_that_jsonb_accepts_is_portable() {
        for text in [r#"{"v":1}"#, " 21.5\n", r#""\\u0000 \ud83d\ude00 é [[[""#, "[[-1e400],[]]", "null"] {
            assert_eq!(as_portable_json(text.as_bytes(), 2), Some(text));
        }
        for text in ["", "on", "1 2", r#""\u0000""#, r#""\ud83d""#, r#"{"\ude00":1}"#, "1e131072", "1e-16384", "[[[]]]"]
        {
            assert_eq!(as_portable_json(text.as_bytes(), 2), None, "{text}");
        }
        assert_eq!(as_portable_json(b"\"\xff\"", 2), None);
    }

    #[test]
    fn topics_and_payloads_stay_inside_their_fields() {
        for (payload, encoding, expected) in [
            (&br#"{"v":1}"#[..], "json", json!({"v": 1})),
            (br#"1,"id":2"#, "text", json!(r#"1,"id":2"#)),
            (b"", "text", json!("")),
            (b"\0\xff", "base64", json!("AP8=")),
        ] {
            let encoded = encode_object(&sample_record("a\"\n", payload), usize::MAX).expect("no limit");
            let found: Value = serde_json::from_slice(&encoded).expect("JSON");
            assert_eq!((&found["encoding"], &found["payload"]), (&json!(encoding), &expected));
            assert_eq!(found["topic"], "a\"\n");
        }
    }
}
