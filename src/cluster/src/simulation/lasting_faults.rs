//! Long-lasting faults that leave a majority of the nodes healthy. Some nodes must serve clients throughout.
//!
//! Half of all runs have such a fault. `NIGHTJAR_SIM_LASTING=WrongClock,SlowLink` gives every run one of the listed
//! faults. The value `all` selects from all faults, and `none` disables them.

use super::quiescence::{self, wait_until};
use super::service::{ServiceCheck, does_node_serve_client};
use super::steady_publisher::SteadyPublisher;
use super::world::{DAY_MS, FaultProfile, UNLIMITED_DISKS, World};
use super::{full_disks, load, routine_events};
use crate::operator::commands::ClusterCommand;
use crate::raft::RaftTiming;
use crate::requests::ClusterRequest;
use crate::rpc::LinkConditions;
use crate::settings::MemberOptions;
use futures_util::future::join_all;
use nightjar_base::{NodeId, ShardId, Wall};
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A fault that persists while the simulation checks that clients are still served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastingFault {
    /// Two nodes cannot reach each other, but both reach all other nodes.
    MissEachOther,
    /// A node reaches the others, and none of them reaches it; or the reverse.
    OneWay,
    /// Two of five nodes crash.
    LostMinority,
    /// A node starts with a clock that is a day off, while another one is down.
    WrongClock,
    /// A leader dies during a membership change, and restarts soon.
    MovingVotes,
    /// A node lags behind a slow link, so that it may need a snapshot. It serves clients meanwhile.
    SlowLink,
    /// A node's uplink is very slow while other nodes publish. Its heartbeats still pass.
    SlowUplink,
    /// All links of a node have a long delay.
    LongDelay,
    /// A node comes back over a slow link and needs a snapshot, while others publish.
    Comeback,
    /// All disks take between 0.5 and 1.5 seconds for each sync.
    SlowDisks,
    /// A node with queued live messages is isolated until the cluster declares it dead. Its outbound links recover
    /// before it learns that it was declared dead.
    LateProcess,
    /// The live messages of a node do not get through for some seconds, while everything else does.
    StuckForwarding,
    /// A node is paused for up to ten seconds. No client may be disconnected.
    Pause,
    /// Some or all nodes run for a quarter of the time. No client may be disconnected.
    Throttling,
    /// A client of a paused node connects to another node. Its old connection must not receive any message.
    PausedTakeover,
    /// A backlog fills disks of unequal size, until its consumer returns.
    FullDisks,
}

const ALL: [LastingFault; 16] = [
    LastingFault::FullDisks,
    LastingFault::MissEachOther,
    LastingFault::OneWay,
    LastingFault::LostMinority,
    LastingFault::WrongClock,
    LastingFault::MovingVotes,
    LastingFault::SlowLink,
    LastingFault::SlowUplink,
    LastingFault::Comeback,
    LastingFault::SlowDisks,
    LastingFault::LateProcess,
    LastingFault::StuckForwarding,
    LastingFault::LongDelay,
    LastingFault::Pause,
    LastingFault::Throttling,
    LastingFault::PausedTakeover,
];

/// The time after which a node counts as down.
const NODE_DOWN_AFTER: Duration = Duration::from_millis(2_500);
/// The time that a node which needs a snapshot gets to serve clients again.
const COMEBACK_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for an operator command.
const OPERATOR_COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a group to enter joint consensus.
const JOINT_TIMEOUT_MS: u64 = 2_000;

/// The value of `NIGHTJAR_SIM_LASTING`, unless it is empty.
pub(super) fn names_from_env() -> Option<String> {
    std::env::var("NIGHTJAR_SIM_LASTING").ok().filter(|names| !names.is_empty())
}

/// The faults that `NIGHTJAR_SIM_LASTING` selects. Panics on an unknown name.
pub(super) fn selected_lasting_faults() -> Vec<LastingFault> {
    let by_name = |name: &str| {
        let fault = ALL.into_iter().find(|fault| format!("{fault:?}") == name);
        fault.unwrap_or_else(|| panic!("unknown LASTING {name:?}: use all, none, or some of {ALL:?}"))
    };
    match names_from_env().as_deref() {
        None | Some("all") => ALL.to_vec(),
        Some("none") => Vec::new(),
        Some(names) => names.split(',').map(by_name).collect(),
    }
}

