//! The interface between the admin API and the node that runs it.

use super::bridge_test::{BridgeTest, BridgeTested};
use super::config::{ConfigReport, ReloadPreview};
use super::upgrade::{FinalizeError, UpgradeStatus};
use crate::model::bridge::{BridgeChange, BridgeChangeError, BridgeStatus, MappedTopic};
use crate::model::validity::Validity;
use axum::body::Bytes;
use futures_util::future;
use nightjar_backup::Backups;
use nightjar_broker::inspect::Time;
use nightjar_broker::{AdoptedSocket, BoxFuture};
use nightjar_cluster::{ClusterCommand, CommandError, NodeReload, Status};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The operations that the node provides to the admin API.
pub trait NodeApi: Send + Sync {
    /// Reads the configuration again and applies it. Also returns warnings about it.
    ///
    /// # Errors
    /// Returns all configuration errors. Nothing has changed in that case.
    fn reload(&self) -> Result<(Reloaded, Vec<String>), Vec<String>>;

    /// Whether all event loops have run within the last few seconds.
    fn loops_run(&self) -> bool;

    /// Lists the other cluster nodes. If `ask` is set, each of them also reloads its configuration, and returns its
    /// warnings.
    fn reload_others(&self, ask: bool) -> BoxFuture<Vec<(NodeReload, Vec<String>)>>;

    /// The effective configuration in TOML format, with secrets masked.
    fn effective_config(&self) -> String;

    /// The log level.
    fn log_level(&self) -> &'static str;

    /// Sets the log level. Returns false if the level is unknown.
    fn set_log_level(&self, level: &str) -> bool;

    /// Accepts a WebSocket connection from the dashboard as an MQTT client with all rights.
    fn adopt(&self, adopted: AdoptedSocket);

    /// The open listeners.
    fn listeners(&self) -> Vec<ListenerStatus>;

    /// All bridges, by name.
    fn bridges(&self) -> Vec<BridgeStatus>;

    /// The status of the bridge `name`.
    fn bridge(&self, name: &str) -> Option<BridgeStatus>;

    /// The settings of the bridge `name`, with secrets masked.
    fn bridge_settings(&self, name: &str) -> Option<Vec<nightjar_config::ShownSetting>>;

    /// The absolute paths of the configuration file, its includes and its secret files.
    fn config_files(&self) -> Vec<String>;

    /// Maps a topic by the bridge's rules; `None` if there is no such bridge.
    fn map_topic(&self, bridge: &str, topic: &str) -> Option<MappedTopic>;

