//! Parses the errors that a line protocol server returns for a rejected request.

use serde_json::Value;

/// One error in the server's response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ServerError {
    /// The index of the line in the request, if the server names it.
    pub(super) line_index: Option<usize>,
    pub(super) text: String,
}

/// A cause of rejection that renaming a field or table can avoid.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RejectionCause<'a> {
    /// The field exists with another type. Servers that name no line report the rejected type instead.
    Conflict { measurement: Option<&'a str>, field: &'a str, rejected: Option<&'a str> },
    /// QuestDB does not allow a character in a name.
    Name,
    /// A field has the name of QuestDB's timestamp column.
    Timestamp,
}

/// Parses the errors in a response body.
pub(super) fn parse_errors(body: &[u8]) -> Vec<ServerError> {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let report = |line: &Value, text: &Value| {
        let line = line.as_u64().and_then(|number| usize::try_from(number).ok()?.checked_sub(1));
        Some(ServerError { line_index: line, text: text.as_str()?.to_owned() })
    };
    let influxdb3_report = |one: &Value| report(&one["line_number"], &one["error_message"]);
    match &body["data"] {
        Value::Array(all) => all.iter().filter_map(influxdb3_report).collect(),
        one => influxdb3_report(one)
            .or_else(|| report(&body["line"], body.get("message").unwrap_or(&body["error"])))
            .into_iter()
            .collect(),
    }
}

impl ServerError {
    pub(super) fn cause(&self) -> Option<RejectionCause<'_>> {
        let text = self.text.as_str();
        let after = |start: &str| text.split_once(start).map(|(_, rest)| rest);
        let between = |start, end: &str| after(start).and_then(|rest| rest.split_once(end)).map(|(found, _)| found);
        let type_after = |start| {
            ["float", "string", "boolean"]
                .into_iter()
                .find(|name| after(start).is_some_and(|rest| rest.starts_with(name)))
        };
        // The error format of InfluxDB 1 and 2.
        if let Some(field) = between("input field \"", "\" on measurement") {
            let measurement = between("on measurement \"", "\" is type");
            return Some(RejectionCause::Conflict { measurement, field, rejected: type_after("\" is type ") });
        }
        // The error formats of two generations of InfluxDB 3, and of QuestDB.
        let field = between("column type for column '", "', expected")
            .or_else(|| between("column type for column '", "'"))
            .or_else(|| between("line protocol for field '", "' on line"))
            .or_else(|| between(", column: ", "; cast error"));
        match field {
            Some(field) => Some(RejectionCause::Conflict {
                measurement: None,
                field,
                rejected: type_after("got iox::column_type::field::"),
            }),
            None if text.contains("invalid column name") || text.contains("invalid table name") => {
                Some(RejectionCause::Name)
            }
            None => text.contains("java.lang.UnsupportedOperationException").then_some(RejectionCause::Timestamp),
        }
    }
}
