//! `nightjar ctl subscribe`: prints messages as they arrive.

use super::client::EXIT_UNREACHABLE;
use super::duration::parse_duration;
use super::{AdminSession, table};
use crate::cli::{Failure, print_while_open};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Value, json};
use std::time::Duration;

pub(super) const NOTES: &str = "\
Each line has a topic and a payload. With --json, it also has the time, the QoS level and the properties. Access rules \
do not apply.";

#[derive(Debug, Args)]
pub(super) struct Subscribe {
    /// The topic filters, including any mount point
    #[arg(required = true, value_name = "FILTER")]
    filters: Vec<String>,
    /// Stop after this many messages
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Stop after this duration, such as 30s or 10m; fail if fewer than --count messages have arrived
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    span: Option<Duration>,
    /// Omit the retained messages that exist when the command starts
    #[arg(long)]
    skip_retained: bool,
}

pub(super) fn payload_bytes(message: &Value) -> Vec<u8> {
    let binary = || STANDARD.decode(message["payload_base64"].as_str()?).ok();
    message["payload"].as_str().map(Vec::from).or_else(binary).unwrap_or_default()
}

/// A message's whole payload on one line.
pub(super) fn readable_payload(message: &Value) -> String {
    let binary = || format!("(Base64) {}", message["payload_base64"].as_str().unwrap_or_default());
    message["payload"].as_str().map_or_else(binary, table::one_line)
}

impl AdminSession {
    pub(super) fn subscribe(
        &self,
        Subscribe { filters, count, span, skip_retained }: Subscribe,
    ) -> Result<(), Failure> {
        let body =
            json!({"filters": filters, "skip_retained": skip_retained, "seconds": span.map(|span| span.as_secs())});
        let mut received = 0;
        let mut print_event = |line: &str| {
            let event: Value = serde_json::from_str(line).unwrap_or_default();
            match event["event"].as_str() {
                Some("message") => {
                    let topic = table::one_line(event["topic"].as_str().unwrap_or_default());
                    let text =
                        if self.json { format!("{line}\n") } else { format!("{topic} {}\n", readable_payload(&event)) };
                    received += 1;
                    if !print_while_open(&text)? {
                        received = count.unwrap_or(received);
                        return Ok(false);
                    }
                }
                Some("subscribed") => eprintln!("note: subscribed to {}", filters.join(" and ")),
                Some("dropped") => {
                    eprintln!("warning: messages dropped because this command reads too slowly: {}", event["messages"]);
                }
                Some("finished") => return Ok(false),
                Some("ended") => return Err(ended(&table::cell(&event["reason"]))),
                _ => {}
            }
            Ok(count != Some(received))
        };
        if self.client.read_lines("/api/v1/subscribe", Some(&body), &mut print_event)? {
            return Err(ended("your access was revoked"));
        }
        match count.filter(|count| received < *count) {
            Some(count) => {
                Err(Failure::Answered { code: 1, text: format!("only {received} of {count} messages arrived") })
            }
            None => Ok(()),
        }
    }
}

fn ended(reason: &str) -> Failure {
    Failure::Answered { code: EXIT_UNREACHABLE, text: format!("the broker has ended the subscription: {reason}") }
}
