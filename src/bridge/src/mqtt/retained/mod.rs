//! Reconciles the retained messages of both brokers on each connection.
//!
//! The two sessions do not preserve every change during an outage: a queue may drop messages, and the remote may
//! restart with older data. The bridge therefore requests a *replay* of the remote's retained messages, and then
//! *fills* in the values that the remote lacks. [`RetainedReconciler`] is the state machine for this. It has no I/O and
//! no clock: the splice reports packets to it, and the link performs its [`ReconcilerTask`]s.
//!
//! ```text
//! Queueing
//!    │ this broker has queued its own retained messages
//! Sending
//!    │ the remote has acknowledged them, and its backlog has ended or had 3 s
//!    ├────────────────────────────────────────────────────────────┐ an `out` value may be stale
//! Replaying <─┐ a queued value may have overwritten the        Listing <─────────┐
//!    ├────────┘ replay, or the replay may have overflowed         │ next page    │
//!    ├───────────────────┐                                     Subscribed        │
//!    │ nothing missing   │ the remote lacks values                │ all values   │ UNSUBACK: resend
//! Complete            Filling                                     │ or 500 ms    │ the missing values
//!    ├───────────────────┘                                     Unsubscribing ────┘
//!    │ the queue has dropped messages, and is empty again
//! Refilling                                                    Listing ─ no page left ─> Finished
//! ```
//!
//! The right branch, [`Verification`], covers the topics that no replay contains. Both branches run concurrently,
//! because a busy remote can keep the left branch in `Replaying` for minutes. Before MQTT 5, a new session starts in
//! `Replaying`, because its first SUBSCRIBE causes a replay.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `request` | The subscriptions that request a replay |
//! | `verify` | Verifies the retained messages of outgoing-only topics (the right branch) |
//! | `messages` | Whether and how each retained message is forwarded |
//! | `tracker` | Which of two retained messages is newer |
//! | `unmarked` | Recognizes replays that have no subscription identifier |

mod messages;
mod request;
mod tracker;
mod unmarked;
mod verify;

pub(super) use messages::{ForwardingDecision, stamp_of, topic_and_payload_hashes};
pub(super) use request::SubscribeRequest;
pub(super) use tracker::RetainedTracker;
pub(super) use unmarked::UnmarkedReplays;
pub(super) use verify::ExpectedValue;

use crate::mqtt::backlog::{POSSIBLY_FULL_QUEUE_LENGTH, RemoteBacklog};
use crate::mqtt::memory::RetainedGaps;
use nightjar_base::{Tick, Wall};
use nightjar_broker::BridgeQueue;
use std::collections::HashSet;
use verify::Verification;

/// mosquitto's default queue limit. A replay of more retained messages would overflow that queue, and displace new
/// messages.
const ASSUMED_REMOTE_QUEUE_LIMIT: usize = 1_000;
/// How long the first request for the remote's retained messages waits for the end of the remote's backlog.
const BACKLOG_WAIT_MS: u64 = 3_000;
/// If the remote is never idle, a replay counts as ended after this time, provided that no replayed message has arrived
/// for `MAX_REPLAY_PAUSE_MS`.
const REPLAY_TIMEOUT_MS: u64 = 30_000;
/// The time after which a replay always counts as ended. It replaces `REPLAY_TIMEOUT_MS` while the remote is still
/// sending its backlog.
const REPLAY_BEHIND_BACKLOG_TIMEOUT_MS: u64 = 600_000;
/// A replay of retained messages is assumed never to pause for this long.
const MAX_REPLAY_PAUSE_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReconcileState {
    /// This broker queues its own retained messages for the remote.
    Queueing,
    /// The remote has not yet acknowledged all queued messages before the sequence number `end`.
    Sending { end: u64 },
    /// The remote is replaying its retained messages, and has delivered `received` of them. A replay with QoS 0
    /// bypasses the remote's queue, which silently drops the messages that do not fit.
    Replaying { received: usize, bypasses_queue: bool },
    /// The replay has ended, and the remote lacks none of this broker's retained messages.
    Complete,
    /// This broker has queued its retained messages again, and the remote gets those that it lacks.
    Filling,
    /// Like `Filling`, but started because the local queue has dropped messages. This state is final, because a small
    /// queue may drop messages again.
    Refilling,
}

