//! Scripted scenarios. Each forces an order of events and checks that a guarantee holds. Most also run with an injected
//! fault, and check that the guarantee is then violated.
//!
//! By default there are three nodes, and the first leads all groups. Messages between nodes are dropped or delayed on
//! purpose, so the outcome does not depend on timing.

use super::injected_faults::InjectedFault;
use super::lasting_faults::keep_purging_logs;
use super::node::SimulatedNode;
use super::scripted_client::{Client, with_session, with_will, without_session};
use super::world::{FaultProfile, JOURNAL_BUDGET_BYTES, UNLIMITED_DISKS, World};
use super::{node_log, quiescence};
use crate::raft::RaftTiming;
use crate::requests::{ClusterRequest, RaftRpc};
use crate::rpc::{ConnectionClass, LinkConditions, Request};
use crate::safeguard::{DISABLED_SAFEGUARDS, Safeguard};
use crate::settings::MemberOptions;
use futures_util::FutureExt as _;
use nightjar_base::{NodeId, ShardId};
use nightjar_broker::Handle;
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::{simulation, task};
use nightjar_shard::{Op, Session};
use nightjar_store::simulated_disk::Random;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SHARD_COUNT: u16 = 2;
const CONTROL_GROUP: ShardId = ShardId(SHARD_COUNT);
/// A timeout that is far longer than any successful step takes.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn scenario_profile() -> FaultProfile {
    FaultProfile {
        nodes: 3,
        replicas: 3,
        shards: SHARD_COUNT,
        clients: 0,
        timing: RaftTiming::default(),
        // A short grace period, so that a scenario's timings measure only the detection of its fault.
        options: MemberOptions {
            grace_period: Duration::from_secs(2),
            drain_delay: Duration::ZERO,
            ..MemberOptions::default()
        },
        max_cached_log_bytes: 1 << 20,
        checkpoint_overlay_bytes: 1 << 20,
        journal_budget: JOURNAL_BUDGET_BYTES,
        disk_bytes: UNLIMITED_DISKS,
        disk_jitter: 0,
        clocks_agree: true,
        max_drift: 0,
        queue_overflow: None,
        lasting_fault: None,
    }
}

/// Runs a scenario with and without the safeguard. The scenario returns whether its guarantee held.
pub(super) fn assert_fault_breaks_scenario(fault: InjectedFault, scenario: impl AsyncFn(&Arc<World>) -> bool) {
    check_with_profile(scenario_profile(), fault, scenario);
}

/// Like [`assert_fault_breaks_scenario`], with a custom cluster profile.
pub(super) fn check_with_profile(
    profile: FaultProfile,
    fault: InjectedFault,
    scenario: impl AsyncFn(&Arc<World>) -> bool,
) {
    assert!(run(profile, InjectedFault::None, &scenario), "the promise is broken");
    assert!(!run(profile, fault, &scenario), "the promise is kept with {fault:?}, so the scenario shows nothing");
}

pub(super) fn run(profile: FaultProfile, fault: InjectedFault, scenario: &impl AsyncFn(&Arc<World>) -> bool) -> bool {
    simulation::run(1, async {
        let world = World::new(1, profile, fault, &mut Random(1));
        let _log = node_log::capture_node_logs(&world);
        quiescence::wait_until_serving(&world).await.unwrap();
        for group in (0..=profile.shards).map(ShardId).filter(|_| profile.nodes == 3) {
            move_leadership_to(&world, group, 0).await;
        }
        // Catch a panic, so that the event log is still printed.
        let guarantee_holds = AssertUnwindSafe(scenario(&world)).catch_unwind().await;
        world.stop_all_nodes().await;
        println!("with {fault:?}:\n  {}", world.history.events().join("\n  "));
        let guarantee_holds = guarantee_holds.unwrap_or_else(|panic| resume_unwind(panic));
        assert_eq!(world.take_panics(), [""; 0]);
        let violations = world.history.violations();
        assert!(fault != InjectedFault::None || violations.is_empty(), "{violations:?}");
        guarantee_holds
    })
}

pub(super) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let reached = task::timeout(TIMEOUT, async {
        while !condition() {
            task::sleep(POLL_INTERVAL).await;
        }
    });
    assert!(reached.await.is_ok(), "not in time: {what}");
}

