//! The handshake with the remote: builds CONNECT and evaluates CONNACK.

use super::leave::ConnectionRole;
use super::{ConnectionPhase, DriverAction, EndReason, Link, LinkIo, Now, io};
use crate::MAX_RESPONSE_BYTES;
use crate::mqtt::capabilities::{ConnectionFailure, ConnectionStage, FailureVerdict, Feature};
use nightjar_base::{Tick, millis};
use nightjar_broker::{BRIDGE_PROPERTY, CLOCK_PROPERTY, bridge_state_topic};
use nightjar_config::{Bridge, Remote};
use nightjar_mqtt::{
    ConnAck, Connect, DecodeError, Disconnect, MAX_PACKET_SIZE, Packet, QoS, ReasonCode, Version, Will, decode, encode,
    frame,
};
use nightjar_telemetry::escape;

/// The longest client ID of MQTT 3.1, in bytes. Not every server enforces it.
const MAX_CLIENT_ID_V31: usize = 23;

/// The parameters and deadline of one attempt to connect to the remote.
#[derive(Clone, Debug)]
pub(super) struct ConnectAttempt {
    pub(super) client_id: String,
    pub(super) version: Version,
    /// The optional features that this CONNECT uses, in the order in which to omit them after failures.
    features: Vec<Feature>,
    began_at: Tick,
    pub(super) deadline: Tick,
}

impl ConnectAttempt {
    pub(super) fn uses_feature(&self, feature: &Feature) -> bool {
        self.features.contains(feature)
    }

    fn describe_protocol(&self) -> String {
        let version = match self.version {
            Version::V31 => "3.1",
            Version::V311 => "3.1.1",
            Version::V5 => "5",
        };
        format!("MQTT {version}{}", if self.uses_feature(&Feature::BridgeFlag) { " with the bridge flag" } else { "" })
    }

    fn unsupported_version_error(&self) -> EndReason {
        let why = format!("the remote does not support {}", self.describe_protocol());
        EndReason::Refused { why, reason: ReasonCode::UnsupportedProtocolVersion, packet_id: None }
    }

    /// Takes CONNACK from `input` if it is complete, and checks its reason code.
    fn take_connack(&self, input: &mut Vec<u8>) -> Result<Option<ConnAck>, EndReason> {
        // A server without MQTT 5 responds with a CONNACK of its own version, which has no properties.
        if self.version == Version::V5 && matches!(input[..], [0x20, 2, _, _, ..]) {
            return Err(self.unsupported_version_error());
        }
        let invalid = |error: DecodeError| EndReason::Lost(format!("invalid MQTT: {error}"));
        let Some(frame) = frame::peek(input, MAX_RESPONSE_BYTES, self.version).map_err(invalid)? else {
            return Ok(None);
        };
        let (packet, size) = (decode(&frame, self.version).map_err(invalid)?, frame.size);
        io::consume_input(input, size);
        let Packet::ConnAck(connack) = packet else {
            return Err(EndReason::Lost(format!("expected CONNACK, but the remote sent {}", packet.kind().name())));
        };
        let detail = match connack.reason {
            ReasonCode::Success => return Ok(Some(*connack)),
            ReasonCode::UnsupportedProtocolVersion => return Err(self.unsupported_version_error()),
            // Some brokers report an unknown protocol level as malformed.
            ReasonCode::MalformedPacket | ReasonCode::ProtocolError
                if self.uses_feature(&Feature::BridgeFlag) || self.version == Version::V5 =>
            {
                return Err(self.unsupported_version_error());
            }
            ReasonCode::ClientIdentifierNotValid
                if self.version == Version::V31 && self.client_id.len() > MAX_CLIENT_ID_V31 =>
            {
                format!(": MQTT 3.1 allows client identifiers of at most {MAX_CLIENT_ID_V31} bytes")
            }
            _ => match connack.properties.reason_string.as_deref().unwrap_or_default() {
                "" => String::new(),
                text => format!(": {}", text.escape_debug()),
            },
        };
        let reason = connack.reason;
        Err(EndReason::Refused { why: format!("refused: {reason}{detail}"), reason, packet_id: None })
    }
}

