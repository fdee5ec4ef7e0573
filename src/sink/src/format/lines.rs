//! Reads and adjusts the line protocol that the sink has written.

use std::collections::HashMap;

/// A line that [`crate::format::influx`] has written. Its names keep their escapes, and contain no other backslashes.
pub(crate) struct Line<'a> {
    pub(crate) measurement: &'a str,
    pub(crate) tags: Vec<(&'a str, &'a str)>,
    pub(crate) fields: Vec<(&'a str, &'a str)>,
    pub(crate) time: &'a str,
}

/// Splits at the first separator that is neither escaped nor, with `has_strings`, inside a string.
fn split_unescaped(text: &str, separator: u8, has_strings: bool) -> (&str, &str) {
    let (mut bytes, mut is_in_string) = (text.bytes().enumerate(), false);
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' if has_strings => is_in_string = !is_in_string,
            _ if byte == separator && !is_in_string => return (&text[..at], &text[at + 1..]),
            _ => {}
        }
    }
    (text, "")
}

fn parse_pairs(mut text: &str, has_strings: bool) -> Vec<(&str, &str)> {
    let mut pairs = Vec::new();
    while !text.is_empty() {
        let (pair, rest) = split_unescaped(text, b',', has_strings);
        pairs.push(split_unescaped(pair, b'=', false));
        text = rest;
    }
    pairs
}

impl<'a> Line<'a> {
    pub(crate) fn parse(text: &'a str) -> Self {
        let (series, rest) = split_unescaped(text, b' ', false);
        let ((measurement, tags), (fields, time)) =
            (split_unescaped(series, b',', false), split_unescaped(rest, b' ', true));
        Self { measurement, tags: parse_pairs(tags, false), fields: parse_pairs(fields, true), time }
    }
}

pub(crate) fn field_type_name(value: &str) -> &'static str {
    match value.bytes().next() {
        Some(b'"') => "string",
        Some(b't' | b'f') => "boolean",
        _ => "float",
    }
}

/// Shifts the timestamp of each line that would overwrite a value of an earlier line, in steps of a nanosecond.
pub(crate) fn make_timestamps_distinct(body: &str) -> String {
    let (mut out, mut delays) = (String::with_capacity(body.len()), HashMap::<_, HashMap<&str, u64>>::new());
    for text in body.split_terminator('\n') {
        let Line { measurement, tags, fields, time } = Line::parse(text);
        let delays = delays.entry((measurement, tags, time)).or_default();
        let delay = fields.iter().filter_map(|(name, _)| delays.get(name)).max().copied().unwrap_or(0);
        delays.extend(fields.iter().map(|(name, _)| (*name, delay + 1)));
        out.extend([&text[..text.len() - time.len()], &(time.parse().unwrap_or(0) + delay).to_string(), "\n"]);
    }
    out
}

/// Keeps the lines in which each field has the same type as its first value. Returns `None` if no line is removed.
pub(crate) fn without_type_conflicts(body: &str) -> Option<String> {
    let mut types = HashMap::new();
    let mut kept = String::new();
    for text in body.split_inclusive('\n') {
        let line = Line::parse(text);
        let fields = line.fields.iter().map(|(name, value)| ((line.measurement, *name), field_type_name(value)));
        if fields.clone().all(|(field, found)| types.get(&field).is_none_or(|first| *first == found)) {
            types.extend(fields);
            kept += text;
        }
    }
    (kept.len() < body.len()).then_some(kept)
}
