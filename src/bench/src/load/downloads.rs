//! Measures how long publishers wait for acknowledgements while other clients fetch a large retained message.

use super::background::BackgroundTraffic;
use super::batch::Batch;
use super::meter::{Measurement, Meter};
use super::stamp::Stamp;
use super::traffic::Traffic;
use crate::broker::Instance;
use crate::client::Packet;
use crate::client::packet::{self, Publish};
use crate::fault::Fault;
use std::time::Duration;

pub(super) const SIZE: usize = 16_000_000;
pub(super) const FIRMWARE_SIZE: usize = 1_000_000;
const TOPIC: &str = "bench/firmware";
/// Generous, because a long stall is what this load measures and must not invalidate the run.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run(broker: &mut Instance, clients: u32, clean: bool, traffic: Traffic) -> Result<Measurement, Fault> {
    store(broker, SIZE)?;
    BackgroundTraffic::connect(broker, traffic, TIMEOUT)?
        .measure(broker, "download", clients, |broker| fetch(broker, clients, clean, SIZE))
}

/// Downloads without other traffic, so that they cause all writes. The second part has the journal writes per node.
pub(super) fn firmware(broker: &mut Instance, clients: u32, settle: Duration) -> Result<Vec<Measurement>, Fault> {
    broker.measures_disk = true;
    broker.place_clients(None)?;
    store(broker, FIRMWARE_SIZE)?;
    let before = broker.journal_bytes();
    let meter = Meter::start(broker);
    fetch(broker, clients, false, FIRMWARE_SIZE)?;
    let downloads =
        Measurement { memory_each: None, ..meter.stop_after_settling(broker, "download", clients.into(), settle) };
    let nodes = broker.node_count() as f64;
    let journal = Measurement {
        unit: "node's journal",
        count: Some(nodes),
        disk: downloads.disk,
        written_each: before.zip(broker.journal_bytes()).map(|(before, after)| (after - before) / nodes),
        ..Measurement::default()
    };
    Ok(vec![downloads, journal])
}

/// Publishes at every node, because RabbitMQ does not replicate retained messages.
fn store(broker: &Instance, size: usize) -> Result<(), Fault> {
    let nodes = broker.node_count() as u32;
    let mut batch = Batch::connect(broker, nodes, 1)?.with_timeout(TIMEOUT);
    let head = Publish { topic: TOPIC, qos: 1, retain: true, number: 0 };
    (0..nodes).try_for_each(|publisher| {
        Stamp::untimed(0, 0).publish(batch.next(publisher, head)?, head, size);
        batch.finish()
    })
}

/// Persistent sessions are the expensive case: a broker may copy the message to their queues.
fn fetch(broker: &Instance, clients: u32, clean: bool, size: usize) -> Result<(), Fault> {
    let mut network = broker.network()?;
    network.timeout = TIMEOUT;
    for client in 0..clients {
        packet::connect(network.open(client)?, &format!("bench-d{client}"), clean);
    }
    let mut has_message = vec![false; clients as usize];
    while has_message.contains(&false) {
        network.wait(|client, received, reply| {
            match received {
                Packet::ConnAck { .. } => packet::subscribe(reply, &[TOPIC.to_owned()], 1),
                Packet::SubAck => {}
                Packet::Retained(message) if !has_message[client as usize] => {
                    Stamp::read(message, 1, size)?;
                    has_message[client as usize] = true;
                }
                _ => return Err(Fault::UnexpectedMessage),
            }
            Ok(())
        })?;
    }
    (0..clients).try_for_each(|client| network.disconnect(client))
}
