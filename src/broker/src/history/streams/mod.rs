//! Streams: the stored history of topics.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `start` | Parses times and the start of a reader |
//! | `pages` | Reads pages of messages within the memory budget |
//! | `scan` | Selects messages by topic and time |
//! | `topics` | Finds the last message of each topic |
//! | `query` | Tells whether a period is complete |
//! | `manage` | Creates, changes and removes streams, and reports their state |
//! | `replay` | Copies a range into the queue of a bridge, a sink or a session |
//! | `readers` | Sends a stream to MQTT clients |
//! | `erase`, `inheritance` | Erase topics, and find the history that a removed user leaves behind |
//!
//! [`stream_catalog`](crate::history::stream_catalog) decides what is recorded, and `publish` records it like a message
//! for a queue.

pub(crate) mod erase;
pub(crate) mod inheritance;
pub(crate) mod manage;
pub(crate) mod pages;
pub(crate) mod query;
pub(crate) mod readers;
pub(crate) mod replay;
pub(crate) mod scan;
pub(crate) mod start;
pub(crate) mod topics;

use crate::Broker;
use crate::core::message::STREAM_OFFSET_PROPERTY;
use nightjar_base::Wall;
use nightjar_mqtt::Message;
use nightjar_mqtt::property::{Forwarded, append_user, forwarded_in};
use nightjar_platform::task;
use nightjar_shard::StoredEntry;
use std::sync::Arc;

/// The user property that carries a stream message's arrival time.
const ARRIVAL_TIME_PROPERTY: &str = "stream-time";
/// The user property that carries the number of messages that the reader has missed before this one, because they were
/// trimmed from the stream.
const SKIPPED_COUNT_PROPERTY: &str = "stream-skipped";

pub(crate) fn spawn_tasks(broker: &Arc<Broker>) {
    task::spawn(replay::run(Arc::clone(broker)));
}

fn arrival_time(entry: &StoredEntry) -> Wall {
    entry.arrived.map_or(Wall(0), |arrived| arrived.wall())
}

/// Copies a recorded message for a reader, and adds its offset and arrival time as user properties. The copy does not
/// expire, because an expired message would leave a gap in the stream.
fn with_stream_properties(entry: &StoredEntry, skipped: u64) -> Message {
    let source = &entry.message;
    let mut properties = Vec::new();
    // Remove any existing stream properties, so that a publisher cannot forge them.
    let is_label = |property: &Forwarded<'_>| {
        matches!(property, Forwarded::User(STREAM_OFFSET_PROPERTY | ARRIVAL_TIME_PROPERTY | SKIPPED_COUNT_PROPERTY, _))
    };
    forwarded_in(source.properties())
        .filter(|property| !is_label(property))
        .for_each(|kept| kept.encode(&mut properties));
    append_user(STREAM_OFFSET_PROPERTY, &entry.sequence.to_string(), &mut properties);
    append_user(ARRIVAL_TIME_PROPERTY, &arrival_time(entry).to_date_time(), &mut properties);
    if skipped > 0 {
        append_user(SKIPPED_COUNT_PROPERTY, &skipped.to_string(), &mut properties);
    }
    let mut message = Message::new(source.topic(), &properties, source.payload());
    message.qos = source.qos;
    message
}
