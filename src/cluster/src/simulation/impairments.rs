//! Scripted scenarios in which a node is neither well nor down: it is short of room, its link or its disk works in part, or its
//! clock is wrong. One that names a safeguard also runs without it, and its promise is broken then.

use super::client::SESSION_EXPIRY_SECONDS;
use super::injected_faults::InjectedFault;
use super::mqtt_client::{MqttConnection, Received};
use super::node::SimulatedNode;
use super::scenarios::{
    TIMEOUT, check, check_in, client_in, is_replication, isolate, node, profile, run, session, transfer, until,
};
use super::scripted_client::{Client, with_session, with_session_for_hours, with_will, without_session};
use super::service::is_served;
use super::world::{DAY_MS, FaultProfile, World};
use crate::operator::commands::ClusterCommand;
use crate::raft::RaftTiming;
use crate::requests::ClusterRequest;
use crate::rpc::{ConnectionClass, LinkConditions, Request};
use crate::safeguard::{SWITCHED_OFF, Safeguard};
use nightjar_base::{NodeId, ShardId, Wall};
use nightjar_broker::ClusterHandle as _;
use nightjar_mqtt::{Connect, Message, Packet, QoS, ReasonCode, Version};
use nightjar_platform::task;
use nightjar_shard::{Op, Session};
use nightjar_store::simulated_disk::Random;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// Bytes a second.
const SLOW_UPLINK: u64 = 8_000;
const SENT_AWAY: Option<ReasonCode> = Some(ReasonCode::UseAnotherServer);
/// Marks for memory and disk.
const ROOM: (u64, u64) = (u64::MAX, 0);
const NO_DISK: (u64, u64) = (u64::MAX, u64::MAX);
const NO_MEMORY: (u64, u64) = (1, 0);

/// Sets the marks of these nodes, and waits until all know how it stands.
async fn set_marks(world: &World, numbers: &[usize], (memory, disk): (u64, u64)) {
    numbers.iter().for_each(|number| node(world, *number).set_marks(memory, disk));
    task::sleep(2 * SECOND).await;
}

fn is_ready(node: &SimulatedNode) -> bool {
    node.member.status().unready_or_short().is_none()
}

fn voters(node: &SimulatedNode, shard: u16) -> BTreeSet<u64> {
    node.groups().unwrap().get(ShardId(shard)).unwrap().members().voters.into_iter().collect()
}

/// Waits until the one shard of a larger cluster has its three voters. Returns the numbers of its leader, of its other voters,
/// and of the other nodes.
async fn roles(world: &World) -> (usize, Vec<usize>, Vec<usize>) {
    // Leaders have moved to their places by then.
    task::sleep(15 * SECOND).await;
    let (ids, first) = (world.ids(), node(world, 0));
    let leader = first.groups().unwrap().get(ShardId(0)).unwrap().leader();
    let leader = ids.iter().position(|id| Some(*id) == leader).unwrap();
    let others = (0..ids.len()).filter(|number| *number != leader);
    let (followers, learners): (Vec<_>, _) = others.partition(|number| voters(&first, 0).contains(&ids[*number].0));
    assert_eq!(followers.len(), 2);
    (leader, followers, learners)
}

/// 1. The disk of one node is below its mark. It is not ready, lets nobody in, and sends a publisher to the others.
/// 2. The disks of all nodes are. Each is ready, and refuses the message.
#[test]
fn a_node_without_disk_leaves_messages_to_others_while_they_have_room() {
    check(InjectedFault::Without(Safeguard::LeaveToRoomier), async |world| {
        let (other, short) = (node(world, 0), node(world, 1));
        let mut subscriber = Client::connect(&other, "subscriber", with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&short, "publisher", with_session).await.unwrap();
        set_marks(world, &[1], NO_DISK).await;
        publisher.send_publish("topic", "stored", QoS::ExactlyOnce, false);
        if publisher.next_reason(TIMEOUT).await != SENT_AWAY {
            return false;
        }
        assert!(!is_ready(&short) && is_ready(&other));
        assert!(short.member.status().advice[0].contains("limits.disk_low_watermark"));
        assert!(Client::connect(&short, "publisher", with_session).await.is_none());
        let mut publisher = Client::connect(&other, "publisher", with_session).await.unwrap();
        assert!(publisher.publish_again("topic", "stored").await);

        set_marks(world, &[0, 2], NO_DISK).await;
        assert!(world.nodes().iter().all(|node| is_ready(node)));
        let mut publisher = Client::connect(&short, "publisher", with_session).await.unwrap();
        publisher.send_publish("topic", "refused", QoS::AtLeastOnce, false);
        assert_eq!(publisher.next_reason(TIMEOUT).await, Some(ReasonCode::QuotaExceeded));
        subscriber.receive_all().await;
        subscriber.received == ["stored"]
    });
}

/// The memory of a node is above its mark. It sends away who retains or subscribes, and serves the rest. When the others are
/// gone or drained, it refuses.
#[test]
fn a_node_without_memory_leaves_to_others_what_would_take_more() {
    check(InjectedFault::Without(Safeguard::LeaveToRoomier), async |world| {
        let short = node(world, 1);
        let mut retains = Client::connect(&short, "retains", without_session).await.unwrap();
        let mut subscribes = Client::connect(&short, "subscribes", with_session).await.unwrap();
        let mut stays = Client::connect(&short, "stays", without_session).await.unwrap();
        set_marks(world, &[1], NO_MEMORY).await;
        retains.send_retained("topic", "value");
        subscribes.send_subscribe("topic");
        let are_sent_away =
            [retains.next_reason(TIMEOUT).await, subscribes.next_reason(TIMEOUT).await] == [SENT_AWAY; 2];
        assert!(stays.publish("other", "passes", QoS::AtLeastOnce).await);

        set_marks(world, &[0], NO_MEMORY).await;
        world.crash(2, &mut Random(1)).await;
        task::sleep(2 * SECOND).await;
        stays.send_retained("topic", "value");
        assert_eq!(
            stays.next_reason(TIMEOUT).await,
            Some(ReasonCode::QuotaExceeded),
            "a node that is down has no room"
        );
        set_marks(world, &[1], ROOM).await;
        are_sent_away && is_ready(&short) && stays.retain("topic", "value").await
    });
}

