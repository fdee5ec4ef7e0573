//! Takes undeliverable messages out of their queues.
//!
//! The send path only reports a sequence. One task reads the entries and submits them a page at a time, so a long denied
//! backlog is never in memory at once. If the process dies first, the messages are still in their queue.

use super::{commit, ensure_enabled};
use crate::consumer::{PAGE_ENTRIES, QueueId, read_page};
use crate::outbound::bridge_queue::without_queue_age;
use crate::outbound::share_label;
use crate::{Broker, Handle, groups};
use nightjar_base::ShardId;
use nightjar_mqtt::QoS;
use nightjar_platform::task;
use nightjar_shard::internal::{Op, Reason, StoredEntry};
use nightjar_shard::{QueueKey, Session};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum number of queues whose undeliverable messages are removed in one commit.
const QUEUES_PER_COMMIT: usize = 16;
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(2);

type ReasonsBySequence = BTreeMap<u64, Reason>;

/// The undeliverable entries that await removal from their queues. Each queued message is listed at most once.
#[derive(Default)]
pub(crate) struct Undelivered {
    queues: Mutex<BTreeMap<QueueId, ReasonsBySequence>>,
    wake: Notify,
}

impl Undelivered {
    /// Reports a queue entry as undeliverable. Returns false if it was already reported.
    pub(crate) fn add(&self, queue: QueueId, sequence: u64, reason: Reason) -> bool {
        let is_new = self.queues.lock().entry(queue).or_default().insert(sequence, reason).is_none();
        self.wake.notify_one();
        is_new
    }

    pub(crate) fn count(&self, queue: QueueId) -> u64 {
        self.queues.lock().get(&queue).map_or(0, |reports| reports.len() as u64)
    }

    /// Waits until a queue's reported entries are removed, so that a new connection does not get them. After a timeout,
    /// discards the remaining reports, and the new connection checks those entries again.
    pub(crate) async fn wait_until_removed(&self, queue: QueueId) {
        let is_pending = || self.queues.lock().contains_key(&queue);
        if is_pending() {
            let wait = async {
                while is_pending() {
                    task::sleep(REMOVAL_POLL_INTERVAL).await;
                }
            };
            let _ = Box::pin(task::timeout(REMOVAL_TIMEOUT, wait)).await;
            self.queues.lock().remove(&queue);
        }
    }

    fn oldest_page(&self, queue: QueueId) -> ReasonsBySequence {
        self.queues
            .lock()
            .get(&queue)
            .into_iter()
            .flatten()
            .take(PAGE_ENTRIES)
            .map(|(sequence, reason)| (*sequence, *reason))
            .collect()
    }

    fn remove(&self, queue: QueueId, handled: &ReasonsBySequence) {
        let mut queues = self.queues.lock();
        let Some(reports) = queues.get_mut(&queue) else { return };
        for sequence in handled.keys() {
            reports.remove(sequence);
        }
        if reports.is_empty() {
            queues.remove(&queue);
        }
    }
}

pub(super) async fn run(broker: Arc<Broker>) {
    loop {
        let queues: Vec<QueueId> = broker.undelivered.queues.lock().keys().copied().collect();
        if queues.is_empty() {
            broker.undelivered.wake.notified().await;
        }
        for queues in queues.chunks(QUEUES_PER_COMMIT) {
            let mut plan = RemovalPlan::default();
            for &queue in queues {
                plan.add_page(&broker, queue).await;
            }
            // A shared subscription's queue may be in another shard, so commit its copies before removing the
            // originals.
            if commit(&broker, plan.copies).await.is_err() || commit(&broker, plan.removals).await.is_err() {
                task::sleep(super::CHECK_INTERVAL).await;
                continue;
            }
            plan.handled.iter().for_each(|(queue, reports)| broker.undelivered.remove(*queue, reports));
            task::yield_now().await;
        }
    }
}

#[derive(Default)]
struct RemovalPlan {
    copies: Vec<(ShardId, Op)>,
    removals: Vec<(ShardId, Op)>,
    handled: Vec<(QueueId, ReasonsBySequence)>,
}

