//! The local half of a bridge: its persistent session at this broker, its state topic and its dead letters.
//!
//! A bridge holds its session as an MQTT 5 client, through a socket pair and a listener of its own.

use crate::connection::{ConnectionError, MqttConnection};
use crate::edits::{FILTER_CHANGED, FilterHistory, IncomingActivity};
use crate::parallel::ParallelBridges;
use crate::sink::LargeMessagePool;
use crate::status::{BridgeState, BridgeStatus};
use crate::{BridgeConfig, BridgeHost};
use nightjar_auth::Identity;
use nightjar_base::{Owner, millis};
use nightjar_broker::{
    AdoptedSocket, BridgeQueue, BridgeSession, BridgeSessionState, Consumer, Handle, Limits, Listener,
    ListenerSettings, Reason, bridge_state_topic,
};
use nightjar_config::{ListenAddress, Mode, Start};
use nightjar_mqtt::{Connect, Message, Packet, QoS, Version, encode};
use nightjar_platform::clock::Clock;
use nightjar_platform::{net, task};
use nightjar_policy::Direction;
use nightjar_telemetry::{LogThrottle, escape};
use nightjar_transport::{Options, Socket};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for this broker's CONNACK.
const LOCAL_CONNACK_TIMEOUT: Duration = Duration::from_secs(30);
const NO_RESPONSE: &str = "the local broker did not respond to the bridge";
/// How often a node without a quorum checks whether it still runs the bridge.
const QUORUM_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Messages that were not forwarded are logged at most once in this interval, with a count.
pub(crate) const DROPPED_MESSAGE_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The services and state that all bridges of a node share.
#[derive(Clone)]
pub(crate) struct NodeContext {
    pub(crate) host: Arc<dyn BridgeHost>,
    pub(crate) handle: Handle,
    pub(crate) clock: Clock,
    pub(crate) parallel_bridges: Arc<ParallelBridges>,
    pub(crate) large_messages: Arc<LargeMessagePool>,
}

/// The session of one bridge at this broker.
pub(crate) struct Queue {
    pub(crate) node: NodeContext,
    pub(crate) config: BridgeConfig,
    pub(crate) status: Arc<BridgeStatus>,
    /// The bridge's own listener, which holds its current limits. A reload can change them without a new connection.
    pub(crate) listener: Arc<Listener>,
    pub(crate) client_id: String,
    pub(crate) incoming_activity: IncomingActivity,
    log_throttle: LogThrottle,
}

impl Queue {
    pub(crate) fn new(node: NodeContext, config: BridgeConfig) -> Self {
        let status = Arc::new(BridgeStatus::new(config.rules.rules().len()));
        let (listener, client_id) = (new_bridge_listener(&config), local_client_id(&config.bridge.name));
        let log_throttle = LogThrottle::new(DROPPED_MESSAGE_LOG_INTERVAL);
        Self { node, config, status, listener, client_id, incoming_activity: IncomingActivity::default(), log_throttle }
    }

    /// Creates or updates the session and its subscriptions, durably.
    pub(crate) async fn prepare_session(&self) -> BridgeSessionState {
        self.configure_session(true, false).await
    }

    /// Deletes the queued messages and the subscriptions until the next connection. A lazy bridge keeps its
    /// subscriptions, because only queued messages make it connect.
    pub(crate) async fn discard_session(&self) {
        self.configure_session(self.config.bridge.start == Start::Lazy, true).await;
    }

    async fn configure_session(&self, subscribes: bool, clean: bool) -> BridgeSessionState {
        let subscribes = subscribes && self.config.bridge.mode != Mode::Draining;
        let limits = Arc::clone(&self.listener.settings().limits);
        self.node.handle.bridging().prepare_bridge(&session_settings(&self.config, &limits, subscribes, clean)).await
    }