/// 1. Two of the three voters of a shard die, of five nodes. Its leader is one of them, or is left. The control group goes on.
/// 2. A node takes a message for that shard, and then that of another client.
/// 3. Both publishers are told to use another node, and no node is ready. The node serves again when most voters are back.
#[test]
fn nobody_waits_for_ever_behind_a_shard_without_a_majority() {
    let five = FaultProfile { nodes: 5, shards: 1, ..profile() };
    for does_leader_die in [true, false] {
        check_in(five, InjectedFault::Without(Safeguard::GiveUpWhenStalled), async |world| {
            let (leader, followers, learners) = roles(world).await;
            let dead = [followers[0], if does_leader_die { leader } else { followers[1] }];
            let stalled = node(world, if does_leader_die { learners[0] } else { leader });
            let other = node(world, learners[1]);
            // A new leader would grant no leases, since no node could catch up with the shard.
            transfer(world, ShardId(1), learners[1]).await;
            let mut first = Client::connect_within(&stalled, "first", without_session, TIMEOUT).await;
            let mut second = Client::connect_within(&stalled, "second", without_session, TIMEOUT).await;
            task::sleep(SECOND).await;
            for number in dead {
                world.crash(number, &mut Random(1)).await;
            }
            first.send_retained("first", "value");
            task::sleep(SECOND).await;
            second.send_retained("second", "value");
            if [first.next_reason(10 * SECOND).await, second.next_reason(SECOND).await] != [SENT_AWAY; 2] {
                return false;
            }
            for status in world.nodes().iter().map(|node| node.member.status()) {
                assert!(status.unready().is_some_and(|why| why.contains("leader of a shard")), "{status:?}");
                assert_eq!(status.shards_without_leader, [0]);
            }
            assert!(other.member.may_acknowledge(), "it has nothing for that shard");
            world.start(dead[1]);
            is_served(world, learners[0], TIMEOUT).await
        });
    }
}

/// Submits a retained message of so many bytes, for which no client waits.
fn submit_retained(node: &SimulatedNode, bytes: usize) {
    let message = Arc::new(Message::new("large", &[], &vec![0; bytes]));
    let retain = Op::Retain { message, now: node.member.clock.now() };
    node.store.submit(&mut vec![(node.store.shard_of("large"), retain)], None);
}

/// All that a follower sends is very slow. Its heartbeats pass, its messages do not. The others answer SUBSCRIBE and take its
/// clients.
#[test]
fn a_node_with_a_very_slow_uplink_holds_nobody_up() {
    check(InjectedFault::Without(Safeguard::GiveUpWhenStalled), async |world| {
        let (leader, slow) = (node(world, 0), node(world, 1));
        let mut publisher = Client::connect(&slow, "publisher", with_session).await.unwrap();
        let mut subscriber = Client::connect(&leader, "subscriber", with_session).await.unwrap();
        world.slow_down_uplink(slow.id, SLOW_UPLINK);
        publisher.send_retained("large", &"x".repeat(150_000));
        task::sleep(SECOND).await;
        if !subscriber.subscribe("topic", 4 * SECOND).await {
            return false;
        }
        assert_eq!(publisher.next_reason(4 * SECOND).await, SENT_AWAY);
        assert!(slow.member.status().unready().is_some_and(|why| why.contains("does not get through")));
        assert!(Client::connect_soon(&leader, "publisher", with_session, 5 * SECOND).await.is_some());
        world.heal();
        is_served(world, 1, TIMEOUT).await
    });
}

/// All that the preferred leader sends is very slow. Another node takes over before anybody is sent away, and keeps the shard.
#[test]
fn a_leader_with_a_very_slow_uplink_is_replaced() {
    check_in(
        FaultProfile { shards: 1, ..roomy() },
        InjectedFault::Without(Safeguard::ReplaceSlowLeader),
        async |world| {
            let (leader, followers, _) = roles(world).await;
            let (slow, other) = (node(world, leader), node(world, followers[0]));
            let mut publisher = Client::connect(&other, "publisher", with_session).await.unwrap();
            world.slow_down_uplink(slow.id, SLOW_UPLINK);
            for timeout in [4 * SECOND, SECOND] {
                publisher.send_retained("large", &"x".repeat(150_000));
                if publisher.next_reason(timeout).await.is_none_or(ReasonCode::is_error) {
                    return false;
                }
                task::sleep(20 * SECOND).await;
            }
            true
        },
    );
}

/// The leader of the control group sends so slowly that its heartbeats queue up, and it misses all others. They hear that in its
/// answers, and replace it before it takes them for dead.
#[test]
fn a_leader_whose_heartbeats_queue_up_is_replaced() {
    check(InjectedFault::Without(Safeguard::IgnoreOldReports), async |world| {
        let incarnations = || [1, 2].map(|number| node(world, number).incarnation());
        let before = incarnations();
        // Its padded heartbeats still come so often that the others do not miss it.
        world.slow_down_uplink(node(world, 0).id, 1_800);
        task::sleep(5 * SECOND).await;
        is_served(world, 1, SECOND).await && incarnations() == before
    });
}

