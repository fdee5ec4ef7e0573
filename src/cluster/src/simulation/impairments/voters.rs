//! Voters that are missing, lack the data or have a hung disk.

use super::{REDIRECTED, SECOND, is_ready, shard_voters, wait_for_shard_roles};
use crate::rpc::ConnectionClass;
use crate::safeguard::Safeguard;
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::scenarios::{
    TIMEOUT, assert_fault_breaks_scenario, check_with_profile, move_leadership_to, node, run, scenario_profile,
    wait_until,
};
use crate::simulation::scripted_client::{Client, without_session};
use crate::simulation::service::does_node_serve_client;
use crate::simulation::world::{FaultProfile, World};
use nightjar_base::ShardId;
use nightjar_broker::ClusterHandle as _;
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;

/// 1. In a cluster of five, two of a shard's three voters die, with or without its leader. The control group survives.
/// 2. A node accepts a message for that shard, and then a message from another client.
/// 3. Both publishers are told to use another node, and no node is ready. The node serves again when most voters are
///    back.
#[test]
fn publishers_are_redirected_when_a_shard_has_no_majority() {
    let five = FaultProfile { nodes: 5, shards: 1, ..scenario_profile() };
    for does_leader_die in [true, false] {
        check_with_profile(five, InjectedFault::Without(Safeguard::GiveUpWhenStalled), async |world| {
            let (leader, followers, learners) = wait_for_shard_roles(world).await;
            let dead = [followers[0], if does_leader_die { leader } else { followers[1] }];
            let stalled = node(world, if does_leader_die { learners[0] } else { leader });
            let other = node(world, learners[1]);
            // Move the control group's leadership to a surviving node first. A leader elected later would grant no
            // leases, since no node could catch up with the shard.
            move_leadership_to(world, ShardId(1), learners[1]).await;
            let mut first = Client::connect_within(&stalled, "first", without_session, TIMEOUT).await;
            let mut second = Client::connect_within(&stalled, "second", without_session, TIMEOUT).await;
            task::sleep(SECOND).await;
            for number in dead {
                world.crash(number, &mut Random(1)).await;
            }
            first.send_retained("first", "value");
            task::sleep(SECOND).await;
            second.send_retained("second", "value");
            if [first.next_reason_code(10 * SECOND).await, second.next_reason_code(SECOND).await] != [REDIRECTED; 2] {
                return false;
            }
            for status in world.running_nodes().iter().map(|node| node.member.status()) {
                assert!(status.unready().is_some_and(|why| why.contains("leader of a shard")), "{status:?}");
                assert_eq!(status.shards_without_leader, [0]);
            }
            assert!(other.member.may_acknowledge(), "it has nothing for that shard");
            world.start(dead[1]);
            does_node_serve_client(world, learners[0], TIMEOUT).await
        });
    }
}

/// 1. In a cluster of four nodes, the disk of a voter hangs. The status says that a replica is missing.
/// 2. Its vote moves to the fourth node, so the cluster tolerates the loss of another voter.
#[test]
fn the_vote_of_a_node_whose_disk_hangs_moves() {
    let four = FaultProfile { nodes: 4, shards: 1, ..scenario_profile() };
    for does_leader_hang in [false, true] {
        check_with_profile(four, InjectedFault::Without(Safeguard::MoveVotesOfHanging), async |world| {
            let (leader, followers, learners) = wait_for_shard_roles(world).await;
            let hanging = if does_leader_hang { leader } else { followers[0] };
            let spare = node(world, learners[0]);
            world.set_disk_latency(hanging, 1_000_000);
            assert!(does_node_serve_client(world, learners[0], TIMEOUT).await);
            task::sleep(6 * SECOND).await;
            assert_eq!(spare.member.status().shards_missing_replicas, [0]);
            task::sleep(14 * SECOND).await;
            if shard_voters(&spare, 0).contains(&world.node_ids()[hanging].0) {
                return false;
            }
            world.crash(followers[1], &mut Random(1)).await;
            does_node_serve_client(world, learners[0], TIMEOUT).await
        });
    }
}

/// The disks of both followers hang, so nothing commits. No node is ready, every status names the disks, and publishers
/// are redirected.
#[test]
fn no_node_is_ready_while_most_disks_hang() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::NoticeHangingMajority), async |world| {
        let mut publisher = Client::connect(&node(world, 0), "publisher", without_session).await.unwrap();
        [1, 2].into_iter().for_each(|number| world.set_disk_latency(number, 1_000_000));
        publisher.send_retained("topic", "value");
        if publisher.next_reason_code(12 * SECOND).await != REDIRECTED {
            return false;
        }
        for node in world.running_nodes() {
            let advice = node.member.status().advice;
            assert!(
                !is_ready(&node) && advice.iter().any(|line| line.contains("the disk of n2 is unresponsive")),
                "{advice:?}"
            );
        }
        [1, 2].into_iter().for_each(|number| world.set_disk_latency(number, 0));
        does_node_serve_client(world, 0, TIMEOUT).await
    });
}

/// A restarted voter receives no shard entries, as if it were waiting for a snapshot. All nodes report a missing
/// replica, although the voter is up.
#[test]
fn a_voter_that_lacks_the_data_is_no_replica() {
    assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (lagging, shards) = (node(world, 1).id, world.profile.shards);
        let missing = || {
            world
                .running_nodes()
                .iter()
                .map(|node| node.member.status().shards_missing_replicas.len())
                .collect::<Vec<_>>()
        };
        world.stop(1).await;
        assert!(does_node_serve_client(world, 0, TIMEOUT).await);
        world.lost_requests.set(move |_, to, class, request| {
            to == lagging && class != ConnectionClass::Heartbeat && request.group < shards
        });
        world.start(1);
        wait_until("it is up", || node(world, 0).member.status().nodes_up() == 3).await;
        task::sleep(SECOND).await;
        let is_reported = missing() == [usize::from(shards); 3];
        world.lost_requests.clear();
        wait_until("it has caught up", || missing() == [0; 3]).await;
        is_reported
    }));
}
