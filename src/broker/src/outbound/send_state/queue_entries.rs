//! Sends the entries of a persistent session's queue to its client.

use crate::Broker;
use crate::drop_reason::DropReason;
use crate::message::MessageView;
use crate::outbound::client::ClientHandle;
use crate::outbound::send_state::{DeliveryOptions, OfferResult, SendState};
use nightjar_base::{Position, Wall};
use nightjar_flow::Offer;
use nightjar_mqtt::QoS;
use nightjar_shard::Entry;
use nightjar_shard::internal::{Op, Reason};
use std::sync::Arc;

/// The reason why the next entry cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockReason {
    /// The send window is full.
    Window,
    /// The entry has a new packet identifier, which becomes durable at this position.
    NewPacketId(Position),
    /// Another message still uses the entry's packet identifier. A cluster with older nodes cannot assign a different
    /// one.
    PacketIdInUse,
}

impl SendState {
    /// Whether the next entry may be sendable. A full window alone does not rule that out, because the entry may have
    /// QoS 0.
    pub(crate) fn may_read_queue(&self) -> bool {
        let is_unblocked = match self.blocked_by {
            None => true,
            Some(BlockReason::Window) => self.outbound.has_room(),
            Some(BlockReason::NewPacketId(_) | BlockReason::PacketIdInUse) => false,
        };
        is_unblocked && !self.is_slow() && !self.limits.has_consumer
    }

    /// How many entries to read: one more than fits in the window, because that entry may have QoS 0.
    pub(crate) fn entries_wanted(&self, limit: usize) -> usize {
        (self.outbound.room() + 1).min(limit)
    }

    /// Unblocks the next entry if its new packet identifier is durable at `position`.
    pub(crate) fn on_durable(&mut self, position: Position) {
        if matches!(self.blocked_by, Some(BlockReason::NewPacketId(at)) if at <= position) {
            self.blocked_by = None;
        }
    }

    /// Unblocks the next entry after a completed exchange, which may have freed its packet identifier.
    pub(crate) fn on_exchange_completed(&mut self) {
        if self.blocked_by == Some(BlockReason::PacketIdInUse) {
            self.blocked_by = None;
        }
    }

    fn is_denied(&self, entry: &Entry) -> bool {
        self.rights.as_ref().is_some_and(|rights| !rights.allows(entry))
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
        self.session.is_some() && self.lagging && !self.limits.has_consumer
    }

    /// Offers the next entry of the persistent session's queue.
    pub(crate) fn offer_entry(&mut self, entry: &Entry, now: Wall) -> OfferResult {
        if self.is_closed() {
            return OfferResult::Later;
        }
        if entry.pubrec_received {
            // The client has already received this message. Its PUBREL was sent when the client connected, or in
            // response to its PUBREC.
            self.outbound.skip_to(entry.sequence + 1);
            return OfferResult::Sent;
        }
        if entry.sequence < self.outbound.next() {
            return OfferResult::Sent;
        }
        // A message that was sent must be resent, even if it has expired [MQTT-4.4.0-1]. After a crash, only the
        // messages stored as in flight are known to be sent. A QoS 2 exchange that may have begun must be completed in
        // any case.
        let sent = entry.sequence < self.certainly_sent_before;
        let has_started = sent
            || entry.sequence < self.in_flight_before
            || (entry.qos == QoS::ExactlyOnce && entry.sequence < self.outbound.sent());
        let identifiers = entry.identifiers.as_deref().unwrap_or_default();
        let options = DeliveryOptions { qos: entry.qos, retain: entry.retain, identifiers, share: None };
        let source = MessageView::from_message(&entry.message, now);
        if !self.may_read_queue() {
            return OfferResult::Later;
        }
        // A client that is being disconnected keeps its queue: it may have its permissions back when it returns.
        if self.close_reason.is_some() && self.is_denied(entry) {
            return OfferResult::Later;
        }
        let undeliverable_reason = self.undeliverable_reason(entry, has_started, now);
        if let Some(reason) = undeliverable_reason
            .or_else(|| (!self.check_size_or_record_drop(&source.parts(), &options)).then_some(Reason::TooLarge))
        {
            self.outbound.skip_to(entry.sequence + 1);
            return OfferResult::Undeliverable(reason);
        }
        if entry.qos == QoS::AtMostOnce {
            self.outbound.skip_to(entry.sequence + 1);
            self.send(&source, &options, 0, false, true);
            return OfferResult::Done;
        }
        match self.outbound.offer(entry.sequence, entry.qos) {
            Offer::Publish { packet_id, dup } => {
                self.blocked_by = None;
                self.send(&source, &options, packet_id, dup, true);
                OfferResult::Sent
            }
            Offer::Known => OfferResult::Sent,
            Offer::Later => {
                self.blocked_by = Some(BlockReason::Window);
                OfferResult::Later
            }
            Offer::Taken => {
                self.blocked_by = Some(BlockReason::PacketIdInUse);
                OfferResult::PacketIdInUse
            }
        }
    }
}

/// Assigns a new packet identifier to the next entry if a long-unacknowledged message still uses its own. The
/// identifier is made durable before use, because a message must keep it after a crash [MQTT-4.4.0-1].
pub(crate) fn reassign_packet_id(broker: &Broker, client: &Arc<ClientHandle>, state: &mut SendState) {
    let Some((shard, session)) = state.session else { return };
    if state.blocked_by != Some(BlockReason::PacketIdInUse) {
        return;
    }
    if !broker.cluster.supports_packet_ids() {
        if state.outbound.forget_freed() {
            state.blocked_by = None;
            client.schedule(state);
        }
        return;
    }
    let packet_ids = state.outbound.rename(state.outbound.next());
    if packet_ids.is_empty() {
        return;
    }
    let op = Op::SetPacketIds { session, packet_ids };
    let position = broker.store.submit_ops(&mut vec![(shard, op)], Some(Arc::clone(client) as _));
    state.blocked_by = Some(BlockReason::NewPacketId(position));
}
