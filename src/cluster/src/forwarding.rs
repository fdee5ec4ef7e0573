//! Messages that other nodes pass on to their clients: a queue for each process there, and what comes from them.
//!
//! Nothing goes to or from a process that was fenced. Its clients have published again at another node, and newer messages after
//! that. The receiver may learn of the fence late, so it is told ahead of those.
//!
//! For the same reason a client keeps its session here until its messages have arrived. If the link is cut, one of the two
//! nodes loses its lease. It is fenced if it has clients. Otherwise what waits at either of them is dropped: nobody is left
//! there to get it, or it would come behind newer messages.

use crate::failure_detector::snapshot;
use crate::health::report::REPORTED_SINCE_PROTOCOL;
use crate::health::timeouts::RETRY_INTERVAL;
use crate::member::{Member, RunningCluster};
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use nightjar_base::{IncarnationId, NodeId};
use nightjar_broker::{BoxFuture, ClusterHandle as _};
use nightjar_platform::collections::HashMap;
use nightjar_platform::task;
use nightjar_proposals::{ForwardDedup, ForwardQueue, Forwarded};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The time without an answer after which a copy of a batch is sent, in milliseconds.
const RESEND_AFTER_MS: u64 = 1_000;
/// The bytes of its copies so far that add a millisecond to it, so that they do not pile up on a slow link.
const BYTES_PER_MS: u64 = 16;
/// The number of these times for which an answer counts. A link that is slow must not be taken for one that loses all.
const ANSWER_WITHIN_RESENDS: u32 = 60;

/// The forward queue for one process of another node.
struct ForwardPeer {
    node: NodeId,
    queue: Mutex<ForwardQueue>,
    wake: Notify,
    /// The number of messages that the process has confirmed, or that were dropped.
    settled: watch::Sender<u64>,
}

impl Drop for ForwardPeer {
    /// Counts the unconfirmed messages of a process that has ended or was fenced.
    fn drop(&mut self) {
        (*self.settled.borrow()..self.queue.get_mut().pushed()).for_each(|_| nightjar_broker::count_dropped());
    }
}

/// The live messages between this node and the others.
#[derive(Default)]
pub(super) struct Forwarding {
    /// The queue for each other process, with the task that sends it.
    peers: Mutex<HashMap<IncarnationId, (Arc<ForwardPeer>, task::AbortOnDrop)>>,
    dedup: Mutex<ForwardDedup>,
}

impl Forwarding {
    /// Queues a message for the process `to`, or counts it as dropped.
    pub(super) fn push(&self, to: IncarnationId, message: &Forwarded) {
        let peer = self.peers.lock().get(&to).map(|(peer, _)| Arc::clone(peer));
        let queued = peer.is_some_and(|peer| {
            let queued = peer.queue.lock().push(message);
            peer.wake.notify_one();
            queued
        });
        if !queued {
            nightjar_broker::count_dropped();
        }
    }

    /// Whether a queue is so long that publishers must wait.
    pub(super) fn is_behind(&self) -> bool {
        self.peers.lock().values().any(|(peer, _)| peer.queue.lock().is_behind())
    }

    /// Drops all queues.
    pub(super) fn clear(&self) {
        self.peers.lock().clear();
    }

    /// Forgets a process that has ended.
    pub(super) fn forget(&self, incarnation: IncarnationId) {
        self.dedup.lock().forget(incarnation);
    }

    /// Returns when all that waits for other processes now has arrived or is dropped. `None` if nothing waits.
    pub(super) fn settled(&self) -> Option<BoxFuture<()>> {
        let waiting = |(peer, _): &(Arc<ForwardPeer>, _)| {
            let pushed = peer.queue.lock().pushed();
            let waits = *peer.settled.borrow() < pushed;
            waits.then(|| (peer.settled.subscribe(), pushed))
        };
        let waiting: Vec<_> = self.peers.lock().values().filter_map(waiting).collect();
        if waiting.is_empty() || !Safeguard::WaitForForwarded.is_on() {
            return None;
        }
        Some(Box::pin(async move {
            for (mut settled, pushed) in waiting {
                // It fails when the queue is dropped.
                let _ = settled.wait_for(|settled| *settled >= pushed).await;
            }
        }))
    }

    /// The bytes of messages that wait to be sent to other processes.
    pub(super) fn waiting_bytes(&self) -> u64 {
        self.peers.lock().values().map(|(peer, _)| peer.queue.lock().waiting_bytes() as u64).sum()
    }
}

