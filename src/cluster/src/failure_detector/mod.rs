//! Failure detector. Shard groups send few heartbeats to save traffic, so this module detects a dead leader and starts the
//! election early.
//!
//! ```text
//! every node ─ HEARTBEAT, a few times a second ─► every other node: whom I cannot reach, what I lead ─► the same in return
//! most voters cannot reach a leader ─► the first of the others campaigns ─► after a while the next one
//! ```
//!
//! Once a second a heartbeat is padded, and so are all that follow until one is answered. So a link that loses full packets, as
//! by a wrong MTU, counts as cut.
//!
//! A leader that responds and whose entries do not get through, or that does not get those of others, is replaced in the
//! same way: see [`slow_leader`].
//!
//! Being wrong is harmless: a leader that was given up too early is replaced by an ordinary election.

mod candidate_order;
mod peer_health;
mod report_codec;
mod slow_leader;

pub(crate) use crate::failure_detector::peer_health::{Condition, HealthReport};

use crate::cluster_time::PeerClock;
use crate::failure_detector::candidate_order::{ElectionSchedule, candidates};
use crate::failure_detector::peer_health::{HANGS_MS, PeerHealth};
use crate::failure_detector::report_codec::{decode, encode, pad};
use crate::failure_detector::slow_leader::{LedLog, SlowLeader, Slowness};
use crate::member::{Member, RunningCluster};
use crate::raft::{Group, Leadership};
use crate::replication::stall;
use crate::requests::{ClusterRequest, error_code};
use crate::rpc::{CallError, ConnectionClass, RemoteError};
use crate::safeguard::Safeguard;
use bytes::Bytes;
use nightjar_base::{NodeId, Tick, Wall, millis};
use nightjar_broker::ClusterHandle as _;
use nightjar_control::Node;
use nightjar_platform::task;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The number of missed heartbeats after which a node is suspected.
const MISSED_HEARTBEATS: u32 = 3;
/// The longest pause between two checks, however rare heartbeats are. They measure states that last a second or two.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// The time for which a shard may lack a leader before this node counts as unable to acknowledge, in milliseconds. An election
/// takes less.
const UNLED_PATIENCE_MS: u64 = 1_500;
/// The time for a leader to commit an entry where disks are fast. With few heartbeats it has more: followers that have fallen
/// silent must be suspected before.
const COMMITTED_WITHIN: Duration = Duration::from_secs(2);
/// The version of the protocol since which a report has more than clock, unreachable nodes, led groups and `is_emptied`.
pub(crate) const REPORTED_SINCE_PROTOCOL: u16 = 3;

/// The state of the failure detector of one node.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    peer_health: Mutex<PeerHealth>,
    elections: Mutex<ElectionSchedule>,
    slow_leader: Mutex<SlowLeader>,
    timeout: Duration,
    /// Starts the next round of heartbeats at once.
    check: Notify,
    /// Since when some shard is not [led](Self::is_led).
    unled_since: Mutex<Option<Tick>>,
}

impl FailureDetector {
    /// For node `own`, which sends a heartbeat to every other node once in `heartbeat`.
    pub(crate) fn new(own: NodeId, heartbeat: Duration) -> Self {
        let timeout = heartbeat * MISSED_HEARTBEATS;
        let peer_health = Mutex::new(PeerHealth::new(own, millis(timeout)));
        let (elections, slow_leader, unled_since) = Default::default();
        Self { peer_health, elections, slow_leader, timeout, check: Notify::new(), unled_since }
    }

    /// Starts a round of heartbeats at once, because a connection was lost: more may be wrong.
    pub(crate) fn check_now(&self) {
        self.check.notify_one();
    }

    /// Whether `node` reaches every node that this one reaches, and more.
    pub(crate) fn reaches_more(&self, node: NodeId, now: Tick) -> bool {
        self.peer_health.lock().reaches_more(node, now)
    }

    /// Whether `node` is suspected, or does not reach every node that this one reaches.
    pub(crate) fn reaches_less(&self, node: NodeId, now: Tick) -> bool {
        let peer_health = self.peer_health.lock();
        peer_health.suspected(now).contains(&node) || peer_health.reaches_less(node, now)
    }