/// What the handshake has shown about a remote that accepted the bridge's connection.
#[derive(Debug)]
pub(super) struct RemoteInfo {
    pub(super) attempt: ConnectAttempt,
    pub(super) connack: ConnAck,
    pub(super) role: ConnectionRole,
    /// The broker ID, if the remote is a Nightjar broker.
    pub(super) nightjar_broker_id: Option<String>,
    /// How long the handshake took.
    pub(super) round_trip_ms: u64,
}

impl RemoteInfo {
    pub(super) fn version(&self) -> Version {
        self.attempt.version
    }

    pub(super) fn supports_subscription_ids(&self) -> bool {
        self.version() == Version::V5 && self.connack.properties.identifiers_available != Some(false)
    }
}

impl Link {
    /// Starts a connection attempt. Returns the address to dial and the MQTT version. CONNECT is in the output.
    pub(crate) fn connect(&mut self, password: Option<Vec<u8>>, now: Now) -> (Remote, Version) {
        (self.io, self.cx.now) = (LinkIo::default(), now);
        self.capabilities_mut().expire_missing_features(false, now.tick);
        let address = self.current_address().clone();
        self.cx.status.update_activity(|status| status.address = Some(self.shown_address()));
        let attempt = self.next_attempt();
        let (connect, version) = (self.build_connect_packet(&attempt, password), attempt.version);
        encode(&Packet::Connect(Box::new(connect)), version, &mut self.io.output.remote);
        self.phase = ConnectionPhase::Handshake(attempt);
        (address, version)
    }

    fn next_attempt(&self) -> ConnectAttempt {
        use nightjar_config::Version as Setting;
        let (bridge, capabilities, now) = (&self.cx.config.bridge, self.capabilities(), self.cx.now.tick);
        let version = match bridge.version {
            Setting::Auto if capabilities.should_use(&Feature::Mqtt5) => Version::V5,
            Setting::V5 => Version::V5,
            Setting::Auto | Setting::V311 => Version::V311,
            Setting::V31 => Version::V31,
        };
        let has_will =
            self.publishes_remote_state() && capabilities.should_use(&Feature::Will) && !self.must_end_session();
        let candidates = [
            (Feature::Mqtt5, bridge.version == Setting::Auto),
            (Feature::BridgeFlag, bridge.bridge_flag && version != Version::V5),
            (Feature::RetainedWill, has_will && bridge.retain_available && bridge.outgoing_retain),
            (Feature::Will, has_will),
            (Feature::Identity, bridge.identify && version == Version::V5),
        ];
        let features = candidates.into_iter().filter(|(feature, applies)| *applies && capabilities.should_use(feature));
        ConnectAttempt {
            client_id: self.transient.id_change.old_id().map_or_else(|| self.configured_client_id(), str::to_owned),
            version,
            features: features.map(|(feature, _)| feature).collect(),
            began_at: now,
            deadline: now.plus_millis(millis(bridge.connect_timeout)),
        }
    }

    fn build_connect_packet(&self, attempt: &ConnectAttempt, password: Option<Vec<u8>>) -> Connect {
        let bridge = &self.cx.config.bridge;
        let mut connect = Connect::new(attempt.version, &attempt.client_id);
        connect.bridge = attempt.uses_feature(&Feature::BridgeFlag);
        connect.clean_start = bridge.clean_start || self.must_end_session();
        connect.keep_alive = bridge.keep_alive;
        (connect.username, connect.password) = (bridge.username.clone(), password);
        connect.will = attempt.uses_feature(&Feature::Will).then(|| Will {
            topic: self.state_topic(&attempt.client_id),
            payload: b"0".to_vec(),
            qos: QoS::AtLeastOnce.min(self.cx.config.max_qos()),
            retain: attempt.uses_feature(&Feature::RetainedWill),
            ..Will::default()
        });
        let (properties, max_packet) = (&mut connect.properties, self.cx.broker.limits().max_packet_bytes);
        properties.session_expiry = if connect.clean_start { 0 } else { session_expiry(bridge) };
        properties.receive_maximum = bridge.receive_maximum;
        properties.maximum_packet_size = u32::try_from(max_packet).ok().filter(|_| max_packet < MAX_PACKET_SIZE);
        if attempt.uses_feature(&Feature::Identity) {
            properties.user_properties.push((BRIDGE_PROPERTY.to_owned(), self.cx.broker.identity().id_hex));
        }
        connect
    }

