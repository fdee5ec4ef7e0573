//! Parses the durations, sizes and times that operators write in files, commands and API requests.

use crate::Wall;
use std::ops::Range;
use std::time::Duration;

const DAY_MILLIS: u64 = 86_400_000;

/// The units of a duration in milliseconds, from the largest to the smallest.
pub const DURATION_UNITS: [(&str, u64); 6] =
    [("w", 7 * DAY_MILLIS), ("d", DAY_MILLIS), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// The units of a size in bytes. The binary units come first.
pub const SIZE_UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
    ("B", 1),
];

/// The Unix times from 2001 to 2099, in seconds. Other numbers, such as `20270131`, are probably meant as something
/// else.
const PLAUSIBLE_UNIX_SECONDS: Range<u128> = 1_000_000_000..4_102_444_800;

/// The advice for a duration with the unit `M`.
pub const AMBIGUOUS_UNIT_ADVICE: &str = "M can mean minutes or months: write m for minutes, or 30d for each month";

/// Describes the values that [`parse_time`] accepts.
pub const EXPECTED_TIME: &str =
    "a time before now such as -12h, a date, a time with its zone such as 2027-01-31T08:00Z, or a Unix time";

/// Why a text is not a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurationError {
    /// The text is not a sequence of numbers with units.
    Invalid,
    /// The unit `M` means months in systemd and Grafana. The value is the duration if it means minutes.
    Ambiguous(Duration),
}

/// Splits off the leading digits, which may be grouped by underscores.
fn split_number(text: &str) -> Option<(u64, &str)> {
    let (digits, rest) =
        text.split_at(text.find(|next: char| !next.is_ascii_digit() && next != '_').unwrap_or(text.len()));
    Some((digits.replace('_', "").parse().ok()?, rest))
}

fn find_unit(units: &[(&str, u64)], name: &str) -> Option<u64> {
    units.iter().find(|(known, _)| known.eq_ignore_ascii_case(name.trim())).map(|(_, factor)| *factor)
}

/// Parses whole numbers with decreasing units, such as `500ms`, `2w` or `1h30m`.
///
/// # Errors
/// If the text is invalid, or begins with a number of `M`.
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    let (mut rest, mut total, mut previous_factor, mut is_ambiguous) = (text.trim(), 0_u64, u64::MAX, false);
    loop {
        let (number, after) = split_number(rest).ok_or(DurationError::Invalid)?;
        let unit;
        (unit, rest) = after.split_at(after.find(|next: char| next.is_ascii_digit()).unwrap_or(after.len()));
        let factor = find_unit(&DURATION_UNITS, unit).filter(|factor| *factor < previous_factor);
        let sum = factor.and_then(|factor| Some((total.checked_add(number.checked_mul(factor)?)?, factor)));
        // After a larger unit, as in `1H30M`, the unit can only mean minutes.
        is_ambiguous |= unit.trim() == "M" && previous_factor == u64::MAX;
        (total, previous_factor) = sum.ok_or(DurationError::Invalid)?;
        if rest.is_empty() {
            let duration = Duration::from_millis(total);
            return if is_ambiguous { Err(DurationError::Ambiguous(duration)) } else { Ok(duration) };
        }
    }
}

/// Parses a number of bytes, or a size with a unit such as `64KiB` or `1.5MB`. Rounds down to whole bytes.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    let (whole, rest) = split_number(text.trim())?;
    let Some(rest) = rest.strip_prefix('.') else {
        return whole.checked_mul(if rest.is_empty() { 1 } else { find_unit(&SIZE_UNITS, rest)? });
    };
    let (fraction, unit) = rest.split_at(rest.find(|next: char| !next.is_ascii_digit())?);
    // A fraction of a byte, such as `1.5B`, must be a typo.
    let factor = find_unit(&SIZE_UNITS, unit).filter(|factor| *factor > 1)?;
    // Integer arithmetic keeps decimal sizes exact: in floating point, 4.1MB would be 4099999 bytes.
    let scale = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let part = fraction.parse::<u128>().ok()?.checked_mul(u128::from(factor))? / scale;
    whole.checked_mul(factor)?.checked_add(u64::try_from(part).ok()?)
}

