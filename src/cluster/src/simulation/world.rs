//! A simulated cluster: nodes, disks, clocks and time.
//!
//! In some runs, each node's clock is a little fast or slow (see `FaultProfile::max_drift`).

mod disks;

use super::history::{self, History};
use super::injected_faults::{InjectedFault, LostRequests};
use super::lasting_faults::LastingFault;
use super::node::{NodeParts, SimulatedNode};
use super::replicas::ReplicaComparison;
use crate::raft::RaftTiming;
use crate::rpc::{LinkConditions, SimNetwork};
use crate::settings::MemberOptions;
use nightjar_base::{NodeId, Wall};
use nightjar_platform::clock::Clock;
use nightjar_platform::simulation::{self, Observer};
use nightjar_platform::task;
use nightjar_shard::{Overflow, QueueLimits};
use nightjar_store::simulated_disk::{Random, SimDisk, SimTables, open};
use nightjar_store::{ProgressMark, RecoveredStore, StoreConfig};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;

/// A day in milliseconds.
pub(super) const DAY_MS: u64 = 86_400_000;
/// A journal size so small that segments are soon reused.
pub(super) const JOURNAL_BUDGET_BYTES: u64 = 256 << 10;

pub(super) const UNLIMITED_DISKS: [u64; 5] = [u64::MAX; 5];

/// The cluster size, settings and kinds of faults of a run, all derived from its seed.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultProfile {
    pub(super) nodes: usize,
    pub(super) replicas: u8,
    pub(super) shards: u16,
    pub(super) clients: usize,
    pub(super) timing: RaftTiming,
    pub(super) options: MemberOptions,
    pub(super) max_cached_log_bytes: usize,
    pub(super) checkpoint_overlay_bytes: usize,
    pub(super) journal_budget: u64,
    /// The size of each node's disk.
    pub(super) disk_bytes: [u64; 5],
    /// The longest time that a healthy disk takes for a sync, in milliseconds.
    pub(super) disk_jitter: u64,
    /// Whether all clocks show the same time and run at the same speed.
    pub(super) clocks_agree: bool,
    /// The largest deviation of a clock's speed from simulated time, in thousandths.
    pub(super) max_drift: u64,
    /// The overflow policy of queues, or `None` if they are unlimited.
    pub(super) queue_overflow: Option<Overflow>,
    pub(super) lasting_fault: Option<LastingFault>,
}

impl FaultProfile {
    pub(super) fn random(random: &mut Random) -> Self {
        let nodes = 3 + random.below(3) as usize;
        let heartbeat = 50 + 50 * random.below(4);
        let clocks_agree = random.below(2) == 0;
        let mut profile = Self {
            nodes,
            replicas: if nodes == 5 && random.below(2) == 0 { 5 } else { 3 },
            shards: 1 + random.below(3) as u16,
            clients: 3 + random.below(4) as usize,
            timing: RaftTiming {
                heartbeat: Duration::from_millis(heartbeat),
                // With the default election timeout, the failure detector has to start nearly all elections.
                election_timeout: match random.below(6) {
                    short @ 0..3 => Duration::from_millis(3 * heartbeat + 50 * short),
                    _ => RaftTiming::default().election_timeout,
                },
                kept_entries: [0, 5, 50][random.below(3) as usize],
            },
            options: match random.below(3) {
                0 => MemberOptions::default(),
                _ => MemberOptions {
                    grace_period: Duration::from_secs(5),
                    drain_delay: Duration::from_millis(random.below(1_000)),
                    ..MemberOptions::default()
                },
            },
            max_cached_log_bytes: [0, 2_000, 1 << 20][random.below(3) as usize],
            checkpoint_overlay_bytes: [2_000, 20_000, 1 << 20][random.below(3) as usize],
            journal_budget: JOURNAL_BUDGET_BYTES,
            disk_bytes: [(); 5].map(|()| (1_200 + random.below(2_400)) << 10),
            disk_jitter: [0, 1, 4][random.below(3) as usize],
            clocks_agree,
            max_drift: if clocks_agree { 0 } else { [0, 20, 60][random.below(3) as usize] },
            queue_overflow: match random.below(6) {
                0 | 1 => Some(Overflow::Refuse),
                2 => Some(if random.below(2) == 0 { Overflow::DropOldest } else { Overflow::DropNewest }),
                _ => None,
            },
            lasting_fault: LastingFault::random(random),
        };
        match profile.lasting_fault {
            Some(fault) => fault.configure_profile(&mut profile),
            None if random.below(2) == 0 => profile.disk_bytes = UNLIMITED_DISKS,
            None => {}
        }
        profile
    }

