//! A restore lists the bridges of a backup, and can leave them paused.

use crate::cluster::Cluster;
use crate::support::{Broker, secs, wait_until};
use crate::{back_up, run_nightjar_ok};
use std::net::TcpListener;
use std::path::Path;

const CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";

fn bridge_table(name: &str, port: u16, lines: &str) -> String {
    format!("[bridges.{name}]\naddress = \"mqtt://127.0.0.1:{port}\"\ntopics = ['{name}/# out 1']\n{lines}")
}

/// The configured bridges. `clean` has no queue while it is disconnected.
fn configured_bridges(port: u16) -> String {
    bridge_table("hub", port, "")
        + &bridge_table("clean", port, "clean_local = true\n")
        + &bridge_table("gone", port, "")
}

/// Changes the bridges at run time, queues a message for two of them, and takes a backup.
fn back_up_bridges(node: &Broker, port: u16, file: &Path) {
    back_up(&node.data(), file);
    node.ctl(&["bridge", "add", "added", "--address", &format!("mqtt://127.0.0.1:{port}"), "--topic", "added/# out 1"]);
    node.ctl(&["bridge", "remove", "gone", "--yes"]);
    for topic in ["hub/1", "added/1"] {
        wait_until("the bridge has a queue", secs(30), || node.v5("p").publish(topic, topic, 1) == 0);
    }
    back_up(&node.data(), file);
    let listed = run_nightjar_ok(&[&"store", &"restore", &file, &"--dry-run"]);
    let expected = "bridge added will connect\nbridge clean will connect if it is configured\n\
                    bridge hub will connect if it is configured\na restored bridge";
    assert!(listed.contains(expected) && listed.contains("--pause-bridges"), "{listed}");
}

fn restore_paused(file: &Path, data: &Path) {
    let output = run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &data, &"--pause-bridges"]);
    assert_eq!(output.matches("will be paused").count(), 3, "{output}");
}

/// Checks that no bridge connects to `remote` until it is resumed, and that it then sends its queue.
fn expect_paused_until_resumed(mut remote: Broker, start: impl FnOnce() -> Cluster) {
    let listener = TcpListener::bind(("127.0.0.1", remote.port())).unwrap();
    let restored = start();
    for name in ["added", "clean", "hub"] {
        let is_paused = |node| restored.ctl(node, &["bridge", "show", name])["state"] == "paused";
        wait_until("the bridge's node has paused it", secs(30), || (0..restored.node_count()).any(is_paused));
    }
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "a bridge has connected");
    drop(listener);
    remote.start_again();
    let mut receiver = remote.v5("receiver");
    receiver.subscribe("#", 1);
    for name in ["hub", "added"] {
        restored[0].ctl(&["bridge", "resume", name]);
        receiver.expect_payload(format!("{name}/1"));
    }
}

#[test]
fn a_standalone_backup_restores_to_a_cluster_with_paused_bridges() {
    let remote = Broker::prepare(&[]);
    let mut original = Broker::configured(&(CONFIG.to_owned() + &configured_bridges(remote.port())), &[]);
    let file = original.scratch().join("backup");
    back_up_bridges(&original, remote.port(), &file);
    original.kill();
    let cluster = Cluster::prepare(3);
    (0..3).for_each(|node| cluster.append_config(node, &configured_bridges(remote.port())));
    restore_paused(&file, &cluster[1].data());
    expect_paused_until_resumed(remote, || cluster.start_all());
}

#[test]
fn a_cluster_backup_restores_to_one_node_with_paused_bridges() {
    let (remote, original) = (Broker::prepare(&[]), Cluster::prepare(3));
    (0..3).for_each(|node| original.append_config(node, &configured_bridges(remote.port())));
    let mut original = original.start_all();
    let file = original[0].scratch().join("backup");
    back_up_bridges(&original[0], remote.port(), &file);
    (0..3).for_each(|node| original.kill(node));
    let mut single = Cluster::prepare(1);
    single.configure_standalone(0);
    single.append_config(0, &configured_bridges(remote.port()));
    restore_paused(&file, &single[0].data());
    expect_paused_until_resumed(remote, || {
        single.start_again(0);
        single
    });
}
