//! The life cycle of one bridge: connects to the remote, relays messages until the connection is lost, waits, and
//! connects again.

use crate::connect_remote;
use crate::connect_remote::{ConnectError, ConnectParams, ProtocolVariant, RemoteInfo, protocol_variants};
use crate::connection::MqttConnection;
use crate::leave::OldSession;
use crate::memory::RemoteMemory;
use crate::poison_message::PoisonMessage;
use crate::reconnect::ProtocolChoice;
use crate::relay::Relay;
use crate::relay_end::RelayEnd;
use crate::remote_traits::{ConnectForm, RemoteTraits};
use crate::replay::Unmarked;
use crate::splice::{Handover, Leaving, RefusalTracker};
use crate::status::{BridgeState, BridgeStatus};
use crate::ways::Ways;
use crate::{BridgeConfig, BridgeHost, connect_local};
use nightjar_base::{Tick, millis};
use nightjar_broker::{BRIDGE_PREFIX, BridgeQueue, Handle, Limits, Listener};
use nightjar_config::{Mode, Start};
use nightjar_mqtt::{Disconnect, Packet, ReasonCode, Version};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_telemetry::escape;
use nightjar_transport::dial;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How often a lazy bridge checks its queue.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between two probes of the first address grows at most by `2^MAX_INTERVAL_DOUBLINGS`.
const MAX_INTERVAL_DOUBLINGS: u32 = 7;
/// Time limit for sending DISCONNECT to both sides.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Held by a bridge until its session at this broker exists. The node's start waits until all are dropped.
pub(super) type StartupGuard = std::sync::mpsc::SyncSender<()>;

/// What the manager wants from a bridge task.
#[derive(Clone)]
pub(super) enum BridgeCommand {
    /// Run with this configuration.
    Run(Box<BridgeConfig>),
    /// Delete the session and its queue, then stop.
    Remove,
    /// Stop and keep the session: the node stops, or another node takes over.
    Stop,
}

/// Runs one bridge on its own thread, until it is stopped or removed.
pub(super) struct BridgeTask {
    pub(super) host: Arc<dyn BridgeHost>,
    pub(super) handle: Handle,
    pub(super) clock: Clock,
    pub(super) config: BridgeConfig,
    pub(super) status: Arc<BridgeStatus>,
    pub(super) commands: watch::Receiver<BridgeCommand>,
    pub(super) listener: Arc<Listener>,
    /// Client identifier of the bridge's session at this broker.
    pub(super) client_id: String,
    /// What is known of the session at the remote.
    pub(super) memory: RemoteMemory,
    /// The connected bridges of this broker.
    pub(super) ways: Arc<Ways>,
    /// Set while the bridge leaves the session of an old client identifier.
    pub(super) leaving: Option<OldSession>,
    /// How often it has begun that without reaching the session.
    pub(super) attempts_to_leave: u32,
    /// What that session has brought last.
    pub(super) handover: Handover,
    /// Replays that the remote has been asked for on an earlier connection, and that may wait there.
    pub(super) unmarked: Unmarked,
    /// A removed bridge of the same name. Its channel closes when it has finished, and only then this one starts.
    predecessor: Option<mpsc::Sender<()>>,
    /// Dropped when the session at this broker exists and queues messages.
    pub(super) startup_guard: Option<StartupGuard>,
    _alive: mpsc::Receiver<()>,
    /// What the remote refuses.
    pub(super) traits: RemoteTraits,
    /// Until when this broker has all retained messages of the remote.
    pub(super) synced_at: Option<Tick>,
    pub(super) address_index: usize,
    pub(super) protocol: ProtocolChoice,
    pub(super) failures: u32,
    /// Index of an address where a connection that only checked the protocol has created a new session. The next
    /// CONNACK there reports a present session, which must be treated as new.
    pub(super) new_session_address: Option<usize>,
    /// All subscriptions at the remote were removed, and all has arrived that had waited there.
    pub(super) has_unsubscribed: bool,
    /// A connection was established, and lost later.
    pub(super) was_lost: bool,
    pub(super) poison: PoisonMessage,
    /// Messages of the remote that this broker refuses temporarily.
    pub(super) refusals: RefusalTracker,
    /// How often a working connection was given up for the first address, which then did not accept the bridge.
    primary_returns: u32,
}

