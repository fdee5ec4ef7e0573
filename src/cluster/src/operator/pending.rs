//! Stores the operator commands that the discovery task carries out later, and the progress that the task reports back.

use nightjar_base::{NodeId, Tick};
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The requests of operators to this node since its start.
#[derive(Debug, Default)]
pub(crate) struct OperatorRequests(Mutex<PendingRequests>);

#[derive(Debug, Default)]
struct PendingRequests {
    bootstrap: Option<BootstrapRequest>,
    waiting_for: Option<String>,
    /// The reason why the cluster last refused to admit this node.
    last_refusal: Option<String>,
    /// The nodes that a new node with the same address may replace.
    replaceable: BTreeSet<NodeId>,
    /// The time, address and shard count of the last join request that had the wrong shard count.
    shard_mismatch: Option<(Tick, String, u16)>,
}

#[derive(Clone, Debug)]
pub(super) enum BootstrapRequest {
    Join(String),
    Form,
}

impl OperatorRequests {
    /// For a node without configured members: the addresses to probe, and the expected number of initial members.
    pub(crate) fn initial_members_to_probe(&self) -> (Vec<String>, usize) {
        match &self.0.lock().bootstrap {
            None => (Vec::new(), 0),
            Some(BootstrapRequest::Join(address)) => (vec![address.clone()], 0),
            Some(BootstrapRequest::Form) => (Vec::new(), 1),
        }
    }

    /// The status message of a node that has no configured members and no cluster yet.
    pub(crate) fn waiting_reason(&self) -> String {
        match &self.0.lock().bootstrap {
            Some(BootstrapRequest::Join(address)) => format!("waiting for {address} to respond as a cluster node"),
            _ => "waiting to be told which cluster to join (nightjar ctl cluster join, or form)".to_owned(),
        }
    }

    /// Sets whether this node joins or forms a cluster, and clears the reason why an earlier join was refused.
    pub(super) fn set_bootstrap(&self, request: BootstrapRequest) {
        let mut requests = self.0.lock();
        requests.bootstrap = Some(request);
        requests.last_refusal = None;
    }

    pub(super) fn last_refusal(&self) -> Option<String> {
        self.0.lock().last_refusal.clone()
    }

    pub(crate) fn record_waiting(&self, what: &str) {
        self.0.lock().waiting_for = Some(what.to_owned());
    }

    pub(crate) fn record_refused(&self, why: &str) {
        self.0.lock().last_refusal = Some(why.to_owned());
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
        self.0.lock().replaceable.insert(node);
    }

    pub(crate) fn waiting_for(&self) -> Option<String> {
        self.0.lock().waiting_for.clone()
    }

    /// Whether a new node may replace `node`.
    pub(crate) fn is_replaceable(&self, node: NodeId) -> bool {
        self.0.lock().replaceable.contains(&node)
    }

    pub(crate) fn record_replaced(&self, node: NodeId) {
        self.0.lock().replaceable.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_node_asks_the_given_address() {
        let requests = OperatorRequests::default();
        assert_eq!(requests.initial_members_to_probe(), (vec![], 0));
        requests.set_bootstrap(BootstrapRequest::Join("a:1".to_owned()));
        assert_eq!(requests.initial_members_to_probe(), (vec!["a:1".to_owned()], 0));
        assert!(requests.waiting_reason().contains("a:1"));
        requests.set_bootstrap(BootstrapRequest::Form);
        assert_eq!(requests.initial_members_to_probe(), (vec![], 1));
    }
}
