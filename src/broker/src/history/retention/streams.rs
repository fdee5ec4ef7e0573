//! Trims streams, and records when a stream loses history before its age limit.

use super::policy::{self, Excess, SizeCap, SizeCause};
use super::{RECORD_SHARD, limits};
use crate::Broker;
use crate::core::names;
use crate::core::records::{Records, StoredRecord};
use crate::core::request_error::RequestError;
use crate::history::stream_catalog::definition::{Definition, StreamLimits};
use crate::history::streams::manage::{
    MAX_MESSAGES_PER_TRIM, trim_before_offset, unknown_stream_error, update_definition,
};
use crate::history::streams::scan;
use crate::history::{HistoryHandle, stream_catalog};
use nightjar_base::{QueueId, Tick, Wall};
use nightjar_platform::task;
use nightjar_shard::{Expected, Record, Session};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Messages that were in flight when their stream was removed are deleted after this time.
const ORPHAN_TIMEOUT_MS: u64 = 600_000;
/// How long an early trim is reported, and how often its record is renewed while such trims continue.
const EARLY_TRIM_LIFETIME_MS: u64 = 3_600_000;
const EARLY_TRIM_RENEWAL_MS: u64 = 600_000;
/// The number of messages that are read to find a stream's largest topics.
const TOPIC_SAMPLES: u64 = 64;

/// A recent deletion of a stream's messages long before their age limit. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyTrim {
    /// When the messages were deleted.
    pub at: Wall,
    /// Why they were deleted.
    pub cause: SizeCause,
    /// The limits that were in effect.
    pub limits: StreamLimits,
    /// The age of the oldest remaining message.
    pub kept_ms: u64,
    /// The topics or filters that fill the stream, each with its estimated percentage.
    pub largest_topics: Vec<(String, usize)>,
}

impl StoredRecord for EarlyTrim {
    const KEY_PREFIX: &'static str = "retention/early-trim/";
    const KIND_NAME: &'static str = "early trim";

    fn to_record(&self, _: Wall) -> Record {
        let expires = Some(Wall(self.at.0.saturating_add(EARLY_TRIM_LIFETIME_MS)));
        Record { value: serde_json::json!(self).to_string().into(), expires }
    }
}

/// The last early trim of a stream, unless it is old or the stream's limits have changed since.
pub(super) fn early_trim(broker: &Broker, name: &str, limits: StreamLimits) -> Option<EarlyTrim> {
    let is_recent = |trim: &EarlyTrim| trim.at.0.abs_diff(broker.clock.now().0) < EARLY_TRIM_LIFETIME_MS;
    Records::<EarlyTrim>::new(broker, RECORD_SHARD).get(name).filter(|trim| is_recent(trim) && trim.limits == limits)
}

pub(super) fn stream_bytes(broker: &Broker, id: QueueId) -> u64 {
    broker.store.lock(id.0).stream(id.1).map_or(0, Session::queued_bytes)
}

#[derive(Default)]
struct TrimState {
    cap: Option<SizeCap>,
    /// When the stream was last searched for old messages.
    searched_at: Option<Tick>,
}

#[derive(Default)]
pub(super) struct StreamTrimmer {
    streams: BTreeMap<QueueId, TrimState>,
    /// When each stream without a definition was first seen with messages.
    orphans: BTreeMap<QueueId, Tick>,
}

impl StreamTrimmer {
    pub(super) async fn trim_all(&mut self, broker: &Broker, is_disk_short: bool) {
        let mut previous = std::mem::take(&mut self.streams);
        for (name, stream) in broker.stream_catalog.all().iter() {
            let id = stream_catalog::id_of(broker, name);
            let state = self.streams.entry(id).or_insert(previous.remove(&id).unwrap_or_default());
            state.cap = is_disk_short.then(|| state.cap.unwrap_or_else(|| SizeCap::new(stream_bytes(broker, id))));
            if let Some(definition) = &stream.definition {
                // An unreadable stream must not keep the others from being trimmed.
                let _ = state.trim(broker, name, definition.limits).await;
            }
        }
        let mut previous = std::mem::take(&mut self.orphans);
        for shard in broker.shard_ids() {
            let state = broker.store.lock(shard);
            let stored = state.streams().filter(|log| log.queued() > 0).map(|log| (shard, log.id()));
            let undefined = stored.filter(|id| !self.streams.contains_key(id));
            self.orphans.extend(undefined.map(|id| (id, previous.remove(&id).unwrap_or(broker.clock.tick()))));
        }
        for (id, _) in self.orphans.iter().filter(|(_, since)| broker.clock.tick().since(**since) >= ORPHAN_TIMEOUT_MS)
        {
            let _ = trim_before_offset(broker, *id, scan::stream_offset_range(broker, *id).end).await;
        }
    }
}

impl TrimState {
    async fn trim(&mut self, broker: &Broker, name: &str, limits: StreamLimits) -> Result<(), RequestError> {
        let id = stream_catalog::id_of(broker, name);
        let now = broker.clock.tick();
        let mut by_age = Ok(());
        if self.searched_at.is_none_or(|at| now.since(at) >= policy::age_step_ms(limits)) {
            self.searched_at = Some(now);
            by_age = trim_by_age(broker, id, limits).await;
        }
        // The size limit must hold even if the messages cannot be read.
        if let Some(excess) = policy::excess(stream_bytes(broker, id), limits, self.cap.as_ref())
            && trim_by_size(broker, id, excess.with_step(limits)).await?
        {
            record_early_trim(broker, name, limits, excess.cause).await?;
        }
        by_age
    }
}

