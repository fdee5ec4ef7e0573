//! Messages that other nodes pass on to their clients: a queue for each process there, and what comes from them.
//!
//! Nothing goes to or from a process that was fenced. Its clients have published again at another node, and newer messages after
//! that.
//!
//! For the same reason a client keeps its session here until its messages have arrived. If they cannot, because the link is cut,
//! they are dropped: they must not come behind what it publishes elsewhere.

use crate::member::{Member, RETRY_INTERVAL};
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId};
use nightjar_broker::{BoxFuture, ClusterHandle as _};
use nightjar_platform::task;
use nightjar_proposals::{ForwardDedup, ForwardQueue};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The shortest and the longest time after which a batch is sent again, in milliseconds.
const RESEND_AFTER_MS: u64 = 1_000;
const MAX_RESEND_AFTER_MS: u64 = 5_000;
/// The bytes that add a millisecond to it, so that no copies pile up on a slow link.
const BYTES_PER_MS: u64 = 16;
/// The time after which the messages for a node that is not reached are dropped, in milliseconds. One of the two nodes has sent its
/// clients away by then.
const CUT_AFTER_MS: u64 = 5_000;

/// The forward queue for one process of another node.
pub(super) struct ForwardPeer {
    node: NodeId,
    pub(super) queue: Mutex<ForwardQueue>,
    pub(super) wake: Notify,
    /// The number of messages that the process has confirmed, or that were dropped.
    settled: watch::Sender<u64>,
}

impl Member {
    /// Creates a forward queue for each new process of another node, and drops those of dead ones.
    pub(super) fn update_forward_peers(self: &Arc<Self>, nodes: &[(NodeId, IncarnationId)]) {
        let mut peers = self.forward_peers.lock();
        peers.retain(|incarnation, _| nodes.iter().any(|(_, of)| of == incarnation));
        if !nodes.contains(&(self.node, self.incarnation())) {
            // Other nodes take nothing of a process that the cluster does not know. After a fence this keeps back what
            // connections of the old incarnation still publish while they end.
            return;
        }
        for &(node, incarnation) in nodes.iter().filter(|(node, _)| *node != self.node) {
            peers.entry(incarnation).or_insert_with(|| {
                let peer = Arc::new(ForwardPeer {
                    node,
                    queue: Mutex::default(),
                    wake: Notify::new(),
                    settled: watch::Sender::default(),
                });
                let sender_task = task::spawn_owned(run_forward_peer(Arc::clone(self), Arc::clone(&peer), incarnation));
                (peer, sender_task)
            });
        }
    }

    /// Delivers the messages of a batch from another process, once.
    pub(super) fn handle_forwarded(&self, payload: Bytes) -> Result<Bytes, RemoteError> {
        if self.is_resuming() {
            // The clients of this process may be connected elsewhere. If it was fenced, the messages are not for it.
            return Err(RemoteError::new(error_code::STARTING, "this process was paused: ask again"));
        }
        let sender = ForwardDedup::sender(&payload);
        let is_over = sender.is_none_or(|sender| self.control.lock().node_of(sender).is_none());
        if is_over && Safeguard::FenceForwarded.is_on() {
            // Its clients have published again elsewhere, and newer messages after that.
            return Err(RemoteError::new(
                error_code::OTHER_INCARNATION,
                "from a process that is over, or not known yet",
            ));
        }
        let accepted = self.forward_dedup.lock().accept(self.incarnation(), payload);
        let messages =
            accepted.ok_or_else(|| RemoteError::new(error_code::OTHER_INCARNATION, "not for this process"))?;
        if let Some(broker) = self.broker() {
            let now = self.clock.now();
            messages.iter().for_each(|message| broker.deliver_forwarded(message, now));
            nightjar_broker::flush_outboxes();
        }
        Ok(Bytes::new())
    }

    /// Returns when all that waits for other processes now has arrived or is dropped. `None` if nothing waits.
    pub(super) fn wait_until_forwarded(&self) -> Option<BoxFuture<()>> {
        let waiting = |(peer, _): &(Arc<ForwardPeer>, _)| {
            let pushed = peer.queue.lock().pushed();
            let waits = *peer.settled.borrow() < pushed;
            waits.then(|| (peer.settled.subscribe(), pushed))
        };
        let waiting: Vec<_> = self.forward_peers.lock().values().filter_map(waiting).collect();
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
    pub(super) fn forward_waiting_bytes(&self) -> u64 {
        self.forward_peers.lock().values().map(|(peer, _)| peer.queue.lock().waiting_bytes() as u64).sum()
    }
}

/// Sends the queue of one process, one batch at a time, until the task is dropped.
async fn run_forward_peer(member: Arc<Member>, peer: Arc<ForwardPeer>, incarnation: IncarnationId) {
    let mut failing_since = None;
    loop {
        let batch = peer.queue.lock().next_batch(member.incarnation(), incarnation);
        let (Some(batch), Some(running)) = (batch, member.running.get()) else {
            peer.wake.notified().await;
            // The link may have been mended while there was nothing to send.
            failing_since =
                failing_since.filter(|_| !member.failure_detector.is_reached(peer.node, member.clock.tick()));
            continue;
        };
        if member.is_resuming() {
            // If this process was fenced, its clients have published newer messages elsewhere.
            task::sleep(RETRY_INTERVAL).await;
            continue;
        }
        let timeout_ms = MAX_RESEND_AFTER_MS.min(RESEND_AFTER_MS + batch.len() as u64 / BYTES_PER_MS);
        let (request, timeout) = (ClusterRequest::Forward.to_node(batch), Duration::from_millis(timeout_ms));
        let sent = member.clock.tick();
        if running.network.call(peer.node, ConnectionClass::Bulk, request, timeout).await.is_ok() {
            let mut queue = peer.queue.lock();
            queue.acknowledge();
            peer.settled.send_replace(queue.sent());
            failing_since = None;
            continue;
        }
        let now = member.clock.tick();
        let failed_ms = now.since(*failing_since.get_or_insert(sent));
        if failed_ms >= CUT_AFTER_MS && !member.failure_detector.is_reached(peer.node, now) {
            let mut queue = peer.queue.lock();
            queue.clear();
            let settled = peer.settled.send_replace(queue.sent());
            (settled..queue.sent()).for_each(|_| nightjar_broker::count_dropped());
        }
        task::sleep(RETRY_INTERVAL).await;
    }
}
