//! Before traffic flows: makes the session at this broker and the session at the remote consistent, and joins the two
//! connections. At the end: disconnects from both.

use crate::ack_coalescer::AckCoalescer;
use crate::connect_local;
use crate::connect_remote::RemoteInfo;
use crate::connection::MqttConnection;
use crate::memory::RemoteSession;
use crate::notes::ValueNotes;
use crate::opening::Opening;
use crate::poison_message::Step;
use crate::progress::{Inflow, Oldest, Ping};
use crate::relay::Relay;
use crate::replay::Replay;
use crate::retained_sync::RetainedHere;
use crate::splice::{Buffers, Leaving, LocalLimits, Proven, RemoteLimits, SendRateLimit, Splice, Treatment, Trial};
use crate::task::BridgeTask;
use crate::ways::OwnWay;
use nightjar_base::{Wall, fnv1a, millis};
use nightjar_broker::{BridgeSessionState, bridge_state_topic};
use nightjar_config::{Mode, Remote, Start};
use nightjar_mqtt::{Disconnect, MAX_PACKET_SIZE, Packet, QoS, ReasonCode, Version};
use nightjar_policy::Direction;
use std::ops::Range;
use std::sync::Arc;

/// Messages of QoS 2 that mosquitto holds by default. Before MQTT 5 it cannot say so: it acknowledges further ones, and drops them.
const QOS2_WINDOW_BEFORE_5: u16 = 20;
/// That of `max_inflight`. Who sets another value knows the remote.
const DEFAULT_WINDOW: u16 = 1_000;
/// Half of all packet identifiers: the largest distance from those of messages in flight.
pub(super) const PACKET_ID_OFFSET: u64 = 32_767;

impl BridgeTask {
    /// Creates or updates the session at this broker, with its subscriptions.
    pub(super) async fn ensure_session(&mut self) -> BridgeSessionState {
        let receives = self.config.bridge.mode != Mode::Draining;
        self.handle
            .prepare_bridge(&connect_local::session_settings(
                &self.config,
                &self.limits(),
                &self.client_id,
                receives,
                false,
            ))
            .await
    }

    /// Deletes the queue and the subscriptions of the session at this broker until the next connection. A lazy bridge
    /// keeps queueing, since messages in the queue are what makes it connect.
    pub(super) async fn reset_session(&mut self) {
        let receives = self.config.bridge.start == Start::Lazy && self.config.bridge.mode != Mode::Draining;
        self.handle
            .prepare_bridge(&connect_local::session_settings(
                &self.config,
                &self.limits(),
                &self.client_id,
                receives,
                true,
            ))
            .await;
    }

    /// Makes both sessions consistent. Returns the packet identifiers of incoming QoS 2 messages that belong to no exchange
    /// with the remote any more, and the sequences of outgoing ones whose exchanges the remote may still have open.
    async fn reconcile(&mut self, remote: &RemoteInfo) -> (Vec<u16>, Vec<Range<u64>>) {
        // At every connection, since an operator may have deleted the session.
        let queue = self.ensure_session().await;
        let (bridge, present) = (&self.config.bridge, remote.connack.session_present);
        let session = RemoteSession {
            address: self.address().authority(),
            node: remote.nightjar.clone(),
            client_id: self.remote_id(),
            // Noted on a topic that clients may read, and with some services it is the access token.
            user: bridge.username.as_deref().map(|user| format!("{:x}", fnv1a(user.as_bytes()))),
            place: self.host.place(),
        };
        let several = bridge.address.len() > 1;
        let continues = self.memory.connected(session, present, several, queue);
        let unfinished = Some(self.memory.take_unfinished()).filter(|_| present).unwrap_or_default();
        if continues.has_changed || !unfinished.is_empty() {
            // Before anything is sent that this is about.
            self.note_session().await;
        }
        (if continues.releases_inbound { self.handle.bridge_inbound(&self.client_id) } else { Vec::new() }, unfinished)
    }

