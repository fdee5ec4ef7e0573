//! mosquitto's database, `mosquitto.db`: what it wrote when it saved its state. `sqlite` reads that of a plugin.
//!
//! | chunk | holds |
//! | --- | --- |
//! | 1 configuration | the last message's number, whether mosquitto was stopping |
//! | 2 message | topic, payload, properties, who published it |
//! | 3 client message | that a message waits for, or comes from, a client, and how far it has come |
//! | 4 retained | that a message is its topic's retained one |
//! | 5 subscription | of a client |
//! | 6 client | a session: when it ends, whose it is |
//!
//! Numbers of 16 and 32 bits are big-endian; those of 64 bits are as the machine had them, which is little-endian on
//! all that mosquitto is known to run on. Formats 5 and 6 differ in the client chunk alone: 6 has the port and the user
//! name.

mod fields;
mod read;
pub(crate) mod sqlite;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use fields::Damage;
pub(crate) use read::{ReadError, read};

use fields::Forwarded;
use nightjar_mqtt::{Message, QoS, SubscriptionOptions, topic};
use nightjar_telemetry::escape;
use std::collections::HashMap;
use std::sync::Arc;

/// The content of a database.
#[derive(Debug, Default)]
pub(crate) struct Database {
    /// Its format, 5 or 6; 0 for SQLite.
    pub(crate) version: u32,
    /// Whether mosquitto was stopping when it wrote the file, so that nothing is missing.
    pub(crate) complete: bool,
    /// Messages by their number.
    pub(crate) messages: HashMap<u64, Arc<Message>>,
    /// Sessions, in the order of the file.
    pub(crate) clients: Vec<Client>,
    /// Numbers of retained messages.
    pub(crate) retained: Vec<u64>,
    /// Records of clients without a session in the file.
    pub(crate) orphans: u64,
    /// What was changed or left out, since it is whole but not valid in MQTT: a sentence each, for the first of them.
    pub(crate) invalid: Vec<String>,
    /// How many more there are.
    pub(crate) more_invalid: u64,
}

impl Database {
    /// Notes a record that is whole but not valid.
    fn note_invalid(&mut self, what: String) {
        const MAX_NAMED: usize = 100;
        if self.invalid.len() < MAX_NAMED { self.invalid.push(what) } else { self.more_invalid += 1 }
    }

    /// Makes a message of what mosquitto has stored. `None` if its topic is not valid.
    fn message_of(&mut self, name: &[u8], properties: Forwarded, payload: &[u8]) -> Option<Message> {
        let shown = || escape(&String::from_utf8_lossy(name)).to_string();
        let topic = topic::validate_name(name);
        let topic =
            topic.map_err(|why| self.note_invalid(format!("a message on {} is skipped: {why}", shown()))).ok()?;
        for why in properties.refused {
            self.note_invalid(format!("a message on {} is imported without an invalid property: {why}", shown()));
        }
        Some(Message::new(topic, &properties.block, payload))
    }

    /// Whether the filter of a subscription is valid.
    fn takes_filter(&mut self, client: &str, filter: &str) -> bool {
        let Err(why) = topic::parse_filter(filter) else { return true };
        self.note_invalid(format!("the subscription of {} to {} is skipped: {why}", escape(client), escape(filter)));
        false
    }
}

/// A session.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) id: String,
    pub(crate) user: Option<String>,
    /// When it expires, in seconds since 1970; 0 if unknown.
    pub(crate) expiry_time: i64,
    /// Its session expiry interval in seconds.
    pub(crate) expiry: u32,
    /// The listener's port; 0 if unknown.
    pub(crate) port: u16,
    /// Messages to the client: first those in flight, then queued ones.
    pub(crate) outgoing: Vec<ClientMessage>,
    /// Messages from the client whose exchange is not complete.
    pub(crate) incoming: Vec<ClientMessage>,
    pub(crate) subscriptions: Vec<(String, SubscriptionOptions)>,
}

/// A message to or from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientMessage {
    /// The message's number.
    pub(crate) message: u64,
    pub(crate) packet_id: u16,
    pub(crate) qos: QoS,
    pub(crate) state: DeliveryState,
    pub(crate) retain: bool,
    /// Whether it was sent before.
    pub(crate) dup: bool,
    /// The subscription identifier to send with it.
    pub(crate) identifier: Option<u32>,
}

/// The delivery state. The numbers are mosquitto's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryState {
    /// Not sent yet, but counted in the window (1, 2, 4).
    Publish,
    /// Sent, waiting for PUBACK or PUBREC (3, 5).
    Sent,
    /// PUBREC received, waiting for PUBCOMP (6, 9).
    Released,
    /// From the client: PUBREC sent, waiting for PUBREL (7, 8).
    AwaitsRelease,
    /// To the client: queued (11). From the client: PUBREC not sent yet (10, 11).
    Queued,
}
