//! Makes a stream reader wait at a message that it was allowed to read before its permissions changed.
//!
//! A reader passes over the messages that it could never read. To tell the two cases apart after a restart, the topics
//! that a persistent reader could read are stored with its subscription.

use super::storage::{self, EditRecord, RecordOwner};
use crate::Broker;
use crate::core::commit::CommitError;
use crate::core::names::shorten;
use crate::core::time::GRACE_PERIOD_MS;
use crate::history::HistoryHandle;
use nightjar_base::ShardId;
use nightjar_mqtt::{QoS, topic};
use nightjar_policy::{Name, Resolver, Rights, covers};
use nightjar_shard::{Op, Session};
use nightjar_telemetry::escape;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The number of different sets of permissions that are remembered for a reader.
const MAX_PERMISSION_VERSIONS: usize = 8;

const STREAM_RESOLVER: Resolver<'_> = Resolver {
    mount_point: None,
    queue_prefix: false,
    delayed_publish: false,
    stream_prefix: true,
    history_prefix: true,
};

/// The stream and the topic filter of a stored subscription to a stream.
pub(crate) fn parse_subscription(subscription: &str) -> Option<(String, String)> {
    let name = STREAM_RESOLVER.filter(subscription).ok()?;
    Some((name.stream()?.0.to_owned(), if name.topic().is_empty() { "#" } else { name.topic() }.to_owned()))
}

/// The levels that precede the topics of a subscription to `$history/`. A queue entry stores them as its label.
pub(crate) fn delivered_prefix(subscription: &str) -> Option<Arc<str>> {
    STREAM_RESOLVER.filter(subscription).ok()?.delivered_prefix().map(Arc::from)
}

/// Whether a subscription to `filter`, or to `topic` itself, would have delivered a message on `topic`.
pub(crate) fn may_read(rights: &Rights, filter: &str, topic: &str) -> bool {
    let may_subscribe = |filter: &str| rights.granted_qos(&Name::routed(filter), QoS::ExactlyOnce).is_some();
    rights.is_open() || (rights.receive(topic) && (may_subscribe(topic) || may_subscribe(filter)))
}

/// Topic filters, each with whether the reader may read it. The narrowest filter that matches a topic decides.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct ReadableTopics(Vec<(String, bool)>);

impl ReadableTopics {
    fn new(rights: &Rights, filter: &str) -> Self {
        let regions = rights.regions_of(filter).into_iter();
        Self(regions.map(|(region, example)| (region, may_read(rights, filter, &example))).collect())
    }

    fn contains(&self, topic: &str) -> bool {
        let matching = self.0.iter().filter(|(region, _)| topic::matches(region, topic));
        let narrowest = matching.reduce(|one, other| if covers(&one.0, &other.0) { other } else { one });
        narrowest.is_some_and(|(_, is_readable)| *is_readable)
    }
}

/// The permissions that a reader has had, ending with the current ones.
#[derive(Default, Serialize, Deserialize)]
struct PermissionHistory(Vec<ReadableTopics>);

impl EditRecord for PermissionHistory {
    const KIND: &'static str = "reader";
}

#[derive(Serialize, Deserialize)]
struct Wait {
    offset: u64,
    topic: String,
    /// The running time from which the reader skips. `None` if the reader may not read the stream at all.
    until_ms: Option<u64>,
}

/// The messages that a reader has skipped after the grace period.
#[derive(Default, Serialize, Deserialize)]
struct Gap {
    messages: u64,
    first_offset: u64,
    end_offset: u64,
    /// The number of skipped messages that the reader has not been told about.
    unreported: u64,
    alert_until_ms: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct PermissionLoss {
    wait: Option<Wait>,
    gap: Option<Gap>,
}

impl PermissionLoss {
    /// Whether the grace period of the current wait has ended, and the reader has begun to skip.
    fn is_skipping(&self) -> bool {
        self.wait.as_ref().zip(self.gap.as_ref()).is_some_and(|(wait, gap)| wait.offset < gap.end_offset)
    }
}

impl EditRecord for PermissionLoss {
    const KIND: &'static str = "loss";
}

/// The operations that store the permissions of a new persistent subscription. They precede its SUBACK, because the
/// client may disconnect before the reader has started.
pub(crate) fn subscribe_ops(broker: &Broker, owner: RecordOwner<'_>, rights: &Rights) -> Vec<(ShardId, Op)> {
    let history = parse_subscription(owner.1).map(|(_, filter)| ReadableTopics::new(rights, &filter));
    let history = storage::set(broker, owner, Some(&PermissionHistory(Vec::from_iter(history))));
    history.into_iter().chain(storage::set::<PermissionLoss>(broker, owner, None)).collect()
}

/// What a reader does with a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Deliver,
    Skip,
    Wait,
}

