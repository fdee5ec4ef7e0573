//! Messages that other nodes pass on to their clients: a queue for each process there, and what comes from them.
//!
//! Nothing goes to or from a process that was fenced. Its clients have published again at another node, and newer messages after
//! that.

use crate::member::{Member, RETRY_INTERVAL};
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{ConnectionClass, RemoteError};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId, millis};
use nightjar_broker::{BoxFuture, ClusterHandle as _};
use nightjar_platform::task;
use nightjar_proposals::{ForwardDedup, ForwardQueue};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The time after which a batch of forwarded messages is sent again.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// The forward queue for one process of another node.
pub(super) struct ForwardPeer {
    node: NodeId,
    pub(super) queue: Mutex<ForwardQueue>,
    pub(super) wake: Notify,
    progress: watch::Sender<Progress>,
}

/// How far the messages for a process have got.
#[derive(Clone, Copy, Default)]
struct Progress {
    /// The number of messages that the process has confirmed.
    received: u64,
    /// Whether a batch has not got through for [`FORWARD_TIMEOUT`]. One of the two nodes has lost its lease by then.
    is_stuck: bool,
}

impl Progress {
    /// Whether to wait for the messages up to this number.
    fn awaits(self, pushed: u64) -> bool {
        self.received < pushed && !self.is_stuck
    }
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
                    progress: watch::Sender::default(),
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

    /// Returns when the other processes have all that waits for them now, are over, or are cut off. `None` if that is so
    /// already.
    pub(super) fn wait_until_forwarded(&self) -> Option<BoxFuture<()>> {
        let waiting = |(peer, _): &(Arc<ForwardPeer>, _)| {
            let pushed = peer.queue.lock().pushed();
            let waits = peer.progress.borrow().awaits(pushed);
            waits.then(|| (peer.progress.subscribe(), pushed))
        };
        let waiting: Vec<_> = self.forward_peers.lock().values().filter_map(waiting).collect();
        if waiting.is_empty() {
            return None;
        }
        Some(Box::pin(async move {
            for (mut progress, pushed) in waiting {
                // It fails when the queue is dropped.
                let _ = progress.wait_for(|progress| !progress.awaits(pushed)).await;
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
            continue;
        };
        if member.is_resuming() {
            // If this process was fenced, its clients have published newer messages elsewhere.
            task::sleep(RETRY_INTERVAL).await;
            continue;
        }
        let request = ClusterRequest::Forward.to_node(batch);
        let sent = member.clock.tick();
        match running.network.call(peer.node, ConnectionClass::Bulk, request, FORWARD_TIMEOUT).await {
            Ok(_) => {
                let mut queue = peer.queue.lock();
                queue.acknowledge();
                peer.progress.send_replace(Progress { received: queue.sent(), is_stuck: false });
                failing_since = None;
            }
            Err(_) => {
                if member.clock.tick().since(*failing_since.get_or_insert(sent)) >= millis(FORWARD_TIMEOUT) {
                    peer.progress.send_modify(|progress| progress.is_stuck = true);
                }
                task::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
