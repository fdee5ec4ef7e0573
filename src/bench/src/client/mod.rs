//! Many MQTT 3.1.1 clients in one thread, which leaves the other cores to the broker.

mod connection;
mod network;
pub(crate) mod packet;
mod socket;
mod tls;

pub(crate) use network::{Network, RESPONSE_TIMEOUT};
pub(crate) use packet::Packet;
pub(crate) use tls::Certificate;
