//! Starts and controls a cluster with one process per node.

use crate::broker::{free_port, program};
use crate::command::nightjar;
use crate::links::{LinkMode, Links};
use crate::namespaces::{self, NetworkNamespaces};
use crate::{Broker, Client, Connect, secs, wait_until};
use serde_json::Value;
use std::ops::Index;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{ExitStatus, Output};
use std::time::Duration;

/// How long a node may take until it is ready. All nodes start at the same time on a busy machine.
pub const START_TIMEOUT: Duration = secs(60);

/// The setting for tests that wait until a silent node is marked as down.
pub const SHORT_GRACE_PERIOD: &str = "cluster.grace_period=5s";

/// The nodes of a cluster; `cluster[n]` is the `n`th.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Broker>,
    /// The ports on which the nodes listen for peers.
    listen_ports: Vec<u16>,
    /// The ports that the nodes advertise to their peers.
    advertised_ports: Vec<u16>,
    network: NodeNetwork,
}

/// The network between the nodes.
#[derive(Debug)]
enum NodeNetwork {
    /// Direct connections, which the test cannot cut.
    Plain,
    Links(Links),
    NetworkNamespaces(NetworkNamespaces),
}

impl Cluster {
    /// Starts a cluster of `count` nodes.
    #[track_caller]
    pub fn start(count: usize) -> Self {
        Self::prepare(count).start_all()
    }

    /// Starts a cluster with settings of the form `section.key=value` in addition to the config files.
    #[track_caller]
    pub fn start_with_settings(count: usize, settings: &[&str]) -> Self {
        Self::build(count, |_| NodeNetwork::Plain, settings).start_all()
    }

    /// Starts a cluster with links that can be cut.
    #[track_caller]
    pub fn start_with_links(count: usize) -> Self {
        Self::prepare_linked(count).start_all()
    }

    /// Like [`Self::start_with_links`], with additional settings of the form `section.key=value`.
    #[track_caller]
    pub fn with_links_and_settings(count: usize, settings: &[&str]) -> Self {
        Self::prepare_linked_with(count, settings).start_all()
    }

    /// Starts a cluster with a network namespace for each node.
    #[track_caller]
    pub fn start_in_namespaces(count: usize) -> Self {
        Self::prepare_in_namespaces(count, &[]).start_all()
    }

    /// Prepares a cluster with a network namespace for each node.
    pub fn prepare_in_namespaces(count: usize, settings: &[&str]) -> Self {
        Self::build(count, |_| NodeNetwork::NetworkNamespaces(NetworkNamespaces::new(count)), settings)
    }

    /// The network namespaces of the nodes. Panics if they have none.
    pub fn namespaces(&self) -> &NetworkNamespaces {
        match &self.network {
            NodeNetwork::NetworkNamespaces(namespaces) => namespaces,
            other => panic!("the nodes are not in namespaces: {other:?}"),
        }
    }

    /// Starts a cluster with another binary, which is used until [`Self::set_program`].
    #[track_caller]
    pub fn start_with_program(count: usize, program: Option<&str>) -> Self {
        let mut cluster = Self::prepare(count);
        cluster.set_program(program);
        cluster.start_all()
    }

    /// Starts three nodes with a bridge `hub` to this local port. `lines` are added to the bridge's table.
    #[track_caller]
    pub fn start_with_bridge(port: u16, topics: &str, lines: &str) -> Self {
        let cluster = Self::prepare(3);
        (0..3).for_each(|node| cluster.add_bridge(node, port, topics, lines));
        cluster.start_all()
    }

    /// Adds the bridge `hub` to the config file of a node.
    pub fn add_bridge(&self, node: usize, port: u16, topics: &str, lines: &str) {
        let hub = format!(
            "[bridges.hub]\naddress = \"mqtt://127.0.0.1:{port}\"\ntopics = {topics}\nretry_base = \"100ms\"\n\
             retry_cap = \"500ms\"\n{lines}"
        );
        self.append_config(node, &hub);
    }

    /// Appends lines to the config file of a node. Its last table is `[cluster]` until another one is appended.
    pub fn append_config(&self, node: usize, lines: &str) {
        let path = self.nodes[node].config_path();
        let config = std::fs::read_to_string(&path).expect("read the config");
        std::fs::write(&path, config + lines).expect("write the config");
    }

