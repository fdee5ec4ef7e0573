//! Copies a range of a stream into the queue of a bridge, a sink or a session.
//!
//! A replay is a record in the shard of its destination. One operation queues a page and advances the record, so each message
//! is queued once, whichever node leads the shard.

use super::query::QueryScan;
use super::scan::Scan;
use super::with_stream_properties;
use crate::Broker;
use crate::bridging::loops;
use crate::core::commit::{CommitError, commit};
use crate::core::outbound::client_kind::ClientKind;
use crate::core::records::{Records, StoredRecord};
use crate::core::request_error::RequestError;
use crate::history::dead_letters::BACKGROUND_CHECK_INTERVAL;
use crate::history::dead_letters::replay::{DestinationQueue, has_expired, without_expiry};
use crate::history::{HistoryHandle, stream_catalog};
use nightjar_base::{Owner, SessionId, ShardId, Wall};
use nightjar_platform::{entropy, task};
use nightjar_shard::{Expected, Op, QueueKey, Record, StoredEntry};
use nightjar_telemetry::escape;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A replay's record expires this many milliseconds after the replay has ended.
const REPLAY_RECORD_RETENTION_MS: u64 = 30 * 86_400_000;
const MAX_RUNNING_REPLAYS: usize = 16;
const MAX_ENDED_REPLAYS: usize = 100;
/// The maximum number of messages and bytes to which a replay fills its destination queue. A replay also stops at a
/// quarter of the queue's limits, so that live messages neither overflow the queue nor wait long.
const MAX_QUEUED_MESSAGES_AND_BYTES: (u64, u64) = (4_096, 16 << 20);
const FULL_QUEUE_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of pages that one step reads without finding a selected message.
const PAGES_PER_STEP: usize = 16;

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

/// The queue that a replay fills. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplayDestination {
    /// The bridge or sink with this name.
    Bridge(String),
    /// The persistent session of the client with this ID.
    Session(String),
}

impl ReplayDestination {
    fn owner(&self) -> Owner<'_> {
        match self {
            Self::Bridge(name) => Owner::Bridge(name),
            Self::Session(client_id) => Owner::Client(client_id),
        }
    }

    fn find_queue(&self, broker: &Broker) -> Result<DestinationQueue, RequestError> {
        let queue = DestinationQueue::find(broker, self.owner(), None).ok();
        let (queue, missing) = match self {
            Self::Bridge(_) => {
                (queue, "bridge: there is no such bridge or sink, or it has no stored queue (clean_local)")
            }
            Self::Session(client_id) => (
                queue.filter(|_| Owner::of_client_id(client_id) == self.owner()),
                "session: no client with this ID has a persistent session",
            ),
        };
        queue.ok_or_else(|| RequestError::NotFound(missing.to_owned()))
    }
}

/// The numbers of selected messages, by what a replay does with them. This is a stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayCounts {
    /// The queued messages.
    pub queued: u64,
    /// The messages that the destination's rules, subscriptions, permissions or queue size exclude.
    pub excluded: u64,
    /// The messages that are skipped because they have expired.
    #[serde(default)]
    pub expired: u64,
}

/// A replay and its progress. This is a stored format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StreamReplay {
    /// A random identifier.
    pub id: String,
    /// The destination.
    #[serde(flatten)]
    pub destination: ReplayDestination,
    /// The destination session's ID. A later session with the same client ID may belong to another user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    session_id: Option<SessionId>,
    /// Whether an MQTT destination gets only unexpired messages.
    #[serde(default)]
    skips_expired: bool,
    /// The time before which the stream had trimmed its messages at the start, if that affects the period.
    #[serde(default)]
    pub trimmed_before: Option<Wall>,
    /// The scan that selects the messages to replay, and tracks its progress.
    pub scan: Scan,
    /// The offset at which the replay began.
    pub first: u64,
    /// What the replay has done with the messages so far.
    #[serde(flatten)]
    pub counts: ReplayCounts,
    /// When the replay was requested.
    pub started_at: Wall,
    /// The account that requested the replay.
    pub started_by: String,
    /// How the replay ended. `None` while it runs.
    pub end: Option<ReplayEnd>,
}

