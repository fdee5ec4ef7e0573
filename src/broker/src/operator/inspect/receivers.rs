//! The subscribers and the last publisher of a topic.
//!
//! Each node reports the clients that are connected to it. All nodes know the offline sessions, so only one reports them.

use crate::core::names::{is_shortened, shorten};
use crate::core::outbound::subscriber::Subscriber;
use crate::observe::topics::{API_CLIENT_ID, WILL_CLIENT_ID};
use crate::operator::OperatorHandle;
use crate::operator::inspect::findings::MAX_LISTED_ITEMS;
use nightjar_base::Wall;
use nightjar_diagnostics::{Fact, Finding, Findings, IncidentKind, Publisher};
use nightjar_mqtt::topic;
use std::sync::Arc;

/// How many subscribers get the full delivery check in one query.
const MAX_EXAMINED_SUBSCRIBERS: usize = 10_000;
/// How many subscribers are counted in one query, over all of its topics.
const MAX_COUNTED_SUBSCRIBERS: usize = 200_000;

impl OperatorHandle {
    /// Returns the subscribers of a topic that this node is responsible for reporting, and the topic's total number of
    /// subscribers.
    fn subscribers_to_report(&self, name: &str, include_offline: bool) -> (Vec<Arc<Subscriber>>, usize) {
        let mut all = self.subscribers_for_query(None, Some(name));
        let known = all.len();
        all.retain(|subscriber| {
            subscriber.client().is_some() || (include_offline && subscriber.remote_incarnation().is_none())
        });
        (all, known)
    }

    /// Adds findings for a few of the topic's subscribers that have a delivery problem, and for a few that have none.
    /// The other subscribers are only counted.
    pub(super) fn add_receiver_findings(&self, findings: &mut Findings, name: &str, include_offline: bool) {
        let (mut all, _) = self.subscribers_to_report(name, include_offline);
        all.sort_by(|one, other| one.client_id.cmp(&other.client_id));
        let others = &mut findings.other_receivers;
        let mut listed = [0, 0];
        for (number, subscriber) in all.iter().enumerate() {
            if number >= MAX_EXAMINED_SUBSCRIBERS && subscriber.may_receive(name) {
                others.unexamined += 1;
                continue;
            }
            let fact = Fact::Receiver(subscriber.client_id.to_string(), self.check_delivery_to(subscriber, name));
            let has_problem = fact.is_ok() == Some(false);
            if listed[usize::from(has_problem)] < MAX_LISTED_ITEMS {
                listed[usize::from(has_problem)] += 1;
                findings.state.push(Finding::new(fact, None, Some(shorten(&subscriber.client_id).into_owned())));
            } else if has_problem {
                others.hindered += 1;
            } else {
                others.served += 1;
            }
        }
    }

    /// For each topic, the number of authorized subscribers that this node reports; `None` if there are too many to count.
    #[must_use]
    pub fn count_receivers(&self, names: &[String], include_offline: bool) -> Vec<Option<usize>> {
        let mut counted = 0;
        let count = |name: &String| {
            if counted > MAX_COUNTED_SUBSCRIBERS || is_shortened(name) || topic::validate_name(name.as_bytes()).is_err()
            {
                return None;
            }
            let (own, known) = self.subscribers_to_report(name, include_offline);
            counted += known;
            Some(own.iter().filter(|subscriber| subscriber.may_receive(name)).count())
        };
        names.iter().map(count).collect()
    }

    /// The last publisher on a topic at this node, if it is still known.
    pub(super) fn last_publisher_finding(&self, name: &str) -> Option<Finding> {
        let (client, at) = self.broker.topic_activity.last_publisher(name)?;
        let client_id = self.client_by_hash(client);
        let fact = Fact::Published(publisher_from_client_id(client_id.as_deref()));
        Some(Finding::new(fact, Some(at), client_id.filter(|id| id != API_CLIENT_ID && id != WILL_CLIENT_ID)))
    }

    /// The last message on this node that matched a filter. For a filter with wildcards, only topics with current
    /// traffic are searched.
    #[must_use]
    pub fn last_match(&self, filter: &str) -> Option<Finding> {
        let inner = topic::parse_filter(filter).ok()?.filter;
        let mut last: Option<(Wall, String, Option<String>)> = None;
        if topic::has_wildcard(inner) {
            self.broker.topic_activity.for_each_live_topic(|name, live| {
                if topic::matches(inner, name) && last.as_ref().is_none_or(|(at, ..)| *at < live.last_message_at) {
                    last = Some((live.last_message_at, name.to_owned(), Some(live.last_client_id.to_string())));
                }
            });
        } else if let Some((client, at)) = self.broker.topic_activity.last_publisher(inner) {
            last = Some((at, inner.to_owned(), self.client_by_hash(client)));
        }
        let (at, name, client_id) = last?;
        Some(Finding::new(Fact::Matched(publisher_from_client_id(client_id.as_deref()), name), Some(at), None))
    }

    /// The client ID with this hash, if that client is connected, has a session or disconnected recently.
    fn client_by_hash(&self, hash: u64) -> Option<String> {
        let topics = &self.broker.topic_activity;
        let mut found =
            [API_CLIENT_ID, WILL_CLIENT_ID].into_iter().find(|name| topics.hash(name) == hash).map(str::to_owned);
        self.broker.registry.for_each(|client| {
            if found.is_none() && topics.hash(&client.client_id) == hash {
                found = Some(client.client_id.to_string());
            }
        });
        let offline = || {
            let session = self
                .broker
                .routes
                .persistent_subscribers()
                .find(|subscriber| topics.hash(&subscriber.client_id) == hash);
            session.map(|subscriber| subscriber.client_id.to_string())
        };
        found.or_else(offline).or_else(|| {
            let mut disconnected = None;
            self.broker.incidents.for_each_example(|client_id, run| {
                if disconnected.is_none() && run.kind == IncidentKind::Disconnected && topics.hash(client_id) == hash {
                    disconnected = Some(client_id.to_owned());
                }
            });
            disconnected
        })
    }
}

fn publisher_from_client_id(client_id: Option<&str>) -> Publisher {
    match client_id {
        Some(API_CLIENT_ID) => Publisher::AdminApi,
        Some(WILL_CLIENT_ID) => Publisher::Will,
        Some(client_id) => Publisher::Client(client_id.to_owned()),
        None => Publisher::Unknown,
    }
}
