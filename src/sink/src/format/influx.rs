//! InfluxDB line protocol: `MEASUREMENT,TAG=VALUE FIELD=VALUE TIME`.

use nightjar_expression::payload;
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;

const MEASUREMENT_PLACEHOLDER: &str = "_measurement";
const FIELD_PLACEHOLDER: &str = "_field";
/// Names that InfluxDB does not allow for tags and fields.
const RESERVED_NAMES: [&str; 3] = ["time", MEASUREMENT_PLACEHOLDER, FIELD_PLACEHOLDER];
const DEFAULT_MEASUREMENT: &str = "mqtt";
/// The size limit for the fields of one point. Each field repeats the names of its parents, so a small payload could
/// otherwise produce a huge line.
const MAX_FIELD_BYTES: usize = 4 << 20;

/// The measurement and tags that, together with a time, identify an InfluxDB point.
pub(crate) struct Series<'a> {
    pub(crate) measurement: &'a str,
    /// The field name for a payload that is a single value.
    single_value_field: Option<&'a str>,
    /// The tags, sorted by name as InfluxDB prefers.
    pub(crate) tags: BTreeMap<&'a str, &'a str>,
}

fn placeholder_name(level: &str) -> Option<&str> {
    level.strip_circumfix('{', '}')
}

/// Checks the setting `influx_topic`.
pub(crate) fn check_topic_template(template: &str) -> Result<(), String> {
    let (mut names, last) = (HashSet::new(), template.matches('/').count());
    for (index, level) in template.split('/').enumerate() {
        let is_wildcard = level == "+" || (level == "#" && index == last);
        let name = placeholder_name(level);
        if !is_wildcard && (name == Some("") || name.unwrap_or(level).contains(['{', '}', '+', '#'])) {
            return Err(format!("expected each level to be a name, {{TAG}}, + or a final #, found {level:?}"));
        }
        if name == Some("time") {
            return Err("InfluxDB does not allow a tag named time: choose another name".to_owned());
        }
        if name.is_some_and(|name| !names.insert(name)) {
            return Err(format!("{level} appears twice: give each level its own name"));
        }
    }
    Ok(())
}

/// Matches `topic` against a template.
fn match_topic_template<'a>(template: &'a str, topic: &'a str) -> Option<Series<'a>> {
    let mut series = Series { measurement: DEFAULT_MEASUREMENT, single_value_field: None, tags: BTreeMap::new() };
    let mut levels = topic.split('/');
    for pattern in template.split('/') {
        if pattern == "#" {
            return Some(series);
        }
        match (placeholder_name(pattern), levels.next()?) {
            (None, level) if pattern != "+" && pattern != level => return None,
            // Line protocol does not allow empty names or tag values, so an empty level is skipped.
            (None, _) | (_, "") => {}
            (Some(MEASUREMENT_PLACEHOLDER), level) => series.measurement = level,
            (Some(FIELD_PLACEHOLDER), level) => series.single_value_field = Some(level),
            (Some(name), level) => drop(series.tags.insert(name, level)),
        }
    }
    levels.next().is_none().then_some(series)
}

impl<'a> Series<'a> {
    pub(crate) fn from_topic(template: Option<&'a str>, topic: &'a str) -> Self {
        template.and_then(|template| match_topic_template(template, topic)).unwrap_or_else(|| Self {
            measurement: DEFAULT_MEASUREMENT,
            single_value_field: None,
            tags: BTreeMap::from([("topic", topic)]),
        })
    }
}

/// Whether InfluxDB does not allow this name for a tag or field, so that it needs the suffix `_`.
pub(crate) fn is_reserved_name(name: &str) -> bool {
    name.is_empty() || RESERVED_NAMES.contains(&name)
}

/// The line for one point, with its line feed. It is empty if the payload has no values.
pub(crate) fn encode_line(series: &Series<'_>, payload: &Value, time_ns: u64) -> Result<String, &'static str> {
    // InfluxDB fixes a field's type when its first value is written. A payload that is a single value therefore gets a
    // different field name for each type.
    let name = match payload {
        Value::Object(_) => series.single_value_field.unwrap_or(""),
        Value::String(_) => series.single_value_field.unwrap_or("text"),
        Value::Bool(_) => series.single_value_field.unwrap_or("boolean"),
        _ => series.single_value_field.unwrap_or("value"),
    };
    let mut fields = PointFields { series, values: BTreeMap::new(), total_bytes: 0 };
    fields.add_flattened(name, payload)?;
    if fields.values.is_empty() {
        return Ok(String::new());
    }
    let mut line = escape(series.measurement, ", ");
    for (name, value) in &series.tags {
        let _ = write!(line, ",{}={}", escape(name, ",= "), escape(value, ",= "));
    }
    for (index, (name, value)) in fields.values.iter().enumerate() {
        let _ = write!(line, "{}{name}={value}", if index == 0 { ' ' } else { ',' });
    }
    let _ = writeln!(line, " {time_ns}");
    Ok(line)
}

pub(crate) fn parse(payload: &[u8]) -> Result<Value, &'static str> {
    let text = payload::trimmed_text(payload).ok_or("the payload is binary, which InfluxDB cannot store")?;
    payload::parse(text, &payload::LongNumbers::default())
}

