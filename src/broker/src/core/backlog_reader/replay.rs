//! The steps of a [`RetainedReplay`]: each reads a page of retained messages, and sends it.

use super::pins;
use crate::Broker;
use crate::bridging::loops;
use crate::core::message::MessageView;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::lanes::BacklogReaderLane;
use crate::core::outbound::retained_replay::{ReplayQosScope, RetainedReplay};
use crate::core::outbound::send_state::{DeliveryOptions, SendState};
use crate::core::outbound::subscriber::Subscriber;
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS, topic};
use nightjar_shard::{Op, RetainedDelivery, RetainedMessage};
use std::sync::Arc;

/// The maximum number of topics that one step examines, which takes about 50 µs.
const MAX_TOPICS_PER_STEP: usize = 1024;

/// The maximum number of messages that one step sends.
const MAX_MESSAGES_PER_STEP: usize = 256;

/// A page of retained messages of at least this size is queued only while the store is not congested, because the
/// journal gets a copy for each session.
const LARGE_PAGE_BYTES: usize = 64 * 1024;

/// In a cluster, pages of retained messages of at least this size are queued with pauses in between, because each such
/// page delays the acknowledgements of all nodes.
const PACED_PAGE_BYTES: usize = 2 << 20;

/// The result of one step of sending retained messages to a new subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplayStepResult {
    /// More messages may remain.
    More,
    /// The client or the journal must make progress first.
    Wait,
    /// The step would block this thread, so the backlog reader's thread for the given lane must run it.
    SwitchLane(BacklogReaderLane),
    /// All retained messages were sent.
    Finished,
}

impl RetainedReplay {
    fn begin_shard_scan(&mut self, broker: &Broker) {
        self.has_started = true;
        if self.last_log_indexes.is_empty() {
            self.last_log_indexes = Self::applied_log_indexes(broker);
            // Wait for the retained messages that are being delivered right now, so that the replay knows which of them
            // this client has received live.
            drop(broker.routes.retained_delivery_lock.write());
        }
        if let Some(after) = &self.after_topic {
            self.current_shard = broker.store.shard_of(after).0;
        } else if !topic::has_wildcard(&self.filter) {
            self.current_shard = broker.store.shard_of(&self.filter).0;
        }
    }

    /// Sends the next page of retained messages to `client`. The backlog reader runs one step at a time per client.
    pub(crate) fn send_next_page(
        &mut self,
        broker: &Broker,
        client: &Arc<ClientHandle>,
        lane: BacklogReaderLane,
    ) -> ReplayStepResult {
        if !self.is_ready(broker.store.applied()) {
            return ReplayStepResult::Wait;
        }
        {
            // The SUBACK may still be waiting for the same store position, and must precede the retained messages.
            let mut state = client.lock();
            if state.release_acks(broker.store.applied()) {
                client.schedule_flush(&mut state);
            }
        }
        let now = broker.clock.now();
        if !self.has_started {
            self.begin_shard_scan(broker);
            if self.filter.starts_with('$') {
                self.send_sys_topic_values(broker, client, now);
            }
        }
        let room = {
            let mut state = client.lock();
            if state.is_closed() || state.active_replay_filter.is_none() {
                return ReplayStepResult::Finished;
            }
            if state.is_slow_reader() {
                return ReplayStepResult::Wait;
            }
            let is_blocked =
                !state.has_send_window_room() || (self.is_for_persistent_session && state.has_unoffered_entries);
            if is_blocked && self.qos_scope == ReplayQosScope::All {
                let qos1_and_2 = Self { qos_scope: ReplayQosScope::Qos1And2, waits_for_window: true, ..self.clone() };
                state.retained_replays.push_back(qos1_and_2);
                self.qos_scope = ReplayQosScope::Qos0;
            }
            self.waits_for_window = is_blocked && self.qos_scope != ReplayQosScope::Qos0;
            if self.waits_for_window {
                return ReplayStepResult::Wait;
            }
            if self.qos_scope == ReplayQosScope::Qos0 {
                MAX_MESSAGES_PER_STEP
            } else {
                state.outbound.room().min(MAX_MESSAGES_PER_STEP)
            }
        };
        let mut page = Vec::new();
        let read_result = lane.try_read_shard(&broker.store, ShardId(self.current_shard), |shard, tables| {
            page.clear();
            shard.retained_page(tables, &self.filter, self.after_topic.as_deref(), MAX_TOPICS_PER_STEP, room, &mut page)
        });
        let Some(read_result) = read_result else { return ReplayStepResult::SwitchLane(BacklogReaderLane::Disk) };
        let next = match read_result {
            Ok(next) => next,
            Err(error) => {
                tracing::error!(
                    %error, filter = %nightjar_telemetry::escape(&self.filter),
                    "cannot read retained messages"
                );
                client.close(CloseReason::StoreFailed);
                return ReplayStepResult::Finished;
            }
        };
        let bytes = self.bytes_via_session_queue(&page);
        let is_paced = bytes >= PACED_PAGE_BYTES && !broker.cluster.is_standalone();
        if lane != BacklogReaderLane::Store && (is_paced || bytes >= LARGE_PAGE_BYTES && broker.store.congested()) {
            return ReplayStepResult::SwitchLane(BacklogReaderLane::Store);
        }
        if is_paced && let Some(subscriber) = client.subscriber.upgrade() {
            let mut very_large =
                self.pinnable_messages(&subscriber, &page).filter(|(_, message)| message.size() >= PACED_PAGE_BYTES);
            if let Some(position) =
                very_large.find_map(|(shard, message)| pins::advance_pinning_in_pieces(broker, shard, message))
            {
                broker.backlog_reader.delay_store_lane_until(position);
                return ReplayStepResult::SwitchLane(BacklogReaderLane::Store);
            }
        }
        let complete = self.send_page(broker, client, &page, now);
        if is_paced {
            broker.backlog_reader.delay_store_lane_until(self.start_position);
        }
        if !complete {
            return ReplayStepResult::Wait;
        }
        let literal = !topic::has_wildcard(&self.filter);
        match next {
            Some(topic) => self.after_topic = Some(topic),
            None if literal || self.current_shard + 1 >= broker.store.shard_count() => {
                self.remove_stored_cursor(broker, client);
                return ReplayStepResult::Finished;
            }
            None => {
                self.after_topic = None;
                self.current_shard += 1;
            }
        }
        ReplayStepResult::More
    }

