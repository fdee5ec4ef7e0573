//! The facts about a client, user, address or topic.

use crate::cause::{Cause, Reason};
use crate::delivery::Delivery;
use crate::queue::Queue;
use nightjar_base::Wall;
use nightjar_mqtt::QoS;
use nightjar_policy::Verdict;
use serde::{Deserialize, Serialize};

/// At least this many similar disconnections count as a problem.
const REPEATED_DISCONNECT_THRESHOLD: u64 = 3;

/// The category of a finding. Findings are sorted in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "with doc comments, the schema would list each value as a separate type")]
pub enum Category {
    Connection,
    Session,
    Clients,
    Published,
    Retained,
    Subscriptions,
    Matched,
    Receivers,
    Queue,
    Dropped,
    RefusedSubscribe,
    RefusedPublish,
    RefusedConnect,
    Disconnected,
    // A category that this release does not know, reported by a node of a later release.
    #[serde(other)]
    #[cfg_attr(feature = "openapi", schemars(skip))]
    Other,
}

/// The result of checking a subscription against the access rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permission {
    /// The subscription belongs to a bridge without access restrictions.
    Bridge,
    /// The client may receive all matching topics.
    Allowed(Verdict),
    /// The client may not receive some matching topics, such as this one.
    PartlyDenied(String, Verdict),
    /// The client may receive nothing.
    Denied(Verdict),
}

/// Whether a dynamic security user can log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Login {
    /// The user can log in with any client ID.
    Allowed,
    /// The user can log in only with this client ID.
    OnlyAs(String),
    /// The user cannot log in. Contains the authentication error.
    Refused(String),
    /// Dynamic security is disabled.
    Inactive,
}

/// The origin of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Publisher {
    /// The client with this ID.
    Client(String),
    /// The admin API.
    AdminApi,
    /// The broker, sending a last will.
    Will,
    /// A client that is no longer known.
    Unknown,
}

/// The access rule that currently denies a refused request. The rules may have changed since the request was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The decision.
    pub verdict: Verdict,
    /// The lowest denied QoS, if another QoS is allowed.
    pub qos: Option<QoS>,
    /// Whether only retained messages are denied.
    pub retain: bool,
}

impl Denial {
    /// Describes a denial.
    #[must_use]
    pub fn new(verdict: Verdict, qos: Option<QoS>, retain: bool) -> Self {
        Self { verdict, qos, retain }
    }
}

/// The kind of incident that happened to a client, such as a refusal or a dropped message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IncidentKind {
    /// The client's connection was refused.
    ConnectRefused,
    /// The client's connection ended.
    Disconnected,
    /// The client's PUBLISH was refused.
    PublishRefused,
    /// The client's SUBSCRIBE was refused.
    SubscribeRefused,
    /// A message for the client was dropped.
    Dropped,
    /// A publisher was refused because this client's queue was full.
    QueueRefused,
}

/// One or more similar incidents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incident {
    /// The kind of incident.
    pub kind: IncidentKind,
    /// The reason for the incident.
    pub reason: Reason,
    /// The number of occurrences.
    pub count: u64,
    /// The time of the first occurrence.
    pub since: Wall,
    /// The client ID or the filter of a shared subscription.
    pub client: Option<String>,
    /// The client's user.
    pub user: Option<String>,
    /// The client's address, without the port.
    pub host: Option<String>,
    /// The topic or filter.
    pub topic: Option<String>,
    /// The deciding access rule.
    pub denial: Option<Denial>,
}

impl Incident {
    /// An incident without details.
    #[must_use]
    pub fn new(kind: IncidentKind, reason: Reason, count: u64, since: Wall) -> Self {
        Self { kind, reason, count, since, client: None, user: None, host: None, topic: None, denial: None }
    }

    /// Whether this is an ordinary disconnection.
    fn is_routine(&self) -> bool {
        self.kind == IncidentKind::Disconnected
            && !matches!(self.reason, Reason::NodeFailed(_))
            && (self.count < REPEATED_DISCONNECT_THRESHOLD
                || matches!(self.reason, Reason::Logged(Cause::ClientDisconnected, _)))
    }
}

