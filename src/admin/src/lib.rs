//! The admin API: health, metrics, the HTTP API and the dashboard.
//!
//! It runs on a thread of its own, so no request delays a client, and sees the broker only through [`Handle`](nightjar_broker::Handle). What only the
//! node can do is behind [`NodeApi`].
//!
//! | file | what it does |
//! | --- | --- |
//! | `server`, `write_timeout` | sockets and their limits |
//! | `access`, `token`, `login` | who may ask what |
//! | `operations` | the table of all paths: handlers, and what each status means |
//! | `routes`, `response` | what all requests pass through; what all answers have in common |
//! | `openapi` | makes `openapi.json` of the table and the types, for `make openapi` alone |
//! | `health`, `status`, `rates`, `metrics`, `openmetrics` | the state of the broker |
//! | `alerts`, `node_alerts`, `cluster_alerts` | what needs attention: its kinds; as pure functions of one node, and of all |
//! | `attention`, `lately` | the facts for these, and the headline that everything shows |
//! | `peers`, `nodes`, `sorting` | questions between nodes; the nodes; lists of all of them in any order |
//! | `validity` | when a certificate is about to expire |
//! | `history` | a day of figures |
//! | `clients`, `subscriptions`, `retained`, `publish`, `topics`, `bridges`, `cluster` | the resources of the API |
//! | `explain` | what all nodes know of a client, a user, an address or a topic |
//! | `backup` | backups of the whole state |
//! | `node`, `trace`, `console` | configuration, log and rules; live events; the dashboard's MQTT connection |
//! | `page`, `assets` | the dashboard's files |

mod access;
mod alerts;
mod assets;
mod attention;
mod backup;
mod bridges;
mod clients;
mod cluster;
mod cluster_alerts;
mod console;
mod explain;
mod health;
mod history;
mod lately;
mod login;
mod metrics;
mod node;
mod node_alerts;
mod nodes;
#[cfg(feature = "openapi")]
pub mod openapi;
mod openmetrics;
mod operations;
pub mod page;
mod peers;
mod publish;
mod rates;
mod refusal_advice;
mod response;
mod retained;
mod routes;
mod server;
mod sorting;
mod status;
mod store;
mod subscriptions;
mod token;
mod topics;
mod trace;
mod users;
mod validity;
mod write_timeout;

pub use alerts::{Alert, AlertKind, KINDS as ALERT_KINDS, Other, Severity};
pub use bridges::{
    BRIDGE_STATES, BridgeChange, BridgeChangeError, BridgeQueue, BridgeRule, BridgeStatus, Carried, Mapped,
    MappedTopic, NotTaken, SetAside,
};
pub use metrics::{METRICS, Metric, MetricKind, manual};
pub use node_alerts::Concern;
pub use routes::document;
pub use server::{Server, start};
pub use token::file_token;
pub use validity::Validity;

use axum::body::Bytes;
use futures_util::future;
use nightjar_backup::{BackupStatus, Backups};
use nightjar_broker::inspect::Time;
use nightjar_broker::{AdoptedSocket, BoxFuture};
use nightjar_cluster::{ClusterCommand, CommandError, NodeReload, Status};
use nightjar_policy::Rights;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Addresses and settings of the admin API.
#[derive(Clone, Debug)]
pub struct AdminSettings {
    /// The TCP address.
    pub address: Option<SocketAddr>,
    /// The Unix socket.
    pub socket: Option<PathBuf>,
    /// Settings that a reload can change.
    pub reloadable: ReloadableSettings,
}

/// Settings that a reload can change.
#[derive(Clone)]
pub struct ReloadableSettings {
    /// The token for full access. Without one, only the Unix socket gives access.
    pub token: Option<String>,
    /// The token for read-only access.
    pub read_token: Option<String>,
    /// Whether `/metrics` needs no token.
    pub open_metrics: bool,
    /// Whether the dashboard is served.
    pub page: bool,
    /// Size limit for request bodies.
    pub max_body: usize,
}

impl std::fmt::Debug for ReloadableSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never show the tokens.
        f.debug_struct("Rules").field("page", &self.page).finish_non_exhaustive()
    }
}

