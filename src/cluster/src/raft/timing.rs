//! Heartbeats, elections and log compaction: the settings of openraft.

use nightjar_base::millis;
use openraft::Config;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The shortest Raft heartbeat interval. openraft waits three quarters of the interval for a response, and a leader
/// without responses rejects proposals. This value covers every round-trip time at which leases work.
pub(super) const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(150);

/// Builds openraft's configuration.
pub(super) fn raft_config(timing: RaftTiming) -> Arc<Config> {
    let heartbeat = millis(timing.heartbeat.max(MIN_HEARTBEAT_INTERVAL));
    let election_timeout = millis(timing.election_timeout.max(MIN_HEARTBEAT_INTERVAL * 5 / 2));
    let config = Config {
        cluster_name: "nightjar".to_owned(),
        heartbeat_interval: heartbeat,
        heartbeat_min_interval: Some(heartbeat),
        election_timeout_min: election_timeout,
        election_timeout_max: election_timeout * 5 / 3,
        install_snapshot_timeout: 300_000,
        max_payload_entries: 256,
        replication_lag_threshold: u64::MAX,
        snapshot_policy: openraft::SnapshotPolicy::Never,
        // Leave purging to `Group::compact`. With a lower value, openraft would purge on its own after each snapshot,
        // including entries that `compact` keeps.
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        enable_pre_vote: Some(true),
        // The leader sends lost entries again. `LogTrust` keeps their loss from affecting an election.
        allow_log_reversion: Some(true),
        enable_leader_restore: Some(false),
        // The delay before retrying a follower that has answered with an error.
        backoff: Some("20ms".to_owned()),
        ..Config::default()
    };
    Arc::new(config.validate().expect("the settings' own bounds keep an election above two heartbeats"))
}

/// The sync time of the cluster's slowest disk, from which timeouts are derived.
#[derive(Debug, Default)]
pub(super) struct DiskTiming {
    /// The sync time, in milliseconds.
    sync_ms: AtomicU32,
}

/// The minimum time allowed for an election.
const MIN_ELECTION_TIME: Duration = Duration::from_millis(500);
/// The maximum time allowed for a write. A slower disk may never respond.
const MAX_WRITE_TIME: Duration = Duration::from_secs(10);
/// The sync time from which a disk counts as slow. On a slow disk, waiting for the previous batch costs more time than
/// larger batches save in CPU time.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(8);
/// The number of disk syncs that one replicated write can take: the leader and a follower write in turn, and each may
/// first wait for a sync in progress.
const SYNCS_PER_WRITE: u32 = 4;

impl DiskTiming {
    pub(super) fn set_sync_ms(&self, sync_ms: u32) {
        self.sync_ms.store(sync_ms, Ordering::Relaxed);
    }

    /// The sync time of the cluster's slowest disk. `None` if all disks are fast.
    pub(super) fn sync_time_if_slow(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.sync_ms.load(Ordering::Relaxed).into()))
            .filter(|sync| *sync >= SLOW_SYNC_THRESHOLD)
    }

    /// The time allowed for the leader and then a follower to write an entry to disk.
    pub(super) fn replicated_write_timeout(&self) -> Duration {
        let sync = Duration::from_millis(self.sync_ms.load(Ordering::Relaxed).into());
        (sync * SYNCS_PER_WRITE).min(MAX_WRITE_TIME)
    }

    /// The time allowed for an election, in which the candidate and then the other voters save their votes.
    pub(super) fn election_time_allowed(&self) -> Duration {
        self.replicated_write_timeout().max(MIN_ELECTION_TIME)
    }

    /// The time allowed for a leadership transfer, until the former leader learns of its successor. A transfer takes
    /// three replicated writes: the log, the votes and the result.
    pub(super) fn leadership_transfer_timeout(&self) -> Duration {
        (3 * self.replicated_write_timeout()).max(MIN_ELECTION_TIME)
    }
}

/// The factor by which the heartbeat interval of shard groups exceeds that of the control group. Shard groups need few
/// heartbeats, because the failure detector finds their dead leaders.
const SHARD_HEARTBEAT_FACTOR: u32 = 20;

/// The timing of Raft heartbeats and elections, and the number of log entries to retain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// The interval of a leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum time without a heartbeat before a member starts an election; the maximum is two thirds longer. The
    /// failure detector finds dead leaders earlier. This is also the timeout for a vote, which needs a sync.
    pub election_timeout: Duration,
    /// The number of applied entries to keep for followers. A follower that lags more may need a snapshot.
    pub kept_entries: u64,
}

impl RaftTiming {
    /// Derives the timing of shard groups. They send fewer heartbeats, because the failure detector finds their dead
    /// leaders.
    #[must_use]
    pub(crate) fn for_shards(self) -> Self {
        Self {
            heartbeat: self.heartbeat * SHARD_HEARTBEAT_FACTOR,
            election_timeout: self.election_timeout.max(self.heartbeat * SHARD_HEARTBEAT_FACTOR * 5 / 2),
            ..self
        }
    }
}

impl Default for RaftTiming {
    /// Returns the default timing. Its heartbeat interval gives a failover in less than two seconds, and its election
    /// timeout allows for disk syncs of two seconds.
    fn default() -> Self {
        Self { heartbeat: Duration::from_millis(400), election_timeout: Duration::from_secs(8), kept_entries: 1_000 }
    }
}
