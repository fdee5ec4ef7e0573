//! Operates a cluster of real processes with `nightjar ctl cluster` and `nightjar store recover`.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod any_node;
mod cluster_wide_status;
mod devices;
mod nodes;

use nightjar_test_support as support;
use nodes::{
    CLUSTER_TIMEOUT, Node, node_entry, start_cluster, start_cluster_with_certificates, start_cluster_with_presence,
    stdout_and_stderr,
};
use support::broker::free_port;
use support::wire::{Packet, Prop};
use support::{Connect, wait_until};

/// The identifier of the Server Reference property.
const SERVER_REFERENCE_PROPERTY: u8 = 0x1c;

fn server_reference(props: &[Prop]) -> String {
    let found = props.iter().find(|prop| prop.0 == SERVER_REFERENCE_PROPERTY);
    found.map(|prop| format!("{:?}", prop.1)).unwrap_or_default()
}

/// A drained node sends its clients to others and is not ready. It can be resumed or removed.
#[test]
fn a_node_can_be_drained_resumed_and_removed() {
    let [one, two, mut three] = start_cluster();
    let seen = one.cluster_status();
    assert_eq!((seen["replicas"].as_u64(), seen["state"].as_str()), (Some(3), Some("active")), "{seen}");
    assert_eq!(node_entry(&seen, "n2")["clients"], format!("127.0.0.1:{}", two.mqtt_port));
    let table = one.cluster_ctl(&["status"]);
    assert!(table.contains("STAGE") && table.contains("n3") && table.contains("control_leader"), "{table}");
    wait_until("the node's listeners are open", CLUSTER_TIMEOUT, || one.run(&["health"]).status.success());

    let mut kept = three.connect_client(&Connect::v5("kept").clean(false).expiry(300));
    kept.subscribe("a/#", 1);
    let mut old = three.connect_client(&Connect::v311("old"));
    old.subscribe("b", 0);
    assert!(one.cluster_ctl_failing(&["leave", "n3"], 1).contains("node n3 is not drained"));
    let reported = one.cluster_ctl(&["drain", "n3"]);
    assert!(reported.contains("each shard has one voter"), "{reported}");
    let disconnect = kept.expect_closed_within(CLUSTER_TIMEOUT).pop();
    let Some(Packet::Disconnect { code: 0x9c, props }) = disconnect else { panic!("{disconnect:?}") };
    let server_reference = server_reference(&props);
    assert!(
        [&one, &two].iter().any(|node| server_reference.contains(&node.mqtt_port.to_string())),
        "{server_reference}"
    );
    assert!(old.expect_closed_within(CLUSTER_TIMEOUT).is_empty());
    let mut refused = Connect::v5("late").send_to_port(three.mqtt_port);
    assert!(matches!(refused.recv(), Packet::Connack { code: 0x9c, .. }));
    let mut refused = Connect::v311("late").send_to_port(three.mqtt_port);
    assert_eq!(refused.expect_closed(), []);
    let unready = stdout_and_stderr(&three.run(&["health"]));
    assert!(unready.contains("being drained"), "{unready}");
    one.cluster_ctl(&["drain", "n3", "--wait"]);
    let drained = one.cluster_status();
    let n3 = node_entry(&drained, "n3");
    assert_eq!((&n3["leads"], &n3["votes"], &n3["stage"]), (&0.into(), &0.into(), &"draining".into()), "{drained}");

    // Messages published in the meantime are available at every node.
    one.connect_client(&Connect::v5("publisher")).publish("a/1", "meanwhile", 1);
    let mut kept = two.connect_client(&Connect::v5("kept").clean(false).expiry(300));
    assert!(kept.resumed());
    kept.expect_payload("meanwhile");

    two.cluster_ctl(&["resume", &three.cluster_address()]);
    one.wait_until_formed(3);
    wait_until("the node is ready again", CLUSTER_TIMEOUT, || three.run(&["health"]).status.success());
    three.connect_client(&Connect::v5("again")).publish("a/2", "again", 1);
    kept.expect_payload("again");

    let mut last = three.connect_client(&Connect::v5("last"));
    three.cluster_ctl(&["drain", "n3", "--wait"]);
    assert!(matches!(last.recv(), Packet::Disconnect { code: 0x9c, .. }), "it is told before the command returns");
    // Another node may learn a moment later that the drain is complete.
    one.wait_for_status("the advice to remove it", |seen| {
        seen["advice"][0].as_str().is_some_and(|advice| advice.contains("cluster leave"))
    });
    one.cluster_ctl(&["leave", "n3"]);
    one.wait_until_formed(2);
    wait_until("the node that has left ends", CLUSTER_TIMEOUT, || three.has_exited());
    let id = node_entry(&drained, "n3")["id"].as_str().unwrap();
    assert!(one.cluster_ctl_failing(&["drain", id], 5).contains("has left"));
    assert_eq!(one.cluster_ctl_failing(&["drain", "n3"], 5).lines().count(), 1);
}

