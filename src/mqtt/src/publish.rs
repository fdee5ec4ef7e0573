//! Allocation-free PUBLISH. Decoding borrows from the read buffer, and encoding appends with a few copies.

use crate::property::{self, id};
use crate::wire::{self, Cursor};
use crate::{DecodeError, Frame, QoS, Version};

/// A PUBLISH that borrows from the read buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishRef<'a> {
    /// Whether the sender may have sent the packet before. The earlier copy may not have arrived (v5 section 3.3.1.1).
    pub dup: bool,
    /// The quality of service.
    pub qos: QoS,
    /// Whether the message should become the topic's retained message.
    pub retain: bool,
    /// The topic name, *not yet validated* ([`topic::validate_name`](crate::topic::validate_name)), so that a caller
    /// that has cached the topic can skip validation. Empty only with a topic alias.
    pub topic: &'a [u8],
    /// The packet identifier; 0 at QoS 0.
    pub packet_id: u16,
    /// The v5 properties. Empty in earlier versions.
    pub properties: PublishProperties<'a>,
    /// The payload.
    pub payload: &'a [u8],
}

/// The validated properties of a PUBLISH.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishProperties<'a> {
    /// The whole property block as it was sent, without its length prefix.
    pub raw: &'a [u8],
    /// Seconds until the message expires.
    pub message_expiry: Option<u32>,
    /// The topic alias, which is never 0.
    pub topic_alias: Option<u16>,
    /// Whether the sender says that the payload is UTF-8 text.
    pub payload_is_utf8: bool,
    /// The topic for a response, without wildcards.
    pub response_topic: Option<&'a str>,
    /// The number of user properties.
    pub user_properties: usize,
    /// The number of subscription identifiers, which only a server sends.
    pub identifiers: usize,
    /// The forwarded properties, if they are contiguous in `raw`.
    contiguous_forwarded_bytes: &'a [u8],
    forwarded_are_scattered: bool,
}

impl<'a> PublishProperties<'a> {
    /// The properties to forward to subscribers (v5 section 3.3.2.3), without a length prefix. If they are not
    /// contiguous, they are copied to `scratch`, replacing its contents.
    #[inline]
    pub fn forwarded<'b>(&self, scratch: &'b mut Vec<u8>) -> &'b [u8]
    where
        'a: 'b,
    {
        if !self.forwarded_are_scattered {
            return self.contiguous_forwarded_bytes;
        }
        scratch.clear();
        for_each_raw_property(self.raw, |part, forward| {
            if forward {
                scratch.extend_from_slice(part);
            }
        });
        scratch
    }

    /// Like [`Self::forwarded`], but replaces the response topic if there is one.
    pub fn forwarded_answering_to<'b>(&self, response_topic: &str, scratch: &'b mut Vec<u8>) -> &'b [u8] {
        scratch.clear();
        for_each_raw_property(self.raw, |part, forward| {
            if part.first() == Some(&id::RESPONSE_TOPIC) {
                property::put_string(scratch, id::RESPONSE_TOPIC, Some(response_topic));
            } else if forward {
                scratch.extend_from_slice(part);
            }
        });
        scratch
    }

    /// The value of the first user property with this name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&'a str> {
        let mut value = None;
        if self.user_properties > 0 {
            for_each_raw_property(self.raw, |part, _| {
                if value.is_none() {
                    value = parse_user_property(part).filter(|(found, _)| *found == name).map(|(_, value)| value);
                }
            });
        }
        value
    }

    /// Like [`Self::forwarded`], but adds the user property `name`, replacing any existing user properties with that
    /// name.
    pub fn forwarded_with<'b>(&self, name: &str, value: &str, scratch: &'b mut Vec<u8>) -> &'b [u8] {
        scratch.clear();
        for_each_raw_property(self.raw, |part, forward| {
            if forward && parse_user_property(part).is_none_or(|(found, _)| found != name) {
                scratch.extend_from_slice(part);
            }
        });
        property::append_user(name, value, scratch);
        scratch
    }

    /// The subscription identifiers in the order in which they were sent.
    pub fn identifiers(&self) -> impl Iterator<Item = u32> + use<'a> {
        let mut cursor = Cursor::new(self.raw);
        std::iter::from_fn(move || {
            while let Ok(id) = cursor.read_u8() {
                match id {
                    id::SUBSCRIPTION_IDENTIFIER => return cursor.read_varint().ok(),
                    id::MESSAGE_EXPIRY => drop(cursor.read_u32()),
                    id::TOPIC_ALIAS => drop(cursor.read_u16()),
                    _ => drop(property::read_forwarded_property(id, &mut cursor)),
                }
            }
            None
        })
    }
}

