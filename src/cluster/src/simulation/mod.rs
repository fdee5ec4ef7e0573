//! Simulation of three to five whole nodes in one process. The seed chooses all faults. Clients speak MQTT to the nodes, and
//! checks compare what they sent and received.
//!
//! | file | what it does |
//! | --- | --- |
//! | `world` | nodes, disks, clocks and time |
//! | `node`, `node_log` | a real broker and member, as `src/node` builds them; what they log |
//! | `client`, `live_subscriber`, `mqtt_client` | random clients; their connections |
//! | `faults` | random faults |
//! | `lasting_faults`, `service`, `load`, `steady_publisher` | faults during which a majority is well and has to serve |
//! | `history`, `quiescence`, `reachability`, `check` | what clients sent and received, and whether it is right |
//! | `replicas` | compares the replicas at every step |
//! | `injected_faults` | faults in the code itself, which the checks must find |
//! | `scenarios` | scripted runs that force the order of events in which a safeguard matters |
//! | `impairments` | scripted runs in which a node is neither well nor down |
//! | `transfer` | measures how long a transfer of leadership stops a group |
//!
//! Simulated are the network (cuts, delays, lost and repeated requests), the disks (memory that loses what was not synced)
//! and the clocks. Everything but the journals runs on one thread.
//!
//! The same seed makes the same choices, but runs differ in details: journals have threads, and openraft draws its own
//! election timeouts.
#![allow(clippy::unwrap_used)]

mod check;
mod client;
mod faults;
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
mod scenarios;
mod scripted_client;
mod service;
mod steady_publisher;
mod tests;
mod transfer;
mod world;

use client::SimulatedClient;
use futures_util::future::join_all;
use injected_faults::InjectedFault;
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::panic::catch_unwind;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use world::{FaultProfile, World};

/// The longest simulated time of a run.
const MAX_WORLD_TIME: Duration = Duration::from_secs(600);
/// The real time after which a run is stuck. Most take a second.
const STUCK_AFTER: Duration = Duration::from_secs(300);

/// The result of a seed.
struct Outcome {
    violations: Vec<String>,
    story: Vec<String>,
    summary: String,
    counts: history::Counts,
}

/// Runs one seed. A panic counts as a violation.
fn simulate(seed: u64, fault: InjectedFault) -> Outcome {
    // Dropped when the seed ends.
    let (_running, ended) = mpsc::sync_channel::<()>(0);
    let watchdog = move || {
        if ended.recv_timeout(STUCK_AFTER) == Err(mpsc::RecvTimeoutError::Timeout) {
            eprintln!(
                "seed {seed} is stuck: a task repeats something without a pause, so the simulated time stands still"
            );
            std::process::abort();
        }
    };
    task::thread("watchdog", watchdog).unwrap();
    catch_unwind(|| run(seed, fault)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let violations = vec![format!("a panic: {}", text.unwrap_or_default())];
        Outcome { violations, story: Vec::new(), summary: String::new(), counts: history::Counts::default() }
    })
}

fn run(seed: u64, fault: InjectedFault) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(async {
        fault.switch_safeguards();
        let mut random = Random(seed);
        let mut profile = FaultProfile::random(&mut random);
        if let Some(lasting_fault) = fault.shows_in() {
            lasting_fault.adapt(&mut profile);
        }
        let world = World::new(seed, profile, fault, &mut random);
        let _log = node_log::record(&world);
        let _time = task::spawn_owned(Arc::clone(&world).run());
        let result = task::timeout(MAX_WORLD_TIME, run_world(&world, &mut random)).await;
        if let Err(missing) = result.unwrap_or_else(|_| Err("nor to an end".to_owned())) {
            world.history.violation(format!("it does not come to rest: {missing}"));
        } else {
            check::check(&world.history, &world.nodes()[0], &world.profile);
            reachability::check(&world).await;
        }
        world.end().await;
        let counts = world.history.counts();
        let summary = format!("{profile:?}: {counts:?}");
        Outcome { violations: world.history.violations(), story: world.history.story(), summary, counts }
    })
}

async fn run_world(world: &Arc<World>, random: &mut Random) -> Result<(), String> {
    // The nodes form a cluster.
    quiescence::wait_until_serving(world).await.map_err(|missing| format!("it does not form: {missing}"))?;
    world.save_first_image();
    let clients = (0..world.profile.clients).map(|client| SimulatedClient::new(client, Random(random.next())));
    let tasks: Vec<_> = clients.map(|client| task::spawn(client.run(Arc::clone(world)))).collect();
    let listens = task::spawn(live_subscriber::run(Arc::clone(world), Random(random.next())));
    let steps = 15 + random.below(25);
    match world.profile.lasting_fault {
        // Fewer of the others, since both take time.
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
    listens.await.map_err(|error| format!("the live subscriber has ended: {error}"))?;
    if random.below(2) == 0 {
        // Everything must survive a restart of all nodes.
        for number in 0..world.count() {
            world.crash(number, random).await;
        }
    }
    quiescence::wait_until_serving(world).await?;
    // Twice, because the wills of some clients reach others that have finished.
    for _ in 0..2 {
        join_all(clients.iter_mut().map(|client| client.finish(world))).await;
        quiescence::wait_until_quiescent(world).await?;
    }
    Ok(())
}
