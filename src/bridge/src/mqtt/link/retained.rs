//! Sends the packets and saves the state needed to synchronize retained messages with the remote.
//!
//! The [`RetainedReconciler`](crate::mqtt::retained::RetainedReconciler) decides which step is due.

use super::leave::ConnectionRole;
use super::relay::Relay;
use super::{DriverAction, LinkContext, LinkIo};
use crate::mqtt::FiltersWithOptions;
use crate::mqtt::retained::{ExpectedValue, ReconcilerTask, ReplayConditions, SubscribeRequest};
use nightjar_base::Tick;
use nightjar_broker::RETAINED_WITHIN_PROPERTY;
use nightjar_config::Mode;
use nightjar_mqtt::{Packet, QoS, RetainHandling, Subscribe, SubscriptionOptions, Version, encode, topic};
use nightjar_policy::{Direction, Stamp};

/// The remote's replay of retained messages counts as ended after this long without a message.
const REPLAY_END_QUIET_MS: u64 = 10_000;
/// A Nightjar remote is asked to replay only the retained messages that changed during an outage. The requested period
/// starts this many seconds before the outage.
const REPLAY_MARGIN_SECONDS: u64 = 10;
/// After an outage longer than this, a Nightjar remote is asked for all retained messages, because it may have
/// restarted with stale data.
const MAX_OUTAGE_FOR_PARTIAL_REPLAY_MS: u64 = 30_000;
/// How often the bridge checks that this broker has stored the retained messages that arrived with QoS 0.
pub(super) const QOS0_CONFIRM_INTERVAL_MS: u64 = 5_000;
/// The minimum interval between saves of the remote's retained values. Each save extends the interval by its size
/// divided by `SAVED_BYTES_PER_MS`.
const MIN_SAVE_INTERVAL_MS: u64 = 1_000;
const SAVED_BYTES_PER_MS: u64 = 64;

impl LinkContext {
    /// Asks this broker to queue the retained messages of the selected outgoing filters. Returns whether any filter was
    /// selected.
    pub(super) fn request_local_retained(&self, is_selected: impl Fn(&String) -> bool, io: &mut LinkIo) -> bool {
        let mut filters = self.config.subscriptions(Direction::Out);
        filters.retain(|(filter, _)| is_selected(filter));
        filters.iter_mut().for_each(|(_, options)| options.retain_handling = RetainHandling::Always);
        if filters.is_empty() {
            return false;
        }
        let subscribe = Subscribe { packet_id: 1, properties: Default::default(), filters };
        encode(&Packet::Subscribe(subscribe), Version::V5, &mut io.output.local);
        true
    }

    /// Queues the retained message of `topic` again, if a rule forwards it.
    pub(super) fn resend_retained(&self, topic: String, older: Option<Stamp>, io: &mut LinkIo) {
        if let Some((number, _)) = self.config.rules.map(Direction::Out, &topic) {
            let qos = self.config.rules.rules()[number].qos().max(QoS::AtLeastOnce);
            io.actions.push_back(DriverAction::ResendRetained { topic, qos, older });
        }
    }
}

impl Relay {
    /// Requests the retained messages of either broker when that is due.
    pub(super) fn poll_replay(&mut self, cx: &LinkContext, io: &mut LinkIo) {
        let is_subscribed = self.pending_subscribes.is_empty() && self.splice.overlaps.next_filter().is_none();
        if self.opening.is_pending() || !is_subscribed || self.role != ConnectionRole::Forward {
            return;
        }
        let (filters, is_nightjar) = (self.replayed_filters(cx), self.remote.nightjar_broker_id.is_some());
        let has_qos = filters.iter().any(|(_, options)| options.qos > QoS::AtMostOnce);
        // A Nightjar remote never loses a retained message unnoticed, and can limit its replay to the messages that
        // changed.
        let conditions = ReplayConditions {
            queue: cx.broker.pending_replay_filters().is_empty().then(|| cx.broker.queue()),
            detects_losses: !is_nightjar && filters.len() == self.opening.filters.len(),
            may_bypass_queue: !is_nightjar && has_qos && cx.config.bridge.max_filters > 1,
        };
        for task in self.splice.reconciler.poll_replay(&conditions, cx.now.tick, cx.now.wall) {
            self.perform_reconciler_task(task, cx, io);
        }
    }

    pub(super) fn perform_reconciler_task(&mut self, task: ReconcilerTask, cx: &LinkContext, io: &mut LinkIo) {
        let bridge = &cx.config.bridge;
        match task {
            ReconcilerTask::RequestReplay => self.request_replay(cx, io),
            ReconcilerTask::HandleRevert => {
                tracing::warn!(
                    bridge = bridge.name,
                    "the remote has reverted to older data: resending retained messages"
                );
                self.splice.on_remote_reverted(cx.broker.queue().next);
            }
            ReconcilerTask::EndBacklog => {
                tracing::info!(bridge = bridge.name, "the bridge has compared the retained messages of both brokers");
                self.splice.handover.clear();
                self.splice.filter_history.record_remote_backlog_end();
            }
            ReconcilerTask::Fill if bridge.mode == Mode::Draining => {}
            ReconcilerTask::Fill => _ = cx.request_local_retained(|_| true, io),
            ReconcilerTask::SubscribePage { filter, cursor } => {
                self.subscribe_verification_page(&filter, cursor.as_deref(), cx, io)
            }
            ReconcilerTask::UnsubscribePage(topics) => {
                let packet_id = self.unsubscribe(topics, cx, io);
                self.splice.reconciler.on_page_unsubscribed(packet_id);
            }
        }
    }

