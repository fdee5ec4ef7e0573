//! The task that sends the forward queue of one remote process.

use crate::failure_detector::monitor::HealthMonitor;
use crate::health::timeouts::RETRY_INTERVAL;
use crate::local_node::LocalNode;
use crate::replication::barrier::Barriers;
use crate::replication::replicator::ReplicatorState;
use crate::requests::ClusterRequest;
use crate::rpc::{ConnectionClass, RpcClient};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use nightjar_base::{IncarnationId, NodeId};
use nightjar_platform::task;
use nightjar_proposals::ForwardQueue;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The time without an answer after which a batch is resent, in milliseconds.
const RESEND_AFTER_MS: u64 = 1_000;
/// The assumed throughput of a slow link. A batch is resent only after the bytes already sent could have arrived at
/// this rate, so that copies of the batch do not pile up.
const SLOW_LINK_BYTES_PER_MS: u64 = 16;
/// The timeout for an answer to one copy of a batch, in resend intervals. It is long so that a slow link is not
/// mistaken for a broken one.
const ANSWER_TIMEOUT_IN_RESEND_INTERVALS: u32 = 60;

/// The forward queue for one process of another node.
pub(super) struct ForwardPeer {
    node: NodeId,
    pub(super) queue: Mutex<ForwardQueue>,
    pub(super) wake_sender: Notify,
    /// The number of messages that the remote process has confirmed, or that were dropped.
    pub(super) delivered_or_dropped_count: watch::Sender<u64>,
}

impl ForwardPeer {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            queue: Mutex::default(),
            wake_sender: Notify::new(),
            delivered_or_dropped_count: watch::Sender::default(),
        }
    }
}

impl Drop for ForwardPeer {
    /// Counts all unconfirmed messages as dropped, because the remote process has ended or was declared dead.
    fn drop(&mut self) {
        (*self.delivered_or_dropped_count.borrow()..self.queue.get_mut().pushed())
            .for_each(|_| nightjar_broker::count_dropped());
    }
}

/// The components shared by the tasks that forward messages to other nodes.
pub(crate) struct ForwardSender {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) rpc_client: Arc<dyn RpcClient>,
    pub(crate) barriers: Arc<Barriers>,
    pub(crate) replicator_state: Arc<ReplicatorState>,
    pub(crate) health: Arc<HealthMonitor>,
}

impl ForwardSender {
    /// Sends the queue of the process `incarnation`, one batch at a time, until the task is dropped.
    pub(super) async fn run(self: Arc<Self>, peer: Arc<ForwardPeer>, incarnation: IncarnationId) {
        loop {
            let batch = peer.queue.lock().next_batch(self.node.incarnation(), incarnation);
            let Some(batch) = batch else {
                peer.wake_sender.notified().await;
                continue;
            };
            let has_arrived = tokio::select! {
                biased;
                () = self.send_until_answered(peer.node, batch) => true,
                () = self.wait_until_partitioned(peer.node) => false,
            };
            let mut queue = peer.queue.lock();
            if has_arrived {
                queue.acknowledge();
            } else {
                queue.clear();
                (*peer.delivered_or_dropped_count.borrow()..queue.sent())
                    .for_each(|_| nightjar_broker::count_dropped());
            }
            peer.delivered_or_dropped_count.send_replace(queue.sent());
        }
    }

    /// Sends a batch, and resends it until one copy is answered.
    async fn send_until_answered(&self, node: NodeId, batch: Bytes) {
        let (mut calls, mut sent_bytes) = (FuturesUnordered::new(), 0);
        loop {
            while self.replicator_state.is_resuming_from_pause() {
                // Send nothing right after a pause: if this process was declared dead, its clients have published newer
                // messages elsewhere.
                task::sleep(RETRY_INTERVAL).await;
            }
            sent_bytes += batch.len() as u64;
            let resend_after = Duration::from_millis(RESEND_AFTER_MS + sent_bytes / SLOW_LINK_BYTES_PER_MS);
            let request = ClusterRequest::Forward.request_for_node(batch.clone());
            calls.push(self.rpc_client.call(
                node,
                ConnectionClass::Bulk,
                request,
                resend_after * ANSWER_TIMEOUT_IN_RESEND_INTERVALS,
            ));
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

    /// Returns when `peer` has been unreachable for so long that one of the two nodes has disconnected its clients.
    async fn wait_until_partitioned(&self, peer: NodeId) {
        let remaining = || {
            let timeout_ms = self.health.timeouts().partitioned_after_ms();
            Duration::from_millis(timeout_ms.saturating_sub(self.health.silent_ms(peer)))
        };
        loop {
            // Sleep for at least the retry interval. A shorter timer would be the runtime's earliest, and setting it
            // would cost a system call for each batch.
            task::sleep(remaining().max(RETRY_INTERVAL)).await;
            // Keep the queue if the leader does not answer this node's lease requests, because this node will then be
            // fenced.
            let is_decided = || self.barriers.may_acknowledge() || self.barriers.lease_denial_reason().is_some();
            if remaining().is_zero() && is_decided() && !self.replicator_state.is_resuming_from_pause() {
                return;
            }
        }
    }
}
