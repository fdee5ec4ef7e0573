//! The methods of [`Member`] that the `nightjar` binary and its admin API call.

use crate::control_group::ControlClient;
use crate::identity::ClusterIdentity;
use crate::member::Member;
use crate::operator::commands::{self, ClusterCommand, NodeCommands};
use crate::operator::error::CommandError;
use crate::operator::queries::{self, QueryHandler};
use crate::operator::reload::{self, NodeReload};
use crate::operator::setup::SetupCommands;
use crate::operator::status::{self, GroupView, Status, StatusInputs};
use crate::reconcile::bridge_assignment::BridgeAssignment;
use crate::rpc::Security;
use bytes::Bytes;
use nightjar_broker::{BoxFuture, ClusterHandle as _};
use nightjar_control::BridgeOverrides;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;

impl Member {
    /// Sets new certificates for the connections between nodes. Whether connections are encrypted does not change while
    /// a node runs.
    pub fn secure(&self, security: Security) {
        self.port.replace_certificates(security);
    }

    /// The addresses of the members that cannot be reached because of the cluster secret, each with the cause and the fix.
    #[must_use]
    pub fn secret_mismatches(&self) -> BTreeMap<String, String> {
        self.port.secret_mismatches()
    }

    /// The address and shard count of a node that keeps trying to join and is rejected because its shard count differs.
    #[must_use]
    pub fn refused_for_shards(&self) -> Option<(String, u16)> {
        self.operator_requests.refused_for_shards(self.node.clock.tick())
    }

    /// Executes a command, and returns the state of the cluster afterwards.
    ///
    /// # Errors
    /// Returns the reason why the command failed.
    pub async fn command(&self, command: ClusterCommand) -> Result<Status, CommandError> {
        let setup = SetupCommands { node: &self.node, identity: &self.identity, requests: &self.operator_requests };
        match command {
            ClusterCommand::Join(address) => setup.join(address).await?,
            ClusterCommand::Form => setup.form().await?,
            ClusterCommand::Drain(node) => self.node_commands()?.drain(&node).await?,
            ClusterCommand::Resume(node) => self.node_commands()?.resume(&node).await?,
            ClusterCommand::Leave(node) => self.node_commands()?.leave(&node).await?,
            ClusterCommand::Replace { old, new } => self.node_commands()?.replace(&old, new.as_deref()).await?,
            ClusterCommand::Replicas(replicas) => commands::set_replicas(self.control_client()?, replicas).await?,
        }
        Ok(self.status())
    }

    /// Makes the cluster use this program's protocol version. This cannot be undone.
    ///
    /// # Errors
    /// [`CommandError::NoAgreement`], or [`CommandError::Overtaken`] if a member runs an older release.
    pub async fn finalize_upgrade(&self) -> Result<(), CommandError> {
        commands::raise_protocol(self.control_client()?, self.node.settings.protocol).await
    }

