//! The connection to this broker: a socket pair within the process, and a listener for each bridge.

use crate::connection::{ConnectionError, MqttConnection};
use crate::{BridgeConfig, BridgeHost};
use nightjar_auth::Identity;
use nightjar_base::millis;
use nightjar_broker::{BridgeSession, Limits, Listener, ListenerSettings};
use nightjar_config::ListenAddress;
use nightjar_mqtt::{ConnAck, Connect, Packet, RetainHandling, Subscribe, SubscriptionOptions, Version, encode};
use nightjar_platform::net;
use nightjar_platform::task;
use nightjar_policy::Direction;
use nightjar_transport::{Options, Socket};
use std::sync::Arc;
use std::time::Duration;

/// Time limit for this broker's CONNACK.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Why this broker did not accept the bridge.
#[derive(Debug, thiserror::Error)]
pub(super) enum LocalConnectError {
    #[error("local broker error: {0}")]
    Connection(#[from] ConnectionError),
    #[error("the local broker rejected the bridge: {0}")]
    Refused(nightjar_mqtt::ReasonCode),
    #[error("the local broker did not respond to the bridge")]
    NoAnswer,
}

/// The listener through which a bridge connects. It holds the limits that apply to the bridge now.
pub(super) fn listener(config: &BridgeConfig) -> Arc<Listener> {
    Listener::new(format!("bridge {}", config.bridge.name).into(), listener_settings(config))
}

pub(super) fn listener_settings(config: &BridgeConfig) -> ListenerSettings {
    ListenerSettings {
        address: ListenAddress::Unix("bridge".into()),
        anonymous: true,
        anonymous_is_local: false,
        known: Some(identity(config)),
        bridge: true,
        // The current connection, and a new one that takes over.
        max_connections: 2,
        connection_rate: 0,
        strict: false,
        transport: Options { mqtt: true, max_first_frame: config.limits.first_packet(), ..Options::default() },
        methods: None,
        limits: Arc::clone(&config.limits),
    }
}

fn identity(config: &BridgeConfig) -> Arc<Identity> {
    Arc::new(Identity::bridge(config.bridge.local_user.as_deref()))
}

/// The session of a bridge at this broker. `receives`: whether it subscribes to what the rules carry out.
pub(super) fn session_settings(
    config: &BridgeConfig,
    limits: &Limits,
    client_id: &str,
    receives: bool,
    clean: bool,
) -> BridgeSession {
    let bridge = &config.bridge;
    BridgeSession {
        client_id: client_id.to_owned(),
        identity: identity(config),
        filters: if receives { config.filters(Direction::Out) } else { Vec::new() },
        limits: limits.queue(),
        max_age: bridge.queue_age.map_or(0, millis),
        queue_qos0: bridge.queue_qos0,
        clean,
    }
}

/// Connects to this broker, which may have `window` messages in flight. `replay`: filters whose retained messages are
/// sent again.
pub(super) async fn connect(
    host: &dyn BridgeHost,
    config: &BridgeConfig,
    listener: &Arc<Listener>,
    client_id: &str,
    window: u16,
    replay: &[String],
) -> Result<(MqttConnection, ConnAck), LocalConnectError> {
    let (ours, theirs) = net::socket_pair().map_err(ConnectionError::from)?;
    host.adopt(theirs, listener);
    let mut connection = MqttConnection::new(Socket::unix(ours));
    let mut connect = Connect::new(Version::V5, client_id);
    connect.clean_start = false;
    connect.keep_alive = 0;
    connect.properties.session_expiry = u32::MAX;
    connect.properties.receive_maximum = window;
    let connecting = async {
        connection.send(&Packet::Connect(Box::new(connect)), Version::V5).await.map_err(ConnectionError::from)?;
        match connection.receive(Version::V5).await? {
            Packet::ConnAck(connack) if connack.reason.is_error() => Err(LocalConnectError::Refused(connack.reason)),
            Packet::ConnAck(connack) => Ok(*connack),
            _ => Err(LocalConnectError::NoAnswer),
        }
    };
    let connack = task::timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or(Err(LocalConnectError::NoAnswer))?;
    request_retained(config, |filter| replay.contains(filter), &mut connection.output);
    Ok((connection, connack))
}

/// Asks this broker for its retained messages by these filters of the rules.
pub(super) fn request_retained(config: &BridgeConfig, is_wanted: impl Fn(&String) -> bool, out: &mut Vec<u8>) {
    let again = |options| SubscriptionOptions { retain_handling: RetainHandling::Always, ..options };
    let filters = config.filters(Direction::Out).into_iter().filter(|(filter, _)| is_wanted(filter));
    let filters: Vec<_> = filters.map(|(filter, options)| (filter, again(options))).collect();
    if !filters.is_empty() {
        let subscribe = Subscribe { packet_id: 1, properties: Default::default(), filters };
        encode(&Packet::Subscribe(subscribe), Version::V5, out);
    }
}
