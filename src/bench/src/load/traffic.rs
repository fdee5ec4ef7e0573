//! A steady stream of messages between clients that stay connected.

use super::flow::Flow;
use super::meter::Measurement;
use super::shape::Shape;
use super::{WARM_UP, clients, visits};
use crate::broker::Instance;
use crate::client::Network;
use crate::fault::Fault;
use crate::units::count;
use std::fmt;
use std::time::Duration;

/// The fraction of a fixed rate that a broker must deliver.
const MIN_RATE_FRACTION: f64 = 0.9;
/// An additional shortfall that is tolerated, in seconds' worth of messages, so that one stall does not invalidate a
/// short run.
const TOLERATED_STALL_SECONDS: f64 = 0.1;

#[derive(Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) shape: Shape,
    pub(crate) publishers: u32,
    pub(crate) qos: u8,
    /// The payload size in bytes.
    pub(crate) size: usize,
    pub(crate) pace: Pace,
    /// Whether the subscribers have persistent sessions.
    pub(crate) persistent: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Pace {
    /// As fast as the broker allows. Each publisher keeps this many messages unacknowledged, and at most twice as many
    /// undelivered. At QoS 0, it keeps this many undelivered.
    InFlight(u32),
    /// This many messages per second from all publishers together, evenly spaced.
    PerSecond(u32),
}

impl Traffic {
    pub(super) fn subscriber_count(self) -> u32 {
        self.shape.subscriber_count(self.publishers)
    }

    pub(super) fn connection_count(self) -> u32 {
        self.publishers + self.subscriber_count()
    }

    pub(super) fn scaled(self, times: impl Fn(u32) -> u32) -> Self {
        let (shape, publishers) = match self.shape {
            Shape::FanOut { subscribers } => (Shape::FanOut { subscribers: times(subscribers) }, self.publishers),
            Shape::Shared { members } => (Shape::Shared { members: times(members) }, times(self.publishers)),
            shape => (shape, times(self.publishers)),
        };
        let pace = if let Pace::PerSecond(rate) = self.pace { Pace::PerSecond(times(rate)) } else { self.pace };
        Self { shape, publishers, pace, ..self }
    }

    pub(super) fn run(self, broker: &Instance, duration: Duration) -> Result<Measurement, Fault> {
        let sessions = if self.persistent { self.subscriber_count() } else { 0 };
        visits::delete_sessions(broker, sessions)?;
        let outcome =
            self.connect(broker).and_then(|(network, flow)| self.measure(broker, network, flow, WARM_UP, duration));
        let cleanup = visits::delete_sessions(broker, sessions);
        outcome.and_then(|measurement| cleanup.map(|()| measurement))
    }

    pub(super) fn connect(self, broker: &Instance) -> Result<(Network, Flow), Fault> {
        let (mut network, subscribers) = (broker.new_network()?, self.subscriber_count());
        let filters = |subscriber| vec![self.shape.filter(self.publishers, subscriber)];
        clients::subscribe(&mut network, subscribers, self.persistent, self.qos, filters)?;
        clients::connect(&mut network, subscribers..subscribers + self.publishers)?;
        Ok((network, Flow::new(self)))
    }

    pub(super) fn measure(
        self,
        broker: &Instance,
        mut network: Network,
        mut flow: Flow,
        warm_up: Duration,
        duration: Duration,
    ) -> Result<Measurement, Fault> {
        flow.run_for(&mut network, warm_up)?;
        let meter = flow.start_meter(broker);
        flow.run_for(&mut network, duration)?;
        let delivered = flow.latencies.count();
        let measurement = meter.stop(broker, "message", delivered as f64).with_latencies(&flow.latencies);
        let measurement = measurement.with_acknowledgements(&flow.acknowledgement_latencies);
        flow.drain_and_verify(&mut network)?;
        if delivered < self.min_delivered(duration) { Err(Fault::RateNotMet) } else { Ok(measurement) }
    }

    /// The minimum number of deliveries for a valid result.
    fn min_delivered(self, duration: Duration) -> u64 {
        let Pace::PerSecond(rate) = self.pace else { return 1 };
        let messages = f64::from(rate) * (MIN_RATE_FRACTION * duration.as_secs_f64() - TOLERATED_STALL_SECONDS);
        (messages as u64 * self.shape.deliveries_per_message()).max(1)
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (publishers, subscribers) = (count(self.publishers), count(self.subscriber_count()));
        let pairs = if self.publishers == 1 { "pair" } else { "pairs" };
        match self.shape {
            Shape::Pairs => write!(formatter, "{publishers} {pairs}"),
            Shape::Dashboard => write!(formatter, "{publishers} {pairs} and a subscriber of #"),
            Shape::FanIn | Shape::FanOut { .. } => write!(formatter, "{publishers} to {subscribers}"),
            Shape::Shared { .. } => write!(formatter, "{publishers} to a shared group of {subscribers}"),
        }?;
        let sessions = if self.persistent { ", persistent" } else { "" };
        write!(formatter, "{sessions}, QoS {}, {} B, ", self.qos, count(self.size as u32))?;
        match self.pace {
            Pace::InFlight(window) => write!(formatter, "{window} in flight"),
            Pace::PerSecond(rate) => write!(formatter, "{} messages/s", count(rate)),
        }
    }
}
