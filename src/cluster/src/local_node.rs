//! The basic facts about this node, which exist before it knows its cluster.

use crate::rpc::{Peer, version_to_register};
use crate::settings::ClusterSettings;
use nightjar_base::{IncarnationId, NodeId, Position, ShardId};
use nightjar_control::{Control, NodeRegistration};
use nightjar_platform::clock::Clock;
use nightjar_platform::entropy;
use nightjar_shard::Op;
use nightjar_store::Store;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// This node's IDs, settings, clock and replicated state. State that only one task uses belongs in that task's own
/// struct.
pub(crate) struct LocalNode {
    pub(crate) id: NodeId,
    pub(crate) settings: ClusterSettings,
    pub(crate) clock: Clock,
    pub(crate) store: Store,
    /// The state of the control group, as far as this node has applied its log.
    pub(crate) control: Arc<Mutex<Control>>,
    /// The random ID of this process. The replicator shares this value, and replaces it when the cluster declares this
    /// process dead.
    incarnation: Arc<AtomicU64>,
    is_migrated: AtomicBool,
}

impl LocalNode {
    /// Creates the node with a random incarnation, the ID of this process.
    pub(crate) fn new(settings: ClusterSettings, clock: Clock, store: Store, control: Control) -> Self {
        Self {
            id: NodeId(store.node()),
            settings,
            clock,
            store,
            control: Arc::new(Mutex::new(control)),
            incarnation: Arc::new(AtomicU64::new(entropy::u64())),
            is_migrated: AtomicBool::new(false),
        }
    }

    pub(crate) fn incarnation(&self) -> IncarnationId {
        IncarnationId(self.incarnation.load(Ordering::SeqCst))
    }

    pub(crate) fn shared_incarnation(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.incarnation)
    }

    /// The protocol version that the cluster uses. Locks the control state.
    pub(crate) fn cluster_protocol(&self) -> u16 {
        self.control.lock().protocol()
    }

    /// Whether the data is ready for this release. Until then, the broker neither serves nor maintains anything.
    #[inline]
    pub(crate) fn is_migrated(&self) -> bool {
        self.is_migrated.load(Ordering::Acquire)
    }

    pub(crate) fn record_migration(&self) {
        self.is_migrated.store(true, Ordering::Release);
    }

    /// The name of the node on which the process `incarnation` ran, if that process has ended.
    pub(crate) fn former_node_name(&self, incarnation: IncarnationId) -> Option<Arc<str>> {
        let control = self.control.lock();
        control.nodes().find(|node| node.past_incarnations().contains(&incarnation)).map(|node| Arc::clone(node.name()))
    }

    /// Describes this process to the control group.
    pub(crate) fn registration(&self) -> NodeRegistration {
        NodeRegistration {
            id: self.id,
            incarnation: self.incarnation(),
            name: Arc::clone(&self.settings.name),
            address: Arc::clone(&self.settings.address),
            client_address: self.settings.client_address.clone(),
            version: version_to_register(self.settings.protocol, self.cluster_protocol()),
        }
    }

    /// Describes this process in the handshake with other nodes.
    pub(crate) fn as_peer(&self) -> Peer {
        let NodeRegistration { id: node, incarnation, name, address, .. } = self.registration();
        Peer { node, incarnation, name, address, version: self.settings.protocol }
    }

    /// Submits operations to `shards` that detach the sessions of the dead process `incarnation` and make the shards
    /// ignore its late batches.
    pub(crate) fn submit_fence_ops(
        &self,
        incarnation: IncarnationId,
        shards: impl Iterator<Item = ShardId>,
    ) -> Position {
        let now = self.clock.now();
        let mut ops = shards.map(|shard| (shard, Op::DetachIncarnation { incarnation: incarnation.0, now })).collect();
        self.store.submit(&mut ops, None)
    }
}
