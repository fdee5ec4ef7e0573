//! Finds the node that runs a bridge. Only that node knows the bridge's state, errors and counters.

use super::client::EXIT_NOT_FOUND;
use super::{AdminSession, table};
use crate::cli::Failure;
use nightjar_platform::clock::Clock;
use serde_json::Value;
use std::time::Duration;

/// How often to check whether the node that runs a bridge has applied a change.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CHANGE_TIMEOUT_MS: u64 = 3_000;

impl AdminSession {
    /// Fetches a bridge's status from the node that runs the bridge. The field `node` of the result names that node.
    pub(super) fn fetch_bridge_from_owner(&self, name: &str) -> Option<Value> {
        let all = self.client.get_from_node(None, "/api/v1/bridges?nodes=all").ok()?;
        all.as_array()?.iter().find(|bridge| bridge["name"] == name && bridge["node"].is_string()).cloned()
    }

    /// Waits until the node that runs a bridge has applied a change, and returns the bridge's status there. `changed`
    /// is the status that another node returned for the change.
    pub(super) fn wait_for_bridge_change(&self, name: &str, changed: &Value) -> Option<Value> {
        let clock = Clock::machine();
        let start = clock.tick();
        while clock.tick().since(start) < CHANGE_TIMEOUT_MS {
            match self.fetch_bridge_from_owner(name) {
                Some(status) if has_applied_change(&status, changed) => return Some(status),
                _ => std::thread::sleep(CHANGE_POLL_INTERVAL),
            }
        }
        self.fetch_bridge_from_owner(name)
    }

    /// If the bridge's state is `elsewhere`, prints which node runs the bridge.
    pub(super) fn print_bridge_owner(&self, bridge: &Value) {
        let Some(name) = bridge["name"].as_str().filter(|_| !self.json && bridge["state"] == "elsewhere") else {
            return;
        };
        match self.fetch_bridge_from_owner(name) {
            Some(status) => eprintln!("note: bridge {name} runs on node {}", table::cell(&status["node"])),
            None => eprintln!("note: no reachable node runs bridge {name}; see nightjar ctl nodes"),
        }
    }

    /// If only other nodes have the bridge in their configuration, extends the "not found" error with the name of the
    /// node that runs the bridge.
    pub(super) fn add_bridge_owner_to_error(&self, name: &str, failure: Failure) -> Failure {
        let Failure::Answered { code: EXIT_NOT_FOUND, text } = &failure else { return failure };
        let Some(status) = self.fetch_bridge_from_owner(name) else { return failure };
        let text = format!("{text} on this node: run the command on node {}", table::cell(&status["node"]));
        Failure::Answered { code: EXIT_NOT_FOUND, text }
    }
}

fn has_applied_change(status: &Value, changed: &Value) -> bool {
    let follows_mode = match status["mode"].as_str() {
        Some("paused") => status["state"] == "paused",
        Some("running") => !matches!(status["state"].as_str(), Some("paused" | "draining" | "drained")),
        _ => true,
    };
    follows_mode && ["mode", "addresses", "changed"].iter().all(|key| status[key] == changed[key])
}
