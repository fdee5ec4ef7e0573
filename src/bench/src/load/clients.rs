//! Connects long-lived clients.

use crate::client::{Network, Packet, packet};
use crate::fault::Fault;
use std::ops::Range;

/// The maximum number of concurrent handshakes. It is below the listen backlog of every broker.
pub(super) const MAX_CONCURRENT_HANDSHAKES: u32 = 64;

/// The client ID of a subscriber, which also identifies its session.
pub(super) fn subscriber_client_id(number: u32) -> String {
    format!("bench-s{number}")
}

/// Connects clients with clean sessions and without subscriptions.
pub(super) fn connect(network: &mut Network, clients: Range<u32>) -> Result<(), Fault> {
    perform_handshakes(network, clients, |client| (format!("bench-p{client}"), true), |_, _| false)
}

/// Connects the clients `0..count`, and subscribes each to the filters that `filters` returns for it.
pub(super) fn connect_and_subscribe(
    network: &mut Network,
    count: u32,
    persistent: bool,
    qos: u8,
    filters: impl Fn(u32) -> Vec<String>,
) -> Result<(), Fault> {
    let subscribe = |client, out: &mut Vec<u8>| {
        packet::write_subscribe(out, &filters(client), qos);
        true
    };
    perform_handshakes(network, 0..count, |client| (subscriber_client_id(client), !persistent), subscribe)
}

/// Connects `clients`, a limited number at a time. `identity` returns a client's ID and Clean Session flag. `subscribe`
/// is called after CONNACK, and returns whether it sent a SUBSCRIBE.
fn perform_handshakes(
    network: &mut Network,
    mut clients: Range<u32>,
    identity: impl Fn(u32) -> (String, bool),
    subscribe: impl Fn(u32, &mut Vec<u8>) -> bool,
) -> Result<(), Fault> {
    let mut unfinished = 0;
    while unfinished > 0 || !clients.is_empty() {
        for client in clients.by_ref().take(MAX_CONCURRENT_HANDSHAKES as usize - unfinished) {
            let (id, clean_session) = identity(client);
            packet::write_connect(network.open(client)?, &id, clean_session);
            unfinished += 1;
        }
        network.poll_with_silence_timeout(|client, received, reply| {
            match received {
                Packet::ConnAck { .. } if subscribe(client, reply) => {}
                Packet::ConnAck { .. } | Packet::SubAck if unfinished > 0 => unfinished -= 1,
                _ => return Err(received.unexpected_packet_fault()),
            }
            Ok(())
        })?;
    }
    Ok(())
}
