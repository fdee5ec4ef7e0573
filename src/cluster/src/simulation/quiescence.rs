//! Waits until the cluster is quiescent: all faults have ended, all nodes serve clients, have equal replicas and
//! nothing in flight.

use super::check::describe_replica_state;
use super::node::SimulatedNode;
use super::world::World;
use crate::operator::commands::ClusterCommand;
use nightjar_base::ShardId;
use nightjar_broker::ClusterHandle as _;
use nightjar_control::Stage;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// The timeout for each wait in this module.
const WAIT_TIMEOUT_MS: u64 = 60_000;
const POLL_INTERVAL_MS: u64 = 50;

/// Polls `find_missing`, which describes an unmet condition, until it returns `None`. After the timeout, returns the
/// last description as the error.
pub(super) async fn wait_until(mut find_missing: impl FnMut() -> Option<String>) -> Result<(), String> {
    let mut waited = 0;
    while let Some(missing) = find_missing() {
        if waited > WAIT_TIMEOUT_MS {
            return Err(missing);
        }
        task::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
        waited += POLL_INTERVAL_MS;
    }
    Ok(())
}

/// Ends all faults, starts all nodes, and waits until they serve clients.
pub(super) async fn wait_until_serving(world: &Arc<World>) -> Result<(), String> {
    world.heal_network();
    world.release_disks();
    let serving = async {
        loop {
            world.restart_for_repairs().await;
            (0..world.node_count())
                .filter(|number| world.node(*number).is_none())
                .for_each(|number| world.start(number));
            resume_draining_nodes(world).await;
            if describe_node_out_of_service(world).is_none() {
                return;
            }
            task::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
        }
    };
    task::timeout(Duration::from_millis(2 * WAIT_TIMEOUT_MS), serving).await.map_err(|_| {
        let states: Vec<String> = world.running_nodes().iter().map(|node| describe_groups(node)).collect();
        format!("{}:\n    {}", describe_node_out_of_service(world).unwrap_or_default(), states.join("\n    "))
    })
}

fn describe_node_out_of_service(world: &World) -> Option<String> {
    (0..world.node_count()).find_map(|number| match world.node(number) {
        Some(node) if node.member.may_acknowledge() => not_serving_reason(&node),
        Some(node) => Some(format!("{} has no lease: {:?}", node.id, node.member.status().unready())),
        None => Some(format!("node {number} does not start")),
    })
}

/// Resumes the nodes that are still draining, because a `resume` command may have failed during the faults.
async fn resume_draining_nodes(world: &World) {
    for node in world.running_nodes() {
        if node.member.node.control.lock().node(node.id).is_some_and(|node| node.stage() == Stage::Draining) {
            // If the command fails, the next round of polling sends it again.
            let resumed = node.member.command(ClusterCommand::Resume(node.id.to_string()));
            let _ = task::timeout(Duration::from_secs(5), resumed).await;
        }
    }
}

/// Describes a node's view of each group, for a failure report.
pub(super) fn describe_groups(node: &SimulatedNode) -> String {
    let groups = node.groups().into_iter().flat_map(|groups| {
        groups
            .all()
            .map(|group| (group.leader().map(|leader| leader.to_string()), group.progress()))
            .collect::<Vec<_>>()
    });
    let suspected = node.member.running.get().map(|running| running.health.suspected_nodes()).unwrap_or_default();
    format!(
        "{}, lease {}, suspects {suspected:?}, {:?} of {:?} applied: {:?}",
        node.id,
        node.member.may_acknowledge(),
        node.store.applied(),
        node.store.submitted(),
        groups.collect::<Vec<_>>()
    )
}

/// The reason why a node does not serve clients.
pub(super) fn not_serving_reason(node: &SimulatedNode) -> Option<String> {
    let id = node.id;
    if let Some(why) = node.exit_error() {
        return Some(format!("{id} has ended: {why}"));
    }
    if node.store.has_failed() {
        return Some(format!("the store of {id} has failed"));
    }
    let known = node.member.node.control.lock().node(id).map(|node| (node.stage(), node.incarnation()));
    if known != Some((Stage::Active, Some(node.incarnation()))) {
        return Some(format!("{id} is known as {known:?}, and is {:?}", node.incarnation()));
    }
    (!*node.member.readiness().borrow()).then(|| format!("{id} accepts no clients"))
}

/// Waits until nothing is in flight, no session has a connection or a will, and all replicas are equal.
pub(super) async fn wait_until_quiescent(world: &World) -> Result<(), String> {
    wait_until(|| describe_unfinished_work(world)).await
}

fn describe_unfinished_work(world: &World) -> Option<String> {
    let nodes = world.running_nodes();
    let unfinished = nodes.iter().find_map(|node| not_serving_reason(node).or_else(|| describe_in_flight(node)));
    if unfinished.is_some() {
        return unfinished;
    }
    for group in (0..=world.profile.shards).map(ShardId) {
        let all = || nodes.iter().filter_map(|node| node.groups()?.get(group));
        let progress: Vec<_> = all().map(|group| (group.leads(), group.progress())).collect();
        let Some((_, (_, last, _))) = progress.iter().find(|(leads, _)| *leads) else {
            return Some(format!("group {group} has no leader: {progress:?}"));
        };
        let applied_index = |node: &Arc<SimulatedNode>| node.store.applied_state(group).point.index;
        if !nodes.iter().all(|node| applied_index(node) == *last) {
            let indexes: Vec<u64> = nodes.iter().map(applied_index).collect();
            return Some(format!("group {group} is not applied up to the same index: {indexes:?}, {progress:?}"));
        }
    }
    describe_replica_difference(&nodes)
}

fn describe_in_flight(node: &SimulatedNode) -> Option<String> {
    let (submitted, applied) = (node.store.submitted(), node.store.applied());
    if submitted != applied {
        return Some(format!("{} has submitted {submitted:?}, and {applied:?} is applied", node.id));
    }
    (0..node.store.shard_count()).map(ShardId).find_map(|shard| {
        let state = node.store.lock(shard);
        let busy = state.sessions().find(|session| session.attached() || session.will().is_some())?;
        let (attached, will) = (busy.attached(), busy.will().is_some());
        Some(format!("{}, at {}: a connection {attached}, a will {will}", busy.client_id(), node.id))
    })
}

fn describe_replica_difference(nodes: &[Arc<SimulatedNode>]) -> Option<String> {
    let (first, rest) = nodes.split_first()?;
    let expected = describe_replica_state(first);
    for node in rest {
        let found = describe_replica_state(node);
        let differ = expected.lines().zip(found.lines()).find(|(expected, found)| expected != found);
        if let Some((expected, found)) = differ {
            return Some(format!("replicas differ: {} has\n    {expected}\n{} has\n    {found}", first.id, node.id));
        }
        if expected.len() != found.len() {
            return Some(format!("{} has more or less than {}", node.id, first.id));
        }
    }
    None
}
