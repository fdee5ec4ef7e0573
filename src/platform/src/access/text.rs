//! The reader for all user-edited text files: size limits, encodings and line endings.

use super::{explain, owner_and_mode};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use zeroize::Zeroizing;

/// The size limit of [`read_text`]. A password file of this size holds about a million users.
pub(crate) const MAX_TEXT_BYTES: u64 = 128 << 20;
/// The size limit of a configuration file. Its syntax tree can be a hundred times as large.
pub const MAX_CONFIG_BYTES: u64 = 4 << 20;

/// Reads a text file of at most [`MAX_TEXT_BYTES`]. The error is one line that says what to change, without the path.
pub fn read_text(path: &Path) -> Result<String, String> {
    read_text_limited(path, MAX_TEXT_BYTES)
}

/// Like [`read_text`], with another size limit. Comment lines may have any encoding, as in mosquitto's files.
pub fn read_text_limited(path: &Path, max_bytes: u64) -> Result<String, String> {
    decode(read_bytes(path, max_bytes)?, |line| line.trim_start().starts_with('#'))
}

/// Like [`read_text_limited`], for a format in which `#` starts no comment.
pub fn read_text_without_comments(path: &Path, max_bytes: u64) -> Result<String, String> {
    decode_text(read_bytes(path, max_bytes)?)
}

/// The limit also applies to pipes and devices.
fn read_bytes(path: &Path, max_bytes: u64) -> Result<Vec<u8>, String> {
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
    Ok(bytes)
}

pub(super) fn too_large_message(max_bytes: u64) -> String {
    let (limit, unit) = if max_bytes.is_multiple_of(1 << 20) { (max_bytes >> 20, "MiB") } else { (max_bytes, "bytes") };
    format!("is too large: the limit is {limit} {unit}; check that this is the right file")
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark. Lines of the result end in `\n` and begin with no byte-order mark.
pub fn decode_text(bytes: Vec<u8>) -> Result<String, String> {
    decode(bytes, |_| false)
}

fn decode(bytes: Vec<u8>, is_comment: fn(&str) -> bool) -> Result<String, String> {
    let bytes = Zeroizing::new(bytes);
    let (decoded, encoding, has_errors) = encoding_rs::UTF_8.decode(&bytes);
    let failure = |found: &str| Err(format!("expected text in UTF-8, found {found}: save the file as UTF-8"));
    // A line that `echo >>` has appended to a UTF-16 file decodes without errors, but as arbitrary characters.
    let ends_in_ascii = matches!(bytes[..], [.., b'\r' | b' '..=b'~', b'\r' | b' '..=b'~', b'\n']);
    if encoding != encoding_rs::UTF_8 && (has_errors || ends_in_ascii) {
        return failure("UTF-16 that is damaged or mixed with another encoding");
    }
    // MySQL ends the PEM files that it generates with a NUL.
    let decoded = decoded.strip_suffix('\0').filter(|rest| rest.ends_with("-----\n")).unwrap_or(&decoded);
    let mut text = String::with_capacity(decoded.len() + 1);
    for (number, line) in (1_u64..).zip(decoded.split("\r\n").flat_map(|part| part.split(['\r', '\n']))) {
        if line.contains('\0') {
            return failure(&format!("a NUL byte (UTF-16 without a byte-order mark, or binary data) in line {number}"));
        }
        // Concatenated files have byte-order marks in later lines.
        let line = line.trim_start_matches('\u{feff}');
        if has_errors && line.contains(char::REPLACEMENT_CHARACTER) && !is_comment(line) {
            return failure(&format!("another encoding, such as Latin-1 or UTF-16, in line {number}"));
        }
        text.extend([line, "\n"]);
    }
    text.pop();
    Ok(text)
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
        assert_eq!(decode_text(b"-----END-----\n\0".to_vec()).as_deref(), Ok("-----END-----\n"));
        assert_eq!(decode_text("\u{fffd}\n\n".into()).as_deref(), Ok("\u{fffd}\n\n"));
    }

    #[test]
    fn other_encodings_are_rejected_with_the_cause() {
        for (bytes, found) in [
            (&b"a\r\n\xe4"[..], "another encoding, such as Latin-1 or UTF-16, in line 2"),
            (b"a\nb\0\n\0", "a NUL byte (UTF-16 without a byte-order mark, or binary data) in line 2"),
            (b"\xff\xfe\0\xd8", "UTF-16 that is damaged or mixed with another encoding"),
            (b"\xff\xfea\0\n\0bcd\n", "UTF-16 that is damaged or mixed with another encoding"),
        ] {
            let why = format!("expected text in UTF-8, found {found}: save the file as UTF-8");
            assert_eq!(decode_text(bytes.to_vec()), Err(why));
        }
    }

    #[test]
    fn only_a_comment_may_have_another_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"\xef\xbb\xbf # T\xfcren\n\xc3\xa4").unwrap();
        assert_eq!(read_text(file.path()).as_deref(), Ok(" # T\u{fffd}ren\nä"));
        assert!(crate::access::read_password(file.path()).unwrap_err().contains("in line 1"));
        std::fs::write(&file, b"# T\xfcren\ntopic t\xfcren/#").unwrap();
        assert!(read_text(file.path()).unwrap_err().contains("in line 2"));
    }
}
