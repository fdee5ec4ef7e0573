//! Parses times and the start position of a reader. This module does no I/O.

use crate::stream_refusal::StreamRefusal;
use nightjar_base::Wall;
use nightjar_shard::internal::StreamPosition;
use std::ops::Range;

/// A start position of at least this value is a Unix time in microseconds, as in EMQX. As a time, this value lies in
/// the year 2001.
const MIN_MICROSECOND_TIMESTAMP: u64 = 1_000_000_000_000_000;
const MILLIS_BY_TIME_UNIT: [(&str, u64); 6] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000), ("w", 604_800_000)];

/// Parses `now`, a time before it such as `-12h`, a date, or an RFC 3339 time whose seconds are optional.
#[must_use]
pub fn parse_time(text: &str, now: Wall) -> Option<Wall> {
    if text == "now" {
        return Some(now);
    }
    if let Some(ago) = text.strip_prefix('-') {
        let (digits, unit) = ago.split_at(ago.find(|character: char| !character.is_ascii_digit())?);
        let (_, factor) = MILLIS_BY_TIME_UNIT.iter().find(|(name, _)| *name == unit)?;
        return Some(Wall(now.0.saturating_sub(digits.parse::<u64>().ok()?.saturating_mul(*factor))));
    }
    Wall::from_zoned_date_time(text)
}

/// Parses a reader's start position. `offsets` is the stream's range on this node. This node's copy may be up to `lag`
/// offsets behind other nodes.
pub(crate) fn parse_start_position(
    text: &str,
    offsets: Range<u64>,
    lag: u64,
    now: Wall,
) -> Result<StreamPosition, StreamRefusal> {
    let time = match (text, text.parse::<u64>()) {
        ("earliest", _) | (_, Ok(0)) => return Ok(StreamPosition::Offset(offsets.start)),
        ("latest", _) => return Ok(StreamPosition::Offset(offsets.end)),
        (_, Ok(micros)) if micros >= MIN_MICROSECOND_TIMESTAMP => Some(Wall(micros / 1_000)),
        (_, Ok(offset)) if offset <= offsets.end + lag => return Ok(StreamPosition::Offset(offset)),
        (_, Ok(_)) => return Err(StreamRefusal::BeyondEnd),
        _ => parse_time(text, now),
    };
    time.map(StreamPosition::Time).ok_or(StreamRefusal::InvalidStart)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Wall = Wall(1_800_000_000_000);

    #[test]
    fn times_are_relative_or_have_a_zone() {
        for (text, expected) in [
            ("now", "2027-01-15T08:00:00.000Z"),
            ("-90m", "2027-01-15T06:30:00.000Z"),
            ("-99999999999999w", "1970-01-01T00:00:00.000Z"),
            ("2027-01-14", "2027-01-14T00:00:00.000Z"),
            ("2027-01-14T22:30Z", "2027-01-14T22:30:00.000Z"),
            ("2027-01-14T22:30:05-05:30", "2027-01-15T04:00:05.000Z"),
            ("2027-01-14 22:30:05.123456+01", "2027-01-14T21:30:05.123Z"),
        ] {
            assert_eq!(parse_time(text, NOW).map(Wall::to_date_time).as_deref(), Some(expected), "{text}");
        }
        for text in ["", "12h", "-12", "-h", "-1x", "-1é", "2027-01-14T22:30", "2027-01-14T22:30Zx", "2027-02-30"] {
            assert_eq!(parse_time(text, NOW), None, "{text}");
        }
    }

    #[test]
    fn a_number_is_an_offset_or_microseconds() {
        let starts = ["earliest", "0", "3", "latest", "1800000000000000", "-1s", "11", "1800000000", "first"];
        let [offset, time] = [StreamPosition::Offset, |millis| StreamPosition::Time(Wall(millis))];
        let expected = [offset(5), offset(5), offset(3), offset(10), time(NOW.0), time(NOW.0 - 1_000)];
        let parsed: Vec<_> = starts.iter().filter_map(|text| parse_start_position(text, 5..10, 0, NOW).ok()).collect();
        assert_eq!(parsed, expected);
    }
}