/// Parses `now`, a time before it such as `-12h` or `now-12h`, a date, a time with its zone, or a Unix time.
#[must_use]
pub fn parse_time(text: &str, now: Wall) -> Option<Wall> {
    let text = text.trim();
    match text.trim_prefix("now").strip_prefix('-') {
        Some(ago) => Some(Wall(now.0.saturating_sub(crate::millis(parse_duration(ago).ok()?)))),
        None if text == "now" => Some(now),
        // An unescaped `+` in a URL's query arrives as a space.
        None if text.contains('T') && !text.contains(['+', 'Z']) => Wall::from_zoned_date_time(&text.replace(' ', "+")),
        None => parse_unix_time(text).or_else(|| Wall::from_zoned_date_time(text)),
    }
}

/// Parses seconds with an optional fraction, milliseconds, microseconds or nanoseconds. The size gives the unit.
fn parse_unix_time(text: &str) -> Option<Wall> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let thousandths =
        u128::from(whole.parse::<u64>().ok()?) * 1_000 + format!("{fraction:0<3.3}").parse::<u128>().ok()?;
    let in_each_unit = [1, 1_000, 1_000_000, 1_000_000_000].map(|per_second| thousandths / per_second);
    let is_plausible = |millis: &u128| thousandths == 0 || PLAUSIBLE_UNIX_SECONDS.contains(&(millis / 1_000));
    in_each_unit.into_iter().find(is_plausible)?.try_into().ok().map(Wall)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Wall = Wall(1_800_000_000_000);

    #[test]
    fn durations_have_decreasing_units() {
        for (text, millis) in [("500ms", 500), ("30 S", 30_000), ("2w", 1_209_600_000), ("1_000s", 1_000_000)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["1h30m", "1h 30m", "1H30M", "90m", "1h29m59s1000ms"] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(5_400)), "{text}");
        }
        for text in ["", " ", "30", "s", "1.5s", "-1s", "1h30", "30m1h", "1h1h", "1y", "6mo", "1é", "99999999999999d"]
        {
            assert_eq!(parse_duration(text), Err(DurationError::Invalid), "{text}");
        }
        assert_eq!(parse_duration("6M"), Err(DurationError::Ambiguous(Duration::from_secs(360))));
    }

    #[test]
    fn sizes_are_bytes_or_have_a_unit() {
        for (text, bytes) in [("2", 2), ("1_000B", 1_000), ("64 KiB", 65_536), ("2mb", 2_000_000), ("4.1MB", 4_100_000)]
        {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for text in ["", "MB", "2G", "-1MB", "1.5", "1.5B", "1.MB", ".5MB", "1.2.3MB", "1,5MB", "99999999999.5TiB"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }

    #[test]
    fn times_are_relative_or_absolute() {
        for (text, expected) in [
            ("now", "2027-01-15T08:00:00.000Z"),
            ("-1h30m", "2027-01-15T06:30:00.000Z"),
            ("now-90m", "2027-01-15T06:30:00.000Z"),
            ("-9999w", "1970-01-01T00:00:00.000Z"),
            ("0", "1970-01-01T00:00:00.000Z"),
            ("2027-01-14", "2027-01-14T00:00:00.000Z"),
            ("2027-01-14T22:30Z", "2027-01-14T22:30:00.000Z"),
            ("2027-01-14T22:30:05-05:30", "2027-01-15T04:00:05.000Z"),
            ("2027-01-14T22:30:05+0100", "2027-01-14T21:30:05.000Z"),
            ("2027-01-14T22:30:05 01:00", "2027-01-14T21:30:05.000Z"),
            ("2027-01-14 22:30:05 -0530", "2027-01-15T04:00:05.000Z"),
            ("2027-01-14 22:30:05.123456+01", "2027-01-14T21:30:05.123Z"),
            ("1800000000", "2027-01-15T08:00:00.000Z"),
            ("1800000000.25", "2027-01-15T08:00:00.250Z"),
            ("1800000000250", "2027-01-15T08:00:00.250Z"),
            ("1800000000250000000", "2027-01-15T08:00:00.250Z"),
        ] {
            assert_eq!(parse_time(text, NOW).map(Wall::to_date_time).as_deref(), Some(expected), "{text}");
        }
        for text in [
            "",
            " ",
            "12h",
            "-12",
            "-6M",
            "-1é",
            "2027",
            "20270131",
            "20270131080000",
            "2027-01-14T22:30",
            "2027-01-14T22:30Zx",
            "2027-01-14T22:30+100",
            "2027-02-30",
        ] {
            assert_eq!(parse_time(text, NOW), None, "{text}");
        }
    }
}
