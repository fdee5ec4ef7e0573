//! A codec for MQTT 3.1, 3.1.1 and 5.0. All versions share one packet model, and the version is a parameter.
//!
//! The caller owns the input buffer and the output `Vec`. [`frame::peek`] finds the next packet in a buffer, [`decode`]
//! parses it into a [`Packet`], and [`encode`] serializes one. The publish path has allocation-free functions:
//! [`decode_publish`], [`encode_publish`] and [`encode_ack`].

pub mod disallowed;
mod error;
pub mod frame;
mod message;
mod packet;
pub mod property;
mod publish;
pub mod reason;
pub mod topic;
mod types;
mod wire;

pub use error::{DecodeError, ErrorKind};
pub use frame::{Frame, MAX_PACKET_SIZE, PacketType};
pub use message::{Message, MessageStart};
pub use packet::{
    Ack, Auth, ConnAck, Connect, Disconnect, Packet, Publish, SubAck, Subscribe, UnsubAck, Unsubscribe, Will,
    connect_version, decode, decode_connect, decode_with_any_failure_code, encode, encode_ack,
};
pub use property::UserProperties;
pub use publish::{
    Delivery, PublishParts, PublishProperties, PublishRef, decode_publish, decode_publish_from_server, encode_publish,
    encode_publish_head, encode_publish_own, publish_size, without_user,
};
pub use reason::ReasonCode;
pub use types::{QoS, RetainHandling, SubscriptionOptions, Version};
