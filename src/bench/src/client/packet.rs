//! The packets of MQTT 3.1.1 that the loads need.

use crate::fault::Fault;

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const PINGRESP: u8 = 0xD0;
pub(crate) const PINGREQ: [u8; 2] = [0xC0, 0];
pub(super) const DISCONNECT: [u8; 2] = [0xE0, 0];

/// The Keep Alive in seconds. It is twice the limit of `--seconds` (see `parse_seconds`), so that only the ping loads
/// have to send PINGREQ.
const KEEP_ALIVE_SECONDS: u16 = 600;
/// The prefix of all topics that the benchmark publishes to. Messages on other topics, which a subscriber of `#` may
/// receive, are ignored.
const TOPIC_PREFIX: &[u8] = b"bench/";

/// A received packet that is passed to the load.
#[derive(Debug, PartialEq)]
pub(crate) enum Packet<'b> {
    ConnAck {
        session_present: bool,
    },
    SubAck,
    Publish(Message<'b>),
    /// A PUBLISH with the RETAIN flag set.
    Retained(Message<'b>),
    /// The final acknowledgement of a sent message: PUBACK for QoS 1, or PUBCOMP for QoS 2.
    Acknowledged {
        qos: u8,
        id: u16,
    },
    PingResp,
}

impl Packet<'_> {
    /// The fault to report if the load did not expect this packet.
    pub(crate) fn unexpected_packet_fault(&self) -> Fault {
        if matches!(self, Self::Retained(_)) { Fault::LeftoverRetained } else { Fault::UnexpectedMessage }
    }
}

/// A received PUBLISH.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Message<'b> {
    pub(crate) topic: &'b [u8],
    pub(crate) qos: u8,
    pub(crate) payload: &'b [u8],
}

/// The header fields of an outgoing PUBLISH.
#[derive(Clone, Copy)]
pub(crate) struct Publish<'t> {
    pub(crate) topic: &'t str,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    /// The message's sequence number on its connection, from which the packet identifier is derived.
    pub(crate) sequence_number: u32,
}

impl Publish<'_> {
    pub(crate) fn id(self) -> u16 {
        (self.sequence_number % u32::from(u16::MAX) + 1) as u16
    }
}

pub(crate) fn write_connect(out: &mut Vec<u8>, client_id: &str, clean_session: bool) {
    write_fixed_header(out, CONNECT, 12 + client_id.len());
    write_string(out, "MQTT");
    out.extend([4, u8::from(clean_session) << 1]);
    out.extend(KEEP_ALIVE_SECONDS.to_be_bytes());
    write_string(out, client_id);
}

pub(crate) fn write_subscribe(out: &mut Vec<u8>, filters: &[String], qos: u8) {
    write_fixed_header(out, SUBSCRIBE, 2 + filters.iter().map(|filter| filter.len() + 3).sum::<usize>());
    // Any packet identifier is free, because a client has no PUBLISH in flight while it subscribes.
    out.extend(u16::MAX.to_be_bytes());
    for filter in filters {
        write_string(out, filter);
        out.push(qos);
    }
}

/// Encodes a PUBLISH whose payload is `start`, padded to `size` bytes with `padding`.
#[inline]
pub(crate) fn write_publish(out: &mut Vec<u8>, head: Publish<'_>, start: &[u8], padding: u8, size: usize) {
    let id = head.id().to_be_bytes();
    let id: &[u8] = if head.qos > 0 { &id } else { &[] };
    write_fixed_header(out, PUBLISH | head.qos << 1 | u8::from(head.retain), 2 + head.topic.len() + id.len() + size);
    write_string(out, head.topic);
    out.extend_from_slice(id);
    out.extend_from_slice(start);
    out.resize(out.len() + size - start.len(), padding);
}

