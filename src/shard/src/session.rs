//! The in-memory state of a session.

use crate::assignments::{Assignments, Holder};
use crate::dead_letters::DeadLetterInfo;
use crate::dirty::Dirty;
use crate::ledger::QueueLedger;
use crate::login::Login;
use crate::op::{FIRST_UNSENT_IS_EXACT, NEVER, QueueLimits, STANDALONE, Will};
use crate::queue::Queue;
use crate::small_map::SmallMap;
use crate::streams::StreamPosition;
use nightjar_base::{Owner, SessionId, ShardId, Wall};
use nightjar_mqtt::SubscriptionOptions;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The progress of sending the retained messages of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetainedCursor {
    /// No topic has been examined yet.
    Start,
    /// All topics up to this one were examined.
    After(Arc<str>),
}

impl RetainedCursor {
    /// The topic after which the sending of retained messages continues.
    #[must_use]
    pub fn after(&self) -> Option<&str> {
        match self {
            Self::Start => None,
            Self::After(topic) => Some(topic),
        }
    }
}

/// The state of one of a session's subscriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionState {
    /// The subscription's options.
    pub options: SubscriptionOptions,
    /// The progress of sending the matching retained messages, if that is unfinished.
    pub replay: Option<RetainedCursor>,
    /// When the client last requested the retained messages by subscribing.
    pub replay_requested_at: Wall,
    /// The read position, if the subscription reads a stream. Boxed, because few subscriptions do.
    pub(crate) stream_position: Option<Box<StreamPosition>>,
    /// The number of the subscription's row within the session, or 0 if it is not written yet.
    pub(crate) row_number: u32,
    /// The number of parts in which the subscription's row is stored.
    pub(crate) part_count: u16,
    /// Whether the subscription has unwritten changes.
    pub(crate) dirty: bool,
}

/// The in-memory state of a persistent session.
#[derive(Debug)]
pub struct Session {
    pub(crate) id: SessionId,
    pub(crate) client_id: Arc<str>,
    pub(crate) user: Option<Arc<str>>,
    pub(crate) epoch: u64,
    pub(crate) attached: bool,
    /// The ID of the process that has the connection, or `STANDALONE` while the session is disconnected.
    pub(crate) incarnation: u64,
    pub(crate) expiry_seconds: u32,
    pub(crate) expires_at: Option<Wall>,
    pub(crate) will: Option<Box<Will>>,
    pub(crate) will_due_at: Option<Wall>,
    /// The first sequence that was never sent, with the `FIRST_UNSENT_IS_EXACT` flag. See
    /// [`Op::Detach`](crate::Op::Detach).
    pub(crate) first_unsent: u64,
    pub(crate) limits: QueueLimits,
    pub(crate) subscriptions: SmallMap<Arc<str>, SubscriptionState>,
    pub(crate) queue: Queue,
    /// Which member holds each message. Set only for the queue of a shared subscription.
    pub(crate) assignments: Option<Box<Assignments>>,
    /// The client's QoS 2 messages that await PUBREL. `None` until the client publishes with QoS 2.
    pub(crate) inbound: Option<Box<InboundQos2Messages>>,
    /// The explicit packet identifiers by sequence, for entries whose identifier is not derived from the sequence.
    #[allow(clippy::box_collection, reason = "seldom there, and every session pays for it")]
    pub(crate) explicit_packet_ids: Option<Box<BTreeMap<u64, u16>>>,
    pub(crate) ledger: QueueLedger,
    /// How full the queue is according to the index of nearly full queues, in tenths of its limits. 0 if the queue is
    /// not in that index.
    pub(crate) indexed_fill_tenths: u8,
    pub(crate) is_login_known: bool,
    /// The last login. To save memory, this is also `None` for a login with only default values; see `is_login_known`.
    pub(crate) login: Option<Box<Login>>,
    /// The reason and times of a dead-letter queue. `None` for any other queue.
    pub(crate) dead_letter_info: Option<Box<DeadLetterInfo>>,
    pub(crate) rows: RowState,
}

/// A client's QoS 2 messages between PUBLISH and PUBREL.
#[derive(Debug, Default)]
pub(crate) struct InboundQos2Messages {
    /// The packet identifiers of the messages, in ascending order.
    pub(crate) packet_ids: Vec<u16>,
    /// The digest of each message in `packet_ids`, or 0 if that digest is unknown.
    pub(crate) digests: Vec<u64>,
}

