//! Unrelated traffic whose acknowledgements are timed while the broker does expensive work.

use super::WARM_UP;
use super::flow::TrafficState;
use super::latency::LatencyHistogram;
use super::meter::Measurement;
use super::traffic::Traffic;
use crate::broker::Instance;
use crate::client::Network;
use crate::fault::Fault;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{panic, thread};

/// How often the thread that runs the traffic checks whether the measured work has finished.
const COMPLETION_POLL_INTERVAL: Duration = Duration::from_millis(20);
const READINESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct BackgroundTraffic {
    network: Network,
    flow: TrafficState,
}

impl BackgroundTraffic {
    /// Connects the clients of the background traffic. They tolerate a broker that stalls for up to `timeout`.
    pub(super) fn connect(broker: &Instance, traffic: Traffic, timeout: Duration) -> Result<Self, Fault> {
        let (mut network, flow) = traffic.connect(broker)?;
        network.silence_timeout = timeout;
        Ok(Self { network, flow: flow.with_acknowledgement_timing() })
    }

    /// Runs and measures `work`, which consists of `count` units, while the traffic continues. The reported latencies
    /// are those of the traffic.
    pub(super) fn measure_work(
        &mut self,
        broker: &mut Instance,
        unit: &'static str,
        count: u32,
        work: impl FnOnce(&mut Instance) -> Result<(), Fault> + Send,
    ) -> Result<Measurement, Fault> {
        let Self { network, flow } = self;
        flow.run_for(network, WARM_UP)?;
        let meter = flow.start_meter(broker);
        let check = broker.readiness_check();
        let readiness = thread::scope(|scope| {
            let (running, finished) = mpsc::channel();
            let watcher = scope.spawn(move || check.map(|check| watch_readiness(check, &finished)));
            // Run the work in its own thread, so that it does not delay the clients whose latency is measured.
            let worker = scope.spawn(|| work(broker));
            loop {
                flow.run_for(network, COMPLETION_POLL_INTERVAL)?;
                if worker.is_finished() {
                    drop(running);
                    break join_or_resume_panic(worker).map(|()| join_or_resume_panic(watcher));
                }
            }
        })?;
        flow.drain_and_verify(network)?;
        let (unready, ready_p50) = readiness.unzip();
        let measurement = Measurement {
            failed_readiness_checks: unready,
            readiness_check_p50: ready_p50.flatten(),
            ..meter.stop_with_elapsed(broker, unit, count.into())
        };
        Ok(measurement.with_latencies(&flow.latencies).with_puback_latencies(&flow.acknowledgement_latencies))
    }
}

fn join_or_resume_panic<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic))
}

/// Polls the broker's readiness until `finished` is closed. Returns the number of failed checks, and the median
/// duration of a check.
fn watch_readiness(is_ready: impl Fn() -> bool, finished: &mpsc::Receiver<()>) -> (f64, Option<f64>) {
    let (mut failures, mut durations) = (0, LatencyHistogram::new());
    loop {
        let started_at = Instant::now();
        failures += u32::from(!is_ready());
        durations.add(started_at.elapsed());
        if finished.recv_timeout(READINESS_CHECK_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return (failures.into(), durations.quantile(0.5));
        }
    }
}
