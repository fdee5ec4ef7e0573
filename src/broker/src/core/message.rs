//! A message during routing. It borrows from the read buffer until it must be stored.

use nightjar_base::{Position, Wall};
use nightjar_mqtt::{Message, PublishParts, QoS, disallowed};
use nightjar_proposals::Publication;
use std::cell::OnceCell;
use std::sync::Arc;

/// The user property that carries a stream message's offset. In a SUBSCRIBE, it specifies the start position, as in
/// EMQX.
pub(crate) const STREAM_OFFSET_PROPERTY: &str = "stream-offset";

/// The messages that one publisher has sent to a shared subscription's stored queue, and that the store has not applied
/// yet.
pub(crate) struct PendingGroupQueue {
    /// `$share/group/filter`.
    pub(crate) share: Arc<str>,
    /// Whether any of the messages is not assigned to a member yet.
    pub(crate) has_unassigned_messages: bool,
    /// The store position of the last message, once it is submitted.
    pub(crate) submitted_at: Option<Position>,
}

/// One application message. It is copied into an `Arc` only when it must be stored.
pub(crate) struct MessageView<'a> {
    topic: &'a [u8],
    properties: &'a [u8],
    payload: &'a [u8],
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    /// Identifies the publication if it may be published again through another node. Shards use it to drop duplicates.
    pub(crate) publication: Option<Publication>,
    /// The shared subscriptions for which the publisher has earlier messages pending, sorted by name.
    pub(crate) pending_group_queues: &'a [PendingGroupQueue],
    /// Whether to skip full queues and deliver to all others, because there is no publisher to reject.
    pub(crate) skip_full_queues: bool,
    /// Whether the message is older than its topic's retained message, and so must not replace it.
    pub(crate) is_older_than_retained: bool,
    /// Whether a topic policy retains the message although it lacks the retain flag.
    pub(crate) is_retained_by_policy: bool,
    /// Whether the topic or a property contains a control character.
    pub(crate) has_control_characters: bool,
    expiry_interval_seconds: Option<u32>,
    expires: Option<Wall>,
    origin: MessageStorage<'a>,
}

enum MessageStorage<'a> {
    /// The message borrows from the read buffer. The fields are its topic, and the owned message once that is
    /// allocated.
    Arrived(&'a str, OnceCell<Arc<Message>>),
    Stored(&'a Arc<Message>),
}

impl<'a> MessageView<'a> {
    /// Creates a view of a message that has just arrived. `expiry` holds the message's expiry interval in seconds, and
    /// the time at which that interval starts.
    pub(crate) fn from_parts(
        topic: &'a str,
        properties: &'a [u8],
        payload: &'a [u8],
        qos: QoS,
        retain: bool,
        expiry: Option<(u32, Wall)>,
    ) -> Self {
        Self {
            topic: topic.as_bytes(),
            properties,
            payload,
            qos,
            retain,
            publication: None,
            pending_group_queues: &[],
            skip_full_queues: false,
            is_older_than_retained: false,
            is_retained_by_policy: false,
            has_control_characters: false,
            expiry_interval_seconds: expiry.map(|(seconds, _)| seconds),
            expires: expiry.map(|(seconds, now)| now.plus_seconds(seconds.into())),
            origin: MessageStorage::Arrived(topic, OnceCell::new()),
        }
    }

    /// Wraps a stored message. Recipients get the expiry interval that remains at `now` [MQTT-3.3.2-6].
    pub(crate) fn from_message(message: &'a Arc<Message>, now: Wall) -> Self {
        let remaining = |at: Wall| u32::try_from(now.seconds_until(at)).unwrap_or(u32::MAX);
        Self {
            topic: message.topic_bytes(),
            properties: message.properties(),
            payload: message.payload(),
            qos: message.qos,
            retain: message.retain,
            publication: None,
            pending_group_queues: &[],
            skip_full_queues: false,
            is_older_than_retained: false,
            is_retained_by_policy: false,
            has_control_characters: disallowed::in_text(message.topic_bytes())
                || disallowed::in_properties(message.properties()),
            expiry_interval_seconds: message.expires.map(remaining),
            expires: message.expires,
            origin: MessageStorage::Stored(message),
        }
    }

    /// Whether the message replaces or deletes the retained message of its topic.
    #[inline]
    pub(crate) fn updates_retained(&self) -> bool {
        (self.retain || self.is_retained_by_policy) && !self.is_older_than_retained
    }

    /// The expiry time, if any.
    pub(crate) fn expires(&self) -> Option<Wall> {
        self.expires
    }

    /// The owned message, if it is already allocated.
    pub(crate) fn message_if_allocated(&self) -> Option<&Arc<Message>> {
        match &self.origin {
            MessageStorage::Arrived(_, message) => message.get(),
            MessageStorage::Stored(message) => Some(message),
        }
    }

    /// The owned message, which is allocated on first use.
    pub(crate) fn message(&self) -> &Arc<Message> {
        let (topic, message) = match &self.origin {
            MessageStorage::Arrived(topic, message) => (topic, message),
            MessageStorage::Stored(message) => return message,
        };
        message.get_or_init(|| {
            let mut message = Message::new(topic, self.properties, self.payload);
            message.qos = self.qos;
            message.retain = self.retain;
            message.expires = self.expires;
            Arc::new(message)
        })
    }

    /// The fields that are needed to encode the message as a PUBLISH packet.
    #[inline]
    pub(crate) fn publish_parts(&self) -> PublishParts<'a> {
        PublishParts {
            topic: self.topic,
            properties: self.properties,
            payload: self.payload,
            expiry: self.expiry_interval_seconds,
        }
    }

    /// The publisher's earlier messages that are pending for the queue of `share`.
    pub(crate) fn pending_group_queue(&self, share: &Arc<str>) -> Option<&'a PendingGroupQueue> {
        self.pending_group_queues
            .binary_search_by(|job| job.share.cmp(share))
            .ok()
            .map(|at| &self.pending_group_queues[at])
    }
}
