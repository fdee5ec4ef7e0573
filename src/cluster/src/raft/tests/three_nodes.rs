//! Three nodes in one process, each with its own store.

use super::super::{ApplyHandler, Group, Groups, GroupsConfig, RaftTiming};
use super::retained_number;
use crate::raft::snapshot_sender::SnapshotOffer;
use crate::raft::{codec, types};
use crate::requests::{ClusterRequest, RaftRpc};
use crate::rpc::{
    BoxFuture, CallError, ConnectionClass, LinkConditions, PROTOCOL, Peer, RemoteError, Request, RpcHandler,
    SimEndpoint, SimNetwork,
};
use crate::tests::{IgnoreEffects, TIMEOUT, run, temp_directories, wait_until};
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_platform::task;
use nightjar_shard::{Op, Shard};
use nightjar_store::{Applier, Batch, LogEntry, Replication, StateMachine, Store, StoreConfig};
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const SHARD: ShardId = ShardId(0);
/// Batches from this sequence number on also contain a large message.
const FIRST_LARGE_BATCH: u64 = 100;

fn fast_timing() -> RaftTiming {
    RaftTiming { heartbeat: Duration::from_millis(30), election_timeout: Duration::from_millis(150), kept_entries: 0 }
}

/// Counts installed snapshots.
#[derive(Default)]
struct SnapshotCounter {
    installed_count: AtomicUsize,
}

impl ApplyHandler for SnapshotCounter {
    fn apply(&self, group: ShardId, entry: &LogEntry, applier: &mut Applier) -> io::Result<()> {
        applier.apply_batches(group, entry, |_, _| {})
    }

    fn flush(&self, group: ShardId, applier: &mut Applier) {
        applier.publish_applied(group);
    }

    fn snapshot_installed(&self, _: ShardId, _: &dyn Fn(u64) -> u64) {
        self.installed_count.fetch_add(1, Ordering::SeqCst);
    }
}

/// Passes RPC requests to a node's Raft groups, once those have started.
#[derive(Default)]
struct GroupsHandler {
    groups: Mutex<Option<Arc<Groups>>>,
    snapshot_begin_count: AtomicUsize,
    snapshot_chunk_count: AtomicUsize,
}

impl RpcHandler for GroupsHandler {
    fn handle(&self, _: &Peer, _: ConnectionClass, request: Request) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        let groups = self.groups.lock().clone();
        match ClusterRequest::from_wire_number(request.kind) {
            Some(ClusterRequest::Raft(RaftRpc::SnapshotBegin)) => {
                self.snapshot_begin_count.fetch_add(1, Ordering::SeqCst);
            }
            Some(ClusterRequest::Raft(RaftRpc::SnapshotChunk)) => {
                self.snapshot_chunk_count.fetch_add(1, Ordering::SeqCst);
            }
            _ => {}
        }
        Box::pin(async move {
            match (groups, ClusterRequest::from_wire_number(request.kind)) {
                (Some(groups), Some(ClusterRequest::Raft(rpc))) => {
                    groups.handle(ShardId(request.group), rpc, request.payload).await
                }
                _ => Err(RemoteError::new(9, "not yet")),
            }
        })
    }

    fn probe(&self, _: u8, _: Bytes) -> BoxFuture<'static, Result<Bytes, RemoteError>> {
        Box::pin(async { Err(RemoteError::new(9, "no")) })
    }

    fn connection_lost(&self, _: &Peer, _: ConnectionClass) {}
}

struct Node {
    id: NodeId,
    store: Store,
    groups: Arc<Groups>,
    snapshots: Arc<SnapshotCounter>,
    handler: Arc<GroupsHandler>,
    _endpoint: Arc<SimEndpoint>,
}

impl Node {
    async fn start(network: &Arc<SimNetwork>, folder: &Path) -> Self {
        Self::start_with_timing(network, folder, fast_timing()).await
    }