    /// Whether this node has heard from `node` lately.
    pub(crate) fn is_reached(&self, node: NodeId, now: Tick) -> bool {
        self.peer_health.lock().is_reached(node, now)
    }

    /// Whether a node that this one reaches has heard from `node` lately.
    pub(crate) fn is_reached_by_others(&self, node: NodeId, now: Tick) -> bool {
        self.peer_health.lock().is_reached_by_others(node, now)
    }

    /// Whether `group` has a leader that responds, and that reaches most of its voters.
    pub(crate) fn is_led(&self, group: &Group, now: Tick) -> bool {
        let members = group.members();
        group.leader().is_some_and(|leader| self.peer_health.lock().can_lead(leader, &members, now))
    }

    /// Whether some shard has not been [led](Self::is_led) for a while. Its messages cannot be acknowledged.
    pub(crate) fn has_unled_shard(&self, now: Tick) -> bool {
        self.unled_since.lock().is_some_and(|since| now.since(since) >= UNLED_PATIENCE_MS)
    }

    /// Whether most of `voters` do not reach `node`.
    pub(crate) fn majority_suspects(&self, node: NodeId, voters: &BTreeSet<NodeId>, now: Tick) -> bool {
        self.peer_health.lock().majority_suspects(node, voters, now)
    }

    /// Whether this node's connection to `node` is lost.
    pub(crate) fn is_disconnected(&self, node: NodeId) -> bool {
        self.peer_health.lock().is_disconnected(node)
    }

    /// The milliseconds since this node last heard from `node`; `None` if it never did.
    pub(crate) fn silence(&self, node: NodeId, now: Tick) -> Option<u64> {
        self.peer_health.lock().silence(node, now)
    }

    /// The silence after which a node is suspected.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// See [`PeerHealth::missed_ms`].
    pub(crate) fn missed_ms(&self, node: NodeId, now: Tick) -> u64 {
        self.peer_health.lock().missed_ms(node, now)
    }

    /// Whether `node` may not acknowledge for now, by its last report.
    pub(crate) fn lacks_lease(&self, node: NodeId) -> bool {
        self.peer_health.lock().lacks_lease(node)
    }

    /// How `node` has been a [slow leader](slow_leader) of late, by its last report.
    pub(crate) fn slowness(&self, node: NodeId) -> Option<Slowness> {
        self.peer_health.lock().slowness(node)
    }

    /// See [`PeerHealth::was_slow`].
    pub(crate) fn was_slow(&self, node: NodeId, now: Tick) -> bool {
        self.peer_health.lock().was_slow(node, now)
    }

    /// What keeps `node` from serving clients, by its last report; `None` if it does not respond.
    pub(crate) fn condition(&self, node: NodeId, now: Tick) -> Option<Condition> {
        self.peer_health.lock().reports(now).find(|(of, _)| *of == node).map(|(_, report)| report.condition.clone())
    }

    /// See [`PeerHealth::is_late_with_others`].
    pub(crate) fn is_late_with_others(&self, leader: NodeId, now: Tick) -> bool {
        self.peer_health.lock().is_late_with_others(leader, now)
    }

    /// See [`PeerHealth::is_followed`].
    pub(crate) fn is_followed(&self, group: &Group, now: Tick) -> bool {
        self.peer_health.lock().is_followed(&group.members(), now)
    }

    /// See [`PeerHealth::sync_ms`].
    pub(crate) fn sync_ms(&self, node: NodeId) -> u32 {
        self.peer_health.lock().sync_ms(node)
    }

    /// Whether another node that responds has its lease.
    pub(crate) fn has_other_lease(&self, now: Tick) -> bool {
        self.peer_health.lock().reports(now).any(|(_, report)| !report.lacks_lease)
    }

    /// Whether `node` is being drained and has no client left, by its last report.
    pub(crate) fn is_emptied(&self, node: NodeId) -> bool {
        self.peer_health.lock().is_emptied(node)
    }

    /// See [`PeerHealth::clocks`].
    pub(crate) fn clocks(&self, gives_up: bool, now: Tick) -> (Vec<PeerClock>, usize) {
        self.peer_health.lock().clocks(gives_up, now)
    }

    /// The nodes that do not answer this one.
    pub(crate) fn suspected(&self, now: Tick) -> BTreeSet<NodeId> {
        self.peer_health.lock().suspected(now)
    }
}

