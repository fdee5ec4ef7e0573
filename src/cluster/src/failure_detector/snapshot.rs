//! Gathers the inputs of the health model from the parts of a [`Member`].

use crate::cluster_time;
use crate::health::leadership::GroupHealth;
use crate::health::report::{
    BLOCKING_REPORTED_SINCE_PROTOCOL, Condition, HealthReport, REPORTED_SINCE_PROTOCOL, Slowness,
};
use crate::health::serving::{LeaseLoss, ServingState};
use crate::health::slow_leader;
use crate::health::timeouts::Timeouts;
use crate::health::view::View;
use crate::member::{Member, RunningCluster};
use crate::raft::Group;
use nightjar_base::{Wall, millis};
use nightjar_broker::{ClusterHandle as _, Shortage};
use nightjar_control::Control;

pub(crate) fn timeouts(member: &Member, running: &RunningCluster) -> Timeouts {
    Timeouts {
        heartbeat: millis(member.settings.timing.heartbeat),
        grace_period: millis(member.options().grace_period),
        write: millis(running.groups.write_time()),
        election: millis(running.groups.election_time()),
        transfer: millis(running.groups.transfer_time()),
        large_entry: running.replicator_state.large_entries.allowance_ms(member.clock.tick()),
    }
}

pub(crate) fn serving_state(member: &Member) -> ServingState {
    let Some(running) = member.running.get() else { return ServingState::Redirecting };
    let (state, now) = (&running.replicator_state, member.clock.tick());
    let lost_at = match &*state.lease.lock() {
        lease if lease.is_held(now) => return ServingState::Serving,
        lease => lease.held_until(),
    };
    let loss = LeaseLoss {
        elapsed_ms: lost_at.map(|lost_at| now.since(lost_at)),
        is_denied: running.barriers.denial().is_some(),
        running_ms: state.pause_detector.running_ms(now),
    };
    loss.state(timeouts(member, running))
}

/// The health of all nodes. The caller may hold the lock of the control state.
pub(crate) fn view(member: &Member) -> View {
    let (detector, now, state) = (&member.failure_detector, member.clock.tick(), serving_state(member));
    // A store that cannot be written counts as a hung disk.
    let sync_ms = u32::try_from(member.store.recent_sync_millis()).ok().filter(|_| member.store.is_writable());
    let own = HealthReport {
        is_witness: member.options().is_witness,
        lacks_lease: state != ServingState::Serving,
        slowness: detector.slow_leader.lock().slowness(now),
        sync_ms: sync_ms.unwrap_or(u32::MAX),
        condition: Condition {
            lacks_quorum: state >= ServingState::Unready,
            checkpoints_lag: detector.checkpoint_lag.lock().is_recent(now),
            shortage: member.broker().map_or(Shortage::None, |broker| broker.shortage()),
            ..Condition::default()
        },
        ..HealthReport::default()
    };
    let mut view = detector.peers.lock().view(own, now);
    if member.running.get().is_some_and(|running| slow_leader::is_distant(&view, &running.groups.control().members())) {
        view.node_mut(member.node).report.slowness = Some(Slowness::Distant);
    }
    view
}

pub(crate) fn group_health<'a>(view: &'a View, control: &'a Control, group: &Group) -> GroupHealth<'a> {
    GroupHealth { view, control, id: group.id(), leadership: group.leadership(), members: group.members() }
}

/// The report of this node for the others.
pub(super) fn report(member: &Member, running: &RunningCluster) -> HealthReport {
    let (mut own, now) = (std::mem::take(&mut view(member).node_mut(member.node).report), member.clock.tick());
    if member.protocol() >= REPORTED_SINCE_PROTOCOL {
        let (late_ms, awaited) = (timeouts(member, running).late(), running.replicator_state.awaited_shards());
        own.condition.late_shards =
            awaited.into_iter().filter(|(_, waited_ms, _)| *waited_ms >= late_ms).map(|(shard, ..)| shard).collect();
        own.time = cluster_time::shared_time(member);
        own.condition.blocks_publishers = member.protocol() >= BLOCKING_REPORTED_SINCE_PROTOCOL
            && member.broker().is_some_and(|broker| broker.blocks_publishers());
        own.large_entry_ms = running.replicator_state.large_entries.own_ms(now);
    } else {
        own = HealthReport { unreachable: own.unreachable, is_witness: own.is_witness, ..HealthReport::default() };
    }
    HealthReport {
        led_groups: running.groups.all().filter(|group| group.leads()).map(|group| group.id()).collect(),
        clock: Wall(member.clock.machine_start_time().0.saturating_add(now.0)),
        is_emptied: member.broker().is_some_and(|broker| broker.is_emptied()),
        ..own
    }
}