impl LastingFault {
    /// Chooses the lasting fault of a run at random. Some runs have none.
    pub(super) fn random(random: &mut Random) -> Option<Self> {
        let faults = selected_lasting_faults();
        let (is_chosen, choice) = (random.below(2) == 0 || names_from_env().is_some(), random.next() as usize);
        (is_chosen && !faults.is_empty()).then(|| faults[choice % faults.len()])
    }

    /// Sets this as the lasting fault in `profile`, and adjusts the other parameters to suit it.
    pub(super) fn configure_profile(self, profile: &mut FaultProfile) {
        profile.lasting_fault = Some(self);
        if self != Self::FullDisks {
            profile.disk_bytes = UNLIMITED_DISKS;
        } else if profile.disk_bytes == UNLIMITED_DISKS {
            // An injected fault has replaced the seed's own choice.
            profile.disk_bytes = [3_500, 800, 1_500, 2_500, 1_500].map(|kibibytes| kibibytes << 10);
        }
        match self {
            Self::FullDisks => profile.queue_overflow = None,
            Self::MovingVotes => (profile.nodes, profile.replicas) = (profile.nodes.max(4), 3),
            Self::LostMinority => profile.nodes = 5,
            // Use the default timeouts, because an election takes a few disk syncs.
            Self::SlowDisks => {
                profile.timing = RaftTiming { kept_entries: profile.timing.kept_entries, ..RaftTiming::default() };
            }
            Self::WrongClock => profile.clocks_agree = false,
            Self::Pause | Self::Throttling => {
                // Use no random clients, because a client that reconnects at another node would cut the grace period
                // short.
                (profile.clients, profile.options, profile.queue_overflow) = (0, MemberOptions::default(), None);
                profile.timing = RaftTiming { kept_entries: profile.timing.kept_entries, ..RaftTiming::default() };
            }
            _ => {}
        }
        if matches!(
            self,
            Self::SlowLink | Self::SlowUplink | Self::Comeback | Self::SlowDisks | Self::Pause | Self::Throttling
        ) {
            // Enlarge the store, because with only a few KB every checkpoint would cause backpressure.
            (profile.journal_budget, profile.checkpoint_overlay_bytes) = (16 << 20, 16 << 20);
        }
    }

    /// Injects the fault for a while. Fails if the cluster does not serve clients beforehand, or never recovers.
    pub(super) async fn inject(self, world: &Arc<World>, random: &mut Random) -> Result<(), String> {
        // The time limits below assume a healthy cluster. A call that an earlier fault has lost can block replication
        // or SUBACKs until its timeout, although every node reports that it is ready.
        world.heal_network();
        world.network.fail_lost_calls();
        quiescence::wait_until_serving(world).await?;
        let mut service = ServiceCheck::begin(world).await?;
        world.history.record_event(|| format!("{self:?} begins"));
        let count = world.node_count();
        match self {
            Self::MissEachOther => {
                cut_one_link(world, random);
                service.check_enough_nodes_serve(count - 1).await;
            }
            Self::OneWay => {
                isolate_in_one_direction(world, random);
                service.check_enough_nodes_serve(count - 1).await;
            }
            Self::LostMinority => {
                crash_minority(world, random).await?;
                service.check_enough_nodes_serve(world.running_nodes().len()).await;
            }
            Self::WrongClock => {
                start_with_wrong_clock(world, random).await?;
                service.check_enough_nodes_serve(world.running_nodes().len()).await;
            }
            Self::MovingVotes => {
                crash_leader_during_voter_change(world, random).await?;
                service.check_enough_nodes_serve(count - 1).await;
            }
            Self::SlowLink => inject_slow_link(world, random, &mut service).await?,
            Self::SlowUplink => inject_slow_uplink(world, random, &mut service).await,
            Self::LongDelay => {
                let target = world.node_ids()[random.below(count as u64) as usize];
                let delay = 40 + random.below(400);
                world.history.record_event(|| format!("the links of {target} have a delay of {delay} ms"));
                world.delay_links(target, Duration::from_millis(delay));
                service.check_enough_nodes_serve(count - 1).await;
            }
            Self::Comeback => restart_with_snapshot(world, random).await,
            Self::SlowDisks => {
                let latency = 500 + random.below(1_000);
                world.history.record_event(|| format!("a sync takes {latency} ms"));
                (0..count).for_each(|number| world.set_disk_latency(number, latency));
                service.allow_for_slow_disks().check_enough_nodes_serve(count).await;
                service.check_takeover(random).await;
                if random.below(2) == 0 {
                    // The crashed node's groups need elections, whose votes also wait for the slow disks.
                    world.crash(random.below(count as u64) as usize, random).await;
                    service.check_enough_nodes_serve(count - 1).await;
                }
                (0..count).for_each(|number| world.set_disk_latency(number, 0));
            }
            Self::Pause => {
                let pause =
                    world.pause(random.below(count as u64) as usize, Duration::from_millis(random.below(10_001)));
                routine_events::assert_unnoticed_by_clients(world, pause).await;
            }
            Self::Throttling => {
                let numbers =
                    shuffled_indexes(count, random).into_iter().take(1 + random.below(2 * count as u64) as usize);
                let throttled: Vec<_> = numbers.map(|number| world.throttle(number, random.below(100), 250)).collect();
                routine_events::assert_unnoticed_by_clients(world, join_all(throttled)).await;
            }
            Self::PausedTakeover => {
                let numbers = shuffled_indexes(count, random);
                let extra = Duration::from_millis(random.below(5_000));
                routine_events::assert_takeover_from_paused(world, (numbers[0], numbers[1]), extra).await;
            }
            Self::FullDisks => {
                for _ in 0..=random.below(2) {
                    full_disks::fill_and_drain(world, random).await?;
                }
            }
            Self::LateProcess => isolate_until_fenced(world, random, &mut service).await,
            Self::StuckForwarding => {
                drop_forwarded_messages(world, random);
                task::sleep(Duration::from_millis(3_000 + random.below(5_000))).await;
                world.lost_requests.clear();
                service.check_enough_nodes_serve(count).await;
            }
        }
        world.history.record_event(|| format!("{self:?} ends"));
        quiescence::wait_until_serving(world).await?;
        service.check_offline_sessions().await;
        Ok(())
    }
}

