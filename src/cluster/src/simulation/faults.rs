//! Random faults: partitions, delays, lost and repeated requests, crashes with lost writes, changes of leaders, drained
//! nodes, pauses, CPU throttling, wrong clocks, other queue limits, checkpoints and compactions, full
//! disks, damaged records and older copies of a node.

use super::injected_faults::InjectedFault;
use super::world::World;
use crate::operator::commands::ClusterCommand;
use crate::raft::Group;
use crate::rpc::LinkConditions;
use nightjar_base::{NodeId, ShardId, Wall};
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The timeout for a command that needs a quorum.
const OPERATOR_COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// Injects `steps` faults, one after the other.
pub(super) async fn inject_faults(world: &World, steps: u64, random: &mut Random) {
    for _ in 0..steps {
        task::sleep(Duration::from_millis(20 + random.below(500))).await;
        world.restart_for_repairs().await;
        inject_random_fault(world, random).await;
    }
}

async fn inject_random_fault(world: &World, random: &mut Random) {
    match random.below(35) {
        0 => isolate_random_node(world, random),
        1 => cut_one_direction(world, random),
        2 => partition_network(world, random),
        3 => flap_link(world, random).await,
        4 | 5 => {
            world.history.record_event(|| "all faults have ended".to_owned());
            world.heal_network();
            world.release_disks();
        }
        6 | 7 => degrade_links(world, random),
        8..=11 => crash_random_node(world, random).await,
        12 => crash_all_nodes(world, random).await,
        13..=15 => restart_random_node(world, random),
        16 | 17 => transfer_leadership(world, random).await,
        18 => drain_random_node(world, random).await,
        19 => request_checkpoint(world, random),
        20 => compact_random_log(world, random).await,
        21 => stop_random_node(world, random).await,
        22 if !world.profile.clocks_agree => shift_random_clock(world, random),
        23 | 24 if world.profile.queue_overflow.is_some() => world.change_queue_limits(random),
        25 => world.pause(random_node_index(world, random), Duration::from_millis(random.below(4_000))).await,
        26 => world.throttle(random_node_index(world, random), 0, random.below(20)).await,
        27 | 28 => world.fill_disk(random_node_index(world, random), random.below(2) * random.below(300_000)),
        29 if world.fault != InjectedFault::LostLog => world.save_image(random_node_index(world, random)),
        30..=33 => lose_data(world, random).await,
        _ => task::sleep(Duration::from_millis(random.below(3_000))).await,
    }
}

fn random_node_index(world: &World, random: &mut Random) -> usize {
    random.below(world.node_count() as u64) as usize
}

fn random_node_pair(world: &World, random: &mut Random) -> (NodeId, NodeId) {
    let ids = world.node_ids();
    let from = random_node_index(world, random);
    let to = (from + 1 + random.below(ids.len() as u64 - 1) as usize) % ids.len();
    (ids[from], ids[to])
}

fn isolate_random_node(world: &World, random: &mut Random) {
    let ids = world.node_ids();
    let isolated = ids[random_node_index(world, random)];
    let direction = random.below(3);
    world.history.record_event(|| {
        format!("{isolated} is cut off ({})", ["both ways", "it is not heard", "it hears nothing"][direction as usize])
    });
    for other in ids.iter().filter(|other| **other != isolated) {
        if direction != 2 {
            world.network.cut(isolated, *other);
        }
        if direction != 1 {
            world.network.cut(*other, isolated);
        }
    }
}

fn cut_one_direction(world: &World, random: &mut Random) {
    let (from, to) = random_node_pair(world, random);
    world.history.record_event(|| format!("{from} does not reach {to}"));
    world.network.cut(from, to);
}

fn partition_network(world: &World, random: &mut Random) {
    let ids = world.node_ids();
    let side: BTreeSet<NodeId> = ids.iter().copied().filter(|_| random.below(2) == 0).collect();
    world.history.record_event(|| format!("{side:?} are apart from the rest"));
    for from in &ids {
        for to in ids.iter().filter(|to| side.contains(from) != side.contains(to)) {
            world.network.cut(*from, *to);
        }
    }
}

async fn flap_link(world: &World, random: &mut Random) {
    let (from, to) = random_node_pair(world, random);
    world.history.record_event(|| format!("the link from {from} to {to} comes and goes"));
    for _ in 0..3 + random.below(6) {
        world.network.cut(from, to);
        task::sleep(Duration::from_millis(5 + random.below(80))).await;
        world.network.restore(from, to);
        task::sleep(Duration::from_millis(5 + random.below(80))).await;
    }
}

fn degrade_links(world: &World, random: &mut Random) {
    let (shortest, range) = (random.below(30), random.below(120));
    let conditions = LinkConditions {
        delay: (Duration::from_millis(shortest), Duration::from_millis(shortest + range)),
        loss: [0.0, 0.05, 0.3][random.below(3) as usize],
        duplicate: [0.0, 0.2][random.below(2) as usize],
        bytes_per_second: [0, 0, 20_000][random.below(3) as usize],
    };
    let everywhere = random.below(2) == 0;
    let link = random_node_pair(world, random);
    world
        .history
        .record_event(|| format!("weather: {conditions:?} {}", if everywhere { "everywhere" } else { "on one way" }));
    let ids = world.node_ids();
    for from in &ids {
        for to in ids.iter().filter(|to| *to != from) {
            if everywhere || link == (*from, *to) {
                world.set_conditions(*from, *to, conditions);
            }
        }
    }
}

