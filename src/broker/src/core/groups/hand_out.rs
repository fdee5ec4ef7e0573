//! Dispatches the backlog of a shared subscription to local members with room.
//!
//! Dispatch works in rounds. A round starts once the holders of the previous round's messages are known. The backlog
//! reader reads messages on disk, so that no event loop blocks.

use crate::Broker;
use crate::core::cluster::remote_routes::RemoteMembers;
use crate::core::drop_reason::DropReason;
use crate::core::groups::dispatch::{
    self, CandidateMemberCursor, MAX_MEMBERS_TRIED, delivery_options_for, fits_max_packet_size, has_room_or_mark,
};
use crate::core::groups::hand_over::{hand_over_memory_queue, move_if_stalled, move_to_store};
use crate::core::groups::transit::forget_applied_moves;
use crate::core::message::MessageView;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::local_group::roster::MemberRoster;
use crate::core::outbound::local_group::{
    BacklogLocation, DispatchRound, GroupMembers, LocalGroup, Member, persistent_member_count,
};
use crate::core::outbound::send_state::{DeliveryOptions, HeldMessage, MemberReadiness, SendState};
use crate::core::outbound::{flush, lanes};
use crate::observe::reporting::report_group_drop;
use nightjar_base::SessionId;
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{Entry, Holder, Op, Reason, Session};
use parking_lot::MutexGuard;
use std::cell::Cell;
use std::convert::identity;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum number of queue entries that are read and dispatched together.
const MAX_PAGE_ENTRIES: usize = 256;
const MAX_PAGE_BYTES: usize = 1 << 20;
/// After skipping this many messages, the search of a shared subscription's queue yields to other work. It continues
/// from the same position later.
const MAX_SKIPPED_MESSAGES: usize = 4096;

/// A member of a shared subscription that has room, and the messages that this dispatch round assigns to it.
struct ReadyMember<'a> {
    member: &'a Member,
    client: Arc<ClientHandle>,
    free_window_slots: usize,
    assigned_entries: Vec<Entry>,
    /// The entries that have a reserved slot in the member's send window.
    reserved_messages: Vec<HeldMessage>,
    /// The member cannot take any queued message before this sequence number.
    scan_position: u64,
}

impl ReadyMember<'_> {
    fn has_room(&self) -> bool {
        self.assigned_entries.len() < self.free_window_slots
    }
}

/// The result of searching a shared subscription's stored queue for messages to dispatch.
enum QueueSearchResult {
    /// The search of `queue` is complete. `has_unassignable` means that it has messages that none of the ready members
    /// can take.
    Done { queue: SessionId, has_unassignable: bool },
    /// The search is incomplete or needs the disk, so the backlog reader must continue it.
    Unfinished,
}

/// Hands out waiting messages of a group to local members with room.
pub(crate) fn hand_out_backlog(broker: &Broker, group: &Arc<LocalGroup>) {
    forget_applied_moves(broker, group);
    let Some(members) = broker.routes.members_of(&group.share) else { return hand_over_memory_queue(broker, group) };
    if !has_stored_queue(broker, group, &members) {
        return hand_out_from_memory(broker, group, &members);
    }
    move_to_store(broker, group);
    {
        let mut round = group.dispatch_round.lock();
        round.needs_another_round = std::mem::replace(&mut round.is_open, true);
        if round.needs_another_round {
            return;
        }
    }
    begin_dispatch_round(broker, group, &members, false);
}

/// Dispatches the backlogs of all groups. Called periodically, because a member can gain room without an event.
pub(crate) fn hand_out_all(broker: &Broker) {
    for group in broker.groups.with_backlog() {
        group.dispatch_round.lock().turns.check(broker.cluster.incarnation());
        hand_out_backlog(broker, &group);
        move_if_stalled(broker, &group);
    }
}

/// Dispatches the messages that were returned to a group. Called by the backlog reader.
pub(crate) fn hand_out_returned(broker: &Broker, group: &Arc<LocalGroup>) {
    hand_out_backlog(broker, group);
    flush::flush();
}

/// Continues a dispatch round, reading messages from disk if necessary. Called by the backlog reader.
pub(crate) fn hand_out_from_disk(broker: &Broker, group: &Arc<LocalGroup>) {
    group.dispatch_round.lock().needs_another_round = false;
    match broker.routes.members_of(&group.share) {
        Some(members) => begin_dispatch_round(broker, group, &members, true),
        None => group.dispatch_round.lock().is_open = false,
    }
    flush::flush();
}

