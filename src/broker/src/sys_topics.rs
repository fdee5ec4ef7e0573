//! Classifies the topics under `$SYS`, and keeps their current values in memory. `sys` and `presence` publish them.

use nightjar_mqtt::{Message, topic};
use nightjar_policy::bridge_of;
use nightjar_shard::Stored;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The prefix of the topics that report whether a client is connected.
pub(crate) const PRESENCE_PREFIX: &str = "$SYS/broker/connection/client/";

/// Whether clients may not publish on `topic`: `$SYS`, except the states of bridges that connect here, as in mosquitto.
pub(crate) fn is_reserved_topic(topic: &str) -> bool {
    (topic == "$SYS" || topic.starts_with("$SYS/")) && bridge_of(topic).is_none()
}

/// Whether `topic` reports a client's presence. One node publishes it for the whole cluster.
pub(crate) fn is_presence(topic: &str) -> bool {
    topic.starts_with(PRESENCE_PREFIX)
}

/// The prefix of the topics for client events in EMQX's format.
pub(crate) const EMQX_PREFIX: &str = "$SYS/brokers/";

/// The prefix of the topics for alert notifications. One node publishes them for the whole cluster.
pub(crate) const ALERT_PREFIX: &str = "$SYS/broker/alerts/";

/// Whether each node of a cluster has its own values on this topic, so that they are not forwarded.
pub(crate) fn is_node_local(topic: &str) -> bool {
    is_reserved_topic(topic)
        && !is_presence(topic)
        && !topic.starts_with(EMQX_PREFIX)
        && !topic.starts_with(ALERT_PREFIX)
}

/// The current value of each `$SYS` topic.
#[derive(Default)]
pub(crate) struct SysTopics(RwLock<BTreeMap<Arc<str>, Arc<Message>>>);

impl SysTopics {
    /// The values whose topics match `filter`.
    pub(crate) fn matching(&self, filter: &str) -> Vec<Arc<Message>> {
        let values = self.0.read();
        values.iter().filter(|(name, _)| topic::matches(filter, name)).map(|(_, value)| Arc::clone(value)).collect()
    }

    /// Sets a value. Returns the message to publish if it has changed.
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
    topics: AtomicU64,
    bytes: AtomicU64,
}

impl PresenceTopics {
    /// Raises the store's limits, so that presence messages do not count against them.
    pub(crate) fn extend_limits(&self, limits: Stored) -> Stored {
        let retained = limits.retained.saturating_add(self.topics.load(Ordering::Relaxed));
        Stored {
            retained,
            retained_bytes: limits.retained_bytes.saturating_add(self.bytes.load(Ordering::Relaxed)),
            ..limits
        }
    }

    /// Counts a message of `size` bytes that replaces one of `old_size`. Only one thread calls this.
    pub(crate) fn replace(&self, old_size: Option<usize>, size: usize) {
        let (topics, bytes) = (self.topics.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed));
        self.set(
            topics + u64::from(old_size.is_none()),
            bytes.saturating_sub(old_size.unwrap_or(0) as u64) + size as u64,
        );
    }

    /// Replaces the totals after a recount.
    pub(crate) fn set(&self, topics: u64, bytes: u64) {
        self.topics.store(topics, Ordering::Relaxed);
        self.bytes.store(bytes, Ordering::Relaxed);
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
        assert_eq!(tree.matching("$SYS/#").len(), 1);
        assert!(tree.matching("#").is_empty());
    }
}