    /// The incoming filters whose retained messages the bridge may request.
    fn replayed_filters(&self, cx: &LinkContext) -> FiltersWithOptions {
        let is_replayed = |filter: &str| cx.config.bridge.wildcard_replay || !topic::has_wildcard(filter);
        self.opening.filters.iter().filter(|(filter, _)| is_replayed(filter)).cloned().collect()
    }

    fn request_replay(&mut self, cx: &LinkContext, io: &mut LinkIo) {
        let outage = self
            .retained_synced_at
            .map(|at| cx.now.tick.since(at))
            .filter(|outage| *outage < MAX_OUTAGE_FOR_PARTIAL_REPLAY_MS);
        let within = outage
            .map(|outage| (RETAINED_WITHIN_PROPERTY.to_owned(), (outage / 1_000 + REPLAY_MARGIN_SECONDS).to_string()));
        let filters = self.replayed_filters(cx);
        let requests = match self.remote.supports_subscription_ids() {
            true => self.splice.reconciler.replay_requests(&filters, &self.splice.overlaps),
            false => self.splice.reconciler.unmarked_replay_requests(&filters, self.remote.version(), cx.now.tick),
        };
        for SubscribeRequest { filters, identifier, needs_single_packet } in requests {
            let packets = if needs_single_packet {
                vec![filters]
            } else {
                self.split_into_packets(filters, |(filter, _)| filter, cx)
            };
            for filters in packets {
                if filters.iter().all(|(_, options)| options.retain_handling == RetainHandling::Never) {
                    self.subscribe(filters, identifier, Vec::new(), cx, io);
                } else {
                    self.subscribe_and_track(filters, identifier, within.iter().cloned().collect(), cx, io);
                }
            }
        }
    }

    /// Subscribes at the remote to one page of local retained topics, to verify that it has them. If the remote fails
    /// on such subscriptions, resends the retained messages instead.
    fn subscribe_verification_page(&mut self, filter: &str, cursor: Option<&str>, cx: &LinkContext, io: &mut LinkIo) {
        let (topics, next) = cx.broker.retained_topics(filter, cursor, cx.config.bridge.max_filters);
        let expected_value = |topic| self.splice.reconciler.expected_value(&cx.config.rules, topic, filter);
        let mut expected: Vec<ExpectedValue> = topics.into_iter().filter_map(expected_value).collect();
        if !self.may_verify_retained {
            expected.drain(..).for_each(|value| cx.resend_retained(value.local_topic, None, io));
        }
        let filters = expected.iter().map(|value| (value.remote_topic.clone(), SubscriptionOptions::default()));
        for filters in self.split_into_packets(filters.collect(), |(filter, _)| filter, cx) {
            self.subscribe(filters, None, Vec::new(), cx, io);
        }
        self.splice.reconciler.on_page_subscribed(expected, next, cx.now.tick);
    }

    /// Resends the retained messages that the remote did not return before the UNSUBACK with this packet identifier.
    pub(super) fn resend_unverified_retained(&mut self, packet_id: u16, cx: &LinkContext, io: &mut LinkIo) {
        let missing = self.splice.reconciler.on_unsuback(packet_id);
        if let Some(first) = missing.first().filter(|_| self.log_throttle.admit(cx.now.tick).is_some()) {
            let (bridge, topic) = (&cx.config.bridge.name, nightjar_telemetry::escape(first));
            tracing::info!(bridge, %topic, "the remote does not return the current retained messages: resending them");
        }
        missing.into_iter().for_each(|topic| cx.resend_retained(topic, None, io));
    }

    /// Periodically maintains the hashes of the remote's retained messages: confirms those that arrived with QoS 0,
    /// forgets old deletions, and saves the changes.
    pub(super) fn maintain_remote_values(&mut self, cx: &LinkContext, io: &mut LinkIo) {
        let (now, retained) = (cx.now.tick, &mut self.splice.reconciler.tracker);
        retained.has_other_bridges = cx.broker.has_several_bridges();
        if now >= self.confirm_qos0_values_at {
            self.confirm_qos0_values_at = now.plus_millis(QOS0_CONFIRM_INTERVAL_MS);
            retained.confirm_qos0_values();
        }
        retained.remote_hashes.expire_deletions(now);
        if now >= self.save_values_at {
            let records = retained.remote_hashes.take_changed_records();
            let bytes: u64 = records.iter().map(|(_, payload)| payload.len() as u64).sum();
            self.save_values_at = now.plus_millis(MIN_SAVE_INTERVAL_MS + bytes / SAVED_BYTES_PER_MS);
            io.save_value_records(records);
        }
    }

    /// The time up to which this broker has received all retained messages of the remote, as far as the link can tell.
    pub(super) fn retained_synced_until(&self) -> Option<Tick> {
        let is_complete = self
            .splice
            .reconciler
            .replay_active_at()
            .is_some_and(|at| self.last_received_at.since(at) >= REPLAY_END_QUIET_MS);
        if is_complete { Some(self.last_received_at) } else { self.retained_synced_at }
    }
}
