//! Stores the operator commands that the discovery task carries out later, and the progress that the task reports back.

use nightjar_base::{NodeId, Tick};
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The requests that operators have made to this node since it started, with their progress.
#[derive(Debug, Default)]
pub(crate) struct OperatorRequests(Mutex<PendingRequests>);

#[derive(Debug, Default)]
struct PendingRequests {
    bootstrap: Option<BootstrapRequest>,
    waiting_status: Option<String>,
    /// The reason why the cluster last refused to admit this node.
    last_join_refusal: Option<String>,
    /// The nodes that a new node with the same address may replace.
    replaceable_nodes: BTreeSet<NodeId>,
    /// The time, address and shard count of the last join request that had the wrong shard count.
    shard_mismatch: Option<(Tick, String, u16)>,
}

#[derive(Clone, Debug)]
pub(super) enum BootstrapRequest {
    Join(String),
    Form,
}

impl OperatorRequests {
    /// Returns the addresses to probe and the expected number of initial members, according to the operator's `join` or
    /// `form` command.
    pub(crate) fn initial_members_to_probe(&self) -> (Vec<String>, usize) {
        match &self.0.lock().bootstrap {
            None => (Vec::new(), 0),
            Some(BootstrapRequest::Join(address)) => (vec![address.clone()], 0),
            Some(BootstrapRequest::Form) => (Vec::new(), 1),
        }
    }

    /// The status message of a node that has no configured members and no cluster yet.
    pub(crate) fn bootstrap_status_message(&self) -> String {
        match &self.0.lock().bootstrap {
            Some(BootstrapRequest::Join(address)) => format!("waiting for {address} to respond as a cluster node"),
            _ => "waiting to be told which cluster to join (nightjar ctl cluster join, or form)".to_owned(),
        }
    }

    /// Sets whether this node joins or forms a cluster, and clears the reason why an earlier join was refused.
    pub(super) fn request_bootstrap(&self, request: BootstrapRequest) {
        let mut requests = self.0.lock();
        requests.bootstrap = Some(request);
        requests.last_join_refusal = None;
    }

    pub(super) fn last_join_refusal(&self) -> Option<String> {
        self.0.lock().last_join_refusal.clone()
    }

    pub(crate) fn record_waiting_status(&self, what: &str) {
        self.0.lock().waiting_status = Some(what.to_owned());
    }

    pub(crate) fn record_join_refusal(&self, why: &str) {
        self.0.lock().last_join_refusal = Some(why.to_owned());
    }

    pub(crate) fn record_shard_mismatch(&self, now: Tick, address: String, shards: u16) {
        self.0.lock().shard_mismatch = Some((now, address, shards));
    }

    /// The address and shard count of a node whose join was recently refused because its shard count differs.
    pub(crate) fn refused_for_shards(&self, now: Tick) -> Option<(String, u16)> {
        /// How long a refusal is reported. This is far longer than the pause between the refused node's attempts.
        const REPORT_REFUSAL_FOR_MS: u64 = 15_000;
        let (refused_at, address, shards) = self.0.lock().shard_mismatch.clone()?;
        (now.since(refused_at) < REPORT_REFUSAL_FOR_MS).then_some((address, shards))
    }

    pub(super) fn allow_replacement(&self, node: NodeId) {
        self.0.lock().replaceable_nodes.insert(node);
    }

    pub(crate) fn waiting_status(&self) -> Option<String> {
        self.0.lock().waiting_status.clone()
    }

    /// Whether a new node may replace `node`.
    pub(crate) fn is_replaceable(&self, node: NodeId) -> bool {
        self.0.lock().replaceable_nodes.contains(&node)
    }

    pub(crate) fn record_replaced(&self, node: NodeId) {
        self.0.lock().replaceable_nodes.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_node_asks_the_given_address() {
        let requests = OperatorRequests::default();
        assert_eq!(requests.initial_members_to_probe(), (vec![], 0));
        requests.request_bootstrap(BootstrapRequest::Join("a:1".to_owned()));
        assert_eq!(requests.initial_members_to_probe(), (vec!["a:1".to_owned()], 0));
        assert!(requests.bootstrap_status_message().contains("a:1"));
        requests.request_bootstrap(BootstrapRequest::Form);
        assert_eq!(requests.initial_members_to_probe(), (vec![], 1));
    }
}