/// Authorizes the messages of one stream subscription.
#[derive(Default)]
pub(crate) struct ReaderPermissions {
    client_id: Arc<str>,
    subscription: Arc<str>,
    topic_filter: String,
    is_persistent: bool,
    /// The rights from which the last entry of `history` was computed.
    rights: Option<Rights>,
    history: PermissionHistory,
    loss: PermissionLoss,
    has_unsaved_changes: bool,
}

impl ReaderPermissions {
    /// Loads the state of a subscription. A transient subscription has no stored state.
    pub(crate) fn load(broker: &Broker, owner: RecordOwner<'_>, topic_filter: &str, is_persistent: bool) -> Self {
        Self {
            client_id: owner.0.into(),
            subscription: owner.1.into(),
            topic_filter: topic_filter.to_owned(),
            is_persistent,
            rights: None,
            history: storage::get(broker, owner).filter(|_| is_persistent).unwrap_or_default(),
            loss: storage::get(broker, owner).filter(|_| is_persistent).unwrap_or_default(),
            has_unsaved_changes: true,
        }
    }

    /// Records the reader's current rights. Call it before [`Self::judge`].
    pub(crate) fn update(&mut self, rights: &Rights) {
        if self.rights.replace(rights.clone()).is_some_and(|old| old.is_clone_of(rights)) {
            return;
        }
        let (current, history) = (ReadableTopics::new(rights, &self.topic_filter), &mut self.history.0);
        if history.last() == Some(&current) {
            return;
        }
        history.retain(|earlier| *earlier != current);
        if history.len() == MAX_PERMISSION_VERSIONS {
            // Keep the oldest permissions, which precede a series of attempts to correct a rule.
            history.remove(1);
        }
        history.push(current);
        if self.loss.is_skipping() {
            // This edit may be another mistake, so it gets its own grace period.
            self.loss.wait = None;
        }
        self.has_unsaved_changes = true;
    }

    /// Whether the reader waits for a lost permission, or skips messages after having waited.
    pub(crate) fn is_waiting(&self) -> bool {
        self.loss.wait.is_some()
    }

    fn start_waiting(&mut self, offset: u64, topic: &str, until_ms: Option<u64>) {
        let (client, subscription) = (escape(&self.client_id), escape(&self.subscription));
        tracing::warn!(%client, %subscription, topic = %escape(topic), "a stream reader waits for a lost permission");
        self.loss.wait = Some(Wait { offset, topic: topic.to_owned(), until_ms });
        self.has_unsaved_changes = true;
    }

    /// Records that the reader stops at a message, because it may not read the stream at all.
    pub(crate) fn wait_for_stream(&mut self, offset: u64, topic: &str) {
        if self.loss.wait.as_ref().is_none_or(|wait| wait.until_ms.is_some()) {
            self.start_waiting(offset, topic, None);
        }
    }

    /// Decides about the reader's next message.
    pub(crate) fn judge(&mut self, broker: &Broker, rights: &Rights, offset: u64, topic: &str) -> Verdict {
        let is_allowed = may_read(rights, &self.topic_filter, topic);
        let is_skipping = self.loss.is_skipping();
        let is_over =
            |wait: &mut Wait| wait.until_ms.is_none() || (is_allowed && !is_skipping && offset >= wait.offset);
        self.has_unsaved_changes |= self.loss.wait.take_if(is_over).is_some();
        if is_allowed {
            return Verdict::Deliver;
        }
        let was_allowed = self.history.0.split_last().is_some_and(|(current, earlier)| {
            !current.contains(topic) && earlier.iter().any(|earlier| earlier.contains(topic))
        });
        let is_counted = self.loss.gap.as_ref().is_some_and(|gap| offset < gap.end_offset);
        if !was_allowed || is_counted {
            return Verdict::Skip;
        }
        let now_ms = broker.trusted_time.running_ms();
        // A message in the session's queue precedes those in the stream.
        self.loss.wait.iter_mut().for_each(|wait| wait.offset = wait.offset.min(offset));
        match self.loss.wait.as_ref().and_then(|wait| wait.until_ms) {
            None => self.start_waiting(offset, topic, Some(now_ms + GRACE_PERIOD_MS)),
            Some(until_ms) if now_ms < until_ms => {}
            Some(_) => {
                self.count_skipped(offset, now_ms);
                broker.stream_catalog.skipped_messages.fetch_add(1, Ordering::Relaxed);
                return Verdict::Skip;
            }
        }
        Verdict::Wait
    }

    fn count_skipped(&mut self, offset: u64, now_ms: u64) {
        if !self.loss.is_skipping() {
            let (client, subscription) = (escape(&self.client_id), escape(&self.subscription));
            tracing::warn!(%client, %subscription, offset, "a stream reader skips messages after losing a permission");
            self.loss.gap = Some(Gap { first_offset: offset, unreported: self.unreported_gap(), ..Gap::default() });
        }
        let gap = self.loss.gap.get_or_insert_default();
        (gap.messages, gap.unreported) = (gap.messages + 1, gap.unreported + 1);
        (gap.end_offset, gap.alert_until_ms) = (offset + 1, now_ms + GRACE_PERIOD_MS);
        self.has_unsaved_changes = true;
    }

