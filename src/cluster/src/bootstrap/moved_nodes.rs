//! Searches for nodes that have restarted at other addresses.
//!
//! A node that has moved normally announces its new address when it connects to the other nodes. If all nodes have
//! moved, no such connection succeeds, so each node probes the addresses in its configuration.

use crate::bootstrap::discovery::Discovery;
use crate::failure_detector::monitor::HealthMonitor;
use crate::local_node::LocalNode;
use crate::peer_addresses::PeerAddresses;
use crate::rpc::RpcClient;
use futures_util::future::join_all;
use nightjar_base::NodeId;
use nightjar_control::Node;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The interval between searches. The first search is delayed by one interval, so that nodes can first connect at their
/// old addresses.
const NODE_SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The startup task that searches for cluster members whose addresses have changed.
pub(crate) struct MovedNodeSearch {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) rpc_client: Arc<dyn RpcClient>,
    pub(crate) discovery: Arc<Discovery>,
    pub(crate) health: Arc<HealthMonitor>,
    pub(crate) peer_addresses: Arc<PeerAddresses>,
}

impl MovedNodeSearch {
    /// Until this node is `ready`, probes the configured addresses to find members of `cluster` that do not respond at
    /// their known address.
    pub(crate) async fn run(self, cluster: u128, ready: watch::Receiver<bool>) {
        loop {
            task::sleep(NODE_SEARCH_INTERVAL).await;
            if *ready.borrow() {
                return;
            }
            let (known, silent) = {
                let view = self.health.health_snapshot();
                let control = self.node.control.lock();
                let known: Vec<String> = control.members().map(|node| node.address().to_string()).collect();
                let is_silent = |node: &NodeId| !view.node(*node).is_reachable;
                (known, control.members().map(Node::id).filter(is_silent).collect::<Vec<_>>())
            };
            if silent.is_empty() {
                continue;
            }
            let mut addresses = self.discovery.initial_members_to_probe().await.0;
            addresses.retain(|address| !known.contains(address));
            let replies =
                join_all(addresses.iter().map(|address| self.discovery.probe_address(&*self.rpc_client, address)))
                    .await;
            for (address, reply) in addresses.iter().zip(replies) {
                if let Ok(reply) = reply
                    && reply.cluster == Some(cluster)
                    && silent.contains(&NodeId(reply.node))
                {
                    self.peer_addresses.record_address(NodeId(reply.node), address);
                }
            }
        }
    }
}
