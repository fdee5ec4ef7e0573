//! Entries of a persistent session's queue on their way to the client.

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

/// What the next entry waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blocked {
    /// A place in the window.
    Window,
    /// Another packet identifier, which is durable at this position.
    Renamed(Position),
    /// Its own packet identifier, which another message has: a cluster with older nodes knows no others.
    Identifier,
}

impl SendState {
    /// Whether the next entry could be sent, as far as that is known. It is unknown which quality of service it has, and
    /// QoS 0 waits for no window.
    pub(crate) fn may_read_queue(&self) -> bool {
        let may = match self.blocked_by {
            None => true,
            Some(Blocked::Window) => self.out.has_room(),
            Some(Blocked::Renamed(_) | Blocked::Identifier) => false,
        };
        may && !self.is_slow() && !self.limits.has_consumer
    }

    /// How many entries to read: one more than the window takes, since that one may be of QoS 0.
    pub(crate) fn entries_wanted(&self, most: usize) -> usize {
        (self.out.room() + 1).min(most)
    }

    /// Operations are durable up to `position`, and with them maybe another packet identifier.
    pub(crate) fn note_durable(&mut self, position: Position) {
        if matches!(self.blocked_by, Some(Blocked::Renamed(at)) if at <= position) {
            self.blocked_by = None;
        }
    }

    /// The client has completed something, and with it maybe freed a packet identifier.
    pub(crate) fn note_completed(&mut self) {
        if self.blocked_by == Some(Blocked::Identifier) {
            self.blocked_by = None;
        }
    }

    fn is_denied(&self, entry: &Entry) -> bool {
        self.rights.as_ref().is_some_and(|rights| !rights.allows(entry))
    }

    /// Checks expiry and permissions, and counts a failure. A message whose delivery has begun does not expire.
    #[inline]
    pub(crate) fn obstacle(&mut self, entry: &Entry, has_begun: bool, now: Wall) -> Option<Reason> {
        let (counter, reason) = if !has_begun && entry.message.is_expired(now) {
            (DropReason::Expired, Reason::Expired)
        } else if self.is_denied(entry) {
            (DropReason::Denied, Reason::Denied)
        } else {
            return None;
        };
        self.dropped(counter, entry.message.topic_bytes());
        Some(reason)
    }

    /// Whether queued messages are waiting for this connection.
    pub(crate) fn is_behind(&self) -> bool {
        self.session.is_some() && self.lagging && !self.limits.has_consumer
    }

    /// Offers the next entry of the persistent session's queue.
    pub(crate) fn offer_entry(&mut self, entry: &Entry, now: Wall) -> OfferResult {
        if self.is_over() {
            return OfferResult::Later;
        }
        if entry.pubrec_received {
            // Its PUBREL was sent when the client connected, or with its PUBREC.
            self.out.skip_to(entry.sequence + 1);
            return OfferResult::Sent;
        }
        if entry.sequence < self.out.next() {
            return OfferResult::Sent;
        }
        // A message that was sent must be sent again [MQTT-4.4.0-1], even if it has expired. After a crash, that is known of
        // those in flight. But a client with half of a QoS 2 exchange needs the rest in any case.
        let sent = entry.sequence < self.certainly_sent;
        let begun = sent
            || entry.sequence < self.in_flight_before
            || (entry.qos == QoS::ExactlyOnce && entry.sequence < self.out.sent());
        let identifiers = entry.identifiers.as_deref().unwrap_or_default();
        let options = DeliveryOptions { qos: entry.qos, retain: entry.retain, identifiers, share: None };
        let source = MessageView::of_message(&entry.message, now);
        if !self.may_read_queue() {
            return OfferResult::Later;
        }
        // A client that is being disconnected keeps its queue: it may have its permissions back when it returns.
        if self.close.is_some() && self.is_denied(entry) {
            return OfferResult::Later;
        }
        let obstacle = self.obstacle(entry, begun, now);
        if let Some(reason) = obstacle.or_else(|| (!self.fits(&source.parts(), &options)).then_some(Reason::TooLarge)) {
            self.out.skip_to(entry.sequence + 1);
            return OfferResult::Undeliverable(reason);
        }
        if entry.qos == QoS::AtMostOnce {
            self.out.skip_to(entry.sequence + 1);
            self.send(&source, &options, 0, false, true);
            return OfferResult::Done;
        }
        match self.out.offer(entry.sequence, entry.qos) {
            Offer::Publish { packet_id, dup } => {
                self.blocked_by = None;
                self.send(&source, &options, packet_id, dup, true);
                OfferResult::Sent
            }
            Offer::Known => OfferResult::Sent,
            Offer::Later => {
                self.blocked_by = Some(Blocked::Window);
                OfferResult::Later
            }
            Offer::Taken => {
                self.blocked_by = Some(Blocked::Identifier);
                OfferResult::Taken
            }
        }
    }
}

/// If the next entry of the queue waits for a packet identifier that a message has which takes long, it gets another
/// one. That is durable before it is used, since a message keeps its identifier after a crash [MQTT-4.4.0-1].
pub(crate) fn rename_next(broker: &Broker, client: &Arc<ClientHandle>, state: &mut SendState) {
    let Some((shard, session)) = state.session else { return };
    if state.blocked_by != Some(Blocked::Identifier) {
        return;
    }
    if !broker.cluster.knows_identifiers() {
        if state.out.forget_freed() {
            state.blocked_by = None;
            client.schedule(state);
        }
        return;
    }
    let packet_ids = state.out.rename(state.out.next());
    if packet_ids.is_empty() {
        return;
    }
    let op = Op::SetPacketIds { session, packet_ids };
    let position = broker.store.submit_ops(&mut vec![(shard, op)], Some(Arc::clone(client) as _));
    state.blocked_by = Some(Blocked::Renamed(position));
}
