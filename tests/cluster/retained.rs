//! Retained messages, set at one node and seen at another.

use crate::support::wire::PUBACK;
use crate::support::{Connect, Packet, Publish, Random};
use crate::{Cluster, count_payloads};
use std::collections::BTreeMap;
use std::time::Duration;

#[test]
fn an_acknowledged_retained_message_is_at_every_node_f52() {
    let cluster = Cluster::start(3);
    let mut random = Random(52);
    for round in 0..150 {
        let (at, topic) = (round % 3, format!("status/{round}"));
        let mut writer = cluster[at].v5("writes");
        let mut reader = cluster[(at + 1 + random.below(2) as usize) % 3].v5("reads");
        writer.retain(&topic, "offline", 1);
        let id = writer.send_publish(Publish::new(&topic, "online").qos(1).retain());
        if round % 3 == 0 {
            // The first copy may be the old value, since the new value is not acknowledged yet. The last copy must be
            // the new value.
            reader.subscribe(&topic, 1);
            writer.wait_ack(PUBACK, id);
            let first = reader.expect_publish();
            if first.text() == "offline" {
                reader.expect_payload("online");
            }
            reader.ping();
        } else {
            writer.wait_ack(PUBACK, id);
            reader.subscribe(&topic, 1);
            let first = reader.expect_publish();
            assert_eq!((first.text().as_str(), first.retain), ("online", true), "round {round}");
        }
        reader.disconnect();
        writer.disconnect();
    }
}

#[test]
fn a_removed_retained_message_is_removed_at_every_node() {
    let cluster = Cluster::start(3);
    let mut writers: Vec<_> = (0..3).map(|node| cluster[node].v311(&format!("writes {node}"))).collect();
    let mut readers: Vec<_> = (0..3).map(|node| cluster[node].v5(&format!("reads {node}"))).collect();
    for round in 0..60 {
        let at = round % 3;
        let (topic, mark) = (format!("r/{round}/a"), format!("r/{round}/b"));
        writers[at].retain(&topic, "there", 1);
        // A client of another node deletes the retained message.
        writers[(at + 1) % 3].retain(&topic, "", 1 + round as u8 % 2);
        writers[at].retain(&mark, "mark", 1);
        for reader in &mut readers {
            reader.subscribe_many(&[(&topic, 1), (&mark, 1)], &[]);
            reader.expect_payload("mark");
        }
    }
    readers.iter_mut().for_each(crate::support::Client::expect_nothing);
}

#[test]
fn nodes_agree_on_the_last_of_concurrent_retained_messages() {
    let cluster = Cluster::start(3);
    let mut writers: Vec<_> = (0..3).map(|node| cluster[node].v5(&format!("writes {node}"))).collect();
    for round in 0..20 {
        let topic = format!("last/{round}");
        let ids: Vec<u16> = writers
            .iter_mut()
            .enumerate()
            .map(|(node, client)| client.send_publish(Publish::new(&topic, node.to_string()).qos(1).retain()))
            .collect();
        for (client, id) in writers.iter_mut().zip(ids) {
            client.wait_ack(PUBACK, id);
        }
        let read = |node: usize| {
            let mut reader = Connect::v5(&format!("reads {node}")).open(&cluster[node]);
            reader.subscribe(&topic, 1);
            let text = reader.expect_publish().text();
            reader.disconnect();
            text
        };
        assert_eq!(read(0), read(1));
        assert_eq!(read(0), read(2));
    }
}

/// The message must arrive once even if the retained messages are sent late because the client reads slowly.
#[test]
fn a_message_retained_at_another_node_after_suback_arrives_once() {
    let cluster = Cluster::start(3);
    let mut writer = cluster[0].v5("writes");
    for kept in [false, true] {
        let connect = Connect::v5(&format!("reads {kept}")).receive_maximum(1).manual();
        let mut reader = if kept { connect.persistent() } else { connect }.open(&cluster[1]);
        reader.subscribe("busy", 1);
        writer.publish("busy", "it has something to do", 1);
        writer.retain(&format!("{kept}/before"), "before", 2);
        reader.subscribe(&format!("{kept}/#"), 2);
        writer.retain(&format!("{kept}/after"), "after", 2);
        let first = reader.expect_publish();
        reader.auto_ack = true;
        reader.ack(PUBACK, first.id);
        let wanted = ["before", "after"].map(|text| (text.to_owned(), 1));
        assert_eq!(count_payloads([&mut reader], wanted.len()), BTreeMap::from(wanted), "kept: {kept}");
    }
}

/// A subscription reaches all nodes before its retained messages are read. Live messages that arrive in between may be
/// newer.
#[test]
fn an_old_retained_value_does_not_follow_newer_ones() {
    let cluster = Cluster::start(3);
    let mut random = Random(53);
    let mut writers: Vec<_> = (0..3).map(|node| cluster[node].v5(&format!("writes {node}"))).collect();
    writers[0].retain("mark", "mark", 1);
    for round in 0..60 {
        let (writer, topic) = (&mut writers[round % 3], format!("state/{round}"));
        writer.retain(&topic, "0", 1);
        let mut reader = cluster[round % 3].v5("reads");
        reader.send_subscribe(&[(&topic, 1)], &[]);
        let ids = ["1", "2", "3"].map(|value| {
            std::thread::sleep(Duration::from_micros(random.below(1_500)));
            writer.send_publish(Publish::new(&topic, value).qos(1).retain())
        });
        for id in ids {
            writer.wait_ack(PUBACK, id);
        }
        reader.recv_where("SUBACK", |packet| matches!(packet, Packet::Suback { .. }).then_some(()));
        reader.subscribe("mark", 1);
        let values: Vec<_> =
            std::iter::repeat_with(|| reader.expect_publish().text()).take_while(|value| value != "mark").collect();
        assert_eq!(values.last().map(String::as_str), Some("3"), "round {round}: {values:?}");
        reader.disconnect();
    }
}
