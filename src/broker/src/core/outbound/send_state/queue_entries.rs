//! Sends the entries of a persistent session's queue to its client.

use crate::Broker;
use crate::core::drop_reason::DropReason;
use crate::core::message::MessageView;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::send_state::{DeliveryOptions, EntryOfferResult, SendState};
use crate::core::outbound::share_label;
use nightjar_base::{Position, Wall};
use nightjar_flow::Offer;
use nightjar_mqtt::{QoS, Version};
use nightjar_shard::{Entry, Op, Reason};
use std::sync::Arc;

/// mosquitto acknowledges and drops the QoS 2 messages beyond this many in flight. MQTT 3 cannot announce that limit.
const MQTT3_BRIDGE_QOS2_WINDOW: usize = 20;

/// The reason why the next entry of a session's queue cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryBlockReason {
    /// The send window is full.
    Window,
    /// The entry has a new packet identifier, which becomes durable at this position.
    NewPacketId(Position),
    /// Another message still uses the entry's packet identifier.
    PacketIdInUse,
    /// A bridge has reached its catch-up rate, or its size limit is being tested. A timer resumes the queue.
    Pace,
    /// Another broker's bridge has [`MQTT3_BRIDGE_QOS2_WINDOW`] messages in flight.
    Qos2Window,
    /// The client has lost the permission for a stream message. Its stream reader resumes the queue.
    Permission,
}

impl SendState {
    /// Whether it may be possible to send the next entry of the session's queue. A full send window alone does not rule
    /// that out, because the entry may have QoS 0.
    pub(crate) fn may_read_queue(&self) -> bool {
        let is_unblocked = match self.next_entry_blocked_by {
            None => true,
            Some(EntryBlockReason::Window) => self.outbound.has_room(),
            Some(EntryBlockReason::Qos2Window) => self.outbound.under_way() < MQTT3_BRIDGE_QOS2_WINDOW,
            Some(
                EntryBlockReason::NewPacketId(_)
                | EntryBlockReason::PacketIdInUse
                | EntryBlockReason::Pace
                | EntryBlockReason::Permission,
            ) => false,
        };
        is_unblocked && !self.is_slow_reader() && !self.limits.has_queue_consumer
    }

    /// How many queue entries to read. That is one more than fits in the send window, because the extra entry may have
    /// QoS 0.
    pub(crate) fn entry_count_to_read(&self, limit: usize) -> usize {
        (self.outbound.room().min(self.pace_allowance()) + 1).min(limit)
    }

    /// Unblocks the next entry if its new packet identifier is durable at `position`.
    pub(crate) fn on_position_durable(&mut self, position: Position) {
        if matches!(self.next_entry_blocked_by, Some(EntryBlockReason::NewPacketId(at)) if at <= position) {
            self.next_entry_blocked_by = None;
        }
    }

    /// Unblocks the next entry after a completed exchange, which may have freed its packet identifier.
    pub(crate) fn on_exchange_completed(&mut self) {
        if self.next_entry_blocked_by == Some(EntryBlockReason::PacketIdInUse) {
            self.next_entry_blocked_by = None;
        }
    }

    fn is_denied(&self, entry: &Entry) -> bool {
        self.rights.as_ref().is_some_and(|rights| !rights.allows(entry))
    }

    /// Whether an entry is denied, but stays in the queue for now.
    #[inline]
    fn waits_for_permission(&mut self, entry: &Entry) -> bool {
        match self.close_reason {
            // A client that is being disconnected may have its permissions back when it reconnects.
            Some(_) => self.is_denied(entry),
            None => self.denied_entry_gate.is_some() && self.is_denied(entry) && self.ask_reader_about(entry),
        }
    }

    /// Returns why an entry must not be sent, if it has expired or is denied, and counts it as dropped. A message whose
    /// delivery has begun does not expire.
    #[inline]
    pub(crate) fn undeliverable_reason(&mut self, entry: &Entry, has_started: bool, now: Wall) -> Option<Reason> {
        let (counter, reason) = if !has_started && entry.message.is_expired(now) {
            (DropReason::Expired, Reason::Expired)
        } else if self.is_denied(entry) {
            (DropReason::Denied, Reason::Denied)
        } else {
            return None;
        };
        self.record_drop(counter, entry.message.topic_bytes());
        Some(reason)
    }

    /// Whether queued messages are waiting for this connection.
    pub(crate) fn has_stored_backlog(&self) -> bool {
        self.session.is_some() && self.has_unoffered_entries && !self.limits.has_queue_consumer
    }