/// A step of the reconciliation of retained messages that the link must perform.
#[derive(Debug)]
pub(super) enum ReconcilerTask {
    /// Send the subscriptions of [`RetainedReconciler::replay_requests`].
    RequestReplay,
    /// The remote has restarted with older data, so it may also hold old packet identifiers.
    HandleRevert,
    /// Discard the state that was needed while the remote delivered its backlog of queued messages.
    EndBacklog,
    /// Ask this broker to queue all its retained messages.
    Fill,
    /// List a page of this broker's retained topics, subscribe to them, and call
    /// [`RetainedReconciler::on_page_subscribed`].
    SubscribePage { filter: String, cursor: Option<String> },
    /// Unsubscribe from these topics, and call [`RetainedReconciler::on_page_unsubscribed`].
    UnsubscribePage(Vec<String>),
}

/// The inputs of [`RetainedReconciler::poll_replay`].
#[derive(Debug)]
pub(super) struct ReplayConditions {
    /// This broker's queue, or `None` while its retained messages are not all queued.
    pub(super) queue: Option<BridgeQueue>,
    /// Whether a retained message that is missing from the replay can be taken as lost by the remote.
    pub(super) detects_losses: bool,
    /// Whether the replay can be requested with QoS 0, which bypasses the remote's limited queue.
    pub(super) may_bypass_queue: bool,
}

/// Reconciles the retained messages of this broker and the remote during one connection.
pub(super) struct RetainedReconciler {
    state: ReconcileState,
    verification: Verification,
    /// When the last replay was requested, or when the connection began if none was requested yet.
    replay_wait_start: Tick,
    /// When the last message of a replay arrived.
    last_replay_message_at: Tick,
    /// The remote has kept the session, so messages may have been queued there.
    session_present: bool,
    pub(super) backlog: RemoteBacklog,
    pub(super) unmarked_replays: UnmarkedReplays,
    pub(super) tracker: RetainedTracker,
    pub(super) gaps: RetainedGaps,
    /// `exclude` or `filter` has removed an outgoing retained message, which later settings may let through.
    pub(super) has_withheld_value: bool,
    /// The topic and payload hashes of sent retained messages that overlapping rules queue more than once.
    overlapping_values: HashSet<(u64, u32)>,
}

impl RetainedReconciler {
    /// Creates the reconciler for a new remote session. `subscribe_replays` says that the first SUBSCRIBE already
    /// requests the retained messages, as it does before MQTT 5.
    pub(super) fn new(mut tracker: RetainedTracker, gaps: RetainedGaps, subscribe_replays: bool, now: Tick) -> Self {
        tracker.remote_hashes.start_tracking_replay();
        let replaying = ReconcileState::Replaying { received: 0, bypasses_queue: false };
        Self {
            state: if subscribe_replays { replaying } else { ReconcileState::Queueing },
            verification: Verification::Off,
            replay_wait_start: now,
            last_replay_message_at: now,
            session_present: false,
            backlog: RemoteBacklog::new(false, now),
            unmarked_replays: UnmarkedReplays::default(),
            tracker,
            gaps,
            has_withheld_value: false,
            overlapping_values: HashSet::new(),
        }
    }

    /// Continues a session that the remote has kept. `unfinished` comes from [`Self::end_connection`], and
    /// `queued_since` is as in [`RetainedTracker::expect_backlog`]. If `verified_filters` is given, the bridge checks
    /// that the remote has the retained messages of those filters.
    pub(super) fn resume(
        &mut self,
        queued_since: Wall,
        mut unfinished: UnmarkedReplays,
        verified_filters: Option<Vec<String>>,
    ) {
        self.tracker.expect_backlog(queued_since, std::mem::take(&mut unfinished.sent_topics));
        self.state = ReconcileState::Queueing;
        self.verification = verified_filters.map_or(Verification::Off, Verification::Waiting);
        self.session_present = true;
        self.backlog = RemoteBacklog::new(true, self.replay_wait_start);
        self.unmarked_replays = unfinished;
    }

    /// Records the end of the connection. Returns the unfinished replays that the next connection must still expect.
    pub(super) fn end_connection(&mut self) -> UnmarkedReplays {
        let mut unfinished = UnmarkedReplays::default();
        if self.backlog.is_watched() && self.unmarked_replays.is_expected() {
            unfinished = std::mem::take(&mut self.unmarked_replays);
            (unfinished.is_carried_over, unfinished.sent_topics) = (true, self.tracker.take_sent_topics());
        }
        unfinished.sent_topics.extend(self.tracker.take_topics_awaiting_pubcomp());
        self.tracker.end_connection();
        // If a retained message was filtered by mistake, the next connection must resend it.
        self.gaps.has_dropped_messages |= self.has_withheld_value;
        unfinished
    }

    /// Whether the bridge has requested the remote's retained messages on this connection.
    pub(super) fn has_requested_replay(&self) -> bool {
        !matches!(self.state, ReconcileState::Queueing | ReconcileState::Sending { .. })
    }