    /// Whether full queues may drop acknowledged messages.
    pub(super) fn may_drop_messages(&self) -> bool {
        matches!(self.queue_overflow, Some(Overflow::DropOldest | Overflow::DropNewest))
    }

    /// Random queue limits with this profile's overflow policy.
    fn random_queue_limits(&self, random: &mut Random) -> QueueLimits {
        let limits = |policy| QueueLimits {
            messages: [3, 10, 40][random.below(3) as usize],
            bytes: [1_000, 1 << 20][random.below(2) as usize],
            policy,
        };
        self.queue_overflow.map_or(QueueLimits::UNLIMITED, limits)
    }
}

/// A node's disk, clock and data directory, which outlive its process.
struct NodeSlotState {
    disk: SimDisk,
    tables: Arc<SimTables>,
    clock: Clock,
    /// The speed of the clock relative to simulated time, in thousandths.
    clock_rate_per_mille: u64,
    /// The remainder, in thousandths of a millisecond, that has not been added to the clock yet.
    clock_remainder_micros: u64,
    checkpoint_overlay_bytes: usize,
    /// The directory for the cluster identity. All other data is on the simulated disk.
    folder: TempDir,
    id: NodeId,
    running: Option<Arc<SimulatedNode>>,
    /// The last copy of the node's disk and tables, and the node's progress at that time.
    image: Option<(SimDisk, Arc<SimTables>, ProgressMark)>,
    /// The node's progress before it last lost data.
    lost_progress: ProgressMark,
}

/// The simulated cluster.
pub(super) struct World {
    pub(super) profile: FaultProfile,
    pub(super) fault: InjectedFault,
    pub(super) network: Arc<SimNetwork>,
    pub(super) history: Arc<History>,
    pub(super) lost_requests: Arc<LostRequests>,
    slots: Mutex<Vec<NodeSlotState>>,
    /// The limits of queues in the configuration of all nodes.
    queue_limits: Mutex<QueueLimits>,
    stopping_clients: AtomicBool,
    replicas: Mutex<ReplicaComparison>,
    /// The messages of the panics so far. They are kept outside the history, which may be locked during a panic.
    panics: Mutex<Vec<String>>,
}

impl World {
    /// Creates the world of the running simulation.
    pub(super) fn new(seed: u64, profile: FaultProfile, fault: InjectedFault, random: &mut Random) -> Arc<Self> {
        fault.disable_safeguards();
        let slot = |number: usize| {
            let disk = SimDisk::new(seed.wrapping_mul(31).wrapping_add(number as u64));
            disk.set_capacity(profile.disk_bytes[number]);
            if fault == InjectedFault::LyingDisk {
                disk.drop_syncs();
            }
            let ahead = if profile.clocks_agree { 0 } else { random.below(100_000) };
            let clock_rate_per_mille = 1_000 - profile.max_drift + random.below(2 * profile.max_drift + 1);
            NodeSlotState {
                tables: Arc::new(SimTables::new(&disk, 0)),
                disk,
                clock: Clock::manual(Wall(1_700_000_000_000 + ahead)),
                clock_rate_per_mille,
                clock_remainder_micros: 0,
                checkpoint_overlay_bytes: profile.checkpoint_overlay_bytes,
                folder: tempfile::tempdir().unwrap(),
                id: NodeId(0),
                running: None,
                image: None,
                lost_progress: ProgressMark::default(),
            }
        };
        let slots = (0..profile.nodes).map(slot).collect();
        let world = Arc::new(Self {
            profile,
            fault,
            network: SimNetwork::new(seed),
            lost_requests: Arc::default(),
            history: Arc::new(History::new(profile.clients)),
            slots: Mutex::new(slots),
            queue_limits: Mutex::new(profile.random_queue_limits(random)),
            stopping_clients: AtomicBool::new(false),
            replicas: Mutex::default(),
            panics: Mutex::default(),
        });
        simulation::observe(Arc::clone(&world) as _);
        world
    }

