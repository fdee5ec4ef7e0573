//! The model's driver for a [`Link`]. It replaces the sockets with a lossy, slow network, and the local broker with a
//! model.

use super::broker::{Broker, RetainedMessages, publication_time};
use super::{Fault, Random, Time};
use crate::BridgeConfig;
use crate::mqtt::link::{BrokerIdentity, DriverAction, EndReason, Link, LocalBroker, Now};
use crate::mqtt::splice::LocalLimits;
use crate::status::BridgeStatus;
use nightjar_broker::{BRIDGE_PROPERTY, BridgeQueue, BridgeSessionState, Limits, OtherWay, RetainedValue, StoredEntry};
use nightjar_config::Config;
use nightjar_mqtt::{
    ConnAck, MAX_PACKET_SIZE, Message, Packet, ReasonCode, Unsubscribe, Version, decode, encode, frame, topic,
};
use nightjar_policy::{Direction, TopicRules};
use parking_lot::Mutex;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// The acknowledgement timeout, which is deliberately shorter than the transfer of a large message on a slow network.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The link's view of its broker. The driver refreshes `session` before each call.
struct BrokerView {
    id: u64,
    fault: Fault,
    retained: Arc<Mutex<RetainedMessages>>,
    /// The state of the bridge's queue, its unreleased packet identifiers, and whether the broker has several bridges.
    session: Mutex<(BridgeQueue, Vec<u16>, bool)>,
}

impl LocalBroker for BrokerView {
    fn identity(&self) -> BrokerIdentity {
        BrokerIdentity {
            id: self.id,
            id_hex: format!("{:x}", self.id),
            stable_id: String::new(),
            data_directory_id: None,
        }
    }

    fn limits(&self) -> LocalLimits {
        LocalLimits { max_packet_bytes: MAX_PACKET_SIZE, supports_retain: true }
    }

    fn queue(&self) -> BridgeQueue {
        self.session.lock().0
    }

    // The link reads a message only to report or retry a refusal, and the model's brokers refuse none.
    fn peek_queue(&self, _from: u64) -> Option<(Vec<StoredEntry>, u64)> {
        None
    }

    fn queued_message(&self, _packet_id: u16) -> Option<Message> {
        None
    }

    fn unreleased_packet_ids(&self) -> Vec<u16> {
        if self.fault == Fault::SessionsShareIdentifiers { Vec::new() } else { self.session.lock().1.clone() }
    }

    fn pending_replay_filters(&self) -> Vec<String> {
        Vec::new()
    }

    fn retained(&self, topic: &str) -> Option<RetainedValue> {
        let value = self.retained.lock().get(topic).cloned().filter(|_| self.fault != Fault::RemoteAlwaysWins)?;
        let message = Arc::new(Message::new(topic, &[], value.0.payload.as_bytes()));
        Some(RetainedValue { message, at: value.1, published: publication_time(&value, self.id, value.1) })
    }

    fn retained_topics(&self, filter: &str, _cursor: Option<&str>, _limit: usize) -> (Vec<String>, Option<String>) {
        (self.retained.lock().keys().filter(|name| topic::matches(filter, name)).cloned().collect(), None)
    }

    fn has_several_bridges(&self) -> bool {
        self.session.lock().2
    }

    fn check_reverse_bridge(&self, _content: (&str, &[u8]), _timeout_ms: Option<u64>) -> OtherWay {
        OtherWay::None
    }
}

/// A simulated connection to the remote, with the bytes in transit in each direction.
#[derive(Default)]
struct Connection {
    client_id: String,
    is_clean_session: bool,
    outgoing: Vec<u8>,
    incoming: Vec<u8>,
    /// The link is connected to its own broker.
    is_attached: bool,
}

pub(super) struct Bridge {
    /// The indexes of the local and the remote broker.
    pub(super) broker_indexes: [usize; 2],
    /// The remote closes the connection when it receives an MQTT 5 CONNECT, so the link has to fall back to MQTT 3.
    pub(super) is_mqtt3: bool,
    /// The speed of the network in bytes per millisecond.
    pub(super) bytes_per_ms: usize,
    pub(super) is_network_up: bool,
    /// The remote still has subscriptions or a session of earlier rules or an earlier client ID.
    pub(super) is_changing_subscriptions: bool,
    /// The bridge's client ID at its own broker.
    local_client_id: String,
    config: BridgeConfig,
    fault: Fault,
    view: Arc<BrokerView>,
    link: Link,
    /// The incoming filters before the last change of rules.
    old_filters: Vec<String>,
    connection: Option<Connection>,
}

