//! The log lines for client events. Their messages and fields are an interface: `docs/logging.md` lists them.

use crate::Broker;
use crate::core::disconnect::DisconnectCause;
use crate::core::names::mqtt_version_name;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::send_state::AckReason;
use crate::core::refusal::ConnectRefused;
use crate::observe::events::event::RequestedAction;
use nightjar_auth::shown_user;
use nightjar_mqtt::ReasonCode;
use nightjar_telemetry::{LogThrottle, escape};
use nightjar_transport::{AcceptError, ClientAddress};
use std::net::IpAddr;
use std::time::Duration;
use tracing::field;

/// Throttles the log lines about refused requests, for all clients together.
static REFUSED_REQUEST_THROTTLE: LogThrottle = LogThrottle::new(Duration::from_secs(10));
/// Throttles the log of connections that a PROXY listener closes because their address is untrusted. The listener reads
/// nothing from such connections, so it cannot tell port probes from clients. There is one throttle for each value of
/// an address's last byte, so memory is bounded, and a regular probe rarely hides another host.
static UNTRUSTED_PROXY_THROTTLES: [LogThrottle; 256] = [const { LogThrottle::new(Duration::from_secs(60)) }; 256];

pub(super) fn log_connected(client: &ClientHandle, keep_alive: u16) {
    let info = &client.info;
    tracing::info!(
        target: nightjar_telemetry::CONNECTIONS,
        client = %escape(&client.client_id), user = %escape(user_of(client)),
        address = %info.ingress.client_address, listener = %info.ingress.listener.name,
        transport = info.ingress.transport.name(), version = client.version as u8, clean = info.clean_start,
        present = info.session_present, keep_alive, expiry = info.session_expiry_seconds, mqtt = %mqtt_version_name(client.version), "connected"
    );
}

pub(super) fn log_disconnected(client: &ClientHandle, cause: &DisconnectCause) {
    let ingress = &client.info.ingress;
    tracing::info!(
        target: nightjar_telemetry::CONNECTIONS,
        client = %escape(&client.client_id), address = %ingress.client_address, listener = %ingress.listener.name,
        version = client.version as u8, reason = %escape(&cause.describe()), "disconnected"
    );
}

fn untrusted_proxy_throttle(address: &ClientAddress) -> &'static LogThrottle {
    let last_byte = match address.ip() {
        Some(IpAddr::V4(ip)) => ip.octets()[3],
        Some(IpAddr::V6(ip)) => ip.octets()[15],
        None => 0,
    };
    &UNTRUSTED_PROXY_THROTTLES[usize::from(last_byte)]
}

pub(super) fn log_connect_refused(broker: &Broker, address: &ClientAddress, listener: &str, refusal: &ConnectRefused) {
    let is_throttled = matches!(refusal, ConnectRefused::Transport(AcceptError::Untrusted));
    let held_back = if is_throttled { untrusted_proxy_throttle(address).admit(broker.clock.tick()) } else { None };
    if refusal.is_logged_at_debug_level() || (is_throttled && held_back.is_none()) {
        tracing::debug!(%address, %listener, reason = %escape(&refusal.reason()), "refused");
        return;
    }
    let client = refusal.client_id().filter(|id| !id.is_empty()).map(|id| field::display(escape(id)));
    let user = refusal.user().map(|user| field::display(escape(user)));
    // Text from the client follows the address, so a log filter that takes the first `address=` cannot be misled.
    tracing::info!(%address, %listener, reason = %escape(&refusal.reason()), client, user, held_back, "refused");
}

pub(super) fn log_request_refused(
    broker: &Broker,
    client: &ClientHandle,
    action: RequestedAction,
    topic: &str,
    reason: AckReason,
) {
    let packet = match action {
        RequestedAction::Publish => "PUBLISH",
        RequestedAction::Subscribe => "SUBSCRIBE",
        RequestedAction::Unsubscribe => return,
    };
    let Some(held_back) = REFUSED_REQUEST_THROTTLE.admit(broker.clock.tick()) else { return };
    let text = reason.delay_error.map(|error| error.text()).or(reason.stream_refusal.map(|refusal| refusal.text()));
    tracing::info!(
        client = %escape(&client.client_id), user = %escape(user_of(client)),
        listener = %client.info.ingress.listener.name, packet, topic = %escape(topic),
        reason = text.map_or_else(|| reason.code.to_string(), str::to_owned), setting = settings_causing_refusal(reason),
        held_back, "refused"
    );
}

fn user_of(client: &ClientHandle) -> &str {
    client.info.identity.user.as_deref().map(shown_user).unwrap_or_default()
}

/// The settings that can have caused a refusal.
fn settings_causing_refusal(reason: AckReason) -> &'static str {
    if let Some(limit) = reason.limit {
        return limit.setting_name();
    }
    match reason.code {
        _ if reason.delay_error.is_some() => "mqtt.delayed_publish",
        ReasonCode::NotAuthorized => "access.rules, access.mosquitto_acl, a role, or the ACL of a token or database",
        _ if reason.stream_refusal.is_some() => "streams",
        ReasonCode::TopicFilterInvalid | ReasonCode::TopicNameInvalid => "mqtt.max_topic_length, mqtt.max_topic_levels",
        _ => "none",
    }
}
