//! Nodes whose host names resolve to the addresses that they had before a restart.

use crate::formation::use_hosts_file;
use crate::{Cluster, RetryingPublisher};
use std::net::TcpListener;

/// The address to which every node's name resolves.
const RESOLVED_IP: &str = "127.0.0.2";
/// The source address of all loopback connections.
const SOURCE_IP: &str = "127.0.0.1";

fn configure(cluster: &Cluster, node: usize, ip: &str) {
    let names = [0, 1, 2].map(|node| format!("n{node}.test:{}", cluster.advertised_port(node)));
    cluster[node].configure(&format!(
        "[listeners.mqtt]\naddress = \"127.0.0.1:{{port}}\"\nanonymous = true\n[cluster]\nlisten = \"{ip}:{}\"\n\
         advertise = \"{}\"\nnodes = {names:?}\nname = \"n{node}\"\n\
         secret = \"5f1c9a7e03b8d246e9a07c3b51f8d624a0e7b93c18d5f246\"\n",
        cluster.advertised_port(node),
        names[node]
    ));
}

fn start_with_names() -> Cluster {
    let mut cluster = Cluster::prepare(3);
    use_hosts_file(&mut cluster, &format!("{RESOLVED_IP} n0.test n1.test n2.test\n"));
    (0..3).for_each(|node| configure(&cluster, node, RESOLVED_IP));
    cluster.start_all()
}

/// Opens a node's cluster port at another address, where connections get no answer.
fn silent_listener(cluster: &Cluster, node: usize, ip: &str) -> TcpListener {
    TcpListener::bind((ip, cluster.advertised_port(node))).unwrap()
}

fn rejoin(cluster: &mut Cluster, node: usize) {
    cluster.start_again(node);
    cluster.wait_for_contact();
    RetryingPublisher::for_port(cluster.mqtt_port(node), "pen").publish("t", "back", 1);
}

#[test]
fn all_nodes_move_in_turn_while_their_names_resolve_to_the_old_addresses() {
    let mut cluster = start_with_names();
    let mut old_addresses = Vec::new();
    for node in 0..3 {
        cluster.terminate(node);
        // The first node's old address refuses connections instead.
        old_addresses.extend((node > 0).then(|| silent_listener(&cluster, node, RESOLVED_IP)));
        configure(&cluster, node, SOURCE_IP);
        rejoin(&mut cluster, node);
    }
}

#[test]
fn a_node_behind_nat_is_reached_by_its_name() {
    let mut cluster = start_with_names();
    let _gateways = [0, 1].map(|node| silent_listener(&cluster, node, SOURCE_IP));
    for node in 1..3 {
        cluster.terminate(node);
        std::fs::write(cluster[node].data().join("peer-addresses"), "a corrupt cache is ignored").unwrap();
        rejoin(&mut cluster, node);
    }
}
