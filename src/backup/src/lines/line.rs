//! The line types of an export, and their conversion to and from messages and subscriptions.

use crate::lines::timestamp::Timestamp;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nightjar_base::Wall;
use nightjar_mqtt::property::{Forwarded, encode_checked, forwarded_in};
use nightjar_mqtt::{MAX_PACKET_SIZE, Message, QoS, RetainHandling, SubscriptionOptions, topic};
use nightjar_shard::{ArrivalTime, History, Will};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The newest version of the export format. An export needs it only for dead letters, messages for bridges, mount
/// points, and the users of delayed messages. Other exports have version 1, which older releases can read.
pub(crate) const EXPORT_FORMAT_VERSION: u32 = 2;
/// The highest subscription identifier.
const MAX_SUBSCRIPTION_IDENTIFIER: u32 = 268_435_455;

/// One line of an export. For compatibility, fields may be added but never changed or removed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(crate) enum Line {
    /// The first line of an export.
    Export(Head),
    /// A retained message.
    Retained(MessageLine),
    /// A session. Its subscriptions and messages follow.
    Session(SessionLine),
    /// A subscription of a session.
    Subscription(SubscriptionLine),
    /// The queue of a shared subscription. Its messages follow.
    Group(GroupLine),
    /// A message in a queue, in order.
    Queued(MessageLine),
    /// A delayed message that is not published yet.
    Delayed(MessageLine),
    /// A dead letter. Its `client_id` is the original destination.
    DeadLetter(MessageLine),
    /// A report of data that could not be read.
    Damage(DamageLine),
    /// The last line.
    End(End),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) format: u32,
    /// The Nightjar version that wrote the export.
    pub(crate) version: String,
    pub(crate) exported_at: Timestamp,
    /// When the backup was complete, if the export was made from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) backed_up_at: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DamageLine {
    pub(crate) file: String,
    pub(crate) offset: u64,
    pub(crate) what: String,
}

/// The last line of an export. Its totals are only informational.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct End {
    pub(crate) retained: u64,
    pub(crate) sessions: u64,
    pub(crate) queued: u64,
    pub(crate) damaged: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SessionLine {
    pub(crate) client_id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<String>,
    /// The mount point under which the session's subscriptions were created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mount_point: Option<String>,
    /// The session expiry interval. `null` means that the session never expires.
    #[serde(default)]
    pub(crate) expiry_seconds: Option<u32>,
    /// The packet identifier of the first unsent message, or of the next message if all were sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) next_packet_id: Option<u16>,
    /// The client's QoS 2 messages that await PUBREL.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unreleased: Vec<Unreleased>,
    /// The will, if it is not published yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) will: Option<Box<MessageLine>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Unreleased {
    pub(crate) packet_id: u16,
    /// The message's digest in hexadecimal, used to recognize a retransmission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) digest: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SubscriptionLine {
    pub(crate) client_id: String,
    pub(crate) filter: String,
    #[serde(default)]
    pub(crate) qos: u8,
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) no_local: bool,
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) retain_as_published: bool,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) retain_handling: u8,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) identifier: Option<u32>,
    /// Whether retained messages have yet to be sent for this subscription.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) retained_pending: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GroupLine {
    /// The shared subscription, in the form `$share/group/filter`.
    pub(crate) share: String,
}

/// A retained, queued or delayed message, a dead letter, or a will.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MessageLine {
    /// The client whose queue holds the message. If `share` is set, the subscriber that the message is in flight to.
    /// For a delayed message, the publisher.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) client_id: Option<String>,
    /// `$share/group/filter`, if the message is in the queue of a shared subscription.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) share: Option<String>,
    /// The ID and shard of the message's session, if that session could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lost_session: Option<String>,
    pub(crate) topic: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload_base64: Option<String>,
    pub(crate) qos: u8,
    #[serde(skip_serializing_if = "is_false")]
    pub(crate) retain: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retained_at: Option<Timestamp>,
    /// The arrival time of a dead letter or a message for a bridge, in microseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) arrived_us: Option<ArrivalTime>,
    /// For a dead letter, its delivery history: where it was first queued, and the last delivery error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) history: Option<Box<History>>,
    /// The reason why the message became a dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
    /// For a dead letter, the user who owned the queue that it was meant for. For a delayed message, the user who
    /// published it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<String>,
    /// When a delayed message is due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) publish_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload_is_utf8: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) response_topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) correlation_data: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) correlation_data_base64: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) user_properties: Vec<(String, String)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) subscription_identifiers: Vec<u32>,
    /// The delivery state. Absent if the message has not been sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) state: Option<DeliveryState>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) packet_id: Option<u16>,
    /// For a will message, its Will Delay Interval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delay_seconds: Option<u32>,
    /// The message expiry interval of a will, counted from its publication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expiry_seconds: Option<u32>,
}

