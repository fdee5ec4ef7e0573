//! Clocks that are wrong when the whole cluster starts.

use super::{SECOND, shard_voters};
use crate::operator::commands::ClusterCommand;
use crate::safeguard::Safeguard;
use crate::simulation::client::SESSION_EXPIRY_SECONDS;
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::scenarios::{
    TIMEOUT, assert_fault_breaks_scenario, check_with_profile, client_id_in_shard, node, read_session, run,
    scenario_profile, wait_until,
};
use crate::simulation::scripted_client::{Client, with_session_for_hours};
use crate::simulation::service::does_node_serve_client;
use crate::simulation::world::{DAY_MS, FaultProfile, World};
use nightjar_base::Wall;
use nightjar_mqtt::Connect;
use nightjar_platform::task;
use nightjar_shard::Session;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;

/// After a total power failure, two nodes start, one with a clock that is a day behind. A session that disconnects at
/// that point must not expire a day early.
#[test]
fn a_slow_clock_does_not_set_the_time_after_a_full_restart() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::RecordedTime), async |world| {
        let before = world.clock_time(0);
        for number in 0..world.node_count() {
            world.crash(number, &mut Random(1)).await;
        }
        world.set_clock(0, Wall(before.0 - DAY_MS));
        [0, 1].into_iter().for_each(|number| world.start(number));
        let mut guarantee_holds = true;
        for (node, shard) in world.running_nodes().iter().zip(0..) {
            let id = client_id_in_shard(world, shard);
            drop(Client::connect_within(node, &id, with_session_for_hours, TIMEOUT).await);
            wait_until("it has left", || read_session(node, &id, Session::attached) == Some(false)).await;
            let expires = read_session(node, &id, Session::expires).flatten().unwrap();
            guarantee_holds &= expires.0 >= before.0 + u64::from(SESSION_EXPIRY_SECONDS) * 1_000;
        }
        assert!(
            !guarantee_holds || node(world, 1).broker.untrusted_time() >= DAY_MS / 2,
            "the later clock may be wrong too"
        );
        guarantee_holds
    });
}

/// Drains the cluster to one voter, crashes all nodes, and starts only the voter, with a clock that is off by `off_ms`.
/// Returns the voter's index in the world.
async fn start_only_voter(world: &World, off_ms: i64) -> usize {
    node(world, 0).member.command(ClusterCommand::Drain("n3".to_owned())).await.unwrap();
    task::sleep(10 * SECOND).await;
    let left = [0, 1].map(|group| shard_voters(&node(world, 0), group));
    assert!(left[0].len() == 1 && left[0] == left[1], "{left:?}");
    let voter = world.node_ids().iter().position(|id| left[0].contains(&id.0)).unwrap();
    for number in 0..world.node_count() {
        world.crash(number, &mut Random(1)).await;
    }
    world.set_clock(voter, Wall(world.clock_time(voter).0.saturating_add_signed(off_ms)));
    world.start(voter);
    assert!(does_node_serve_client(world, voter, TIMEOUT).await);
    voter
}

/// Starts the other nodes, whose clocks are correct. Returns whether the session of "client" survives.
async fn session_survives_when_others_start(world: &World, voter: usize) -> bool {
    task::sleep(10 * SECOND).await;
    (0..world.node_count()).filter(|number| *number != voter).for_each(|number| world.start(number));
    task::sleep(10 * SECOND).await;
    Client::connect_within(&node(world, voter), "client", with_session_for_hours, TIMEOUT).await.session_present
}

/// The stored time covers a clock that is more than an hour ahead, so this clock is ahead by less.
#[test]
fn a_sole_voter_with_a_fast_clock_expires_nothing() {
    check_with_profile(
        FaultProfile { shards: 1, ..scenario_profile() },
        InjectedFault::Without(Safeguard::DistrustLoneClock),
        async |world| {
            let for_minutes = |connect: &mut Connect| {
                with_session_for_hours(connect);
                connect.properties.session_expiry = 20 * 60;
            };
            drop(Client::connect(&node(world, 0), "client", for_minutes).await.unwrap());
            let voter = start_only_voter(world, 40 * 60_000).await;
            let guarantee_holds = session_survives_when_others_start(world, voter).await;
            assert_eq!(node(world, voter).broker.untrusted_time(), 0, "most clocks agree");
            guarantee_holds
        },
    );
}

#[test]
fn a_sole_voter_whose_clock_is_a_day_ahead_expires_nothing() {
    assert!(run(FaultProfile { shards: 1, ..scenario_profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        drop(Client::connect(&node(world, 0), "client", with_session_for_hours).await.unwrap());
        let voter = start_only_voter(world, DAY_MS.cast_signed()).await;
        session_survives_when_others_start(world, voter).await
    }));
}

#[test]
fn a_session_detached_under_a_slow_clock_survives_the_correction() {
    assert!(run(FaultProfile { shards: 1, ..scenario_profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let voter = start_only_voter(world, -DAY_MS.cast_signed()).await;
        drop(Client::connect(&node(world, voter), "client", with_session_for_hours).await.unwrap());
        session_survives_when_others_start(world, voter).await
    }));
}