    /// Starts all nodes, and waits until they accept clients and the Raft groups have their voters.
    #[track_caller]
    pub fn start_all(mut self) -> Self {
        self.launch_all();
        self.wait_until_all_serving();
        self.wait_for_voters();
        self.wait_for_contact();
        self
    }

    /// Waits until each node has heard from all other nodes. Until then, a node reports its peers as down.
    #[track_caller]
    pub fn wait_for_contact(&self) {
        for node in 0..self.node_count() {
            wait_until("the node hears from all others", START_TIMEOUT, || {
                self.status(node)["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(|other| other["up"] == true))
            });
        }
    }

    /// Waits until each shard has three voters, or five in a cluster of at least five. Until then, the cluster may
    /// depend on a single node.
    #[track_caller]
    pub fn wait_for_voters(&self) {
        self.wait_for_voters_on(self.node_count());
    }

    /// Like [`Self::wait_for_voters`], for a cluster that has `count` members.
    #[track_caller]
    pub fn wait_for_voters_on(&self, count: usize) {
        if count < 3 {
            return;
        }
        wait_until("every shard has its voters", START_TIMEOUT, || {
            let status = self.status(0);
            let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
            let voters: u64 = nodes.iter().filter_map(|node| node["votes"].as_u64()).sum();
            let wanted = if count < 5 { 3 } else { 5 };
            status["shards"].as_u64().is_some_and(|shards| voters == shards * wanted)
        });
    }

    /// The leader of the control group, according to this node.
    pub fn control_group_leader(&self, node: usize) -> Option<usize> {
        let status = self.status(node);
        let nodes = status["nodes"].as_array()?;
        let name = nodes.iter().find(|entry| entry["id"] == status["control_leader"])?["name"].as_str()?;
        name.strip_prefix('n')?.parse::<usize>().ok()?.checked_sub(1)
    }

    /// The state of the cluster, according to this node.
    pub fn status(&self, node: usize) -> Value {
        self.ctl(node, &["cluster", "status"])
    }

    /// Runs `nightjar ctl` at a node, and returns its JSON output.
    pub fn ctl(&self, node: usize, arguments: &[&str]) -> Value {
        self.nodes[node].ctl_json(arguments)
    }

    /// Runs `nightjar ctl --json` at a node.
    pub fn ctl_output(&self, node: usize, arguments: &[&str]) -> Output {
        self.nodes[node].ctl_output(&[&["--json"], arguments].concat())
    }

    /// Whether `nightjar health` passes at a node.
    pub fn is_ready(&self, node: usize) -> bool {
        let health = nightjar().args(["health", "--data"]).arg(self.nodes[node].data()).output();
        health.expect("run a command").status.success()
    }

    /// Replaces a node that is down by one with an empty disk, using a command at node `asked`.
    #[track_caller]
    pub fn replace_node(&mut self, node: usize, asked: usize) {
        std::fs::remove_dir_all(self.nodes[node].data()).expect("its data");
        // Other nodes may have changed their ports since this config file was written.
        self.write_config(node);
        let name = format!("n{}", node + 1);
        wait_until("the node can be replaced", START_TIMEOUT, || {
            self.ctl_output(asked, &["cluster", "replace", &name]).status.success()
        });
        self.start_again(node);
        self.wait_for_voters();
    }

    /// Waits until one of these nodes has connected the bridge `hub`. Returns the node.
    #[track_caller]
    pub fn wait_for_bridge_owner(&self, nodes: &[usize]) -> usize {
        let mut found = None;
        wait_until("one runs the bridge", START_TIMEOUT, || {
            found = nodes.iter().find(|node| self.ctl(**node, &["bridge", "show", "hub"])["state"] == "connected");
            found.is_some()
        });
        *found.expect("the condition held")
    }

    /// Prepares a cluster without starting it.
    pub fn prepare(count: usize) -> Self {
        Self::build(count, |_| NodeNetwork::Plain, &[])
    }

    /// Prepares a cluster with links that can be cut.
    pub fn prepare_linked(count: usize) -> Self {
        Self::prepare_linked_with(count, &[])
    }

    /// Like [`Self::prepare_linked`], with additional settings of the form `section.key=value`.
    pub fn prepare_linked_with(count: usize, settings: &[&str]) -> Self {
        Self::build(count, |listen_ports| NodeNetwork::Links(Links::start_proxies(listen_ports)), settings)
    }

    /// Prepares a cluster with settings of the form `section.key=value` in addition to the config files.
    pub fn prepare_with_settings(count: usize, settings: &[&str]) -> Self {
        Self::build(count, |_| NodeNetwork::Plain, settings)
    }

    fn build(count: usize, net: impl FnOnce(&[u16]) -> NodeNetwork, settings: &[&str]) -> Self {
        let listen_ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let net = net(&listen_ports);
        // Tests that cut links wait for the end of the grace period.
        let grace_period = (!matches!(net, NodeNetwork::Plain)).then_some(SHORT_GRACE_PERIOD);
        let settings: Vec<&str> = grace_period.into_iter().chain(settings.iter().copied()).collect();
        let mut nodes: Vec<_> = (0..count).map(|_| Broker::prepare_with_config("", &settings)).collect();
        let advertised = match &net {
            NodeNetwork::Plain => listen_ports.clone(),
            NodeNetwork::Links(links) => links.proxy_ports(),
            NodeNetwork::NetworkNamespaces(namespaces) => {
                for (number, node) in nodes.iter_mut().enumerate() {
                    node.set_namespace(namespaces.name(number));
                    namespaces.forward_port(namespaces::node_ip_address(number), node.port());
                }
                listen_ports.clone()
            }
        };
        let cluster = Self { nodes, listen_ports, advertised_ports: advertised, network: net };
        (0..count).for_each(|node| cluster.write_config(node));
        cluster
    }

    /// Assigns new cluster ports to these nodes. They take effect after [`Self::write_config`] and a restart.
    pub fn move_to_other_ports(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.listen_ports[node] = free_port();
            self.advertised_ports[node] = match &self.network {
                NodeNetwork::Links(links) => links.open(node, self.listen_ports[node]),
                NodeNetwork::Plain | NodeNetwork::NetworkNamespaces(_) => self.listen_ports[node],
            };
        }
    }

