//! A load in which a bridge queues messages while its remote broker is down, is killed and restarted, and then delivers
//! the messages.

use super::batch::Batch;
use super::meter::{Measurement, Meter};
use super::storage::publish_to_offline_session;
use super::visits::{self, Action};
use crate::broker::Instance;
use crate::fault::Fault;
use std::time::Duration;

pub(super) const PAYLOAD_BYTES: usize = 300;
const MAX_IN_FLIGHT: u32 = 1_000;
/// How long the brokers may stay silent. The limit allows for backpressure and the bridge's longest reconnect delay.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(broker: &mut Instance, messages: u32) -> Result<Vec<Measurement>, Fault> {
    broker.measures_disk = true;
    let mut remote = broker.take_remote_broker().expect("the bridge setup has a remote");
    // Create a session at the remote broker, to hold the messages that the bridge forwards before the subscriber
    // reconnects.
    visits::run(&mut remote.new_network()?, Action::Subscribe, 1, 0..1)?;
    remote.stop_nodes()?;
    let stop = |meter: Meter, broker: &Instance, unit| {
        let measurement = meter.stop_with_elapsed(broker, unit, messages.into());
        Measurement {
            resident_bytes: broker.read_resource_usage().map(|usage| usage.peak_resident_bytes as f64),
            ..measurement
        }
    };

    let mut batch = Batch::connect(broker, 1, MAX_IN_FLIGHT)?.with_timeout(STALL_TIMEOUT);
    let meter = Meter::start(broker);
    publish_to_offline_session(&mut batch, 0..messages, PAYLOAD_BYTES)?;
    let queued = stop(meter, broker, "queued message");

    broker.kill_nodes();
    let meter = Meter::start_from_zero(broker);
    broker.start_nodes()?;
    let started = stop(meter, broker, "message at the start");

    let meter = Meter::start(broker);
    remote.start_nodes()?;
    let mut network = remote.new_network()?;
    network.silence_timeout = STALL_TIMEOUT;
    let collected = visits::run(&mut network, Action::Collect { messages, size: PAYLOAD_BYTES }, 1, 0..1);
    remote.check_alive().and(collected)?;
    Ok(vec![queued, started, stop(meter, broker, "forwarded message")])
}