/// Makes the node with the index `number` the leader of `group`.
pub(super) async fn move_leadership_to(world: &World, group: ShardId, number: usize) {
    let to = node(world, number).id;
    let groups =
        || world.running_nodes().into_iter().filter_map(|node| node.groups()?.get(group).cloned()).collect::<Vec<_>>();
    wait_until("three nodes vote", || groups().iter().all(|group| group.members().voters.len() >= 3)).await;
    let leads_everywhere = || groups().iter().all(|group| group.leader() == Some(to));
    while !leads_everywhere() {
        if let Some(leader) = groups().iter().find(|group| group.leads()) {
            leader.transfer_leadership(to).await.unwrap();
        }
        task::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn node(world: &World, number: usize) -> Arc<SimulatedNode> {
    world.node(number).expect("the node runs")
}

/// Cuts all connections of a node, in both directions.
pub(super) fn isolate_node(world: &World, node: NodeId) {
    for other in world.node_ids().into_iter().filter(|other| *other != node) {
        world.network.cut(node, other);
        world.network.cut(other, node);
    }
}

/// Returns a client identifier whose session is stored in `shard`.
pub(super) fn client_id_in_shard(world: &World, shard: u16) -> String {
    let store = &node(world, 0).store;
    let ids = (0..).map(|number| format!("client {number}"));
    ids.into_iter().find(|id| store.shard_of(id) == ShardId(shard)).expect("there is one for each shard")
}

/// Reads a client's session from a node's replica.
pub(super) fn read_session<T>(node: &SimulatedNode, client_id: &str, read: impl FnOnce(&Session) -> T) -> Option<T> {
    node.store.lock(node.store.shard_of(client_id)).session_by_client(client_id).map(read)
}

fn is_proposal(request: &Request, shard: u16) -> bool {
    request.kind == ClusterRequest::Propose.wire_number() && request.group == shard
}

/// Whether a request replicates entries of `group`. Raft heartbeats do not count, because they use another connection
/// class.
pub(super) fn is_replication(request: &Request, class: ConnectionClass, group: ShardId) -> bool {
    let append = ClusterRequest::Raft(RaftRpc::Append).wire_number();
    class == ConnectionClass::Bulk && request.kind == append && request.group == group.0
}

/// 1. A node is isolated, and a client subscribes at another one.
/// 2. A publisher at the isolated node, which does not know the subscription, gets no PUBACK: the message would be
///    lost.
#[test]
fn a_node_without_a_lease_acknowledges_nothing() {
    assert_fault_breaks_scenario(InjectedFault::NoLease, async |world| {
        let (leader, isolated) = (node(world, 0), node(world, 1));
        let mut publisher = Client::connect(&isolated, "publisher", without_session).await.unwrap();
        isolate_node(world, isolated.id);
        let mut subscriber = Client::connect(&leader, "subscriber", without_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await, "when the lease has ended");
        let is_acknowledged = publisher.publish("topic", "lost", QoS::AtLeastOnce).await;
        world.heal_network();
        subscriber.receive_until_idle().await;
        !is_acknowledged || subscriber.received == ["lost"]
    });
}

/// An isolated node also rejects a message that an operator publishes.
#[test]
fn a_node_without_a_lease_rejects_operator_messages() {
    assert_fault_breaks_scenario(InjectedFault::NoLease, async |world| {
        let (leader, isolated) = (node(world, 0), node(world, 1));
        isolate_node(world, isolated.id);
        let mut subscriber = Client::connect(&leader, "subscriber", with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await, "when the lease has ended");
        let mut message = Message::new("topic", &[], b"lost");
        message.qos = QoS::AtLeastOnce;
        Handle::new(Arc::clone(&isolated.broker)).publish(message).await.is_error()
    });
}

/// 1. A client unsubscribes at an isolated node, which is fenced: the session keeps the subscription.
/// 2. The node rejoins, and still routes messages to the subscription.
#[test]
fn an_unsubscribe_that_is_dropped_leaves_the_route() {
    assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, isolated) = (node(world, 0), node(world, 1));
        let mut subscriber = Client::connect(&isolated, "subscriber", with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        isolate_node(world, isolated.id);
        subscriber.send_unsubscribe("topic");
        let mut subscriber = Client::connect_within(&leader, "subscriber", with_session, TIMEOUT).await;
        world.heal_network();
        quiescence::wait_until_serving(world).await.unwrap();
        let mut publisher = Client::connect_within(&isolated, "publisher", without_session, TIMEOUT).await;
        assert!(publisher.publish("topic", "kept", QoS::AtLeastOnce).await);
        subscriber.receive_until_idle().await;
        subscriber.received == ["kept"]
    }));
}

