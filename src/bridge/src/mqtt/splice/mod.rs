//! Splices two MQTT connections: each packet, including acknowledgements, is forwarded to the other side with *the same
//! packet identifier*.
//!
//! ```text
//! this broker ─ PUBLISH 7 ─> bridge ─ PUBLISH 7 ─> remote        (out)
//!             <─ PUBACK 7 ─         <─ PUBACK 7 ─
//! this broker <─ PUBLISH 9 ─ bridge <─ PUBLISH 9 ─ remote        (in)
//!              ─ PUBREC 9 ─>         ─ PUBREC 9 ─>
//!             <─ PUBREL 9 ─         <─ PUBREL 9 ─
//!              ─ PUBCOMP 9 ─>        ─ PUBCOMP 9 ─>
//! ```
//!
//! The splice therefore needs no durable state. The local and the remote session survive a crash, and each broker
//! retransmits with the original identifier. A QoS 2 message is delivered exactly once from end to end, because each
//! hop guarantees that. The splice does no I/O: it consumes bytes, and produces bytes and events.

mod ack_order;
mod dispatch;
mod events;
mod handover;
mod incoming;
mod limits;
mod outgoing;
mod outgoing_acks;
mod pacer;
mod rate_limit;
mod refusals;
mod rejections;
mod trial;

use self::ack_order::PendingAckQueue;
pub(super) use self::events::{DeadLetterReason, SpliceError, SpliceEvent};
pub(super) use self::handover::{HandoverKeys, SessionDrain};
pub(super) use self::limits::{LocalLimits, RemoteLimits};
use self::pacer::OutgoingMessage;
pub(super) use self::pacer::TopicPacer;
use super::echo::EchoDetector;
use crate::Count;
use crate::counts::Counts;
use crate::edits::FilterHistory;
use crate::mqtt::memory::StalePacketIds;
use crate::mqtt::overlap::OverlappingFilters;
use crate::mqtt::retained::RetainedReconciler;
use crate::mqtt::selection;
pub(super) use crate::mqtt::splice::rate_limit::SendRateLimit;
pub(super) use crate::mqtt::splice::refusals::RefusalTracker;
pub(super) use crate::mqtt::splice::trial::{NetworkTest, SuspectTrial};
use crate::parallel::ParallelView;
use nightjar_base::{Tick, Wall};
use nightjar_broker::OtherWay;
use nightjar_expression::Selector;
use nightjar_mqtt::{Message, PacketType, PublishRef, QoS, ReasonCode, Version, encode_ack};
use nightjar_policy::{Direction, TopicRules};
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

/// Which messages a connection forwards. Messages that are not forwarded stay unacknowledged, so a later connection
/// gets them again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForwardingMode {
    Both,
    Incoming,
    Nothing,
}

/// The features that the remote supports, as shown by the messages that it has acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ProvenFeatures {
    pub(super) qos2: bool,
    pub(super) retain: bool,
}

/// Asks whether the remote's own bridge forwards the message with this topic and payload. The last argument says
/// whether an incoming rule would bring the message back.
pub(super) type ReverseBridgeCheck = Box<dyn Fn(&str, &[u8], bool) -> OtherWay + Send>;

/// One byte buffer for the connection to this broker, and one for the connection to the remote.
#[derive(Debug, Default)]
pub(crate) struct PerBrokerBuffers {
    pub(super) local: Vec<u8>,
    pub(super) remote: Vec<u8>,
}

/// A message that the remote has not acknowledged.
#[derive(Clone, Copy, Debug)]
struct SentMessage {
    message: OutgoingMessage,
    /// The QoS with which the message was sent.
    qos: QoS,
    /// Hashes of the topic and the payload, if the message was sent with the retain flag.
    retained_hashes: Option<(u64, u32)>,
    /// The packet size in bytes.
    packet_bytes: usize,
}