/// The delivery state of a queued message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DeliveryState {
    /// The message was last recorded as unsent, but may have been sent since. It is delivered with DUP, and can expire.
    MaybeSent,
    /// The message is in flight, so it is resent even if it has expired.
    Sent,
    /// The client has sent PUBREC and awaits PUBREL (QoS 2). The message itself has been discarded.
    Received,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_false(flag: &bool) -> bool {
    !flag
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u8) -> bool {
    *number == 0
}

/// Encodes bytes for a pair of JSON fields: returns `(Some(text), None)` for plain text, and `(None, Some(base64))`
/// otherwise.
fn encode_text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    let is_plain = |text: &&str| !text.chars().any(|c| c.is_control() && !matches!(c, '\n' | '\r' | '\t'));
    match std::str::from_utf8(bytes).ok().filter(is_plain) {
        Some(text) => (Some(text.to_owned()), None),
        None => (None, Some(STANDARD.encode(bytes))),
    }
}

/// The inverse of [`encode_text_or_base64`]. Returns `None` if neither field is set.
fn decode_text_or_base64(key: &str, text: Option<&String>, base64: Option<&String>) -> Result<Option<Vec<u8>>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("expected one of {key} and {key}_base64, found both")),
        (Some(text), None) => Ok(Some(text.as_bytes().to_vec())),
        (None, Some(encoded)) => {
            STANDARD.decode(encoded).map(Some).map_err(|error| format!("{key}_base64: expected base64: {error}"))
        }
        (None, None) => Ok(None),
    }
}

fn check_subscription_identifier(field: &str, identifier: u32) -> Result<(), String> {
    match identifier {
        1..=MAX_SUBSCRIPTION_IDENTIFIER => Ok(()),
        other => Err(format!("{field}: expected 1 to {MAX_SUBSCRIPTION_IDENTIFIER}, found {other}")),
    }
}

pub(crate) fn parse_qos(number: u8) -> Result<QoS, String> {
    QoS::from_bits(number).filter(|_| number < 3).ok_or_else(|| format!("qos: expected 0, 1 or 2, found {number}"))
}

impl MessageLine {
    pub(crate) fn new(message: &Message, qos: QoS) -> Self {
        let (payload, payload_base64) = encode_text_or_base64(message.payload());
        let mut line = Self {
            topic: message.topic().to_owned(),
            payload,
            payload_base64,
            qos: qos as u8,
            expires_at: message.expires.map(Timestamp),
            ..Self::default()
        };
        for property in forwarded_in(message.properties()) {
            match property {
                Forwarded::PayloadFormat(is_utf8) => line.payload_is_utf8 = Some(is_utf8),
                Forwarded::ContentType(text) => line.content_type = Some(text.to_owned()),
                Forwarded::ResponseTopic(name) => line.response_topic = Some(name.to_owned()),
                Forwarded::CorrelationData(data) => {
                    (line.correlation_data, line.correlation_data_base64) = encode_text_or_base64(data);
                }
                Forwarded::User(name, value) => line.user_properties.push((name.to_owned(), value.to_owned())),
            }
        }
        line
    }

    /// Converts the line to a message, or describes why it is invalid.
    pub(crate) fn to_message(&self) -> Result<Message, String> {
        topic::validate_name(self.topic.as_bytes()).map_err(|error| format!("topic {:?}: {error}", self.topic))?;
        let payload = decode_text_or_base64("payload", self.payload.as_ref(), self.payload_base64.as_ref())?;
        let correlation = "correlation_data";
        let data =
            decode_text_or_base64(correlation, self.correlation_data.as_ref(), self.correlation_data_base64.as_ref())?;
        self.subscription_identifiers
            .iter()
            .try_for_each(|id| check_subscription_identifier("subscription_identifiers", *id))?;
        let payload = payload.unwrap_or_default();
        let all = [
            self.payload_is_utf8.map(Forwarded::PayloadFormat),
            self.content_type.as_deref().map(Forwarded::ContentType),
            self.response_topic.as_deref().map(Forwarded::ResponseTopic),
            data.as_deref().map(Forwarded::CorrelationData),
        ];
        let user = self.user_properties.iter().map(|(name, value)| Forwarded::User(name, value));
        let properties = encode_checked(all.into_iter().flatten().chain(user))?;
        if self.topic.len() + properties.len() + payload.len() > MAX_PACKET_SIZE {
            return Err("the message exceeds the maximum MQTT packet size of 256 MiB".to_owned());
        }
        let mut message = Message::new(&self.topic, &properties, &payload);
        message.qos = parse_qos(self.qos)?;
        message.retain = self.retain;
        message.expires = self.expires_at.map(|at| at.0);
        Ok(message)
    }

