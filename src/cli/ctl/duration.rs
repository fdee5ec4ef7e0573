//! Parses the durations in arguments.

use nightjar_base::internal::{self, AMBIGUOUS_UNIT_ADVICE, DurationError};
use nightjar_base::{Wall, millis};
use nightjar_platform::clock;
use std::time::Duration;

/// Parses a duration of at least one second, because the admin API takes whole seconds.
pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    match internal::parse_duration(text) {
        Ok(duration) if duration.as_secs() > 0 => Ok(duration),
        Err(DurationError::Ambiguous(_)) => Err(AMBIGUOUS_UNIT_ADVICE),
        _ => Err("expected a duration of at least one second, such as 30s, 1h30m or 2w"),
    }
}

/// The time at which a duration that begins now ends, as the admin API takes it.
pub(super) fn end_of(duration: Duration) -> String {
    Wall(clock::wall().0.saturating_add(millis(duration))).to_date_time()
}

/// Parses a future time, and returns the duration until then.
pub(super) fn parse_time_until(text: &str) -> Result<Duration, &'static str> {
    let now = clock::wall();
    let end = internal::parse_time(text, now).filter(|end| *end > now);
    end.map(|end| Duration::from_secs(now.seconds_until(end)))
        .ok_or("expected a future time, such as 2099-01-31 or 2099-01-31T12:00:00Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(parse_duration("10m"), Ok(Duration::from_secs(600)));
        for wrong in ["", "10", "s", "0s", "500ms", "-1s", "1y", "6M"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }
}
