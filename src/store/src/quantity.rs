//! Formats counts for restore and import reports.

/// A count with a noun whose plural ends in "s": "1 session", "2 sessions".
#[must_use]
pub fn quantity(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
