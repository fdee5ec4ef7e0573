//! Nodes that are short of memory or disk space, or whose checkpoints lag.

use super::{REDIRECTED, SECOND, is_ready, roomy, submit_retained};
use crate::safeguard::Safeguard;
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::scenarios::{TIMEOUT, check, check_in, node, run, until};
use crate::simulation::scripted_client::{Client, with_session, without_session};
use crate::simulation::service::is_served;
use crate::simulation::world::World;
use nightjar_mqtt::{QoS, ReasonCode};
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;

/// Marks for memory and disk.
const ROOM: (u64, u64) = (u64::MAX, 0);
const NO_DISK: (u64, u64) = (u64::MAX, u64::MAX);
const NO_MEMORY: (u64, u64) = (1, 0);

/// Sets the marks of these nodes, and waits until all know how it stands.
async fn set_marks(world: &World, numbers: &[usize], (memory, disk): (u64, u64)) {
    numbers.iter().for_each(|number| node(world, *number).set_marks(memory, disk));
    task::sleep(2 * SECOND).await;
}

/// 1. The disk of one node is below its watermark. The node is not ready, refuses connections and redirects a publisher.
/// 2. The disks of all nodes are. Each is ready, and refuses the message.
#[test]
fn a_node_without_disk_leaves_messages_to_others_while_they_have_room() {
    check(InjectedFault::Without(Safeguard::LeaveToRoomier), async |world| {
        let (other, short) = (node(world, 0), node(world, 1));
        let mut subscriber = Client::connect(&other, "subscriber", with_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&short, "publisher", with_session).await.unwrap();
        set_marks(world, &[1], NO_DISK).await;
        publisher.send_publish("topic", "stored", QoS::ExactlyOnce, false);
        if publisher.next_reason(TIMEOUT).await != REDIRECTED {
            return false;
        }
        assert!(!is_ready(&short) && is_ready(&other));
        assert!(short.member.status().advice[0].contains("limits.disk_low_watermark"));
        assert!(Client::connect(&short, "publisher", with_session).await.is_none());
        let mut publisher = Client::connect(&other, "publisher", with_session).await.unwrap();
        assert!(publisher.publish_again("topic", "stored").await);

        set_marks(world, &[0, 2], NO_DISK).await;
        assert!(world.nodes().iter().all(|node| is_ready(node)));
        let mut publisher = Client::connect(&short, "publisher", with_session).await.unwrap();
        publisher.send_publish("topic", "refused", QoS::AtLeastOnce, false);
        assert_eq!(publisher.next_reason(TIMEOUT).await, Some(ReasonCode::QuotaExceeded));
        subscriber.receive_all().await;
        subscriber.received == ["stored"]
    });
}

/// The memory of a node is above its mark. It sends away who retains or subscribes, and serves the rest. When the others are
/// gone or drained, it refuses.
#[test]
fn a_node_without_memory_leaves_to_others_what_would_take_more() {
    check(InjectedFault::Without(Safeguard::LeaveToRoomier), async |world| {
        let short = node(world, 1);
        let mut retains = Client::connect(&short, "retains", without_session).await.unwrap();
        let mut subscribes = Client::connect(&short, "subscribes", with_session).await.unwrap();
        let mut stays = Client::connect(&short, "stays", without_session).await.unwrap();
        set_marks(world, &[1], NO_MEMORY).await;
        retains.send_retained("topic", "value");
        subscribes.send_subscribe("topic");
        let are_sent_away =
            [retains.next_reason(TIMEOUT).await, subscribes.next_reason(TIMEOUT).await] == [REDIRECTED; 2];
        assert!(stays.publish("other", "passes", QoS::AtLeastOnce).await);

        set_marks(world, &[0], NO_MEMORY).await;
        world.crash(2, &mut Random(1)).await;
        task::sleep(2 * SECOND).await;
        stays.send_retained("topic", "value");
        assert_eq!(
            stays.next_reason(TIMEOUT).await,
            Some(ReasonCode::QuotaExceeded),
            "a node that is down has no room"
        );
        set_marks(world, &[1], ROOM).await;
        are_sent_away && is_ready(&short) && stays.retain("topic", "value").await
    });
}

/// Lets the checkpoints of these nodes wait while their journals are written. Returns what a publisher at node 1 is told within
/// six seconds: the manual's four, a heartbeat, and the second in which connections are looked at.
async fn answer_while_checkpoints_wait(world: &World, paused: &[usize]) -> Option<ReasonCode> {
    for number in paused.iter().copied() {
        world.stop(number).await;
        // One message fills it.
        world.set_checkpoint_overlay_bytes(number, 20_000);
        world.start(number);
        assert!(is_served(world, number, TIMEOUT).await);
    }
    paused.iter().for_each(|number| world.pause_checkpoints(*number, true));
    let lagging = node(world, 1);
    // A checkpoint takes the first message, and waits with it.
    submit_retained(&lagging, 100_000);
    task::sleep(SECOND).await;
    until("a checkpoint begins", || !world.nodes().iter().any(|node| node.store.congested())).await;
    let mut publisher = Client::connect_within(&lagging, "publisher", without_session, TIMEOUT).await;
    submit_retained(&lagging, 100_000);
    until("they lag", || paused.iter().all(|number| node(world, *number).store.congested())).await;
    publisher.send_retained("topic", "waits");
    let reason = publisher.next_reason(6 * SECOND).await;
    let advice = lagging.member.status().advice.join("; ");
    assert!(advice.contains("applying backpressure"), "{advice}");
    reason
}

#[test]
fn a_node_whose_checkpoints_lag_leaves_publishers_to_others_that_keep_up() {
    check_in(roomy(), InjectedFault::Without(Safeguard::GiveUpWhenCheckpointsLag), async |world| {
        answer_while_checkpoints_wait(world, &[1]).await == REDIRECTED
    });
}

#[test]
fn nodes_whose_checkpoints_all_lag_keep_their_publishers() {
    assert!(run(roomy(), InjectedFault::None, &async |world: &Arc<World>| {
        answer_while_checkpoints_wait(world, &[0, 1, 2]).await.is_none()
    }));
}
