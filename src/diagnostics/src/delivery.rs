//! The checks that decide whether a message on a topic reaches a subscriber.

use crate::queue::{Queue, WhenFull};
use nightjar_policy::Verdict;

/// Where a subscriber is connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The client is connected to this node.
    Here,
    /// The client is connected to the named node.
    Node(String),
    /// The client is not connected.
    Offline,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Check {
    /// Where the client is connected.
    Client(Presence),
    /// None of the client's subscriptions matches the topic. Contains the number of subscriptions.
    NoSubscription(usize),
    /// These subscription filters match the topic, but the client's roles no longer allow them.
    Suspended(Vec<String>, Verdict),
    /// The client's subscriptions that match the topic, each as its filter and QoS.
    Subscribed(Vec<(String, u8)>),
    /// Only shared subscriptions match.
    OnlyShared,
    /// A matching shared subscription has a full queue.
    SharedQueueFull(Queue),
    /// All matching subscriptions have the No Local option.
    NoLocal,
    /// The access rules allow delivery.
    Authorized(Verdict),
    /// The access rules deny delivery.
    Denied(Verdict),
    /// The access rules deny delivery, but the offline client's credentials may allow it.
    DependsOnCredentials(Verdict),
    /// The client is connected to the named node, and only that node knows the state of the connection.
    RemoteConnection(String),
    /// The client is offline and its subscription has QoS 0, so nothing is queued.
    Qos0Subscription,
    /// The client is offline, so messages published at QoS 0 are not queued.
    Qos0NotQueued,
    /// The queue of an offline client.
    OfflineQueue {
        /// The state of the queue.
        queue: Queue,
        /// All stored messages, including those in flight.
        messages: u64,
        /// The total size of the stored messages.
        bytes: u64,
    },
    /// The broker has reached its total queue limit or is low on disk space.
    StorageLimit,
    /// The send buffer of the connection.
    Outbox {
        /// Unsent bytes.
        bytes: usize,
        /// Whether QoS 0 messages are being dropped.
        is_slow: bool,
    },
    /// The in-flight window of the connection.
    Window {
        /// Unacknowledged messages.
        in_flight: usize,
        /// The maximum number of unacknowledged messages.
        size: usize,
    },
    /// The queue of a connected client is full.
    QueueFull(Queue),
    /// Older messages are delivered first. Contains their number, if it is known.
    Backlog(Option<usize>),
    /// The client's Maximum Packet Size.
    PacketSize(usize),
}

impl Check {
    /// The check's name, which the admin API returns in the field `what`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Client(_) => "client",
            Self::NoSubscription(_) | Self::Suspended(..) | Self::Subscribed(_) => "subscription",
            Self::OnlyShared => "shared",
            Self::NoLocal => "no local",
            Self::Authorized(_) | Self::Denied(_) | Self::DependsOnCredentials(_) => "rights",
            Self::RemoteConnection(_) => "connection",
            Self::Qos0NotQueued => "quality",
            Self::SharedQueueFull(_)
            | Self::Qos0Subscription
            | Self::OfflineQueue { .. }
            | Self::QueueFull(_)
            | Self::Backlog(_) => "queue",
            Self::StorageLimit => "limits",
            Self::Outbox { .. } => "outbox",
            Self::Window { .. } => "window",
            Self::PacketSize(_) => "packet size",
        }
    }

    /// Whether a message passes; `None` if that depends on the message or on what the client does.
    #[must_use]
    pub fn passes(&self) -> Option<bool> {
        match self {
            Self::Client(Presence::Here | Presence::Node(_)) | Self::Subscribed(_) | Self::Authorized(_) => Some(true),
            Self::NoSubscription(_)
            | Self::Suspended(..)
            | Self::Denied(_)
            | Self::Qos0Subscription
            | Self::StorageLimit => Some(false),
            Self::OfflineQueue { queue, .. } if !queue.is_full => Some(true),
            Self::OfflineQueue { queue, .. } => (queue.when_full != WhenFull::DropOldest).then_some(false),
            Self::Outbox { is_slow, .. } => (!is_slow).then_some(true),
            Self::Window { in_flight, size } => (in_flight < size).then_some(true),
            Self::Client(Presence::Offline)
            | Self::OnlyShared
            | Self::SharedQueueFull(_)
            | Self::NoLocal
            | Self::DependsOnCredentials(_)
            | Self::RemoteConnection(_)
            | Self::Qos0NotQueued
            | Self::QueueFull(_)
            | Self::Backlog(_)
            | Self::PacketSize(_) => None,
        }
    }

    fn is_full_queue(&self) -> bool {
        match self {
            Self::SharedQueueFull(queue) | Self::QueueFull(queue) | Self::OfflineQueue { queue, .. } => queue.is_full,
            _ => false,
        }
    }
}

/// All checks between a topic and a subscriber, in the order in which the broker applies them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    /// The result of each check.
    pub checks: Vec<Check>,
}

impl Delivery {
    /// The first check that blocks every message.
    #[must_use]
    pub fn failure(&self) -> Option<&Check> {
        self.checks.iter().find(|check| check.passes() == Some(false))
    }

    /// Returns the first check that blocks every message. If there is none, returns a check that found a full queue,
    /// because a full queue also loses messages.
    pub(crate) fn first_blocking_check(&self) -> Option<&Check> {
        self.failure().or_else(|| self.checks.iter().find(|check| check.is_full_queue()))
    }

    /// The checks that block only some messages, in reverse order.
    pub(crate) fn caveats(&self) -> impl Iterator<Item = &Check> {
        self.checks.iter().rev().filter(|check| check.passes().is_none())
    }

    /// The last of the [`Self::caveats`] that is worth showing in a list of subscribers. Caveats that are common to
    /// many subscribers are skipped.
    pub(crate) fn notable_caveat(&self) -> Option<&Check> {
        self.caveats().find(|check| !matches!(check, Check::Client(_) | Check::Qos0NotQueued | Check::NoLocal))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offline_client_delivery(when_full: WhenFull) -> Delivery {
        let queue = Check::OfflineQueue { queue: Queue::new(2, true, when_full, true), messages: 2, bytes: 9 };
        Delivery { checks: vec![Check::Client(Presence::Offline), queue, Check::Qos0NotQueued] }
    }

    #[test]
    fn a_full_queue_is_an_obstacle_even_if_it_accepts_new_messages() {
        let delivery = offline_client_delivery(WhenFull::DropOldest);
        assert_eq!((delivery.failure(), delivery.first_blocking_check()), (None, Some(&delivery.checks[1])));
        let delivery = offline_client_delivery(WhenFull::DropNewest);
        assert_eq!(delivery.failure(), Some(&delivery.checks[1]));
    }
}