impl Bridge {
    pub(super) fn new(number: usize, endpoints: [usize; 2], local: &Broker, fault: Fault) -> Self {
        static LIMITS: LazyLock<Arc<Limits>> = LazyLock::new(|| Limits::for_clients(&Config::default(), None).into());
        let bridge = nightjar_config::Bridge {
            address: vec!["mqtt://remote".parse().expect("an address")],
            client_id: Some(number.to_string()),
            notifications: false,
            ack_timeout: ACK_TIMEOUT,
            ..nightjar_config::Bridge::default()
        };
        let rules = Arc::new(TopicRules::new(Vec::new()).expect("an empty rule set is valid"));
        let config = BridgeConfig { bridge, rules, selector: None, limits: Arc::clone(&LIMITS) };
        let view = Arc::new(BrokerView {
            id: local.id,
            fault,
            retained: Arc::clone(&local.retained),
            session: Mutex::default(),
        });
        let status = Arc::new(BridgeStatus::new(super::MAX_RULES_PER_SET));
        let link = Link::new(config.clone(), status, Arc::<BrokerView>::clone(&view), Arc::default());
        Self {
            broker_indexes: endpoints,
            is_mqtt3: false,
            bytes_per_ms: 1_000_000,
            is_network_up: true,
            is_changing_subscriptions: true,
            local_client_id: format!("${number}"),
            config,
            fault,
            view,
            link,
            old_filters: Vec::new(),
            connection: None,
        }
    }

    /// The configured client ID at the remote.
    pub(super) fn remote_client_id(&self) -> &str {
        self.config.bridge.client_id.as_deref().unwrap_or_default()
    }

    pub(super) fn set_rules(&mut self, lines: &[&str], brokers: &mut [Broker], time: Time) {
        self.disconnect(brokers, time);
        time.trace(format_args!("bridge {} has the rules {lines:?}", self.remote_client_id()));
        self.old_filters = self.config.subscriptions(Direction::In).into_iter().map(|(filter, _)| filter).collect();
        let rules = lines.iter().map(|line| line.parse().expect("a rule")).collect();
        self.config.rules = Arc::new(TopicRules::new(rules).expect("the rules are valid"));
        self.reconfigure();
        let (local, wanted) = (&mut brokers[self.broker_indexes[0]], self.config.subscriptions(Direction::Out));
        let before =
            std::mem::replace(&mut local.session(&self.local_client_id).filters, wanted.iter().cloned().collect());
        let new = wanted.iter().filter(|(filter, _)| !before.contains_key(filter));
        new.for_each(|(filter, _)| local.replay_retained(&self.local_client_id, filter, time));
    }

    /// Changes the client ID, if the previous change is complete.
    pub(super) fn change_client_id(&mut self, brokers: &mut [Broker], time: Time) {
        if !self.is_changing_subscriptions {
            self.disconnect(brokers, time);
            self.config.bridge.client_id = Some(format!("{}+", self.remote_client_id()));
            self.reconfigure();
        }
    }

    fn reconfigure(&mut self) {
        self.is_changing_subscriptions = true;
        self.link.reconfigure(self.config.clone());
    }

    /// Cuts the connection. Everything in transit is lost.
    pub(super) fn disconnect(&mut self, brokers: &mut [Broker], time: Time) {
        let [local, remote] = brokers.get_disjoint_mut(self.broker_indexes).expect("two brokers");
        self.close(EndReason::Lost("the line was cut".to_owned()), local, remote, time);
    }

    pub(super) fn is_idle(&self) -> bool {
        let (Some(connection), Some(splice)) = (&self.connection, self.link.splice()) else {
            return !self.is_network_up;
        };
        let output = &self.link.io.output;
        let is_empty = [&connection.outgoing, &connection.incoming, &output.local, &output.remote].map(Vec::is_empty);
        is_empty == [true; 4] && splice.reconciler.is_idle()
    }