/// No entry of the leader gets through, and for a moment now and then it misses one of the voters, as behind a link that is nearly
/// choked. The voters replace it.
#[test]
fn a_slow_leader_that_keeps_missing_a_voter_is_replaced() {
    assert!(run(FaultProfile { shards: 1, ..roomy() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = roles(world).await;
        let (slow, missed, other) = (node(world, leader).id, node(world, followers[0]).id, node(world, followers[1]));
        let group = other.groups().unwrap().get(ShardId(0)).unwrap();
        for is_missed in [true, false].into_iter().cycle().take(8) {
            world.lost_requests.set(move |from, to, class, request| {
                let is_heartbeat = request.kind == ClusterRequest::Heartbeat.number();
                from == slow && if is_heartbeat { is_missed && to == missed } else { class == ConnectionClass::Bulk }
            });
            submit_retained(&other, 10);
            task::sleep(if is_missed { 3 * SECOND / 2 } else { SECOND / 2 }).await;
        }
        group.leader().is_some_and(|leader| leader != slow)
    }));
}

/// A slow leader of all groups renews no lease either. The other voters replace it all the same.
#[test]
fn a_slow_leader_that_has_left_all_without_a_lease_is_replaced() {
    assert!(run(FaultProfile { shards: 1, ..roomy() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = roles(world).await;
        let slow = node(world, leader).id;
        transfer(world, ShardId(1), leader).await;
        world.lost_requests.set(move |from, to, class, request| {
            let is_renewal = request.kind == ClusterRequest::RenewLease.number();
            from == slow && class == ConnectionClass::Bulk || to == slow && is_renewal
        });
        submit_retained(&node(world, leader), 10);
        task::sleep(10 * SECOND).await;
        is_served(world, followers[0], SECOND).await
    }));
}