/// Whether the group has a queue in the store.
fn has_stored_queue(broker: &Broker, group: &LocalGroup, members: &GroupMembers) -> bool {
    let mut round = group.dispatch_round.lock();
    if round.members_changed(members)
        && round.largest_skipped_bytes > 0
        && !may_any_accept_size(group, members, round.largest_skipped_bytes)
    {
        // The rescan drops the messages that are now too large for every member.
        round.largest_skipped_bytes = 0;
        round.roster.reset_backlog_scans();
    }
    let has_persistent = persistent_member_count(members) > 0;
    let in_store = has_persistent || {
        let shard = broker.store.lock(group.shard);
        let has_queue = shard.group(&group.share).is_some();
        if !has_queue {
            // Clear the backlog flag under the shard's lock, so that any later message sets it again.
            group.clear_backlog(BacklogLocation::Store);
        }
        has_queue
    };
    if round.set_in_store(in_store) && in_store && !has_persistent {
        // Publishers must learn of the stored queue, which a snapshot may have created.
        broker.routes.invalidate();
    }
    in_store
}

/// Dispatches the messages of a shared subscription's in-memory queue to members with room.
fn hand_out_from_memory(broker: &Broker, group: &LocalGroup, members: &GroupMembers) {
    let mut queue = group.memory_queue.lock();
    if group.has_backlog_in(BacklogLocation::Transit) {
        return;
    }
    let mut round = group.dispatch_round.lock();
    if round.is_queue_in_store {
        // Another thread is about to move the messages to the store, and the members' scan positions already refer to
        // the stored queue.
        return;
    }
    // The size of the largest message that was too large for a member, and the lowest queue position from which such a
    // member searched.
    let largest = Cell::new(0);
    let large_from = Cell::new(u64::MAX);
    let mut candidates = CandidateMemberCursor::all(members);
    while !queue.is_empty()
        && let Some((candidate, member, client)) = candidates.next(&round.roster)
    {
        let mut state = client.lock();
        let mut next = candidate.scan_position;
        let mut is_served = false;
        if !has_room_or_mark(&mut round.roster, member, &client, &mut state) {
            continue;
        }
        loop {
            let can_receive = |message: &Arc<Message>| {
                let fits = fits_max_packet_size(&state, member, message);
                if !fits {
                    largest.set(largest.get().max(message.size()));
                    large_from.set(large_from.get().min(candidate.scan_position));
                }
                fits && state.has_receive_permission(message)
            };
            let first_unseen = |from| round.roster.first_unexamined_sequence(client.id, from);
            let Some(waiting) = queue.take_first_wanted(&mut next, first_unseen, can_receive) else { break };
            is_served = true;
            let now = broker.trusted_time.now_for_expiry(waiting.message.expires, broker.clock.now());
            if waiting.message.is_expired(now) {
                state.drops.record(DropReason::Expired, waiting.message.topic_bytes());
                continue;
            }
            let options = DeliveryOptions {
                share: Some(&group.share),
                ..delivery_options_for(member, waiting.qos, waiting.retain)
            };
            state.deliver_live_message(&MessageView::from_message(&waiting.message, now), &options, true);
            if !has_room_or_mark(&mut round.roster, member, &client, &mut state) {
                break;
            }
        }
        if next == candidate.scan_position {
            // This member found nothing new, so neither will the members after it.
            break;
        }
        round.roster.advance_scan_position(client.id, next, is_served);
        round.stall_detector.has_dispatched_since_check |= is_served;
        client.schedule_flush(&mut state);
    }
    round.largest_skipped_bytes = round.largest_skipped_bytes.max(largest.get());
    if largest.get() > 0 && !may_any_accept_size(group, members, largest.get()) {
        let mut next = large_from.get();
        let fits_no_member = |message: &Arc<Message>| is_too_large_for_all(broker, group, members, message);
        while let Some(waiting) = queue.take_first_wanted(&mut next, identity, fits_no_member) {
            report_group_drop(broker, &group.share, DropReason::TooLarge, waiting.message.topic_bytes());
        }
    }
    if queue.is_empty() {
        group.clear_backlog(BacklogLocation::Memory);
    }
}

