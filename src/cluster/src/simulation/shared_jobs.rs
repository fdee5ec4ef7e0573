//! Scenarios in which persistent members of a shared subscription, one at each node, share a burst of jobs.

use super::injected_faults::InjectedFault;
use super::scenarios::{TIMEOUT, isolate_node, node, run, scenario_profile};
use super::scripted_client::{Client, with_session, without_session};
use super::world::World;
use futures_util::future::join_all;
use nightjar_mqtt::{Connect, QoS};
use std::sync::Arc;
use std::time::Duration;

const JOBS: usize = 90;

/// Connects a member to each node. The member at the index `stuck` takes one job and no more, until it is read.
async fn connect_workers(world: &World, stuck: Option<usize>) -> Vec<Client> {
    let mut workers = Vec::new();
    for number in 0..3 {
        let options = |connect: &mut Connect| {
            with_session(connect);
            connect.properties.receive_maximum = if stuck == Some(number) { 1 } else { 1_000 };
        };
        let mut worker = Client::connect(&node(world, number), &format!("worker {number}"), options).await.unwrap();
        assert!(worker.subscribe("$share/workers/jobs", TIMEOUT).await);
        workers.push(worker);
    }
    workers
}

/// Publishes a burst at a node, and returns how many jobs each worker gets within `millis`.
async fn share_burst(world: &World, number: usize, workers: &mut [Client], millis: u64) -> Vec<usize> {
    let mut publisher = Client::connect(&node(world, number), "publisher", without_session).await.unwrap();
    (0..JOBS).for_each(|job| publisher.send_publish("jobs", &job.to_string(), QoS::AtLeastOnce, false));
    join_all(workers.iter_mut().map(|worker| worker.receive_for(Duration::from_millis(millis)))).await;
    let count = |worker: &mut Client| {
        let jobs: Vec<usize> = worker.received.drain(..).map(|job| job.parse().unwrap()).collect();
        assert!(jobs.is_sorted(), "{jobs:?}");
        jobs.len()
    };
    workers.iter_mut().map(count).collect()
}

fn check(scenario: impl AsyncFn(&Arc<World>)) {
    run(scenario_profile(), InjectedFault::None, &async |world| {
        scenario(world).await;
        true
    });
}

#[test]
fn a_burst_at_any_node_is_shared_equally() {
    check(async |world| {
        let mut workers = connect_workers(world, None).await;
        for number in 0..3 {
            assert_eq!(share_burst(world, number, &mut workers, 1_000).await, [JOBS / 3; 3], "at node {number}");
        }
    });
}

#[test]
fn a_node_whose_member_is_busy_passes_its_turns_at_once() {
    check(async |world| {
        let mut workers = connect_workers(world, Some(2)).await;
        let counts = share_burst(world, 1, &mut workers[..2], 150).await;
        assert_eq!(counts.iter().sum::<usize>(), JOBS - 1, "{counts:?}");
    });
}

#[test]
fn the_turns_of_a_silent_node_delay_only_the_first_burst() {
    check(async |world| {
        let mut workers = connect_workers(world, None).await;
        isolate_node(world, node(world, 2).id);
        for millis in [700, 150] {
            let counts = share_burst(world, 0, &mut workers[..2], millis).await;
            assert_eq!(counts.iter().sum::<usize>(), JOBS, "{counts:?} within {millis} ms");
        }
    });
}
