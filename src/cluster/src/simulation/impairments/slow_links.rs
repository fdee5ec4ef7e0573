//! Slow, distant and lossy links, and the choice of leaders across them.

use super::{REDIRECTED, SECOND, is_ready, large_store_profile, shard_voters, submit_retained, wait_for_shard_roles};
use crate::operator::commands::ClusterCommand;
use crate::raft::RaftTiming;
use crate::requests::ClusterRequest;
use crate::rpc::{ConnectionClass, LinkConditions};
use crate::safeguard::{DISABLED_SAFEGUARDS, Safeguard};
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::scenarios::{
    TIMEOUT, assert_fault_breaks_scenario, check_with_profile, is_replication, move_leadership_to, node, run,
    scenario_profile, wait_until,
};
use crate::simulation::scripted_client::{Client, with_session, without_session};
use crate::simulation::service::does_node_serve_client;
use crate::simulation::world::{FaultProfile, World};
use nightjar_base::{NodeId, ShardId};
use nightjar_broker::ClusterHandle as _;
use nightjar_mqtt::ReasonCode;
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The bandwidth of a slow uplink, in bytes per second.
const SLOW_UPLINK_BYTES_PER_SECOND: u64 = 8_000;

/// A follower's uplink is so slow that heartbeats pass but messages do not. The other nodes still answer SUBSCRIBE, and
/// accept its clients.
#[test]
fn a_very_slow_uplink_does_not_block_other_nodes() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::GiveUpWhenStalled), async |world| {
        let (leader, slow) = (node(world, 0), node(world, 1));
        let mut publisher = Client::connect(&slow, "publisher", with_session).await.unwrap();
        let mut subscriber = Client::connect(&leader, "subscriber", with_session).await.unwrap();
        world.slow_down_uplink(slow.id, SLOW_UPLINK_BYTES_PER_SECOND);
        publisher.send_retained("large", &"x".repeat(150_000));
        task::sleep(SECOND).await;
        if !subscriber.subscribe("topic", 4 * SECOND).await {
            return false;
        }
        assert_eq!(publisher.next_reason_code(4 * SECOND).await, REDIRECTED);
        assert!(slow.member.status().unready().is_some_and(|why| why.contains("writes are not reaching")));
        assert!(Client::try_connect_within(&leader, "publisher", with_session, 5 * SECOND).await.is_some());
        world.heal_network();
        does_node_serve_client(world, 1, TIMEOUT).await
    });
}

/// The preferred leader's uplink is very slow. Another node takes over before any client is redirected, and remains the
/// shard's leader.
#[test]
fn a_leader_with_a_very_slow_uplink_is_replaced() {
    check_with_profile(
        FaultProfile { shards: 1, ..large_store_profile() },
        InjectedFault::Without(Safeguard::ReplaceSlowLeader),
        async |world| {
            let (leader, followers, _) = wait_for_shard_roles(world).await;
            let (slow, other) = (node(world, leader), node(world, followers[0]));
            let mut publisher = Client::connect(&other, "publisher", with_session).await.unwrap();
            world.slow_down_uplink(slow.id, SLOW_UPLINK_BYTES_PER_SECOND);
            for timeout in [4 * SECOND, SECOND] {
                publisher.send_retained("large", &"x".repeat(150_000));
                if publisher.next_reason_code(timeout).await.is_none_or(ReasonCode::is_error) {
                    return false;
                }
                task::sleep(20 * SECOND).await;
            }
            true
        },
    );
}

/// The control leader's heartbeats queue up on its slow uplink, so it suspects all other nodes. The other nodes learn
/// this from its responses, and elect a new leader before they are marked as down.
#[test]
fn a_leader_whose_heartbeats_queue_up_is_replaced() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::IgnoreOldReports), async |world| {
        let incarnations = || [1, 2].map(|number| node(world, number).incarnation());
        let before = incarnations();
        // The leader's padded heartbeats still arrive often enough that it is not suspected.
        world.slow_down_uplink(node(world, 0).id, 1_800);
        task::sleep(5 * SECOND).await;
        does_node_serve_client(world, 1, SECOND).await && incarnations() == before
    });
}

/// None of the leader's entries get through, and it intermittently suspects one voter, as on a nearly saturated link.
/// The voters replace it.
#[test]
fn a_slow_leader_that_keeps_missing_a_voter_is_replaced() {
    assert!(run(FaultProfile { shards: 1, ..large_store_profile() }, InjectedFault::None, &async |world: &Arc<
        World,
    >| {
        let (leader, followers, _) = wait_for_shard_roles(world).await;
        let (slow, missed, other) = (node(world, leader).id, node(world, followers[0]).id, node(world, followers[1]));
        let group = other.groups().unwrap().get(ShardId(0)).unwrap();
        for is_missed in [true, false].into_iter().cycle().take(8) {
            world.lost_requests.set(move |from, to, class, request| {
                let is_heartbeat = request.kind == ClusterRequest::Heartbeat.wire_number();
                from == slow && if is_heartbeat { is_missed && to == missed } else { class == ConnectionClass::Bulk }
            });
            submit_retained(&other, 10);
            task::sleep(if is_missed { 3 * SECOND / 2 } else { SECOND / 2 }).await;
        }
        group.leader().is_some_and(|leader| leader != slow)
    }));
}

