//! The MQTT link: one state machine for the whole conversation between a bridge and a remote broker.
//!
//! ```text
//!            connect            CONNACK              resume
//!   Offline ────────> Handshake ───────> Accepted ─────────> Relay
//!      ^                  │                  │                 │
//!      └──────────────────┴───── close ──────┴─────────────────┘
//! ```
//!
//! The link has no sockets and no clock. Its driver repeats three steps:
//!
//! 1. Append the received bytes to [`LinkIo::input`] and call [`Link::poll`].
//! 2. Perform all [`LinkIo::actions`], in order.
//! 3. Only then write [`LinkIo::output`]. Some packets must not be sent before the saved state is durable.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `io` | The inputs and outputs of the link |
//! | `handshake` | CONNECT and CONNACK |
//! | `resume` | Makes both sessions consistent, and saves their state afterwards |
//! | `opening` | Subscribes and publishes the bridge's state |
//! | `relay`, `retained` | Forwards messages, checks timeouts and synchronizes retained messages |
//! | `leave` | Ends the session of a previous client ID |
//! | `end`, `verdict` | Why a connection ended, and what that shows about the remote |

mod end;
mod handshake;
mod io;
mod leave;
mod opening;
mod relay;
mod resume;
mod retained;
mod verdict;

pub(super) use end::EndReason;
pub(super) use io::{BrokerIdentity, DriverAction, LinkIo, LocalBroker, Now, StateRecord};

use crate::BridgeConfig;
use crate::destination::ConnectionOutcome;
use crate::mqtt::capabilities::Capabilities;
use crate::mqtt::memory::RemoteSessionMemory;
use crate::mqtt::retained::UnmarkedReplays;
use crate::mqtt::splice::{HandoverKeys, RefusalTracker, Splice};
use crate::parallel::ParallelBridges;
use crate::status::BridgeStatus;
pub(super) use handshake::session_expiry;
use handshake::{ConnectAttempt, RemoteInfo};
use leave::ClientIdChange;
use nightjar_base::{Tick, millis};
use nightjar_broker::{BridgeQueue, BridgeSessionState};
use nightjar_config::Remote;
use nightjar_mqtt::QoS;
use nightjar_policy::Direction;
use relay::Relay;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use verdict::MessageSuspicion;

/// While the bridge uses a fallback address, the interval between probes of its first address doubles at most this
/// many times.
const MAX_PROBE_INTERVAL_DOUBLINGS: u32 = 7;

/// The filters that the bridge has requested at the remote, and whether the remote has granted each.
type RemoteSubscriptions = BTreeMap<String, bool>;

#[derive(Default)]
enum ConnectionPhase {
    #[default]
    Offline,
    /// The link has sent CONNECT and waits for CONNACK.
    Handshake(ConnectAttempt),
    /// The remote has accepted the connection. The link waits for [`Link::resume`].
    Accepted(Box<RemoteInfo>),
    Relay(Box<Relay>),
}

/// The configuration and state that all phases of the link's connection share.
struct LinkContext {
    config: BridgeConfig,
    status: Arc<BridgeStatus>,
    broker: Arc<dyn LocalBroker>,
    subscriptions: RemoteSubscriptions,
    now: Now,
}

/// The link between a bridge's queue and a remote broker, across connections.
pub(super) struct Link {
    pub(super) io: LinkIo,
    cx: LinkContext,
    phase: ConnectionPhase,
    parallel_bridges: Arc<ParallelBridges>,
    /// The persisted state of the remote session.
    memory: RemoteSessionMemory,
    /// Tracks an incoming message that this broker keeps refusing with a temporary reason code.
    refusals: RefusalTracker,
    /// The last messages from the session of a previous client ID, to recognize their copies in the new session.
    handover: HandoverKeys,
    /// Replays of retained messages that were requested on an earlier connection and may still be queued at the remote.
    unmarked_replays: UnmarkedReplays,
    /// The new client ID during a change of ID, once this link has created or emptied its remote session.
    prepared_client_id: Option<String>,
    /// The remote had no session for the new client ID, so the new session holds no stale packet identifiers.
    is_new_session_unused: bool,
    transient: TransientState,
}

/// The part of the link's state that is reset when the bridge's settings change.
#[derive(Default)]
struct TransientState {
    /// The detected capabilities of the remote at each configured address.
    capabilities: Vec<Capabilities>,
    suspicion: MessageSuspicion,
    id_change: ClientIdChange,
    address_index: usize,
    /// How often the bridge has left a working connection to return to its first address, and was rejected there.
    failed_primary_returns: u32,
    /// The address index and client ID of a remote session that was created by a connection that only tested CONNECT.
    /// The next CONNACK reports that session as present, but the bridge must treat it as new.
    probed_session: Option<(usize, String)>,
    /// The time up to which this broker has received all retained messages of the remote.
    retained_synced_at: Option<Tick>,
    /// The draining bridge has removed its remote subscriptions and received their backlog.
    has_unsubscribed: bool,
}

