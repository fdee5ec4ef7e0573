//! Escapes untrusted text for logs, terminals and URLs.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::fmt::{self, Write as _};

/// The maximum number of characters that [`escape`] prints. A client identifier can have 65535 bytes.
const MAX_SHOWN_CHARS: usize = 200;

/// All ASCII characters except the unreserved ones of RFC 3986, section 2.3.
const ENCODED_IN_URL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Displays text in quotes on one line, escaping anything that a terminal or a log reader would interpret. The second
/// field is the maximum number of characters to print.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<'a>(&'a str, usize);

/// Makes `text` safe to log. Escapes control characters, quotes, backslashes, invisible characters and bidirectional
/// controls. Long text is truncated and followed by its length.
#[must_use]
pub fn escape(text: &str) -> Escaped<'_> {
    Escaped(text, MAX_SHOWN_CHARS)
}

/// Like [`escape`], without truncation. Use it for text that only administrators can supply and that must be logged in
/// full.
#[must_use]
pub fn escape_whole(text: &str) -> Escaped<'_> {
    Escaped(text, usize::MAX)
}

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for character in self.0.chars().take(self.1) {
            match character {
                '"' => f.write_str("\\\"")?,
                '\\' => f.write_str("\\\\")?,
                hidden if is_invisible_or_control(hidden) => write!(f, "\\u{{{:x}}}", u32::from(hidden))?,
                plain => f.write_char(plain)?,
            }
        }
        f.write_char('"')?;
        if self.0.chars().nth(self.1).is_some() {
            write!(f, "... ({} bytes)", self.0.len())?;
        }
        Ok(())
    }
}

/// Like [`escape`], without the surrounding quotes unless the text is truncated. Use it for broker messages that may
/// contain untrusted text.
#[must_use]
pub fn plain(text: &str) -> String {
    let escaped = escape(text).to_string();
    escaped.strip_circumfix('"', '"').map_or(escaped.clone(), str::to_owned)
}

/// Percent-encodes `text` as one path segment or one query value.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED_IN_URL).to_string()
}

/// Whether a character is a control character, a line or paragraph separator, a zero-width character, a mark of writing
/// direction or a tag.
fn is_invisible_or_control(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}'
                | '\u{61c}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{fff9}'..='\u{fffb}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

/// The longest text from a server or an expression that an error quotes, in characters.
const MAX_QUOTED_CHARS: usize = 300;

/// Shortens a text to one line of bounded length.
#[must_use]
pub fn one_line_excerpt(text: &str) -> String {
    let printable = |character: char| if character.is_control() { ' ' } else { character };
    text.trim().chars().map(printable).take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn control_characters_are_escaped() {
        for (text, shown) in [
            ("sensor-1", r#""sensor-1""#),
            ("", r#""""#),
            ("Wärme 温度", r#""Wärme 温度""#),
            ("\u{1b}[2J\u{1b}]0;owned\u{7}", r#""\u{1b}[2J\u{1b}]0;owned\u{7}""#),
            ("\u{9b}31m", r#""\u{9b}31m""#),
            ("a\r\n2026-01-01 INFO forged", r#""a\u{d}\u{a}2026-01-01 INFO forged""#),
            ("a\" user=\"root", r#""a\" user=\"root""#),
            ("a\\", r#""a\\""#),
            ("\u{202e}gnp.exe", r#""\u{202e}gnp.exe""#),
            ("a\u{200b}b\u{2028}c", r#""a\u{200b}b\u{2028}c""#),
        ] {
            assert_eq!(escape(text).to_string(), shown);
        }
    }

    #[test]
    fn names_are_percent_encoded() {
        assert_eq!(percent_encode("a/b c+%ü"), "a%2Fb%20c%2B%25%C3%BC");
        assert_eq!(percent_encode("aZ0-._~*\0\x7f"), "aZ0-._~%2A%00%7F");
    }

    #[test]
    fn plain_removes_only_the_surrounding_quotes() {
        assert_eq!(plain("a b"), "a b");
        assert_eq!(plain("refused \"x\""), "refused \\\"x\\\"");
    }

    #[test]
    fn long_text_is_truncated_and_shows_its_length() {
        let shown = escape(&"x".repeat(65_535)).to_string();
        assert!(shown.len() < 300);
        assert!(shown.ends_with("... (65535 bytes)"));
        assert!(!escape(&"ä".repeat(MAX_SHOWN_CHARS)).to_string().contains("..."));
    }

    proptest! {
        #[test]
        fn any_text_is_one_quoted_line_without_control_characters(text in any::<String>()) {
            let shown = escape(&text).to_string();
            prop_assert!(!shown.chars().any(char::is_control));
            let unescaped = shown.replace("\\\\", "").replace("\\\"", "");
            prop_assert_eq!(unescaped.matches('"').count(), 2);
        }
    }
}
