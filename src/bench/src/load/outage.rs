//! A bridge queues messages while its remote is down, survives a kill, and delivers them.

use super::batch::Batch;
use super::meter::{Measurement, Meter};
use super::storage::enqueue;
use super::visits::{self, Action};
use crate::broker::Instance;
use crate::fault::Fault;
use std::time::Duration;

pub(super) const SIZE: usize = 300;
const IN_FLIGHT: u32 = 1_000;
/// Covers backpressure and the bridge's longest reconnect delay.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(broker: &mut Instance, messages: u32) -> Result<Vec<Measurement>, Fault> {
    broker.measures_disk = true;
    let mut remote = broker.take_remote().expect("the bridge setup has a remote");
    // The session holds the messages that the bridge forwards before the subscriber has reconnected.
    visits::run(&mut remote.network()?, Action::Subscribe, 1, 0..1)?;
    remote.stop_nodes()?;
    let stop = |meter: Meter, broker: &Instance, unit| {
        let measurement = meter.stop_with_elapsed(broker, unit, messages.into());
        Measurement { memory: broker.usage().map(|usage| usage.peak_memory as f64), ..measurement }
    };

    let mut batch = Batch::connect(broker, 1, IN_FLIGHT)?.with_timeout(TIMEOUT);
    let meter = Meter::start(broker);
    enqueue(&mut batch, 0..messages, SIZE)?;
    let queued = stop(meter, broker, "queued message");

    broker.kill_nodes();
    let meter = Meter::start_from_zero(broker);
    broker.start_nodes()?;
    let started = stop(meter, broker, "message at the start");

    let meter = Meter::start(broker);
    remote.start_nodes()?;
    let mut network = remote.network()?;
    network.timeout = TIMEOUT;
    let collected = visits::run(&mut network, Action::Collect { messages, size: SIZE }, 1, 0..1);
    remote.check_alive().and(collected)?;
    Ok(vec![queued, started, stop(meter, broker, "forwarded message")])
}