/// Creates a forward queue for each new process of another node, and drops those of dead ones. Call it before the next entry of
/// the control group is applied: that may be a route to a new process.
pub(super) fn update_peers(member: &Arc<Member>) {
    let nodes: Vec<(NodeId, IncarnationId)> =
        member.control.lock().members().filter_map(|node| Some((node.id(), node.incarnation()?))).collect();
    let mut peers = member.forwarding.peers.lock();
    let is_over = |incarnation: &IncarnationId| nodes.iter().all(|(_, of)| of != incarnation);
    let ended: Vec<IncarnationId> = peers.keys().copied().filter(is_over).collect();
    peers.retain(|incarnation, _| !is_over(incarnation));
    for incarnation in ended.into_iter().filter(|_| Safeguard::AnnounceFences.is_on()) {
        for (peer, _) in peers.values() {
            peer.queue.lock().announce_end(incarnation);
            peer.wake.notify_one();
        }
    }
    if !nodes.contains(&(member.node, member.incarnation())) {
        // Other nodes take nothing of a process that the cluster does not know. After a fence this keeps back what
        // connections of the old incarnation still publish while they end.
        return;
    }
    for &(node, incarnation) in nodes.iter().filter(|(node, _)| *node != member.node) {
        peers.entry(incarnation).or_insert_with(|| {
            let peer = Arc::new(ForwardPeer {
                node,
                queue: Mutex::default(),
                wake: Notify::new(),
                settled: watch::Sender::default(),
            });
            let sender_task = task::spawn_owned(run_forward_peer(Arc::clone(member), Arc::clone(&peer), incarnation));
            (peer, sender_task)
        });
    }
}

/// Delivers the messages of a batch from another process, once.
pub(super) fn handle(member: &Member, payload: Bytes) -> Result<Bytes, RemoteError> {
    if member.is_resuming() {
        // The clients of this process may be connected elsewhere. If it was fenced, the messages are not for it.
        return Err(RemoteError::new(error_code::STARTING, "this process was paused: retry the request"));
    }
    let unknown = ForwardDedup::sender(&payload).filter(|sender| member.control.lock().node_of(*sender).is_none());
    if let Some(sender) = unknown.filter(|_| Safeguard::FenceForwarded.is_on()) {
        // A refusal would have an older program repeat the batch for ever, ahead of those of its next incarnation.
        let is_over = ForwardDedup::is_end(&payload) || member.former_node_name(sender).is_some();
        let not_known = || RemoteError::new(error_code::OTHER_INCARNATION, "the sending process is not known yet");
        return is_over.then(Bytes::new).ok_or_else(not_known);
    }
    let accepted = member.forwarding.dedup.lock().accept(member.incarnation(), payload);
    let messages = accepted
        .ok_or_else(|| RemoteError::new(error_code::OTHER_INCARNATION, "the request is for another process"))?;
    if let Some(broker) = member.broker() {
        let now = member.clock.now();
        messages.iter().for_each(|message| broker.deliver_forwarded(message, now));
        nightjar_broker::flush_outboxes();
    }
    Ok(Bytes::new())
}

/// Sends the queue of one process, one batch at a time, until the task is dropped.
async fn run_forward_peer(member: Arc<Member>, peer: Arc<ForwardPeer>, incarnation: IncarnationId) {
    loop {
        let batch = peer.queue.lock().next_batch(member.incarnation(), incarnation);
        let (Some(batch), Some(running)) = (batch, member.running.get()) else {
            peer.wake.notified().await;
            continue;
        };
        let has_arrived = tokio::select! {
            biased;
            () = send_until_answered(&member, running, peer.node, batch) => true,
            () = wait_until_partitioned(&member, running, peer.node) => false,
        };
        let mut queue = peer.queue.lock();
        if has_arrived {
            queue.acknowledge();
        } else {
            queue.clear();
            (*peer.settled.borrow()..queue.sent()).for_each(|_| nightjar_broker::count_dropped());
        }
        peer.settled.send_replace(queue.sent());
    }
}

/// Sends a batch, and copies of it while none is answered.
async fn send_until_answered(member: &Member, running: &RunningCluster, node: NodeId, batch: Bytes) {
    let (mut calls, mut sent_bytes) = (FuturesUnordered::new(), 0);
    loop {
        while member.is_resuming() {
            // If this process was fenced, its clients have published newer messages elsewhere.
            task::sleep(RETRY_INTERVAL).await;
        }
        sent_bytes += batch.len() as u64;
        let resend_after = Duration::from_millis(RESEND_AFTER_MS + sent_bytes / BYTES_PER_MS);
        let request = ClusterRequest::Forward.to_node(batch.clone());
        calls.push(running.network.call(node, ConnectionClass::Bulk, request, resend_after * ANSWER_WITHIN_RESENDS));
        match task::timeout(resend_after, calls.next()).await {
            Ok(Some(Ok(_))) => return,
            Ok(_) => {
                sent_bytes -= batch.len() as u64;
                task::sleep(RETRY_INTERVAL).await;
            }
            Err(_) => {}
        }
    }
}

/// Returns when this node has missed `node` for so long that one of them serves nobody.
async fn wait_until_partitioned(member: &Member, running: &RunningCluster, node: NodeId) {
    let left = || {
        let now = member.clock.tick();
        let timeout_ms = snapshot::timeouts(member, running).partitioned();
        Duration::from_millis(timeout_ms.saturating_sub(member.failure_detector.peers.lock().missed_ms(node, now)))
    };
    loop {
        // A timer that is due before all others costs a system call, which each batch would pay.
        task::sleep(left().max(RETRY_INTERVAL)).await;
        // An older program keeps its clients all the same. A node that nobody answers is fenced.
        let is_decided = || member.may_acknowledge() || running.barriers.denial().is_some();
        if left().is_zero() && member.protocol() >= REPORTED_SINCE_PROTOCOL && is_decided() && !member.is_resuming() {
            return;
        }
    }
}
