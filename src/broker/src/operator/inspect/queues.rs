//! The lengths of queues, and the queues and limits that are full.

use crate::core::limits::reached::LimitReached;
use crate::core::names::shorten;
use crate::core::outbound::bridge_queue::effective_total_limits;
use crate::core::outbound::subscriber::Subscriber;
use crate::operator::OperatorHandle;
use crate::operator::inspect::Trouble;
use nightjar_base::{SessionId, ShardId};
use nightjar_diagnostics::{Queue, WhenFull};
use nightjar_shard::{Overflow, QueueLimits, Session};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::sync::Arc;

/// The number of sessions that are visited per lock acquisition.
const SESSIONS_PER_LOCK: usize = 512;
/// The maximum number of full stored queues that are reported.
const MAX_FULL_QUEUES: usize = 4_096;

/// A queue that is at its limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FullQueue {
    /// The queue's owner: a client ID, or the filter of a shared subscription.
    pub name: String,
    /// The number of waiting messages.
    pub messages: u64,
    /// What happens to new messages.
    pub consequence: String,
    /// Whether the queue is in the store, rather than in the memory of one node.
    pub is_stored: bool,
}

/// A broker-wide limit that is currently reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FullLimit {
    /// The name of the setting.
    pub setting: &'static str,
    /// What the broker refuses as a result.
    pub consequence: &'static str,
    /// Whether the limit applies to replicated data, so that all nodes of a cluster reach it together.
    pub is_of_cluster: bool,
}

/// Whether one more item of average size would exceed a limit.
fn is_full((count, bytes): (u64, u64), (max_count, max_bytes): (u64, u64)) -> bool {
    count > 0 && (count >= max_count || bytes.saturating_add(bytes / count) > max_bytes)
}

fn describe_queue(size: (u64, u64), limits: &QueueLimits, is_stored: bool) -> Queue {
    let when_full = match limits.policy {
        Overflow::DropOldest | Overflow::ReplaceOldest => WhenFull::DropOldest,
        Overflow::DropNewest => WhenFull::DropNewest,
        Overflow::Refuse => WhenFull::RefusePublisher,
    };
    Queue::new(size.0, is_full(size, (limits.messages, limits.bytes)), when_full, is_stored)
}

pub(super) fn describe_stored_queue(session: &Session) -> Queue {
    let mut limits = *session.limits();
    if limits.policy == Overflow::DropOldest && session.exceeds_lowered_limit() {
        limits.policy = Overflow::DropNewest;
    }
    describe_queue(session.waiting(), &limits, true)
}

fn to_full_queue(name: &str, Queue { messages, is_full, when_full, is_stored, .. }: Queue) -> Option<FullQueue> {
    is_full.then(|| FullQueue { name: shorten(name).into(), messages, consequence: when_full.to_string(), is_stored })
}

impl OperatorHandle {
    /// The queue of a client: in the store, or in the memory of its connection.
    pub(super) fn describe_client_queue(&self, subscriber: &Subscriber) -> Option<Queue> {
        if let Some((shard, id)) = subscriber.session {
            return self.broker.store.lock(shard).session(id).map(describe_stored_queue);
        }
        let client = subscriber.client().clone()?;
        let (stats, limits) = (client.lock().send_stats(), client.info.ingress.listener.limits().transient_queue);
        let mut queue = describe_queue((stats.waiting_messages as u64, stats.waiting_bytes), &limits, false);
        if limits.policy == Overflow::Refuse {
            queue.when_full = WhenFull::Disconnect;
        }
        Some(queue)
    }

    /// The queue of a shared subscription: in the store, or in the memory of this node.
    pub(super) fn queue_of_share(&self, share: &str) -> Option<Queue> {
        let stored = self.broker.store.lock(self.broker.store.shard_of(share)).group(share).map(describe_stored_queue);
        stored.or_else(|| {
            let (messages, bytes) = self.broker.groups.get(share)?.memory_queue_size();
            Some(describe_queue((messages as u64, bytes), &self.broker.limits.load().transient_queue, false))
        })
    }

    /// The number of messages in all stored queues.
    #[must_use]
    pub fn count_queued(&self) -> u64 {
        crate::core::publish::delayed::store_totals_without_delayed(&self.broker).queued
    }

    /// The filters and lengths of up to `limit` stored queues of shared subscriptions, longest first. Omits empty queues.
    #[must_use]
    pub fn longest_shared_queues(&self, limit: usize) -> Vec<(String, u64)> {
        let mut queues = Vec::new();
        for shard in self.broker.shard_ids() {
            let store = self.broker.store.lock(shard);
            let used = store.groups().filter(|(_, queue)| queue.queued() > 0);
            queues.extend(used.map(|(share, queue)| (Reverse(queue.queued()), Arc::clone(share))));
        }
        queues.sort_unstable();
        queues.iter().take(limit).map(|(Reverse(queued), share)| (shorten(share).into_owned(), *queued)).collect()
    }

