//! The beginning of a connection to the remote: the bridge publishes its state there, and subscribes to what the rules
//! bring in. Messages of this broker wait until the remote has answered that, so that a remote that closes the connection
//! at one of these packets blames no message.

use crate::connect_remote::RemoteInfo;
use crate::relay::Relay;
use crate::relay_end::RelayEnd;
use crate::remote_traits::OwnPacket;
use crate::resume::PACKET_ID_OFFSET;
use crate::splice::Overlaps;
use crate::status::BridgeState;
use crate::task::BridgeTask;
use nightjar_base::{Tick, millis};
use nightjar_broker::bridge_state_topic;
use nightjar_config::Mode;
use nightjar_flow::packet_id;
use nightjar_mqtt::{
    Delivery, Packet, PacketType, PublishParts, QoS, SubAck, Subscribe, SubscriptionOptions, Unsubscribe, Version,
    encode, encode_publish, topic,
};
use nightjar_policy::{Direction, overlaps};
use nightjar_telemetry::escape;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How long messages wait for the remote's answer, in milliseconds.
const MAX_WAIT_MS: u64 = 1_000;
/// Bytes of SUBSCRIBE and UNSUBSCRIBE besides the filters, and of a filter besides its text.
const PACKET_OVERHEAD: usize = 64;
const FILTER_OVERHEAD: usize = 3;

/// The filters that a bridge has subscribed to at the remote, and whether the remote has granted them.
pub(super) type NotedFilters = BTreeMap<String, bool>;

/// Filters with their options.
pub(super) type Filters = Vec<(String, SubscriptionOptions)>;

/// The state topic at the remote.
#[derive(Debug)]
pub(super) struct RemoteState {
    topic: String,
    retain: bool,
    version: Version,
}

impl RemoteState {
    /// Appends a PUBLISH with the bridge's state to `out`. QoS 0, since packet identifiers belong to the relayed messages.
    /// If the message is lost, so is the connection, and the remote publishes the will.
    pub(super) fn publish(&self, up: bool, out: &mut Vec<u8>) {
        let state: &[u8] = if up { b"1" } else { b"0" };
        let parts = PublishParts { topic: self.topic.as_bytes(), properties: &[], payload: state, expiry: None };
        let retain = self.retain;
        let delivery =
            Delivery { qos: QoS::AtMostOnce, retain, dup: false, packet_id: 0, identifiers: &[], alias: None };
        encode_publish(self.version, &parts, &delivery, out);
    }
}

/// What the bridge sends for itself at the beginning of a connection.
#[derive(Debug, Default)]
pub(super) struct Opening {
    /// What the rules bring in.
    pub(super) filters: Filters,
    /// Packets that are sent when the remote has answered those before them.
    unsent: VecDeque<OwnPacket>,
    unanswered: Vec<OwnPacket>,
    /// An UNSUBSCRIBE whose answer shows that the remote goes on after the message on its state topic.
    probe: Option<u16>,
    /// Messages of this broker wait at most until then. `None`: they do not wait.
    until: Option<Tick>,
    /// When the connection is given up: some remotes stop at a packet that they refuse, and leave the connection open.
    /// `None`: the remote has answered.
    give_up_at: Option<Tick>,
    /// What this broker has noted of the remote's subscriptions.
    noted: NotedFilters,
    /// Filters of earlier rules that overlap the present ones. They stay until those are there, so that nothing is missed.
    replaced: Vec<String>,
    /// Whether the remote refuses a filter.
    pub(super) has_refused: bool,
}

impl Opening {
    /// What the remote has not answered yet. `None`: it has answered everything.
    pub(super) fn unanswered(&self) -> Option<&[OwnPacket]> {
        self.give_up_at.map(|_| &self.unanswered[..])
    }

    /// Whether messages of this broker have to wait.
    pub(super) fn is_pending(&self) -> bool {
        self.until.is_some()
    }

    /// Until when messages wait at most, if they do.
    pub(super) fn until(&self) -> Option<Tick> {
        self.until
    }
}

