//! Detaches the sessions that were connected to dead processes, which makes their wills due.

use crate::local_node::LocalNode;
use nightjar_base::{IncarnationId, ShardId};
use std::collections::BTreeSet;

/// Detaches the sessions of dead processes in `led_shards`, and makes those shards ignore their late batches.
/// `led_before` has the shards that this node led at the previous call.
pub(super) fn detach_orphaned_sessions(
    local: &LocalNode,
    led_shards: &BTreeSet<ShardId>,
    led_before: &BTreeSet<ShardId>,
) {
    let (fenced, latest): (Vec<IncarnationId>, Vec<IncarnationId>) = {
        let control = local.control.lock();
        let fenced = control.nodes().flat_map(|node| node.past_incarnations().iter().copied()).collect();
        (fenced, control.members().filter_map(|node| node.past_incarnations().last().copied()).collect())
    };
    for &shard in led_shards {
        let is_new = !led_before.contains(&shard);
        let incarnations: BTreeSet<IncarnationId> = {
            let store = local.store.lock(shard);
            let proposed = fenced.iter().filter(|incarnation| store.proposed(incarnation.0) > 0).copied();
            let mut incarnations: BTreeSet<IncarnationId> = proposed.collect();
            // Also fence each node's most recently ended process, even if it never wrote to this shard. That process
            // may still be running, and may send its first batch when it reconnects.
            incarnations.extend(latest.iter().filter(|incarnation| !store.is_fenced(incarnation.0)));
            if is_new {
                // This node has just become the shard's leader. The previous leader may have stopped before it detached
                // the sessions of dead processes.
                let attached = store.connected_sessions().map(|session| IncarnationId(session.incarnation()));
                incarnations.extend(attached.filter(|incarnation| fenced.contains(incarnation)));
            }
            incarnations
        };
        for incarnation in incarnations {
            local.submit_fence_ops(incarnation, std::iter::once(shard));
        }
    }
}