/// The rows of a session in the tables, and which of them are out of date.
#[derive(Debug, Default)]
pub(crate) struct RowState {
    /// Whether the session is in the shard's `dirty_sessions`.
    pub(crate) dirty: Dirty,
    /// Whether the session row is out of date.
    pub(crate) session_row_dirty: bool,
    /// How many parts the session row has.
    pub(crate) session_row_parts: u16,
    /// Whether the queue row is out of date.
    pub(crate) queue_row_dirty: bool,
    /// The number of entries appended since the freeze in progress began. The freeze excludes them when it writes this
    /// session.
    pub(crate) appended_during_freeze: u32,
    /// How many parts the queue row has.
    pub(crate) queue_row_parts: u16,
    /// The number of parts of the row that records which members hold a shared subscription's messages.
    pub(crate) assignments_row_parts: u16,
    /// The last row number given to a subscription.
    pub(crate) last_subscription_row: u32,
    /// The unwritten changes to the session's subscription rows, or `None` if all those rows are up to date.
    pub(crate) subscription_changes: Option<Box<SubscriptionChanges>>,
}

/// The subscription rows that the next freeze writes or deletes.
#[derive(Debug, Default)]
pub(crate) struct SubscriptionChanges {
    /// The filters of the subscriptions with unwritten changes.
    pub(crate) changed_filters: Vec<Arc<str>>,
    /// The subscription rows to delete, as (row number, number of parts).
    pub(crate) removed_rows: Vec<(u32, u16)>,
}

