//! Takes undeliverable messages out of their queues.
//!
//! The send path only reports the sequence number of an undeliverable entry. One task reads the reported entries and
//! submits their removal a page at a time, so a long backlog that the client may not receive is never in memory at
//! once. If the process dies before the removal, the messages are still in their queue.

use crate::Broker;
use crate::core::commit::{CommitError, commit};
use crate::core::consumer::{MAX_PAGE_ENTRIES, read_queue_page};
use crate::core::groups;
use crate::core::outbound::bridge_queue::without_queue_age;
use crate::core::outbound::share_label;
use crate::history::HistoryHandle;
use nightjar_base::{QueueId, ShardId};
use nightjar_mqtt::QoS;
use nightjar_platform::task;
use nightjar_shard::{Op, QueueKey, Reason, Session, StoredEntry};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum number of queues whose undeliverable messages are removed in one commit.
const QUEUES_PER_COMMIT: usize = 16;
const ENTRY_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(2);

type ReasonsBySequence = BTreeMap<u64, Reason>;

/// The undeliverable entries that await removal from their queues. Each queued message is listed at most once.
#[derive(Default)]
pub(crate) struct UndeliverableEntries {
    entries_by_queue: Mutex<BTreeMap<QueueId, ReasonsBySequence>>,
    on_entry_added: Notify,
}

impl UndeliverableEntries {
    /// Reports a queue entry as undeliverable. Returns false if it was already reported.
    pub(crate) fn add(&self, queue: QueueId, sequence: u64, reason: Reason) -> bool {
        let is_new = self.entries_by_queue.lock().entry(queue).or_default().insert(sequence, reason).is_none();
        self.on_entry_added.notify_one();
        is_new
    }

    pub(crate) fn entry_count(&self, queue: QueueId) -> u64 {
        self.entries_by_queue.lock().get(&queue).map_or(0, |reports| reports.len() as u64)
    }

    /// Waits until a queue's reported entries are removed, so that a new connection does not get them. After a timeout,
    /// discards the remaining reports, and the new connection checks those entries again.
    pub(crate) async fn wait_until_removed(&self, queue: QueueId) {
        let is_pending = || self.entries_by_queue.lock().contains_key(&queue);
        if is_pending() {
            let wait = async {
                while is_pending() {
                    task::sleep(REMOVAL_POLL_INTERVAL).await;
                }
            };
            let _ = Box::pin(task::timeout(ENTRY_REMOVAL_TIMEOUT, wait)).await;
            self.entries_by_queue.lock().remove(&queue);
        }
    }

    fn oldest_page(&self, queue: QueueId) -> ReasonsBySequence {
        self.entries_by_queue
            .lock()
            .get(&queue)
            .into_iter()
            .flatten()
            .take(MAX_PAGE_ENTRIES)
            .map(|(sequence, reason)| (*sequence, *reason))
            .collect()
    }

    fn remove(&self, queue: QueueId, handled: &ReasonsBySequence) {
        let mut queues = self.entries_by_queue.lock();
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
        let queues: Vec<QueueId> = broker.undeliverable_entries.entries_by_queue.lock().keys().copied().collect();
        if queues.is_empty() {
            broker.undeliverable_entries.on_entry_added.notified().await;
        }
        for queues in queues.chunks(QUEUES_PER_COMMIT) {
            let mut plan = RemovalPlan::default();
            for &queue in queues {
                plan.add_oldest_page(&broker, queue).await;
            }
            // The messages may be copied to a shared subscription's queue in another shard, so commit the copies before
            // removing the originals.
            if commit(&broker, plan.copy_ops).await.is_err() || commit(&broker, plan.removal_ops).await.is_err() {
                task::sleep(super::BACKGROUND_CHECK_INTERVAL).await;
                continue;
            }
            plan.handled_entries
                .iter()
                .for_each(|(queue, reports)| broker.undeliverable_entries.remove(*queue, reports));
            task::yield_now().await;
        }
    }
}

#[derive(Default)]
struct RemovalPlan {
    copy_ops: Vec<(ShardId, Op)>,
    removal_ops: Vec<(ShardId, Op)>,
    handled_entries: Vec<(QueueId, ReasonsBySequence)>,
}

impl RemovalPlan {
    async fn add_oldest_page(&mut self, broker: &Broker, queue: QueueId) {
        let mut reports = broker.undeliverable_entries.oldest_page(queue);
        let (Some(&first), Some(&last)) = (reports.keys().next(), reports.keys().next_back()) else { return };
        let read = read_queue_page(broker, queue, first, usize::try_from(last - first + 1).unwrap_or(usize::MAX)).await;
        let (page, end) =
            read.inspect_err(|error| tracing::error!(%error, "messages stay in their queue")).unwrap_or_default();
        if end > first {
            reports.split_off(&end);
        }
        let mut by_reason: BTreeMap<Reason, Vec<StoredEntry>> = BTreeMap::new();
        for entry in page {
            let reason = match reports.get(&entry.sequence) {
                None => continue,
                Some(Reason::Denied | Reason::TooLarge) if self.pass_to_group(broker, queue, &entry) => continue,
                Some(Reason::Expired) if is_kept_after_expiry(broker, &entry) => Reason::QueueAge,
                Some(reason) => *reason,
            };
            by_reason.entry(reason).or_default().push(entry);
        }
        for (reason, entries) in by_reason {
            remove(broker, queue, entries, reason, "", &mut self.removal_ops);
        }
        self.handled_entries.push((queue, reports));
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
        if !may_move || limits.reached(messages, bytes, 0).is_some() {
            return false;
        }
        let entries = vec![entry.clone().leaving(queue.1, "")];
        self.copy_ops.push((shard, Op::Requeue { source: None, target: QueueKey::Group(share.into()), entries }));
        self.removal_ops.push((queue.0, Op::RemoveEntries { session: queue.1, sequences: vec![entry.sequence] }));
        true
    }
}

/// Whether an expired message becomes a dead letter. It does if a bridge's `queue_age` has ended it, or a time that is
/// not trusted yet.
fn is_kept_after_expiry(broker: &Broker, entry: &StoredEntry) -> bool {
    without_queue_age(&entry.message).is_some()
        || entry.message.expires.is_some_and(|at| broker.trusted_time.bounds().was_skipped(at))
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
    let op = if reason.keeps_message() {
        let entries = entries.into_iter().map(|entry| entry.leaving(queue, detail)).collect();
        Op::SetAside { queue, reason, entries, now: broker.trusted_time.bounds().latest }
    } else {
        Op::Discard { queue, reason, sequences }
    };
    ops.push((shard, op));
}

impl HistoryHandle {
    /// Turns entries of a bridge's queue into dead letters, each with its reason and a description of the failure.
    /// Returns once the dead letters are durable.
    ///
    /// # Errors
    /// When this node has lost contact with its cluster. The caller must then not acknowledge the entries.
    pub async fn set_aside(
        &self,
        client_id: &str,
        letters: Vec<(StoredEntry, Reason, String)>,
    ) -> Result<(), CommitError> {
        let Some(queue) = self.queue_id(client_id) else { return Ok(()) };
        let mut ops = Vec::new();
        for (entry, reason, detail) in letters {
            let is_too_old = reason == Reason::Expired && is_kept_after_expiry(&self.broker, &entry);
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
