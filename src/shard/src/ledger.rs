//! Durable counts of the messages that queues did not deliver.
//!
//! Only undelivered messages are counted. The other figures follow from a queue's sequence numbers, so a delivery costs
//! nothing.

use crate::apply::mark_dirty;
use crate::op::QueueLimits;
use crate::queue::FIRST_SEQUENCE;
use crate::queue_ops::remove_queue_entry;
use crate::session::Session;
use crate::shard::Shard;
use crate::stored_entry::ArrivalTime;
use nightjar_base::{SessionId, Wall};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal,)+) => {
        /// Why a message left its queue undelivered. Variants are stored by position, so new ones go at the end.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Reason {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// The reason's name in the API, in metrics and in exports.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }
        }
    };
}

reasons! {
    /// The receiver rejected the message, or repeatedly failed to process it.
    Rejected = "rejected",
    /// The subscriber was not authorized to receive the message.
    Denied = "denied",
    /// No rule of the bridge matched the message.
    Unmatched = "unmatched",
    /// The message was too large for the receiver.
    TooLarge = "too_large",
    /// The message exceeded the bridge's `queue_age`, or expired during a downtime that was not trusted yet.
    QueueAge = "queue_age",
    /// An operator deleted the session.
    SessionDeleted = "session_deleted",
    /// The session or shared subscription expired under an interval that the broker chose, not the client.
    SessionExpired = "session_expired",
    /// The client reconnected as another user or with another mount point, which replaced its session.
    SessionReplaced = "session_replaced",
    /// An operator removed the bridge.
    BridgeRemoved = "bridge_removed",
    /// The queue overflowed under a drop policy.
    QueueFull = "queue_full",
    /// The message's expiry interval passed.
    Expired = "expired",
    /// The client ended its session, by a clean start or its own expiry interval.
    ClientRequest = "client_request",
    /// A dead letter exceeded the age limit or the disk budget.
    Evicted = "evicted",
    /// An operator discarded a dead letter.
    Erased = "erased",
    /// A QoS 0 message was not queued for a bridge that was disconnected.
    Qos0Offline = "qos0_offline",
    /// A member of a shared subscription disconnected without confirming a QoS 2 message, which no other member may
    /// get.
    Unconfirmed = "unconfirmed",
    /// The message's arrival time shows that it was also queued under the new name of its renamed bridge.
    Duplicate = "duplicate",
    /// An operator removed the user.
    UserRemoved = "user_removed",
    /// The bridge's `exclude` or `filter` removed the message.
    Filtered = "filtered",
    /// The message contained nothing that the sink could write.
    NoValues = "no_values",
    /// An expression of the bridge failed on the message.
    Expression = "expression",
    /// An MQTT 3 bridge has published the message without permission.
    PublishDenied = "publish_denied",
}

impl Reason {
    /// Whether messages that are undelivered for this reason are kept as dead letters. Otherwise they are only counted.
    #[must_use]
    pub fn keeps_message(self) -> bool {
        !matches!(
            self,
            Self::QueueFull
                | Self::Expired
                | Self::ClientRequest
                | Self::Evicted
                | Self::Erased
                | Self::Qos0Offline
                | Self::Unconfirmed
                | Self::Filtered
                | Self::NoValues
        )
    }

    /// Whether dead letters with this reason raise an alert.
    #[must_use]
    pub(crate) fn needs_attention(self) -> bool {
        !matches!(self, Self::SessionExpired | Self::QueueAge | Self::Duplicate)
    }

    /// Parses the name of a reason for which messages are kept as dead letters.
    ///
    /// # Errors
    /// If `name` is not such a reason. The error text lists the valid names.
    pub fn of_dead_letter(name: &str) -> Result<Self, String> {
        let valid = || Self::ALL.iter().copied().filter(|reason| reason.keeps_message());
        valid().find(|reason| reason.name() == name).ok_or_else(|| {
            format!("reason: expected one of {}", valid().map(Self::name).collect::<Vec<_>>().join(", "))
        })
    }
}

/// The number of undelivered messages for each reason.
pub type ReasonCounts = BTreeMap<Reason, u64>;

/// A shard's counts of undelivered messages, and the arrival time of its latest message. Recording starts with
/// [`Op::EnableLedger`](crate::op::Op::EnableLedger), or with the first message of a stream. This is a stored format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ShardLedger {
    pub(crate) last_arrival: Option<ArrivalTime>,
    /// The undelivered messages of all queues, including the queues that have ended.
    pub(crate) undelivered: ReasonCounts,
}

/// A queue's counts of undelivered messages, and the flags that affect them. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueueLedger {
    /// The number of sequences that were skipped, or whose messages left the queue before counting began.
    pub(crate) uncounted: u64,
    pub(crate) exceptions: Option<Box<QueueLedgerDetails>>,
    /// Whether the client chose its session expiry interval. If so, expiry discards the queue instead of keeping it as
    /// dead letters.
    pub(crate) has_own_expiry: bool,
    /// Whether the queue's limits were lowered below its backlog. Such a backlog must not be trimmed.
    pub(crate) is_over_limit: bool,
}

/// A queue's undelivered counts and bridge options, boxed because most queues have neither. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueueLedgerDetails {
    undelivered: ReasonCounts,
    /// The number of undelivered messages that were dropped before they entered the queue.
    pub(crate) never_queued: u64,
    bridge: Option<BridgeOptions>,
}

/// The options for queueing a bridge's messages. They are stored in the shard, so that nodes without that bridge in
/// their configuration also know them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeOptions {
    /// The bridge's `queue_age` setting in milliseconds, or 0 for no limit.
    pub max_age: u64,
    /// Whether QoS 0 messages are queued.
    pub queue_qos0: bool,
    /// Whether the bridge writes to a sink, such as a database, instead of a remote broker.
    pub is_sink: bool,
}

