//! Deletes old stream messages and dead letters.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `policy` | Decides how much to delete |
//! | `clock` | Stores the history of the clock |
//! | `limits` | Stores each node's limits, and applies lowered ones after the grace period |
//! | `streams`, `dead_letters` | Delete what the policy decides, and record early deletions |
//! | `status`, `budget` | Report past and pending deletions, and the room for dead letters |
//!
//! In a cluster, only the leader of shard 0 deletes. It uses the stored limits and the condition of all disks, so its
//! own configuration and disk have no special role.

pub(crate) mod budget;
pub(crate) mod clock;
mod dead_letters;
mod limits;
#[cfg(test)]
mod model;
pub(crate) mod policy;
pub(crate) mod status;
mod streams;

use crate::Broker;
use crate::history::dead_letters::BACKGROUND_CHECK_INTERVAL;
use nightjar_base::ShardId;
use nightjar_platform::task;
use std::sync::Arc;

/// The shard that stores the records of this module.
const RECORD_SHARD: ShardId = ShardId(0);

/// The state that one node keeps between its checks. Losing it deletes nothing.
#[derive(Default)]
struct Retention {
    clock: clock::ClockKeeper,
    streams: streams::StreamTrimmer,
    dead_letters: dead_letters::Evictor,
}

pub(crate) async fn run(broker: Arc<Broker>) {
    let mut retention = Retention::default();
    loop {
        retention.check(&broker).await;
        task::sleep(BACKGROUND_CHECK_INTERVAL).await;
    }
}

impl Retention {
    /// Performs one check. After a failure, the next check tries again.
    async fn check(&mut self, broker: &Broker) {
        let cluster = &broker.cluster;
        // A node can have its lease before it knows the cluster time.
        let is_serving = cluster.may_acknowledge() && (cluster.is_standalone() || broker.clock.is_synchronized());
        let is_responsible = is_serving && cluster.leads_shard(RECORD_SHARD);
        if is_serving {
            self.clock.follow(broker);
            if is_responsible {
                let _ = self.clock.save_if_due(broker).await;
            }
            // A new grace period counts on this node's running time, so the other nodes must adopt that time.
            if limits::synchronize(broker, is_responsible).await && is_responsible {
                let _ = self.clock.save(broker).await;
            }
        }
        if is_responsible {
            let is_disk_short = cluster.is_short_of_disk_space(broker.resource_pressure.is_disk_short());
            self.streams.trim_all(broker, is_disk_short).await;
            let _ = self.dead_letters.enforce_limits(broker, is_disk_short).await;
        } else {
            (self.streams, self.dead_letters) = Default::default();
        }
        status::find_pending_deletions(broker).await;
    }
}