async fn crash_random_node(world: &World, random: &mut Random) {
    let number = random_node_index(world, random);
    world.crash(number, random).await;
    if random.below(3) == 0 {
        // Restart the node before the other nodes have noticed the crash.
        world.start(number);
    }
}

async fn lose_data(world: &World, random: &mut Random) {
    let number = random_node_index(world, random);
    let is_lost = match random.below(2) {
        0 => world.damage_last_record(number, random).await,
        _ => world.return_to_image(number).await,
    };
    if is_lost && random.below(2) == 0 {
        // The dangerous case: another node with the lost entries is gone when this one returns.
        crash_random_node(world, random).await;
    }
    if is_lost && world.node(number).is_none() {
        world.start(number);
    }
}

async fn crash_all_nodes(world: &World, random: &mut Random) {
    world.history.record_event(|| "the power goes off everywhere".to_owned());
    for number in 0..world.node_count() {
        world.crash(number, random).await;
    }
    task::sleep(Duration::from_millis(random.below(200))).await;
    for number in 0..world.node_count() {
        if random.below(5) > 0 {
            world.start(number);
            task::sleep(Duration::from_millis(random.below(300))).await;
        }
    }
}

/// Starts a random node that is down, if there is one.
fn restart_random_node(world: &World, random: &mut Random) {
    let down: Vec<usize> = (0..world.node_count()).filter(|number| world.node(*number).is_none()).collect();
    if !down.is_empty() {
        world.start(down[random.below(down.len() as u64) as usize]);
    }
}

/// The groups whose leaders are running.
fn groups_with_leaders(world: &World) -> Vec<Arc<Group>> {
    let nodes = world.running_nodes();
    nodes
        .iter()
        .filter_map(|node| node.groups())
        .flat_map(|groups| groups.all())
        .filter(|group| group.leads())
        .cloned()
        .collect()
}

fn random_led_group(world: &World, random: &mut Random) -> Option<Arc<Group>> {
    let groups_with_leaders = groups_with_leaders(world);
    (!groups_with_leaders.is_empty())
        .then(|| Arc::clone(&groups_with_leaders[random.below(groups_with_leaders.len() as u64) as usize]))
}

async fn transfer_leadership(world: &World, random: &mut Random) {
    let Some(group) = random_led_group(world, random) else { return };
    // Exclude the current leader, because a transfer to itself would wait forever.
    let own = group.leader().map(|leader| leader.0);
    let voters: Vec<u64> = group.members().voters.into_iter().filter(|voter| Some(*voter) != own).collect();
    if voters.is_empty() {
        return;
    }
    let to = NodeId(voters[random.below(voters.len() as u64) as usize]);
    world.history.record_event(|| format!("group {} is to be led by {to}", group.id()));
    // Use a timeout, because the transfer never finishes if the group has stopped.
    let _ = task::timeout(OPERATOR_COMMAND_TIMEOUT, group.transfer_leadership(to)).await;
}

/// Drains a random node, and then resumes it.
async fn drain_random_node(world: &World, random: &mut Random) {
    let chosen = world.random_running_node(random);
    let name = format!("n{}", 1 + random_node_index(world, random));
    let Some(node) = chosen else { return };
    for command in [ClusterCommand::Drain(name.clone()), ClusterCommand::Resume(name)] {
        world.history.record_event(|| format!("{}: {command:?}", node.id));
        // The command may fail, for example without a quorum or for the last serving node.
        if !matches!(task::timeout(OPERATOR_COMMAND_TIMEOUT, node.member.command(command)).await, Ok(Ok(_))) {
            world.history.record_event(|| "which is not done".to_owned());
        }
        task::sleep(Duration::from_millis(random.below(4_000))).await;
    }
}

async fn stop_random_node(world: &World, random: &mut Random) {
    let number = random_node_index(world, random);
    world.stop(number).await;
    if random.below(2) == 0 {
        world.start(number);
    }
}

fn request_checkpoint(world: &World, random: &mut Random) {
    if let Some(node) = world.random_running_node(random) {
        world.history.record_event(|| format!("{} makes a checkpoint", node.id));
        node.store.checkpoint();
    }
}

async fn compact_random_log(world: &World, random: &mut Random) {
    let Some(node) = world.random_running_node(random) else { return };
    let group = ShardId(random.below(u64::from(world.profile.shards) + 1) as u16);
    let Some(group) = node.groups().and_then(|groups| groups.get(group).cloned()) else { return };
    // Purge either the whole log, as when the journal is full, or only the entries that no follower needs.
    let up_to = (random.below(2) == 0).then_some(u64::MAX);
    world.history.record_event(|| format!("{} lets go of the log of group {}, {up_to:?}", node.id, group.id()));
    // Use a timeout, because the compaction never finishes if the group has stopped.
    let _ = task::timeout(OPERATOR_COMMAND_TIMEOUT, group.compact(up_to)).await;
}

fn shift_random_clock(world: &World, random: &mut Random) {
    let number = random_node_index(world, random);
    let now = world.clock_time(number).0;
    let to = Wall(now + random.below(200_000) - 100_000);
    world.history.record_event(|| format!("the clock of node {number} is set"));
    world.set_clock(number, to);
}
