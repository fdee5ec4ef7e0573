//! Reads tokens and passwords. Errors never contain the secret.

use super::text::{decode_text, read_text_without_comments, too_large_message};
use encoding_rs::{Encoding, UTF_8};
use std::io::{BufRead, Read as _};
use std::path::Path;

/// The size limit of a secret file, far above the 64 KiB that MQTT allows for a password.
const MAX_SECRET_BYTES: u64 = 1 << 20;

/// Reads a bearer token. Removes surrounding whitespace, which an HTTP header cannot contain.
pub fn read_secret(path: &Path) -> Result<String, String> {
    let text = read_text_without_comments(path, MAX_SECRET_BYTES)?;
    let token = text.trim_matches(is_whitespace_or_invisible);
    match token.chars().find(|&character| is_whitespace_or_invisible(character) && !matches!(character, ' ' | '\t')) {
        Some('\n') => Err("expected a token on one line, found several lines".to_owned()),
        Some(other) => Err(format!("the token contains the invisible character U+{:04X}: remove it", u32::from(other))),
        None if token.is_empty() => Err("expected a token, found an empty file".to_owned()),
        None => Ok(token.to_owned()),
    }
}

/// Reads a password or shared key, without trailing line endings.
///
/// Other whitespace is kept, because the peer may expect it. Callers show the [`whitespace_warning`].
pub fn read_password(path: &Path) -> Result<String, String> {
    let mut text = read_text_without_comments(path, MAX_SECRET_BYTES)?;
    text.truncate(text.trim_end_matches('\n').len());
    Ok(text)
}

/// Reads a password from the first line of a stream, in UTF-8 or in UTF-16 with a byte-order mark.
pub fn read_password_line(input: impl BufRead) -> Result<String, String> {
    let (mut input, mut bytes) = (input.take(MAX_SECRET_BYTES + 1), Vec::new());
    input.read_until(b'\n', &mut bytes).map_err(|error| error.to_string())?;
    // In UTF-16, the byte `\n` is only half of a character, so read all input before splitting it into lines.
    if Encoding::for_bom(&bytes).is_some_and(|(encoding, _)| encoding != UTF_8) {
        input.read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    }
    if input.limit() == 0 {
        return Err(too_large_message(MAX_SECRET_BYTES));
    }
    Ok(decode_text(bytes)?.lines().next().unwrap_or_default().to_owned())
}

/// Describes whitespace that was probably pasted with a secret. `subject` names the secret, such as "the password".
#[must_use]
pub fn whitespace_warning(subject: &str, secret: &str) -> Option<String> {
    let edges = [("ends", secret.chars().next_back()), ("begins", secret.chars().next())];
    let found = match edges.into_iter().find(|(_, edge)| edge.is_some_and(is_whitespace_or_invisible)) {
        Some((verb, Some(edge))) => format!("{verb} with whitespace (U+{:04X})", u32::from(edge)),
        _ if secret.contains('\n') => "contains a line break".to_owned(),
        _ => return None,
    };
    Some(format!("{subject} {found}, which counts as part of it: remove that character unless it is intended"))
}

/// Whitespace, and the zero-width characters that come with text copied from a web page.
fn is_whitespace_or_invisible(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}