/// All links are so slow that each leader is. They do not replace each other for ever.
#[test]
fn the_last_slow_leader_stays() {
    assert!(run(FaultProfile { shards: 1, ..roomy() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (sender, ids) = (node(world, 0), world.ids());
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

/// 1. A slow leader was replaced, and its successor stops in order.
/// 2. The third node gets the shard, though the slow one is preferred: without the second, nobody could replace it.
#[test]
fn a_slow_leader_is_the_last_choice_of_one_that_stops() {
    assert!(run(FaultProfile { shards: 1, ..roomy() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (slow, followers, _) = roles(world).await;
        world.slow_down_uplink(world.ids()[slow], SLOW_UPLINK);
        submit_retained(&node(world, followers[0]), 150_000);
        task::sleep(2 * TIMEOUT).await;
        let leads = |number: &usize| node(world, *number).member.leads(ShardId(0));
        let (second, third): (Vec<usize>, Vec<usize>) = followers.into_iter().partition(leads);
        assert!(node(world, slow).member.may_acknowledge());
        world.stop(second[0]).await;
        leads(&third[0])
    }));
}

/// 1. The leader of the shard takes four seconds for one commit, and then leads no more.
/// 2. A while later another node gets no entries. It has no more time for that than ever.
#[test]
fn a_slow_commit_of_a_former_leader_keeps_no_lease_alive() {
    assert!(run(FaultProfile { shards: 1, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (former, followers, _) = roles(world).await;
        let from_node = world.ids()[former];
        world.lost_requests.set(move |from, _, class, _| from == from_node && class == ConnectionClass::Bulk);
        SWITCHED_OFF.set(vec![Safeguard::ReplaceSlowLeader]);
        submit_retained(&node(world, former), 10);
        task::sleep(3 * SECOND).await;
        world.lost_requests.clear();
        node(world, former).store.wait_idle().await;
        task::sleep(6 * SECOND).await;
        transfer(world, ShardId(0), followers[0]).await;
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
/// 2. The vote moves only when that node has the entries. Until then the shard bears the loss of any voter.
#[test]
fn no_vote_moves_to_a_node_that_lags() {
    let four = FaultProfile { nodes: 4, shards: 1, ..profile() };
    check_in(four, InjectedFault::Without(Safeguard::CatchUpBeforeVoting), async |world| {
        let (leader, followers, learners) = roles(world).await;
        let (leader, drained, lagging) = (node(world, leader), world.ids()[followers[0]], world.ids()[learners[0]]);
        world.lost_requests.set(move |_, to, class, request| {
            to == lagging && class != ConnectionClass::Heartbeat && request.group == 0
        });
        leader.member.command(ClusterCommand::Drain(drained.to_string())).await.unwrap();
        task::sleep(10 * SECOND).await;
        let is_kept = !voters(&leader, 0).contains(&lagging.0);
        let (advice, name) = (leader.member.status().advice.join("; "), format!("n{}", learners[0] + 1));
        assert!(!is_kept || advice.contains(&format!("{name} is behind")), "{advice}");
        world.lost_requests.clear();
        until("the vote moves", || !voters(&leader, 0).contains(&drained.0)).await;
        is_kept
    });
}

/// What all nodes send to the leader is very slow. Their clients stay, since they would wait just as long elsewhere, and another
/// node takes over.
#[test]
fn a_leader_that_is_slow_to_receive_is_replaced() {
    let fault = InjectedFault::Without(Safeguard::ReplaceAwaitedLeader);
    check_in(FaultProfile { shards: 1, ..roomy() }, fault, async |world| {
        let (leader, followers, _) = roles(world).await;
        let mut publishers = Vec::new();
        for late in followers.into_iter().map(|number| node(world, number)) {
            publishers.push(Client::connect(&late, &late.id.to_string(), with_session).await.unwrap());
            let conditions = LinkConditions { bytes_per_second: 20_000, ..LinkConditions::default() };
            world.set_conditions(late.id, world.ids()[leader], conditions);
        }
        let begin = world.elapsed();
        publishers.iter_mut().for_each(|publisher| publisher.send_retained("large", &"x".repeat(150_000)));
        for publisher in &mut publishers {
            assert!(publisher.next_reason(TIMEOUT).await.is_some_and(|reason| !reason.is_error()));
        }
        world.elapsed() - begin < 5_000
    });
}

/// Two of five nodes have very slow uplinks. They send their clients away, and the leader stays.
#[test]
fn a_slow_minority_does_not_replace_the_leader() {
    let five = FaultProfile { nodes: 5, shards: 1, ..roomy() };
    assert!(run(five, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = roles(world).await;
        transfer(world, ShardId(1), leader).await;
        let mut publishers = Vec::new();
        for slow in followers.into_iter().map(|number| node(world, number)) {
            publishers.push(Client::connect(&slow, &slow.id.to_string(), with_session).await.unwrap());
            world.slow_down_uplink(slow.id, SLOW_UPLINK);
        }
        publishers.iter_mut().for_each(|publisher| publisher.send_retained("large", &"x".repeat(150_000)));
        for publisher in &mut publishers {
            assert_eq!(publisher.next_reason(8 * SECOND).await, SENT_AWAY);
        }
        node(world, leader).member.leads(ShardId(0)) && is_served(world, leader, SECOND).await
    }));
}

/// One follower gets no entries of the shard, and the other one dies. The leader is not ready, and sends its publisher away.
#[test]
fn a_leader_whose_last_voter_is_behind_is_not_ready() {
    check_in(
        FaultProfile { shards: 1, ..profile() },
        InjectedFault::Without(Safeguard::GiveUpWhenStalled),
        async |world| {
            let (number, followers, _) = roles(world).await;
            transfer(world, ShardId(1), number).await;
            let (leader, lagging) = (node(world, number), world.ids()[followers[0]]);
            world
                .lost_requests
                .set(move |_, to, class, request| to == lagging && is_replication(request, class, ShardId(0)));
            let mut publisher = Client::connect(&leader, "publisher", with_session).await.unwrap();
            task::sleep(2 * SECOND).await;
            world.crash(followers[1], &mut Random(1)).await;
            publisher.send_retained("topic", "waits");
            publisher.next_reason(8 * SECOND).await == SENT_AWAY && !is_ready(&leader)
        },
    );
}

/// Both followers have very slow uplinks, so they take their leader for slow. Each tries to lead, and the shard goes back.
#[test]
fn a_leader_that_was_blamed_for_the_links_of_others_comes_back() {
    assert!(run(FaultProfile { shards: 1, ..roomy() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = roles(world).await;
        followers.iter().for_each(|number| world.slow_down_uplink(world.ids()[*number], 20_000));
        for _ in 0..3 {
            followers.iter().for_each(|number| submit_retained(&node(world, *number), 150_000));
            task::sleep(2 * TIMEOUT).await;
        }
        let group = Arc::clone(node(world, leader).groups().unwrap().get(ShardId(0)).unwrap());
        group.leads() && group.leadership().term > 2
    }));
}

/// Loses the full packets of node `of`. As with TCP, all behind such a packet waits until the connection is made anew.
fn lose_full_packets(world: &Arc<World>, of: NodeId) {
    const MTU: usize = 1_400;
    const RECONNECT_MS: u64 = 5_000;
    let stuck_until = Mutex::<BTreeMap<(NodeId, ConnectionClass), u64>>::default();
    world.lost_requests.set(move |from, to, class, request| {
        if from != of {
            return false;
        }
        let (mut stuck_until, now) = (stuck_until.lock(), super::history::elapsed());
        let until = stuck_until.entry((to, class)).or_default();
        if request.payload.len() > MTU && now >= *until {
            *until = now + RECONNECT_MS;
        }
        now < *until
    });
}

/// The leader of all groups has a wrong MTU. It stops to serve, and the others store messages of any size.
#[test]
fn a_node_whose_full_packets_are_lost_counts_as_cut_off() {
    check(InjectedFault::Without(Safeguard::PadHeartbeats), async |world| {
        let (wrong, other) = (node(world, 0), node(world, 1));
        lose_full_packets(world, wrong.id);
        task::sleep(8 * SECOND).await;
        for _ in 0..4 {
            let Some(mut client) = Client::connect(&other, "client", with_session).await else { return false };
            if is_ready(&wrong) || !client.retain("large", &"x".repeat(5_000)).await {
                return false;
            }
            assert!(client.subscribe("topic", 2 * SECOND).await);
            task::sleep(3 * SECOND).await;
        }
        world.lost_requests.clear();
        is_served(world, 0, TIMEOUT).await
    });
}

/// 1. The disk of a voter hangs, of four nodes. The status says that a replica is missing.
/// 2. Its vote moves to the fourth node, so the cluster bears the loss of another voter.
#[test]
fn the_vote_of_a_node_whose_disk_hangs_moves() {
    let four = FaultProfile { nodes: 4, shards: 1, ..profile() };
    for does_leader_hang in [false, true] {
        check_in(four, InjectedFault::Without(Safeguard::MoveVotesOfHanging), async |world| {
            let (leader, followers, learners) = roles(world).await;
            let (hanging, spare) = (if does_leader_hang { leader } else { followers[0] }, node(world, learners[0]));
            world.set_disk_latency(hanging, 1_000_000);
            assert!(is_served(world, learners[0], TIMEOUT).await);
            task::sleep(6 * SECOND).await;
            assert_eq!(spare.member.status().shards_missing_replicas, [0]);
            task::sleep(14 * SECOND).await;
            if voters(&spare, 0).contains(&world.ids()[hanging].0) {
                return false;
            }
            world.crash(followers[1], &mut Random(1)).await;
            is_served(world, learners[0], TIMEOUT).await
        });
    }
}

/// The disks of both followers hang. Nothing can be committed: no node is ready, each names the disks, and publishers are told.
#[test]
fn nobody_is_ready_while_most_disks_hang() {
    check(InjectedFault::Without(Safeguard::NoticeHangingMajority), async |world| {
        let mut publisher = Client::connect(&node(world, 0), "publisher", without_session).await.unwrap();
        [1, 2].into_iter().for_each(|number| world.set_disk_latency(number, 1_000_000));
        publisher.send_retained("topic", "value");
        if publisher.next_reason(12 * SECOND).await != SENT_AWAY {
            return false;
        }
        for node in world.nodes() {
            let advice = node.member.status().advice;
            assert!(!is_ready(&node) && advice.iter().any(|of| of.contains("the disk of n2 hangs")), "{advice:?}");
        }
        [1, 2].into_iter().for_each(|number| world.set_disk_latency(number, 0));
        is_served(world, 0, TIMEOUT).await
    });
}

/// 1. Two followers miss each other. A client of the one connects to the other, which has fewer clients.
/// 2. It is sent on as soon as that node sends its own clients away. No node advises to start or replace another.
#[test]
fn a_connect_across_a_cut_link_is_sent_on() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (old, new) = (node(world, 1), node(world, 2));
        let _clients = [
            Client::connect(&old, "client", with_session).await.unwrap(),
            Client::connect(&old, "other", without_session).await.unwrap(),
        ];
        world.network.cut(old.id, new.id);
        world.network.cut(new.id, old.id);
        let mut connection = MqttConnection::new(new.connect().unwrap()).await;
        connection.send(&Packet::Connect(Box::new(Connect::new(Version::V5, "client"))));
        let answer = connection.receive_within(7 * SECOND).await;
        for (number, expected) in [(0, "misses a node"), (1, "n3 runs, but"), (2, "n2 runs, but")] {
            let advice = node(world, number).member.status().advice.join("; ");
            assert!(advice.contains(expected) && !advice.contains("down") && !advice.contains("copied"), "{advice}");
        }
        matches!(answer, Received::Closed)
    }));
}

/// A client without a session that has subscribed to "topic".
async fn live_subscriber(node: &SimulatedNode) -> Client {
    let mut subscriber = Client::connect(node, "subscriber", without_session).await.unwrap();
    assert!(subscriber.subscribe("topic", TIMEOUT).await);
    subscriber
}

fn is_forward(request: &Request) -> bool {
    request.kind == ClusterRequest::Forward.number()
}

/// 1. Of five nodes, one gets no entries of the control group. A live message for it waits at another one.
/// 2. That one is cut off and fenced. Its publisher goes on at a third node.
/// 3. The first message gets through at last, to a node that has not applied the fence. It does not come behind the second.
#[test]
fn a_node_that_lags_takes_nothing_of_a_fenced_process_behind_newer_messages() {
    let five = FaultProfile { nodes: 5, shards: 1, ..profile() };
    check_in(five, InjectedFault::Without(Safeguard::AnnounceFences), async |world| {
        roles(world).await;
        let leads = |node: &Arc<SimulatedNode>| node.groups().unwrap().all().any(|group| group.leads());
        let followers: Vec<_> = world.nodes().into_iter().filter(|node| !leads(node)).collect();
        let (old, new, lagging) = (&followers[0], &followers[1], &followers[2]);
        let mut subscriber = live_subscriber(lagging).await;
        let mut publisher = Client::connect(old, "publisher", with_session).await.unwrap();
        let (from_node, to_node) = (old.id, lagging.id);
        let lose = |forwarded: bool| {
            world.lost_requests.set(move |from, to, class, request| {
                to == to_node
                    && (is_replication(request, class, ShardId(1))
                        || forwarded && from == from_node && is_forward(request))
            });
        };
        lose(true);
        assert!(publisher.publish("topic", "first", QoS::AtLeastOnce).await);
        isolate(world, from_node);
        let mut publisher = Client::connect_within(new, "publisher", with_session, TIMEOUT).await;
        assert!(publisher.publish("topic", "second", QoS::AtLeastOnce).await);
        subscriber.receive_one(SECOND).await;
        lose(false);
        world.network.restore(from_node, to_node);
        subscriber.receive_all().await;
        subscriber.received == ["second"]
    });
}

/// 1. Two followers miss each other, and live messages wait at the one for the other.
/// 2. Their publisher connects again four seconds later. It waits until the link counts as cut, and no longer.
///    The messages are dropped then, so they cannot come behind its next ones.
#[test]
fn a_publisher_waits_for_a_cut_link_only_until_that_counts_as_cut() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (stays, set_aside) = (node(world, 1), node(world, 2));
        let subscriber = live_subscriber(&set_aside).await;
        let mut publisher = Client::connect(&stays, "publisher", without_session).await.unwrap();
        let _other = Client::connect(&stays, "other", without_session).await.unwrap();
        world.network.cut(stays.id, set_aside.id);
        assert!(publisher.publish("topic", "waits", QoS::AtLeastOnce).await);
        // Without clients the node is not fenced, so the queue for it stays.
        drop(subscriber);
        task::sleep(4 * SECOND).await;
        Client::connect_soon(&stays, "publisher", without_session, 2 * SECOND).await.is_some()
            && stays.member.forwarding.waiting_bytes() == 0
    }));
}

