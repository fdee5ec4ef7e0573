//! Forwards live messages, which are delivered without being stored, to the clients of other nodes. Each remote process
//! has one outgoing queue, and incoming batches are handled here.
//!
//! No message goes to or from a fenced process, which is one that the cluster has declared dead. Its clients have
//! republished their messages at another node, followed by newer ones. A receiver may learn of the fence late, so the
//! fence is announced ahead of those newer messages.
//!
//! To preserve that order, a publisher's session cannot move to another node until its forwarded messages have arrived.
//! If the link is cut, one of the two nodes loses its lease, and is fenced if it has clients. Otherwise both nodes drop
//! their queued messages, which either have no recipient left or would arrive after newer messages.

pub(crate) mod sender;

use crate::forwarding::sender::{ForwardPeer, ForwardSender};
use crate::local_node::LocalNode;
use crate::requests::error_code;
use crate::rpc::RemoteError;
use crate::safeguard::Safeguard;
use bytes::Bytes;
use nightjar_base::{IncarnationId, NodeId};
use nightjar_broker::{BoxFuture, Broker};
use nightjar_platform::collections::HashMap;
use nightjar_platform::task;
use nightjar_proposals::{ForwardDedup, Forwarded};
use parking_lot::Mutex;
use std::sync::Arc;

/// The state of live message forwarding between this node and the others.
#[derive(Default)]
pub(super) struct Forwarding {
    /// The forward queue for each remote process, with the task that sends the queued messages.
    peers: Mutex<HashMap<IncarnationId, (Arc<ForwardPeer>, task::AbortOnDrop)>>,
    dedup: Mutex<ForwardDedup>,
}

impl Forwarding {
    /// Queues a message for the remote process `to`. If that fails, counts the message as dropped.
    pub(super) fn push(&self, to: IncarnationId, message: &Forwarded) {
        let peer = self.peers.lock().get(&to).map(|(peer, _)| Arc::clone(peer));
        let queued = peer.is_some_and(|peer| {
            let queued = peer.queue.lock().push(message);
            peer.wake_sender.notify_one();
            queued
        });
        if !queued {
            nightjar_broker::count_dropped();
        }
    }

    /// Whether any forward queue is so long that publishers must wait.
    pub(super) fn is_any_queue_backlogged(&self) -> bool {
        self.peers.lock().values().any(|(peer, _)| peer.queue.lock().is_behind())
    }

    /// Drops all forward queues, with their messages.
    pub(super) fn clear(&self) {
        self.peers.lock().clear();
    }

    /// Forgets which batches were received from the ended process `incarnation`. That record was used to detect
    /// duplicates.
    pub(super) fn forget_ended_sender(&self, incarnation: IncarnationId) {
        self.dedup.lock().forget(incarnation);
    }

    /// Returns a future that completes when all currently queued messages are delivered or dropped. Returns `None` if
    /// no messages are queued.
    pub(super) fn wait_until_queues_drain(&self) -> Option<BoxFuture<()>> {
        let waiting = |(peer, _): &(Arc<ForwardPeer>, _)| {
            let pushed = peer.queue.lock().pushed();
            let waits = *peer.delivered_or_dropped_count.borrow() < pushed;
            waits.then(|| (peer.delivered_or_dropped_count.subscribe(), pushed))
        };
        let waiting: Vec<_> = self.peers.lock().values().filter_map(waiting).collect();
        if waiting.is_empty() || !Safeguard::WaitForForwarded.is_on() {
            return None;
        }
        Some(Box::pin(async move {
            for (mut settled, pushed) in waiting {
                // The wait fails if the queue is dropped, which also drops its messages.
                let _ = settled.wait_for(|settled| *settled >= pushed).await;
            }
        }))
    }

    /// The bytes of messages that wait to be sent to other processes.
    pub(super) fn queued_message_bytes(&self) -> u64 {
        self.peers.lock().values().map(|(peer, _)| peer.queue.lock().waiting_bytes() as u64).sum()
    }

    /// Creates a queue for each new process of another node, and drops the queues of dead processes. Also selects the
    /// encoding that the cluster protocol allows.
    ///
    /// Call this before applying the next entry of the control group, because that entry may add a route to a new
    /// process.
    pub(super) fn update_peer_queues(&self, local: &LocalNode, sender: &Arc<ForwardSender>) {
        let nodes: Vec<(NodeId, IncarnationId)> =
            local.control.lock().members().filter_map(|node| Some((node.id(), node.incarnation()?))).collect();
        let mut peers = self.peers.lock();
        let has_ended = |incarnation: &IncarnationId| nodes.iter().all(|(_, current)| current != incarnation);
        let ended: Vec<IncarnationId> = peers.keys().copied().filter(has_ended).collect();
        peers.retain(|incarnation, _| !has_ended(incarnation));
        for incarnation in ended.into_iter().filter(|_| Safeguard::AnnounceFences.is_on()) {
            for (peer, _) in peers.values() {
                peer.queue.lock().announce_end(incarnation);
                peer.wake_sender.notify_one();
            }
        }
        if !nodes.contains(&(local.id, local.incarnation())) {
            // Create no queues while this process is unregistered, because other nodes would reject its messages. If
            // this process was just fenced, returning here also withholds the messages that its old connections publish
            // while they close.
            return;
        }
        for &(node, incarnation) in nodes.iter().filter(|(node, _)| *node != local.id) {
            peers.entry(incarnation).or_insert_with(|| {
                let peer = Arc::new(ForwardPeer::new(node));
                let sender_task = task::spawn_owned(Arc::clone(sender).run(Arc::clone(&peer), incarnation));
                (peer, sender_task)
            });
        }
    }

    /// Delivers a batch from another process to this node's clients, unless it is a duplicate.
    pub(super) fn handle_batch(
        &self,
        local: &LocalNode,
        broker: &Broker,
        is_resuming_from_pause: bool,
        payload: Bytes,
    ) -> Result<Bytes, RemoteError> {
        if is_resuming_from_pause {
            // Reject the batch for now: the cluster may have declared this process dead during its pause, and its
            // clients may be connected elsewhere.
            return Err(RemoteError::new(error_code::NODE_STARTING, "this process was paused: retry the request"));
        }
        let unknown = ForwardDedup::sender(&payload).filter(|sender| local.control.lock().node_of(*sender).is_none());
        if let Some(sender) = unknown.filter(|_| Safeguard::FenceForwarded.is_on()) {
            // Discard a batch from an ended process without an error. After an error, an older release would resend the
            // batch forever, blocking all later batches from that node.
            let has_ended = ForwardDedup::is_end(&payload) || local.former_node_name(sender).is_some();
            let not_known = || RemoteError::new(error_code::OTHER_INCARNATION, "the sending process is not known yet");
            return has_ended.then(Bytes::new).ok_or_else(not_known);
        }
        let accepted = self.dedup.lock().accept(local.incarnation(), payload);
        let messages = accepted
            .ok_or_else(|| RemoteError::new(error_code::OTHER_INCARNATION, "the request is for another process"))?;
        let now = local.clock.now();
        messages.iter().for_each(|message| broker.deliver_forwarded(message, now));
        nightjar_broker::flush_outboxes();
        Ok(Bytes::new())
    }
}
