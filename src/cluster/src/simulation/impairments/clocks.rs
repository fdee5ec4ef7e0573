//! Clocks that are wrong when the whole cluster starts.

use super::{SECOND, voters};
use crate::operator::commands::ClusterCommand;
use crate::safeguard::Safeguard;
use crate::simulation::client::SESSION_EXPIRY_SECONDS;
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::scenarios::{TIMEOUT, check, check_in, client_in, node, profile, run, session, until};
use crate::simulation::scripted_client::{Client, with_session_for_hours};
use crate::simulation::service::is_served;
use crate::simulation::world::{DAY_MS, FaultProfile, World};
use nightjar_base::Wall;
use nightjar_platform::task;
use nightjar_shard::Session;
use nightjar_store::simulated_disk::Random;
use std::sync::Arc;

/// The power fails everywhere. Two nodes start, one of them with yesterday's clock. A session that is left then does not expire
/// a day early.
#[test]
fn a_clock_that_is_behind_does_not_decide_after_a_start_of_all() {
    check(InjectedFault::Without(Safeguard::RecordedTime), async |world| {
        let before = world.clock(0);
        for number in 0..world.count() {
            world.crash(number, &mut Random(1)).await;
        }
        world.set_clock(0, Wall(before.0 - DAY_MS));
        [0, 1].into_iter().for_each(|number| world.start(number));
        let mut is_kept = true;
        for (node, shard) in world.nodes().iter().zip(0..) {
            let id = client_in(world, shard);
            drop(Client::connect_within(node, &id, with_session_for_hours, TIMEOUT).await);
            until("it has left", || session(node, &id, Session::attached) == Some(false)).await;
            let expires = session(node, &id, Session::expires).flatten().unwrap();
            is_kept &= expires.0 >= before.0 + u64::from(SESSION_EXPIRY_SECONDS) * 1_000;
        }
        assert!(!is_kept || node(world, 1).broker.untrusted_time() >= DAY_MS / 2, "the later clock may be wrong too");
        is_kept
    });
}

/// A drain has left one voter. The power fails everywhere, and the voter starts alone, with a clock that is off by so many
/// milliseconds. Returns its number.
async fn start_only_voter(world: &World, off_ms: i64) -> usize {
    node(world, 0).member.command(ClusterCommand::Drain("n3".to_owned())).await.unwrap();
    task::sleep(10 * SECOND).await;
    let left = [0, 1].map(|group| voters(&node(world, 0), group));
    assert!(left[0].len() == 1 && left[0] == left[1], "{left:?}");
    let voter = world.ids().iter().position(|id| left[0].contains(&id.0)).unwrap();
    for number in 0..world.count() {
        world.crash(number, &mut Random(1)).await;
    }
    world.set_clock(voter, Wall(world.clock(voter).0.saturating_add_signed(off_ms)));
    world.start(voter);
    assert!(is_served(world, voter, TIMEOUT).await);
    voter
}

/// Starts the other nodes, whose clocks are right. Whether the session of "client" is there after a while.
async fn is_kept_when_others_start(world: &World, voter: usize) -> bool {
    task::sleep(10 * SECOND).await;
    (0..world.count()).filter(|number| *number != voter).for_each(|number| world.start(number));
    task::sleep(10 * SECOND).await;
    Client::connect_within(&node(world, voter), "client", with_session_for_hours, TIMEOUT).await.session_present
}

#[test]
fn nothing_expires_by_tomorrows_clock_of_the_only_voter() {
    check_in(
        FaultProfile { shards: 1, ..profile() },
        InjectedFault::Without(Safeguard::DistrustLoneClock),
        async |world| {
            drop(Client::connect(&node(world, 0), "client", with_session_for_hours).await.unwrap());
            let voter = start_only_voter(world, DAY_MS.cast_signed()).await;
            let is_kept = is_kept_when_others_start(world, voter).await;
            assert_eq!(node(world, voter).broker.untrusted_time(), 0, "most clocks agree");
            is_kept
        },
    );
}

#[test]
fn a_session_that_was_left_by_yesterdays_clock_stays_when_the_time_is_put_right() {
    assert!(run(FaultProfile { shards: 1, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let voter = start_only_voter(world, -DAY_MS.cast_signed()).await;
        drop(Client::connect(&node(world, voter), "client", with_session_for_hours).await.unwrap());
        is_kept_when_others_start(world, voter).await
    }));
}
