//! Standalone brokers become the nodes of a cluster.

use crate::support::command::nightjar;
use crate::support::{Connect, Publish, WAIT_TIMEOUT, wait_until};
use crate::{Cluster, RetryingPublisher, create_offline_session, read_payloads};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

#[test]
fn a_new_cluster_keeps_the_data_of_its_first_node() {
    let mut cluster = Cluster::prepare(3);
    cluster.configure_standalone(1);
    cluster.start_again(1);
    let sessions = [Connect::v5("five").persistent(), Connect::v311("four").persistent()];
    for connect in &sessions {
        create_offline_session(&cluster, 1, connect, "q/#");
    }
    let wanted: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    {
        let mut client = cluster[1].v5("publishes");
        for (number, text) in wanted.iter().enumerate() {
            client.publish("q/x", text, 1 + number as u8 % 2);
        }
        client.retain("kept/1", "one", 1);
        client.retain("kept/2", "two", 2);
    }
    // Leave the exchange of a QoS 2 message incomplete.
    let half = Connect::v5("half").persistent().manual();
    let mut client = half.open(&cluster[1]);
    let message = Publish::new("q/half", "half way").qos(2).id(77);
    client.send_publish(message.clone());
    assert_eq!(client.wait_ack(crate::support::wire::PUBREC, 77), 0);
    client.fin();
    cluster.terminate(1);
    cluster.write_config(1);
    cluster.launch_all();
    cluster.wait_until_all_serving();
    for node in 0..3 {
        let mut client = cluster[node].v5(&format!("reads {node}"));
        client.subscribe("kept/+", 1);
        let mut kept = read_payloads(&mut client, 2);
        kept.sort();
        assert_eq!(kept, ["one", "two"]);
    }
    // The exchange continues at a node that has just joined.
    let mut client = half.open(&cluster[2]);
    assert!(client.session_present);
    client.send_publish(message.dup());
    assert_eq!(client.wait_ack(crate::support::wire::PUBREC, 77), 0);
    client.ack(crate::support::wire::PUBREL, 77);
    assert_eq!(client.wait_ack(crate::support::wire::PUBCOMP, 77), 0);
    client.disconnect();
    RetryingPublisher::for_port(cluster.mqtt_port(2), "pen").publish("q/x", "of the cluster", 1);
    for (connect, node) in sessions.iter().zip([0, 2]) {
        let mut client = connect.open(&cluster[node]);
        assert!(client.session_present);
        assert_eq!(read_payloads(&mut client, wanted.len()), wanted);
        client.expect_payload("half way");
        client.expect_payload("of the cluster");
        client.expect_nothing();
    }
}

/// The Debian package starts a standalone broker on every host, before the operator configures the cluster.
#[test]
fn unused_standalone_brokers_form_a_cluster_and_keep_their_audit_logs() {
    let mut cluster = Cluster::prepare(3);
    for node in 0..3 {
        cluster.configure_standalone(node);
        cluster.start_again(node);
        assert!(cluster[node].v5("probe").publish("unused", "x", 1) < 0x80);
        assert!(cluster.ctl_output(node, &["reload"]).status.success());
        wait_until("the reload is in the audit log", WAIT_TIMEOUT, || has_audited_reload(&cluster, node));
    }
    cluster.terminate_together(&[0, 1]);
    cluster.kill(2);
    // The node that was killed is also interrupted while it moves its store aside.
    let data = cluster[2].data();
    fs::create_dir(data.join("standalone.new")).unwrap();
    fs::rename(data.join("sled"), data.join("standalone.new/sled")).unwrap();
    (0..3).for_each(|node| cluster.write_config(node));
    cluster.launch_all();
    cluster.wait_until_all_serving();
    RetryingPublisher::for_port(cluster.mqtt_port(2), "pen").publish("q/x", "of the cluster", 1);
    assert!(!has_audited_reload(&cluster, 0));

    cluster.terminate_together(&[0, 1, 2]);
    for node in [0, 2] {
        let data = cluster[node].data();
        let former = data.with_extension("former");
        fs::rename(&data, &former).unwrap();
        fs::rename(former.join("standalone-1"), &data).unwrap();
        fs::remove_dir_all(former).unwrap();
        cluster.configure_standalone(node);
        cluster.start_again(node);
        assert!(has_audited_reload(&cluster, node), "node {node}");
    }
}

#[test]
fn a_store_that_was_moved_aside_is_restricted_to_its_owner() {
    let mut cluster = Cluster::prepare(1);
    let directories = ["standalone-1", "standalone-notes"].map(|name| cluster[0].data().join(name));
    for directory in &directories {
        fs::create_dir_all(directory).unwrap();
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
    }
    cluster.start_again(0);
    assert_eq!(directories.map(|directory| directory.metadata().unwrap().permissions().mode() & 0o777), [0o700, 0o755]);
}

fn has_audited_reload(cluster: &Cluster, node: usize) -> bool {
    cluster.ctl(node, &["audit"]).to_string().contains("reload")
}

#[test]
fn a_standalone_store_with_any_kind_of_data_stays_in_place() {
    fn check(kind: &str, store_data: impl FnOnce(&Cluster)) {
        let mut cluster = Cluster::prepare(1);
        cluster.configure_standalone(0);
        cluster.append_config(0, "[mqtt]\ndelayed_publish = true\n");
        cluster.start_again(0);
        store_data(&cluster);
        cluster.kill(0);
        cluster.write_config(0);
        cluster.start_again(0);
        assert!(!cluster[0].data().join("standalone-1").exists(), "{kind}");
    }
    check("session", |cluster| create_offline_session(cluster, 0, &Connect::v5("s").persistent(), "q/#"));
    check("retained message", |cluster| assert!(cluster[0].v5("p").retain("kept", "x", 1) < 0x80));
    check("delayed message", |cluster| assert!(cluster[0].v5("p").publish("$delayed/3600/q", "x", 1) < 0x80));
    for command in ["api-key add deploy --role viewer", "role add device", "stream set office --topic office/#"] {
        let arguments: Vec<&str> = command.split(' ').collect();
        check(command, |cluster| assert!(cluster.ctl_output(0, &arguments).status.success(), "{command}"));
    }
}

#[test]
fn two_nodes_with_standalone_data_form_a_cluster_after_one_quarantines_it() {
    let mut cluster = Cluster::prepare(3);
    for node in 0..2 {
        cluster.configure_standalone(node);
        cluster.start_again(node);
        cluster[node].v5("p").retain("kept", format!("node {node}"), 1);
        cluster.terminate(node);
        cluster.write_config(node);
    }
    cluster.launch_all();
    wait_until("a node with data exits", WAIT_TIMEOUT, || (0..2).any(|node| !cluster.is_running(node)));
    let exited = usize::from(cluster.is_running(0));
    let other = 1 - exited;
    let conflict = format!("both this node and 127.0.0.1:{}", cluster.advertised_port(other));
    cluster[exited].wait_log(&[&conflict, "nightjar store quarantine --yes --data"]);
    // The other node may have found the conflict too.
    (0..2).for_each(|node| cluster.kill(node));
    let mut quarantine = nightjar();
    quarantine.args(["store", "quarantine", "--yes", "--data"]).arg(cluster[exited].data());
    assert!(quarantine.output().unwrap().status.success());
    (0..2).for_each(|node| cluster.launch(node));
    cluster.wait_until_all_serving();
    let mut client = cluster[exited].v5("reads");
    client.subscribe("kept", 1);
    client.expect_payload(format!("node {other}"));
}
