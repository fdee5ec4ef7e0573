//! Messages as large as a node of a cluster takes.

use crate::support::{Client, Connect, Publish};
use crate::{Cluster, leave_session, subscriber};
use std::collections::BTreeSet;

/// The largest packet, in bytes.
const LARGEST: usize = 16 << 20;

/// A retained message whose packet has this many bytes.
fn large(topic: &str, bytes: usize) -> Publish {
    let message = Publish::new(topic, "").qos(1).id(1).retain();
    // Its length needs four bytes instead of one.
    let payload = vec![b'x'; bytes - message.encode(5).len() - 3];
    Publish { payload, ..message }
}

/// Reads the next two messages, which were published at this node.
#[track_caller]
fn expect_both(client: &mut Client, node: usize) {
    let message = client.expect_publish();
    let is_whole = message.payload == large(&message.topic, LARGEST).payload;
    assert_eq!((message.topic, is_whole), (format!("large/{node}"), true));
    client.expect_payload(format!("small {node}"));
}

#[test]
fn the_largest_messages_reach_all_nodes_without_blocking_others() {
    let cluster = Cluster::start(3);
    let asleep = Connect::v5("asleep").persistent();
    leave_session(&cluster, 0, &asleep, "#");
    let mut awake = subscriber(&cluster, 1, &Connect::v5("awake"), "#");
    // One of them may lead all shards, so the others are tested too.
    for node in 0..3 {
        let mut writer = cluster[node].v5(&format!("writes {node}"));
        assert_eq!(writer.publish_as(large(&format!("large/{node}"), LARGEST)), 0);
        assert_eq!(writer.publish("small", format!("small {node}"), 1), 0);
        expect_both(&mut awake, node);
    }
    let mut asleep = asleep.open(&cluster[2]);
    (0..3).for_each(|node| expect_both(&mut asleep, node));
    // Retained messages go through the queue of a persistent session.
    let mut late_subscriber = subscriber(&cluster, 2, &Connect::v5("late").persistent(), "large/#");
    let topics: BTreeSet<String> = (0..3).map(|_| late_subscriber.expect_publish().topic).collect();
    assert_eq!(topics.len(), 3);
    assert_eq!(awake.publish("large/small", "small", 1), 0);
    late_subscriber.expect_payload("small");
}