impl BridgeTask {
    /// Tells the remote the bridge's state, subscribes there to what the rules bring in, and unsubscribes from everything
    /// else that the bridge has subscribed to before.
    pub(super) async fn open(&mut self, relay: &mut Relay, remote: &RemoteInfo) {
        let (properties, version) = (&remote.connack.properties, remote.protocol.version);
        let is_draining = self.config.bridge.mode == Mode::Draining || relay.leaves();
        let mut wanted = if is_draining { Vec::new() } else { self.config.filters(Direction::In) };
        let known = self.update_subscriptions(relay, &wanted, remote.connack.session_present).await;
        if properties.wildcard_available == Some(false) {
            let (refused, rest) = wanted.into_iter().partition(|(filter, _)| topic::has_wildcard(filter));
            wanted = rest;
            for (filter, _) in Filters::from(refused) {
                relay.filter_refused(&filter, "the remote does not support wildcard subscriptions");
            }
        }
        for filter in self.traits.refused_filters() {
            relay.filter_refused(filter, "the remote closed the connection or did not respond");
            wanted.retain(|(wanted, _)| wanted != filter);
        }
        relay.opening.filters.clone_from(&wanted);
        if version != Version::V5 && remote.connack.session_present {
            // Before MQTT 5 each SUBSCRIBE brings all retained messages, for which it is too early.
            wanted.retain(|(filter, _)| known.get(filter) != Some(&true));
        }
        if version != Version::V5 {
            relay.splice.replay.unmarked.expect(wanted.iter().map(|(filter, _)| filter));
        }
        let mut packets: Vec<OwnPacket> = relay.remote_state.iter().map(|_| OwnPacket::State).collect();
        packets.extend(wanted.iter().map(|(filter, _)| OwnPacket::Subscription(filter.clone())));
        if !is_draining && remote.nightjar.is_none() && self.looks_for_reverse_bridge() {
            packets.push(OwnPacket::BridgeDetection);
        }
        self.traits.select(&mut packets);
        let one_by_one = self.traits.sends_one_by_one();
        if version == Version::V5 && properties.identifiers_available != Some(false) && !one_by_one {
            relay.splice.overlaps = Overlaps::take_from(&mut wanted);
            // Before the remote has them: messages that wait there carry their identifiers.
            if self.memory.note_list(relay.splice.overlaps.list()) {
                self.note_session().await;
            }
            relay.splice.overlaps.remember(self.memory.lists.iter().cloned());
            packets.retain(|packet| match packet {
                OwnPacket::Subscription(filter) => wanted.iter().any(|(wanted, _)| wanted == filter),
                _ => true,
            });
        }
        relay.begin_opening(packets, one_by_one);
    }

    /// Unsubscribes from what is not `wanted` any more, if the remote has kept the session. Returns what the bridge has
    /// subscribed to before. A retained message at this broker holds that, so that it is known after a restart, and at
    /// another node.
    async fn update_subscriptions(&self, relay: &mut Relay, wanted: &Filters, has_session: bool) -> NotedFilters {
        let noted = self.subscriptions_topic().read();
        let mut noted: NotedFilters =
            noted.and_then(|payload| serde_json::from_slice(&payload).ok()).unwrap_or_default();
        let before = noted.clone();
        if !has_session {
            noted.clear();
        }
        let is_wanted = |filter: &String| wanted.iter().any(|(wanted, _)| wanted == filter);
        let mut unwanted: BTreeSet<String> = noted.keys().filter(|filter| !is_wanted(filter)).cloned().collect();
        if self.config.bridge.mode == Mode::Draining || relay.leaves() {
            unwanted.extend(self.config.filters(Direction::In).into_iter().map(|(filter, _)| filter));
        }
        for filter in unwanted.iter().chain(wanted.iter().map(|(filter, _)| filter)) {
            noted.entry(filter.clone()).or_insert(false);
        }
        if noted != before {
            // Before the remote has them, so that none is forgotten there.
            relay.subscriptions_topic.note(&noted).await;
        }
        if !unwanted.is_empty() {
            let (bridge, filters) = (&self.config.bridge.name, unwanted.iter().cloned().collect::<Vec<_>>().join(", "));
            tracing::info!(bridge, filters = %escape(&filters), "unsubscribing at the remote");
        }
        let is_replaced = |filter: &String| wanted.iter().any(|(wanted, _)| overlaps(wanted, filter));
        let (replaced, others) = unwanted.into_iter().partition(is_replaced);
        relay.opening.replaced = replaced;
        relay.unsubscribe(others);
        relay.opening.noted.clone_from(&noted);
        noted
    }

    /// The state topic at the remote, if the bridge publishes its state there. Only with a will, which takes it back.
    pub(super) fn remote_state(&self, remote: &RemoteInfo) -> Option<RemoteState> {
        let topic = self.remote_state_topic().filter(|_| !self.traits.refuses_state())?;
        Some(RemoteState { topic, retain: self.sends_retain(remote), version: remote.protocol.version })
    }

    /// Whether to subscribe to the state topics of the remote's bridges. If one of them leads to this broker, a message
    /// would have two paths.
    fn looks_for_reverse_bridge(&self) -> bool {
        let (bridge, rules) = (&self.config.bridge, self.config.rules.rules());
        let of = |direction| rules.iter().filter(move |rule| rule.carries(direction));
        let both = of(Direction::Out)
            .any(|out| of(Direction::In).any(|back| overlaps(out.local_filter(), back.local_filter())));
        let same_topics = rules.iter().all(|rule| rule.local_filter() == rule.remote_filter());
        let speaks = bridge.notifications && !bridge.notifications_local_only;
        both && same_topics && bridge.loop_window.is_some() && speaks
    }
}