/// Appends `properties` to `into`, omitting the user properties called `name`. `properties` must be validated and have
/// no length prefix.
pub fn without_user(properties: &[u8], name: &str, into: &mut Vec<u8>) {
    for_each_raw_property(properties, |part, _| {
        if parse_user_property(part).is_none_or(|(found, _)| found != name) {
            into.extend_from_slice(part);
        }
    });
}

/// The name and value of a validated, encoded property, if it is a user property.
fn parse_user_property(part: &[u8]) -> Option<(&str, &str)> {
    let (id::USER_PROPERTY, rest) = part.split_first().map(|(id, rest)| (*id, rest))? else { return None };
    let mut cursor = Cursor::new(rest);
    Some((cursor.read_string().ok()?, cursor.read_string().ok()?))
}

/// Calls `each` with the bytes of each property in a validated block, and with whether the property is forwarded.
fn for_each_raw_property<'a>(block: &'a [u8], mut each: impl FnMut(&'a [u8], bool)) {
    let mut cursor = Cursor::new(block);
    let mut start = 0;
    while let Ok(id) = cursor.read_u8() {
        let forward = !matches!(id, id::SUBSCRIPTION_IDENTIFIER | id::MESSAGE_EXPIRY | id::TOPIC_ALIAS);
        match id {
            id::SUBSCRIPTION_IDENTIFIER => drop(cursor.read_varint()),
            id::MESSAGE_EXPIRY => drop(cursor.read_u32()),
            id::TOPIC_ALIAS => drop(cursor.read_u16()),
            _ => drop(property::read_forwarded_property(id, &mut cursor)),
        }
        let end = block.len() - cursor.remaining_len();
        each(&block[start..end], forward);
        start = end;
    }
}

/// Decodes a PUBLISH from a client, which never sends subscription identifiers [MQTT-3.3.4-6].
#[inline]
pub fn decode_publish<'a>(frame: &Frame<'a>, version: Version) -> Result<PublishRef<'a>, DecodeError> {
    let publish = decode_publish_from_server(frame, version)?;
    if publish.properties.identifiers != 0 {
        return Err(DecodeError::protocol_violation("subscription identifier from a client", "MQTT-3.3.4-6"));
    }
    Ok(publish)
}

/// Decodes a PUBLISH from a server, which may contain subscription identifiers.
#[inline]
pub fn decode_publish_from_server<'a>(frame: &Frame<'a>, version: Version) -> Result<PublishRef<'a>, DecodeError> {
    let Some(qos) = QoS::from_bits(frame.flags >> 1) else {
        return Err(DecodeError::malformed("PUBLISH with QoS 3", "MQTT-3.3.1-4"));
    };
    let dup = frame.flags & 8 != 0;
    // MQTT 3.1 allows the DUP flag at QoS 0.
    if dup && qos == QoS::AtMostOnce && version != Version::V31 {
        return Err(DecodeError::malformed("DUP at QoS 0", "MQTT-3.3.1-2"));
    }
    let mut cursor = Cursor::new(frame.body);
    let topic = cursor.read_binary()?;
    let packet_id = if qos == QoS::AtMostOnce { 0 } else { cursor.read_packet_id("MQTT-2.2.1-3")? };
    let properties = if version == Version::V5 {
        decode_properties(cursor.read_property_block()?)?
    } else {
        PublishProperties::default()
    };
    if topic.is_empty() && properties.topic_alias.is_none() {
        return Err(DecodeError::protocol_violation("empty topic name without a topic alias", "v5 3.3.2.1"));
    }
    Ok(PublishRef { dup, qos, retain: frame.flags & 1 != 0, topic, packet_id, properties, payload: cursor.take_rest() })
}

#[inline]
fn decode_properties(raw: &[u8]) -> Result<PublishProperties<'_>, DecodeError> {
    if raw.is_empty() {
        return Ok(PublishProperties::default());
    }
    decode_nonempty_properties(raw)
}

