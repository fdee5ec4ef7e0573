//! The send state of one client, protected by the lock of its handle.

mod acks;
mod catch_up;
mod denied_entry;
pub(crate) mod escaping;
mod held;
mod live_retained;
pub(crate) mod queue_entries;
mod receivable;
mod send_stats;
mod shared_in_flight;
pub(crate) mod size_search;
mod slow_reader;
mod types;

pub(crate) use crate::core::outbound::send_state::acks::blocked_by_barrier;
pub(crate) use crate::core::outbound::send_state::held::{HeldMessage, HeldMessageOutcome, PendingResend};
pub(crate) use crate::core::outbound::send_state::send_stats::SendStats;
pub(crate) use crate::core::outbound::send_state::types::{
    AckReason, BacklogReadState, DeliveryOptions, EntryOfferResult, MemberReadiness, PendingAck, SharedInFlight,
};
pub(crate) use catch_up::CatchUp;
pub(crate) use denied_entry::DeniedEntry;
pub(crate) use receivable::MutedFilters;

use crate::core::drop_reason::DropReason;
use crate::core::limits::Limits;
use crate::core::limits::memory_budget::MemoryBudget;
use crate::core::message::MessageView;
use crate::core::outbound::bridge_queue::BridgeQueuePolicy;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::outbound::drops::RecentDrops;
use crate::core::outbound::lag::Fill;
use crate::core::outbound::outbox::Outbox;
use crate::core::outbound::replays::PendingRetainedReplays;
use crate::core::outbound::send_state::acks::PendingAcks;
use crate::core::outbound::send_state::held::GroupMembership;
use crate::core::outbound::send_state::live_retained::RetainedMessagesSentLive;
use crate::core::outbound::send_state::queue_entries::EntryBlockReason;
use crate::core::outbound::send_state::receivable::ReceiveRights;
use crate::core::outbound::send_state::slow_reader::SlowReaderState;
use crate::core::outbound::socket_state::SocketState;
use crate::core::outbound::transient_queue::{TransientMessage, TransientQueue};
use crate::core::stats;
use crate::core::time::steps::TrustedTime;
use crate::observe::trace;
use nightjar_base::{Position, SessionId, ShardId};
use nightjar_config::ControlCharacters;
use nightjar_flow::{Aliases, Outbound};
use nightjar_mqtt::{
    Delivery, Message, PacketType, PublishParts, QoS, ReasonCode, Version, encode_ack, encode_publish,
    encode_publish_own, publish_size, topic,
};
use nightjar_platform::clock;
use nightjar_policy::Rights;
use nightjar_store::Store;
use std::collections::HashSet;
use std::sync::{Arc, Weak};
use tokio::sync::Semaphore;