/// The numbers in `0..count`, in random order.
fn shuffled_indexes(count: usize, random: &mut Random) -> Vec<usize> {
    let mut numbers: Vec<(u64, usize)> = (0..count).map(|number| (random.next(), number)).collect();
    numbers.sort_unstable();
    numbers.into_iter().map(|(_, number)| number).collect()
}

fn cut_one_link(world: &World, random: &mut Random) {
    let (ids, numbers) = (world.node_ids(), shuffled_indexes(world.node_count(), random));
    let one = ids[numbers[0]];
    let other = ids[numbers[1]];
    let is_mutual = random.below(4) > 0;
    world.history.record_event(|| format!("{one} does not reach {other}; the reverse: {is_mutual}"));
    world.network.cut(one, other);
    if is_mutual {
        world.network.cut(other, one);
    }
}

fn isolate_in_one_direction(world: &World, random: &mut Random) {
    let ids = world.node_ids();
    let target = ids[random.below(ids.len() as u64) as usize];
    let cuts_outgoing = random.below(2) == 0;
    world
        .history
        .record_event(|| format!("{target} {}", if cuts_outgoing { "reaches nobody" } else { "is reached by nobody" }));
    for other in ids.into_iter().filter(|other| *other != target) {
        if cuts_outgoing { world.network.cut(target, other) } else { world.network.cut(other, target) }
    }
}

/// Drops all messages that a random node forwards, and returns that node.
fn drop_forwarded_messages(world: &World, random: &mut Random) -> NodeId {
    let target = world.node_ids()[random.below(world.node_count() as u64) as usize];
    world.history.record_event(|| format!("what {target} forwards is lost"));
    let forward = ClusterRequest::Forward.wire_number();
    world.lost_requests.set(move |from, _, _, request| from == target && request.kind == forward);
    target
}

async fn isolate_until_fenced(world: &World, random: &mut Random, service: &mut ServiceCheck) {
    let ids = world.node_ids();
    let late = drop_forwarded_messages(world, random);
    let others = || ids.iter().copied().filter(|other| *other != late);
    task::sleep(Duration::from_millis(200 + random.below(1_000))).await;
    world.history.record_event(|| format!("{late} is cut off"));
    for other in others() {
        world.network.cut(late, other);
        world.network.cut(other, late);
    }
    world.lost_requests.clear();
    service.check_enough_nodes_serve(ids.len() - 1).await;
    task::sleep(Duration::from_millis(random.below(3_000))).await;
    world.history.record_event(|| format!("{late} is heard again"));
    others().for_each(|other| world.network.restore(late, other));
    task::sleep(Duration::from_millis(1_000)).await;
}