/// Starts a dispatch round, in which members claim messages from the stored queue. The round stays open if any member
/// claims a message, or if the backlog reader must continue the search.
fn begin_dispatch_round(broker: &Broker, group: &Arc<LocalGroup>, members: &GroupMembers, may_read_disk: bool) {
    let mut round = group.dispatch_round.lock();
    let mut ready = ready_members(members, &mut round);
    if ready.is_empty() {
        round.is_open = false;
        return pass_unused_turns(broker, group, round);
    }
    let claimable = claimable_count(broker, group, &mut round);
    let epoch = round.roster.scan_epoch();
    let returned_count = round.transits.returned_message_count;
    let has_more = ready.len() == MAX_MEMBERS_TRIED;
    drop(round);
    let mut ops = Vec::new();
    let search = assign_stored_messages(broker, group, members, &mut ready, claimable, may_read_disk);
    let mut round = group.dispatch_round.lock();
    (round.pending_take_results, round.has_claimed_qos0) = (0, false);
    let mut unclaimed = None;
    if let QueueSearchResult::Done { queue, .. } = search {
        // The search has missed the messages that were returned to the queue meanwhile. A session could then get newer
        // messages before its own older ones.
        let may_overtake = round.transits.returned_message_count != returned_count;
        unclaimed = reserve_window_slots(broker, group, queue, &mut ready, may_overtake);
    }
    for ReadyMember { client, scan_position: next, reserved_messages: reserved, .. } in ready {
        // Record the scan positions only if no message was returned to the queue meanwhile, because any member may be
        // able to take a returned message.
        if round.roster.scan_epoch() == epoch {
            round.roster.advance_scan_position(client.id, next.min(unclaimed.unwrap_or(next)), !reserved.is_empty());
        }
        if let Some(first) = reserved.first() {
            ops.push((group.shard, group.build_claim_op(first, reserved.iter())));
            round.has_claimed_qos0 |= reserved.iter().any(|message| message.entry.qos == QoS::AtMostOnce);
            round.claims_by_connection.entry(client.id).or_default().extend(reserved);
            round.pending_take_results += 1;
        }
    }
    let is_unfinished = match search {
        QueueSearchResult::Done { has_unassignable, .. } => {
            round.needs_another_round || unclaimed.is_some() || (has_unassignable && has_more)
        }
        QueueSearchResult::Unfinished => true,
    };
    let continues = round.pending_take_results == 0 && is_unfinished;
    round.is_open = round.pending_take_results > 0 || continues;
    if !round.is_open {
        return pass_unused_turns(broker, group, round);
    }
    drop(round);
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
    if continues {
        lanes::request_dispatch_from_disk(&broker.backlog_reader, group);
    }
}

/// The number of waiting messages that this node may claim in one round.
fn claimable_count(broker: &Broker, group: &LocalGroup, round: &mut DispatchRound) -> usize {
    if broker.cluster.is_standalone() {
        return MAX_PAGE_ENTRIES;
    }
    let waiting = broker.store.lock(group.shard).group(&group.share).map_or(0, |queue| queue.waiting().0);
    if waiting == 0 {
        round.turns.clear();
    }
    round.turns.claimable(broker.cluster.incarnation(), waiting).min(MAX_PAGE_ENTRIES as u64) as usize
}

/// Tells the other nodes that this node's members cannot take the messages that are left for them.
fn pass_unused_turns(broker: &Broker, group: &LocalGroup, mut round: MutexGuard<'_, DispatchRound>) {
    let incarnation = broker.cluster.incarnation();
    if !round.turns.is_awaited(incarnation) {
        return;
    }
    let queue = broker.store.lock(group.shard).group(&group.share).map(|queue| (queue.id(), queue.waiting().0));
    let Some((queue, waiting @ 1..)) = queue else { return round.turns.clear() };
    // A pass costs a log entry, and gains nothing while the other nodes have a full page of messages to claim.
    if round.turns.unreserved(waiting) < MAX_PAGE_ENTRIES as u64 {
        round.turns.spend(incarnation, u64::MAX);
        drop(round);
        let nobody =
            Holder { incarnation, connection: 0, session: None, packet_id: 0, qos: QoS::AtMostOnce, left: false };
        let pass = Op::Take { queue, share: Arc::clone(&group.share), holder: Box::new(nobody), entries: Vec::new() };
        broker.store.submit(&mut vec![(group.shard, pass)], None);
    }
}

