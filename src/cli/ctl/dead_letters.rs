//! `nightjar ctl dead-letters`: lists, exports, replays and removes dead letters.

use super::client::EXIT_NOT_FOUND;
use super::{AdminSession, QueryParameters, path_with_query, table};
use crate::cli::{Failure, print};
use clap::{Args, Subcommand};
use hyper::Method;
use nightjar_base::Owner;
use serde_json::json;
use std::collections::BTreeMap;

const DEAD_LETTERS_PATH: &str = "/api/v1/dead-letters";
const MESSAGES_PATH: &str = "/api/v1/dead-letters/messages";
const REPLAY_PATH: &str = "/api/v1/dead-letters/replay";
const QUEUE_COLUMNS: &[(&str, &str)] = &[
    ("ID", "/id"),
    ("DESTINATION", "/destination"),
    ("REASON", "/reason"),
    ("MESSAGES", "/messages"),
    ("BYTES", "/bytes"),
    ("SINCE", "/since"),
];
const MESSAGE_COLUMNS: &[(&str, &str)] = &[
    ("ID", "/id"),
    ("ARRIVED", "/arrived_at"),
    ("TOPIC", "/topic"),
    ("REASON", "/reason"),
    ("PAYLOAD", "/payload_preview"),
    ("DETAIL", "/detail"),
];

#[derive(Debug, Subcommand)]
pub(super) enum DeadLetters {
    /// Count the dead letters by destination and reason (the default command)
    List(Queues),
    /// Show the messages and their errors
    Show {
        #[command(flatten)]
        selection: Selection,
        /// The maximum number of messages
        #[arg(long, default_value_t = 50)]
        limit: usize,
    },
    /// Print the messages with their payloads, one JSON object per line
    Export(Selection),
    /// Return the messages to their original destination, or to another one
    Replay {
        #[command(flatten)]
        selection: Selection,
        /// Replay to this client ID or shared subscription
        #[arg(long = "to-client", value_name = "DESTINATION")]
        to: Option<String>,
        /// Replay to this bridge
        #[arg(long, value_name = "NAME", conflicts_with = "to")]
        to_bridge: Option<String>,
        /// Also replay expired messages. All replayed messages then lose their expiry time
        #[arg(long)]
        include_expired: bool,
    },
    /// Remove the messages permanently
    #[command(aliases = ["discard", "delete"])]
    Remove {
        #[command(flatten)]
        selection: Selection,
        /// Do not ask for confirmation in a terminal
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Default, Args)]
pub(super) struct Queues {
    /// An ID from `list` or `show`
    id: Option<String>,
    /// Only messages for this client ID or shared subscription
    #[arg(long)]
    destination: Option<String>,
    /// Only messages for this bridge
    #[arg(long, value_name = "NAME", conflicts_with = "destination")]
    bridge: Option<String>,
    /// Only messages with this reason, such as rejected
    #[arg(long)]
    reason: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct Selection {
    #[command(flatten)]
    queues: Queues,
    /// Only messages that match this topic filter
    #[arg(long)]
    filter: Option<String>,
    /// All dead letters
    #[arg(long)]
    all: bool,
}

pub(super) fn bridge_destination(name: &str) -> String {
    Owner::Bridge(name).client_id()
}

impl Queues {
    fn parameters(self) -> QueryParameters {
        vec![
            ("id", self.id),
            ("destination", self.bridge.as_deref().map(bridge_destination).or(self.destination)),
            ("reason", self.reason),
        ]
    }
}

impl Selection {
    fn parameters(self) -> QueryParameters {
        [self.queues.parameters(), vec![("filter", self.filter), ("all", self.all.then(|| "true".to_owned()))]].concat()
    }
}

fn advice_for_unmoved(cause: &str) -> &str {
    match cause {
        "no_destination" => "the session or bridge does not exist: create it first, or use --to-client or --to-bridge",
        "incoming" => "they came from a remote broker: correct the bridge's rules or filter, and it publishes them",
        "not_subscribed" => "the destination has no subscription or bridge rule for their topics",
        "denied" => "the destination is not authorized to receive them",
        "publish_denied" => "the user who sent them does not exist or may not publish them",
        "not_connected" => {
            "the permissions of their bridge are unknown: run the command on the node to which it is connected"
        }
        "user_removed" => {
            "their user was removed: if the same user is back, replay them by ID or with --reason user_removed"
        }
        "other_user" => "the client ID now belongs to another user: name it with --to-client if that is intended",
        "expired" => "they have expired: add --include-expired to deliver them anyway, or remove them",
        "queue_full" => "the destination's queue is full: repeat the command when it has room",
        "already_received" => {
            "they arrived while both bridges were subscribed, so the new bridge has them too; nothing needs to be done"
        }
        other => other,
    }
}

impl AdminSession {
    pub(super) fn run_dead_letters_command(&self, command: Option<DeadLetters>) -> Result<(), Failure> {
        match command.unwrap_or_else(|| DeadLetters::List(Queues::default())) {
            DeadLetters::List(queues) => {
                self.fetch_and_print_list(&path_with_query(DEAD_LETTERS_PATH, &queues.parameters()), QUEUE_COLUMNS)
            }
            DeadLetters::Show { selection, limit } => self.show_dead_letters(&selection.parameters(), limit),
            DeadLetters::Export(selection) => {
                let mut parameters = selection.parameters();
                parameters.extend([("payloads", Some("true".to_owned())), ("limit", Some("1000".to_owned()))]);
                self.for_each_response(&Method::GET, MESSAGES_PATH, &parameters, |page| {
                    page["items"].as_array().into_iter().flatten().try_for_each(|item| print(&format!("{item}\n")))?;
                    Ok(true)
                })
            }
            DeadLetters::Replay { selection, to, to_bridge, include_expired } => {
                let mut parameters = self.validate_selection(selection)?;
                parameters.push(("to", to_bridge.as_deref().map(bridge_destination).or(to)));
                parameters.push(("include_expired", include_expired.then(|| "true".to_owned())));
                self.move_messages(REPLAY_PATH, &parameters, "replayed")
            }
            DeadLetters::Remove { selection, yes } => {
                let parameters = self.validate_selection(selection)?;
                self.confirm_removal(yes, "dead letters", MESSAGES_PATH, parameters.clone())?;
                let mut discarded = 0;
                self.for_each_response(&Method::DELETE, DEAD_LETTERS_PATH, &parameters, |response| {
                    discarded += response["discarded"].as_u64().unwrap_or_default();
                    Ok(true)
                })?;
                self.print(&json!({"discarded": discarded}), |_| format!("{discarded} discarded\n"))
            }
        }
    }