fn decode_nonempty_properties(raw: &[u8]) -> Result<PublishProperties<'_>, DecodeError> {
    let mut found = PublishProperties { raw, ..PublishProperties::default() };
    // Track the offsets of the forwarded properties, and whether other properties lie between them.
    let (mut run_start, mut run_end, mut forwarded_are_scattered) = (0, 0, false);
    property::for_each_property(raw, property::USER_AND_IDENTIFIERS_REPEAT, |id, cursor| {
        let start = raw.len() - cursor.remaining_len() - 1;
        if found.read_property(id, cursor)? {
            if run_end == 0 {
                run_start = start;
            } else if run_end != start {
                forwarded_are_scattered = true;
            }
            run_end = raw.len() - cursor.remaining_len();
        }
        Ok(())
    })?;
    found.contiguous_forwarded_bytes = &raw[run_start..run_end];
    found.forwarded_are_scattered = forwarded_are_scattered;
    Ok(found)
}

impl<'a> PublishProperties<'a> {
    /// Validates one property and stores the values that routing needs. Returns whether the property is forwarded.
    #[inline]
    fn read_property(&mut self, id: u8, cursor: &mut Cursor<'a>) -> Result<bool, DecodeError> {
        match id {
            id::PAYLOAD_FORMAT => self.payload_is_utf8 = property::read_payload_format(cursor)?,
            id::CONTENT_TYPE => drop(cursor.read_string_bytes()?),
            id::RESPONSE_TOPIC => self.response_topic = Some(property::read_response_topic(cursor)?),
            id::CORRELATION_DATA => drop(cursor.read_binary()?),
            id::USER_PROPERTY => {
                cursor.read_string_bytes()?;
                cursor.read_string_bytes()?;
                self.user_properties += 1;
            }
            _ => return self.read_hop_property(id, cursor).map(|()| false),
        }
        Ok(true)
    }

    /// Reads a property that applies only to this hop and is not forwarded.
    fn read_hop_property(&mut self, id: u8, cursor: &mut Cursor<'a>) -> Result<(), DecodeError> {
        match id {
            id::MESSAGE_EXPIRY => self.message_expiry = Some(cursor.read_u32()?),
            id::TOPIC_ALIAS => match cursor.read_u16()? {
                0 => return Err(DecodeError::invalid_topic_alias("topic alias 0", "MQTT-3.3.2-8")),
                alias => self.topic_alias = Some(alias),
            },
            id::SUBSCRIPTION_IDENTIFIER => {
                property::read_subscription_identifier(cursor)?;
                self.identifiers += 1;
            }
            _ => return Err(property::not_allowed_error()),
        }
        Ok(())
    }
}

/// The fields of a PUBLISH that are the same for all recipients.
#[derive(Clone, Copy, Debug, Default)]
pub struct PublishParts<'a> {
    /// The topic name.
    pub topic: &'a [u8],
    /// The encoded properties to forward, without a length prefix. Omitted before v5.
    pub properties: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
    /// The seconds until the message expires [MQTT-3.3.2-6]. Omitted before v5.
    pub expiry: Option<u32>,
}

/// The fields of a PUBLISH that are specific to one recipient.
#[derive(Clone, Copy, Debug, Default)]
pub struct Delivery<'a> {
    /// The quality of service.
    pub qos: QoS,
    /// The retain flag.
    pub retain: bool,
    /// Whether the message is being resent.
    pub dup: bool,
    /// The packet identifier, which is not encoded at QoS 0.
    pub packet_id: u16,
    /// The identifiers of the matching subscriptions. Omitted before v5.
    pub identifiers: &'a [u32],
    /// The topic alias, and whether the recipient already knows the alias. The topic is omitted for a known alias.
    /// Ignored before v5.
    pub alias: Option<(u16, bool)>,
}

/// The lengths of the parts of an encoded PUBLISH.
struct PublishLayout<'a> {
    topic: &'a [u8],
    topic_length: u16,
    /// The size of the property block without its length prefix. `None` before v5.
    properties_length: Option<usize>,
    remaining_length: usize,
}

impl<'a> PublishLayout<'a> {
    #[inline]
    fn new(version: Version, parts: &PublishParts<'a>, delivery: &Delivery<'_>) -> Self {
        let known = version == Version::V5 && matches!(delivery.alias, Some((_, true)));
        let (topic, topic_length) = wire::truncate_field(if known { &[] } else { parts.topic });
        let mut remaining = 2 + topic.len() + parts.payload.len();
        if delivery.qos != QoS::AtMostOnce {
            remaining += 2;
        }
        let block = (version == Version::V5).then(|| {
            let identifiers: usize = delivery.identifiers.iter().map(|&id| 1 + wire::varint_size(id as usize)).sum();
            parts.properties.len()
                + if parts.expiry.is_some() { 5 } else { 0 }
                + if delivery.alias.is_some() { 3 } else { 0 }
                + identifiers
        });
        if let Some(block) = block {
            remaining += wire::varint_size(block) + block;
        }
        Self { topic, topic_length, properties_length: block, remaining_length: remaining }
    }

