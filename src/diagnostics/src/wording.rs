//! The text of each check and fact. A check is a clause, and a fact is one or more sentences.

use crate::cause::Reason;
use crate::delivery::{Check, Delivery, Presence};
use crate::finding::{Denial, Fact, Incident, IncidentKind, Login, Permission, Publisher};
use crate::names::{messages, named};
use crate::queue::{Queue, WhenFull, queue_settings};
use nightjar_base::Owner;
use nightjar_policy::Verdict;
use nightjar_telemetry::plain;
use std::fmt::{Display, Formatter, Result};

/// The placeholder file name of access rules that come from a client's credentials. It is not printed, because the
/// rule's text already names that source.
const CREDENTIALS_RULE_SOURCE: &str = "credentials";

impl Display for WhenFull {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(match self {
            Self::DropOldest => "the oldest messages are dropped",
            Self::DropNewest => "new messages are dropped",
            Self::RefusePublisher => "publishers are refused",
            Self::Disconnect => "the next message disconnects the client",
        })
    }
}

impl Display for Reason {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::PublishDenied => f.write_str("not authorized to publish"),
            Self::SubscribeDenied => f.write_str("not authorized to subscribe"),
            Self::Limit(setting) => write!(f, "{setting} was reached"),
            Self::InvalidPayload => f.write_str("the payload is marked as UTF-8 but is not valid UTF-8"),
            Self::InvalidFilter => f.write_str("the filter is malformed, too long or has too many levels"),
            Self::NodeFailed(None) => f.write_str("its node failed"),
            Self::NodeFailed(Some(node)) => write!(f, "its node {} failed", named(node)),
            Self::Logged(_, message) => f.write_str(&plain(message)),
        }
    }
}

impl Display for Check {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Client(Presence::Here) => f.write_str("connected"),
            Self::Client(Presence::Node(node)) => write!(f, "connected to node {node}"),
            Self::Client(Presence::Offline) => f.write_str("offline, with a persistent session"),
            Self::NoSubscription(count) => write!(f, "no subscription matches the topic (the client has {count})"),
            Self::Suspended(filters, Verdict { why, .. }) => {
                let filters = filters.join(", ");
                write!(f, "the client's roles do not allow {filters}, so the subscription is suspended ({why})")
            }
            Self::Subscribed(filters) => {
                let filters: Vec<_> = filters.iter().map(|(filter, qos)| format!("{filter} at QoS {qos}")).collect();
                f.write_str(&filters.join(", "))
            }
            Self::OnlyShared => f.write_str("a shared subscription delivers each message to only one member"),
            Self::SharedQueueFull(queue) => {
                write!(f, "the shared subscription's queue is full ({}): {}", messages(queue.messages), queue.when_full)
            }
            Self::NoLocal => f.write_str("the client does not receive its own messages"),
            Self::Authorized(verdict) | Self::Denied(verdict) => f.write_str(&rule_and_reason(verdict)),
            Self::DependsOnCredentials(verdict) => {
                write!(
                    f,
                    "delivery depends on the permissions in the client's credentials; {}",
                    rule_and_reason(verdict)
                )
            }
            Self::RemoteConnection(node) => write!(f, "the connection state is available only on node {node}"),
            Self::Qos0Subscription => {
                f.write_str("QoS 0 messages are not queued for offline clients (session.queue_qos0)")
            }
            Self::Qos0NotQueued => {
                f.write_str("messages published at QoS 0 are not queued while the client is offline")
            }
            Self::OfflineQueue { queue, messages, bytes } => {
                write!(f, "{} ({bytes} bytes", queued_phrase(*messages))?;
                match messages.saturating_sub(queue.messages) {
                    0 => f.write_str(")"),
                    uncounted => write!(f, "; {uncounted} in flight or expired)"),
                }?;
                if queue.is_full { write!(f, " and the queue is full: {}", queue.when_full) } else { Ok(()) }
            }
            Self::StorageLimit => f.write_str("the broker has reached its total queue limit or is low on disk space"),
            Self::Outbox { bytes, is_slow: true } => write!(f, "the client {}", slow_reader_phrase(*bytes)),
            Self::Outbox { bytes, is_slow: false } => write!(f, "{bytes} unsent bytes"),
            Self::Window { in_flight, size } => {
                write!(f, "{in_flight} of at most {size} messages are in flight")?;
                let resumes = ": delivery resumes when the client acknowledges a message";
                if in_flight >= size { f.write_str(resumes) } else { Ok(()) }
            }
            Self::QueueFull(queue) => {
                write!(f, "{} and the queue is full: {}", queued_phrase(queue.messages), queue.when_full)
            }
            Self::Backlog(None) => f.write_str("the client's backlog is delivered first"),
            Self::Backlog(Some(count)) => write!(f, "a backlog of {} is delivered first", messages(*count as u64)),
            Self::PacketSize(limit) => {
                write!(f, "packets above {limit} bytes exceed the client's Maximum Packet Size and are dropped")
            }
        }
    }
}

