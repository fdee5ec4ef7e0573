//! The types of the fields of operations. They are stored formats, so their fields must never change.

use crate::assignments::Holder;
use nightjar_base::{Overflow, SessionId, ShardId};
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The rarely used fields of [`Op::Publish`](super::Op::Publish).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishDetails {
    /// The deduplication ID and the message's digest, if the publication may be repeated: see
    /// [`Op::EnqueueOnce`](super::Op::EnqueueOnce).
    pub publication: Option<(PublicationId, u64)>,
    /// Copies of the message with other expiry times, each with its recipients.
    pub variants: Vec<(Arc<Message>, Vec<Target>)>,
    /// The shared subscriptions that receive the message.
    pub groups: Vec<GroupTarget>,
    /// The token under which queue space was reserved for the message, or 0 if none was. See
    /// [`Shard::reserve`](crate::Shard::reserve).
    pub reservation_token: u64,
}

/// A shared subscription that gets a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupTarget {
    /// The shared subscription's full filter, `$share/group/filter`.
    pub share: Arc<str>,
    /// The QoS at which the message was published.
    pub qos: QoS,
    /// The current limits of the group's queue.
    pub limits: QueueLimits,
    /// The member to assign the message to, if one has room in its send window.
    pub holder: Option<Holder>,
    /// The process whose connected members should take the message, or 0 for any process. Used only if `holder` is
    /// `None`.
    pub incarnation: u64,
}

/// The deduplication ID of a QoS 2 message or will, which may be published again after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicationId {
    /// The publishing session, which may be in another shard.
    pub session: (ShardId, SessionId),
    /// The number of the publication within the session: the packet identifier, or a number for a will.
    pub number: u64,
}

/// A will: the message that is published when a connection ends without a normal DISCONNECT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Will {
    /// The message, including its QoS and retain flag.
    pub message: Arc<Message>,
    /// Will delay interval in seconds.
    pub delay: u32,
}

impl Will {
    /// The seconds from disconnect until the will is due: its delay or the session's `expiry`, whichever is shorter
    /// [MQTT-3.1.2-8], [MQTT-3.1.3-9].
    #[must_use]
    pub fn due_after(&self, expiry: u32) -> u32 {
        self.delay.min(expiry)
    }
}

/// A subscription as the client requested it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// The filter as sent, `$share/…/` included.
    pub filter: Arc<str>,
    /// The subscription's options.
    pub options: SubscriptionOptions,
    /// Whether to send the matching retained messages. If they are already being sent, the sending restarts from the
    /// first topic.
    pub replay: bool,
}

/// One session that gets a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The session.
    pub session: SessionId,
    /// The quality of service of this delivery.
    pub qos: QoS,
    /// The retain flag of this delivery.
    pub retain: bool,
    /// The subscription identifiers to send along.
    pub identifiers: Vec<u32>,
    /// `$share/group/filter`, if the message was routed through a shared subscription.
    pub share: Option<Arc<str>>,
}

/// A retained message to queue for a session that has subscribed. It is delivered with the retain flag set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedDelivery {
    /// The message.
    pub message: Arc<Message>,
    /// The quality of service of this delivery.
    pub qos: QoS,
    /// The subscription identifiers to send along.
    pub identifiers: Vec<u32>,
}

/// The bounds of one session's queue; `u64::MAX` is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueLimits {
    /// The maximum number of waiting entries.
    pub messages: u64,
    /// The maximum total size of the waiting entries, in bytes.
    pub bytes: u64,
    /// The policy for a full queue.
    pub policy: Overflow,
}

impl QueueLimits {
    /// Limits that never restrict a queue.
    pub const UNLIMITED: Self = Self { messages: u64::MAX, bytes: u64::MAX, policy: Overflow::DropNewest };
}
