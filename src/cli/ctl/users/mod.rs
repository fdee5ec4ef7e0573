//! `nightjar ctl user`, `group` and `role`: manage mosquitto-compatible dynamic security through the admin API.

mod enable;
mod group;
mod import_csv;
mod role;
mod user;

pub(super) use group::Group;
pub(super) use role::{ROLE_NOTES, Role};
pub(super) use user::{USER_NOTES, User};

use super::{AdminSession, table};
use crate::cli::Failure;
use hyper::Method;
use nightjar_telemetry::escape_whole;
use serde_json::{Value, json};
use std::convert::Infallible;

/// A role or group assignment: `NAME` or `NAME:PRIORITY`.
type Assignment = (String, Option<i32>);

fn parse_assignment(text: &str) -> Result<Assignment, Infallible> {
    let parts = text.rsplit_once(':').filter(|(name, _)| !name.is_empty());
    let with_priority = parts.and_then(|(name, priority)| Some((name.to_owned(), Some(priority.parse().ok()?))));
    Ok(with_priority.unwrap_or_else(|| (text.to_owned(), None)))
}

fn assignments_to_json(field: &str, assigned: Vec<Assignment>) -> Value {
    assigned.into_iter().map(|(name, priority)| with_priority(json!({field: name}), priority)).collect()
}

fn with_priority(mut object: Value, priority: Option<i32>) -> Value {
    if let Some(priority) = priority {
        object["priority"] = priority.into();
    }
    object
}

impl AdminSession {
    /// Sends dynamic security commands and prints the outcome: the text `done`, the reason why a command had no effect,
    /// or its error.
    fn run_dynsec_commands(&self, commands: Vec<Value>, done: &str) -> Result<(), Failure> {
        let request = json!({"commands": commands});
        let mut response = self.client.call(Method::POST, "/api/v1/dynsec?explain=true", Some(&request))?;
        let (mut lines, mut warnings, mut has_failed, mut is_done) = (Vec::new(), Vec::new(), false, true);
        for (command, entry) in commands.iter().zip(response["responses"].as_array_mut().into_iter().flatten()) {
            // `--json` prints mosquitto's response format, so the explanation goes to standard error.
            let effect = entry.as_object_mut().and_then(|entry| entry.remove("effect")).unwrap_or_default();
            warnings.extend(labelled_lines("warning", &effect["warnings"]));
            let no_effect =
                effect["no_effect"].as_str().map(|why| format!("no effect: {}", escape_control_characters(why)));
            let problem = command_error_message(entry).or(no_effect);
            has_failed |= !entry["error"].is_null();
            is_done &= problem.is_none();
            let action = command["acltype"].as_str().filter(|_| commands.len() > 1);
            lines.push(
                action.map(|action| format!("{action}: ")).unwrap_or_default() + problem.as_deref().unwrap_or(done),
            );
        }
        warnings.dedup();
        let (outcome, warnings) = (if is_done { done.to_owned() } else { lines.join("\n") }, warnings.concat());
        if has_failed {
            return Err(Failure::Answered { code: 1, text: format!("{outcome}\n{warnings}").trim_end().to_owned() });
        }
        self.print(&response, |_| format!("{outcome}\n"))?;
        if self.json && !is_done {
            eprintln!("{outcome}");
        }
        eprint!("{warnings}");
        // Ignore an error from this status request, because the change is already committed.
        print_dynsec_note(&self.client.call(Method::GET, "/api/v1/dynsec", None).unwrap_or_default());
        Ok(())
    }

    fn is_dynsec_enabled(&self) -> Result<bool, Failure> {
        Ok(self.client.call(Method::GET, "/api/v1/dynsec", None)?["on"] == true)
    }

    /// Prints all users, groups or roles.
    fn list_objects(&self, path: &str, columns: &[(&str, &str)]) -> Result<(), Failure> {
        self.print(&self.fetch_all_pages(path)?["items"], |items| {
            let mut items = items.as_array().cloned().unwrap_or_default();
            items.iter_mut().for_each(summarize_for_table);
            table::table(columns, &items)
        })
    }

    fn run_dynsec_command(&self, command: &str, fields: Value, done: &str) -> Result<(), Failure> {
        let mut fields = fields;
        fields["command"] = command.into();
        self.run_dynsec_commands(vec![fields], done)
    }
}

fn dynsec_object_path(kind: &str, name: &str) -> String {
    super::item_path(kind, name, "")
}

/// Prepares an object for a table: assignments become `NAME[:PRIORITY]`, and ACLs and connections become counts.
fn summarize_for_table(object: &mut Value) {
    for (list, field) in [("roles", "rolename"), ("groups", "groupname"), ("clients", "username")] {
        for assigned in object.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let name = assigned[field].as_str().unwrap_or_default();
            *assigned = assigned["priority"]
                .as_i64()
                .map_or_else(|| name.to_owned(), |priority| format!("{name}:{priority}"))
                .into();
        }
    }
    for list in ["acls", "connections"] {
        if let Some(all) = object.get_mut(list) {
            *all = all.as_array().map_or(0, Vec::len).into();
        }
    }
}

/// Prints the note in the dynamic security status, if any, such as a warning that dynamic security is disabled.
fn print_dynsec_note(summary: &Value) {
    if let Some(note) = summary["note"].as_str() {
        eprintln!("note: {note}");
    }
}

/// Escapes control characters, which names chosen by clients may contain.
fn escape_control_characters(sentence: &str) -> String {
    let quoted = escape_whole(sentence).to_string();
    quoted[1..quoted.len() - 1].replace("\\\"", "\"")
}

/// Formats each sentence of a JSON list as a line `LABEL: SENTENCE`.
fn labelled_lines(label: &str, sentences: &Value) -> impl Iterator<Item = String> {
    let sentences = sentences.as_array().into_iter().flatten().filter_map(Value::as_str);
    sentences.map(move |sentence| format!("{label}: {}\n", escape_control_characters(sentence)))
}

/// The error message in one command's response. The broker keeps mosquitto's error texts for compatibility, so the
/// misleading "Internal error" for a duplicate role, and "Client" for a user, are replaced here.
fn command_error_message(entry: &Value) -> Option<String> {
    let error = entry["error"].as_str()?;
    let is_duplicate_role = error == "Internal error" && entry["command"] == "addClientRole";
    Some(if is_duplicate_role {
        "the user already has this role".to_owned()
    } else {
        error.replace("Client not found", "User not found")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_have_a_priority() {
        assert_eq!(parse_assignment("a"), Ok(("a".to_owned(), None)));
        assert_eq!(parse_assignment("a:b:-5"), Ok(("a:b".to_owned(), Some(-5))));
        assert_eq!(parse_assignment("a:b"), Ok(("a:b".to_owned(), None)));
    }

    #[test]
    fn duplicate_role_error_is_explained() {
        let entry = json!({"command": "addClientRole", "error": "Internal error"});
        assert_eq!(command_error_message(&entry).as_deref(), Some("the user already has this role"));
        assert_eq!(command_error_message(&json!({"command": "addClientRole"})), None);
    }
}
