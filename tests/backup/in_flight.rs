//! In-flight exchanges with clients resume after a restore, and after an export and import.

use crate::cluster::Cluster;
use crate::support::wire::{PUBCOMP, PUBREC, PUBREL};
use crate::support::{Broker, Client, Connect, Publish, prop, secs, wait_until};
use crate::{back_up, lines_of_type, parse_json_lines, run_nightjar_ok, start_imported, start_restored, write_lines};
use serde_json::json;
use std::path::Path;

fn persistent_connect(client_id: &str) -> Connect {
    Connect::v5(client_id).clean(false).expiry(3600).manual()
}

fn open_persistent_session(client_id: &str, port: u16) -> Client {
    persistent_connect(client_id).try_open(port, secs(30)).unwrap()
}

/// Publishes at QoS 2, and waits for PUBREC.
#[track_caller]
fn publish_until_pubrec(publisher: &mut Client, text: &str, id: u16, dup: bool) {
    let message = Publish::new("a", text).qos(2).id(id);
    publisher.send_publish(if dup { message.dup() } else { message });
    assert_eq!(publisher.wait_ack(PUBREC, id), 0);
}

#[track_caller]
fn send_pubrel_and_wait(publisher: &mut Client, id: u16) {
    publisher.ack(PUBREL, id);
    publisher.wait_ack(PUBCOMP, id);
}

/// Receives a QoS 2 message, sends PUBREC and waits for PUBREL.
#[track_caller]
fn receive_until_pubrel(client: &mut Client, text: &str) -> Publish {
    let message = client.expect_payload(text);
    client.ack(PUBREC, message.id);
    client.wait_ack(PUBREL, message.id);
    message
}

/// Starts two brokers from a backup: one by a restore, and one by an export and import.
fn start_restored_and_imported(file: &Path) -> [Broker; 2] {
    [start_restored(file, &[]), start_imported(&run_nightjar_ok(&[&"store", &"export", &"--backup", &file]))]
}

/// Takes a backup with an open QoS 2 exchange in each state. Returns the packet identifiers sent to the subscriber.
fn back_up_open_exchanges(port: u16, data: &Path, file: &Path) -> [u16; 2] {
    let (mut client, mut publisher) = (open_persistent_session("s", port), open_persistent_session("p", port));
    client.subscribe("a", 2);
    publish_until_pubrec(&mut publisher, "first", 7, false);
    let first = receive_until_pubrel(&mut client, "first");
    publish_until_pubrec(&mut publisher, "second", 8, false);
    let second = client.expect_payload("second");
    back_up(data, file);
    [first.id, second.id]
}

/// Completes the exchanges that `back_up_open_exchanges` left open, and checks exactly-once delivery. Returns the
/// packet identifier of the first new message.
fn complete_open_exchanges(port: u16, [first, second]: [u16; 2]) -> u16 {
    // The broker recognizes both a retransmission and a different message that reuses a packet identifier.
    let mut publisher = open_persistent_session("p", port);
    publish_until_pubrec(&mut publisher, "first", 7, true);
    publish_until_pubrec(&mut publisher, "third", 8, false);
    [7, 8].into_iter().for_each(|id| send_pubrel_and_wait(&mut publisher, id));
    let mut client = open_persistent_session("s", port);
    client.wait_ack(PUBREL, first);
    let (repeated, third) = (receive_until_pubrel(&mut client, "second"), receive_until_pubrel(&mut client, "third"));
    assert_eq!((repeated.id, repeated.dup, third.dup), (second, true, false));
    let distance = third.id - second;
    assert!((32_768..50_000).contains(&distance), "the client may still know identifiers near {second}: {distance}");
    [first, second, third.id].into_iter().for_each(|id| client.ack(PUBCOMP, id));
    client.expect_nothing();
    client.disconnect();
    third.id
}

#[test]
fn standalone_exchanges_resume_and_new_packet_ids_vary_between_restores() {
    let mut broker = Broker::start();
    let file = broker.scratch().join("backup");
    let ids = back_up_open_exchanges(broker.port(), &broker.data(), &file);
    broker.kill();
    let mut new_ids = start_restored_and_imported(&file).map(|new| complete_open_exchanges(new.port(), ids)).to_vec();
    new_ids.push(complete_open_exchanges(start_restored(&file, &[]).port(), ids));
    assert!(new_ids.iter().any(|id| *id != new_ids[0]), "{new_ids:?}");
}

#[test]
fn cluster_exchanges_resume_on_one_node_and_leave_no_stale_state() {
    let mut cluster = Cluster::start(3);
    let file = cluster[0].scratch().join("backup");
    let ids = back_up_open_exchanges(cluster.mqtt_port(0), &cluster[1].data(), &file);
    (0..3).for_each(|node| cluster.kill(node));
    let [mut restored, imported] = start_restored_and_imported(&file);
    complete_open_exchanges(imported.port(), ids);
    // The standalone broker's handling of these exchanges survives a crash.
    publish_until_pubrec(&mut open_persistent_session("p", restored.port()), "first", 7, true);
    restored.crash();
    complete_open_exchanges(restored.port(), ids);

    // After a restore to a cluster, a completed exchange is forgotten: the same payload and identifier are a new
    // message.
    publish_until_pubrec(&mut open_persistent_session("p", restored.port()), "open", 9, false);
    back_up(&restored.data(), &file);
    restored.kill();
    let mut cluster = Cluster::prepare(3);
    run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &cluster[1].data()]);
    cluster.launch_all();
    cluster.wait_until_all_serving();
    let (mut publisher, mut client) =
        (open_persistent_session("p", cluster.mqtt_port(0)), open_persistent_session("s", cluster.mqtt_port(2)));
    publish_until_pubrec(&mut publisher, "open", 9, true);
    publish_until_pubrec(&mut publisher, "first", 7, false);
    assert!(client.expect_payload("open").dup);
    client.expect_payload("first");
}