impl RemovalPlan {
    async fn add_page(&mut self, broker: &Broker, queue: QueueId) {
        let mut reports = broker.undelivered.oldest_page(queue);
        let (Some(&first), Some(&last)) = (reports.keys().next(), reports.keys().next_back()) else { return };
        let read = read_page(broker, queue, first, usize::try_from(last - first + 1).unwrap_or(usize::MAX)).await;
        let (page, end) =
            read.inspect_err(|error| tracing::error!(error, "messages stay in their queue")).unwrap_or_default();
        if end > first {
            reports.split_off(&end);
        }
        let mut by_reason: BTreeMap<Reason, Vec<StoredEntry>> = BTreeMap::new();
        for entry in page {
            let reason = match reports.get(&entry.sequence) {
                None => continue,
                Some(Reason::Denied | Reason::TooLarge) if self.pass_to_group(broker, queue, &entry) => continue,
                Some(Reason::Expired) if without_queue_age(&entry.message).is_some() => Reason::QueueAge,
                Some(reason) => *reason,
            };
            by_reason.entry(reason).or_default().push(entry);
        }
        for (reason, entries) in by_reason {
            remove(broker, queue, entries, reason, "", &mut self.removals);
        }
        self.handled.push((queue, reports));
    }

    /// Moves a message that a hash strategy assigned to this session into the shared subscription's queue, from which
    /// any suitable member takes it. Choosing another member here could loop, because only a member's own node knows
    /// its permissions.
    fn pass_to_group(&mut self, broker: &Broker, queue: QueueId, entry: &StoredEntry) -> bool {
        let Some((share, _)) = entry.share.as_ref().and_then(|label| share_label::parse(label)) else { return false };
        let first_unsent = broker.store.lock(queue.0).session(queue.1).map_or(0, Session::first_unsent);
        // A QoS 2 message that may have been sent must not go to another member [MQTT-4.8.2-5].
        let may_move =
            entry.qos == QoS::AtLeastOnce || (entry.qos == QoS::ExactlyOnce && entry.sequence >= first_unsent);
        let shard = broker.store.shard_of(share);
        let (messages, bytes) = broker.store.lock(shard).group(share).map_or((0, 0), Session::waiting);
        let limits = groups::stored_queue_limits(broker, broker.routes.members_of(share).as_ref());
        if !may_move || limits.reached(messages, bytes, 0).is_some() || !ensure_enabled(broker, shard, &mut self.copies)
        {
            return false;
        }
        let entries = vec![entry.clone().leaving(queue.1, "")];
        self.copies.push((shard, Op::Requeue { source: None, target: QueueKey::Group(share.into()), entries }));
        self.removals.push((queue.0, Op::RemoveEntries { session: queue.1, sequences: vec![entry.sequence] }));
        true
    }
}

/// Appends the operation that removes undelivered entries.
pub(super) fn remove(
    broker: &Broker,
    queue: QueueId,
    entries: Vec<StoredEntry>,
    reason: Reason,
    detail: &str,
    ops: &mut Vec<(ShardId, Op)>,
) {
    let (shard, queue) = queue;
    let sequences = entries.iter().map(|entry| entry.sequence).collect();
    let op = if !ensure_enabled(broker, shard, ops) {
        Op::RemoveEntries { session: queue, sequences }
    } else if reason.keeps_message() {
        let entries = entries.into_iter().map(|entry| entry.leaving(queue, detail)).collect();
        Op::SetAside { queue, reason, entries, now: broker.clock.now() }
    } else {
        Op::Discard { queue, reason, sequences }
    };
    ops.push((shard, op));
}

impl Handle {
    /// Makes dead letters of entries in a bridge's queue, each with its reason and a description of the failure. Returns
    /// when that is durable.
    ///
    /// # Errors
    /// When this node has lost contact with its cluster. The caller must then not acknowledge the entries.
    #[doc(hidden)]
    pub async fn set_aside(&self, client_id: &str, letters: Vec<(StoredEntry, Reason, String)>) -> Result<(), String> {
        let Some(queue) = self.queue_id(client_id) else { return Ok(()) };
        let mut ops = Vec::new();
        for (entry, reason, detail) in letters {
            let is_too_old = reason == Reason::Expired && without_queue_age(&entry.message).is_some();
            remove(
                &self.broker,
                queue,
                vec![entry],
                if is_too_old { Reason::QueueAge } else { reason },
                &detail,
                &mut ops,
            );
        }
        commit(&self.broker, ops).await
    }
}