/// 1. A node has its lease, but gets no entries of the control group, so it does not learn of a new subscription.
/// 2. SUBACK waits for the node. Otherwise a message that is published there after the SUBACK would be lost.
#[test]
fn suback_waits_for_every_node_with_a_lease() {
    assert_fault_breaks_scenario(InjectedFault::NoBarrier, async |world| {
        let (leader, lagging) = (node(world, 0), node(world, 1));
        let mut publisher = Client::connect(&lagging, "publisher", without_session).await.unwrap();
        let mut subscriber = Client::connect(&leader, "subscriber", without_session).await.unwrap();
        let to_node = lagging.id;
        world
            .lost_requests
            .set(move |_, to, class, request| to == to_node && is_replication(request, class, CONTROL_GROUP));
        let is_early = subscriber.subscribe("topic", Duration::from_secs(1)).await;
        if !is_early {
            world.lost_requests.clear();
            assert!(subscriber.wait_for_suback(TIMEOUT).await);
        }
        assert!(publisher.publish("topic", "after SUBACK", QoS::AtLeastOnce).await);
        world.lost_requests.clear();
        subscriber.receive_until_idle().await;
        subscriber.received == ["after SUBACK"]
    });
}

/// 1. A client has a connection at a node that learns of everything late.
/// 2. It connects at another node. Before CONNACK, its old connection is closed [MQTT-3.1.4-3].
#[test]
fn a_takeover_closes_the_old_connection_first() {
    assert_fault_breaks_scenario(InjectedFault::NoEviction, async |world| {
        let (slow, other) = (node(world, 1), node(world, 2));
        let mut old = Client::connect(&slow, "client", with_session).await.unwrap();
        let delay = (Duration::from_millis(300), Duration::from_millis(300));
        for from in world.node_ids().into_iter().filter(|from| *from != slow.id) {
            world.set_conditions(from, slow.id, LinkConditions { delay, ..LinkConditions::default() });
        }
        let _new = Client::connect(&other, "client", with_session).await.unwrap();
        !old.ping(Duration::from_millis(100)).await
    });
}

/// 1. A node is isolated, and then a client's connection there ends.
/// 2. The node is fenced, and the client connects elsewhere, with a will.
/// 3. The node is back and reports the end of the old connection. The new one keeps its session, so its will is not
///    published.
#[test]
fn a_late_detach_does_not_end_the_next_connection() {
    assert_fault_breaks_scenario(InjectedFault::NoEpoch, async |world| {
        let (leader, isolated, other) = (node(world, 0), node(world, 1), node(world, 2));
        let mut watcher = Client::connect(&leader, "watcher", with_session).await.unwrap();
        assert!(watcher.subscribe("will", TIMEOUT).await);
        let old = Client::connect(&isolated, "client", with_session).await.unwrap();
        isolate_node(world, isolated.id);
        drop(old);
        wait_until("the old connection has ended", || isolated.broker.connected() == 0).await;
        let _new = Client::connect_within(&other, "client", with_will(0), TIMEOUT).await;
        quiescence::wait_until_serving(world).await.unwrap();
        wait_until("all is applied", || isolated.store.applied() == isolated.store.submitted()).await;
        watcher.receive_until_idle().await;
        watcher.received.is_empty()
    });
}

/// Every batch is proposed twice. The publisher has no session, so the message has no origin to deduplicate it by.
#[test]
fn a_repeated_batch_is_applied_once() {
    assert_fault_breaks_scenario(InjectedFault::NoBatchDedup, async |world| {
        let (leader, remote) = (node(world, 0), node(world, 1));
        let mut subscriber = Client::connect(&leader, "subscriber", with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&remote, "publisher", without_session).await.unwrap();
        world.set_conditions(remote.id, leader.id, LinkConditions { duplicate: 1.0, ..LinkConditions::default() });
        assert!(publisher.publish("topic", "once", QoS::ExactlyOnce).await);
        subscriber.receive_until_idle().await;
        subscriber.received == ["once"]
    });
}