    /// Converts a will to a line. Until a will is published, its expiry is stored as an interval from time 0.
    pub(crate) fn from_will(will: &Will) -> Self {
        let seconds = |at: Wall| u32::try_from(Wall::default().seconds_until(at)).unwrap_or(u32::MAX);
        Self {
            retain: will.message.retain,
            delay_seconds: Some(will.delay),
            expiry_seconds: will.message.expires.map(seconds),
            expires_at: None,
            ..Self::new(&will.message, will.message.qos)
        }
    }

    /// The inverse of [`Self::from_will`].
    pub(crate) fn to_will(&self) -> Result<Will, String> {
        if self.expires_at.is_some() {
            return Err("will: expected expiry_seconds (counted from publication), found expires_at".to_owned());
        }
        let mut message = self.to_message().map_err(|what| format!("will: {what}"))?;
        message.expires = self.expiry_seconds.map(|seconds| Wall::default().plus_seconds(seconds.into()));
        Ok(Will { message: Arc::new(message), delay: self.delay_seconds.unwrap_or_default() })
    }
}

impl SubscriptionLine {
    pub(crate) fn new(client_id: &str, filter: &str, options: SubscriptionOptions, retained_pending: bool) -> Self {
        let SubscriptionOptions { qos, no_local, retain_as_published, retain_handling, identifier } = options;
        Self {
            client_id: client_id.to_owned(),
            filter: filter.to_owned(),
            qos: qos as u8,
            no_local,
            retain_as_published,
            retain_handling: retain_handling as u8,
            identifier,
            retained_pending,
        }
    }

    pub(crate) fn to_subscription_options(&self) -> Result<SubscriptionOptions, String> {
        topic::parse_filter(&self.filter).map_err(|error| format!("filter {:?}: {error}", self.filter))?;
        let retain_handling = match self.retain_handling {
            0 => RetainHandling::Always,
            1 => RetainHandling::IfNew,
            2 => RetainHandling::Never,
            other => return Err(format!("retain_handling: expected 0, 1 or 2, found {other}")),
        };
        let identifier = self.identifier;
        identifier.map_or(Ok(()), |identifier| check_subscription_identifier("identifier", identifier))?;
        if self.no_local && topic::is_shared(&self.filter) {
            return Err("no_local: MQTT does not allow this option on a shared subscription".to_owned());
        }
        let (no_local, retain_as_published) = (self.no_local, self.retain_as_published);
        Ok(SubscriptionOptions {
            qos: parse_qos(self.qos)?,
            no_local,
            retain_as_published,
            retain_handling,
            identifier,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_message_survives_a_round_trip() {
        let mut properties = Vec::new();
        for property in [
            Forwarded::PayloadFormat(true),
            Forwarded::ContentType("x/y"),
            Forwarded::ResponseTopic("answers"),
            Forwarded::CorrelationData(&[0, 255]),
            Forwarded::User("k", "v"),
            Forwarded::User("k", "w"),
        ] {
            property.encode(&mut properties);
        }
        for payload in [&b"three blue chairs"[..], &[0, 159, 146, 150], "ä\n".as_bytes(), b""] {
            let mut message = Message::new("orders/7", &properties, payload);
            (message.qos, message.retain, message.expires) = (QoS::AtLeastOnce, true, Some(Wall(77_000)));
            let line = MessageLine { retain: true, ..MessageLine::new(&message, message.qos) };
            let text = serde_json::to_string(&Line::Retained(line)).unwrap();
            let is_text = std::str::from_utf8(payload).is_ok();
            assert!(text.contains(r#""type":"retained""#) && text.contains("payload_base64") != is_text, "{text}");
            let Line::Retained(read) = serde_json::from_str(&text).unwrap() else { panic!("{text}") };
            assert_eq!(read.to_message().unwrap(), message);
        }
    }

    #[test]
    fn a_misspelt_field_is_rejected() {
        for text in [
            r#"{"type":"retained","topic":"a","paylod":"x"}"#,
            r#"{"type":"subscription","client_id":"a","filter":"b","qs":1}"#,
            r#"{"type":"something"}"#,
        ] {
            assert!(serde_json::from_str::<Line>(text).is_err(), "{text}");
        }
    }
}
