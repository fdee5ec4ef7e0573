//! The workloads for a three-node cluster. They also count disk syncs and measure PUBACK latency.

use super::churn::{self, TlsHandshake};
use super::meter::Measurement;
use super::traffic::{Pace, Traffic};
use super::{Load, downloads};
use crate::broker::{Instance, RaftRole, slow_disk};
use crate::fault::Fault;
use crate::units::format_count;
use std::fmt;
use std::time::Duration;

/// The warm-up time at full load, as a multiple of the measured time, so that a short trial run stays short.
const FULL_LOAD_WARM_UP_FACTOR: u32 = 16;
const MAX_WARM_UP: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(crate) enum Cluster {
    /// Traffic with clients on all nodes.
    Spread(Traffic),
    /// Traffic with all clients connected to one node, which has the given Raft role.
    At(RaftRole, Traffic),
    /// Like `Spread`, but the broker's disk syncs are delayed.
    SlowDisk(Traffic),
    /// Clean sessions that connect, subscribe, publish and disconnect.
    Churn { concurrency: u32 },
    /// Like `Spread`, while other clients fetch a large message.
    Downloads { clients: u32, clean: bool, traffic: Traffic },
}

impl Cluster {
    pub(super) fn run(self, broker: &mut Instance, duration: Duration) -> Result<Measurement, Fault> {
        broker.measures_disk = true;
        broker.direct_clients_to(if let Self::At(role, _) = self { Some(role) } else { None })?;
        match self {
            Self::Spread(traffic) | Self::At(_, traffic) | Self::SlowDisk(traffic) => {
                // Warm up for longer only at full load, because only then does the broker's journal grow.
                let factor = if matches!(traffic.pace, Pace::InFlight(2..)) { FULL_LOAD_WARM_UP_FACTOR } else { 1 };
                let (network, flow) = traffic.connect(broker)?;
                let warm_up = MAX_WARM_UP.min(duration * factor);
                traffic.measure(broker, network, flow.with_acknowledgement_timing(), warm_up, duration)
            }
            Self::Churn { concurrency } => churn::run(broker, concurrency, TlsHandshake::None, duration),
            Self::Downloads { clients, clean, traffic } => downloads::run(broker, clients, clean, traffic),
        }
    }

    pub(super) fn scaled(self, times: impl Fn(u32) -> u32) -> Self {
        match self {
            Self::Spread(traffic) => Self::Spread(traffic.scaled(times)),
            Self::At(role, traffic) => Self::At(role, traffic.scaled(times)),
            Self::SlowDisk(traffic) => Self::SlowDisk(traffic.scaled(times)),
            Self::Churn { concurrency } => Self::Churn { concurrency: times(concurrency) },
            Self::Downloads { clients, clean, traffic } => Self::Downloads { clients: times(clients), clean, traffic },
        }
    }

    pub(super) fn connection_count(self) -> u32 {
        match self {
            Self::Spread(traffic) | Self::At(_, traffic) | Self::SlowDisk(traffic) => traffic.connection_count(),
            Self::Churn { concurrency } => concurrency,
            Self::Downloads { clients, traffic, .. } => clients + traffic.connection_count(),
        }
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Spread(traffic) => write!(formatter, "{traffic}"),
            Self::At(RaftRole::Leader, traffic) => write!(formatter, "{traffic}; at the leader"),
            Self::At(RaftRole::Follower, traffic) => write!(formatter, "{traffic}; at a follower"),
            Self::SlowDisk(traffic) => {
                write!(formatter, "{traffic}; syncs delayed by {} ms", slow_disk::SYNC_DELAY.as_millis())
            }
            Self::Churn { concurrency } => {
                write!(formatter, "{}", Load::Churn { concurrency, handshake: TlsHandshake::None })
            }
            Self::Downloads { clients, clean, traffic } => {
                let kind = if clean { "clean" } else { "persistent" };
                write!(
                    formatter,
                    "{traffic}; {} {kind} sessions fetch {} MB each",
                    format_count(clients),
                    downloads::LARGE_DOWNLOAD_BYTES / 1_000_000
                )
            }
        }
    }
}
