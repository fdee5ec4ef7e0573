//! Makes the local and the remote session consistent before messages flow, and saves their state when the connection
//! ends.

use super::handshake::RemoteInfo;
use super::leave::ConnectionRole;
use super::opening::RemoteStateTopic;
use super::relay::Relay;
use super::verdict::SuspectProbe;
use super::{ConnectionPhase, DriverAction, EndReason, Link, Now};
use crate::mqtt::capabilities::Feature;
use crate::mqtt::memory::RemoteSession;
use crate::mqtt::retained::{RetainedReconciler, RetainedTracker};
use crate::mqtt::splice::{ForwardingMode, RemoteLimits, SendRateLimit, SessionDrain, Splice, TopicPacer};
use crate::parallel::ParallelView;
use nightjar_base::{Wall, fnv1a, millis};
use nightjar_broker::BridgeSessionState;
use nightjar_config::Mode;
use nightjar_mqtt::{Disconnect, MAX_PACKET_SIZE, Packet, QoS, ReasonCode, Version, encode};
use nightjar_policy::Direction;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;

/// How many in-flight QoS 2 messages mosquitto accepts by default. Before MQTT 5 it cannot announce this limit, and it
/// acknowledges and drops further messages.
const QOS2_WINDOW_BEFORE_MQTT5: u16 = 20;
/// The default of the setting `max_inflight`. If the operator has set another value, it is not lowered to
/// [`QOS2_WINDOW_BEFORE_MQTT5`].
const DEFAULT_MAX_INFLIGHT: u16 = 1_000;

impl Link {
    /// Starts the relay phase, after the driver has performed [`DriverAction::PrepareSession`].
    pub(crate) fn resume(&mut self, session: BridgeSessionState, now: Now) {
        self.cx.now = now;
        let remote = match take(&mut self.phase) {
            ConnectionPhase::Accepted(remote) => *remote,
            other => return self.phase = other,
        };
        let (role, is_present, head) = (remote.role, remote.connack.session_present, session.head);
        self.is_new_session_unused &= role != ConnectionRole::Forward;
        let (must_release_inbound, unfinished) = match role {
            // During a client ID change, the old session remains the current one until it is drained.
            ConnectionRole::ReceiveBacklog | ConnectionRole::Subscribe => (false, Vec::new()),
            ConnectionRole::DrainOld | ConnectionRole::Forward => self.switch_remote_session(&remote, session),
        };
        let mut splice = self.new_splice(&remote);
        let probe =
            if role.sends_queued_messages() { self.plan_suspect_probe(&mut splice, head) } else { SuspectProbe::None };
        if must_release_inbound {
            splice.release_inbound_packet_ids(&self.cx.broker.unreleased_packet_ids(), &mut self.io.output);
        }
        unfinished
            .iter()
            .for_each(|sequences| splice.release_unfinished_messages(sequences.clone(), &mut self.io.output));
        if role != ConnectionRole::Subscribe {
            let window = match probe {
                SuspectProbe::None => self.send_window(&remote),
                SuspectProbe::SuspectAlone => 1,
                // Only one test message is sent, but it may be far behind the suspected message in the queue.
                SuspectProbe::OtherMessage => u16::MAX,
            };
            self.io.actions.push_back(DriverAction::Attach { window, nightjar: remote.nightjar_broker_id.clone() });
        }
        let is_synced = is_present && remote.nightjar_broker_id.is_some() && !self.memory.gaps.has_lost_data;
        let state = self.remote_state_topic(&remote).filter(|_| role.sends_queued_messages());
        let mut relay = Relay::new(remote, splice, &self.cx);
        (relay.probe, relay.unfinished_sequences, relay.state_topic) = (probe, unfinished, state);
        relay.suspect_count = take(&mut self.transient.suspicion.failed_window);
        relay.retained_synced_at = self.transient.retained_synced_at.filter(|_| is_synced);
        relay.may_verify_retained = self.capabilities().should_use(&Feature::Verification);
        // A remote with a new session may not have this broker's retained messages either.
        if !is_present && role.sends_queued_messages() && self.cx.config.bridge.mode != Mode::Draining {
            let pending = self.cx.broker.pending_replay_filters();
            relay.awaits_local_replay =
                self.cx.request_local_retained(|filter| !pending.contains(filter), &mut self.io);
        }
        self.start_opening(&mut relay);
        self.phase = ConnectionPhase::Relay(Box::new(relay));
    }

