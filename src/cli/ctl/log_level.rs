//! `nightjar ctl log`: shows and sets the log level.

use super::{AdminSession, table};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

#[derive(Debug, Subcommand)]
pub(super) enum Log {
    /// Show the log level
    Get,
    /// Set the log level until the next reload or restart
    Set {
        /// The log level
        #[arg(value_parser = ["error", "warn", "info", "debug", "trace"])]
        level: String,
    },
}

impl AdminSession {
    pub(super) fn request_log_level(&self, method: Method, body: Option<&Value>) -> Result<(), Failure> {
        let response = self.client.call(method, "/api/v1/log", body)?;
        self.print(&response, |response| format!("{}\n", table::cell(&response["level"])))
    }
}
