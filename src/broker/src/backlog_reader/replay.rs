//! The steps of a [`RetainedReplay`]: each reads a page of retained messages, and sends it.

use super::pins;
use crate::message::MessageView;
use crate::outbound::client::{ClientHandle, CloseReason};
use crate::outbound::lanes::Lane;
use crate::outbound::retained_replay::{ReplayScope, RetainedReplay};
use crate::outbound::send_state::{DeliveryOptions, SendState};
use crate::outbound::subscriber::Subscriber;
use crate::{Broker, loops};
use nightjar_base::SessionId;
use nightjar_base::{ShardId, Wall};
use nightjar_mqtt::{Message, QoS, topic};
use nightjar_shard::internal::Op;
use nightjar_shard::{RetainedDelivery, RetainedMessage};
use std::sync::Arc;

/// The maximum number of topics that one step examines, which takes about 50 µs.
const MAX_TOPICS_PER_STEP: usize = 1024;

/// The maximum number of messages that one step sends.
const MAX_MESSAGES_PER_STEP: usize = 256;

/// A page of at least this size is queued only while the store is not congested, because the journal gets a copy per
/// session.
const LARGE_PAGE_BYTES: usize = 64 * 1024;

/// In a cluster, pages of at least this size are paced, because each one delays the acknowledgements of all nodes.
const PACED_PAGE_BYTES: usize = 2 << 20;

/// The result of one step of sending retained messages to a new subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// More messages may remain.
    More,
    /// The client or the journal must make progress first.
    Wait,
    /// The step would block this thread, so the backlog reader's thread for the given lane must run it.
    SwitchLane(Lane),
    /// All retained messages were sent.
    Finished,
}

impl RetainedReplay {
    fn begin(&mut self, broker: &Broker) {
        self.has_started = true;
        if self.last_log_indexes.is_empty() {
            self.last_log_indexes = Self::applied_log_indexes(broker);
            // Wait for the retained messages that are being delivered right now, so that the replay knows which of them
            // this client has received live.
            drop(broker.routes.retained_deliveries.write());
        }
        if let Some(after) = &self.after_topic {
            self.shard = broker.store.shard_of(after).0;
        } else if !topic::has_wildcard(&self.filter) {
            self.shard = broker.store.shard_of(&self.filter).0;
        }
    }

    /// Sends the next page to `client`. The backlog reader runs one step at a time per client.
    pub(crate) fn step(&mut self, broker: &Broker, client: &Arc<ClientHandle>, lane: Lane) -> Step {
        if !self.is_ready(broker.store.applied()) {
            return Step::Wait;
        }
        {
            // The SUBACK may still be waiting for the same store position, and must precede the retained messages.
            let mut state = client.lock();
            if state.release_acks(broker.store.applied()) {
                client.schedule(&mut state);
            }
        }
        let now = broker.clock.now();
        if !self.has_started {
            self.begin(broker);
            if self.filter.starts_with('$') {
                self.send_sys(broker, client, now);
            }
        }
        let room = {
            let mut state = client.lock();
            if state.is_closed() || state.active_replay.is_none() {
                return Step::Finished;
            }
            if state.is_slow() {
                return Step::Wait;
            }
            let is_blocked = !state.has_room() || (self.durable && state.lagging);
            if is_blocked && self.scope == ReplayScope::All {
                let qos1_and_2 = Self { scope: ReplayScope::Qos1And2, waits_for_window: true, ..self.clone() };
                state.replays.push_back(qos1_and_2);
                self.scope = ReplayScope::Qos0;
            }
            self.waits_for_window = is_blocked && self.scope != ReplayScope::Qos0;
            if self.waits_for_window {
                return Step::Wait;
            }
            if self.scope == ReplayScope::Qos0 {
                MAX_MESSAGES_PER_STEP
            } else {
                state.outbound.room().min(MAX_MESSAGES_PER_STEP)
            }
        };
        let mut page = Vec::new();
        let read_result = lane.read(&broker.store, ShardId(self.shard), |shard, tables| {
            page.clear();
            shard.retained_page(tables, &self.filter, self.after_topic.as_deref(), MAX_TOPICS_PER_STEP, room, &mut page)
        });
        let Some(read_result) = read_result else { return Step::SwitchLane(Lane::Disk) };
        let next = match read_result {
            Ok(next) => next,
            Err(error) => {
                tracing::error!(
                    %error, filter = %nightjar_telemetry::escape(&self.filter),
                    "cannot read retained messages"
                );
                client.close(CloseReason::StoreFailed);
                return Step::Finished;
            }
        };
        let bytes = self.queued_bytes(&page);
        let is_paced = bytes >= PACED_PAGE_BYTES && !broker.cluster.is_standalone();
        if lane != Lane::Store && (is_paced || bytes >= LARGE_PAGE_BYTES && broker.store.congested()) {
            return Step::SwitchLane(Lane::Store);
        }
        if is_paced && let Some(subscriber) = client.subscriber.upgrade() {
            let mut very_large =
                self.pinnable_messages(&subscriber, &page).filter(|(_, message)| message.size() >= PACED_PAGE_BYTES);
            if let Some(position) =
                very_large.find_map(|(shard, message)| pins::advance_pinning_in_pieces(broker, shard, message))
            {
                broker.backlog_reader.delay_store_lane_until(position);
                return Step::SwitchLane(Lane::Store);
            }
        }
        let complete = self.send_page(broker, client, &page, now);
        if is_paced {
            broker.backlog_reader.delay_store_lane_until(self.start_position);
        }
        if !complete {
            return Step::Wait;
        }
        let literal = !topic::has_wildcard(&self.filter);
        match next {
            Some(topic) => self.after_topic = Some(topic),
            None if literal || self.shard + 1 >= broker.store.shard_count() => {
                self.finish(broker, client);
                return Step::Finished;
            }
            None => {
                self.after_topic = None;
                self.shard += 1;
            }
        }
        Step::More
    }

