//! A node whose submissions are stuck does without its lease until they are applied.
//!
//! Submissions complete in order. So one that is stuck holds back every later acknowledgement of its node, and the SUBACKs of all
//! nodes, which wait for what those with a lease have routed. Without the lease nobody waits for the node, and its clients are told
//! to use another one.
//!
//! ```text
//! a batch waits for three seconds ─┬─► its shard has no leader, or none with a majority ─┬─► stalled
//!                                  ├─► the disks of most of its voters hang ─────────────┤
//!                                  ├─► this node leads it, and most voters are behind ───┤
//!                                  └─► another node leads it, and few others are late ───┤
//! checkpoints lag for two seconds, and those of another node have not for a while ───────┘
//! ```
//! If the leader or most nodes are late too, the leader or all disks are slow, and clients would gain nothing elsewhere. A
//! leader that they wait for is replaced.

use crate::failure_detector::{REPORTED_SINCE_PROTOCOL, is_held_by_disks};
use crate::member::{Member, RunningCluster};
use crate::raft::Group;
use crate::rpc::transfer_time;
use crate::safeguard::Safeguard;
use nightjar_base::{ShardId, Tick, millis};
use nightjar_broker::{ClusterHandle as _, Shortage};
use nightjar_control::Node;
use std::collections::BTreeSet;

/// The time for a batch where disks are fast, in milliseconds: an election, and some more.
const STALLED_AFTER_MS: u64 = 3_000;
/// The time for which checkpoints may lag without a break, in milliseconds.
const LAGGING_AFTER_MS: u64 = 2_000;
/// The time after that for which a node does not count as one that keeps up, in milliseconds. Where all are overloaded, their
/// checkpoints take turns.
const LAG_REMEMBERED_MS: u64 = 30_000;

/// Why a node does without its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    Submissions,
    Checkpoints,
}

/// When the checkpoints of this node held publishers back.
#[derive(Debug, Default)]
pub(crate) struct CheckpointLag {
    since: Option<Tick>,
    last: Option<Tick>,
}

impl CheckpointLag {
    /// Records whether they do now. Returns whether they have for too long.
    fn observe(&mut self, lags: bool, now: Tick) -> bool {
        self.since = lags.then(|| self.since.unwrap_or(now));
        self.last = if lags { Some(now) } else { self.last };
        self.since.is_some_and(|since| now.since(since) >= LAGGING_AFTER_MS)
    }

    pub(crate) fn is_recent(&self, now: Tick) -> bool {
        self.last.is_some_and(|last| now.since(last) < LAG_REMEMBERED_MS)
    }
}

/// The time for a batch, in milliseconds.
fn patience_ms(member: &Member, running: &RunningCluster) -> u64 {
    let allowance_ms = running.replicator_state.large_entries.allowance_ms(member.clock.tick());
    STALLED_AFTER_MS + 2 * millis(running.groups.write_time()) + allowance_ms
}

/// The shards for which a batch has waited for half of its time. So nodes that wait for the same cause know of each other in time.
pub(crate) fn late_shards(member: &Member, running: &RunningCluster) -> BTreeSet<ShardId> {
    let (late_after_ms, awaited) = (patience_ms(member, running) / 2, running.replicator_state.awaited_shards());
    awaited.into_iter().filter(|(_, waited_ms, _)| *waited_ms >= late_after_ms).map(|(shard, ..)| shard).collect()
}

/// Finds out whether this node is stalled. Call it several times a second.
pub(crate) fn check(member: &Member) {
    let Some(running) = member.running.get().filter(|_| Safeguard::GiveUpWhenStalled.is_on()) else { return };
    let (detector, now) = (&member.failure_detector, member.clock.tick());
    let is_stuck = |group: &Group| match group.leader() {
        Some(leader) if detector.is_led(group, now) && !is_held_by_disks(member, group) => {
            if leader == member.node {
                !detector.is_followed(group, now)
            } else {
                member.protocol() >= REPORTED_SINCE_PROTOCOL && !detector.is_late_with_others(leader, now)
            }
        }
        _ => true,
    };
    let (patience_ms, mut awaited) = (patience_ms(member, running), running.replicator_state.awaited_shards());
    // Large batches have the time to reach the leader.
    awaited.retain(|(_, waited_ms, bytes)| *waited_ms >= patience_ms + millis(transfer_time(*bytes)));
    let mut groups = awaited.into_iter().filter_map(|(shard, ..)| running.groups.get(shard));
    let lags = running.barriers.checkpoint_lag.lock().observe(member.store.is_behind_with_checkpoints(), now);
    let stall = if lags && does_other_keep_up(member) {
        Some(Stall::Checkpoints)
    } else {
        groups.any(|group| is_stuck(group)).then_some(Stall::Submissions)
    };
    running.barriers.set_stall(stall);
}

/// Whether another node would take the messages of publishers without holding them back.
fn does_other_keep_up(member: &Member) -> bool {
    let keeps_up = |node: &Node| {
        let condition = member.failure_detector.condition(node.id(), member.clock.tick());
        node.is_serving() && condition.is_some_and(|of| of.is_well() && of.shortage < Shortage::Messages)
    };
    member.protocol() >= REPORTED_SINCE_PROTOCOL
        && member.control.lock().members().any(keeps_up)
        && Safeguard::GiveUpWhenCheckpointsLag.is_on()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_lag_for_too_long_without_a_break_and_that_is_remembered() {
        let mut lag = CheckpointLag::default();
        assert!(!lag.is_recent(Tick(0)));
        let seen = [(true, 0), (false, 1_900), (true, 2_000), (true, 3_999), (true, 4_000), (false, 4_400)];
        assert_eq!(seen.map(|(lags, now)| lag.observe(lags, Tick(now))), [false, false, false, false, true, false]);
        assert!(lag.is_recent(Tick(3_999 + LAG_REMEMBERED_MS)) && !lag.is_recent(Tick(4_000 + LAG_REMEMBERED_MS)));
    }
}
