//! Negotiates the keep alive, session expiry and send limits, and builds the CONNACK.

use crate::core::limits::Limits;
use crate::core::limits::memory_budget::MemoryBudget;
use crate::core::outbound::send_state::SendState;
use crate::core::refusal::client_max_packet_size;
use nightjar_base::{SessionId, ShardId};
use nightjar_flow::{Aliases, Outbound};
use nightjar_mqtt::property::ConnAckProperties;
use nightjar_mqtt::{ConnAck, Connect, QoS, ReasonCode, Version};
use nightjar_platform::entropy;
use std::sync::Arc;

impl Limits {
    /// The session expiry interval that the connection gets, in seconds.
    pub(crate) fn session_expiry_for(&self, connect: &Connect) -> u32 {
        let requested = match connect.version {
            Version::V5 => connect.properties.session_expiry,
            _ if connect.clean_start => 0,
            _ => self.v3_session_expiry,
        };
        requested.min(self.max_session_expiry)
    }

    /// The maximum number of QoS 1 and 2 messages in flight to the client.
    pub(crate) fn send_window_for(&self, connect: &Connect) -> u16 {
        let receive_maximum = if connect.version == Version::V5 { connect.properties.receive_maximum } else { 65_535 };
        receive_maximum.min(self.max_inflight)
    }

    pub(crate) fn new_send_state(
        self: &Arc<Self>,
        connect: &Connect,
        out: Outbound,
        memory: Arc<MemoryBudget>,
        session: Option<(ShardId, SessionId)>,
    ) -> SendState {
        let max_packet = client_max_packet_size(connect);
        // Clients before v5 have no topic aliases, so their maximum is 0.
        let aliases = connect.properties.topic_alias_maximum.min(self.topic_alias_maximum_out);
        let aliases = (aliases > 0).then(|| Aliases::new(aliases));
        let mut state = SendState::new(connect.version, out, aliases, Arc::clone(self), memory, max_packet, session);
        state.sends_reason_strings = connect.version == Version::V5 && connect.properties.request_problem_information;
        state
    }

    /// The keep alive that overrides the client's own [MQTT-3.2.2-21]. Only v5 supports an override.
    pub(crate) fn keep_alive_override(&self, connect: &Connect) -> Option<u16> {
        if connect.version != Version::V5 {
            return None;
        }
        let too_long = |max: u16| (connect.keep_alive == 0 || connect.keep_alive > max).then_some(max);
        self.server_keep_alive.or_else(|| self.max_keep_alive.and_then(too_long))
    }

    pub(crate) fn build_connack(
        &self,
        connect: &Connect,
        client_id: &str,
        is_assigned: bool,
        session_present: bool,
        keep_alive: Option<u16>,
    ) -> ConnAck {
        let mut connack = ConnAck::new(session_present, ReasonCode::Success);
        if connect.version != Version::V5 {
            return connack;
        }
        let limits = self;
        let expiry = self.session_expiry_for(connect);
        connack.properties = ConnAckProperties {
            session_expiry: (expiry != connect.properties.session_expiry).then_some(expiry),
            receive_maximum: (limits.receive_maximum != u16::MAX).then_some(limits.receive_maximum),
            maximum_qos: (limits.max_qos < QoS::ExactlyOnce).then_some(limits.max_qos),
            retain_available: (!limits.retain_available).then_some(false),
            // Some clients reject a Maximum Packet Size above MQTT's largest Remaining Length, so omit the property if
            // there is no limit.
            maximum_packet_size: u32::try_from(limits.max_packet_bytes).ok().filter(|size| *size < 268_435_455),
            assigned_client_id: is_assigned.then(|| client_id.to_owned()),
            topic_alias_maximum: (limits.topic_alias_maximum > 0).then_some(limits.topic_alias_maximum),
            server_keep_alive: keep_alive,
            // Response Information is sent only if the client requests it [MQTT-3.1.2-28].
            response_information: limits
                .response_information
                .as_ref()
                .filter(|_| connect.properties.request_response_information)
                .map(|prefix| prefix.replace("%c", &escape_for_topic(client_id))),
            ..ConnAckProperties::default()
        };
        connack
    }
}

/// Percent-encodes the wildcards in `client_id`, which a topic name must not contain [MQTT-3.3.2-14]. Also encodes `%`,
/// so that no two clients get the same topic.
fn escape_for_topic(client_id: &str) -> String {
    client_id.replace('%', "%25").replace('+', "%2B").replace('#', "%23")
}

/// Generates an ID for a client that sent none: `auto-` and a random UUID, as in mosquitto.
pub(super) fn generate_client_id() -> String {
    let (high, low) = (entropy::u64(), entropy::u64());
    let bits = |value: u64, shift: u32| (value >> shift) & 0xffff;
    // A random UUID: version 4, variant 1 (RFC 9562 section 5.4).
    let (version, variant) = (bits(high, 0) & 0x0fff | 0x4000, bits(low, 48) & 0x3fff | 0x8000);
    let node = low & 0xffff_ffff_ffff;
    format!("auto-{:08x}-{:04x}-{version:04x}-{variant:04x}-{node:012x}", high >> 32, bits(high, 16))
}