/// A slow leader of all groups also renews no leases. The other voters still replace it.
#[test]
fn a_slow_leader_that_renews_no_leases_is_replaced() {
    assert!(run(FaultProfile { shards: 1, ..large_store_profile() }, InjectedFault::None, &async |world: &Arc<
        World,
    >| {
        let (leader, followers, _) = wait_for_shard_roles(world).await;
        let slow = node(world, leader).id;
        move_leadership_to(world, ShardId(1), leader).await;
        world.lost_requests.set(move |from, to, class, request| {
            let is_renewal = request.kind == ClusterRequest::RenewLease.wire_number();
            from == slow && class == ConnectionClass::Bulk || to == slow && is_renewal
        });
        submit_retained(&node(world, leader), 10);
        task::sleep(10 * SECOND).await;
        does_node_serve_client(world, followers[0], SECOND).await
    }));
}

/// All links are slow, so every leader is slow. The nodes must not keep replacing each other.
#[test]
fn the_last_slow_leader_stays() {
    assert!(run(FaultProfile { shards: 1, ..large_store_profile() }, InjectedFault::None, &async |world: &Arc<
        World,
    >| {
        let (sender, ids) = (node(world, 0), world.node_ids());
        for (from, to) in ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to))) {
            world.set_conditions(from, to, LinkConditions { bytes_per_second: 20_000, ..LinkConditions::default() });
        }
        let mut terms = Vec::new();
        for _ in 0..3 {
            submit_retained(&sender, 100_000);
            task::timeout(4 * TIMEOUT, sender.store.wait_idle()).await.expect("it is committed");
            terms.push(sender.groups().unwrap().get(ShardId(0)).unwrap().leadership().term);
        }
        terms[0] > 1 && terms[1] == terms[2]
    }));
}

/// 1. A slow leader was replaced, and its successor shuts down gracefully.
/// 2. The third node gets the shard although the slow node is preferred, because no majority could replace the slow
///    node again.
#[test]
fn a_stopping_leader_avoids_a_slow_successor() {
    assert!(run(FaultProfile { shards: 1, ..large_store_profile() }, InjectedFault::None, &async |world: &Arc<
        World,
    >| {
        let (slow, followers, _) = wait_for_shard_roles(world).await;
        world.slow_down_uplink(world.node_ids()[slow], SLOW_UPLINK_BYTES_PER_SECOND);
        submit_retained(&node(world, followers[0]), 150_000);
        task::sleep(2 * TIMEOUT).await;
        let leads = |number: &usize| node(world, *number).member.leads(ShardId(0));
        let (second, third): (Vec<usize>, Vec<usize>) = followers.into_iter().partition(leads);
        assert!(node(world, slow).member.may_acknowledge());
        world.stop(second[0]).await;
        leads(&third[0])
    }));
}

/// 1. The shard's leader takes four seconds for one commit, and then transfers its leadership.
/// 2. Later, another node receives no entries. The old slow commit must not extend that node's lease.
#[test]
fn a_slow_commit_of_a_former_leader_keeps_no_lease_alive() {
    assert!(run(FaultProfile { shards: 1, ..scenario_profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (former, followers, _) = wait_for_shard_roles(world).await;
        let from_node = world.node_ids()[former];
        world.lost_requests.set(move |from, _, class, _| from == from_node && class == ConnectionClass::Bulk);
        DISABLED_SAFEGUARDS.set(vec![Safeguard::ReplaceSlowLeader]);
        submit_retained(&node(world, former), 10);
        task::sleep(3 * SECOND).await;
        world.lost_requests.clear();
        node(world, former).store.wait_idle().await;
        task::sleep(6 * SECOND).await;
        move_leadership_to(world, ShardId(0), followers[0]).await;
        task::sleep(6 * SECOND).await;
        let lagging = node(world, followers[1]);
        let to_node = lagging.id;
        world.lost_requests.set(move |_, to, class, _| to == to_node && class == ConnectionClass::Bulk);
        submit_retained(&node(world, followers[0]), 10);
        task::sleep(2 * SECOND).await;
        !lagging.member.may_acknowledge()
    }));
}

