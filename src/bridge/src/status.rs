//! The state and activity of a bridge, for the API.

use super::counts::{Count, Counts};
use nightjar_base::{Tick, Wall};
use nightjar_broker::BridgeQueue;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// The state of a bridge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BridgeState {
    /// The bridge is connecting to the remote.
    #[default]
    Connecting,
    /// The bridge is connected and relays messages.
    Connected,
    /// The remote was unreachable, or the connection was lost. The bridge will try again.
    Waiting,
    /// The bridge is lazy (it connects only when it has messages), and has nothing to forward.
    Idle,
    /// An operator has paused the bridge.
    Paused,
    /// The bridge forwards its backlog, and queues no new messages.
    Draining,
    /// A draining bridge has forwarded its whole backlog.
    Drained,
    /// The bridge is configured to connect only once, and that connection has ended.
    Ended,
    /// The bridge is assigned to another node of the cluster, or to no node yet.
    Elsewhere,
}

impl BridgeState {
    /// The state's name in the API and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Connecting => "connecting",
            Self::Connected => "connected",
            Self::Waiting => "waiting",
            Self::Idle => "idle",
            Self::Paused => "paused",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Ended => "ended",
            Self::Elsewhere => "elsewhere",
        }
    }

    /// All states.
    pub const ALL: [Self; 9] = [
        Self::Connecting,
        Self::Connected,
        Self::Waiting,
        Self::Idle,
        Self::Paused,
        Self::Draining,
        Self::Drained,
        Self::Ended,
        Self::Elsewhere,
    ];
}

/// A message that is suspected of causing failures, because connections fail on it or the remote keeps refusing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suspect {
    /// The message's topic, if the message is still in the queue.
    pub topic: Option<String>,
    /// How many connections have failed on this message, or how many times the remote has refused it.
    pub failures: u32,
}

/// The current activity of a bridge.
#[derive(Clone, Debug, Default)]
pub struct BridgeActivity {
    /// The bridge's state.
    pub state: BridgeState,
    /// When the bridge entered that state. Repeated connection attempts do not reset this time.
    pub since: Wall,
    /// The address of the current connection, or of the last attempt.
    pub address: Option<String>,
    /// The protocol and version that the connection uses.
    pub protocol: Option<String>,
    /// Why the last connection failed or was lost.
    pub last_error: Option<String>,
    /// When `last_error` occurred.
    pub last_error_at: Option<Wall>,
    /// When the bridge will connect again.
    pub retry_at: Option<Wall>,
    /// Filters that the remote has refused.
    pub refused_filters: Vec<String>,
    /// The features that the bridge does not use, because the remote lacks or forbids them.
    pub limitations: Vec<String>,
    /// Messages that the remote has not acknowledged.
    pub in_flight: usize,
    /// The message that seems to cause the connection failures.
    pub suspect: Option<Suspect>,
}

impl BridgeActivity {
    /// Records a feature that the remote lacks.
    pub(super) fn add_limitation(&mut self, limitation: &str) {
        if !self.limitations.iter().any(|known| known == limitation) {
            self.limitations.push(limitation.to_owned());
        }
    }
}

/// The status of a bridge, which its task writes and the API reads.
pub(super) struct BridgeStatus {
    activity: Mutex<BridgeActivity>,
    counts: Mutex<Arc<Counts>>,
    /// Messages that `exclude` or `filter` has removed, in either direction.
    pub(super) filtered_count: Arc<Count>,
    queue_ages: Mutex<QueueAges>,
}

impl BridgeStatus {
    pub(super) fn new(rules: usize) -> Self {
        Self {
            activity: Mutex::default(),
            counts: Mutex::new(Arc::new(Counts::new(rules))),
            filtered_count: Arc::default(),
            queue_ages: Mutex::default(),
        }
    }

    pub(super) fn activity(&self) -> BridgeActivity {
        self.activity.lock().clone()
    }

    /// The counters since the bridge was started or its rules were changed.
    pub(super) fn counts(&self) -> Arc<Counts> {
        Arc::clone(&self.counts.lock())
    }

