//! Protects a client from control characters, which its library may treat as a malformed packet.
//!
//! The server may map a topic name on delivery [MQTT-3.3.2-3]. The replaced characters were matched by a wildcard, so the
//! new name still matches the client's filter.

use crate::message::MessageView;
use crate::outbound::send_state::{DeliveryOptions, SendState};
use nightjar_base::Wall;
use nightjar_mqtt::PublishParts;
use nightjar_mqtt::disallowed::{self, Replacement};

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
