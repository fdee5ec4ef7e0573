//! Packet framing, based on the fixed header (v5 section 2.1).

use crate::{DecodeError, Version, wire};

/// The size of the largest packet that the format allows, its fixed header included.
pub const MAX_PACKET_SIZE: usize = wire::MAX_VARINT as usize + 5;

/// The type of a control packet. The discriminant is the value on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum PacketType {
    /// CONNECT.
    Connect = 1,
    /// CONNACK.
    ConnAck = 2,
    /// PUBLISH.
    Publish = 3,
    /// PUBACK.
    PubAck = 4,
    /// PUBREC.
    PubRec = 5,
    /// PUBREL.
    PubRel = 6,
    /// PUBCOMP.
    PubComp = 7,
    /// SUBSCRIBE.
    Subscribe = 8,
    /// SUBACK.
    SubAck = 9,
    /// UNSUBSCRIBE.
    Unsubscribe = 10,
    /// UNSUBACK.
    UnsubAck = 11,
    /// PINGREQ.
    PingReq = 12,
    /// PINGRESP.
    PingResp = 13,
    /// DISCONNECT.
    Disconnect = 14,
    /// AUTH (v5).
    Auth = 15,
}

impl PacketType {
    const ALL: [Self; 15] = [
        Self::Connect,
        Self::ConnAck,
        Self::Publish,
        Self::PubAck,
        Self::PubRec,
        Self::PubRel,
        Self::PubComp,
        Self::Subscribe,
        Self::SubAck,
        Self::Unsubscribe,
        Self::UnsubAck,
        Self::PingReq,
        Self::PingResp,
        Self::Disconnect,
        Self::Auth,
    ];

    /// The packet type whose value on the wire is `number`.
    #[must_use]
    #[inline]
    pub fn from_u8(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number).wrapping_sub(1)).copied()
    }

    /// The packet's name as the specification writes it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Connect => "CONNECT",
            Self::ConnAck => "CONNACK",
            Self::Publish => "PUBLISH",
            Self::PubAck => "PUBACK",
            Self::PubRec => "PUBREC",
            Self::PubRel => "PUBREL",
            Self::PubComp => "PUBCOMP",
            Self::Subscribe => "SUBSCRIBE",
            Self::SubAck => "SUBACK",
            Self::Unsubscribe => "UNSUBSCRIBE",
            Self::UnsubAck => "UNSUBACK",
            Self::PingReq => "PINGREQ",
            Self::PingResp => "PINGRESP",
            Self::Disconnect => "DISCONNECT",
            Self::Auth => "AUTH",
        }
    }

    /// The first byte of the fixed header for this packet type. Must not be used for PUBLISH, whose flags vary.
    pub(crate) fn first_byte(self) -> u8 {
        let flags = match self {
            Self::PubRel | Self::Subscribe | Self::Unsubscribe => 2,
            _ => 0,
        };
        (self as u8) << 4 | flags
    }

    /// Whether the fixed header may have these flags [MQTT-2.1.3-1] (3.1.1: [MQTT-2.2.2-2]).
    ///
    /// In 3.1, every header has DUP and QoS bits. A resent PUBREL, SUBSCRIBE or UNSUBSCRIBE has DUP set, and the flags
    /// of CONNECT are ignored.
    #[inline]
    fn allows_flags(self, flags: u8, version: Version) -> bool {
        match self {
            Self::Publish => flags & 6 != 6,
            Self::Connect => flags == 0 || version == Version::V31,
            Self::PubRel | Self::Subscribe | Self::Unsubscribe => {
                flags == 2 || (version == Version::V31 && flags == 0xa)
            }
            _ => flags == 0,
        }
    }
}

/// A complete packet in a buffer, with its body not yet decoded.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    /// The packet's type.
    pub kind: PacketType,
    /// The validated low four bits of the first byte.
    pub flags: u8,
    /// The bytes after the fixed header.
    pub body: &'a [u8],
    /// The size of the whole packet, which is the number of bytes to consume from the buffer.
    pub size: usize,
}

/// Returns the first packet in `buffer`, or `Ok(None)` if it is incomplete.
///
/// Errors in the fixed header are reported before the body arrives: a reserved type, AUTH before v5, invalid flags, a
/// remaining length of more than four bytes, or a total size above `max_size`. Until CONNECT has set the version, pass
/// 3.1, which is the most lenient.
#[inline]
pub fn peek<'a>(buffer: &'a [u8], max_size: usize, version: Version) -> Result<Option<Frame<'a>>, DecodeError> {
    let Some(&first) = buffer.first() else { return Ok(None) };
    let Some(kind) = PacketType::from_u8(first >> 4) else {
        return Err(DecodeError::malformed("reserved packet type 0", "v5 2.1.2"));
    };
    let flags = first & 0xf;
    if !kind.allows_flags(flags, version) {
        return Err(invalid_flags_error(kind));
    }
    if kind == PacketType::Auth && version != Version::V5 {
        return Err(DecodeError::malformed("reserved packet type 15", "3.1.1 2.2.1"));
    }
    let Some((length, header)) = remaining_length(buffer, version)? else { return Ok(None) };
    let size = header + length;
    if size > max_size {
        return Err(DecodeError::too_large());
    }
    Ok(buffer.get(header..size).map(|body| Frame { kind, flags, body, size }))
}

/// The size of the whole packet at the start of `buffer`, if its fixed header is complete and well-formed.
#[must_use]
pub fn needed(buffer: &[u8]) -> Option<usize> {
    // Accept a non-minimal length encoding here. `peek` rejects it if the version forbids it.
    let (length, header) = remaining_length(buffer, Version::V311).ok()??;
    Some(header + length)
}

/// Parses the fixed header, and returns the Remaining Length field and the header's size. Returns `None` if the header
/// is incomplete.
#[inline]
fn remaining_length(buffer: &[u8], version: Version) -> Result<Option<(usize, usize)>, DecodeError> {
    let mut length = 0;
    for index in 1..=4 {
        let Some(&byte) = buffer.get(index) else { return Ok(None) };
        length |= usize::from(byte & 0x7f) << (7 * (index - 1));
        if byte & 0x80 == 0 {
            if byte == 0 && index > 1 && version == Version::V5 {
                return Err(DecodeError::malformed("remaining length in more bytes than needed", "MQTT-1.5.5-1"));
            }
            return Ok(Some((length, index + 1)));
        }
    }
    Err(DecodeError::malformed("remaining length in more than four bytes", "v5 2.1.4"))
}

#[cold]
pub(crate) fn invalid_flags_error(kind: PacketType) -> DecodeError {
    match kind {
        PacketType::Publish => DecodeError::malformed("PUBLISH with QoS 3", "MQTT-3.3.1-4"),
        _ => DecodeError::malformed("wrong flags in the fixed header", "MQTT-2.1.3-1"),
    }
}
