//! Every node sends its health report to every other node, and gets theirs in return.
//!
//! Once a second a heartbeat is padded, and so are all that follow until one is answered. So a link that loses full packets, for
//! example by a wrong MTU, counts as cut.

use crate::cluster_time;
use crate::failure_detector::report_codec::{decode, encode, pad};
use crate::failure_detector::{checks, snapshot};
use crate::health::report::REPORTED_SINCE_PROTOCOL;
use crate::health::timeouts::CHECK_INTERVAL;
use crate::member::{Member, RunningCluster};
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RemoteError};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use nightjar_base::NodeId;
use nightjar_broker::ClusterHandle as _;
use nightjar_control::Node;
use nightjar_platform::task;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Sends heartbeats to all other nodes, until the task is dropped.
pub(crate) async fn run(member: Arc<Member>) {
    let (detector, mut heartbeat) = (&member.failure_detector, task::interval(member.settings.timing.heartbeat));
    detector.check_now();
    let mut suspected = BTreeSet::new();
    loop {
        let sends = tokio::select! {
            _ = heartbeat.tick() => true,
            () = detector.check.notified() => true,
            () = task::sleep(CHECK_INTERVAL), if member.settings.timing.heartbeat > CHECK_INTERVAL => false,
        };
        let (nodes, marked_down) = watched_nodes(&member);
        let others: Vec<NodeId> = {
            let mut peers = detector.peers.lock();
            peers.set_nodes(&nodes, &marked_down);
            peers.nodes().collect()
        };
        // A link that is back must not count as cut until the next heartbeat.
        for node in others.into_iter().filter(|node| sends || suspected.contains(node)) {
            drop(task::spawn(send(Arc::clone(&member), node)));
        }
        cluster_time::synchronize(&member);
        checks::check_own_health(&member);
        let current = detector.peers.lock().suspected(member.clock.tick());
        if current != suspected {
            // The others may suspect the same nodes, so they get this report at once.
            detector.check_now();
            suspected = current;
            invalidate_routes(&member);
        }
        checks::check_leaders(&member);
    }
}

/// Invalidates the cached routes, in which shared subscriptions avoid the suspected nodes.
///
/// A suspicion can begin and end between two periodic checks, so the heartbeat that ends it must call this too.
fn invalidate_routes(member: &Member) {
    if let Some(broker) = member.broker() {
        broker.routes_changed();
    }
}

/// The nodes of the cluster, and those of them that are marked as down.
fn watched_nodes(member: &Member) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    let voters = member.running.get().map(|running| running.groups.control().members().voters);
    let control = member.control.lock();
    // After a start the log is ahead of the state until a leader says what is committed, and it may take these voters to elect one.
    let only_in_log = voters.into_iter().flatten().map(NodeId).filter(|voter| control.node(*voter).is_none());
    (control.members().map(Node::id).chain(only_in_log).collect(), control.down_members().map(Node::id).collect())
}

async fn send(member: Arc<Member>, node: NodeId) {
    let (Some(running), detector) = (member.running.get(), &member.failure_detector) else { return };
    let (report, asked) = (encode(&snapshot::report(&member, running)), member.clock.tick());
    let is_padded = member.protocol() >= REPORTED_SINCE_PROTOCOL
        && Safeguard::PadHeartbeats.is_on()
        && detector.peers.lock().needs_padding(node, asked);
    let request = ClusterRequest::Heartbeat.to_node(if is_padded { pad(report) } else { report });
    let timeout = Duration::from_millis(snapshot::timeouts(&member, running).suspect());
    let answer = running.network.call(node, ConnectionClass::Heartbeat, request, timeout).await;
    let has_changed = {
        let (mut peers, now) = (detector.peers.lock(), member.clock.tick());
        let suspected_before = peers.suspected(now);
        match answer.map(decode) {
            Ok(Some(report)) => {
                running.replicator_state.large_entries.record_reported(report.large_entry_ms, now);
                peers.on_reply(node, report, now);
                peers.on_round_trip(node, asked, now);
                if is_padded {
                    peers.on_padded_reply(node, now);
                }
            }
            Err(CallError::Unreachable) => peers.connection_lost(node),
            Err(CallError::TimedOut) => peers.on_silence(node, asked),
            Ok(None) | Err(_) => return,
        }
        peers.suspected(now) != suspected_before
    };
    if has_changed {
        detector.check_now();
        invalidate_routes(&member);
    }
    cluster_time::synchronize(&member);
    checks::check_leaders(&member);
}

/// Handles the health report of another node, and returns this node's.
pub(crate) fn handle(
    member: &Member,
    running: &RunningCluster,
    from: NodeId,
    payload: Bytes,
) -> Result<Bytes, RemoteError> {
    let malformed = || RemoteError::new(error_code::HEARTBEAT_MALFORMED, "malformed health report");
    let report = decode(payload).ok_or_else(malformed)?;
    let has_changed = {
        let (mut peers, now) = (member.failure_detector.peers.lock(), member.clock.tick());
        let suspected_before = peers.suspected(now);
        peers.on_request(from, report, now);
        peers.suspected(now) != suspected_before
    };
    if has_changed {
        invalidate_routes(member);
    }
    cluster_time::synchronize(member);
    checks::check_leaders(member);
    Ok(encode(&snapshot::report(member, running)))
}