    /// Tests a bridge from this node.
    fn test_bridge<'a>(
        &'a self,
        name: &'a str,
        test: BridgeTest,
    ) -> future::BoxFuture<'a, Result<BridgeTested, BridgeChangeError>>;

    /// A warning about the bridge's rules that queue nothing because they have no QoS.
    fn bridge_rule_warning(&self, name: &str) -> Option<String>;

    /// A warning if the configured budgets cannot fit this node's disk.
    fn disk_budget_warning(&self) -> Option<String>;

    /// By how many messages per second the bridge's queue has recently shrunk, if this node runs the bridge.
    fn bridge_drain_rate(&self, name: &str) -> Option<f64>;

    /// By bridge name: the number of messages that the bridge's `exclude` or `filter` has removed on this node.
    fn filtered_by_bridge(&self) -> BTreeMap<String, u64>;

    /// By bridge name: a warning that the `filter` of a bridge on this node refers to a field that no message has.
    fn filter_warnings(&self) -> BTreeMap<String, String>;

    /// Renames a bridge on all nodes. The old queue remains, and is reported by [`Self::missing_bridges`].
    fn rename_bridge<'a>(&'a self, old: &'a str, new: &'a str) -> future::BoxFuture<'a, Result<(), BridgeChangeError>>;

    /// Changes a bridge permanently on all nodes. If this returns an error, nothing has changed, except that a change
    /// that the cluster did not confirm in time may still take effect.
    fn change_bridge<'a>(
        &'a self,
        name: &'a str,
        change: BridgeChange,
    ) -> future::BoxFuture<'a, Result<(), BridgeChangeError>>;

    /// The backup service.
    fn backups(&self) -> &Arc<Backups>;

    /// The state of the last upgrade.
    fn upgrade_status(&self) -> UpgradeStatus;

    /// Finalizes the upgrade on all nodes, unless it is already finalized.
    fn finalize_upgrade(&self) -> future::BoxFuture<'_, Result<(), FinalizeError>>;

    /// The cluster status as seen by this node, or `None` on a standalone node.
    fn cluster(&self) -> Option<Status>;

    /// The IDs of the cluster's witnesses.
    fn witnesses(&self) -> Vec<String>;

    /// The expiry time of this node's cluster certificate.
    fn node_certificate_expires(&self) -> Option<Time>;

    /// The validity periods of the certificates in use, by configuration section: `listeners.NAME`, `bridges.NAME`,
    /// `admin` or `cluster`. A listener with several certificates reports the one that most urgently needs renewal.
    fn certificate_validities(&self) -> BTreeMap<String, Validity>;

    /// Why certificates or keys cannot be refreshed, by configuration section.
    fn credential_errors(&self) -> BTreeMap<String, String>;

    /// The state of this node's configuration.
    fn config_report(&self) -> ConfigReport;

    /// Previews a reload. It reads files and queues, so it may block.
    fn preview_reload(&self) -> ReloadPreview;

    /// The names and queue lengths of the bridges that have a queue, but that no node has configured.
    fn missing_bridges(&self) -> BTreeMap<String, u64>;

    /// The nodes that cannot be reached because of the cluster secret. Maps each node's address to a text that
    /// describes the cause and the fix.
    fn secret_mismatches(&self) -> BTreeMap<String, String>;

    /// Returns the node's problems that no other method of this trait reports, such as a pending restart.
    fn concerns(&self) -> Vec<Concern>;

    /// Sends a query to the admin API of the node with this ID. The error says why the node did not respond.
    fn query(&self, node: &str, question: Bytes) -> BoxFuture<Result<Bytes, String>>;

    /// Runs an operator command; `None` if this node is standalone.
    fn run_cluster_command(&self, command: ClusterCommand) -> Option<BoxFuture<Result<Status, CommandError>>>;
}

/// The result of a reload.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Reloaded {
    /// Changed settings that are now in effect.
    pub applied: Vec<String>,
    /// Changed settings that need a restart.
    pub needs_restart: Vec<String>,
    /// Changed settings that have no effect: they were fixed when the data directory or the cluster was created.
    pub fixed: Vec<String>,
}

/// An open listener.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ListenerStatus {
    /// The listener's name in the configuration.
    pub name: String,
    /// The bound address.
    pub address: String,
    /// Protocols: `mqtt`, `websocket`.
    pub transports: Vec<&'static str>,
    /// Whether it uses TLS.
    pub tls: bool,
    /// Whether clients may connect without credentials.
    pub anonymous: bool,
    /// Whether only clients on the broker's own host may connect without credentials.
    pub anonymous_only_local: bool,
    /// Current connections.
    pub connections: usize,
    /// Connection limit.
    pub max_connections: usize,
    /// When the first of its certificates expires.
    pub certificate_expires: Option<Time>,
}

/// A condition that only the node can detect, and that lasts until an operator acts.
#[derive(Clone, Debug)]
pub enum Concern {
    /// These settings were changed by a reload, but require a restart.
    RestartPending(Vec<String>),
    /// A listener's certificate revocation list has expired.
    ListEnded {
        /// The listener.
        listener: String,
        /// When the list expired.
        at: Time,
    },
    /// A listener's certificate revocation list was issued by an unknown CA.
    ForeignList {
        /// The listener.
        listener: String,
        /// The issuing CA.
        issuer: String,
    },
    /// The certificate of a CA expires soon, or has expired.
    AuthorityExpiring {
        /// The setting that names its file.
        setting: String,
        /// Its distinguished name.
        subject: String,
        /// Its validity period.
        validity: Validity,
    },
    /// A node with a different shard count is trying to join.
    OtherShards {
        /// The address of that node.
        address: String,
        /// The shard count of that node.
        shards: u16,
    },
}
