//! Classifies the topics under `$SYS`, and keeps their current values in memory. `sys` and `presence` publish them.

use nightjar_mqtt::{Message, topic};
use nightjar_policy::bridge_of;
use nightjar_shard::Stored;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The prefix of the topics that report whether a client is connected.
pub(crate) const PRESENCE_TOPIC_PREFIX: &str = "$SYS/broker/connection/client/";

/// Whether clients may not publish on `topic`. As in mosquitto, all of `$SYS` is reserved, except the state topics of
/// bridges that connect to this broker.
pub(crate) fn is_reserved_topic(topic: &str) -> bool {
    (topic == "$SYS" || topic.starts_with("$SYS/")) && bridge_of(topic).is_none()
}

/// Whether `topic` reports a client's presence. One node publishes it for the whole cluster.
pub(crate) fn is_presence_topic(topic: &str) -> bool {
    topic.starts_with(PRESENCE_TOPIC_PREFIX)
}

/// The prefix of the topics for client events in EMQX's format.
pub(crate) const EMQX_EVENT_TOPIC_PREFIX: &str = "$SYS/brokers/";

/// The prefix of the topics for alert notifications. One node publishes them for the whole cluster.
pub(crate) const ALERT_TOPIC_PREFIX: &str = "$SYS/broker/alerts/";

/// Whether each node of a cluster has its own values on this topic, so that they are not forwarded.
pub(crate) fn is_node_local(topic: &str) -> bool {
    is_reserved_topic(topic)
        && !is_presence_topic(topic)
        && !topic.starts_with(EMQX_EVENT_TOPIC_PREFIX)
        && !topic.starts_with(ALERT_TOPIC_PREFIX)
}

/// The current value of each `$SYS` topic.
#[derive(Default)]
pub(crate) struct SysTopics(RwLock<BTreeMap<Arc<str>, Arc<Message>>>);

impl SysTopics {
    /// The values whose topics match `filter`.
    pub(crate) fn messages_matching(&self, filter: &str) -> Vec<Arc<Message>> {
        let values = self.0.read();
        values.iter().filter(|(name, _)| topic::matches(filter, name)).map(|(_, value)| Arc::clone(value)).collect()
    }

    /// Sets the value of a `$SYS` topic. Returns the message to publish if the value has changed.
    pub(crate) fn set(&self, name: &str, value: &str) -> Option<Arc<Message>> {
        let mut values = self.0.write();
        if values.get(name).is_some_and(|old| old.payload() == value.as_bytes()) {
            return None;
        }
        let mut message = Message::new(name, &[], value.as_bytes());
        message.retain = true;
        let message = Arc::new(message);
        values.insert(name.into(), Arc::clone(&message));
        Some(message)
    }

    /// The number of topics.
    pub(crate) fn len(&self) -> usize {
        self.0.read().len()
    }
}

/// The number and total size of the retained presence messages, as far as this node knows.
#[derive(Default)]
pub(crate) struct PresenceTopics {
    topic_count: AtomicU64,
    total_bytes: AtomicU64,
}

impl PresenceTopics {
    /// Raises the store's limits, so that presence messages do not count against them.
    pub(crate) fn raise_retained_limits(&self, limits: Stored) -> Stored {
        let retained = limits.retained.saturating_add(self.topic_count.load(Ordering::Relaxed));
        Stored {
            retained,
            retained_bytes: limits.retained_bytes.saturating_add(self.total_bytes.load(Ordering::Relaxed)),
            ..limits
        }
    }

    /// Counts a message of `size` bytes that replaces one of `old_size`. Only one thread calls this.
    pub(crate) fn count_replaced_message(&self, old_size: Option<usize>, size: usize) {
        let (topics, bytes) = (self.topic_count.load(Ordering::Relaxed), self.total_bytes.load(Ordering::Relaxed));
        self.set_totals(
            topics + u64::from(old_size.is_none()),
            bytes.saturating_sub(old_size.unwrap_or(0) as u64) + size as u64,
        );
    }

    /// Replaces the totals after a recount.
    pub(crate) fn set_totals(&self, topics: u64, bytes: u64) {
        self.topic_count.store(topics, Ordering::Relaxed);
        self.total_bytes.store(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_published_only_when_it_changes() {
        let tree = SysTopics::default();
        assert!(tree.set("$SYS/broker/uptime", "1 seconds").is_some());
        assert!(tree.set("$SYS/broker/uptime", "1 seconds").is_none());
        assert!(tree.set("$SYS/broker/uptime", "2 seconds").is_some());
        assert_eq!(tree.messages_matching("$SYS/#").len(), 1);
        assert!(tree.messages_matching("#").is_empty());
    }
}
