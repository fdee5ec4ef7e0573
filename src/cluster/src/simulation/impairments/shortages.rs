//! Nodes that are short of memory or disk space, or whose checkpoints lag.

use super::{REDIRECTED, SECOND, is_ready, large_store_profile, submit_retained};
use crate::safeguard::Safeguard;
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::scenarios::{TIMEOUT, assert_fault_breaks_scenario, check_with_profile, node, run, wait_until};
use crate::simulation::scripted_client::{Client, with_session, without_session};
use crate::simulation::service::does_node_serve_client;
use crate::simulation::world::World;
use nightjar_mqtt::{QoS, ReasonCode};
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;

/// The memory and disk watermarks that cause no shortage.
const NO_SHORTAGE: (u64, u64) = (u64::MAX, 0);
/// The memory and disk watermarks that make a node short of disk space.
const DISK_SHORTAGE: (u64, u64) = (u64::MAX, u64::MAX);
/// The memory and disk watermarks that make a node short of memory.
const MEMORY_SHORTAGE: (u64, u64) = (1, 0);

/// Sets the watermarks of these nodes, and waits until heartbeats have spread the result.
async fn set_watermarks(world: &World, numbers: &[usize], (memory, disk): (u64, u64)) {
    numbers.iter().for_each(|number| node(world, *number).set_watermarks(memory, disk));
    task::sleep(2 * SECOND).await;
}

/// 1. The disk of one node is below its watermark. The node is not ready, refuses connections and redirects a
///    publisher.
/// 2. The disks of all nodes are below the watermark. Every node is ready, and rejects the message.
#[test]
fn a_node_short_of_disk_redirects_publishers_while_others_have_space() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::LeaveToRoomier), async |world| {
        let (other, short_node) = (node(world, 0), node(world, 1));
        let mut subscriber = Client::connect(&other, "subscriber", with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&short_node, "publisher", with_session).await.unwrap();
        set_watermarks(world, &[1], DISK_SHORTAGE).await;
        publisher.send_publish("topic", "stored", QoS::ExactlyOnce, false);
        if publisher.next_reason_code(TIMEOUT).await != REDIRECTED {
            return false;
        }
        assert!(!is_ready(&short_node) && is_ready(&other));
        assert!(short_node.member.status().advice[0].contains("limits.disk_low_watermark"));
        assert!(Client::connect(&short_node, "publisher", with_session).await.is_none());
        let mut publisher = Client::connect(&other, "publisher", with_session).await.unwrap();
        assert!(publisher.publish_again("topic", "stored").await);

        set_watermarks(world, &[0, 2], DISK_SHORTAGE).await;
        assert!(world.running_nodes().iter().all(|node| is_ready(node)));
        let mut publisher = Client::connect(&short_node, "publisher", with_session).await.unwrap();
        publisher.send_publish("topic", "refused", QoS::AtLeastOnce, false);
        assert_eq!(publisher.next_reason_code(TIMEOUT).await, Some(ReasonCode::QuotaExceeded));
        subscriber.receive_until_idle().await;
        subscriber.received == ["stored"]
    });
}

/// A node above its memory watermark redirects clients that retain or subscribe, and serves the rest. Once no other
/// node has room, it rejects those requests instead.
#[test]
fn a_node_short_of_memory_redirects_retains_and_subscribes() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::LeaveToRoomier), async |world| {
        let short_node = node(world, 1);
        let mut retainer = Client::connect(&short_node, "retains", without_session).await.unwrap();
        let mut new_subscriber = Client::connect(&short_node, "subscribes", with_session).await.unwrap();
        let mut plain_publisher = Client::connect(&short_node, "stays", without_session).await.unwrap();
        set_watermarks(world, &[1], MEMORY_SHORTAGE).await;
        retainer.send_retained("topic", "value");
        new_subscriber.send_subscribe("topic");
        let are_redirected = [retainer.next_reason_code(TIMEOUT).await, new_subscriber.next_reason_code(TIMEOUT).await]
            == [REDIRECTED; 2];
        assert!(plain_publisher.publish("other", "passes", QoS::AtLeastOnce).await);

        set_watermarks(world, &[0], MEMORY_SHORTAGE).await;
        world.crash(2, &mut Random(1)).await;
        task::sleep(2 * SECOND).await;
        plain_publisher.send_retained("topic", "value");
        assert_eq!(
            plain_publisher.next_reason_code(TIMEOUT).await,
            Some(ReasonCode::QuotaExceeded),
            "a node that is down has no room"
        );
        set_watermarks(world, &[1], NO_SHORTAGE).await;
        are_redirected && is_ready(&short_node) && plain_publisher.publish_retained("topic", "value").await
    });
}

/// Pauses the checkpoints of these nodes while their journals are written. Returns the reason code that a publisher at
/// node 1 gets within six seconds. That time covers the documented four seconds, a heartbeat and the one-second
/// connection check.
async fn reason_with_paused_checkpoints(world: &World, paused: &[usize]) -> Option<ReasonCode> {
    for number in paused.iter().copied() {
        world.stop(number).await;
        // With this limit, a single message is enough to trigger a checkpoint.
        world.set_checkpoint_overlay_bytes(number, 20_000);
        world.start(number);
        assert!(does_node_serve_client(world, number, TIMEOUT).await);
    }
    paused.iter().for_each(|number| world.pause_checkpoints(*number, true));
    let lagging = node(world, 1);
    // The first message triggers a checkpoint, which cannot finish while checkpoints are paused.
    submit_retained(&lagging, 100_000);
    task::sleep(SECOND).await;
    wait_until("a checkpoint begins", || !world.running_nodes().iter().any(|node| node.store.congested())).await;
    let mut publisher = Client::connect_within(&lagging, "publisher", without_session, TIMEOUT).await;
    submit_retained(&lagging, 100_000);
    wait_until("they lag", || paused.iter().all(|number| node(world, *number).store.congested())).await;
    publisher.send_retained("topic", "waits");
    let reason = publisher.next_reason_code(6 * SECOND).await;
    let advice = lagging.member.status().advice.join("; ");
    assert!(advice.contains("applying backpressure"), "{advice}");
    reason
}

#[test]
fn a_node_with_lagging_checkpoints_redirects_its_publishers() {
    check_with_profile(
        large_store_profile(),
        InjectedFault::Without(Safeguard::GiveUpWhenCheckpointsLag),
        async |world| reason_with_paused_checkpoints(world, &[1]).await == REDIRECTED,
    );
}

#[test]
fn nodes_whose_checkpoints_all_lag_keep_their_publishers() {
    assert!(run(large_store_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        reason_with_paused_checkpoints(world, &[0, 1, 2]).await.is_none()
    }));
}