    async fn start_with_timing(network: &Arc<SimNetwork>, folder: &Path, timing: RaftTiming) -> Self {
        let config = StoreConfig {
            shards: 1,
            segment_bytes: 64 << 10,
            checkpoint_interval: Duration::from_millis(20),
            ..StoreConfig::new(folder)
        };
        let opened = Store::open(config).unwrap();
        let id = NodeId(opened.store().node());
        let mut control = Shard::new(ShardId(1));
        control.reload(opened.store().tables()).unwrap();
        let control: Arc<Mutex<dyn StateMachine>> = Arc::new(Mutex::new(control));
        let replication = Replication { control, submitted: Box::new(|| {}), most_held: 1 << 20, founding: None };
        let (store, applier, _) = opened.start_replica(Box::new(IgnoreEffects), replication).unwrap();
        let handler = Arc::new(GroupsHandler::default());
        let snapshots = Arc::new(SnapshotCounter::default());
        let peer = Peer {
            node: id,
            incarnation: IncarnationId(id.0),
            name: "node".into(),
            address: "".into(),
            version: PROTOCOL,
        };
        let port = Arc::new(network.join(peer, Arc::clone(&handler) as _));
        let parts = GroupsConfig {
            trust: Arc::default(),
            store: store.clone(),
            applier: Arc::new(Mutex::new(applier)),
            apply_handler: Arc::clone(&snapshots) as _,
            rpc_client: Arc::clone(&port) as _,
            control_timing: timing,
            shard_timing: timing,
        };
        let groups = Arc::new(Groups::start(parts).await.unwrap());
        *handler.groups.lock() = Some(Arc::clone(&groups));
        Self { id, store, groups, snapshots, handler, _endpoint: port }
    }

    fn shard_group(&self) -> &Arc<Group> {
        self.groups.get(SHARD).unwrap()
    }

    /// Stops the node as if its process was killed, but with everything on disk.
    async fn stop(self, network: &SimNetwork) {
        network.leave(self.id);
        self.groups.stop().await;
        self.store.stop();
    }
}

fn encode_test_batch(sequence: u64) -> Bytes {
    let retain =
        |topic: &str, payload: &[u8]| Op::Retain { message: Arc::new(Message::new(topic, &[], payload)), now: Wall(1) };
    let last = retain("the/last", &sequence.to_be_bytes());
    let large = (sequence >= FIRST_LARGE_BATCH).then(|| retain(&format!("large/{}", sequence % 20), &[7; 100_000]));
    let mut entry = Vec::new();
    let ops: Vec<Op> = large.into_iter().chain([last]).collect();
    nightjar_proposals::encode_batch(Batch { incarnation: 5, sequence }, &ops, &mut entry);
    entry.into()
}