/// 1. Of four nodes, the one without a vote gets no entries of the shard. A voter is drained.
/// 2. The vote moves only when that node has the entries. Until then the shard tolerates the loss of any voter.
#[test]
fn no_vote_moves_to_a_node_that_lags() {
    let four = FaultProfile { nodes: 4, shards: 1, ..scenario_profile() };
    check_with_profile(four, InjectedFault::Without(Safeguard::CatchUpBeforeVoting), async |world| {
        let (leader, followers, learners) = wait_for_shard_roles(world).await;
        let leader = node(world, leader);
        let drained = world.node_ids()[followers[0]];
        let lagging = world.node_ids()[learners[0]];
        world.lost_requests.set(move |_, to, class, request| {
            to == lagging && class != ConnectionClass::Heartbeat && request.group == 0
        });
        leader.member.command(ClusterCommand::Drain(drained.to_string())).await.unwrap();
        task::sleep(10 * SECOND).await;
        let guarantee_holds = !shard_voters(&leader, 0).contains(&lagging.0);
        let advice = leader.member.status().advice.join("; ");
        let name = format!("n{}", learners[0] + 1);
        assert!(!guarantee_holds || advice.contains(&format!("{name} is behind")), "{advice}");
        world.lost_requests.clear();
        wait_until("the vote moves", || !shard_voters(&leader, 0).contains(&drained.0)).await;
        guarantee_holds
    });
}

/// All links to the leader are very slow. Another node takes over. Clients stay connected, because they would wait just
/// as long elsewhere.
#[test]
fn a_leader_that_is_slow_to_receive_is_replaced() {
    let fault = InjectedFault::Without(Safeguard::ReplaceAwaitedLeader);
    check_with_profile(FaultProfile { shards: 1, ..large_store_profile() }, fault, async |world| {
        let (leader, followers, _) = wait_for_shard_roles(world).await;
        let mut publishers = Vec::new();
        for late in followers.into_iter().map(|number| node(world, number)) {
            publishers.push(Client::connect(&late, &late.id.to_string(), with_session).await.unwrap());
            let conditions = LinkConditions { bytes_per_second: 20_000, ..LinkConditions::default() };
            world.set_conditions(late.id, world.node_ids()[leader], conditions);
        }
        let begin = world.elapsed_ms();
        publishers.iter_mut().for_each(|publisher| publisher.send_retained("large", &"x".repeat(150_000)));
        for publisher in &mut publishers {
            assert!(publisher.next_reason_code(TIMEOUT).await.is_some_and(|reason| !reason.is_error()));
        }
        world.elapsed_ms() - begin < 5_000
    });
}

/// Two of five nodes have very slow uplinks. They redirect their clients, and the leader stays.
#[test]
fn a_slow_minority_does_not_replace_the_leader() {
    let five = FaultProfile { nodes: 5, shards: 1, ..large_store_profile() };
    assert!(run(five, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = wait_for_shard_roles(world).await;
        move_leadership_to(world, ShardId(1), leader).await;
        let mut publishers = Vec::new();
        for slow in followers.into_iter().map(|number| node(world, number)) {
            publishers.push(Client::connect(&slow, &slow.id.to_string(), with_session).await.unwrap());
            world.slow_down_uplink(slow.id, SLOW_UPLINK_BYTES_PER_SECOND);
        }
        publishers.iter_mut().for_each(|publisher| publisher.send_retained("large", &"x".repeat(150_000)));
        for publisher in &mut publishers {
            assert_eq!(publisher.next_reason_code(8 * SECOND).await, REDIRECTED);
        }
        node(world, leader).member.leads(ShardId(0)) && does_node_serve_client(world, leader, SECOND).await
    }));
}

/// One follower receives no entries of the shard, and the other dies. The leader is not ready, and redirects its
/// publisher.
#[test]
fn a_leader_whose_last_voter_is_behind_is_not_ready() {
    check_with_profile(
        FaultProfile { shards: 1, ..scenario_profile() },
        InjectedFault::Without(Safeguard::GiveUpWhenStalled),
        async |world| {
            let (number, followers, _) = wait_for_shard_roles(world).await;
            move_leadership_to(world, ShardId(1), number).await;
            let leader = node(world, number);
            let lagging = world.node_ids()[followers[0]];
            world
                .lost_requests
                .set(move |_, to, class, request| to == lagging && is_replication(request, class, ShardId(0)));
            let mut publisher = Client::connect(&leader, "publisher", with_session).await.unwrap();
            task::sleep(2 * SECOND).await;
            world.crash(followers[1], &mut Random(1)).await;
            publisher.send_retained("topic", "waits");
            publisher.next_reason_code(8 * SECOND).await == REDIRECTED && !is_ready(&leader)
        },
    );
}