    /// The number of skipped messages to report with the next message.
    pub(crate) fn unreported_gap(&self) -> u64 {
        self.loss.gap.as_ref().map_or(0, |gap| gap.unreported)
    }

    pub(crate) fn record_gap_reported(&mut self) {
        if let Some(gap) = self.loss.gap.as_mut().filter(|gap| gap.unreported > 0) {
            (gap.unreported, self.has_unsaved_changes) = (0, true);
        }
    }

    /// Records that the reader has reached the end of the stream. If it has skipped, its reduced permissions become its
    /// normal ones.
    pub(crate) fn record_caught_up(&mut self) {
        if self.loss.is_skipping() {
            self.history.0.drain(..self.history.0.len().saturating_sub(1));
        }
        self.has_unsaved_changes |= self.loss.wait.take().is_some();
    }

    /// Stores any changes. The loss of a transient reader is stored too, because the alerts read it.
    pub(crate) async fn save(&mut self, broker: &Broker) -> Result<(), CommitError> {
        if self.has_unsaved_changes {
            let owner = (&*self.client_id, &*self.subscription);
            let history = self.is_persistent.then_some(&self.history);
            let loss = Some(&self.loss).filter(|loss| loss.wait.is_some() || loss.gap.is_some());
            storage::save(broker, [storage::set(broker, owner, history), storage::set(broker, owner, loss)]).await?;
            self.has_unsaved_changes = false;
        }
        Ok(())
    }
}

/// A stream reader that has lost a permission.
#[derive(Clone, Debug)]
pub struct DeniedReader {
    /// The reader's client ID.
    pub client_id: String,
    /// The name of the stream.
    pub stream: String,
    /// The consequence of the loss.
    pub state: DeniedReaderState,
}

/// The consequence of a stream reader's lost permission.
#[derive(Clone, Debug)]
pub enum DeniedReaderState {
    /// The reader may not read the stream, and waits without a time limit.
    WaitsForStream,
    /// The reader waits at a message that it may no longer read.
    WaitsForTopic {
        /// The topic of that message.
        topic: String,
        /// The rest of the grace period.
        remaining_ms: u64,
    },
    /// The grace period has ended, and the reader has skipped messages.
    Skipped {
        /// The number of skipped messages.
        messages: u64,
        /// The offset of the first skipped message.
        first_offset: u64,
    },
}

/// The state of a waiting reader. Returns `None` if the permission is back, which an offline reader cannot record.
fn describe_wait(broker: &Broker, owner: RecordOwner<'_>, wait: Wait) -> Option<DeniedReaderState> {
    let ((stream, filter), shard) = (parse_subscription(owner.1)?, broker.store.shard_of(owner.0));
    let offline =
        broker.store.lock(shard).session_by_client(owner.0).filter(|session| !session.attached()).map(Session::id);
    let rights = offline.and_then(|id| broker.routes.subscriber(shard, id)).map(|subscriber| subscriber.rights());
    let Some(until_ms) = wait.until_ms else {
        return rights
            .is_none_or(|rights| !rights.may_read_stream(&stream))
            .then_some(DeniedReaderState::WaitsForStream);
    };
    let remaining_ms = until_ms.saturating_sub(broker.trusted_time.running_ms());
    let state = DeniedReaderState::WaitsForTopic { topic: shorten(&wait.topic).into_owned(), remaining_ms };
    rights.is_none_or(|rights| !may_read(&rights, &filter, &wait.topic)).then_some(state)
}

impl HistoryHandle {
    /// The stream readers of all nodes that wait for a lost permission, or have recently skipped messages.
    #[must_use]
    pub fn denied_readers(&self) -> Vec<DeniedReader> {
        let broker = &*self.broker;
        let describe = |(client_id, subscription, loss): (String, String, PermissionLoss)| {
            let owner = (&*client_id, &*subscription);
            let is_waiting = !loss.is_skipping() && storage::owner_exists(broker, owner);
            let gap = loss.gap.filter(|gap| broker.trusted_time.running_ms() < gap.alert_until_ms);
            let skipped =
                gap.map(|gap| DeniedReaderState::Skipped { messages: gap.messages, first_offset: gap.first_offset });
            let waiting = loss.wait.filter(|_| is_waiting).and_then(|wait| describe_wait(broker, owner, wait));
            Some(DeniedReader { stream: parse_subscription(&subscription)?.0, state: waiting.or(skipped)?, client_id })
        };
        storage::list(broker).into_iter().filter_map(describe).collect()
    }
}
