//! Creates, changes and removes streams, and reports their state.

use super::scan;
use crate::Broker;
use crate::core::commit::commit;
use crate::core::records::StoredRecord;
use crate::core::request_error::RequestError;
use crate::history::HistoryHandle;
use crate::history::stream_catalog::definition::{Definition, StreamSettings, StreamState};
use crate::history::stream_catalog::{self, KnownStream};
use nightjar_base::{QueueId, Wall};
use nightjar_config::{MAX_STREAMS, Stream};
use nightjar_shard::{Op, stream_id};
use serde_json::{Map, Value};
use std::ops::Range;
use std::sync::atomic::Ordering;

/// The maximum number of messages that one operation trims. Applying it takes about a millisecond.
pub(crate) const MAX_MESSAGES_PER_TRIM: u64 = 65_536;
/// The number of attempts at a change that conflicts with other nodes' changes to the same definition.
const MAX_DEFINITION_UPDATE_ATTEMPTS: usize = 5;

/// The state of one stream on this node.
#[derive(Clone, Debug)]
pub struct StreamStatus {
    /// The stream's name.
    pub name: String,
    /// The stream's definition.
    pub definition: Definition,
    /// The range of offsets of the stream's messages.
    pub offsets: Range<u64>,
    /// The number of messages. Erased messages leave gaps in the offsets.
    pub messages: u64,
    /// The total size of the stream's messages, in bytes.
    pub bytes: u64,
    /// The approximate disk space of the messages, in bytes.
    pub stored_bytes: u64,
}

/// The messages that streams or their readers have missed on this node.
#[derive(Clone, Debug, Default)]
pub struct StreamLosses {
    /// The number of QoS 0 messages that were not recorded for lack of space.
    pub unrecorded: u64,
    /// The number of messages that were trimmed before a reader got them.
    pub skipped: u64,
}

pub(crate) fn unknown_stream_error(broker: &Broker) -> RequestError {
    let names: Vec<String> = broker.stream_catalog.all().keys().cloned().collect();
    let known = if names.is_empty() { "there are none".to_owned() } else { format!("there are {}", names.join(", ")) };
    RequestError::NotFound(format!("no such stream; {known}"))
}

/// Changes a definition, or removes it if `change` returns `None`. Returns once this node has applied the change.
pub(crate) async fn update_definition(
    broker: &Broker,
    name: &str,
    change: impl Fn(Option<Definition>) -> Result<Option<Definition>, RequestError>,
) -> Result<(), RequestError> {
    for _ in 0..MAX_DEFINITION_UPDATE_ATTEMPTS {
        match stream_catalog::definitions(broker, name).update(name, &change).await {
            Err(RequestError::ConcurrentChange(_)) => {}
            result => return result.map(drop),
        }
    }
    Err(RequestError::ConcurrentChange(Definition::KIND_NAME))
}

/// Removes the messages before an offset.
pub(crate) async fn trim_before_offset(broker: &Broker, stream: QueueId, before: u64) -> Result<(), RequestError> {
    let mut first = scan::stream_offset_range(broker, stream).start;
    while first < before {
        first = before.min(first + MAX_MESSAGES_PER_TRIM);
        commit(broker, vec![(stream.0, Op::TrimLog { log: stream.1, before: first })]).await?;
    }
    Ok(())
}

