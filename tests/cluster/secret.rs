//! Clusters whose nodes authenticate each other with a shared secret.

use crate::cluster::Cluster;
use crate::support::broker::{free_port, program};
use crate::support::command::nightjar;
use crate::support::{Connect, ms, secs, wait_until};
use crate::{connect_subscriber, wait_for_payload};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

const OLD_SECRET: &str = "a9aef4d861b6d7c24efc9eca24d92945a4cee5d6813a958f1fb330fae7938bbe";
const NEW_SECRET: &str = "83a7a7bf836321c6335d11d2c63018d0dd6b5aa3bda9ff0c9de3886f4f5542ca";

const SECRET_FILE_SETTING: &str = "secret_file = \"{folder}/secret\"";
const CERTIFICATE_SETTINGS: &str =
    "ca = \"{folder}/cluster-ca.pem\"\ncertificate = \"{folder}/localhost.pem\"\nkey = \"{folder}/localhost.key\"";
const LOADED_LOG_LINE: &str = "loaded changed credential files";
const UNKNOWN_SECRET_ERROR: &str =
    "the peer uses a cluster secret that this node does not have: give every node the same";

/// Prepares nodes that have the secret `OLD_SECRET`, without starting them.
fn prepare_with_secret(count: usize) -> Cluster {
    let cluster = Cluster::prepare_with_settings(count, &["store.shards=1"]);
    for node in 0..count {
        cluster[node].write("secret", OLD_SECRET);
        write_security_config(&cluster, node, SECRET_FILE_SETTING);
    }
    cluster
}

/// Writes the config file of a node with these lines in place of `insecure`.
fn write_security_config(cluster: &Cluster, node: usize, lines: &str) {
    cluster.write_config(node);
    edit_config(cluster, node, |config| config.replace("insecure = true", lines));
}

fn edit_config(cluster: &Cluster, node: usize, edit: impl FnOnce(String) -> String) {
    cluster[node].configure(&edit(fs::read_to_string(cluster[node].config_path()).unwrap()));
}

/// Configures these nodes with certificates of one CA.
fn use_certificates(cluster: &Cluster, nodes: &[usize]) {
    let directory = tempfile::tempdir().unwrap();
    let mut command = nightjar();
    assert!(
        command.args(["cert", "dev", "--node", "localhost"]).arg(directory.path()).output().unwrap().status.success()
    );
    for &node in nodes {
        for name in ["cluster-ca.pem", "localhost.pem", "localhost.key"] {
            cluster[node].write(name, &fs::read_to_string(directory.path().join(name)).unwrap());
        }
        write_security_config(cluster, node, CERTIFICATE_SETTINGS);
    }
}

/// Changes the secret file of a running node, and waits until the node has loaded it.
#[track_caller]
fn set_secrets(cluster: &Cluster, node: usize, secrets: &[&str]) {
    set_secrets_together(cluster, &[node], secrets);
}

/// Like [`set_secrets`], for several nodes at once.
#[track_caller]
fn set_secrets_together(cluster: &Cluster, nodes: &[usize], secrets: &[&str]) {
    let loads = |node: &usize| cluster[*node].log().matches(LOADED_LOG_LINE).count();
    let before: Vec<usize> = nodes.iter().map(loads).collect();
    nodes.iter().for_each(|node| cluster[*node].write("secret", &secrets.join("\n")));
    for (node, before) in nodes.iter().zip(before) {
        wait_until("the node loads the file", secs(30), || loads(node) > before);
    }
}

fn alerts_as_text(cluster: &Cluster, node: usize) -> String {
    cluster.ctl(node, &["alerts"]).to_string()
}

#[track_caller]
fn wait_for_alert(cluster: &Cluster, node: usize, parts: &[&str]) {
    wait_until(&format!("an alert with {parts:?}"), secs(60), || {
        std::thread::sleep(ms(100));
        let alerts = alerts_as_text(cluster, node);
        parts.iter().all(|part| alerts.contains(part))
    });
}

#[track_caller]
fn assert_no_secret_is_shown(cluster: &Cluster) {
    for node in 0..cluster.node_count() {
        let shown =
            [cluster[node].log(), alerts_as_text(cluster, node), cluster.ctl(node, &["config"]).to_string()].concat();
        assert!(
            shown.contains("secret_file") && !shown.contains(&OLD_SECRET[..12]) && !shown.contains(&NEW_SECRET[..12]),
            "{shown}"
        );
    }
}