/// 1. The live messages of a node do not get through for seven seconds. Its heartbeats do, so all nodes keep their clients.
/// 2. A publisher moves to the node of the subscriber. It is let in when its message is there, so the next one comes second.
#[test]
fn a_publisher_waits_for_its_live_messages_while_the_link_is_not_cut() {
    check(InjectedFault::Without(Safeguard::WaitForForwarded), async |world| {
        let (old, new) = (node(world, 1), node(world, 2));
        let mut subscriber = live_subscriber(&new).await;
        let mut publisher = Client::connect(&old, "publisher", with_session).await.unwrap();
        world.lost_requests.set(|_, _, _, request| is_forward(request));
        assert!(publisher.publish("topic", "first", QoS::AtLeastOnce).await);
        let moves = async {
            let mut publisher = Client::connect_within(&new, "publisher", with_session, TIMEOUT).await;
            assert!(publisher.publish("topic", "second", QoS::AtLeastOnce).await);
        };
        let is_mended = async {
            task::sleep(7 * SECOND).await;
            world.lost_requests.clear();
        };
        tokio::join!(moves, is_mended);
        subscriber.receive_all().await;
        subscriber.received == ["first", "second"]
    });
}

/// 1. The leader of the shard publishes the will of a client. Its live messages do not get through for three seconds.
/// 2. The client is back at another node meanwhile. What it publishes there does not come before its will.
#[test]
fn a_will_is_not_overtaken_by_the_next_message_of_its_client() {
    check(InjectedFault::Without(Safeguard::WaitForForwarded), async |world| {
        let (leader, home) = (node(world, 0).id, node(world, 1));
        let mut subscriber = Client::connect(&node(world, 2), "subscriber", without_session).await.unwrap();
        assert!(subscriber.subscribe("will", TIMEOUT).await);
        world.lost_requests.set(move |from, _, _, request| from == leader && is_forward(request));
        drop(Client::connect(&home, "client", with_will(0)).await.unwrap());
        task::sleep(SECOND).await;
        let mut client = Client::connect(&home, "client", with_session).await.unwrap();
        assert!(client.publish("will", "back", QoS::AtLeastOnce).await);
        task::sleep(2 * SECOND).await;
        world.lost_requests.clear();
        subscriber.receive_all().await;
        subscriber.received == ["will", "back"]
    });
}