    /// Records which session the remote has resumed. Returns whether the incoming QoS 2 exchanges at this broker belong
    /// to another session, and the sequences of outgoing messages whose exchanges the remote may still have open.
    fn switch_remote_session(&mut self, remote: &RemoteInfo, queue: BridgeSessionState) -> (bool, Vec<Range<u64>>) {
        let (bridge, is_present) = (&self.cx.config.bridge, remote.connack.session_present);
        let session = RemoteSession {
            address: self.current_address().authority(),
            broker_id: remote.nightjar_broker_id.clone(),
            client_id: remote.attempt.client_id.clone(),
            // The user name is hashed: clients may read the saved state, and some services use the name as a token.
            user: bridge.username.as_deref().map(|user| format!("{:x}", fnv1a(user.as_bytes()))),
            data_directory_id: self.cx.broker.identity().data_directory_id,
        };
        let continuation = self.memory.record_connection(session, is_present, bridge.address.len() > 1, queue);
        let mut unfinished = self.memory.take_unfinished_sequences();
        if !is_present {
            unfinished.clear();
        }
        if continuation.has_changed || !unfinished.is_empty() {
            self.save_remote_session();
        }
        (continuation.must_release_inbound, unfinished)
    }

    /// Creates the [`Splice`] that forwards packets. It owns the remote session's state until
    /// [`Self::reclaim_splice_state`].
    fn new_splice(&mut self, remote: &RemoteInfo) -> Splice {
        let (limits, parallel) = (self.remote_limits(remote), self.parallel_view(remote));
        let reconciler = self.new_reconciler(remote, limits.sends_retain);
        let (cx, bridge) = (&self.cx, &self.cx.config.bridge);
        let mut splice =
            Splice::new(Arc::clone(&cx.config.rules), cx.status.counts(), limits, cx.broker.limits(), reconciler);
        splice.rate_limit = SendRateLimit::new(bridge.publish_rate, bridge.publish_bytes);
        (splice.pacer, splice.parallel_view) = (TopicPacer::new(bridge), parallel);
        (splice.selector, splice.filtered_count) = (cx.config.selector.clone(), Arc::clone(&cx.status.filtered_count));
        splice.filter_history = cx.status.filter_history();
        splice.unanswered_copies = bridge.local_user.as_ref().map(|_| Default::default());
        (splice.refusals, splice.handover) = (take(&mut self.refusals), take(&mut self.handover));
        splice.stale_packet_ids = take(&mut self.memory.stale_packet_ids);
        splice.refusals.clear_held_refusal();
        (splice.forwarding, splice.session_drain) = match remote.role {
            ConnectionRole::ReceiveBacklog => (ForwardingMode::Incoming, Some(SessionDrain::default())),
            ConnectionRole::Subscribe => (ForwardingMode::Nothing, None),
            ConnectionRole::DrainOld => (
                ForwardingMode::Both,
                Some(SessionDrain::with_delivered_keys(self.transient.id_change.received_keys.clone())),
            ),
            ConnectionRole::Forward => (ForwardingMode::Both, None),
        };
        splice
    }

    fn new_reconciler(&mut self, remote: &RemoteInfo, sends_retain: bool) -> RetainedReconciler {
        let (cx, bridge, broker) = (&self.cx, &self.cx.config.bridge, Arc::clone(&self.cx.broker));
        let lookup = Box::new(move |topic: &str| broker.retained(topic));
        let mut tracker = RetainedTracker::new(lookup, cx.broker.identity().id, take(&mut self.memory.values));
        tracker.has_other_bridges = cx.broker.has_several_bridges();
        tracker.remote_keeps_newest_value = remote.nightjar_broker_id.is_some();
        let mut reconciler =
            RetainedReconciler::new(tracker, self.memory.gaps, remote.version() != Version::V5, cx.now.tick);
        // The queue does not count the messages that it drops for their age, so assume that it has dropped some.
        reconciler.gaps.has_dropped_messages |= bridge.queue_age.is_some();
        if remote.connack.session_present {
            let queued_since = if cx.broker.queue().messages == 0 { cx.now.wall } else { Wall(0) };
            // A Nightjar broker stores what it acknowledges, so it needs no verification.
            let verifies = bridge.verify_retained
                && bridge.mode != Mode::Draining
                && sends_retain
                && remote.nightjar_broker_id.is_none();
            let filters = cx.config.subscriptions(Direction::Out).into_iter().map(|(filter, _)| filter);
            reconciler.resume(queued_since, take(&mut self.unmarked_replays), verifies.then(|| filters.collect()));
        }
        reconciler
    }