/// Joins a connection to the remote with one to this broker: handles input of one side and produces output for the
/// other.
///
/// There is a new splice for each connection to the remote. State that must outlive it is in the two sessions.
pub(super) struct Splice {
    rules: Arc<TopicRules>,
    counts: Arc<Counts>,
    remote_limits: RemoteLimits,
    local_limits: LocalLimits,
    echoes: Option<EchoDetector>,
    /// Messages that the remote has not acknowledged, in sending order.
    unacked_messages: VecDeque<SentMessage>,
    /// The remote has acknowledged a message that was sent after the oldest unacknowledged one.
    is_oldest_overtaken: bool,
    /// The packet identifier of a message that becomes a dead letter when this broker delivers it, together with the
    /// dead letter reason.
    pending_dead_letter: Option<(u16, DeadLetterReason)>,
    /// The `send_order` of the latest outgoing message on this connection.
    last_send_order: u64,
    proven_features: ProvenFeatures,
    /// The remote has answered a QoS 2 message with PUBACK.
    remote_lacks_qos2: bool,
    ack_order: PendingAckQueue,
    pub(super) forwarding: ForwardingMode,
    pub(super) pacer: TopicPacer,
    pub(super) rejections: rejections::RejectionTracker,
    /// Set while the connection tests whether the remote accepts messages other than one suspected of causing failures.
    pub(super) suspect_trial: Option<SuspectTrial>,
    /// This bridge's view of the other bridges to the same remote.
    pub(super) parallel_view: ParallelView,
    pub(super) selector: Option<Arc<Selector>>,
    pub(super) filter_history: Arc<FilterHistory>,
    pub(super) filtered_count: Arc<Count>,
    /// Copies of the incoming messages that this broker has not answered, with their packet identifiers. A copy becomes
    /// a dead letter if this broker denies the message. `None` if the bridge has no `local_user`.
    pub(super) unanswered_copies: Option<VecDeque<(u16, Message)>>,
    /// Packet identifiers that the remote may still hold for abandoned QoS 2 messages.
    pub(super) stale_packet_ids: StalePacketIds,
    /// Identifiers for which the bridge has sent its own PUBREL to the remote. Their PUBCOMP is not forwarded.
    remotely_released_ids: HashSet<u16>,
    /// How many PUBREL packets this broker has yet to send.
    awaited_pubrel_count: usize,
    /// How many forwarded PUBREL packets await PUBCOMP.
    awaited_pubcomp_count: usize,
    /// The bridge's initial packets, such as SUBSCRIBE, are unanswered, so outgoing messages wait. Acknowledgements are
    /// still forwarded.
    pub(super) awaits_opening_response: bool,
    /// The input from this broker starts with a packet that has to wait until `awaits_opening_response` is cleared.
    pub(super) is_local_input_blocked: bool,
    /// The connection is about to end, so QoS 1 and 2 messages wait for the next one.
    pub(super) is_connection_ending: bool,
    /// Outgoing QoS 2 messages that were sent with QoS 1, because the remote lacks QoS 2.
    downgraded_packet_ids: HashSet<u16>,
    pub(super) rate_limit: SendRateLimit,
    /// Until when outgoing messages wait, either for the rate limit or for the remote's own bridge.
    pub(super) paused_until: Option<Tick>,
    /// Tracks an incoming message that this broker keeps refusing with a temporary reason code.
    pub(super) refusals: RefusalTracker,
    /// The overlapping subscriptions at the remote.
    pub(super) overlaps: OverlappingFilters,
    pub(super) reconciler: RetainedReconciler,
    /// Set while the connection empties a session for a change of the client ID.
    pub(super) session_drain: Option<SessionDrain>,
    /// The last messages from a session that was emptied for a client ID change, to recognize their duplicates.
    pub(super) handover: HandoverKeys,
    /// Tells whether the remote's own bridge to this broker forwards a message. `None` if the remote has no such
    /// bridge.
    pub(super) reverse_bridge: Option<ReverseBridgeCheck>,
    /// Packet identifiers that [`Self::release_inbound_packet_ids`] has released. This broker's PUBCOMP for them is not
    /// forwarded.
    locally_released_ids: HashSet<u16>,
    /// How many bytes of an oversized packet from the remote remain to be skipped.
    bytes_to_skip: usize,
    has_remote_acknowledged: bool,
    /// The packet identifier and send time of the unacknowledged message that is used to measure the round trip.
    round_trip_sample: Option<(u16, Tick)>,
    /// The last round trip that was measured, in milliseconds.
    pub(super) round_trip_ms: Option<u64>,
    /// The output for this broker contains messages, not only acknowledgements.
    pub(super) has_new_messages: bool,
    pub(super) events: Vec<SpliceEvent>,
    pub(super) now: Tick,
    /// Wall-clock time, for message expiry.
    pub(super) wall: Wall,
    scratch: Vec<u8>,
}