/// A client gives up while its CONNECT waits for its last will to reach another node. That attempt leaves no will.
#[test]
fn a_connect_that_is_given_up_behind_a_will_leaves_no_will() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let mut subscriber = Client::connect(&node(world, 2), "subscriber", without_session).await.unwrap();
        assert!(subscriber.subscribe("will", TIMEOUT).await);
        // At the leader it waits for the task that publishes the will, elsewhere for its own copy.
        for home in [node(world, 0), node(world, 1)] {
            world.lost_requests.set(|_, _, _, request| is_forward(request));
            drop(Client::connect(&home, "client", with_will(0)).await.unwrap());
            task::sleep(SECOND).await;
            assert!(Client::connect_soon(&home, "client", with_will(0), 2 * SECOND).await.is_none());
            world.lost_requests.clear();
            subscriber.receive_all().await;
        }
        subscriber.received == ["will", "will"]
    }));
}

/// 1. The last subscriber of a filter leaves, while the control group commits nothing for twelve seconds.
/// 2. Another one subscribes meanwhile. The removal of the route is committed late, and it gets messages all the same.
#[test]
fn a_route_that_is_removed_late_is_published_again() {
    check(InjectedFault::Without(Safeguard::RepeatRoutes), async |world| {
        SWITCHED_OFF.with_borrow_mut(|off| off.push(Safeguard::ReplaceSlowLeader));
        let first = live_subscriber(&node(world, 1)).await;
        let mut second = Client::connect(&node(world, 1), "second", without_session).await.unwrap();
        let control = ShardId(world.profile.shards);
        world.lost_requests.set(move |_, _, class, request| is_replication(request, class, control));
        drop(first);
        task::sleep(5 * SECOND).await;
        second.send_subscribe("topic");
        task::sleep(9 * SECOND).await;
        world.lost_requests.clear();
        assert!(second.suback(TIMEOUT).await);
        task::sleep(TIMEOUT).await;
        let mut publisher = Client::connect(&node(world, 2), "publisher", without_session).await.unwrap();
        assert!(publisher.publish("topic", "routed", QoS::AtLeastOnce).await);
        second.receive_all().await;
        second.received == ["routed"]
    });
}

/// With a heartbeat every six seconds, live messages over a link with some delay arrive. Of two nodes that miss each other, one
/// stops to serve.
#[test]
fn rare_heartbeats_lose_no_live_message_and_find_a_cut_link() {
    let timing = RaftTiming { heartbeat: 6 * SECOND, election_timeout: 20 * SECOND, ..RaftTiming::default() };
    assert!(run(FaultProfile { timing, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (from, to) = (node(world, 1), node(world, 2));
        let mut subscriber = live_subscriber(&to).await;
        let mut publisher = Client::connect(&from, "publisher", without_session).await.unwrap();
        world.set_conditions(
            from.id,
            to.id,
            LinkConditions { delay: (SECOND / 5, SECOND / 5), ..LinkConditions::default() },
        );
        for _ in 0..200 {
            assert!(publisher.publish("topic", "live", QoS::AtLeastOnce).await);
            task::sleep(SECOND / 25).await;
        }
        subscriber.receive_all().await;
        world.network.cut(from.id, to.id);
        until("one is set aside", || is_ready(&from) != is_ready(&to)).await;
        subscriber.received.len() == 200
    }));
}

/// The link from a node that leads nothing carries 30 kB a second, so a full batch of live messages takes nine. All of them arrive.
#[test]
fn live_messages_get_through_a_slow_link() {
    assert!(run(FaultProfile { shards: 1, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = roles(world).await;
        let leads_nothing = |from: &Arc<SimulatedNode>| !from.groups().unwrap().control().leads();
        let from = followers.into_iter().map(|number| node(world, number)).find(leads_nothing).unwrap();
        let to = node(world, leader);
        let mut subscriber = live_subscriber(&to).await;
        let mut publisher = Client::connect(&from, "publisher", without_session).await.unwrap();
        world.set_conditions(from.id, to.id, LinkConditions { bytes_per_second: 30_000, ..LinkConditions::default() });
        for _ in 0..12 {
            assert!(publisher.publish("topic", &"x".repeat(50_000), QoS::AtLeastOnce).await);
        }
        subscriber.receive_for(22 * SECOND).await;
        subscriber.received.len() == 12
    }));
}

/// The links of the node that leads all groups have a delay at which heartbeats pass, and leases hardly or not at all. The other
/// two serve.
#[test]
fn a_distant_leader_is_replaced() {
    for delay in [100, 200, 300].map(Duration::from_millis) {
        check(InjectedFault::Without(Safeguard::ReplaceDistantLeader), async |world| {
            world.delay_links(node(world, 0).id, delay);
            task::sleep(6 * SECOND).await;
            is_served(world, 1, SECOND).await && is_served(world, 2, SECOND).await
        });
    }
}

