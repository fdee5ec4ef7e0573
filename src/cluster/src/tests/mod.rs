//! Several nodes in one process, without brokers: every submission is applied on all nodes, once and in order.
// These tests may use the real clock.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

pub(crate) mod fixtures;
mod node;
mod versions;

use crate::raft::GroupError;
use crate::replication::barrier::BarrierScope;
use crate::replication::replicator::ControlListener;
use crate::rpc::{PROTOCOL, SimNetwork};
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId, Position, SessionId, ShardId, Wall};
use nightjar_control::{ControlEffect, ControlOp, NodeRegistration, Settings};
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::task;
use nightjar_shard::{Effect, NEVER, Op, QueueLimits, Target};
use nightjar_store::{Batch, EffectHandler, Store, StoreConfig, Waiter};
use node::TestNode;
use std::collections::BTreeSet;
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const SHARD_COUNT: u16 = 3;
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// A handler that ignores the effects of all applied operations.
pub(super) struct IgnoreEffects;

impl EffectHandler for IgnoreEffects {
    fn effects(&mut self, _: ShardId, _: &mut Vec<Effect>) {}
    fn applied(&mut self, _: Position) {}
}

impl ControlListener for IgnoreEffects {
    fn on_control_effects(&self, _: &mut Vec<ControlEffect>) {}
    fn on_fenced(&self, _: IncarnationId) {}
    fn client_count(&self) -> u32 {
        0
    }
}

/// The position of the last submission that was reported as applied.
#[derive(Default)]
struct LastAppliedPosition(AtomicU64);

impl Waiter for LastAppliedPosition {
    fn durable(self: Arc<Self>, position: Position) {
        let before = self.0.swap(position.0, Ordering::SeqCst);
        assert!(before < position.0, "in order, and each once");
    }
}

struct Node {
    test_node: TestNode,
    incarnation: u64,
    acknowledged: Arc<LastAppliedPosition>,
    submission_count: u64,
}

impl std::ops::Deref for Node {
    type Target = TestNode;

    fn deref(&self) -> &TestNode {
        &self.test_node
    }
}

impl Node {
    async fn start(network: &Arc<SimNetwork>, folder: &Path, incarnation: u64) -> Self {
        let config = StoreConfig {
            shards: SHARD_COUNT,
            segment_bytes: 64 << 10,
            checkpoint_interval: Duration::from_millis(20),
            // Ignore fatal errors, because the default handler would end the test process.
            fatal: Arc::new(|_| {}),
            ..StoreConfig::new(folder)
        };
        let test_node = TestNode::start(Store::open(config).unwrap(), IncarnationId(incarnation), network).await;
        Self { test_node, incarnation, acknowledged: Arc::default(), submission_count: 0 }
    }

    fn submit(&mut self, ops: Vec<(ShardId, Op)>) {
        let (mut ops, waiter) = (ops, Arc::clone(&self.acknowledged));
        self.submission_count = self.store.submit(&mut ops, Some(waiter as _)).0;
    }

    fn acknowledged_count(&self) -> u64 {
        self.acknowledged.0.load(Ordering::SeqCst)
    }

    async fn stop(self, network: &SimNetwork) {
        self.test_node.stop(network).await;
    }
}

pub(super) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < TIMEOUT, "timed out: {what}");
        task::sleep(Duration::from_millis(5)).await;
    }
}

fn client_id_for_shard(shard: u16) -> Arc<str> {
    format!("client {shard}").into()
}

fn attach_op(shard: u16) -> (ShardId, Op) {
    let op = Op::Attach {
        client_id: client_id_for_shard(shard),
        user: None,
        clean_start: false,
        expiry: NEVER,
        epoch: 1,
        will: None,
        limits: QueueLimits::UNLIMITED,
        now: Wall(1),
    };
    (ShardId(shard), op)
}

