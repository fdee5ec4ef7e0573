//! Scripted scenarios with a degraded node. A scenario that names a safeguard also runs without it, and must then fail.

mod clocks;
mod large_messages;
mod live_messages;
mod repairs;
mod shortages;
mod slow_links;
mod voters;

use crate::simulation::node::SimulatedNode;
use crate::simulation::scenarios::{node, scenario_profile};
use crate::simulation::world::{FaultProfile, World};
use nightjar_base::ShardId;
use nightjar_mqtt::{Message, ReasonCode};
use nightjar_platform::task;
use nightjar_shard::Op;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const REDIRECTED: Option<ReasonCode> = Some(ReasonCode::UseAnotherServer);

fn is_ready(node: &SimulatedNode) -> bool {
    node.member.status().unready_or_short().is_none()
}

fn shard_voters(node: &SimulatedNode, shard: u16) -> BTreeSet<u64> {
    node.groups().unwrap().get(ShardId(shard)).unwrap().members().voters.into_iter().collect()
}

/// Waits long enough for the leader and the three voters of shard 0 to settle. Returns the node indexes of the shard's
/// leader, of its other voters, and of its learners.
async fn wait_for_shard_roles(world: &World) -> (usize, Vec<usize>, Vec<usize>) {
    // Wait until the leaders have moved to their preferred nodes.
    task::sleep(15 * SECOND).await;
    let (ids, first) = (world.node_ids(), node(world, 0));
    let leader = first.groups().unwrap().get(ShardId(0)).unwrap().leader();
    let leader = ids.iter().position(|id| Some(*id) == leader).unwrap();
    let others = (0..ids.len()).filter(|number| *number != leader);
    let (followers, learners): (Vec<_>, _) =
        others.partition(|number| shard_voters(&first, 0).contains(&ids[*number].0));
    assert_eq!(followers.len(), 2);
    (leader, followers, learners)
}

/// Submits a retained message of `bytes` bytes, for which no client waits.
fn submit_retained(node: &SimulatedNode, bytes: usize) {
    let message = Arc::new(Message::new("large", &[], &vec![0; bytes]));
    let retain = Op::Retain { message, now: node.member.node.clock.now() };
    node.store.submit(&mut vec![(node.store.shard_of("large"), retain)], None);
}

/// A profile with enough space for large entries, so that no checkpoint delays them.
fn large_store_profile() -> FaultProfile {
    let journal_budget = 128 << 20;
    let max_cached_log_bytes = 64 << 20;
    let checkpoint_overlay_bytes = 64 << 20;
    FaultProfile { journal_budget, max_cached_log_bytes, checkpoint_overlay_bytes, ..scenario_profile() }
}
