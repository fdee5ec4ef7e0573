//! Exchanges heartbeats, feeds the [health model](crate::health), and starts the elections that it asks for. Shard groups send few
//! heartbeats of their own, so this module detects their dead leaders.
//!
//! | file | what it does |
//! | --- | --- |
//! | `heartbeats`, `report_codec` | send and answer heartbeats |
//! | `snapshot` | gathers the inputs of the model |
//! | `checks` | acts on its decisions |

mod checks;
pub(crate) mod heartbeats;
mod report_codec;
pub(crate) mod snapshot;

use crate::health::election_schedule::ElectionSchedule;
use crate::health::peers::Peers;
use crate::health::slow_leader::SlowLeader;
use crate::health::stall::CheckpointLag;
use crate::health::timeouts::{Timeouts, UNREADY_MS};
use nightjar_base::{NodeId, Tick, millis};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Notify;

/// The state of the health model on one node.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    pub(crate) peers: Mutex<Peers>,
    elections: Mutex<ElectionSchedule>,
    slow_leader: Mutex<SlowLeader>,
    checkpoint_lag: Mutex<CheckpointLag>,
    /// Since when some shard has no leader that can commit.
    leaderless_since: Mutex<Option<Tick>>,
    check: Notify,
}

impl FailureDetector {
    /// For node `own`, which sends a heartbeat to every other node once in `heartbeat`.
    pub(crate) fn new(own: NodeId, heartbeat: Duration) -> Self {
        let timeouts = Timeouts { heartbeat: millis(heartbeat), ..Timeouts::default() };
        let peers = Mutex::new(Peers::new(own, timeouts.suspect()));
        let (elections, slow_leader, checkpoint_lag, leaderless_since, check) = Default::default();
        Self { peers, elections, slow_leader, checkpoint_lag, leaderless_since, check }
    }

    /// Starts a round of heartbeats at once.
    pub(crate) fn check_now(&self) {
        self.check.notify_one();
    }

    /// Whether some shard has had no working leader for a while.
    pub(crate) fn has_leaderless_shard(&self, now: Tick) -> bool {
        self.leaderless_since.lock().is_some_and(|since| now.since(since) >= UNREADY_MS)
    }
}
