//! Reads the client's record size limit from the ClientHello, because rustls does not expose it.

/// The size of a TLS record's header.
const RECORD_HEADER_BYTES: usize = 5;
/// The largest record, with its header (RFC 8446 section 5.1).
const MAX_RECORD_BYTES: usize = RECORD_HEADER_BYTES + (1 << 14);
/// The type of the TLS extension `max_fragment_length` (RFC 6066 section 4).
const MAX_FRAGMENT_LENGTH_EXTENSION: u16 = 1;
/// The type of the TLS extension `record_size_limit` (RFC 8449 section 4).
const RECORD_SIZE_LIMIT_EXTENSION: u16 = 28;

/// The number of bytes that the first TLS record still lacks, given the `bytes` received so far.
pub(super) fn missing_record_bytes(bytes: &[u8]) -> usize {
    let length = match bytes {
        [_, _, _, high, low, ..] => RECORD_HEADER_BYTES + usize::from(u16::from_be_bytes([*high, *low])),
        _ => RECORD_HEADER_BYTES,
    };
    length.min(MAX_RECORD_BYTES).saturating_sub(bytes.len())
}

/// The maximum record content size that the client requests. `None` if it sets no limit, or if this is not a
/// ClientHello.
pub(super) fn max_record_content(record: &[u8]) -> Option<usize> {
    // Split off the record header, the handshake header, the version and the random bytes.
    let (head, mut rest) = record.split_at_checked(RECORD_HEADER_BYTES + 4 + 2 + 32)?;
    if head[0] != 22 || head[RECORD_HEADER_BYTES] != 1 {
        return None;
    }
    // Skip the session ID, the cipher suites and the compression methods.
    for prefix_bytes in [1, 2, 1] {
        take_length_prefixed_field(&mut rest, prefix_bytes)?;
    }
    let mut extensions = take_length_prefixed_field(&mut rest, 2)?;
    while let [high, low, later @ ..] = extensions {
        extensions = later;
        match (u16::from_be_bytes([*high, *low]), take_length_prefixed_field(&mut extensions, 2)?) {
            (MAX_FRAGMENT_LENGTH_EXTENSION, [code @ 1..=4]) => return Some(256 << code),
            // In TLS 1.3, the limit includes one byte for the content type.
            (RECORD_SIZE_LIMIT_EXTENSION, [high, low]) => {
                let limit = usize::from(u16::from_be_bytes([*high, *low]));
                return (limit >= 64).then_some(limit - 1);
            }
            _ => {}
        }
    }
    None
}

/// Splits a length-prefixed field off the front of `rest`.
fn take_length_prefixed_field<'b>(rest: &mut &'b [u8], prefix_bytes: usize) -> Option<&'b [u8]> {
    let (length, later) = rest.split_at_checked(prefix_bytes)?;
    let length = length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
    let (field, later) = later.split_at_checked(length)?;
    *rest = later;
    Some(field)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client_hello_record(extensions: &[u8]) -> Vec<u8> {
        let length = u16::try_from(extensions.len()).expect("it is short").to_be_bytes();
        let body = [&[3, 3][..], &[7; 32], &[2, 1, 1], &[0, 2, 0x13, 1], &[1, 0], &length, extensions].concat();
        let size = u8::try_from(body.len()).expect("it is short");
        [&[22, 3, 1, 0, size + 4, 1, 0, 0, size][..], &body].concat()
    }

    #[test]
    fn the_record_size_limit_is_parsed() {
        for (extensions, expected) in [
            (&[][..], None),
            (&[0, 23, 0, 0][..], None),
            (&[0, 1, 0, 1, 2][..], Some(1_024)),
            (&[0, 23, 0, 0, 0, 1, 0, 1, 4][..], Some(4_096)),
            (&[0, 1, 0, 1, 9][..], None),
            (&[0, 28, 0, 2, 2, 1][..], Some(512)),
            (&[0, 28, 0, 2, 0, 63][..], None),
            (&[0, 1, 0, 9, 2][..], None),
        ] {
            let record = client_hello_record(extensions);
            assert_eq!(max_record_content(&record), expected, "{extensions:?}");
            assert_eq!(missing_record_bytes(&record), 0);
            for length in 0..record.len() {
                assert!(missing_record_bytes(&record[..length]) > 0);
                assert_eq!(max_record_content(&record[..length]), None);
            }
        }
        assert_eq!(missing_record_bytes(&[22, 3, 1, 0xff, 0xff]), 1 << 14);
    }
}
