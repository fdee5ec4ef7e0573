//! Keeps the error report for a file readable, whatever the file contains.

use std::collections::BTreeMap;
use std::fmt::Display;

/// Parsers stop after this many errors, which bounds the time and memory spent on a file of the wrong kind.
pub const MAX_COUNTED_ERRORS: usize = 100_000;
/// The maximum number of errors that are shown for one file.
const MAX_SHOWN_ERRORS: usize = 20;
/// The number of bytes kept at each end of a long error message. The start has the location, and the end often has the
/// cause.
const BYTES_KEPT_AT_EACH_END: usize = 400;

/// Formats the first 20 errors of each file and counts the rest. Each item is the name of a file and one of its errors.
pub fn error_lines<F: Display + Ord, E: Display>(errors: impl IntoIterator<Item = (F, E)>) -> Vec<String> {
    let (mut lines, mut counts) = (Vec::new(), BTreeMap::new());
    for (file, error) in errors {
        let count = counts.entry(file).or_insert(0);
        *count += 1;
        if *count <= MAX_SHOWN_ERRORS {
            lines.push(shorten(error.to_string()));
        }
    }
    for (file, count) in counts.into_iter().filter(|(_, count)| *count > MAX_SHOWN_ERRORS) {
        let bound = if count >= MAX_COUNTED_ERRORS { "at least " } else { "" };
        let rest = count - MAX_SHOWN_ERRORS;
        lines.push(shorten(format!("{file}: {bound}{rest} more error{} not shown", if rest == 1 { "" } else { "s" })));
    }
    lines
}

/// Removes the middle of a message that quotes a large part of its input.
#[must_use]
pub fn shorten(message: String) -> String {
    if message.len() <= 3 * BYTES_KEPT_AT_EACH_END {
        return message;
    }
    let (from, to) = (
        message.floor_char_boundary(BYTES_KEPT_AT_EACH_END),
        message.ceil_char_boundary(message.len() - BYTES_KEPT_AT_EACH_END),
    );
    format!("{} [{} bytes omitted] {}", &message[..from], to - from, &message[to..])
}
