//! Discovers this node's cluster, or forms a new one.
//!
//! One node, the founder, forms the cluster alone and the others join it. The founder is the node with standalone data,
//! or else the node with the lowest ID. There is only one founder, because all nodes must first see the same members.
//!
//! A node with quarantined data returns to its former cluster. It takes part in a new cluster only if the founder has
//! data, such as a restored backup, because an empty cluster would hide the loss from clients.

use crate::bootstrap::messages::{
    JOIN_REQUEST_KIND, JoinRequest, JoinResponse, PROBE_REQUEST_KIND, ProbeReply, decode, encode,
};
use crate::bootstrap::rejoin;
use crate::health::timeouts::{MULTI_STEP_OPERATION_TIMEOUT, PERIODIC_CHECK_INTERVAL, REQUEST_TIMEOUT};
use crate::identity::{ClusterIdentity, IdentityFile};
use crate::local_node::LocalNode;
use crate::operator::pending::OperatorRequests;
use crate::rpc::{CallError, RemoteError, RpcClient};
use crate::settings::InitialMembers;
use bytes::Bytes;
use futures_util::future::join_all;
use nightjar_base::NodeId;
use nightjar_platform::{net, task};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// This omits the directory's path, because alerts truncate long texts.
const QUARANTINE_ADVICE: &str = "stop the broker and run `nightjar store quarantine --yes --data DIR`";
const UNRELATED_CLUSTER_MESSAGE: &str =
    "this node has quarantined data of another cluster: to join, move `damaged` out of the data directory and restart";

/// Probes other nodes in search of a cluster, and answers their probes.
pub(crate) struct Discovery {
    node: Arc<LocalNode>,
    identity: Arc<IdentityFile>,
    requests: Arc<OperatorRequests>,
    /// Whether the data directory has the data of a standalone node.
    has_standalone_data: bool,
    /// The initial members that this node has found. Other nodes compare them with their own list before forming a
    /// cluster.
    found_initial_members: Mutex<Vec<NodeId>>,
}

