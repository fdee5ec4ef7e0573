//! Formats client-chosen names and counts for use in a sentence.

use nightjar_telemetry::escape;

/// Escapes a name, and quotes it if it could be mistaken for part of the sentence.
#[must_use]
pub fn named(name: &str) -> String {
    let escaped = escape(name).to_string();
    let is_word = !name.is_empty() && !name.contains(char::is_whitespace) && escaped == format!("\"{name}\"");
    if is_word { name.to_owned() } else { escaped }
}

/// Formats a count as `1 message` or `2 messages`.
#[must_use]
pub fn messages(count: u64) -> String {
    if count == 1 { "1 message".to_owned() } else { format!("{count} messages") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_quoted_unless_it_is_one_plain_word() {
        assert_eq!([named("lamp"), named("a b"), named("a\u{202e}")], ["lamp", "\"a b\"", "\"a\\u{202e}\""]);
    }
}