/// Sends heartbeats to all other nodes, until the task is dropped.
pub(crate) async fn run(member: Arc<Member>) {
    let mut heartbeat = task::interval(member.settings.timing.heartbeat);
    member.failure_detector.check_now();
    let mut suspected = BTreeSet::new();
    loop {
        let sends = tokio::select! {
            _ = heartbeat.tick() => true,
            () = member.failure_detector.check.notified() => true,
            () = task::sleep(CHECK_INTERVAL), if member.settings.timing.heartbeat > CHECK_INTERVAL => false,
        };
        let (nodes, marked_down) = watched_nodes(&member);
        let others: Vec<NodeId> = {
            let mut peer_health = member.failure_detector.peer_health.lock();
            peer_health.set_nodes(&nodes, &marked_down);
            peer_health.nodes().collect()
        };
        // A link that is back must not count as cut until the next heartbeat.
        for node in others.into_iter().filter(|node| sends || suspected.contains(node)) {
            drop(task::spawn(send_heartbeat(Arc::clone(&member), node)));
        }
        member.synchronize_clock();
        if let Some(running) = member.running.get() {
            let (peer_health, now) = (member.failure_detector.peer_health.lock(), member.clock.tick());
            running.barriers.record_separated(&peer_health.separated_pairs(now));
            running.groups.set_sync_ms(peer_health.slowest_sync_ms(own_sync_ms(&member), now));
            drop(peer_health);
            let are_led = running.groups.shards().all(|group| member.failure_detector.is_led(group, now));
            let mut unled_since = member.failure_detector.unled_since.lock();
            *unled_since = if are_led { None } else { unled_since.or(Some(now)) };
        }
        stall::check(&member);
        check_own_commits(&member);
        let now = member.failure_detector.suspected(member.clock.tick());
        if now != suspected {
            // The others may suspect the same nodes, so they get this report at once.
            member.failure_detector.check.notify_one();
            suspected = now;
        }
        check_leaders(&member);
    }
}

/// Finds out whether this node is a slow leader. Where the other voters could not lead either, it is not to blame.
fn check_own_commits(member: &Member) {
    let Some(running) = member.running.get().filter(|_| Safeguard::ReplaceSlowLeader.is_on()) else { return };
    let (detector, now) = (&member.failure_detector, member.clock.tick());
    let patience_ms = millis(COMMITTED_WITHIN.max(detector.timeout + 2 * member.settings.timing.heartbeat))
        + 2 * millis(running.groups.write_time())
        + running.replicator_state.large_entries.allowance_ms(now);
    let is_replaceable = |group: &Group| detector.peer_health.lock().hears_majority(&group.members(), now);
    let led = running.groups.all().filter(|group| group.leads() && is_replaceable(group));
    let logs: Vec<LedLog> = led
        .map(|group| {
            let (_, last, applied) = group.progress();
            let is_awaited = detector.peer_health.lock().is_awaited(group.id(), now);
            LedLog { group: group.id(), last, applied, is_awaited }
        })
        .collect();
    let mut slow_leader = detector.slow_leader.lock();
    let before = slow_leader.slowness(now);
    slow_leader.observe(&logs, patience_ms, now);
    if slow_leader.slowness(now) > before {
        tracing::warn!("entries take seconds between this node and the others: it leaves it to them to lead");
        detector.check_now();
    }
}

fn own_slowness(member: &Member) -> Option<Slowness> {
    let (detector, now) = (&member.failure_detector, member.clock.tick());
    let members = member.running.get().map(|running| running.groups.control().members());
    let is_distant = members.is_some_and(|members| detector.peer_health.lock().is_distant(&members, now));
    if is_distant && Safeguard::ReplaceDistantLeader.is_on() {
        return Some(Slowness::Distant);
    }
    detector.slow_leader.lock().slowness(now)
}

/// The nodes of the cluster, and those of them that are marked as down.
fn watched_nodes(member: &Member) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    let voters = member.running.get().map(|running| running.groups.control().members().voters);
    let control = member.control.lock();
    // After a start the log is ahead of the state until a leader says what is committed, and it may take these voters to elect one.
    let only_in_log = voters.into_iter().flatten().map(NodeId).filter(|voter| control.node(*voter).is_none());
    (control.members().map(Node::id).chain(only_in_log).collect(), control.down_members().map(Node::id).collect())
}

