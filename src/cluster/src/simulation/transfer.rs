//! Measures how long a leadership transfer interrupts a group that is receiving proposals.
//!
//! Once a transfer is requested, openraft's leader proposes nothing and sends no heartbeats. If the next leader lags at
//! that moment, or the request is lost, only an election ends the interruption.

use super::injected_faults::InjectedFault;
use super::quiescence;
use super::world::{FaultProfile, UNLIMITED_DISKS, World};
use crate::raft::RaftTiming;
use crate::rpc::LinkConditions;
use nightjar_base::{NodeId, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_platform::{simulation, task};
use nightjar_shard::Op;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;
use std::time::Duration;

const SHARD: ShardId = ShardId(0);
const TRANSFERS_PER_RUN: usize = 8;
/// The time without progress after which a group counts as hung. It is longer than a failed election followed by a
/// successful one.
const HUNG_AFTER_MS: u64 = 8_000;

fn transfer_test_profile() -> FaultProfile {
    FaultProfile {
        options: Default::default(),
        nodes: 3,
        replicas: 3,
        shards: 1,
        clients: 0,
        timing: RaftTiming::default(),
        max_cached_log_bytes: 1 << 20,
        // This limit is so high that no checkpoint delays proposals.
        checkpoint_overlay_bytes: 16 << 20,
        journal_budget: 16 << 20,
        disk_bytes: UNLIMITED_DISKS,
        disk_jitter: 0,
        clocks_agree: true,
        max_drift: 0,
        queue_overflow: None,
        lasting_fault: None,
    }
}

fn retain_op(number: u64) -> (ShardId, Op) {
    let message = Arc::new(Message::new("the/last", &[], format!("0 {number}").as_bytes()));
    (SHARD, Op::Retain { message, now: Wall(1) })
}

/// Transfers the leadership several times, while each node submits an operation every `gap`. For each transfer, returns
/// the time in milliseconds until every node has applied 20 more of its submissions.
fn measure_stalls_ms(seed: u64, conditions: LinkConditions, sync_ms: u64, gap: Duration) -> Vec<u64> {
    simulation::run(seed, async {
        let mut random = Random(seed);
        let world = World::new(seed, transfer_test_profile(), InjectedFault::None, &mut random);
        quiescence::wait_until_serving(&world).await.unwrap();
        let ids = world.node_ids();
        for from in &ids {
            ids.iter().filter(|to| *to != from).for_each(|to| world.set_conditions(*from, *to, conditions));
        }
        (0..world.node_count()).for_each(|number| world.set_disk_latency(number, sync_ms));
        let nodes = world.running_nodes();
        let load: Vec<task::AbortOnDrop> = nodes
            .iter()
            .map(|node| {
                let store = node.store.clone();
                task::spawn_owned(async move {
                    for number in 0..u64::MAX {
                        store.submit(&mut vec![retain_op(number)], None);
                        task::sleep(gap).await;
                    }
                })
            })
            .collect();
        let mut stalls = Vec::new();
        for _ in 0..TRANSFERS_PER_RUN {
            task::sleep(Duration::from_millis(3_000 + 5 * sync_ms + random.below(500))).await;
            let groups = || nodes.iter().filter_map(|node| node.groups()?.get(SHARD));
            let Some(leader) = groups().find(|group| group.leads()) else { continue };
            let to: Vec<NodeId> = ids.iter().copied().filter(|id| Some(*id) != leader.leader()).collect();
            let applied = || nodes.iter().map(|node| node.store.applied()).collect::<Vec<_>>();
            let (before, begin) = (applied(), world.elapsed_ms());
            leader.transfer_leadership(to[random.below(2) as usize]).await.unwrap();
            let has_progress = || applied().iter().zip(&before).all(|(now, before)| now.0 >= before.0 + 20);
            while !has_progress() && world.elapsed_ms() < begin + 60_000 {
                task::sleep(Duration::from_millis(5)).await;
            }
            stalls.push(world.elapsed_ms() - begin);
        }
        drop(load);
        (0..world.node_count()).for_each(|number| world.set_disk_latency(number, 0));
        world.stop_all_nodes().await;
        assert_eq!(world.take_panics(), [""; 0]);
        stalls
    })
}

/// The longest stall of any transfer, in milliseconds.
fn longest_stall_ms(loss: f64, sync_ms: u64, gap: u64) -> u64 {
    let conditions = LinkConditions {
        delay: (Duration::from_millis(1), Duration::from_millis(4)),
        loss,
        ..LinkConditions::default()
    };
    let mut stalls = measure_stalls_ms(7, conditions, sync_ms, Duration::from_millis(gap));
    stalls.sort_unstable();
    println!("loss {loss}, syncs of {sync_ms} ms, a proposal every {gap} ms a node: stalls of {stalls:?} ms");
    stalls.pop().unwrap()
}

#[test]
fn a_transfer_under_load_stalls_a_group_for_at_most_an_election() {
    for gap in [2, 10] {
        assert!(longest_stall_ms(0.0, 0, gap) < HUNG_AFTER_MS);
    }
}

/// The former leader starts no election while its successor waits for the disks, and the successor keeps the group.
#[test]
fn a_transfer_on_slow_disks_takes_one_election() {
    const SLOW_SYNC_MS: u64 = 1_200;
    assert!(longest_stall_ms(0.0, SLOW_SYNC_MS, 100) < 12 * SLOW_SYNC_MS);
}

/// Measures transfers with lost requests, a case that is harsher than reality: TCP retransmits a request, or else the
/// connection fails visibly.
#[test]
#[ignore = "a figure for the reader"]
fn how_long_a_transfer_takes_where_a_tenth_of_all_requests_is_lost() {
    longest_stall_ms(0.1, 0, 10);
}
