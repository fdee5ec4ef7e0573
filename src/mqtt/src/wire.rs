//! Reads and writes the primitive data types of the wire format (v5 section 1.5).

use crate::DecodeError;

/// The largest value of a variable byte integer [MQTT-1.5.5-1].
pub(crate) const MAX_VARINT: u32 = 268_435_455;

/// A bounds-checked reader over a packet or a part of one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor<'a> {
    rest: &'a [u8],
}

#[cold]
fn truncated_error() -> DecodeError {
    DecodeError::malformed("packet ends within a field", "MQTT-4.13.1-1")
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn remaining_len(&self) -> usize {
        self.rest.len()
    }

    /// Consumes all remaining bytes.
    pub(crate) fn take_rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    #[inline]
    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, rest) = self.rest.split_first_chunk::<N>().ok_or_else(truncated_error)?;
        self.rest = rest;
        Ok(*head)
    }

    #[inline]
    pub(crate) fn read_bytes(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        let (head, rest) = self.rest.split_at_checked(length).ok_or_else(truncated_error)?;
        self.rest = rest;
        Ok(head)
    }

    #[inline]
    pub(crate) fn read_u8(&mut self) -> Result<u8, DecodeError> {
        self.read_array::<1>().map(|[byte]| byte)
    }

    #[inline]
    pub(crate) fn read_u16(&mut self) -> Result<u16, DecodeError> {
        self.read_array().map(u16::from_be_bytes)
    }

    #[inline]
    pub(crate) fn read_u32(&mut self) -> Result<u32, DecodeError> {
        self.read_array().map(u32::from_be_bytes)
    }

    /// Reads a byte that must be 0 or 1.
    pub(crate) fn read_flag(&mut self, what: &'static str, clause: &'static str) -> Result<bool, DecodeError> {
        match self.read_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::protocol_violation(what, clause)),
        }
    }

    /// Reads a variable byte integer, which must be in its shortest form [MQTT-1.5.5-1].
    #[inline]
    pub(crate) fn read_varint(&mut self) -> Result<u32, DecodeError> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.read_u8()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                if byte == 0 && shift != 0 {
                    break;
                }
                return Ok(value);
            }
        }
        Err(DecodeError::malformed("variable byte integer too long", "MQTT-1.5.5-1"))
    }

    /// Reads binary data with a two-byte length prefix.
    #[inline]
    pub(crate) fn read_binary(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.read_u16()?;
        self.read_bytes(usize::from(length))
    }

    /// Reads a UTF-8 encoded string.
    pub(crate) fn read_string(&mut self) -> Result<&'a str, DecodeError> {
        validate_text(self.read_binary()?)
    }

    /// Validates a UTF-8 encoded string and returns its bytes. This takes about half the time of `read_string`.
    #[inline]
    pub(crate) fn read_string_bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let bytes = self.read_binary()?;
        if !is_ascii_without_nul(bytes) {
            validate_text(bytes)?;
        }
        Ok(bytes)
    }

    /// Reads a property block, and returns it without its length prefix (v5 section 2.2.2).
    #[inline]
    pub(crate) fn read_property_block(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.read_varint()?;
        self.read_bytes(length as usize)
    }

    /// Reads a packet identifier, which must not be 0.
    #[inline]
    pub(crate) fn read_packet_id(&mut self, clause: &'static str) -> Result<u16, DecodeError> {
        match self.read_u16()? {
            0 => Err(DecodeError::protocol_violation("packet identifier 0", clause)),
            id => Ok(id),
        }
    }

    /// Fails if any bytes remain.
    pub(crate) fn require_end(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(DecodeError::malformed("bytes after the end of the packet", "MQTT-4.13.1-1"))
        }
    }
}

