//! Chooses the member of a group that gets a message.
//!
//! A group with persistent members has a queue of its own, in the shard of its name. A member with room gets the
//! message at once. Otherwise it waits in the queue for the first member with room
//! ([`crate::outbound::local_group`]). In a group of transient sessions, messages of QoS 1 and 2 wait in
//! memory in the same way.

use crate::cluster::remote_routes::RemoteMembers;
use crate::deliver::queued::QueuedDeliveries;
use crate::deliver::{forward, remove_unauthorized};
use crate::drop_reason::DropReason;
use crate::groups::affinity;
use crate::groups::hand_out::{connection_of, hand_out};
use crate::groups::hand_over::move_to_store;
use crate::groups::idle_member::{self, takes_now};
use crate::message::MessageView;
use crate::outbound::client::ClientHandle;
use crate::outbound::drops::Drops;
use crate::outbound::local_group::{GroupMembers, Member, Waiting, persistent_members};
use crate::outbound::send_state::{DeliveryOptions, Readiness, SendState, SharedInFlight};
use crate::outbound::share_label;
use crate::outbound::subscriber::Subscriber;
use crate::{Broker, deliver};
use nightjar_base::{IncarnationId, SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_proposals::Publication;
use nightjar_router::Recipient;
use nightjar_shard::internal::Op;
use nightjar_shard::{Entry, GroupTarget, Holder, Overflow, QueueKey, QueueLimits, QueueOwner, Session};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Members of a shared group that are asked whether they have room before any connected one is taken.
pub(crate) const MAX_MEMBERS_TRIED: usize = 64;
/// Entries of an expired session's queue that are read together.
const PAGE_ENTRIES: usize = 256;

const PAGE_BYTES: usize = 1 << 20;

/// Among the numbers of a session's publications, those that went to another member of a group have this bit.
const REDISTRIBUTION_NUMBER: u64 = 1 << 62;

/// How a message has come to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Published,
    /// Another node has chosen this one.
    Forwarded,
    /// It has waited at another node, so no limit is asked again.
    HandedOver,
}

/// How a message is offered to the members of a group.
#[derive(Clone, Copy)]
pub(crate) struct GroupOffer {
    pub(crate) origin: Origin,
    /// Whose turn it is.
    pub(crate) start: usize,
    pub(crate) by_reference: bool,
}

/// Who gets a message of a group's queue in the store.
enum Chosen {
    /// A local one, in whose window it has a place now.
    Member(Holder, Arc<ClientHandle>),
    /// That of another node.
    Process(IncarnationId),
    Nobody,
}

/// The process of another node to which a message for this member would be forwarded.
pub(crate) fn forwarded_to(member: &Recipient<Arc<Subscriber>>, qos: QoS) -> Option<IncarnationId> {
    member.handle.remote_incarnation().filter(|_| qos.min(member.qos) == QoS::AtMostOnce)
}

/// The options of a copy for a member of a group.
pub(super) fn options_for<'a>(member: &'a Recipient<Arc<Subscriber>>, qos: QoS, retain: bool) -> DeliveryOptions<'a> {
    let (qos, retain) = (qos.min(member.qos), retain && member.retain_as_published);
    DeliveryOptions { qos, retain, identifiers: member.identifiers.as_slice(), share: None }
}

/// Whether a member takes a message of this size. If not, it is for another one [MQTT-3.1.2-25].
pub(super) fn fits(state: &SendState, member: &Recipient<Arc<Subscriber>>, message: &Arc<Message>) -> bool {
    let source = MessageView::of_message(message, Wall::default());
    state.takes_message(&source.parts(), &options_for(member, message.qos, message.retain))
}

/// Chooses who gets a message of the group's queue: a local member with room, a process of another node, or nobody
/// yet. Each occurrence of a responsive node in `remote_members` counts as one member.
pub(crate) fn offer(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    remote_members: &RemoteMembers,
    limits: QueueLimits,
) -> (GroupTarget, Option<(Arc<ClientHandle>, u16)>) {
    let target = GroupTarget { share: Arc::clone(&group.share), qos: source.qos, limits, holder: None, incarnation: 0 };
    let incarnation = match choose(broker, source, group, remote_members) {
        Chosen::Member(holder, client) => {
            return (GroupTarget { holder: Some(holder), ..target }, Some((client, holder.packet_id)));
        }
        Chosen::Process(incarnation) => incarnation.0,
        Chosen::Nobody => 0,
    };
    // Since its route was drawn, older messages may have gone to the queue in memory.
    broker.groups.get(&group.share).iter().for_each(|local| move_to_store(broker, local));
    (GroupTarget { incarnation, ..target }, None)
}

