//! Machine faults under load: power cuts, full, hanging or slow disks, and clock jumps. Afterwards, every acknowledged
//! message must have been delivered.
//!
//! `cargo test --test cluster` injects each single-machine fault once. For a long run, use `NIGHTJAR_MACHINE_ROUNDS=100
//! cargo test --test cluster machines -- --nocapture`. The test needs root, loop devices and `libfaketime`.

use crate::clocks::{set_clock_offset, start_with_clocks};
use crate::load::{Load, finish_and_check};
use crate::support::{Connect, Disk, Random, missing, ms, secs};
use crate::{Cluster, RetryingPublisher, create_offline_session};
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

const ROUNDS_VARIABLE: &str = "NIGHTJAR_MACHINE_ROUNDS";

const NODE_SETTINGS: &[&str] = &[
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
    PowerCut,
    /// The disk is full.
    DiskFull,
    /// Writes hang for a while.
    DiskHang,
    /// Writes complete only twice a second.
    SlowDisk,
    /// The clock is wrong by this many hours.
    ClockJump(i32),
    /// Writes complete only every 1.5 s, on all nodes.
    AllDisksSlow,
}

/// The faults in the order of their injection. Only a long run reaches the last one.
const FAULT_SEQUENCE: [Fault; 7] = [
    Fault::PowerCut,
    Fault::DiskFull,
    Fault::DiskHang,
    Fault::SlowDisk,
    Fault::ClockJump(5),
    Fault::ClockJump(-5),
    Fault::AllDisksSlow,
];

#[test]
fn nothing_acknowledged_is_lost_by_machine_faults() {
    let rounds =
        std::env::var(ROUNDS_VARIABLE).map_or(FAULT_SEQUENCE.len() - 1, |rounds| rounds.parse().expect("a number"));
    let cluster = Cluster::prepare_with_settings(3, NODE_SETTINGS);
    let disk =
        |node: usize| Disk::ext4(&cluster[node].data(), cluster[node].scratch().join("image"), 256, "data=ordered");
    let disks: Vec<Disk> = match (0..3).map(disk).collect() {
        Ok(disks) => disks,
        Err(reason) => missing(&format!("a disk for each node: {reason}")),
    };
    let mut cluster = start_with_clocks(cluster);
    let reader = Connect::v5("reads").persistent();
    create_offline_session(&cluster, 0, &reader, "probe");
    let mut random = Random(rounds as u64);
    let load = Load::start(&cluster.mqtt_ports(), random.next());
    for (round, fault) in FAULT_SEQUENCE.into_iter().cycle().take(rounds).enumerate() {
        load.wait_for_progress();
        let node = cluster.control_group_leader(0).unwrap_or(round % 3);
        let mut retrying_publisher =
            RetryingPublisher::for_port(cluster.mqtt_port((node + 1) % 3), &format!("probes {round}"));
        let probe = || retrying_publisher.publish("probe", &format!("{round}"), 1);
        let time = inject_fault(&mut cluster, &disks, node, fault, probe);
        println!("round {round}: {fault:?} at node {node}, others serve again after {time:?}");
        let limit = if matches!(fault, Fault::AllDisksSlow) { secs(30) } else { secs(10) };
        assert!(time < limit, "{fault:?} stops all");
        cluster.wait_until_serving(node);
    }
    load.wait_for_progress();
    finish_and_check(load, &cluster.mqtt_ports());
    let mut reader = cluster.connect_client(0, &reader);
    crate::read_payloads(&mut reader, 1);
}

/// Injects the fault at `node`, calls `probe` to measure when the other nodes serve clients again, and ends the fault.
fn inject_fault(
    cluster: &mut Cluster,
    disks: &[Disk],
    node: usize,
    fault: Fault,
    probe: impl FnOnce() -> Duration,
) -> Duration {
    let disk = &disks[node];
    match fault {
        Fault::PowerCut => {
            disk.cut();
            cluster.kill(node);
            let time = probe();
            disk.power_on();
            cluster.launch(node);
            time
        }
        Fault::DiskFull => {
            disk.fill();
            let time = probe();
            disk.fill();
            std::thread::sleep(secs(2));
            disk.release();
            time
        }
        Fault::DiskHang => {
            disk.hang();
            let time = probe();
            std::thread::sleep(secs(3));
            disk.resume();
            time
        }
        Fault::SlowDisk => with_slow_disks(&disks[node..=node], ms(500), probe),
        Fault::AllDisksSlow => with_slow_disks(disks, ms(1_500), probe),
        Fault::ClockJump(hours) => {
            set_clock_offset(cluster, node, hours);
            // libfaketime reads its file every second.
            std::thread::sleep(secs(2));
            let time = probe();
            std::thread::sleep(secs(2));
            set_clock_offset(cluster, node, 0);
            time
        }
    }
}

/// Runs `probe` while writes to these disks complete only once per `latency`. The disks stay slow for at least 8 s.
fn with_slow_disks(disks: &[Disk], latency: Duration, probe: impl FnOnce() -> Duration) -> Duration {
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
        // A panic also drops the sender, which ends the thread.
        let _probing = probing;
        std::thread::sleep(secs(1));
        probe()
    })
}