/// The send state of one client, protected by the lock of its [`ClientHandle`].
///
/// A thread that appends to the outbox must schedule the client. The outbox is written at the end of that thread's
/// event-loop pass, if [`SocketState`] allows it.
pub(crate) struct SendState {
    pub(crate) version: Version,
    pub(crate) outbox: Outbox,
    /// Whether a thread will flush the outbox at the end of its event-loop pass.
    pub(crate) is_flush_scheduled: bool,
    pub(crate) socket_state: SocketState,
    /// Whether the connection has ended, so that nothing more is appended.
    pub(crate) closed: bool,
    pub(crate) close_reason: Option<CloseReason>,
    /// Whether the connection's task has finished its cleanup.
    pub(super) is_cleaned_up: bool,
    /// A semaphore without permits, which is closed to signal that the connection's cleanup has finished. It is created
    /// only when a task waits for the cleanup, which is rare.
    pub(super) cleanup_signal: Option<Arc<Semaphore>>,
    /// Whether acknowledgements may include a Reason String [MQTT-3.1.2-29].
    pub(crate) sends_reason_strings: bool,
    /// Whether control characters in topics are replaced before messages are sent to this client.
    escapes_control_characters: bool,
    /// Whether control characters are also replaced in properties, although MQTT requires those to stay unaltered
    /// [MQTT-3.3.2-17].
    pub(crate) escapes_properties: bool,
    /// The first message that was sent with control characters in its properties.
    pub(crate) first_unescaped: Option<Box<escaping::UnescapedMessage>>,
    /// Set if the client is a bridge that may have an unannounced packet size limit.
    size_search: Option<Box<size_search::SizeSearch>>,
    pub(crate) outbound: Outbound,
    /// Limits the rate of the queue's backlog, if the client is a bridge.
    pub(crate) catch_up: Option<Box<CatchUp>>,
    /// The topic aliases for messages to the client. Most clients allow no aliases.
    topic_aliases: Option<Box<Aliases>>,
    /// The limits that were in effect at CONNECT.
    limits: Arc<Limits>,
    memory_budget: Arc<MemoryBudget>,
    /// The client's Maximum Packet Size [MQTT-3.1.2-24].
    max_packet_bytes: usize,
    /// The client's receive permissions, or `None` if it may receive everything.
    rights: Option<Box<ReceiveRights>>,
    /// Set if the client reads streams.
    denied_entry_gate: Option<Box<denied_entry::DeniedEntryGate>>,
    /// Queue entries before this sequence number were certainly sent. They are resent even if they have expired
    /// [MQTT-4.3.3-7], but not if the client has lost the permission to receive them.
    pub(crate) certainly_sent_before: u64,
    /// According to the store, entries before this sequence number were in flight when the last connection ended.
    pub(crate) in_flight_before: u64,
    /// The acknowledgements that wait for their operations to be durable. Most clients never have any.
    pending_acks: Option<Box<PendingAcks>>,
    /// The persistent session whose queue this connection reads. A transient session uses `transient_queue` instead.
    pub(crate) session: Option<(ShardId, SessionId)>,
    /// The queue of a transient session. It is allocated only while it has messages.
    transient_queue: Option<Box<TransientQueue>>,
    /// Whether the session's queue has entries that were not offered to the client yet.
    pub(crate) has_unoffered_entries: bool,
    /// Why the next queue entry could not be sent when it was last offered.
    next_entry_blocked_by: Option<EntryBlockReason>,
    pub(crate) backlog_read_state: BacklogReadState,
    pub(crate) retained_replays: PendingRetainedReplays,
    /// The filter of the replay that the backlog reader is working on; `None` once another request has replaced it.
    pub(crate) active_replay_filter: Option<Arc<str>>,
    /// The client's state as a member of shared subscriptions. It is `None` for most clients.
    group_membership: Option<Box<GroupMembership>>,
    /// Tracks how far the client is behind. It is set only while the client reads more slowly than its messages arrive.
    slow_reader_state: Option<Box<SlowReaderState>>,
    /// The number of PUBLISH packets sent on this connection.
    pub(crate) sent_publishes: u64,
    pub(crate) drops: RecentDrops,
    /// Whether a SUBSCRIBE is in progress that will add replays of retained messages.
    pub(crate) is_subscribe_adding_replays: bool,
    /// The number of SUBSCRIBEs whose retained messages wait until all nodes know the new subscriptions.
    pub(crate) replays_at_barrier: u32,
    /// The messages that were retained while a replay was running. They supersede the older values that the replay
    /// reads.
    retained_sent_live: Option<Box<RetainedMessagesSentLive>>,
    /// The handle that owns this state. It is set once, when the handle is created.
    pub(crate) client: Weak<ClientHandle>,
}

