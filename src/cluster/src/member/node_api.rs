//! What the program and its admin API ask of a [`Member`].

use crate::bootstrap;
use crate::failure_detector::snapshot;
use crate::operator::{commands, queries, reload, status};
use crate::reconcile::bridge_assignment;
use crate::{BridgeAssignment, ClusterCommand, CommandError, Member, NodeReload, QueryHandler, Security, Status};
use bytes::Bytes;
use nightjar_broker::BoxFuture;
use nightjar_control::BridgeOverrides;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use tokio::sync::watch;

impl Member {
    /// Sets new certificates for the connections between nodes. Whether connections are encrypted does not change while
    /// a node runs.
    pub fn secure(&self, security: Security) {
        bootstrap::secure(self, security);
    }

    /// The addresses of the members that cannot be reached because of the cluster secret, each with the cause and the fix.
    #[must_use]
    pub fn secret_mismatches(&self) -> BTreeMap<String, String> {
        let network = self.security.lock().1.as_ref().and_then(Weak::upgrade);
        network.map(|network| network.secret_mismatches()).unwrap_or_default()
    }

    /// The address and the number of shards of a node that keeps asking to join, and is refused for that number.
    #[must_use]
    pub fn refused_for_shards(&self) -> Option<(String, u16)> {
        commands::refused_for_shards(self)
    }

    /// Executes a command, and returns the state of the cluster afterwards.
    ///
    /// # Errors
    /// The reason why it failed.
    pub async fn command(&self, command: ClusterCommand) -> Result<Status, CommandError> {
        commands::execute(self, command).await
    }

    /// Sets how this node answers the questions of others.
    pub fn on_query(&self, handler: QueryHandler) {
        queries::on_query(self, handler);
    }

    /// Asks another node, by its id as [`Status`](crate::Status) has it.
    ///
    /// # Errors
    /// Why there is no answer, as a part of a sentence about that node.
    pub async fn query(self: Arc<Self>, node: String, question: Bytes) -> Result<Bytes, String> {
        queries::query(self, node, question).await
    }

    /// Sets how this node reloads when another node requests it. The handler returns warnings for the requesting node.
    pub fn on_reload_with_warnings(
        &self,
        handler: impl Fn() -> BoxFuture<Result<Vec<String>, String>> + Send + Sync + 'static,
    ) {
        reload::on_reload_with_warnings(self, handler)
    }

    /// Lists the other nodes of the cluster. With `ask`, each node reloads and reports its result and warnings.
    pub async fn reload_others_with_warnings(self: Arc<Self>, ask: bool) -> Vec<(NodeReload, Vec<String>)> {
        reload::reload_others_with_warnings(self, ask).await
    }

    /// How the cluster is, as this node sees it.
    #[must_use]
    pub fn status(&self) -> Status {
        status::current(self)
    }

    /// The IDs of the witnesses. A node learns the role of another one from its first heartbeat.
    #[must_use]
    pub fn witnesses(&self) -> Vec<String> {
        snapshot::view(self).witnesses().iter().map(ToString::to_string).collect()
    }

    /// Sets the bridges that this node has in its configuration and can run.
    pub fn want_bridges(&self, names: BTreeSet<String>) {
        bridge_assignment::want_bridges(self, names);
    }

    /// The bridges that are assigned to this node, and their changes.
    #[must_use]
    pub fn bridge_assignment(&self) -> watch::Receiver<BridgeAssignment> {
        bridge_assignment::subscribe(self)
    }

    /// Whether any node has this bridge in its configuration, or still runs it.
    #[doc(hidden)]
    #[must_use]
    pub fn has_bridge(&self, name: &str) -> bool {
        self.control.lock().bridge(name).is_some()
    }

    /// Whether this process runs the bridge, or has not yet reported that it stopped. `None` without a lease: another
    /// node may run it by then.
    #[must_use]
    pub fn runs_bridge(&self, name: &str) -> Option<bool> {
        bridge_assignment::runs_bridge(self, name)
    }

    /// Reports that this node has stopped a bridge that it was to release.
    pub fn bridge_stopped(&self, name: String) {
        bridge_assignment::bridge_stopped(self, name);
    }

    /// The bridge settings that were changed at run time.
    #[must_use]
    pub fn bridge_overrides(&self) -> BridgeOverrides {
        bridge_assignment::bridge_overrides(self)
    }

    /// Notifies of other overrides.
    #[must_use]
    pub fn bridge_override_changes(&self) -> watch::Receiver<u64> {
        bridge_assignment::bridge_override_changes(self)
    }

    /// Replaces the overrides on all nodes by `text`, which was made from the overrides number `after`. Returns false,
    /// and changes nothing, if they have changed since.
    ///
    /// # Errors
    /// [`CommandError::NoAgreement`], or [`CommandError::Overtaken`] if later overrides hide whether this succeeded.
    pub async fn set_bridge_overrides(&self, after: u64, text: Arc<str>) -> Result<bool, CommandError> {
        bridge_assignment::set_bridge_overrides(self, after, text).await
    }
}