    /// The client ID at the remote, according to the settings.
    pub(super) fn configured_client_id(&self) -> String {
        let bridge = &self.cx.config.bridge;
        bridge.client_id.clone().unwrap_or_else(|| format!("{}.{}", bridge.name, self.cx.broker.identity().stable_id))
    }

    /// Whether the settings ask for a state topic at the remote.
    pub(super) fn publishes_remote_state(&self) -> bool {
        self.cx.config.bridge.notifications && !self.cx.config.bridge.notifications_local_only
    }

    pub(super) fn state_topic(&self, client_id: &str) -> String {
        self.cx.config.bridge.notification_topic.clone().unwrap_or_else(|| bridge_state_topic(client_id))
    }

    pub(super) fn poll_handshake(&mut self) -> Result<(), EndReason> {
        let ConnectionPhase::Handshake(attempt) = &self.phase else { return Ok(()) };
        match attempt.take_connack(&mut self.io.input.remote)? {
            Some(connack) => self.handle_accepted_connack(attempt.clone(), connack),
            None if self.cx.now.tick < attempt.deadline => Ok(()),
            None => Err(EndReason::Silent("timed out waiting for CONNACK".to_owned())),
        }
    }

    fn handle_accepted_connack(&mut self, attempt: ConnectAttempt, mut connack: ConnAck) -> Result<(), EndReason> {
        let property = |wanted| {
            let mut properties = connack.properties.user_properties.iter();
            properties.find(|(name, _)| name == wanted).map(|(_, value)| value.clone())
        };
        let (nightjar, clock) = (property(BRIDGE_PROPERTY), property(CLOCK_PROPERTY));
        let session = (self.transient.address_index, attempt.client_id.clone());
        connack.session_present &= self.transient.probed_session.as_ref() != Some(&session);
        if self.transient.address_index == 0 {
            self.transient.failed_primary_returns = 0;
        }
        let is_probe = self.capabilities().is_omitting_suspect(ConnectionStage::Connect);
        self.capabilities_mut().record_success(ConnectionStage::Connect);
        let round_trip_ms = self.cx.now.tick.since(attempt.began_at);
        self.io.actions.push_back(DriverAction::RecordRoundTrip(round_trip_ms));
        let mut remote =
            RemoteInfo { attempt, connack, role: ConnectionRole::Forward, nightjar_broker_id: nightjar, round_trip_ms };
        let result = if self.must_end_session() {
            Err(EndReason::Finished)
        } else if is_probe {
            if !remote.connack.session_present {
                self.transient.probed_session = Some(session);
            }
            Err(EndReason::ProbePassed)
        } else if remote.nightjar_broker_id == Some(self.cx.broker.identity().id_hex) {
            let why = "the remote is this broker, or uses a copy of its data directory: loop detection would drop all \
                       messages";
            Err(EndReason::Lost(why.to_owned()))
        } else {
            remote.role = self.choose_role(&remote);
            self.report_connected(&remote);
            self.io.actions.extend(clock.map(DriverAction::ObserveClock));
            // An operator may have deleted the bridge's session at this broker since the last connection.
            self.io.actions.push_back(DriverAction::PrepareSession);
            Ok(())
        };
        self.phase = ConnectionPhase::Accepted(Box::new(remote));
        result
    }

    fn report_connected(&self, remote: &RemoteInfo) {
        if !remote.role.sends_queued_messages() {
            return;
        }
        let mut protocol = remote.attempt.describe_protocol();
        if let Some(node) = &remote.nightjar_broker_id {
            protocol = format!("{protocol}, to Nightjar node {}", escape(node));
        }
        let (bridge, address) = (&self.cx.config.bridge.name, self.shown_address());
        let session_present = remote.connack.session_present;
        tracing::info!(bridge, address, speech = protocol, protocol, session_present, "connected");
        self.cx.status.counts().connects.add(1);
        self.cx.status.update_activity(|status| {
            status.protocol = Some(protocol);
            status.refused_filters.clear();
            status.limitations.clear();
        });
    }

