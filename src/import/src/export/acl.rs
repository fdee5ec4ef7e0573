//! Fills in what mosquitto's ACL checks need and Nightjar does not store.
//!
//! mosquitto sends a retained message only if its publisher may still write the topic. It resends a PUBREL only if the
//! client may read the message's topic.

use crate::db::write::Publisher;
use nightjar_mqtt::{QoS, SubscriptionOptions};
use nightjar_policy::{Acl, Name, Policy, Request, Subject};
use nightjar_router::Router;
use std::path::Path;

/// The client ID of a publisher whose ID no rule depends on. It also replaces wildcards in a topic.
const PLACEHOLDER: &str = "nightjar";

pub(super) struct AclIndex {
    policy: Policy,
    /// The users of the `topic` lines that allow writing. `None` stands for anonymous clients.
    writers: Vec<Option<String>>,
    /// Maps a topic to positions in `writers`, counted from 1.
    writers_by_filter: Router<()>,
    /// The filters of the `pattern` lines that allow writing.
    patterns: Vec<String>,
}

impl AclIndex {
    /// Reads mosquitto's ACL file. Without a valid file, everything is allowed.
    pub(super) fn read(path: Option<&Path>) -> Self {
        let acl = path.and_then(|path| Acl::parse("", &nightjar_config::access::read_text(path).ok()?).ok());
        let (mut writers, mut writers_by_filter) = (Vec::new(), Router::new());
        for (user, filter) in acl.iter().flat_map(Acl::writable_topics) {
            writers.push(user.map(str::to_owned));
            writers_by_filter.subscribe(filter, None, writers.len() as u64, &(), SubscriptionOptions::default());
        }
        let patterns = acl.iter().flat_map(Acl::writable_patterns).map(str::to_owned).collect();
        Self { policy: acl.map_or(Policy::Open, Policy::Mosquitto), writers, writers_by_filter, patterns }
    }

    /// A client that may publish to `topic`.
    pub(super) fn find_publisher(&self, topic: &str) -> Option<Publisher> {
        if matches!(self.policy, Policy::Open) {
            return Some(Publisher::default());
        }
        let receivers = self.writers_by_filter.plan(topic, 0).receivers;
        let named = receivers.into_iter().map(|writer| (self.writers[writer.id as usize - 1].as_deref(), PLACEHOLDER));
        let matching = self.patterns.iter().map(|pattern| {
            (placeholder_value(pattern, "%u", topic), placeholder_value(pattern, "%c", topic).unwrap_or(PLACEHOLDER))
        });
        let (user, client_id) = named.chain(matching).find(|&(user, client_id)| {
            let rights = self.policy.rights_from(&Subject { user, client_id, ..Subject::default() }, None);
            rights.allows(Request::Publish { qos: QoS::AtMostOnce, retain: true }, &Name::routed(topic))
        })?;
        Some(Publisher { client_id: client_id.to_owned(), user: user.unwrap_or_default().to_owned(), port: 0 })
    }

    /// A topic that this client may read.
    pub(super) fn readable_topic(&self, user: Option<&str>, client_id: &str) -> String {
        let Policy::Mosquitto(acl) = &self.policy else { return PLACEHOLDER.to_owned() };
        let subject = Subject { user, client_id, ..Subject::default() };
        let rights = self.policy.rights_from(&subject, None);
        let topics = acl.filters_for(&subject).into_iter().map(|filter| filter.replace(['+', '#'], PLACEHOLDER));
        topics.into_iter().find(|topic| rights.receive(topic)).unwrap_or_else(|| PLACEHOLDER.to_owned())
    }
}

/// The text that stands in `topic` where `pattern` has the placeholder.
fn placeholder_value<'t>(pattern: &str, placeholder: &str, topic: &'t str) -> Option<&'t str> {
    pattern.split('/').zip(topic.split('/')).find_map(|(pattern_level, level)| {
        let (before, after) = pattern_level.split_once(placeholder)?;
        level.strip_circumfix(before, after)
    })
}
