//! Delivery accounting for queued messages, and the queues that are nearly full.

use crate::core::consumer::{Start, queue_by_name};
use crate::history::dead_letters::scan::DeadLetterQueue;
use crate::operator::OperatorHandle;
use crate::operator::inspect::queues::describe_stored_queue;
use nightjar_base::Owner;
use nightjar_shard::{Account, DeadLetterTotals, ReasonCounts, Session};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The fraction of its limit at which a queue is reported as nearly full.
const NEARLY_FULL_FRACTION: f64 = 0.8;

/// The dead letters of the whole broker.
#[derive(Clone, Debug, Default)]
pub struct DeadLetterSummary {
    /// The size of all dead letters.
    pub totals: DeadLetterTotals,
    /// The number of dead letters that need an operator's attention.
    pub unhandled: u64,
    /// The oldest queue with dead letters that need an operator's attention.
    pub oldest_unhandled: Option<DeadLetterQueue>,
    /// The number of messages that have ever left a queue undelivered, by reason.
    pub undelivered: ReasonCounts,
}

/// The fullest of the queues that are nearly full.
#[derive(Clone, Debug)]
pub struct FillingQueue {
    /// The queue's owner: a client ID, `$bridge/NAME` or a shared subscription.
    pub name: String,
    /// How full the queue is, as a fraction of its message limit or byte limit, whichever fraction is higher.
    pub fraction: f64,
    /// The seconds until the queue is full if nothing is delivered. The estimate uses the average arrival rate since
    /// the queue's oldest message.
    pub seconds_left: Option<u64>,
    /// The number of other queues that are nearly full.
    pub others: usize,
}

impl OperatorHandle {
    /// The delivery accounting of a client, bridge or shared subscription.
    #[must_use]
    pub fn account(&self, name: &str) -> Option<Account> {
        let shard = self.broker.store.lock(self.broker.store.shard_of(name));
        queue_by_name(&shard, name).map(Session::account)
    }

    /// The delivery accounting of each bridge that has a queue, by name.
    #[must_use]
    pub fn bridge_accounts(&self) -> BTreeMap<String, Account> {
        let account = |id: &Arc<str>| Some((Owner::bridge_name(id)?.to_owned(), self.account(id).unwrap_or_default()));
        self.bridging().bridge_sessions().iter().filter_map(account).collect()
    }

    /// The dead letters of the whole broker.
    #[must_use]
    pub fn dead_letter_summary(&self) -> DeadLetterSummary {
        let mut summary = DeadLetterSummary::default();
        for id in self.broker.shard_ids() {
            let shard = self.broker.store.lock(id);
            let [routine, unhandled] = shard.dead_letter_totals();
            summary.totals = [summary.totals, routine, unhandled].into_iter().sum();
            summary.unhandled += unhandled.messages;
            let oldest = shard.dead_letters_by_age(true).next().and_then(|queue| DeadLetterQueue::new(id, queue));
            summary.oldest_unhandled =
                summary.oldest_unhandled.into_iter().chain(oldest).min_by_key(|queue| queue.info.since);
            for (reason, count) in shard.undelivered() {
                *summary.undelivered.entry(reason).or_default() += count;
            }
        }
        summary
    }

    /// The fullest stored queue that is nearly full. Full queues have their own alert.
    #[must_use]
    pub fn filling_queue(&self) -> Option<FillingQueue> {
        let mut fullest: Option<(f64, Arc<str>)> = None;
        let mut count = 0;
        self.for_each_fullest_queue(|name, queue| {
            let (messages, bytes) = queue.waiting();
            let limits = queue.limits();
            let fraction = (messages as f64 / limits.messages as f64).max(bytes as f64 / limits.bytes as f64);
            if fraction >= NEARLY_FULL_FRACTION && !describe_stored_queue(queue).is_full {
                count += 1;
                if fullest.as_ref().is_none_or(|(largest, first)| (fraction, first) > (*largest, name)) {
                    fullest = Some((fraction, Arc::clone(name)));
                }
            }
        });
        let (fraction, name) = fullest?;
        let oldest = self.browse(&name, Start::Sequence(0), 1).ok().and_then(|mut page| page.pop()?.arrived);
        let age = oldest.map(|arrived| arrived.wall().seconds_until(self.broker.clock.now()));
        let seconds_left = age.map(|age| (age as f64 * (1.0 - fraction) / fraction) as u64);
        Some(FillingQueue { name: name.to_string(), fraction, seconds_left, others: count - 1 })
    }
}
