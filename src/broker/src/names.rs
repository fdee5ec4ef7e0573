//! Names that clients choose, as they are kept and shown: an identifier, a user or a topic may have 65,535 bytes.

use nightjar_flow::digest;
use nightjar_telemetry::escape;
use std::borrow::Cow;

/// The most bytes of a name that are kept.
const MAX_NAME: usize = 256;
/// What stands between the beginning of a longer one and its digest.
const CUT: char = '…';
/// The digits of that digest.
const DIGITS: usize = 16;

/// A name as it is kept. A long one is cut, and its digest tells it from others that begin alike, at every node.
pub(crate) fn short(name: &str) -> Cow<'_, str> {
    if name.len() <= MAX_NAME {
        return name.into();
    }
    let begin = &name[..name.floor_char_boundary(MAX_NAME / 2)];
    format!("{begin}{CUT}{:0DIGITS$x}", digest(&[name.as_bytes()])).into()
}

/// Whether it may be what [`short`] has made of a longer name.
pub(crate) fn is_cut(name: &str) -> bool {
    name.len() > MAX_NAME / 2 && name.rsplit_once(CUT).is_some_and(|(_, digest)| digest.len() == DIGITS)
}

/// A name in a sentence: harmless, and in quotes where it could be taken for a part of the sentence.
#[must_use]
pub fn named(name: &str) -> String {
    let escaped = escape(name).to_string();
    let is_word = !name.is_empty() && !name.contains(char::is_whitespace) && escaped == format!("\"{name}\"");
    if is_word { name.to_owned() } else { escaped }
}

/// `1 message`, `2 messages`.
#[must_use]
pub fn messages(count: u64) -> String {
    if count == 1 { "1 message".to_owned() } else { format!("{count} messages") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_cut_and_stay_different() {
        let [one, other] = ["1", "2"].map(|end| format!("{}{end}", "ä".repeat(30_000)));
        assert!(short(&one).len() <= MAX_NAME && short(&one) != short(&other));
        assert_eq!(short(&short(&one)), short(&one));
        assert!(is_cut(&short(&one)) && !is_cut("lamp…"));
        assert_eq!([named("lamp"), named("a b"), named("a\u{202e}")], ["lamp", "\"a b\"", "\"a\\u{202e}\""]);
    }
}
