//! The table of benchmarks. Each row has a name, a load and an optional goal.

use crate::broker::{RaftRole, Setup};
use crate::load::{
    Broadcast, Cluster, History, Interruption, Load, Pace, Queues, Storage, TlsHandshake, Topology, Traffic,
};
use Pace::{InFlight, PerSecond};

/// A benchmark that can be selected by its name or its group.
pub(crate) struct Row {
    pub(crate) group: &'static str,
    pub(crate) name: &'static str,
    pub(crate) load: Load,
    pub(crate) goal: Option<Goal>,
}

/// A performance goal: Nightjar's CPU time in the first part of a load may be at most `max_cpu_ratio` times another
/// broker's.
#[derive(Clone, Copy)]
pub(crate) struct Goal {
    pub(crate) max_cpu_ratio: f64,
    /// The name prefixes of the brokers to compare with.
    pub(crate) baseline_broker_names: &'static [&'static str],
}

/// The label in the results for a single-node broker that serves as the baseline for its own cluster.
pub(crate) const SINGLE_NODE_LABEL: &str = "one node";
/// The group of benchmarks that the argument `all` does not select, because each run can take an hour.
const LONG_RUNNING_GROUP: &str = "long";
const MOSQUITTO: &str = "mosquitto 2.1";
const FLASHMQ: &str = "FlashMQ";
const REPLICATING_BROKERS: &[&str] = &["RabbitMQ", "NATS"];

