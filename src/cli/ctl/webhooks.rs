//! `nightjar ctl alerts webhook`: manages the destinations of alert notifications.

use super::{AdminSession, table};
use crate::cli::{Failure, input_path_parser};
use clap::Subcommand;
use hyper::Method;
use nightjar_platform::access::read_secret;
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};
use std::path::PathBuf;

const WEBHOOKS_PATH: &str = "/api/v1/alert-webhooks";
const WEBHOOK_COLUMNS: &[(&str, &str)] = &[
    ("NAME", "/name"),
    ("URL", "/url"),
    ("FORMAT", "/format"),
    ("SEVERITY", "/severity"),
    ("LAST SENT", "/last_sent_at"),
    ("REJECTED", "/rejected"),
    ("LAST ERROR", "/last_error"),
];

#[derive(Debug, Subcommand)]
pub(super) enum Alerts {
    /// List and manage the webhooks that are notified when an alert begins or clears
    #[command(alias = "webhooks")]
    Webhook {
        #[command(subcommand)]
        command: Option<Webhook>,
    },
    /// End an alert that lasts until an operator has seen it
    #[command(visible_alias = "ack")]
    Acknowledge {
        /// The kind of alert
        #[arg(value_parser = ["dead_letters_evicted"])]
        kind: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Webhook {
    /// List the webhooks with the result of their last request (the default command)
    List,
    /// Create or replace a webhook, and send it a test notification
    #[command(alias = "add")]
    Set {
        /// The webhook's name
        name: String,
        /// The URL that receives the POST requests
        #[arg(value_name = "URL")]
        destination: String,
        /// The format of the requests
        #[arg(long, default_value = "json", value_parser = ["json", "slack", "ntfy"])]
        format: String,
        /// An expression that builds the request body from `payload`, the JSON event
        #[arg(long, value_name = "EXPRESSION")]
        body: Option<String>,
        /// The lowest severity that is sent
        #[arg(long, default_value = "warning", value_parser = ["warning", "critical"])]
        severity: String,
        /// Read the value of the Authorization header from this file; - for standard input
        #[arg(long, value_name = "FILE", value_parser = input_path_parser())]
        authorization_file: Option<PathBuf>,
        /// Send no test notification
        #[arg(long)]
        no_test: bool,
    },
    /// Send a test notification
    Test {
        /// The webhook's name
        name: String,
    },
    /// Remove a webhook
    #[command(alias = "delete")]
    Remove {
        /// The webhook's name
        name: String,
    },
}

fn webhook_path(name: &str) -> String {
    format!("{WEBHOOKS_PATH}/{}", percent_encode(name))
}

impl AdminSession {
    pub(super) fn run_alerts_command(&self, command: Alerts) -> Result<(), Failure> {
        match command {
            Alerts::Webhook { command } => self.run_webhook_command(command.unwrap_or(Webhook::List)),
            Alerts::Acknowledge { kind } => {
                let response = self.client.call(Method::POST, &format!("/api/v1/alerts/{kind}/acknowledge"), None)?;
                self.print(&response, |response| {
                    format!("evicted dead letters acknowledged: {}\n", response["messages"])
                })
            }
        }
    }

    fn run_webhook_command(&self, command: Webhook) -> Result<(), Failure> {
        match command {
            Webhook::List => self.fetch_and_print_list(WEBHOOKS_PATH, WEBHOOK_COLUMNS),
            Webhook::Set { name, destination, format, body: expression, severity, authorization_file, no_test } => {
                let read = |file: PathBuf| {
                    read_secret(&file).map_err(|why| Failure::Other(format!("{}: {why}", file.display()).into()))
                };
                let authorization = authorization_file.map(read).transpose()?;
                let body = json!({
                    "url": destination, "format": format, "severity": severity, "authorization": authorization,
                    "body": expression,
                });
                let webhook = self.client.call(Method::PUT, &webhook_path(&name), Some(&body))?;
                if expression.is_some() && webhook["has_body"] != true {
                    let text = "the webhook was stored without --body: upgrade the broker, and repeat the command";
                    return Err(Failure::Answered { code: 1, text: text.to_owned() });
                }
                if no_test {
                    return self.print(&webhook, |_| "stored\n".to_owned());
                }
                self.test_webhook(&name, "the webhook was stored, but its test failed")?;
                self.print(&webhook, |_| "stored; a test notification was sent\n".to_owned())
            }
            Webhook::Test { name } => {
                let response = self.test_webhook(&name, "the test failed")?;
                self.print(&response, |_| "a test notification was sent\n".to_owned())
            }
            Webhook::Remove { name } => self.delete_and_print(&webhook_path(&name), "removed"),
        }
    }

    fn test_webhook(&self, name: &str, failure: &str) -> Result<Value, Failure> {
        let response = self.client.call(Method::POST, &(webhook_path(name) + "/test"), None)?;
        match &response["error"] {
            Value::Null => Ok(response),
            error => Err(Failure::Answered { code: 1, text: format!("{failure}: {}", table::cell(error)) }),
        }
    }
}