/// Creates an operation that enqueues a message for the test session in `shard`. The payload names the sender and the
/// number.
fn enqueue_op(shard: u16, incarnation: u64, number: u64) -> (ShardId, Op) {
    let message = Arc::new(Message::new("a/topic", &[], format!("{incarnation} {number}").as_bytes()));
    let session = SessionId(1);
    let target = Target { session, qos: QoS::ExactlyOnce, retain: false, identifiers: Vec::new(), share: None };
    (ShardId(shard), Op::Enqueue { message, targets: vec![target], now: Wall(1) })
}

/// Reads the queue of the test session in `shard`, and returns the sender and number of each message.
fn read_queue(store: &Store, shard: u16) -> Vec<(u64, u64)> {
    let (mut from, mut found) = (0, Vec::new());
    loop {
        let mut page = Vec::new();
        let shard = store.lock(ShardId(shard));
        from = shard.read_queue(store.tables(), SessionId(1), from, 100, 1 << 20, &mut page).unwrap();
        if page.is_empty() {
            return found;
        }
        found.extend(page.iter().map(|entry| {
            let text = String::from_utf8_lossy(entry.message.payload()).into_owned();
            let (incarnation, number) = text.split_once(' ').unwrap();
            (incarnation.parse::<u64>().unwrap(), number.parse::<u64>().unwrap())
        }));
    }
}

async fn start_cluster(network: &Arc<SimNetwork>, folders: &[tempfile::TempDir]) -> Vec<Node> {
    let mut nodes = Vec::new();
    for (number, folder) in folders.iter().enumerate() {
        nodes.push(Node::start(network, folder.path(), number as u64 + 1).await);
    }
    let members: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    for node in &nodes {
        for group in node.groups.all() {
            group.initialize(&members).await.unwrap();
        }
    }
    let ops = (0..SHARD_COUNT).map(attach_op).collect();
    nodes[0].submit(ops);
    let first = &nodes[0];
    wait_until("the sessions are there", || first.acknowledged_count() == first.submission_count).await;
    nodes
}

/// Registers all nodes with the control group, because only registered nodes get leases.
async fn register_nodes(nodes: &[Node]) {
    let registration = |node: &Node| NodeRegistration {
        id: node.id,
        incarnation: IncarnationId(node.incarnation),
        name: "node".into(),
        address: node.id.to_string().into(),
        client_address: None,
        version: PROTOCOL,
    };
    let settings = Settings { cluster: 1, shards: SHARD_COUNT, replicas: 3 };
    let members = nodes.iter().map(registration).collect();
    let form = ControlOp::Form { settings, protocol: PROTOCOL, members, now: Wall(1) }.encode().unwrap();
    let leader = || nodes.iter().find(|node| node.groups.control().leads());
    // All nodes campaign at the beginning, so the first leader may not last. A second `Form` changes nothing.
    loop {
        wait_until("the control group has a leader", || leader().is_some()).await;
        let Some(leader) = leader() else { continue };
        match leader.groups.control().propose(form.clone().into()).await {
            Err(GroupError::NotLeader { .. } | GroupError::Unknown { .. }) => {
                task::sleep(Duration::from_millis(10)).await
            }
            Err(error) => panic!("{error}"),
            Ok(_) => return,
        }
    }
}

/// Submits a message for every shard on every node.
fn submit_on_all_nodes(nodes: &mut [Node], numbers: std::ops::Range<u64>) {
    for number in numbers {
        for node in nodes.iter_mut() {
            let incarnation = node.incarnation;
            node.submit((0..SHARD_COUNT).map(|shard| enqueue_op(shard, incarnation, number)).collect());
        }
    }
}

/// Checks that `found` has at least `min_count` messages from the sender `incarnation`, each once, in order and without
/// gaps.
fn check_sender_sequence(found: &[(u64, u64)], incarnation: u64, min_count: u64) {
    let numbers: Vec<u64> =
        found.iter().filter(|(sender, _)| *sender == incarnation).map(|(_, number)| *number).collect();
    let expected: Vec<u64> = (0..numbers.len() as u64).collect();
    assert_eq!(numbers, expected, "of incarnation {incarnation}");
    assert!(numbers.len() as u64 >= min_count, "of incarnation {incarnation}: {} of {min_count}", numbers.len());
}

