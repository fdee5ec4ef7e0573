//! Renames the fields that a line protocol server has rejected. Names that the server accepts never change.

use super::report::{RejectionCause, ServerError};
use crate::format::lines::{Line, field_type_name};
use nightjar_base::fnv1a;
use std::collections::HashSet;

/// How many field type conflicts are remembered. Beyond that, they are forgotten and learnt again.
const MAX_REMEMBERED_CONFLICTS: usize = 100_000;
/// How many type suffixes a field can get. A renamed field can conflict again, but a server that rejects every name
/// must not cause endless renaming.
const MAX_TYPE_SUFFIXES: usize = 3;
const INVALID_TABLE_CHARS: &str = "?,'\"/:()+*%~\u{feff}";
const INVALID_COLUMN_CHARS: &str = "?,'\"/:()+*%~\u{feff}.-";

/// The naming conflicts and restrictions that a sink has learnt from its server's errors.
#[derive(Debug, Default)]
pub(crate) struct FieldRenamer {
    /// The known conflicts, each a hash of a measurement, a field and a type that the field cannot have.
    conflicts: HashSet<u64>,
    has_questdb_rules: bool,
    is_timestamp_name_reserved: bool,
}

fn conflict_hash(measurement: &str, field: &str, value: &str) -> u64 {
    fnv1a([measurement, "\n", field, "\n", field_type_name(value)].iter().flat_map(|part| part.as_bytes()))
}

fn equals_ignoring_escapes(escaped: &str, name: &str) -> bool {
    let plain = |byte: &u8| *byte != b'\\';
    escaped.bytes().filter(plain).eq(name.bytes().filter(plain))
}

impl FieldRenamer {
    /// Records the naming conflict in a server error about the request with these `lines`. Returns the field's name if
    /// the conflict is new.
    pub(super) fn learn_conflict(&mut self, report: &ServerError, lines: &[&str]) -> Option<String> {
        let (measurement, field, rejected) = match report.cause()? {
            RejectionCause::Conflict { measurement, field, rejected } => (measurement, field, rejected),
            cause => {
                self.has_questdb_rules |= cause == RejectionCause::Name;
                self.is_timestamp_name_reserved |= cause == RejectionCause::Timestamp;
                return None;
            }
        };
        let candidates = report.line_index.map_or(Some(lines), |index| lines.get(index..=index))?;
        let mut suspects = Vec::new();
        for line in candidates.iter().map(|line| Line::parse(line)) {
            let is_suspect = |(name, value): &&(&str, &str)| {
                equals_ignoring_escapes(name, field)
                    && rejected.is_none_or(|rejected| rejected == field_type_name(value))
                    && measurement.is_none_or(|measurement| equals_ignoring_escapes(line.measurement, measurement))
            };
            suspects.extend(
                line.fields.iter().find(is_suspect).map(|(name, value)| conflict_hash(line.measurement, name, value)),
            );
        }
        suspects.dedup();
        // With several candidates, a working field could be renamed by mistake. The caller halves the batch instead.
        let [suspect] = suspects[..] else { return None };
        if self.conflicts.len() == MAX_REMEMBERED_CONFLICTS {
            self.conflicts.clear();
        }
        self.conflicts.insert(suspect).then(|| field.to_owned())
    }

    /// Renames the fields in a request body that the server is known to reject.
    pub(super) fn rename_fields(&self, body: Vec<u8>) -> Vec<u8> {
        if self.conflicts.is_empty() && !self.has_questdb_rules && !self.is_timestamp_name_reserved {
            return body;
        }
        let mut out = String::with_capacity(body.len());
        String::from_utf8_lossy(&body)
            .split_terminator('\n')
            .for_each(|line| self.write_renamed_line(&Line::parse(line), &mut out));
        out.into_bytes()
    }

    fn write_renamed_line(&self, line: &Line<'_>, out: &mut String) {
        let measurement = self.valid_table_name(line.measurement);
        out.push_str(&measurement);
        let mut taken: Option<HashSet<String>> = None;
        for (index, &(original, value)) in line.tags.iter().chain(&line.fields).enumerate() {
            let mut name = self.valid_column_name(original);
            for _ in 0..MAX_TYPE_SUFFIXES {
                if name != original {
                    let all = || line.tags.iter().chain(&line.fields).map(|(name, _)| (*name).to_owned()).collect();
                    let taken = taken.get_or_insert_with(all);
                    while !taken.insert(name.clone()) {
                        name = format!("{name}_{index}");
                    }
                }
                if index < line.tags.len() || !self.conflicts.contains(&conflict_hash(&measurement, &name, value)) {
                    break;
                }
                name = format!("{name}_{}", field_type_name(value));
            }
            out.extend([if index == line.tags.len() { " " } else { "," }, &name, "=", value]);
        }
        out.extend([" ", line.time, "\n"]);
    }

    fn valid_table_name(&self, name: &str) -> String {
        // A table name may have single dots between other characters.
        let has_stray_dot = name.split('.').any(str::is_empty);
        self.replace_invalid_chars(name, |character| {
            INVALID_TABLE_CHARS.contains(character) || (character == '.' && has_stray_dot)
        })
    }

    fn valid_column_name(&self, name: &str) -> String {
        let is_reserved_name = self.is_timestamp_name_reserved && name.eq_ignore_ascii_case("timestamp");
        self.replace_invalid_chars(name, |character| INVALID_COLUMN_CHARS.contains(character))
            + if is_reserved_name { "_" } else { "" }
    }

    fn replace_invalid_chars(&self, name: &str, is_invalid: impl Fn(char) -> bool) -> String {
        if self.has_questdb_rules { name.replace("\\,", ",").replace(is_invalid, "_") } else { name.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::report::parse_errors;
    use serde_json::{Value, json};

    fn body_after_renaming(body: &str, response: &Value) -> String {
        let (mut names, lines) = (FieldRenamer::default(), body.lines().collect::<Vec<_>>());
        parse_errors(response.to_string().as_bytes())
            .iter()
            .for_each(|report| drop(names.learn_conflict(report, &lines)));
        String::from_utf8(names.rename_fields(body.into())).expect("text")
    }

    #[test]
    fn only_the_reported_field_and_type_are_renamed() {
        let body = "m,t=\"a a\\ b=1 1\nm a\\ b=\"x\\\", y=\",c=true 2\n";
        let v1 = "partial write: field type conflict: input field \"a b\" on measurement \"m\" is type string, already";
        let v3 = "invalid column type for column 'a b', expected float, got iox::column_type::field::string";
        for response in [
            json!({"error": v1}),
            json!({"message": v1}),
            json!({"message": v3}),
            json!({"data": [{"line_number": 2, "error_message": v3}]}),
            json!({"data": {"line_number": 2, "error_message": "in line protocol for field 'a b' on line 1"}}),
            json!({"line": 2, "message": "table: m, column: a b; cast error from protocol type: STRING"}),
        ] {
            assert_eq!(body_after_renaming(body, &response), body.replace("b=\"", "b_string=\""), "{response}");
        }
        for response in
            [json!({"message": "invalid column type for column 'a b'"}), json!({"line": 9, "message": v3}), json!([])]
        {
            assert_eq!(body_after_renaming(body, &response), body, "{response}");
        }
    }

    #[test]
    fn a_new_name_replaces_no_other_field() {
        let found = body_after_renaming(
            "a.b:c,t-1=x-y a\\,b=1,a.b=2,a_b=3 1\n",
            &json!({"message": "invalid column name: a.b"}),
        );
        assert_eq!(found, "a.b_c,t_1=x-y a_b_1=1,a_b_2=2,a_b=3 1\n");
    }
}
