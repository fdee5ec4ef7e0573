//! Reads the times that devices send.

use chrono::{DateTime, FixedOffset, NaiveDateTime};
use minijinja::Value;

/// The unit of a Unix time is guessed as the largest unit with which the time is below this many seconds. That guess is
/// correct for all times after March 1973.
const MAX_PLAUSIBLE_SECONDS: i64 = 100_000_000_000;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Converts an RFC 3339 time or a Unix time to nanoseconds since 1970.
pub fn to_unix_nanos(value: &Value) -> Result<u64, String> {
    let nanos = match value.as_str().map(str::trim) {
        Some(text) => text_to_nanos(text)?,
        None if value.is_integer() => value.as_i64().and_then(integer_to_nanos),
        None if value.is_number() => f64::try_from(value.clone()).ok().and_then(float_to_nanos),
        None => return Err(format!("expected an RFC 3339 time or a Unix time, found {}", value.kind())),
    };
    nanos.and_then(|nanos| nanos.try_into().ok()).ok_or_else(|| format!("{value} is not a time from 1970 to 2261"))
}

/// Converts nanoseconds to seconds, with microsecond precision.
pub(crate) fn nanos_to_seconds(nanos: u64) -> f64 {
    (nanos / 1_000) as f64 / 1e6
}

fn text_to_nanos(text: &str) -> Result<Option<i64>, String> {
    if let Ok(nanos) = text.parse().map(integer_to_nanos).or_else(|_| text.parse().map(float_to_nanos)) {
        return Ok(nanos);
    }
    match text.parse::<DateTime<FixedOffset>>() {
        Ok(time) => Ok(time.timestamp_nanos_opt()),
        Err(_) if text.replacen(' ', "T", 1).parse::<NaiveDateTime>().is_ok() => {
            Err(format!("{text:?} has no time zone: append the device's, as in `~ 'Z'` or `~ '+01:00'`"))
        }
        Err(_) => Err(format!("expected an RFC 3339 time or a Unix time, found {text:?}")),
    }
}

/// Guesses the unit of a Unix time from its size, and returns that unit in nanoseconds.
fn guess_unit_nanos(time: i64) -> i64 {
    let per_second = [1, 1_000, 1_000_000].into_iter().find(|per_second| time / per_second < MAX_PLAUSIBLE_SECONDS);
    per_second.map_or(1, |per_second| NANOS_PER_SECOND / per_second)
}

fn integer_to_nanos(time: i64) -> Option<i64> {
    time.checked_mul(guess_unit_nanos(time))
}

fn float_to_nanos(time: f64) -> Option<i64> {
    let whole = (0.0..i64::MAX as f64).contains(&time).then_some(time as i64)?;
    // Digits below a microsecond are rounding errors.
    let micros = (time.fract() * guess_unit_nanos(whole) as f64 / 1e3).round() as i64;
    integer_to_nanos(whole)?.checked_add(micros * 1_000)
}