    /// Connects to this broker and joins both connections in a [`Relay`].
    pub(super) async fn connect_relay(
        &mut self,
        connection: MqttConnection,
        remote: &RemoteInfo,
    ) -> Result<Relay, String> {
        if remote.nightjar.as_deref() == Some(&*self.handle.broker_id_hex()) {
            return Err(
                "the remote is this broker, or uses a copy of its data directory: loop detection would drop all messages"
                    .to_owned(),
            );
        }
        let (properties, version) = (&remote.connack.properties, remote.protocol.version);
        let present = remote.connack.session_present;
        if let Some(clock) = &remote.clock {
            self.handle.observe_clock(clock);
        }
        let (inbound, unfinished) = self.reconcile(remote).await;
        let is_queue_empty = self.handle.bridge_queue(&self.client_id).messages == 0;
        let queued_since = if is_queue_empty { self.clock.now() } else { Wall(0) };
        let step = self.poison.next();
        let one_at_a_time = matches!(step, Step::Alone | Step::Treat(_, Treatment::Simplify));
        let window = match step {
            _ if one_at_a_time => 1,
            // Only one of them is sent, but it may be far behind.
            Step::Others(_) => u16::MAX,
            _ => self.window(remote),
        };
        // A remote with a new session has not received this broker's retained messages either.
        let is_draining = self.config.bridge.mode == Mode::Draining;
        let replay = if present || is_draining { Vec::new() } else { self.filters_to_replay() };
        let (local, connack) =
            connect_local::connect(&*self.host, &self.config, &self.listener, &self.client_id, window, &replay)
                .await
                .map_err(|error| error.to_string())?;
        let replays = !local.output.is_empty();
        let local_limits = LocalLimits {
            max_packet: self.limits().largest_packet(),
            retain: connack.properties.retain_available.unwrap_or(true),
        };
        let handle = self.handle.clone();
        let node = handle.broker_id();
        let values = std::mem::take(&mut self.memory.values);
        let retained = RetainedHere::new(Box::new(move |topic| handle.retained_value(topic)), node, values);
        let rules = Arc::clone(&self.config.rules);
        let mut splice = Splice::new(rules, self.status.counts(), self.remote_limits(remote), local_limits, retained);
        splice.rate_limit = SendRateLimit::new(self.config.bridge.publish_rate, self.config.bridge.publish_bytes);
        splice.refusals = std::mem::take(&mut self.refusals);
        splice.refusals.start_connection();
        splice.gaps = self.memory.gaps;
        // What was too old is not counted.
        splice.gaps.has_dropped |= self.config.bridge.queue_age.is_some();
        splice.leaving = self.leaving.as_ref().map(|_| Leaving::default());
        splice.handover = std::mem::take(&mut self.handover);
        splice.identifiers = std::mem::take(&mut self.memory.identifiers);
        splice.way = self.own_way(remote);
        match step {
            Step::Treat(suspect, treatment) => splice.suspect(suspect, treatment),
            Step::Others(suspect) => splice.trial = Some(Trial::new(suspect, self.poison.failed_topics())),
            Step::All | Step::Alone => {}
        }
        let mut buffers = Buffers::default();
        splice.release_inbound(&inbound, &mut buffers);
        unfinished.iter().for_each(|sequences| splice.release_unfinished(sequences.clone(), &mut buffers));
        let keep_alive = properties.server_keep_alive.unwrap_or(self.config.bridge.keep_alive);
        let has_identifiers = version == Version::V5 && properties.identifiers_available != Some(false);
        let now = self.clock.tick();
        // Before MQTT 5 a new session has the retained messages with the first SUBSCRIBE.
        splice.replay = Replay::new(present, !present && version != Version::V5, now);
        if present {
            splice.expect_backlog(queued_since, std::mem::take(&mut self.unmarked));
        }
        splice.retained.has_other_ways = self.handle.has_several_bridges();
        splice.retained.values.expect_replay();
        let mut relay = Relay {
            config: self.config.clone(),
            handle: self.handle.clone(),
            clock: self.clock.clone(),
            status: Arc::clone(&self.status),
            client_id: self.client_id.clone(),
            local,
            remote: connection,
            splice,
            buffers,
            keep_alive: u64::from(keep_alive) * 1_000,
            pending_subscribes: Vec::new(),
            own_packets: 0,
            last_packet_id: 0,
            opening: Opening::default(),
            has_identifiers,
            synced_at: self.synced_at.filter(|_| present && remote.nightjar.is_some() && !self.memory.gaps.has_lost),
            remote_state: self.remote_state(remote),
            subscriptions_topic: self.subscriptions_topic(),
            without_qos2: false,
            without_retain: false,
            value_notes: ValueNotes::default(),
            is_announced: false,
            oldest: Oldest::default(),
            awaits_replay: replays,
            state_topic: self.config.bridge.notifications.then(|| self.state_topic()),
            one_at_a_time,
            unfinished,
            finish_by: None,
            began_at: now,
            confirmed_at: now,
            round_trip_ms: remote.round_trip_ms,
            inflow: Inflow::new(now),
            sent_at: now,
            ping: Ping::new(now),
            received_at: now,
            last_traffic_at: now,
            checked_at: now,
            window: window.into(),
            ack_coalescer: AckCoalescer::default(),
            log_throttle: Relay::new_log_throttle(),
        };
        self.open(&mut relay, remote).await;
        Ok(relay)
    }

