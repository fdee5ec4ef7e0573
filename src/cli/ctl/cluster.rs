//! `nightjar ctl cluster`: shows the cluster status and changes the membership.

use super::table::strip_control_characters;
use super::{AdminSession, shrink, table};
use crate::cli::Failure;
use clap::Subcommand;
use hyper::Method;
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};
use std::time::Duration;

const JOIN_EXAMPLES: &str = "\
Examples:
  nightjar ctl --data /var/lib/nightjar cluster join 10.0.0.1:7883

Run this command on the new node. Its configuration must not set cluster.nodes or cluster.dns.";

const DRAIN_EXAMPLES: &str = "\
Examples:
  nightjar ctl cluster drain node3 --wait && nightjar ctl cluster leave node3";

const REPLACE_EXAMPLES: &str = "\
Examples:
  nightjar ctl cluster replace node3                     replace node3 with an empty node at the same address
  nightjar ctl cluster replace node3 10.0.0.4:7883       replace node3 with an existing member

The old node must be down. Its data is copied from the replicas on the other nodes. After the replacement, \
the cluster rejects the old node's data directory.";

const NODE_COLUMNS: &[(&str, &str)] = &[
    ("NAME", "/name"),
    ("ADDRESS", "/address"),
    ("CLIENT ADDRESS", "/clients"),
    ("STAGE", "/stage"),
    ("UP", "/up"),
    ("SINCE", "/since"),
    ("LAST SEEN", "/last_seen"),
    ("PROTOCOL", "/version"),
    ("CONTROL ROLE", "/control"),
    ("SHARDS LED", "/leads"),
    ("VOTING REPLICAS", "/votes"),
];

/// How often a draining node is checked.
pub(super) const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(super) enum Cluster {
    /// Show the cluster status as seen by the queried node
    Status,
    /// Join this node to an existing cluster
    #[command(after_help = JOIN_EXAMPLES)]
    Join {
        /// The cluster address of any member
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Form a new cluster from this node, keeping its data
    Form,
    /// Move a node's data and clients to the other nodes
    #[command(after_help = DRAIN_EXAMPLES)]
    Drain {
        /// The node's ID, name or address
        node: String,
        /// Wait until the drain is complete
        #[arg(long)]
        wait: bool,
    },
    /// Cancel a drain
    Resume {
        /// The node's ID, name or address
        node: String,
    },
    /// Permanently remove a node that is drained or down
    Leave {
        /// The node's ID, name or address
        node: String,
    },
    /// Drain and remove the nodes with the highest numbers in their names
    #[command(after_help = shrink::EXAMPLES)]
    Shrink(shrink::Shrink),
    /// Permanently replace a node that is down
    #[command(after_help = REPLACE_EXAMPLES)]
    Replace {
        /// The ID, name or address of the node that is down
        old: String,
        /// The replacement node [default: the next empty node that starts at the old address]
        new: Option<String>,
    },
    /// Change the number of voting replicas per shard, which cluster.replicas sets initially
    Replicas {
        /// The number of replicas: 3 tolerate one node failure, 5 tolerate two and 7 tolerate three
        #[arg(value_parser = clap::value_parser!(u8).range(1..=7))]
        count: u8,
    },
}

impl AdminSession {
    pub(super) fn run_cluster_command(&self, command: Cluster) -> Result<(), Failure> {
        match command {
            Cluster::Status => {
                let response = self.client.call(Method::GET, "/api/v1/cluster", None)?;
                self.print(&response, format_status)
            }
            Cluster::Join { address } => self.post_cluster_command(
                "/api/v1/cluster/join",
                Some(&json!({"address": address})),
                "joined the cluster",
            ),
            Cluster::Form => self.post_cluster_command("/api/v1/cluster/form", None, "cluster formed"),
            Cluster::Drain { node, wait: false } => {
                self.print(&self.start_drain(&node)?, |response| format!("draining\n{}", node_table(response)))
            }
            Cluster::Drain { node, wait: true } => self.drain_and_wait(&node),
            Cluster::Resume { node } => self.post_cluster_command(&node_path(&node, "resume"), None, "drain cancelled"),
            Cluster::Leave { node } => self.post_cluster_command(&node_path(&node, "leave"), None, "node removed"),
            Cluster::Shrink(options) => self.shrink_cluster(&options),
            Cluster::Replicas { count } => self.post_cluster_command(
                "/api/v1/cluster/replicas",
                Some(&json!({"replicas": count})),
                "replica count set",
            ),
            Cluster::Replace { old, new: Some(new) } => {
                self.post_cluster_command(&node_path(&old, "replace"), Some(&json!({"by": new})), "node replaced")
            }
            Cluster::Replace { old, new: None } => {
                let done =
                    "the replacement is the next empty node that starts at the old address and contacts this node";
                self.post_cluster_command(&node_path(&old, "replace"), Some(&json!({})), done)
            }
        }
    }

    fn post_cluster_command(&self, path: &str, body: Option<&Value>, done: &str) -> Result<(), Failure> {
        let response = self.client.call(Method::POST, path, body)?;
        self.print(&response, |response| format!("{done}\n{}", node_table(response)))
    }

    /// Starts a drain and prints the cluster's advice immediately, because the drain may leave a single voter.
    fn start_drain(&self, node: &str) -> Result<Value, Failure> {
        let response = self.client.call(Method::POST, &node_path(node, "drain"), None)?;
        for advice in response["advice"].as_array().into_iter().flatten().filter(|_| !self.json) {
            eprintln!("note: {}", strip_control_characters(advice));
        }
        Ok(response)
    }

    fn drain_and_wait(&self, node: &str) -> Result<(), Failure> {
        let mut response = self.start_drain(node)?;
        let failed = |what: &str| Failure::Answered { code: 1, text: format!("{node} {what}") };
        let gone = || failed("is no longer a cluster member; see `nightjar ctl cluster status`");
        // Track the node by ID, because its name can change.
        let id = table::cell(&find_node(&response, node).ok_or_else(gone)?["id"]);
        loop {
            let found = find_node(&response, &id).ok_or_else(gone)?;
            if found["drained"] == true {
                break;
            }
            if found["stage"] == "active" {
                return Err(failed("was resumed, so the drain is cancelled"));
            }
            std::thread::sleep(DRAIN_POLL_INTERVAL);
            response = self.client.call(Method::GET, "/api/v1/cluster", None)?;
        }
        self.print(&response, |response| format!("drained\n{}", node_table(response)))
    }
}

pub(super) fn node_path(node: &str, what: &str) -> String {
    format!("/api/v1/cluster/nodes/{}/{what}", percent_encode(node))
}

/// Finds a node as the broker does: by ID, or else by name or address. The port may be omitted.
fn find_node<'a>(response: &'a Value, text: &str) -> Option<&'a Value> {
    let matches = |known: &str| known == text || known.rsplit_once(':').is_some_and(|(host, _)| host == text);
    let is_named = |node: &&Value| ["name", "address"].iter().any(|key| node[*key].as_str().is_some_and(matches));
    let nodes = response["nodes"].as_array()?;
    nodes.iter().find(|node| node["id"] == text).or_else(|| nodes.iter().find(is_named))
}

