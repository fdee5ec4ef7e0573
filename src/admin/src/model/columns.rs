//! Turns recorded messages into rows, optionally with fields of their JSON payloads as columns.
//!
//! The functions work on the JSON form of a message, so that the API and `nightjar ctl history` share them.

use crate::model::message::is_plain_text;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::{parse_json_payload, parse_json_payload_with};
use nightjar_telemetry::{csv_line, write_csv_line};
use serde_json::Value;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::marker::PhantomData;

const MAX_FIELDS: usize = 64;
/// Each level of a name parses its part of the payload again, and takes a stack frame.
const MAX_LEVELS: usize = 16;
/// The CSV columns without a selection of fields.
const MESSAGE_COLUMNS: [&str; 7] = ["offset", "arrived_at", "topic", "qos", "retain", "payload", "payload_base64"];
/// The CSV columns that precede selected fields.
const LEADING_COLUMNS: [&str; 2] = ["arrived_at", "topic"];
/// The field name for a payload that is a single value. Plots use the same name.
const WHOLE_PAYLOAD_FIELD: &str = "value";

/// The payload fields that a query selects. There may be none.
#[derive(Clone, Debug, Default)]
pub struct Fields(Vec<String>);

impl std::str::FromStr for Fields {
    type Err = String;

    /// Parses names that are separated by commas.
    fn from_str(list: &str) -> Result<Self, String> {
        let names: Vec<String> = list.split(',').take(MAX_FIELDS + 1).map(|name| name.trim().to_owned()).collect();
        if names.len() > MAX_FIELDS || names.iter().any(String::is_empty) {
            return Err(format!(
                "expected up to {MAX_FIELDS} names separated by commas, such as temperature,battery.level"
            ));
        }
        if let Some(name) = names.iter().find(|name| name.split('.').count() > MAX_LEVELS) {
            return Err(format!("expected at most {MAX_LEVELS} levels in the name {name:.64}"));
        }
        Ok(Self(names))
    }
}

/// The members of an object or the items of an array, by key or position.
fn children(json: &RawValue) -> BTreeMap<String, &RawValue> {
    let numbered =
        |items: Vec<_>| items.into_iter().enumerate().map(|(index, item)| (index.to_string(), item)).collect();
    parse_json_payload_with(json.get(), PhantomData)
        .or_else(|_| parse_json_payload_with(json.get(), PhantomData).map(numbered))
        .unwrap_or_default()
}

/// Follows a path of keys and array positions. A key may itself contain dots.
fn find<'j>(level: &BTreeMap<String, &'j RawValue>, path: &str) -> Option<&'j RawValue> {
    let below = |(dot, _)| find(&children(level.get(&path[..dot])?), &path[dot + 1..]);
    level.get(path).copied().or_else(|| path.match_indices('.').find_map(below))
}

/// Parses a value. Text that is not JSON stays text, as does an integer that would be rounded, such as a SIM number.
fn exact_value(text: &str) -> Value {
    let is_rounded = |value: &Value| value.is_f64() && !text.contains(['.', 'e', 'E']);
    parse_json_payload(text).ok().filter(|value| !is_rounded(value)).unwrap_or_else(|| text.into())
}

fn csv_cell(value: &Value) -> Cow<'_, str> {
    match value {
        Value::Null => "".into(),
        Value::String(text) => text.into(),
        other => other.to_string().into(),
    }
}