/// Clients are disconnected at 100 per second, which takes longer than moving the node's votes.
#[test]
fn a_node_does_not_leave_before_its_clients() {
    let [one, _two, three] = start_cluster();
    let clients: Vec<_> = (0..300).map(|number| three.connect_client(&Connect::v5(&format!("c{number}")))).collect();
    one.cluster_ctl(&["drain", "n3"]);
    wait_until("the node can leave", CLUSTER_TIMEOUT, || one.run(&["ctl", "cluster", "leave", "n3"]).status.success());
    for mut client in clients {
        let last = client.recv();
        let Packet::Disconnect { code: 0x9c, props } = last else { panic!("{last:?}") };
        assert!(!server_reference(&props).is_empty());
    }
}

/// A node with an empty data directory replaces one that is down, but only after `cluster replace`.
#[test]
fn a_node_with_a_lost_disk_is_replaced() {
    let [mut one, two, mut three] = start_cluster();
    let mut kept = two.connect_client(&Connect::v5("kept").clean(false).expiry(300));
    kept.subscribe("a/#", 1);
    one.cluster_ctl_failing(&["replace", "n3"], 1);
    let before = node_entry(&one.cluster_status(), "n3")["id"].clone();
    three.lose_disk();
    // For a moment, the other node may still report n3 as reachable.
    let is_down = |advice: &str| advice.starts_with("n3 is down: start it");
    let seen = one.wait_for_status("n3 down", |seen| seen["advice"][0].as_str().is_some_and(is_down));
    assert_eq!(node_entry(&seen, "n3")["up"], false);
    assert!(
        node_entry(&seen, "n3")["last_seen"].is_string()
            && !seen["shards_missing_replicas"].as_array().unwrap().is_empty()
    );
    three.launch();
    let waits = three.wait_for_status("why it is not accepted", |seen| {
        seen["waiting_for"].as_str().is_some_and(|why| why.contains("ctl cluster replace"))
    });
    assert_eq!(waits["state"], "waiting");
    two.cluster_ctl(&["replace", "n3"]);
    let formed = one.wait_until_formed(3);
    assert_ne!(node_entry(&formed, "n3")["id"], before, "{formed}");
    // Ask every node, because a membership change that only the leader has is not committed yet.
    for observer in [&one, &two, &three] {
        observer.wait_for_status("that it votes", |seen| {
            node_entry(seen, "n3")["votes"] == seen["shards"] && node_entry(seen, "n3")["control"] != "follower"
        });
    }

    // The new node is a full replacement: the cluster works without one of the others.
    one.connect_client(&Connect::v5("publisher")).publish("a/1", "kept", 1);
    kept.expect_payload("kept");
    one.kill();
    three.wait_until_formed(2);
    three.connect_client(&Connect::v5("publisher")).publish("a/2", "by two", 1);
    kept.expect_payload("by two");
}