    /// How many messages may be in flight to the remote.
    fn window(&self, remote: &RemoteInfo) -> u16 {
        let (setting, mut rules) = (self.config.bridge.max_inflight, self.config.rules.rules().iter());
        let has_qos2 = self.max_qos(remote) == QoS::ExactlyOnce
            && rules.any(|rule| rule.carries(Direction::Out) && rule.qos() == QoS::ExactlyOnce);
        if has_qos2 && remote.protocol.version != Version::V5 && setting == DEFAULT_WINDOW {
            return QOS2_WINDOW_BEFORE_5;
        }
        remote.connack.properties.receive_maximum.unwrap_or(u16::MAX).min(setting)
    }

    /// The address of the present connection, or of the next attempt.
    pub(super) fn address(&self) -> &Remote {
        let all = &self.config.bridge.address;
        &all[self.address_index % all.len()]
    }

    /// Whether retain flags are sent: the remote takes them, and no setting forbids it.
    pub(super) fn sends_retain(&self, remote: &RemoteInfo) -> bool {
        let (bridge, announced) = (&self.config.bridge, remote.connack.properties.retain_available);
        bridge.outgoing_retain && bridge.retain_available && announced != Some(false) && self.traits.takes_retain()
    }

    /// This bridge among those that lead to the same remote, as the same users: another one may have fewer rights.
    fn own_way(&self, remote: &RemoteInfo) -> OwnWay {
        let bridge = &self.config.bridge;
        let address = || self.address().authority();
        let remote = remote.nightjar.clone().unwrap_or_else(address);
        let remote = format!("{remote} {:?} {:?}", bridge.username, bridge.local_user);
        OwnWay { ways: Arc::clone(&self.ways), bridge: bridge.name.clone(), remote }
    }

    /// Filters whose retained messages have to be sent again. Filters whose first replay is still pending are left out.
    fn filters_to_replay(&self) -> Vec<String> {
        let pending = self.handle.bridge_replays(&self.client_id);
        let filters = self.config.rules.rules().iter().map(|rule| rule.local_filter().to_owned());
        filters.filter(|filter| !pending.contains(filter)).collect()
    }

    /// The highest QoS that the remote accepts, and the settings allow.
    fn max_qos(&self, remote: &RemoteInfo) -> QoS {
        let limits = [remote.connack.properties.maximum_qos, self.traits.max_qos];
        limits.into_iter().flatten().fold(self.config.max_qos(), QoS::min)
    }