impl BridgeTask {
    pub(super) fn new(
        host: Arc<dyn BridgeHost>,
        handle: Handle,
        clock: Clock,
        config: BridgeConfig,
        status: Arc<BridgeStatus>,
        commands: watch::Receiver<BridgeCommand>,
        (predecessor, alive): (Option<mpsc::Sender<()>>, mpsc::Receiver<()>),
    ) -> Self {
        let client_id = client_id(&config.bridge.name);
        let listener = connect_local::listener(&config);
        Self {
            host,
            handle,
            clock,
            config,
            status,
            commands,
            listener,
            client_id,
            memory: RemoteMemory::default(),
            ways: Arc::default(),
            leaving: None,
            attempts_to_leave: 0,
            handover: Handover::new(),
            unmarked: Unmarked::default(),
            predecessor,
            startup_guard: None,
            _alive: alive,
            traits: RemoteTraits::default(),
            synced_at: None,
            address_index: 0,
            protocol: ProtocolChoice::default(),
            failures: 0,
            new_session_address: None,
            has_unsubscribed: false,
            was_lost: false,
            poison: PoisonMessage::default(),
            refusals: Default::default(),
            primary_returns: 0,
        }
    }

    /// Runs until the bridge is stopped or removed.
    pub(super) async fn run(mut self) {
        if let Some(predecessor) = self.predecessor.take() {
            predecessor.closed().await;
        }
        let queue = self.ensure_session().await;
        self.restore_memory(&queue);
        self.startup_guard = None;
        self.publish_offline().await;
        loop {
            let command = self.commands.borrow_and_update().clone();
            match command {
                BridgeCommand::Stop => return,
                BridgeCommand::Remove => return self.remove().await,
                BridgeCommand::Run(config) => self.apply_config(*config).await,
            }
            // Returns when there is another command.
            self.run_mode().await;
        }
    }

    /// Applies new settings.
    async fn apply_config(&mut self, config: BridgeConfig) {
        let same = config.bridge == self.config.bridge;
        if config.rules != self.config.rules {
            self.status.reset_counts(config.rules.rules().len());
        }
        let old_topic = self.state_topic();
        self.config = config;
        self.listener.replace(connect_local::listener_settings(&self.config));
        if !same {
            (self.address_index, self.failures, self.was_lost, self.has_unsubscribed) = (0, 0, false, false);
            self.leaving = None;
            (self.traits, self.protocol, self.synced_at) = (RemoteTraits::default(), ProtocolChoice::default(), None);
            self.status.update(|status| {
                status.last_error = None;
                status.last_error_at = None;
            });
            self.ensure_session().await;
            if !self.config.bridge.notifications || old_topic.topic != self.state_topic().topic {
                old_topic.publish(b"").await;
            }
            self.publish_offline().await;
        }
    }

    /// Connects, waits or pauses, as the configured mode demands. Returns when there is another command.
    async fn run_mode(&mut self) {
        loop {
            let waiting_state = match self.config.bridge.mode {
                Mode::Paused => Some(BridgeState::Paused),
                Mode::Draining if self.handle.bridge_queue(&self.client_id).messages == 0 && self.has_left_remote() => {
                    Some(BridgeState::Drained)
                }
                _ if self.config.bridge.start == Start::Once && self.was_lost => Some(BridgeState::Ended),
                _ => None,
            };
            if let Some(state) = waiting_state {
                self.set_state(state);
                return self.watch_queue().await;
            }
            if self.config.bridge.start == Start::Lazy && !self.reached_lazy_threshold().await {
                return;
            }
            if self.connect_once().await {
                return;
            }
        }
    }

    /// The limits that apply to the bridge now. A reload may have changed them since the bridge was configured.
    pub(super) fn limits(&self) -> Arc<Limits> {
        Arc::clone(&self.listener.settings().limits)
    }