    /// Simulates `elapsed` milliseconds: connects if necessary, transfers bytes and polls the link.
    pub(super) fn step(&mut self, brokers: &mut [Broker], (time, elapsed): (Time, usize), random: &mut Random) {
        if !self.is_network_up {
            return;
        }
        let [local, remote] = brokers.get_disjoint_mut(self.broker_indexes).expect("two brokers");
        let connected = if self.connection.is_some() { Ok(()) } else { self.connect(remote, time) };
        // Occasionally no bytes are transferred, or a packet is split.
        let mut limit =
            || [0, 1 + random.below(60), usize::MAX, usize::MAX][random.below(4)].min(self.bytes_per_ms * elapsed);
        let (limits, is_local_ready) = ([limit(), limit()], random.below(4) > 0);
        let result = connected.and_then(|()| {
            self.transfer_bytes(local, remote, (limits, is_local_ready), time);
            self.poll(local, time)
        });
        if let Err(end) = result {
            self.close(end, local, remote, time);
        }
        self.is_changing_subscriptions &= !self.link.is_fully_subscribed();
        if !self.is_changing_subscriptions {
            self.old_filters.clear();
        }
    }

    fn connect(&mut self, remote: &mut Broker, time: Time) -> Result<(), EndReason> {
        self.inject_faults();
        let (_, version) = self.link.connect(None, link_time(time));
        let (mut bytes, mut connection) = (Vec::new(), Connection::default());
        self.link.io.take_remote_output(&mut bytes);
        self.link.io.written_bytes = bytes.len() as u64;
        let frame = frame::peek(&bytes, MAX_PACKET_SIZE, version).expect("a packet").expect("the packet is complete");
        let Ok(Packet::Connect(connect)) = decode(&frame, version) else { panic!("expected CONNECT") };
        (connection.client_id, connection.is_clean_session) = (connect.client_id, connect.clean_start);
        if self.is_mqtt3 && version == Version::V5 {
            self.connection = Some(Connection::default());
            return Err(EndReason::closed_without_disconnect());
        }
        if connection.is_clean_session {
            remote.sessions.remove(&connection.client_id);
        }
        let session_present = remote.connect(&connection.client_id, version, time);
        time.trace(format_args!(
            "bridge {} connects to {}, present: {session_present}",
            connection.client_id, remote.id
        ));
        let mut connack = ConnAck { session_present, reason: ReasonCode::Success, properties: Default::default() };
        if remote.id != 0 {
            connack.properties.user_properties.push((BRIDGE_PROPERTY.to_owned(), format!("{:x}", remote.id)));
        }
        encode(&Packet::ConnAck(Box::new(connack)), version, &mut connection.incoming);
        let filters = match self.fault {
            _ if self.old_filters.is_empty() => Vec::new(),
            // These filters only simulate the size of 65,535 PUBREL packets.
            Fault::AllIdentifiersAreReleased => vec!["x".repeat(65_535); 4],
            Fault::OldFiltersGoFirst => std::mem::take(&mut self.old_filters),
            _ => Vec::new(),
        };
        if !filters.is_empty() {
            let packet = Packet::Unsubscribe(Unsubscribe { packet_id: 1, user_properties: Vec::new(), filters });
            encode(&packet, version, &mut self.link.io.output.remote);
        }
        self.connection = Some(connection);
        Ok(())
    }

    /// Erases the part of the link's state that the injected fault would lose.
    fn inject_faults(&mut self) {
        let (memory, handover) = self.link.memory_and_handover_mut();
        let name = self.config.bridge.client_id.as_ref();
        match self.fault {
            Fault::ValuesAreForgotten | Fault::RemoteAlwaysWins => memory.values.clear(),
            Fault::OldListsAreForgotten => memory.filter_lists.clear(),
            Fault::BothSessionsDeliver => handover.clear(),
            Fault::OldSessionStays if memory.session.as_ref().map(|session| &session.client_id) != name => {
                memory.record_session_ended(false)
            }
            _ => {}
        }
    }

