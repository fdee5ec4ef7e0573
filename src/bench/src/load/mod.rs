//! The client workloads. Each load validates what it receives, and measures one or more parts of its work.

mod background;
mod batch;
mod broadcast;
mod churn;
mod clients;
mod cluster;
mod downloads;
mod filters;
mod flow;
mod history;
mod in_flight;
mod latency;
mod ledger;
mod meter;
mod outage;
mod pings;
mod queues;
mod retained;
mod schedule;
mod shape;
mod stamp;
mod storage;
mod traffic;
mod visits;

pub(crate) use broadcast::Broadcast;
pub(crate) use churn::TlsHandshake;
pub(crate) use cluster::Cluster;
pub(crate) use history::History;
pub(crate) use meter::Measurement;
pub(crate) use queues::{Interruption, Queues};
pub(crate) use shape::Topology;
pub(crate) use storage::{MAX_REFILL_BYTES, Storage};
pub(crate) use traffic::{Pace, Traffic};

use crate::broker::{Instance, Setup};
use crate::fault::Fault;
use crate::units::format_count;
use meter::Meter;
use std::time::Duration;
use std::{fmt, thread};

/// How long a steady load runs before it is measured.
const WARM_UP: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
pub(crate) enum Load {
    Idle,
    Traffic(Traffic),
    Cluster(Cluster),
    Churn { concurrency: u32, handshake: TlsHandshake },
    Pings { clients: u32 },
    Queues(Queues),
    Storage(Storage),
    History(History),
    Retained { topics: u32 },
    Filters { clients: u32 },
    Broadcast(Broadcast),
    Firmware { clients: u32 },
    Outage { messages: u32 },
}

impl Load {
    /// Runs and measures the load: a steady one for `duration`, any other until it completes. After storing data,
    /// measuring continues for `settle` to include deferred writes.
    pub(crate) fn run(
        self,
        broker: &mut Instance,
        duration: Duration,
        settle: Duration,
    ) -> Result<Vec<Measurement>, Fault> {
        match self {
            Self::Idle => Ok(vec![measure_idle(broker, duration)]),
            Self::Traffic(traffic) => Ok(vec![traffic.run(broker, duration)?]),
            Self::Cluster(cluster) => Ok(vec![cluster.run(broker, duration)?]),
            Self::Churn { concurrency, handshake } => Ok(vec![churn::run(broker, concurrency, handshake, duration)?]),
            Self::Pings { clients } => pings::run(broker, clients, duration),
            Self::Queues(queues) => queues.run(broker, settle),
            Self::Storage(storage) => storage.run(broker, duration, settle),
            Self::History(history) => history.run(broker, duration, settle),
            Self::Retained { topics } => retained::run(broker, topics, settle),
            Self::Filters { clients } => filters::run(broker, clients),
            Self::Broadcast(broadcast) => broadcast.run(broker),
            Self::Firmware { clients } => downloads::measure_firmware_downloads(broker, clients, settle),
            Self::Outage { messages } => outage::run(broker, messages),
        }
    }

    /// Multiplies the number of clients or topics by `factor`. The work per client or topic stays the same. Loads that
    /// store a backlog or record a stream scale their number of messages instead.
    pub(crate) fn scaled(self, factor: f64) -> Self {
        let times = |number: u32| ((f64::from(number) * factor).round() as u32).max(1);
        match self {
            Self::Idle => Self::Idle,
            Self::Traffic(traffic) => Self::Traffic(traffic.scaled(times)),
            Self::Cluster(cluster) => Self::Cluster(cluster.scaled(times)),
            Self::Churn { concurrency, handshake } => Self::Churn { concurrency: times(concurrency), handshake },
            Self::Pings { clients } => Self::Pings { clients: times(clients) },
            Self::Queues(queues) => Self::Queues(Queues { sessions: times(queues.sessions), ..queues }),
            Self::Storage(storage) => Self::Storage(storage.scaled(times)),
            Self::History(history) => Self::History(history.scaled(times)),
            Self::Retained { topics } => Self::Retained { topics: times(topics) },
            Self::Filters { clients } => Self::Filters { clients: times(clients) },
            Self::Broadcast(load) => Self::Broadcast(Broadcast { sessions: times(load.sessions), ..load }),
            Self::Firmware { clients } => Self::Firmware { clients: times(clients) },
            Self::Outage { messages } => Self::Outage { messages: times(messages) },
        }
    }