    /// The panics since the last call.
    pub(super) fn take_panics(&self) -> Vec<String> {
        std::mem::take(&mut *self.panics.lock())
    }

    /// The simulated time in milliseconds.
    pub(super) fn elapsed_ms(&self) -> u64 {
        history::elapsed_ms()
    }

    /// Tells the clients to stop.
    pub(super) fn stop_clients(&self) {
        self.stopping_clients.store(true, Ordering::SeqCst);
    }

    pub(super) fn clients_must_stop(&self) -> bool {
        self.stopping_clients.load(Ordering::SeqCst)
    }

    pub(super) fn node_count(&self) -> usize {
        self.profile.nodes
    }

    /// The ids of all nodes, running or not.
    pub(super) fn node_ids(&self) -> Vec<NodeId> {
        self.slots.lock().iter().map(|slot| slot.id).collect()
    }

    /// The running nodes.
    pub(super) fn running_nodes(&self) -> Vec<Arc<SimulatedNode>> {
        self.slots.lock().iter().filter_map(|slot| slot.running.clone()).collect()
    }

    pub(super) fn node(&self, slot: usize) -> Option<Arc<SimulatedNode>> {
        self.slots.lock()[slot].running.clone()
    }

    /// The node that owns the currently running task. `None` while that node is being started.
    pub(super) fn current_node(&self) -> Option<NodeId> {
        let slots = self.slots.try_lock()?;
        slots.iter().filter_map(|slot| slot.running.as_ref()).find(|node| node.owns_current_task()).map(|node| node.id)
    }

    pub(super) fn random_running_node(&self, random: &mut Random) -> Option<Arc<SimulatedNode>> {
        let nodes = self.running_nodes();
        let at = random.below(nodes.len().max(1) as u64) as usize;
        nodes.get(at).cloned()
    }

    fn store_config(&self, slot: &NodeSlotState) -> StoreConfig {
        let (history, id) = (Arc::clone(&self.history), slot.id);
        StoreConfig {
            shards: self.profile.shards,
            segment_bytes: (self.profile.journal_budget / 8).max(64 << 10),
            journal_budget: self.profile.journal_budget,
            checkpoint_overlay_bytes: slot.checkpoint_overlay_bytes,
            reserve_bytes: 4 << 10,
            clock: slot.clock.clone(),
            fatal: Arc::new(move |why| history.record_event(|| format!("the store of {id} fails: {why}"))),
            ..StoreConfig::new("simulated")
        }
    }

    /// Returns `None` if another program has left too little space for a start.
    fn open_store(&self, number: usize) -> Option<RecoveredStore> {
        let slots = self.slots.lock();
        let slot = &slots[number];
        match open(self.store_config(slot), &slot.disk, &slot.tables) {
            Ok(opened) => Some(opened),
            Err(error) if error.to_string().contains("no storage space") => {
                self.history.record_event(|| format!("{} cannot start: {error}", slot.id));
                None
            }
            Err(error) => panic!("the store of node {number} does not open: {error}"),
        }
    }

