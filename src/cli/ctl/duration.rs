//! The durations and times in arguments.

use super::AdminSession;
use crate::cli::Failure;
use hyper::Method;
use nightjar_base::{AMBIGUOUS_UNIT_ADVICE, DurationError, Wall};
use nightjar_platform::clock;
use std::time::Duration;

/// Parses a duration of at least one second, because the admin API takes whole seconds.
pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    match nightjar_base::parse_duration(text) {
        Ok(duration) if duration.as_secs() > 0 => Ok(duration),
        Err(DurationError::Ambiguous(_)) => Err(AMBIGUOUS_UNIT_ADVICE),
        _ => Err("expected a duration of at least one second, such as 30s, 1h30m or 2w"),
    }
}

/// Parses an absolute time. Rejects times such as `-12h`, which depend on the clock of this host.
pub(super) fn parse_date(text: &str) -> Result<Wall, &'static str> {
    let time = nightjar_base::parse_time(text, Wall(0)).filter(|time| *time > Wall(0));
    time.ok_or("expected a date or time, such as 2099-01-31 or 2099-01-31T12:00:00Z")
}

impl AdminSession {
    /// The time on the broker's clock, which decides when a user or key expires.
    pub(super) fn broker_time(&self) -> Result<Wall, Failure> {
        let status = self.client.call(Method::GET, "/api/v1/status", None)?;
        Ok(status["time"].as_str().and_then(Wall::from_zoned_date_time).unwrap_or_else(clock::wall))
    }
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