/// 1. A QoS 2 message reaches the shard of its subscriber, but not the shard of its publisher. Then the node crashes.
/// 2. The publisher has no PUBREC, so it publishes the message again at another node.
#[test]
fn a_repeated_publication_is_delivered_once() {
    assert_fault_breaks_scenario(InjectedFault::NoPublicationDedup, async |world| {
        let (leader, crashing, other) = (node(world, 0), node(world, 1), node(world, 2));
        let (publisher_id, subscriber_id) = (client_id_in_shard(world, 0), client_id_in_shard(world, 1));
        let mut subscriber = Client::connect(&leader, &subscriber_id, with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&crashing, &publisher_id, with_session).await.unwrap();
        let from_node = crashing.id;
        world.lost_requests.set(move |from, _, _, request| from == from_node && is_proposal(request, 0));
        publisher.send_publish("topic", "once", QoS::ExactlyOnce, false);
        subscriber.wait_for_first_message(TIMEOUT).await;
        world.crash(1, &mut Random(1)).await;
        let mut publisher = Client::connect_within(&other, &publisher_id, with_session, TIMEOUT).await;
        assert!(publisher.publish_again("topic", "once").await);
        subscriber.receive_until_idle().await;
        subscriber.received == ["once"]
    });
}

/// 1. The leader of a shard publishes the will of a client, but cannot commit that the will was published. Then the
///    leader crashes.
/// 2. The next leader publishes the will again.
#[test]
fn a_repeated_will_is_delivered_once() {
    assert_fault_breaks_scenario(InjectedFault::NoWillDedup, async |world| {
        let (crashing, next, other) = (node(world, 0), node(world, 1), node(world, 2));
        let (client_id, watcher_id) = (client_id_in_shard(world, 0), client_id_in_shard(world, 1));
        // The will must be proposed to another node, because the fault is injected in the request handler.
        move_leadership_to(world, ShardId(1), 1).await;
        move_leadership_to(world, CONTROL_GROUP, 1).await;
        let mut watcher = Client::connect(&other, &watcher_id, with_session).await.unwrap();
        assert!(watcher.subscribe("will", TIMEOUT).await);
        drop(Client::connect(&other, &client_id, with_will(1)).await.unwrap());
        let waits =
            |node: &SimulatedNode| read_session(node, &client_id, |state| !state.attached() && state.will().is_some());
        wait_until("the will is due soon", || waits(&crashing) == Some(true) && waits(&next) == Some(true)).await;
        let from_node = crashing.id;
        world
            .lost_requests
            .set(move |from, _, class, request| from == from_node && is_replication(request, class, ShardId(0)));
        watcher.wait_for_first_message(TIMEOUT).await;
        world.crash(0, &mut Random(1)).await;
        wait_until("the next leader has published the will", || waits(&next) == Some(false)).await;
        watcher.receive_until_idle().await;
        watcher.received == ["will"]
    });
}

/// 1. The leader of a shard publishes the will of a client, and is isolated before that is committed.
/// 2. The next leader publishes the will, the session ends, and the shards forget the will.
/// 3. The first leader is back.
#[test]
fn a_fenced_leader_does_not_publish_a_will_again() {
    assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (isolated, other) = (node(world, 0), node(world, 2));
        let (client_id, watcher_id) = (client_id_in_shard(world, 0), client_id_in_shard(world, 1));
        let mut watcher = Client::connect(&other, &watcher_id, with_session).await.unwrap();
        assert!(watcher.subscribe("will", TIMEOUT).await);
        drop(Client::connect(&other, &client_id, with_will(1)).await.unwrap());
        wait_until("the will is due soon", || read_session(&other, &client_id, Session::attached) == Some(false)).await;
        let (isolated_id, before) = (isolated.id, isolated.store.submitted());
        world
            .lost_requests
            .set(move |from, _, class, request| from == isolated_id && is_replication(request, class, ShardId(1)));
        wait_until("the will is submitted", || isolated.store.submitted() > before).await;
        isolate_node(world, isolated_id);
        watcher.wait_for_first_message(TIMEOUT).await;
        drop(Client::connect_within(&other, &client_id, without_session, TIMEOUT).await);
        wait_until("the will is forgotten", || other.store.lock(ShardId(1)).publishers().next().is_none()).await;
        world.lost_requests.clear();
        world.heal_network();
        quiescence::wait_until_serving(world).await.unwrap();
        wait_until("all is applied", || isolated.store.applied() == isolated.store.submitted()).await;
        watcher.receive_until_idle().await;
        watcher.received == ["will"]
    }));
}