impl Delivery {
    /// Summarizes in one line whether the subscriber would receive a message.
    #[must_use]
    pub fn summary(&self) -> String {
        match (self.failure(), self.first_blocking_check().or_else(|| self.caveats().next())) {
            (Some(check), _) => format!("{}: {check}", check.name()),
            (None, Some(check)) => caveat_summary(check.name(), check),
            (None, None) => "all delivery checks pass".to_owned(),
        }
    }
}

/// The one-line verdict for a delivery in which the check `name` blocks some messages.
#[must_use]
pub fn caveat_summary(name: &str, detail: impl Display) -> String {
    format!("deliverable with a caveat ({name}): {detail}")
}

impl Display for Fact {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Connected { since, user, address, listener, version, published } => write!(
                f,
                "Connected since {}{}, from {address} on listener {listener}, using MQTT {version}. \
                 The client has sent {} to the broker.",
                since.to_date_time(),
                optional_phrase("as", user),
                messages(*published)
            ),
            Self::LastMessage => f.write_str("The client published its last message."),
            Self::ConnectedElsewhere => f.write_str("The client is connected to another node."),
            Self::Offline(Some(at)) => {
                write!(f, "The client is offline. Its session expires at {}.", at.to_date_time())
            }
            Self::Offline(None) => f.write_str("The client is offline. Its session never expires."),
            Self::SessionEnded => f.write_str("The client's session has just ended."),
            Self::NoSubscriptions => f.write_str("The client has no subscriptions."),
            Self::Subscription(filter, qos, permission) => {
                write!(f, "Subscribed to {} with QoS {qos}, {permission}.", named(filter))
            }
            Self::MoreSubscriptions(count) => write!(f, "Subscriptions not listed: {count}."),
            Self::Sent(0) => f.write_str("The broker has sent no messages on this connection."),
            Self::Sent(count) => write!(f, "The broker has sent {} on this connection.", messages(*count)),
            Self::Throttled { client_id, limits, until } => write!(
                f,
                "The client {} is throttled: it has exceeded {}, so the broker delays its messages until {}.",
                named(client_id),
                if limits.is_empty() {
                    "a former rate limit".to_owned()
                } else {
                    format!("the rate limit of {}", limits.join(" or "))
                },
                until.to_date_time()
            ),
            Self::NoQueue => f.write_str("The client has no queue."),
            Self::Queued(0) => f.write_str("No messages are queued."),
            Self::Queued(count) => write!(f, "{}.", queued_phrase(*count)),
            Self::QueueFull(name, queue) => {
                write!(f, "The queue is full with {}: {}.", messages(queue.messages), overflow_phrase(name, queue))
            }
            Self::SlowReader(bytes) => write!(f, "The client {}.", slow_reader_phrase(*bytes)),
            Self::WindowFull { in_flight, size, queued } => write!(
                f,
                "The in-flight window is full ({in_flight} of {size}), with {queued} more queued. \
                 Check that the client acknowledges messages."
            ),
            Self::SharedQueue(filter, queue) => {
                write!(f, "The queue of the shared subscription {} has {}", named(filter), messages(queue.messages))?;
                if queue.is_full {
                    write!(f, " and is full: {}.", overflow_phrase(filter, queue))
                } else {
                    f.write_str(".")
                }
            }
            Self::MemberQueue(client_id, count) => write!(
                f,
                "The member {} has {} in its own queue. With a hash strategy, no other member receives them.",
                named(client_id),
                messages(*count)
            ),
            Self::Client { client_id, user, address, since } => {
                let (user, since) = (optional_phrase("as", user), since.to_date_time());
                write!(f, "{} has been connected{user} from {address} since {since}.", named(client_id))
            }
            Self::MoreClients => f.write_str("More clients match. See the client list."),
            Self::User(name, login) => write!(f, "The user {} {login}.", named(name)),
            Self::Retained(bytes) => write!(f, "New subscribers receive a retained message of {bytes} bytes."),
            Self::Receiver(client_id, delivery) => write_receiver(f, client_id, delivery),
            Self::Published(publisher) => write!(f, "{publisher} published last."),
            Self::Matched(publisher, topic) => write!(f, "{publisher} published last on {}.", named(topic)),
            Self::Incident(incident) => incident.fmt(f),
        }
    }
}

