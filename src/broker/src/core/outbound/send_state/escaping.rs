//! Protects a client from control characters, which its library may treat as a malformed packet.
//!
//! The server may map a topic name on delivery [MQTT-3.3.2-3]. The replaced characters were matched by a wildcard, so the
//! new name still matches the client's filter. Properties must stay unaltered [MQTT-3.3.2-17], so they are escaped only
//! for clients that are known to need it.

use crate::core::message::MessageView;
use crate::core::names::is_assigned_client_id;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::send_state::{DeliveryOptions, SendState};
use nightjar_base::{Tick, Wall, fnv1a};
use nightjar_mqtt::disallowed::{self, Replacement};
use nightjar_mqtt::{PublishParts, Version};
use nightjar_platform::clock;
use nightjar_telemetry::escape;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A client gets escaped properties after this many consecutive connections have ended at such a message.
const FAILURES_BEFORE_ESCAPING: u8 = 2;
/// How long a failure is remembered. The network may have caused it, or the client may be upgraded.
const FAILURE_MEMORY_MS: u64 = 3_600_000;
/// A QoS 0 message is blamed only for a connection that ends within this time.
const QOS0_BLAME_MS: u64 = 2_000;
const MAX_STRICT_CLIENTS: usize = 65_536;

/// A message that was sent with control characters in its properties.
pub(crate) struct UnescapedMessage {
    packet_id: u16,
    sent_at: Wall,
}

/// The clients that have dropped their connections at a property with a control character, as libmosquitto does. Each
/// entry has the number of failures and the time of the last one.
#[derive(Default)]
pub(crate) struct StrictClients(Mutex<BTreeMap<u64, (u8, Tick)>>);

impl StrictClients {
    /// Identifies a client across connections. An assigned client ID is new each time.
    fn key(client: &ClientHandle) -> u64 {
        if !is_assigned_client_id(&client.client_id) {
            return fnv1a(client.client_id.as_bytes());
        }
        fnv1a(format!("\0{:?} {:?}", client.info.ingress.client_address.ip(), client.info.identity.owner()).as_bytes())
    }

    /// Whether the client needs escaped properties.
    pub(crate) fn contains(&self, client: &ClientHandle, now: Tick) -> bool {
        let clients = self.0.lock();
        let is_strict =
            |&(count, at): &(u8, Tick)| count >= FAILURES_BEFORE_ESCAPING && now.since(at) < FAILURE_MEMORY_MS;
        !clients.is_empty() && clients.get(&Self::key(client)).is_some_and(is_strict)
    }

    /// Records the end of a connection. `is_dropped` means that the client closed it without a normal DISCONNECT.
    pub(crate) fn record_disconnect(&self, client: &ClientHandle, is_dropped: bool, now: Tick) {
        let state = client.lock();
        let is_outstanding = match state.first_unescaped.as_deref() {
            None => return,
            Some(UnescapedMessage { packet_id: 0, sent_at }) => clock::wall().0.abs_diff(sent_at.0) < QOS0_BLAME_MS,
            Some(message) => state.outbound.is_packet_id_in_use(message.packet_id),
        };
        drop(state);
        let (key, mut clients) = (Self::key(client), self.0.lock());
        let earlier = clients.remove(&key).map_or(0, |(count, _)| count);
        if !(is_dropped && is_outstanding) {
            return;
        }
        if clients.len() >= MAX_STRICT_CLIENTS {
            clients.clear();
        }
        clients.insert(key, (earlier.saturating_add(1), now));
        if earlier == FAILURES_BEFORE_ESCAPING - 1 {
            tracing::warn!(
                client = %escape(&client.client_id),
                "the client disconnects at a property with a control character: such properties will be escaped for it"
            );
        }
    }
}

impl SendState {
    /// Stops escaping control characters for this client if `filter` contains one, because the client then evidently
    /// expects them.
    pub(crate) fn stop_escaping_if_filter_has_controls(&mut self, filter: &str) {
        self.escapes_control_characters &= !disallowed::in_text(filter.as_bytes());
    }

    /// Appends a PUBLISH in which the control characters are replaced.
    #[cold]
    pub(super) fn send_with_controls_escaped(
        &mut self,
        source: &MessageView<'_>,
        options: &DeliveryOptions<'_>,
        packet_id: u16,
        dup: bool,
    ) -> bool {
        let parts = source.publish_parts();
        let name = String::from_utf8_lossy(parts.topic);
        let escapes_properties = self.escapes_properties;
        if !escapes_properties && self.version == Version::V5 && disallowed::in_properties(parts.properties) {
            self.first_unescaped
                .get_or_insert_with(|| Box::new(UnescapedMessage { packet_id, sent_at: clock::wall() }));
        }
        let replace = |how| match escapes_properties {
            true => (disallowed::replace(&name, how), disallowed::replace_in_properties(parts.properties, how)),
            false => (disallowed::replace(&name, how), parts.properties.to_vec()),
        };
        let (mut topic, mut properties) = replace(Replacement::Percent);
        // Use underscores if percent-encoding makes the message too large. The message already has a packet identifier,
        // so it cannot be dropped.
        if !self.message_fits_packet_limit(
            &PublishParts { topic: topic.as_bytes(), properties: &properties, ..parts },
            options,
        ) {
            (topic, properties) = replace(Replacement::Underscore);
        }
        let expiry = parts.expiry.map(|seconds| (seconds, Wall::default()));
        let escaped = MessageView::from_parts(&topic, &properties, parts.payload, source.qos, source.retain, expiry);
        self.append_publish(&escaped, options, packet_id, dup, false)
    }
}
