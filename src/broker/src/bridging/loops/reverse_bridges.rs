//! Handles two brokers that each have a bridge to the other. A message that matches both bridges should use only one.
//!
//! However, the remote's bridge may rewrite topics, which this broker cannot see, and then the two carry different
//! messages. So a message is first routed to both, and our bridge holds its copy back. If the other copy returns under
//! the same topic, the remote's filter preserves topics, and one bridge suffices from then on. Otherwise, both bridges
//! forward such messages.

use crate::bridging::BridgingHandle;
use crate::core::message::MessageView;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::routes::route::Route;
use nightjar_base::{ClientId, Tick, fnv1a};
use nightjar_mqtt::{QoS, topic};
use nightjar_platform::clock::Clock;
use nightjar_router::{Recipient, Recipients};
use nightjar_telemetry::escape;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum number of messages that are tracked for a pair of bridges. At the limit, all tracked messages are
/// forgotten, and both bridges forward them.
const MAX_TRACKED_MESSAGES: usize = 16_384;

/// Whether the remote's own bridge also carries a message that our bridge is about to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherWay {
    /// The remote's bridge does not carry the message, or uses a lower QoS or another topic.
    None,
    /// The remote's bridge has carried the message, but the resulting topic is not known yet.
    Unknown,
    /// The remote's bridge has delivered the message under the same topic.
    Same,
}

/// The messages with one topic and payload that were routed to both bridges.
#[derive(Debug)]
struct TrackedMessage {
    /// The filter of the remote broker's bridge that matched the messages.
    remote_bridge_filter: Arc<str>,
    routed_at: Tick,
    /// The number of copies that our bridge has yet to send or skip.
    held_copy_count: u32,
}

#[derive(Debug)]
struct BridgePair {
    /// The local client ID and subscriber ID of this broker's bridge.
    own_bridge: (ClientId, u64),
    /// The local client ID and subscriber ID of the remote broker's bridge.
    remote_bridge: (ClientId, u64),
    /// Whether each filter of the remote's bridge preserves topics, where that is known.
    preserves_topics_by_filter: HashMap<Arc<str>, bool>,
    tracked_messages: HashMap<u64, TrackedMessage>,
}

/// The connected pairs of opposite bridges. A pair is one bridge to a remote broker, and that broker's bridge to this
/// broker.
#[derive(Debug, Default)]
pub(crate) struct ReverseBridges {
    pairs: Mutex<Vec<BridgePair>>,
    /// The length of `pairs`, which can be read without taking the lock.
    pair_count: AtomicUsize,
}

fn hash_topic_and_payload((topic, payload): (&str, &[u8])) -> u64 {
    fnv1a(topic.as_bytes().iter().chain(b"\0").chain(payload))
}

fn find_recipient(plan: &Recipients<Arc<Subscriber>>, subscriber: u64) -> Option<&Recipient<Arc<Subscriber>>> {
    plan.receivers.iter().find(|receiver| receiver.handle.id == subscriber)
}

impl ReverseBridges {
    #[inline]
    fn is_empty(&self) -> bool {
        self.pair_count.load(Ordering::Relaxed) == 0
    }

    fn update_pairs<T>(&self, change: impl FnOnce(&mut Vec<BridgePair>) -> T) -> T {
        let mut pairs = self.pairs.lock();
        let changed = change(&mut pairs);
        self.pair_count.store(pairs.len(), Ordering::Relaxed);
        changed
    }

    /// Removes the pairs of a bridge that has disconnected.
    pub(super) fn remove_pairs_of(&self, client_id: &ClientId) {
        self.update_pairs(|pairs| {
            pairs.retain(|pair| pair.own_bridge.0 != *client_id && pair.remote_bridge.0 != *client_id)
        });
    }

