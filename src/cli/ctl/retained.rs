//! `nightjar ctl retained`: lists, shows, edits and removes retained messages.

use super::client::EXIT_NOT_FOUND;
use super::{AdminSession, item_path, path_with_query, table};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;
use nightjar_telemetry::percent_encode;
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(super) enum Retained {
    /// List retained messages (the default command)
    List {
        /// Show only messages that match this topic filter
        #[arg(default_value = "#")]
        filter: String,
    },
    /// Show a retained message
    Show {
        /// The topic
        topic: String,
    },
    /// Replace the payload of a retained message and publish it to subscribers
    Edit {
        /// The topic
        topic: String,
        /// The new payload
        message: String,
    },
    /// Remove a retained message, or all retained messages that match a filter
    #[command(alias = "delete")]
    Remove {
        /// The topic, or a topic filter with --all
        topic: String,
        /// Remove every retained message that matches the filter
        #[arg(long)]
        all: bool,
        /// Send subscribers an empty message, as if a client had deleted the retained message
        #[arg(long)]
        notify: bool,
        /// Do not ask for confirmation in a terminal
        #[arg(short, long)]
        yes: bool,
    },
}

impl AdminSession {
    pub(super) fn run_retained_command(&self, command: Retained) -> Result<(), Failure> {
        match command {
            Retained::List { filter } => self.fetch_and_print_list(
                &path_with_query("/api/v1/retained", &[("filter", Some(filter))]),
                &[
                    ("TOPIC", "/topic"),
                    ("BYTES", "/bytes"),
                    ("QOS", "/qos"),
                    ("RETAINED AT", "/retained_at"),
                    ("EXPIRES", "/expires_at"),
                    ("PAYLOAD", "/payload_preview"),
                ],
            ),
            Retained::Show { topic } => self.fetch_and_print(&item_path("retained", &topic, "")),
            Retained::Edit { topic, message } => {
                let path = item_path("retained", &topic, "");
                let response = self.client.call(Method::PUT, &path, Some(&json!({"payload": message})))?;
                self.print(&response, |response| format!("{}\n", table::cell(&response["reason"])))
            }
            Retained::Remove { topic, all: false, .. } if nightjar_mqtt::topic::has_wildcard(&topic) => {
                let text = "no such retained message: add --all to remove the messages that match a filter".to_owned();
                Err(Failure::Answered { code: EXIT_NOT_FOUND, text })
            }
            Retained::Remove { topic, all: false, notify, .. } => {
                let path = path_with_query(&item_path("retained", &topic, ""), &[("notify", Some(notify.to_string()))]);
                self.delete_and_print(&path, "removed")
            }
            Retained::Remove { topic: filter, all: true, notify, yes } => {
                self.confirm_removal(
                    yes,
                    "retained messages",
                    "/api/v1/retained",
                    vec![("filter", Some(filter.clone()))],
                )?;
                let path = format!("/api/v1/retained?filter={}&notify={notify}", percent_encode(&filter));
                let mut deleted = 0;
                loop {
                    // The broker ends each request before this client would time out, so a large deletion takes several
                    // requests.
                    let response = self.client.call(Method::DELETE, &path, None)?;
                    deleted += response["deleted"].as_u64().unwrap_or_default();
                    if response["more"] != true {
                        return self.print(&json!({"deleted": deleted}), |_| format!("{deleted} removed\n"));
                    }
                }
            }
        }
    }
}