#[rustfmt::skip]
static BENCHMARKS: &[Row] = &[
    row("light", "churn", Load::Churn { concurrency: 20, handshake: TlsHandshake::None }).with_goal(0.8, &[MOSQUITTO]),
    row("light", "steady", clean_session_traffic(Topology::Pairs, 20, 1, 64, PerSecond(4_000))).with_goal(0.8, &[MOSQUITTO]),
    row("light", "slow-pairs", clean_session_traffic(Topology::Pairs, 2_000, 1, 64, PerSecond(2_000))).with_goal(0.8, &[MOSQUITTO]),
    row("light", "devices", clean_session_traffic(Topology::FanIn, 4_000, 1, 64, PerSecond(2_000))).with_goal(0.8, &[MOSQUITTO]),
    row("light", "one-at-a-time", clean_session_traffic(Topology::Pairs, 1, 1, 64, InFlight(1))).with_goal(0.9, &[MOSQUITTO, FLASHMQ]),
    row("light", "slow-sessions", Load::Traffic(persistent_pairs_traffic(1_000, 1, 64, PerSecond(2_000)))).with_goal(1.5, &[MOSQUITTO]),

    row("full", "pairs-qos0", clean_session_traffic(Topology::Pairs, 20, 0, 16, InFlight(50))).with_goal(0.25, &[FLASHMQ]),
    row("full", "pairs-qos1", clean_session_traffic(Topology::Pairs, 20, 1, 16, InFlight(50))).with_goal(0.25, &[FLASHMQ]),
    // mosquitto disconnects a publisher with more than 20 messages of QoS 2 in flight.
    row("full", "pairs-qos2", clean_session_traffic(Topology::Pairs, 20, 2, 16, InFlight(20))).with_goal(0.35, &[FLASHMQ]),
    row("full", "pairs-qos0-1k", clean_session_traffic(Topology::Pairs, 20, 0, 1024, InFlight(50))).with_goal(0.5, &[FLASHMQ]),
    row("full", "pairs-qos1-1k", clean_session_traffic(Topology::Pairs, 20, 1, 1024, InFlight(50))).with_goal(0.5, &[FLASHMQ]),
    row("full", "pairs-qos2-1k", clean_session_traffic(Topology::Pairs, 20, 2, 1024, InFlight(20))).with_goal(0.5, &[FLASHMQ]),
    row("full", "fan-out-qos0", clean_session_traffic(Topology::FanOut { subscribers: 1_000 }, 1, 0, 64, InFlight(20))),
    row("full", "fan-out-qos1", clean_session_traffic(Topology::FanOut { subscribers: 1_000 }, 1, 1, 64, InFlight(20))),
    row("full", "fan-in", clean_session_traffic(Topology::FanIn, 100, 1, 64, InFlight(10))).with_goal(0.4, &[FLASHMQ]),
    row("full", "shared", clean_session_traffic(Topology::Shared { members: 10 }, 10, 1, 64, InFlight(50))).with_goal(0.4, &[FLASHMQ]),

    row("sessions", "sessions-qos1", Load::Traffic(persistent_pairs_traffic(20, 1, 256, InFlight(50)))).with_goal(1.0, &[FLASHMQ]),
    row("sessions", "sessions-qos2", Load::Traffic(persistent_pairs_traffic(20, 2, 256, InFlight(20)))),
    row("sessions", "away", queues_load(20, 5_000, Interruption::None)),
    row("sessions", "crash", queues_load(10, 2_000, Interruption::Kill)),

    row("topics", "retained", Load::Retained { topics: 100_000 }),
    row("topics", "retained-1m", Load::Retained { topics: 1_000_000 }).with_goal(1.0, &[FLASHMQ]),
    row("topics", "filters", Load::Filters { clients: 1_000 }),

    row("fleet", "idle", Load::Idle),
    row("fleet", "pings-10k", Load::Pings { clients: 10_000 }),
    row("fleet", "pings-50k", Load::Pings { clients: 50_000 }),
    row("fleet", "restart", queues_load(100_000, 1, Interruption::Stop)),
    row("fleet", "tls-full", Load::Churn { concurrency: 20, handshake: TlsHandshake::Full }),
    row("fleet", "tls-resumed", Load::Churn { concurrency: 20, handshake: TlsHandshake::Resumed }),
    row("fleet", "dashboard", clean_session_traffic(Topology::Dashboard, 2_000, 1, 64, PerSecond(2_000))),
    row("fleet", "large", clean_session_traffic(Topology::Pairs, 10, 1, 100_000, InFlight(4))),
    row("fleet", "broadcast", broadcast_load(Setup::Restart, 200_000, 2)),

    row("storage", "refill", Load::Storage(Storage::Refill)),
    row("storage", "backlog", Load::Storage(Storage::Backlog { messages: 50_000 })),
    row("storage", "backlog-restarts", Load::Storage(Storage::Restarts { messages: 1_000_000 })),
    row("storage", "abandoned", Load::Storage(Storage::Abandoned { messages: 2_000_000 })),
    row("storage", "home-qos0", Load::Storage(Storage::Home { qos: 0 })),
    row("storage", "home-qos1", Load::Storage(Storage::Home { qos: 1 })),
    row("storage", "gateway", Load::Storage(Storage::Warm(persistent_pairs_traffic(100, 1, 300, PerSecond(100))))),
    row("storage", "busy-fleet", Load::Storage(Storage::Warm(persistent_pairs_traffic(5_000, 1, 300, PerSecond(5_000))))),
    row("storage", "warm-journal", Load::Storage(Storage::Warm(persistent_pairs_traffic(10, 1, 16_000, InFlight(20))))),
    row("storage", "restart-1m", queues_load(1_000_000, 1, Interruption::Stop)),

    history_row("history-queue", History::Queue { messages: 1_000_000 }),
    history_row("history-stream", History::Stream { messages: 1_000_000, traffic: persistent_pairs_traffic(10, 1, 256, PerSecond(1_000)) }),
    history_row("history-full", History::Full { messages: 2_000_000 }),
    history_row("history-home", History::Home),

    cluster_row("cluster-one-at-a-time", Cluster::Spread(persistent_pairs_traffic(1, 1, 256, InFlight(1)))).with_goal(0.4, REPLICATING_BROKERS),
    // With ten pairs on three nodes, no publisher shares a node with its subscriber.
    cluster_row("cluster-sessions", Cluster::Spread(persistent_pairs_traffic(10, 1, 256, InFlight(50)))).with_goal(0.1, REPLICATING_BROKERS),
    cluster_row("cluster-light", Cluster::Spread(persistent_pairs_traffic(10, 1, 256, PerSecond(25)))),
    cluster_row("cluster-leader", Cluster::At(RaftRole::Leader, persistent_pairs_traffic(1, 1, 256, InFlight(1)))),
    cluster_row("cluster-follower", Cluster::At(RaftRole::Follower, persistent_pairs_traffic(1, 1, 256, InFlight(1)))),
    cluster_row("cluster-slow-disk", Cluster::SlowDisk(persistent_pairs_traffic(10, 1, 256, PerSecond(200)))),
    cluster_row("cluster-churn", Cluster::Churn { concurrency: 1 }),
    cluster_row("cluster-downloads", downloads_load(false)),
    cluster_row("cluster-downloads-clean", downloads_load(true)),
    row("cluster", "cluster-broadcast", broadcast_load(Setup::Cluster, 200_000, 2)),
    row("cluster", "cluster-firmware", Load::Firmware { clients: 300 }),
    row("cluster", "cluster-snapshot", Load::Storage(Storage::Snapshot { messages: 500_000 })),

    row(LONG_RUNNING_GROUP, "weekend", Load::Outage { messages: 20_000_000 }),
    row(LONG_RUNNING_GROUP, "cluster-fleet", broadcast_load(Setup::Replace, 1_000_000, 1)),
];

