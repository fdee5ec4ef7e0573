//! Transfers the groups that this node leads to the voters that the [ranking](crate::health::leadership) prefers.

use crate::failure_detector::monitor::{HealthMonitor, group_health};
use crate::health::leadership::LeadershipTransfer;
use crate::local_node::LocalNode;
use crate::raft::{Group, GroupError, Groups, Leadership};
use futures_util::future::join_all;
use nightjar_base::{NodeId, ShardId, Tick};
use nightjar_platform::task::{self, Task};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of entries by which a preferred voter may lag and still receive the leadership.
const MAX_LAG_ENTRIES: u64 = 256;

/// Transfers the leadership of all groups that this node leads, because it is shutting down.
pub(super) async fn transfer_all_leaderships(local: &LocalNode, groups: &Groups, monitor: &HealthMonitor) {
    let view = monitor.health_snapshot();
    let transfers = groups.all().filter(|group| group.leads()).filter_map(|group| {
        let successor = group_health(&view, &local.control.lock(), group).best_successor()?;
        Some(group.transfer_leadership(successor))
    });
    // If a transfer fails, an election finds the next leader.
    join_all(transfers.collect::<Vec<_>>()).await;
}

/// Starts a leadership transfer once another voter has been the better leader for long enough.
#[derive(Debug, Default)]
pub(super) struct LeaderBalancer {
    /// The pending leadership transfer of each group, as the time at which it was first wanted, the leadership at that
    /// time, and whether it is urgent.
    wanted_transfers: BTreeMap<ShardId, (Tick, (Leadership, bool))>,
    running_transfers: BTreeMap<ShardId, Task<Result<(), GroupError>>>,
}

impl LeaderBalancer {
    /// Starts the leadership transfers that are due. Each transfer interrupts its group, so transfers that are not
    /// urgent run one at a time.
    pub(super) fn rebalance(&mut self, local: &LocalNode, groups: &Groups, monitor: &HealthMonitor) {
        let view = monitor.health_snapshot();
        let timeouts = monitor.timeouts();
        let now = local.clock.tick();
        let control = local.control.lock();
        let wanted_before = std::mem::take(&mut self.wanted_transfers);
        self.running_transfers.retain(|_, transfer| !transfer.is_finished());
        for group in groups.all().filter(|group| group.leads()) {
            let id = group.id();
            let health = group_health(&view, &control, group);
            let Some(transfer) = health.wanted_transfer(timeouts).filter(|_| !self.running_transfers.contains_key(&id))
            else {
                continue;
            };
            let LeadershipTransfer { to, is_urgent } = transfer;
            let reason = (health.leadership, is_urgent);
            let since = wanted_before.get(&id).filter(|(_, before)| *before == reason).map_or(now, |(since, _)| *since);
            let may_start = is_urgent || self.running_transfers.is_empty() && !is_lagging(group, to);
            if !may_start || now.since(since) < transfer.delay_ms(timeouts) {
                self.wanted_transfers.insert(id, (since, reason));
                continue;
            }
            let name = control.node(to).map(|node| &**node.name());
            tracing::info!(group = id.0, to = name, urgent = is_urgent, "transferring leadership");
            let group = Arc::clone(group);
            self.running_transfers.insert(id, task::spawn(async move { group.transfer_leadership(to).await }));
        }
    }
}

fn is_lagging(group: &Group, follower: NodeId) -> bool {
    let (_, last, _) = group.progress();
    group.lagging_followers().iter().any(|(node, index)| *node == follower && index + MAX_LAG_ENTRIES < last)
}
