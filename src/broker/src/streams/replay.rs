//! Copies a range of a stream into the queue of a bridge or sink.
//!
//! A replay is a record in the shard of its destination. One operation queues a page and advances the record, so each message
//! is queued once, whichever node leads the shard.

use super::scan::Scan;
use super::with_stream_properties;
use crate::commit::{CommitError, commit};
use crate::dead_letters::BACKGROUND_CHECK_INTERVAL;
use crate::dead_letters::replay::DestinationQueue;
use crate::records::{Records, StoredRecord};
use crate::request_error::RequestError;
use crate::{Broker, Handle, loops, stream_catalog};
use nightjar_base::internal::Owner;
use nightjar_base::{ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_platform::{entropy, task};
use nightjar_shard::QueueKey;
use nightjar_shard::internal::{Expected, Feature, Op, Record, StoredEntry};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A replay's record expires this many milliseconds after its last progress. The expiry also keeps an old replay from
/// resuming when a backup is restored.
const REPLAY_RECORD_RETENTION_MS: u64 = 30 * 86_400_000;
const MAX_RUNNING_REPLAYS: usize = 16;
const MAX_ENDED_REPLAYS: usize = 100;
/// The maximum number of messages and bytes to which a replay fills its destination queue. A replay also stops at a
/// quarter of the queue's limits, so that live messages neither overflow the queue nor wait long.
const MAX_QUEUED_MESSAGES_AND_BYTES: (u64, u64) = (4_096, 16 << 20);
const FULL_QUEUE_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of pages that one step reads without finding a selected message.
const PAGES_PER_STEP: usize = 128;

/// How a replay has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplayEnd {
    /// Every message was queued.
    Finished,
    /// An operator has cancelled the replay.
    Cancelled,
    /// The replay failed for this reason.
    Failed(String),
}

/// A replay and its progress. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamReplay {
    /// A random identifier.
    pub id: String,
    /// The name of the bridge or sink.
    pub bridge: String,
    /// The scan that selects the messages to replay, and tracks its progress.
    pub scan: Scan,
    /// The offset at which the replay began.
    pub first: u64,
    /// The number of messages that the replay has queued.
    pub queued: u64,
    /// The number of selected messages that the bridge's rules, permissions or queue size exclude.
    pub excluded: u64,
    /// When the replay was requested.
    pub started_at: Wall,
    /// The account that requested the replay.
    pub started_by: String,
    /// How the replay ended. `None` while it runs.
    pub end: Option<ReplayEnd>,
}

fn find_destination_queue(broker: &Broker, bridge: &str) -> Result<DestinationQueue, RequestError> {
    let missing = "bridge: there is no such bridge or sink, or it has no stored queue (clean_local)";
    DestinationQueue::find(broker, Owner::Bridge(bridge), None).map_err(|_| RequestError::NotFound(missing.to_owned()))
}

impl StreamReplay {
    fn destination_shard(&self, broker: &Broker) -> ShardId {
        broker.store.shard_of(&Owner::Bridge(&self.bridge).client_id())
    }

    fn records<'a>(&self, broker: &'a Broker) -> Records<'a, Self> {
        Records::new(broker, self.destination_shard(broker))
    }

    async fn store(&self, broker: &Broker, expected: Expected) -> Result<(), CommitError> {
        let records = self.records(broker);
        records.commit(vec![vec![records.change(&self.id, expected, Some(self))]]).await
    }
}

impl StoredRecord for StreamReplay {
    const KEY_PREFIX: &'static str = "replay/";
    const KIND_NAME: &'static str = "replay";
    const FEATURE: Feature = Feature::Streams;

    fn to_record(&self, now: Wall) -> Record {
        let expires = Some(Wall(now.0 + REPLAY_RECORD_RETENTION_MS));
        Record { value: serde_json::json!(self).to_string().into(), expires }
    }
}