    /// Scales the load by ten, but leaves a fixed message rate unchanged. A higher rate would batch more messages per
    /// read, and so hide the cost of the additional clients.
    pub(crate) fn scaled_tenfold(self) -> Self {
        match (self, self.scaled(10.0)) {
            (Self::Traffic(once), Self::Traffic(grown)) => Self::Traffic(Traffic { pace: once.pace, ..grown }),
            (Self::Cluster(Cluster::Spread(once) | Cluster::SlowDisk(once)), Self::Cluster(mut grown)) => {
                if let Cluster::Spread(traffic) | Cluster::SlowDisk(traffic) = &mut grown {
                    traffic.pace = once.pace;
                }
                Self::Cluster(grown)
            }
            (_, grown) => grown,
        }
    }

    pub(crate) fn required_setup(self) -> Setup {
        match self {
            Self::Cluster(_) | Self::Firmware { .. } => Setup::Cluster,
            Self::Broadcast(broadcast) => broadcast.setup,
            Self::Outage { .. } => Setup::Bridge,
            Self::History(_) => Setup::Streams,
            Self::Storage(Storage::Snapshot { .. }) => Setup::Replace,
            Self::Churn { handshake: TlsHandshake::Full | TlsHandshake::Resumed, .. } => Setup::Tls,
            Self::Queues(Queues { interruption: Interruption::Stop | Interruption::Kill, .. }) | Self::Storage(_) => {
                Setup::Restart
            }
            _ => Setup::Plain,
        }
    }

    pub(crate) fn needs_slow_disk(self) -> bool {
        matches!(self, Self::Cluster(Cluster::SlowDisk(_)))
    }

    /// The approximate number of concurrent connections.
    pub(crate) fn connection_count(self) -> u64 {
        u64::from(match self {
            Self::Cluster(cluster) => cluster.connection_count(),
            Self::Traffic(traffic) | Self::Storage(Storage::Warm(traffic)) => traffic.connection_count(),
            Self::Churn { concurrency: clients, .. } | Self::Pings { clients } | Self::Filters { clients } => clients,
            Self::Queues(_) => clients::MAX_CONCURRENT_HANDSHAKES,
            Self::Broadcast(broadcast) => broadcast.concurrent_connections() + broadcast.traffic.connection_count(),
            Self::Firmware { clients } => clients,
            Self::Idle | Self::Retained { .. } | Self::Outage { .. } | Self::Storage(_) | Self::History(_) => 0,
        })
    }
}

impl fmt::Display for Load {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Idle => write!(formatter, "no clients"),
            Self::Traffic(traffic) => write!(formatter, "{traffic}"),
            Self::Cluster(cluster) => write!(formatter, "three nodes: {cluster}"),
            Self::Churn { concurrency, handshake } => {
                write!(
                    formatter,
                    "connect, subscribe, publish, leave; {} at once{handshake}",
                    format_count(concurrency)
                )
            }
            Self::Pings { clients } => {
                write!(
                    formatter,
                    "{} connections that ping every {} s",
                    format_count(clients),
                    pings::PING_INTERVAL_SECONDS
                )
            }
            Self::Queues(queues) => write!(formatter, "{queues}"),
            Self::Storage(storage) => write!(formatter, "{storage}"),
            Self::History(history) => write!(formatter, "{history}"),
            Self::Broadcast(broadcast) => write!(formatter, "{broadcast}"),
            Self::Firmware { clients } => {
                let megabytes = downloads::FIRMWARE_SIZE / 1_000_000;
                write!(
                    formatter,
                    "three nodes: {} persistent sessions fetch a retained {megabytes} MB",
                    format_count(clients)
                )
            }
            Self::Outage { messages } => write!(
                formatter,
                "a bridge queues {} × {} B and delivers them after kill -9; memory is the peak",
                format_count(messages),
                outage::PAYLOAD_BYTES
            ),
            Self::Retained { topics } => {
                write!(formatter, "{} retained topics, {} B", format_count(topics), retained::PAYLOAD_BYTES)
            }
            Self::Filters { clients } => {
                write!(formatter, "{} clients with {} filters each", format_count(clients), filters::FILTERS_PER_CLIENT)
            }
        }
    }
}

fn measure_idle(broker: &Instance, duration: Duration) -> Measurement {
    thread::sleep(WARM_UP);
    let meter = Meter::start(broker);
    thread::sleep(duration);
    Measurement { units_per_second: None, ..meter.stop(broker, "second", duration.as_secs_f64()) }
}
