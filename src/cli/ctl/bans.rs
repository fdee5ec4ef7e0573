//! `nightjar ctl ban`: bans or limits single devices.

use super::duration::parse_duration;
use super::{AdminSession, path_with_query, prompt, report_missing_nodes, table};
use crate::cli::Failure;
use clap::{Args, Subcommand};
use hyper::Method;
use nightjar_base::parse_size;
use serde_json::{Value, json};
use std::time::Duration;

pub(super) const NOTES: &str = "\
A ban disconnects the clients at once. Their sessions keep queueing messages.";

const BANS_PATH: &str = "/api/v1/bans";
const COLUMNS: &[(&str, &str)] = &[
    ("KIND", "/kind"),
    ("VALUE", "/value"),
    ("ACTION", "/action"),
    ("SINCE", "/created_at"),
    ("UNTIL", "/until"),
    ("REASON", "/reason"),
];

#[derive(Debug, Subcommand)]
pub(super) enum Ban {
    /// List the bans and limits (the default command)
    List,
    /// Disconnect clients, and refuse their connections
    Add(NewBan),
    /// Limit how fast each connection of these clients may publish
    #[command(group = clap::ArgGroup::new("rates").required(true).multiple(true))]
    Limit {
        #[command(flatten)]
        new: NewBan,
        /// Messages per second
        #[arg(long, group = "rates")]
        rate: Option<u64>,
        /// Bytes per second, such as 64KiB
        #[arg(long, group = "rates", value_name = "SIZE", value_parser = parse_bytes)]
        bytes: Option<u64>,
    },
    /// Lift a ban or limit
    #[command(alias = "delete")]
    Remove(Target),
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// What identifies the clients
    #[arg(value_parser = ["client", "user", "address"])]
    kind: String,
    /// The client ID, the user name, or an IP address or network
    value: String,
}

#[derive(Debug, Args)]
pub(super) struct NewBan {
    #[command(flatten)]
    target: Target,
    /// The reason, for other operators
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// End after this time, such as 30m or 2d
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration, conflicts_with = "until")]
    duration: Option<Duration>,
    /// End at this time, such as 2027-01-31 or 2027-01-31T12:00:00Z
    #[arg(long, value_name = "DATE")]
    until: Option<String>,
    /// Show how many connected clients this would affect, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation if several connected clients are affected
    #[arg(short, long)]
    yes: bool,
}

fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    parse_size(text).ok_or("expected a size such as 500B or 64KiB")
}

fn describe_effect(effect: &Value) -> String {
    let text = |ban: &Value| table::strip_control_characters(&ban["text"]);
    let replaced = effect["replaces"].is_object().then(|| format!("this replaces: {}\n", text(&effect["replaces"])));
    let count = &effect["connected_clients"];
    format!("{}\n{}connected clients affected: {count}\n", text(&effect["ban"]), replaced.unwrap_or_default())
}

fn describe_action(ban: &Value) -> String {
    let rates = [("publish_rate", "messages"), ("publish_bytes", "bytes")];
    let rates: Vec<_> =
        rates.iter().filter_map(|(field, unit)| Some(format!("{} {unit}/s", ban[field].as_u64()?))).collect();
    if rates.is_empty() { "ban".to_owned() } else { format!("limit to {}", rates.join(", ")) }
}

impl AdminSession {
    pub(super) fn run_ban_command(&self, command: Ban) -> Result<(), Failure> {
        match command {
            Ban::List => self.print(&self.fetch_all_pages(BANS_PATH)?["items"], |items| {
                let mut items = items.as_array().cloned().unwrap_or_default();
                items.iter_mut().for_each(|ban| ban["action"] = describe_action(ban).into());
                table::table(COLUMNS, &items)
            }),
            Ban::Add(new) => self.add_ban(&new, None, None),
            Ban::Limit { new, rate, bytes } => self.add_ban(&new, rate, bytes),
            Ban::Remove(Target { kind, value }) => self.delete_and_print(
                &path_with_query(BANS_PATH, &[("kind", Some(kind)), ("value", Some(value))]),
                "removed",
            ),
        }
    }

    fn add_ban(&self, new: &NewBan, rate: Option<u64>, bytes: Option<u64>) -> Result<(), Failure> {
        let body = json!({
            "kind": new.target.kind, "value": new.target.value, "reason": new.reason, "until": new.until,
            "seconds": new.duration.map(|duration| duration.as_secs()), "publish_rate": rate, "publish_bytes": bytes,
        });
        let preview = || self.client.call(Method::POST, &format!("{BANS_PATH}/preview"), Some(&body));
        if !new.dry_run && !new.yes && !self.json && prompt::is_interactive() {
            // Behind a proxy or NAT, one address can be a whole fleet.
            let effect = preview()?;
            if effect["connected_clients"].as_u64() > Some(1) {
                prompt::confirm(&describe_effect(&effect))?;
            }
        }
        let effect = if new.dry_run { preview()? } else { self.client.call(Method::POST, BANS_PATH, Some(&body))? };
        let heading = if new.dry_run { "dry run: nothing changed; the result would be:\n" } else { "" };
        self.print(&effect, |effect| format!("{heading}{}", describe_effect(effect)))?;
        report_missing_nodes(&effect, false)
    }
}