    /// Moves at most `limits` bytes to and from the remote, and exchanges packets with the local broker.
    fn transfer_bytes(
        &mut self,
        local: &mut Broker,
        remote: &mut Broker,
        (limits, is_local_ready): ([usize; 2], bool),
        time: Time,
    ) {
        let (Some(connection), io) = (&mut self.connection, &mut self.link.io) else { return };
        io.take_remote_output(&mut connection.outgoing);
        let count = limits[0].min(connection.outgoing.len());
        io.written_bytes += count as u64;
        remote.handle_input(&connection.client_id, connection.outgoing.drain(..count).as_slice(), time);
        connection.incoming.append(&mut remote.take_output(&connection.client_id, time));
        io.input.remote.extend(connection.incoming.drain(..limits[1].min(connection.incoming.len())));
        if connection.is_attached {
            if is_local_ready {
                local.handle_input(&self.local_client_id, &std::mem::take(&mut io.output.local), time);
            }
            io.input.local.append(&mut local.take_output(&self.local_client_id, time));
        }
    }

    fn poll(&mut self, local: &mut Broker, time: Time) -> Result<(), EndReason> {
        if self.fault == Fault::TimeoutIgnoresInflow {
            self.link.reset_inflow();
        }
        self.refresh_broker_view(local);
        self.link.poll(link_time(time))?;
        self.perform_actions(local, time);
        let has_old_client_id =
            self.connection.as_ref().is_some_and(|connection| connection.client_id != self.remote_client_id());
        let is_early = self.fault == Fault::OldSessionEndsEarly
            && has_old_client_id
            && self.link.splice().is_some_and(|splice| !splice.awaits_opening_response);
        if is_early && self.link.in_flight_count() == 0 { Err(EndReason::Finished) } else { Ok(()) }
    }

    fn refresh_broker_view(&self, local: &mut Broker) {
        let (has_several, session) = (local.bridge_count > 1, local.session(&self.local_client_id));
        *self.view.session.lock() =
            (session.queue(), session.unreleased_messages.keys().copied().collect(), has_several);
    }

    fn perform_actions(&mut self, local: &mut Broker, time: Time) {
        while let Some(action) = self.link.io.actions.pop_front() {
            match action {
                DriverAction::PrepareSession => {
                    let session = local.session(&self.local_client_id);
                    let state = BridgeSessionState { head: session.queue().head, first_unsent: session.first_unsent() };
                    self.link.resume(state, link_time(time));
                }
                DriverAction::Attach { .. } => {
                    local.connect(&self.local_client_id, Version::V5, time);
                    self.connection.iter_mut().for_each(|connection| connection.is_attached = true);
                }
                DriverAction::ResendRetained { topic, older, .. } => {
                    time.trace(format_args!("bridge {} resends its value on {topic}", self.remote_client_id()));
                    local.resend_retained(&self.local_client_id, topic, older, time);
                }
                DriverAction::DeadLetter { packet_id, qos, why, .. } if !why.is_rejection() => {
                    self.link.on_dead_letter_stored(packet_id, qos)
                }
                DriverAction::KeepUnmatched { packet_id, message } => {
                    self.link.on_unmatched_stored(packet_id, message.qos)
                }
                DriverAction::RecordRemoteDrops(_) => {}
                DriverAction::RecordRoundTrip(round_trip) => local.record_round_trip(round_trip, time),
                // The model never restarts the process, so it need not save the link's state.
                DriverAction::Save(..) | DriverAction::Announce(_) => {}
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    fn close(&mut self, end: EndReason, local: &mut Broker, remote: &mut Broker, time: Time) {
        if self.connection.is_none() {
            return;
        }
        time.trace(format_args!("bridge {} disconnects: {end:?}", self.remote_client_id()));
        self.refresh_broker_view(local);
        self.perform_actions(local, time);
        let is_clean_end = !end.is_failure();
        self.link.close(end, link_time(time));
        self.perform_actions(local, time);
        let Some(mut connection) = self.connection.take() else { return };
        if is_clean_end {
            if connection.is_attached {
                local.handle_input(&self.local_client_id, &self.link.io.output.local, time);
            }
            self.link.io.take_remote_output(&mut connection.outgoing);
            remote.handle_input(&connection.client_id, &connection.outgoing, time);
        }
        local.disconnect(&self.local_client_id);
        remote.disconnect(&connection.client_id);
        if connection.is_clean_session {
            remote.sessions.remove(&connection.client_id);
        }
    }
}

fn link_time(time: Time) -> Now {
    Now { tick: time.tick(), wall: time.wall() }
}
