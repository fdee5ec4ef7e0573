//! The state and activity of a bridge, for the API.

use super::counts::{Count, Counts};
use crate::edits::FilterHistory;
use nightjar_base::{Tick, Wall};
use nightjar_broker::BridgeQueue;
use nightjar_platform::clock::Clock;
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
    filter_history: Mutex<Arc<FilterHistory>>,
    /// The queue's next sequence number at the last edit of the filter, until the bridge's task has handled that edit.
    pub(super) filter_edited_at: Mutex<Option<u64>>,
    queue_ages: Mutex<QueueAges>,
    /// The sequence number and arrival time of the oldest message that was last read from the store.
    stored_arrival: Mutex<Option<(u64, Option<Wall>)>>,
    queue_lengths: Mutex<QueueLengths>,
}

impl BridgeStatus {
    pub(super) fn new(rules: usize) -> Self {
        Self {
            activity: Mutex::default(),
            counts: Mutex::new(Arc::new(Counts::new(rules))),
            filtered_count: Arc::default(),
            filter_history: Mutex::default(),
            filter_edited_at: Mutex::default(),
            queue_ages: Mutex::default(),
            stored_arrival: Mutex::default(),
            queue_lengths: Mutex::default(),
        }
    }

    pub(super) fn filter_history(&self) -> Arc<FilterHistory> {
        Arc::clone(&self.filter_history.lock())
    }

    pub(super) fn set_filter_history(&self, history: FilterHistory) {
        *self.filter_history.lock() = Arc::new(history);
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
            self.queue_lengths.lock().0.clear();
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
        self.queue_lengths.lock().record_sample(queue.messages, now);
    }

    /// Age of the oldest queued message in milliseconds, accurate to the recording interval. `read_arrival` reads its
    /// stored arrival time, which is needed if the message was queued before this node ran the bridge.
    pub(super) fn oldest_message_age_ms(
        &self,
        queue: &BridgeQueue,
        clock: &Clock,
        read_arrival: impl FnOnce() -> Option<Wall>,
    ) -> Option<u64> {
        let observed = self.queue_ages.lock().oldest_message_age_ms(queue, clock.tick())?;
        if self.queue_ages.lock().first_observed.is_some_and(|first| queue.head >= first) {
            return Some(observed);
        }
        let mut stored = self.stored_arrival.lock();
        stored.take_if(|(sequence, _)| *sequence != queue.head);
        let (_, arrived) = stored.get_or_insert_with(|| (queue.head, read_arrival().filter(|at| !at.is_unset())));
        Some(observed.max(arrived.map_or(0, |arrived| clock.now().0.saturating_sub(arrived.0))))
    }

    /// By how many messages per second the queue has recently shrunk. `None` if it has not shrunk.
    pub(super) fn drain_rate(&self, queue: &BridgeQueue, now: Tick) -> Option<f64> {
        self.queue_lengths.lock().drain_rate(queue.messages, now)
    }
}

const LENGTH_SAMPLE_INTERVAL_MS: u64 = 1_000;
const MAX_LENGTH_SAMPLES: usize = 30;

/// Recent samples of the queue's length, each with its time.
#[derive(Debug, Default)]
struct QueueLengths(VecDeque<(u64, Tick)>);

impl QueueLengths {
    fn record_sample(&mut self, messages: u64, now: Tick) {
        if self.0.back().is_some_and(|(_, at)| now.since(*at) < LENGTH_SAMPLE_INTERVAL_MS) {
            return;
        }
        // Samples from before a burst or a replay say nothing about how fast it drains.
        while self.0.len() >= MAX_LENGTH_SAMPLES || self.0.front().is_some_and(|(length, _)| *length < messages) {
            self.0.pop_front();
        }
        self.0.push_back((messages, now));
    }

    fn drain_rate(&self, messages: u64, now: Tick) -> Option<f64> {
        let (length, at) = *self.0.front()?;
        (length > messages && self.0.len() > 1).then(|| (length - messages) as f64 * 1_000.0 / now.since(at) as f64)
    }
}

/// The maximum number of samples in [`QueueAges`].
const MAX_QUEUE_SAMPLES: usize = 1024;

/// Samples of the queue's next sequence number, each with its time. The age of a queued message follows from the first
/// sample that includes it. Unlike a stored arrival time, this needs no disk access, and ignores steps of the clock.
#[derive(Debug, Default)]
struct QueueAges {
    samples: VecDeque<(u64, Tick)>,
    /// The first sequence number that was queued after sampling began.
    first_observed: Option<u64>,
}

impl QueueAges {
    fn record_sample(&mut self, queue: &BridgeQueue, now: Tick) {
        self.first_observed.get_or_insert(queue.next);
        while self.samples.len() > 1 && self.samples[1].0 <= queue.head {
            self.samples.pop_front();
        }
        if self.samples.back().is_none_or(|(next, _)| *next != queue.next) {
            if self.samples.len() == MAX_QUEUE_SAMPLES {
                // Drop every other sample, except the first two, which determine the age of the oldest message.
                let mut index = 0;
                self.samples.retain(|_| {
                    index += 1;
                    index <= 2 || index % 2 == 1
                });
            }
            self.samples.push_back((queue.next, now));
        }
    }

    fn oldest_message_age_ms(&self, queue: &BridgeQueue, now: Tick) -> Option<u64> {
        if queue.messages == 0 {
            return None;
        }
        let sample = self.samples.iter().find(|(next, _)| *next > queue.head);
        Some(sample.map_or(0, |(_, at)| now.since(*at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drain_rate_ignores_the_time_before_a_burst_and_ends_with_a_stall() {
        let (mut lengths, mut now) = (QueueLengths::default(), Tick(0));
        let mut sample = |messages| {
            now = now.plus_millis(1_000);
            lengths.record_sample(messages, now);
            lengths.drain_rate(messages, now)
        };
        assert_eq!([0, 0, 900, 800, 500].map(&mut sample), [None, None, None, Some(100.0), Some(200.0)]);
        assert_eq!([500; MAX_LENGTH_SAMPLES].map(sample).last(), Some(&None));
    }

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
        assert!(ages.samples.len() <= MAX_QUEUE_SAMPLES);
        assert_eq!(ages.oldest_message_age_ms(&queue(1, 10_006), Tick(20_000)), Some(19_000));
    }
}
