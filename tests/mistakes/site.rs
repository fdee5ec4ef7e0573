//! One node or a cluster, with a configuration and access rules that a test can replace.

use crate::CONDITION_TIMEOUT;
use crate::cluster::Cluster;
use crate::support::{Client, Connect, Publish, burst, ms, wait_until};
use serde_json::Value;
use std::ops::Range;

pub(crate) const ALLOW_ALL_RULES: &str = "allow everyone to all on #\n";
pub(crate) const DENY_READER_RULES: &str = "deny client reader to receive on t/#\nallow everyone to all on #\n";

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
}

/// The configuration of a bridge `out` for `t/#` that retries quickly.
pub(crate) fn bridge_config(address: &str) -> String {
    format!("[bridges.out]\naddress = '{address}'\ntopics = ['t/# out 1']\nretry_base = '100ms'\nretry_cap = '300ms'\n")
}

/// The CONNECT of the persistent client `reader`, whose session expiry interval is the broker's default.
pub(crate) fn reader_connect() -> Connect {
    Connect::v311("reader").persistent()
}

#[track_caller]
pub(crate) fn expect_numbers(client: &mut Client, numbers: Range<u64>) {
    for number in numbers {
        client.expect_payload(number.to_string());
    }
}

impl Site {
    /// Starts one node for each element of `tables`, which is that node's additional configuration.
    pub(crate) fn start(tables: &[&str]) -> Self {
        Self::start_with(tables, |_| {})
    }

    /// Calls `prepare` before the nodes start.
    pub(crate) fn start_with(tables: &[&str], prepare: impl FnOnce(&mut Cluster)) -> Self {
        let mut site = Self { cluster: Cluster::prepare_with_settings(tables.len(), &["store.shards=2"]) };
        prepare(&mut site.cluster);
        for (node, tables) in tables.iter().enumerate() {
            site.write_config(node, tables, ALLOW_ALL_RULES);
        }
        if tables.len() > 1 {
            return Self { cluster: site.cluster.start_all() };
        }
        site.cluster.start_again(0);
        site
    }

    pub(crate) fn write_config(&mut self, node: usize, tables: &str, rules: &str) {
        if self.cluster.node_count() == 1 {
            self.cluster.configure_standalone(node);
        } else {
            self.cluster.write_config(node);
        }
        self.cluster[node].write("rules", rules);
        self.cluster.append_config(
            node,
            &format!("[access]\nrules = {:?}\n{tables}", self.cluster[node].scratch().join("rules")),
        );
    }

    pub(crate) fn reload_config(&mut self, tables: &str, rules: &str) {
        for node in 0..self.cluster.node_count() {
            self.reload_node(node, tables, rules);
        }
    }

    pub(crate) fn reload_node(&mut self, node: usize, tables: &str, rules: &str) {
        self.write_config(node, tables, rules);
        self.cluster.ctl(node, &["reload"]);
    }

    /// Kills every node, and starts them again.
    pub(crate) fn kill_and_restart(&mut self) {
        (0..self.cluster.node_count()).for_each(|node| self.cluster.kill(node));
        self.cluster.launch_all();
        self.cluster.wait_until_all_serving();
    }

    pub(crate) fn connect(&self, connect: &Connect) -> Client {
        self.cluster.connect_client(0, connect)
    }

    /// Creates an offline session that is subscribed to `t/#`.
    pub(crate) fn create_offline_session(&self, connect: &Connect) {
        let mut client = self.connect(connect);
        assert_eq!(client.subscribe("t/#", 1), 1);
        client.disconnect();
    }

    /// Publishes through the last node.
    pub(crate) fn publish_numbers(&self, topic: &str, numbers: Range<u64>) {
        let mut client = self.cluster.connect_client(self.cluster.node_count() - 1, &Connect::v5("publisher"));
        assert_eq!(burst::publish_all(&mut client, numbers.map(|number| Publish::new(topic, number.to_string()))), 0);
    }

    /// The JSON output of a `ctl` command, even if it fails.
    pub(crate) fn ctl(&self, command: &str) -> Value {
        self.ctl_at(0, command)
    }

    pub(crate) fn ctl_at(&self, node: usize, command: &str) -> Value {
        self.cluster.ctl(node, &command.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    pub(crate) fn wait_for_ctl(&self, command: &str, condition: impl Fn(&Value) -> bool) {
        self.wait_for_ctl_at(0, command, condition);
    }

    #[track_caller]
    pub(crate) fn wait_for_ctl_at(&self, node: usize, command: &str, condition: impl Fn(&Value) -> bool) {
        wait_until(command, CONDITION_TIMEOUT, || {
            let holds = condition(&self.ctl_at(node, command));
            if !holds {
                std::thread::sleep(ms(50));
            }
            holds
        });
    }

    #[track_caller]
    pub(crate) fn wait_for_dead_letters(&self, reason: &str, count: u64) {
        self.wait_for_ctl(&format!("dead-letters list --reason {reason}"), |queues| {
            dead_letter_count(queues) == Some(count)
        });
    }

    #[track_caller]
    pub(crate) fn wait_for_alert(&self, kind: &str, is_active: bool) {
        self.wait_for_ctl("alerts", |alerts| {
            !alerts.is_null() && alerts.to_string().contains(&format!("\"kind\":\"{kind}\"")) == is_active
        });
    }
}

/// The number of messages in a list of dead-letter queues.
pub(crate) fn dead_letter_count(queues: &Value) -> Option<u64> {
    queues.as_array()?.iter().map(|queue| queue["messages"].as_u64()).sum()
}
