//! Faults that last while a majority of the nodes is well. Clients have to be served all the time, if not by every node.
//!
//! Half of all runs have one. `NIGHTJAR_SIM_LASTING=WrongClock,SlowLink` gives one of these to each
//! run, `all` any, and `none` none.

use super::quiescence::{self, until};
use super::service::{Service, is_served};
use super::steady_publisher::SteadyPublisher;
use super::world::{DAY_MS, FaultProfile, World};
use super::{load, routine_events};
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

/// A fault that lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastingFault {
    /// Two nodes miss each other, and both reach all others.
    MissEachOther,
    /// A node reaches the others, and none of them reaches it; or the reverse.
    OneWay,
    /// Two of five nodes die, or one of fewer.
    LostMinority,
    /// A node starts with a clock that is a day off, while another one is down.
    WrongClock,
    /// A leader dies while votes move, and is back soon.
    MovingVotes,
    /// A node lags behind a slow link, so that it gets a snapshot. It serves clients meanwhile.
    SlowLink,
    /// All that a node sends is very slow, while others publish. Its heartbeats pass.
    SlowUplink,
    /// All links of a node have a long delay.
    LongDelay,
    /// A node comes back over a slow link and needs a snapshot, while others publish.
    Comeback,
    /// The disks take a second for each sync.
    SlowDisks,
    /// A node is cut off with messages for other nodes in hand, until it is fenced. It is heard again before it hears of that.
    LateProcess,
    /// The live messages of a node do not get through for some seconds, while everything else does.
    StuckForwarding,
    /// A node is paused for up to ten seconds. No client may be disconnected.
    Pause,
    /// Some or all nodes run for a quarter of the time. No client may be disconnected.
    Throttling,
    /// A client of a paused node connects to another one. Its old connection may get no message.
    PausedTakeover,
}