impl Relay {
    fn begin_opening(&mut self, packets: Vec<OwnPacket>, one_by_one: bool) {
        let now = self.clock.tick();
        self.opening.until = Some(now.plus_millis(MAX_WAIT_MS));
        self.opening.give_up_at = Some(now.plus_millis(millis(self.config.bridge.connect_timeout)));
        self.subscribe_next();
        if one_by_one || packets.is_empty() {
            self.opening.unsent = packets.into();
            self.continue_opening();
        } else {
            self.send_own(packets);
            self.ping();
        }
        self.unsubscribe_replaced();
    }

    /// Unsubscribes from the filters that others replace, right behind the last of those.
    fn unsubscribe_replaced(&mut self) {
        if self.opening.unsent.is_empty() && !self.splice.overlaps.has_more() {
            let replaced = std::mem::take(&mut self.opening.replaced);
            self.unsubscribe(replaced);
        }
    }

    /// The remote has answered something. When there is nothing left, messages need not wait any longer.
    pub(super) fn continue_opening(&mut self) {
        let has_answered =
            !self.ping.is_pending() && self.opening.probe.is_none() && self.pending_subscribes.is_empty();
        if self.opening.give_up_at.is_none() || !has_answered {
            return;
        }
        self.opening.unanswered.clear();
        match self.opening.unsent.pop_front() {
            Some(packet) => {
                self.send_own(vec![packet]);
                self.unsubscribe_replaced();
                self.ping();
            }
            None => (self.opening.until, self.opening.give_up_at) = (None, None),
        }
    }

    /// Lets messages pass if the remote takes long to answer, and gives up one that says nothing any more.
    pub(super) fn check_opening(&mut self, now: Tick) -> Result<(), RelayEnd> {
        if self.opening.unsent.is_empty() {
            self.opening.until = self.opening.until.filter(|until| now < *until);
        }
        if self.opening.give_up_at.is_none_or(|at| now < at) {
            return Ok(());
        }
        let timeout = millis(self.config.bridge.connect_timeout);
        let until = self.received_at.plus_millis(timeout);
        let is_busy = self.splice.has_acknowledged() || self.inflow.was_busy(now, timeout);
        if is_busy && now < until {
            // It is busy with messages.
            self.opening.give_up_at = Some(until);
            return Ok(());
        }
        Err(RelayEnd::Silent("the remote did not respond to the packets sent after CONNECT".to_owned()))
    }

    /// Sends PINGREQ.
    pub(super) fn ping(&mut self) {
        self.buffers.remote.extend_from_slice(&[(PacketType::PingReq as u8) << 4, 0]);
        self.ping.sent(self.position().queued);
        self.splice.replay.backlog.ping_sent(self.clock.tick());
    }

    fn send_own(&mut self, packets: Vec<OwnPacket>) {
        let mut filters = Vec::new();
        for packet in &packets {
            match packet {
                OwnPacket::State => {
                    if let Some(state) = &self.remote_state {
                        state.publish(true, &mut self.buffers.remote);
                        let topic = state.topic.clone();
                        self.unsubscribe(vec![topic]);
                        self.opening.probe = Some(self.last_packet_id);
                    }
                }
                // The answer does not matter: if the remote refuses, only the detection is missing.
                OwnPacket::BridgeDetection => {
                    let options = SubscriptionOptions { qos: QoS::AtMostOnce, ..SubscriptionOptions::default() };
                    self.subscribe(vec![(bridge_state_topic("+"), options)], None, Vec::new());
                }
                OwnPacket::Subscription(filter) => {
                    filters.extend(self.opening.filters.iter().find(|(wanted, _)| wanted == filter).cloned());
                }
            }
        }
        self.opening.unanswered.extend(packets);
        for filters in self.in_packets(filters, |(filter, _)| filter) {
            let names = filters.iter().map(|(filter, _)| filter.clone()).collect();
            let packet_id = self.subscribe(filters, self.splice.overlaps.plain_identifier(), Vec::new());
            self.pending_subscribes.push((packet_id, names));
        }
    }

    /// Sends SUBSCRIBE. Returns its packet identifier.
    pub(super) fn subscribe(
        &mut self,
        filters: Filters,
        identifier: Option<u32>,
        user_properties: Vec<(String, String)>,
    ) -> u16 {
        let packet_id = self.own_packet_id();
        let mut subscribe = Subscribe { packet_id, properties: Default::default(), filters };
        (subscribe.properties.identifier, subscribe.properties.user_properties) = (identifier, user_properties);
        encode(&Packet::Subscribe(subscribe), self.splice.version(), &mut self.buffers.remote);
        packet_id
    }

