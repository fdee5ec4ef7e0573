//! Wakes followers to which replication has stopped. openraft may send nothing to a follower that was unreachable,
//! until there is a new entry. If a follower lags and makes no progress, its leader appends an empty entry.

use crate::raft::{Group, Groups};
use bytes::Bytes;
use nightjar_base::{NodeId, ShardId};
use nightjar_control::{Control, ControlOp, Node};
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The number of checks without progress after which a follower counts as stalled.
const CHECKS_UNTIL_STALLED: u32 = 3;

/// The followers that lag, each with its last replicated index and the number of checks since that index changed.
#[derive(Debug, Default)]
pub(super) struct StalledFollowers(BTreeMap<(ShardId, NodeId), (u64, u32)>);

impl StalledFollowers {
    /// Checks the followers of all groups that this node leads, and appends an empty entry to each group with a stalled
    /// follower.
    pub(super) fn wake_stalled_followers(&mut self, groups: &Groups, control: &Mutex<Control>) {
        let mut lagging = BTreeMap::new();
        let down_or_gone = down_or_gone(&control.lock());
        for group in groups.all().filter(|group| group.leads()) {
            let mut is_stalled = false;
            for (node, index) in group.lagging_followers().into_iter().filter(|(node, _)| !down_or_gone.contains(node))
            {
                let previous = self.0.get(&(group.id(), node)).filter(|(last_index, _)| *last_index == index);
                let checks = previous.map_or(1, |(_, checks)| checks + 1);
                is_stalled |= checks.is_multiple_of(CHECKS_UNTIL_STALLED);
                lagging.insert((group.id(), node), (index, checks));
            }
            if is_stalled {
                let is_control = group.id() == groups.control().id();
                let entry = if is_control { no_op_entry(&control.lock()) } else { Bytes::new() };
                drop(task::spawn(propose_wake_up_entry(Arc::clone(group), entry)));
            }
        }
        self.0 = lagging;
    }
}

async fn propose_wake_up_entry(group: Arc<Group>, entry: Bytes) {
    // A failure needs no retry, because the next leader also checks for stalled followers.
    let _ = group.propose(entry).await;
}

/// The nodes that are down or removed. Replication to them is expected to make no progress.
fn down_or_gone(control: &Control) -> BTreeSet<NodeId> {
    control.nodes().filter(|node| node.incarnation().is_none()).map(Node::id).collect()
}

/// A control operation that has no effect, whatever is committed before it. Shards use an empty entry instead.
fn no_op_entry(control: &Control) -> Bytes {
    ControlOp::ProtocolRaised { to: control.protocol() }.encode().unwrap_or_default().into()
}