const ALL: [LastingFault; 15] = [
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
const DOWN_AFTER: Duration = Duration::from_millis(2_500);
/// The time for a node to serve again that gets a snapshot.
const COMEBACK_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for an operator's command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for the first step of a change of voters.
const JOINT_TIMEOUT_MS: u64 = 2_000;

/// The value of `NIGHTJAR_SIM_LASTING`, unless it is empty.
pub(super) fn names_from_env() -> Option<String> {
    std::env::var("NIGHTJAR_SIM_LASTING").ok().filter(|names| !names.is_empty())
}

/// The faults that `NIGHTJAR_SIM_LASTING` selects. Panics on an unknown name.
pub(super) fn selected() -> Vec<LastingFault> {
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
    /// The fault of a run, if it has one.
    pub(super) fn random(random: &mut Random) -> Option<Self> {
        let faults = selected();
        let (is_chosen, choice) = (random.below(2) == 0 || names_from_env().is_some(), random.next() as usize);
        (is_chosen && !faults.is_empty()).then(|| faults[choice % faults.len()])
    }

    /// Makes this the fault of a run, and changes the profile so that it fits.
    pub(super) fn adapt(self, profile: &mut FaultProfile) {
        profile.lasting_fault = Some(self);
        match self {
            Self::MovingVotes => (profile.nodes, profile.replicas) = (profile.nodes.max(4), 3),
            Self::LostMinority => profile.nodes = 5,
            // An election takes a few syncs.
            Self::SlowDisks => {
                profile.timing = RaftTiming { kept_entries: profile.timing.kept_entries, ..RaftTiming::default() };
            }
            Self::WrongClock => profile.clocks_agree = false,
            Self::Pause | Self::Throttling => {
                // A random client that connects elsewhere would end the grace period.
                (profile.clients, profile.options, profile.queue_overflow) = (0, MemberOptions::default(), None);
                profile.timing = RaftTiming { kept_entries: profile.timing.kept_entries, ..RaftTiming::default() };
            }
            _ => {}
        }
        if matches!(
            self,
            Self::SlowLink | Self::SlowUplink | Self::Comeback | Self::SlowDisks | Self::Pause | Self::Throttling
        ) {
            // A store of a few KB would hold publishers back for each checkpoint.
            (profile.journal_budget, profile.checkpoint_overlay_bytes) = (16 << 20, 16 << 20);
        }
    }

    /// Lets the fault last for a while. Fails if the cluster does not serve before it, or for good.
    pub(super) async fn inject(self, world: &Arc<World>, random: &mut Random) -> Result<(), String> {
        quiescence::wait_until_serving(world).await?;
        let mut service = Service::begin(world).await?;
        world.history.record(|| format!("{self:?} begins"));
        let count = world.count();
        match self {
            Self::MissEachOther => {
                miss_each_other(world, random);
                service.check(count - 1).await;
            }
            Self::OneWay => {
                one_way(world, random);
                service.check(count - 1).await;
            }
            Self::LostMinority => {
                lose_minority(world, random).await?;
                service.check(world.nodes().len()).await;
            }
            Self::WrongClock => {
                start_with_wrong_clock(world, random).await?;
                service.check(world.nodes().len()).await;
            }
            Self::MovingVotes => {
                move_votes(world, random).await?;
                service.check(count - 1).await;
            }
            Self::SlowLink => slow_link(world, random, &mut service).await?,
            Self::SlowUplink => slow_uplink(world, random, &mut service).await,
            Self::LongDelay => {
                let (of, delay) = (world.ids()[random.below(count as u64) as usize], 40 + random.below(400));
                world.history.record(|| format!("the links of {of} have a delay of {delay} ms"));
                world.delay_links(of, Duration::from_millis(delay));
                service.check(count - 1).await;
            }
            Self::Comeback => come_back(world, random).await,
            Self::SlowDisks => {
                let latency = 500 + random.below(1_000);
                world.history.record(|| format!("a sync takes {latency} ms"));
                (0..count).for_each(|number| world.set_disk_latency(number, latency));
                service.patient().check(count).await;
                service.check_takeover(random).await;
                if random.below(2) == 0 {
                    // Whatever it led gets new leaders, whose votes wait for the disks too.
                    world.crash(random.below(count as u64) as usize, random).await;
                    service.check(count - 1).await;
                }
                (0..count).for_each(|number| world.set_disk_latency(number, 0));
            }
            Self::Pause => {
                let pause =
                    world.pause(random.below(count as u64) as usize, Duration::from_millis(random.below(10_001)));
                routine_events::assert_unnoticed(world, pause).await;
            }
            Self::Throttling => {
                let numbers = shuffled(count, random).into_iter().take(1 + random.below(2 * count as u64) as usize);
                let throttled: Vec<_> = numbers.map(|number| world.throttle(number, random.below(100), 250)).collect();
                routine_events::assert_unnoticed(world, join_all(throttled)).await;
            }
            Self::PausedTakeover => {
                let numbers = shuffled(count, random);
                let extra = Duration::from_millis(random.below(5_000));
                routine_events::assert_takeover_from_paused(world, (numbers[0], numbers[1]), extra).await;
            }
            Self::LateProcess => late_process(world, random, &mut service).await,
            Self::StuckForwarding => {
                lose_forwarded(world, random);
                task::sleep(Duration::from_millis(3_000 + random.below(5_000))).await;
                world.lost_requests.clear();
                service.check(count).await;
            }
        }
        world.history.record(|| format!("{self:?} ends"));
        quiescence::wait_until_serving(world).await?;
        service.end().await;
        Ok(())
    }
}

/// Numbers from 0 to below `count` in random order.
fn shuffled(count: usize, random: &mut Random) -> Vec<usize> {
    let mut numbers: Vec<(u64, usize)> = (0..count).map(|number| (random.next(), number)).collect();
    numbers.sort_unstable();
    numbers.into_iter().map(|(_, number)| number).collect()
}

fn miss_each_other(world: &World, random: &mut Random) {
    let (ids, numbers) = (world.ids(), shuffled(world.count(), random));
    let (one, other, is_mutual) = (ids[numbers[0]], ids[numbers[1]], random.below(4) > 0);
    world.history.record(|| format!("{one} does not reach {other}; the reverse: {is_mutual}"));
    world.network.cut(one, other);
    if is_mutual {
        world.network.cut(other, one);
    }
}

fn one_way(world: &World, random: &mut Random) {
    let ids = world.ids();
    let (of, is_reached) = (ids[random.below(ids.len() as u64) as usize], random.below(2) == 0);
    world.history.record(|| format!("{of} {}", if is_reached { "reaches nobody" } else { "is reached by nobody" }));
    for other in ids.into_iter().filter(|other| *other != of) {
        if is_reached { world.network.cut(of, other) } else { world.network.cut(other, of) }
    }
}

/// Loses all that one of the nodes forwards, and returns that node.
fn lose_forwarded(world: &World, random: &mut Random) -> NodeId {
    let of = world.ids()[random.below(world.count() as u64) as usize];
    world.history.record(|| format!("what {of} forwards is lost"));
    let forward = ClusterRequest::Forward.number();
    world.lost_requests.set(move |from, _, _, request| from == of && request.kind == forward);
    of
}

async fn late_process(world: &World, random: &mut Random, service: &mut Service) {
    let (ids, late) = (world.ids(), lose_forwarded(world, random));
    let others = || ids.iter().copied().filter(|other| *other != late);
    task::sleep(Duration::from_millis(200 + random.below(1_000))).await;
    world.history.record(|| format!("{late} is cut off"));
    for other in others() {
        world.network.cut(late, other);
        world.network.cut(other, late);
    }
    world.lost_requests.clear();
    service.check(ids.len() - 1).await;
    task::sleep(Duration::from_millis(random.below(3_000))).await;
    world.history.record(|| format!("{late} is heard again"));
    others().for_each(|other| world.network.restore(late, other));
    task::sleep(Duration::from_millis(1_000)).await;
}

/// With three voters for each shard, the votes of the first node have to move before the second one may die.
async fn lose_minority(world: &Arc<World>, random: &mut Random) -> Result<(), String> {
    let lost = shuffled(world.count(), random).into_iter().take((world.count() - 1) / 2);
    for (at, number) in lost.enumerate() {
        if at > 0 && usize::from(world.profile.replicas) < world.count() {
            let ids = world.ids();
            let is_down = |id: NodeId| world.nodes().iter().all(|node| node.id != id);
            let down: BTreeSet<u64> = ids.into_iter().filter(|id| is_down(*id)).map(|id| id.0).collect();
            until(|| votes_missing(world, &down)).await?;
        }
        world.crash(number, random).await;
    }
    Ok(())
}

/// Why the votes that these nodes have in shards have not moved to others. The control group has enough voters.
fn votes_missing(world: &World, without: &BTreeSet<u64>) -> Option<String> {
    let nodes = world.nodes();
    (0..=world.profile.shards).map(ShardId).find_map(|id| {
        let mut groups = nodes.iter().filter_map(|node| node.groups()?.get(id));
        if !groups.clone().any(|group| group.leads()) {
            return Some(format!("group {id} has no leader"));
        }
        // What the leader alone has appended is lost with it.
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
    let numbers = shuffled(world.count(), random);
    let (down, wrong, right) = (numbers[0], numbers[1], numbers[2]);
    world.crash(down, random).await;
    task::sleep(DOWN_AFTER).await;
    world.stop(wrong).await;
    let now = world.clock(wrong).0;
    let to = if random.below(4) > 0 { now + DAY_MS } else { now - DAY_MS };
    world.history.record(|| format!("the clock of node {wrong} is a day off, and node {down} is down"));
    world.set_clock(wrong, Wall(to));
    for number in [wrong, right] {
        world.start(number);
        until(|| world.nodes().iter().find_map(|node| quiescence::not_serving(node))).await?;
        task::sleep(Duration::from_millis(random.below(3_000))).await;
        if number == wrong {
            world.stop(right).await;
        }
    }
    Ok(())
}

async fn move_votes(world: &Arc<World>, random: &mut Random) -> Result<(), String> {
    let nodes = world.nodes();
    let shard = ShardId(random.below(u64::from(world.profile.shards)) as u16);
    let groups = || nodes.iter().filter_map(|node| Some((node, node.groups()?.get(shard)?)));
    let Some((leader, group)) = groups().find(|(_, group)| group.leads()) else { return Ok(()) };
    let voters = group.members().voters;
    let Some(drained) = nodes.iter().find(|node| node.id != leader.id && voters.contains(&node.id.0)) else {
        return Ok(());
    };
    // The new voter answers late, so that the first step takes a while.
    let delay = (Duration::from_millis(200), Duration::from_millis(200));
    for node in nodes.iter().filter(|node| !voters.contains(&node.id.0)) {
        world.set_conditions(node.id, leader.id, LinkConditions { delay, ..LinkConditions::default() });
    }
    world.history.record(|| format!("{} is to be drained, and {} leads shard {shard}", drained.id, leader.id));
    let command = ClusterCommand::Drain(drained.id.to_string());
    if !matches!(task::timeout(COMMAND_TIMEOUT, leader.member.command(command)).await, Ok(Ok(_))) {
        return Err(format!("{} cannot be drained", drained.id));
    }
    let begin = world.elapsed();
    while !group.members().is_joint && world.elapsed() < begin + JOINT_TIMEOUT_MS {
        task::sleep(Duration::from_millis(1)).await;
    }
    task::sleep(Duration::from_millis(random.below(100))).await;
    world.history.record(|| format!("shard {shard} has {:?}", group.members()));
    let number = world.ids().iter().position(|id| *id == leader.id);
    world.crash(number.unwrap_or_default(), random).await;
    task::sleep(Duration::from_millis(random.below(500))).await;
    world.heal();
    world.start(number.unwrap_or_default());
    until(|| votes_missing(world, &BTreeSet::from([drained.id.0]))).await
}

/// Everything that is sent to `to` waits for a slow link.
fn set_speed(world: &World, to: NodeId, bytes_per_second: u64) {
    for from in world.ids().into_iter().filter(|from| *from != to) {
        world.set_conditions(from, to, LinkConditions { bytes_per_second, ..LinkConditions::default() });
    }
}

async fn slow_link(world: &Arc<World>, random: &mut Random, service: &mut Service) -> Result<(), String> {
    let slow = random.below(world.count() as u64) as usize;
    let publisher = SteadyPublisher::start(&*world.node(slow).ok_or("a node is down before the fault")?).await?;
    let others: Vec<usize> = (0..world.count()).filter(|number| *number != slow).collect();
    let load = load::start(world, &others);
    let id = world.ids()[slow];
    world.history.record(|| format!("{id} is behind a slow link"));
    world.set_disk_latency(slow, 20 + random.below(200));
    set_speed(world, id, 50_000);
    let short_of_room = (random.below(2) == 0).then(|| keep_dropping_logs(world));
    task::sleep(Duration::from_millis(1_000 + random.below(5_000))).await;
    service.allow_for_slow_link(true).check(world.count() - 1).await;
    set_speed(world, id, 0);
    world.history.record(|| format!("the link to {id} is fast again"));
    task::sleep(Duration::from_millis(2_000 + random.below(3_000))).await;
    service.allow_for_slow_link(false).check(world.count() - 1).await;
    world.set_disk_latency(slow, 0);
    drop((load, short_of_room));
    quiescence::wait_until_serving(world).await?;
    publisher.end(world).await;
    Ok(())
}

async fn slow_uplink(world: &Arc<World>, random: &mut Random, service: &mut Service) {
    let slow = random.below(world.count() as u64) as usize;
    let others: Vec<usize> = (0..world.count()).filter(|number| *number != slow).collect();
    let id = world.ids()[slow];
    world.history.record(|| format!("{id} is behind a very slow uplink"));
    world.slow_down_uplink(id, 3_000);
    let _load = load::start(world, &others);
    service.check(others.len()).await;
}

/// Drops the logs of all running nodes, so that one that is down needs snapshots.
async fn drop_logs(world: &World) {
    let nodes = world.nodes();
    // The first round writes the entries to the tables.
    for _ in 0..2 {
        for group in nodes.iter().filter_map(|node| node.groups()).flat_map(|groups| groups.all()) {
            // This times out if the group has stopped.
            let _ = task::timeout(COMMAND_TIMEOUT, group.compact(Some(u64::MAX))).await;
        }
        task::sleep(Duration::from_millis(200)).await;
    }
}

/// The journals are short of room, until the task is dropped.
pub(super) fn keep_dropping_logs(world: &Arc<World>) -> task::AbortOnDrop {
    let world = Arc::clone(world);
    task::spawn_owned(async move {
        loop {
            drop_logs(&world).await;
        }
    })
}

async fn come_back(world: &Arc<World>, random: &mut Random) {
    let away = random.below(world.count() as u64) as usize;
    let others: Vec<usize> = (0..world.count()).filter(|number| *number != away).collect();
    world.crash(away, random).await;
    let _load = load::start(world, &others);
    task::sleep(DOWN_AFTER + Duration::from_millis(random.below(4_000))).await;
    drop_logs(world).await;
    set_speed(world, world.ids()[away], 1_000_000);
    world.start(away);
    // The log moves on while the node writes the snapshot.
    world.set_disk_latency(away, 30 + random.below(70));
    let serves = async {
        while !is_served(world, away, Duration::from_secs(5)).await {
            task::sleep(Duration::from_millis(100)).await;
        }
    };
    let _short_of_room = keep_dropping_logs(world);
    if task::timeout(COMEBACK_TIMEOUT, serves).await.is_err() {
        let id = world.ids()[away];
        world.history.violation(format!("{id} is not back after {COMEBACK_TIMEOUT:?}, while others publish"));
    }
    world.set_disk_latency(away, 0);
}
