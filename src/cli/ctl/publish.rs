//! `nightjar ctl publish`: publishes a message.

use super::client::EXIT_REFUSED;
use super::{AdminSession, table};
use crate::cli::Failure;
use hyper::Method;
use serde_json::json;

impl AdminSession {
    pub(super) fn publish(&self, topic: &str, message: &str, qos: u8, retain: bool) -> Result<(), Failure> {
        let body = json!({"topic": topic, "payload": message, "qos": qos, "retain": retain});
        let response = self.client.call(Method::POST, "/api/v1/publish", Some(&body))?;
        self.print(&response, |response| format!("{}\n", table::cell(&response["reason"])))?;
        // Reason codes from 0x80 are failures (MQTT 5, 2.4).
        match response["code"].as_u64() {
            Some(0x80..) => {
                Err(Failure::Answered { code: EXIT_REFUSED, text: "the broker rejected the message".into() })
            }
            _ => Ok(()),
        }
    }
}
