//! `nightjar ctl publish` and `nightjar ctl request`: publish a message, and wait for a reply.

use super::client::EXIT_REFUSED;
use super::duration::parse_duration;
use super::subscribe::{payload_bytes, readable_payload};
use super::{AdminSession, table};
use crate::cli::{Failure, input_path_parser};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use hyper::Method;
use nightjar_broker::CommitError;
use nightjar_mqtt::{MAX_PACKET_SIZE, ReasonCode};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Args)]
pub(super) struct NewMessage {
    /// The topic, including any mount point
    topic: String,
    /// The payload
    #[arg(required_unless_present = "file", allow_negative_numbers = true)]
    message: Option<String>,
    /// Read the payload from this file; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "message", value_parser = input_path_parser())]
    file: Option<PathBuf>,
    /// The QoS level
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: u8,
    /// The content type, such as application/json
    #[arg(long, value_name = "TYPE", help_heading = PROPERTIES_HEADING)]
    content_type: Option<String>,
    /// The topic on which the receiver should reply
    #[arg(long, value_name = "TOPIC", help_heading = PROPERTIES_HEADING)]
    response_topic: Option<String>,
    /// The text that the receiver copies into its reply
    #[arg(long, value_name = "TEXT", help_heading = PROPERTIES_HEADING)]
    correlation_data: Option<String>,
    /// A user property; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_property, help_heading = PROPERTIES_HEADING)]
    property: Vec<(String, String)>,
    /// Do not deliver the message after this time, such as 30s or 2h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = PROPERTIES_HEADING)]
    message_expiry: Option<Duration>,
    /// Declare that the payload is UTF-8 text
    #[arg(long, help_heading = PROPERTIES_HEADING)]
    utf8: bool,
}

const PROPERTIES_HEADING: &str = "MQTT 5 properties";

#[derive(Debug, Args)]
pub(super) struct Request {
    /// Wait for the reply on this topic filter [default: the response topic, which by default is replies/RANDOM]
    #[arg(long, value_name = "FILTER")]
    reply_topic: Option<String>,
    /// Wait this long for the reply, at most 60s; the request expires then [default: 10s]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<String>,
    #[command(flatten)]
    message: NewMessage,
}

fn parse_property(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or("expected NAME=VALUE")
}

/// Reads a payload as it is, without any conversion of text.
fn read_payload(path: &Path) -> Result<Vec<u8>, Failure> {
    let failed = |why: &dyn std::fmt::Display| Failure::Input(format!("{}: {why}", path.display()).into());
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_PACKET_SIZE as u64).read_to_end(&mut bytes));
    match read.map_err(|error| failed(&error))? {
        MAX_PACKET_SIZE => Err(failed(&"an MQTT message can have at most 256 MiB")),
        _ => Ok(bytes),
    }
}

impl NewMessage {
    /// The body of the API request. It omits the unused fields.
    fn into_body(self) -> Result<Value, Failure> {
        let file = self.file.as_deref().map(read_payload).transpose()?;
        let mut body = json!({
            "topic": self.topic,
            "payload": self.message,
            "payload_base64": file.map(|bytes| STANDARD.encode(bytes)),
            "qos": self.qos,
            "content_type": self.content_type,
            "response_topic": self.response_topic,
            "correlation_data": self.correlation_data,
            "user_properties": Some(self.property).filter(|all| !all.is_empty()),
            "message_expiry_seconds": self.message_expiry.map(|time| time.as_secs()),
            "payload_is_utf8": self.utf8.then_some(true),
        });
        body.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
        Ok(body)
    }
}

impl AdminSession {
    pub(super) fn publish(&self, message: NewMessage, retain: bool) -> Result<(), Failure> {
        let mut body = message.into_body()?;
        if retain && body["payload_base64"] == "" {
            let text = "the file is empty, and would delete the retained message: use `nightjar ctl retained remove`";
            return Err(Failure::Input(text.into()));
        }
        body["retain"] = retain.into();
        let response = self.client.call(Method::POST, "/api/v1/publish", Some(&body))?;
        self.print(&response, |response| format!("{}\n", table::cell(&response["reason"])))?;
        // Reason codes from 0x80 are failures (MQTT 5, 2.4).
        match response["code"].as_u64() {
            Some(code) if code == ReasonCode::QuotaExceeded as u64 => Err(Failure::Answered {
                code: EXIT_REFUSED,
                text: "the broker rejected the message, because the disk or a limit is full: see `nightjar ctl alerts`"
                    .to_owned(),
            }),
            Some(code @ 0x80..) => {
                let error =
                    u8::try_from(code).ok().and_then(ReasonCode::from_u8).and_then(CommitError::from_reason_code);
                let text =
                    error.map_or_else(|| "the broker rejected the message".to_owned(), |error| error.to_string());
                Err(Failure::Answered { code: EXIT_REFUSED, text })
            }
            Some(1..) if retain && body["payload"] != "" && !self.json => {
                eprintln!("note: the message is retained for later subscribers");
                Ok(())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn request(&self, Request { reply_topic, timeout, message }: Request) -> Result<(), Failure> {
        let mut body = message.into_body()?;
        (body["reply_topic"], body["timeout"]) = (reply_topic.into(), timeout.into());
        let reply = self.client.call(Method::POST, "/api/v1/request", Some(&body))?;
        if self.json || io::stdout().is_terminal() {
            return self.print(&reply, |reply| format!("{}\n", readable_payload(reply)));
        }
        // A file or program gets the exact payload.
        io::stdout().write_all(&payload_bytes(&reply)).map_err(|error| Failure::Other(error.into()))
    }
}