fn choose(broker: &Broker, source: &MessageView<'_>, group: &GroupMembers, remote_members: &RemoteMembers) -> Chosen {
    let members = &group.members;
    let start = group.next_member.fetch_add(1, Ordering::Relaxed);
    if let Some(incarnation) = remote_turn(start, group, remote_members) {
        return Chosen::Process(incarnation);
    }
    // Older messages of this publisher are on their way to the queue, so this one goes there too.
    if source.queued_job(&group.share).is_some_and(|job| job.waits) {
        return Chosen::Nobody;
    }
    let hold = |number, member: &Member, client: &Arc<ClientHandle>, state: &mut SendState| {
        let holder = reserve_for(broker, number, member, client.id, state, source.qos);
        state.expect(source.parts().payload.len());
        Chosen::Member(holder, Arc::clone(client))
    };
    for asked in 0..members.len().min(MAX_MEMBERS_TRIED) {
        let member = &members[start.wrapping_add(asked) % members.len()];
        let current = member.handle.client();
        let Some(client) = &*current else {
            if let Some(incarnation) = member.handle.remote_incarnation().filter(|_| asked == 0) {
                return Chosen::Process(incarnation);
            }
            continue;
        };
        let mut state = client.lock();
        if let Some(number) = state.number_unless_behind(&group.share)
            && takes_now(&state, member, source)
        {
            pass_turns(group, asked);
            return hold(number, member, client, &mut state);
        }
    }
    let Some(local) = broker.groups.get(&group.share) else { return Chosen::Nobody };
    let hold = |member, client: &_, state: &mut _| hold(local.number, member, client, state);
    idle_member::find(broker, source, &local, group, true, hold).unwrap_or(Chosen::Nobody)
}

/// The process of another node, if `turn` is that of one.
#[inline]
fn remote_turn(turn: usize, group: &GroupMembers, remote_members: &RemoteMembers) -> Option<IncarnationId> {
    let nodes = remote_members.responsive();
    if nodes.is_empty() {
        // A division takes as long as much else that is done for a message.
        return None;
    }
    nodes.get(turn % (nodes.len() + group.members.len())).copied()
}

/// So many members were passed over. Their turns do not all go to the one behind them.
#[inline]
fn pass_turns(group: &GroupMembers, passed: usize) {
    if passed > 0 {
        group.next_member.fetch_add(passed, Ordering::Relaxed);
    }
}

/// Makes a member with room the holder of a message of the group with `number`, which was published at `qos`.
pub(super) fn reserve_for(
    broker: &Broker,
    number: u64,
    member: &Recipient<Arc<Subscriber>>,
    connection: u64,
    state: &mut SendState,
    qos: QoS,
) -> Holder {
    let (incarnation, session, qos) = (broker.cluster.incarnation(), member.handle.session, qos.min(member.qos));
    let packet_id = if qos > QoS::AtMostOnce { state.out.reserve_shared(number) } else { 0 };
    Holder { incarnation, connection, session, packet_id, qos, left: false }
}

/// The room for new messages in a group's queue in the store; `None` if it has none. Each persistent member adds the
/// room of its own queue. After the last one has left, the queue stays until it is empty, with the room that a group
/// has in memory.
///
/// It is the same for all messages of the group: members count whether they may receive one or not.
///
/// Whoever asks is about to put messages there. So those that still wait in memory go there first.
pub(crate) fn queue_limits(broker: &Broker, share: &str) -> Option<QueueLimits> {
    let limits = queue_limits_with(broker, share, broker.routes.members_of(share).as_ref())?;
    broker.groups.get(share).iter().for_each(|group| move_to_store(broker, group));
    Some(limits)
}

/// The room alone, if all members are known already.
pub(super) fn queue_limits_with(broker: &Broker, share: &str, members: Option<&GroupMembers>) -> Option<QueueLimits> {
    let has_persistent = members.is_some_and(|of| persistent_members(of) > 0);
    let has_queue = || broker.store.lock(broker.store.shard_of(share)).group(share).is_some();
    (broker.cluster.has_group_queues() && (has_persistent || has_queue())).then(|| room_in_store(broker, members))
}