/// The fields of a point, with escaped names and values.
struct PointFields<'a> {
    series: &'a Series<'a>,
    values: BTreeMap<String, String>,
    total_bytes: usize,
}

impl PointFields<'_> {
    fn add_flattened(&mut self, name: &str, value: &Value) -> Result<(), &'static str> {
        self.total_bytes += name.len() + value.as_str().map_or(1, str::len);
        if self.total_bytes > MAX_FIELD_BYTES {
            return Err("the InfluxDB fields of the payload exceed 4 MiB");
        }
        let child = |key: &str| if name.is_empty() { key.to_owned() } else { format!("{name}_{key}") };
        let text = match value {
            Value::Null => return Ok(()),
            Value::Object(members) => {
                return members.iter().try_for_each(|(key, value)| self.add_flattened(&child(key), value));
            }
            Value::Array(items) => {
                return items
                    .iter()
                    .enumerate()
                    .try_for_each(|(index, item)| self.add_flattened(&child(&index.to_string()), item));
            }
            Value::Bool(flag) => flag.to_string(),
            Value::Number(number) => format_float(number.as_f64().unwrap_or_default()),
            Value::String(text) => quote(text),
        };
        let is_taken = is_reserved_name(name) || self.series.tags.contains_key(name);
        // Some servers misread a quote in a field's name as the start of a string.
        let name = escape(name, ",= ").replace('"', "_") + if is_taken { "_" } else { "" };
        self.values.insert(name, text);
        Ok(())
    }
}

fn format_float(number: f64) -> String {
    if number == 0.0 || (1e-9..1e18).contains(&number.abs()) { number.to_string() } else { format!("{number:e}") }
}

/// Escapes a name or a tag value. Servers disagree about backslashes, and no escape exists for a line feed, so both are
/// replaced, like other control characters.
fn escape(text: &str, special: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if special.contains(character) {
            escaped.push('\\');
        }
        // A line that starts with `#` is a comment.
        let is_replaced = character == '\\' || character.is_control() || (character == '#' && escaped.is_empty());
        escaped.push(if is_replaced { '_' } else { character });
    }
    escaped
}

/// Quotes a string value. A line feed becomes the two characters `\n`, because some servers split lines first.
fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('\n', "\\n").replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_point(template: &str, topic: &str, payload: &[u8]) -> Result<String, &'static str> {
        assert_eq!(check_topic_template(template), Ok(()));
        encode_line(&Series::from_topic(Some(template), topic), &parse(payload)?, 7)
            .map(|line| line.replace(" 7\n", ""))
    }

    #[test]
    fn topics_become_measurements_and_tags() {
        for (template, topic, expected) in [
            ("plant/{line}/{_measurement}", "plant/line 1/temp", r"temp,line=line\ 1 value=21"),
            ("plant/{line}/{_measurement}", "plant//a,b=c", r"a\,b=c value=21"),
            ("plant/{line}/{_measurement}", "plant/a\n=\\/", r"mqtt,line=a_\=_ value=21"),
            ("plant/{line}/{_measurement}", "plant/1", "mqtt,topic=plant/1 value=21"),
            ("plant/{line}", "plant/1/2", "mqtt,topic=plant/1/2 value=21"),
            ("+/{b}/{a}/{_field}/#", "x/1/2/temp/y/z", "mqtt,a=2,b=1 temp=21"),
        ] {
            assert_eq!(encode_point(template, topic, b"21").as_deref(), Ok(expected));
        }
        for template in ["a/{}", "a/{b}c", "#/a", "{a}/{a}", "{time}"] {
            assert!(check_topic_template(template).is_err(), "{template}");
        }
    }

    #[test]
    fn payloads_become_fields() {
        for (payload, expected) in [
            (" +21.50\r\n", "value=21.5"),
            ("21.5\n\0\0", "value=21.5"),
            ("\u{feff}{\"a\":1}\0", "a=1"),
            ("1e300", "value=1e300"),
            ("NaN", "text=\"NaN\""),
            ("true", "boolean=true"),
            ("a\"\\\nb", r#"text="a\"\\\\nb""#),
            (r#"{"a":{"b":1,"c":[true,null,"x"]}}"#, r#"a_b=1,a_c_0=true,a_c_2="x""#),
            (r#"{"time":1,"tag":2,"":3,"a \"b":4}"#, r"_=3,a\ _b=4,tag_=2,time_=1"),
        ] {
            assert_eq!(encode_point("{tag}", "t", payload.as_bytes()), Ok(format!("mqtt,tag=t {expected}")));
        }
        let huge = format!("{{\"{}\":[{}0]}}", "k".repeat(10_000), "0,".repeat(10_000));
        for payload in [&b""[..], b"null", b"{}", b"{\"a\":[]}"] {
            assert_eq!(encode_point("{tag}", "t", payload).as_deref(), Ok(""));
        }
        for payload in [b"\xff", huge.as_bytes()] {
            assert!(encode_point("{tag}", "t", payload).is_err());
        }
    }
}