impl SendState {
    pub(crate) fn new(
        version: Version,
        out: Outbound,
        aliases: Option<Aliases>,
        limits: Arc<Limits>,
        memory: Arc<MemoryBudget>,
        max_packet: usize,
        session: Option<(ShardId, SessionId)>,
    ) -> Self {
        Self {
            version,
            outbox: Outbox::default(),
            is_flush_scheduled: false,
            socket_state: SocketState::Ready,
            closed: false,
            close_reason: None,
            is_cleaned_up: false,
            cleanup_signal: None,
            sends_reason_strings: false,
            escapes_properties: false,
            escapes_control_characters: limits.control_characters != ControlCharacters::Allow,
            first_unescaped: None,
            size_search: None,
            outbound: out,
            catch_up: None,
            topic_aliases: aliases.map(Box::new),
            limits,
            memory_budget: memory,
            max_packet_bytes: max_packet,
            rights: None,
            denied_entry_gate: None,
            certainly_sent_before: 0,
            in_flight_before: 0,
            pending_acks: None,
            session,
            transient_queue: None,
            has_unoffered_entries: false,
            next_entry_blocked_by: None,
            backlog_read_state: BacklogReadState::Idle,
            retained_replays: PendingRetainedReplays::default(),
            active_replay_filter: None,
            group_membership: None,
            slow_reader_state: None,
            sent_publishes: 0,
            drops: RecentDrops::default(),
            is_subscribe_adding_replays: false,
            replays_at_barrier: 0,
            retained_sent_live: None,
            client: Weak::new(),
        }
    }

    /// Sets the client's receive permissions.
    pub(crate) fn set_rights(&mut self, rights: &Rights, muted: Option<MutedFilters>) {
        self.rights =
            (!rights.is_open()).then(|| Box::new(ReceiveRights { rights: rights.clone(), muted_filters: muted }));
    }

    /// Counts, records and traces a dropped message.
    fn record_drop(&mut self, reason: DropReason, topic: &[u8]) {
        self.drops.record(reason, topic);
        if trace::is_enabled()
            && let Some(client) = self.client.upgrade()
        {
            trace::record_dropped_message(clock::wall(), client.trace_info(), topic, reason.name());
        }
    }

    /// Whether the client may receive messages on `topic`. A denial is recorded as a drop.
    #[inline]
    pub(crate) fn may_receive(&mut self, topic: &[u8]) -> bool {
        let is_allowed = self
            .rights
            .as_ref()
            .is_none_or(|receivable| str::from_utf8(topic).is_ok_and(|name| receivable.rights.receive(name)));
        if !is_allowed {
            self.record_drop(DropReason::Denied, topic);
        }
        is_allowed
    }

    /// Like [`Self::may_receive`], but does not record a denial.
    pub(crate) fn has_receive_permission(&self, message: &Message) -> bool {
        self.rights.as_ref().is_none_or(|receivable| receivable.rights.receive(message.topic()))
    }

    /// Whether another QoS 1 or 2 message may be sent now.
    #[inline]
    pub(crate) fn has_send_window_room(&self) -> bool {
        self.outbound.has_room() && !self.is_slow_reader()
    }

    /// Whether the client can take a shared subscription's message now. QoS 0 needs no room in the send window.
    #[inline]
    pub(crate) fn readiness_for(&self, qos: QoS) -> MemberReadiness {
        let has_place =
            || self.has_send_window_room() && !self.has_qos1_or_2_backlog() && !self.exceeds_shared_budget();
        let is_free = !self.is_slow_member() && (qos == QoS::AtMostOnce || has_place());
        match (self.is_closed(), is_free) {
            (true, _) => MemberReadiness::Offline,
            (false, true) => MemberReadiness::Ready,
            (false, false) => MemberReadiness::Busy,
        }
    }

    /// Whether the client has a backlog of QoS 1 or 2 messages.
    #[inline]
    pub(crate) fn has_qos1_or_2_backlog(&self) -> bool {
        self.has_unoffered_entries
            || self.backlog_read_state == BacklogReadState::Page
            || self.has_transient_backlog()
            || self.has_pending_resends()
    }

    /// Whether so many responses are unsent that the broker stops reading from the client.
    pub(crate) fn has_too_many_responses(&self) -> bool {
        const MAX_UNSENT_RESPONSE_BYTES: usize = 64 * 1024;
        self.outbox.response_bytes() >= MAX_UNSENT_RESPONSE_BYTES
    }

    /// Whether the outbox holds more than `max_outbox_bytes` bytes besides its largest message.
    pub(crate) fn is_outbox_overfull(&self) -> bool {
        self.outbox.backlog_bytes() > self.limits.max_outbox_bytes
    }

