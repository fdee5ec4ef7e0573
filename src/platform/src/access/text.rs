//! The reader for all user-edited text files: size limits, encodings and line endings.

use super::{explain, owner_and_mode};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::string::FromUtf16Error;

/// The size limit of [`read_text`]. A password file of this size holds about a million users.
pub(crate) const MAX_TEXT_BYTES: u64 = 128 << 20;
/// The size limit of a configuration file. Its syntax tree can be a hundred times as large.
pub const MAX_CONFIG_BYTES: u64 = 4 << 20;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Reads a text file of at most [`MAX_TEXT_BYTES`]. The error is one line that says what to change, without the path.
pub fn read_text(path: &Path) -> Result<String, String> {
    read_text_limited(path, MAX_TEXT_BYTES)
}

/// Like [`read_text`], with another size limit. The limit also applies to pipes and devices.
pub fn read_text_limited(path: &Path, max_bytes: u64) -> Result<String, String> {
    if path.is_dir() {
        return Err(format!("is a directory, expected a file{}", owner_and_mode(path)));
    }
    let failed = |error| explain(path, "read", &error);
    let file = File::open(path).or_else(|error| {
        // Standard input cannot be reopened if it is a socket, or another user's pipe under `sudo -u`.
        let is_stdin = path == Path::new("/dev/stdin");
        if is_stdin { io::stdin().as_fd().try_clone_to_owned().map(File::from) } else { Err(error) }
    });
    let file = file.map_err(failed)?;
    let size = file.metadata().map_err(failed)?.len();
    if size > max_bytes {
        return Err(too_large_message(max_bytes));
    }
    let mut bytes = Vec::with_capacity(usize::try_from(size).unwrap_or_default());
    // Pipes and devices report no size, and a regular file can grow.
    file.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > max_bytes {
        return Err(too_large_message(max_bytes));
    }
    decode_text(bytes)
}

pub(super) fn too_large_message(max_bytes: u64) -> String {
    let (limit, unit) = if max_bytes.is_multiple_of(1 << 20) { (max_bytes >> 20, "MiB") } else { (max_bytes, "bytes") };
    format!("is too large: the limit is {limit} {unit}; check that this is the right file")
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark. Lines of the result end in `\n` and begin with no byte-order mark.
pub fn decode_text(bytes: Vec<u8>) -> Result<String, String> {
    let mut bytes = match bytes[..] {
        [0xff, 0xfe, ..] => utf16_to_utf8(&bytes, String::from_utf16le)?,
        [0xfe, 0xff, ..] => utf16_to_utf8(&bytes, String::from_utf16be)?,
        _ => bytes,
    };
    // MySQL ends the PEM files that it generates with a NUL.
    if bytes.ends_with(b"-----\n\0") {
        bytes.pop();
    }
    normalize_line_endings(&mut bytes);
    let line_number = |before: &[u8]| before.split(|byte| *byte == b'\n').count();
    let text = String::from_utf8(bytes).or_else(|error| String::from_utf8(with_lossy_comments(error.into_bytes())));
    let text = text.map_err(|error| {
        let (valid, rest) = error.as_bytes().split_at(error.utf8_error().valid_up_to());
        let found = match rest {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "UTF-16".to_owned(),
            _ => format!("the byte 0x{:02x}", rest[0]),
        };
        wrong_encoding_message(&format!("{found} in line {}", line_number(valid)))
    })?;
    match text.split_once('\0') {
        Some((before, _)) => Err(wrong_encoding_message(&format!(
            "a NUL byte in line {} (UTF-16 without a byte-order mark, UTF-32 or binary data)",
            line_number(before.as_bytes())
        ))),
        None => Ok(text),
    }
}

fn wrong_encoding_message(found: &str) -> String {
    format!("expected text in UTF-8, found {found}: save the file as UTF-8")
}

fn utf16_to_utf8(bytes: &[u8], decode: fn(&[u8]) -> Result<String, FromUtf16Error>) -> Result<Vec<u8>, String> {
    // Detect a UTF-8 line that `echo >>` has appended to a UTF-16 file. It would decode as arbitrary characters.
    let ends_in_utf8 = matches!(bytes, [.., b'\r' | b' '..=b'~', b'\r' | b' '..=b'~', b'\n']);
    match decode(bytes) {
        Ok(text) if !ends_in_utf8 => Ok(text.into_bytes()),
        _ => Err(wrong_encoding_message("UTF-16 that is damaged or mixed with another encoding")),
    }
}

/// Converts CRLF and CR to LF. Removes byte-order marks from the start of every line, where concatenation leaves them.
fn normalize_line_endings(bytes: &mut Vec<u8>) {
    if !bytes.contains(&b'\r') && !bytes.contains(&BYTE_ORDER_MARK[0]) {
        return;
    }
    let (mut read, mut written) = (0, 0);
    while let Some(&byte) = bytes.get(read) {
        if (written == 0 || bytes[written - 1] == b'\n') && bytes[read..].starts_with(BYTE_ORDER_MARK) {
            read += BYTE_ORDER_MARK.len();
            continue;
        }
        read += if matches!(bytes[read..], [b'\r', b'\n', ..]) { 2 } else { 1 };
        bytes[written] = if byte == b'\r' { b'\n' } else { byte };
        written += 1;
    }
    bytes.truncate(written);
}

/// Replaces invalid UTF-8 in comment lines, whose encoding does not matter.
fn with_lossy_comments(mut bytes: Vec<u8>) -> Vec<u8> {
    for line in bytes.split_mut(|byte| *byte == b'\n') {
        if line.trim_ascii_start().starts_with(b"#") && std::str::from_utf8(line).is_err() {
            line.iter_mut().filter(|byte| !byte.is_ascii()).for_each(|byte| *byte = b'?');
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn supported_encodings_and_line_endings_are_decoded() {
        let utf16 =
            |encode: fn(u16) -> [u8; 2]| "\u{feff}a ä\r\nb".encode_utf16().flat_map(encode).collect::<Vec<u8>>();
        for bytes in [
            "a ä\nb".as_bytes().to_vec(),
            "\u{feff}a ä\r\nb".as_bytes().to_vec(),
            "a ä\rb".as_bytes().to_vec(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(bytes.clone()).as_deref(), Ok("a ä\nb"), "{bytes:?}");
        }
        let why = decode_text(b"a\n\xe4".to_vec()).unwrap_err();
        assert_eq!(why, "expected text in UTF-8, found the byte 0xe4 in line 2: save the file as UTF-8");
        assert!(decode_text(vec![0xff, 0xfe, 0x00, 0xd8]).is_err());
        assert_eq!(decode_text(b"# T\xfcren\na".to_vec()).as_deref(), Ok("# T?ren\na"));
    }
}