/// Crashes a minority. With three voters per shard, the first node must be replaced as a voter before the second may
/// die.
async fn crash_minority(world: &Arc<World>, random: &mut Random) -> Result<(), String> {
    let lost = shuffled_indexes(world.node_count(), random).into_iter().take((world.node_count() - 1) / 2);
    for (at, number) in lost.enumerate() {
        if at > 0 && usize::from(world.profile.replicas) < world.node_count() {
            let ids = world.node_ids();
            let is_down = |id: NodeId| world.running_nodes().iter().all(|node| node.id != id);
            let down: BTreeSet<u64> = ids.into_iter().filter(|id| is_down(*id)).map(|id| id.0).collect();
            wait_until(|| pending_voter_change(world, &down)).await?;
        }
        world.crash(number, random).await;
    }
    Ok(())
}

/// Describes a group that has no leader, is changing its voters, or still has one of the nodes in `without` as a voter.
/// Returns `None` if there is no such group. The control group has enough voters and may keep those nodes.
fn pending_voter_change(world: &World, without: &BTreeSet<u64>) -> Option<String> {
    let nodes = world.running_nodes();
    (0..=world.profile.shards).map(ShardId).find_map(|id| {
        let mut groups = nodes.iter().filter_map(|node| node.groups()?.get(id));
        if !groups.clone().any(|group| group.leads()) {
            return Some(format!("group {id} has no leader"));
        }
        // Check every replica, because an entry that only the leader has is lost with it.
        groups.find_map(|group| {
            let members = group.members();
            if members.is_joint {
                return Some(format!("group {id} is between two sets of voters: {members:?}"));
            }
            let has_vote = id.0 < world.profile.shards && members.voters.iter().any(|voter| without.contains(voter));
            has_vote.then(|| format!("one of {without:?} has a vote in group {id}: {members:?}"))
        })
    })
}

async fn start_with_wrong_clock(world: &Arc<World>, random: &mut Random) -> Result<(), String> {
    let numbers = shuffled_indexes(world.node_count(), random);
    let (down, wrong, right) = (numbers[0], numbers[1], numbers[2]);
    world.crash(down, random).await;
    task::sleep(NODE_DOWN_AFTER).await;
    world.stop(wrong).await;
    let now = world.clock_time(wrong).0;
    let to = if random.below(4) > 0 { now + DAY_MS } else { now - DAY_MS };
    world.history.record_event(|| format!("the clock of node {wrong} is a day off, and node {down} is down"));
    world.set_clock(wrong, Wall(to));
    for number in [wrong, right] {
        world.start(number);
        wait_until(|| world.running_nodes().iter().find_map(|node| quiescence::not_serving_reason(node))).await?;
        task::sleep(Duration::from_millis(random.below(3_000))).await;
        if number == wrong {
            world.stop(right).await;
        }
    }
    Ok(())
}

async fn crash_leader_during_voter_change(world: &Arc<World>, random: &mut Random) -> Result<(), String> {
    let nodes = world.running_nodes();
    let shard = ShardId(random.below(u64::from(world.profile.shards)) as u16);
    let groups = || nodes.iter().filter_map(|node| Some((node, node.groups()?.get(shard)?)));
    let Some((leader, group)) = groups().find(|(_, group)| group.leads()) else { return Ok(()) };
    let voters = group.members().voters;
    let Some(drained) = nodes.iter().find(|node| node.id != leader.id && voters.contains(&node.id.0)) else {
        return Ok(());
    };
    // Delay the new voter's responses, so that joint consensus lasts a while.
    let delay = (Duration::from_millis(200), Duration::from_millis(200));
    for node in nodes.iter().filter(|node| !voters.contains(&node.id.0)) {
        world.set_conditions(node.id, leader.id, LinkConditions { delay, ..LinkConditions::default() });
    }
    world.history.record_event(|| format!("{} is to be drained, and {} leads shard {shard}", drained.id, leader.id));
    let command = ClusterCommand::Drain(drained.id.to_string());
    if !matches!(task::timeout(OPERATOR_COMMAND_TIMEOUT, leader.member.command(command)).await, Ok(Ok(_))) {
        return Err(format!("{} cannot be drained", drained.id));
    }
    let begin = world.elapsed_ms();
    while !group.members().is_joint && world.elapsed_ms() < begin + JOINT_TIMEOUT_MS {
        task::sleep(Duration::from_millis(1)).await;
    }
    task::sleep(Duration::from_millis(random.below(100))).await;
    world.history.record_event(|| format!("shard {shard} has {:?}", group.members()));
    let number = world.node_ids().iter().position(|id| *id == leader.id);
    world.crash(number.unwrap_or_default(), random).await;
    task::sleep(Duration::from_millis(random.below(500))).await;
    world.heal_network();
    world.start(number.unwrap_or_default());
    wait_until(|| pending_voter_change(world, &BTreeSet::from([drained.id.0]))).await
}