/// 1. A node attaches a client, whose will is due as soon as it leaves. The node is isolated before it learns of that.
/// 2. The client abandons the attempt and connects elsewhere, so the node is fenced and the will is published.
/// 3. The node is back. It does not attach the abandoned connection again, whose will would be published again.
#[test]
fn an_abandoned_connect_leaves_one_will() {
    let guarantee_holds = run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, isolated, other) = (node(world, 0), node(world, 1), node(world, 2));
        let mut watcher = Client::connect(&leader, "watcher", with_session).await.unwrap();
        assert!(watcher.subscribe("will", TIMEOUT).await);
        // Stop replication only once the node has proposed to attach the client, because a lagging node would not get
        // that far.
        let (to_node, has_proposed) = (isolated.id, AtomicBool::new(false));
        world.lost_requests.set(move |from, to, class, request| {
            let is_attach = from == to_node && request.payload.windows(6).any(|bytes| bytes == b"client");
            has_proposed.fetch_or(is_attach, Ordering::SeqCst)
                && to == to_node
                && (0..SHARD_COUNT).any(|shard| is_replication(request, class, ShardId(shard)))
        });
        tokio::select! {
            _ = Client::connect(&isolated, "client", with_will(0)) => panic!("it cannot know that the client is attached"),
            () = wait_until("it is attached", || read_session(&leader, "client", Session::attached) == Some(true)) => {}
        }
        isolate_node(world, to_node);
        let mut client = Client::connect_within(&other, "client", with_session, TIMEOUT).await;
        world.lost_requests.clear();
        world.heal_network();
        quiescence::wait_until_serving(world).await.unwrap();
        wait_until("all is applied", || isolated.store.applied() == isolated.store.submitted()).await;
        watcher.receive_until_idle().await;
        watcher.received == ["will"] && client.ping(TIMEOUT).await
    });
    assert!(guarantee_holds);
}

/// 1. A publisher's node cannot reach the shard of the subscriber with a QoS 2 message, and the connection ends.
/// 2. The session stays attached until the message is applied. Otherwise the client would publish it again at another
///    node, complete the exchange, and the delayed message would not be recognized.
#[test]
fn a_session_stays_attached_until_all_is_applied() {
    assert_fault_breaks_scenario(InjectedFault::EarlyDetach, async |world| {
        let (leader, slow, other) = (node(world, 0), node(world, 1), node(world, 2));
        let (publisher_id, subscriber_id) = (client_id_in_shard(world, 0), client_id_in_shard(world, 1));
        let mut subscriber = Client::connect(&leader, &subscriber_id, with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&slow, &publisher_id, with_session).await.unwrap();
        let from_node = slow.id;
        world.lost_requests.set(move |from, _, _, request| from == from_node && is_proposal(request, 1));
        let before = slow.store.submitted();
        publisher.send_publish("topic", "once", QoS::ExactlyOnce, false);
        wait_until("the message is submitted", || slow.store.submitted() > before).await;
        drop(publisher);
        if world.fault == InjectedFault::EarlyDetach {
            detach_session(&slow, &publisher_id);
            wait_until("it is detached", || read_session(&other, &publisher_id, Session::attached) == Some(false))
                .await;
        }
        let early = Client::try_connect_within(&other, &publisher_id, with_session, Duration::from_secs(1)).await;
        let is_early = early.is_some();
        if !is_early {
            world.lost_requests.clear();
        }
        let mut publisher = match early {
            Some(publisher) => publisher,
            None => Client::connect_within(&other, &publisher_id, with_session, TIMEOUT).await,
        };
        assert!(publisher.publish_again("topic", "once").await);
        world.lost_requests.clear();
        wait_until("all is applied", || slow.store.applied() == slow.store.submitted()).await;
        subscriber.receive_until_idle().await;
        subscriber.received == ["once"]
    });
}

