//! Simulation of three to five whole nodes in one process. The seed chooses all faults. Clients speak MQTT to the
//! nodes, and checks compare what they sent and received.
//!
//! | file | what it does |
//! | --- | --- |
//! | `world` | nodes, disks, clocks and time |
//! | `runner`, `tests` | one process for each seed |
//! | `node`, `node_log` | a real broker and member, as `src/node` builds them; what they log |
//! | `client`, `live_subscriber`, `mqtt_client` | random clients; their connections |
//! | `faults` | random faults |
//! | `lasting_faults`, `service`, `load`, `steady_publisher` | faults during which a healthy majority must serve clients |
//! | `full_disks` | a backlog that fills disks of unequal size |
//! | `history`, `quiescence`, `reachability`, `check` | what clients sent and received, and whether it is right |
//! | `streams` | a stream of the clients' topics, its reader, and their checks |
//! | `replicas` | compares the replicas at every step |
//! | `injected_faults` | faults in the code itself, which the checks must find |
//! | `scenarios` | scripted runs that force the order of events in which a safeguard matters |
//! | `impairments` | scripted runs with a degraded node |
//! | `routine_events` | scripted pauses, outages and drains that clients must not notice |
//! | `transfer` | measures how long a transfer of leadership stops a group |
//!
//! The simulation replaces the network (cuts, delays, lost and duplicated requests), the disks (memory that loses
//! unsynced writes) and the clocks. [`nightjar_platform::simulation`] schedules all tasks and threads from the seed, so
//! a seed reproduces its event log exactly.
#![allow(clippy::unwrap_used)]

mod check;
mod client;
mod faults;
mod full_disks;
mod history;
mod impairments;
mod injected_faults;
mod lasting_faults;
mod live_subscriber;
mod load;
mod mqtt_client;
mod node;
mod node_log;
mod quiescence;
mod reachability;
mod replicas;
mod routine_events;
mod runner;
mod scenarios;
mod scripted_client;
mod service;
mod shared_jobs;
mod steady_publisher;
mod streams;
mod tests;
mod transfer;
mod world;

use client::SimulatedClient;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use injected_faults::InjectedFault;
use nightjar_platform::{simulation, task};
use nightjar_store::simulated_disk::Random;
use serde::{Deserialize, Serialize};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use streams::StreamReader;
use world::{FaultProfile, World};

/// The longest simulated time of a run.
const MAX_WORLD_TIME: Duration = Duration::from_secs(600);

/// The result of simulating one seed.
#[derive(Default, Serialize, Deserialize)]
struct Outcome {
    violations: Vec<String>,
    events: Vec<String>,
    summary: String,
    counts: history::Counts,
}

/// Runs one seed. A panic counts as a violation.
fn simulate(seed: u64, fault: InjectedFault) -> Outcome {
    simulation::run(seed, async {
        let mut random = Random(seed);
        let mut profile = FaultProfile::random(&mut random);
        if let Some(lasting_fault) = fault.required_lasting_fault() {
            lasting_fault.configure_profile(&mut profile);
        }
        let world = World::new(seed, profile, fault, &mut random);
        let _log = node_log::capture_node_logs(&world);
        // Give only half of the runs a stream, because a stream makes every message durable.
        let has_stream = seed.is_multiple_of(2) && profile.clients > 0;
        // Ignore the result, because the world records any panic as a violation.
        let _ = AssertUnwindSafe(run_and_check(&world, has_stream, &mut random)).catch_unwind().await;
        world.take_panics().into_iter().for_each(|panic| world.history.record_violation(panic));
        world.history.record_event(|| format!("the run ends after {} polls", simulation::polls()));
        let counts = world.history.counts();
        let summary = format!("{profile:?}: {counts:?}");
        Outcome { violations: world.history.violations(), events: world.history.events(), summary, counts }
    })
}

async fn run_and_check(world: &Arc<World>, has_stream: bool, random: &mut Random) {
    // The future takes 150 KB. Unboxed, its copies in the callers overflow the stack of a test build.
    let result = task::timeout(MAX_WORLD_TIME, Box::pin(run_world(world, has_stream, random))).await;
    if let Err(missing) = result.unwrap_or_else(|_| Err("the run does not end".to_owned())) {
        world.history.record_violation(format!("the cluster does not settle: {missing}"));
    } else {
        check::check_history(&world.history, &world.running_nodes()[0], &world.profile);
        Box::pin(reachability::check_transient_delivery(world)).await;
        Box::pin(service::check_every_node_serves(world)).await;
    }
    world.stop_all_nodes().await;
}

async fn run_world(world: &Arc<World>, has_stream: bool, random: &mut Random) -> Result<(), String> {
    // Wait until the nodes have formed a cluster.
    quiescence::wait_until_serving(world).await.map_err(|missing| format!("it does not form: {missing}"))?;
    let mut reader = None;
    if has_stream {
        streams::create_stream(world).await?;
        reader = Some(task::spawn(StreamReader::run(Arc::clone(world), Random(random.next()))));
    }
    (0..world.node_count()).for_each(|number| world.save_image(number));
    let clients = (0..world.profile.clients).map(|client| SimulatedClient::new(client, Random(random.next())));
    let tasks: Vec<_> = clients.map(|client| task::spawn(client.run(Arc::clone(world)))).collect();
    let live_subscriber_task = task::spawn(live_subscriber::run(Arc::clone(world), Random(random.next())));
    let steps = 15 + random.below(25);
    match world.profile.lasting_fault {
        // With a lasting fault, inject fewer random faults to limit the length of the run.
        Some(fault) => {
            faults::inject_faults(world, steps / 5, random).await;
            fault.inject(world, random).await?;
            faults::inject_faults(world, steps / 8, random).await;
        }
        None => faults::inject_faults(world, steps, random).await,
    }
    world.stop_clients();
    let mut clients = Vec::new();
    for task in tasks {
        clients.push(task.await.map_err(|error| format!("a client has ended: {error}"))?);
    }
    live_subscriber_task.await.map_err(|error| format!("the live subscriber has ended: {error}"))?;
    let reader = match reader {
        Some(task) => Some(task.await.map_err(|error| format!("the stream reader has ended: {error}"))?),
        None => None,
    };
    if random.below(2) == 0 {
        // Restart all nodes, to check that all acknowledged state survives.
        for number in 0..world.node_count() {
            world.crash(number, random).await;
        }
    }
    quiescence::wait_until_serving(world).await?;
    // Let all clients finish twice, because a client that has finished may still receive the will of a later one.
    for _ in 0..2 {
        join_all(clients.iter_mut().map(|client| client.finish_pending_exchanges(world))).await;
        quiescence::wait_until_quiescent(world).await?;
    }
    if let Some(reader) = reader {
        reader.check_stream(world).await;
        quiescence::wait_until_quiescent(world).await?;
    }
    Ok(())
}
