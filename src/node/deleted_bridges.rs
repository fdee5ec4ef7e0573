//! Decides which bridges are deleted, so that their queues may miss messages instead of causing refusals.
//!
//! A cluster also forgets a bridge while all nodes that have it are down. Such a bridge must keep all its messages.

use super::NodeShared;
use nightjar_base::{Owner, Tick};
use nightjar_broker::Handle;
use nightjar_config::Config;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often a cluster node checks whether other nodes have deleted or restored a bridge.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time that a node gets to announce its bridges after it has started.
const ANNOUNCEMENT_SECONDS: u64 = 10;
/// A bridge that leaves the cluster this soon after it left this node's configuration is deleted, even if a node is down.
const ROLLOUT_MS: u64 = 600_000;

#[derive(Default)]
pub(super) struct DeletedBridges {
    names: Vec<String>,
    /// When each bridge was last seen in this node's configuration, within [`ROLLOUT_MS`].
    configured_at: BTreeMap<String, Tick>,
}

impl NodeShared {
    pub(super) fn is_bridge_in_cluster(&self, name: &str) -> bool {
        self.member.as_ref().is_some_and(|member| member.has_bridge(name))
    }

    /// The names and queue lengths of the bridges that have a session, but that no running node has configured.
    pub(super) fn missing_bridges(&self, config: &Config) -> BTreeMap<String, u64> {
        let mut missing = self.bridges.unconfigured();
        // Also check the config directly, because a starting node has not passed it to `self.bridges` yet.
        missing.retain(|name, _| {
            !self.is_bridge_in_cluster(name) && config.bridges.iter().all(|bridge| bridge.name != *name)
        });
        missing
    }

    /// Tells the broker which bridges are deleted.
    pub(super) fn update_deleted_bridges(&self, config: &Config) {
        let (mut known, now) = (self.deleted_bridges.lock(), self.clock.tick());
        known.configured_at.retain(|_, at| now.since(*at) < ROLLOUT_MS);
        known.configured_at.extend(config.bridges.iter().map(|bridge| (bridge.name.clone(), now)));
        let mut names: Vec<String> = self.missing_bridges(config).into_keys().collect();
        names.retain(|name| {
            known.names.contains(name) || known.configured_at.contains_key(name) || self.have_all_nodes_announced()
        });
        if names != known.names {
            let client_ids = names.iter().map(|name| Owner::Bridge(name).client_id().into()).collect();
            Handle::new(Arc::clone(&self.broker)).bridging().set_deleted_bridges(client_ids);
            known.names = names;
        }
    }

    fn have_all_nodes_announced(&self) -> bool {
        let Some(status) = self.member.as_ref().map(|member| member.status()) else { return true };
        let mut others = status.nodes.iter().filter(|node| !node.this);
        status.has_quorum
            && others.all(|node| node.up && node.since.0.seconds_until(self.clock.now()) >= ANNOUNCEMENT_SECONDS)
    }
}