impl Link {
    pub(super) fn new(
        config: BridgeConfig,
        status: Arc<BridgeStatus>,
        broker: Arc<dyn LocalBroker>,
        parallel_bridges: Arc<ParallelBridges>,
    ) -> Self {
        let mut link = Self {
            io: LinkIo::default(),
            cx: LinkContext {
                config: config.clone(),
                status,
                broker,
                subscriptions: BTreeMap::new(),
                now: Now::default(),
            },
            phase: ConnectionPhase::Offline,
            parallel_bridges,
            memory: RemoteSessionMemory::default(),
            refusals: RefusalTracker::default(),
            handover: HandoverKeys::new(),
            unmarked_replays: UnmarkedReplays::default(),
            prepared_client_id: None,
            is_new_session_unused: false,
            transient: TransientState::default(),
        };
        link.reconfigure(config);
        link
    }

    /// Applies new settings between two connections.
    pub(super) fn reconfigure(&mut self, config: BridgeConfig) {
        let (old, new) = (&self.cx.config.bridge, &config.bridge);
        self.is_new_session_unused &=
            (&old.address, &old.client_id, &old.username) == (&new.address, &new.client_id, &new.username);
        let capabilities = config.bridge.address.iter().map(|_| Capabilities::default()).collect();
        (self.cx.config, self.transient) = (config, TransientState { capabilities, ..TransientState::default() });
    }

    /// Restores a state record that [`DriverAction::Save`] has stored. Call it in the order of [`StateRecord::all`].
    pub(super) fn restore_state_record(&mut self, record: StateRecord, payload: &[u8], session: &BridgeSessionState) {
        match record {
            StateRecord::Session => self.memory.restore_from_json(payload, session),
            StateRecord::Subscriptions => self.cx.subscriptions = serde_json::from_slice(payload).unwrap_or_default(),
            StateRecord::Values(number) => self.memory.values.restore_record(number, payload),
        }
    }

    /// Merges the saved changes of the remote's retained values into the base records, so that deleted topics leave
    /// nothing behind.
    pub(super) fn compact_state_records(&mut self) {
        self.io.save_value_records(self.memory.values.take_compacted_records());
    }

    /// While the link is offline, checks whether the queue has dropped messages. If so, records that in the saved
    /// state.
    pub(super) fn observe_queue_state(&mut self, queue: &BridgeQueue) {
        let had_dropped = self.memory.gaps.has_dropped_messages;
        self.memory.gaps.record_overflow(queue.overflowed);
        if self.memory.gaps.has_dropped_messages && !had_dropped {
            self.save_remote_session();
        }
    }

    /// Handles the pending input and expired timers. After an error, the driver calls [`Self::close`].
    pub(super) fn poll(&mut self, now: Now) -> Result<(), EndReason> {
        self.cx.now = now;
        match &mut self.phase {
            ConnectionPhase::Offline | ConnectionPhase::Accepted(_) => Ok(()),
            ConnectionPhase::Handshake(_) => self.poll_handshake(),
            ConnectionPhase::Relay(relay) => relay.poll(&mut self.cx, &mut self.io),
        }
    }

    /// When [`Self::poll`] must be called even without input.
    pub(super) fn next_wake_at(&self) -> Tick {
        match &self.phase {
            ConnectionPhase::Offline | ConnectionPhase::Accepted(_) => self.cx.now.tick,
            ConnectionPhase::Handshake(attempt) => attempt.deadline,
            ConnectionPhase::Relay(relay) => relay.next_wake_at(self.cx.now.tick),
        }
    }

    /// Ends the connection. If the remote has accepted it and `end` is not a failure, the output ends with DISCONNECT
    /// for both sides.
    pub(super) fn close(&mut self, end: EndReason, now: Now) -> ConnectionOutcome {
        self.cx.now = now;
        let address = self.shown_address();
        let mut outcome = match std::mem::take(&mut self.phase) {
            ConnectionPhase::Offline => ConnectionOutcome::default(),
            ConnectionPhase::Handshake(attempt) => {
                ConnectionOutcome { uptime_ms: None, error: self.close_failed_handshake(&attempt, &end) }
            }
            ConnectionPhase::Accepted(remote) => {
                self.close_accepted_connection(&remote, &end);
                ConnectionOutcome { uptime_ms: None, error: end.error().map(str::to_owned) }
            }
            ConnectionPhase::Relay(relay) => {
                let uptime_ms = relay.role.sends_queued_messages().then(|| now.tick.since(relay.began_at));
                self.close_relay(*relay, &end);
                ConnectionOutcome { uptime_ms, error: end.error().map(str::to_owned) }
            }
        };
        outcome.error = outcome.error.map(|error| format!("{address}: {error}"));
        outcome
    }

    /// Reports that a [`DriverAction::DeadLetter`] is complete, so the message can leave the queue.
    pub(super) fn on_dead_letter_stored(&mut self, packet_id: u16, qos: QoS) {
        self.cx.status.update_activity(|status| status.suspect = None);
        Splice::ack_dropped(packet_id, qos, &mut self.io.output);
    }

