//! Messages and subscriptions that are refused: the log names the setting that decided, and another node may take them.

use crate::connection::Connection;
use crate::disconnect::DisconnectCause;
use crate::limits::reached::LimitReached;
use crate::outbound::client::CloseReason;
use crate::outbound::send_state::AckReason;
use nightjar_base::Wall;
use nightjar_diagnostics::IncidentKind;
use nightjar_mqtt::ReasonCode;
use nightjar_telemetry::{LogThrottle, escape};
use std::time::Duration;

/// One line in this time, for all clients.
static REFUSED: LogThrottle = LogThrottle::new(Duration::from_secs(10));

impl Connection {
    /// Remembers and logs that a PUBLISH or a SUBSCRIBE of this client was refused.
    pub(super) fn log_refused(&self, packet: &'static str, topic: &str, reason: AckReason) {
        let kind = if packet == "PUBLISH" { IncidentKind::PublishRefused } else { IncidentKind::SubscribeRefused };
        self.broker.incidents.refused(&self.client, kind, topic, reason, self.broker.clock.now());
        let Some(held_back) = REFUSED.admit(self.broker.clock.tick()) else { return };
        let (client, user) = (escape(&self.client.client_id), self.client.info.identity.user.as_deref());
        let text = reason.delay_error.map(|error| error.text()).or(reason.stream_refusal.map(|refusal| refusal.text()));
        tracing::info!(
            %client, user = %escape(user.map(nightjar_auth::shown_user).unwrap_or_default()), listener = %self.client.info.ingress.listener.name, packet,
            topic = %escape(topic), reason = text.map_or_else(|| reason.code.to_string(), str::to_owned),
            setting = deciding_setting(reason), held_back, "refused"
        );
    }

    /// Ends the connection instead of an answer if another node has room for what was refused: the client would throw it away.
    /// Our own bridges stay with their node.
    pub(super) fn leave_to_other_node(&self, reason: AckReason) -> Result<(), DisconnectCause> {
        let has_room_elsewhere = reason.limit.is_some_and(LimitReached::is_of_machine)
            && !self.client.info.ingress.listener.settings().bridge
            && self.broker.cluster.others_have_more_room();
        if has_room_elsewhere { Err(DisconnectCause::Told(CloseReason::CutOff)) } else { Ok(()) }
    }

    /// Remembers the topic of a PUBLISH for which the connection ends.
    #[cold]
    pub(super) fn note_violation(&self, topic: &[u8], end: &DisconnectCause, now: Wall) {
        self.broker.incidents.violated(&self.client, &String::from_utf8_lossy(topic), end, now);
    }

    /// An end that the broker forces on a client is a refusal too, unless what caused it is counted as one.
    pub(super) fn note_end(&self, end: &DisconnectCause) {
        let is_forced = match end {
            DisconnectCause::Violation(reason, _) => *reason != ReasonCode::NotAuthorized,
            DisconnectCause::Decode(_) | DisconnectCause::PacketTimeout | DisconnectCause::WriteTimeout => true,
            DisconnectCause::Told(reason) => {
                matches!(reason, CloseReason::TooSlow | CloseReason::TooSmall | CloseReason::MemoryShort)
            }
            _ => false,
        };
        if is_forced {
            self.broker.incidents.thrown_out(&self.client, end, self.broker.clock.now());
        }
    }
}

/// The setting that decided.
fn deciding_setting(reason: AckReason) -> &'static str {
    if let Some(limit) = reason.limit {
        return limit.setting();
    }
    match reason.code {
        _ if reason.delay_error.is_some() => "mqtt.delayed_publish",
        ReasonCode::NotAuthorized => "access.rules, access.mosquitto_acl, or a role",
        _ if reason.stream_refusal.is_some() => "streams",
        ReasonCode::TopicFilterInvalid | ReasonCode::TopicNameInvalid => "mqtt.max_topic_length, mqtt.max_topic_levels",
        _ => "none",
    }
}