    /// Starts or restarts a node. The new process knows only its system clock, not the cluster time.
    pub(super) fn start(&self, number: usize) {
        {
            let clock = &mut self.slots.lock()[number].clock;
            *clock = Clock::manual(Wall(clock.machine_start_time().0 + clock.tick().0));
        }
        let Some(opened) = self.open_store(number) else { return };
        let mut slots = self.slots.lock();
        let slot = &mut slots[number];
        slot.id = NodeId(opened.store().node());
        slot.disk.set_jitter(self.profile.disk_jitter);
        let parts = NodeParts {
            opened_store: opened,
            clock: slot.clock.clone(),
            name: node_name(number),
            initial_members: (0..self.profile.nodes).map(node_name).collect(),
            replicas: self.profile.replicas,
            timing: self.profile.timing,
            options: self.profile.options,
            max_cached_log_bytes: self.profile.max_cached_log_bytes,
            queue_limits: *self.queue_limits.lock(),
            folder: slot.folder.path().to_owned(),
            fault: self.fault,
            lost_requests: Arc::clone(&self.lost_requests),
            disk: slot.disk.clone(),
        };
        // Release the lock first, because joining the network calls back into this world.
        drop(slots);
        let node = SimulatedNode::start(parts, &self.network);
        let wills = node.wills();
        self.history.record_event(|| format!("{} starts as {}, with the wills {wills:?}", node.id, node.incarnation()));
        self.slots.lock()[number].running = Some(node);
    }

    fn take_running_node(&self, number: usize) -> Option<Arc<SimulatedNode>> {
        self.slots.lock()[number].running.take()
    }

    /// Kills a node. Its disk loses all or some of what was not synced.
    pub(super) async fn crash(&self, number: usize, random: &mut Random) {
        let Some(node) = self.take_running_node(number) else { return };
        let disk = self.slots.lock()[number].disk.clone();
        self.history.record_event(|| format!("{} is killed", node.id));
        node.kill(&self.network);
        // A few more disk operations succeed, so the crash may come within a write or a checkpoint.
        disk.fail_in(1 + random.below(4));
        node.clean_up_after_kill().await;
        disk.power_cut();
        let disk = self.reopen_disk(number);
        while random.below(4) == 0 {
            // Make the node crash again while it restarts.
            disk.fail_in(1 + random.below(12));
            let slots = self.slots.lock();
            drop(open(self.store_config(&slots[number]), &disk, &slots[number].tables));
            drop(slots);
            disk.power_cut();
        }
        if self.fault == InjectedFault::LostLog {
            self.restore_image(number);
        }
    }

    /// Stops a node gracefully.
    pub(super) async fn stop(&self, number: usize) {
        let Some(node) = self.take_running_node(number) else { return };
        self.history.record_event(|| format!("{} is told to stop", node.id));
        node.stop(&self.network).await;
        self.reopen_disk(number);
    }

    /// Pauses the process of a node for `duration`.
    pub(super) async fn pause(&self, number: usize, duration: Duration) {
        let Some(node) = self.node(number) else { return };
        self.history.record_event(|| format!("{} is paused for {duration:?}", node.id));
        node.process.pause();
        task::sleep(duration).await;
        node.process.resume();
    }

    /// Lets a node run for only 25 ms of every 100 ms, as under a CPU limit. This is repeated `periods` times, starting
    /// after `offset_ms`.
    pub(super) async fn throttle(&self, number: usize, offset_ms: u64, periods: u64) {
        let Some(node) = self.node(number) else { return };
        self.history.record_event(|| format!("{} is throttled for {periods} periods, from {offset_ms} ms on", node.id));
        task::sleep(Duration::from_millis(offset_ms)).await;
        for _ in 0..periods {
            node.process.pause();
            task::sleep(Duration::from_millis(75)).await;
            node.process.resume();
            task::sleep(Duration::from_millis(25)).await;
        }
    }

    /// Kills all nodes at the end of a run.
    pub(super) async fn stop_all_nodes(&self) {
        for number in 0..self.node_count() {
            self.pause_checkpoints(number, false);
            if let Some(node) = self.take_running_node(number) {
                node.kill(&self.network);
                node.clean_up_after_kill().await;
            }
        }
    }

    /// Replaces a node's disk with a new handle, so that late writes by the old process's threads do not reach it.
    fn reopen_disk(&self, number: usize) -> SimDisk {
        let slot = &mut self.slots.lock()[number];
        slot.disk = slot.disk.next_process();
        slot.tables = Arc::new(slot.tables.next_process(&slot.disk));
        slot.disk.clone()
    }