/// The room in the store that a group with these members has, or will have once its queue is there.
pub(crate) fn room_in_store(broker: &Broker, members: Option<&GroupMembers>) -> QueueLimits {
    let (persistent, limits) = (members.map_or(0, persistent_members), broker.limits.load());
    let QueueLimits { messages, bytes, policy } = if persistent > 0 { limits.queue } else { limits.waiting };
    // What was accepted stays, however few members are left.
    let policy = if policy == Overflow::DropOldest && broker.cluster.knows_identifiers() {
        Overflow::ReplaceOldest
    } else {
        policy
    };
    let members = persistent.max(1);
    QueueLimits { messages: messages.saturating_mul(members), bytes: bytes.saturating_mul(members), policy }
}

/// Delivers to one member of a group without a queue in the store [MQTT-4.8.2-4]: a connected one with room, else
/// the first member that can take it. Each occurrence of a responsive node in `remote_members` counts as one connected
/// member.
pub(crate) fn deliver(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    remote_members: &RemoteMembers,
    by_reference: bool,
    queued: &mut QueuedDeliveries,
) -> bool {
    let start = group.next_member.fetch_add(1, Ordering::Relaxed);
    if let Some(incarnation) = remote_turn(start, group, remote_members) {
        queued.forward_targets.add(incarnation, Some(&group.share));
        return true;
    }
    let offer = GroupOffer { origin: Origin::Published, start, by_reference };
    deliver_to_member(broker, source, group, offer, || remote_members.candidates().first().copied(), queued)
}

/// The same when it is this node's turn. If no member here can ever take the message, it goes to `next_node`.
pub(crate) fn deliver_to_member(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    GroupOffer { origin, start, by_reference }: GroupOffer,
    next_node: impl FnOnce() -> Option<IncarnationId>,
    queued: &mut QueuedDeliveries,
) -> bool {
    let members = &group.members;
    let keeps_qos0 = source.qos == QoS::AtMostOnce && queued.queue_qos0 && persistent_members(group) > 0;
    if keeps_qos0
        && has_older_qos0(broker, &group.share)
        && let Some(limits) = queue_limits(broker, &group.share)
    {
        return queue_qos0_for_group(broker, source, group, limits, queued);
    }
    let in_turn = (0..members.len()).map(|offset| &members[(start.wrapping_add(offset)) % members.len()]);
    // Only `next_node` decides where a forwarded message goes on to, so that it comes to an end.
    let in_turn = in_turn.filter(|member| origin == Origin::Published || forwarded_to(member, source.qos).is_none());
    let mut busy = Vec::new();
    let mut absent = Vec::new();
    let mut unfit = Vec::new();
    for (asked, member) in in_turn.enumerate() {
        match offer_to(broker, source, member, &group.share, (by_reference, false), queued) {
            Readiness::Ready => {
                pass_turns(group, asked);
                return true;
            }
            Readiness::Absent => absent.push(member),
            Readiness::Busy => busy.push(member),
            Readiness::Unfit => unfit.push(member),
        }
        if asked >= MAX_MEMBERS_TRIED && !busy.is_empty() {
            break;
        }
        if asked == MAX_MEMBERS_TRIED {
            match offer_to_connected(broker, source, group, by_reference, queued) {
                Readiness::Ready => return true,
                Readiness::Absent if are_absent_alike(broker, source) => break,
                _ => {}
            }
        }
    }
    if busy.is_empty()
        && let Some(incarnation) = next_node()
    {
        queued.forward_targets.add(incarnation, Some(&group.share));
        return true;
    }
    if keeps_qos0
        && busy.is_empty()
        && let Some(limits) = queue_limits(broker, &group.share)
    {
        return queue_qos0_for_group(broker, source, group, limits, queued);
    }
    if source.qos > QoS::AtMostOnce
        && let Some(member) = busy.first()
        && member.handle.session.is_none()
        && let Some(local) = broker.groups.get(&group.share)
    {
        let limits = if origin == Origin::HandedOver { QueueLimits::UNLIMITED } else { broker.limits.load().waiting };
        if let Some(member) = idle_member::find(broker, source, &local, group, true, |member, _, _| member)
            && offer_to(broker, source, member, &group.share, (by_reference, true), queued) == Readiness::Ready
        {
            return true;
        }
        let mut drops = Drops::default();
        let kept = queued.skip_live || local.keep(source, &limits, queued.now(), &mut drops);
        broker.incidents.collect_of_share(&group.share, drops);
        // A member may have got room meanwhile.
        hand_out(broker, &local);
        return kept;
    }
    busy.into_iter()
        .chain(absent)
        .chain(unfit)
        .any(|member| deliver::to_subscriber(broker, source, member, Some(&group.share), by_reference, queued))
}