    /// Returns the parameters for a replay or a removal. Fails if the selection has no condition or matches nothing,
    /// unless `--all` is given.
    fn validate_selection(&self, selection: Selection) -> Result<QueryParameters, Failure> {
        let is_all = selection.all;
        let parameters = selection.parameters();
        if parameters.iter().all(|(_, value)| value.is_none()) {
            return Err(Failure::Input(
                "select the dead letters with an ID, --destination, --bridge, --reason, --filter or --all".into(),
            ));
        }
        if !is_all
            && self.client.call(Method::GET, &path_with_query(DEAD_LETTERS_PATH, &parameters), None)?["items"][0]
                .is_null()
        {
            return Err(Failure::Answered {
                code: EXIT_NOT_FOUND,
                text: "no dead letters match: see `nightjar ctl dead-letters list`".to_owned(),
            });
        }
        Ok(parameters)
    }

    fn show_dead_letters(&self, parameters: &QueryParameters, limit: usize) -> Result<(), Failure> {
        let (items, has_more) = self.fetch_first_items(MESSAGES_PATH, parameters.clone(), limit)?;
        let more = if has_more { "There are more messages: raise --limit, or use export.\n" } else { "" };
        self.print(&items, |items| match items.as_array().map_or(&[][..], Vec::as_slice) {
            [only] => table::format_fields(only) + more,
            items => table::table(MESSAGE_COLUMNS, items) + more,
        })
    }

    /// Moves messages to another queue and prints the counts. Fails if any message was not moved, unless the
    /// destination already has that message.
    pub(super) fn move_messages(&self, path: &str, parameters: &QueryParameters, verb: &str) -> Result<(), Failure> {
        let mut replayed = 0;
        let mut kept: BTreeMap<String, u64> = BTreeMap::new();
        self.for_each_response(&Method::POST, path, parameters, |response| {
            replayed += response["replayed"].as_u64().unwrap_or_default();
            for (cause, count) in response["kept"].as_object().into_iter().flatten() {
                *kept.entry(cause.clone()).or_default() += count.as_u64().unwrap_or_default();
            }
            Ok(true)
        })?;
        let lines: Vec<String> =
            kept.iter().map(|(cause, count)| format!("{count} kept: {}\n", advice_for_unmoved(cause))).collect();
        self.print(&json!({"replayed": replayed, "kept": kept}), |_| format!("{replayed} {verb}\n{}", lines.concat()))?;
        if kept.keys().any(|cause| cause != "already_received") {
            return Err(Failure::Answered { code: 1, text: "some messages were not moved".to_owned() });
        }
        Ok(())
    }
}
