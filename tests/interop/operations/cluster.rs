//! Three nodes with the listeners of the Compose deployment: one for HAProxy, a direct one, and the admin API.

use super::CONDITION_TIMEOUT;
use crate::support::broker::free_port;
use crate::support::{Broker, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};

pub(super) struct Cluster {
    pub(super) nodes: [Node; 3],
}

pub(super) struct Node {
    pub(super) name: String,
    /// The broker process. `Broker::port` returns the port of the direct listener.
    pub(super) broker: Broker,
    pub(super) haproxy_backend_port: u16,
    pub(super) admin_port: u16,
}

impl Cluster {
    pub(super) fn start() -> Self {
        Self::with_config(Default::default())
    }

    /// Appends `sections` to the configuration of the respective node.
    pub(super) fn with_config(sections: [String; 3]) -> Self {
        let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
        let nodes = std::array::from_fn(|index| Node::prepare(index, &addresses, &sections[index]));
        let mut cluster = Self { nodes };
        cluster.start_nodes();
        cluster
    }

    pub(super) fn start_nodes(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.broker.launch());
        self.wait_until_healthy();
    }

    /// Waits until every node is ready and sees three voters that are up.
    pub(super) fn wait_until_healthy(&self) {
        let is_voter =
            |member: &&Value| member["up"] == true && member["votes"] == 1 && member["control"] != "follower";
        for node in &self.nodes {
            wait_until(&format!("{} is healthy", node.name), CONDITION_TIMEOUT, || {
                is_ready(node.admin_port) && node.cluster_members().iter().filter(is_voter).count() == self.nodes.len()
            });
        }
    }

    /// The leader of the only shard, and a node that leads neither the shard nor the control group.
    pub(super) fn leader_and_follower(&self) -> (&Node, &Node) {
        let node_of = |member: &Value| self.nodes.iter().find(|node| member["name"] == node.name);
        let mut found = None;
        wait_until("the shard has a leader", CONDITION_TIMEOUT, || {
            let members = self.nodes[0].cluster_members();
            let leader = members.iter().find(|member| member["leads"] == 1);
            let follower = members.iter().find(|member| member["leads"] == 0 && member["control"] != "leader");
            found = leader.and_then(node_of).zip(follower.and_then(node_of));
            found.is_some()
        });
        found.expect("the condition held")
    }
}

impl Node {
    fn prepare(index: usize, addresses: &[String], sections: &str) -> Self {
        let (name, address) = (format!("node{}", index + 1), &addresses[index]);
        let (balanced_port, admin_port) = (free_port(), free_port());
        let config = format!(
            r#"
            [listeners.balanced]
            address = "127.0.0.1:{balanced_port}"
            anonymous = true
            proxy_protocol = true
            trusted_proxies = ["127.0.0.1/32"]

            [listeners.direct]
            address = "127.0.0.1:{{port}}"
            anonymous = true

            [cluster]
            name = "{name}"
            listen = "{address}"
            advertise = "{address}"
            nodes = {addresses:?}
            insecure = true
            {sections}
            "#
        );
        let admin = format!("admin.address=127.0.0.1:{admin_port}");
        // With the default of one shard, a node is either the leader or a follower.
        let broker = Broker::prepare_with_config(&config, &[&admin, "store.shards=1"]);
        Self { name, broker, haproxy_backend_port: balanced_port, admin_port }
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.broker.pid().try_into().unwrap()).unwrap(), signal).unwrap();
    }

    /// The nodes in this node's `cluster status`; empty if it does not answer.
    fn cluster_members(&self) -> Vec<Value> {
        let output = self.broker.ctl_command(&["--json", "cluster", "status"]).output().unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        status["nodes"].as_array().cloned().unwrap_or_default()
    }
}

/// Whether `/readyz` succeeds at this port.
pub(super) fn is_ready(port: u16) -> bool {
    let request = || -> io::Result<bool> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_read_timeout(Some(CONDITION_TIMEOUT))?;
        stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;
        let mut status = [0; "HTTP/1.0 200".len()];
        stream.read_exact(&mut status)?;
        Ok(status.ends_with(b"200"))
    };
    request().unwrap_or(false)
}