/// The outcomes of a queue's messages. `accepted` is the sum of the other fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Account {
    /// Messages that were routed or replayed to the queue.
    pub accepted: u64,
    /// Messages that the receiver acknowledged, or that moved to another member of a shared subscription.
    pub delivered: u64,
    /// Messages that are waiting or in flight.
    pub queued: u64,
    /// The number of messages that became dead letters or were discarded, by reason.
    pub undelivered: ReasonCounts,
}

/// Counts messages that have left `session` undelivered. The caller marks the session as changed.
pub(crate) fn count_undelivered(
    ledger: &mut Option<ShardLedger>,
    session: &mut Session,
    reason: Reason,
    messages: u64,
) {
    let Some(ledger) = ledger.as_mut().filter(|_| messages > 0) else { return };
    *ledger.undelivered.entry(reason).or_default() += messages;
    *session.ledger.exceptions.get_or_insert_default().undelivered.entry(reason).or_default() += messages;
    session.rows.queue_row_dirty = true;
}

impl Session {
    /// The options with which a bridge last used this session.
    #[must_use]
    pub fn bridge_options(&self) -> Option<BridgeOptions> {
        self.ledger.exceptions.as_ref()?.bridge
    }

    /// The outcomes of the queue's messages.
    #[must_use]
    pub fn account(&self) -> Account {
        let QueueLedgerDetails { undelivered, never_queued, .. } =
            self.ledger.exceptions.as_deref().cloned().unwrap_or_default();
        let accepted =
            (self.queue.next_sequence() - FIRST_SEQUENCE).saturating_sub(self.ledger.uncounted) + never_queued;
        let queued = self.queue.len();
        let delivered = accepted.saturating_sub(queued + undelivered.values().sum::<u64>());
        Account { accepted, delivered, queued, undelivered }
    }

    /// Whether the backlog exceeds a lowered limit, so that the queue drops new messages instead of old ones.
    #[must_use]
    pub fn exceeds_lowered_limit(&self) -> bool {
        let (messages, bytes) = self.waiting();
        self.ledger.is_over_limit && (messages > self.limits.messages || bytes > self.limits.bytes)
    }

    pub(crate) fn change_limits(&mut self, limits: QueueLimits, has_ledger: bool) {
        if has_ledger && self.limits != limits {
            let is_over_limit = self.queue.len() > limits.messages || self.queue.bytes() > limits.bytes;
            self.rows.queue_row_dirty |=
                std::mem::replace(&mut self.ledger.is_over_limit, is_over_limit) != is_over_limit;
        }
        self.limits = limits;
    }

    pub(crate) fn skip_sequences(&mut self, count: u64, has_ledger: bool) {
        self.queue.skip_sequences(count);
        self.ledger.uncounted += if has_ledger { count } else { 0 };
    }
}

impl Shard {
    /// Whether the shard records arrival times, keeps dead letters and counts undelivered messages.
    #[must_use]
    pub fn has_ledger(&self) -> bool {
        self.ledger.is_some()
    }

    /// The arrival time of the shard's last message.
    #[must_use]
    pub fn last_arrival(&self) -> Option<Wall> {
        self.last_arrival_time().map(ArrivalTime::wall)
    }

    /// The number of undelivered messages by reason, summed over all queues of the shard.
    #[must_use]
    pub fn undelivered(&self) -> ReasonCounts {
        self.ledger.as_ref().map(|ledger| ledger.undelivered.clone()).unwrap_or_default()
    }

    pub(crate) fn enable_ledger(&mut self) {
        if self.ledger.is_some() {
            return;
        }
        self.ledger = Some(ShardLedger::default());
        let finished =
            |session: &Session| (session.id, session.queue.next_sequence() - FIRST_SEQUENCE - session.queue.len());
        let mut used: Vec<_> = self.sessions.values().map(finished).filter(|(_, count)| *count > 0).collect();
        used.sort_unstable();
        for (id, count) in used {
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            session.ledger.uncounted = count;
            session.rows.queue_row_dirty = true;
            mark_dirty(&mut self.dirty_sessions, session);
        }
    }

    /// Removes a queue entry and counts it as undelivered. Returns false if the entry has already left the queue.
    pub(crate) fn remove_entry_as_undelivered(&mut self, queue: SessionId, sequence: u64, reason: Reason) -> bool {
        let Some(session) = self.sessions.get_mut(&queue) else { return false };
        let was_queued = remove_queue_entry(session, sequence, &mut self.totals, false);
        count_undelivered(&mut self.ledger, session, reason, was_queued.into());
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
        was_queued
    }

    pub(crate) fn count_unqueued(&mut self, id: SessionId, reason: Reason, messages: u64) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        count_undelivered(&mut self.ledger, session, reason, messages);
        session.ledger.exceptions.get_or_insert_default().never_queued += messages;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn set_bridge_options(&mut self, id: SessionId, options: BridgeOptions) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.ledger.exceptions.get_or_insert_default().bridge = Some(options);
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }

    pub(crate) fn set_own_expiry(&mut self, client_id: &str, epoch: u64) {
        let Some(id) = self.session_id_by_client(client_id) else { return };
        let Some(session) = self.sessions.get_mut(&id).filter(|session| session.epoch == epoch) else { return };
        session.ledger.has_own_expiry = true;
        session.rows.queue_row_dirty = true;
        mark_dirty(&mut self.dirty_sessions, session);
    }
}
