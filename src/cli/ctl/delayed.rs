//! `nightjar ctl delayed`: lists and removes delayed messages.

use super::{AdminSession, path_with_query};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;
use nightjar_telemetry::percent_encode;
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(super) enum Delayed {
    /// List pending messages in the order in which they are due (the default command)
    List {
        /// Show only messages that match this topic filter
        filter: Option<String>,
    },
    /// Remove a message, or all messages that match a filter
    #[command(aliases = ["cancel", "delete"])]
    Remove {
        /// The message ID, or a topic filter with --all
        id: String,
        /// Remove every message that matches the filter
        #[arg(long)]
        all: bool,
        /// Do not ask for confirmation in a terminal
        #[arg(short, long)]
        yes: bool,
    },
}

impl AdminSession {
    pub(super) fn run_delayed_command(&self, command: Delayed) -> Result<(), Failure> {
        match command {
            Delayed::List { filter } => self.fetch_and_print_list(
                &path_with_query("/api/v1/delayed", &[("filter", filter)]),
                &[
                    ("ID", "/id"),
                    ("PUBLISH AT", "/publish_at"),
                    ("TOPIC", "/topic"),
                    ("CLIENT", "/client_id"),
                    ("QOS", "/qos"),
                    ("BYTES", "/bytes"),
                    ("PAYLOAD", "/payload_preview"),
                ],
            ),
            Delayed::Remove { id, all: false, .. } => {
                self.delete_and_print(&format!("/api/v1/delayed/{}", percent_encode(&id)), "cancelled")
            }
            Delayed::Remove { id: filter, all: true, yes } => {
                self.confirm_removal(
                    yes,
                    "delayed messages",
                    "/api/v1/delayed",
                    vec![("filter", Some(filter.clone()))],
                )?;
                let (mut cancelled, mut after) = (0, None);
                loop {
                    let path =
                        path_with_query("/api/v1/delayed", &[("filter", Some(filter.clone())), ("after", after)]);
                    let response = self.client.call(Method::DELETE, &path, None)?;
                    cancelled += response["cancelled"].as_u64().unwrap_or_default();
                    after = response["next"].as_str().map(str::to_owned);
                    if after.is_none() {
                        return self.print(&json!({"cancelled": cancelled}), |_| format!("{cancelled} cancelled\n"));
                    }
                }
            }
        }
    }
}