/// All replays with their stored values, oldest first.
fn stored_replays(broker: &Broker) -> Vec<(StreamReplay, Arc<str>)> {
    let records = broker.shard_ids().flat_map(|shard| Records::<StreamReplay>::new(broker, shard).list_encoded(""));
    let mut replays: Vec<_> =
        records.filter_map(|(_, record)| Some((StreamReplay::from_record(&record)?, record.value))).collect();
    replays.sort_by_key(|(replay, _)| replay.started_at);
    replays
}

pub(super) async fn run(broker: Arc<Broker>) {
    loop {
        let mut pause = BACKGROUND_CHECK_INTERVAL;
        // The replays of one destination run in turn, so that its messages stay in order.
        let mut busy = BTreeSet::new();
        for (replay, value) in stored_replays(&broker) {
            let is_next = replay.end.is_none() && busy.insert(replay.bridge.clone());
            if is_next
                && broker.cluster.may_acknowledge()
                && broker.cluster.leads_shard(replay.destination_shard(&broker))
            {
                pause = pause.min(match replay_next_page(&broker, replay, value).await {
                    Ok(true) => Duration::ZERO,
                    Ok(false) => FULL_QUEUE_INTERVAL,
                    Err(error) => {
                        tracing::debug!(%error, "a replay will be retried");
                        BACKGROUND_CHECK_INTERVAL
                    }
                });
            }
        }
        if !pause.is_zero() {
            task::sleep(pause).await;
        }
    }
}

/// The copy of a recorded message for a bridge's queue.
fn copy_for_bridge(broker: &Broker, target: &DestinationQueue, mut stored: StoredEntry) -> StoredEntry {
    stored.entry.message = if target.is_sink() {
        let mut message = Message::clone(&stored.message);
        message.expires = None;
        Arc::new(message)
    } else {
        // Clear the retain flag, so that the message cannot replace a newer retained value. Also replace the message's
        // old loop-detection stamp, with which it would count as a loop.
        stored.entry.retain = false;
        loops::with_new_stamp(broker, &with_stream_properties(&stored, 0))
    };
    stored
}

/// Queues the next page of a stream replay. Returns false if the replay must wait, for example because the destination
/// queue has no room.
async fn replay_next_page(broker: &Broker, mut replay: StreamReplay, old: Arc<str>) -> Result<bool, RequestError> {
    let stream = stream_catalog::id_of(broker, &replay.scan.stream).1;
    let Ok(mut target) = find_destination_queue(broker, &replay.bridge) else {
        replay.end = Some(ReplayEnd::Failed("the bridge was removed".to_owned()));
        replay.store(broker, Expected::Value(old)).await?;
        return Ok(true);
    };
    // A draining bridge has no subscriptions, and would exclude every message.
    if !target.has_subscriptions()
        || !target.is_below_fill_limit(MAX_QUEUED_MESSAGES_AND_BYTES)
        || broker.resource_pressure.is_disk_low()
    {
        return Ok(false);
    }
    let mut entries = Vec::new();
    for _ in 0..PAGES_PER_STEP {
        for mut stored in replay.scan.read_page(broker).await? {
            if target.authorize_entry(&mut stored).is_err() {
                replay.excluded += 1;
                continue;
            }
            let offset = stored.sequence;
            let copy = copy_for_bridge(broker, &target, stored.leaving(stream, ""));
            if !target.fits_in_empty_queue(&copy) {
                replay.excluded += 1;
            } else if target.is_below_fill_limit(MAX_QUEUED_MESSAGES_AND_BYTES) && target.try_reserve_space(&copy) {
                entries.push(copy);
            } else {
                replay.scan.next = offset;
                return commit_page_and_progress(broker, (replay, old), &target, entries).await;
            }
        }
        if !entries.is_empty() || replay.scan.is_finished() {
            break;
        }
    }
    commit_page_and_progress(broker, (replay, old), &target, entries).await
}