/// One observation about a client, user, address or topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fact {
    /// The client is connected to this node.
    Connected {
        /// The start of the connection.
        since: Wall,
        /// The authenticated user.
        user: Option<String>,
        /// The client's address.
        address: String,
        /// The listener's name.
        listener: String,
        /// The MQTT version.
        version: &'static str,
        /// The number of messages that the client has published.
        published: u64,
    },
    /// The client has published a message. `Finding::at` has the time of the last one.
    LastMessage,
    /// The client is connected to another node.
    ConnectedElsewhere,
    /// The client is offline. Contains the expiry time of its session, if there is one.
    Offline(Option<Wall>),
    /// The client's session ended while it was being examined.
    SessionEnded,
    /// The client has no subscriptions.
    NoSubscriptions,
    /// A subscription: its filter, QoS and permission.
    Subscription(String, u8, Permission),
    /// The number of subscriptions that are not listed.
    MoreSubscriptions(usize),
    /// The number of messages sent to the client on this connection.
    Sent(u64),
    /// The client has no queue.
    NoQueue,
    /// The number of messages queued for the client.
    Queued(u64),
    /// The queue of the named client is full.
    QueueFull(String, Queue),
    /// The client reads so slowly that QoS 0 messages are dropped. Contains the unsent bytes.
    SlowReader(usize),
    /// The client's in-flight window is full.
    WindowFull {
        /// Unacknowledged messages.
        in_flight: usize,
        /// The maximum number of unacknowledged messages.
        size: usize,
        /// The number of messages that wait for a free slot in the window.
        queued: u64,
    },
    /// The queue of the shared subscription with this filter.
    SharedQueue(String, Queue),
    /// The client ID and queue length of one member of a shared subscription that uses a hash strategy.
    MemberQueue(String, u64),
    /// A connected client of the user or address in question.
    Client {
        /// The client ID.
        client_id: String,
        /// The authenticated user.
        user: Option<String>,
        /// The client's address.
        address: String,
        /// The start of the connection.
        since: Wall,
    },
    /// More clients match than are listed.
    MoreClients,
    /// A dynamic security user.
    User(String, Login),
    /// The topic has a retained message with a payload of this size.
    Retained(usize),
    /// A subscriber of the topic, by client ID.
    Receiver(String, Delivery),
    /// The last publisher on the topic.
    Published(Publisher),
    /// The last message that matched a filter: its publisher and topic.
    Matched(Publisher, String),
    /// A past event.
    Incident(Incident),
    /// A rate limit delays the client's messages.
    Throttled {
        /// The client's ID.
        client_id: String,
        /// Describes each limit that applies to the client, and where it is set.
        limits: Vec<String>,
        /// The end of the last pause.
        until: Wall,
    },
}

impl Fact {
    /// The category of this fact.
    #[must_use]
    pub(crate) fn category(&self) -> Category {
        match self {
            Self::Connected { .. } | Self::Throttled { .. } => Category::Connection,
            Self::ConnectedElsewhere | Self::Offline(_) | Self::SessionEnded => Category::Session,
            Self::NoSubscriptions | Self::Subscription(..) | Self::MoreSubscriptions(_) => Category::Subscriptions,
            Self::Sent(_) | Self::Matched(..) => Category::Matched,
            Self::NoQueue
            | Self::Queued(_)
            | Self::QueueFull(..)
            | Self::SlowReader(_)
            | Self::WindowFull { .. }
            | Self::MemberQueue(..)
            | Self::SharedQueue(..) => Category::Queue,
            Self::Client { .. } | Self::MoreClients | Self::User(..) => Category::Clients,
            Self::Retained(_) => Category::Retained,
            Self::Receiver(..) => Category::Receivers,
            Self::Published(_) | Self::LastMessage => Category::Published,
            Self::Incident(incident) => match incident.kind {
                IncidentKind::ConnectRefused => Category::RefusedConnect,
                IncidentKind::Disconnected => Category::Disconnected,
                IncidentKind::PublishRefused => Category::RefusedPublish,
                IncidentKind::SubscribeRefused => Category::RefusedSubscribe,
                IncidentKind::Dropped | IncidentKind::QueueRefused => Category::Dropped,
            },
        }
    }