/// Validates UTF-8 without U+0000. Surrogates are rejected, and noncharacters are allowed.
#[inline]
pub(crate) fn validate_text(bytes: &[u8]) -> Result<&str, DecodeError> {
    let text = std::str::from_utf8(bytes).map_err(|_| DecodeError::malformed("ill-formed UTF-8", "MQTT-1.5.4-1"))?;
    if !is_ascii_without_nul(bytes) && bytes.contains(&0) {
        return Err(DecodeError::malformed("U+0000 in a string", "MQTT-1.5.4-2"));
    }
    Ok(text)
}

/// A mask with the lowest bit of each of its eight bytes set.
const LOW_BIT_PER_BYTE: u64 = 0x0101_0101_0101_0101;
/// A mask with the highest bit of each of its eight bytes set.
const HIGH_BIT_PER_BYTE: u64 = 0x8080_8080_8080_8080;

/// Whether `bytes` are ASCII without U+0000, as most strings are. Checks eight bytes at a time.
#[inline]
fn is_ascii_without_nul(bytes: &[u8]) -> bool {
    // In a word without high bits, the subtraction sets a high bit if and only if some byte is 0.
    let plain = |word: u64| (word | word.wrapping_sub(LOW_BIT_PER_BYTE)) & HIGH_BIT_PER_BYTE == 0;
    let Some(last) = bytes.last_chunk() else { return bytes.iter().all(|&byte| byte.wrapping_sub(1) < 0x7f) };
    // The last eight bytes may overlap the previous word. They cover any bytes that do not fill a whole word.
    plain(u64::from_ne_bytes(*last)) && bytes.as_chunks().0.iter().all(|word| plain(u64::from_ne_bytes(*word)))
}

/// Whether `bytes` contains `+` or `#`. The two characters differ in one bit, so one comparison finds both.
#[inline]
pub(crate) fn has_wildcard(bytes: &[u8]) -> bool {
    const WILDCARD_DIFFERENCE_BIT: u8 = b'+' ^ b'#';
    let (words, tail) = bytes.as_chunks::<8>();
    let found = |word: u64| {
        // Turn each wildcard into a zero byte, then apply the standard test for a zero byte.
        let word = (word | (LOW_BIT_PER_BYTE * u64::from(WILDCARD_DIFFERENCE_BIT)))
            ^ (LOW_BIT_PER_BYTE * u64::from(b'+' | WILDCARD_DIFFERENCE_BIT));
        word.wrapping_sub(LOW_BIT_PER_BYTE) & !word & HIGH_BIT_PER_BYTE != 0
    };
    words.iter().any(|word| found(u64::from_ne_bytes(*word)))
        || tail.iter().any(|&byte| byte | WILDCARD_DIFFERENCE_BIT == b'+' | WILDCARD_DIFFERENCE_BIT)
}

/// Encodes `value` as a variable byte integer, and returns the buffer and the number of bytes used. A value beyond the
/// format's maximum saturates, so the encoding never exceeds four bytes.
#[inline]
pub(crate) fn encode_varint(value: usize) -> ([u8; 4], usize) {
    let mut left = value.min(MAX_VARINT as usize);
    let mut bytes = [0; 4];
    let mut used = 0;
    loop {
        let low = (left & 0x7f) as u8;
        left >>= 7;
        bytes[used] = if left == 0 { low } else { low | 0x80 };
        used += 1;
        if left == 0 || used == 4 {
            return (bytes, used);
        }
    }
}

/// How many bytes `value` takes as a variable byte integer.
#[inline]
pub(crate) fn varint_size(value: usize) -> usize {
    match value {
        0..=0x7f => 1,
        0x80..=0x3fff => 2,
        0x4000..=0x1f_ffff => 3,
        _ => 4,
    }
}

pub(crate) fn put_varint(out: &mut Vec<u8>, value: usize) {
    let (bytes, used) = encode_varint(value);
    out.extend_from_slice(&bytes[..used]);
}

pub(crate) fn put_u16(out: &mut Vec<u8>, value: u16) {
    out.extend_from_slice(&value.to_be_bytes());
}