/// 1. A publisher's node cannot reach the shards with a QoS 2 message, and is isolated.
/// 2. The client connects at another node, so the isolated one is fenced. It publishes the message again and completes
///    the exchange. The publication is forgotten.
/// 3. The isolated node reaches the shards before it learns that it was fenced. The shards ignore its proposals.
#[test]
fn a_late_batch_of_a_fenced_process_is_ignored() {
    assert_fault_breaks_scenario(InjectedFault::NoFence, async |world| {
        let (leader, isolated, other) = (node(world, 0), node(world, 1), node(world, 2));
        let mut subscriber = Client::connect(&leader, "subscriber", with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&isolated, "publisher", with_session).await.unwrap();
        let isolated_id = isolated.id;
        let proposes = |request: &Request| (0..SHARD_COUNT).any(|shard| is_proposal(request, shard));
        world.lost_requests.set(move |from, _, _, request| from == isolated_id && proposes(request));
        let before = isolated.store.submitted();
        publisher.send_publish("topic", "once", QoS::ExactlyOnce, false);
        wait_until("the message is submitted", || isolated.store.submitted() > before).await;
        isolate_node(world, isolated_id);
        let mut publisher = Client::connect_within(&other, "publisher", with_session, TIMEOUT).await;
        assert!(publisher.publish_again("topic", "once").await);
        // Let the node's proposals through, but send it no log entries, so that it does not learn that it was fenced.
        let has_proposed = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_proposed);
        world.lost_requests.set(move |from, to, _, request| {
            flag.fetch_or(from == isolated_id && proposes(request), Ordering::SeqCst);
            to == isolated_id && request.kind == ClusterRequest::Raft(RaftRpc::Append).wire_number()
        });
        world.heal_network();
        wait_until("the node has proposed the message again", || has_proposed.load(Ordering::SeqCst)).await;
        subscriber.receive_until_idle().await;
        world.lost_requests.clear();
        subscriber.received == ["once"]
    });
}

/// 1. A node is isolated, and the leader of a shard changes.
/// 2. The former leader answers a repeated batch of that node with an entry of the new term. The node must not mistake
///    the former leader for the leader of that term.
#[test]
fn a_former_leader_sends_no_commit_notice_for_a_later_term() {
    assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let group = |number| Arc::clone(node(world, number).groups().unwrap().get(ShardId(0)).unwrap());
        let term = group(0).leadership().term;
        let applied = || node(world, 0).store.applied_state(ShardId(0)).point;
        isolate_node(world, node(world, 2).id);
        group(0).transfer_leadership(node(world, 1).id).await.unwrap();
        wait_until("the next leader has committed", || applied().term > term).await;
        group(2).on_commit_notice(group(0).commit_notice(applied())).await;
        group(2).voted_term() == term
    }));
}

/// 1. A node stops. Its next process replicates new entries, and is killed before it has registered.
/// 2. The third process has those entries, but not the commit index. The shards are idle.
/// 3. It serves clients without waiting for the next heartbeat of a shard.
#[test]
fn a_node_that_restarts_twice_in_an_idle_cluster_serves_promptly() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::RequestCommitIndex), async |world| {
        // Wait for the entries with which the leaders of a new cluster enable their shards' ledgers (the counts of
        // undelivered messages). Only then is the cluster idle.
        task::sleep(Duration::from_secs(2)).await;
        let (leader, restarted) = (node(world, 0), node(world, 1).id);
        world.stop(1).await;
        let mut client = Client::connect(&leader, "client", without_session).await.unwrap();
        assert!(client.publish_retained("topic", "value").await);
        let registration = ClusterRequest::ProposeControl.wire_number();
        world.lost_requests.set(move |from, _, _, request| from == restarted && request.kind == registration);
        world.start(1);
        let has_caught_up = || leader.groups().unwrap().all().all(|group| group.lagging_followers().is_empty());
        wait_until("the second process has all entries", has_caught_up).await;
        world.crash(1, &mut Random(1)).await;
        world.lost_requests.clear();
        world.start(1);
        let mut readiness = node(world, 1).member.readiness();
        task::timeout(Duration::from_secs(2), readiness.wait_for(|is_ready| *is_ready)).await.is_ok()
    });
}

/// Purges the logs even if followers still need them, until the task is dropped.
fn force_snapshots(world: &Arc<World>) -> task::AbortOnDrop {
    DISABLED_SAFEGUARDS.with_borrow_mut(|off| off.push(Safeguard::KeepLog));
    keep_purging_logs(world)
}

