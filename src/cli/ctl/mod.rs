//! `nightjar ctl`: inspects and controls a running broker through the admin API.

mod accounts;
mod audit;
mod backup;
mod bridge;
mod bridge_owner;
mod bridge_test;
pub(super) mod client;
mod clients;
mod cluster;
mod config;
mod dead_letters;
mod delayed;
mod history;
mod prompt;
mod queue;
mod scope;
mod shrink;
mod status;
mod store;
mod streams;
mod table;
mod topics;
mod users;
mod watch;
mod webhooks;

use super::{Failure, Settings, input_path, named_path};
use crate::node;
use clap::{Args, Parser, Subcommand};
use client::{AdminEndpoint, Client};
use hyper::Method;
use nightjar_config::Sources;
use nightjar_platform::clock::Clock;
use nightjar_platform::signal;
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::path::PathBuf;

const BRIDGE_EXAMPLES: &str = "\
Examples:
  nightjar ctl bridge list
  nightjar ctl bridge add hub --address mqtts://hub.example --topic 'sensors/# out 1'
  nightjar ctl bridge pause hub
  nightjar ctl bridge map hub sensors/7

Changes are saved to bridges.toml in the data directory. They override the configuration file and
persist across restarts.";

const BACKUP_EXAMPLES: &str = "\
Examples:
  nightjar ctl backup nightjar.backup
  nightjar ctl backup - | ssh other 'umask 077; cat > nightjar.backup'
  nightjar store restore nightjar.backup --data /var/lib/nightjar

The backup contains everything that was acknowledged before the command started. In a cluster, it covers
all nodes. The file is created or replaced only after the backup is complete.";

const EXPLAIN_EXAMPLES: &str = "\
Examples:
  nightjar ctl explain gateway-01               show a client's activity, backlog and rejected requests
  nightjar ctl explain hall/press/temp          show a topic's last publisher, rejections and subscribers
  nightjar ctl explain gateway-01 sensors/7     check each step of delivery from the topic to the client";

const CLUSTER_EXAMPLES: &str = "\
Examples:
  nightjar ctl cluster status
  nightjar ctl cluster drain node3 --wait
  nightjar ctl cluster leave node3
  nightjar ctl cluster replace node2

Identify a node by its ID, name or address. Run join and form on the node that they should change.
The other commands work on any node.
If a majority of the nodes is permanently lost, see `nightjar store recover --help`.";

/// The arguments of `nightjar ctl`.
#[derive(Debug, Parser)]
pub(super) struct Ctl {
    #[command(flatten)]
    broker: BrokerArgs,
    /// Print the output as JSON
    #[arg(long, global = true)]
    json: bool,
    /// Send the request to this cluster node, and show only its response
    #[arg(long = "node", value_name = "NAME", global = true)]
    at_node: Option<String>,
    #[command(subcommand)]
    command: Command,
}

/// The arguments that locate the broker and authenticate to it.
#[derive(Debug, Args)]
pub(super) struct BrokerArgs {
    /// The broker's configuration file
    #[arg(short, long, value_name = "FILE", global = true, value_parser = named_path())]
    config: Option<PathBuf>,
    /// The broker's data directory, which contains the admin socket
    #[arg(long, value_name = "DIR", global = true)]
    data: Option<PathBuf>,
    /// Connect to this admin API URL instead of the admin socket
    #[arg(long, value_name = "http[s]://HOST:PORT", global = true)]
    url: Option<String>,
    /// Verify an https:// URL with the CA certificates in this file instead of the system's
    #[arg(long, value_name = "FILE", global = true, value_parser = named_path())]
    ca: Option<PathBuf>,
    /// Read the admin token or API key from this file instead of $NIGHTJAR_ADMIN_TOKEN; - for standard input
    #[arg(long, value_name = "FILE", global = true, value_parser = input_path())]
    token_file: Option<PathBuf>,
}