/// Reserves send-window slots for the messages that the search has assigned to members. Returns the sequence number of
/// the first message that must stay in the queue, together with all later messages. A message must stay if its member
/// has no room left, or if `may_overtake` is set and the message could overtake that member's returned messages.
fn reserve_window_slots(
    broker: &Broker,
    group: &LocalGroup,
    queue: SessionId,
    ready: &mut [ReadyMember<'_>],
    may_overtake: bool,
) -> Option<u64> {
    let first_unsent = broker.store.lock(group.shard).session(queue).map_or(0, Session::first_unsent);
    let mut unclaimed = Vec::new();
    for ReadyMember { member, client, assigned_entries: entries, reserved_messages: reserved, .. } in
        ready.iter_mut().filter(|ready_member| !ready_member.assigned_entries.is_empty())
    {
        let mut state = client.lock();
        for entry in entries.drain(..) {
            if state.readiness_for(entry.qos.min(member.qos)) != MemberReadiness::Ready
                || (may_overtake && member.handle.session.is_some())
            {
                unclaimed.push(entry.sequence);
                break;
            }
            let holder = dispatch::reserve_packet_id(broker, group.local_id, member, client.id, &mut state, entry.qos);
            state.add_assigned_bytes(entry.message.payload().len());
            let maybe_sent = entry.sequence < first_unsent;
            reserved.push(HeldMessage {
                group_queue_id: queue,
                holder,
                entry,
                is_resend: false,
                maybe_sent_before_restore: maybe_sent,
            });
        }
    }
    let unclaimed = unclaimed.into_iter().min()?;
    for ReadyMember { client, reserved_messages: reserved, .. } in ready {
        let later = reserved.extract_if(.., |message| message.entry.sequence > unclaimed);
        later.for_each(|message| client.cancel_shared_reservation(message.holder.packet_id));
    }
    Some(unclaimed)
}

/// Assigns the oldest stored messages to the ready members, round robin. Each member examines a message only once, and
/// skips the messages that it cannot take.
fn assign_stored_messages(
    broker: &Broker,
    group: &LocalGroup,
    members: &GroupMembers,
    ready: &mut [ReadyMember<'_>],
    claimable: usize,
    may_read_disk: bool,
) -> QueueSearchResult {
    let wanted = ready.iter().map(|member| member.free_window_slots).sum::<usize>().min(claimable);
    let mut assigned = 0;
    let mut unassignable = 0;
    let mut turn = 0;
    let mut queue = SessionId(0);
    let mut bytes = 0;
    let mut from = 0;
    let mut has_skipped = false;
    loop {
        has_skipped |= skip_examined_messages(&group.dispatch_round.lock().roster, ready, &mut from);
        let mut page = Vec::new();
        let read = broker.store.read(group.shard, |shard, tables| {
            page.clear();
            let Some(waiting) = shard.group(&group.share).filter(|queue| queue.oldest_waiting().is_some()) else {
                // Clear the backlog flag under the shard's lock, so that any later message sets it again.
                group.clear_backlog(BacklogLocation::Store);
                return Ok(Err(QueueSearchResult::Done { queue, has_unassignable: false }));
            };
            queue = waiting.id();
            if wanted == 0 {
                return Ok(Err(QueueSearchResult::Done { queue, has_unassignable: false }));
            }
            let Some(from) = waiting.unheld_from(from) else {
                return Ok(Err(QueueSearchResult::Done { queue, has_unassignable: unassignable > 0 || has_skipped }));
            };
            let most = if unassignable == 0 { wanted - assigned } else { MAX_PAGE_ENTRIES };
            let end = if may_read_disk {
                shard.read_queue(tables, queue, from, most, MAX_PAGE_BYTES, &mut page)?
            } else {
                match shard.read_queue_from_memory(queue, from, most, MAX_PAGE_BYTES, &mut page) {
                    Some(end) => end,
                    // Dispatch the messages found so far before reading the disk.
                    None if assigned > 0 => {
                        return Ok(Err(QueueSearchResult::Done { queue, has_unassignable: unassignable > 0 }));
                    }
                    None => return Ok(Err(QueueSearchResult::Unfinished)),
                }
            };
            page.retain(|entry| !entry.pubrec_received && !waiting.is_held(entry.sequence));
            Ok(Ok((end, waiting.next_sequence())))
        });
        let (end, next) = match read {
            Ok(Ok(read)) => read,
            Ok(Err(search)) => return search,
            Err(error) => {
                tracing::error!(
                    %error, share = %nightjar_telemetry::escape(&group.share),
                    "cannot read queued messages"
                );
                return QueueSearchResult::Done { queue, has_unassignable: false };
            }
        };
        for entry in page {
            let count = ready.len();
            let mut is_too_large = false;
            let receiver = (turn..turn + count).find(|at| {
                let candidate = &ready[at % count];
                let is_eligible = candidate.has_room()
                    && candidate.scan_position <= entry.sequence
                    && candidate.member.handle.may_receive(entry.message.topic());
                let fits =
                    is_eligible && fits_max_packet_size(&candidate.client.lock(), candidate.member, &entry.message);
                is_too_large |= is_eligible && !fits;
                fits
            });
            ready.iter_mut().filter(|ready_member| ready_member.has_room()).for_each(|ready_member| {
                ready_member.scan_position = ready_member.scan_position.max(entry.sequence + 1)
            });
            if let Some(at) = receiver {
                bytes += entry.message.size();
                ready[at % count].assigned_entries.push(entry);
                turn = at % count + 1;
                assigned += 1;
            } else {
                unassignable += 1;
                if is_too_large && is_too_large_for_all(broker, group, members, &entry.message) {
                    if broker.undeliverable_entries.add((group.shard, queue), entry.sequence, Reason::TooLarge) {
                        report_group_drop(broker, &group.share, DropReason::TooLarge, entry.message.topic_bytes());
                    }
                } else if is_too_large {
                    let mut round = group.dispatch_round.lock();
                    round.largest_skipped_bytes = round.largest_skipped_bytes.max(entry.message.size());
                }
            }
            if assigned == wanted || bytes >= MAX_PAGE_BYTES {
                return QueueSearchResult::Done { queue, has_unassignable: unassignable > 0 };
            }
        }
        from = end;
        if from >= next || (unassignable >= MAX_SKIPPED_MESSAGES && assigned > 0) {
            return QueueSearchResult::Done { queue, has_unassignable: unassignable > 0 };
        }
        if unassignable >= MAX_SKIPPED_MESSAGES {
            return QueueSearchResult::Unfinished;
        }
    }
}

/// Advances the members with room past the messages that they have examined, and sets `from` to their lowest position.
/// Returns whether any member skipped a message.
fn skip_examined_messages(roster: &MemberRoster, ready: &mut [ReadyMember<'_>], from: &mut u64) -> bool {
    let mut has_skipped = false;
    let mut first = u64::MAX;
    for member in ready.iter_mut().filter(|member| member.has_room()) {
        let next = member.scan_position.max(*from);
        member.scan_position = roster.first_unexamined_sequence(member.client.id, next);
        has_skipped |= member.scan_position > next;
        first = first.min(member.scan_position);
    }
    *from = first;
    has_skipped
}

/// Whether any member is offline or accepts this [message size](Message::size), which is larger than the packet size.
fn may_any_accept_size(group: &LocalGroup, members: &GroupMembers, size: usize) -> bool {
    is_any_member_offline_or_accepting(group, members, |state, _| state.accepts_packet_size(size))
}

/// Whether a message exceeds the Maximum Packet Size of every member, so that no member will ever take it
/// [MQTT-3.1.2-25].
fn is_too_large_for_all(broker: &Broker, group: &LocalGroup, members: &GroupMembers, message: &Arc<Message>) -> bool {
    let routes = broker.cluster.remote_routes(message.topic());
    RemoteMembers::for_share(routes.as_deref(), &members.share).is_empty()
        && !is_any_member_offline_or_accepting(group, members, |state, member| {
            fits_max_packet_size(state, member, message)
        })
}

/// Whether any member `accepts` the message, or is offline and may return with another Maximum Packet Size. The member
/// that qualified last time is checked first, because it usually qualifies again.
fn is_any_member_offline_or_accepting(
    group: &LocalGroup,
    members: &GroupMembers,
    accepts: impl Fn(&SendState, &Member) -> bool,
) -> bool {
    let members = &members.members;
    let first = group.large_message_member_index.load(Ordering::Relaxed);
    let may_take =
        |member: &Member| member.handle.client().as_ref().is_none_or(|client| accepts(&client.lock(), member));
    let found = (first..first + members.len()).map(|at| at % members.len()).find(|&at| may_take(&members[at]));
    found.inspect(|&at| group.large_message_member_index.store(at, Ordering::Relaxed)).is_some()
}

/// Collects the local members that have room for messages, up to [`MAX_MEMBERS_TRIED`].
fn ready_members<'a>(members: &'a GroupMembers, round: &mut DispatchRound) -> Vec<ReadyMember<'a>> {
    let mut ready = Vec::new();
    let mut candidates = CandidateMemberCursor::all(members);
    while ready.len() < MAX_MEMBERS_TRIED
        && let Some((candidate, member, client)) = candidates.next(&round.roster)
    {
        if member.handle.session.is_some_and(|session| round.transits.blocks_session(session)) {
            continue;
        }
        let mut state = client.lock();
        if has_room_or_mark(&mut round.roster, member, &client, &mut state) {
            let room = if member.qos == QoS::AtMostOnce { MAX_PAGE_ENTRIES } else { state.outbound.room() };
            drop(state);
            let (entries, reserved) = (Vec::new(), Vec::new());
            ready.push(ReadyMember {
                member,
                client,
                free_window_slots: room,
                assigned_entries: entries,
                reserved_messages: reserved,
                scan_position: candidate.scan_position,
            });
        }
    }
    ready
}
