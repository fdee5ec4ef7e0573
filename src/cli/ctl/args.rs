//! The arguments and subcommands of `nightjar ctl`.

use super::client::{AdminEndpoint, Client};
use super::{
    accounts, acl, audit, bridge, clients, cluster, config, dead_letters, delayed, erase, history, log_level, publish,
    queue, retained, sessions, store, streams, subscribe, subscriptions, support_bundle, trace, upgrade, users,
    webhooks,
};
use crate::cli::{Failure, Settings, input_path_parser, non_stdin_path_parser};
use clap::{Args, Parser, Subcommand};
use std::ffi::OsString;
use std::path::PathBuf;

const BRIDGE_NOTES: &str = "\
Changes are saved to bridges.toml in the data directory. They override the configuration file and \
persist across restarts.";

const BACKUP_NOTES: &str = "\
The backup contains everything that was acknowledged before the command started. In a cluster, it covers \
all nodes. The file is created or replaced only after the backup is complete.";

const CLUSTER_EXAMPLES: &str = "\
Examples:
  nightjar ctl cluster status
  nightjar ctl cluster drain node3 --wait
  nightjar ctl cluster leave node3
  nightjar ctl cluster replace node2

Identify a node by its ID, name or address. Run join and form on the node that they should change. \
The other commands work on any node. \
If a majority of the nodes is permanently lost, see `nightjar store recover --help`.";

const GLOBAL_HEADING: &str = "Global options";

/// The arguments of `nightjar ctl`.
#[derive(Debug, Parser)]
pub(in crate::cli) struct Ctl {
    #[command(flatten)]
    pub(super) broker: BrokerArgs,
    /// Print the output as JSON
    #[arg(long, global = true, help_heading = GLOBAL_HEADING)]
    pub(super) json: bool,
    /// Send the request to this cluster node, and show only its response
    #[arg(long = "node", value_name = "NAME", global = true, help_heading = GLOBAL_HEADING)]
    pub(super) at_node: Option<String>,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// The arguments that locate the broker and authenticate to it.
#[derive(Debug, Args)]
pub(in crate::cli) struct BrokerArgs {
    /// The broker's configuration file
    #[arg(short, long, value_name = "FILE", global = true, help_heading = GLOBAL_HEADING, value_parser = non_stdin_path_parser())]
    pub(super) config: Option<PathBuf>,
    /// The broker's data directory, which contains the admin socket
    #[arg(long, value_name = "DIR", global = true, help_heading = GLOBAL_HEADING)]
    data: Option<PathBuf>,
    /// Connect to this admin API URL instead of the admin socket
    #[arg(long, value_name = "http[s]://HOST:PORT", global = true, help_heading = GLOBAL_HEADING)]
    url: Option<String>,
    /// Verify an https:// URL with the CA certificates in this file instead of the system's
    #[arg(long, value_name = "FILE", global = true, help_heading = GLOBAL_HEADING, value_parser = non_stdin_path_parser())]
    ca: Option<PathBuf>,
    /// Read the admin token or API key from this file instead of $NIGHTJAR_ADMIN_TOKEN; - for standard input
    #[arg(long, value_name = "FILE", global = true, help_heading = GLOBAL_HEADING, value_parser = input_path_parser())]
    token_file: Option<PathBuf>,
}

impl BrokerArgs {
    /// The config file that the operator probably takes for the broker's: the named one, or the one in the working
    /// directory. With `--url`, only `--config` counts, because the broker may run on another machine.
    pub(super) fn expected_config_file(&self, environment: &[(OsString, OsString)]) -> Option<PathBuf> {
        let named = Settings { config: self.config.clone(), ..Settings::default() }.into_sources(environment.to_vec());
        let adjacent = || Some(PathBuf::from("nightjar.toml")).filter(|path| path.is_file());
        named.file().or_else(adjacent).filter(|_| self.url.is_none() || self.config.is_some())
    }