const fn row(group: &'static str, name: &'static str, load: Load) -> Row {
    Row { group, name, load, goal: None }
}

const fn history_row(name: &'static str, load: History) -> Row {
    row("history", name, Load::History(load))
}

const fn cluster_row(name: &'static str, load: Cluster) -> Row {
    row("cluster", name, Load::Cluster(load))
}

const fn clean_session_traffic(shape: Topology, publishers: u32, qos: u8, size: usize, pace: Pace) -> Load {
    Load::Traffic(Traffic { shape, publishers, qos, payload_bytes: size, pace, has_persistent_sessions: false })
}

const fn persistent_pairs_traffic(pairs: u32, qos: u8, size: usize, pace: Pace) -> Traffic {
    Traffic { shape: Topology::Pairs, publishers: pairs, qos, payload_bytes: size, pace, has_persistent_sessions: true }
}

const fn queues_load(sessions: u32, messages: u32, interruption: Interruption) -> Load {
    Load::Queues(Queues { sessions, messages_per_session: messages, interruption })
}

const fn downloads_load(clean: bool) -> Cluster {
    Cluster::Downloads { clients: 10, clean, traffic: persistent_pairs_traffic(10, 1, 256, PerSecond(100)) }
}

const fn broadcast_load(setup: Setup, sessions: u32, messages: u32) -> Load {
    Load::Broadcast(Broadcast {
        setup,
        sessions,
        messages,
        traffic: persistent_pairs_traffic(10, 1, 256, PerSecond(100)),
    })
}

impl Row {
    const fn with_goal(self, ratio: f64, baselines: &'static [&'static str]) -> Self {
        Self { goal: Some(Goal { max_cpu_ratio: ratio, baseline_broker_names: baselines }), ..self }
    }

    fn is_selected_by(&self, word: &str) -> bool {
        [self.name, self.group].contains(&word)
            || (word == "all" && self.group != LONG_RUNNING_GROUP)
            || (word == "goals" && self.goal.is_some())
    }
}

/// Selects the benchmarks that match any of `words`, without duplicates.
pub(crate) fn select_benchmarks(words: &[String]) -> Result<Vec<&'static Row>, String> {
    if let Some(unknown) = words.iter().find(|word| !BENCHMARKS.iter().any(|row| row.is_selected_by(word))) {
        return Err(format!("`{unknown}` is not a benchmark or group; see --list"));
    }
    Ok(BENCHMARKS.iter().filter(|row| words.iter().any(|word| row.is_selected_by(word))).collect())
}

/// Formats one line for each benchmark, for `--list`.
pub(crate) fn format_benchmark_list() -> String {
    let line = |row: &Row| {
        let goal = row
            .goal
            .map(|goal| format!(". Goal: {} beside {}", goal.max_cpu_ratio, goal.baseline_broker_names.join(" and ")));
        format!("{:9}{:24}{}{}\n", row.group, row.name, row.load, goal.unwrap_or_default())
    };
    BENCHMARKS.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected_names(words: &[&str]) -> Vec<&'static str> {
        let words: Vec<String> = words.iter().map(|word| word.to_string()).collect();
        select_benchmarks(&words).expect("known words").iter().map(|row| row.name).collect()
    }

    #[test]
    fn all_excludes_the_long_runs() {
        assert_eq!(selected_names(&["long"]), ["weekend", "cluster-fleet"]);
        assert_eq!(selected_names(&["all"]).len(), BENCHMARKS.len() - 2);
        assert_eq!(selected_names(&["all", "long"]).len(), BENCHMARKS.len());
    }

    #[test]
    fn each_name_selects_its_row_alone() {
        for row in BENCHMARKS {
            assert_eq!(selected_names(&[row.name]), [row.name]);
        }
    }

    #[test]
    fn a_row_that_is_named_twice_runs_once() {
        assert_eq!(selected_names(&["filters", "topics"]), ["retained", "retained-1m", "filters"]);
    }
}