/// Limits the bandwidth of all links to the node `to`.
fn limit_downlink(world: &World, to: NodeId, bytes_per_second: u64) {
    for from in world.node_ids().into_iter().filter(|from| *from != to) {
        world.set_conditions(from, to, LinkConditions { bytes_per_second, ..LinkConditions::default() });
    }
}

async fn inject_slow_link(world: &Arc<World>, random: &mut Random, service: &mut ServiceCheck) -> Result<(), String> {
    let slow = random.below(world.node_count() as u64) as usize;
    let publisher = SteadyPublisher::start(&*world.node(slow).ok_or("a node is down before the fault")?).await?;
    let others: Vec<usize> = (0..world.node_count()).filter(|number| *number != slow).collect();
    let load = load::start(world, &others);
    let id = world.node_ids()[slow];
    world.history.record_event(|| format!("{id} is behind a slow link"));
    world.set_disk_latency(slow, 20 + random.below(200));
    limit_downlink(world, id, 50_000);
    let log_purger = (random.below(2) == 0).then(|| keep_purging_logs(world));
    task::sleep(Duration::from_millis(1_000 + random.below(5_000))).await;
    service.allow_for_slow_link(true).check_enough_nodes_serve(world.node_count() - 1).await;
    limit_downlink(world, id, 0);
    world.history.record_event(|| format!("the link to {id} is fast again"));
    task::sleep(Duration::from_millis(2_000 + random.below(3_000))).await;
    service.allow_for_slow_link(false).check_enough_nodes_serve(world.node_count() - 1).await;
    world.set_disk_latency(slow, 0);
    drop((load, log_purger));
    quiescence::wait_until_serving(world).await?;
    publisher.stop_and_check_delivery(world).await;
    Ok(())
}

async fn inject_slow_uplink(world: &Arc<World>, random: &mut Random, service: &mut ServiceCheck) {
    let slow = random.below(world.node_count() as u64) as usize;
    let others: Vec<usize> = (0..world.node_count()).filter(|number| *number != slow).collect();
    let id = world.node_ids()[slow];
    world.history.record_event(|| format!("{id} is behind a very slow uplink"));
    world.slow_down_uplink(id, 3_000);
    let _load = load::start(world, &others);
    service.check_enough_nodes_serve(others.len()).await;
}

/// Purges the logs of all running nodes, so that a node that is down will need snapshots.
async fn purge_logs(world: &World) {
    let nodes = world.running_nodes();
    // Compact twice: the first call only checkpoints the entries, and the second purges them.
    for _ in 0..2 {
        for group in nodes.iter().filter_map(|node| node.groups()).flat_map(|groups| groups.all()) {
            // Use a timeout, because the compaction never finishes if the group has stopped.
            let _ = task::timeout(OPERATOR_COMMAND_TIMEOUT, group.compact(Some(u64::MAX))).await;
        }
        task::sleep(Duration::from_millis(200)).await;
    }
}

/// Keeps purging all logs, as if the journals were full, until the task is dropped.
pub(super) fn keep_purging_logs(world: &Arc<World>) -> task::AbortOnDrop {
    let world = Arc::clone(world);
    task::spawn_owned(async move {
        loop {
            purge_logs(&world).await;
        }
    })
}

async fn restart_with_snapshot(world: &Arc<World>, random: &mut Random) {
    let offline = random.below(world.node_count() as u64) as usize;
    let others: Vec<usize> = (0..world.node_count()).filter(|number| *number != offline).collect();
    world.crash(offline, random).await;
    let _load = load::start(world, &others);
    task::sleep(NODE_DOWN_AFTER + Duration::from_millis(random.below(4_000))).await;
    purge_logs(world).await;
    limit_downlink(world, world.node_ids()[offline], 1_000_000);
    world.start(offline);
    // Slow the node's disk down, so that the log advances while the node writes the snapshot.
    world.set_disk_latency(offline, 30 + random.below(70));
    let serves = async {
        while !does_node_serve_client(world, offline, Duration::from_secs(5)).await {
            task::sleep(Duration::from_millis(100)).await;
        }
    };
    let _log_purger = keep_purging_logs(world);
    if task::timeout(COMEBACK_TIMEOUT, serves).await.is_err() {
        let id = world.node_ids()[offline];
        world.history.record_violation(format!("{id} is not back after {COMEBACK_TIMEOUT:?}, while others publish"));
    }
    world.set_disk_latency(offline, 0);
}