    pub(in crate::cli) fn connect(self, environment: Vec<(OsString, OsString)>) -> Result<Client, Failure> {
        let token = match &self.token_file {
            Some(path) => Some(
                nightjar_platform::access::read_secret(path)
                    .map_err(|why| Failure::Other(format!("{}: {why}", path.display()).into()))?,
            ),
            None => environment
                .iter()
                .find(|(name, _)| name == "NIGHTJAR_ADMIN_TOKEN")
                .and_then(|(_, token)| token.to_str().map(|token| token.trim().to_owned())),
        };
        let settings = Settings { config: self.config, data: self.data, ..Settings::default() };
        let sources = settings.into_sources(environment);
        Client::new(AdminEndpoint { sources: &sources, url: self.url.as_deref(), ca: self.ca.as_deref(), token })
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the health of all nodes and the most severe alerts, with suggested actions
    Status {
        /// Show every alert, and the statistics of the queried node
        #[arg(long)]
        figures: bool,
    },
    /// Show all active alerts, most severe first, or manage their notifications
    #[command(alias = "alert")]
    Alerts {
        /// Show when active and recent alerts began and cleared
        #[arg(long)]
        history: bool,
        #[command(subcommand)]
        command: Option<webhooks::Alerts>,
    },
    /// Count the clients, sessions, subscriptions and messages of the whole cluster
    #[command(alias = "count")]
    Counts,
    /// List the cluster nodes and their statistics
    #[command(alias = "node")]
    Nodes,
    /// Sample live traffic and show message rates by topic level
    #[command(alias = "topic")]
    Topics {
        /// A topic whose next level is shown, or a topic filter with wildcards [default: the top level]
        #[arg(value_name = "TOPIC")]
        under: Option<String>,
    },
    /// List, inspect or disconnect clients
    #[command(alias = "client")]
    Clients {
        #[command(subcommand)]
        command: Option<clients::Clients>,
        #[command(flatten)]
        list: clients::List,
    },
    /// Ban or limit a client ID, user or address
    #[command(after_help = super::bans::NOTES, alias = "bans")]
    Ban {
        #[command(subcommand)]
        command: Option<super::bans::Ban>,
    },
    /// List, inspect or remove persistent sessions
    #[command(alias = "session")]
    Sessions {
        #[command(subcommand)]
        command: Option<sessions::Sessions>,
    },
    /// List subscriptions
    #[command(alias = "subscription")]
    Subscriptions {
        #[command(subcommand)]
        command: Option<subscriptions::Subscriptions>,
    },
    /// List, inspect, edit or remove retained messages
    Retained {
        #[command(subcommand)]
        command: Option<retained::Retained>,
        /// List only messages that match this topic filter
        filter: Option<String>,
    },
    /// Show what a queue has accepted, delivered and lost, or list its messages
    #[command(alias = "queues")]
    Queue(queue::Queue),
    /// List, export, replay or remove messages that could not be delivered
    #[command(alias = "dead-letter")]
    DeadLetters {
        #[command(subcommand)]
        command: Option<dead_letters::DeadLetters>,
    },
    /// List or remove delayed messages
    Delayed {
        #[command(subcommand)]
        command: Option<delayed::Delayed>,
    },
    /// List the listeners
    #[command(alias = "listener")]
    Listeners {
        /// Query all nodes, even with --json; fail if a node does not respond
        #[arg(long = "all-nodes", alias = "all")]
        all: bool,
    },
    /// List and manage bridges to other brokers, HTTP endpoints and databases
    #[command(after_help = BRIDGE_NOTES, alias = "bridges")]
    Bridge {
        #[command(subcommand)]
        command: Option<bridge::Bridge>,
    },
    /// Show the cluster status and manage membership
    #[command(subcommand, after_help = CLUSTER_EXAMPLES, alias = "clusters")]
    Cluster(cluster::Cluster),
    /// List all MQTT users, and manage those of dynamic security
    #[command(after_help = users::USER_NOTES, alias = "users")]
    User {
        #[command(subcommand)]
        command: Option<users::User>,
    },
    /// List and manage dynamic security groups
    #[command(alias = "groups")]
    Group {
        #[command(subcommand)]
        command: Option<users::Group>,
    },
    /// List and manage dynamic security roles and their ACLs
    #[command(after_help = users::ROLE_NOTES, alias = "roles")]
    Role {
        #[command(subcommand)]
        command: Option<users::Role>,
    },
    /// List and manage the personal accounts of the dashboard
    #[command(after_help = accounts::ACCOUNT_NOTES, alias = "accounts")]
    Account {
        #[command(subcommand)]
        command: Option<accounts::Account>,
    },
    /// List and manage the API keys of programs
    #[command(alias = "api-keys")]
    ApiKey {
        #[command(subcommand)]
        command: Option<accounts::ApiKey>,
    },
    /// Show administrative changes and logins, newest first
    Audit(audit::Audit),
    /// List and manage the streams that record the history of topics
    #[command(alias = "streams")]
    Stream {
        #[command(subcommand)]
        command: Option<streams::Stream>,
    },
    /// Show the recorded messages of topics
    History(history::History),
    /// Send recorded messages to a bridge, a sink or a session
    #[command(alias = "replays")]
    Replay {
        #[command(subcommand)]
        command: Option<history::Replay>,
    },
    /// Erase topics from streams, dead letters and retained messages
    Erase(erase::Erase),
    /// Publish a message
    #[command(alias = "pub")]
    Publish {
        #[command(flatten)]
        message: publish::NewMessage,
        /// Publish as a retained message
        #[arg(long)]
        retain: bool,
    },
    /// Print the messages on topics as they arrive
    #[command(alias = "sub", after_help = subscribe::NOTES)]
    Subscribe(subscribe::Subscribe),
    /// Publish a request, and print the device's reply
    Request(publish::Request),
    /// Write the state of all nodes to a file for a bug report, without secrets
    #[command(after_help = support_bundle::NOTES)]
    SupportBundle {
        /// The file; - for standard output
        #[arg(default_value = "nightjar-support.json")]
        file: PathBuf,
    },
    /// Test authorization rules
    #[command(subcommand, alias = "acls")]
    Acl(acl::Acl),
    /// Stream live events for a client, topic or address
    Trace(trace::Trace),
    /// Diagnose why a client cannot connect, publish or receive messages
    Explain {
        /// A client identifier, user name, address or topic
        about: String,
        /// Check whether the client would receive a message on this topic
        topic: Option<String>,
    },
    /// Reload the configuration of all nodes without a restart
    Reload(config::Reload),
    /// Show or change the log level
    #[command(subcommand, alias = "logs")]
    Log(log_level::Log),
    /// Show the effective configuration and the source of each value
    #[command(alias = "configs")]
    Config {
        #[command(subcommand)]
        command: Option<config::Config>,
    },
    /// Show disk usage or compact the database
    #[command(alias = "stores")]
    Store {
        #[command(subcommand)]
        command: Option<store::Store>,
    },
    /// Show whether an upgrade can be rolled back, or finalize it
    #[command(alias = "upgrades")]
    Upgrade {
        #[command(subcommand)]
        command: Option<upgrade::Upgrade>,
    },
    /// Back up a running broker or cluster to a file
    #[command(after_help = BACKUP_NOTES)]
    Backup {
        /// The backup file, which only its owner can read; - for standard output
        file: PathBuf,
    },
}
