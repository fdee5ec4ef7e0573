//! `nightjar ctl history` and `nightjar ctl replay`: show recorded messages, and send them again.

use super::{AdminSession, prompt, table};
use crate::cli::{Failure, print};
use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use nightjar_admin::Fields;
use nightjar_base::Wall;
use nightjar_platform::clock::local_offset_ms;
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};
use std::time::Duration;

const MESSAGES_PATH: &str = "/api/v1/stream-messages";
const TOPICS_PATH: &str = "/api/v1/stream-topics";
const REPLAYS_PATH: &str = "/api/v1/replays";
const DEFAULT_TABLE_ROWS: usize = 100;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const MESSAGE_COLUMNS: &[(&str, &str)] =
    &[("OFFSET", "/offset"), ("ARRIVED", "/arrived_at"), ("TOPIC", "/topic"), ("QOS", "/qos"), ("PAYLOAD", "/payload")];
const REPLAY_COLUMNS: &[(&str, &str)] = &[
    ("ID", "/id"),
    ("BRIDGE", "/bridge"),
    ("FILTER", "/filter"),
    ("FROM", "/from"),
    ("TO", "/to"),
    ("STATE", "/state"),
    ("PERCENT", "/percent"),
    ("QUEUED", "/queued"),
    ("EXCLUDED", "/excluded"),
    ("SKIPPED", "/skipped"),
    ("EXPIRED", "/expired"),
    ("INCOMPLETE", "/is_incomplete"),
    ("SESSION", "/session"),
];

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// A topic filter, including any mount point
    filter: String,
    /// The earliest arrival time, such as -12h, 2027-01-31 or 2027-01-31T08:00+01:00; by default the oldest message
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// The first arrival time that is excluded; by default now
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to: Option<String>,
    /// The stream, if several record these topics
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Table,
    Jsonl,
    Csv,
}

#[derive(Debug, Args)]
pub(super) struct History {
    #[command(flatten)]
    selection: Selection,
    /// The output format; jsonl is one JSON object per line
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
    /// The maximum number of messages; by default 100 in a table, and otherwise all
    #[arg(long)]
    limit: Option<usize>,
    /// Begin with the newest message
    #[arg(long, conflicts_with_all = ["last", "silent_for"])]
    newest_first: bool,
    /// Show only the last message of each topic, sorted by topic
    #[arg(long)]
    last: bool,
    /// Like --last, but only for the topics without a message for this long, such as 90m or 2d
    #[arg(long, value_name = "DURATION", conflicts_with = "to")]
    silent_for: Option<String>,
    /// Show these fields of JSON payloads as columns, such as temperature,battery.level; value is a plain payload
    #[arg(long, value_name = "NAMES")]
    fields: Option<Fields>,
    /// Show times, and read --from and --to, in this machine's time zone instead of UTC
    #[arg(long)]
    local_time: bool,
}

