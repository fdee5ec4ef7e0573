//! Reads a line of an export, and rejects it if it exceeds the size limit or the available memory.

use std::io::{self, BufRead, Read as _, Seek, SeekFrom};

/// Lines up to this size are read at once. Longer lines are first checked against the size limit and the available
/// memory.
pub(super) const SHORT_LINE_BYTES: u64 = 1 << 20;
/// The maximum length of an export line. It fits the largest MQTT payload (256 MiB) with every byte escaped, plus the
/// other fields.
const MAX_LINE_BYTES: u64 = 513 << 20;
/// How many copies of a payload can exist on its way from the line to the store.
const MAX_PAYLOAD_COPIES: usize = 7;
/// The memory that serde uses to buffer one JSON value, including spare capacity.
const BYTES_PER_JSON_VALUE: usize = 160;

/// Replaces `line` with the next line, including its ending. `line` is empty at the end of the input.
pub(super) fn read_line(input: &mut (impl BufRead + Seek), line: &mut Vec<u8>) -> io::Result<()> {
    line.clear();
    let read = input.take(SHORT_LINE_BYTES).read_until(b'\n', line)? as u64;
    if read < SHORT_LINE_BYTES || line.ends_with(b"\n") {
        return Ok(());
    }
    let position = input.stream_position()?;
    let rest = input.take(MAX_LINE_BYTES).skip_until(b'\n')?;
    let length = line.len() + rest;
    if length as u64 > MAX_LINE_BYTES {
        let limit = MAX_LINE_BYTES >> 20;
        return Err(io::Error::other(format!(
            "the line is too long: the limit is {limit} MiB; expected one JSON object per line"
        )));
    }
    let copies = length.saturating_mul(MAX_PAYLOAD_COPIES);
    check_memory_available(length, copies)?;
    input.seek(SeekFrom::Start(position))?;
    line.reserve_exact(rest);
    input.take(rest as u64).read_to_end(line)?;
    check_memory_available(length, copies.saturating_add(count_json_values(line).saturating_mul(BYTES_PER_JSON_VALUE)))
}

/// Checks that `needed` bytes can be allocated, because a failed allocation inside the JSON parser would abort the
/// process.
fn check_memory_available(length: usize, needed: usize) -> io::Result<()> {
    let mut reserved = Vec::<u8>::new();
    let result = reserved.try_reserve_exact(needed);
    // Pass the allocation to `black_box`, because the optimizer could otherwise remove it as unused.
    std::hint::black_box(reserved);
    result.map_err(|_| {
        let (length, needed) = (length >> 20, needed >> 20);
        io::Error::other(format!("the line is too long for the memory limit: its {length} MiB need about {needed} MiB"))
    })
}

/// An upper bound on the number of nested JSON values.
fn count_json_values(json: &[u8]) -> usize {
    let (mut count, mut in_string, mut is_escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}