    fn node_commands(&self) -> Result<NodeCommands<'_>, CommandError> {
        let running = self.running.get().ok_or(CommandError::NotFormed)?;
        Ok(NodeCommands {
            clock: &self.node.clock,
            broker: &running.broker,
            groups: &running.groups,
            control: &running.control,
            health: &running.health,
            fencer: &running.fencer,
            requests: &self.operator_requests,
        })
    }

    fn control_client(&self) -> Result<&ControlClient, CommandError> {
        Ok(&self.running.get().ok_or(CommandError::NotFormed)?.control)
    }

    /// Sets the handler for queries from other nodes.
    pub fn on_query(&self, handler: QueryHandler) {
        self.queries.set_handler(handler);
    }

    /// Sends a query to another node, identified by its ID as shown in [`Status`].
    ///
    /// # Errors
    /// Returns the reason for the failure, phrased to follow the node's name in a sentence.
    pub async fn query(self: Arc<Self>, node: String, question: Bytes) -> Result<Bytes, String> {
        queries::query_node(&self.node, self.rpc_client(), &node, question).await
    }

    /// Sets the handler that reloads this node's configuration when another node requests it. The handler returns
    /// warnings for the requesting node.
    pub fn on_reload(&self, handler: impl Fn() -> BoxFuture<Result<Vec<String>, String>> + Send + Sync + 'static) {
        self.reloader.set_handler(Box::new(handler));
    }

    /// Lists the other nodes of the cluster. If `ask` is true, each node reloads its configuration and reports its
    /// result and warnings.
    pub async fn reload_others(self: Arc<Self>, ask: bool) -> Vec<(NodeReload, Vec<String>)> {
        reload::reload_other_nodes(&self.node, self.rpc_client(), ask).await
    }

    /// The cluster's status, as seen by this node.
    #[must_use]
    pub fn status(&self) -> Status {
        let running = self.running.get();
        let cluster = self.identity.lock().as_ref().map(ClusterIdentity::name);
        status::build_status(&StatusInputs {
            local: &self.node,
            requests: &self.operator_requests,
            broker: self.broker.get(),
            barriers: running.map(|running| &*running.barriers),
            groups: running.map(|running| GroupView::all(&running.groups)).unwrap_or_default(),
            cluster_id: cluster,
            view: self.health_snapshot(),
            has_leaderless_shard: running.is_some_and(|running| running.health.has_leaderless_shard()),
            forward_waiting_bytes: self.forwarding.queued_message_bytes(),
            repair: running.and_then(|running| running.repair.status()),
            handshake_refusal: running.and_then(|running| running.network.handshake_refusal()),
        })
    }

    /// The IDs of the nodes that are witnesses. Another node is listed only after its first heartbeat has arrived.
    #[must_use]
    pub fn witnesses(&self) -> Vec<String> {
        self.health_snapshot().witnesses().iter().map(ToString::to_string).collect()
    }

    /// Sets the bridges that this node has in its configuration and can run.
    pub fn want_bridges(&self, names: BTreeSet<String>) {
        // A witness offers no bridges, so the control group assigns none to it.
        if !self.options().is_witness {
            self.bridges.set_configured(names);
        }
    }

    /// Watches the bridges that are assigned to this node.
    #[must_use]
    pub fn bridge_assignment(&self) -> watch::Receiver<BridgeAssignment> {
        self.bridges.watch_assignment()
    }

    /// Whether any node has this bridge in its configuration, or still runs it.
    #[must_use]
    pub fn has_bridge(&self, name: &str) -> bool {
        self.node.control.lock().bridge(name).is_some()
    }

    /// Whether this process runs the bridge, or has not yet reported stopping it. `None` without a lease, because
    /// another node may have taken the bridge over.
    #[must_use]
    pub fn runs_bridge(&self, name: &str) -> Option<bool> {
        self.may_acknowledge().then(|| self.bridges.owns_bridge(name))
    }

    /// Reports that this node has stopped a bridge that it was asked to release.
    pub fn bridge_stopped(&self, name: String) {
        self.bridges.record_stopped(name);
    }

    /// The bridge settings that were changed at run time.
    #[must_use]
    pub fn bridge_overrides(&self) -> BridgeOverrides {
        self.node.control.lock().overlay().clone()
    }

    /// Watches the version number of the bridge settings that were changed at run time.
    #[must_use]
    pub fn bridge_override_changes(&self) -> watch::Receiver<u64> {
        self.bridges.watch_overrides_version()
    }

    /// Replaces the run-time bridge settings on all nodes with `text`, which is based on their version `after`. Returns
    /// false and changes nothing if they have changed since that version.
    ///
    /// # Errors
    /// [`CommandError::NoAgreement`], or [`CommandError::Overtaken`] if a later change makes it impossible to tell
    /// whether this one succeeded.
    pub async fn set_bridge_overrides(&self, after: u64, text: Arc<str>) -> Result<bool, CommandError> {
        commands::set_bridge_overrides(self.control_client()?, after, text).await
    }
}
