//! Exports the messages of a stream in the form of `nightjar ctl history --format jsonl`.

use crate::lines::export::read_entries;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Wall;
use nightjar_broker::inspect::Time;
use nightjar_broker::{Definition, StoredRecord as _};
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_shard::{STAMP_PROPERTY, StoredEntry, stream_id};
use nightjar_store::Contents;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{self, Write};

/// The names of the streams that have a definition.
#[must_use]
pub fn stream_names(contents: &Contents) -> BTreeSet<&str> {
    let records = contents.shards().iter().flat_map(|shard| shard.records(Definition::KEY_PREFIX));
    records.filter_map(|(key, _)| key.strip_prefix(Definition::KEY_PREFIX)).collect()
}

/// Writes the messages of the stream `name` to `out`, in the order of their offsets. `progress` receives the numbers of
/// finished and total messages. Returns the number of unreadable messages, or `None` if there is no such stream.
///
/// # Errors
/// When a write to `out` fails.
pub fn export_stream(
    contents: &Contents,
    name: &str,
    out: &mut dyn Write,
    progress: &mut dyn FnMut(u64, u64),
) -> io::Result<Option<u64>> {
    // A damaged directory may have lost the definition, but not the messages.
    let found = contents.shards().iter().find_map(|shard| Some((shard, shard.stream(stream_id(name))?)));
    let Some((shard, stream)) = found.filter(|(_, stream)| stream.queued() > 0) else {
        return Ok(stream_names(contents).contains(name).then_some(0));
    };
    let mut written = 0;
    read_entries(contents, shard, stream, &mut |entry| {
        let Ok(entry) = entry else { return Ok(()) };
        written += 1;
        progress(written, stream.queued());
        writeln!(out, "{}", history_line(entry))
    })?;
    out.flush()?;
    Ok(Some(stream.queued().saturating_sub(written)))
}

fn history_line(entry: &StoredEntry) -> Value {
    let (message, mut content_type, mut user_properties) = (&entry.message, None, Vec::new());
    for property in forwarded_in(message.properties()) {
        match property {
            Forwarded::ContentType(text) => content_type = Some(text),
            Forwarded::User(name, value) if name != STAMP_PROPERTY => user_properties.push([name, value]),
            _ => {}
        }
    }
    let text = str::from_utf8(message.payload()).ok();
    json!({
        "offset": entry.sequence,
        "arrived_at": Time(entry.arrived.map_or(Wall(0), |arrived| arrived.wall())),
        "topic": message.topic(),
        "qos": message.qos as u8,
        "retain": message.retain,
        "payload": text,
        "payload_base64": text.is_none().then(|| STANDARD.encode(message.payload())),
        "content_type": content_type,
        "user_properties": user_properties,
    })
}