async fn send_heartbeat(member: Arc<Member>, node: NodeId) {
    let Some(running) = member.running.get() else { return };
    let (report, asked) = (encode(&health_report(&member)), member.clock.tick());
    let is_padded = member.protocol() >= REPORTED_SINCE_PROTOCOL
        && Safeguard::PadHeartbeats.is_on()
        && member.failure_detector.peer_health.lock().needs_padding(node, asked);
    let request = ClusterRequest::Heartbeat.to_node(if is_padded { pad(report) } else { report });
    let answer = running.network.call(node, ConnectionClass::Heartbeat, request, member.failure_detector.timeout).await;
    {
        let mut peer_health = member.failure_detector.peer_health.lock();
        let suspected_before = peer_health.suspected(member.clock.tick());
        match answer {
            Ok(answer) => match decode(answer) {
                Some(report) => {
                    running.replicator_state.large_entries.record_reported(report.large_entry_ms, member.clock.tick());
                    peer_health.on_reply(node, report, member.clock.tick());
                    peer_health.on_round_trip(node, asked, member.clock.tick());
                    if is_padded {
                        peer_health.on_padded_reply(node, member.clock.tick());
                    }
                }
                None => return,
            },
            Err(CallError::Unreachable) => peer_health.connection_lost(node),
            Err(CallError::TimedOut) => peer_health.on_silence(node, asked),
            Err(_) => return,
        }
        if peer_health.suspected(member.clock.tick()) != suspected_before {
            member.failure_detector.check.notify_one();
        }
    }
    member.synchronize_clock();
    check_leaders(&member);
}

/// Handles the health report of another node, and returns this node's.
pub(crate) fn handle_heartbeat(member: &Arc<Member>, from: NodeId, payload: Bytes) -> Result<Bytes, RemoteError> {
    let malformed = || RemoteError::new(error_code::HEARTBEAT_MALFORMED, "this cannot be understood");
    let report = decode(payload).ok_or_else(malformed)?;
    member.failure_detector.peer_health.lock().on_request(from, report, member.clock.tick());
    member.synchronize_clock();
    check_leaders(member);
    Ok(encode(&health_report(member)))
}

/// The health report of this node.
fn health_report(member: &Member) -> HealthReport {
    let leads = member.running.get().map(|running| running.groups.all().filter(|group| group.leads()));
    let leads = leads.into_iter().flatten().map(|group| group.id()).collect();
    let time = Wall(member.clock.machine_start_time().0.saturating_add(member.clock.tick().0));
    // An older program does not expect these.
    let is_understood = member.protocol() >= REPORTED_SINCE_PROTOCOL;
    let running = member.running.get().filter(|_| is_understood);
    let condition = running.map(|running| Condition {
        lacks_quorum: !member.has_quorum(),
        late_shards: stall::late_shards(member, running),
        checkpoints_lag: running.barriers.checkpoint_lag.lock().is_recent(member.clock.tick()),
        shortage: member.shortage(),
    });
    HealthReport {
        unreachable: member.failure_detector.suspected(member.clock.tick()),
        led_groups: leads,
        clock: time,
        is_emptied: member.broker().is_some_and(|broker| broker.is_emptied()),
        time: member.shared_time().filter(|_| is_understood),
        lacks_lease: is_understood && !member.may_acknowledge(),
        slowness: own_slowness(member).filter(|_| is_understood),
        sync_ms: if is_understood { own_sync_ms(member) } else { 0 },
        large_entry_ms: running.map_or(0, |running| running.replicator_state.large_entries.own_ms(member.clock.tick())),
        condition: condition.unwrap_or_default(),
    }
}

/// A store that cannot be written counts as a disk that hangs.
fn own_sync_ms(member: &Member) -> u32 {
    let sync_ms = u32::try_from(member.store.recent_sync_millis()).ok();
    sync_ms.filter(|_| member.store.is_writable()).unwrap_or(u32::MAX)
}

