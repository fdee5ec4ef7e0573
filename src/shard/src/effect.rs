//! The effects of an applied operation, for the broker to act on now that the operation is durable.

use crate::assignments::Holder;
use nightjar_base::{SessionId, Wall};
use nightjar_dynsec::Applied;
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use std::sync::Arc;

/// One consequence of an applied op.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// An `Attach` was applied.
    Attached {
        /// The session that the connection now has.
        session: SessionId,
        /// Its client identifier.
        client_id: Arc<str>,
        /// The incarnation of the connection.
        incarnation: u64,
        /// The connection's epoch.
        epoch: u64,
        /// Whether the session existed before.
        present: bool,
    },
    /// An attachment was ignored: the session is at another incarnation, owes a will, or is another user's.
    NotAttached {
        /// The incarnation of the connection.
        incarnation: u64,
        /// The connection's epoch.
        epoch: u64,
    },
    /// A message is in the session's queue.
    Queued {
        /// The session.
        session: SessionId,
        /// The new entry.
        entry: Entry,
    },
    /// A message is in the queue of a shared subscription.
    QueuedForGroup(Box<GroupEntry>),
    /// The answer to a member that asked for messages of a shared subscription.
    Taken(Box<TakeResult>),
    /// A message of a shared subscription waits again.
    Returned {
        /// `$share/group/filter`.
        share: Arc<str>,
        /// Its place in the queue.
        sequence: u64,
    },
    /// PUBREC is durable: PUBREL may be sent.
    PubrecReceived {
        /// The session, or the shared subscription's queue.
        session: SessionId,
        /// The entry.
        sequence: u64,
        /// The member that holds the message of a shared subscription.
        holder: Option<Box<Holder>>,
    },
    /// PUBREL is durable: PUBCOMP may be sent.
    InboundReleased {
        /// The session.
        session: SessionId,
        /// The packet identifier that is free again.
        packet_id: u16,
    },
    /// A message was dropped from a queue, or never got in.
    Dropped {
        /// The session, or the shared subscription's queue.
        session: SessionId,
        /// The removed entry; `None` if the new message was dropped, which never got a sequence.
        sequence: Option<u64>,
        /// Why.
        reason: DropReason,
    },
    /// The session has ended, with its queue and subscriptions.
    Ended {
        /// The session.
        session: SessionId,
        /// Its client identifier.
        client_id: Arc<str>,
        /// Its filters, as they were subscribed: routes to remove.
        subscriptions: Vec<Arc<str>>,
    },
    /// On a replica: a subscription was made or replaced, by whichever node.
    Subscribed {
        /// The session.
        session: SessionId,
        /// The filter, as it was subscribed.
        filter: Arc<str>,
        /// The subscription's options.
        options: SubscriptionOptions,
    },
    /// On a replica: a subscription was removed, and the session stays.
    Unsubscribed {
        /// The session.
        session: SessionId,
        /// The filter, as it was subscribed.
        filter: Arc<str>,
    },
    /// In a cluster: the session's connection has ended, by itself or with its incarnation.
    Detached {
        /// The session.
        session: SessionId,
        /// Its client identifier.
        client_id: Arc<str>,
        /// The incarnation that the connection was at.
        incarnation: u64,
        /// The connection's epoch.
        epoch: u64,
    },
    /// Users, groups or roles were changed, or commands that would do so were refused.
    UsersChanged(Box<Applied>),
    /// A message of a hash strategy was queued just before its session ended, or arrived just after that. Another member
    /// of the shared subscription should get it.
    Orphaned {
        /// The session that has ended.
        session: SessionId,
        /// The message. Its sequence is `u64::MAX` if it was never queued.
        entry: Box<Entry>,
    },
    /// A stream has new messages.
    Recorded,
    /// The key-value table has changed.
    RecordsChanged,
}

/// A message that was put into the queue of a shared subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupEntry {
    /// The queue.
    pub queue: SessionId,
    /// `$share/group/filter`.
    pub share: Arc<str>,
    /// The entry.
    pub entry: Entry,
    /// The member that has it.
    pub holder: Option<Holder>,
    /// The process whose members should take it; 0 for any.
    pub incarnation: u64,
}

impl GroupEntry {
    /// Whether the queue begins with it.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.entry.sequence == crate::queue::FIRST_SEQUENCE
    }
}

/// The result of `Take`: which messages of a shared subscription the member got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeResult {
    /// The queue.
    pub queue: SessionId,
    /// `$share/group/filter`.
    pub share: Arc<str>,
    /// The member.
    pub holder: Holder,
    /// Sequence and packet identifier of each message that it asked for, and whether it got it.
    pub entries: Vec<(u64, u16, bool)>,
}

/// Why a queue dropped a message. The broker counts all but `Expired` as a full queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// The queue had as many messages as it may have.
    Messages,
    /// The queue had no room for its bytes.
    Bytes,
    /// It is larger than the whole queue may be.
    TooLarge,
    /// It had expired.
    Expired,
}

/// One message in a session's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its position in the session's order; never reused.
    pub sequence: u64,
    /// The message. Of an entry that is `received` only an empty one: it is never sent again.
    pub message: Arc<Message>,
    /// The quality of service of this delivery.
    pub qos: QoS,
    /// The retain flag of this delivery.
    pub retain: bool,
    /// The subscription identifiers to send along; `None` if there are none.
    pub identifiers: Option<Arc<[u32]>>,
    /// `$share/group/filter`, if it came by a shared subscription.
    pub share: Option<Arc<str>>,
    /// Whether PUBREC was received: PUBREL follows, never PUBLISH.
    pub pubrec_received: bool,
}

/// A deadline that has passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Due {
    /// Publish this will, then submit `WillDone`.
    Will {
        /// The session.
        session: SessionId,
        /// Its client identifier.
        client_id: Arc<str>,
        /// The epoch of the connection that left the will.
        epoch: u64,
        /// The will.
        message: Arc<Message>,
    },
    /// A session's expiry interval has passed: `Expire`.
    Expired {
        /// The session.
        session: SessionId,
        /// Its client identifier.
        client_id: Arc<str>,
        /// When it expired.
        expires: Wall,
    },
    /// Messages in a queue have expired: `DropExpired`.
    Messages {
        /// The session, or the shared subscription's queue.
        session: SessionId,
    },
    /// A retained message has expired: `Forget`.
    Retained {
        /// The topic.
        topic: Arc<str>,
        /// The index at which it was retained.
        index: u64,
    },
}
