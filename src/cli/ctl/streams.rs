//! `nightjar ctl stream`: manages the streams that record topics.

use super::{AdminSession, prompt, table};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};

const STREAMS_PATH: &str = "/api/v1/streams";
const STREAM_COLUMNS: &[(&str, &str)] = &[
    ("NAME", "/name"),
    ("STATE", "/state"),
    ("TOPICS", "/topics"),
    ("MESSAGES", "/messages"),
    ("BYTES", "/bytes"),
    ("MAX BYTES", "/max_bytes"),
    ("MAX AGE", "/max_age"),
    ("OLDEST", "/oldest_at"),
    ("STORED BYTES", "/stored_bytes"),
];

#[derive(Debug, Subcommand)]
pub(super) enum Stream {
    /// List the streams (the default command)
    List,
    /// Show one stream
    Show {
        /// The stream's name
        name: String,
    },
    /// Create a stream, change its settings, or resume recording
    #[command(alias = "add")]
    Set {
        /// The stream's name
        name: String,
        /// A filter of the topics to record; can be repeated, and replaces all earlier filters
        #[arg(long = "topic", alias = "topics", value_name = "FILTER")]
        topics: Vec<String>,
        /// Delete older messages, such as 7d (the default), or unlimited
        #[arg(long, value_name = "DURATION")]
        max_age: Option<String>,
        /// Delete the oldest messages beyond this size, such as 1GiB (the default)
        #[arg(long, value_name = "SIZE")]
        max_bytes: Option<String>,
    },
    /// Stop recording, and keep the messages
    Stop {
        /// The stream's name
        name: String,
    },
    /// Apply lowered limits now, instead of after an hour
    Trim {
        /// The stream's name
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Remove a stream and delete its messages
    #[command(alias = "delete")]
    Remove {
        /// The stream's name
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

fn stream_path(name: &str) -> String {
    format!("{STREAMS_PATH}/{}", percent_encode(name))
}

/// Formats a number of seconds in the largest unit that divides it evenly.
fn format_age(seconds: &Value) -> String {
    let Some(seconds) = seconds.as_u64() else { return "unlimited".to_owned() };
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds % length == 0).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

fn stream_table(streams: &[Value]) -> String {
    let with_age = |stream: &Value| {
        let mut row = stream.clone();
        row["max_age"] = format_age(&stream["max_age_seconds"]).into();
        row["max_bytes"] = stream["max_bytes"].as_u64().map(table::format_size).into();
        row
    };
    let note = |stream: &Value| {
        let (name, at) = (table::cell(&stream["name"]), stream["limits_apply_at"].as_str()?);
        Some(format!(
            "{name}: messages beyond these limits will be deleted at {at}; `nightjar ctl stream trim {name}` deletes them now\n"
        ))
    };
    table::table(STREAM_COLUMNS, &streams.iter().map(with_age).collect::<Vec<_>>())
        + &streams.iter().filter_map(note).collect::<String>()
}

/// Asks for confirmation before deleting a stream's messages. They cannot be recovered, so a script must pass `--yes`.
fn confirm_deletion(what: &str) -> Result<(), Failure> {
    if prompt::is_interactive() {
        return prompt::confirm(&format!("This permanently deletes {what}.\n"));
    }
    Err(Failure::Answered { code: 1, text: format!("nothing changed: add --yes to permanently delete {what}") })
}

impl AdminSession {
    pub(super) fn run_stream_command(&self, command: Stream) -> Result<(), Failure> {
        let changed = match command {
            Stream::List => {
                let streams = self.client.call(Method::GET, STREAMS_PATH, None)?["items"].take();
                return self.print(&streams, |streams| stream_table(streams.as_array().map_or(&[], Vec::as_slice)));
            }
            Stream::Show { name } => return self.fetch_and_print(&stream_path(&name)),
            Stream::Remove { name, yes } => {
                let stream = self.client.call(Method::GET, &stream_path(&name), None)?;
                if !yes && stream["messages"] != 0 && stream["is_configured"] == false {
                    confirm_deletion(&format!("the stream's messages: {}", stream["messages"]))?;
                }
                return self.delete_and_print(&stream_path(&name), "removed");
            }
            Stream::Set { name, topics, max_age, max_bytes } => {
                let topics = (!topics.is_empty()).then(|| json!(topics));
                let given = [
                    ("topics", topics),
                    ("max_age", max_age.map(Value::from)),
                    ("max_bytes", max_bytes.map(Value::from)),
                ];
                let settings = given.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
                let stream = self.client.call(Method::PUT, &stream_path(&name), Some(&settings))?;
                self.warn_about_disk_budget();
                stream
            }
            Stream::Stop { name } => self.client.call(Method::POST, &(stream_path(&name) + "/stop"), None)?,
            Stream::Trim { name, yes } => {
                let stream = self.client.call(Method::GET, &stream_path(&name), None)?;
                if !yes && stream["messages"] != 0 && !stream["limits_apply_at"].is_null() {
                    let (age, bytes) = (format_age(&stream["max_age_seconds"]), &stream["max_bytes"]);
                    confirm_deletion(&format!("the messages beyond max_age = {age} or max_bytes = {bytes}"))?;
                }
                self.client.call(Method::POST, &(stream_path(&name) + "/trim"), None)?
            }
        };
        self.print(&changed, |stream| stream_table(std::slice::from_ref(stream)))
    }
}