/// Waits until one of `nodes` leads the shard, and returns it.
async fn wait_for_leader<'a>(nodes: &'a [&'a Node]) -> &'a Node {
    wait_until("one leads", || nodes.iter().any(|node| node.shard_group().leads())).await;
    nodes.iter().find(|node| node.shard_group().leads()).unwrap()
}

/// Commits the test batch with this `sequence` number through whichever node leads.
async fn commit_test_batch(nodes: &[&Node], sequence: u64) {
    let begin = Instant::now();
    while wait_for_leader(nodes).await.shard_group().propose(encode_test_batch(sequence)).await.is_err() {
        assert!(begin.elapsed() < TIMEOUT, "{sequence} is not agreed on");
        task::sleep(Duration::from_millis(5)).await;
    }
}

async fn wait_until_applied(nodes: &[&Node], sequence: u64) {
    wait_until(&format!("all have {sequence}"), || {
        nodes.iter().all(|node| retained_number(&node.store, SHARD) == sequence)
    })
    .await;
}

async fn start_three_nodes(network: &Arc<SimNetwork>, folders: &[tempfile::TempDir]) -> [Node; 3] {
    let nodes = [
        Node::start(network, folders[0].path()).await,
        Node::start(network, folders[1].path()).await,
        Node::start(network, folders[2].path()).await,
    ];
    let members: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    for node in &nodes {
        for group in node.groups.all() {
            group.initialize(&members).await.unwrap();
        }
    }
    nodes
}

#[test]
fn committed_entries_survive_the_loss_of_any_node() {
    run(async {
        let (network, folders) = (SimNetwork::new(1), temp_directories(3));
        let [a, b, c] = start_three_nodes(&network, &folders).await;
        for sequence in 1..=20 {
            commit_test_batch(&[&a, &b, &c], sequence).await;
        }
        wait_until_applied(&[&a, &b, &c], 20).await;
        let stopped = wait_for_leader(&[&a, &b, &c]).await.id;
        let (stopped, running): (Vec<Node>, Vec<Node>) = [a, b, c].into_iter().partition(|node| node.id == stopped);
        let folder = folders.iter().find(|folder| stopped[0].store.folder() == folder.path()).unwrap();
        for node in stopped {
            node.stop(&network).await;
        }
        for sequence in 21..=40 {
            commit_test_batch(&[&running[0], &running[1]], sequence).await;
        }
        let restarted = Node::start(&network, folder.path()).await;
        wait_until_applied(&[&running[0], &running[1], &restarted], 40).await;
        // A repeated batch has no effect.
        commit_test_batch(&[&running[0], &running[1], &restarted], 3).await;
        commit_test_batch(&[&running[0], &running[1], &restarted], 41).await;
        wait_until_applied(&[&running[0], &running[1], &restarted], 41).await;
        for node in running.into_iter().chain([restarted]) {
            node.stop(&network).await;
        }
    });
}

#[test]
fn a_restarted_leader_is_elected_without_waiting_for_its_own_timeout() {
    run(async {
        let (network, folders) = (SimNetwork::new(7), temp_directories(2));
        let timing = RaftTiming { election_timeout: 100 * TIMEOUT, ..fast_timing() };
        let first = Node::start_with_timing(&network, folders[0].path(), timing).await;
        let follower = Node::start_with_timing(&network, folders[1].path(), timing).await;
        first.shard_group().initialize(&[first.id].into()).await.unwrap();
        commit_test_batch(&[&first], 1).await;
        first.shard_group().add_learner(follower.id, true).await.unwrap();
        first.shard_group().change_voters(&[first.id, follower.id].into(), &BTreeSet::new()).await.unwrap();
        first.stop(&network).await;
        let restarted = Node::start_with_timing(&network, folders[0].path(), timing).await;
        wait_until("the restarted node leads", || {
            let group = Arc::clone(restarted.shard_group());
            if group.leadership().leader.is_none() && group.leadership().term == 1 {
                drop(task::spawn(async move { group.campaign(group.leadership()).await }));
            }
            restarted.shard_group().leads()
        })
        .await;
        commit_test_batch(&[&restarted], 2).await;
        wait_until_applied(&[&restarted, &follower], 2).await;
        restarted.stop(&network).await;
        follower.stop(&network).await;
    });
}

#[test]
fn a_snapshot_that_is_already_installed_takes_no_disk_space() {
    run(async {
        let (network, folders) = (SimNetwork::new(1), temp_directories(1));
        let node = Node::start(&network, folders[0].path()).await;
        node.shard_group().initialize(&[node.id].into()).await.unwrap();
        commit_test_batch(&[&node], 1).await;
        wait_until("a checkpoint has the batch", || {
            let log = node.store.group_log(SHARD);
            log.checkpointed() == log.state().last.index
        })
        .await;
        let (groups, file) = (&node.groups, &folders[0].path().join("snapshot-0000"));
        let call = |rpc, payload, _| async move {
            let answer = groups.handle(SHARD, rpc, payload).await;
            assert!(!file.exists());
            answer.map_err(CallError::Refused)
        };
        let vote = types::new_vote(9, 1, true);
        assert_eq!(SnapshotOffer::new(&node.store, SHARD).send(node.id, &vote, call).await.unwrap().vote, vote);
        node.stop(&network).await;
    });
}

#[test]
fn a_new_leader_accepts_its_first_proposal() {
    run(async {
        let (network, folders) = (SimNetwork::new(9), temp_directories(2));
        let timing = RaftTiming { election_timeout: 100 * TIMEOUT, ..fast_timing() };
        let leader = Node::start_with_timing(&network, folders[0].path(), timing).await;
        let follower = Node::start_with_timing(&network, folders[1].path(), timing).await;
        let group = leader.shard_group();
        group.initialize(&[leader.id, follower.id].into()).await.unwrap();
        while group.leader().is_none() {
            group.leadership_changed(group.leadership()).await;
        }
        assert_eq!(group.last_quorum_ack(), None);
        group.propose(encode_test_batch(1)).await.unwrap();
        leader.stop(&network).await;
        follower.stop(&network).await;
    });
}

#[test]
fn a_restarted_follower_protects_only_a_leader_that_it_has_heard_from() {
    run(async {
        let (network, folders) = (SimNetwork::new(8), temp_directories(2));
        let timing = RaftTiming { election_timeout: 100 * TIMEOUT, ..fast_timing() };
        let leader = Node::start_with_timing(&network, folders[0].path(), timing).await;
        let follower = Node::start_with_timing(&network, folders[1].path(), timing).await;
        leader.shard_group().initialize(&[leader.id, follower.id, NodeId(1)].into()).await.unwrap();
        commit_test_batch(&[&leader], 1).await;
        wait_until_applied(&[&follower], 1).await;
        let grants_pre_vote = async |node: &Node| {
            let last = types::log_id_of(node.store.group_log(SHARD).state().last);
            let request = codec::encode_vote_request(&VoteRequest::new(types::new_vote(9, 1, false), last));
            let answer = node.shard_group().handle(RaftRpc::PreVote, request).await.unwrap();
            codec::decode_vote_response(answer).unwrap().vote_granted
        };
        assert!(!grants_pre_vote(&leader).await && !grants_pre_vote(&follower).await);
        leader.stop(&network).await;
        follower.stop(&network).await;
        let restarted = Node::start_with_timing(&network, folders[1].path(), timing).await;
        wait_until("it has loaded its vote", || restarted.shard_group().leader().is_some()).await;
        assert!(grants_pre_vote(&restarted).await);
        restarted.stop(&network).await;
    });
}

/// Release 0.3.0 does not name the leader that a forced election replaces.
#[test]
fn a_forced_vote_is_granted_whichever_leader_the_voter_follows() {
    run(async {
        let (network, folders) = (SimNetwork::new(10), temp_directories(2));
        let timing = RaftTiming { election_timeout: 100 * TIMEOUT, ..fast_timing() };
        let leader = Node::start_with_timing(&network, folders[0].path(), timing).await;
        let follower = Node::start_with_timing(&network, folders[1].path(), timing).await;
        leader.shard_group().initialize(&[leader.id, follower.id, NodeId(1)].into()).await.unwrap();
        commit_test_batch(&[&leader], 1).await;
        for node in [leader, follower] {
            let last = types::log_id_of(node.store.group_log(SHARD).state().last);
            for from in [None, Some(types::new_vote(8, 2, true))] {
                let mut request = VoteRequest::new(types::new_vote(9, 1, false), last);
                request.leadership_transfer_from = from;
                let answer = node.shard_group().handle(RaftRpc::Vote, codec::encode_vote_request(&request)).await;
                assert_eq!(codec::decode_vote_response(answer.unwrap()).unwrap().vote_granted, from.is_some());
            }
            node.stop(&network).await;
        }
    });
}

#[test]
fn a_group_has_failed_if_it_stops_without_a_request() {
    run(async {
        let (network, folders) = (SimNetwork::new(9), temp_directories(1));
        let node = Node::start(&network, folders[0].path()).await;
        node.groups.control().stop().await;
        assert_eq!(node.groups.control().fatal_error(), None);
        node.shard_group().raft.shutdown().await.unwrap();
        assert!(node.shard_group().fatal_error().is_some());
        node.stop(&network).await;
    });
}

#[test]
fn a_follower_that_lags_far_gets_a_snapshot() {
    run(async {
        let (network, folders) = (SimNetwork::new(2), temp_directories(3));
        let [a, b, c] = start_three_nodes(&network, &folders).await;
        commit_test_batch(&[&a, &b, &c], 1).await;
        wait_until_applied(&[&a, &b, &c], 1).await;
        let stopped = [&a, &b, &c].into_iter().find(|node| !node.shard_group().leads()).unwrap().id;
        let (stopped, running): (Vec<Node>, Vec<Node>) = [a, b, c].into_iter().partition(|node| node.id == stopped);
        let folder = folders.iter().find(|folder| stopped[0].store.folder() == folder.path()).unwrap();
        for node in stopped {
            node.stop(&network).await;
        }
        for sequence in 2..=60 {
            commit_test_batch(&[&running[0], &running[1]], sequence).await;
        }
        // Both running nodes compact their logs, so the next leader can only send a snapshot.
        for node in &running {
            let log = node.store.group_log(SHARD);
            wait_until("the log is trimmed", || {
                let group = Arc::clone(node.shard_group());
                drop(task::spawn(async move { group.compact(None).await }));
                log.state().purged.index > 50
            })
            .await;
        }
        let restarted = Node::start(&network, folder.path()).await;
        wait_until_applied(&[&restarted], 60).await;
        wait_until("it was a snapshot", || restarted.snapshots.installed_count.load(Ordering::SeqCst) == 1).await;
        commit_test_batch(&[&running[0], &running[1], &restarted], 61).await;
        wait_until_applied(&[&restarted], 61).await;
        // After a restart, the node has the snapshot as its own state.
        let folder = folder.path();
        restarted.stop(&network).await;
        let restarted = Node::start(&network, folder).await;
        wait_until_applied(&[&restarted], 61).await;
        assert_eq!(restarted.snapshots.installed_count.load(Ordering::SeqCst), 0);
        for node in running.into_iter().chain([restarted]) {
            node.stop(&network).await;
        }
    });
}

#[test]
fn a_snapshot_resumes_after_a_lost_link_and_later_entries_are_retained() {
    run(async {
        let (network, folders) = (SimNetwork::new(6), temp_directories(2));
        let leader = Node::start(&network, folders[0].path()).await;
        leader.shard_group().initialize(&[leader.id].into()).await.unwrap();
        let commit_all = async |sequences: std::ops::Range<u64>| {
            for sequence in sequences {
                commit_test_batch(&[&leader], sequence).await;
            }
        };
        let compact_up_to = async |index: u64| {
            let log = leader.store.group_log(SHARD);
            wait_until("the log is trimmed", || {
                let group = Arc::clone(leader.shard_group());
                drop(task::spawn(async move { group.compact(Some(u64::MAX)).await }));
                log.state().purged.index >= index
            })
            .await;
        };
        commit_all(1..FIRST_LARGE_BATCH + 40).await;
        compact_up_to(FIRST_LARGE_BATCH).await;

        let follower = Node::start(&network, folders[1].path()).await;
        let delay = Duration::from_millis(20);
        let slow = LinkConditions { delay: (delay, delay), ..LinkConditions::default() };
        network.set_conditions(leader.id, follower.id, slow);
        leader.shard_group().add_learner(follower.id, false).await.unwrap();
        let chunks = || follower.handler.snapshot_chunk_count.load(Ordering::SeqCst);
        wait_until("a part of the snapshot is there", || chunks() > 3).await;
        network.cut(leader.id, follower.id);
        let before = chunks();
        // The log keeps growing, and may be purged only up to the snapshot.
        let offered = leader.store.group_log(SHARD).state().last.index;
        commit_all(FIRST_LARGE_BATCH + 40..FIRST_LARGE_BATCH + 80).await;
        for _ in 0..5 {
            leader.shard_group().compact(Some(u64::MAX)).await.unwrap();
            task::sleep(Duration::from_millis(20)).await;
        }
        assert!(leader.store.group_log(SHARD).state().purged.index <= offered);
        network.restore(leader.id, follower.id);
        wait_until_applied(&[&follower], FIRST_LARGE_BATCH + 79).await;
        assert_eq!(follower.snapshots.installed_count.load(Ordering::SeqCst), 1, "later entries came from the log");
        assert_eq!(
            follower.handler.snapshot_begin_count.load(Ordering::SeqCst),
            1,
            "it was not sent from the beginning again"
        );
        assert!(chunks() > before);
        for node in [leader, follower] {
            node.stop(&network).await;
        }
    });
}

#[test]
fn a_minority_commits_nothing() {
    run(async {
        let (network, folders) = (SimNetwork::new(3), temp_directories(3));
        let [a, b, c] = start_three_nodes(&network, &folders).await;
        commit_test_batch(&[&a, &b, &c], 1).await;
        let all = [&a, &b, &c];
        let old = wait_for_leader(&all).await;
        let others: Vec<&Node> = all.into_iter().filter(|node| node.id != old.id).collect();
        for other in &others {
            network.cut(old.id, other.id);
            network.cut(other.id, old.id);
        }
        // The old leader does not know yet that it has lost the majority.
        let alone = Arc::clone(old.shard_group());
        let attempt = task::spawn(async move { alone.propose(encode_test_batch(9)).await });
        commit_test_batch(&others, 2).await;
        wait_until_applied(&others, 2).await;
        assert!(old.shard_group().read_index().await.is_err());
        assert_eq!(retained_number(&old.store, SHARD), 1);
        for other in &others {
            network.restore(old.id, other.id);
            network.restore(other.id, old.id);
        }
        wait_until_applied(&[&a, &b, &c], 2).await;
        assert!(attempt.await.unwrap().is_err());
        // The old leader's batch 9 was never committed.
        commit_test_batch(&[&a, &b, &c], 3).await;
        wait_until_applied(&[&a, &b, &c], 3).await;
        for node in [a, b, c] {
            node.stop(&network).await;
        }
    });
}

#[test]
fn members_and_leaders_change_during_proposals() {
    run(async {
        let (network, folders) = (SimNetwork::new(4), temp_directories(3));
        let first = Node::start(&network, folders[0].path()).await;
        for group in first.groups.all() {
            group.initialize(&BTreeSet::from([first.id])).await.unwrap();
        }
        commit_test_batch(&[&first], 1).await;
        let (second, third) =
            (Node::start(&network, folders[1].path()).await, Node::start(&network, folders[2].path()).await);
        for node in [&second, &third] {
            first.shard_group().add_learner(node.id, true).await.unwrap();
        }
        wait_until_applied(&[&second, &third], 1).await;
        first
            .shard_group()
            .change_voters(&BTreeSet::from([first.id, second.id, third.id]), &BTreeSet::new())
            .await
            .unwrap();
        commit_test_batch(&[&first, &second, &third], 2).await;
        first.shard_group().transfer_leadership(second.id).await.unwrap();
        wait_until("the second leads", || second.shard_group().leads()).await;
        commit_test_batch(&[&second], 3).await;
        // The remaining voter must have all entries.
        second
            .shard_group()
            .change_voters(&BTreeSet::from([second.id]), &BTreeSet::from([first.id, third.id]))
            .await
            .unwrap();
        commit_test_batch(&[&second], 4).await;
        assert_eq!(second.shard_group().members().voters, BTreeSet::from([second.id.0]));
        assert_eq!(second.shard_group().members().learners, BTreeSet::new());
        for node in [first, second, third] {
            node.stop(&network).await;
        }
    });
}

#[test]
fn a_voter_with_a_longer_log_campaigns_instead() {
    run(async {
        let (network, folders) = (SimNetwork::new(5), temp_directories(3));
        // No node starts an election by itself during the test.
        let slow = RaftTiming {
            heartbeat: Duration::from_secs(100),
            election_timeout: Duration::from_secs(600),
            kept_entries: 0,
        };
        let a = Node::start_with_timing(&network, folders[0].path(), slow).await;
        let b = Node::start_with_timing(&network, folders[1].path(), slow).await;
        let c = Node::start_with_timing(&network, folders[2].path(), slow).await;
        a.shard_group().initialize(&[a.id, b.id, c.id].into()).await.unwrap();
        commit_test_batch(&[&a], 1).await;
        wait_until_applied(&[&a, &b, &c], 1).await;
        network.cut(a.id, c.id);
        commit_test_batch(&[&a], 2).await;
        a.stop(&network).await;
        // Start an election at the node that lacks the last entry.
        c.shard_group().campaign(c.shard_group().leadership()).await.unwrap();
        wait_until("the voter with the longer log leads", || b.shard_group().leads()).await;
        commit_test_batch(&[&b], 3).await;
        wait_until_applied(&[&b, &c], 3).await;
        for node in [b, c] {
            node.stop(&network).await;
        }
    });
}

#[test]
fn a_voter_replaces_only_one_candidate_per_election_time() {
    run(async {
        let (network, folders) = (SimNetwork::new(5), temp_directories(1));
        let voter = Node::start(&network, folders[0].path()).await;
        // Slow disks make the election time much longer than this test.
        voter.groups.set_sync_ms(10_000);
        voter.shard_group().initialize(&[voter.id, NodeId(1), NodeId(2)].into()).await.unwrap();
        wait_until("it is a voter", || voter.shard_group().members().voters.len() == 3).await;
        let mut own_term = 0;
        for term in [1_000, 2_000, 3_000] {
            let mut request = VoteRequest::new(types::new_vote(term, 1, false), None);
            request.leadership_transfer_from = Some(types::new_vote(term - 1, 2, true));
            let answer = voter.shard_group().handle(RaftRpc::Vote, codec::encode_vote_request(&request)).await.unwrap();
            own_term = codec::decode_vote_response(answer).unwrap().vote.leader_id.term;
        }
        assert!((1_000..2_000).contains(&own_term), "{own_term}");
        voter.stop(&network).await;
    });
}