impl HistoryHandle {
    /// All streams, sorted by name.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamStatus> {
        let status = |(name, stream): (&String, &KnownStream)| {
            let mut definition = stream.definition.clone().unwrap_or_default();
            if let Some(settings) = &stream.configured_settings {
                // The stored definition lags the configuration by up to a second, but recording follows the
                // configuration immediately.
                let node = self.broker.cluster.own_node_name().unwrap_or_default();
                definition.apply_node_configuration(&node, Some(settings), |_| true, self.broker.clock.now());
            }
            let (shard, id) = stream.id;
            let shard = self.broker.store.lock(shard);
            let sizes = shard.stream(id).map(|log| (log.queued(), log.queued_bytes(), shard.stream_stored_bytes(log)));
            let (messages, bytes, stored_bytes) = sizes.unwrap_or_default();
            StreamStatus {
                name: name.clone(),
                definition,
                offsets: shard.stream_offsets(id),
                messages,
                bytes,
                stored_bytes,
            }
        };
        self.broker.stream_catalog.all().iter().map(status).collect()
    }

    /// The arrival times of a stream's oldest and newest message, if it has any that can be read.
    pub async fn stream_times(&self, stream: &StreamStatus) -> Option<(Wall, Wall)> {
        let id = stream_catalog::id_of(&self.broker, &stream.name);
        let oldest = scan::arrival_time_at_offset(&self.broker, id, stream.offsets.start).await.ok()??;
        Some((oldest, scan::newest_arrival_time(&self.broker, id).await.ok()??))
    }

    /// The messages that streams or their readers have missed on this node.
    #[must_use]
    pub fn stream_losses(&self) -> StreamLosses {
        let streams = &self.broker.stream_catalog;
        StreamLosses {
            unrecorded: streams.unrecorded_messages.load(Ordering::Relaxed),
            skipped: streams.skipped_messages.load(Ordering::Relaxed),
        }
    }

    /// Changes a stream that no configuration file defines. Returns once every node has applied the change.
    async fn change_managed_stream(
        &self,
        name: &str,
        change: impl Fn(Option<Definition>) -> Result<Option<Definition>, RequestError>,
    ) -> Result<(), RequestError> {
        let broker = &*self.broker;
        let is_configured_here =
            broker.stream_catalog.all().get(name).is_some_and(|stream| stream.configured_settings.is_some());
        let checked = |definition: Option<Definition>| {
            if is_configured_here || definition.as_ref().is_some_and(|old| old.state == StreamState::Configured) {
                let text =
                    format!("[streams.{name}] is in the configuration: change or remove it there, on every node");
                return Err(RequestError::Conflict(text));
            }
            change(definition)
        };
        update_definition(broker, name, checked).await?;
        stream_catalog::definitions(broker, name).replicated().await;
        Ok(())
    }

    /// Creates a stream, changes its settings, or resumes it.
    ///
    /// # Errors
    /// If the settings are invalid, the stream is in the configuration, or the change cannot be stored.
    pub async fn set_stream(&self, name: &str, settings: &Map<String, Value>) -> Result<(), RequestError> {
        let set = |definition: Option<Definition>| {
            let known = self.broker.stream_catalog.all();
            if definition.is_none() && known.len() >= MAX_STREAMS {
                return Err(RequestError::Conflict(format!("there are {MAX_STREAMS} streams: remove one first")));
            }
            if let Some(other) = known.keys().find(|other| *other != name && stream_id(other) == stream_id(name)) {
                return Err(RequestError::Conflict(format!(
                    "the name has the same hash as {other}: choose another one"
                )));
            }
            let base = definition.as_ref().map(|definition| definition.settings.to_config(name));
            let is_misspelled = base.is_none() && !settings.contains_key("topics");
            let hint = if is_misspelled { "; no stream has this name yet" } else { "" };
            let stream = Stream::with_settings(name, base.as_ref(), settings)
                .map_err(|problem| RequestError::Invalid(problem + hint))?;
            let mut definition = definition.unwrap_or_default();
            definition.start_recording(StreamState::Managed, StreamSettings::of(&stream), self.broker.clock.now());
            Ok(Some(definition))
        };
        self.change_managed_stream(name, set).await
    }

    /// Stops recording, and keeps the messages.
    ///
    /// # Errors
    /// If there is no such stream, it is in the configuration, or the change cannot be stored.
    pub async fn stop_stream(&self, name: &str) -> Result<(), RequestError> {
        let stop = |definition: Option<Definition>| {
            let mut definition = definition.ok_or_else(|| unknown_stream_error(&self.broker))?;
            definition.stop(StreamState::Stopped);
            Ok(Some(definition))
        };
        self.change_managed_stream(name, stop).await
    }

    /// Removes a stream and its messages.
    ///
    /// # Errors
    /// As for [`Self::stop_stream`].
    pub async fn remove_stream(&self, name: &str) -> Result<(), RequestError> {
        // Remove the stream's definition last, so that an interrupted removal can be repeated.
        self.stop_stream(name).await?;
        let id = stream_catalog::id_of(&self.broker, name);
        trim_before_offset(&self.broker, id, scan::stream_offset_range(&self.broker, id).end).await?;
        self.change_managed_stream(name, |definition| Ok(definition.filter(Definition::is_recording))).await
    }
}