/// The nodes that respond and whose disks hang, this one included. Their votes commit nothing.
pub(crate) fn hanging_nodes(member: &Member) -> BTreeSet<NodeId> {
    let (own, peer_health) = ((member.node, own_sync_ms(member)), member.failure_detector.peer_health.lock());
    let all = peer_health.reports(member.clock.tick()).map(|(node, report)| (node, report.sync_ms)).chain([own]);
    all.filter(|(_, sync_ms)| *sync_ms >= HANGS_MS).map(|(node, _)| node).collect()
}

/// Whether disks that hang keep `group` from committing: the other voters that respond are no majority.
pub(crate) fn is_held_by_disks(member: &Member, group: &Group) -> bool {
    let (hanging, members, now) = (hanging_nodes(member), group.members(), member.clock.tick());
    let without = Some(member.node).filter(|own| hanging.contains(own));
    hanging.iter().any(|node| members.voters.contains(&node.0))
        && !member.failure_detector.peer_health.lock().has_majority(&members, without, now)
        && Safeguard::NoticeHangingMajority.is_on()
}

/// Starts an election in every group whose leader does not respond, if this node is the next candidate.
fn check_leaders(member: &Arc<Member>) {
    let Some(running) = member.running.get() else { return };
    for group in running.groups.all() {
        if let Some(leadership) = may_campaign(member, running, group) {
            tracing::info!(group = group.id().0, "reign" = ?leadership, "leader not responding: starting an election");
            let group = Arc::clone(group);
            // If this fails, the next slot of this node is another attempt.
            drop(task::spawn(async move { group.campaign(leadership).await }));
        }
    }
}

/// The leadership that this node is to end by an election now.
fn may_campaign(member: &Member, running: &RunningCluster, group: &Group) -> Option<Leadership> {
    let (own, now, id) = (member.node, member.clock.tick(), group.id());
    // Before the others are locked: the status locks them in this order.
    let (preferred, is_serving) = {
        let control = member.control.lock();
        (control.placement().of(id).to_vec(), control.node(own).is_some_and(Node::is_serving))
    };
    let slowness = own_slowness(member);
    let may_acknowledge = running.barriers.may_acknowledge();
    let (peer_health, mut elections) =
        (member.failure_detector.peer_health.lock(), member.failure_detector.elections.lock());
    let (leadership, members) = (group.leadership(), group.members());
    let voters: BTreeSet<NodeId> = members.voters.iter().copied().map(NodeId).collect();
    let timeout = millis(member.failure_detector.timeout);
    let grace_ms = match leadership.leader {
        _ if group.leads() || voters.len() < 2 || !voters.contains(&own) => None,
        Some(leader) if peer_health.majority_suspects(leader, &voters, now) => Some(0),
        // A node that has only begun to lead does not report it yet.
        Some(leader) if leader == own || peer_health.disclaims_leadership(leader, id, now) => Some(timeout),
        // A node that has stood still misses all others for a moment.
        Some(leader) if peer_health.lacks_majority(leader, &members, now) => Some(timeout),
        Some(leader) if is_serving && slowness < peer_health.slowness(leader) => {
            // Without a lease this node would lose the election by its log, or give the group back at once. But the leader may be
            // why it has none: a distant one is, and another one if that lasts.
            let grace_ms = if may_acknowledge || peer_health.slowness(leader) == Some(Slowness::Distant) {
                Some(0)
            } else {
                let is_to_blame = peer_health.leaves_all_without_lease(leader, &members, now);
                is_to_blame.then(|| timeout + millis(running.groups.transfer_time()))
            };
            let is_replaceable = peer_health.has_majority(&members, Some(leader), now);
            grace_ms.filter(|_| is_replaceable && !peer_health.reaches_more(leader, now))
        }
        Some(_) => None,
        // The schedule decides how long to wait for a running election.
        None => Some(0),
    };
    let Some(grace_ms) = grace_ms else {
        elections.leader_found(id);
        return None;
    };
    let mut next =
        candidates(&preferred, &voters, leadership.leader.filter(|leader| *leader != own), &peer_health.suspected(now));
    next.sort_by_key(|node| if *node == own { slowness } else { peer_health.slowness(*node) });
    let time_ms = millis(running.groups.election_time());
    elections.is_due(id, leadership, (grace_ms, time_ms), &next, own, now).then_some(leadership)
}
