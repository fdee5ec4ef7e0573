//! Wills of clients whose node is lost.

use crate::links::LinkMode;
use crate::support::{Client, Connect, Packet, Read, Will, ms, secs, wait_until};
use crate::{Cluster, WAIT_TIMEOUT, connect_subscriber, count_payloads_until_idle};
use std::collections::BTreeMap;

/// Reads messages until all `wanted` payloads have arrived, and counts each payload in `seen`.
fn receive_wills(client: &mut Client, wanted: &[&str], seen: &mut BTreeMap<String, usize>) {
    wait_until("the wills", secs(30), || {
        if let Read::Packet(Packet::Publish(message)) = client.read_packet(ms(100)) {
            *seen.entry(message.text()).or_default() += 1;
        }
        wanted.iter().all(|text| seen.contains_key(*text))
    });
}

fn will(text: &str, qos: u8) -> Will {
    Will::new(&format!("wills/{text}"), text).qos(qos)
}

#[test]
fn wills_of_a_lost_node_are_published_once_unless_the_client_returned_f53() {
    let mut cluster = Cluster::start(3);
    let kept = Connect::v5("kept").persistent();
    let mut readers = [
        connect_subscriber(&cluster, 1, &Connect::v5("live"), "wills/#"),
        connect_subscriber(&cluster, 2, &kept, "wills/#"),
    ];
    let delayed = |name: &str, delay| Connect::v5(name).expiry(300).will(will(name, 1).delay(delay));
    let clients = [
        Connect::v311("at once").will(will("at once", 1)),
        Connect::v5("twice never").expiry(300).will(will("twice never", 2)),
        Connect::v5("retained").will(will("retained", 1).retain()),
        // This client's session ends with the connection, so its will is published then, whatever the delay.
        Connect::v5("with the session").will(will("with the session", 1).delay(600)),
        delayed("later", 3),
    ];
    let mut open: Vec<Client> = clients.iter().map(|connect| connect.open(&cluster[0])).collect();
    delayed("said goodbye", 0).open(&cluster[0]).disconnect();
    cluster[0].wait_log(&["disconnected client=\"said goodbye\""]);
    // A node applies all earlier session changes before it accepts the next client.
    let back = Connect::v5("back").persistent().will(will("back", 1).delay(2));
    open.push(back.open(&cluster[0]));
    cluster.kill(0);
    let again = cluster.connect_client(2, &back);
    assert!(again.session_present);
    let wanted = ["at once", "twice never", "retained", "with the session", "later"];
    let mut seen = [BTreeMap::new(), BTreeMap::new()];
    for (reader, seen) in readers.iter_mut().zip(&mut seen) {
        receive_wills(reader, &wanted, seen);
    }
    let mut late_subscriber = Connect::v5("late").open(&cluster[1]);
    late_subscriber.subscribe("wills/retained", 1);
    let message = late_subscriber.expect_publish();
    assert_eq!((message.text().as_str(), message.retain), ("retained", true));
    // Nothing is published again when the node returns.
    cluster.start_again(0);
    for (reader, mut seen) in readers.iter_mut().zip(seen) {
        for (text, count) in count_payloads_until_idle(reader, ms(500)) {
            *seen.entry(text).or_default() += count;
        }
        let once: BTreeMap<String, usize> = wanted.iter().map(|text| ((*text).to_owned(), 1)).collect();
        assert_eq!(seen, once);
    }
    again.disconnect();
    readers[0].expect_nothing();
}

#[test]
fn a_will_is_cancelled_by_disconnect_or_a_new_connection() {
    let cluster = Cluster::start(3);
    let mut reader = connect_subscriber(&cluster, 1, &Connect::v5("reads"), "wills/#");
    let with_will = |name: &str, delay| Connect::v5(name).persistent().will(will(name, 1).delay(delay));
    with_will("goodbye", 0).open(&cluster[0]).disconnect();
    // A client loses its connection, and reconnects to another node within the will delay.
    with_will("back", 2).open(&cluster[0]).fin();
    let back = with_will("back", 2).open(&cluster[2]);
    assert!(back.session_present);
    // A takeover at another node continues the session, so the delayed will is not published.
    let mut old = with_will("moved", 2).open(&cluster[0]);
    let moved = with_will("moved", 2).open(&cluster[2]);
    old.expect_disconnect(&[0x8e]);
    // DISCONNECT with 0x04 requests the will.
    with_will("wanted", 0).open(&cluster[0]).disconnect_with(4, &[]);
    assert_eq!(reader.expect_publish().text(), "wanted");
    with_will("mark", 3).open(&cluster[2]).fin();
    assert_eq!(reader.expect_publish().text(), "mark", "what was due before it did not come");
    back.disconnect();
    moved.disconnect();
    reader.expect_nothing();
}

#[test]
fn a_will_without_delay_is_published_after_a_takeover_at_another_node() {
    let cluster = Cluster::start(3);
    let mut reader = connect_subscriber(&cluster, 1, &Connect::v5("reads"), "wills/#");
    for connect in [Connect::v5("five"), Connect::v311("four").persistent()] {
        let connect = connect.will(will("taken over", 1));
        let mut old = connect.open(&cluster[0]);
        let new = connect.open(&cluster[2]);
        old.expect_disconnect(&[0x8e]);
        reader.expect_payload("taken over");
        new.disconnect();
        reader.expect_nothing();
    }
}

#[test]
fn wills_of_an_isolated_node_are_published_at_most_once_f53() {
    let cluster = Cluster::start_with_links(3);
    let kept = Connect::v5("kept").persistent();
    let mut reader = connect_subscriber(&cluster, 1, &kept, "wills/#");
    let cut: Vec<Client> = (0..6)
        .map(|number| {
            let name = format!("cut {number}");
            let connect = Connect::v5(&name).keep_alive(0).will(will(&name, 1 + number % 2));
            let connect = if number < 3 { connect } else { connect.persistent() };
            connect.open(&cluster[0])
        })
        .collect();
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    for mode in [LinkMode::Silent, LinkMode::Closed] {
        cluster.set_links_of(0, mode);
        cluster[0].wait_log(&["lost quorum"]);
        wait_until("the node is marked as down", WAIT_TIMEOUT, || {
            [1, 2].iter().any(|node| cluster[*node].log().contains("marked down"))
        });
        cluster.restore_all_links();
        cluster.connect_client(0, &Connect::v5("probe")).disconnect();
        for (text, count) in count_payloads_until_idle(&mut reader, secs(1)) {
            *seen.entry(text).or_default() += count;
        }
        assert!(seen.values().all(|count| *count == 1), "{seen:?}");
    }
    drop(cut);
}
