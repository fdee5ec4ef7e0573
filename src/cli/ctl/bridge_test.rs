//! `nightjar ctl bridge test`: checks a bridge's connection and previews its output.

use super::AdminSession;
use super::bridge::{Secrets, parse_setting};
use crate::cli::Failure;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde_json::{Value, json};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(super) struct Test {
    /// The bridge name
    name: String,
    /// Settings for this test only; with address and topics, the bridge need not exist
    #[arg(value_name = "KEY=VALUE", value_parser = parse_setting)]
    settings: Vec<(String, Value)>,
    /// The local topic of a sample message
    #[arg(long, group = "sample")]
    topic: Option<String>,
    /// The sample's payload
    #[arg(long, alias = "payload", requires = "topic", allow_negative_numbers = true)]
    message: Option<String>,
    /// Read the sample's payload from this file
    #[arg(long, requires = "topic", conflicts_with = "message")]
    file: Option<PathBuf>,
    /// Set the sample's retain flag
    #[arg(long, requires = "topic")]
    retain: bool,
    /// Use the oldest queued message, which stays in the queue
    #[arg(long, group = "sample")]
    queued: bool,
    /// Use this dead letter, which remains one
    #[arg(long, value_name = "ID", group = "sample")]
    dead_letter: Option<String>,
    /// Also send the message to the remote
    #[arg(long, requires = "sample")]
    send: bool,
    #[command(flatten)]
    secrets: Secrets,
}

impl AdminSession {
    pub(super) fn test_bridge(&self, test: Test) -> Result<(), Failure> {
        let read = |path: PathBuf| {
            std::fs::read(&path).map_err(|error| Failure::Input(format!("{}: {error}", path.display()).into()))
        };
        let request = json!({
            "settings": test.secrets.read_and_add_to(test.settings)?,
            "topic": test.topic,
            "payload": test.message,
            "payload_base64": test.file.map(read).transpose()?.map(|bytes| STANDARD.encode(bytes)),
            "retain": test.retain,
            "queued": test.queued,
            "dead_letter": test.dead_letter,
            "send": test.send,
        });
        let result = self.call_bridge_endpoint(Method::POST, &test.name, "/test", Some(&request))?;
        self.print(&result, format_test_result)?;
        let is_invalid = matches!(result["outcome"].as_str(), Some("unmatched" | "expression" | "rejected"));
        let failure = result["error"].as_str().or(is_invalid.then_some("the bridge cannot write this message"));
        failure.map_or(Ok(()), |text| Err(Failure::Answered { code: 1, text: escape_control_characters(text) }))
    }
}

fn format_test_result(result: &Value) -> String {
    let preview = escape_control_characters(result["preview"].as_str().unwrap_or_default());
    let message = match result["outcome"].as_str() {
        None => String::new(),
        Some("written") => format!("{preview}\n\n"),
        Some(outcome) => format!("not written ({outcome}): {preview}\n"),
    };
    let connection = match (&result["error"], result["sent"] == true, result["credentials_checked"] == true) {
        (Value::String(_), ..) => "",
        (_, true, _) => "The remote accepted the message.\n",
        (_, _, true) => "The remote accepted the connection. No message was sent.\n",
        _ => "The server is reachable. No message was sent; only --send checks the path and the credentials.\n",
    };
    message + connection
}

/// Escapes control characters, so that a device's payload cannot control the terminal.
fn escape_control_characters(text: &str) -> String {
    let escape = |character: char| {
        if character.is_control() && character != '\n' {
            character.escape_default().to_string()
        } else {
            character.into()
        }
    };
    text.chars().map(escape).collect()
}
