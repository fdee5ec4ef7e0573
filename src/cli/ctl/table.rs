//! Formats responses for the terminal, as aligned tables or as lines of names and values.

use nightjar_base::SIZE_UNITS;
use nightjar_telemetry::escape_whole;
use serde_json::Value;
use std::io::IsTerminal as _;

/// Maximum width of a cell.
const MAX_CELL_CHARS: usize = 60;

/// Longer text is cut.
const MAX_TEXT_CHARS: usize = 200;

/// Returns text as it is, or quoted and escaped if it has control or invisible characters.
pub(super) fn one_line(text: &str) -> String {
    let escaped = escape_whole(text).to_string();
    let has_only_visible_escapes = escaped.len() == text.len() + text.matches(['"', '\\']).count() + 2;
    if has_only_visible_escapes { text.to_owned() } else { escaped }
}

/// Formats the value of the field `name`. People see rounded sizes, and programs the exact number of bytes.
fn field_cell(name: &str, value: &Value) -> String {
    let is_size = name.trim_end_matches(" (limit)").ends_with("bytes") && std::io::stdout().is_terminal();
    value.as_u64().filter(|_| is_size).map_or_else(|| cell(value), format_size)
}

pub(super) fn format_size(bytes: u64) -> String {
    match SIZE_UNITS[..4].iter().find(|(_, factor)| bytes >= *factor) {
        Some((unit, factor)) if bytes.is_multiple_of(*factor) => format!("{}{unit}", bytes / factor),
        Some((unit, factor)) => format!("{:.1}{unit}", bytes as f64 / *factor as f64),
        None => bytes.to_string(),
    }
}

/// Formats a JSON value as one line without control characters.
pub(super) fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::Array(list) if list.is_empty() => "-".to_owned(),
        Value::String(text) => match text.char_indices().nth(MAX_TEXT_CHARS) {
            Some((end, _)) => format!("{}... ({} bytes)", one_line(&text[..end]), text.len()),
            None => one_line(text),
        },
        Value::Array(list) => list.iter().map(cell).collect::<Vec<_>>().join(", "),
        Value::Object(_) => value.to_string(),
        Value::Number(number) => number.to_string(),
    }
}

/// Removes control characters from a text. It does not escape them, because the broker has already escaped the names in
/// the text.
pub(super) fn strip_control_characters(text: &Value) -> String {
    text.as_str().unwrap_or_default().chars().filter(|character| !character.is_control()).collect()
}

fn truncate_cell(text: String) -> String {
    if text.chars().count() <= MAX_CELL_CHARS {
        return text;
    }
    text.chars().take(MAX_CELL_CHARS - 1).chain(['…']).collect()
}

/// A table of `items`. Each column has a heading and the JSON pointer of its value.
pub(super) fn table(columns: &[(&str, &str)], items: &[Value]) -> String {
    let get = |item: &Value, key: &str| truncate_cell(field_cell(key, item.pointer(key).unwrap_or(&Value::Null)));
    let heading = columns.iter().map(|(heading, _)| (*heading).to_owned()).collect();
    let rows: Vec<Vec<String>> = std::iter::once(heading)
        .chain(items.iter().map(|item| columns.iter().map(|(_, key)| get(item, key)).collect()))
        .collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns.len()).map(width).collect();
    let mut text = String::new();
    for row in rows {
        let line: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell}{}", " ".repeat(width - cell.chars().count())))
            .collect();
        text += line.join("  ").trim_end();
        text.push('\n');
    }
    text
}

/// Like [`table`], but appends a `NODE` column if the items have a `node` field.
pub(super) fn table_with_nodes(columns: &[(&str, &str)], items: &Value) -> String {
    let items = items.as_array().map_or(&[][..], Vec::as_slice);
    let node = items.iter().any(|item| item["node"].is_string()).then_some(("NODE", "/node"));
    table(&[columns, node.as_slice()].concat(), items)
}

/// Formats each field of a JSON object on its own line. Nested fields are named `outer.inner`.
pub(super) fn format_fields(value: &Value) -> String {
    let mut flat = Vec::new();
    flatten_json_fields("", value, &mut flat);
    let width = flat.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    flat.iter().map(|(name, value)| format!("{name}{}  {value}\n", " ".repeat(width - name.chars().count()))).collect()
}

/// Like [`format_fields`], but labels `queue_messages` and `queue_bytes` as limits.
pub(super) fn format_fields_with_limits(value: &Value) -> String {
    let label = |(name, value): (&String, &Value)| match name.as_str() {
        "queue_messages" | "queue_bytes" => (format!("{name} (limit)"), value.clone()),
        _ => (name.clone(), value.clone()),
    };
    format_fields(&value.as_object().into_iter().flatten().map(label).collect())
}

fn flatten_json_fields(prefix: &str, value: &Value, flat: &mut Vec<(String, String)>) {
    let name = |key: &str| if prefix.is_empty() { key.to_owned() } else { format!("{prefix}.{key}") };
    match value {
        Value::Object(map) => map.iter().for_each(|(key, value)| flatten_json_fields(&name(key), value, flat)),
        Value::Array(list) if list.iter().any(Value::is_object) => {
            list.iter()
                .enumerate()
                .for_each(|(index, value)| flatten_json_fields(&name(&(index + 1).to_string()), value, flat));
        }
        other => flat.push((prefix.to_owned(), field_cell(prefix, other))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn columns_are_aligned_and_escaped() {
        let items = [json!({"id": "a", "n": 1}), json!({"id": "long\u{1b}[31m", "n": null, "x": {"y": true}})];
        let text = table(&[("CLIENT", "/id"), ("N", "/n"), ("Y", "/x/y")], &items);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 3);
        assert!(!text.contains('\u{1b}') && lines[2].ends_with("-  yes"), "{text}");
        let column = lines[0].find(" N ").expect("a column") + 1;
        assert_eq!(&lines[1][column..=column], "1");
    }

    #[test]
    fn json_is_shown_without_escapes_and_sizes_with_units() {
        assert_eq!(cell(&json!(r#"{"a": "b\n"}"#)), r#"{"a": "b\n"}"#);
        assert_eq!(cell(&json!("\"a\"\n")), r#""\"a\"\u{a}""#);
        assert_eq!([1_023, 1_536, 1 << 30].map(format_size), ["1023", "1.5KiB", "1GiB"]);
    }

    #[test]
    fn objects_are_flattened() {
        let text = format_fields(&json!({"a": {"b": 1, "c": ["x", "y"]}, "d": [{"e": ""}]}));
        assert_eq!(text, "a.b    1\na.c    x, y\nd.1.e  -\n");
    }
}