impl Display for Permission {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Bridge => f.write_str("as configured in the bridge's rules"),
            Self::Allowed(verdict) => write!(f, "which is allowed: {}", rule_or_reason(verdict)),
            Self::PartlyDenied(topic, verdict) => {
                write!(f, "but some topics are denied, such as {}: {}", named(topic), rule_or_reason(verdict))
            }
            Self::Denied(verdict) => write!(f, "but not authorized to receive messages: {}", rule_or_reason(verdict)),
        }
    }
}

impl Display for Login {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Allowed => f.write_str("can log in"),
            Self::OnlyAs(client_id) => write!(f, "can log in only with the client ID {}", named(client_id)),
            Self::Refused(error) => write!(f, "cannot log in: {error}"),
            Self::Inactive => f.write_str("exists, but dynamic security is disabled"),
        }
    }
}

impl Display for Publisher {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Client(client_id) => f.write_str(&named(client_id)),
            Self::AdminApi => f.write_str("The admin API"),
            Self::Will => f.write_str("The broker (sending a client's last will)"),
            Self::Unknown => f.write_str("An unknown client"),
        }
    }
}

impl Display for Incident {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let who = self.client.as_deref().map_or_else(|| "An unidentified client".to_owned(), named);
        let (count, were) = (messages(self.count), if self.count == 1 { "was" } else { "were" });
        let times = match self.count {
            1 => String::new(),
            count => format!(" {count} times since {}", self.since.to_date_time()),
        };
        let (on, origin) = (
            optional_phrase("on", &self.topic),
            optional_phrase("from", &self.host) + &optional_phrase("as", &self.user),
        );
        match self.kind {
            IncidentKind::PublishRefused => write!(f, "{who} was refused{times} when trying to publish{on}"),
            IncidentKind::SubscribeRefused => {
                write!(f, "{who} was refused{times} when trying to subscribe{}", optional_phrase("to", &self.topic))
            }
            IncidentKind::QueueRefused => write!(f, "{count} for {who} {were} rejected at publish time"),
            IncidentKind::Dropped => write!(f, "{count}{on} for {who} {were} dropped"),
            IncidentKind::ConnectRefused => write!(f, "{who} failed to connect{origin}{times}"),
            IncidentKind::Disconnected => write!(f, "The connection of {who}{origin} ended{times}"),
        }?;
        write!(f, ": {}", self.reason)?;
        if let Some(Denial { verdict, qos, retain }) = &self.denial {
            let qos = qos.map_or_else(String::new, |qos| format!(" at QoS {}", qos as u8));
            let retain = if *retain { " with the retain flag" } else { "" };
            write!(f, "{qos}{retain} ({})", rule_or_reason(verdict))?;
        }
        f.write_str(".")
    }
}