/// Delivers to the next ready member that is connected here, without a look at those that are away, which may be thousands.
fn offer_to_connected(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    by_reference: bool,
    queued: &mut QueuedDeliveries,
) -> Readiness {
    let Some(local) = broker.groups.get(&group.share) else { return Readiness::Absent };
    let connected = local.round.lock().roster.len();
    let in_turn = std::iter::from_fn(|| local.round.lock().roster.next_in_turn());
    for candidate in in_turn.take(connected.min(MAX_MEMBERS_TRIED)) {
        if let Some((member, _)) = connection_of(group, &candidate)
            && offer_to(broker, source, member, &group.share, (by_reference, false), queued) == Readiness::Ready
        {
            return Readiness::Ready;
        }
    }
    if connected == 0 { Readiness::Absent } else { Readiness::Busy }
}

/// Whether the members that are not connected here all do the same with a message. In a cluster some may be at other nodes,
/// and bridges keep what others do not: see [`deliver::to_subscriber`].
fn are_absent_alike(broker: &Broker, source: &MessageView<'_>) -> bool {
    broker.cluster.is_standalone() && !source.retain && !broker.expected_bridges.any_keeps_qos0()
}

/// Whether messages of QoS 0 are in a group's queue, on their way to it, or on their way from it to a member. A new one
/// must not overtake them [MQTT-4.6.0-5]; it does overtake what waits for a window.
fn has_older_qos0(broker: &Broker, share: &Arc<str>) -> bool {
    // No member is connected here, but one may be in a moment. In a cluster the message may be for another node.
    let Some(group) = broker.groups.get(share) else { return broker.cluster.is_standalone() };
    let mut round = group.round.lock();
    let shard = broker.store.lock(group.shard);
    round.expects_qos0 &= shard.is_reserved(&QueueKey::Group(Arc::clone(share)));
    let waits = |queue: &Session| {
        // What is on its way back still seems to be held.
        let returning = queue.held().next().filter(|_| group.has(Waiting::Transit)).map(|(sequence, _)| sequence);
        let has_qos0 = |from: Option<u64>| from.is_some_and(|from| queue.may_have_qos0_from(from));
        // What waits for a member that is away holds up no other.
        let is_for_those_here =
            || has_qos0(queue.unheld_from(if round.in_store { round.roster.passed_by_all() } else { 0 }));
        has_qos0(returning) || (has_qos0(queue.oldest_waiting()) && is_for_those_here())
    };
    round.expects_qos0 || (round.takes_qos0 && round.unknown > 0) || shard.group(share).is_some_and(waits)
}

/// Puts a message of QoS 0 into the queue of a group, if there is room.
fn queue_qos0_for_group(
    broker: &Broker,
    source: &MessageView<'_>,
    group: &GroupMembers,
    limits: QueueLimits,
    queued: &mut QueuedDeliveries,
) -> bool {
    let share = Arc::clone(&group.share);
    let shard = broker.store.shard_of(&share);
    let place = QueueKey::Group(Arc::clone(&share));
    let has_room = queued.reservation_token == 0
        || deliver::reserve_one(broker, source, shard, &place, QueueOwner::Group(limits), 0);
    if has_room {
        broker.groups.get(&share).iter().for_each(|group| group.round.lock().expects_qos0 = true);
        queued.add_group(shard, GroupTarget { share, qos: source.qos, limits, holder: None, incarnation: 0 });
    }
    has_room
}

