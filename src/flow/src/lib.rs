//! The protocol state of one connection, as pure state machines: no socket, no clock, no disk.
//!
//! - [`Inbound`]: QoS 2 identifiers, the receive quota and topic aliases of the messages that the client sends.
//! - [`Outbound`]: the send window, packet identifiers and resend order of the messages that the broker sends.
//! - [`Aliases`]: the topic aliases of the messages that the broker sends.
//! - [`Liveness`]: the keep alive, and timeouts for stalled reads and writes.

mod alias;
mod inbound;
mod liveness;
mod outbound;
mod packet_id;

pub use alias::Aliases;
pub use inbound::{Arrival, Inbound, Violation, digest};
pub use liveness::{Liveness, Overdue, TransferLimits};
pub use outbound::{Acked, Offer, Outbound, SharedMessage};
pub use packet_id::{packet_id, sequence_of};