fn write_receiver(f: &mut Formatter<'_>, client_id: &str, delivery: &Delivery) -> Result {
    let (who, outcome) = match Owner::bridge_name(client_id) {
        Some(bridge) => (format!("The bridge {}", named(bridge)), "accepts this topic for forwarding"),
        None if delivery.checks.contains(&Check::Client(Presence::Here)) => (named(client_id), "receives this topic"),
        None => (named(client_id), "is offline. QoS 1 and 2 messages are queued"),
    };
    match (delivery.first_blocking_check(), delivery.notable_caveat()) {
        (Some(Check::Denied(verdict)), _) => {
            write!(f, "{who} is subscribed, but is not authorized to receive this topic: {}.", rule_or_reason(verdict))
        }
        (Some(check), _) => write!(f, "{who} is subscribed, but {check}."),
        (None, Some(check)) => write!(f, "{who} {outcome}, but {check}."),
        (None, None) => write!(f, "{who} {outcome}."),
    }
}

/// Returns ` PREPOSITION NAME`, or an empty string if there is no name.
fn optional_phrase(preposition: &str, name: &Option<String>) -> String {
    name.as_deref().map_or_else(String::new, |name| format!(" {preposition} {}", named(name)))
}

fn queued_phrase(count: u64) -> String {
    format!("{} {} queued", messages(count), if count == 1 { "is" } else { "are" })
}

fn slow_reader_phrase(bytes: usize) -> String {
    format!("reads too slowly ({bytes} unsent bytes), so QoS 0 messages are dropped")
}

fn overflow_phrase(name: &str, queue: &Queue) -> String {
    format!("{} ({})", queue.when_full, queue_settings(name, queue.is_stored))
}

/// Formats the access rule that decided `verdict`, with the rule's location.
fn format_rule(verdict: &Verdict) -> Option<String> {
    verdict.rule.as_ref().map(|rule| match rule.line {
        0 if &*rule.file == CREDENTIALS_RULE_SOURCE => rule.text.clone(),
        0 => format!("{}: {}", rule.file, rule.text),
        line => format!("{}:{line}: {}", rule.file, rule.text),
    })
}

fn rule_or_reason(verdict: &Verdict) -> String {
    format_rule(verdict).unwrap_or_else(|| verdict.why.clone())
}

fn rule_and_reason(verdict: &Verdict) -> String {
    format_rule(verdict).map_or_else(|| verdict.why.clone(), |rule| format!("{rule}; {}", verdict.why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_base::Wall;
    use nightjar_mqtt::QoS;

    #[test]
    fn a_denied_publish_names_the_client_the_topic_and_the_reason() {
        let mut incident = Incident::new(IncidentKind::PublishRefused, Reason::PublishDenied, 2, Wall(0));
        (incident.client, incident.topic) = (Some("press 1".into()), Some("hall/temp".into()));
        let verdict = Verdict { allowed: false, rule: None, why: "no rule allows it".into() };
        incident.denial = Some(Denial::new(verdict, Some(QoS::ExactlyOnce), true));
        assert_eq!(
            incident.to_string(),
            "\"press 1\" was refused 2 times since 1970-01-01T00:00:00.000Z when trying to publish on hall/temp: \
             not authorized to publish at QoS 2 with the retain flag (no rule allows it)."
        );
    }

    #[test]
    fn the_summary_prefers_a_failure_to_a_full_queue_and_a_full_queue_to_a_caveat() {
        let full = Check::QueueFull(Queue::new(1, true, WhenFull::DropOldest, true));
        let mut delivery = Delivery { checks: vec![Check::Client(Presence::Here)] };
        assert_eq!(delivery.summary(), "all delivery checks pass");
        for (check, start) in [
            (Check::NoLocal, "deliverable with a caveat (no local): "),
            (full, "deliverable with a caveat (queue): 1 message is queued and the queue is full"),
            (Check::PacketSize(9), "deliverable with a caveat (queue): "),
            (Check::StorageLimit, "limits: "),
        ] {
            delivery.checks.push(check);
            assert!(delivery.summary().starts_with(start), "{}", delivery.summary());
        }
    }
}
