//! Parses the start position of a reader. This module does no I/O.

use crate::history::stream_refusal::StreamRefusal;
use nightjar_base::{Wall, parse_time};
use nightjar_shard::StreamPosition;
use std::ops::Range;

/// A start position of at least this value is a Unix time in microseconds, as in EMQX. As a time, this value lies in
/// the year 2001.
const MIN_MICROSECOND_TIMESTAMP: u64 = 1_000_000_000_000_000;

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
    fn a_number_is_an_offset_or_microseconds() {
        let starts = ["earliest", "0", "3", "latest", "1800000000000000", "-1s", "11", "1800000000", "first"];
        let [offset, time] = [StreamPosition::Offset, |millis| StreamPosition::Time(Wall(millis))];
        let expected = [offset(5), offset(5), offset(3), offset(10), time(NOW.0), time(NOW.0 - 1_000)];
        let parsed: Vec<_> = starts.iter().filter_map(|text| parse_start_position(text, 5..10, 0, NOW).ok()).collect();
        assert_eq!(parsed, expected);
    }
}