    /// The total size of the messages in `page` that are delivered through the session's stored queue.
    fn bytes_via_session_queue(&self, page: &[RetainedMessage]) -> usize {
        let queued = page.iter().filter(|retained| retained.message.qos.min(self.options.qos) > QoS::AtMostOnce);
        let has_queue = self.is_for_persistent_session && self.qos_scope != ReplayQosScope::Qos0;
        if has_queue { queued.map(|retained| retained.message.size()).sum() } else { 0 }
    }

    /// Sends a page of retained messages. Returns false if the client had no room for the whole page. The replay's
    /// cursor then points after the last message sent.
    fn send_page(&mut self, broker: &Broker, client: &Arc<ClientHandle>, page: &[RetainedMessage], now: Wall) -> bool {
        let for_shard = |ceilings: &[u64]| ceilings.get(usize::from(self.current_shard)).copied().unwrap_or(u64::MAX);
        let (ceiling, request_indexes) = (for_shard(&self.last_log_indexes), for_shard(&self.log_indexes_at_request));
        let mut entries = Vec::new();
        let subscriber = client.subscriber.upgrade();
        let is_bridge = subscriber.as_ref().is_some_and(|subscriber| subscriber.kind.get().is_bridge());
        let overlaps = subscriber
            .as_ref()
            .map(|subscriber| subscriber.overlapping_bridge_filters(&self.filter))
            .unwrap_or_default();
        let pinnable = subscriber.iter().flat_map(|subscriber| self.pinnable_messages(subscriber, page));
        let pinned: Vec<_> = pinnable
            .filter_map(|(shard, message)| Some((message, pins::find_or_create_pin(broker, shard, message)?)))
            .collect();
        let mut state = client.lock();
        let mut complete = true;
        let mut last = None;
        for RetainedMessage { message, present_since_index, at } in page {
            let name = message.topic();
            let mut message = state.newest_retained_message(message);
            let now = broker.trusted_time.now_for_expiry(message.expires, now);
            let options = overlaps.options_for_topic(self.options, name);
            let qos = message.qos.min(options.qos);
            let qos = subscriber.as_ref().map_or(qos, |subscriber| subscriber.delivery_qos(qos, true));
            let is_out_of_scope = match self.qos_scope {
                ReplayQosScope::All => false,
                ReplayQosScope::Qos0 => qos > QoS::AtMostOnce,
                ReplayQosScope::Qos1And2 => qos == QoS::AtMostOnce,
            };
            // A message that was retained after the SUBSCRIBE was already queued for the session, unless it has QoS 0.
            let queued = qos > QoS::AtMostOnce && self.subscribed_at.is_some_and(|subscribed_at| *at > subscribed_at);
            let removed = message.payload().is_empty() || *at < self.min_retained_time;
            let live =
                *present_since_index > ceiling || (*present_since_index > request_indexes && state.was_sent_live(name));
            if is_out_of_scope
                || live
                || queued
                || removed
                || message.is_expired(now)
                // Skip a reserved topic: a client may have retained this message before the topic was reserved, and it
                // would look like a message from the broker.
                || broker.dynsec.is_reserved_control_topic(name)
                || broker.client_events.reserves_topic(name)
                || !state.may_receive(message.topic_bytes())
            {
                continue;
            }
            if is_bridge {
                message = loops::stamp_retained_for_bridge(broker, &message, *at);
            }
            let message = &message;
            if self.is_for_persistent_session && qos > QoS::AtMostOnce {
                let identifiers = options.identifier.into_iter().collect();
                entries.push(RetainedDelivery { message: Arc::clone(message), qos, identifiers });
            } else if state.has_send_window_room() || (qos == QoS::AtMostOnce && !state.is_slow_reader()) {
                self.send_retained_message(&mut state, message, qos, now);
            } else {
                // A replay of all QoS levels does not wait for the send window, because its next step splits it into
                // one replay for QoS 0 and one for the rest.
                self.waits_for_window = self.qos_scope == ReplayQosScope::Qos1And2;
                complete = false;
                break;
            }
            last = Some(name);
        }
        if let Some(last) = last {
            self.after_topic = Some(last.into());
        }
        if !state.outbox.is_empty() {
            client.schedule_flush(&mut state);
        }
        let session = state.session.filter(|_| state.active_replay_filter.is_some());
        // Submit while the client is locked, so that any message retained later is queued after this page.
        if let (Some((shard, session)), false) = (session, entries.is_empty()) {
            let mut ops =
                self.build_enqueue_ops(session, entries, &pinned, now).into_iter().map(|op| (shard, op)).collect();
            self.start_position = broker.store.submit(&mut ops, Some(Arc::clone(client) as _));
        }
        complete
    }