    /// `Some(true)` if the fact shows normal operation, `Some(false)` if it shows a problem, and otherwise `None`.
    #[must_use]
    pub fn is_ok(&self) -> Option<bool> {
        match self {
            Self::Connected { .. } | Self::Client { .. } | Self::Published(_) => Some(true),
            Self::QueueFull(..) | Self::SlowReader(_) | Self::WindowFull { .. } | Self::Throttled { .. } => Some(false),
            Self::Subscription(_, _, permission) => {
                Some(matches!(permission, Permission::Bridge | Permission::Allowed(_)))
            }
            Self::Sent(count) => (*count > 0).then_some(true),
            Self::SharedQueue(_, queue) if queue.is_full => Some(false),
            Self::Queued(messages) | Self::SharedQueue(_, Queue { messages, .. }) => (*messages == 0).then_some(true),
            Self::User(_, Login::Inactive) => None,
            Self::User(_, login) => Some(!matches!(login, Login::Refused(_))),
            Self::Receiver(_, delivery) if delivery.first_blocking_check().is_some() => Some(false),
            Self::Receiver(_, delivery) => delivery.notable_caveat().is_none().then_some(true),
            Self::Incident(incident) => (!incident.is_routine()).then_some(false),
            Self::LastMessage
            | Self::ConnectedElsewhere
            | Self::Offline(_)
            | Self::SessionEnded
            | Self::NoSubscriptions
            | Self::MoreSubscriptions(_)
            | Self::NoQueue
            | Self::MemberQueue(..)
            | Self::MoreClients
            | Self::Retained(_)
            | Self::Matched(..) => None,
        }
    }
}

/// A fact, with its time and the client that it concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The fact.
    pub fact: Fact,
    /// The time of the last occurrence; `None` for current state.
    pub at: Option<Wall>,
    /// The ID of the client that this finding concerns, which the dashboard links to.
    pub client_id: Option<String>,
}

impl Finding {
    /// Creates a finding with a time or a client. [`From<Fact>`] creates one with neither.
    #[must_use]
    pub fn new(fact: Fact, at: Option<Wall>, client_id: Option<String>) -> Self {
        Self { fact, at, client_id }
    }
}

impl From<Fact> for Finding {
    fn from(fact: Fact) -> Self {
        Self::new(fact, None, None)
    }
}

/// Counts of the subscribers of a topic that are not listed individually. Nodes exchange this type, so the field names
/// must not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherReceivers {
    /// Subscribers that receive the topic.
    pub served: usize,
    /// Subscribers with a delivery problem.
    pub hindered: usize,
    /// Authorized subscribers that were not checked further.
    pub unexamined: usize,
}

/// Everything that one node knows about a client, user, address or topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Whether the client in question is connected to this node. For a user or address, whether any of its clients is.
    pub is_here: bool,
    /// Whether this node knows the client, user, address or topic in question.
    pub is_known: bool,
    /// The findings that describe the current state, as opposed to past events.
    pub state: Vec<Finding>,
    /// The findings about past events on this node.
    pub events: Vec<Finding>,
    /// Events of stored sessions and queues, which every node records.
    pub replicated: Vec<Finding>,
    /// For a client, the topic filters of those subscriptions that the findings list.
    pub filters: Vec<String>,
    /// For a topic, the counts of the subscribers that the findings do not list individually.
    pub other_receivers: OtherReceivers,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_unclean_disconnects_and_node_failures_are_problems() {
        let is_ok =
            |reason, count| Fact::Incident(Incident::new(IncidentKind::Disconnected, reason, count, Wall(0))).is_ok();
        let logged = |cause| Reason::Logged(cause, "any text".into());
        assert_eq!(is_ok(logged(Cause::ClientDisconnected), 100), None);
        assert_eq!(is_ok(logged(Cause::SlowClient), 2), None);
        assert_eq!(is_ok(logged(Cause::SlowClient), 3), Some(false));
        assert_eq!(is_ok(Reason::NodeFailed(None), 1), Some(false));
    }
}