#[derive(Debug, Args)]
pub(super) struct Start {
    /// The name of the bridge or sink, or with --session a client ID
    destination: String,
    #[command(flatten)]
    selection: Selection,
    /// Replay into a client's persistent session
    #[arg(long)]
    session: bool,
    /// Also send expired messages to an MQTT bridge or a session. A sink always gets them
    #[arg(long)]
    include_expired: bool,
    /// Only count the messages
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Return at once, instead of showing the progress
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Replay {
    /// List the replays with their progress (the default command)
    List,
    /// Count the selected messages, ask for confirmation, and queue them for a bridge, a sink or a session
    Start(Start),
    /// Cancel a replay. The messages that it has queued are still delivered
    Cancel {
        /// The replay's ID
        id: String,
    },
}

fn message_table(fields: &Fields, items: &Value) -> String {
    let mut rows = items.as_array().cloned().unwrap_or_default();
    for row in rows.iter_mut().filter(|row| row["payload"].is_null()) {
        row["payload"] = format!("(Base64) {}", row["payload_base64"].as_str().unwrap_or_default()).into();
    }
    if fields.names().is_empty() {
        return table::table(MESSAGE_COLUMNS, &rows);
    }
    let pointer = |name: &String| format!("/fields/{}", name.replace('~', "~0").replace('/', "~1"));
    let pointers: Vec<String> = fields.names().iter().map(pointer).collect();
    let columns = fields.names().iter().zip(&pointers).map(|(name, pointer)| (name.as_str(), pointer.as_str()));
    table::table(&MESSAGE_COLUMNS[1..3].iter().copied().chain(columns).collect::<Vec<_>>(), &rows)
}

/// Formats a time of the API as local time without a zone, which spreadsheets read as a date.
fn to_local_time(time: &Value) -> Option<String> {
    let time = Wall::from_date_time(time.as_str()?)?;
    Some(Wall(time.0.checked_add_signed(local_offset_ms(time))?).to_date_time().replace('T', " ").replace('Z', ""))
}

/// Converts a date or time without a zone from local time to UTC. Any other text is unchanged.
fn from_local_time(text: String) -> String {
    let Some(local) = Wall::from_date_time(&text)
        .filter(|_| !text.ends_with('Z'))
        .or_else(|| Wall::from_zoned_date_time(&format!("{text}Z")))
    else {
        return text;
    };
    // The offset depends on the result, so a first estimate selects it.
    let with_offset_at = |time| Wall(local.0.saturating_add_signed(-local_offset_ms(time)));
    with_offset_at(with_offset_at(local)).to_date_time()
}

fn describe_replay_preview(preview: &Value, is_for_session: bool) -> String {
    let [stream, from, to] = ["stream", "from", "to"].map(|field| table::cell(&preview[field]));
    let about = if preview["is_estimate"] == true { "about " } else { "" };
    let mut text = format!("Messages to replay from {stream}, {from} to {to}: {about}{}\n", preview["messages"]);
    if preview["excluded"] != 0 {
        let rules = if is_for_session { "session's subscriptions" } else { "bridge's rules" };
        text += &format!("Excluded by the {rules}, permissions or queue size: {about}{}\n", preview["excluded"]);
    }
    if let Some(expired) = preview["expired"].as_u64().filter(|expired| *expired > 0) {
        text += &format!("Expired, and skipped without --include-expired: {about}{expired}\n");
    }
    text
}

/// Warns on standard error if the stream has trimmed a part of the period of a query, preview or replay.
fn warn_if_incomplete(response: &Value, activity: &str) {
    if let Some(time) = response["trimmed_before"].as_str() {
        eprintln!("warning: the period may be incomplete: the stream has trimmed its messages before {time}");
    }
    if let Some(skipped) = response["skipped"].as_u64().filter(|skipped| *skipped > 0) {
        eprintln!("warning: messages of the stream that were trimmed during the {activity}: {skipped}");
    }
}

fn replay_table(replay: &Value) -> String {
    table::table(REPLAY_COLUMNS, std::slice::from_ref(replay))
}

impl AdminSession {
    pub(super) fn show_history(&self, history: History) -> Result<(), Failure> {
        let History { selection, format, limit, newest_first, last, silent_for, fields, local_time } = history;
        let (Selection { filter, from, to, stream }, fields) = (selection, fields.unwrap_or_default());
        let [from, to] = [from, to].map(|time| if local_time { time.map(from_local_time) } else { time });
        let (mut missing_fields, mut has_messages) = (fields.names().to_vec(), false);
        let mut parameters = vec![("filter", Some(filter)), ("from", from), ("to", to), ("stream", stream)];
        let (path, hint) = match (last || silent_for.is_some(), newest_first) {
            (true, _) => (TOPICS_PATH, "more topics: narrow the filter"),
            (false, true) => (MESSAGES_PATH, "earlier messages: set --to"),
            (false, false) => (MESSAGES_PATH, "later messages: set --from"),
        };
        parameters.extend([("silent_for", silent_for), ("order", newest_first.then(|| "newest_first".to_owned()))]);
        let is_table = format == Format::Table;
        let mut remaining = limit.unwrap_or(if is_table { DEFAULT_TABLE_ROWS } else { usize::MAX });
        parameters.push(("limit", Some(if is_table { remaining.saturating_add(1) } else { 1_000 }.to_string())));
        let mut text = if format == Format::Csv { fields.csv_heading() } else { String::new() };
        let (mut rows, mut has_more, mut trimmed) = (Vec::new(), false, Value::Null);
        self.for_each_response(&Method::GET, path, &parameters, |page| {
            let items = page["items"].as_array().map_or(&[][..], Vec::as_slice);
            has_more = items.len() > remaining;
            for mut item in items.iter().take(remaining).cloned() {
                if let Some(selected) = fields.select(item["payload"].as_str()) {
                    missing_fields.retain(|name| selected[name].is_null());
                    (item["fields"], has_messages) = (selected, true);
                }
                if local_time {
                    item["arrived_at"] = to_local_time(&item["arrived_at"]).into();
                }
                match format {
                    Format::Table => rows.push(item),
                    Format::Jsonl => text += &format!("{item}\n"),
                    Format::Csv => text += &fields.csv_row(&item),
                }
                remaining -= 1;
            }
            trimmed = json!({"trimmed_before": page["trimmed_before"], "skipped": page["skipped"]});
            print(&std::mem::take(&mut text)).map(|()| if is_table { !has_more } else { remaining > 0 })
        })?;
        if is_table {
            self.print(&rows.into(), |rows| message_table(&fields, rows))?;
            if has_more && !(newest_first && limit.is_some()) {
                eprintln!("note: there are {hint}, raise --limit, or use --format jsonl or csv");
            }
        }
        if has_messages && !missing_fields.is_empty() {
            eprintln!("warning: no message has these fields: {}", missing_fields.join(", "));
        }
        warn_if_incomplete(&trimmed, "export");
        Ok(())
    }

