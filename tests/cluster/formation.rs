//! Cluster formation and membership.

use crate::cluster::write_wrapper_script;
use crate::support::{Connect, WAIT_TIMEOUT, missing, wait_until};
use crate::{
    Cluster, RetryingPublisher, connect_subscriber, create_offline_session, expect_in_order, wait_for_payload,
};
use std::process::Command;

fn count_cluster_formations(cluster: &Cluster) -> usize {
    (0..cluster.node_count()).map(|node| cluster[node].log().matches("founding the cluster").count()).sum()
}

#[test]
fn nodes_form_one_cluster_in_any_order_and_rejoin_it() {
    let mut cluster = Cluster::prepare(3);
    cluster.launch(2);
    cluster[2].wait_log(&["waiting for the initial members", "1 of 3"]);
    cluster.launch(0);
    cluster[0].wait_log(&["waiting for the initial members", "2 of 3"]);
    let early = Connect::v5("early").try_open(cluster.mqtt_port(0), crate::ms(300));
    assert!(early.is_none(), "nobody is served before all first members are there");
    cluster.launch(1);
    cluster.wait_until_all_serving();
    assert_eq!(count_cluster_formations(&cluster), 1);
    let connect = Connect::v311("theirs").persistent();
    create_offline_session(&cluster, 0, &connect, "t");
    RetryingPublisher::for_port(cluster.mqtt_port(1), "pen").publish("t", "kept", 1);
    for order in [[0, 1, 2], [1, 2, 0]] {
        cluster.terminate_together(&[2, 0, 1]);
        for node in order {
            cluster.launch(node);
        }
        cluster.wait_until_all_serving();
        assert_eq!(count_cluster_formations(&cluster), 1, "it was founded once and for all");
    }
    let mut client = connect.open(&cluster[2]);
    assert!(client.session_present);
    client.expect_payload("kept");
}

/// Gives the nodes a private `/etc/hosts` with this text.
pub(crate) fn use_hosts_file(cluster: &mut Cluster, text: &str) {
    let hosts = cluster[0].scratch().join("hosts");
    std::fs::write(&hosts, text).unwrap();
    let with_hosts_file =
        |what| format!("unshare -rm sh -c 'mount --bind {} /etc/hosts && exec {what}' -", hosts.display());
    if !Command::new("sh").args(["-c", &with_hosts_file("true")]).status().is_ok_and(|status| status.success()) {
        missing("namespaces, for names that only the nodes know");
    }
    let program = write_wrapper_script(cluster[0].scratch(), &with_hosts_file("\"$@\""));
    cluster.set_program(Some(&program));
}

#[test]
fn a_dns_name_can_list_the_initial_members() {
    let mut cluster = Cluster::prepare(3);
    let listen_port = cluster.advertised_port(0);
    let addresses = (1..=3).map(|node| format!("127.0.0.{node} nodes.test\n"));
    use_hosts_file(&mut cluster, &addresses.collect::<String>());
    for node in 0..3 {
        cluster[node].configure(&format!(
            "[listeners.mqtt]\naddress = \"127.0.0.1:{{port}}\"\nanonymous = true\n[cluster]\nlisten = \
             \"127.0.0.{}:{listen_port}\"\ndns = \"nodes.test:{listen_port}\"\nmembers = 3\ninsecure = true\n",
            node + 1
        ));
    }
    cluster.launch_all();
    cluster.wait_until_all_serving();
    assert_eq!(count_cluster_formations(&cluster), 1);
    let mut reader = connect_subscriber(&cluster, 2, &Connect::v5("reads"), "t");
    cluster[0].v5("publishes").publish("t", "one cluster", 1);
    reader.expect_payload("one cluster");
}

#[test]
fn the_sys_tree_shows_the_nodes() {
    let mut cluster = Cluster::start_with_settings(3, &["sys.interval=1s"]);
    let mut reader = ["nodes", "up"].map(|name| {
        connect_subscriber(&cluster, 0, &Connect::v5(&format!("reads {name}")), &format!("$SYS/broker/cluster/{name}"))
    });
    reader.iter_mut().for_each(|client| drop(wait_for_payload(client, "3")));
    wait_until("each shard is led by one node", WAIT_TIMEOUT, || {
        let led = |node| {
            let mut client =
                connect_subscriber(&cluster, node, &Connect::v5("reads what is led"), "$SYS/broker/cluster/leads");
            client.expect_publish().text().parse::<u64>().unwrap()
        };
        (0..3).map(led).sum::<u64>() == 3
    });
    cluster.kill(2);
    let [_, up] = &mut reader;
    wait_for_payload(up, "2");
}

#[test]
fn a_rolling_restart_loses_nothing() {
    let mut cluster = Cluster::start(3);
    let connect = Connect::v5("theirs").persistent();
    create_offline_session(&cluster, 0, &connect, "t");
    let mut publishers: Vec<RetryingPublisher> =
        (0..3).map(|node| RetryingPublisher::for_port(cluster.mqtt_port(node), &format!("pen {node}"))).collect();
    let mut wanted = Vec::new();
    for node in 0..3 {
        if node == 1 {
            cluster.kill(node)
        } else {
            cluster.terminate(node)
        }
        for other in cluster.other_nodes(node) {
            for qos in 1..=2 {
                wanted.push(format!("{other} without {node} at {qos}"));
                publishers[other].publish("t", wanted.last().unwrap(), qos);
            }
        }
        cluster.start_again(node);
        wanted.push(format!("{node} again"));
        publishers[node].publish("t", wanted.last().unwrap(), 1);
    }
    let mut client = connect.open(&cluster[1]);
    assert!(client.session_present);
    expect_in_order(&mut client, &wanted);
}

#[test]
fn a_node_of_another_cluster_is_rejected() {
    let (mut cluster, mut other) = (Cluster::start(3), Cluster::start(1));
    // The foreign node takes the address of one of the three nodes.
    cluster.terminate(2);
    other.terminate(0);
    let listen_port = cluster.advertised_port(2);
    other.write_config_with_ports(0, listen_port, listen_port, &[listen_port]);
    other.start_again(0);
    let has_rejection = |log: &str| log.contains("the peer belongs to cluster");
    wait_until("one of them says so", WAIT_TIMEOUT, || {
        has_rejection(&cluster[0].log()) || has_rejection(&cluster[1].log()) || has_rejection(&other[0].log())
    });
    let mut here = connect_subscriber(&cluster, 0, &Connect::v5("here"), "t");
    let mut there = connect_subscriber(&other, 0, &Connect::v5("there"), "t");
    cluster[1].v5("publishes").publish("t", "ours", 1);
    other[0].v5("publishes").publish("t", "theirs", 1);
    here.expect_payload("ours");
    there.expect_payload("theirs");
    here.expect_nothing();
    there.expect_nothing();
    other.kill(0);
    cluster.start_again(2);
    cluster[2].v5("publishes").publish("t", "all three again", 1);
    here.expect_payload("all three again");
}

#[test]
fn a_cluster_port_that_is_in_use_is_named_in_the_error() {
    let cluster = Cluster::prepare(3);
    let address = format!("127.0.0.1:{}", cluster.advertised_port(0));
    let _taken = std::net::TcpListener::bind(&address).unwrap();
    let done = cluster[0].command().output().unwrap();
    assert_eq!(done.status.code(), Some(1), "{done:?}");
    let error = format!("cannot start: cannot listen on {address} (cluster.listen): Address already in use");
    assert!(String::from_utf8_lossy(&done.stderr).contains(&error), "{done:?}");
}