impl Fields {
    /// The names, in the order of the columns.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.0
    }

    /// The object `fields` of a message with this payload, if any are selected. A missing field is `null`.
    #[must_use]
    pub fn select(&self, payload: Option<&str>) -> Option<Value> {
        if self.0.is_empty() {
            return None;
        }
        let payload = payload.map(str::trim);
        let json = payload.and_then(|text| serde_json::from_str::<&RawValue>(text).ok());
        let top = json.map(children).unwrap_or_default();
        let whole = |name: &str| payload.filter(|text| name == WHOLE_PAYLOAD_FIELD && !text.starts_with('{'));
        let field = |name: &String| {
            find(&top, name).map(RawValue::get).or_else(|| whole(name)).map_or(Value::Null, exact_value)
        };
        Some(self.0.iter().map(|name| (name.clone(), field(name))).collect())
    }

    /// The line with the names of the CSV columns.
    #[must_use]
    pub fn csv_heading(&self) -> String {
        if self.0.is_empty() {
            return csv_line(MESSAGE_COLUMNS);
        }
        let distinct = |name: &String| match LEADING_COLUMNS.contains(&name.as_str()) {
            true => format!("payload.{name}"),
            false => name.clone(),
        };
        let names: Vec<String> = self.0.iter().map(distinct).collect();
        csv_line(LEADING_COLUMNS.into_iter().chain(names.iter().map(String::as_str)))
    }

    /// The line of CSV for a message, which has the result of [`Self::select`] as `fields`.
    #[must_use]
    pub fn csv_row(&self, message: &Value) -> String {
        let mut row = Vec::new();
        self.write_csv_row(&mut row, message).expect("writing to memory succeeds");
        String::from_utf8(row).expect("the cells are UTF-8")
    }

    /// Writes a [`Self::csv_row`] without holding it in memory.
    pub(crate) fn write_csv_row(&self, out: impl Write, message: &Value) -> io::Result<()> {
        let binary = message["payload"].as_str().filter(|text| !is_plain_text(text));
        let cell = |column: &str| match (column, binary) {
            ("payload", Some(_)) => "".into(),
            ("payload_base64", Some(bytes)) => STANDARD.encode(bytes).into(),
            _ => csv_cell(&message[column]),
        };
        let columns = if self.0.is_empty() { &MESSAGE_COLUMNS[..] } else { &LEADING_COLUMNS };
        let fields = self.0.iter().map(|name| csv_cell(&message["fields"][name]));
        let cells: Vec<_> = columns.iter().copied().map(cell).chain(fields).collect();
        write_csv_line(out, cells.iter().map(AsRef::as_ref))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn row(fields: &Fields, payload: &str) -> String {
        let message =
            json!({"arrived_at": "T", "topic": "t", "payload": payload, "fields": fields.select(Some(payload))});
        fields.csv_row(&message).trim_end().to_owned()
    }

    #[test]
    fn fields_become_columns() {
        let fields: Fields = "a.b, list.1,pm2.5,topic,value".parse().expect("the list is valid");
        assert_eq!(fields.csv_heading(), "arrived_at,topic,a.b,list.1,pm2.5,payload.topic,value\r\n");
        let payload = r#"{"a": {"b": -1.5}, "list": [1, true], "pm2.5": 7, "topic": "=x\u0000"}"#;
        assert_eq!(row(&fields, payload), "T,t,-1.5,true,7,'=x\u{fffd},");
        assert_eq!(row(&fields, " -3.5\n"), "T,t,,,,,-3.5");
        let long = "89014103211118510720";
        assert_eq!(row(&fields, &format!(r#"{{"value": {long}}}"#)), format!("T,t,,,,,{long}"));
        assert_eq!(row(&fields, "ON"), "T,t,,,,,ON");
        assert!(["", "a,,b", &"a,".repeat(65)].iter().all(|list| list.parse::<Fields>().is_err()));
    }

    #[test]
    fn the_depth_of_a_name_is_limited_but_not_that_of_a_payload() {
        let name = |levels| vec!["0"; levels].join(".").parse::<Fields>();
        assert!(name(MAX_LEVELS + 1).is_err());
        let payload = "[".repeat(10_000) + &"]".repeat(10_000);
        assert!(row(&name(MAX_LEVELS).expect("the name is valid"), &payload).starts_with("T,t,[[["));
    }

    #[test]
    fn a_payload_with_control_characters_is_base64_in_csv() {
        assert_eq!(row(&Fields::default(), "\u{8}\u{1}\u{10}\0"), ",T,t,,,,CAEQAA==");
    }
}