    /// Ends a connection that the remote has accepted, before any message was forwarded.
    pub(super) fn close_accepted_connection(&mut self, remote: &RemoteInfo, end: &EndReason) {
        self.record_connect_features_work(remote);
        if self.must_end_session() {
            self.record_session_end_requested();
        }
        if end.is_failure() {
            self.switch_to_next_address();
        } else {
            // After DISCONNECT the remote does not publish the will.
            let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::Success));
            encode(&disconnect, remote.version(), &mut self.io.output.remote);
        }
    }

    pub(super) fn record_connect_features_work(&mut self, remote: &RemoteInfo) {
        let now = self.cx.now.tick;
        for feature in &remote.attempt.features {
            self.capabilities_mut().mark_working(ConnectionStage::Connect, feature, now);
        }
    }

    /// Ends an attempt that the remote has not accepted. Returns the error, or `None` to retry immediately.
    pub(super) fn close_failed_handshake(&mut self, attempt: &ConnectAttempt, end: &EndReason) -> Option<String> {
        if self.must_end_session() {
            self.record_session_end_requested();
            return None;
        }
        let error = match end {
            EndReason::Closed { .. } => "the connection was closed before CONNACK",
            _ => end.error()?,
        };
        let retries = match self.transient.id_change.old_id() {
            Some(_) => self.handle_old_session_failure(end),
            None => self.evaluate_connect_failure(attempt, end),
        };
        if retries {
            return None;
        }
        self.switch_to_next_address();
        Some(error.to_owned())
    }

    /// Updates the remote's capabilities after a failed attempt. Returns whether to retry immediately with a different
    /// CONNECT.
    fn evaluate_connect_failure(&mut self, attempt: &ConnectAttempt, end: &EndReason) -> bool {
        use Feature::{BridgeFlag, Identity, Mqtt5, RetainedWill, Will};
        use ReasonCode::{
            ImplementationSpecificError, NotAuthorized, PacketTooLarge, TopicNameInvalid, UnspecifiedError,
        };
        let (candidates, is_explicit): (&[Feature], bool) = match end {
            EndReason::Closed { .. } | EndReason::Silent(_) => (&attempt.features, false),
            EndReason::Refused { reason, .. } => match reason {
                ReasonCode::UnsupportedProtocolVersion => (&[Mqtt5, BridgeFlag], true),
                ReasonCode::RetainNotSupported => (&[RetainedWill, Will], true),
                ReasonCode::QoSNotSupported => (&[Will], true),
                NotAuthorized | TopicNameInvalid | PacketTooLarge | UnspecifiedError | ImplementationSpecificError => {
                    (&[Will, Identity], false)
                }
                _ => return false,
            },
            _ => return false,
        };
        let suspects: Vec<Feature> =
            candidates.iter().filter(|feature| attempt.uses_feature(feature)).cloned().collect();
        let now = self.cx.now.tick;
        if let Some(feature) = suspects.first().filter(|_| is_explicit) {
            self.capabilities_mut().mark_missing(ConnectionStage::Connect, feature, now);
            return true;
        }
        match self
            .capabilities_mut()
            .record_failure(&ConnectionFailure::new(ConnectionStage::Connect, suspects, 1), now)
        {
            FailureVerdict::Missing(_) => true,
            // A refusal more likely means wrong credentials, and repeated attempts can get the bridge banned.
            FailureVerdict::Omit => matches!(end, EndReason::Closed { .. }),
            FailureVerdict::Inconclusive => false,
        }
    }
}

/// How many seconds the remote should keep the session.
pub(in crate::mqtt) fn session_expiry(bridge: &Bridge) -> u32 {
    bridge.session_expiry.map_or(u32::MAX, |time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX))
}