impl Discovery {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        identity: Arc<IdentityFile>,
        requests: Arc<OperatorRequests>,
        has_standalone_data: bool,
    ) -> Self {
        Self { node, identity, requests, has_standalone_data, found_initial_members: Mutex::default() }
    }

    /// Finds the cluster of this node, or forms it.
    pub(crate) async fn find_cluster(&self, rpc_client: &dyn RpcClient) -> io::Result<ClusterIdentity> {
        let former = self.identity.former();
        let mut reported = String::new();
        let mut report = |message: String| {
            if reported != message {
                tracing::info!("{message}");
                self.requests.record_waiting_status(&message);
                reported = message;
            }
        };
        loop {
            let (initial, expected) = self.initial_members_to_probe().await;
            let addresses = initial.iter().chain(former.into_iter().flat_map(ClusterIdentity::other_node_addresses));
            let (mut others, mut refused) = self.probe_others(rpc_client, addresses.collect()).await;
            let former_of = |reply: &ProbeReply| former.filter(|former| reply.cluster == Some(former.cluster));
            // The former cluster has precedence. Without it, a former address may belong to an unrelated node.
            match others.iter().any(|(_, reply)| former_of(reply).is_some()) {
                true => others.retain(|(_, reply)| former_of(reply).is_some()),
                false => others.retain(|(address, _)| initial.contains(address)),
            }
            let sees_restored_node = others.iter().any(|(_, reply)| reply.has_state);
            // Try to join through every member, because an operator may have told only one of them that this node may
            // replace a lost node.
            for (address, reply) in &others {
                let Some(cluster) = reply.cluster else { continue };
                let joined = match reply.has_state || former.is_none_or(|former| former.shares_origin_with(cluster)) {
                    true => self.request_join(rpc_client, address, former_of(reply)).await,
                    false => Err(UNRELATED_CLUSTER_MESSAGE.to_owned()),
                };
                match joined {
                    Ok(identity) => return self.identity.create(identity),
                    Err(why) => refused = Some(format!("cannot join through {address}: {why}")),
                }
            }
            if let Some(why) = refused {
                self.requests.record_join_refusal(&why);
                report(why);
            } else if let Some(former) = former.filter(|_| !sees_restored_node) {
                self.found_initial_members.lock().clear();
                report(rejoin::rejoin_status_message(former));
            } else if others.len() + 1 >= expected && expected > 0 {
                if let Some(identity) = self.try_form_cluster(&others)? {
                    return self.identity.create(identity);
                }
            } else {
                self.found_initial_members.lock().clear();
                match expected {
                    0 => report(self.requests.bootstrap_status_message()),
                    _ => report(format!("waiting for the initial members: {} of {expected} found", others.len() + 1)),
                }
            }
            task::sleep(PERIODIC_CHECK_INTERVAL / 2).await;
        }
    }

    /// Returns the first reply of each other node at `addresses`, and the last refusal.
    async fn probe_others<'a>(
        &self,
        rpc_client: &dyn RpcClient,
        addresses: Vec<&'a String>,
    ) -> (Vec<(&'a String, ProbeReply)>, Option<String>) {
        let answers = join_all(addresses.iter().map(|address| self.probe_address(rpc_client, address))).await;
        let (mut others, mut refused) = (Vec::new(), None);
        for (address, answer) in addresses.into_iter().zip(answers) {
            match answer {
                Ok(reply) if reply.node != self.node.id.0 => others.push((address, reply)),
                Err(CallError::Refused(why)) => refused = Some(format!("{address} refuses this node: {}", why.text)),
                Ok(_) | Err(_) => {}
            }
        }
        dedup_by_node(&mut others);
        (others, refused)
    }

    /// Returns the addresses to probe, and how many nodes are expected to form the cluster (0 if this node only joins).
    pub(super) async fn initial_members_to_probe(&self) -> (Vec<String>, usize) {
        match &self.node.settings.initial_members {
            InitialMembers::Listed(nodes) => {
                let others = nodes.iter().filter(|address| ***address != *self.node.settings.address);
                (others.cloned().collect(), nodes.len())
            }
            InitialMembers::Dns { name, count } => {
                // The DNS name may not resolve yet. The next round of probes resolves it again.
                let addresses = net::resolve(name).await.unwrap_or_default();
                (addresses.iter().map(ToString::to_string).collect(), *count)
            }
            InitialMembers::ByOperator => self.requests.initial_members_to_probe(),
        }
    }

    pub(super) async fn probe_address(
        &self,
        rpc_client: &dyn RpcClient,
        address: &str,
    ) -> Result<ProbeReply, CallError> {
        let answer =
            rpc_client.probe(address, PROBE_REQUEST_KIND, encode(&self.build_probe_reply()), REQUEST_TIMEOUT).await?;
        decode(&answer).map_err(CallError::Refused)
    }

    fn build_probe_reply(&self) -> ProbeReply {
        let cluster = self.identity.lock().as_ref().map(|identity| identity.cluster);
        // Report no cluster until this node has finished joining, because it cannot admit other nodes before then.
        let cluster = cluster.filter(|_| self.node.control.lock().settings().is_some());
        let visible_members = self.found_initial_members.lock().iter().map(|node| node.0).collect();
        ProbeReply { node: self.node.id.0, has_state: self.has_standalone_data, cluster, visible_members }
    }

    /// Forms the cluster if all initial members see each other and this node is the founder.
    fn try_form_cluster(&self, others: &[(&String, ProbeReply)]) -> io::Result<Option<ClusterIdentity>> {
        let mut all: Vec<u64> = others.iter().map(|(_, reply)| reply.node).chain([self.node.id.0]).collect();
        all.sort_unstable();
        all.dedup();
        *self.found_initial_members.lock() = all.iter().copied().map(NodeId).collect();
        let mut with_state: Vec<u64> =
            others.iter().filter(|(_, reply)| reply.has_state).map(|(_, reply)| reply.node).collect();
        with_state.extend(self.has_standalone_data.then_some(self.node.id.0));
        let other_with_data = others.iter().find(|(_, reply)| reply.has_state);
        if let Some((address, _)) = other_with_data.filter(|_| self.has_standalone_data) {
            return Err(io::Error::other(format!(
                "both this node and {address} have standalone sessions, messages, users, accounts or streams, which \
                 only one node can bring into a cluster: on one of them, {QUARANTINE_ADVICE}"
            )));
        }
        let founder = with_state.first().or(all.first()).copied();
        let all_agree = others.iter().all(|(_, reply)| reply.visible_members == all);
        if founder != Some(self.node.id.0) || !all_agree {
            return Ok(None);
        }
        tracing::info!(members = all.len(), "founding the cluster");
        let cluster = ClusterIdentity::new_cluster_id(self.node.id.0);
        let nodes = BTreeMap::from([(self.node.id, self.node.settings.address.to_string())]);
        Ok(Some(ClusterIdentity { cluster, founder: true, own: self.own_id_and_shards(), nodes }))
    }

    /// This node's ID and shard count, for the identity file.
    fn own_id_and_shards(&self) -> Option<(NodeId, u16)> {
        Some((self.node.id, self.node.store.shard_count()))
    }

    async fn request_join(
        &self,
        rpc_client: &dyn RpcClient,
        address: &str,
        former: Option<&ClusterIdentity>,
    ) -> Result<ClusterIdentity, String> {
        if self.has_standalone_data {
            return Err(format!("this node has standalone data: to join without it, {QUARANTINE_ADVICE}"));
        }
        let former = former.and_then(|former| former.own).map(|(node, _)| node);
        let registration = self.node.registration();
        let request = JoinRequest { registration, shards: self.node.store.shard_count(), former };
        let answer = rpc_client.probe(address, JOIN_REQUEST_KIND, encode(&request), MULTI_STEP_OPERATION_TIMEOUT).await;
        let answer = answer.map_err(|error| match error {
            CallError::Refused(refusal) => refusal.text,
            error => error.to_string(),
        })?;
        let JoinResponse { cluster, nodes } = decode(&answer).map_err(|refusal| refusal.text)?;
        let mut nodes: BTreeMap<NodeId, String> =
            nodes.into_iter().map(|(node, node_address)| (NodeId(node), node_address)).collect();
        nodes.insert(self.node.id, self.node.settings.address.to_string());
        Ok(ClusterIdentity { cluster, founder: false, own: self.own_id_and_shards(), nodes })
    }

    /// Answers the probe of a node that searches for its cluster.
    pub(super) fn handle_probe(&self, payload: &[u8]) -> Result<Bytes, RemoteError> {
        let _: ProbeReply = decode(payload)?;
        Ok(encode(&self.build_probe_reply()))
    }
}

/// Keeps one reply per node, because a node may have several addresses.
fn dedup_by_node(replies: &mut Vec<(&String, ProbeReply)>) {
    let mut nodes = BTreeSet::new();
    replies.retain(|(_, reply)| nodes.insert(reply.node));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_two_addresses_counts_once() {
        let addresses = ["a:1", "b:1", "b:2"].map(str::to_owned);
        let reply = |node| ProbeReply { node, has_state: false, cluster: None, visible_members: Vec::new() };
        let mut replies: Vec<_> = addresses.iter().zip([1, 2, 2].map(reply)).collect();
        dedup_by_node(&mut replies);
        assert!(replies.iter().map(|(address, reply)| (address.as_str(), reply.node)).eq([("a:1", 1), ("b:1", 2)]));
    }
}