#[test]
fn the_secret_is_rotated_while_clients_stay_connected() {
    let mut cluster = prepare_with_secret(3).start_all();
    let mut receiver = connect_subscriber(&cluster, 2, &Connect::v5("receiver").persistent(), "steps");
    let mut sender = Connect::v5("sender").open(&cluster[0]);
    for (step, secrets) in
        [&[OLD_SECRET, NEW_SECRET][..], &[NEW_SECRET, OLD_SECRET], &[NEW_SECRET]].into_iter().enumerate()
    {
        for node in 0..3 {
            set_secrets(&cluster, node, secrets);
            let payload = format!("{step}.{node}");
            assert_eq!(sender.publish("steps", &payload, 1), 0);
            wait_for_payload(&mut receiver, &payload);
        }
    }
    for node in 0..3 {
        let (log, alerts) = (cluster[node].log(), alerts_as_text(&cluster, node));
        assert!(!log.contains("the peer does not have") && !log.contains(UNKNOWN_SECRET_ERROR), "{log}");
        assert!(!log.contains("certificate") && !alerts.contains("certificate_expir"), "{log}\n{alerts}");
    }
    cluster.terminate(1);
    cluster.start_again(1);
    assert_no_secret_is_shown(&cluster);
}

#[test]
fn a_node_that_keeps_a_removed_secret_is_disconnected_until_it_has_the_new_one() {
    let cluster = prepare_with_secret(3).start_all();
    set_secrets_together(&cluster, &[0, 1, 2], &[OLD_SECRET, NEW_SECRET]);
    set_secrets_together(&cluster, &[0, 1], &[NEW_SECRET, OLD_SECRET]);
    set_secrets_together(&cluster, &[0, 1], &[NEW_SECRET]);
    cluster[0].wait_log(&["cannot connect to another node", UNKNOWN_SECRET_ERROR]);
    cluster[0].wait_log(&["rejected a connection on the cluster port", UNKNOWN_SECRET_ERROR]);
    wait_for_alert(&cluster, 0, &["node_refused", UNKNOWN_SECRET_ERROR, "n3 does not answer"]);
    wait_for_alert(&cluster, 2, &["node_refused", "the peer does not have the cluster secret that this node uses"]);
    assert_no_secret_is_shown(&cluster);

    set_secrets(&cluster, 2, &[NEW_SECRET]);
    assert_eq!(cluster.connect_client(2, &Connect::v5("back")).retain("kept", "hello", 1), 0);
    wait_until("the alerts end", secs(60), || {
        (0..3).all(|node| !alerts_as_text(&cluster, node).contains("node_refused"))
    });
}

#[test]
fn an_invalid_file_leaves_the_previous_secret_in_use() {
    let mut cluster = prepare_with_secret(2).start_all();
    cluster[0].write("secret", &NEW_SECRET[..20]);
    wait_for_alert(&cluster, 0, &["credentials_stale", "the secret in line 1 has 20 characters"]);
    assert!(cluster[0].reload().contains("not reloaded"));
    cluster.terminate(1);
    cluster.start_again(1);
    assert_no_secret_is_shown(&cluster);
}

#[test]
fn new_nodes_with_different_secrets_report_it_and_form_after_the_fix() {
    let mut cluster = prepare_with_secret(2);
    cluster[1].write("secret", NEW_SECRET);
    cluster.launch_all();
    for node in 0..2 {
        wait_for_alert(&cluster, node, &[UNKNOWN_SECRET_ERROR, "cluster.secret_file or cluster.secret"]);
        cluster[node].wait_log(&[UNKNOWN_SECRET_ERROR]);
    }
    set_secrets(&cluster, 1, &[OLD_SECRET]);
    cluster.wait_until_all_serving();
}

#[test]
fn a_node_with_a_secret_and_a_node_without_one_report_it() {
    let mut cluster = prepare_with_secret(2);
    use_certificates(&cluster, &[1]);
    cluster.launch_all();
    for (node, cause) in [
        (0, "this node uses a cluster secret, but the peer uses certificates"),
        (1, "the peer uses a cluster secret, but this node uses certificates"),
    ] {
        wait_for_alert(&cluster, node, &[cause]);
        cluster[node].wait_log(&["rejected a connection on the cluster port", cause]);
    }
    cluster.kill(1);
    cluster.write_config(1);
    cluster.launch(1);
    wait_for_alert(&cluster, 0, &["this node uses a cluster secret, but the peer does not use TLS"]);
}

