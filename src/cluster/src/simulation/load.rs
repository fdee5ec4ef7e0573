//! Publishers of large retained messages, which grow the logs faster than a slow follower can replicate them.

use super::scripted_client::{Client, WORKLOAD_RETRY_INTERVAL, without_session};
use super::world::World;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// The number of publishers. Each has its own topics.
const PUBLISHER_COUNT: usize = 2;
const TOPICS_PER_PUBLISHER: usize = 100;
const PAYLOAD_BYTES: usize = 10_000;
/// The pause between two messages of a publisher.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

/// Starts publishers at the nodes with the indexes in `slots`. They run until the returned tasks are dropped.
pub(super) fn start(world: &Arc<World>, slots: &[usize]) -> Vec<task::AbortOnDrop> {
    let publisher = |number: usize| publish_large_messages(Arc::clone(world), slots.to_vec(), number);
    (0..PUBLISHER_COUNT).map(|number| task::spawn_owned(publisher(number))).collect()
}

async fn publish_large_messages(world: Arc<World>, slots: Vec<usize>, publisher: usize) {
    let (payload, mut number) = ("x".repeat(PAYLOAD_BYTES), 0);
    for &slot in slots.iter().cycle().skip(publisher) {
        let node = world.node(slot);
        let client = match &node {
            Some(node) => Client::connect(node, &format!("load {publisher}"), without_session).await,
            None => None,
        };
        if let Some(mut client) = client {
            while client
                .publish_retained(&format!("load/{publisher}/{}", number % TOPICS_PER_PUBLISHER), &payload)
                .await
            {
                number += 1;
                if number % 20 == 0 {
                    world.history.record_event(|| format!("publisher {publisher} has sent {number} large messages"));
                }
                task::sleep(PUBLISH_INTERVAL).await;
            }
            world.history.record_event(|| format!("publisher {publisher} is stopped after {number} large messages"));
        }
        task::sleep(WORKLOAD_RETRY_INTERVAL).await;
    }
}
