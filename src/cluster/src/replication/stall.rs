//! A node whose submissions are stuck does without its lease until they are applied.
//!
//! Submissions complete in order. So one that is stuck holds back every later acknowledgement of its node, and the SUBACKs of all
//! nodes, which wait for what those with a lease have routed. Without the lease nobody waits for the node, and its clients are told
//! to use another one.
//!
//! ```text
//! a batch waits for three seconds ─┬─► its shard has no leader ──────────────────────────┬─► stalled
//!                                  ├─► the disks of most of its voters hang ─────────────┤
//!                                  └─► another node leads it, and no other node is late ─┤
//! the store has held publishers back for two seconds, and that of another node does not ─┘
//! ```
//! If other nodes are late too, the leader or all disks are slow, and clients would gain nothing elsewhere.

use crate::failure_detector::{Condition, REPORTED_SINCE_PROTOCOL, is_held_by_disks};
use crate::member::{Member, RunningCluster};
use crate::raft::Group;
use crate::rpc::transfer_time;
use crate::safeguard::Safeguard;
use nightjar_base::millis;
use nightjar_broker::{ClusterHandle as _, Shortage};
use nightjar_control::Node;

/// The time for a batch where disks are fast, in milliseconds: an election, and some more.
const STALLED_AFTER_MS: u64 = 3_000;

/// The time for a batch, in milliseconds.
fn patience_ms(member: &Member, running: &RunningCluster) -> u64 {
    let allowance_ms = running.replicator_state.large_entries.allowance_ms(member.clock.tick());
    STALLED_AFTER_MS + 2 * millis(running.groups.write_time()) + allowance_ms
}

/// Whether a batch has waited for half of its time. So nodes that wait for the same cause know of each other in time.
pub(crate) fn is_late(member: &Member, running: &RunningCluster) -> bool {
    let late_after_ms = patience_ms(member, running) / 2;
    running.replicator_state.awaited_shards().into_iter().any(|(_, waited_ms, _)| waited_ms >= late_after_ms)
}

/// Finds out whether this node is stalled. Call it several times a second.
pub(crate) fn check(member: &Member) {
    let Some(running) = member.running.get().filter(|_| Safeguard::GiveUpWhenStalled.is_on()) else { return };
    let (detector, now) = (&member.failure_detector, member.clock.tick());
    let is_stuck = |group: &Group| match group.leader() {
        Some(leader) if detector.is_reached(leader, now) && !is_held_by_disks(member, group) => {
            leader != member.node && member.protocol() >= REPORTED_SINCE_PROTOCOL && !detector.is_other_late(now)
        }
        _ => true,
    };
    let (patience_ms, mut awaited) = (patience_ms(member, running), running.replicator_state.awaited_shards());
    // Large batches have the time to reach the leader.
    awaited.retain(|(_, waited_ms, bytes)| *waited_ms >= patience_ms + millis(transfer_time(*bytes)));
    let mut groups = awaited.into_iter().filter_map(|(shard, ..)| running.groups.get(shard));
    running.barriers.set_stalled(groups.any(|group| is_stuck(group)) || is_outpaced(member));
}

/// Whether publishers have waited for the store of this node for seconds, and would not at another one.
fn is_outpaced(member: &Member) -> bool {
    let keeps_up = |node: &Node| {
        let condition = member.failure_detector.condition(node.id(), member.clock.tick());
        let takes_messages = |of: Condition| !of.lacks_quorum && !of.is_congested && of.shortage < Shortage::Messages;
        node.is_serving() && condition.is_some_and(takes_messages)
    };
    member.store.congested()
        && member.holds_publishers_back()
        && member.protocol() >= REPORTED_SINCE_PROTOCOL
        && member.control.lock().members().any(keeps_up)
        && Safeguard::GiveUpWhenCongested.is_on()
}
