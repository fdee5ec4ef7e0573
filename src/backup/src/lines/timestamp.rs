//! Times in exports: written in UTC, and read in all forms of RFC 3339.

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
        parse(&text).map(Self).ok_or_else(|| D::Error::custom(describe_error()))
    }
}

fn parse(text: &str) -> Option<Wall> {
    let text = text.to_ascii_uppercase();
    let Some((date, time)) = text.split_once(['T', ' ']) else { return Wall::from_date_time(&text) };
    let (clock, zone) = time.split_at(time.find(['Z', '+', '-'])?);
    let (clock, fraction) = clock.split_once('.').unwrap_or((clock, "0"));
    let fraction = Some(fraction).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()))?;
    let local = Wall::from_date_time(&format!("{date}T{clock}.{fraction:.3}Z"))?;
    let offset = |hours: &str| Wall::from_date_time(&format!("1970-01-01T{hours}:00Z"));
    match zone.split_at(1) {
        ("Z", "") => Some(local),
        ("+", hours) => local.0.checked_sub(offset(hours)?.0).map(Wall),
        ("-", hours) => local.0.checked_add(offset(hours)?.0).map(Wall),
        _ => None,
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
            assert_eq!(parse(text), millis.map(Wall), "{text}");
        }
    }
}
