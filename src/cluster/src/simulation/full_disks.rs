//! A backlog fills disks of unequal size. Its consumer must get all of it, and all nodes must then serve again.

use super::quiescence;
use super::scripted_client::{Client, with_session, without_session};
use super::world::World;
use nightjar_mqtt::QoS;
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const TOPIC: &str = "backlog";
const CONSUMER_ID: &str = "backlog consumer";
const MESSAGE_BYTES: usize = 12_000;
/// More messages than any simulated disk can hold.
const MAX_MESSAGES: usize = 600;
/// The time without an acknowledgement after which the publisher tries another node.
const BLOCKED_AFTER: Duration = Duration::from_secs(3);
/// The time in which the consumer must receive its backlog.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn fill_and_drain(world: &Arc<World>, random: &mut Random) -> Result<(), String> {
    let node = world.random_running_node(random).ok_or("no node runs")?;
    let consumer = Client::try_connect_within(&node, CONSUMER_ID, with_session, DRAIN_TIMEOUT).await;
    let mut consumer = consumer.ok_or("the consumer is not accepted")?;
    if !consumer.subscribe(TOPIC, DRAIN_TIMEOUT).await {
        return Err("the consumer gets no SUBACK".to_owned());
    }
    consumer.disconnect().await;

    let mut backlog = publish_until_full(world, random).await?;
    world.history.record_event(|| format!("the cluster is full with {} messages", backlog.len()));
    let number = random.below(world.node_count() as u64) as usize;
    match random.below(4) {
        0 => world.fill_disk(number, 0),
        1 => world.crash(number, random).await,
        _ => {}
    }
    task::sleep(Duration::from_millis(random.below(15_000))).await;
    world.release_disks();
    if world.node(number).is_none() {
        world.start(number);
    }

    let drain = async {
        while !backlog.is_empty() {
            world.restart_for_repairs().await;
            task::sleep(RETRY_INTERVAL).await;
            let Some(node) = world.random_running_node(random) else { continue };
            let Some(mut consumer) = Client::connect(&node, CONSUMER_ID, with_session).await else { continue };
            consumer.receive_until_idle().await;
            consumer.received.iter().for_each(|payload| _ = backlog.remove(payload));
        }
    };
    if task::timeout(DRAIN_TIMEOUT, drain).await.is_err() {
        return Err(format!("the consumer does not get {} messages of its backlog", backlog.len()));
    }
    quiescence::wait_until_serving(world).await?;
    // The last message may have been stored after the consumer had left.
    let mut consumer =
        Client::try_connect_within(&world.running_nodes()[0], CONSUMER_ID, with_session, DRAIN_TIMEOUT).await;
    consumer.as_mut().ok_or("the consumer is not accepted again")?.receive_until_idle().await;
    Ok(())
}

/// Publishes at one node after the other, until none accepts a message. Returns the acknowledged payloads.
async fn publish_until_full(world: &World, random: &mut Random) -> Result<BTreeSet<String>, String> {
    let (mut acknowledged, mut blocked_nodes) = (BTreeSet::new(), 0);
    for number in (0..world.node_count()).cycle().skip(random.below(5) as usize) {
        blocked_nodes += 1;
        if blocked_nodes > world.node_count() {
            break;
        }
        world.restart_for_repairs().await;
        let Some(node) = world.node(number) else { continue };
        let connected = Client::try_connect_within(&node, "fills", without_session, BLOCKED_AFTER).await;
        let Some(mut publisher) = connected else { continue };
        loop {
            // Compression cannot halve such a payload.
            let payload: String = (0..MESSAGE_BYTES).map(|_| char::from(b' ' + random.below(95) as u8)).collect();
            if task::timeout(BLOCKED_AFTER, publisher.publish(TOPIC, &payload, QoS::AtLeastOnce)).await != Ok(true) {
                break;
            }
            blocked_nodes = 0;
            acknowledged.insert(payload);
            if acknowledged.len() > MAX_MESSAGES {
                return Err("the cluster accepts more than its disks can hold".to_owned());
            }
        }
    }
    Ok(acknowledged)
}