    /// Writes the config file of a node of this cluster.
    pub fn write_config(&self, node: usize) {
        self.write_config_with_ports(
            node,
            self.listen_ports[node],
            self.advertised_ports[node],
            &self.advertised_ports,
        );
    }

    /// Like [`Self::write_config`], with explicit ports. `first` has the ports of the initial members.
    pub fn write_config_with_ports(&self, node: usize, listen_port: u16, advertised: u16, first: &[u16]) {
        let first = first.iter().enumerate().map(|(index, port)| format!("\"{}:{port}\"", self.ip_address(index)));
        let (first, own) = (first.collect::<Vec<_>>().join(", "), self.ip_address(node));
        self.nodes[node].configure(&format!(
            "[listeners.mqtt]\naddress = \"{own}:{{port}}\"\nanonymous = true\n[cluster]\nlisten = \
             \"{own}:{listen_port}\"\nadvertise = \"{own}:{advertised}\"\nnodes = [{first}]\nname = \"n{}\"\ninsecure = \
             true\n",
            node + 1
        ));
    }

    /// The IP address of a node.
    fn ip_address(&self, node: usize) -> String {
        match &self.network {
            NodeNetwork::Plain | NodeNetwork::Links(_) => "127.0.0.1".to_owned(),
            NodeNetwork::NetworkNamespaces(_) => namespaces::node_ip_address(node),
        }
    }

    /// Writes a standalone config file for a node.
    pub fn configure_standalone(&self, node: usize) {
        self.nodes[node].configure("[listeners.mqtt]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n");
    }

    /// Sets the binary for the next start of each node. `None` selects the binary under test.
    pub fn set_program(&mut self, program: Option<&str>) {
        self.nodes.iter_mut().for_each(|node| node.set_program(program));
    }

    /// The number of nodes.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// The indexes of all nodes except `node`.
    pub fn other_nodes(&self, node: usize) -> Vec<usize> {
        (0..self.node_count()).filter(|other| *other != node).collect()
    }

    /// The MQTT port of a node.
    pub fn mqtt_port(&self, node: usize) -> u16 {
        self.nodes[node].port()
    }

    /// The MQTT ports of all nodes.
    pub fn mqtt_ports(&self) -> Vec<u16> {
        self.nodes.iter().map(Broker::port).collect()
    }

    /// The port that other nodes use for this one.
    pub fn advertised_port(&self, node: usize) -> u16 {
        self.advertised_ports[node]
    }