    /// The total size of the messages in `page` that are delivered through the session's stored queue.
    fn queued_bytes(&self, page: &[RetainedMessage]) -> usize {
        let queued = page.iter().filter(|retained| retained.message.qos.min(self.options.qos) > QoS::AtMostOnce);
        let has_queue = self.durable && self.scope != ReplayScope::Qos0;
        if has_queue { queued.map(|retained| retained.message.size()).sum() } else { 0 }
    }

    /// Sends a page. Returns false if the client had no room for all of it. The cursor then points after the last
    /// message sent.
    fn send_page(&mut self, broker: &Broker, client: &Arc<ClientHandle>, page: &[RetainedMessage], now: Wall) -> bool {
        let for_shard = |ceilings: &[u64]| ceilings.get(usize::from(self.shard)).copied().unwrap_or(u64::MAX);
        let (ceiling, request_indexes) = (for_shard(&self.last_log_indexes), for_shard(&self.request_indexes));
        let mut entries = Vec::new();
        let subscriber = client.subscriber.upgrade();
        let is_bridge = subscriber.as_ref().is_some_and(|subscriber| subscriber.is_bridge_connection());
        let overlaps =
            subscriber.as_ref().map(|subscriber| subscriber.overlapping_rules(&self.filter)).unwrap_or_default();
        let pinnable = subscriber.iter().flat_map(|subscriber| self.pinnable_messages(subscriber, page));
        let pinned: Vec<_> = pinnable
            .filter_map(|(shard, message)| Some((message, pins::find_or_create_pin(broker, shard, message)?)))
            .collect();
        let mut state = client.lock();
        let mut complete = true;
        let mut last = None;
        for RetainedMessage { message, present_since_index, at } in page {
            let name = message.topic();
            let mut message = state.newest_retained(message);
            let now = broker.time.now_for_expiry(message.expires, now);
            let options = overlaps.options(self.options, name);
            let qos = message.qos.min(options.qos);
            let qos = subscriber.as_ref().map_or(qos, |subscriber| subscriber.delivery_qos(qos, true));
            let is_out_of_scope = match self.scope {
                ReplayScope::All => false,
                ReplayScope::Qos0 => qos > QoS::AtMostOnce,
                ReplayScope::Qos1And2 => qos == QoS::AtMostOnce,
            };
            // A message that was retained after the SUBSCRIBE was already queued for the session, unless it has QoS 0.
            let queued = qos > QoS::AtMostOnce && self.subscribed_at.is_some_and(|subscribed_at| *at > subscribed_at);
            let removed = message.payload().is_empty() || *at < self.not_before;
            let live =
                *present_since_index > ceiling || (*present_since_index > request_indexes && state.was_sent_live(name));
            if is_out_of_scope
                || live
                || queued
                || removed
                || message.is_expired(now)
                // Skip a reserved topic: a client may have retained this message before the topic was reserved, and it
                // would look like a message from the broker.
                || broker.dynsec.is_reserved(name)
                || broker.events.reserves_topic(name)
                || !state.may_receive(message.topic_bytes())
            {
                continue;
            }
            if is_bridge {
                message = loops::stamp_retained_for_bridge(broker, &message, *at);
            }
            let message = &message;
            if self.durable && qos > QoS::AtMostOnce {
                let identifiers = options.identifier.into_iter().collect();
                entries.push(RetainedDelivery { message: Arc::clone(message), qos, identifiers });
            } else if state.has_room() || (qos == QoS::AtMostOnce && !state.is_slow()) {
                self.send(&mut state, message, qos, now);
            } else {
                // A replay of all QoS levels does not wait for the send window, because its next step splits it into
                // one replay for QoS 0 and one for the rest.
                self.waits_for_window = self.scope == ReplayScope::Qos1And2;
                complete = false;
                break;
            }
            last = Some(name);
        }
        if let Some(last) = last {
            self.after_topic = Some(last.into());
        }
        if !state.outbox.is_empty() {
            client.schedule(&mut state);
        }
        let session = state.session.filter(|_| state.active_replay.is_some());
        // Submit while the client is locked, so that any message retained later is queued after this page.
        if let (Some((shard, session)), false) = (session, entries.is_empty()) {
            let mut ops = self.queue_ops(session, entries, &pinned, now).into_iter().map(|op| (shard, op)).collect();
            self.start_position = broker.store.submit_ops(&mut ops, Some(Arc::clone(client) as _));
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
        let session = subscriber.session.filter(|_| self.queued_bytes(page) > 0 && !subscriber.is_bridge_connection());
        page.iter().filter_map(move |retained| Some((session?.0, &retained.message))).filter(|(_, message)| {
            message.qos > QoS::AtMostOnce
                && message.size() >= pins::MIN_PINNED_MESSAGE_BYTES
                && subscriber.may_receive(message.topic())
        })
    }

    /// Builds the operations that queue `entries` in order. Each operation advances the replay's stored cursor only
    /// past its own messages.
    fn queue_ops(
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
    fn send(&self, state: &mut SendState, message: &Arc<Message>, qos: QoS, now: Wall) {
        let identifiers = self.options.identifier.as_slice();
        let options = DeliveryOptions { qos, retain: true, identifiers, share: None };
        state.deliver(&MessageView::from_message(message, now), &options, true);
    }

    fn send_sys(&self, broker: &Broker, client: &Arc<ClientHandle>, now: Wall) {
        let mut state = client.lock();
        for message in broker.sys.matching(&self.filter) {
            if !state.may_receive(message.topic_bytes()) {
                continue;
            }
            self.send(&mut state, &message, QoS::AtMostOnce, now);
        }
        if !state.outbox.is_empty() {
            client.schedule(&mut state);
        }
    }

    /// Ends the replay by removing its cursor from the stored session.
    fn finish(&self, broker: &Broker, client: &Arc<ClientHandle>) {
        let session = {
            let state = client.lock();
            // Keep the cursor if another SUBSCRIBE has replaced this replay, because the cursor then belongs to the new
            // one.
            let has_cursor = self.durable && self.scope != ReplayScope::Qos0;
            state.session.filter(|_| has_cursor && state.active_replay.is_some())
        };
        if let Some((shard, session)) = session {
            let filter = Arc::clone(&self.filter);
            let op = Op::QueueRetained { session, filter, entries: Vec::new(), after: None };
            broker.store.submit_ops(&mut vec![(shard, op)], None);
        }
    }
}