/// Nodes without initial members wait for a command: one forms a cluster and keeps its data, another joins it.
#[test]
fn form_and_join_commands_build_a_cluster() {
    let mut first = Node::new("first", free_port(), &[]);
    let mut second = Node::new("second", free_port(), &[]);
    first.launch();
    second.launch();
    for node in [&first, &second] {
        let waits = node.wait_for_status("that it waits", |seen| seen["state"] == "waiting");
        assert!(waits["waiting_for"].as_str().unwrap().contains("to be told"), "{waits}");
        assert!(!node.run(&["health"]).status.success());
    }
    first.cluster_ctl_failing(&["drain", "first"], 1);
    first.cluster_ctl_failing(&["join", "nowhere"], 1);
    first.cluster_ctl(&["form"]);
    first.wait_until_formed(1);
    first.cluster_ctl_failing(&["form"], 1);
    first.cluster_ctl_failing(&["drain", "first"], 1);
    let mut kept = first.connect_client(&Connect::v5("kept").clean(false).expiry(300));
    kept.subscribe("a", 1);
    second.cluster_ctl(&["join", &first.cluster_address()]);
    let seen = second.wait_until_formed(2);
    assert_eq!(seen["cluster"], first.cluster_status()["cluster"]);
    second.connect_client(&Connect::v5("publisher")).publish("a", "over there", 1);
    kept.expect_payload("over there");
    second.cluster_ctl_failing(&["join", &first.cluster_address()], 1);
}

/// Any node can show and explain a client of another node.
#[test]
fn a_client_can_be_found_from_any_node() {
    let [one, two, _three] = start_cluster();
    let mut kept = one.connect_client(&Connect::v5("kept").clean(false).expiry(300));
    kept.subscribe("a", 1);
    let _brief = one.connect_client(&Connect::v5("brief"));
    two.connect_client(&Connect::v5("away").clean(false).expiry(300)).disconnect();
    for client in ["kept", "brief"] {
        wait_until("the client is shown with its node", CLUSTER_TIMEOUT, || {
            let shown = two.run(&["ctl", "--json", "clients", "show", client]);
            shown.status.success() && stdout_and_stderr(&shown).contains("\"node\":\"n1\"")
        });
        let explained = two.run(&["ctl", "explain", client, "a"]);
        assert!(
            stdout_and_stderr(&explained).contains("connected to node n1"),
            "{client}: {}",
            stdout_and_stderr(&explained)
        );
        assert!(stdout_and_stderr(&two.run(&["ctl", "explain", client])).contains("connected to n1"), "{client}");
    }
    let all = stdout_and_stderr(&two.run(&["ctl", "clients", "list"]));
    assert!(all.contains("kept") && all.contains("brief") && all.contains("n1"), "{all}");
    assert!(stdout_and_stderr(&one.run(&["ctl", "clients", "show", "nobody"])).contains("no such client"));
    // The total number of clients includes these two subscribers.
    let mut readers = [&one, &two].map(|node| {
        let mut client = node.connect_client(&Connect::v5(&format!("looks at {}", node.mqtt_port)));
        client.subscribe("$SYS/broker/clients/total", 0);
        client
    });
    readers.iter_mut().for_each(|client| while client.expect_publish().text() != "5" {});
}

/// Any node reports the problems of the whole cluster, and lists a failed node with the others.
#[test]
fn any_node_reports_the_problems_of_the_whole_cluster() {
    let [one, two, mut three] = start_cluster();
    let status = |node: &Node| stdout_and_stderr(&node.run(&["ctl", "status"]));
    wait_until("all is well", CLUSTER_TIMEOUT, || status(&one).starts_with("All is well: 3 nodes"));
    let mut remote_client = two.connect_client(&Connect::v5("far"));
    remote_client.subscribe("b/#", 1);
    assert_eq!(one.connect_client(&Connect::v5("publisher")).publish("b/1", "x", 1), 0);
    wait_until("the last publisher is reported", CLUSTER_TIMEOUT, || {
        let reported = stdout_and_stderr(&two.run(&["ctl", "explain", "b/1"]));
        reported.contains("publisher published last") && reported.contains("far receives this topic")
    });
    let kicked = one.run(&["ctl", "clients", "kick", "far"]);
    assert!(kicked.status.success(), "{}", stdout_and_stderr(&kicked));
    remote_client.expect_publish();
    remote_client.expect_disconnect(&[0x98]);

    let _robot = three.connect_client(&Connect::v5("robot").persistent());
    three.kill();
    wait_until("the cause of the disconnection is reported", CLUSTER_TIMEOUT, || {
        stdout_and_stderr(&one.run(&["ctl", "explain", "robot"])).contains("ended: its node n3 failed")
    });
    for node in [&one, &two] {
        wait_until("the missing node is named, with what to do", CLUSTER_TIMEOUT, || {
            let reported = status(node);
            assert!(reported.lines().count() <= 10, "{reported}");
            reported.contains("n3 does not answer") && reported.contains("nightjar ctl cluster replace n3")
        });
        let nodes = stdout_and_stderr(&node.run(&["ctl", "nodes"]));
        assert!(
            ["n1", "n2", "n3"].iter().all(|name| nodes.contains(name)) && nodes.contains("does not answer"),
            "{nodes}"
        );
    }
    let list = one.run(&["ctl", "clients", "list"]);
    assert!(list.status.success(), "the others are shown: {}", stdout_and_stderr(&list));
}