impl Splice {
    pub(super) fn new(
        rules: Arc<TopicRules>,
        counts: Arc<Counts>,
        remote: RemoteLimits,
        local: LocalLimits,
        reconciler: RetainedReconciler,
    ) -> Self {
        Self {
            rules,
            counts,
            echoes: remote.echo_window_ms.map(EchoDetector::new),
            remote_limits: remote,
            local_limits: local,
            unacked_messages: VecDeque::new(),
            is_oldest_overtaken: false,
            pending_dead_letter: None,
            last_send_order: 0,
            proven_features: ProvenFeatures::default(),
            remote_lacks_qos2: false,
            ack_order: PendingAckQueue::default(),
            forwarding: ForwardingMode::Both,
            pacer: TopicPacer::default(),
            rejections: rejections::RejectionTracker::default(),
            suspect_trial: None,
            parallel_view: ParallelView::default(),
            selector: None,
            filter_history: Arc::default(),
            filtered_count: Arc::default(),
            unanswered_copies: None,
            stale_packet_ids: StalePacketIds::default(),
            remotely_released_ids: HashSet::new(),
            awaited_pubrel_count: 0,
            awaited_pubcomp_count: 0,
            awaits_opening_response: false,
            is_local_input_blocked: false,
            is_connection_ending: false,
            downgraded_packet_ids: HashSet::new(),
            rate_limit: SendRateLimit::default(),
            paused_until: None,
            refusals: Default::default(),
            overlaps: OverlappingFilters::default(),
            reconciler,
            session_drain: None,
            handover: HandoverKeys::new(),
            reverse_bridge: None,
            locally_released_ids: HashSet::new(),
            bytes_to_skip: 0,
            has_remote_acknowledged: false,
            round_trip_sample: None,
            round_trip_ms: None,
            has_new_messages: false,
            events: Vec::new(),
            now: Tick::default(),
            wall: Wall::default(),
            scratch: Vec::new(),
        }
    }

    /// The MQTT version of the remote connection.
    pub(super) fn version(&self) -> Version {
        self.remote_limits.version
    }

    /// The largest packet that the remote accepts, in bytes.
    pub(super) fn max_packet_bytes(&self) -> usize {
        self.remote_limits.max_packet_bytes
    }

    /// Turns the first outgoing QoS 1 or 2 message into a dead letter if it has this packet identifier.
    pub(super) fn schedule_dead_letter(&mut self, packet_id: u16, why: DeadLetterReason) {
        self.pending_dead_letter = Some((packet_id, why));
    }

    /// The packet identifier of the oldest message that the remote has not acknowledged.
    pub(super) fn oldest_unacked_packet_id(&self) -> Option<u16> {
        self.unacked_messages.front().map(|sent| sent.message.packet_id)
    }

    /// The QoS and retain flag of the oldest unacknowledged message.
    pub(super) fn oldest_unacked_qos_and_retain(&self) -> Option<(QoS, bool)> {
        self.unacked_messages.front().map(|sent| (sent.qos, sent.message.retain))
    }

    /// The size of the oldest unacknowledged message in bytes, or 0 if there is none.
    pub(super) fn oldest_unacked_bytes(&self) -> usize {
        self.unacked_messages.front().map_or(0, |sent| sent.packet_bytes)
    }

    /// Whether the remote has acknowledged all messages, and all QoS 2 messages are released.
    pub(super) fn are_all_exchanges_complete(&self) -> bool {
        self.unacked_messages.is_empty() && self.are_qos2_messages_released()
    }

    /// Whether this broker has sent PUBREL for each PUBREC.
    pub(super) fn are_qos2_messages_released(&self) -> bool {
        self.awaited_pubrel_count == 0
    }

    /// Whether a PUBREL is unanswered, and the remote is not known to support QoS 2.
    pub(super) fn may_not_support_pubrel(&self) -> bool {
        self.awaited_pubcomp_count > 0 && !self.proven_features.qos2
    }

    /// Whether one of the bridge's own PUBREL packets still awaits PUBCOMP.
    pub(super) fn awaits_own_pubcomp(&self) -> bool {
        !self.remotely_released_ids.is_empty()
    }