/// Truncates `bytes` to the 65,535 bytes that fit in a length-prefixed field, and returns them with their length.
#[inline]
pub(crate) fn truncate_field(bytes: &[u8]) -> (&[u8], u16) {
    match u16::try_from(bytes.len()) {
        Ok(length) => (bytes, length),
        Err(_) => (&bytes[..usize::from(u16::MAX)], u16::MAX),
    }
}

/// Appends binary data, truncated to 65,535 bytes.
pub(crate) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    let (bytes, length) = truncate_field(bytes);
    put_u16(out, length);
    out.extend_from_slice(bytes);
}

/// Appends a string, truncated to 65,535 bytes at a character boundary.
pub(crate) fn put_string(out: &mut Vec<u8>, text: &str) {
    put_binary(out, &text.as_bytes()[..text.floor_char_boundary(usize::from(u16::MAX))]);
}

/// Appends the output of `body`, prefixed with its length as a variable byte integer. Used for packets and property
/// blocks.
pub(crate) fn put_with_length(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    body(out);
    let (bytes, used) = encode_varint(out.len() - start);
    out.extend_from_slice(&bytes[..used]);
    out[start..].rotate_right(used);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn integers_have_the_sizes_of_table_1_1() {
        for (value, bytes) in [
            (0, &[0u8][..]),
            (127, &[0x7f]),
            (128, &[0x80, 0x01]),
            (16_383, &[0xff, 0x7f]),
            (16_384, &[0x80, 0x80, 0x01]),
            (2_097_151, &[0xff, 0xff, 0x7f]),
            (2_097_152, &[0x80, 0x80, 0x80, 0x01]),
            (268_435_455, &[0xff, 0xff, 0xff, 0x7f]),
        ] {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            assert_eq!(out, bytes);
            assert_eq!(varint_size(value), bytes.len());
            assert_eq!(Cursor::new(bytes).read_varint().unwrap() as usize, value);
        }
    }

    #[test]
    fn integers_that_are_longer_than_needed_or_than_allowed_are_malformed() {
        for bytes in [&[0x80u8, 0x00][..], &[0xff, 0xff, 0xff, 0xff], &[0x80, 0x80, 0x80, 0x80, 0x01], &[0x80]] {
            assert!(Cursor::new(bytes).read_varint().is_err());
        }
    }

    #[test]
    fn strings_are_utf8_without_surrogates_and_null() {
        assert!(validate_text(&[0xed, 0xa0, 0x80]).is_err());
        assert!(validate_text(b"a\0b").is_err());
        assert!(validate_text(&[0xc0, 0xaf]).is_err());
        // U+FFFF and U+FEFF are characters like any other [MQTT-1.5.4-3].
        assert_eq!(validate_text("\u{feff}\u{ffff}".as_bytes()).unwrap(), "\u{feff}\u{ffff}");
    }

    #[test]
    fn the_ascii_check_handles_every_byte_at_every_position() {
        for length in 0..20 {
            assert!(is_ascii_without_nul(&vec![b'a'; length]));
            for at in 0..length {
                for byte in 0..=255u8 {
                    let mut bytes = vec![0x7f; length];
                    bytes[at] = byte;
                    assert_eq!(is_ascii_without_nul(&bytes), (1..0x80).contains(&byte), "{length} {at} {byte}");
                }
            }
        }
    }

    #[test]
    fn a_wildcard_is_found_at_every_position() {
        for length in 1..20 {
            for at in 0..length {
                for byte in 0..=255u8 {
                    let mut bytes = vec![b'*'; length];
                    bytes[at] = byte;
                    assert_eq!(has_wildcard(&bytes), byte == b'+' || byte == b'#', "{length} {at} {byte}");
                }
            }
        }
    }

    #[test]
    fn an_overlong_string_is_cut_between_characters() {
        let mut out = Vec::new();
        put_string(&mut out, &"é".repeat(40_000));
        assert_eq!(out.len(), 2 + 65_534);
        assert!(Cursor::new(&out).read_string().is_ok());
    }
}
