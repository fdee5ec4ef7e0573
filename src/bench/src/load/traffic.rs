//! A steady stream of messages between clients that stay connected.

use super::flow::TrafficState;
use super::meter::Measurement;
use super::shape::Topology;
use super::{WARM_UP, clients, visits};
use crate::broker::Instance;
use crate::client::Network;
use crate::fault::Fault;
use crate::units::format_count;
use std::fmt;
use std::time::Duration;

/// The fraction of a fixed rate that a broker must deliver.
const MIN_RATE_FRACTION: f64 = 0.9;
/// An additional shortfall that is tolerated, in seconds' worth of messages, so that one stall does not invalidate a
/// short run.
const TOLERATED_STALL_SECONDS: f64 = 0.1;

#[derive(Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) shape: Topology,
    pub(crate) publishers: u32,
    pub(crate) qos: u8,
    /// The payload size in bytes.
    pub(crate) payload_bytes: usize,
    pub(crate) pace: Pace,
    /// Whether the subscribers have persistent sessions.
    pub(crate) has_persistent_sessions: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Pace {
    /// Publishes as fast as the broker allows. Each publisher keeps this many messages unacknowledged, and at most
    /// twice as many undelivered. At QoS 0, each publisher keeps this many messages undelivered.
    InFlight(u32),
    /// The publishers together send this many messages per second, evenly spaced.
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
            Topology::FanOut { subscribers } => (Topology::FanOut { subscribers: times(subscribers) }, self.publishers),
            Topology::Shared { members } => (Topology::Shared { members: times(members) }, times(self.publishers)),
            shape => (shape, times(self.publishers)),
        };
        let pace = if let Pace::PerSecond(rate) = self.pace { Pace::PerSecond(times(rate)) } else { self.pace };
        Self { shape, publishers, pace, ..self }
    }

    pub(super) fn run(self, broker: &Instance, duration: Duration) -> Result<Measurement, Fault> {
        let sessions = if self.has_persistent_sessions { self.subscriber_count() } else { 0 };
        visits::delete_sessions(broker, sessions)?;
        let outcome =
            self.connect(broker).and_then(|(network, flow)| self.measure(broker, network, flow, WARM_UP, duration));
        let cleanup = visits::delete_sessions(broker, sessions);
        outcome.and_then(|measurement| cleanup.map(|()| measurement))
    }

    pub(super) fn connect(self, broker: &Instance) -> Result<(Network, TrafficState), Fault> {
        let (mut network, subscribers) = (broker.new_network()?, self.subscriber_count());
        let filters = |subscriber| vec![self.shape.subscriber_filter(self.publishers, subscriber)];
        clients::connect_and_subscribe(&mut network, subscribers, self.has_persistent_sessions, self.qos, filters)?;
        clients::connect(&mut network, subscribers..subscribers + self.publishers)?;
        Ok((network, TrafficState::new(self)))
    }

    pub(super) fn measure(
        self,
        broker: &Instance,
        mut network: Network,
        mut flow: TrafficState,
        warm_up: Duration,
        duration: Duration,
    ) -> Result<Measurement, Fault> {
        flow.run_for(&mut network, warm_up)?;
        let meter = flow.start_meter(broker);
        flow.run_for(&mut network, duration)?;
        let delivered = flow.latencies.count();
        let measurement = meter.stop(broker, "message", delivered as f64).with_latencies(&flow.latencies);
        let measurement = measurement.with_puback_latencies(&flow.acknowledgement_latencies);
        flow.drain_and_verify(&mut network)?;
        if delivered < self.min_required_deliveries(duration) { Err(Fault::RateNotMet) } else { Ok(measurement) }
    }

    /// The minimum number of deliveries for a valid result.
    fn min_required_deliveries(self, duration: Duration) -> u64 {
        let Pace::PerSecond(rate) = self.pace else { return 1 };
        let messages = f64::from(rate) * (MIN_RATE_FRACTION * duration.as_secs_f64() - TOLERATED_STALL_SECONDS);
        (messages as u64 * self.shape.deliveries_per_message()).max(1)
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (publishers, subscribers) = (format_count(self.publishers), format_count(self.subscriber_count()));
        let pairs = if self.publishers == 1 { "pair" } else { "pairs" };
        match self.shape {
            Topology::Pairs => write!(formatter, "{publishers} {pairs}"),
            Topology::Dashboard => write!(formatter, "{publishers} {pairs} and a subscriber of #"),
            Topology::FanIn | Topology::FanOut { .. } => write!(formatter, "{publishers} to {subscribers}"),
            Topology::Shared { .. } => write!(formatter, "{publishers} to a shared group of {subscribers}"),
        }?;
        let sessions = if self.has_persistent_sessions { ", persistent" } else { "" };
        write!(formatter, "{sessions}, QoS {}, {} B, ", self.qos, format_count(self.payload_bytes as u32))?;
        match self.pace {
            Pace::InFlight(window) => write!(formatter, "{window} in flight"),
            Pace::PerSecond(rate) => write!(formatter, "{} messages/s", format_count(rate)),
        }
    }
}