impl BrokerArgs {
    pub(super) fn connect(self, environment: Vec<(OsString, OsString)>) -> Result<Client, Failure> {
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
enum Command {
    /// Show the health of all nodes and the most severe alerts, with suggested actions
    Status {
        /// Show every alert, and the statistics of the queried node
        #[arg(long)]
        figures: bool,
    },
    /// Show all active alerts, most severe first, or manage their notifications
    #[command(visible_alias = "alert")]
    Alerts {
        /// Show when active and recent alerts began and cleared
        #[arg(long)]
        history: bool,
        #[command(subcommand)]
        command: Option<webhooks::Alerts>,
    },
    /// Count the clients, sessions, subscriptions, and retained and queued messages of the whole cluster
    Counts,
    /// List the cluster nodes and their statistics
    #[command(visible_alias = "node")]
    Nodes,
    /// Sample live traffic and show message rates by topic level
    #[command(visible_alias = "topic")]
    Topics {
        /// The parent topic; omit it to show the top level
        under: Option<String>,
    },
    /// List, inspect or disconnect clients
    #[command(after_help = clients::EXAMPLES, visible_alias = "client")]
    Clients {
        #[command(subcommand)]
        command: Option<clients::Clients>,
        #[command(flatten)]
        list: clients::List,
    },
    /// List, inspect or delete persistent sessions
    #[command(visible_alias = "session")]
    Sessions {
        #[command(subcommand)]
        command: Option<Sessions>,
    },
    /// List subscriptions
    #[command(visible_alias = "subscription")]
    Subscriptions {
        #[command(subcommand)]
        command: Option<Subscriptions>,
    },
    /// List, inspect, edit or delete retained messages
    Retained {
        #[command(subcommand)]
        command: Option<Retained>,
        /// List only messages that match this topic filter
        filter: Option<String>,
    },
    /// Show how many messages a queue has accepted, delivered and lost, or list its messages
    Queue(queue::Queue),
    /// List, export, replay or discard messages that could not be delivered
    DeadLetters {
        #[command(subcommand)]
        command: Option<dead_letters::DeadLetters>,
    },
    /// List or cancel delayed messages
    Delayed {
        #[command(subcommand)]
        command: Option<delayed::Delayed>,
    },
    /// List the listeners
    #[command(visible_alias = "listener")]
    Listeners {
        /// Query all nodes, even with --json; fail if a node does not respond
        #[arg(long)]
        all: bool,
    },
    /// List and manage bridges to other brokers, HTTP endpoints and databases
    #[command(after_help = BRIDGE_EXAMPLES, visible_alias = "bridges")]
    Bridge {
        #[command(subcommand)]
        command: Option<bridge::Bridge>,
    },
    /// Show the cluster status and manage membership
    #[command(subcommand, after_help = CLUSTER_EXAMPLES, alias = "clusters")]
    Cluster(cluster::Cluster),
    /// List and manage dynamic security users
    #[command(after_help = users::USER_EXAMPLES, visible_alias = "users")]
    User {
        #[command(subcommand)]
        command: Option<users::User>,
    },
    /// List and manage dynamic security groups
    #[command(after_help = users::GROUP_EXAMPLES, visible_alias = "groups")]
    Group {
        #[command(subcommand)]
        command: Option<users::Group>,
    },
    /// List and manage dynamic security roles and their ACLs
    #[command(after_help = users::ROLE_EXAMPLES, visible_alias = "roles")]
    Role {
        #[command(subcommand)]
        command: Option<users::Role>,
    },
    /// List and manage the personal accounts of the dashboard
    #[command(after_help = accounts::ACCOUNT_EXAMPLES, visible_alias = "accounts")]
    Account {
        #[command(subcommand)]
        command: Option<accounts::Account>,
    },
    /// List and manage the API keys of programs
    #[command(after_help = accounts::KEY_EXAMPLES, visible_alias = "api-keys")]
    ApiKey {
        #[command(subcommand)]
        command: Option<accounts::ApiKey>,
    },
    /// Show administrative changes and logins, newest first
    Audit(audit::Audit),
    /// List and manage the streams that record the history of topics
    #[command(after_help = streams::EXAMPLES, visible_alias = "streams")]
    Stream {
        #[command(subcommand)]
        command: Option<streams::Stream>,
    },
    /// Show the recorded messages of topics
    #[command(after_help = history::HISTORY_EXAMPLES)]
    History(history::History),
    /// Send recorded messages to a bridge or sink
    #[command(after_help = history::REPLAY_EXAMPLES, visible_alias = "replays")]
    Replay {
        #[command(subcommand)]
        command: Option<history::Replay>,
    },
    /// Publish a message
    Publish {
        /// The topic
        topic: String,
        /// The payload
        message: String,
        /// The QoS level
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
        qos: u8,
        /// Publish as a retained message
        #[arg(long)]
        retain: bool,
    },
    /// Test authorization rules
    #[command(subcommand, visible_alias = "acls")]
    Acl(Acl),
    /// Stream live events for a client, topic or address
    Trace(watch::Trace),
    /// Diagnose why a client cannot connect, publish or receive messages
    #[command(after_help = EXPLAIN_EXAMPLES)]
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
    Log(Log),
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
    /// Back up a running broker or cluster to a file
    #[command(after_help = BACKUP_EXAMPLES)]
    Backup {
        /// The backup file, which only its owner can read; - for standard output
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
enum Sessions {
    /// List persistent sessions, online and offline (the default command)
    List,
    /// Show a session's details
    Show {
        /// The client identifier
        client: String,
    },
    /// Delete a session and disconnect its client. Its queued messages become dead letters
    Delete {
        /// The client identifier
        client: String,
    },
}

#[derive(Debug, Subcommand)]
enum Subscriptions {
    /// List subscriptions (the default command)
    List {
        /// Show only this client's subscriptions
        #[arg(long)]
        client: Option<String>,
        /// Show only subscriptions that match this topic
        #[arg(long)]
        topic: Option<String>,
        /// Query all nodes, even with --json; fail if a node does not respond
        #[arg(long)]
        all: bool,
    },
}

impl Default for Subscriptions {
    fn default() -> Self {
        Self::List { client: None, topic: None, all: false }
    }
}

#[derive(Debug, Subcommand)]
enum Retained {
    /// List retained messages (the default command)
    List {
        /// Show only messages that match this topic filter
        #[arg(default_value = "#")]
        filter: String,
    },
    /// Show a retained message
    Show {
        /// The topic
        topic: String,
    },
    /// Replace the payload of a retained message and publish it to subscribers
    Edit {
        /// The topic
        topic: String,
        /// The new payload
        message: String,
    },
    /// Delete a retained message, or all retained messages that match a filter
    Delete {
        /// The topic, or a topic filter with --all
        topic: String,
        /// Delete every retained message that matches the filter
        #[arg(long)]
        all: bool,
        /// Send subscribers an empty message, as if a client had deleted the retained message
        #[arg(long)]
        notify: bool,
    },
}

#[derive(Debug, Subcommand)]
enum Acl {
    /// Show whether an action is allowed and which rule decides
    Test {
        /// The user name; - for an anonymous client
        user: String,
        /// The client identifier
        client: String,
        /// The action to test
        #[arg(value_parser = ["publish", "subscribe", "unsubscribe", "receive"])]
        action: String,
        /// The topic or topic filter as the client sends it, without its mount point
        topic: String,
        /// The QoS level to test
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
        qos: u8,
        /// Test with the retain flag set
        #[arg(long)]
        retain: bool,
        /// Assume that the client's credentials include this group; can be repeated
        #[arg(long)]
        group: Vec<String>,
        /// The client's IP address, for rules with an address condition
        #[arg(long, visible_alias = "address", value_name = "IP")]
        from: Option<std::net::IpAddr>,
        /// The client's listener, which determines its mount point and whether the rules apply
        #[arg(long, value_name = "NAME")]
        listener: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
enum Log {
    /// Show the log level
    Get,
    /// Set the log level until the next reload or restart
    Set {
        /// The log level
        #[arg(value_parser = ["error", "warn", "info", "debug", "trace"])]
        level: String,
    },
}

/// Sends the requests of a command and prints the responses.
pub(super) fn run(mut ctl: Ctl, environment: Vec<(OsString, OsString)>) -> Result<(), Failure> {
    // systemd passes the service's process ID to its reload command in `MAINPID`.
    let service = environment.iter().find(|(name, _)| name == "MAINPID").and_then(|(_, id)| id.to_str()?.parse().ok());
    if let Command::Reload(reload) = &mut ctl.command {
        // Programs that were written for earlier releases expect one node to reload.
        reload.local |= !reload.all && (ctl.at_node.is_some() || service.is_some() || (ctl.json && !reload.dry_run));
    }
    let (Some(service), Command::Reload(config::Reload { all: false, dry_run: false, .. }), Some(_)) =
        (service, &ctl.command, &ctl.broker.config)
    else {
        return connect_and_execute(ctl, environment);
    };
    let sources =
        Settings { config: ctl.broker.config.clone(), ..Settings::default() }.into_sources(environment.clone());
    match connect_and_execute(ctl, environment) {
        Err(failure) if failure.code() == client::UNREACHABLE => reload_by_signal(&sources, service),
        done => done,
    }
}

/// Reloads a broker whose admin socket is unreachable. A signal has no response, so the configuration is validated here
/// first.
fn reload_by_signal(sources: &Sources, process: i32) -> Result<(), Failure> {
    let clock = Clock::machine();
    let checked = node::build::load(sources, &clock).and_then(|loaded| node::build::build_parts(&loaded, &clock, None));
    let parts = checked.map_err(|mistakes| {
        Failure::Input(format!("{mistakes}\nnot reloaded: the previous configuration remains in effect").into())
    })?;
    signal::request_reload(process).map_err(|error| Failure::Other(format!("process {process}: {error}").into()))?;
    let warnings: String = parts.warnings.iter().map(|warning| warning_line(warning)).collect();
    super::print(&format!("the broker was sent SIGHUP: see its log for the result\n{warnings}"))
}

fn connect_and_execute(ctl: Ctl, environment: Vec<(OsString, OsString)>) -> Result<(), Failure> {
    let mut session = AdminSession { client: ctl.broker.connect(environment)?, json: ctl.json };
    session.client.node = ctl.at_node;
    let scope = scope::Scope::of(&ctl.command).filter(|_| !ctl.json);
    let result = execute(&session, ctl.command);
    let was_reachable = !result.as_ref().is_err_and(|failure| failure.code() == client::UNREACHABLE);
    if let Some(scope) = scope.filter(|_| was_reachable) {
        session.note_scope(scope);
    }
    result
}

fn execute(session: &AdminSession, command: Command) -> Result<(), Failure> {
    match command {
        Command::Status { figures } => session.status(figures),
        Command::Alerts { command: Some(webhooks::Alerts::Webhook { command }), .. } => {
            session.webhook(command.unwrap_or(webhooks::Webhook::List))
        }
        Command::Alerts { history: false, .. } => session.alerts(),
        Command::Alerts { history: true, .. } => session.alert_history(),
        Command::Account { command } => session.account(command.unwrap_or(accounts::Account::List)),
        Command::ApiKey { command } => session.api_key(command.unwrap_or(accounts::ApiKey::List)),
        Command::Audit(audit) => session.audit(audit),
        Command::Counts => session.counts(),
        Command::Nodes => session.nodes(),
        Command::Topics { under } => session.topics(under),
        Command::Clients { command: Some(_), list } if list != clients::List::default() => {
            Err(Failure::Answered { code: 2, text: "put the options after the subcommand".to_owned() })
        }
        Command::Clients { command, list } => session.clients(command.unwrap_or(clients::Clients::List(list))),
        Command::Sessions { command } => session.sessions(command.unwrap_or(Sessions::List)),
        Command::Subscriptions { command } => {
            let Subscriptions::List { client, topic, all } = command.unwrap_or_default();
            let path =
                query("/api/v1/subscriptions", &[("client", client), ("topic", topic), session.nodes_parameter(all)]);
            session.list_across_nodes(
                all,
                &path,
                &[
                    ("CLIENT", "/client_id"),
                    ("FILTER", "/filter"),
                    ("SHARE NAME", "/share"),
                    ("QOS", "/qos"),
                    ("NODE", "/node"),
                ],
            )
        }
        Command::Retained { command: Some(_), filter: Some(_) } => {
            Err(Failure::Answered { code: 2, text: "put the topic or filter after the subcommand".to_owned() })
        }
        Command::Retained { command, filter } => {
            let filter = filter.unwrap_or_else(|| "#".to_owned());
            session.retained(command.unwrap_or(Retained::List { filter }))
        }
        Command::Stream { command } => session.stream(command.unwrap_or(streams::Stream::List)),
        Command::History(history) => session.history(history),
        Command::Replay { command } => session.replay(command.unwrap_or(history::Replay::List)),
        Command::Queue(queue) => session.queue(queue),
        Command::DeadLetters { command } => session.dead_letters(command),
        Command::Delayed { command } => session.delayed(command.unwrap_or(delayed::Delayed::List { filter: None })),
        Command::Listeners { all } => session.listeners(all),
        Command::Bridge { command } => session.bridge(command.unwrap_or(bridge::Bridge::List { all: false })),
        Command::Cluster(command) => session.cluster(command),
        Command::User { command } => session.user(command.unwrap_or(users::User::List)),
        Command::Group { command } => session.group(command.unwrap_or(users::Group::List)),
        Command::Role { command } => session.role(command.unwrap_or(users::Role::List)),
        Command::Publish { topic, message, qos, retain } => {
            let body = json!({"topic": topic, "payload": message, "qos": qos, "retain": retain});
            let response = session.client.call(Method::POST, "/api/v1/publish", Some(&body))?;
            session.print(&response, |response| format!("{}\n", table::cell(&response["reason"])))?;
            // Reason codes from 0x80 are failures (MQTT 5, 2.4).
            match response["code"].as_u64() {
                Some(0x80..) => {
                    Err(Failure::Answered { code: client::REFUSED, text: "the broker rejected the message".into() })
                }
                _ => Ok(()),
            }
        }
        Command::Acl(test) => session.test_acl(test),
        Command::Trace(trace) => watch::trace(session, &trace),
        Command::Explain { about, topic: Some(topic) } => {
            let path = query("/api/v1/explain", &[("client", Some(about)), ("topic", Some(topic))]);
            let response = session.client.call(Method::GET, &path, None)?;
            session.print(&response, watch::format_explanation)
        }
        Command::Explain { about, topic: None } => {
            let response =
                session.client.call(Method::GET, &query("/api/v1/explain", &[("about", Some(about))]), None)?;
            session.print(&response, watch::format_answers)
        }
        Command::Reload(reload) => session.reload(&reload),
        Command::Log(Log::Get) => session.log_level(Method::GET, None),
        Command::Log(Log::Set { level }) => session.log_level(Method::PUT, Some(&json!({"level": level}))),
        Command::Config { command: Some(config::Config::Diff) } => session.config_diff(),
        Command::Config { command: None } => {
            let response = session.client.call(Method::GET, "/api/v1/config", None)?;
            session.print(&response, |response| response["toml"].as_str().unwrap_or_default().to_owned())
        }
        Command::Store { command } => session.store(command.as_ref()),
        Command::Backup { file } => session.backup(&file),
    }
}

fn warning_line(warning: &str) -> String {
    format!("warning: {}\n", warning.replace(char::is_control, " "))
}

type Parameters = Vec<(&'static str, Option<String>)>;

/// Appends the parameters that have a value to `path`, as a query string.
fn query(path: &str, parameters: &[(&str, Option<String>)]) -> String {
    let set = |(name, value): &(&str, Option<String>)| Some(format!("{name}={}", percent_encode(value.as_ref()?)));
    let set: Vec<String> = parameters.iter().filter_map(set).collect();
    if set.is_empty() { path.to_owned() } else { format!("{path}?{}", set.join("&")) }
}

fn queue_path(name: &str) -> String {
    format!("/api/v1/queues/{}", percent_encode(name))
}

/// Prints the nodes that are missing from a response to standard error. Fails instead if `must_be_complete` is set.
fn report_missing_nodes(response: &Value, must_be_complete: bool) -> Result<(), Failure> {
    let describe = |node: &Value| {
        format!("the result excludes {}, which {}", table::cell(&node["node"]), table::cell(&node["why"]))
    };
    let text = response["missing"].as_array().into_iter().flatten().map(describe).collect::<Vec<_>>().join("\n");
    match (text.is_empty(), must_be_complete) {
        (true, _) => {}
        (false, true) => return Err(Failure::Answered { code: client::UNREACHABLE, text }),
        (false, false) => eprintln!("{text}"),
    }
    Ok(())
}

struct AdminSession {
    client: Client,
    json: bool,
}

impl AdminSession {
    fn print(&self, response: &Value, to_text: impl Fn(&Value) -> String) -> Result<(), Failure> {
        super::print(&if self.json { format!("{response}\n") } else { to_text(response) })
    }

    fn show(&self, path: &str) -> Result<(), Failure> {
        let response = self.client.call(Method::GET, path, None)?;
        self.print(&response, table::lines)
    }

    fn delete(&self, path: &str, done: &str) -> Result<(), Failure> {
        let response = self.client.call(Method::DELETE, path, None)?;
        self.print(&response, |_| format!("{done}\n"))
    }

    /// Returns `None` if the queue does not exist, or if a node's release has no dead letters.
    fn queue_length(&self, name: &str) -> Option<u64> {
        self.client.call(Method::GET, &queue_path(name), None).ok()?["queued"].as_u64()
    }

    /// Fetches all pages of a list, and prints them as a table.
    fn list(&self, path: &str, columns: &[(&str, &str)]) -> Result<(), Failure> {
        self.list_across_nodes(false, path, columns)
    }

    /// The `nodes` parameter for a list that is spread over the nodes. Text output covers the whole cluster. Without
    /// `all`, JSON output covers only the queried node, because scripts may combine the lists themselves.
    fn nodes_parameter(&self, all: bool) -> (&'static str, Option<String>) {
        ("nodes", (all || !self.json).then(|| "all".to_owned()))
    }

    /// Like [`Self::list`], but if `must_be_complete` is set and a node is missing, fails after printing the partial
    /// list.
    fn list_across_nodes(&self, must_be_complete: bool, path: &str, columns: &[(&str, &str)]) -> Result<(), Failure> {
        let mut response = self.all_pages(path)?;
        let items = response["items"].take();
        self.print(&items, |items| table::table(columns, items.as_array().map_or(&[], Vec::as_slice)))?;
        report_missing_nodes(&response, must_be_complete)
    }

    /// Requests one page after another, while `handle` returns true.
    fn for_each_response(
        &self,
        method: &Method,
        path: &str,
        parameters: &Parameters,
        mut handle: impl FnMut(&Value) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let mut cursor = None;
        loop {
            let path = query(path, &[&parameters[..], &[("cursor", cursor)]].concat());
            let response = self.client.call(method.clone(), &path, None)?;
            cursor = response["next"].as_str().map(str::to_owned);
            if !handle(&response)? || cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// The first `limit` items of a list, and whether there are more.
    fn first_items(&self, path: &str, mut parameters: Parameters, limit: usize) -> Result<(Value, bool), Failure> {
        parameters.push(("limit", Some(limit.saturating_add(1).to_string())));
        let mut items = Vec::new();
        self.for_each_response(&Method::GET, path, &parameters, |page| {
            items.extend(page["items"].as_array().into_iter().flatten().cloned());
            Ok(items.len() <= limit)
        })?;
        let has_more = items.len() > limit;
        items.truncate(limit);
        Ok((items.into(), has_more))
    }

    /// Fetches all pages of a list, and merges them into one response.
    fn all_pages(&self, path: &str) -> Result<Value, Failure> {
        let (mut items, mut missing) = (Vec::new(), Vec::new());
        let mut page = path.to_owned();
        loop {
            let mut response = self.client.call(Method::GET, &page, None)?;
            if !response.is_object() {
                response = json!({"items": response});
            }
            items.append(response["items"].as_array_mut().unwrap_or(&mut Vec::new()));
            for node in response["missing"].as_array().into_iter().flatten() {
                if !missing.contains(node) {
                    missing.push(node.clone());
                }
            }
            let Some(next) = response["next"].as_str() else {
                (response["items"], response["missing"]) = (items.into(), missing.into());
                return Ok(response);
            };
            let separator = if path.contains('?') { '&' } else { '?' };
            page = format!("{path}{separator}cursor={}", percent_encode(next));
        }
    }

    fn listeners(&self, all: bool) -> Result<(), Failure> {
        let columns = &[
            ("NAME", "/name"),
            ("ADDRESS", "/address"),
            ("TRANSPORTS", "/transports"),
            ("TLS", "/tls"),
            ("ANONYMOUS", "/anonymous"),
            ("CONNECTIONS", "/connections"),
            ("CERTIFICATE EXPIRES", "/certificate_expires"),
        ];
        self.print(&self.node_items("/api/v1/listeners", all)?, |items| table::table_with_nodes(columns, items))?;
        self.report_unresponsive_nodes(all)
    }

    fn sessions(&self, command: Sessions) -> Result<(), Failure> {
        match command {
            Sessions::List => self.list(
                "/api/v1/sessions",
                &[
                    ("CLIENT", "/client_id"),
                    ("USER", "/user"),
                    ("CONNECTED", "/connected"),
                    ("EXPIRES", "/expires_at"),
                    ("QUEUED", "/queued"),
                    ("QUEUED BYTES", "/queued_bytes"),
                    ("SUBSCRIPTIONS", "/subscriptions"),
                    ("NODE", "/node"),
                ],
            ),
            Sessions::Show { client } => {
                let session =
                    self.client.call(Method::GET, &format!("/api/v1/sessions/{}", percent_encode(&client)), None)?;
                self.print(&session, table::lines_with_limits)
            }
            Sessions::Delete { client } => {
                let path = format!("/api/v1/sessions/{}", percent_encode(&client));
                let (queued, fate) = match self.queue_length(&client) {
                    Some(queued) => (queued, "kept as dead letters, unless the disk is nearly full"),
                    None => (self.client.call(Method::GET, &path, None)?["queued"].as_u64().unwrap_or(0), "lost"),
                };
                let backlog =
                    if queued > 0 { format!("; the backlog is {fate} (messages: {queued})") } else { String::new() };
                self.delete(&path, &format!("deleted{backlog}"))
            }
        }
    }

    fn retained(&self, command: Retained) -> Result<(), Failure> {
        match command {
            Retained::List { filter } => self.list(
                &query("/api/v1/retained", &[("filter", Some(filter))]),
                &[
                    ("TOPIC", "/topic"),
                    ("BYTES", "/bytes"),
                    ("QOS", "/qos"),
                    ("RETAINED AT", "/retained_at"),
                    ("EXPIRES", "/expires_at"),
                    ("PAYLOAD", "/payload_preview"),
                ],
            ),
            Retained::Show { topic } => self.show(&format!("/api/v1/retained/{}", percent_encode(&topic))),
            Retained::Edit { topic, message } => {
                let path = format!("/api/v1/retained/{}", percent_encode(&topic));
                let response = self.client.call(Method::PUT, &path, Some(&json!({"payload": message})))?;
                self.print(&response, |response| format!("{}\n", table::cell(&response["reason"])))
            }
            Retained::Delete { topic, all: false, notify } => {
                let path = format!("/api/v1/retained/{}?notify={notify}", percent_encode(&topic));
                self.delete(&path, "removed")
            }
            Retained::Delete { topic: filter, all: true, notify } => {
                let path = format!("/api/v1/retained?filter={}&notify={notify}", percent_encode(&filter));
                let mut deleted = 0;
                loop {
                    // Each request has a time limit below the client's timeout, so a large deletion takes several.
                    let response = self.client.call(Method::DELETE, &path, None)?;
                    deleted += response["deleted"].as_u64().unwrap_or_default();
                    if response["more"] != true {
                        return self.print(&json!({"deleted": deleted}), |_| format!("{deleted} removed\n"));
                    }
                }
            }
        }
    }

    fn test_acl(&self, test: Acl) -> Result<(), Failure> {
        let Acl::Test { user, client, action, topic, qos, retain, group, from, listener } = test;
        let user = (user != "-").then_some(user);
        let groups = (!group.is_empty()).then(|| group.join(","));
        let path = query(
            "/api/v1/rules/test",
            &[
                ("user", user),
                ("client", Some(client)),
                ("action", Some(action)),
                ("topic", Some(topic)),
                ("qos", Some(qos.to_string())),
                ("retain", Some(retain.to_string())),
                ("groups", groups),
                ("listener", listener),
                ("address", from.map(|address| address.to_string())),
            ],
        );
        let response = self.client.call(Method::GET, &path, None)?;
        self.print(&response, |response| {
            let verdict = if response["allowed"] == true { "allowed" } else { "denied" };
            let rule = &response["rule"];
            let by = match rule["line"].as_u64() {
                Some(0) if rule["file"] == "credentials" => format!(" {}:", table::cell(&rule["text"])),
                Some(0) => format!(" {}: {}:", table::cell(&rule["file"]), table::cell(&rule["text"])),
                Some(line) => format!(" {}:{line}: {}:", table::cell(&rule["file"]), table::cell(&rule["text"])),
                None => String::new(),
            };
            format!("{verdict}:{by} {}\n", table::cell(&response["why"]))
        })
    }

    fn log_level(&self, method: Method, body: Option<&Value>) -> Result<(), Failure> {
        let response = self.client.call(method, "/api/v1/log", body)?;
        self.print(&response, |response| format!("{}\n", table::cell(&response["level"])))
    }
}