    /// What the remote accepts, according to its CONNACK and to the settings.
    fn remote_limits(&self, remote: &RemoteInfo) -> RemoteLimits {
        let (bridge, properties) = (&self.config.bridge, &remote.connack.properties);
        let setting = usize::try_from(bridge.max_packet_size).unwrap_or(MAX_PACKET_SIZE);
        let announced = properties.maximum_packet_size.and_then(|size| usize::try_from(size).ok());
        let max_qos = self.max_qos(remote);
        let lowered =
            self.config.rules.rules().iter().filter(|rule| rule.carries(Direction::Out) && rule.qos() > max_qos);
        for rule in lowered {
            let (bridge, rule) = (&bridge.name, rule.to_string());
            tracing::warn!(bridge, rule, qos = max_qos as u8, "the rule's QoS is downgraded to the remote's maximum");
            let limitation = format!("QoS {} (messages are sent with QoS {})", max_qos as u8 + 1, max_qos as u8);
            self.status.update(|status| status.add_limitation(&limitation));
        }
        if !bridge.retain_available || properties.retain_available == Some(false) || !self.traits.takes_retain() {
            self.status.update(|status| status.add_limitation("retained messages"));
        }
        if self.remote_state_topic().is_some() && self.traits.refuses_state() {
            self.status.update(|status| status.add_limitation("the bridge's state topic"));
        }
        let protocol = remote.protocol;
        let may_echo = protocol.version != Version::V5 && !protocol.bridge_flag;
        RemoteLimits {
            version: protocol.version,
            max_packet: setting.min(announced.unwrap_or(MAX_PACKET_SIZE)),
            max_qos,
            takes_pubrel: max_qos == QoS::ExactlyOnce,
            retain: self.sends_retain(remote),
            knows_order: remote.nightjar.is_some(),
            // The CONNACK of a Nightjar says all that it lacks.
            proven: if remote.nightjar.is_some() { Proven { qos2: true, retain: true } } else { self.traits.proven },
            max_topic_length: bridge.max_topic_length,
            max_topic_levels: bridge.max_topic_levels,
            echo_window_ms: bridge.loop_window.filter(|_| may_echo).map(millis),
        }
    }

    /// Whether a draining bridge has removed all subscriptions at the remote.
    pub(super) fn has_left_remote(&self) -> bool {
        self.has_unsubscribed || !self.config.rules.rules().iter().any(|rule| rule.carries(Direction::In))
    }

    /// The client identifier at the remote.
    pub(super) fn remote_id(&self) -> String {
        let bridge = &self.config.bridge;
        let own = || format!("{}.{}", bridge.name, self.handle.lasting_id());
        self.leaving.as_ref().map(|old| old.client_id.clone()).or_else(|| bridge.client_id.clone()).unwrap_or_else(own)
    }

    /// The state topic at the remote, if the bridge publishes its state there.
    pub(super) fn remote_state_topic(&self) -> Option<String> {
        let bridge = &self.config.bridge;
        let publishes = bridge.notifications && !bridge.notifications_local_only;
        publishes.then(|| bridge.notification_topic.clone().unwrap_or_else(|| bridge_state_topic(&self.remote_id())))
    }

    /// Disconnects from both sides. `is_final`: the bridge will not come back, and the remote can delete the session.
    pub(super) async fn disconnect(&mut self, relay: &mut Relay, is_final: bool) {
        let version = relay.splice.version();
        if let Some(state) = &relay.remote_state {
            state.publish(false, &mut relay.remote.output);
        }
        if is_final && version != Version::V5 {
            // Before MQTT 5 the session cannot be ended.
            relay.unsubscribe(self.config.filters(Direction::In).into_iter().map(|(filter, _)| filter).collect());
            relay.remote.output.append(&mut relay.buffers.remote);
        }
        let mut disconnect = Disconnect::new(ReasonCode::Success);
        if is_final && version == Version::V5 {
            disconnect.properties.session_expiry = Some(0);
        }
        // Errors do not matter: both sessions are resumed or replaced at the next connection.
        let _ = relay.local.send(&Packet::Disconnect(Disconnect::new(ReasonCode::Success)), Version::V5).await;
        let _ = relay.remote.disconnect(&Packet::Disconnect(disconnect), version).await;
    }

    /// Deletes the session and the state topic at this broker.
    pub(super) async fn remove(&mut self) {
        self.handle.end_session(&self.client_id).await;
        self.clear_notes().await;
    }
}
