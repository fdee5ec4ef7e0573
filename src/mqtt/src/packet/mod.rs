//! The packet model: one struct per packet type, for all versions. Fields that a version lacks are omitted when
//! encoding, and get their default values when decoding.

mod ack;
mod auth;
mod connack;
mod connect;
mod disconnect;
mod publish;
mod suback;
mod subscribe;
mod unsubscribe;

pub use ack::{Ack, AckProperties, encode_ack};
pub use auth::{Auth, AuthProperties};
pub use connack::{ConnAck, ConnAckProperties};
pub use connect::{Connect, ConnectProperties, Will, connect_version, decode_connect};
pub use disconnect::{Disconnect, DisconnectProperties};
pub use publish::Publish;
pub use suback::{SubAck, UnsubAck};
pub use subscribe::{Subscribe, SubscribeProperties};
pub use unsubscribe::Unsubscribe;

use crate::wire::{self, Cursor};
use crate::{DecodeError, Frame, PacketType, ReasonCode, Version};

/// A control packet of any version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet {
    /// CONNECT.
    Connect(Box<Connect>),
    /// CONNACK.
    ConnAck(Box<ConnAck>),
    /// PUBLISH with owned fields. [`decode_publish`](crate::decode_publish) avoids the copies.
    Publish(Publish),
    /// PUBACK.
    PubAck(Ack),
    /// PUBREC.
    PubRec(Ack),
    /// PUBREL.
    PubRel(Ack),
    /// PUBCOMP.
    PubComp(Ack),
    /// SUBSCRIBE.
    Subscribe(Subscribe),
    /// SUBACK.
    SubAck(SubAck),
    /// UNSUBSCRIBE.
    Unsubscribe(Unsubscribe),
    /// UNSUBACK.
    UnsubAck(UnsubAck),
    /// PINGREQ.
    PingReq,
    /// PINGRESP.
    PingResp,
    /// DISCONNECT.
    Disconnect(Disconnect),
    /// AUTH.
    Auth(Auth),
}

impl Packet {
    /// The packet's type.
    #[must_use]
    pub fn kind(&self) -> PacketType {
        match self {
            Self::Connect(_) => PacketType::Connect,
            Self::ConnAck(_) => PacketType::ConnAck,
            Self::Publish(_) => PacketType::Publish,
            Self::PubAck(_) => PacketType::PubAck,
            Self::PubRec(_) => PacketType::PubRec,
            Self::PubRel(_) => PacketType::PubRel,
            Self::PubComp(_) => PacketType::PubComp,
            Self::Subscribe(_) => PacketType::Subscribe,
            Self::SubAck(_) => PacketType::SubAck,
            Self::Unsubscribe(_) => PacketType::Unsubscribe,
            Self::UnsubAck(_) => PacketType::UnsubAck,
            Self::PingReq => PacketType::PingReq,
            Self::PingResp => PacketType::PingResp,
            Self::Disconnect(_) => PacketType::Disconnect,
            Self::Auth(_) => PacketType::Auth,
        }
    }
}

/// Decodes the packet in `frame`. The caller must check that the peer is allowed to send this packet type.
///
/// `version` is ignored for CONNECT, which contains its own protocol version.
pub fn decode(frame: &Frame<'_>, version: Version) -> Result<Packet, DecodeError> {
    decode_with(frame, version, read_reason_code)
}

/// Like [`decode`], but accepts any failure code in an acknowledgement. For example, mosquitto rejects a large message
/// with 0x95, which MQTT does not list for PUBACK. A failure code that MQTT does not define becomes Protocol Error.
pub fn decode_with_any_failure_code(frame: &Frame<'_>, version: Version) -> Result<Packet, DecodeError> {
    decode_with(frame, version, |kind, cursor| match cursor.read_u8()? {
        code @ 0x80.. => Ok(ReasonCode::from_u8(code).unwrap_or(ReasonCode::ProtocolError)),
        code => read_reason_code(kind, &mut Cursor::new(&[code])),
    })
}

/// Reads the reason code of an acknowledgement.
type ReadCode = fn(PacketType, &mut Cursor<'_>) -> Result<ReasonCode, DecodeError>;

fn decode_with(frame: &Frame<'_>, version: Version, read_code: ReadCode) -> Result<Packet, DecodeError> {
    let body = Cursor::new(frame.body);
    Ok(match frame.kind {
        PacketType::Connect => Packet::Connect(Box::new(decode_connect(frame)?)),
        PacketType::ConnAck => Packet::ConnAck(Box::new(ConnAck::decode(body, version)?)),
        PacketType::Publish => Packet::Publish(Publish::decode(frame, version)?),
        PacketType::PubAck => Packet::PubAck(Ack::decode(frame.kind, body, version, read_code)?),
        PacketType::PubRec => Packet::PubRec(Ack::decode(frame.kind, body, version, read_code)?),
        PacketType::PubRel => Packet::PubRel(Ack::decode(frame.kind, body, version, read_code)?),
        PacketType::PubComp => Packet::PubComp(Ack::decode(frame.kind, body, version, read_code)?),
        PacketType::Subscribe => Packet::Subscribe(Subscribe::decode(body, version)?),
        PacketType::SubAck => Packet::SubAck(SubAck::decode(body, version, read_code)?),
        PacketType::Unsubscribe => Packet::Unsubscribe(Unsubscribe::decode(body, version)?),
        PacketType::UnsubAck => Packet::UnsubAck(UnsubAck::decode(body, version, read_code)?),
        PacketType::PingReq => body.require_end().map(|()| Packet::PingReq)?,
        PacketType::PingResp => body.require_end().map(|()| Packet::PingResp)?,
        PacketType::Disconnect => Packet::Disconnect(Disconnect::decode(body, version)?),
        PacketType::Auth => Packet::Auth(Auth::decode(body)?),
    })
}

/// Appends `packet` to `out`, encoded for `version`. A CONNECT is encoded for its own version.
pub fn encode(packet: &Packet, version: Version, out: &mut Vec<u8>) {
    match packet {
        Packet::Publish(publish) => return publish.encode(version, out),
        other => out.push(other.kind().first_byte()),
    }
    wire::put_with_length(out, |out| match packet {
        Packet::Connect(connect) => connect.encode(out),
        Packet::ConnAck(connack) => connack.encode(version, out),
        Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubRel(ack) | Packet::PubComp(ack) => {
            ack.encode(version, out);
        }
        Packet::Subscribe(subscribe) => subscribe.encode(version, out),
        Packet::SubAck(suback) => suback.encode(version, out),
        Packet::Unsubscribe(unsubscribe) => unsubscribe.encode(version, out),
        Packet::UnsubAck(unsuback) => unsuback.encode(version, out),
        Packet::Disconnect(disconnect) => disconnect.encode(version, out),
        Packet::Auth(auth) => auth.encode(out),
        Packet::PingReq | Packet::PingResp | Packet::Publish(_) => {}
    });
}

/// Reads a v5 reason code, and checks that a packet of type `kind` may carry it.
fn read_reason_code(kind: PacketType, cursor: &mut Cursor<'_>) -> Result<ReasonCode, DecodeError> {
    ReasonCode::from_u8(cursor.read_u8()?)
        .filter(|code| code.is_allowed_in(kind))
        .ok_or_else(|| DecodeError::malformed("reason code not allowed in this packet", "v5 2.4"))
}
