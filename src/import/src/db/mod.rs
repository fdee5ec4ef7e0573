//! Reads and writes mosquitto's persistence file, `mosquitto.db`. The `sqlite` module reads the database of the SQLite plugin.
//!
//! | chunk | holds |
//! | --- | --- |
//! | 1 configuration | the last message's number, whether mosquitto was stopping |
//! | 2 message | topic, payload, properties, who published it |
//! | 3 client message | a pending message to or from a client, and its delivery state |
//! | 4 retained | the number of a retained message |
//! | 5 subscription | a client's filter and options |
//! | 6 client | a session with its expiry and user name |
//!
//! Numbers of 16 and 32 bits are big-endian. Numbers of 64 bits use the host's byte order, which is little-endian on
//! every platform that mosquitto is known to run on. Formats 5 and 6 differ only in the client chunk: 6 adds the port
//! and the user name.

mod fields;
mod read;
pub(crate) mod sqlite;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod write;

pub(crate) use fields::FormatError;
pub(crate) use read::{ReadError, read};

use fields::ForwardedProperties;
use nightjar_mqtt::{Message, QoS, SubscriptionOptions, topic};
use nightjar_telemetry::escape;
use std::collections::HashMap;
use std::sync::Arc;

/// The content of a mosquitto database.
#[derive(Debug, Default)]
pub(crate) struct Database {
    /// The format version, 5 or 6; 0 for SQLite.
    pub(crate) format_version: u32,
    /// Whether mosquitto was stopping when it wrote the file, so that nothing is missing.
    pub(crate) is_complete: bool,
    /// The stored messages, by their ID in the database.
    pub(crate) messages: HashMap<u64, Arc<Message>>,
    /// The clients' sessions, in the order of the file.
    pub(crate) clients: Vec<Client>,
    /// The database IDs of the retained messages.
    pub(crate) retained_message_ids: Vec<u64>,
    /// The number of records that belong to a client without a session in the file.
    pub(crate) orphan_record_count: u64,
    /// Descriptions of the first records that were repaired or skipped because they are well-formed but invalid in
    /// MQTT.
    pub(crate) invalid_record_notes: Vec<String>,
    /// The number of repaired or skipped records that are only counted, not described.
    pub(crate) undescribed_invalid_count: u64,
}

impl Database {
    /// Notes a record that is well-formed but invalid in MQTT.
    fn note_invalid_record(&mut self, what: String) {
        const MAX_DESCRIBED_RECORDS: usize = 100;
        if self.invalid_record_notes.len() < MAX_DESCRIBED_RECORDS {
            self.invalid_record_notes.push(what)
        } else {
            self.undescribed_invalid_count += 1
        }
    }

    /// Builds a message from its stored fields. Returns `None` if the topic is invalid.
    fn build_message(&mut self, name: &[u8], properties: ForwardedProperties, payload: &[u8]) -> Option<Message> {
        let shown = || escape(&String::from_utf8_lossy(name)).to_string();
        let topic = topic::validate_name(name);
        let topic = topic
            .map_err(|why| self.note_invalid_record(format!("a message on {} is skipped: {why}", shown())))
            .ok()?;
        for why in properties.invalid_property_errors {
            self.note_invalid_record(format!(
                "a message on {} is imported without an invalid property: {why}",
                shown()
            ));
        }
        Some(Message::new(topic, &properties.block, payload))
    }

    /// Returns whether a subscription's filter is valid. An invalid one is noted for the report.
    fn check_filter(&mut self, client: &str, filter: &str) -> bool {
        let Err(why) = topic::parse_filter(filter) else { return true };
        self.note_invalid_record(format!(
            "the subscription of {} to {} is skipped: {why}",
            escape(client),
            escape(filter)
        ));
        false
    }
}

/// A client's session, as mosquitto stored it.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) id: String,
    pub(crate) user: Option<String>,
    /// When the session expires, in seconds since 1970; 0 if unknown.
    pub(crate) expiry_time: i64,
    /// The session expiry interval in seconds.
    pub(crate) expiry_seconds: u32,
    /// The listener's port; 0 if unknown.
    pub(crate) port: u16,
    /// Messages to the client: first those in flight, then queued ones.
    pub(crate) outgoing_messages: Vec<ClientMessage>,
    /// Messages from the client whose exchange is not complete.
    pub(crate) incoming_messages: Vec<ClientMessage>,
    pub(crate) subscriptions: Vec<(String, SubscriptionOptions)>,
}

/// A message to or from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientMessage {
    /// The key of the message in [`Database::messages`].
    pub(crate) message_id: u64,
    pub(crate) packet_id: u16,
    pub(crate) qos: QoS,
    pub(crate) state: DeliveryState,
    pub(crate) retain: bool,
    /// Whether the message was sent before.
    pub(crate) dup: bool,
    /// The subscription identifier to send with the message.
    pub(crate) subscription_id: Option<u32>,
}

/// The delivery state of a message. The numbers in parentheses are mosquitto's state codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryState {
    /// Not sent yet, but already counted as in flight (1, 2, 4).
    Publish,
    /// Sent, waiting for PUBACK or PUBREC (3, 5).
    Sent,
    /// PUBREC received, waiting for PUBCOMP (6, 9).
    Released,
    /// From the client: PUBREC sent, waiting for PUBREL (7, 8).
    AwaitsRelease,
    /// To the client: queued (10, 11). From the client: PUBREC not sent yet (10, 11), or any other code except 7 and 8.
    Queued,
}
