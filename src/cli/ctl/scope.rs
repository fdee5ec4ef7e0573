//! Reports which nodes a command's output covers. The notes go to standard error, so that standard output can still be
//! piped.

use super::{AdminSession, Command, path_with_query, report_missing_nodes, table, users};
use crate::cli::Failure;
use hyper::Method;
use serde_json::{Value, json};

/// The source of the data that a command shows.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// The data comes from the queried node only. The string names that data, such as "log level".
    Node(&'static str),
    /// The node's copy of replicated state.
    Replica,
    /// Replicated state, plus the connections of the nodes that are up.
    ReplicaAndConnections,
}

impl Scope {
    /// Returns the source of a command's data, or `None` if the command's own output says which nodes it covers.
    pub(super) fn of(command: &Command) -> Option<Self> {
        Some(match command {
            Command::Status { figures: true } => Self::Node("statistics"),
            Command::Acl(_) => Self::Node("access rules"),
            Command::Log(_) => Self::Node("log level"),
            Command::Config { command: None } | Command::Reload(super::config::Reload { local: true, .. }) => {
                Self::Node("configuration")
            }
            Command::Store { .. } => Self::Node("store"),
            Command::User { command: None | Some(users::User::List { .. } | users::User::Show { .. }) } => {
                Self::ReplicaAndConnections
            }
            Command::Sessions { .. }
            | Command::Ban { .. }
            | Command::Retained { .. }
            | Command::DeadLetters { .. }
            | Command::Queue(_)
            | Command::Stream { .. }
            | Command::History(_)
            | Command::Replay { .. }
            | Command::Account { .. }
            | Command::ApiKey { .. }
            | Command::Audit(_)
            | Command::Delayed { .. }
            | Command::User { .. }
            | Command::Group { .. }
            | Command::Role { .. } => Self::Replica,
            _ => return None,
        })
    }
}

impl AdminSession {
    /// The cluster status of the queried node, or `None` if there are no other nodes.
    pub(super) fn cluster_status(&self) -> Option<Value> {
        let status = self.client.call(Method::GET, "/api/v1/cluster", None).ok()?;
        (status["nodes"].as_array()?.len() > 1).then_some(status)
    }

    /// Prints a note if another node might return a different result.
    pub(super) fn print_scope_note(&self, scope: Scope) {
        let Some(status) = self.cluster_status() else { return };
        let name = table::cell(&status["name"]);
        match scope {
            Scope::Node(what) => eprintln!("note: {what} of node {name} only; use --node NAME for another node"),
            _ if status["has_quorum"] == false => {
                eprintln!("warning: node {name} has no quorum, so its data may be out of date");
            }
            Scope::ReplicaAndConnections => {
                for node in status["nodes"].as_array().into_iter().flatten().filter(|node| node["up"] == false) {
                    eprintln!("note: node {} is down; its connections are not included", table::cell(&node["name"]));
                }
            }
            Scope::Replica => {}
        }
    }

    /// Fetches the listeners or the bridges, from the nodes that [`Self::nodes_parameter`] selects.
    pub(super) fn fetch_node_items(&self, path: &str, all: bool) -> Result<Value, Failure> {
        self.client.call(Method::GET, &path_with_query(path, &[self.nodes_parameter(all)]), None)
    }

    /// Prints the nodes that do not respond, and fails if `all` is set. [`Self::fetch_node_items`] returns plain arrays,
    /// which cannot carry this information.
    pub(super) fn report_unresponsive_nodes(&self, all: bool) -> Result<(), Failure> {
        if (self.json && !all) || self.cluster_status().is_none() {
            return Ok(());
        }
        let nodes = match self.client.call(Method::GET, "/api/v1/nodes", None) {
            // Ignore the error, because the command's output has been printed already.
            Err(_) if !all => return Ok(()),
            nodes => nodes?,
        };
        let silent = nodes.as_array().into_iter().flatten().filter(|node| node["why"].is_string());
        let missing: Vec<Value> = silent.map(|node| json!({"node": node["name"], "why": node["why"]})).collect();
        report_missing_nodes(&json!({"missing": missing}), all)
    }
}
