//! A transient subscriber, which receives live messages from all nodes. It may miss acknowledged messages when a node
//! is lost, but must never get duplicates or messages out of order.

use super::client::parse;
use super::scripted_client::{Client, SUBACK_TIMEOUT, without_session};
use super::world::World;
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;
use std::time::Duration;

/// Connects to one node after the other, until the world stops its clients. Each connection has a record of its own.
pub(super) async fn run(world: Arc<World>, mut random: Random) {
    while !world.clients_must_stop() {
        task::sleep(Duration::from_millis(5 + random.below(60))).await;
        let Some(node) = world.any_node(&mut random) else { continue };
        // Runs without random clients check the grace period, which a takeover would end.
        let id = if world.profile.clients == 0 { "" } else { "live" };
        let Some(mut client) = Client::connect(&node, id, without_session).await else { continue };
        if client.subscribe("common/+", SUBACK_TIMEOUT).await {
            for _ in (0..random.below(15)).take_while(|_| !world.clients_must_stop()) {
                client.receive_for(Duration::from_secs(1)).await;
            }
            if world.clients_must_stop() {
                // A duplicate may arrive late.
                client.receive_all().await;
            }
        }
        world
            .history
            .record_live_messages(node.id, client.received.iter().map(|text| parse(text.as_bytes())).collect());
    }
}
