//! The helper types of the send state.

use crate::core::delays::DelayError;
use crate::core::limits::reached::LimitReached;
use crate::history::stream_refusal::StreamRefusal;
use nightjar_mqtt::{Message, PacketType, QoS, ReasonCode};
use nightjar_shard::Reason;
use std::sync::Arc;

/// The reason code of an acknowledgement, and the cause of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AckReason {
    pub(crate) code: ReasonCode,
    pub(crate) limit: Option<LimitReached>,
    pub(crate) delay_error: Option<DelayError>,
    pub(crate) stream_refusal: Option<StreamRefusal>,
}

impl From<DelayError> for AckReason {
    fn from(error: DelayError) -> Self {
        Self { delay_error: Some(error), ..error.code().into() }
    }
}

impl From<StreamRefusal> for AckReason {
    fn from(refusal: StreamRefusal) -> Self {
        Self { stream_refusal: Some(refusal), ..refusal.code().into() }
    }
}

impl From<ReasonCode> for AckReason {
    fn from(code: ReasonCode) -> Self {
        Self { code, limit: None, delay_error: None, stream_refusal: None }
    }
}

impl From<LimitReached> for AckReason {
    fn from(limit: LimitReached) -> Self {
        Self { limit: Some(limit), ..ReasonCode::QuotaExceeded.into() }
    }
}

/// An acknowledgement that waits until its operations are durable.
pub(crate) enum PendingAck {
    Ack {
        kind: PacketType,
        packet_id: u16,
        reason: AckReason,
    },
    /// A whole encoded packet: SUBACK or UNSUBACK.
    Packet(Box<[u8]>),
}

/// A message of a shared subscription that the client has not acknowledged.
pub(crate) struct SharedInFlight {
    pub(crate) message: Arc<Message>,
    pub(crate) qos: QoS,
    pub(crate) share: Arc<str>,
}

/// The options of one delivery.
pub(crate) struct DeliveryOptions<'a> {
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: &'a [u32],
    pub(crate) share: Option<&'a Arc<str>>,
    /// The levels that precede the topic, for a subscription to `$history/`.
    pub(crate) topic_prefix: Option<&'a Arc<str>>,
}

impl DeliveryOptions<'_> {
    /// The topic with its prefix, if it has one.
    #[inline]
    pub(super) fn prefixed_topic(&self, topic: &[u8]) -> Option<Vec<u8>> {
        self.topic_prefix.map(|prefix| [prefix.as_bytes(), topic].concat())
    }
}

/// Whether a member of a shared subscription can take a message now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberReadiness {
    /// The member is connected, and has room in its send window.
    Ready,
    /// The member is connected, but has a full send window or a backlog.
    Busy,
    /// The member is not connected. Its session may still queue messages.
    Offline,
    /// The message exceeds the member's Maximum Packet Size.
    TooLarge,
}

/// The result of offering a queue entry to a connected client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryOfferResult {
    /// The entry was sent now or earlier.
    Sent,
    /// The entry must be offered again when there is room.
    Later,
    /// The entry's packet identifier is in use. Call
    /// [`reassign_packet_id`](crate::core::outbound::send_state::queue_entries::reassign_packet_id), and offer it
    /// again.
    PacketIdInUse,
    /// The entry was sent with QoS 0, so no acknowledgement follows.
    Done,
    /// The entry was skipped. The caller must report it as undeliverable, so that it leaves the queue.
    Undeliverable(Reason),
}

/// Whether a thread is reading a connection's backlog. At most one thread does so at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BacklogReadState {
    Idle,
    /// A thread is reading the backlog, or the client is queued for the backlog reader.
    Busy,
    /// A thread is reading or sending a page of the session's queue. Newer messages must not overtake that page.
    Page,
}
