//! `nightjar ctl publish`: publishes a message.

use super::client::EXIT_REFUSED;
use super::{AdminSession, table};
use crate::cli::Failure;
use hyper::Method;
use nightjar_broker::internal::CommitError;
use nightjar_mqtt::ReasonCode;
use serde_json::json;

impl AdminSession {
    pub(super) fn publish(&self, topic: &str, message: &str, qos: u8, retain: bool) -> Result<(), Failure> {
        let body = json!({"topic": topic, "payload": message, "qos": qos, "retain": retain});
        let response = self.client.call(Method::POST, "/api/v1/publish", Some(&body))?;
        self.print(&response, |response| format!("{}\n", table::cell(&response["reason"])))?;
        // Reason codes from 0x80 are failures (MQTT 5, 2.4).
        match response["code"].as_u64() {
            Some(code @ 0x80..) => {
                let error =
                    u8::try_from(code).ok().and_then(ReasonCode::from_u8).and_then(CommitError::from_reason_code);
                let text =
                    error.map_or_else(|| "the broker rejected the message".to_owned(), |error| error.to_string());
                Err(Failure::Answered { code: EXIT_REFUSED, text })
            }
            _ => Ok(()),
        }
    }
}
