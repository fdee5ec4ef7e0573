//! The interface between the admin API and the node that runs it.

use super::bridge_test::{BridgeTest, BridgeTested};
use super::config::{ConfigReport, ReloadPreview};
use super::upgrade::{FinalizeError, UpgradeStatus};
use crate::model::bridge::{BridgeChange, BridgeChangeError, BridgeStatus, MappedTopic};
use crate::model::validity::Validity;
use axum::body::Bytes;
use futures_util::future;
use nightjar_backup::{BackupStatus, Backups};
use nightjar_broker::inspect::Time;
use nightjar_broker::{AdoptedSocket, BoxFuture};
use nightjar_cluster::{ClusterCommand, CommandError, NodeReload, Status};
use nightjar_policy::Rights;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The operations that the node provides to the admin API.
pub trait NodeApi: Send + Sync {
    /// Reads the configuration again and applies it.
    ///
    /// # Errors
    /// Returns all configuration errors. Nothing has changed in that case.
    fn reload(&self) -> Result<Reloaded, Vec<String>>;

    /// Like [`Self::reload`], but also returns warnings about the new configuration.
    ///
    /// # Errors
    /// Returns all configuration errors. Nothing has changed in that case.
    fn reload_with_warnings(&self) -> Result<(Reloaded, Vec<String>), Vec<String>> {
        Ok((self.reload()?, Vec::new()))
    }

    /// Whether all event loops have run within the last few seconds.
    fn loops_run(&self) -> bool {
        true
    }

    /// Lists the other cluster nodes. If `ask` is set, each of them also reloads its configuration.
    fn reload_others(&self, _ask: bool) -> BoxFuture<Vec<NodeReload>> {
        Box::pin(future::ready(Vec::new()))
    }

    /// Like [`Self::reload_others`], but also returns the warnings of each node.
    fn reload_others_with_warnings(&self, ask: bool) -> BoxFuture<Vec<(NodeReload, Vec<String>)>> {
        let others = self.reload_others(ask);
        Box::pin(async { others.await.into_iter().map(|node| (node, Vec::new())).collect() })
    }

    /// The effective configuration in TOML format, with secrets masked.
    fn effective_config(&self) -> String;

    /// The log level.
    fn log_level(&self) -> &'static str;

    /// Sets the log level. Returns false if the level is unknown.
    fn set_log_level(&self, level: &str) -> bool;

    /// The access rights of a client.
    fn rights(&self, user: Option<&str>, client_id: &str, groups: &[Arc<str>]) -> Rights;

    /// The access rights of a client at an address. By default, the address has no effect.
    fn rights_from(&self, user: Option<&str>, client_id: &str, groups: &[Arc<str>], _address: IpAddr) -> Rights {
        self.rights(user, client_id, groups)
    }

    /// Accepts a WebSocket connection from the dashboard as an MQTT client with all rights.
    fn adopt(&self, adopted: AdoptedSocket);

    /// The open listeners.
    fn listeners(&self) -> Vec<ListenerStatus>;

    /// All bridges, by name.
    fn bridges(&self) -> Vec<BridgeStatus>;

    /// The status of the bridge `name`.
    fn bridge(&self, name: &str) -> Option<BridgeStatus>;

    /// The settings of the bridge `name`, with secrets masked.
    #[doc(hidden)]
    fn bridge_settings(&self, _name: &str) -> Option<Vec<nightjar_config::internal::ShownSetting>> {
        None
    }

    /// The absolute paths of the configuration file, its includes and its secret files.
    #[doc(hidden)]
    fn config_files(&self) -> Vec<String> {
        Vec::new()
    }

    /// Maps a topic by the bridge's rules; `None` if there is no such bridge.
    fn map_topic(&self, bridge: &str, topic: &str) -> Option<MappedTopic>;

