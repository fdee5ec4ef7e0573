//! QoS 1 traffic from every node during an operation, and the checks that the operation did not disturb it.

use super::cluster::Cluster;
use super::fleet::Fleet;
use super::{CONDITION_TIMEOUT, next_message};
use crate::support::{Client, Connect, Packet, Publish, Read, ms};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Only clean sessions subscribe to this topic, so its messages are forwarded between nodes.
const FORWARDED_TOPIC: &str = "fleet/live";
/// A persistent session also subscribes to this topic, so its messages are replicated.
const REPLICATED_TOPIC: &str = "fleet/stored";
const PUBLISH_INTERVAL: Duration = ms(250);

/// Runs `operation` under traffic. Fails if a will is published, a client is disconnected or a message is lost.
pub(super) fn expect_traffic_undisturbed(cluster: &Cluster, fleet: &mut Fleet, operation: impl FnOnce()) {
    // This session is offline during the operation, so it collects the wills whichever node is affected.
    let (observer, broker) = (Connect::v5("observer").persistent(), &cluster.nodes[0].broker);
    let mut client = observer.open(broker);
    assert_eq!(client.subscribe_many(&[("wills", 1), (REPLICATED_TOPIC, 1), ("end", 1)], &[]), [1; 3]);
    client.disconnect();

    let publishers = publish_during(cluster, || {
        operation();
        cluster.wait_until_healthy();
    });
    let longest_wait = publishers.iter().map(|publisher| publisher.longest_puback_wait).max().unwrap();
    println!("longest wait for an acknowledgement: {longest_wait:?}");

    broker.v311("end").publish("end", "", 1);
    let mut client = observer.open(broker);
    let queue: Vec<_> = std::iter::repeat_with(|| next_message(&mut client)).take_while(|m| m.topic != "end").collect();
    let queued = |topic| queue.iter().filter(|m| m.topic == topic).map(Publish::text).collect::<BTreeSet<_>>();
    assert!(queued("wills").is_empty(), "wills were published: {:?}", queued("wills"));

    let stored = queued(REPLICATED_TOPIC);
    for publisher in &publishers {
        assert!(publisher.failure.is_none(), "{} expected PUBACK, got {:?}", publisher.id, publisher.failure);
        if publisher.topic == REPLICATED_TOPIC {
            let lost: Vec<_> = publisher.acknowledged_payloads.difference(&stored).collect();
            assert!(lost.is_empty(), "the persistent session lost {lost:?}");
        }
    }
    fleet.expect_uninterrupted_delivery(publishers.into_iter().flat_map(|publisher| publisher.acknowledged_payloads));
}

/// Publishes while `operation` runs. The publishers bypass HAProxy, so that every node has a publisher for each topic.
fn publish_during(cluster: &Cluster, operation: impl FnOnce()) -> Vec<Publisher> {
    let mut publishers = Vec::new();
    for node in &cluster.nodes {
        for topic in [FORWARDED_TOPIC, REPLICATED_TOPIC] {
            let id = format!("{}-{}", node.name, topic.replace('/', "-"));
            let (client, acknowledged) = (node.broker.v5(&id), BTreeSet::new());
            publishers.push(Publisher {
                id,
                topic,
                client,
                acknowledged_payloads: acknowledged,
                longest_puback_wait: Duration::ZERO,
                failure: None,
            });
        }
    }
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for publisher in &mut publishers {
            scope.spawn(|| publisher.failure = publisher.run(&stop).err());
        }
        // The scope waits for the publishers even after a panic.
        let outcome = catch_unwind(AssertUnwindSafe(operation));
        stop.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| resume_unwind(panic));
    });
    publishers
}

struct Publisher {
    id: String,
    topic: &'static str,
    client: Client,
    acknowledged_payloads: BTreeSet<String>,
    longest_puback_wait: Duration,
    /// What the publisher received instead of a successful PUBACK.
    failure: Option<Read>,
}

impl Publisher {
    fn run(&mut self, stop: &AtomicBool) -> Result<(), Read> {
        while !stop.load(Ordering::Relaxed) {
            self.publish()?;
            thread::sleep(PUBLISH_INTERVAL);
        }
        // A client that receives this message is still connected after the operation.
        self.publish()
    }

    fn publish(&mut self) -> Result<(), Read> {
        let (payload, start) = (format!("{}-{}", self.id, self.acknowledged_payloads.len()), Instant::now());
        // If sending fails, the read reports why.
        self.client.try_send(&Publish::new(self.topic, &payload).qos(1).id(1).encode(5));
        match self.client.read_packet(CONDITION_TIMEOUT) {
            Read::Packet(Packet::Ack { code: ..0x80, .. }) => {}
            other => return Err(other),
        }
        self.longest_puback_wait = self.longest_puback_wait.max(start.elapsed());
        self.acknowledged_payloads.insert(payload);
        Ok(())
    }
}
