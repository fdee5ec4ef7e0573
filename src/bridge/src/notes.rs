//! What a bridge notes about itself at this broker, in retained messages on topics of its own: so it is durable, and another
//! node of a cluster that takes the bridge over has it too.

use crate::BridgeHost;
use crate::memory::{RemoteMemory, VALUE_PARTS};
use crate::opening::NotedFilters;
use crate::task::BridgeTask;
use nightjar_base::Tick;
use nightjar_broker::{
    BridgeSessionState, Handle, bridge_session_topic, bridge_state_topic, bridge_subscriptions_topic,
    bridge_values_topic,
};
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// How often a node without a quorum checks whether it still runs the bridge.
const QUORUM_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long values wait to be noted, in milliseconds, and how many bytes of notes a millisecond of waiting allows.
const VALUES_INTERVAL_MS: u64 = 1_000;
const BYTES_PER_MS: u64 = 64;

/// A topic at this broker on which a bridge publishes retained messages about itself.
pub(super) struct BridgeTopic {
    host: Arc<dyn BridgeHost>,
    handle: Handle,
    bridge: String,
    pub(super) topic: String,
}

impl BridgeTopic {
    /// What is retained on it.
    pub(super) fn read(&self) -> Option<Vec<u8>> {
        self.handle.retained_payload(&self.topic).map(|(payload, _)| payload)
    }

    /// Publishes filters; without any the topic is deleted.
    pub(super) async fn note(&self, filters: &NotedFilters) {
        let text = if filters.is_empty() { String::new() } else { serde_json::json!(filters).to_string() };
        if !text.is_empty() || self.read().is_some() {
            self.publish(text.as_bytes()).await;
        }
    }

    /// Publishes only if this node runs the bridge. Otherwise it would overwrite the state that the new owner has
    /// published.
    pub(super) async fn publish(&self, state: &[u8]) {
        let runs = loop {
            match self.host.runs_bridge(&self.bridge) {
                Some(runs) => break runs,
                None => task::sleep(QUORUM_RETRY_INTERVAL).await,
            }
        };
        if runs {
            let mut message = Message::new(&self.topic, &[], state);
            (message.qos, message.retain) = (QoS::AtLeastOnce, true);
            self.handle.publish(message).await;
        }
    }
}

/// Notes what the remote has on its topics: soon, but never faster than the notes are worth.
#[derive(Debug, Default)]
pub(super) struct ValueNotes {
    next_at: Tick,
}

impl ValueNotes {
    /// Writes what has changed, if it is time.
    pub(super) fn write(&mut self, handle: &Handle, bridge: &str, memory: &mut crate::memory::RemoteValues, now: Tick) {
        if now < self.next_at {
            return;
        }
        let mut bytes = 0;
        for (part, values) in memory.take_changed() {
            handle.note(&bridge_values_topic(bridge, part), &values);
            bytes += values.len() as u64;
        }
        if bytes > 0 {
            self.next_at = now.plus_millis(VALUES_INTERVAL_MS + bytes / BYTES_PER_MS);
        }
    }
}

impl BridgeTask {
    pub(super) fn state_topic(&self) -> BridgeTopic {
        let bridge = &self.config.bridge;
        self.topic_here(bridge.notification_topic.clone().unwrap_or_else(|| bridge_state_topic(&bridge.name)))
    }

    /// The topic here that holds the filters that the bridge has subscribed to at the remote.
    pub(super) fn subscriptions_topic(&self) -> BridgeTopic {
        self.topic_here(bridge_subscriptions_topic(&self.config.bridge.name))
    }

    fn session_topic(&self) -> BridgeTopic {
        self.topic_here(bridge_session_topic(&self.config.bridge.name))
    }

    fn topic_here(&self, topic: String) -> BridgeTopic {
        let (host, handle) = (Arc::clone(&self.host), self.handle.clone());
        BridgeTopic { host, handle, bridge: self.config.bridge.name.clone(), topic }
    }

    /// Publishes at this broker that the bridge is offline. [`Relay::announce_if_ready`](crate::relay::Relay) publishes that
    /// it is online.
    pub(super) async fn publish_offline(&self) {
        if self.config.bridge.notifications {
            self.state_topic().publish(b"0").await;
        }
    }

    /// Notes what is known of the session at the remote, all but the values.
    pub(super) async fn note_session(&self) {
        self.session_topic().publish(self.memory.to_text().as_bytes()).await;
    }

    /// Notes what the remote has on its topics, after a connection.
    pub(super) fn note_values(&mut self) {
        ValueNotes::default().write(&self.handle, &self.config.bridge.name, &mut self.memory.values, self.clock.tick());
    }

    /// Reads what this node, or the last owner of the bridge, has noted.
    pub(super) fn restore_memory(&mut self, queue: &BridgeSessionState) {
        let mut memory = RemoteMemory::default();
        if let Some(text) = self.session_topic().read() {
            memory.read(&text, queue);
        }
        for part in 0..VALUE_PARTS {
            let topic = bridge_values_topic(&self.config.bridge.name, part);
            if let Some((values, _)) = self.handle.retained_payload(&topic) {
                memory.values.read(part, &values);
            }
        }
        self.memory = memory;
    }

    /// Deletes what is retained at this broker about the bridge.
    pub(super) async fn clear_notes(&self) {
        self.state_topic().publish(b"").await;
        self.subscriptions_topic().note(&NotedFilters::new()).await;
        let values = (0..VALUE_PARTS).map(|part| self.topic_here(bridge_values_topic(&self.config.bridge.name, part)));
        for topic in [self.session_topic()].into_iter().chain(values).filter(|topic| topic.read().is_some()) {
            topic.publish(b"").await;
        }
    }
}
