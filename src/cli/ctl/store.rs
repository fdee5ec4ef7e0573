//! `nightjar ctl store`: the disk usage of a running node.

use super::{AdminSession, table};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;
use serde_json::Value;
use std::time::Duration;

const STATUS_PATH: &str = "/api/v1/store";
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(super) enum Store {
    /// Show the size of the live data and the allocated disk space (the default command)
    Status,
    /// Compact the database to free disk space, and wait for completion
    Compact,
}

impl AdminSession {
    pub(super) fn run_store_command(&self, command: Option<&Store>) -> Result<(), Failure> {
        match command {
            None | Some(Store::Status) => self.fetch_and_print(STATUS_PATH),
            Some(Store::Compact) => self.compact_and_wait(),
        }
    }

    /// Prints the node's warning about budgets that cannot fit its disk, if the node answers and has one.
    pub(super) fn warn_about_disk_budget(&self) {
        let status = self.client.call(Method::GET, STATUS_PATH, None).unwrap_or_default();
        if let Some(warning) = status["budget_warning"].as_str() {
            eprint!("{}", super::config::warning_line(warning));
        }
    }

    fn compact_and_wait(&self) -> Result<(), Failure> {
        let before = self.client.call(Method::GET, STATUS_PATH, None)?;
        let mut status = self.client.call(Method::POST, "/api/v1/store/compact", None)?;
        while status["compacting"] == true {
            std::thread::sleep(COMPACTION_POLL_INTERVAL);
            status = self.client.call(Method::GET, STATUS_PATH, None)?;
        }
        if status["compactions"].as_u64() <= before["compactions"].as_u64() {
            let reason = match &status["compaction_error"] {
                Value::Null => "the node was restarted".to_owned(),
                error => table::cell(error),
            };
            return Err(Failure::Other(format!("the database was not compacted: {reason}").into()));
        }
        let mebibytes = |status: &Value| status["allocated_bytes"].as_u64().unwrap_or(0) >> 20;
        self.print(&status, |after| {
            format!("compacted: the database uses {} MiB (before: {} MiB)\n", mebibytes(after), mebibytes(&before))
        })
    }
}