    /// Applies a configuration. Returns the state of the session if the bridge's settings have changed.
    pub(crate) async fn reconfigure(&mut self, config: BridgeConfig) -> Option<BridgeSessionState> {
        if config.rules != self.config.rules {
            IncomingActivity::on_rules_changed(self, &config);
            self.status.reset_counts(config.rules.rules().len());
        }
        let (old_topic, has_changed) = (self.state_topic(), config.bridge != self.config.bridge);
        self.config = config;
        self.listener.replace(listener_settings(&self.config));
        if !has_changed {
            return None;
        }
        self.status
            .update_activity(|status| (status.last_error, status.last_error_at, status.suspect) = (None, None, None));
        let session = self.prepare_session().await;
        FilterHistory::update(self).await;
        if !self.config.bridge.notifications || old_topic != self.state_topic() {
            self.publish_retained(&old_topic, b"").await;
        }
        self.publish_state(false).await;
        Some(session)
    }

    /// Deletes the session and the state topic. The queued messages become dead letters.
    pub(crate) async fn remove(&self) {
        // After a failure, an alert reports the remaining queue.
        let _ = self.node.handle.operator().end_session(&self.client_id).await;
        self.publish_retained(&self.state_topic(), b"").await;
    }

    /// The queue's current size and its range of sequence numbers.
    pub(crate) fn state(&self) -> BridgeQueue {
        self.node.handle.bridging().bridge_queue(&self.client_id)
    }

    pub(crate) fn set_bridge_state(&self, state: BridgeState) {
        self.status.set_state(state, self.node.clock.now());
    }

    /// Connects to this broker, which may then have `window` messages in flight. Packets that arrive together with
    /// CONNACK remain in `input`. `nightjar` is the remote's broker ID if it is a Nightjar broker, for which this
    /// broker does not escape properties.
    pub(crate) async fn connect(
        &self,
        window: u16,
        nightjar: Option<String>,
        input: &mut Vec<u8>,
    ) -> Result<MqttConnection, String> {
        let mut connect = Connect::new(Version::V5, &self.client_id);
        (connect.clean_start, connect.keep_alive) = (false, 0);
        (connect.properties.session_expiry, connect.properties.receive_maximum) = (u32::MAX, window);
        connect.properties.user_properties.extend(nightjar.map(|id| (nightjar_broker::BRIDGE_PROPERTY.to_owned(), id)));
        let connecting = async {
            let (ours, theirs) = net::socket_pair()?;
            self.node.host.adopt(AdoptedSocket::Pair(theirs), &self.listener);
            let mut connection = MqttConnection::new(Socket::unix(ours));
            encode(&Packet::Connect(Box::new(connect)), Version::V5, &mut connection.output);
            connection.flush_all().await?;
            Ok::<_, ConnectionError>((connection.receive_packet(Version::V5, input).await?, connection))
        };
        match task::timeout(LOCAL_CONNACK_TIMEOUT, connecting).await {
            Ok(Ok((Packet::ConnAck(connack), _))) if connack.reason.is_error() => {
                Err(format!("the local broker rejected the bridge: {}", connack.reason))
            }
            Ok(Ok((Packet::ConnAck(_), connection))) => Ok(connection),
            Ok(Err(error)) => Err(format!("local broker error: {error}")),
            _ => Err(NO_RESPONSE.to_owned()),
        }
    }

    /// Takes over the session at this broker, to read its queue directly.
    pub(crate) async fn open_consumer(&self) -> Result<Consumer, String> {
        let adopt = |request| self.node.host.adopt(AdoptedSocket::Consumer(request), &self.listener);
        let opening = Consumer::open(&self.node.handle, &self.client_id, self.config.bridge.max_inflight, adopt);
        let opened = task::timeout(LOCAL_CONNACK_TIMEOUT, opening).await.map_err(|_| NO_RESPONSE)?;
        opened.map_err(|why| format!("the local broker rejected the bridge: {why}"))
    }