    /// Reports that a [`DriverAction::KeepUnmatched`] is complete, so the remote may forget the message.
    pub(super) fn on_unmatched_stored(&mut self, packet_id: u16, qos: QoS) {
        if let ConnectionPhase::Relay(relay) = &mut self.phase {
            relay.splice.ack_unmatched(packet_id, qos, &mut self.io.output);
        }
    }

    /// Reports that the remote has a bridge to this broker, which may forward the same messages.
    pub(super) fn watch_reverse_bridge(&mut self) {
        if let ConnectionPhase::Relay(relay) = &mut self.phase {
            relay.watch_reverse_bridge(&self.cx);
        }
    }

    /// The first address and the interval at which to probe it, while the link uses a fallback address.
    pub(super) fn primary_address_probe(&self) -> Option<(Remote, Duration)> {
        let bridge = &self.cx.config.bridge;
        // Returning to the first address ends a working connection, so the interval grows if that address accepts TCP
        // connections but rejects the bridge.
        let interval = bridge.primary_check_interval
            * (1 << self.transient.failed_primary_returns.min(MAX_PROBE_INTERVAL_DOUBLINGS));
        (!bridge.round_robin && self.transient.address_index != 0).then(|| (bridge.address[0].clone(), interval))
    }

    /// Starts returning to the bridge's first configured address, which is reachable again. That address may be another
    /// broker, so in-flight messages are completed first.
    pub(super) fn return_to_primary(&mut self, now: Now) {
        if let ConnectionPhase::Relay(relay) = &mut self.phase {
            relay.finish_deadline.get_or_insert(now.tick.plus_millis(millis(self.cx.config.bridge.ack_timeout)));
            relay.splice.is_connection_ending = true;
        }
    }

    /// Whether the remote has nothing more to deliver to a draining bridge.
    pub(super) fn is_drained(&self) -> bool {
        self.transient.has_unsubscribed || !self.cx.config.rules.rules().iter().any(|rule| rule.carries(Direction::In))
    }

    pub(super) fn has_pending_actions(&self) -> bool {
        !self.io.actions.is_empty()
    }

    /// How many messages the remote has not acknowledged.
    pub(super) fn in_flight_count(&self) -> usize {
        self.relay().map_or(0, |relay| relay.splice.in_flight_count())
    }

    /// Whether [`Self::poll`] would consume input from this broker now.
    pub(super) fn accepts_local_input(&self) -> bool {
        self.relay().is_some_and(|relay| relay.splice.paused_until.is_none() && !relay.splice.is_local_input_blocked)
    }

    /// Whether the output for this broker has contained messages, not only acknowledgements, since the last call.
    pub(super) fn take_has_new_messages(&mut self) -> bool {
        let ConnectionPhase::Relay(relay) = &mut self.phase else { return false };
        std::mem::take(&mut relay.splice.has_new_messages)
    }

    fn relay(&self) -> Option<&Relay> {
        if let ConnectionPhase::Relay(relay) = &self.phase { Some(relay) } else { None }
    }

    /// The address of the current connection, or of the next attempt.
    fn current_address(&self) -> &Remote {
        &self.cx.config.bridge.address[self.transient.address_index]
    }

    fn shown_address(&self) -> String {
        self.cx.config.bridge.substitutions.mask_in_path(self.current_address())
    }

    fn switch_to_next_address(&mut self) {
        self.transient.address_index = (self.transient.address_index + 1) % self.cx.config.bridge.address.len();
    }

    fn capabilities(&self) -> &Capabilities {
        &self.transient.capabilities[self.transient.address_index]
    }

    fn capabilities_mut(&mut self) -> &mut Capabilities {
        &mut self.transient.capabilities[self.transient.address_index]
    }

    fn save_remote_session(&mut self) {
        self.io.actions.push_back(DriverAction::Save(StateRecord::Session, self.memory.to_json_text().into_bytes()));
    }
}

/// Access for the model test, which checks the link's state and injects faults into it.
#[cfg(test)]
impl Link {
    pub(super) fn splice(&self) -> Option<&Splice> {
        self.relay().map(|relay| &relay.splice)
    }

    /// Whether the link forwards messages under its configured client ID, with all subscriptions in place.
    pub(super) fn is_fully_subscribed(&self) -> bool {
        self.relay().is_some_and(|relay| {
            relay.role == leave::ConnectionRole::Forward
                && relay.pending_subscribes.is_empty()
                && relay.splice.reconciler.has_requested_replay()
        })
    }

    pub(super) fn memory_and_handover_mut(&mut self) -> (&mut RemoteSessionMemory, &mut HandoverKeys) {
        (&mut self.memory, &mut self.handover)
    }

    pub(super) fn reset_inflow(&mut self) {
        if let ConnectionPhase::Relay(relay) = &mut self.phase {
            relay.inflow = crate::mqtt::progress::InflowMeter::new(self.cx.now.tick);
        }
    }
}