    /// Chooses new random queue limits, and applies them to the running nodes as a configuration reload would.
    pub(super) fn change_queue_limits(&self, random: &mut Random) {
        let limits = self.profile.random_queue_limits(random);
        self.history.record_event(|| format!("queues have the limits {limits:?}"));
        *self.queue_limits.lock() = limits;
        for node in self.running_nodes() {
            node.set_queue_limits(limits);
        }
    }

    /// Sets how many milliseconds a node's disk takes for a sync, until the node's process ends.
    pub(super) fn set_disk_latency(&self, number: usize, millis: u64) {
        self.slots.lock()[number].disk.set_latency(millis);
    }

    /// Sets the size of in-memory changes that triggers a checkpoint, from the node's next start on.
    pub(super) fn set_checkpoint_overlay_bytes(&self, number: usize, bytes: usize) {
        self.slots.lock()[number].checkpoint_overlay_bytes = bytes;
    }

    /// Pauses or resumes the checkpoints of a node.
    pub(super) fn pause_checkpoints(&self, number: usize, is_paused: bool) {
        self.slots.lock()[number].tables.set_paused(is_paused);
    }

    /// Sets the clock of a node.
    pub(super) fn set_clock(&self, number: usize, to: Wall) {
        self.slots.lock()[number].clock.jump(to);
    }

    pub(super) fn clock_time(&self, number: usize) -> Wall {
        self.slots.lock()[number].clock.now()
    }

    /// Sets the faults of one direction between two nodes.
    pub(super) fn set_conditions(&self, from: NodeId, to: NodeId, conditions: LinkConditions) {
        self.network.set_conditions(from, to, conditions);
    }

    /// Limits the bandwidth of all links from a node.
    pub(super) fn slow_down_uplink(&self, node: NodeId, bytes_per_second: u64) {
        for to in self.node_ids().into_iter().filter(|to| *to != node) {
            self.set_conditions(node, to, LinkConditions { bytes_per_second, ..LinkConditions::default() });
        }
    }

    /// Adds a delay to all links to and from a node.
    pub(super) fn delay_links(&self, node: NodeId, delay: Duration) {
        let conditions = LinkConditions { delay: (delay, delay), ..LinkConditions::default() };
        for other in self.node_ids().into_iter().filter(|other| *other != node) {
            self.set_conditions(node, other, conditions);
            self.set_conditions(other, node, conditions);
        }
    }

    /// Ends all faults of the network.
    pub(super) fn heal_network(&self) {
        let ids = self.node_ids();
        for from in &ids {
            for to in ids.iter().filter(|to| *to != from) {
                self.network.restore(*from, *to);
                self.network.set_conditions(*from, *to, LinkConditions::default());
            }
        }
    }
}

impl Observer for World {
    fn time_passed(&self, millis: u64) {
        for slot in self.slots.lock().iter_mut() {
            let thousandths = slot.clock_remainder_micros + slot.clock_rate_per_mille * millis;
            slot.clock.advance(Duration::from_millis(thousandths / 1_000));
            slot.clock_remainder_micros = thousandths % 1_000;
            slot.disk.advance(millis);
            if self.fault == InjectedFault::OwnClock {
                slot.clock.set_start_time(slot.clock.machine_start_time());
            }
        }
    }

    fn idle(&self) -> bool {
        let nodes = self.running_nodes();
        let has_backlog = nodes.iter().fold(false, |any, node| node.read_backlog() | any);
        // Flush the connections here: all nodes share this thread's flush queue, whose task may have been killed with
        // its node.
        nightjar_broker::flush_outboxes();
        if self.fault == InjectedFault::NoRoutesDuringSnapshot {
            nodes.iter().for_each(|node| node.broker.drop_routes_too_early());
        }
        self.replicas.lock().compare(&nodes, &self.history);
        has_backlog
    }

    fn panicked(&self, report: String) {
        self.panics.lock().push(report);
    }
}

/// The address of a node on the simulated network.
fn node_name(number: usize) -> String {
    format!("n{}", number + 1)
}