    /// Tests a bridge from this node.
    #[doc(hidden)]
    fn test_bridge<'a>(
        &'a self,
        _name: &'a str,
        _test: BridgeTest,
    ) -> future::BoxFuture<'a, Result<BridgeTested, BridgeChangeError>> {
        Box::pin(async { Err(BridgeChangeError::Unknown) })
    }

    /// A warning about the bridge's rules that queue nothing because they have no QoS.
    #[doc(hidden)]
    fn bridge_rule_warning(&self, _name: &str) -> Option<String> {
        None
    }

    /// A warning if the configured budgets cannot fit this node's disk.
    #[doc(hidden)]
    fn disk_budget_warning(&self) -> Option<String> {
        None
    }

    /// By how many messages per second the bridge's queue has recently shrunk, if this node runs the bridge.
    #[doc(hidden)]
    fn bridge_drain_rate(&self, _name: &str) -> Option<f64> {
        None
    }

    /// By bridge name: the number of messages that the bridge's `exclude` or `filter` has removed on this node.
    #[doc(hidden)]
    fn filtered_by_bridge(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// By bridge name: a warning that the `filter` of a bridge on this node refers to a field that no message has.
    #[doc(hidden)]
    fn filter_warnings(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Renames a bridge on all nodes. The old queue remains, and is reported by [`Self::missing_bridges`].
    #[doc(hidden)]
    fn rename_bridge<'a>(
        &'a self,
        _old: &'a str,
        _new: &'a str,
    ) -> future::BoxFuture<'a, Result<(), BridgeChangeError>> {
        Box::pin(async { Err(BridgeChangeError::Unknown) })
    }

    /// Changes a bridge permanently on all nodes. If this returns an error, nothing has changed, except that a change
    /// that the cluster did not confirm in time may still take effect.
    fn change_bridge<'a>(
        &'a self,
        name: &'a str,
        change: BridgeChange,
    ) -> future::BoxFuture<'a, Result<(), BridgeChangeError>>;

    /// The backup service, if there is one.
    fn backups(&self) -> Option<&Arc<Backups>> {
        None
    }

    /// The status of the backups.
    fn backup_status(&self) -> BackupStatus {
        self.backups().map(|backups| backups.status()).unwrap_or_default()
    }

    /// The state of the last upgrade, if this node tracks it.
    #[doc(hidden)]
    fn upgrade_status(&self) -> Option<UpgradeStatus> {
        None
    }

    /// Finalizes the upgrade on all nodes, unless it is already finalized.
    #[doc(hidden)]
    fn finalize_upgrade(&self) -> future::BoxFuture<'_, Result<(), FinalizeError>> {
        Box::pin(async { Err(FinalizeError::Blocked(vec!["this node cannot finalize upgrades".to_owned()])) })
    }

    /// The cluster status as seen by this node, or `None` on a standalone node.
    fn cluster(&self) -> Option<Status>;

    /// The IDs of the cluster's witnesses.
    fn witnesses(&self) -> Vec<String> {
        Vec::new()
    }

    /// The expiry time of this node's cluster certificate.
    fn node_certificate_expires(&self) -> Option<Time> {
        None
    }

    /// The validity periods of the certificates in use, by configuration section: `listeners.NAME`, `bridges.NAME`,
    /// `admin` or `cluster`. A listener with several certificates reports the one that most urgently needs renewal.
    fn certificate_validities(&self) -> BTreeMap<String, Validity> {
        BTreeMap::new()
    }

    /// Why certificates or keys cannot be refreshed, by configuration section.
    fn credential_errors(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// The state of this node's configuration.
    #[doc(hidden)]
    fn config_report(&self) -> ConfigReport {
        ConfigReport::default()
    }

    /// Previews a reload. It reads files and queues, so it may block.
    #[doc(hidden)]
    fn preview_reload(&self) -> ReloadPreview {
        ReloadPreview { errors: vec!["this node cannot preview a reload".to_owned()], ..ReloadPreview::default() }
    }

    /// The names and queue lengths of the bridges that have a queue, but that no node has configured.
    #[doc(hidden)]
    fn missing_bridges(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// The nodes that cannot be reached because of the cluster secret. Maps each node's address to a text that
    /// describes the cause and the fix.
    fn secret_mismatches(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Returns the node's problems that no other method of this trait reports, such as a pending restart.
    fn concerns(&self) -> Vec<Concern> {
        Vec::new()
    }

    /// Sends a query to the admin API of the node with this ID. The error says why the node did not respond.
    fn query(&self, _node: &str, _question: Bytes) -> BoxFuture<Result<Bytes, String>> {
        Box::pin(future::ready(Err("this node cannot query other nodes".to_owned())))
    }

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