    /// Records a retained message that the client gets live, since a replay in progress may read an older one of the
    /// same topic.
    pub(crate) fn record_live_retained(&mut self, message: &Arc<Message>, store: &Store) {
        let reading = self.active_replay_filter.is_some();
        if self.has_retained_replays()
            && !self.retained_sent_live.get_or_insert_default().record(message, store, reading)
        {
            self.close_reason.get_or_insert(CloseReason::TooSlow);
        }
    }

    /// Returns the newest retained message of a topic. That is the message that the client has received live, if any,
    /// and otherwise `found`, which a replay has read.
    pub(crate) fn newest_retained_message(&self, found: &Arc<Message>) -> Arc<Message> {
        let live = self.retained_sent_live.as_ref().and_then(|live| live.get(found.topic()));
        Arc::clone(live.unwrap_or(found))
    }

    /// Whether a replay of retained messages is running or pending.
    fn has_retained_replays(&self) -> bool {
        self.active_replay_filter.is_some()
            || !self.retained_replays.is_empty()
            || self.is_subscribe_adding_replays
            || self.replays_at_barrier > 0
    }

    /// Frees the replay state once no replay is running or pending.
    pub(crate) fn free_finished_replay_state(&mut self) {
        if !self.has_retained_replays() {
            self.retained_sent_live = None;
            self.retained_replays.clear();
        }
    }

    /// Cancels the replays of `filters`.
    pub(crate) fn cancel_retained_replays(&mut self, filters: &HashSet<&str>) {
        self.retained_replays.retain(|replay| !filters.contains(&**replay.filter()));
        self.active_replay_filter.take_if(|filter| filters.contains(&**filter));
    }