/// What the admin API needs from the node.
pub trait NodeApi: Send + Sync {
    /// Reads the configuration again and applies it.
    ///
    /// # Errors
    /// With all mistakes in it; then nothing has changed.
    fn reload(&self) -> Result<Reloaded, Vec<String>>;

    /// Like [`Self::reload`], but also returns warnings about the new configuration.
    ///
    /// # Errors
    /// Returns all configuration errors. Nothing has changed in that case.
    fn reload_with_warnings(&self) -> Result<(Reloaded, Vec<String>), Vec<String>> {
        Ok((self.reload()?, Vec::new()))
    }

    /// Whether all event loops have run within the last seconds.
    fn loops_run(&self) -> bool {
        true
    }

    /// The other nodes of the cluster. With `ask` each is told to reload as well.
    fn reload_others(&self, _ask: bool) -> BoxFuture<Vec<NodeReload>> {
        Box::pin(future::ready(Vec::new()))
    }

    /// Like [`Self::reload_others`], with the warnings of each node.
    fn reload_others_with_warnings(&self, ask: bool) -> BoxFuture<Vec<(NodeReload, Vec<String>)>> {
        let others = self.reload_others(ask);
        Box::pin(async { others.await.into_iter().map(|node| (node, Vec::new())).collect() })
    }

    /// The effective configuration as a file, with secrets masked.
    fn effective_config(&self) -> String;

    /// The log level.
    fn log_level(&self) -> &'static str;

    /// Sets the log level. False if there is no such level.
    fn set_log_level(&self, level: &str) -> bool;

    /// The access rights of a client.
    fn rights(&self, user: Option<&str>, client_id: &str, groups: &[Arc<str>]) -> Rights;

    /// Accepts a WebSocket of the dashboard as a client with all rights.
    fn adopt(&self, adopted: AdoptedSocket);

    /// The open listeners.
    fn listeners(&self) -> Vec<ListenerStatus>;

    /// All bridges, by name.
    fn bridges(&self) -> Vec<BridgeStatus>;

    /// The bridge `name`.
    fn bridge(&self, name: &str) -> Option<BridgeStatus>;

    /// Maps a topic by the bridge's rules; `None` if there is no such bridge.
    fn map_topic(&self, bridge: &str, topic: &str) -> Option<MappedTopic>;

    /// Changes a bridge permanently at all nodes. On an error nothing has changed.
    fn change_bridge<'a>(
        &'a self,
        name: &'a str,
        change: BridgeChange,
    ) -> future::BoxFuture<'a, Result<(), BridgeChangeError>>;

    /// What makes backups, if anything does.
    fn backups(&self) -> Option<&Arc<Backups>> {
        None
    }

    /// How it is with them.
    fn backup_status(&self) -> BackupStatus {
        self.backups().map(|backups| backups.status()).unwrap_or_default()
    }

    /// The cluster's status at this node; `None` if it is standalone.
    fn cluster(&self) -> Option<Status>;

    /// When the certificate expires by which other nodes know this one.
    fn node_certificate_expires(&self) -> Option<Time> {
        None
    }

    /// The validity of the certificates in use, by section: `listeners.NAME`, `bridges.NAME` or `cluster`. For a listener with
    /// several certificates, this is the one that most urgently needs renewal.
    fn certificate_validities(&self) -> BTreeMap<String, Validity> {
        BTreeMap::new()
    }

    /// Why certificates or keys cannot be refreshed, by configuration section.
    fn credential_errors(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// What needs attention, and nothing else here tells of.
    fn concerns(&self) -> Vec<Concern> {
        Vec::new()
    }

    /// Asks the admin API of another node, by its id. The error says why it has not answered.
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
    /// Changed settings that have no effect: they were fixed when the data folder was made, or the cluster formed.
    pub fixed: Vec<String>,
}

/// An open listener.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ListenerStatus {
    /// Its name in the configuration.
    pub name: String,
    /// Where it listens.
    pub address: String,
    /// Protocols: `mqtt`, `websocket`.
    pub transports: Vec<&'static str>,
    /// Whether it uses TLS.
    pub tls: bool,
    /// Whether clients may connect without credentials.
    pub anonymous: bool,
    /// Current connections.
    pub connections: usize,
    /// Connection limit.
    pub max_connections: usize,
    /// When the first of its certificates expires.
    pub certificate_expires: Option<Time>,
}
