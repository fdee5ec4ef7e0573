//! `nightjar ctl sessions`: lists, shows and removes persistent sessions.

use super::{AdminSession, item_path, table};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;
use nightjar_base::Owner;

#[derive(Debug, Subcommand)]
pub(super) enum Sessions {
    /// List persistent sessions, online and offline (the default command)
    List,
    /// Show a session's details
    Show {
        /// The client identifier
        client: String,
    },
    /// Remove a session and disconnect its client; its messages become dead letters
    #[command(alias = "delete")]
    Remove {
        /// The client identifier
        client: String,
    },
}

impl AdminSession {
    pub(super) fn run_sessions_command(&self, command: Sessions) -> Result<(), Failure> {
        match command {
            Sessions::List => self.fetch_and_print_list(
                "/api/v1/sessions",
                &[
                    ("CLIENT", "/client_id"),
                    ("USER", "/user"),
                    ("CONNECTED", "/connected"),
                    ("EXPIRES", "/expires_at"),
                    ("QUEUED", "/queued"),
                    ("QUEUED BYTES", "/queued_bytes"),
                    ("SUBSCRIPTIONS", "/subscriptions"),
                    ("NODE", "/node"),
                ],
            ),
            Sessions::Show { client } => {
                let session = self.client.call(Method::GET, &item_path("sessions", &client, ""), None)?;
                self.print(&session, table::format_fields_with_limits)
            }
            Sessions::Remove { client } => {
                let path = item_path("sessions", &client, "");
                // Take the count from the session, because a shared subscription may have the same name.
                let queued = self.client.call(Method::GET, &path, None)?["queued"].as_u64().unwrap_or(0);
                let delete = || self.client.call(Method::DELETE, &path, None);
                let reason = if Owner::bridge_name(&client).is_some() { "bridge_removed" } else { "session_deleted" };
                self.delete_with_backlog((&client, reason), queued, "deleted", delete)
            }
        }
    }
}
