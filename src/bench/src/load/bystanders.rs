//! Unrelated traffic whose acknowledgements are timed while the broker does expensive work.

use super::WARM_UP;
use super::flow::Flow;
use super::meter::Measurement;
use super::traffic::Traffic;
use crate::broker::Instance;
use crate::client::Network;
use crate::fault::Fault;
use std::time::Duration;
use std::{panic, thread};

/// How often the traffic checks whether the work has finished.
const POLL: Duration = Duration::from_millis(20);

pub(super) struct Bystanders {
    network: Network,
    flow: Flow,
}

impl Bystanders {
    /// The clients tolerate a stall of up to `timeout`.
    pub(super) fn connect(broker: &Instance, traffic: Traffic, timeout: Duration) -> Result<Self, Fault> {
        let (mut network, flow) = traffic.connect(broker)?;
        network.timeout = timeout;
        Ok(Self { network, flow: flow.timing_acknowledgements() })
    }

    /// Measures `work`, which consists of `count` units. The latencies are those of the traffic.
    pub(super) fn measure(
        &mut self,
        broker: &mut Instance,
        unit: &'static str,
        count: u32,
        work: impl FnOnce(&mut Instance) -> Result<(), Fault> + Send,
    ) -> Result<Measurement, Fault> {
        let Self { network, flow } = self;
        flow.run_for(network, WARM_UP)?;
        let meter = flow.start_meter(broker);
        thread::scope(|scope| {
            // In its own thread, so that the work does not delay the clients that are timed.
            let worker = scope.spawn(|| work(broker));
            loop {
                flow.run_for(network, POLL)?;
                if worker.is_finished() {
                    break worker.join().unwrap_or_else(|panic| panic::resume_unwind(panic));
                }
            }
        })?;
        flow.settle(network)?;
        let measurement = meter.stop_done(broker, unit, count.into());
        Ok(measurement.with(&flow.latencies).with_acknowledgements(&flow.acknowledgements))
    }
}
