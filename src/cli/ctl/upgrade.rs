//! `nightjar ctl upgrade`: shows and finalizes an upgrade.

use super::table::strip_control_characters;
use super::{AdminSession, prompt};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

#[derive(Debug, Subcommand)]
pub(super) enum Upgrade {
    /// Show the rollback target, the deadline and the waiting features (the default command)
    Status,
    /// Activate this release's data formats on all nodes, after which you cannot roll back
    Finalize {
        /// Do not ask for confirmation in a terminal
        #[arg(short, long)]
        yes: bool,
    },
}

impl AdminSession {
    pub(super) fn run_upgrade_command(&self, command: &Upgrade) -> Result<(), Failure> {
        let mut status = self.upgrade_status()?;
        if let Upgrade::Finalize { yes } = command {
            if !yes && prompt::is_interactive() && status["rollback_release"].is_string() {
                let release = strip_control_characters(&status["rollback_release"]);
                prompt::confirm(&format!("After finalization, you cannot roll back to {release}.\n"))?;
            }
            status = self.client.call(Method::POST, "/api/v1/upgrade/finalize", None)?;
        }
        self.print(&status, |status| match pending_upgrade_line(status) {
            Some(line) => line,
            None if status["finalized"] == true => {
                format!("The upgrade is finalized: protocol {} is active.\n", status["active_protocol"])
            }
            None => "This node is not in a cluster yet.\n".to_owned(),
        })
    }

    pub(super) fn upgrade_status(&self) -> Result<Value, Failure> {
        self.client.call(Method::GET, "/api/v1/upgrade", None)
    }
}

/// Describes an upgrade that can still be rolled back.
pub(super) fn pending_upgrade_line(status: &Value) -> Option<String> {
    let text = |key: &str| status[key].is_string().then(|| strip_control_characters(&status[key]));
    let list = |key: &str| {
        let items: Vec<_> = status[key].as_array()?.iter().map(strip_control_characters).collect();
        (!items.is_empty()).then(|| items.join("; "))
    };
    let release = text("rollback_release")?;
    let deadline = match (list("blocked_by"), text("finalizes_at")) {
        (Some(reasons), _) => format!("Finalization is blocked: {reasons}"),
        (None, Some(time)) => format!("Automatic finalization: {time}"),
        (None, None) => "Automatic finalization is off, because a node sets upgrade.finalize_after to never".to_owned(),
    };
    let features = list("waiting_features").unwrap_or_else(|| "none".to_owned());
    Some(format!(
        "The upgrade is not finalized, so you can roll back to {release}. {deadline}. Features that wait for the \
         upgrade: {features}. To finalize permanently, run `nightjar ctl upgrade finalize`.
"
    ))
}