    /// Unsubscribes at the remote.
    pub(super) fn unsubscribe(&mut self, filters: Vec<String>) {
        for filters in self.in_packets(filters, |filter| filter) {
            let unsubscribe = Unsubscribe { packet_id: self.own_packet_id(), user_properties: Vec::new(), filters };
            encode(&Packet::Unsubscribe(unsubscribe), self.splice.version(), &mut self.buffers.remote);
        }
    }

    /// Splits `filters` into as many packets as the remote's limits require.
    pub(super) fn in_packets<T>(&self, filters: Vec<T>, text: impl Fn(&T) -> &String) -> Vec<Vec<T>> {
        let (max_filters, max_packet) = (self.config.bridge.max_filters, self.splice.max_packet());
        let (mut packets, mut bytes): (Vec<Vec<T>>, usize) = (Vec::new(), 0);
        for filter in filters {
            let size = text(&filter).len() + FILTER_OVERHEAD;
            match packets.last_mut() {
                Some(last) if last.len() < max_filters && bytes + size <= max_packet => last.push(filter),
                _ => {
                    packets.push(vec![filter]);
                    bytes = PACKET_OVERHEAD;
                }
            }
            bytes += size;
        }
        packets
    }

    /// Subscribes to the next filter that overlaps others.
    fn subscribe_next(&mut self) {
        let Some((filter, identifier)) = self.splice.overlaps.next() else { return };
        let names = vec![filter.0.clone()];
        let packet_id = self.subscribe(vec![filter], Some(identifier), Vec::new());
        self.pending_subscribes.push((packet_id, names));
    }

    /// A packet identifier far from those of messages in flight.
    fn own_packet_id(&mut self) -> u16 {
        self.own_packets += 1;
        self.last_packet_id =
            packet_id(self.handle.bridge_queue(&self.client_id).head + PACKET_ID_OFFSET + self.own_packets);
        self.last_packet_id
    }

    /// Handles an UNSUBACK of the remote.
    pub(super) fn on_unsuback(&mut self, packet_id: u16) {
        if self.opening.probe.take_if(|probe| *probe == packet_id).is_some() {
            self.continue_opening();
        }
    }

    /// Handles a SUBACK of the remote.
    pub(super) fn on_suback(&mut self, answer: &SubAck) {
        let Some(index) = self.pending_subscribes.iter().position(|(packet_id, _)| *packet_id == answer.packet_id)
        else {
            return;
        };
        let (_, filters) = self.pending_subscribes.remove(index);
        for (filter, code) in filters.iter().zip(&answer.codes).filter(|(_, code)| code.is_error()) {
            self.filter_refused(filter, &code.to_string());
            self.opening.filters.retain(|(wanted, _)| wanted != filter);
        }
        let mut answers = filters.iter().zip(&answer.codes);
        if answers.any(|(filter, code)| self.splice.overlaps.on_answer(filter, !code.is_error())) {
            self.subscribe_next();
            self.unsubscribe_replaced();
        }
        self.continue_opening();
    }

    /// Reports a filter by which the remote sends nothing.
    fn filter_refused(&mut self, filter: &str, reason: &str) {
        self.opening.has_refused = true;
        let bridge = &self.config.bridge.name;
        tracing::error!(bridge, filter = %escape(filter), reason, "the remote rejected a subscription");
        self.status.update(|status| status.refused_filters.push(filter.to_owned()));
    }

    /// Reports the bridge as connected once the remote has answered, and the replay of retained messages has begun, so that
    /// the state topic promises both directions.
    pub(super) async fn announce_if_ready(&mut self) {
        if self.awaits_replay || !self.pending_subscribes.is_empty() || self.opening.is_pending() {
            return;
        }
        self.is_announced = true;
        if self.leaves() {
            return;
        }
        // A bridge that is draining takes no new messages, so another one has to.
        let takes_all = !self.opening.has_refused && self.config.bridge.mode != Mode::Draining;
        if takes_all && !self.config.bridge.clean_start {
            let way = &self.splice.way;
            way.ways.connected(&way.bridge, &way.remote, &self.config.rules, self.splice.sends_retain());
        }
        let granted: NotedFilters = self.opening.filters.iter().map(|(filter, _)| (filter.clone(), true)).collect();
        if granted != self.opening.noted {
            self.subscriptions_topic.note(&granted).await;
        }
        let state =
            if self.config.bridge.mode == Mode::Draining { BridgeState::Draining } else { BridgeState::Connected };
        self.status.set_state(state, self.clock.now());
        if let Some(topic) = &self.state_topic {
            topic.publish(b"1").await;
        }
    }
}