/// Both followers have very slow uplinks, so their leader seems slow to them. Each tries to lead, and the shard returns
/// to the first leader.
#[test]
fn a_leader_that_was_blamed_for_the_links_of_others_comes_back() {
    assert!(run(FaultProfile { shards: 1, ..large_store_profile() }, InjectedFault::None, &async |world: &Arc<
        World,
    >| {
        let (leader, followers, _) = wait_for_shard_roles(world).await;
        followers.iter().for_each(|number| world.slow_down_uplink(world.node_ids()[*number], 20_000));
        for _ in 0..3 {
            followers.iter().for_each(|number| submit_retained(&node(world, *number), 150_000));
            task::sleep(2 * TIMEOUT).await;
        }
        let group = Arc::clone(node(world, leader).groups().unwrap().get(ShardId(0)).unwrap());
        group.leads() && group.leadership().term > 2
    }));
}

/// Drops the full-size packets of `sender`. As with TCP, later data is blocked until the connection is reopened.
fn lose_full_packets(world: &Arc<World>, sender: NodeId) {
    const MTU: usize = 1_400;
    const RECONNECT_AFTER_MS: u64 = 5_000;
    let stuck_until = Mutex::<BTreeMap<(NodeId, ConnectionClass), u64>>::default();
    world.lost_requests.set(move |from, to, class, request| {
        if from != sender {
            return false;
        }
        let mut stuck_until = stuck_until.lock();
        let now = crate::simulation::history::elapsed_ms();
        let until = stuck_until.entry((to, class)).or_default();
        if request.payload.len() > MTU && now >= *until {
            *until = now + RECONNECT_AFTER_MS;
        }
        now < *until
    });
}

/// The leader of all groups has a wrong MTU. It stops serving, and the others store messages of any size.
#[test]
fn a_node_whose_full_packets_are_lost_counts_as_cut_off() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::PadHeartbeats), async |world| {
        let (wrong, other) = (node(world, 0), node(world, 1));
        lose_full_packets(world, wrong.id);
        task::sleep(8 * SECOND).await;
        for _ in 0..4 {
            let Some(mut client) = Client::connect(&other, "client", with_session).await else { return false };
            if is_ready(&wrong) || !client.publish_retained("large", &"x".repeat(5_000)).await {
                return false;
            }
            assert!(client.subscribe("topic", 2 * SECOND).await);
            task::sleep(3 * SECOND).await;
        }
        world.lost_requests.clear();
        does_node_serve_client(world, 0, TIMEOUT).await
    });
}

/// The leader of all groups has a link delay at which heartbeats work but leases barely do. The other two nodes serve
/// clients.
#[test]
fn a_distant_leader_is_replaced() {
    for delay in [100, 200, 300].map(Duration::from_millis) {
        assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::ReplaceDistantLeader), async |world| {
            world.delay_links(node(world, 0).id, delay);
            task::sleep(6 * SECOND).await;
            does_node_serve_client(world, 1, SECOND).await && does_node_serve_client(world, 2, SECOND).await
        });
    }
}

/// Round trips to the preferred leader are intermittently too long for leases. The leadership must not keep moving back
/// to that node.
#[test]
fn an_intermittently_distant_leader_stays_replaced() {
    assert!(run(FaultProfile { shards: 1, ..scenario_profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = wait_for_shard_roles(world).await;
        let term = || node(world, followers[0]).groups().unwrap().get(ShardId(0)).unwrap().leadership().term;
        let mut terms = Vec::new();
        for _ in 0..2 {
            world.delay_links(node(world, leader).id, Duration::from_millis(60));
            task::sleep(5 * SECOND).await;
            terms.push(term());
            world.heal_network();
            task::sleep(15 * SECOND).await;
        }
        terms == [term(); 2]
    }));
}

/// Round trips exceed `cluster.heartbeat`, but are short enough for leases. The control group still commits a route
/// after a long idle period.
#[test]
fn a_heartbeat_may_be_shorter_than_a_round_trip() {
    let timing = RaftTiming { heartbeat: Duration::from_millis(50), ..RaftTiming::default() };
    assert!(run(FaultProfile { timing, ..scenario_profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        world.node_ids().into_iter().for_each(|id| world.delay_links(id, Duration::from_millis(30)));
        task::sleep(30 * SECOND).await;
        let mut subscriber = Client::connect(&node(world, 1), "subscriber", without_session).await.unwrap();
        subscriber.subscribe("topic", 5 * SECOND).await
    }));
}

/// A follower's link delay makes its leases expire soon after they begin. It either serves clients or reports that it
/// is not ready.
#[test]
fn a_distant_follower_is_ready_only_if_it_serves() {
    for delay in [60, 100, 125].map(Duration::from_millis) {
        assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
            world.delay_links(node(world, 1).id, delay);
            task::sleep(6 * SECOND).await;
            does_node_serve_client(world, 2, SECOND).await
                && (!is_ready(&node(world, 1)) || does_node_serve_client(world, 1, 5 * SECOND).await)
        }));
    }
}