/// Delivers to a member of a group if it is ready. Returns whether it was. `is_idle`: nothing that waits is for it.
#[inline]
fn offer_to(
    broker: &Broker,
    source: &MessageView<'_>,
    member: &Recipient<Arc<Subscriber>>,
    share: &Arc<str>,
    (by_reference, is_idle): (bool, bool),
    queued: &mut QueuedDeliveries,
) -> Readiness {
    let current = member.handle.client();
    let Some(client) = &*current else {
        // `to_subscriber` looks at the connection again.
        drop(current);
        let elsewhere = member.handle.remote_incarnation().is_some();
        let taken = elsewhere && deliver::to_subscriber(broker, source, member, Some(share), by_reference, queued);
        return if taken { Readiness::Ready } else { Readiness::Absent };
    };
    let mut state = client.lock();
    let options = DeliveryOptions { share: Some(share), ..options_for(member, source.qos, source.retain) };
    // A message must not wait for a member that will never take it.
    if !state.takes_message(&source.parts(), &options) {
        return Readiness::Unfit;
    }
    // Older messages that wait for the group go first.
    let is_behind = source.qos > QoS::AtMostOnce && !is_idle && state.number_unless_behind(share).is_none();
    let readiness = if is_behind { Readiness::Busy } else { state.readiness_for(options.qos) };
    if readiness != Readiness::Ready {
        return readiness;
    }
    if let (Some(session), true) = (member.handle.session, options.qos > QoS::AtMostOnce) {
        queued.add(&member.handle, session, options);
    } else if !queued.skip_live && state.deliver(source, &options, by_reference) {
        client.schedule(&mut state);
    }
    Readiness::Ready
}

/// Gives a message of a shared subscription to its group again, without the member `leaver`.
pub(super) fn redistribute(
    broker: &Broker,
    of_group: &SharedInFlight,
    leaver: Option<u64>,
    publication: Option<Publication>,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) -> bool {
    let SharedInFlight { message, qos, share } = of_group;
    let keyed_share = share_label::parse(share).map(|(share, _)| share);
    if message.is_expired(broker.time.now_for(message.expires, now)) {
        broker.incidents.dropped_for_share(keyed_share.unwrap_or(share), DropReason::Expired, message.topic_bytes());
        return true;
    }
    let mut source = MessageView::of_message(message, now);
    (source.qos, source.publication) = (*qos, publication);
    let mut queued = QueuedDeliveries::at(now);
    let taken = match keyed_share {
        None => offer_again(broker, &source, share, leaver, &mut queued),
        Some(_) if affinity::reassign(broker, &source, share, leaver, &mut queued) => true,
        // The last member's session may be replaced by a new one, which then finds the messages in the group's queue.
        Some(share) if leaver.is_some() => {
            let (limits, shard) = (QueueLimits::UNLIMITED, broker.store.shard_of(share));
            queued
                .add_group(shard, GroupTarget { share: share.into(), qos: *qos, limits, holder: None, incarnation: 0 });
            true
        }
        Some(_) => false,
    };
    forward::to_other_nodes(broker, &source, std::mem::take(&mut queued.forward_targets), 0);
    queued.into_ops(&source, now, ops);
    taken
}

/// Offers a message to the members other than `leaver`, in turn.
fn offer_again(
    broker: &Broker,
    source: &MessageView<'_>,
    share: &Arc<str>,
    leaver: Option<u64>,
    queued: &mut QueuedDeliveries,
) -> bool {
    let message = source.message();
    let mut plan = broker.routes.router().plan(message.topic(), 0);
    remove_unauthorized(broker, &mut plan, message.topic());
    let remote_routes = broker.cluster.remote_routes(message.topic());
    let remote_members = RemoteMembers::of(remote_routes.as_deref(), share);
    let group = plan.groups.iter().find(|group| group.share == *share).and_then(|group| {
        // Mostly its route is gone already.
        let is_there = leaver.is_some_and(|leaver| group.members.binary_search_by_key(&leaver, |of| of.id).is_ok());
        let others = if is_there { group.only(|member| Some(member.id) != leaver) } else { group.clone() };
        Some(others).filter(|others| !others.members.is_empty())
    });
    match (group, remote_members.candidates().first()) {
        (Some(group), _) => {
            if source.qos > QoS::AtMostOnce && queue_limits(broker, share).is_some() {
                // It was accepted, so no limit applies.
                let (target, _) = offer(broker, source, &group, remote_members, QueueLimits::UNLIMITED);
                queued.add_group(broker.store.shard_of(share), target);
                true
            } else {
                deliver(broker, source, &group, remote_members, true, queued)
            }
        }
        // All others are at other nodes.
        (None, Some(incarnation)) => {
            queued.forward_targets.add(*incarnation, Some(share));
            true
        }
        (None, None) => false,
    }
}

