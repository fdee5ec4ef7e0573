//! A network namespace for each node, joined by a Linux bridge. The kernel drops or rejects individual packets between
//! nodes, as on a real network.
//!
//! ```text
//! clients ─► 127.0.0.1:port ─► forwarded ─► bridge ─┬─► node 0, 10.83.7.1, in a namespace with rules of its own
//!                                                   ├─► node 1, 10.83.7.2
//!                                                   └─► …
//! ```
//! The bridge has a namespace of its own, so the host gets no route to these addresses. Such a route would conflict
//! with other tests, and would outlive a test that is killed.
//!
//! This requires root, iproute2 and nftables.

use crate::links::LinkMode;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::{Write as _, copy};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::process::{Command, Stdio};
use std::sync::Mutex;

/// Network namespaces and the bridge between them. Removed when dropped.
#[derive(Debug)]
pub struct NetworkNamespaces {
    node_count: usize,
    filter_rules: Mutex<PacketFilterRules>,
}

#[derive(Debug)]
struct PacketFilterRules {
    /// The mode of each link, indexed by receiver and sender.
    link_modes: Vec<Vec<LinkMode>>,
    /// The percentage of packets that is lost between any two nodes.
    loss_percent: u8,
}

impl NetworkNamespaces {
    /// Creates this many namespaces.
    pub fn new(count: usize) -> Self {
        let rules =
            Mutex::new(PacketFilterRules { link_modes: vec![vec![LinkMode::Open; count]; count], loss_percent: 0 });
        let namespaces = Self { node_count: count, filter_rules: rules };
        namespaces.remove();
        let bridge = namespaces.bridge_namespace();
        run_ip_command(&format!("netns add {bridge}"));
        run_ip_command(&format!("-n {bridge} link add switch type bridge"));
        run_ip_command(&format!("-n {bridge} addr add 10.83.7.254/24 dev switch"));
        run_ip_command(&format!("-n {bridge} link set switch up"));
        for node in 0..count {
            let (namespace, address) = (namespaces.name(node), node_ip_address(node));
            run_ip_command(&format!("netns add {namespace}"));
            run_ip_command(&format!("-n {bridge} link add cable{node} type veth peer name eth0 netns {namespace}"));
            run_ip_command(&format!("-n {bridge} link set cable{node} master switch up"));
            run_ip_command(&format!("-n {namespace} addr add {address}/24 dev eth0"));
            run_ip_command(&format!("-n {namespace} link set eth0 up"));
            run_ip_command(&format!("-n {namespace} link set lo up"));
        }
        namespaces
    }

    /// The namespace of a node.
    pub fn name(&self, node: usize) -> String {
        format!("nj{}n{node}", std::process::id())
    }

    fn bridge_namespace(&self) -> String {
        format!("nj{}b", std::process::id())
    }

    fn remove(&self) {
        for namespace in (0..self.node_count).map(|node| self.name(node)).chain([self.bridge_namespace()]) {
            // The namespace may not exist.
            let _ = Command::new("ip").args(["netns", "del", &namespace]).stderr(Stdio::null()).status();
        }
    }

    /// Forwards connections to this loopback port to the same port at `address`, until the test ends.
    pub fn forward_port(&self, address: String, port: u16) {
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a port");
        let bridge = File::open(format!("/run/netns/{}", self.bridge_namespace())).expect("the bridge's namespace");
        std::thread::spawn(move || {
            // The listener stays on the host. The threads that connect to `address` inherit the new namespace.
            move_into_link_name_space(bridge.as_fd(), Some(LinkNameSpaceType::Network)).expect("enter the namespace");
            for client in listener.incoming().flatten() {
                let address = address.clone();
                std::thread::spawn(move || {
                    if let Ok(broker) = TcpStream::connect((address, port)) {
                        relay_connection(&client, &broker);
                    }
                });
            }
        });
    }

    /// Sets the mode for everything that one node sends to another.
    pub fn set_link_mode(&self, from: usize, to: usize, mode: LinkMode) {
        let mut rules = self.filter_rules.lock().expect("the mutex is not poisoned");
        rules.link_modes[to][from] = mode;
        self.apply_rules(to, &rules);
    }

    /// Connects or disconnects the network cable of a node.
    pub fn set_cable_connected(&self, node: usize, is_connected: bool) {
        let state = if is_connected { "up" } else { "down" };
        run_ip_command(&format!("-n {} link set cable{node} {state}", self.bridge_namespace()));
    }

    /// Drops this percentage of packets between nodes.
    pub fn set_packet_loss(&self, percent: u8) {
        let mut rules = self.filter_rules.lock().expect("the mutex is not poisoned");
        rules.loss_percent = percent;
        (0..self.node_count).for_each(|node| self.apply_rules(node, &rules));
    }

    /// Replaces the packet filter of a node.
    fn apply_rules(&self, node: usize, rules: &PacketFilterRules) {
        let mut text =
            "table inet nightjar {}\nflush table inet nightjar\ntable inet nightjar {\nchain in {\ntype filter hook \
                        input priority 0; policy accept;\n"
                .to_owned();
        for (other, mode) in rules.link_modes[node].iter().enumerate().filter(|(other, _)| *other != node) {
            let what = match mode {
                LinkMode::Closed => "meta l4proto tcp reject with tcp reset".to_owned(),
                LinkMode::Refused => "tcp flags syn / syn,ack reject with tcp reset".to_owned(),
                LinkMode::Silent => "drop".to_owned(),
                LinkMode::Open if rules.loss_percent > 0 => {
                    format!("numgen random mod 100 < {} drop", rules.loss_percent)
                }
                LinkMode::Open => continue,
                LinkMode::Slow => panic!("only links have the mode {mode:?}"),
            };
            text.push_str(&format!("ip saddr {} {what}\n", node_ip_address(other)));
        }
        text.push_str("}\n}\n");
        let mut nft = Command::new("ip");
        nft.args(["netns", "exec", &self.name(node), "nft", "-f", "-"]).stdin(Stdio::piped());
        let mut nft = nft.spawn().expect("nftables");
        nft.stdin.take().expect("a pipe").write_all(text.as_bytes()).expect("tell the rules");
        assert!(nft.wait().expect("nftables").success(), "{text}");
    }
}

impl Drop for NetworkNamespaces {
    fn drop(&mut self) {
        self.remove();
    }
}

/// The address of a node.
pub fn node_ip_address(node: usize) -> String {
    format!("10.83.7.{}", node + 1)
}

fn relay_connection(client: &TcpStream, broker: &TcpStream) {
    let pass = |mut from: &TcpStream, mut to: &TcpStream| {
        // Closes the other side too, also after an error.
        let _ = copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
        let _ = from.shutdown(Shutdown::Both);
    };
    [client, broker].iter().for_each(|stream| drop(stream.set_nodelay(true)));
    std::thread::scope(|scope| {
        scope.spawn(|| pass(client, broker));
        pass(broker, client);
    });
}

#[track_caller]
fn run_ip_command(arguments: &str) {
    let done = Command::new("ip").args(arguments.split(' ')).status().expect("iproute2");
    assert!(done.success(), "ip {arguments}: this takes root");
}
