//! Control characters and Unicode noncharacters. A receiver may treat a string with one of these "disallowed code
//! points" as a malformed packet (v5 sections 1.5.4 and 5.4.9), and several client libraries do.

use crate::DecodeError;
use crate::property::{Forwarded, forwarded_in, id};
use crate::wire::Cursor;
use std::borrow::Cow;
use std::fmt::Write as _;

/// The replacement for a disallowed code point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// The code point's percent-encoded UTF-8 bytes. Falls back to underscores if the string would become too long.
    Percent,
    /// An underscore, which never makes a packet larger.
    Underscore,
}

fn is_disallowed(character: char) -> bool {
    let code = u32::from(character);
    character.is_control() || (0xfdd0..=0xfdef).contains(&code) || code & 0xfffe == 0xfffe
}

/// Whether UTF-8 text contains a disallowed code point.
#[must_use]
#[inline]
pub fn in_text(text: &[u8]) -> bool {
    !is_printable_ascii(text) && String::from_utf8_lossy(text).contains(is_disallowed)
}

/// Whether `text` is all printable ASCII. Checks eight bytes at a time, because this runs for each message that is sent
/// from a queue.
#[inline]
fn is_printable_ascii(text: &[u8]) -> bool {
    const LOW_BIT_PER_BYTE: u64 = u64::from_ne_bytes([1; 8]);
    // The subtraction sets the top bit of any byte below 0x20, and the addition sets the top bit of 0x7f.
    let marks = |bytes: &[u8; 8]| {
        let word = u64::from_ne_bytes(*bytes);
        word | word.wrapping_sub(0x20 * LOW_BIT_PER_BYTE) | word.wrapping_add(LOW_BIT_PER_BYTE)
    };
    let Some(last) = text.last_chunk() else { return text.iter().all(|byte| (0x20..0x7f).contains(byte)) };
    text.as_chunks().0.iter().fold(marks(last), |all, bytes| all | marks(bytes)) & (0x80 * LOW_BIT_PER_BYTE) == 0
}

/// Whether a string in a block of forwarded properties contains a disallowed code point.
#[must_use]
#[inline]
pub fn in_properties(block: &[u8]) -> bool {
    !block.is_empty() && in_any_property(Cursor::new(block)).unwrap_or(false)
}

/// Whether any string property in `block` has a disallowed code point. Avoids [`forwarded_in`], whose UTF-8 validation
/// costs more than the search.
#[inline(never)]
fn in_any_property(mut block: Cursor<'_>) -> Result<bool, DecodeError> {
    while !block.is_empty() {
        let is_found = match block.read_u8()? {
            id::USER_PROPERTY => in_text(block.read_binary()?) || in_text(block.read_binary()?),
            id::CONTENT_TYPE | id::RESPONSE_TOPIC => in_text(block.read_binary()?),
            id::CORRELATION_DATA => block.read_binary().map(|_| false)?,
            id::PAYLOAD_FORMAT => block.read_u8().map(|_| false)?,
            _ => break,
        };
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Replaces the disallowed code points of a string.
#[must_use]
pub fn replace(text: &str, replacement: Replacement) -> Cow<'_, str> {
    if !in_text(text.as_bytes()) {
        return text.into();
    }
    if replacement == Replacement::Percent {
        let mut encoded = String::with_capacity(text.len() + 8);
        for character in text.chars() {
            if !is_disallowed(character) {
                encoded.push(character);
                continue;
            }
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(encoded, "%{byte:02X}");
            }
        }
        if encoded.len() <= crate::topic::MAX_LENGTH {
            return encoded.into();
        }
    }
    text.replace(is_disallowed, "_").into()
}

/// Replaces the disallowed code points in a block of forwarded properties.
#[must_use]
pub fn replace_in_properties(block: &[u8], replacement: Replacement) -> Vec<u8> {
    let (mut out, clean) = (Vec::with_capacity(block.len()), |text| replace(text, replacement));
    for property in forwarded_in(block) {
        match property {
            Forwarded::ContentType(text) => Forwarded::ContentType(&clean(text)).encode(&mut out),
            Forwarded::ResponseTopic(name) => Forwarded::ResponseTopic(&clean(name)).encode(&mut out),
            Forwarded::User(name, value) => Forwarded::User(&clean(name), &clean(value)).encode(&mut out),
            Forwarded::PayloadFormat(_) | Forwarded::CorrelationData(_) => property.encode(&mut out),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_point_is_found_at_each_position() {
        let others = ['\u{fdcf}', '\u{fdd0}', '\u{fdef}', '\u{fffd}', '\u{fffe}', '\u{ffff}', '\u{10ffff}'];
        for character in ('\u{1}'..='\u{100}').chain(others) {
            let expected = matches!(
                character,
                '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}' | '\u{fdd0}'..='\u{fdef}' | '\u{fffe}' | '\u{ffff}' | '\u{10ffff}'
            );
            for (before, after) in (0..18).flat_map(|before| [(before, 0), (before, 3), (before, 9)]) {
                let text = format!("{}{character}{}", " ".repeat(before), "~".repeat(after));
                assert_eq!(in_text(text.as_bytes()), expected, "{text:?}");
            }
        }
    }

    #[test]
    fn a_replaced_string_still_fits_into_a_packet() {
        assert_eq!(replace("ä/b\r\u{85}", Replacement::Percent), "ä/b%0D%C2%85");
        assert_eq!(replace("a\u{85}", Replacement::Underscore), "a_");
        assert_eq!(replace(&"\r".repeat(30_000), Replacement::Percent), "_".repeat(30_000));
    }

    #[test]
    fn each_text_property_is_checked_after_any_other_property() {
        use Forwarded::{ContentType, CorrelationData, PayloadFormat, ResponseTopic, User};
        let mut clean = Vec::new();
        for property in
            [PayloadFormat(true), ContentType("ä"), ResponseTopic("r"), CorrelationData(b"\0"), User("k", "")]
        {
            property.encode(&mut clean);
        }
        assert!(!in_properties(&clean));
        for property in [ContentType("\r"), ResponseTopic("\r"), User("\r", "v"), User("k", "\r")] {
            let mut block = clean.clone();
            property.encode(&mut block);
            assert!(in_properties(&block), "{property:?}");
        }
    }

    #[test]
    fn binary_properties_are_left_alone() {
        let mut block = Vec::new();
        Forwarded::CorrelationData(b"\r").encode(&mut block);
        assert!(!in_properties(&block));
        Forwarded::User("k", "a\nb").encode(&mut block);
        assert!(in_properties(&block));
        let replaced = replace_in_properties(&block, Replacement::Percent);
        assert!(forwarded_in(&replaced).eq([Forwarded::CorrelationData(b"\r"), Forwarded::User("k", "a%0Ab")]));
    }
}
