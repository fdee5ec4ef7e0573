//! What the machine beneath a node can do, under load: its power fails, its disk is full, hangs or is slow, its clock is set.
//! Then everything that was acknowledged is counted.
//!
//! `cargo test --test cluster` has each fault of one machine once. `NIGHTJAR_MACHINE_ROUNDS=100 cargo test --test cluster machines --
//! --nocapture` is the long one. It needs root, loop devices and `libfaketime`.

use crate::clocks::{set_clock, start_with_clocks};
use crate::load::{Load, finish};
use crate::support::{Connect, Disk, Random, missing, ms, secs};
use crate::{Cluster, RetryingPublisher, leave_session};
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

const ROUNDS: &str = "NIGHTJAR_MACHINE_ROUNDS";

const SETTINGS: &[&str] = &[
    "store.checkpoint_interval=50ms",
    "store.segment_size=1MiB",
    "store.journal_budget=32MiB",
    "store.free_space_floor=8MiB",
    "store.reserve=1MiB",
];

/// A fault of one node's machine, or of all.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A power cut: everything that was not synced is lost.
    Power,
    /// The disk is full.
    Full,
    /// Writes hang for a while.
    Hangs,
    /// Writes pass only for a moment, twice a second.
    Slow,
    /// The clock is wrong by this many hours.
    Clock(i32),
    /// The same every second and a half, at all nodes.
    AllSlow,
}

/// Only the long run gets to the last one.
const FAULTS: [Fault; 7] =
    [Fault::Power, Fault::Full, Fault::Hangs, Fault::Slow, Fault::Clock(5), Fault::Clock(-5), Fault::AllSlow];

#[test]
fn nothing_acknowledged_is_lost_by_machine_faults() {
    let rounds = std::env::var(ROUNDS).map_or(FAULTS.len() - 1, |rounds| rounds.parse().expect("a number"));
    let cluster = Cluster::prepare_with(3, SETTINGS);
    let disk =
        |node: usize| Disk::ext4(&cluster[node].data(), cluster[node].scratch().join("image"), 256, "data=ordered");
    let disks: Vec<Disk> = match (0..3).map(disk).collect() {
        Ok(disks) => disks,
        Err(reason) => missing(&format!("a disk for each node: {reason}")),
    };
    let mut cluster = start_with_clocks(cluster);
    let reads = Connect::v5("reads").persistent();
    leave_session(&cluster, 0, &reads, "probe");
    let mut random = Random(rounds as u64);
    let load = Load::start(&cluster.ports(), random.next());
    for (round, fault) in FAULTS.into_iter().cycle().take(rounds).enumerate() {
        load.wait_more();
        let node = cluster.leader(0).unwrap_or(round % 3);
        let mut retrying_publisher = RetryingPublisher::at(cluster.port((node + 1) % 3), &format!("probes {round}"));
        let probe = || retrying_publisher.publish("probe", &format!("{round}"), 1);
        let time = inject_fault(&mut cluster, &disks, node, fault, probe);
        println!("round {round}: {fault:?} at node {node}, others serve again after {time:?}");
        let limit = if matches!(fault, Fault::AllSlow) { secs(30) } else { secs(10) };
        assert!(time < limit, "{fault:?} stops all");
        cluster.wait_serves(node);
    }
    load.wait_more();
    finish(load, &cluster.ports());
    let mut reads = cluster.connect_client(0, &reads);
    crate::payloads(&mut reads, 1);
}

/// Injects the fault at `node`, lets `probe` measure when the others serve again, and repairs it.
fn inject_fault(
    cluster: &mut Cluster,
    disks: &[Disk],
    node: usize,
    fault: Fault,
    probe: impl FnOnce() -> Duration,
) -> Duration {
    let disk = &disks[node];
    match fault {
        Fault::Power => {
            disk.cut();
            cluster.kill(node);
            let time = probe();
            disk.power_on();
            cluster.launch(node);
            time
        }
        Fault::Full => {
            disk.fill();
            let time = probe();
            disk.fill();
            std::thread::sleep(secs(2));
            disk.release();
            time
        }
        Fault::Hangs => {
            disk.hang();
            let time = probe();
            std::thread::sleep(secs(3));
            disk.resume();
            time
        }
        Fault::Slow => while_slow(&disks[node..=node], ms(500), probe),
        Fault::AllSlow => while_slow(disks, ms(1_500), probe),
        Fault::Clock(hours) => {
            set_clock(cluster, node, hours);
            // libfaketime reads its file every second.
            std::thread::sleep(secs(2));
            let time = probe();
            std::thread::sleep(secs(2));
            set_clock(cluster, node, 0);
            time
        }
    }
}

/// Lets `probe` measure while writes to these disks pass only once in `latency`. They stay slow for eight seconds at least.
fn while_slow(disks: &[Disk], latency: Duration, probe: impl FnOnce() -> Duration) -> Duration {
    let (begin, (probing, probed)) = (Instant::now(), mpsc::sync_channel::<()>(0));
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while begin.elapsed() < secs(8) || probed.try_recv() == Err(TryRecvError::Empty) {
                disks.iter().for_each(Disk::hang);
                std::thread::sleep(latency);
                disks.iter().for_each(Disk::resume);
                std::thread::sleep(ms(2));
            }
        });
        // Dropped by a panic too.
        let _probing = probing;
        std::thread::sleep(secs(1));
        probe()
    })
}