fn write_fixed_header(out: &mut Vec<u8>, first: u8, mut length: usize) {
    out.push(first);
    while length > 0x7F {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
}

fn write_string(out: &mut Vec<u8>, text: &str) {
    out.extend((text.len() as u16).to_be_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// Removes the next packet from `input` if the packet is complete. Returns the packet's first byte and its body.
pub(super) fn take_next_packet<'b>(input: &mut &'b [u8]) -> Result<Option<(u8, &'b [u8])>, Fault> {
    let mut length = 0;
    for index in 1..=4 {
        let Some(&byte) = input.get(index) else { return Ok(None) };
        length |= usize::from(byte & 0x7F) << (7 * (index - 1));
        if byte < 0x80 {
            let Some((body, rest)) = input[index + 1..].split_at_checked(length) else { return Ok(None) };
            let first = input[0];
            *input = rest;
            return Ok(Some((first, body)));
        }
    }
    Err(Fault::Malformed)
}

/// Decodes a packet, and writes the acknowledgement that its QoS requires to `reply`.
#[inline]
pub(super) fn decode_and_acknowledge<'b>(
    first: u8,
    body: &'b [u8],
    reply: &mut Vec<u8>,
) -> Result<Option<Packet<'b>>, Fault> {
    match (first, body) {
        _ if first & 0xF0 == PUBLISH => {
            let message = decode_and_acknowledge_publish((first >> 1) & 3, body, reply).ok_or(Fault::Malformed)?;
            let packet = if first & 1 == 1 { Packet::Retained(message) } else { Packet::Publish(message) };
            Ok(message.topic.starts_with(TOPIC_PREFIX).then_some(packet))
        }
        (PUBACK | PUBCOMP, &[high, low]) => Ok(Some(Packet::Acknowledged {
            qos: if first == PUBACK { 1 } else { 2 },
            id: u16::from_be_bytes([high, low]),
        })),
        (PUBREC | PUBREL, &[high, low]) => {
            reply.extend([if first == PUBREC { PUBREL } else { PUBCOMP }, 2, high, low]);
            Ok(None)
        }
        (CONNACK, [flags, 0]) => Ok(Some(Packet::ConnAck { session_present: flags & 1 == 1 })),
        (CONNACK, [_, 1]) => Err(Fault::Refused("MQTT 3.1.1")),
        (CONNACK, [_, 2]) => Err(Fault::Refused("a client identifier")),
        (CONNACK, [_, 4 | 5]) => Err(Fault::Refused("a client without a password")),
        (CONNACK, [_, _]) => Err(Fault::Refused("a connection")),
        (SUBACK, [_, _, codes @ ..]) if codes.contains(&0x80) => Err(Fault::Refused("a subscription")),
        (SUBACK, _) => Ok(Some(Packet::SubAck)),
        (PINGRESP, []) => Ok(Some(Packet::PingResp)),
        _ => Err(Fault::Malformed),
    }
}

fn decode_and_acknowledge_publish<'b>(qos: u8, body: &'b [u8], reply: &mut Vec<u8>) -> Option<Message<'b>> {
    let (length, rest) = body.split_first_chunk()?;
    let (topic, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
    if qos == 0 {
        return Some(Message { topic, qos, payload: rest });
    }
    let (&[high, low], payload) = rest.split_first_chunk()?;
    reply.extend([if qos == 1 { PUBACK } else { PUBREC }, 2, high, low]);
    Some(Message { topic, qos, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded_publish(topic: &str, size: usize) -> Vec<u8> {
        let mut out = Vec::new();
        write_publish(&mut out, Publish { topic, qos: 1, retain: false, sequence_number: 65_535 }, b"x", 0, size);
        out
    }

    #[test]
    fn split_packet_returns_only_complete_packets() {
        let bytes = encoded_publish("bench/a", 20_000);
        for length in [0, 1, 2, 3, 4, bytes.len() - 1] {
            assert!(matches!(take_next_packet(&mut &bytes[..length]), Ok(None)), "{length}");
        }
        let mut input = &bytes[..];
        assert!(matches!(take_next_packet(&mut input), Ok(Some((0x32, body))) if body.len() == 20_011));
        assert!(input.is_empty());
        assert!(matches!(take_next_packet(&mut &[0x30, 0xFF, 0xFF, 0xFF, 0xFF][..]), Err(Fault::Malformed)));
    }

    #[test]
    fn a_message_on_an_unrelated_topic_is_acknowledged_and_ignored() {
        let ours = Message { topic: b"bench/a", qos: 1, payload: b"x\0" };
        for (topic, expected) in [("bench/a", Some(Packet::Publish(ours))), ("home/a", None)] {
            let (bytes, mut reply) = (encoded_publish(topic, 2), Vec::new());
            assert_eq!(decode_and_acknowledge(bytes[0], &bytes[2..], &mut reply).expect("it is well formed"), expected);
            assert_eq!(reply, [PUBACK, 2, 0, 1]);
        }
    }

    #[test]
    fn a_refusal_is_a_fault() {
        assert!(
            matches!(decode_and_acknowledge(CONNACK, &[0, 5], &mut Vec::new()), Err(Fault::Refused(why)) if why.contains("password"))
        );
        assert!(matches!(decode_and_acknowledge(SUBACK, &[0, 1, 1, 0x80], &mut Vec::new()), Err(Fault::Refused(_))));
    }
}