    /// Reads the queue's state and records it in the status, which derives the age of the oldest message from it.
    pub(super) async fn queue_state(&mut self) -> BridgeQueue {
        let queue = self.handle.bridge_queue(&self.client_id);
        let had_dropped = self.memory.gaps.has_dropped;
        self.memory.gaps.record_overflow(queue.overflowed);
        if self.memory.gaps.has_dropped && !had_dropped {
            self.note_session().await;
        }
        self.status.record_queue(&queue, self.clock.tick());
        queue
    }

    /// Updates the status until there is another command.
    async fn watch_queue(&mut self) {
        loop {
            self.queue_state().await;
            tokio::select! {
                _ = self.commands.changed() => return,
                () = task::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Waits until the queue has reached `lazy_threshold`. False if there is another command.
    async fn reached_lazy_threshold(&mut self) -> bool {
        loop {
            if self.queue_state().await.messages >= self.config.bridge.lazy_threshold {
                return true;
            }
            self.set_state(BridgeState::Idle);
            tokio::select! {
                _ = self.commands.changed() => return false,
                () = task::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Connects once, relays until the connection ends, and backs off. True if there is another command.
    async fn connect_once(&mut self) -> bool {
        self.set_state(BridgeState::Connecting);
        if self.traits.start_connection(self.clock.tick()) {
            self.protocol = ProtocolChoice::default();
        }
        let address = self.address().clone();
        let variants = protocol_variants(&self.config.bridge);
        let protocol = variants[self.protocol.index % variants.len()];
        self.status.update(|status| status.address = Some(address.to_string()));
        let node = self.handle.broker_id_hex();
        let (remote_id, state_topic) = (self.remote_id(), self.remote_state_topic());
        let params = ConnectParams {
            client_id: &remote_id,
            node: &node,
            state_topic: state_topic.as_deref(),
            form: self.traits.form,
            max_packet: self.limits().largest_packet(),
        };
        let (config, begin) = (self.config.clone(), self.clock.tick());
        let result = tokio::select! {
            _ = self.commands.changed() => return true,
            reached = connect_remote::connect(&*self.host, &config.bridge, &address, protocol, &params) => reached,
        };
        let may_guess = self.protocol.may_guess(&address.to_string(), self.clock.tick());
        match result {
            Err(ConnectError::Version(_)) if self.protocol.index + 1 < variants.len() => {
                // Try the next variant at once: the remote works.
                self.protocol.index += 1;
                false
            }
            Err(ConnectError::NoAnswer) if self.protocol.use_working(&mut self.traits.form) => false,
            Err(ConnectError::Refused(reason, _))
                if self.traits.connect_refused(reason, state_topic.is_some(), self.clock.tick()) =>
            {
                false
            }
            Err(ConnectError::NoAnswer) if may_guess && self.protocol.index + 1 < variants.len() => {
                // Some close the connection at a version, or a flag, that they do not know.
                (self.protocol.index, self.protocol.is_guess) = (self.protocol.index + 1, true);
                false
            }
            Err(ConnectError::NoAnswer) if may_guess && self.traits.closed_without_answer(state_topic.is_some()) => {
                // Or at a will. If the remote is starting, the next attempt may succeed for that reason.
                (self.protocol.index, self.protocol.is_guess) = (0, true);
                false
            }
            Err(error) if self.cannot_leave(&error) => {
                self.end_leaving(None).await;
                false
            }
            Err(error) => {
                self.next_protocol(&error, variants.len());
                if matches!(error, ConnectError::Refused(..)) {
                    // It may have meant the password, and not the will.
                    self.protocol.is_guess |= self.traits.form != ConnectForm::Complete;
                } else {
                    // Whether it is the line or the old name shows under the new one.
                    self.leaving = None;
                }
                self.connection_lost(&format!("{address}: {error}"));
                self.next_address();
                self.back_off().await
            }
            Ok((connection, mut remote)) => {
                remote.round_trip_ms = self.clock.tick().since(begin);
                self.handle.record_round_trip(remote.round_trip_ms);
                self.connected(connection, remote, &address.to_string()).await
            }
        }
    }

    /// Runs an established connection. True if there is another command.
    async fn connected(&mut self, mut connection: MqttConnection, mut remote: RemoteInfo, address: &str) -> bool {
        let since = self.clock.tick();
        if self.address_index.is_multiple_of(self.config.bridge.address.len()) {
            self.primary_returns = 0;
        }
        // An older variant, or a simpler CONNECT, was only a guess after silent closes. Now that the remote answers, try the
        // preferred one again.
        let guessed = std::mem::take(&mut self.protocol.is_guess);
        if guessed && self.protocol.recheck(&mut self.traits.form) {
            if !remote.connack.session_present {
                self.new_session_address = Some(self.address_index);
            }
            // With DISCONNECT the remote does not publish the will, which says that the bridge is offline.
            let (disconnect, version) =
                (Packet::Disconnect(Disconnect::new(ReasonCode::Success)), remote.protocol.version);
            let _ = task::timeout(DISCONNECT_TIMEOUT, connection.disconnect(&disconnect, version)).await;
            return false;
        }
        self.protocol.is_rechecked &= guessed;
        // The remote's session may come from a connection that only checked the protocol: then it is a new one.
        remote.connack.session_present &= self.new_session_address != Some(self.address_index);
        match task::timeout(self.config.bridge.connect_timeout, self.begin_to_leave(&mut connection, &remote)).await {
            Ok(Ok(false)) => {}
            Ok(Ok(true)) => return false,
            _ => {
                self.connection_lost(&format!("{address}: no response to SUBSCRIBE with the new client ID"));
                return self.back_off().await;
            }
        }
        self.status.counts().connects.add(1);
        let protocol = remote.protocol;
        let (bridge, mut words) = (self.config.bridge.name.clone(), connect_remote::describe(&protocol));
        if let Some(node) = &remote.nightjar {
            words = format!("{words}, to Nightjar node {}", escape(node));
        }
        tracing::info!(
            bridge,
            address,
            speech = words,
            protocol = words,
            session_present = remote.connack.session_present,
            "connected"
        );
        self.status.update(|status| {
            status.protocol = Some(words);
            status.refused_filters.clear();
            status.limitations.clear();
        });
        let end = match self.connect_relay(connection, &remote).await {
            Ok(mut pump) => {
                self.new_session_address = None;
                self.run_relay(&mut pump).await
            }
            Err(why) => RelayEnd::Lost(why),
        };
        let was_complete = self.protocol.index == 0 && self.traits.form == ConnectForm::Complete;
        self.protocol.last_complete = was_complete.then(|| (address.to_owned(), self.clock.tick()));
        if guessed && self.traits.form == ConnectForm::WillNotRetained {
            // Two connections may be lost by chance, and values without their flag are too much to pay for an hour.
            self.memory.gaps.has_dropped = true;
        } else if guessed {
            // The second look was no better, so that the next connection begins with this variant.
            self.traits.learned(self.clock.tick());
        }
        self.traits.forget_guess();
        self.publish_offline().await;
        self.status.update(|status| status.in_flight = 0);
        if self.config.bridge.clean_local && !matches!(*self.commands.borrow(), BridgeCommand::Stop) {
            self.reset_session().await;
            self.memory.is_queue_new = true;
        }
        let was_stable = self.clock.tick().since(since) >= millis(self.config.bridge.retry_reset);
        if was_stable {
            self.failures = 0;
        }
        match end {
            RelayEnd::Command => true,
            RelayEnd::PrimaryBack => {
                self.return_to_primary();
                self.primary_returns += 1;
                false
            }
            RelayEnd::Left => {
                self.end_leaving(Some(remote.protocol.version)).await;
                false
            }
            RelayEnd::Idle | RelayEnd::Drained | RelayEnd::Cleared | RelayEnd::OthersTaken | RelayEnd::NoOthers => {
                false
            }
            RelayEnd::Lost(why)
            | RelayEnd::TakenOver(why)
            | RelayEnd::Refused { why, .. }
            | RelayEnd::Silent(why)
            | RelayEnd::Closed { why, .. } => {
                self.connection_lost(&format!("{address}: {why}"));
                self.was_lost = true;
                if self.config.bridge.round_robin {
                    self.next_address();
                } else {
                    // Always try the first address first, whichever connection was lost.
                    self.return_to_primary();
                }
                if self.config.bridge.start == Start::Once { false } else { self.back_off().await }
            }
        }
    }

    async fn run_relay(&mut self, relay: &mut Relay) -> RelayEnd {
        let primary_reachable = self.primary_reachable();
        let mut commands = self.commands.clone();
        let end = relay.run(&mut commands, primary_reachable).await;
        self.keep_memory(relay).await;
        self.judge_end(relay, &end);
        self.has_unsubscribed = matches!(end, RelayEnd::Drained);
        // Also if the connection was lost: what this broker has not taken of it comes again on the next one.
        self.handover.extend(relay.splice.leaving.take().map(Leaving::into_handover).unwrap_or_default());
        if matches!(end, RelayEnd::TakenOver(_)) {
            // The session is not this bridge's alone: with another client identifier it leaves it as it is.
            self.memory.session = None;
            self.note_session().await;
        } else if !matches!(
            end,
            RelayEnd::Lost(_) | RelayEnd::Refused { .. } | RelayEnd::Silent(_) | RelayEnd::Closed { .. }
        ) {
            let is_removed = matches!(*self.commands.borrow(), BridgeCommand::Remove);
            let is_final = is_removed || matches!(end, RelayEnd::Drained | RelayEnd::Left);
            let _ = task::timeout(DISCONNECT_TIMEOUT, self.disconnect(relay, is_final)).await;
            if is_removed && relay.splice.version() != Version::V5 {
                let _ = task::timeout(DISCONNECT_TIMEOUT, self.end_remote_session()).await;
            }
        }
        end
    }

    /// Completes when the first address accepts connections again while another one is in use. Never with
    /// `round_robin`.
    fn primary_reachable(&self) -> impl Future<Output = ()> + use<> {
        let (host, bridge) = (Arc::clone(&self.host), self.config.bridge.clone());
        let on_fallback = !bridge.round_robin && !self.address_index.is_multiple_of(bridge.address.len());
        let (max_packet, returns) = (self.limits().largest_packet(), self.primary_returns);
        async move {
            if !on_fallback {
                return std::future::pending().await;
            }
            let protocol = ProtocolVariant { version: Version::V311, bridge_flag: false };
            // If the first address accepts TCP but not the bridge, probe it less often: each attempt ends a working
            // connection.
            let interval = bridge.home_interval * (1 << returns.min(MAX_INTERVAL_DOUBLINGS));
            loop {
                task::sleep(interval).await;
                let Ok(target) = connect_remote::dial_target(&*host, &bridge, &bridge.address[0], protocol, max_packet)
                else {
                    continue;
                };
                if matches!(task::timeout(bridge.connect_timeout, dial(&target)).await, Ok(Ok(_))) {
                    return;
                }
            }
        }
    }

    /// Counts, logs and reports a failed or lost connection.
    fn connection_lost(&mut self, why: &str) {
        let (bridge, counts) = (&self.config.bridge.name, self.status.counts());
        counts.failures.add(1);
        // One warning for each new reason; repetitions are logged at debug level.
        if self.failures == 0 || self.status.activity().last_error.as_deref() != Some(why) {
            tracing::warn!(bridge, why = %escape(why), "cannot reach the remote broker");
        } else {
            tracing::debug!(bridge, why = %escape(why), "cannot reach the remote broker");
        }
        let at = self.clock.now();
        self.status.update(|status| {
            status.last_error = Some(why.to_owned());
            status.last_error_at = Some(at);
        });
    }

    pub(super) fn set_state(&self, state: BridgeState) {
        self.status.set_state(state, self.clock.now());
    }
}

/// The client identifier at this broker of the bridge `name`.
pub(super) fn client_id(name: &str) -> String {
    format!("{BRIDGE_PREFIX}{name}")
}