    /// Removes one bridge of a pair from the recipients if both lead to the same remote topic. The bridge with the
    /// higher QoS stays, or this broker's bridge on a tie. A message that arrived over one bridge never returns over
    /// the other.
    pub(crate) fn remove_redundant_bridge(&self, plan: &mut Recipients<Arc<Subscriber>>, name: &str, publisher: u64) {
        if self.is_empty() {
            return;
        }
        for BridgePair {
            own_bridge: (_, ours),
            remote_bridge: (_, theirs),
            preserves_topics_by_filter: preserves_topics,
            ..
        } in &*self.pairs.lock()
        {
            let is_same = || preserves_topics.iter().any(|(filter, keeps)| *keeps && topic::matches(filter, name));
            let redundant = match (find_recipient(plan, *ours), find_recipient(plan, *theirs)) {
                _ if publisher == *theirs => *ours,
                _ if publisher == *ours => *theirs,
                (Some(by_ours), Some(by_theirs)) if is_same() && by_theirs.qos > by_ours.qos => *ours,
                (Some(_), Some(_)) if is_same() => *theirs,
                _ => continue,
            };
            plan.receivers.retain(|receiver| receiver.handle.id != redundant);
        }
    }

    /// Tracks a message if it is routed to both bridges of a pair. This broker's bridge may then skip the message, so
    /// the caller must be about to deliver it on exactly this route.
    pub(crate) fn track_routed_message(&self, route: &Route, message: &MessageView<'_>, clock: &Clock) {
        if self.is_empty() {
            return;
        }
        for pair in &mut *self.pairs.lock() {
            let (Some(ours), Some(theirs)) = (
                find_recipient(route.recipients(), pair.own_bridge.1),
                find_recipient(route.recipients(), pair.remote_bridge.1),
            ) else {
                continue;
            };
            let filter = theirs.handle.filters().keys().find(|filter| topic::matches(filter, &route.topic)).cloned();
            let Some(filter) = filter.filter(|filter| pair.preserves_topics_by_filter.get(filter) != Some(&false))
            else {
                continue;
            };
            if pair.tracked_messages.len() >= MAX_TRACKED_MESSAGES {
                pair.tracked_messages.clear();
            }
            let new = TrackedMessage { remote_bridge_filter: filter, routed_at: clock.tick(), held_copy_count: 0 };
            let key = hash_topic_and_payload((&route.topic, message.publish_parts().payload));
            let tracked = pair.tracked_messages.entry(key).or_insert(new);
            // A QoS 0 copy on the remote broker's bridge cannot replace an acknowledged copy on this broker's bridge.
            tracked.held_copy_count += u32::from(theirs.qos >= message.qos.min(ours.qos).min(QoS::AtLeastOnce));
        }
    }

    /// Records a message that arrived from a bridge. Returns whether routes must be recomputed.
    #[inline]
    pub(super) fn record_arrival(&self, subscriber: u64, content: (&str, &[u8])) -> bool {
        if self.is_empty() {
            return false;
        }
        let mut has_changed = false;
        for pair in self.pairs.lock().iter_mut().filter(|pair| !pair.tracked_messages.is_empty()) {
            if (subscriber == pair.own_bridge.1 || subscriber == pair.remote_bridge.1)
                && let Some(tracked) = pair.tracked_messages.get_mut(&hash_topic_and_payload(content))
            {
                has_changed |= pair.preserves_topics_by_filter.insert(Arc::clone(&tracked.remote_bridge_filter), true)
                    != Some(true);
                if tracked.held_copy_count == 0 {
                    pair.tracked_messages.remove(&hash_topic_and_payload(content));
                }
            }
        }
        has_changed
    }