    /// Logs that the remote will never accept a message, and publishes the message under the `dead_letter` prefix if
    /// there is one. After an error, the caller must leave the message in the queue.
    pub(crate) async fn announce_dead_letter(
        &mut self,
        reason: Reason,
        why: &str,
        message: Option<&Message>,
    ) -> Result<(), String> {
        if let Some(held_back) = self.log_throttle.admit(self.node.clock.tick()) {
            let (bridge, topic) = (&self.config.bridge.name, escape(message.map_or("?", Message::topic)));
            let cause = match reason {
                Reason::Expression if why == FILTER_CHANGED => "the edited filter rejects",
                Reason::Expression => "an expression fails on",
                Reason::TooLarge if why.contains("limits.memory_high_watermark") => "the broker cannot encode",
                _ => "the remote permanently rejects",
            };
            tracing::warn!(bridge, %topic, why, held_back, "{cause} this message: it becomes a dead letter");
        }
        let (Some(prefix), Some(message)) = (&self.config.bridge.dead_letter, message) else { return Ok(()) };
        let topic = format!("{prefix}{}", message.topic());
        // A rejected message that is itself a dead letter is not published again, or it would circulate.
        if message.topic().starts_with(prefix.as_str()) || topic.len() > 65_535 {
            return Ok(());
        }
        let mut letter = Message::new(&topic, message.properties(), message.payload());
        letter.qos = message.qos.max(QoS::AtLeastOnce);
        match self.node.handle.publish(letter).await {
            reason if reason.is_error() => Err(format!("this broker cannot store a dead letter at present: {reason}")),
            _ => Ok(()),
        }
    }

    fn state_topic(&self) -> String {
        let bridge = &self.config.bridge;
        bridge.notification_topic.clone().unwrap_or_else(|| bridge_state_topic(&bridge.name))
    }

    /// Publishes at this broker whether the bridge is connected.
    pub(crate) async fn publish_state(&self, is_connected: bool) {
        if self.config.bridge.notifications {
            self.publish_retained(&self.state_topic(), if is_connected { b"1" } else { b"0" }).await;
        }
    }

    /// The payload that is retained on `topic`.
    pub(crate) fn retained_payload(&self, topic: &str) -> Option<Vec<u8>> {
        self.node.handle.bridging().retained_payload(topic).map(|(payload, _)| payload)
    }

    /// Durably publishes a retained message with the bridge's state. If the bridge has moved to another node, this
    /// publishes nothing, because it would overwrite that node's state.
    pub(crate) async fn publish_retained(&self, topic: &str, payload: &[u8]) {
        let is_owner = loop {
            match self.node.host.runs_bridge(&self.config.bridge.name) {
                Some(is_owner) => break is_owner,
                None => task::sleep(QUORUM_RETRY_INTERVAL).await,
            }
        };
        if is_owner {
            let mut message = Message::new(topic, &[], payload);
            (message.qos, message.retain) = (QoS::AtLeastOnce, true);
            self.node.handle.publish(message).await;
        }
    }
}

/// The client ID of the bridge `name` at this broker.
pub(crate) fn local_client_id(name: &str) -> String {
    Owner::Bridge(name).client_id()
}

/// Creates the internal listener through which a bridge connects to this broker.
pub(crate) fn new_bridge_listener(config: &BridgeConfig) -> Arc<Listener> {
    Listener::new(format!("bridge {}", config.bridge.name).into(), listener_settings(config))
}

pub(crate) fn listener_settings(config: &BridgeConfig) -> ListenerSettings {
    ListenerSettings {
        address: ListenAddress::Unix("bridge".into()),
        anonymous: true,
        anonymous_is_local: false,
        known: Some(bridge_identity(config)),
        bridge: true,
        // Allow the bridge's current connection, plus a new connection that takes over its session.
        max_connections: 2,
        connection_rate: 0,
        strict: false,
        transport: Options { mqtt: true, max_first_frame: config.limits.first_packet(), ..Options::default() },
        methods: None,
        limits: Arc::clone(&config.limits),
    }
}

fn bridge_identity(config: &BridgeConfig) -> Arc<Identity> {
    Arc::new(Identity::bridge(config.bridge.local_user.as_deref()))
}

/// The settings of a bridge's session at this broker. With `subscribes`, they include the outgoing rules'
/// subscriptions.
pub(crate) fn session_settings(config: &BridgeConfig, limits: &Limits, subscribes: bool, clean: bool) -> BridgeSession {
    let bridge = &config.bridge;
    BridgeSession {
        client_id: local_client_id(&bridge.name),
        identity: bridge_identity(config),
        filters: if subscribes { config.subscriptions(Direction::Out) } else { Vec::new() },
        limits: limits.queue(),
        max_age: bridge.queue_age.map_or(0, millis),
        queue_qos0: bridge.queue_qos0,
        clean,
    }
}