    /// Whether outgoing messages keep their retain flag.
    pub(super) fn sends_retain(&self) -> bool {
        self.remote_limits.sends_retain
    }

    /// Whether the remote has acknowledged a message that was sent after the oldest unacknowledged one.
    pub(super) fn has_overtaken_oldest(&self) -> bool {
        self.is_oldest_overtaken
    }

    /// Whether the remote has acknowledged anything on this connection.
    pub(super) fn has_remote_acknowledged(&self) -> bool {
        self.has_remote_acknowledged
    }

    /// The features that the remote has shown to support on this connection.
    pub(super) fn proven_features(&self) -> ProvenFeatures {
        self.proven_features
    }

    pub(super) fn remote_lacks_qos2(&self) -> bool {
        self.remote_lacks_qos2
    }

    /// Records that the remote has restarted with older data. It may hold any packet identifier from an old exchange,
    /// except those of in-flight messages. Messages from the sequence number `next` on are new to the remote.
    pub(super) fn on_remote_reverted(&mut self, next: u64) {
        self.stale_packet_ids.mark_uncertain(next);
        for sent in &self.unacked_messages {
            self.stale_packet_ids.record_use_and_needs_release(sent.message.packet_id);
        }
    }

    /// How many messages the remote has not acknowledged.
    pub(super) fn in_flight_count(&self) -> usize {
        self.unacked_messages.len()
    }

    /// Releases incoming QoS 2 messages at this broker after the remote has lost its session. Otherwise this broker
    /// would take a new message with the same identifier for a duplicate.
    pub(super) fn release_inbound_packet_ids(&mut self, packet_ids: &[u16], out: &mut PerBrokerBuffers) {
        for &packet_id in packet_ids {
            encode_ack(PacketType::PubRel, Version::V5, packet_id, ReasonCode::Success, &mut out.local);
            self.locally_released_ids.insert(packet_id);
        }
    }

    /// Acknowledges to this broker a message that the remote will not get.
    pub(super) fn ack_dropped(packet_id: u16, qos: QoS, out: &mut PerBrokerBuffers) {
        let (kind, reason) = match qos {
            QoS::AtMostOnce => return,
            QoS::AtLeastOnce => (PacketType::PubAck, ReasonCode::Success),
            // A PUBREC with an error reason ends the QoS 2 exchange, so no PUBREL follows [MQTT-4.3.3-9].
            QoS::ExactlyOnce => (PacketType::PubRec, ReasonCode::UnspecifiedError),
        };
        encode_ack(kind, Version::V5, packet_id, reason, &mut out.local);
    }

    /// Why `exclude` or `filter` removes a message with the local topic `name`.
    #[inline]
    fn exclusion_reason(
        &self,
        direction: Direction,
        name: &str,
        publish: &PublishRef<'_>,
    ) -> Result<Option<&'static str>, String> {
        let selector @ Some(_) = self.selector.as_deref() else { return Ok(None) };
        let message = outgoing::message_from_publish(publish, "");
        let exclusion = selection::exclusion_reason(selector, direction, name, &message, self.wall);
        // Replayed retained messages say nothing about the current traffic.
        let is_replayed = publish.retain && publish.properties.identifiers > 0;
        match exclusion {
            Ok(None) if !is_replayed => self.filter_history.record_accepted(direction),
            Ok(Some(_)) if !is_replayed => {
                self.filter_history.record_rejected(selector, (direction, name, &message, self.wall), self.now);
            }
            _ => {}
        }
        exclusion
    }

    /// The properties of a message that is forwarded in this `direction`. The rules of the opposite direction map the
    /// response topic, because the response travels in that direction.
    fn forwarded_properties<'b>(
        &self,
        direction: Direction,
        publish: &PublishRef<'b>,
        scratch: &'b mut Vec<u8>,
    ) -> &'b [u8] {
        let response_topic =
            publish.properties.response_topic.and_then(|topic| self.rules.map_back(direction.reverse(), topic));
        match response_topic {
            Some(topic) => publish.properties.forwarded_answering_to(&topic, scratch),
            None => publish.properties.forwarded(scratch),
        }
    }
}

#[cfg(test)]
mod tests;