    /// Whether nothing can be sent any more.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.closed || self.socket_state == SocketState::Broken
    }

    /// Whether the backlog reader has something to do for this connection.
    #[inline]
    pub(crate) fn needs_backlog_reader(&self) -> bool {
        self.has_backlog(None)
    }

    /// Whether the backlog reader has work for this connection. If `applied` is given, replays that wait for a later
    /// store position do not count.
    pub(crate) fn has_backlog(&self, applied: Option<Position>) -> bool {
        let sends = self.has_send_window_room() && (self.has_transient_backlog() || self.has_pending_resends());
        let has_work = sends
            || (self.has_unoffered_entries && self.may_read_queue())
            || self.next_ready_replay_position(applied).is_some();
        has_work && !self.is_closed() && self.backlog_read_state == BacklogReadState::Idle
    }

    /// The position of the first replay of retained messages that can make progress. The backlog of a persistent
    /// session's queue gets the send window first.
    #[inline]
    pub(crate) fn next_ready_replay_position(&self, applied: Option<Position>) -> Option<(usize, usize)> {
        if self.retained_replays.is_empty() || self.is_slow_reader() {
            return None;
        }
        let has_room = self.has_send_window_room() && !(self.session.is_some() && self.has_unoffered_entries);
        self.retained_replays.find_ready_position(has_room, |replay| applied.is_none_or(|at| replay.is_ready(at)))
    }

    /// Delivers the response to a client's request, even if that request has revoked the client's rights.
    pub(crate) fn deliver_response(&mut self, source: &MessageView<'_>, options: &DeliveryOptions<'_>) -> bool {
        let rights = self.rights.take();
        let has_grown = self.deliver_live_message(source, options, false);
        self.rights = rights;
        has_grown
    }

    /// Delivers a live message: one with QoS 0, or any for a transient session. Returns whether the outbox has grown.
    pub(crate) fn deliver_live_message(
        &mut self,
        source: &MessageView<'_>,
        options: &DeliveryOptions<'_>,
        by_reference: bool,
    ) -> bool {
        if self.is_closed() {
            return false;
        }
        // The route may have been computed while the persistent session was offline and its rights were unknown.
        if self.session.is_some() && !self.may_receive(source.publish_parts().topic) {
            return false;
        }
        if options.qos == QoS::AtMostOnce {
            if self.should_drop_qos0(source.publish_parts().payload.len()) {
                self.record_drop(DropReason::Slow, source.publish_parts().topic);
                return false;
            }
            return self.append_publish(source, options, 0, false, by_reference);
        }
        if self.has_transient_backlog() || !self.has_send_window_room() {
            self.push_to_transient_queue(source.message(), options);
            return false;
        }
        self.send_qos1_or_2(source, options, by_reference)
    }

    /// Passes a QoS 0 message that bypasses the queue to the session's consumer.
    #[cold]
    pub(crate) fn deliver_to_consumer(&mut self, policy: &BridgeQueuePolicy, source: &MessageView<'_>, retain: bool) {
        let (topic, max_bytes) = (source.publish_parts().topic, self.limits.max_qos0_backlog_bytes());
        if self.may_receive(topic) && !policy.push_unqueued(source.message(), retain, max_bytes) {
            self.record_drop(DropReason::Slow, topic);
        }
    }

    fn send_qos1_or_2(&mut self, source: &MessageView<'_>, options: &DeliveryOptions<'_>, by_reference: bool) -> bool {
        if !self.check_size_or_record_drop(&source.publish_parts(), options) {
            return false;
        }
        let (sequence, packet_id) = self.outbound.assign(options.qos);
        if let Some(share) = options.share {
            self.group_membership.get_or_insert_default().in_flight.push(
                sequence,
                source,
                options.qos,
                share,
                &self.memory_budget,
            );
        }
        self.append_publish(source, options, packet_id, false, by_reference)
    }

    /// Puts a message of a transient session into its queue, which is bounded.
    fn push_to_transient_queue(&mut self, message: &Arc<Message>, options: &DeliveryOptions<'_>) {
        let queue = self.transient_queue.get_or_insert_default();
        if !queue.push(message, options, &self.limits.transient_queue, clock::wall(), &mut self.drops) {
            self.close_reason.get_or_insert(CloseReason::QueueFull);
        }
        if let Some(bytes) = queue.take_new_memory()
            && let Some(client) = self.client.upgrade()
        {
            client.backlog_reader.record_backlog_growth(bytes);
        }
    }

    /// Sends messages from a transient session's queue, as far as the window allows. Returns whether the outbox has
    /// grown.
    pub(crate) fn send_from_transient_queue(&mut self, time: &TrustedTime) -> bool {
        let wall = time.now();
        let mut grown = false;
        while self.has_send_window_room() {
            let Some(queued) = self.pop_from_transient_queue() else { break };
            let now = time.now_for_expiry(queued.message.expires, wall);
            if queued.message.is_expired(now) {
                self.record_drop(DropReason::Expired, queued.message.topic_bytes());
                continue;
            }
            if !self.may_receive(queued.message.topic_bytes()) {
                continue;
            }
            let source = MessageView::from_message(&queued.message, now);
            let options = DeliveryOptions {
                qos: queued.qos,
                retain: queued.retain,
                subscription_ids: &queued.subscription_ids,
                share: queued.share.as_ref(),
                topic_prefix: None,
            };
            grown |= self.send_qos1_or_2(&source, &options, true);
        }
        grown
    }

    fn pop_from_transient_queue(&mut self) -> Option<TransientMessage> {
        let queued = self.transient_queue.as_mut()?.pop();
        if queued.is_none() {
            self.transient_queue = None;
        }
        queued
    }

    /// How full a transient session's queue is.
    pub(crate) fn transient_fill(&self) -> Fill {
        let (messages, bytes) = self.transient_queue.as_ref().map_or((0, 0), |queue| queue.message_count_and_bytes());
        Fill::new((messages as u64, bytes), &self.limits.transient_queue)
    }

    /// Whether a transient session's queue holds messages.
    #[inline]
    pub(crate) fn has_transient_backlog(&self) -> bool {
        self.transient_queue.as_ref().is_some_and(|queue| !queue.is_empty())
    }

    /// Whether the packet is within the client's Maximum Packet Size [MQTT-3.1.2-24]; a larger one is never sent
    /// [MQTT-3.1.2-25].
    #[inline(always)]
    pub(crate) fn message_fits_packet_limit(&self, parts: &PublishParts<'_>, options: &DeliveryOptions<'_>) -> bool {
        (self.max_packet_bytes == usize::MAX || self.packet_size(parts, options) <= self.max_packet_bytes)
            && options.topic_prefix.is_none_or(|prefix| prefix.len() + parts.topic.len() <= topic::MAX_LENGTH)
    }

    fn packet_size(&self, parts: &PublishParts<'_>, options: &DeliveryOptions<'_>) -> usize {
        let delivery = Delivery {
            qos: options.qos,
            retain: options.retain,
            dup: false,
            packet_id: 1,
            identifiers: options.subscription_ids,
            alias: None,
        };
        let topic = self.topic_as_sent(parts.topic).unwrap_or(parts.topic);
        let prefixed = options.prefixed_topic(topic);
        publish_size(self.version, &PublishParts { topic: prefixed.as_deref().unwrap_or(topic), ..*parts }, &delivery)
    }

    /// The topic without the client's mount point, or `None` if it is outside the mount point.
    #[inline(never)]
    fn topic_as_sent<'m>(&self, topic: &'m [u8]) -> Option<&'m [u8]> {
        let Some(prefix) = self.rights.as_ref().and_then(|receivable| receivable.rights.mount_point()) else {
            return Some(topic);
        };
        topic.strip_prefix(prefix.as_bytes()).filter(|rest| !rest.is_empty())
    }

    /// Like [`Self::message_fits_packet_limit`], but records an oversized message as dropped.
    fn check_size_or_record_drop(&mut self, parts: &PublishParts<'_>, options: &DeliveryOptions<'_>) -> bool {
        let fits = self.message_fits_packet_limit(parts, options);
        if !fits {
            self.record_drop(DropReason::TooLarge, parts.topic);
        }
        fits
    }

    /// The topic alias to use. A new alias enlarges the packet, so none is assigned near the Maximum Packet Size.
    fn get_or_assign_alias(&mut self, parts: &PublishParts<'_>, options: &DeliveryOptions<'_>) -> Option<(u16, bool)> {
        let limit = self.max_packet_bytes;
        let aliases = self.topic_aliases.as_mut()?;
        let max_size =
            parts.topic.len() + parts.properties.len() + parts.payload.len() + 5 * options.subscription_ids.len() + 32;
        if limit != usize::MAX && max_size > limit && !aliases.knows(parts.topic) {
            return None;
        }
        aliases.get(parts.topic)
    }

    /// Appends a PUBLISH packet to the outbox. Set `by_reference` if the message has other recipients or is already
    /// allocated, so that a large payload is not copied.
    #[inline]
    fn append_publish(
        &mut self,
        source: &MessageView<'_>,
        options: &DeliveryOptions<'_>,
        packet_id: u16,
        dup: bool,
        by_reference: bool,
    ) -> bool {
        let mut parts = source.publish_parts();
        if options.qos == QoS::AtMostOnce && !self.check_size_or_record_drop(&parts, options) {
            return false;
        }
        if source.has_control_characters && self.escapes_control_characters {
            return self.send_with_controls_escaped(source, options, packet_id, dup);
        }
        if self.rights.is_some() {
            // Routing and queueing have checked that the topic is within the client's mount point. It can be outside
            // only if the message is resent to a later connection.
            let Some(topic) = self.topic_as_sent(parts.topic) else { return false };
            parts.topic = topic;
        }
        let prefixed = options.prefixed_topic(parts.topic);
        parts.topic = prefixed.as_deref().unwrap_or(parts.topic);
        let alias = self.get_or_assign_alias(&parts, options);
        let delivery = Delivery {
            qos: options.qos,
            retain: options.retain,
            dup,
            packet_id,
            identifiers: options.subscription_ids,
            alias,
        };
        let shared = parts.properties.len() + parts.payload.len();
        if by_reference && self.outbox.should_append_by_reference(shared, self.socket_state.is_full()) {
            encode_publish_own(self.version, &parts, &delivery, self.outbox.buffer());
            self.outbox.append_by_reference(Arc::clone(source.message()), self.version == Version::V5);
        } else {
            encode_publish(self.version, &parts, &delivery, self.outbox.buffer());
        }
        self.outbox.record_appended_message(parts.topic.len() + shared + 16);
        self.sent_publishes += 1;
        if trace::is_enabled()
            && let Some(client) = self.client.upgrade()
        {
            let topic = source.publish_parts().topic;
            trace::record_sent_message(
                clock::wall(),
                client.trace_info(),
                topic,
                options.qos as u8,
                packet_id,
                parts.payload.len(),
            );
        }
        stats::add(|s| &s.publish_sent, 1);
        stats::add(|s| &s.packets_sent, 1);
        stats::add(|s| &s.publish_bytes_sent, parts.payload.len() as u64);
        true
    }

    /// Appends an acknowledgement to the outbox at once, without waiting for the store.
    #[inline]
    pub(crate) fn append_ack(&mut self, kind: PacketType, packet_id: u16, reason: ReasonCode) {
        if !self.closed {
            encode_ack(kind, self.version, packet_id, reason, self.outbox.buffer());
            self.outbox.record_appended_response(4);
            stats::add(|s| &s.packets_sent, 1);
        }
    }

    /// Whether the client accepts a packet of `size` bytes [MQTT-3.1.2-24].
    pub(crate) fn accepts_packet_size(&self, size: usize) -> bool {
        size <= self.max_packet_bytes
    }

    /// Appends an encoded packet to the outbox.
    pub(crate) fn append_packet(&mut self, bytes: &[u8]) {
        if !self.closed {
            self.outbox.buffer().extend_from_slice(bytes);
            self.outbox.record_appended_response(bytes.len());
            stats::add(|s| &s.packets_sent, 1);
        }
    }

    /// Appends the packet `disconnect` to the outbox, if there is one. No packet may follow a DISCONNECT
    /// [MQTT-3.14.4-1].
    pub(crate) fn close_with_disconnect(&mut self, disconnect: Option<&[u8]>) {
        if let Some(bytes) = disconnect {
            // An abandoned connection is already marked as closed, but may still send DISCONNECT.
            self.closed = false;
            self.append_packet(bytes);
        }
        self.closed = true;
    }

    /// Stops sending everything except DISCONNECT. If the outbox is not empty, even DISCONNECT is not sent, because a
    /// packet may be partly written.
    pub(crate) fn stop_sending(&mut self) {
        self.drop_pending_acks();
        if !self.closed && !self.outbox.is_empty() {
            self.socket_state = SocketState::Broken;
        }
        self.closed = true;
    }

    /// Records that the client has received the shared-subscription message with `sequence`, so no other member needs
    /// it.
    pub(crate) fn record_shared_received(&mut self, sequence: u64) {
        if let Some(membership) = self.group_membership.as_deref_mut() {
            membership.in_flight.record_received(sequence);
        }
    }

    /// Marks the connection as closed, so that nothing more is appended to the outbox. Returns the shared-subscription
    /// messages that must go to other members, in order.
    pub(crate) fn close_and_take_shared(&mut self) -> Vec<SharedInFlight> {
        self.closed = true;
        (self.has_unoffered_entries, self.catch_up) = (false, None);
        self.retained_replays.clear();
        // A QoS 2 message that was sent stays with this client [MQTT-4.8.2-5].
        let in_flight = self
            .group_membership
            .as_mut()
            .map(|membership| std::mem::take(&mut membership.in_flight))
            .unwrap_or_default();
        let in_flight = in_flight.into_messages().into_iter().filter(|message| message.qos == QoS::AtLeastOnce);
        let queued =
            self.transient_queue.take().into_iter().flat_map(|queue| queue.into_messages()).filter_map(|queued| {
                let share = queued.share?;
                Some(SharedInFlight { message: queued.message, qos: queued.qos, share })
            });
        in_flight.chain(queued).collect()
    }
}
