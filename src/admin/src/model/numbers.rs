//! Finds the numeric fields in a payload. The dashboard's `payload.js` does the same for live messages, and gives the
//! fields the same names.

use nightjar_base::{JsonError, parse_json_payload};
use serde_json::Value;

const MAX_NUMERIC_FIELDS: usize = 64;
const MAX_JSON_DEPTH: usize = 8;
/// Fields with a longer path are ignored, because each field below a key repeats that key.
const MAX_PATH_BYTES: usize = 1024;
/// The limit on a number's absolute value. Larger values would overflow the range of a chart's axis.
const MAX_NUMBER_MAGNITUDE: f64 = 1e300;

fn parse_number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|value: &f64| value.abs() < MAX_NUMBER_MAGNITUDE)
}

fn collect_json_numbers(
    path: &str,
    value: &Value,
    (depth, is_sparkplug): (usize, bool),
    fields: &mut Vec<(String, f64)>,
) {
    if fields.len() >= MAX_NUMERIC_FIELDS || depth > MAX_JSON_DEPTH {
        return;
    }
    let mut below = |key: &str, inner: &Value| {
        if path.len() + key.len() > MAX_PATH_BYTES {
            return;
        }
        let path = if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") };
        collect_json_numbers(&path, inner, (depth + 1, is_sparkplug), fields);
    };
    let found = match value {
        Value::Object(members) => {
            let Some(metrics) = members.get("metrics").and_then(Value::as_array).filter(|_| is_sparkplug) else {
                return members.iter().for_each(|(key, inner)| below(key, inner));
            };
            let name = |metric: &Value| {
                metric["name"].as_str().map_or_else(|| format!("alias {}", metric["alias"]), str::to_owned)
            };
            return metrics.iter().for_each(|metric| below(&name(metric), &metric["value"]));
        }
        Value::Array(items) => {
            return items.iter().enumerate().for_each(|(index, inner)| below(&index.to_string(), inner));
        }
        Value::Number(value) => value.as_f64().filter(|value| value.abs() < MAX_NUMBER_MAGNITUDE),
        Value::String(text) => parse_number(text),
        Value::Bool(flag) => Some(u8::from(*flag).into()),
        Value::Null => None,
    };
    fields.extend(found.map(|value| (if path.is_empty() { "value" } else { path }.to_owned(), value)));
}

/// Parses a number with an optional unit, such as `21,5 °C`. A comma is a decimal separator only before one or two
/// digits, because otherwise it could separate thousands.
fn parse_number_with_unit(text: &str) -> Option<f64> {
    let (digits, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && !"+-.,".contains(c)).unwrap_or(text.len()));
    let unit = unit.trim_start();
    let is_unit = unit.chars().count() <= 6
        && !unit.contains(|c: char| c.is_ascii_digit() || c.is_whitespace() || ",.".contains(c));
    let is_decimal = digits.split_once(',').is_none_or(|(_, fraction)| (1..=2).contains(&fraction.len()));
    parse_number(&digits.replacen(',', ".", 1)).filter(|_| is_unit && is_decimal)
}

/// The numbers in a payload, by their JSON path, Sparkplug metric or position.
pub(crate) fn numeric_fields(text: &str, is_sparkplug: bool) -> Vec<(String, f64)> {
    let (text, mut fields) = (text.trim(), Vec::new());
    let json = parse_json_payload(text);
    if json != Err(JsonError::Invalid) {
        json.iter().for_each(|json| collect_json_numbers("", json, (0, is_sparkplug), &mut fields));
        return fields;
    }
    // Commas separate values only if there are several. A single comma may be a decimal separator.
    let has_commas = text.matches(',').nth(1).is_some();
    let parts = text.split(|c: char| c.is_whitespace() || ";:".contains(c) || (has_commas && c == ','));
    let numbers: Option<Vec<f64>> =
        parts.filter(|part| !part.is_empty()).take(MAX_NUMERIC_FIELDS).map(parse_number).collect();
    if let Some(numbers) = numbers.filter(|numbers| numbers.len() > 1) {
        return (1..).map(|position| format!("value {position}")).zip(numbers).collect();
    }
    let switch = ["off", "on"].into_iter().zip([0.0, 1.0]).find(|(word, _)| text.eq_ignore_ascii_case(word));
    fields.extend(
        switch
            .map(|(_, value)| value)
            .or_else(|| parse_number_with_unit(text))
            .map(|value| ("value".to_owned(), value)),
    );
    fields
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_have_the_names_that_the_dashboard_gives_them() {
        for (payload, expected) in [
            ("-3.5\n", "value=-3.5"),
            (r#"{"a": {"b": [1, "2"]}, "on": true, "text": "x", "none": null}"#, "a.b.0=1 a.b.1=2 on=1"),
            ("ON", "value=1"),
            ("21,5 °C", "value=21.5"),
            ("1, 2,3", "value 1=1 value 2=2 value 3=3"),
            ("1,000", ""),
            ("NaN", ""),
            ("1e308", ""),
            ("3 blind mice", ""),
        ] {
            let fields: Vec<_> =
                super::numeric_fields(payload, false).iter().map(|(name, value)| format!("{name}={value}")).collect();
            assert_eq!(fields.join(" "), expected, "{payload}");
        }
    }
}