    /// The large messages of a page that will go through the session's queue, with the shard of that queue.
    fn pinnable_messages<'p>(
        &self,
        subscriber: &'p Subscriber,
        page: &'p [RetainedMessage],
    ) -> impl Iterator<Item = (ShardId, &'p Arc<Message>)> + use<'p> {
        // A bridge gets a separate copy of each message with a loop-detection stamp, so it cannot use a pinned one.
        let session =
            subscriber.session.filter(|_| self.bytes_via_session_queue(page) > 0 && !subscriber.kind.get().is_bridge());
        page.iter().filter_map(move |retained| Some((session?.0, &retained.message))).filter(|(_, message)| {
            message.qos > QoS::AtMostOnce
                && message.size() >= pins::MIN_PINNED_MESSAGE_BYTES
                && subscriber.may_receive(message.topic())
        })
    }

    /// Builds the operations that queue `entries` in order. Each operation advances the replay's stored cursor only
    /// past its own messages.
    fn build_enqueue_ops(
        &self,
        session: SessionId,
        entries: Vec<RetainedDelivery>,
        pinned: &[(&Arc<Message>, u64)],
        now: Wall,
    ) -> Vec<Op> {
        let embed = |entries, after| Op::QueueRetained { session, filter: Arc::clone(&self.filter), entries, after };
        let mut ops = Vec::new();
        let mut embedded: Vec<RetainedDelivery> = Vec::new();
        for entry in entries {
            let Some(&(_, key)) = pinned.iter().find(|(message, _)| Arc::ptr_eq(message, &entry.message)) else {
                embedded.push(entry);
                continue;
            };
            if let Some(after) = embedded.last().map(|last| last.message.topic().into()) {
                ops.push(embed(std::mem::take(&mut embedded), Some(after)));
            }
            let RetainedDelivery { qos, identifiers, .. } = entry;
            ops.push(Op::QueuePinned { session, filter: Arc::clone(&self.filter), key, qos, identifiers, now });
        }
        ops.extend((!embedded.is_empty()).then(|| embed(embedded, self.after_topic.clone())));
        ops
    }

    /// Sends a retained message. It has the retain flag, because a new subscription has caused it [MQTT-3.3.1-8].
    fn send_retained_message(&self, state: &mut SendState, message: &Arc<Message>, qos: QoS, now: Wall) {
        let identifiers = self.options.identifier.as_slice();
        let options =
            DeliveryOptions { qos, retain: true, subscription_ids: identifiers, share: None, topic_prefix: None };
        state.deliver_live_message(&MessageView::from_message(message, now), &options, true);
    }

    fn send_sys_topic_values(&self, broker: &Broker, client: &Arc<ClientHandle>, now: Wall) {
        let mut state = client.lock();
        for message in broker.sys_topics.messages_matching(&self.filter) {
            if !state.may_receive(message.topic_bytes()) {
                continue;
            }
            self.send_retained_message(&mut state, &message, QoS::AtMostOnce, now);
        }
        if !state.outbox.is_empty() {
            client.schedule_flush(&mut state);
        }
    }

    /// Ends the replay by removing its cursor from the stored session.
    fn remove_stored_cursor(&self, broker: &Broker, client: &Arc<ClientHandle>) {
        let session = {
            let state = client.lock();
            // Keep the stored cursor if another SUBSCRIBE has replaced this replay, because the cursor then belongs to
            // the new replay.
            let has_cursor = self.is_for_persistent_session && self.qos_scope != ReplayQosScope::Qos0;
            state.session.filter(|_| has_cursor && state.active_replay_filter.is_some())
        };
        if let Some((shard, session)) = session {
            let filter = Arc::clone(&self.filter);
            let op = Op::QueueRetained { session, filter, entries: Vec::new(), after: None };
            broker.store.submit(&mut vec![(shard, op)], None);
        }
    }
}