    /// Sets the mode of the link from one node to another.
    pub fn set_link_mode(&self, from: usize, to: usize, mode: LinkMode) {
        match &self.network {
            NodeNetwork::Links(links) => links.set_mode(from, to, mode),
            NodeNetwork::NetworkNamespaces(namespaces) => namespaces.set_link_mode(from, to, mode),
            NodeNetwork::Plain => panic!("there is nothing between these nodes that can be cut"),
        }
    }

    /// Sets the mode of all links of a node, in both directions.
    pub fn set_links_of(&self, node: usize, mode: LinkMode) {
        for other in self.other_nodes(node) {
            self.set_link_mode(node, other, mode);
            self.set_link_mode(other, node, mode);
        }
    }

    /// Restores all links between nodes.
    pub fn restore_all_links(&self) {
        (0..self.node_count()).for_each(|node| self.set_links_of(node, LinkMode::Open));
    }

    /// Drops this percentage of packets between nodes, which must be in namespaces.
    pub fn set_packet_loss(&self, percent: u8) {
        self.namespaces().set_packet_loss(percent);
    }

    /// Starts a node and does not wait.
    pub fn launch(&mut self, node: usize) {
        self.nodes[node].launch();
        if let NodeNetwork::Links(links) = &self.network {
            links.set_pid(node, self.nodes[node].pid());
        }
    }

    /// Starts all nodes and does not wait.
    pub fn launch_all(&mut self) {
        (0..self.node_count()).for_each(|node| self.launch(node));
    }

    /// Waits until a node accepts a client.
    #[track_caller]
    pub fn wait_until_serving(&mut self, node: usize) {
        let broker = &mut self.nodes[node];
        let connect = Connect::v5(&format!("probe-{}", free_port()));
        wait_until("the node serves", START_TIMEOUT, || {
            assert!(broker.is_running(), "the node ended");
            let probe = connect.try_open(broker.port(), secs(5));
            probe.map(Client::disconnect).is_some()
        });
    }

    /// Waits until each node accepts a client.
    #[track_caller]
    pub fn wait_until_all_serving(&mut self) {
        (0..self.node_count()).for_each(|node| self.wait_until_serving(node));
    }

    /// Starts a node and waits until it is ready.
    #[track_caller]
    pub fn start_again(&mut self, node: usize) {
        self.launch(node);
        self.wait_until_serving(node);
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    /// Sends SIGTERM to a node, and asserts that it exits with code 0.
    #[track_caller]
    pub fn terminate(&mut self, node: usize) {
        self.nodes[node].terminate();
    }

    /// Terminates several nodes at the same time.
    #[track_caller]
    pub fn terminate_together(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.nodes[*node].signal_term());
        for node in nodes {
            let status = self.nodes[*node].wait_exit(secs(30));
            assert_eq!(status.code(), Some(0), "exit after SIGTERM: {status}");
        }
    }

    /// Waits for a node's process to exit.
    #[track_caller]
    pub fn wait_exit(&mut self, node: usize) -> ExitStatus {
        self.nodes[node].wait_exit(START_TIMEOUT)
    }

    /// Whether the node's process is running.
    pub fn is_running(&mut self, node: usize) -> bool {
        self.nodes[node].is_running()
    }

    /// Suspends a node with SIGSTOP.
    pub fn pause(&self, node: usize) {
        self.nodes[node].pause();
    }

    /// Resumes a paused node with SIGCONT.
    pub fn resume(&self, node: usize) {
        self.nodes[node].resume();
    }

    /// Connects as soon as the node accepts this client. After a node failure, that may require an election.
    #[track_caller]
    pub fn connect_client(&self, node: usize, connect: &Connect) -> Client {
        let mut client = None;
        wait_until("the node accepts the client", START_TIMEOUT, || {
            client = connect.try_open(self.mqtt_port(node), secs(10));
            client.is_some()
        });
        client.expect("the condition held")
    }
}

impl Index<usize> for Cluster {
    type Output = Broker;

    fn index(&self, node: usize) -> &Broker {
        &self.nodes[node]
    }
}

/// Writes a wrapper script that runs the binary under test through this shell command. Returns the script's path.
pub fn write_wrapper_script(folder: &Path, command: &str) -> String {
    let path = folder.join("program");
    std::fs::write(&path, format!("#!/bin/sh\nexec {command} {} \"$@\"\n", program())).expect("write the program");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("set the mode");
    path.to_str().expect("a temporary path is UTF-8").to_owned()
}
