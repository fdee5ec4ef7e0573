//! Refuses a CONNECT.
//!
//! Many clients retry after a closed connection, but give up after any negative CONNACK. A temporary condition
//! therefore gets no CONNACK, unless the CONNACK names another server or `mqtt.temporary_refusal` requires one.

use crate::Broker;
use crate::access::bans;
use crate::access::bans::table::Device;
use crate::bridging::loops::connects_as_bridge;
use crate::core::connect::handshake::ConnectRequest;
use crate::core::listener::ConnectionIngress;
use crate::core::refusal::{CLIENT_DISCONNECTED, ConnectError, ConnectRefused, client_max_packet_size, send_connack};
use crate::core::session::takeover::NO_QUORUM;
use crate::core::{drain, stats};
use nightjar_diagnostics::Cause;
use nightjar_mqtt::{ConnAck, Connect, Packet, ReasonCode, Version, encode};
use nightjar_platform::task;
use nightjar_transport::Socket;
use std::time::Duration;

/// The delay before closing the socket of a client that should use another node. Some clients retry immediately.
const REDIRECT_CLOSE_DELAY: Duration = Duration::from_secs(1);

/// A client that has sent CONNECT and may still be refused.
#[derive(Clone, Copy)]
pub(super) struct ConnectingClient<'a> {
    pub(super) socket: &'a Socket,
    pub(super) ingress: &'a ConnectionIngress,
    pub(super) connect: &'a Connect,
}

impl ConnectingClient<'_> {
    /// Whether temporary refusals get a CONNACK. Bridges always retry, and may mistake a closed connection for an
    /// unsupported protocol version.
    fn gets_connack_for_temporary_refusal(self) -> bool {
        let settings = self.ingress.listener.settings();
        settings.limits.sends_temporary_reasons || settings.bridge || connects_as_bridge(self.connect)
    }

    /// Sends a negative CONNACK, unless it would stop the client from retrying after a temporary condition.
    pub(super) async fn send_refusal(self, connack: &ConnAck) {
        use ReasonCode::{QuotaExceeded, ServerBusy, ServerUnavailable, UseAnotherServer};
        let is_temporary = matches!(connack.reason, QuotaExceeded | ServerBusy | ServerUnavailable | UseAnotherServer);
        if !is_temporary || connack.properties.server_reference.is_some() || self.gets_connack_for_temporary_refusal() {
            send_connack(self.socket, self.connect.version, client_max_packet_size(self.connect), connack).await;
        }
    }

    pub(super) async fn refuse(self, error: ConnectError) -> ConnectRefused {
        let mut connack = ConnAck::new(false, error.reason_code);
        // Explain that the session belongs to another user. Otherwise the client would suspect its credentials, which
        // are correct.
        connack.properties.reason_string = (error.cause == Cause::ForeignSession).then(|| error.message.to_owned());
        self.refuse_with_connack(&connack, error).await
    }

    /// Refuses a client if a ban matches `device`.
    pub(super) async fn refuse_if_banned(self, broker: &Broker, device: Device<'_>) -> Result<(), ConnectRefused> {
        let Some(reason) = bans::refusal(broker, device) else { return Ok(()) };
        stats::add(|s| &s.refused_connect, 1);
        self.send_refusal(&ConnAck::new(false, ReasonCode::Banned)).await;
        let client_id = device.client_id.unwrap_or(&self.connect.client_id).to_owned();
        Err(ConnectRefused::Banned { client_id, reason })
    }

    /// Refuses an authenticated client because of a setting.
    pub(super) async fn refuse_for_setting(self, user: &str, reason: String) -> ConnectRefused {
        stats::add(|s| &s.refused_connect, 1);
        self.send_refusal(&ConnAck::new(false, ReasonCode::NotAuthorized)).await;
        let (client_id, user) = (self.connect.client_id.clone(), user.to_owned());
        ConnectRefused::Denied { client_id, user, cause: Cause::Setting, reason }
    }

    async fn refuse_with_connack(self, connack: &ConnAck, error: ConnectError) -> ConnectRefused {
        stats::add(|s| &s.refused_connect, 1);
        self.send_refusal(connack).await;
        ConnectRefused::ForClient { client_id: self.connect.client_id.clone(), error }
    }

    /// Refuses a client that should use another node.
    async fn redirect(self, broker: &Broker, error: ConnectError) -> ConnectRefused {
        let mut connack = ConnAck::new(false, ReasonCode::UseAnotherServer);
        connack.properties.server_reference = broker.drain.next_redirect_address().map(|address| address.to_string());
        let mut bytes = Vec::new();
        encode(&Packet::ConnAck(Box::new(connack.clone())), Version::V5, &mut bytes);
        if self.connect.version != Version::V5 || bytes.len() > client_max_packet_size(self.connect) {
            connack.properties.server_reference = None;
        }
        if connack.properties.server_reference.is_none() && !self.gets_connack_for_temporary_refusal() {
            task::sleep(REDIRECT_CLOSE_DELAY).await;
        }
        self.refuse_with_connack(&connack, error).await
    }

    /// Refuses a client because this node has no lease. By default the client is not redirected, because the other
    /// nodes may have no lease either.
    pub(super) async fn refuse_without_lease(self, broker: &Broker) -> ConnectRefused {
        if self.gets_connack_for_temporary_refusal() && !self.ingress.listener.settings().bridge {
            self.redirect(broker, NO_QUORUM).await
        } else {
            self.refuse(NO_QUORUM).await
        }
    }
}

/// Delays a CONNECT briefly while this node cannot serve it, and refuses it if the condition persists.
pub(super) async fn wait_until_node_serves(
    broker: &Broker,
    socket: &Socket,
    ingress: &ConnectionIngress,
    request: &ConnectRequest,
) -> Result<(), ConnectRefused> {
    let client = ConnectingClient { socket, ingress, connect: &request.connect };
    if ingress.listener.settings().bridge {
        return Ok(());
    }
    if let Some(why) = drain::redirect_reason(broker) {
        return Err(client.redirect(broker, why).await);
    }
    if broker.cluster.may_acknowledge() {
        return Ok(());
    }
    if !broker.cluster.wait_for_lease().await {
        return Err(client.refuse_without_lease(broker).await);
    }
    // The client may have given up during the wait. Its stale CONNECT must not take the session from its next
    // connection.
    if request.bytes_after_connect.is_empty() && socket.has_ended() {
        return Err(client.refuse(CLIENT_DISCONNECTED).await);
    }
    Ok(())
}