    /// How many messages may be in flight to the remote.
    fn send_window(&self, remote: &RemoteInfo) -> u16 {
        let (setting, mut rules) = (self.cx.config.bridge.max_inflight, self.cx.config.rules.rules().iter());
        let has_qos2 = self.max_qos(remote) == QoS::ExactlyOnce
            && rules.any(|rule| rule.carries(Direction::Out) && rule.qos() == QoS::ExactlyOnce);
        if has_qos2 && remote.version() != Version::V5 && setting == DEFAULT_MAX_INFLIGHT {
            return QOS2_WINDOW_BEFORE_MQTT5;
        }
        remote.connack.properties.receive_maximum.unwrap_or(u16::MAX).min(setting)
    }

    /// Creates the view of the other bridges that connect to the same remote as the same users. Bridges with other
    /// users do not count, because they may have fewer permissions.
    fn parallel_view(&self, remote: &RemoteInfo) -> ParallelView {
        let bridge = &self.cx.config.bridge;
        let remote = remote.nightjar_broker_id.clone().unwrap_or_else(|| self.current_address().authority());
        let remote = format!("{remote} {:?} {:?}", bridge.username, bridge.local_user);
        ParallelView { parallel_bridges: Arc::clone(&self.parallel_bridges), bridge_name: bridge.name.clone(), remote }
    }

    /// The highest QoS that the remote accepts and the settings allow.
    fn max_qos(&self, remote: &RemoteInfo) -> QoS {
        let detected = (!self.capabilities().should_use(&Feature::Qos2)).then_some(QoS::AtLeastOnce);
        [remote.connack.properties.maximum_qos, detected].into_iter().flatten().fold(self.cx.config.max_qos(), QoS::min)
    }

    /// Whether the remote may support retained messages, that is, no failure has suggested otherwise.
    fn may_support_retain(&self) -> bool {
        self.capabilities().should_use(&Feature::Retain) && self.capabilities().should_use(&Feature::RetainedWill)
    }

    fn supports_retain(&self, remote: &RemoteInfo) -> bool {
        let remote_allows_retain = remote.connack.properties.retain_available != Some(false);
        self.cx.config.bridge.retain_available && remote_allows_retain && self.may_support_retain()
    }

    /// The topic for the bridge's state at the remote. `None` without a will, because the topic would then keep
    /// reporting a lost connection as connected.
    fn remote_state_topic(&self, remote: &RemoteInfo) -> Option<RemoteStateTopic> {
        (remote.attempt.uses_feature(&Feature::Will) && self.capabilities().should_use(&Feature::StateTopic)).then(
            || RemoteStateTopic {
                topic: self.state_topic(&remote.attempt.client_id),
                retain: self.cx.config.bridge.outgoing_retain && self.supports_retain(remote),
            },
        )
    }

    /// The remote's limits, according to its CONNACK, the settings and earlier failures. Adds each feature that the
    /// remote lacks to the bridge's status.
    fn remote_limits(&self, remote: &RemoteInfo) -> RemoteLimits {
        let (bridge, properties) = (&self.cx.config.bridge, &remote.connack.properties);
        let report = |limitation: &str| self.cx.status.update_activity(|status| status.add_limitation(limitation));
        let (max_qos, rules) = (self.max_qos(remote), self.cx.config.rules.rules().iter());
        for rule in rules.filter(|rule| rule.carries(Direction::Out) && rule.qos() > max_qos) {
            let (bridge, rule) = (&bridge.name, rule.to_string());
            tracing::warn!(bridge, rule, qos = max_qos as u8, "the rule's QoS is downgraded to the remote's maximum");
            report(&format!("QoS {} (messages are sent with QoS {})", max_qos as u8 + 1, max_qos as u8));
        }
        if !self.supports_retain(remote) {
            report("retained messages");
        }
        if self.publishes_remote_state() && self.remote_state_topic(remote).is_none() {
            report("the bridge's state topic");
        }
        let sizes = [Some(bridge.max_packet_size), properties.maximum_packet_size].into_iter().flatten();
        let may_echo = remote.version() != Version::V5 && !remote.attempt.uses_feature(&Feature::BridgeFlag);
        RemoteLimits {
            version: remote.version(),
            max_packet_bytes: sizes.filter_map(|size| usize::try_from(size).ok()).fold(MAX_PACKET_SIZE, usize::min),
            max_qos,
            sends_retain: bridge.outgoing_retain && self.supports_retain(remote),
            keeps_newest_value: remote.nightjar_broker_id.is_some(),
            max_topic_length: bridge.max_topic_length,
            max_topic_levels: bridge.max_topic_levels,
            echo_window_ms: bridge.loop_window.filter(|_| may_echo).map(millis),
        }
    }