    /// The time of the last replay activity: the request for the remote's retained messages, or the arrival of one of
    /// them.
    pub(super) fn replay_active_at(&self) -> Option<Tick> {
        self.has_requested_replay().then(|| self.replay_wait_start.max(self.last_replay_message_at))
    }

    /// Advances the [`ReconcileState`] of the reconciliation as far as possible, and returns the tasks that the link
    /// must perform.
    pub(super) fn poll_replay(&mut self, conditions: &ReplayConditions, now: Tick, wall: Wall) -> Vec<ReconcilerTask> {
        let (queue, mut tasks) = (conditions.queue, Vec::new());
        if let Some(queue) = queue {
            self.gaps.record_overflow(queue.overflowed);
            if self.state == ReconcileState::Queueing {
                self.state = ReconcileState::Sending { end: queue.next };
                self.tracker.record_queued_until(wall);
            }
        }
        let may_request = !self.backlog.is_arriving() || now.since(self.replay_wait_start) >= BACKLOG_WAIT_MS;
        match self.state {
            ReconcileState::Sending { end } if may_request && queue.is_some_and(|queue| queue.head >= end) => {
                let bypasses_queue = conditions.may_bypass_queue
                    && self.tracker.remote_hashes.expected_replay_count() > ASSUMED_REMOTE_QUEUE_LIMIT;
                tasks.push(self.request_replay(bypasses_queue, now));
                // The remote has acknowledged this broker's backlog, so it should have all local retained messages.
                self.start_verification();
            }
            ReconcileState::Replaying { received, bypasses_queue } if self.has_replay_ended(now) => {
                let (needs_another_replay, has_reverted) = self.tracker.end_backlog();
                self.gaps.has_lost_data |= has_reverted;
                tasks.extend(has_reverted.then_some(ReconcilerTask::HandleRevert));
                let may_have_overflowed = self.backlog.packet_count() + received >= POSSIBLY_FULL_QUEUE_LENGTH;
                let must_bypass = may_have_overflowed && conditions.may_bypass_queue && !bypasses_queue;
                if needs_another_replay || must_bypass {
                    tasks.push(self.request_replay(bypasses_queue || must_bypass, now));
                    return tasks;
                }
                // A retained message that is missing from an incomplete replay may be newer than the local one, so the
                // local one is not resent.
                let is_complete_replay = conditions.detects_losses && !may_have_overflowed && self.backlog.has_ended();
                let lacks_values = self.tracker.remote_hashes.end_replay(self.gaps.has_lost_data, is_complete_replay);
                self.state = ReconcileState::Complete;
                self.backlog.stop_watching();
                tasks.push(ReconcilerTask::EndBacklog);
                if lacks_values || self.gaps.has_lost_data || self.gaps.has_dropped_messages {
                    tasks.push(self.start_resending_missing(ReconcileState::Filling));
                }
            }
            ReconcileState::Complete | ReconcileState::Filling
                if self.gaps.has_dropped_messages && queue.is_some_and(|queue| queue.messages == 0) =>
            {
                tasks.push(self.start_resending_missing(ReconcileState::Refilling));
            }
            _ => {}
        }
        tasks
    }

    fn request_replay(&mut self, bypasses_queue: bool, now: Tick) -> ReconcilerTask {
        self.state = ReconcileState::Replaying { received: 0, bypasses_queue };
        self.replay_wait_start = now;
        self.backlog.record_activity(now);
        self.tracker.begin_replay();
        ReconcilerTask::RequestReplay
    }

    fn has_replay_ended(&self, now: Tick) -> bool {
        let timeout = if self.backlog.is_arriving() { REPLAY_BEHIND_BACKLOG_TIMEOUT_MS } else { REPLAY_TIMEOUT_MS };
        let waited = now.since(self.replay_wait_start);
        let has_timed_out = waited >= timeout && now.since(self.last_replay_message_at) >= MAX_REPLAY_PAUSE_MS;
        self.backlog.has_ended() || has_timed_out || waited >= REPLAY_BEHIND_BACKLOG_TIMEOUT_MS
    }

    fn start_resending_missing(&mut self, state: ReconcileState) -> ReconcilerTask {
        self.state = state;
        (self.gaps.has_lost_data, self.gaps.has_dropped_messages) = (false, false);
        self.overlapping_values.clear();
        ReconcilerTask::Fill
    }

    /// Whether this connection has nothing left to reconcile.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        let has_gaps =
            self.gaps.has_lost_data || (self.gaps.has_dropped_messages && self.state != ReconcileState::Refilling);
        !has_gaps && !self.backlog.is_watched() && self.verification_wake_at(Tick(0)).is_none() && !self.is_verifying()
    }
}