    fn check_reverse_delivery(
        &self,
        ours: &str,
        content: (&str, &[u8]),
        timeout_ms: Option<u64>,
        now: Tick,
    ) -> OtherWay {
        let mut pairs = self.pairs.lock();
        let mut tracking =
            pairs.iter_mut().filter(|pair| &*pair.own_bridge.0 == ours && !pair.tracked_messages.is_empty());
        let Some(pair) = tracking.next() else { return OtherWay::None };
        let key = hash_topic_and_payload(content);
        let Some(tracked) = pair.tracked_messages.get_mut(&key).filter(|tracked| tracked.held_copy_count > 0) else {
            return OtherWay::None;
        };
        let preserves_topics = pair.preserves_topics_by_filter.get(&tracked.remote_bridge_filter).copied();
        if let (None, Some(timeout_ms)) = (preserves_topics, timeout_ms) {
            if now.since(tracked.routed_at) < timeout_ms {
                return OtherWay::Unknown;
            }
            // Keep tracking the message, because the remote may only be slow.
            pair.preserves_topics_by_filter.insert(Arc::clone(&tracked.remote_bridge_filter), false);
        }
        tracked.held_copy_count -= 1;
        if preserves_topics != Some(true) {
            return OtherWay::None;
        }
        if tracked.held_copy_count == 0 {
            pair.tracked_messages.remove(&key);
        }
        OtherWay::Same
    }
}

impl BridgingHandle {
    /// Records a remote broker's report of whether its own bridge is connected to this broker. `ours` is the client ID
    /// of this broker's bridge to that remote, and `theirs` is the client ID of the remote's bridge. The report is
    /// trusted only if the connection of `theirs` comes from the remote's `address`.
    pub fn record_reverse_bridge(&self, ours: &str, theirs: &str, is_connected: bool, address: Option<IpAddr>) {
        let loops = &self.broker.loop_detection;
        let client = self.broker.registry.find(theirs).filter(|client| !client.kind.is_own_bridge());
        let is_same_address =
            client.is_some_and(|client| address.is_some() && client.info.ingress.client_address.ip() == address);
        // Hold the lock during the change, so that neither bridge disconnects unnoticed.
        let connections = loops.bridge_connections.lock();
        let connected = |client_id: &str| Some((ClientId::from(client_id), *connections.get(client_id)?));
        let is_this_pair = |pair: &BridgePair| (&*pair.own_bridge.0, &*pair.remote_bridge.0) == (ours, theirs);
        let has_changed = loops.reverse_bridges.update_pairs(|pairs| {
            match (pairs.iter().position(is_this_pair), connected(ours).zip(connected(theirs))) {
                (Some(known), _) if !is_connected => drop(pairs.remove(known)),
                (None, Some((ours, theirs))) if is_connected && is_same_address => {
                    pairs.push(BridgePair {
                        own_bridge: ours,
                        remote_bridge: theirs,
                        preserves_topics_by_filter: HashMap::new(),
                        tracked_messages: HashMap::new(),
                    });
                }
                _ => return false,
            }
            true
        });
        drop(connections);
        if !has_changed {
            return;
        }
        self.broker.routes.invalidate();
        if is_connected {
            loops.recent_messages.lock().confirm_loop(self.broker.clock.tick());
            tracing::warn!(
                bridge = ours, client = %escape(theirs),
                "the remote has a bridge to here too: messages that match both bridges are forwarded by only one"
            );
        }
    }

    /// Whether the remote broker of the bridge `ours` has its own bridge to this broker.
    #[must_use]
    pub fn has_reverse_bridge(&self, ours: &str) -> bool {
        self.broker.loop_detection.reverse_bridges.pairs.lock().iter().any(|pair| &*pair.own_bridge.0 == ours)
    }

    /// Whether the remote's bridge also carries the message with this topic and payload, which our bridge `ours` is
    /// about to send. `timeout_ms` is how long to wait for the other copy to return, or `None` if the
    /// bridge's rules never bring it back.
    #[must_use]
    pub fn other_way(&self, ours: &str, content: (&str, &[u8]), timeout_ms: Option<u64>) -> OtherWay {
        self.broker.loop_detection.reverse_bridges.check_reverse_delivery(
            ours,
            content,
            timeout_ms,
            self.broker.clock.tick(),
        )
    }
}