#[test]
fn a_cluster_moves_from_certificates_to_a_secret_with_a_reload() {
    let cluster = prepare_with_secret(3);
    use_certificates(&cluster, &[0, 1, 2]);
    let mut cluster = cluster.start_all();
    let mut receiver = connect_subscriber(&cluster, 2, &Connect::v5("receiver").persistent(), "steps");
    let mut sender = Connect::v5("sender").open(&cluster[0]);
    for node in 0..3 {
        write_security_config(&cluster, node, SECRET_FILE_SETTING);
        let result = cluster[node].reload();
        assert!(result.contains("cluster.secret_file") && !result.contains("restart"), "{result}");
        assert_eq!(sender.publish("steps", node.to_string(), 1), 0);
        wait_for_payload(&mut receiver, &node.to_string());
    }
    for node in 0..3 {
        cluster.terminate(node);
        cluster.start_again(node);
    }
}

#[test]
fn a_node_finds_its_cluster_through_dns() {
    let mut cluster = prepare_with_secret(2);
    for node in 0..2 {
        let dns = format!("dns = \"localhost:{}\"\nmembers = {}\n# nodes =", cluster.advertised_port(0), node + 1);
        edit_config(&cluster, node, |config| config.replace("nodes =", &dns));
        cluster.start_again(node);
    }
    assert_eq!(cluster.status(1)["nodes"].as_array().unwrap().len(), 2);
}

#[test]
fn three_nodes_need_only_environment_variables() {
    const ADMIN_TOKEN: &str = "5be1f07c93ad4e62";
    let mut cluster = Cluster::prepare(3);
    let addresses = [0, 1, 2].map(|node| format!("127.0.0.1:{}", cluster.advertised_port(node)));
    let admin = [0, 1, 2].map(|_| format!("127.0.0.1:{}", free_port()));
    for node in 0..3 {
        let variables = [
            format!("NODE__DATA={}", cluster[node].data().display()),
            format!("LISTENERS__MQTT__ADDRESS=127.0.0.1:{}", cluster.mqtt_port(node)),
            format!("CLUSTER__LISTEN={}", addresses[node]),
            format!("CLUSTER__NODES={}", addresses.join(",")),
            format!("CLUSTER__SECRET={OLD_SECRET} {NEW_SECRET}"),
            format!("ADMIN__ADDRESS={}", admin[node]),
            format!("ADMIN__TOKEN={ADMIN_TOKEN}"),
            "AUTH__ADMIN_PASSWORD=first password".to_owned(),
            "STORE__SHARDS=1".to_owned(),
            "STORE__SEGMENT_SIZE=1MiB".to_owned(),
            "STORE__RESERVE=1MiB".to_owned(),
        ];
        // The script drops the flags and the config file that the test harness passes.
        let variables = variables.map(|variable| format!("'NIGHTJAR_{variable}'")).join(" ");
        cluster[node].write("start", &format!("#!/bin/sh\nexec env -i {variables} {} serve\n", program()));
        let script = cluster[node].scratch().join("start");
        fs::set_permissions(&script, fs::Permissions::from_mode(0o700)).unwrap();
        cluster.set_program(script.to_str());
        cluster.launch(node);
    }
    let ctl = |arguments: &str| {
        let mut command = nightjar();
        command.args(["ctl", "--url", &format!("http://{}", admin[1])]).args(arguments.split(' '));
        let output = command.env("NIGHTJAR_ADMIN_TOKEN", ADMIN_TOKEN).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let login = |id| Connect::v5(id).user("admin", Some(b"first password"));
    cluster.connect_client(1, &login("first"));
    assert!(ctl("config").contains("secret = \"***\" # environment NIGHTJAR_CLUSTER__SECRET"));
    ctl("role allow admin publish news");

    let mut receiver = cluster.connect_client(2, &login("receiver"));
    assert_eq!(receiver.subscribe("news", 1), 1);
    let mut sender = cluster.connect_client(0, &login("sender"));
    wait_until("the permission reaches the first node", secs(30), || sender.publish("news", "hello", 1) == 0);
    receiver.expect_payload("hello");
    assert_eq!(Connect::v5("stranger").open_any(&cluster[0]).1, 0x87);
    assert!((0..3).all(|node| !cluster[node].log().contains(&OLD_SECRET[..12])));
}
