//! Times in exports: written in UTC, and read as RFC 3339 with any UTC offset.

use nightjar_base::Wall;
use nightjar_broker::inspect::Time;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A timestamp in an export line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timestamp(pub(crate) Wall);

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Time(self.0).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let describe_error =
            || format!("expected a time such as 2026-12-23T07:00:00Z or 2026-12-23T08:00:00+01:00, found {text:?}");
        Wall::from_zoned_date_time(&text).map(Self).ok_or_else(|| D::Error::custom(describe_error()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc_3339_variants_are_parsed() {
        let seven = 7 * 3_600_000;
        for (text, millis) in [
            ("1970-01-01T07:00:00Z", Some(seven)),
            ("1970-01-01t07:00:00.5z", Some(seven + 500)),
            ("1970-01-01T07:00:00.123456+00:00", Some(seven + 123)),
            ("1970-01-01 08:30:00+01:30", Some(seven)),
            ("1970-01-01T02:00:00-05:00", Some(seven)),
            ("1970-01-02", Some(86_400_000)),
            ("1970-01-01T07:00:00", None),
            ("1970-01-01T07:00:00Z1", None),
            ("1970-01-01T00:00:00+01:00", None),
        ] {
            assert_eq!(Wall::from_zoned_date_time(text), millis.map(Wall), "{text}");
        }
    }
}
