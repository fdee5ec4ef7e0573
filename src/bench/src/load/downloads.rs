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

pub(super) const LARGE_DOWNLOAD_BYTES: usize = 16_000_000;
pub(super) const FIRMWARE_SIZE: usize = 1_000_000;
const FIRMWARE_TOPIC: &str = "bench/firmware";
/// How long the broker may stay silent. It is generous, because this load measures stalls, which must not invalidate
/// the run.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run(broker: &mut Instance, clients: u32, clean: bool, traffic: Traffic) -> Result<Measurement, Fault> {
    publish_retained(broker, LARGE_DOWNLOAD_BYTES)?;
    BackgroundTraffic::connect(broker, traffic, STALL_TIMEOUT)?.measure_work(broker, "download", clients, |broker| {
        fetch_retained(broker, clients, clean, LARGE_DOWNLOAD_BYTES)
    })
}

/// Measures downloads without other traffic, so that the downloads cause all disk writes. Returns two measurements: the
/// cost per download, and the journal bytes written per node.
pub(super) fn measure_firmware_downloads(
    broker: &mut Instance,
    clients: u32,
    settle: Duration,
) -> Result<Vec<Measurement>, Fault> {
    broker.measures_disk = true;
    broker.direct_clients_to(None)?;
    publish_retained(broker, FIRMWARE_SIZE)?;
    let before = broker.journal_bytes();
    let meter = Meter::start(broker);
    fetch_retained(broker, clients, false, FIRMWARE_SIZE)?;
    let downloads = Measurement {
        memory_growth_per_unit: None,
        ..meter.stop_after_settling(broker, "download", clients.into(), settle)
    };
    let nodes = broker.node_count() as f64;
    let journal = Measurement {
        unit: "node's journal",
        unit_count: Some(nodes),
        disk_bytes: downloads.disk_bytes,
        written_bytes_per_unit: before.zip(broker.journal_bytes()).map(|(before, after)| (after - before) / nodes),
        ..Measurement::default()
    };
    Ok(vec![downloads, journal])
}

/// Publishes the retained message at every node, because RabbitMQ does not replicate retained messages.
fn publish_retained(broker: &Instance, size: usize) -> Result<(), Fault> {
    let nodes = broker.node_count() as u32;
    let mut batch = Batch::connect(broker, nodes, 1)?.with_timeout(STALL_TIMEOUT);
    let head = Publish { topic: FIRMWARE_TOPIC, qos: 1, retain: true, sequence_number: 0 };
    (0..nodes).try_for_each(|publisher| {
        Stamp::untimed(0, 0).write_publish(batch.wait_for_slot(publisher, head)?, head, size);
        batch.wait_until_all_acknowledged()
    })
}

/// Makes each client subscribe and receive the retained message. Persistent sessions are the expensive case, because a
/// broker may copy the message to their queues.
fn fetch_retained(broker: &Instance, clients: u32, clean: bool, size: usize) -> Result<(), Fault> {
    let mut network = broker.new_network()?;
    network.silence_timeout = STALL_TIMEOUT;
    for client in 0..clients {
        packet::write_connect(network.open(client)?, &format!("bench-d{client}"), clean);
    }
    let mut has_message = vec![false; clients as usize];
    while has_message.contains(&false) {
        network.poll_with_silence_timeout(|client, received, reply| {
            match received {
                Packet::ConnAck { .. } => packet::write_subscribe(reply, &[FIRMWARE_TOPIC.to_owned()], 1),
                Packet::SubAck => {}
                Packet::Retained(message) if !has_message[client as usize] => {
                    Stamp::parse_and_validate(message, 1, size)?;
                    has_message[client as usize] = true;
                }
                _ => return Err(Fault::UnexpectedMessage),
            }
            Ok(())
        })?;
    }
    (0..clients).try_for_each(|client| network.disconnect(client))
}
