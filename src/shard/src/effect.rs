//! The effects of an applied operation, which the broker acts on.

use crate::assignments::Holder;
use nightjar_base::{SessionId, Wall};
use nightjar_dynsec::Applied;
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use std::sync::Arc;

/// One consequence of an applied op.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// A connection was attached to its session.
    Attached {
        /// The session that the connection now has.
        session: SessionId,
        /// The session's client identifier.
        client_id: Arc<str>,
        /// The ID of the process that has the connection.
        incarnation: u64,
        /// The number that identifies the connection.
        epoch: u64,
        /// Whether the session existed before.
        present: bool,
    },
    /// A connection was not attached, because its session is connected to another process, has an unpublished will, or
    /// belongs to another user.
    NotAttached {
        /// The ID of the process that has the connection.
        incarnation: u64,
        /// The number that identifies the connection.
        epoch: u64,
    },
    /// A message was added to a session's queue.
    Queued {
        /// The session.
        session: SessionId,
        /// The new entry.
        entry: Entry,
    },
    /// A message was added to the queue of a shared subscription.
    QueuedForGroup(Box<GroupEntry>),
    /// The result of a member's request for messages of a shared subscription.
    Taken(Box<TakeResult>),
    /// A message of a shared subscription was returned to the queue, for another member to take.
    Returned {
        /// The shared subscription's full filter, `$share/group/filter`.
        share: Arc<str>,
        /// The message's sequence in the queue.
        sequence: u64,
    },
    /// A client's PUBREC is stored durably, so the broker may send PUBREL.
    PubrecReceived {
        /// The session, or the shared subscription's queue.
        session: SessionId,
        /// The sequence of the queue entry.
        sequence: u64,
        /// The member that holds the message of a shared subscription.
        holder: Option<Box<Holder>>,
    },
    /// A client's PUBREL is stored durably, so the broker may send PUBCOMP.
    InboundReleased {
        /// The session.
        session: SessionId,
        /// The packet identifier that is free again.
        packet_id: u16,
    },
    /// A queue dropped an existing entry or rejected a new message.
    Dropped {
        /// The session, or the shared subscription's queue.
        session: SessionId,
        /// The sequence of the removed entry. `None` if the new message was dropped, because that message never got a
        /// sequence.
        sequence: Option<u64>,
        /// Why the message was dropped.
        reason: DropReason,
    },
    /// The session has ended, with its queue and subscriptions.
    Ended {
        /// The session.
        session: SessionId,
        /// The session's client identifier.
        client_id: Arc<str>,
        /// The session's filters as the client sent them. The broker removes their routes.
        subscriptions: Vec<Arc<str>>,
    },
    /// A subscription was added or replaced, through any node. Emitted only in a cluster.
    Subscribed {
        /// The session.
        session: SessionId,
        /// The filter, as it was subscribed.
        filter: Arc<str>,
        /// The subscription's options.
        options: SubscriptionOptions,
    },
    /// A subscription was removed from a session that still exists. Emitted only in a cluster.
    Unsubscribed {
        /// The session.
        session: SessionId,
        /// The filter, as it was subscribed.
        filter: Arc<str>,
    },
    /// The session's connection was closed, or the broker process that had the connection has ended. Emitted only in a
    /// cluster.
    Detached {
        /// The session.
        session: SessionId,
        /// The session's client identifier.
        client_id: Arc<str>,
        /// The ID of the process that had the connection.
        incarnation: u64,
        /// The number that identifies the connection.
        epoch: u64,
    },
    /// Commands that change users, groups or roles were applied or rejected.
    UsersChanged(Box<Applied>),
    /// A shared subscription with a hash-based strategy routed a message to a member whose session ended before the
    /// message was sent. The broker should deliver the message to another member.
    Orphaned {
        /// The session that has ended.
        session: SessionId,
        /// The message. Its sequence is `u64::MAX` if it was never queued.
        entry: Box<Entry>,
    },
    /// A replay has added old messages to a session's queue. A [`Self::Queued`] follows for each of them.
    Replayed {
        /// The session.
        session: SessionId,
        /// The number of messages.
        count: u64,
    },
    /// A stream has a new message.
    Recorded {
        /// The stream.
        stream: SessionId,
        /// The message's offset.
        offset: u64,
        /// The message.
        message: Arc<Message>,
    },
    /// These keys of the administrative key-value table were written or removed.
    RecordsChanged(Box<[Arc<str>]>),
}

/// A message that was put into the queue of a shared subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupEntry {
    /// The ID of the shared subscription's queue.
    pub queue: SessionId,
    /// The shared subscription's full filter, `$share/group/filter`.
    pub share: Arc<str>,
    /// The new queue entry.
    pub entry: Entry,
    /// The member that the message is assigned to, if any.
    pub holder: Option<Holder>,
    /// The process whose connected members should take the message, or 0 for any process.
    pub incarnation: u64,
}

impl GroupEntry {
    /// Whether this is the first entry that the queue has ever had.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.entry.sequence == crate::queue::FIRST_SEQUENCE
    }
}

/// The result of a member's request for messages of a shared subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeResult {
    /// The ID of the shared subscription's queue.
    pub queue: SessionId,
    /// The shared subscription's full filter, `$share/group/filter`.
    pub share: Arc<str>,
    /// The member that requested the messages.
    pub holder: Holder,
    /// For each requested message: its sequence, its packet identifier, and whether it was assigned to the member.
    pub entries: Vec<(u64, u16, bool)>,
}

/// Why a queue dropped a message. The broker counts every reason except `Expired` as a queue overflow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// The queue reached its message limit.
    Messages,
    /// The queue reached its byte limit.
    Bytes,
    /// The message alone exceeds the queue's byte limit.
    TooLarge,
    /// The message expired.
    Expired,
}

/// One message in a session's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's position in the queue. Sequences are never reused.
    pub sequence: u64,
    /// The message, or an empty placeholder if `pubrec_received` is set, because the PUBLISH is then never sent again.
    pub message: Arc<Message>,
    /// The quality of service of this delivery.
    pub qos: QoS,
    /// The retain flag of this delivery.
    pub retain: bool,
    /// The subscription identifiers to send along; `None` if there are none.
    pub identifiers: Option<Arc<[u32]>>,
    /// `$share/group/filter`, if the message was routed through a shared subscription.
    pub share: Option<Arc<str>>,
    /// Whether PUBREC was received, so that the broker sends PUBREL and never resends the PUBLISH.
    pub pubrec_received: bool,
}

/// A deadline that has passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Due {
    /// A will is due. The broker must publish it, then submit the operation `WillDone`.
    Will {
        /// The session.
        session: SessionId,
        /// The session's client identifier.
        client_id: Arc<str>,
        /// The number of the connection that registered the will.
        epoch: u64,
        /// The will.
        message: Arc<Message>,
    },
    /// A session's expiry interval has passed. The broker must submit the operation `Expire`.
    Expired {
        /// The session.
        session: SessionId,
        /// The session's client identifier.
        client_id: Arc<str>,
        /// When the session expired.
        expires: Wall,
    },
    /// Messages in a queue have expired. The broker must submit the operation `DropExpired`.
    Messages {
        /// The session, or the shared subscription's queue.
        session: SessionId,
    },
    /// A retained message has expired. The broker must submit the operation `RemoveRetained`.
    Retained {
        /// The topic.
        topic: Arc<str>,
        /// The log index at which the message was retained.
        index: u64,
    },
}
