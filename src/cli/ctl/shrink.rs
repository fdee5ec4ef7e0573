//! `nightjar ctl cluster shrink`: removes the nodes with the highest numbers, as a StatefulSet does when it scales down.
//!
//! Each step follows from the current status, so an interrupted command can be repeated.

use super::client::{EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_UNREACHABLE};
use super::cluster::{DRAIN_POLL_INTERVAL, node_path, node_table};
use super::{AdminSession, prompt, table};
use crate::cli::Failure;
use clap::Args;
use hyper::Method;
use nightjar_platform::clock::Clock;
use serde_json::{Value, json};

pub(super) const EXAMPLES: &str = "\
Examples:
  nightjar ctl cluster shrink 3      remove node5 and then node4 from a cluster of five

The node names may differ only in their numbers. \
The command succeeds without a change if the cluster is small enough, or if the node is not in a cluster.";

const STATUS_PATH: &str = "/api/v1/cluster";
/// How long a failed step is retried, in milliseconds. Steps can fail briefly, because a drain changes the leaders and
/// the set of nodes behind a load balancer.
const RETRY_TIMEOUT_MS: u64 = 30_000;
/// The smallest cluster that tolerates a node failure.
const MIN_FAULT_TOLERANT_NODES: usize = 3;

/// The arguments of `nightjar ctl cluster shrink`.
#[derive(Debug, Args)]
pub(super) struct Shrink {
    /// The number of nodes to keep
    #[arg(value_parser = clap::value_parser!(u8).range(1..=64))]
    count: u8,
    /// Succeed without a change if the broker cannot be reached
    #[arg(long)]
    if_running: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

impl AdminSession {
    pub(super) fn shrink_cluster(&self, options: &Shrink) -> Result<(), Failure> {
        let keep = usize::from(options.count);
        // "Not found" means a standalone broker, except with `--node`, where it may mean that the named node is
        // unknown.
        let has_no_cluster = |code| {
            code == EXIT_NOT_FOUND && self.client.node.is_none() || code == EXIT_UNREACHABLE && options.if_running
        };
        let mut status = match self.client.call(Method::GET, STATUS_PATH, None) {
            Err(Failure::Answered { code, text }) if has_no_cluster(code) => {
                return self.print(&json!({"nodes": []}), |_| format!("nothing to do: {text}\n"));
            }
            status => status?,
        };
        let surplus = surplus_nodes(&status, keep).map_err(|text| Failure::Answered { code: 1, text })?;
        if surplus.is_empty() {
            let count = nodes_in_status(&status).len();
            return self.print(&status, |_| format!("nothing to do: the number of nodes is {count}\n"));
        }
        let names: Vec<String> = surplus.iter().map(|node| table::cell(&node["name"])).collect();
        if keep < MIN_FAULT_TOLERANT_NODES && !self.json {
            eprintln!("warning: with fewer than three nodes, an acknowledged message may be on only one disk");
        }
        if !options.yes && !self.json && prompt::is_interactive() {
            prompt::confirm(&format!("These nodes will be permanently removed: {}.\n", names.join(", ")))?;
        }
        for (node, name) in surplus.iter().zip(&names) {
            if !self.json {
                eprintln!("removing {name}");
            }
            status = self.remove_node(&table::cell(&node["id"]))?;
        }
        self.print(&status, |status| format!("removed {}\n{}", names.join(", "), node_table(status)))
    }

    /// Drains and removes a node. Returns the first cluster status that no longer lists the node.
    fn remove_node(&self, id: &str) -> Result<Value, Failure> {
        let clock = Clock::machine();
        let mut last_success = clock.tick();
        loop {
            match self.advance_removal(id) {
                Ok(status) if nodes_in_status(&status).iter().all(|node| node["id"] != id) => return Ok(status),
                Ok(_) => last_success = clock.tick(),
                Err(failure)
                    if failure.code() != EXIT_REFUSED && clock.tick().since(last_success) < RETRY_TIMEOUT_MS => {}
                Err(failure) => return Err(failure),
            }
            std::thread::sleep(DRAIN_POLL_INTERVAL);
        }
    }

