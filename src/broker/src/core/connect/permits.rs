//! Limits the number of clients per listener, address, user and node.
//!
//! The limits count clients, not sockets. A client that reconnects while its old connection is still open takes over
//! that connection's permits, because the old one is about to close [MQTT-3.1.4-3]. Half-open connections have a
//! separate allowance of the same size.

use crate::Broker;
use crate::core::connect::acquire_session::AuthenticatedClient;
use crate::core::limits::quotas::{QuotaExceeded, QuotaGuard, QuotaLimits, RateLimit, UserQuota};
use crate::core::listener::{ConnectionIngress, ConnectionPermit, HalfOpenPermit};
use crate::core::outbound::client::ClientHandle;
use crate::core::refusal::{ConnectError, ConnectRefused};
use crate::core::stats;
use nightjar_diagnostics::Cause;
use nightjar_mqtt::ReasonCode;
use nightjar_platform::net::network;
use nightjar_transport::ClientAddress;
use std::net::IpAddr;
use std::sync::Arc;

const NODE_LIMIT_REACHED: ConnectError =
    ConnectError::new(ReasonCode::ServerBusy, Cause::NodeConnections, "too many connections (limits.max_connections)");
const ADDRESS_LIMIT_REACHED: ConnectError = ConnectError::new(
    ReasonCode::QuotaExceeded,
    Cause::AddressConnections,
    "too many connections from this address (limits.connections_per_address)",
);
const ADDRESS_RATE_EXCEEDED: ConnectError = ConnectError::new(
    ReasonCode::QuotaExceeded,
    Cause::ConnectRate,
    "this address connects too often (limits.connect_rate_per_address)",
);
const USER_LIMIT_REACHED: ConnectError = ConnectError::new(
    ReasonCode::QuotaExceeded,
    Cause::UserConnections,
    "too many connections for this user (limits.connections_per_user)",
);

/// Counts a connection against the per-address connection limit. `None` if there is no such limit.
pub(crate) type AddressPermit = Option<Box<QuotaGuard<IpAddr>>>;

/// Counts one connection against the limits of its listener and its address, until this value is dropped.
pub(crate) struct ConnectionPermits {
    _listener: ConnectionPermit,
    _address: AddressPermit,
}

/// Counts a socket against the per-address connection limit, if there is such a limit.
pub(super) fn acquire_address_permit(broker: &Broker, remote: &ClientAddress) -> Result<AddressPermit, ConnectRefused> {
    let limits = broker.limits.load();
    let quota_limits = QuotaLimits {
        max_connections: limits.connections_per_address,
        connection_rate: limits.connect_rate_per_address,
        publish_rate: RateLimit::default(),
    };
    let Some(address) = remote.ip().map(network).filter(|_| !quota_limits.is_unlimited()) else { return Ok(None) };
    match broker.connection_counts.by_address.add_half_open(address, &quota_limits, broker.clock.tick()) {
        Ok(permit) => Ok(Some(Box::new(permit))),
        Err(why) => {
            stats::add(|s| &s.refused_address, 1);
            Err(ConnectRefused::TooMany(match why {
                QuotaExceeded::Connections => ADDRESS_LIMIT_REACHED,
                QuotaExceeded::Arrivals => ADDRESS_RATE_EXCEEDED,
            }))
        }
    }
}

/// Counts a client against its listener, address and user. The client takes over the permits of `old`, its previous
/// connection.
pub(super) fn acquire_connection_permits(
    broker: &Broker,
    (listener, mut address): (HalfOpenPermit, AddressPermit),
    client: &AuthenticatedClient,
    old: Option<&ClientHandle>,
) -> Result<(ConnectionPermits, UserQuota), ConnectError> {
    let AuthenticatedClient { ingress, limits, authentication: authenticated, .. } = client;
    let identity = &authenticated.identity;
    if old.is_none()
        && broker.registry.connection_count().saturating_sub(broker.loop_detection.own_connected_bridge_count())
            >= limits.max_connections
    {
        return Err(NODE_LIMIT_REACHED);
    }
    let old = old.map(|old| &old.info);
    let same_listener = old.is_some_and(|old| Arc::ptr_eq(&old.ingress.listener, &ingress.listener));
    let listener = listener
        .promote_to_accepted(same_listener)
        .map_err(|why| ConnectError::new(ReasonCode::QuotaExceeded, Cause::ListenerConnections, why))?;
    if let Some(address) = &mut address {
        let network_of = |ingress: &ConnectionIngress| ingress.client_address.ip().map(network);
        let same_address = old.is_some_and(|old| network_of(&old.ingress) == network_of(ingress));
        address.promote_to_accepted(same_address).map_err(|_| {
            stats::add(|s| &s.refused_address, 1);
            ADDRESS_LIMIT_REACHED
        })?;
    }
    let same_user = old.is_some_and(|old| old.identity.owner() == identity.owner());
    let user_quota = broker
        .connection_counts
        .acquire_user_quota(identity, limits, limits.connections_per_user, same_user, &broker.clock)
        .map_err(|_| {
            stats::add(|s| &s.refused_user, 1);
            USER_LIMIT_REACHED
        })?;
    Ok((ConnectionPermits { _listener: listener, _address: address }, user_quota))
}