impl Session {
    /// The owner of this queue. For dead letters, see `DeadLetterInfo::destination`.
    #[must_use]
    pub fn owner(&self) -> Owner<'_> {
        Owner::of_client_id(&self.client_id)
    }

    /// An empty, detached session that never expires.
    pub(crate) fn new(id: SessionId, client_id: Arc<str>, limits: QueueLimits) -> Self {
        Self {
            id,
            client_id,
            user: None,
            epoch: 0,
            attached: false,
            incarnation: STANDALONE,
            expiry_seconds: NEVER,
            expires_at: None,
            will: None,
            will_due_at: None,
            first_unsent: 0,
            limits,
            subscriptions: SmallMap::new(),
            queue: Queue::new(),
            assignments: None,
            inbound: None,
            explicit_packet_ids: None,
            ledger: QueueLedger::default(),
            indexed_fill_tenths: 0,
            is_login_known: false,
            login: None,
            dead_letter_info: None,
            rows: RowState { session_row_dirty: true, queue_row_dirty: true, ..RowState::default() },
        }
    }

    /// The session's ID within its shard.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// The client identifier.
    #[must_use]
    pub fn client_id(&self) -> &Arc<str> {
        &self.client_id
    }

    /// The user name of the session's latest connection.
    #[must_use]
    pub fn user(&self) -> Option<&Arc<str>> {
        self.user.as_ref()
    }

    /// The number that identifies the session's latest connection.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether a connection is attached.
    #[must_use]
    pub fn attached(&self) -> bool {
        self.attached
    }

    /// The ID of the process that has the session's connection. [`STANDALONE`](crate::STANDALONE) if there is no
    /// connection, and on a standalone node.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The session expiry interval in seconds.
    #[must_use]
    pub fn expiry(&self) -> u32 {
        self.expiry_seconds
    }

    /// When the session expires, unless a connection attaches first.
    #[must_use]
    pub fn expires(&self) -> Option<Wall> {
        self.expires_at
    }

    /// The will.
    #[must_use]
    pub fn will(&self) -> Option<&Will> {
        self.will.as_deref()
    }

    /// When the will must be published.
    #[must_use]
    pub fn will_due(&self) -> Option<Wall> {
        self.will_due_at
    }

    /// The first sequence that was not sent on any earlier connection.
    #[must_use]
    pub fn first_unsent(&self) -> u64 {
        self.first_unsent & !FIRST_UNSENT_IS_EXACT
    }

    /// The sequence before which all entries were definitely sent. Returns 0 if that sequence is unknown. It is unknown
    /// after a crash, for example, because expired entries may have been skipped.
    #[must_use]
    pub fn certainly_sent(&self) -> u64 {
        if self.first_unsent & FIRST_UNSENT_IS_EXACT == 0 { 0 } else { self.first_unsent() }
    }

    /// The limits of the session's queue.
    #[must_use]
    pub fn limits(&self) -> &QueueLimits {
        &self.limits
    }

    /// The session's subscriptions, ordered by their filters as the client sent them.
    pub fn subscriptions(&self) -> impl Iterator<Item = (&Arc<str>, &SubscriptionState)> {
        self.subscriptions.iter()
    }

    /// The session's subscription to `filter`, including any `$share/group/` prefix.
    #[must_use]
    pub fn subscription(&self, filter: &str) -> Option<&SubscriptionState> {
        self.subscriptions.get_key_value(filter).map(|(_, state)| state)
    }

    /// The number of the session's subscriptions.
    #[must_use]
    pub fn subscription_count(&self) -> usize {
        self.subscriptions.len()
    }

    /// The lowest sequence that is still queued or awaits PUBCOMP, or `next_sequence` if there is none.
    #[must_use]
    pub fn first_unfinished(&self) -> u64 {
        self.queue.first_unfinished_sequence()
    }

    /// The sequence that the next entry gets.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.queue.next_sequence()
    }

    /// The sequences of the QoS 2 messages that have a PUBREC and await PUBCOMP, in ascending order.
    pub fn received(&self) -> impl Iterator<Item = u64> {
        self.queue.awaiting_pubcomp()
    }

    /// The packet identifiers of the client's QoS 2 messages that await PUBREL, in ascending order.
    #[must_use]
    pub fn inbound(&self) -> &[u16] {
        self.inbound.as_ref().map_or(&[], |inbound| &inbound.packet_ids)
    }

    /// Whether a QoS 2 message with this packet identifier was accepted and awaits PUBREL.
    #[must_use]
    pub fn has_inbound(&self, packet_id: u16) -> bool {
        self.inbound().binary_search(&packet_id).is_ok()
    }

    /// The digests of the messages in [`Self::inbound`]. An unknown digest is 0.
    #[must_use]
    pub fn inbound_digests(&self) -> &[u64] {
        self.inbound.as_ref().map_or(&[], |inbound| &inbound.digests)
    }

    /// The sequence and packet identifier of each entry whose identifier is not derived from its sequence.
    pub fn packet_ids(&self) -> impl Iterator<Item = (u64, u16)> {
        self.explicit_packet_ids.iter().flat_map(|ids| ids.iter()).map(|(&sequence, &packet_id)| (sequence, packet_id))
    }

    /// Removes the explicit packet identifier of a queue entry whose delivery is complete.
    pub(crate) fn forget_packet_id(&mut self, sequence: u64) {
        if let Some(ids) = &mut self.explicit_packet_ids {
            ids.remove(&sequence);
            if ids.is_empty() {
                self.explicit_packet_ids = None;
            }
        }
    }

    /// The sequences of the entries that were sent or that fit in the client's send window, in ascending order.
    pub fn in_flight(&self) -> impl Iterator<Item = u64> {
        let end = self.queue.in_flight_end();
        self.queue.entry_weights_from(0).map(|(sequence, _)| sequence).take_while(move |&sequence| sequence < end)
    }

    /// The sequences of the queued entries at or after `from`, in ascending order. Entries with a PUBREC are in
    /// [`Self::received`] instead.
    pub fn entries_from(&self, from: u64) -> impl Iterator<Item = u64> {
        self.queue.entry_weights_from(from).map(|(sequence, _)| sequence)
    }

    /// The sequence before which all entries are [in flight](Self::in_flight).
    #[must_use]
    pub fn in_flight_end(&self) -> u64 {
        self.queue.in_flight_end()
    }

    /// The number of queued entries, including those in flight but not those that await PUBCOMP.
    #[must_use]
    pub fn queued(&self) -> u64 {
        self.queue.len()
    }

    /// The total size of the queued entries.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.queue.bytes()
    }

    /// The number and total size of the entries that wait to be sent, excluding those in flight.
    #[must_use]
    pub fn waiting(&self) -> (u64, u64) {
        let Some(assignments) = &self.assignments else { return self.queue.waiting_count_and_bytes() };
        let (messages, bytes) = assignments.held_count_and_bytes();
        (self.queue.len() - messages, self.queue.bytes() - bytes)
    }

    /// The sequence of the oldest entry that waits to be sent.
    #[must_use]
    pub fn oldest_waiting(&self) -> Option<u64> {
        match &self.assignments {
            Some(assignments) => assignments.oldest_unassigned_sequence(&self.queue),
            None => self.queue.oldest_waiting_sequence(),
        }
    }

    /// The first sequence at or after `from` that is not assigned to a member. `None` unless this is the queue of a
    /// shared subscription.
    #[must_use]
    pub fn unheld_from(&self, from: u64) -> Option<u64> {
        self.assignments.as_ref()?.first_unassigned_from(&self.queue, from)
    }

    /// Whether this session's own queue may hold messages of shared subscriptions. A hash-based strategy puts messages
    /// there, and so did the releases in which shared subscriptions had no queues.
    #[must_use]
    pub fn may_have_shared(&self) -> bool {
        self.queue.has_shared_messages && self.queue.len() > 0
    }

    /// Whether the queue may have a QoS 0 entry at or after `sequence`.
    #[must_use]
    pub fn may_have_qos0_from(&self, sequence: u64) -> bool {
        self.queue.qos0_end_sequence > sequence
    }

    /// The assigned messages of a shared subscription, each with its member, in sequence order. Includes messages that
    /// await PUBCOMP.
    pub fn held(&self) -> impl Iterator<Item = (u64, &Holder)> {
        self.assignments
            .iter()
            .flat_map(|assignments| assignments.holders_by_sequence())
            .map(|(&sequence, holder)| (sequence, holder))
    }

    /// The messages of this shared subscription that are assigned to `session`, in sequence order.
    pub fn held_by(&self, session: (ShardId, SessionId)) -> impl Iterator<Item = (u64, &Holder)> {
        self.assignments.iter().flat_map(move |assignments| assignments.messages_held_by(session))
    }

    /// The persistent sessions that have messages of this shared subscription assigned, in order.
    pub fn holders(&self) -> impl Iterator<Item = (ShardId, SessionId)> {
        self.assignments.iter().flat_map(|assignments| assignments.holding_sessions())
    }

    /// Whether the message with `sequence` is assigned to a member of this shared subscription.
    #[must_use]
    pub fn is_held(&self, sequence: u64) -> bool {
        self.holder(sequence).is_some()
    }

    /// The member of this shared subscription to which the message with `sequence` is assigned.
    #[must_use]
    pub fn holder(&self, sequence: u64) -> Option<&Holder> {
        self.assignments.as_ref()?.holders_by_sequence().get(&sequence)
    }

    /// Whether PUBREC was received for the message with `sequence`, so that PUBREL follows.
    #[must_use]
    pub fn is_received(&self, sequence: u64) -> bool {
        self.queue.is_awaiting_pubcomp(sequence)
    }

    /// Whether the entry at `sequence` waits to be sent. The caller must check that the entry is in the queue.
    pub(crate) fn is_entry_waiting(&self, sequence: u64) -> bool {
        match &self.assignments {
            Some(assignments) => !assignments.holders_by_sequence().contains_key(&sequence),
            None => sequence >= self.queue.in_flight_end(),
        }
    }

    /// The waiting entries that have expired at `now`.
    pub fn expired_entries(&self, now: Wall) -> impl Iterator<Item = u64> {
        self.queue.expired_sequences(now).into_iter().filter(|&sequence| self.is_entry_waiting(sequence))
    }

    /// Whether a message in the session's queue may have expired at `now`.
    #[must_use]
    pub fn may_have_expired_messages(&self, now: Wall) -> bool {
        self.queue.next_expiry(Wall(0)).is_some_and(|at| at <= now)
    }

    /// The bytes of memory that the queue uses, excluding the messages.
    #[must_use]
    pub fn queue_memory(&self) -> usize {
        self.queue.memory_bytes()
    }

    /// Whether the session is detached and has expired at `now`.
    #[must_use]
    pub fn is_expired(&self, now: Wall) -> bool {
        !self.attached && self.expires_at.is_some_and(|at| at <= now)
    }

    /// Whether a will must be published before a new connection may attach. That is the case if the session is not
    /// resumed [MQTT-3.1.3-9], the will has no delay, or the delay has passed. A will without a delay ignores `now`,
    /// because another node's clock may have set its due time.
    #[must_use]
    pub fn owes_will(&self, resumes: bool, now: Wall) -> bool {
        // A session that is not resumed ends now, which makes its will due.
        let expiry = if resumes { NEVER } else { 0 };
        let is_due = |will: &Will| will.due_after(expiry) == 0 || self.will_due_at.is_some_and(|due| due <= now);
        self.will.as_deref().is_some_and(is_due)
    }

    /// Marks all queued entries as possibly sent, so that they carry DUP. DUP is required for the entries that were
    /// sent, and harmless for the others [MQTT-3.3.1-1].
    pub(crate) fn mark_all_maybe_sent(&mut self) {
        self.first_unsent = self.first_unsent().max(self.queue.next_sequence());
    }

    /// Records the first sequence that was never sent, as reported by an [`Op::Detach`](crate::Op::Detach).
    /// The recorded sequence never decreases.
    pub(crate) fn record_first_unsent(&mut self, first_unsent: u64) {
        if first_unsent > 0 {
            self.first_unsent = if first_unsent & !FIRST_UNSENT_IS_EXACT < self.first_unsent() {
                self.first_unsent()
            } else {
                first_unsent
            };
        }
    }
}