    /// Starts new counters after a change of rules.
    pub(super) fn reset_counts(&self, rules: usize) {
        *self.counts.lock() = Arc::new(Counts::new(rules));
    }

    pub(super) fn update_activity(&self, change: impl FnOnce(&mut BridgeActivity)) {
        change(&mut self.activity.lock());
    }

    pub(super) fn set_state(&self, state: BridgeState, now: Wall) {
        let mut current = self.activity.lock();
        let is_retrying = |state| matches!(state, BridgeState::Connecting | BridgeState::Waiting);
        let continues = current.state == state || (is_retrying(current.state) && is_retrying(state));
        if !continues || current.since == Wall::default() {
            current.since = now;
        }
        current.state = state;
        if state != BridgeState::Waiting {
            current.retry_at = None;
        }
    }

    pub(super) fn set_error(&self, error: &str, now: Wall) {
        self.update_activity(|status| (status.last_error, status.last_error_at) = (Some(error.to_owned()), Some(now)));
    }

    /// Records the state of the queue at this time.
    pub(super) fn record_queue_sample(&self, queue: &BridgeQueue, now: Tick) {
        self.queue_ages.lock().record_sample(queue, now);
    }

    /// Age of the oldest queued message in milliseconds, accurate to the recording interval.
    pub(super) fn oldest_message_age_ms(&self, queue: &BridgeQueue, now: Tick) -> Option<u64> {
        self.queue_ages.lock().oldest_message_age_ms(queue, now)
    }
}

/// The maximum number of samples in [`QueueAges`].
const MAX_QUEUE_SAMPLES: usize = 1024;

/// Samples of the queue's next sequence number, each with its time. The age of a queued message follows from the first
/// sample that includes it, so the queue does not have to store times.
#[derive(Debug, Default)]
struct QueueAges(VecDeque<(u64, Tick)>);

impl QueueAges {
    fn record_sample(&mut self, queue: &BridgeQueue, now: Tick) {
        while self.0.len() > 1 && self.0[1].0 <= queue.head {
            self.0.pop_front();
        }
        if self.0.back().is_none_or(|(next, _)| *next != queue.next) {
            if self.0.len() == MAX_QUEUE_SAMPLES {
                // Drop every other sample, except the first two, which determine the age of the oldest message.
                let mut index = 0;
                self.0.retain(|_| {
                    index += 1;
                    index <= 2 || index % 2 == 1
                });
            }
            self.0.push_back((queue.next, now));
        }
    }

    fn oldest_message_age_ms(&self, queue: &BridgeQueue, now: Tick) -> Option<u64> {
        if queue.messages == 0 {
            return None;
        }
        let sample = self.0.iter().find(|(next, _)| *next > queue.head);
        Some(sample.map_or(0, |(_, at)| now.since(*at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_of_the_oldest_message_follows_from_samples() {
        let queue = |head, next| BridgeQueue { messages: next - head, head, next, ..BridgeQueue::default() };
        let mut ages = QueueAges::default();
        ages.record_sample(&queue(1, 1), Tick(0));
        assert_eq!(ages.oldest_message_age_ms(&queue(1, 1), Tick(5)), None);
        ages.record_sample(&queue(1, 3), Tick(1_000));
        ages.record_sample(&queue(1, 5), Tick(2_000));
        assert_eq!(ages.oldest_message_age_ms(&queue(1, 5), Tick(9_000)), Some(8_000));
        assert_eq!(ages.oldest_message_age_ms(&queue(3, 5), Tick(9_000)), Some(7_000));
        assert_eq!(ages.oldest_message_age_ms(&queue(5, 6), Tick(9_000)), Some(0));
        for number in 0..10_000 {
            ages.record_sample(&queue(1, 6 + number), Tick(3_000 + number));
        }
        assert!(ages.0.len() <= MAX_QUEUE_SAMPLES);
        assert_eq!(ages.oldest_message_age_ms(&queue(1, 10_006), Tick(20_000)), Some(19_000));
    }
}