pub(super) fn node_table(response: &Value) -> String {
    let mut nodes = response["nodes"].as_array().cloned().unwrap_or_default();
    for node in &mut nodes {
        node["witness"] = response["witnesses"].as_array().is_some_and(|ids| ids.contains(&node["id"])).into();
    }
    // Show the ID column only if two nodes have the same name. Otherwise, commands can identify a node by its name.
    let id = nodes.iter().any(|node| !has_unique_name(&nodes, node)).then_some(("ID", "/id"));
    let role = add_role_column(&mut nodes);
    if nodes.is_empty() {
        String::new()
    } else {
        table::table(&[NODE_COLUMNS, role.as_slice(), id.as_slice()].concat(), &nodes)
    }
}

/// Adds the field `role` to each node. Returns the table column for that field if the cluster has a witness.
pub(super) fn add_role_column(nodes: &mut [Value]) -> Option<(&'static str, &'static str)> {
    for node in &mut *nodes {
        node["role"] = if node["witness"] == true { "witness" } else { "server" }.into();
    }
    nodes.iter().any(|node| node["witness"] == true).then_some(("ROLE", "/role"))
}

fn has_unique_name(nodes: &[Value], node: &Value) -> bool {
    nodes.iter().filter(|other| other["name"] == node["name"]).count() == 1
}

/// Returns the name of the node with this ID, or the ID itself if the node has no unique name.
fn node_name<'a>(response: &'a Value, id: &'a Value) -> &'a Value {
    let nodes = response["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    nodes.iter().find(|node| node["id"] == *id && has_unique_name(nodes, node)).map_or(id, |node| &node["name"])
}

/// Formats a list of shards, such as `1 of 8 (shard 3)`. The count comes first, because a shard number alone would be
/// mistaken for a count.
fn format_shards(shards: &Value, total: &Value) -> String {
    match shards.as_array().map_or(0, Vec::len) {
        0 => "none".to_owned(),
        1 => format!("1 of {total} (shard {})", table::cell(shards)),
        count => format!("{count} of {total} (shards {})", table::cell(shards)),
    }
}

/// Formats the state of the queried node, followed by a table of all nodes.
fn format_status(response: &Value) -> String {
    let mut status = response.clone();
    if let Some(status) = status.as_object_mut() {
        status.remove("nodes");
        status.remove("witnesses");
        for key in ["node", "control_leader"] {
            status.insert(key.to_owned(), node_name(response, &response[key]).clone());
        }
        for key in ["shards_missing_replicas", "shards_without_leader"] {
            status.insert(key.to_owned(), format_shards(&response[key], &response["shards"]).into());
        }
    }
    let (status, nodes) = (table::format_fields(&status), node_table(response));
    if nodes.is_empty() { status } else { format!("{status}\n{nodes}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_shown_only_if_names_are_ambiguous() {
        let status = |second: &str| {
            let nodes = json!([{"id": "f00d", "name": "a"}, {"id": "beef", "name": second}]);
            format_status(&json!({"node": "f00d", "control_leader": "f00d", "nodes": nodes}))
        };
        assert_eq!((status("b").matches("f00d").count(), status("a").matches("f00d").count()), (0, 3));
    }

    #[test]
    fn nodes_are_found_by_id_name_or_address() {
        let with = |stage: &str, drained: bool| {
            json!({"nodes": [{"id": "1", "name": "a", "address": "a:1", "stage": "active", "drained": false},
                {"id": "2", "name": "b", "address": "host:1", "stage": stage, "drained": drained}]})
        };
        let response = with("draining", false);
        for text in ["2", "b", "host:1", "host"] {
            assert_eq!(find_node(&response, text), Some(&response["nodes"][1]), "{text}");
        }
        assert_eq!(find_node(&response, "c"), None);
        let text = format_status(&with("draining", false));
        assert!(text.contains("STAGE") && !text.contains("nodes."), "{text}");
    }
}