impl StreamReplay {
    fn destination_shard(&self, broker: &Broker) -> ShardId {
        broker.store.shard_of(&self.destination.owner().client_id())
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

    fn to_record(&self, now: Wall) -> Record {
        // No clock may end a running replay. Its record still needs an expiry time, so that a restore removes it.
        let expires = Some(Wall(if self.end.is_some() { now.0 + REPLAY_RECORD_RETENTION_MS } else { u64::MAX }));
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
            let is_next = replay.end.is_none() && busy.insert(replay.destination.clone());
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

/// Returns the copy of a recorded message for the destination's queue, or counts why the destination gets none.
fn copy_for_destination(
    broker: &Broker,
    target: &DestinationQueue,
    mut stored: StoredEntry,
    skips_expired: bool,
    counts: &mut ReplayCounts,
) -> Option<StoredEntry> {
    if target.authorize_entry(&mut stored).is_err() {
        counts.excluded += 1;
        return None;
    }
    stored.entry.message = if target.kind() == ClientKind::Sink {
        without_expiry(stored.entry.message)
    } else if skips_expired && has_expired(broker, &stored.message) {
        counts.expired += 1;
        return None;
    } else {
        let mut message = with_stream_properties(&stored, 0);
        // A command must not be executed late because it has waited in the queue.
        message.expires = stored.message.expires.filter(|_| skips_expired);
        // Clear the retain flag, so that the message cannot replace a newer retained value.
        stored.entry.retain = false;
        // With its old loop-detection stamp, the message would count as a loop.
        if target.kind().is_bridge() { loops::with_new_stamp(broker, &message) } else { Arc::new(message) }
    };
    let fits = target.fits_in_empty_queue(&stored);
    counts.excluded += u64::from(!fits);
    fits.then_some(stored)
}

/// Queues the next page of a stream replay. Returns false if the replay must wait, for example because the destination
/// queue has no room.
async fn replay_next_page(broker: &Broker, mut replay: StreamReplay, old: Arc<str>) -> Result<bool, RequestError> {
    let stream = stream_catalog::id_of(broker, &replay.scan.stream).1;
    let is_same =
        |target: &DestinationQueue| replay.session_id.is_none_or(|id| *target.queue_key() == QueueKey::Session(id));
    let Some(mut target) = replay.destination.find_queue(broker).ok().filter(is_same) else {
        let cause = if replay.session_id.is_some() { "the session has ended" } else { "the bridge was removed" };
        replay.end = Some(ReplayEnd::Failed(cause.to_owned()));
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
        for stored in replay.scan.read_page(broker).await? {
            let (offset, stored) = (stored.sequence, stored.leaving(stream, ""));
            let Some(copy) = copy_for_destination(broker, &target, stored, replay.skips_expired, &mut replay.counts)
            else {
                continue;
            };
            if target.is_below_fill_limit(MAX_QUEUED_MESSAGES_AND_BYTES) && target.try_reserve_space(&copy) {
                entries.push(copy);
            } else {
                replay.scan.resume_at(offset);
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
    replay.counts.queued += entries.len() as u64;
    replay.end = replay.scan.is_finished().then_some(ReplayEnd::Finished);
    let now = broker.clock.now();
    let shard = replay.destination_shard(broker);
    let change = Box::new(replay.records(broker).change(&replay.id, Expected::Value(Arc::clone(&old)), Some(&replay)));
    let has_progress = change.record.as_ref().is_some_and(|record| record.value != old);
    let (&QueueKey::Session(session), true) = (target.queue_key(), has_progress) else { return Ok(false) };
    commit(broker, vec![(shard, Op::RequeueIf { change, session, entries, now })]).await?;
    if replay.end.is_some() {
        let StreamReplay { id, destination, scan: Scan { stream, skipped, .. }, counts, .. } = &replay;
        let (bridge, client) = match destination {
            ReplayDestination::Bridge(name) => (Some(name), None),
            ReplayDestination::Session(id) => (None, Some(tracing::field::display(escape(id)))),
        };
        let ReplayCounts { queued, excluded, expired } = counts;
        tracing::info!(id, bridge, client, stream, queued, excluded, expired, skipped, "replay finished");
    }
    Ok(true)
}

impl HistoryHandle {
    /// All replays, oldest first.
    #[must_use]
    pub fn stream_replays(&self) -> Vec<StreamReplay> {
        stored_replays(&self.broker).into_iter().map(|(replay, _)| replay).collect()
    }

    /// Adds the next page of a scan to the counts that a replay would have.
    ///
    /// # Errors
    /// If there is no such destination, or the stream cannot be read.
    pub async fn preview_replay_page(
        &self,
        destination: &ReplayDestination,
        scan: &mut Scan,
        include_expired: bool,
        counts: &mut ReplayCounts,
    ) -> Result<(), RequestError> {
        let target = destination.find_queue(&self.broker)?;
        for stored in self.scan_page(scan).await? {
            let copy = copy_for_destination(&self.broker, &target, stored, !include_expired, counts);
            counts.queued += u64::from(copy.is_some());
        }
        Ok(())
    }

    /// Starts a replay. It continues in the background, also after a restart.
    ///
    /// # Errors
    /// If there is no such destination, too many replays run, or the replay cannot be stored.
    pub async fn start_replay(
        &self,
        destination: ReplayDestination,
        QueryScan { scan, trimmed_before }: QueryScan,
        include_expired: bool,
        started_by: &str,
    ) -> Result<StreamReplay, RequestError> {
        let broker = &*self.broker;
        let mut replay = StreamReplay {
            id: format!("{:08x}", entropy::u64() >> 32),
            destination,
            session_id: None,
            skips_expired: !include_expired,
            trimmed_before,
            first: scan.next,
            scan,
            counts: ReplayCounts::default(),
            started_at: broker.clock.now(),
            started_by: started_by.to_owned(),
            end: None,
        };
        replay.records(broker).prepare_change().await?;
        let target = replay.destination.find_queue(broker)?;
        if let (ReplayDestination::Session(_), QueueKey::Session(id)) = (&replay.destination, target.queue_key()) {
            if !target.has_subscriptions() {
                let text = "session: it has no subscriptions, so it would get no messages; subscribe the client first";
                return Err(RequestError::Conflict(text.to_owned()));
            }
            replay.session_id = Some(*id);
        }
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