    /// The full stored queues, and the full in-memory queues that have dropped messages.
    #[must_use]
    pub fn full_queues(&self) -> Vec<FullQueue> {
        let mut found = Vec::new();
        self.for_each_fullest_queue(|name, queue| {
            if found.len() < MAX_FULL_QUEUES {
                found.extend(to_full_queue(name, describe_stored_queue(queue)));
            }
        });
        self.collect_connection_drops();
        let mut overflowed = Vec::new();
        self.broker.incidents.for_each_tally(|name, tally| {
            overflowed.extend((tally.trouble == Trouble::QueueFull).then(|| name.to_owned()));
        });
        for name in overflowed {
            let client_queue = self.subscriber_of(&name).and_then(|subscriber| self.describe_client_queue(&subscriber));
            let queue = client_queue.or_else(|| self.queue_of_share(&name));
            found.extend(queue.filter(|queue| !queue.is_stored).and_then(|queue| to_full_queue(&name, queue)));
        }
        found
    }

    /// Visits the fullest stored queues, except those of deleted bridges, which have their own alert. The work does not
    /// depend on the number of sessions.
    pub(super) fn for_each_fullest_queue(&self, mut visit: impl FnMut(&Arc<str>, &Session)) {
        let deleted = self.broker.expected_bridges.deleted.load();
        for shard in self.broker.shard_ids() {
            self.broker.store.lock(shard).for_each_crowded_queue(MAX_FULL_QUEUES, |name, queue| {
                if !deleted.contains(name) {
                    visit(name, queue);
                }
            });
        }
    }

    /// Visits the queues of all shards that have messages.
    pub(super) fn for_each_stored_queue(&self, mut visit: impl FnMut(&Arc<str>, &Session)) {
        let store = &self.broker.store;
        for shard in (0..store.shard_count()).map(ShardId).filter(|shard| store.lock(*shard).queued_messages() > 0) {
            store.lock(shard).groups().for_each(|(share, queue)| visit(share, queue));
            let all: Vec<SessionId> = self.broker.routes.lock_shard_subscribers(shard).keys().copied().collect();
            for ids in all.chunks(SESSIONS_PER_LOCK) {
                let state = store.lock(shard);
                ids.iter().filter_map(|id| state.session(*id)).for_each(|session| visit(session.client_id(), session));
            }
        }
    }

    /// The broker-wide limits that are currently reached.
    #[must_use]
    pub fn full_limits(&self) -> Vec<FullLimit> {
        let broker = &*self.broker;
        let limits = self.broker.limits.load();
        let stored = broker.store.stored();
        let total_limits = broker.presence_topics.raise_retained_limits(effective_total_limits(broker));
        let queued = (stored.queued, stored.queued_bytes);
        let retained = (stored.retained, stored.retained_bytes);
        let refuses_queued = "QoS 1 and 2 messages for persistent sessions are refused";
        let refuses_retained = "new retained topics are refused";
        let subscriptions = broker.routes.router().len();
        [
            (
                LimitReached::Disk,
                broker.resource_pressure.is_disk_low(),
                "messages that would be stored are refused",
                false,
            ),
            (LimitReached::QueuedMessagesTotal, is_full(queued, (total_limits.queued, u64::MAX)), refuses_queued, true),
            (
                LimitReached::QueuedBytesTotal,
                is_full(queued, (u64::MAX, total_limits.queued_bytes)),
                refuses_queued,
                true,
            ),
            (
                LimitReached::RetainedMessages,
                is_full(retained, (total_limits.retained, u64::MAX)),
                refuses_retained,
                true,
            ),
            (
                LimitReached::RetainedBytes,
                is_full(retained, (u64::MAX, total_limits.retained_bytes)),
                refuses_retained,
                true,
            ),
            (
                LimitReached::DelayedMessages,
                self.delayed_count() >= limits.max_delayed_messages,
                "new delayed messages are refused",
                true,
            ),
            (
                LimitReached::SubscriptionsTotal,
                subscriptions >= limits.max_subscriptions_total,
                "new subscriptions are refused",
                false,
            ),
        ]
        .into_iter()
        .filter(|(_, is_full, ..)| *is_full)
        .map(|(limit, _, consequence, is_of_cluster)| FullLimit {
            setting: limit.setting_name(),
            consequence,
            is_of_cluster,
        })
        .collect()
    }
}