#[test]
fn an_exported_session_keeps_its_packet_ids() {
    let mut broker = Broker::start();
    let (mut client, mut publisher) = (open_persistent_session("s", broker.port()), broker.v311("p"));
    client.subscribe("a", 2);
    publisher.publish("a", "first", 2);
    let first = receive_until_pubrel(&mut client, "first");
    publisher.publish("a", "second", 1);
    let second = client.expect_payload("second");
    client.disconnect();
    publisher.publish("a", "third", 1);
    broker.terminate();
    let new = start_imported(&run_nightjar_ok(&[&"store", &"export", &"--data", &broker.data(), &"--client", &"s"]));
    let mut client = open_persistent_session("s", new.port());
    client.wait_ack(PUBREL, first.id);
    let (again, third) = (client.expect_payload("second"), client.expect_payload("third"));
    assert_eq!((again.id, again.dup, third.id, third.dup), (second.id, true, second.id + 1, false));
}

#[test]
fn a_queue_longer_than_the_packet_id_space_is_delivered() {
    let mut broker = Broker::prepare(&[]);
    let (lines, file) = (broker.scratch().join("lines"), broker.scratch().join("backup"));
    let queued = |n| json!({"type": "queued", "client_id": "s", "topic": "a", "payload": format!("{n}"), "qos": 1});
    let session = json!({"type": "session", "client_id": "s", "next_packet_id": 2});
    write_lines(&lines, [session].into_iter().chain((0..66_000).map(queued)));
    run_nightjar_ok(&[&"store", &"import", &lines, &"--data", &broker.data()]);
    broker.start_again();
    back_up(&broker.data(), &file);
    let new = start_imported(&run_nightjar_ok(&[&"store", &"export", &"--backup", &file]));
    let mut client = Connect::v5("s").clean(false).open(&new);
    for n in 0..100 {
        let message = client.expect_payload(n.to_string());
        assert_eq!((message.id, message.dup), (n + 2, true));
    }
}

#[test]
fn messages_that_expire_after_the_backup_are_not_delivered() {
    let broker = Broker::start();
    let mut client = open_persistent_session("s", broker.port());
    client.subscribe("a", 2);
    client.disconnect();
    let mut publisher = broker.v5("p");
    for qos in [1, 2] {
        publisher.publish_as(Publish::new("a", "late").qos(qos).prop(prop::message_expiry(4)));
    }
    publisher.publish("a", "lasting", 1);
    let (file, mut early) = (broker.scratch().join("backup"), Broker::prepare(&[]));
    back_up(&broker.data(), &file);
    run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &early.data()]);
    let later = broker.scratch().join("later");
    wait_until("the messages expire", secs(60), || back_up(&broker.data(), &later).contains(" 1 queued"));
    early.start_again();
    for new in [early].into_iter().chain(start_restored_and_imported(&file)) {
        open_persistent_session("s", new.port()).expect_payload("lasting");
    }
}

#[test]
fn in_flight_shared_messages_stay_with_their_group_members() {
    let mut broker = Broker::start();
    let member = persistent_connect("w").receive_maximum(2);
    let (mut worker, mut publisher) = (member.open(&broker), broker.v5("p"));
    worker.subscribe("$share/g/j", 2);
    publisher.publish("j", "received", 2);
    let received = receive_until_pubrel(&mut worker, "received");
    publisher.publish("j", "sent", 2);
    let sent = worker.expect_payload("sent");
    publisher.publish("j", "waiting", 2);
    let file = broker.scratch().join("backup");
    back_up(&broker.data(), &file);
    broker.terminate();
    let jobs = |export: &str| {
        let state = |job: &&serde_json::Value| job["state"].as_str().unwrap_or("waiting").to_owned();
        lines_of_type(&parse_json_lines(export), "queued").iter().map(state).collect::<Vec<_>>()
    };
    let export = run_nightjar_ok(&[&"store", &"export", &"--data", &broker.data()]);
    assert_eq!(jobs(&export), ["received", "sent", "waiting"]);
    assert_eq!(jobs(&run_nightjar_ok(&[&"store", &"export", &"--backup", &file])), ["received", "sent", "maybe_sent"]);
    assert_eq!(
        jobs(&run_nightjar_ok(&[&"store", &"export", &"--backup", &file, &"--client", &"w"])),
        ["received", "sent"]
    );

    for new in start_restored_and_imported(&file) {
        let mut other = open_persistent_session("other", new.port());
        other.subscribe("$share/g/j", 2);
        assert!(other.expect_payload("waiting").dup);
        new.v5("p").publish("j", "new", 2);
        assert!(!other.expect_payload("new").dup);
    }

    // Importing the same export again, completely or partly, changes nothing.
    let mut new = start_imported(&export);
    new.terminate();
    let lines = new.scratch().join("lines");
    run_nightjar_ok(&[&"store", &"import", &lines, &"--data", &new.data()]);
    run_nightjar_ok(&[&"store", &"import", &lines, &"--data", &new.data(), &"--client", &"w"]);
    assert_eq!(jobs(&run_nightjar_ok(&[&"store", &"export", &"--data", &new.data()])), ["waiting", "received", "sent"]);
    new.start_again();
    let mut other = open_persistent_session("other", new.port());
    other.subscribe("$share/g/j", 2);
    other.expect_payload("waiting");
    other.expect_nothing();
    let mut worker = member.open(&new);
    worker.wait_ack(PUBREL, received.id);
    let again = worker.expect_payload("sent");
    assert_eq!((again.id, again.dup), (sent.id, true));
}
