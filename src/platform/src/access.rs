//! Checks whether a file or folder is usable, and explains why not: our user, its owner, its mode.

use rustix::fs::{Access, AtFlags, CWD};
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::string::FromUtf8Error;

/// Reads a text file. The error is one line that says what to change, without the path.
pub fn read_text(path: &Path) -> Result<String, String> {
    if path.is_dir() {
        return Err(format!("is a folder, expected a file{}", owner_and_mode(path)));
    }
    let bytes = fs::read(path).map_err(|error| explain(path, "read", &error))?;
    decode_text(bytes)
}

/// The text in a file as editors save it: in UTF-8 or UTF-16, with or without a byte-order mark, with any line ends.
pub fn decode_text(bytes: Vec<u8>) -> Result<String, String> {
    let units = |decode: fn([u8; 2]) -> u16| {
        bytes[2..].chunks(2).map(move |pair| decode([pair[0], *pair.last().unwrap_or(&0)]))
    };
    let text = match bytes[..] {
        [0xff, 0xfe, ..] => char::decode_utf16(units(u16::from_le_bytes)).collect::<Result<_, _>>(),
        [0xfe, 0xff, ..] => char::decode_utf16(units(u16::from_be_bytes)).collect::<Result<_, _>>(),
        _ => return decode_utf8(bytes),
    };
    text.map(unify_line_ends).map_err(|_| "expected text in UTF-8, found damaged UTF-16".to_owned())
}

/// Lines that begin with `#` are comments wherever users, rules and settings are written, so nothing in them can be wrong.
fn decode_utf8(bytes: Vec<u8>) -> Result<String, String> {
    let text = String::from_utf8(bytes).or_else(|error| with_lossy_comments(error.into_bytes())).map_err(|error| {
        let (valid, rest) = error.as_bytes().split_at(error.utf8_error().valid_up_to());
        let line = valid.iter().filter(|byte| **byte == b'\n').count() + 1;
        let byte = rest.first().copied().unwrap_or_default();
        format!("expected text in UTF-8, found the byte 0x{byte:02x} in line {line}: save the file as UTF-8")
    })?;
    Ok(unify_line_ends(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text)))
}

/// The text, with what is not UTF-8 replaced in comments alone.
fn with_lossy_comments(mut bytes: Vec<u8>) -> Result<String, FromUtf8Error> {
    for line in bytes.split_mut(|byte| matches!(byte, b'\n' | b'\r')) {
        if line.starts_with(b"#") && std::str::from_utf8(line).is_err() {
            line.iter_mut().filter(|byte| !byte.is_ascii()).for_each(|byte| *byte = b'?');
        }
    }
    String::from_utf8(bytes)
}

/// Lines end with `\n` alone, also those of old editors, which end with `\r`.
fn unify_line_ends(text: String) -> String {
    if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text }
}

/// Checks that a folder is writable, or could be created. Changes nothing.
pub fn check_folder(path: &Path) -> Result<(), String> {
    let existing = nearest_existing(path);
    let (needed, what) =
        if existing == path { ("read, write and search", "") } else { ("write and search", " to make it") };
    if !existing.is_dir() {
        return Err(format!("{}: is no folder{}", path.display(), owner_and_mode(&existing)));
    }
    let wanted = if existing == path {
        Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK
    } else {
        Access::WRITE_OK | Access::EXEC_OK
    };
    rustix::fs::accessat(CWD, &existing, wanted, AtFlags::EACCESS).map_err(|error| {
        let error = io::Error::from(error);
        let of = if existing == path { String::new() } else { format!(" on {}", existing.display()) };
        format!("{}: {}; needs {needed} access{of}{what}{}", path.display(), reason(&error), owner_and_mode(&existing))
    })
}

/// Explains why `path` could not be used with the `needed` access: "read", "write". One line, without the path.
#[must_use]
pub fn explain(path: &Path, needed: &str, error: &io::Error) -> String {
    let existing = nearest_existing(path);
    let mut line = format!("{}; needs {needed} access", reason(error));
    if existing != path {
        let _ = write!(line, "; {} is the nearest that is there", existing.display());
    }
    line + &owner_and_mode(&existing)
}

/// "; we are user 1000, group 1000; it belongs to user 0, group 0, mode 0600"
fn owner_and_mode(path: &Path) -> String {
    let (user, group) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let ours = format!("; we are user {user}, group {group}");
    let Ok(found) = fs::metadata(path) else { return ours };
    let special = if found.file_type().is_fifo() || found.file_type().is_socket() { ", not a plain file" } else { "" };
    let mode = found.mode() & 0o7777;
    format!("{ours}; it belongs to user {}, group {}, mode {mode:04o}{special}", found.uid(), found.gid())
}

fn reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "is not there".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        io::ErrorKind::ReadOnlyFilesystem => "the file system is read-only".to_owned(),
        _ => error.to_string(),
    }
}

/// `path` itself, or the nearest parent folder that exists.
fn nearest_existing(path: &Path) -> PathBuf {
    let existing = path.ancestors().find(|path| path.exists());
    match existing {
        Some(there) if !there.as_os_str().is_empty() => there.to_owned(),
        _ => PathBuf::from("."),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn text_is_read_as_editors_save_it() {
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