/// Round trips to the preferred leader are now too long for leases, now not. It does not get its group back again and again.
#[test]
fn a_leader_that_is_distant_now_and_then_stays_replaced() {
    assert!(run(FaultProfile { shards: 1, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = roles(world).await;
        let term = || node(world, followers[0]).groups().unwrap().get(ShardId(0)).unwrap().leadership().term;
        let mut terms = Vec::new();
        for _ in 0..2 {
            world.delay_links(node(world, leader).id, Duration::from_millis(60));
            task::sleep(5 * SECOND).await;
            terms.push(term());
            world.heal();
            task::sleep(15 * SECOND).await;
        }
        terms == [term(); 2]
    }));
}

/// Round trips take longer than `cluster.heartbeat`, and are short enough for leases. The control group still takes a route after
/// it has been idle for long.
#[test]
fn a_heartbeat_may_be_shorter_than_a_round_trip() {
    let timing = RaftTiming { heartbeat: Duration::from_millis(50), ..RaftTiming::default() };
    assert!(run(FaultProfile { timing, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        world.ids().into_iter().for_each(|id| world.delay_links(id, Duration::from_millis(30)));
        task::sleep(30 * SECOND).await;
        let mut subscriber = Client::connect(&node(world, 1), "subscriber", without_session).await.unwrap();
        subscriber.subscribe("topic", 5 * SECOND).await
    }));
}

/// The links of a follower have a delay at which its leases end soon after they begin. It serves, or says that it is not ready.
#[test]
fn a_distant_follower_is_ready_only_if_it_serves() {
    for delay in [60, 100, 125].map(Duration::from_millis) {
        assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
            world.delay_links(node(world, 1).id, delay);
            task::sleep(6 * SECOND).await;
            is_served(world, 2, SECOND).await && (!is_ready(&node(world, 1)) || is_served(world, 1, 5 * SECOND).await)
        }));
    }
}

/// The route for a long filter takes two and a half seconds to the leader, each time that it is proposed. The SUBACK comes.
#[test]
fn a_route_gets_through_a_slow_link() {
    check(InjectedFault::Without(Safeguard::WaitLongerForControl), async |world| {
        let (leader, slow) = (node(world, 0), node(world, 1));
        let mut subscriber = Client::connect(&slow, "subscriber", without_session).await.unwrap();
        let conditions = LinkConditions { bytes_per_second: 20_000, ..LinkConditions::default() };
        world.set_conditions(slow.id, leader.id, conditions);
        subscriber.subscribe(&"x".repeat(50_000), 10 * SECOND).await
    });
}

/// Live messages do not get through for seven seconds, and twice in that time the link is cut for a moment. The subscriber stays
/// connected, so it gets them.
#[test]
fn live_messages_are_kept_while_their_link_flaps() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (from, to) = (node(world, 1), node(world, 2));
        let mut subscriber = live_subscriber(&to).await;
        let mut publisher = Client::connect(&from, "publisher", without_session).await.unwrap();
        world.lost_requests.set(|_, _, _, request| is_forward(request));
        assert!(publisher.publish("topic", "kept", QoS::AtLeastOnce).await);
        for _ in 0..2 {
            task::sleep(3 * SECOND).await;
            world.network.cut(from.id, to.id);
            task::sleep(SECOND / 2).await;
            world.heal();
        }
        world.lost_requests.clear();
        subscriber.receive_all().await;
        subscriber.received == ["kept"]
    }));
}

/// Lets the checkpoints of these nodes wait while their journals are written. Returns what a publisher at node 1 is told within
/// six seconds: the manual's four, a heartbeat, and the second in which connections are looked at.
async fn answer_while_checkpoints_wait(world: &World, paused: &[usize]) -> Option<ReasonCode> {
    for number in paused.iter().copied() {
        world.stop(number).await;
        // One message fills it.
        world.set_checkpoint_overlay_bytes(number, 20_000);
        world.start(number);
        assert!(is_served(world, number, TIMEOUT).await);
    }
    paused.iter().for_each(|number| world.pause_checkpoints(*number, true));
    let lagging = node(world, 1);
    // A checkpoint takes the first message, and waits with it.
    submit_retained(&lagging, 100_000);
    task::sleep(SECOND).await;
    until("a checkpoint begins", || !world.nodes().iter().any(|node| node.store.congested())).await;
    let mut publisher = Client::connect_within(&lagging, "publisher", without_session, TIMEOUT).await;
    submit_retained(&lagging, 100_000);
    until("they lag", || paused.iter().all(|number| node(world, *number).store.congested())).await;
    publisher.send_retained("topic", "waits");
    let reason = publisher.next_reason(6 * SECOND).await;
    let advice = lagging.member.status().advice.join("; ");
    assert!(advice.contains("holds publishers back"), "{advice}");
    reason
}

#[test]
fn a_node_whose_checkpoints_lag_leaves_publishers_to_others_that_keep_up() {
    check_in(roomy(), InjectedFault::Without(Safeguard::GiveUpWhenCheckpointsLag), async |world| {
        answer_while_checkpoints_wait(world, &[1]).await == SENT_AWAY
    });
}

#[test]
fn nodes_whose_checkpoints_all_lag_keep_their_publishers() {
    assert!(run(roomy(), InjectedFault::None, &async |world: &Arc<World>| {
        answer_while_checkpoints_wait(world, &[0, 1, 2]).await.is_none()
    }));
}