    pub(super) fn run_replay_command(&self, command: Replay) -> Result<(), Failure> {
        match command {
            Replay::List => self.fetch_and_print_list(REPLAYS_PATH, REPLAY_COLUMNS),
            Replay::Cancel { id } => {
                let replay =
                    self.client.call(Method::DELETE, &format!("{REPLAYS_PATH}/{}", percent_encode(&id)), None)?;
                self.print(&replay, replay_table)
            }
            Replay::Start(start) => self.start_replay(start),
        }
    }

    fn start_replay(&self, start: Start) -> Result<(), Failure> {
        let Start { destination, selection, session, include_expired, dry_run, yes, no_wait } = start;
        let Selection { filter, from, to, stream } = selection;
        let mut request = json!({"filter": filter, "from": from, "to": to, "stream": stream});
        request[if session { "session" } else { "bridge" }] = destination.into();
        request["include_expired"] = include_expired.into();
        if dry_run || (!yes && prompt::is_interactive()) {
            let preview = self.client.call(Method::POST, &format!("{REPLAYS_PATH}/preview"), Some(&request))?;
            let text = describe_replay_preview(&preview, session);
            warn_if_incomplete(&preview, "count");
            if dry_run || (preview["messages"] == 0 && preview["is_estimate"] == false) {
                return self.print(&preview, |_| text.clone());
            }
            prompt::confirm(&(text + "The receiver gets them again, even if it still has them.\n"))?;
            // An open start stays open, because a time before the oldest message would count as incomplete.
            for field in ["stream", "to"].into_iter().chain(from.map(|_| "from")) {
                request[field] = preview[field].clone();
            }
        }
        let mut replay = self.client.call(Method::POST, REPLAYS_PATH, Some(&request))?;
        if !no_wait {
            replay = self.follow_replay(replay)?;
        }
        self.print(&replay, replay_table)?;
        warn_if_incomplete(&replay, "replay");
        if let Some(expired) = replay["expired"].as_u64().filter(|expired| *expired > 0) {
            eprintln!("note: expired messages that were skipped without --include-expired: {expired}");
        }
        match replay["error"].as_str() {
            Some(error) => Err(Failure::Answered { code: 1, text: format!("the replay failed: {error}") }),
            None => Ok(()),
        }
    }

    fn follow_replay(&self, mut replay: Value) -> Result<Value, Failure> {
        let id = replay["id"].clone();
        eprintln!(
            "Replay {0} continues if you interrupt this command. To end it: nightjar ctl replay cancel {0}",
            table::cell(&id)
        );
        while replay["state"] == "running" {
            nightjar_platform::thread::sleep(PROGRESS_INTERVAL);
            let all = self.client.call(Method::GET, REPLAYS_PATH, None)?;
            let Some(current) = all["items"].as_array().into_iter().flatten().find(|other| other["id"] == id) else {
                break;
            };
            if current["percent"] != replay["percent"] {
                eprintln!("{}%, {} queued", current["percent"], current["queued"]);
            }
            replay = current.clone();
        }
        Ok(replay)
    }
}
