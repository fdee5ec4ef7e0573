//! The broker's representation of an application message, which all recipients share.

use crate::{PublishParts, QoS};
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};

/// An application message: topic, forwarded v5 properties and payload in one allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Stored")]
pub struct Message {
    topic_length: u16,
    properties_length: u32,
    /// The QoS at which the message was published.
    pub qos: QoS,
    /// Whether the message was published with the retain flag.
    pub retain: bool,
    /// The expiry time, if any: the v5 Message Expiry Interval, converted to an absolute time on arrival.
    pub expires: Option<Wall>,
    #[serde(with = "serde_bytes")]
    body: Box<[u8]>,
}

/// A deserialized message whose lengths are not yet validated against its body.
#[derive(Deserialize)]
struct Stored {
    topic_length: u16,
    properties_length: u32,
    qos: QoS,
    retain: bool,
    expires: Option<Wall>,
    #[serde(with = "serde_bytes")]
    body: Box<[u8]>,
}

/// The leading fields of a serialized [`Message`], for reading its expiry time without its body.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MessageStart {
    topic_length: u16,
    _properties_length: u32,
    _qos: QoS,
    _retain: bool,
    /// The message's expiry time, if any.
    pub expires: Option<Wall>,
}

impl MessageStart {
    /// The length of the topic, with which the message's body begins.
    #[must_use]
    pub fn topic_length(&self) -> usize {
        self.topic_length.into()
    }
}

impl TryFrom<Stored> for Message {
    type Error = &'static str;

    fn try_from(stored: Stored) -> Result<Self, Self::Error> {
        let Stored { topic_length, properties_length, qos, retain, expires, body } = stored;
        let topic = body.get(..usize::from(topic_length)).ok_or("the topic is longer than the message")?;
        std::str::from_utf8(topic).map_err(|_| "the topic is not UTF-8")?;
        if body.len() < usize::from(topic_length) + properties_length as usize {
            return Err("the properties are longer than the message");
        }
        Ok(Self { topic_length, properties_length, qos, retain, expires, body })
    }
}

impl Message {
    /// Creates a message. `properties` are the encoded v5 properties to forward (payload format, content type, response
    /// topic, correlation data and user properties), without a length prefix.
    ///
    /// `topic` must be a valid topic name of at most 65,535 bytes; the codec has checked that.
    #[must_use]
    pub fn new(topic: &str, properties: &[u8], payload: &[u8]) -> Self {
        let mut body = Vec::with_capacity(topic.len() + properties.len() + payload.len());
        body.extend_from_slice(topic.as_bytes());
        body.extend_from_slice(properties);
        body.extend_from_slice(payload);
        Self {
            topic_length: u16::try_from(topic.len()).expect("a topic name is at most 65,535 bytes on the wire"),
            properties_length: u32::try_from(properties.len()).expect("a packet is at most 256 MiB on the wire"),
            qos: QoS::AtMostOnce,
            retain: false,
            expires: None,
            body: body.into_boxed_slice(),
        }
    }

    /// Copies the message, replacing its payload with the concatenation of `pieces`.
    #[must_use]
    pub fn with_payload(&self, pieces: &[&[u8]]) -> Self {
        let body = [&[self.topic_bytes(), self.properties()], pieces].concat().concat();
        Self { body: body.into_boxed_slice(), ..*self }
    }

    /// The topic name.
    #[must_use]
    pub fn topic(&self) -> &str {
        std::str::from_utf8(&self.body[..usize::from(self.topic_length)]).unwrap_or_default()
    }

    /// The topic name's bytes. Unlike `topic`, this skips UTF-8 validation.
    #[must_use]
    #[inline]
    pub fn topic_bytes(&self) -> &[u8] {
        &self.body[..usize::from(self.topic_length)]
    }

    /// The input for encoding a PUBLISH, with the expiry interval that remains at `now` [MQTT-3.3.2-6].
    #[must_use]
    #[inline]
    pub fn parts(&self, now: Wall) -> PublishParts<'_> {
        PublishParts {
            topic: self.topic_bytes(),
            properties: self.properties(),
            payload: self.payload(),
            expiry: self.expires.map(|at| u32::try_from(now.seconds_until(at)).unwrap_or(u32::MAX)),
        }
    }

    /// The encoded v5 properties to forward, without a length prefix.
    #[must_use]
    pub fn properties(&self) -> &[u8] {
        let start = usize::from(self.topic_length);
        &self.body[start..start + self.properties_length as usize]
    }

    /// The payload.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        &self.body[usize::from(self.topic_length) + self.properties_length as usize..]
    }

    /// The properties followed by the payload, as one slice.
    #[must_use]
    pub fn properties_and_payload(&self) -> &[u8] {
        &self.body[usize::from(self.topic_length)..]
    }

    /// The memory that this message uses, in bytes, including the struct itself.
    #[must_use]
    pub fn size(&self) -> usize {
        self.body.len() + std::mem::size_of::<Self>() + 16
    }

    /// Whether the message has expired at `now`.
    #[must_use]
    pub fn is_expired(&self, now: Wall) -> bool {
        self.expires.is_some_and(|at| at <= now)
    }
}
