//! Measures how long publishers wait for acknowledgements while other clients fetch a large retained message.

use super::WARM_UP;
use super::batch::Batch;
use super::meter::Measurement;
use super::stamp::Stamp;
use super::traffic::Traffic;
use crate::broker::Instance;
use crate::client::Packet;
use crate::client::packet::{self, Publish};
use crate::fault::Fault;
use std::time::Duration;
use std::{panic, thread};

pub(super) const SIZE: usize = 16_000_000;
const TOPIC: &str = "bench/firmware";
/// A long stall is the result of this load, and must not void it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How often the traffic checks whether the downloads have finished.
const POLL: Duration = Duration::from_millis(20);

pub(super) fn run(broker: &Instance, clients: u32, traffic: Traffic) -> Result<Measurement, Fault> {
    store(broker)?;
    let (mut network, flow) = traffic.connect(broker)?;
    let mut flow = flow.timing_acknowledgements();
    network.timeout = TIMEOUT;
    flow.run_for(&mut network, WARM_UP)?;

    let meter = flow.start_meter(broker);
    thread::scope(|scope| {
        // In its own thread, so that reading large messages does not delay the clients that are timed.
        let downloads = scope.spawn(|| fetch(broker, clients));
        while !downloads.is_finished() {
            flow.run_for(&mut network, POLL)?;
        }
        downloads.join().unwrap_or_else(|panic| panic::resume_unwind(panic))
    })?;
    flow.settle(&mut network)?;
    let measurement = meter.stop_done(broker, "download", clients.into());
    Ok(measurement.with(&flow.latencies).with_acknowledgements(&flow.acknowledgements))
}

/// Publishes at every node, because RabbitMQ does not replicate retained messages.
fn store(broker: &Instance) -> Result<(), Fault> {
    let nodes = broker.node_count() as u32;
    let mut batch = Batch::connect(broker, nodes, 1)?.with_timeout(TIMEOUT);
    let head = Publish { topic: TOPIC, qos: 1, retain: true, number: 0 };
    (0..nodes).try_for_each(|publisher| {
        Stamp::untimed(0, 0).publish(batch.next(publisher, head)?, head, SIZE);
        batch.finish()
    })
}

/// The sessions are persistent, which is the expensive case: a broker may copy the message to their queues.
fn fetch(broker: &Instance, clients: u32) -> Result<(), Fault> {
    let mut network = broker.network()?;
    network.timeout = TIMEOUT;
    for client in 0..clients {
        packet::connect(network.open(client)?, &format!("bench-d{client}"), false);
    }
    let mut has_message = vec![false; clients as usize];
    while has_message.contains(&false) {
        network.wait(|client, received, reply| {
            match received {
                Packet::ConnAck { .. } => packet::subscribe(reply, &[TOPIC.to_owned()], 1),
                Packet::SubAck => {}
                Packet::Retained(message) if !has_message[client as usize] => {
                    Stamp::read(message, 1, SIZE)?;
                    has_message[client as usize] = true;
                }
                _ => return Err(Fault::Stray),
            }
            Ok(())
        })?;
    }
    (0..clients).try_for_each(|client| network.disconnect(client))
}