/// Whether the oldest message of a stream has certainly arrived before `time`.
pub(super) async fn has_messages_before(broker: &Broker, id: QueueId, time: Wall) -> bool {
    let is_earlier = |oldest| oldest < time && broker.trusted_time.bounds().can_compare(oldest, time);
    scan::arrival_time_at_offset(broker, id, 0).await.is_ok_and(|oldest| oldest.is_some_and(is_earlier))
}

async fn trim_by_age(broker: &Broker, id: QueueId, limits: StreamLimits) -> Result<(), RequestError> {
    match policy::oldest_kept(limits, broker.trusted_time.bounds().earliest) {
        Wall(0) => Ok(()),
        time => trim_before_offset(broker, id, scan::find_end_of_older_messages(broker, id, time).await?).await,
    }
}

/// Advances from the offset `from` for as long as `take` accepts the sizes of the messages.
async fn skip_messages(broker: &Broker, id: QueueId, mut from: u64, mut take: impl FnMut(u64) -> bool) -> u64 {
    loop {
        let mut count = 0;
        if let Some(log) = broker.store.lock(id.0).stream(id.1) {
            let sizes = log.entry_sizes_from(from).take(MAX_MESSAGES_PER_TRIM as usize);
            for (offset, _) in sizes.take_while(|(_, bytes)| take(*bytes)) {
                (from, count) = (offset + 1, count + 1);
            }
        }
        if count < MAX_MESSAGES_PER_TRIM {
            return from;
        }
        task::yield_now().await;
    }
}

/// Returns whether any message was deleted.
async fn trim_by_size(broker: &Broker, id: QueueId, mut excess: Excess) -> Result<bool, RequestError> {
    let first = scan::stream_offset_range(broker, id).start;
    let before = skip_messages(broker, id, first, |bytes| excess.take(bytes)).await;
    trim_before_offset(broker, id, before).await.map(|()| before > first)
}

async fn record_early_trim(
    broker: &Broker,
    name: &str,
    limits: StreamLimits,
    cause: SizeCause,
) -> Result<(), RequestError> {
    let (id, at) = (stream_catalog::id_of(broker, name), broker.clock.now());
    let is_current = |trim: EarlyTrim| trim.cause == cause && trim.at.0.abs_diff(at.0) < EARLY_TRIM_RENEWAL_MS;
    if early_trim(broker, name, limits).is_some_and(is_current) {
        return Ok(());
    }
    let kept_ms = scan::arrival_time_at_offset(broker, id, 0).await?.map_or(0, |oldest| at.0.saturating_sub(oldest.0));
    if cause == SizeCause::Limit && !policy::is_cut_short(limits, kept_ms) {
        return Ok(());
    }
    let largest_topics = policy::largest_topics(&sample_topics(broker, id).await?);
    tracing::warn!(
        stream = name,
        kept_seconds = kept_ms / 1_000,
        ?cause,
        "the stream deletes messages before its max_age"
    );
    let trim = EarlyTrim { at, cause, limits, kept_ms, largest_topics };
    let records = Records::new(broker, RECORD_SHARD);
    Ok(records.commit(vec![vec![records.change(name, Expected::Any, Some(&trim))]]).await?)
}

/// The topics at equal distances in bytes, so that each topic appears in proportion to its size.
async fn sample_topics(broker: &Broker, id: QueueId) -> Result<Vec<String>, RequestError> {
    let distance = stream_bytes(broker, id) / TOPIC_SAMPLES;
    let (mut offset, mut passed, mut topics) = (0, 0, Vec::<String>::new());
    for position in (0..TOPIC_SAMPLES).map(|sample| sample * distance + distance / 2) {
        let take = |bytes| {
            let is_before = passed + bytes <= position;
            passed += if is_before { bytes } else { 0 };
            is_before
        };
        let next = skip_messages(broker, id, offset, take).await;
        // A large message can cover several positions, and is read only once.
        let topic = match topics.last().filter(|_| next == offset) {
            Some(topic) => Some(topic.clone()),
            None => scan::topic_at_offset(broker, id, next).await?.map(|topic| names::shorten(&topic).into_owned()),
        };
        topics.extend(topic);
        offset = next;
    }
    Ok(topics)
}

impl HistoryHandle {
    /// Applies a stream's lowered limits now.
    ///
    /// # Errors
    /// If there is no such stream, or the change cannot be stored.
    pub async fn trim_stream(&self, name: &str) -> Result<(), RequestError> {
        let broker = &*self.broker;
        limits::synchronize(broker, false).await;
        let lower = |definition: Option<Definition>| {
            let mut definition = definition.ok_or_else(|| unknown_stream_error(broker))?;
            definition.apply_lowered_limits();
            Ok(Some(definition))
        };
        update_definition(broker, name, lower).await?;
        match stream_catalog::definitions(broker, name).get(name) {
            Some(definition) => TrimState::default().trim(broker, name, definition.limits).await,
            None => Ok(()),
        }
    }
}
