//! A transient subscriber, which receives live messages from all nodes. It may miss acknowledged messages when a node
//! is lost, but must never get duplicates or messages out of order.

use super::client::parse;
use super::scripted_client::{Client, SUBACK_TIMEOUT, without_session};
use super::world::World;
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;
use std::time::Duration;

/// Connects to one node after the other, until the world stops its clients. The history treats each connection as a
/// separate client.
pub(super) async fn run(world: Arc<World>, mut random: Random) {
    while !world.clients_must_stop() {
        task::sleep(Duration::from_millis(5 + random.below(60))).await;
        let Some(node) = world.random_running_node(&mut random) else { continue };
        // A run without random clients checks the grace period, which a session takeover would cut short. Use an empty
        // client ID in such a run, to avoid takeovers.
        let id = if world.profile.clients == 0 { "" } else { "live" };
        let Some(mut client) = Client::connect(&node, id, without_session).await else { continue };
        if client.subscribe("common/+", SUBACK_TIMEOUT).await {
            for _ in (0..random.below(15)).take_while(|_| !world.clients_must_stop()) {
                client.receive_for(Duration::from_secs(1)).await;
            }
            if world.clients_must_stop() {
                // Keep receiving, because a duplicate may arrive late.
                client.receive_until_idle().await;
            }
        }
        world
            .history
            .record_live_messages(node.id, client.received.iter().map(|text| parse(text.as_bytes())).collect());
    }
}