/// A voter has started and gets no entries of the shards, as while it waits for a snapshot. All nodes say that the shards lack a
/// replica, though it is up.
#[test]
fn a_voter_that_lacks_the_data_is_no_replica() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (lagging, shards) = (node(world, 1).id, world.profile.shards);
        let missing =
            || world.nodes().iter().map(|node| node.member.status().shards_missing_replicas.len()).collect::<Vec<_>>();
        world.stop(1).await;
        assert!(is_served(world, 0, TIMEOUT).await);
        world.lost_requests.set(move |_, to, class, request| {
            to == lagging && class != ConnectionClass::Heartbeat && request.group < shards
        });
        world.start(1);
        until("it is up", || node(world, 0).member.status().nodes_up() == 3).await;
        task::sleep(SECOND).await;
        let is_told = missing() == [usize::from(shards); 3];
        world.lost_requests.clear();
        until("it has caught up", || missing() == [0; 3]).await;
        is_told
    }));
}

/// The power fails everywhere. Two nodes start, one of them with yesterday's clock. A session that is left then does not expire
/// a day early.
#[test]
fn a_clock_that_is_behind_does_not_decide_after_a_start_of_all() {
    check(InjectedFault::Without(Safeguard::RecordedTime), async |world| {
        let before = world.clock(0);
        for number in 0..world.count() {
            world.crash(number, &mut Random(1)).await;
        }
        world.set_clock(0, Wall(before.0 - DAY_MS));
        [0, 1].into_iter().for_each(|number| world.start(number));
        let mut is_kept = true;
        for (node, shard) in world.nodes().iter().zip(0..) {
            let id = client_in(world, shard);
            drop(Client::connect_within(node, &id, with_session_for_hours, TIMEOUT).await);
            until("it has left", || session(node, &id, Session::attached) == Some(false)).await;
            let expires = session(node, &id, Session::expires).flatten().unwrap();
            is_kept &= expires.0 >= before.0 + u64::from(SESSION_EXPIRY_SECONDS) * 1_000;
        }
        assert!(!is_kept || node(world, 1).broker.untrusted_time() >= DAY_MS / 2, "the later clock may be wrong too");
        is_kept
    });
}

/// A drain has left one voter. The power fails everywhere, and the voter starts alone, with a clock that is off by so many
/// milliseconds. Returns its number.
async fn start_only_voter(world: &World, off_ms: i64) -> usize {
    node(world, 0).member.command(ClusterCommand::Drain("n3".to_owned())).await.unwrap();
    task::sleep(10 * SECOND).await;
    let left = [0, 1].map(|group| voters(&node(world, 0), group));
    assert!(left[0].len() == 1 && left[0] == left[1], "{left:?}");
    let voter = world.ids().iter().position(|id| left[0].contains(&id.0)).unwrap();
    for number in 0..world.count() {
        world.crash(number, &mut Random(1)).await;
    }
    world.set_clock(voter, Wall(world.clock(voter).0.saturating_add_signed(off_ms)));
    world.start(voter);
    assert!(is_served(world, voter, TIMEOUT).await);
    voter
}

/// Starts the other nodes, whose clocks are right. Whether the session of "client" is there after a while.
async fn is_kept_when_others_start(world: &World, voter: usize) -> bool {
    task::sleep(10 * SECOND).await;
    (0..world.count()).filter(|number| *number != voter).for_each(|number| world.start(number));
    task::sleep(10 * SECOND).await;
    Client::connect_within(&node(world, voter), "client", with_session_for_hours, TIMEOUT).await.session_present
}

#[test]
fn nothing_expires_by_tomorrows_clock_of_the_only_voter() {
    check_in(
        FaultProfile { shards: 1, ..profile() },
        InjectedFault::Without(Safeguard::DistrustLoneClock),
        async |world| {
            drop(Client::connect(&node(world, 0), "client", with_session_for_hours).await.unwrap());
            let voter = start_only_voter(world, DAY_MS.cast_signed()).await;
            let is_kept = is_kept_when_others_start(world, voter).await;
            assert_eq!(node(world, voter).broker.untrusted_time(), 0, "most clocks agree");
            is_kept
        },
    );
}

#[test]
fn a_session_that_was_left_by_yesterdays_clock_stays_when_the_time_is_put_right() {
    assert!(run(FaultProfile { shards: 1, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let voter = start_only_voter(world, -DAY_MS.cast_signed()).await;
        drop(Client::connect(&node(world, voter), "client", with_session_for_hours).await.unwrap());
        is_kept_when_others_start(world, voter).await
    }));
}

/// Room for large entries, so that no checkpoint holds them back.
fn roomy() -> FaultProfile {
    let (journal_budget, max_cached_log_bytes, checkpoint_overlay_bytes) = (128 << 20, 64 << 20, 64 << 20);
    FaultProfile { journal_budget, max_cached_log_bytes, checkpoint_overlay_bytes, ..profile() }
}

/// Submits a message of 12 MiB at one node, which takes six seconds to another one. Whether a client of the follower stays.
async fn stays_beside_large_message(world: &World, from: usize, to: usize) -> bool {
    let (sender, follower) = (node(world, from), node(world, from.max(to)));
    let mut client = Client::connect(&follower, "client", with_session).await.unwrap();
    let conditions = LinkConditions { bytes_per_second: 2 << 20, ..LinkConditions::default() };
    world.set_conditions(sender.id, node(world, to).id, conditions);
    submit_retained(&sender, 12 << 20);
    client.send_retained("small", "value");
    let is_accepted = client.next_reason(TIMEOUT).await.is_some_and(|reason| !reason.is_error());
    is_accepted && client.next_reason(8 * SECOND).await.is_none()
}

#[test]
fn a_node_keeps_its_clients_while_a_large_message_comes() {
    let fault = InjectedFault::Without(Safeguard::AllowForLargeEntries);
    check_in(roomy(), fault, async |world| stays_beside_large_message(world, 0, 1).await);
}

#[test]
fn a_node_keeps_its_clients_while_it_sends_a_large_message() {
    assert!(
        run(roomy(), InjectedFault::None, &async |world: &Arc<World>| stays_beside_large_message(world, 1, 0).await)
    );
}