    #[inline]
    fn packet_size(&self) -> usize {
        1 + wire::varint_size(self.remaining_length) + self.remaining_length
    }
}

/// The size of the whole packet including its fixed header, which Maximum Packet Size limits [MQTT-3.1.2-24].
#[must_use]
pub fn publish_size(version: Version, parts: &PublishParts<'_>, delivery: &Delivery<'_>) -> usize {
    PublishLayout::new(version, parts, delivery).packet_size()
}

/// The spare capacity for the extra bytes that `put_array_prefix` writes before it truncates.
const SPARE_OUTPUT_BYTES: usize = 8;

/// Appends the packet to `out`.
///
/// A packet of more than [`MAX_PACKET_SIZE`](crate::MAX_PACKET_SIZE) cannot be framed: compare [`publish_size`] first.
pub fn encode_publish(version: Version, parts: &PublishParts<'_>, delivery: &Delivery<'_>, out: &mut Vec<u8>) {
    let layout = PublishLayout::new(version, parts, delivery);
    out.reserve(layout.packet_size() + SPARE_OUTPUT_BYTES);
    put_recipient_specific_head(&layout, parts, delivery, out);
    out.extend_from_slice(parts.payload);
}

/// Appends the packet without its payload, which the caller must send next. This lets recipients share one payload
/// buffer.
pub fn encode_publish_head(version: Version, parts: &PublishParts<'_>, delivery: &Delivery<'_>, out: &mut Vec<u8>) {
    let layout = PublishLayout::new(version, parts, delivery);
    out.reserve(layout.packet_size() - parts.payload.len() + SPARE_OUTPUT_BYTES);
    put_recipient_specific_head(&layout, parts, delivery, out);
}

/// Appends the recipient-specific start of the packet. The caller must send the forwarded properties (in v5) and the
/// payload next. Recipients can then share the buffers of the properties and the payload, either of which may be large.
pub fn encode_publish_own(version: Version, parts: &PublishParts<'_>, delivery: &Delivery<'_>, out: &mut Vec<u8>) {
    let layout = PublishLayout::new(version, parts, delivery);
    put_recipient_specific_head(&layout, &PublishParts { properties: &[], ..*parts }, delivery, out);
}

#[inline]
fn put_recipient_specific_head(
    layout: &PublishLayout<'_>,
    parts: &PublishParts<'_>,
    delivery: &Delivery<'_>,
    out: &mut Vec<u8>,
) {
    let first = 0x30 | u8::from(delivery.dup) << 3 | (delivery.qos as u8) << 1 | u8::from(delivery.retain);
    let (length, used) = wire::encode_varint(layout.remaining_length);
    let [high, low] = layout.topic_length.to_be_bytes();
    let mut start = [first, 0, 0, 0, 0, 0, 0, 0];
    start[1..5].copy_from_slice(&length);
    start[1 + used] = high;
    start[2 + used] = low;
    put_array_prefix(out, &start, 3 + used);
    out.extend_from_slice(layout.topic);
    if delivery.qos != QoS::AtMostOnce {
        out.extend_from_slice(&delivery.packet_id.to_be_bytes());
    }
    if let Some(block) = layout.properties_length {
        let (length, used) = wire::encode_varint(block);
        put_array_prefix(out, &length, used);
        if block == 0 {
            return;
        }
        out.extend_from_slice(parts.properties);
        property::put_u32(out, id::MESSAGE_EXPIRY, parts.expiry);
        property::put_u16(out, id::TOPIC_ALIAS, delivery.alias.map(|(alias, _)| alias));
        for &identifier in delivery.identifiers {
            property::put_varint(out, id::SUBSCRIPTION_IDENTIFIER, Some(identifier));
        }
    }
}

/// Appends the first `used` bytes of `bytes`. Copying the whole array and truncating avoids a call to `memcpy`.
#[inline]
fn put_array_prefix<const N: usize>(out: &mut Vec<u8>, bytes: &[u8; N], used: usize) {
    let end = out.len() + used;
    out.extend_from_slice(bytes);
    out.truncate(end);
}