    /// Takes the next step towards removing a node, if one is due. Returns the resulting cluster status.
    fn advance_removal(&self, id: &str) -> Result<Value, Failure> {
        let status = self.client.call(Method::GET, STATUS_PATH, None)?;
        // Behind a load balancer, the response may come from a node that does not know the members.
        if status["has_quorum"] != true {
            let text =
                format!("node {} has no quorum: see `nightjar ctl cluster status`", table::cell(&status["name"]));
            return Err(Failure::Answered { code: 1, text });
        }
        let step = match nodes_in_status(&status).iter().find(|node| node["id"] == id) {
            Some(node) if node["drained"] == true || node["up"] == false => "leave",
            Some(node) if node["stage"] == "active" => "drain",
            _ => return Ok(status),
        };
        self.client.call(Method::POST, &node_path(id, step), None)
    }
}

fn nodes_in_status(status: &Value) -> &[Value] {
    status["nodes"].as_array().map_or(&[], Vec::as_slice)
}

/// The nodes to remove so that `keep` remain, starting with the node that has the highest number in its name. The
/// queried node comes last, because it exits when it is removed. The error says why the nodes cannot be removed.
fn surplus_nodes(status: &Value, keep: usize) -> Result<Vec<Value>, String> {
    let mut all = nodes_in_status(status).to_vec();
    if all.len() <= keep {
        return Ok(Vec::new());
    }
    let key = |node: &Value| split_text_and_numbers(node["name"].as_str().unwrap_or_default());
    all.sort_by_cached_key(key);
    for (one, next) in all.iter().zip(&all[1..]) {
        if key(one).0 != key(next).0 || key(one) == key(next) {
            return Err(format!(
                "cannot tell which nodes to remove, because the names {} and {} do not differ only in a number: \
                 use `nightjar ctl cluster drain` and `leave`",
                table::cell(&one["name"]),
                table::cell(&next["name"])
            ));
        }
    }
    let mut surplus = all.split_off(keep);
    if let Some(node) = all.iter().find(|node| node["up"] != true || node["stage"] != "active") {
        let state = if node["up"] == true { table::cell(&node["stage"]) } else { "down".to_owned() };
        return Err(format!(
            "node {} would stay in the cluster, but it is {state}: return it to service first \
             (see `nightjar ctl cluster status`)",
            table::cell(&node["name"])
        ));
    }
    surplus.reverse();
    surplus.sort_by_key(|node| node["this"] == true);
    Ok(surplus)
}

/// Splits a node name into its text without digits and the numbers that it contains.
fn split_text_and_numbers(name: &str) -> (String, Vec<u64>) {
    let numbers = name.split(|letter: char| !letter.is_ascii_digit()).filter_map(|digits| digits.parse().ok());
    (name.replace(|letter: char| letter.is_ascii_digit(), ""), numbers.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_with_nodes(names: &[&str]) -> Value {
        json!({"nodes": names.iter().map(|name| json!({"name": name, "up": true, "stage": "active"})).collect::<Value>()})
    }

    fn surplus_node_names(status: &Value, keep: usize) -> Result<Vec<String>, String> {
        Ok(surplus_nodes(status, keep)?.iter().map(|node| table::cell(&node["name"])).collect())
    }

    #[test]
    fn the_highest_numbers_are_removed_first() {
        let pods = status_with_nodes(&["k8s-10.peers:7883", "k8s-0.peers:7883", "k8s-9.peers:7883"]);
        assert_eq!(
            surplus_node_names(&pods, 1),
            Ok(vec!["k8s-10.peers:7883".to_owned(), "k8s-9.peers:7883".to_owned()])
        );
        assert_eq!(surplus_node_names(&pods, 3), Ok(vec![]));
    }

    #[test]
    fn names_without_an_order_are_refused() {
        for names in [["n1", "n2", "witness"], ["n1", "n2", "n2"], ["a", "b", "c"]] {
            assert!(
                surplus_node_names(&status_with_nodes(&names), 2).is_err_and(|why| why.contains("cluster drain")),
                "{names:?}"
            );
            assert_eq!(surplus_node_names(&status_with_nodes(&names), 3), Ok(vec![]));
        }
    }

    #[test]
    fn only_the_nodes_that_stay_must_be_in_service() {
        let mut three = status_with_nodes(&["n1", "n2", "n3"]);
        three["nodes"][1]["up"] = false.into();
        assert!(
            surplus_node_names(&three, 2)
                .is_err_and(|why| why.contains("n2 would stay in the cluster, but it is down"))
        );
        assert_eq!(surplus_node_names(&three, 1).map(|names| names.len()), Ok(2));
    }
}