    /// Offers the next entry of the persistent session's queue.
    pub(crate) fn offer_queue_entry(&mut self, entry: &Entry, now: Wall) -> EntryOfferResult {
        if self.is_closed() {
            return EntryOfferResult::Later;
        }
        if entry.pubrec_received {
            // The client has already received this message. Its PUBREL was sent when the client connected, or in
            // response to its PUBREC.
            self.outbound.skip_to(entry.sequence + 1);
            return EntryOfferResult::Sent;
        }
        if entry.sequence < self.outbound.next() {
            return EntryOfferResult::Sent;
        }
        // A message that was sent must be resent, even if it has expired [MQTT-4.4.0-1]. After a crash, only the
        // messages stored as in flight are known to be sent. A QoS 2 exchange that may have begun must be completed in
        // any case.
        let sent = entry.sequence < self.certainly_sent_before;
        let has_started = sent
            || entry.sequence < self.in_flight_before
            || (entry.qos == QoS::ExactlyOnce && entry.sequence < self.outbound.sent());
        let identifiers = entry.identifiers.as_deref().unwrap_or_default();
        let topic_prefix = entry.share.as_ref().filter(|label| share_label::is_topic_prefix(label));
        let options = DeliveryOptions {
            qos: entry.qos,
            retain: entry.retain,
            subscription_ids: identifiers,
            share: None,
            topic_prefix,
        };
        let source = MessageView::from_message(&entry.message, now);
        if !self.may_read_queue() {
            return EntryOfferResult::Later;
        }
        if self.waits_for_permission(entry) {
            return EntryOfferResult::Later;
        }
        let undeliverable_reason = self.undeliverable_reason(entry, has_started, now);
        if let Some(reason) = undeliverable_reason.or_else(|| {
            (!self.check_size_or_record_drop(&source.publish_parts(), &options)).then_some(Reason::TooLarge)
        }) {
            self.outbound.skip_to(entry.sequence + 1);
            return EntryOfferResult::Undeliverable(reason);
        }
        let has_small_window = self.catch_up.is_some() && self.version != Version::V5 && entry.qos == QoS::ExactlyOnce;
        if has_small_window && self.outbound.under_way() >= MQTT3_BRIDGE_QOS2_WINDOW {
            self.next_entry_blocked_by = Some(EntryBlockReason::Qos2Window);
            return EntryOfferResult::Later;
        }
        let bytes = if self.size_search.is_some() { self.packet_size(&source.publish_parts(), &options) } else { 0 };
        if self.pace_allowance() == 0 || self.waits_for_size_search(bytes) {
            self.wait_for_pace();
            return EntryOfferResult::Later;
        }
        if entry.qos == QoS::AtMostOnce {
            self.catch_up.iter().for_each(|catch_up| catch_up.record_sent(1));
            self.outbound.skip_to(entry.sequence + 1);
            self.append_publish(&source, &options, 0, false, true);
            return EntryOfferResult::Done;
        }
        match self.outbound.offer(entry.sequence, entry.qos) {
            Offer::Publish { packet_id, dup } => {
                self.next_entry_blocked_by = None;
                self.catch_up.iter().for_each(|catch_up| catch_up.record_sent(1));
                self.size_search.iter_mut().for_each(|search| search.record_sent(bytes, packet_id));
                self.append_publish(&source, &options, packet_id, dup, true);
                EntryOfferResult::Sent
            }
            Offer::Known => EntryOfferResult::Sent,
            Offer::Later => {
                self.next_entry_blocked_by = Some(EntryBlockReason::Window);
                EntryOfferResult::Later
            }
            Offer::Taken => {
                self.next_entry_blocked_by = Some(EntryBlockReason::PacketIdInUse);
                EntryOfferResult::PacketIdInUse
            }
        }
    }
}

/// Assigns a new packet identifier to the next queue entry if an older unacknowledged message still uses the entry's
/// identifier. The new identifier is made durable before use, because a message must keep its identifier after a crash
/// [MQTT-4.4.0-1].
pub(crate) fn reassign_packet_id(broker: &Broker, client: &Arc<ClientHandle>, state: &mut SendState) {
    let Some((shard, session)) = state.session else { return };
    if state.next_entry_blocked_by != Some(EntryBlockReason::PacketIdInUse) {
        return;
    }
    let packet_ids = state.outbound.rename(state.outbound.next());
    if packet_ids.is_empty() {
        return;
    }
    let op = Op::SetPacketIds { session, packet_ids };
    let position = broker.store.submit(&mut vec![(shard, op)], Some(Arc::clone(client) as _));
    state.next_entry_blocked_by = Some(EntryBlockReason::NewPacketId(position));
}