async fn commit_page_and_progress(
    broker: &Broker,
    (mut replay, old): (StreamReplay, Arc<str>),
    target: &DestinationQueue,
    entries: Vec<StoredEntry>,
) -> Result<bool, RequestError> {
    replay.queued += entries.len() as u64;
    replay.end = replay.scan.is_finished().then_some(ReplayEnd::Finished);
    let now = broker.clock.now();
    let shard = replay.destination_shard(broker);
    let change = Box::new(replay.records(broker).change(&replay.id, Expected::Value(Arc::clone(&old)), Some(&replay)));
    let has_progress = change.record.as_ref().is_some_and(|record| record.value != old);
    let (&QueueKey::Session(session), true) = (target.queue_key(), has_progress) else { return Ok(false) };
    commit(broker, vec![(shard, Op::RequeueIf { change, session, entries, now })]).await?;
    if replay.end.is_some() {
        let StreamReplay { id, bridge, queued, excluded, scan, .. } = &replay;
        tracing::info!(id, bridge, stream = scan.stream, queued, excluded, skipped = scan.skipped, "replay finished");
    }
    Ok(true)
}

impl Handle {
    /// All replays, oldest first.
    #[doc(hidden)]
    #[must_use]
    pub fn stream_replays(&self) -> Vec<StreamReplay> {
        stored_replays(&self.broker).into_iter().map(|(replay, _)| replay).collect()
    }

    /// Counts the next page of a scan: the messages that a replay to `bridge` would queue, and those that it would exclude.
    ///
    /// # Errors
    /// If there is no such bridge, or the stream cannot be read.
    #[doc(hidden)]
    pub async fn preview_replay_page(&self, bridge: &str, scan: &mut Scan) -> Result<(u64, u64), RequestError> {
        let target = find_destination_queue(&self.broker, bridge)?;
        let mut page = self.scan_page(scan).await?;
        let accepted =
            page.iter_mut().map(|stored| target.authorize_entry(stored).is_ok() && target.fits_in_empty_queue(stored));
        let queued = accepted.filter(|is_accepted| *is_accepted).count() as u64;
        Ok((queued, page.len() as u64 - queued))
    }

    /// Starts a replay. It continues in the background, also after a restart.
    ///
    /// # Errors
    /// If there is no such bridge, too many replays run, or the replay cannot be stored.
    #[doc(hidden)]
    pub async fn start_replay(&self, bridge: &str, scan: Scan, started_by: &str) -> Result<StreamReplay, RequestError> {
        let broker = &*self.broker;
        let now = self.broker.clock.now();
        let replay = StreamReplay {
            id: format!("{:08x}", entropy::u64() >> 32),
            bridge: bridge.to_owned(),
            first: scan.next,
            scan,
            queued: 0,
            excluded: 0,
            started_at: now,
            started_by: started_by.to_owned(),
            end: None,
        };
        replay.records(broker).prepare_change().await?;
        find_destination_queue(broker, bridge)?;
        let (ended, running): (Vec<_>, Vec<_>) =
            self.stream_replays().into_iter().partition(|other| other.end.is_some());
        if running.len() >= MAX_RUNNING_REPLAYS {
            return Err(RequestError::Conflict(format!(
                "{MAX_RUNNING_REPLAYS} replays are running: wait, or cancel one"
            )));
        }
        for old in ended.iter().rev().skip(MAX_ENDED_REPLAYS) {
            let records = old.records(broker);
            records.commit(vec![vec![records.change(&old.id, Expected::Any, None)]]).await?;
        }
        replay.store(broker, Expected::Absent).await?;
        Ok(replay)
    }

    /// Cancels a replay. The messages that it has queued are still delivered.
    ///
    /// # Errors
    /// If there is no such replay, or the change cannot be stored.
    #[doc(hidden)]
    pub async fn cancel_replay(&self, id: &str) -> Result<StreamReplay, RequestError> {
        let broker = &*self.broker;
        let find = || {
            let found = self.stream_replays().into_iter().find(|replay| replay.id == id);
            found.ok_or_else(|| RequestError::NotFound("no such replay".to_owned()))
        };
        find()?.records(broker).prepare_change().await?;
        let mut replay = find()?;
        if replay.end.is_none() {
            replay.end = Some(ReplayEnd::Cancelled);
            // A running replay updates its record constantly, so a conditional change might never succeed.
            replay.store(broker, Expected::Any).await?;
        }
        Ok(replay)
    }
}
