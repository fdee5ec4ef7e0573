//! Nodes that have lost data, or whose disks have filled.

use super::{SECOND, is_ready};
use crate::safeguard::Safeguard;
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::scenarios::{
    TIMEOUT, assert_fault_breaks_scenario, check_with_profile, isolate_node, node, scenario_profile,
};
use crate::simulation::scripted_client::{Client, with_session, without_session};
use crate::simulation::world::{FaultProfile, World};
use crate::simulation::{full_disks, quiescence};
use nightjar_mqtt::QoS;
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;

const WITHOUT_DETECTION: InjectedFault = InjectedFault::Without(Safeguard::DetectLostEntries);

/// 1. Only the leader and one follower store a message.
/// 2. `lose` makes that follower lose it, and the leader stops.
/// 3. The two followers must not elect a leader. When the former leader returns, the message is delivered.
async fn survives_loss(world: &Arc<World>, lose: impl AsyncFn() -> bool) -> bool {
    let (leader, other) = (node(world, 0), node(world, 2));
    world.save_image(1);
    let mut consumer = Client::connect(&leader, "consumer", with_session).await.unwrap();
    assert!(consumer.subscribe("topic", TIMEOUT).await);
    consumer.disconnect().await;
    let mut publisher = Client::connect(&leader, "publisher", without_session).await.unwrap();
    task::sleep(12 * SECOND).await;
    isolate_node(world, other.id);
    assert!(publisher.publish("topic", "kept", QoS::AtLeastOnce).await);
    assert!(lose().await);
    world.crash(0, &mut Random(1)).await;
    world.heal_network();
    world.start(1);
    task::sleep(30 * SECOND).await;
    if is_ready(&other) {
        return false;
    }
    let reason = node(world, 1).member.status().unready().unwrap();
    assert!(reason.contains("has lost data") && reason.contains("start the node at n1"), "{reason}");
    quiescence::wait_until_serving(world).await.unwrap();
    // The repaired node counts for a majority again.
    world.crash(0, &mut Random(1)).await;
    let mut consumer = Client::connect_within(&node(world, 1), "consumer", with_session, TIMEOUT).await;
    consumer.receive_until_idle().await;
    consumer.received == ["kept"]
}

#[test]
fn a_node_with_a_damaged_last_record_helps_no_majority_until_it_has_caught_up() {
    assert_fault_breaks_scenario(WITHOUT_DETECTION, async |world| {
        survives_loss(world, async || world.damage_last_record(1, &mut Random(1)).await).await
    });
}

#[test]
fn an_older_copy_of_a_node_helps_no_majority_until_it_has_caught_up() {
    assert_fault_breaks_scenario(WITHOUT_DETECTION, async |world| {
        survives_loss(world, async || world.return_to_image(1).await).await
    });
}

fn check_unequal_disks(kibibytes: [u64; 3], safeguard: Safeguard) {
    let [first, second, third] = kibibytes.map(|size| size << 10);
    let profile = FaultProfile { disk_bytes: [first, second, third, 0, 0], ..scenario_profile() };
    check_with_profile(profile, InjectedFault::Without(safeguard), async |world| {
        full_disks::fill_and_drain(world, &mut Random(4)).await.inspect_err(|why| println!("{why}")).is_ok()
    });
}

#[test]
fn publishers_at_the_largest_disk_wait_before_the_majority_is_full() {
    check_unequal_disks([7_000, 1_500, 1_500], Safeguard::LimitByMajority);
}

#[test]
fn a_node_whose_disk_has_filled_returns_once_the_backlog_is_delivered() {
    check_unequal_disks([7_000, 7_000, 800], Safeguard::DiscardFullCopy);
}