/// The presence topics of a device are correct after a takeover, and after its node has died.
#[test]
fn client_presence_is_correct_on_every_node() {
    let [one, two, mut three] = start_cluster_with_presence();
    let state = |id: &str| format!("$SYS/broker/connection/client/{id}/state");
    let mut watcher = one.connect_client(&Connect::v5("watcher"));
    watcher.subscribe(&state("lamp"), 1);
    let mut lamp = two.connect_client(&Connect::v5("lamp"));
    watcher.expect_payload("1");
    let moved = three.connect_client(&Connect::v5("lamp"));
    lamp.expect_closed_within(CLUSTER_TIMEOUT);
    let shown = |node: &Node| {
        let mut late = node.connect_client(&Connect::v5("late"));
        late.subscribe(&state("lamp"), 1);
        late.expect_publish().text()
    };
    wait_until("the client is shown as online after the takeover", CLUSTER_TIMEOUT, || {
        shown(&one) == "1" && shown(&two) == "1"
    });
    three.kill();
    drop(moved);
    wait_until("the client is shown as offline after its node fails", CLUSTER_TIMEOUT, || {
        shown(&one) == "0" && shown(&two) == "0"
    });
    let _lamp = two.connect_client(&Connect::v5("lamp"));
    wait_until("the client is shown as online again", CLUSTER_TIMEOUT, || shown(&one) == "1" && shown(&two) == "1");
}

/// The last term and index of each group's log, by which an operator compares nodes.
fn log_positions(node: &Node) -> Vec<(u64, u64)> {
    let reported = node.run(&["store", "recover"]);
    let reported = String::from_utf8_lossy(&reported.stdout).into_owned();
    let parse_line = |line: &str| {
        let numbers: Vec<u64> = line.split_whitespace().rev().take(3).map(|number| number.parse().unwrap()).collect();
        let [agreed, index, term] = numbers[..] else { panic!("{line}") };
        assert!(agreed <= index, "{line}");
        (term, index)
    };
    reported.lines().skip(1).map(parse_line).collect()
}

