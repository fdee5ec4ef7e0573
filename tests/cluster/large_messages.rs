//! Messages of the largest size that a cluster accepts.

use crate::support::{Client, Connect, Publish};
use crate::{Cluster, connect_subscriber, create_offline_session};
use std::collections::BTreeSet;

/// The largest packet, in bytes.
const MAX_PACKET_BYTES: usize = 16 << 20;

/// A retained message whose packet has this many bytes.
fn large_message(topic: &str, bytes: usize) -> Publish {
    let message = Publish::new(topic, "").qos(1).id(1).retain();
    // The Remaining Length grows from one byte to four.
    let payload = vec![b'x'; bytes - message.encode(5).len() - 3];
    Publish { payload, ..message }
}

/// Reads the next two messages, which were published at this node.
#[track_caller]
fn expect_large_and_small(client: &mut Client, node: usize) {
    let message = client.expect_publish();
    let is_whole = message.payload == large_message(&message.topic, MAX_PACKET_BYTES).payload;
    assert_eq!((message.topic, is_whole), (format!("large/{node}"), true));
    client.expect_payload(format!("small {node}"));
}

#[test]
fn the_largest_messages_reach_all_nodes_without_blocking_others() {
    let cluster = Cluster::start(3);
    let offline = Connect::v5("asleep").persistent();
    create_offline_session(&cluster, 0, &offline, "#");
    let mut online = connect_subscriber(&cluster, 1, &Connect::v5("awake"), "#");
    // One node may lead all shards, so publish at each node.
    for node in 0..3 {
        let mut writer = cluster[node].v5(&format!("writes {node}"));
        assert_eq!(writer.publish_as(large_message(&format!("large/{node}"), MAX_PACKET_BYTES)), 0);
        assert_eq!(writer.publish("small", format!("small {node}"), 1), 0);
        expect_large_and_small(&mut online, node);
    }
    let mut offline = offline.open(&cluster[2]);
    (0..3).for_each(|node| expect_large_and_small(&mut offline, node));
    // Retained messages go through the queue of a persistent session.
    let mut late_subscriber = connect_subscriber(&cluster, 2, &Connect::v5("late").persistent(), "large/#");
    let topics: BTreeSet<String> = (0..3).map(|_| late_subscriber.expect_publish().topic).collect();
    assert_eq!(topics.len(), 3);
    assert_eq!(online.publish("large/small", "small", 1), 0);
    late_subscriber.expect_payload("small");
}