    /// Ends a connection in the relay phase.
    pub(super) fn close_relay(&mut self, mut relay: Relay, end: &EndReason) {
        self.parallel_bridges.unregister(&self.cx.config.bridge.name);
        if !end.is_failure() {
            let ends_session = matches!(end, EndReason::Removed | EndReason::Drained)
                || (matches!(end, EndReason::Finished) && relay.role == ConnectionRole::DrainOld);
            self.write_disconnects(&mut relay, ends_session);
        }
        // If the bridge wrongly omitted the retain flag, the next connection must resend the retained messages.
        relay.splice.reconciler.gaps.has_dropped_messages |= !self.may_support_retain();
        self.transient.retained_synced_at = relay.retained_synced_until().filter(|_| !relay.opening.has_refused_filter);
        self.transient.has_unsubscribed = matches!(end, EndReason::Drained);
        self.evaluate_connection(&relay, end);
        self.transient.probed_session = None;
        self.reclaim_splice_state(&mut relay);
        self.advance_id_change(&relay.remote, end, relay.splice.session_drain.take());
        let bridge = &self.cx.config.bridge;
        self.memory.is_local_queue_deleted |= bridge.clean_local && relay.role.sends_queued_messages();
        match end {
            EndReason::PrimaryRecovered => {
                (self.transient.address_index, self.transient.failed_primary_returns) =
                    (0, self.transient.failed_primary_returns + 1)
            }
            _ if !end.is_failure() => {}
            _ if bridge.round_robin => self.switch_to_next_address(),
            _ => self.transient.address_index = 0,
        }
        if matches!(end, EndReason::TakenOver(_)) && relay.role.sends_queued_messages() {
            // Another client shares the session, so a later change of the client ID must not end it.
            self.memory.session = None;
            self.save_remote_session();
        }
    }

    /// Takes back the remote session's state that [`Self::new_splice`] lent to the connection, and saves what has
    /// changed.
    fn reclaim_splice_state(&mut self, relay: &mut Relay) {
        let splice = &mut relay.splice;
        (self.refusals, self.handover) = (take(&mut splice.refusals), take(&mut splice.handover));
        self.memory.stale_packet_ids = take(&mut splice.stale_packet_ids);
        self.memory.stale_packet_ids.record_connection_end();
        if splice.awaits_own_pubcomp()
            && !splice.has_remote_acknowledged()
            && let Some(session) = self.memory.session.clone()
        {
            relay
                .unfinished_sequences
                .drain(..)
                .for_each(|sequences| self.memory.remember_unfinished_messages(session.clone(), sequences));
        }
        self.unmarked_replays = splice.reconciler.end_connection();
        self.memory.values = take(&mut splice.reconciler.tracker.remote_hashes);
        self.io.save_value_records(self.memory.values.take_changed_records());
        // A rejected filter changes the subscription identifiers of the others.
        let list = splice.overlaps.filter_list();
        let has_other_list = !list.is_empty() && self.memory.record_filter_list(list);
        if std::mem::replace(&mut self.memory.gaps, splice.reconciler.gaps) != splice.reconciler.gaps || has_other_list
        {
            self.save_remote_session();
        }
    }

    /// Writes DISCONNECT for this broker and for the remote. `ends_session` is true if the bridge will not resume the
    /// remote session.
    fn write_disconnects(&mut self, relay: &mut Relay, ends_session: bool) {
        let (version, mut disconnect) = (relay.splice.version(), Disconnect::new(ReasonCode::Success));
        encode(&Packet::Disconnect(disconnect.clone()), Version::V5, &mut self.io.output.local);
        if let Some(state) = &relay.state_topic {
            state.publish(false, version, &mut self.io.output.remote);
        }
        if ends_session && version == Version::V5 {
            disconnect.properties.session_expiry = Some(0);
        } else if ends_session {
            // Before MQTT 5, DISCONNECT cannot end the session, so the bridge removes its subscriptions first.
            let filters = self.cx.config.subscriptions(Direction::In).into_iter().map(|(filter, _)| filter);
            relay.unsubscribe(filters.collect(), &self.cx, &mut self.io);
        }
        encode(&Packet::Disconnect(disconnect), version, &mut self.io.output.remote);
    }
}
