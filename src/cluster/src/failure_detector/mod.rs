//! Exchanges heartbeats, feeds the [health model](crate::health), and starts the elections that the model asks for. Shard groups
//! send few heartbeats of their own, so this module detects their dead leaders.
//!
//! | file | what it does |
//! | --- | --- |
//! | `monitor` | [`HealthMonitor`]: gathers the inputs of the model, for all other tasks |
//! | `heartbeats`, `report_codec` | send and answer heartbeats |
//! | `storage` | the part of a heartbeat that is about disk space and lost data |
//! | `checks` | acts on the decisions of the model |

mod checks;
mod heartbeats;
pub(crate) mod monitor;
mod report_codec;
mod storage;

use crate::cluster_time::ClusterTime;
use crate::failure_detector::monitor::HealthMonitor;
use crate::health::election_schedule::ElectionSchedule;
use crate::rpc::RpcClient;
use nightjar_base::NodeId;
use nightjar_store::WriteLimit;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// The task that exchanges heartbeats with the other nodes. It is the only writer of the [`HealthMonitor`].
pub(crate) struct FailureDetector {
    health: Arc<HealthMonitor>,
    time: Arc<ClusterTime>,
    rpc_client: Arc<dyn RpcClient>,
    elections: Mutex<ElectionSchedule>,
    heartbeat_requested: Notify,
    /// The last allowance that each other node has reported.
    write_limits: Mutex<BTreeMap<NodeId, WriteLimit>>,
}

impl FailureDetector {
    pub(crate) fn new(health: Arc<HealthMonitor>, time: Arc<ClusterTime>, rpc_client: Arc<dyn RpcClient>) -> Self {
        Self {
            health,
            time,
            rpc_client,
            elections: Mutex::default(),
            write_limits: Mutex::default(),
            heartbeat_requested: Notify::new(),
        }
    }

    /// Starts a round of heartbeats at once.
    pub(crate) fn request_heartbeat_round(&self) {
        self.heartbeat_requested.notify_one();
    }
}