pub(super) fn temp_directories(count: usize) -> Vec<tempfile::TempDir> {
    (0..count).map(|_| tempfile::tempdir().unwrap()).collect()
}

pub(super) fn run(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

#[test]
fn submissions_are_applied_on_all_nodes_once_and_in_order() {
    run(async {
        let (network, folders) = (SimNetwork::new(1), temp_directories(3));
        let mut nodes = start_cluster(&network, &folders).await;
        submit_on_all_nodes(&mut nodes, 0..300);
        wait_until("all is acknowledged", || {
            nodes.iter().all(|node| node.acknowledged_count() == node.submission_count)
        })
        .await;
        wait_until("all have it", || {
            nodes.iter().all(|node| (0..SHARD_COUNT).all(|shard| read_queue(&node.store, shard).len() == 900))
        })
        .await;
        for shard in 0..SHARD_COUNT {
            let found = read_queue(&nodes[0].store, shard);
            (1..=3).for_each(|incarnation| check_sender_sequence(&found, incarnation, 300));
            assert!(nodes.iter().all(|node| read_queue(&node.store, shard) == found), "the same order everywhere");
        }
        for node in nodes {
            node.stop(&network).await;
        }
    });
}

#[test]
fn acknowledged_submissions_survive_the_loss_of_a_node() {
    run(async {
        let (network, folders) = (SimNetwork::new(2), temp_directories(3));
        let mut nodes = start_cluster(&network, &folders).await;
        submit_on_all_nodes(&mut nodes, 0..200);
        // Stop the leader of the first shard during the load.
        wait_until("some of it is acknowledged", || nodes.iter().all(|node| node.acknowledged_count() > 20)).await;
        let position = nodes.iter().position(|node| node.groups.get(ShardId(0)).unwrap().leads()).unwrap_or(0);
        let lost = nodes.remove(position);
        let (lost_incarnation, lost_acknowledged) = (lost.incarnation, lost.acknowledged_count());
        lost.stop(&network).await;
        submit_on_all_nodes(&mut nodes, 200..400);
        wait_until("all is acknowledged", || {
            nodes.iter().all(|node| node.acknowledged_count() == node.submission_count)
        })
        .await;
        // Restart the stopped node as a new process.
        let restarted = Node::start(&network, folders[position].path(), 9).await;
        let all_queues = |store: &Store| (0..SHARD_COUNT).map(|shard| read_queue(store, shard)).collect::<Vec<_>>();
        // Each node has applied what it acknowledged itself, so equal queues contain all acknowledged messages.
        wait_until("all have the same", || {
            let expected = all_queues(&nodes[0].store);
            nodes.iter().chain([&restarted]).all(|node| all_queues(&node.store) == expected)
        })
        .await;
        let expected = all_queues(&nodes[0].store);
        for found in &expected {
            for incarnation in (1..=3).filter(|incarnation| *incarnation != lost_incarnation) {
                check_sender_sequence(found, incarnation, 400);
            }
            // Subtract one, because the first node's first submission created the sessions instead of enqueueing a
            // message.
            check_sender_sequence(found, lost_incarnation, lost_acknowledged.saturating_sub(1));
        }
        for node in nodes.into_iter().chain([restarted]) {
            node.stop(&network).await;
        }
    });
}

#[test]
fn barriers_wait_for_a_node_only_while_it_has_a_lease() {
    run(async {
        let (network, folders) = (SimNetwork::new(3), temp_directories(3));
        let mut nodes = start_cluster(&network, &folders).await;
        register_nodes(&nodes).await;
        wait_until("all have leases", || nodes.iter().all(|node| node.barriers.may_acknowledge())).await;
        let index = |node: &Node| node.store.applied_state(ShardId(0)).point.index;
        nodes[0]
            .barriers
            .subscription_barrier_for(BarrierScope::everything(nodes[0].store.shard_count()))
            .await
            .unwrap();

        // Isolate the leader of the control group, so that another node grants leases.
        let position = nodes.iter().position(|node| node.groups.control().leads()).unwrap_or(0);
        let isolated = nodes.remove(position);
        for node in &nodes {
            network.cut(isolated.id, node.id);
            network.cut(node.id, isolated.id);
        }
        submit_on_all_nodes(&mut nodes, 0..5);
        wait_until("the majority commits", || {
            nodes.iter().all(|node| node.acknowledged_count() == node.submission_count)
        })
        .await;
        let barrier =
            nodes[0].barriers.subscription_barrier_for(BarrierScope::everything(nodes[0].store.shard_count())).await;
        assert!(barrier.is_ok() && !isolated.barriers.may_acknowledge(), "only when it has no lease any more");
        assert!(index(&isolated) < index(&nodes[0]));

        for node in &nodes {
            network.restore(isolated.id, node.id);
            network.restore(node.id, isolated.id);
        }
        let behind = index(&nodes[0]);
        wait_until("it may acknowledge again", || isolated.barriers.may_acknowledge()).await;
        assert!(index(&isolated) >= behind, "not before it had caught up");
        nodes[1]
            .barriers
            .subscription_barrier_for(BarrierScope::everything(nodes[1].store.shard_count()))
            .await
            .unwrap();
        for node in nodes.into_iter().chain([isolated]) {
            node.stop(&network).await;
        }
    });
}

#[test]
fn a_panicked_group_reports_a_fatal_error() {
    run(async {
        let (network, folders) = (SimNetwork::new(6), temp_directories(1));
        let node = Node::start(&network, folders[0].path(), 1).await;
        let group = node.groups.control();
        assert_eq!(group.fatal_error(), None);
        group.panic().await;
        wait_until("it has ended", || group.fatal_error().is_some()).await;
    });
}

#[test]
fn a_retried_batch_is_not_proposed_twice() {
    run(async {
        let (network, folders) = (SimNetwork::new(5), temp_directories(1));
        let node = Node::start(&network, folders[0].path(), 1).await;
        for group in node.groups.all() {
            group.initialize(&[node.id].into()).await.unwrap();
        }
        let group = node.groups.get(ShardId(1)).unwrap();
        wait_until("it leads", || group.leads()).await;
        let mut batch = Vec::new();
        let (_, op) = attach_op(1);
        nightjar_proposals::encode_batch(Batch { incarnation: 7, sequence: 1 }, &[op], &mut batch);
        let batch = Bytes::from(batch);
        let propose = || node.replicator.handle_proposal(node.id, group.id(), &batch);
        // The proposer retries before the response arrives, and again as if the response had been lost.
        let (first, second) = tokio::join!(propose(), propose());
        assert!(first.is_ok() && second.is_ok() && propose().await.is_ok());
        let log = node.store.group_log(group.id());
        let entries = log.read(log.state().first, log.state().last.index + 1, usize::MAX).unwrap();
        assert_eq!(entries.iter().filter(|entry| entry.payload == batch).count(), 1);
        node.stop(&network).await;
    });
}

#[test]
fn a_failed_group_stops_the_process() {
    run(async {
        let (network, folders) = (SimNetwork::new(4), temp_directories(1));
        let node = Node::start(&network, folders[0].path(), 1).await;
        for group in node.groups.all() {
            group.initialize(&[node.id].into()).await.unwrap();
        }
        let group = node.groups.get(ShardId(1)).unwrap();
        wait_until("it leads", || group.leads()).await;
        group.propose(Bytes::new()).await.unwrap();
        assert!(!node.store.has_failed());
        // Remove an entry from the log, which makes openraft stop the group.
        let log = node.store.group_log(group.id());
        log.truncate(log.state().last.index - 1, Box::new(|| {})).unwrap();
        assert!(group.propose(Bytes::new()).await.is_err());
        wait_until("the store has failed", || node.store.has_failed()).await;
        node.stop(&network).await;
    });
}