/// Only one node of three is left. It continues with its data, and new nodes join it.
#[test]
fn a_single_remaining_node_can_recover_the_cluster() {
    let [mut one, mut two, mut three] = start_cluster();
    let mut kept = one.connect_client(&Connect::v5("kept").clean(false).expiry(300));
    kept.subscribe("a/#", 1);
    let mut publisher = one.connect_client(&Connect::v5("publisher"));
    kept.disconnect();
    three.kill();
    assert_eq!(publisher.publish("a/1", "waits", 1), 0);
    publisher.retain("r", "stays", 1);
    let before = one.cluster_status();
    let locked = one.run(&["store", "recover", "--i-may-lose-acknowledged-messages"]);
    assert_eq!(locked.status.code(), Some(4), "{}", stdout_and_stderr(&locked));
    [&mut one, &mut two].into_iter().for_each(Node::kill);
    // Compare the survivor's logs with those of the node that was lost first.
    let (longer_log, shorter_log) = (log_positions(&one), log_positions(&three));
    assert!(
        longer_log.len() > 1 && longer_log.len() == shorter_log.len() && longer_log != shorter_log,
        "{longer_log:?} {shorter_log:?}"
    );
    assert!(
        longer_log.iter().zip(&shorter_log).all(|(longer_log, shorter_log)| longer_log >= shorter_log),
        "{longer_log:?} {shorter_log:?}"
    );
    let warned = one.run(&["store", "recover"]);
    assert_eq!(warned.status.code(), Some(1));
    assert!(stdout_and_stderr(&warned).contains("sessions are lost if"), "{}", stdout_and_stderr(&warned));
    let done = one.run(&["store", "recover", "--i-may-lose-acknowledged-messages"]);
    assert!(
        done.status.success() && ["\"n2\"", "\"n3\""].iter().all(|name| stdout_and_stderr(&done).contains(name)),
        "{}",
        stdout_and_stderr(&done)
    );
    one.launch();
    let after = one.wait_until_formed(1);
    assert_ne!(after["cluster"], before["cluster"]);
    // This part of the cluster ID is unchanged, so bridges keep their client identifiers.
    let bridge_id_part = |seen: &serde_json::Value| seen["cluster"].as_str().unwrap()[16..24].to_owned();
    assert_eq!(bridge_id_part(&after), bridge_id_part(&before));
    let mut kept = one.connect_client(&Connect::v5("kept").clean(false).expiry(300));
    assert!(kept.resumed());
    kept.expect_payload("waits");
    kept.subscribe("r", 1);
    kept.expect_payload("stays");

    // A removed node is rejected and changes nothing. It can join again with an empty data directory.
    two.launch();
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(two.cluster_status()["has_quorum"], false);
    assert_eq!(one.cluster_status()["nodes"].as_array().map(Vec::len), Some(1));
    two.lose_disk();
    two.launch();
    one.wait_until_formed(2);
    two.connect_client(&Connect::v5("publisher")).publish("a/2", "together", 1);
    kept.expect_payload("together");
}

/// A reload of one node after another switches to certificates of a new CA. A restarted node uses them too.
#[test]
fn a_reload_loads_new_certificates() {
    let directory = tempfile::tempdir().unwrap();
    Node::generate_certificates(directory.path(), &["--node", "localhost"]);
    let [one, two, mut three] = start_cluster_with_certificates(Some(directory.path()));
    Node::generate_certificates(directory.path(), &["--node", "localhost", "--new-authority", "--force"]);
    three.kill();
    for node in [&one, &two] {
        wait_until("the two remaining nodes are healthy", CLUSTER_TIMEOUT, || node.run(&["health"]).status.success());
        let reload = node.run(&["ctl", "reload"]);
        assert!(reload.status.success(), "{}", stdout_and_stderr(&reload));
    }
    three.launch();
    three.wait_until_formed(3);
    // A node that waits for its peers has no listener yet, and reports that when asked to reload.
    let mut alone = Node::new("alone", free_port(), &[]);
    alone.launch();
    alone.wait_for_status("that it waits", |seen| seen["state"] == "waiting");
    let early = alone.run(&["ctl", "reload"]);
    assert!(
        !early.status.success() && stdout_and_stderr(&early).contains("is not accepting clients yet"),
        "{}",
        stdout_and_stderr(&early)
    );
}

#[test]
fn a_new_node_joins_with_a_certificate_from_the_existing_ca() {
    let directory = tempfile::tempdir().unwrap();
    let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).unwrap();
    Node::generate_certificates(directory.path(), &["--node", "localhost"]);
    let [one, two, three] = start_cluster_with_certificates(Some(directory.path()));
    let (authority, first) = (read("cluster-ca.pem"), read("localhost.pem"));
    Node::generate_certificates(directory.path(), &["--node", "node4"]);
    assert_eq!((read("cluster-ca.pem"), read("localhost.pem")), (authority, first));

    let other_directory = tempfile::tempdir().unwrap();
    for (from, to) in
        [("cluster-ca.pem", "cluster-ca.pem"), ("node4.pem", "localhost.pem"), ("node4.key", "localhost.key")]
    {
        std::fs::copy(directory.path().join(from), other_directory.path().join(to)).unwrap();
    }
    let mut four = Node::new("n4", free_port(), &[]);
    four.certificate_directory = Some(other_directory.path().to_owned());
    four.launch();
    wait_until("the join command succeeds", CLUSTER_TIMEOUT, || {
        four.run(&["ctl", "cluster", "join", &one.cluster_address()]).status.success()
    });
    four.wait_until_formed(4);
    drop((two, three));
}