/// 1. A node gets no entries of a subscriber's shard, and then a snapshot of it.
/// 2. A message is published at that node while the shard is empty for the snapshot's installation. The message must
///    not be acknowledged unless it reaches the subscriber.
#[test]
fn no_acknowledged_message_skips_a_shard_during_snapshot_install() {
    assert_fault_breaks_scenario(InjectedFault::NoRoutesDuringSnapshot, async |world| {
        let leader = node(world, 0);
        let lagging = node(world, 1);
        let shard = ShardId(1);
        let mut subscriber = Client::connect(&leader, &client_id_in_shard(world, shard.0), with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&lagging, &client_id_in_shard(world, 0), with_session).await.unwrap();
        let to_node = lagging.id;
        world.lost_requests.set(move |_, to, class, request| to == to_node && is_replication(request, class, shard));
        assert!(subscriber.publish("topic", "before", QoS::AtLeastOnce).await);
        world.set_disk_latency(1, 200);
        let dropping = force_snapshots(world);
        wait_until("the shard is emptied", || lagging.store.lock(shard).applied() == 0).await;
        drop(dropping);
        world.lost_requests.clear();
        task::sleep(POLL_INTERVAL).await;
        let is_acknowledged = publisher.publish("topic", "meanwhile", QoS::AtLeastOnce).await;
        subscriber.receive_until_idle().await;
        !is_acknowledged || subscriber.received == ["before", "meanwhile"]
    });
}

/// 1. A follower gets an entry and hears that it is committed, but its disk hangs.
/// 2. The leader drops its log, and sends a snapshot that has no more than that entry.
/// 3. The leader must not count the entry as replicated, because a crash of the follower would lose it.
#[test]
fn a_needless_snapshot_is_answered_when_the_log_is_on_the_disk() {
    let one_shard = FaultProfile { shards: 1, ..scenario_profile() };
    assert!(run(one_shard, InjectedFault::None, &async |world: &Arc<World>| {
        // Use the preferred leader, so that leadership does not move. Disable `FollowDisks`, so that the hanging disk
        // does not lengthen the leader's append timeout.
        let preferred = node(world, 0).member.node.control.lock().placement().of(ShardId(0))[0];
        let first = world.node_ids().iter().position(|id| *id == preferred).unwrap();
        move_leadership_to(world, ShardId(0), first).await;
        DISABLED_SAFEGUARDS.with_borrow_mut(|off| off.push(Safeguard::FollowDisks));
        let leader = node(world, first);
        let follower = (first + 1) % world.node_count();
        let group = Arc::clone(leader.groups().unwrap().get(ShardId(0)).unwrap());
        let hanging = world.node_ids()[follower];
        let mut client = Client::connect(&leader, "client", without_session).await.unwrap();
        task::sleep(Duration::from_secs(1)).await;
        world.set_disk_latency(follower, 1_000_000);
        assert!(client.publish_retained("topic", "value").await);
        let (_, entry, _) = group.progress();
        let is_sent = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_sent);
        world.lost_requests.set(move |_, to, _, request| {
            let is_end = request.kind == ClusterRequest::Raft(RaftRpc::SnapshotEnd).wire_number();
            flag.fetch_or(is_end && to == hanging && request.group == 0, Ordering::SeqCst);
            false
        });
        let dropping = force_snapshots(world);
        wait_until("the snapshot is sent", || is_sent.load(Ordering::SeqCst)).await;
        drop(dropping);
        task::sleep(Duration::from_secs(1)).await;
        let is_lagging = || group.lagging_followers().iter().any(|(id, index)| *id == hanging && *index < entry);
        let guarantee_holds = is_lagging();
        world.set_disk_latency(follower, 0);
        wait_until("it has caught up", || !is_lagging()).await;
        guarantee_holds
    }));
}

/// Detaches a client's session at once, as the fault [`InjectedFault::EarlyDetach`] requires.
fn detach_session(node: &SimulatedNode, client_id: &str) {
    let (session, epoch) = read_session(node, client_id, |state| (state.id(), state.epoch())).unwrap();
    let now = node.member.node.clock.now();
    let detach = Op::Detach { session, epoch, expiry: None, discard_will: false, first_unsent: 0, now };
    node.store.submit(&mut vec![(node.store.shard_of(client_id), detach)], None);
}
