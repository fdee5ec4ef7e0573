//! Human-readable timestamps.

use nightjar_base::Wall;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

/// An RFC 3339 timestamp in UTC, with millisecond precision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(with = "String", extend("format" = "date-time")))]
pub struct Time(pub Wall);

impl Time {
    /// Parses exactly the format that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Wall::from_date_time(text).map(Self).filter(|time| time.to_string() == text)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.to_date_time())
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Time {
    /// Also accepts input without milliseconds or without a time of day.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let invalid = || D::Error::custom(format!("expected a time such as 2026-12-23T07:00:00Z, found {text:?}"));
        Wall::from_date_time(&text).map(Self).ok_or_else(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_rejects_invalid_timestamps() {
        for text in
            ["", "now", "2026-13", "2026-01-01T00:00:00Z", "1969-12-31T23:59:59.999Z", "2026-01-00T00:00:00.000Z"]
        {
            assert_eq!(Time::parse(text), None, "{text}");
        }
    }

    #[test]
    fn timestamps_round_trip_as_rfc3339() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00.000Z"),
            (4_102_444_799_000, "2099-12-31T23:59:59.000Z"),
        ] {
            assert_eq!(Time(Wall(millis)).to_string(), text);
            assert_eq!(Time::parse(text), Some(Time(Wall(millis))));
        }
    }
}