fn member_and_first_unsent(broker: &Broker, shard: ShardId, session: SessionId) -> (u64, u64) {
    // The member may have been connected to another node.
    let stored = broker.store.lock(shard).session(session).map_or(0, Session::first_unsent);
    let subscriber = broker.routes.subscriber(shard, session);
    subscriber.map_or((0, stored), |subscriber| (subscriber.id, subscriber.first_unsent().max(stored)))
}

/// A QoS 2 message that was sent stays with the client that was sent it [MQTT-4.8.2-5].
fn may_move(entry: &Entry, first_unsent: u64) -> bool {
    !entry.pubrec_received && (entry.qos != QoS::ExactlyOnce || entry.sequence >= first_unsent)
}

/// Gives another member a message that reached an ending session after [`redistribute_queue`] had read its queue. Every node
/// sees such a message, so only the leader of the shard acts.
pub(crate) fn redistribute_orphan(
    broker: &Broker,
    (shard, session): (ShardId, SessionId),
    entry: Entry,
    ops: &mut Vec<(ShardId, Op)>,
) {
    let (leaver, sent) = member_and_first_unsent(broker, shard, session);
    if broker.cluster.leads(shard)
        && may_move(&entry, sent)
        && let Entry { message, qos, share: Some(share), .. } = entry
    {
        redistribute(broker, &SharedInFlight { message, qos, share }, Some(leaver), None, ops, broker.clock.now());
    }
}

/// Moves messages of shared subscriptions from the queue of a session to those of their groups, a page at a time. A
/// message leaves one queue and enters the other in one submission. Such messages exist if a hash strategy has chosen
/// the session, or if the groups had no queues when they were published. `ends`: the session is no longer a member.
/// Otherwise it keeps the messages of hash strategies.
pub(crate) async fn redistribute_queue(broker: &Broker, shard: ShardId, session: SessionId, ends: bool) {
    if !broker.store.lock(shard).session(session).is_some_and(Session::may_have_shared) {
        return;
    }
    let (leaver, sent) = member_and_first_unsent(broker, shard, session);
    let mut from = 0;
    loop {
        let Some(incarnation) = broker.cluster.leased_incarnation().await else { continue };
        let read = broker.store.read_in_task(shard, move |store, tables| {
            let mut page = Vec::new();
            let end = store.read_queue(tables, session, from, PAGE_ENTRIES, PAGE_BYTES, &mut page)?;
            Ok((page, end, store.session(session).map_or(0, Session::next_sequence)))
        });
        let (page, end, next) = match read.await {
            Ok(read) => read,
            Err(error) => {
                return tracing::error!(%error, "cannot read a session's queue to redistribute shared messages");
            }
        };
        let now = broker.clock.now();
        let mut ops = Vec::new();
        let mut moved = Vec::new();
        let mut is_finished = end >= next || end <= from;
        for entry in page.iter().filter(|entry| may_move(entry, sent)) {
            let Some(share) = &entry.share else { continue };
            if !ends && share_label::parse(share).is_some() {
                // All later entries are from a release with group queues too.
                is_finished = true;
                break;
            }
            let publication = (!broker.cluster.is_standalone()).then(|| {
                let number = REDISTRIBUTION_NUMBER | entry.sequence;
                Publication::new((shard, session), number, &entry.message, true)
            });
            let (message, share) = (Arc::clone(&entry.message), Arc::clone(share));
            let of_group = SharedInFlight { message, qos: entry.qos, share };
            if redistribute(broker, &of_group, ends.then_some(leaver), publication, &mut ops, now) {
                moved.push(entry.sequence);
            }
        }
        if !broker.cluster.is_standalone() && !ops.is_empty() {
            // Other shards have them before this one removes them; repeated ones are ignored.
            let position = broker.store.submit_ops(&mut ops, None);
            broker.store.wait(position).await;
            if incarnation != broker.cluster.incarnation() {
                continue;
            }
        }
        if !moved.is_empty() {
            ops.push((shard, Op::RemoveEntries { session, sequences: moved }));
            let position = broker.store.submit_ops(&mut ops, None);
            broker.store.wait(position).await;
        }
        if is_finished {
            return;
        }
        from = end;
    }
}
