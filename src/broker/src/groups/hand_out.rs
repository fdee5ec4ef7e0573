//! Dispatches the backlog of a shared subscription to local members with room.
//!
//! Dispatch works in rounds. A round starts once the holders of the previous round's messages are known. The backlog
//! reader reads messages on disk, so that no event loop blocks.

use crate::Broker;
use crate::cluster::remote_routes::RemoteMembers;
use crate::drop_reason::DropReason;
use crate::groups::dispatch::{self, Candidates, MAX_MEMBERS_TRIED, fits, has_room, options_for};
use crate::groups::hand_over::{hand_over, move_if_stalled, move_to_store};
use crate::groups::transit::end_transits;
use crate::message::MessageView;
use crate::outbound::client::ClientHandle;
use crate::outbound::local_group::roster::Roster;
use crate::outbound::local_group::{GroupMembers, LocalGroup, Member, Round, Waiting, persistent_members};
use crate::outbound::send_state::{DeliveryOptions, HeldMessage, Readiness, SendState};
use crate::outbound::{flush, lanes};
use crate::reporting::report_group_drop;
use nightjar_base::SessionId;
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::internal::Reason;
use nightjar_shard::{Entry, Session};
use std::cell::Cell;
use std::convert::identity;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum entries and bytes that are read and dispatched together.
const PAGE_ENTRIES: usize = 256;
const PAGE_BYTES: usize = 1 << 20;
/// After skipping this many messages, a search yields to other work, and continues later from that position.
const MAX_PASSED: usize = 4096;

/// A member with room, and the messages that it gets.
struct ReadyMember<'a> {
    member: &'a Member,
    client: Arc<ClientHandle>,
    room: usize,
    entries: Vec<Entry>,
    /// The entries that have a reserved slot in the member's send window.
    reserved: Vec<HeldMessage>,
    /// The member cannot take any queued message before this sequence number.
    next: u64,
}

impl ReadyMember<'_> {
    fn has_room(&self) -> bool {
        self.entries.len() < self.room
    }
}

/// The result of a search for messages.
enum Search {
    /// The queue that was searched, and whether it has messages that none of the ready members can take.
    Done { queue: SessionId, has_passed: bool },
    /// The search is incomplete or needs the disk, so the backlog reader must continue it.
    Unfinished,
}

/// Hands out waiting messages of a group to local members with room.
pub(crate) fn hand_out(broker: &Broker, group: &Arc<LocalGroup>) {
    end_transits(broker, group);
    let Some(members) = broker.routes.members_of(&group.share) else { return hand_over(broker, group) };
    if !waits_in_store(broker, group, &members) {
        return hand_out_from_memory(broker, group, &members);
    }
    move_to_store(broker, group);
    {
        let mut round = group.round.lock();
        round.is_outdated = std::mem::replace(&mut round.is_open, true);
        if round.is_outdated {
            return;
        }
    }
    begin_round(broker, group, &members, false);
}

/// Dispatches the backlogs of all groups. Called periodically, because a member can gain room without an event.
pub(crate) fn hand_out_all(broker: &Broker) {
    for group in broker.groups.waiting() {
        hand_out(broker, &group);
        move_if_stalled(broker, &group);
    }
}

/// Dispatches the messages that were returned to a group. Called by the backlog reader.
pub(crate) fn hand_out_returned(broker: &Broker, group: &Arc<LocalGroup>) {
    hand_out(broker, group);
    flush::flush();
}

/// Continues a round, reading messages from disk if necessary. Called by the backlog reader.
pub(crate) fn hand_out_from_disk(broker: &Broker, group: &Arc<LocalGroup>) {
    group.round.lock().is_outdated = false;
    match broker.routes.members_of(&group.share) {
        Some(members) => begin_round(broker, group, &members, true),
        None => group.round.lock().is_open = false,
    }
    flush::flush();
}

/// Whether the group has a queue in the store.
fn waits_in_store(broker: &Broker, group: &LocalGroup, members: &GroupMembers) -> bool {
    let has_queues = broker.cluster.has_group_queues();
    let mut round = group.round.lock();
    if round.are_others(members) && round.largest_passed > 0 && !may_any_take(group, members, round.largest_passed) {
        // The rescan drops the messages that are now too large for every member.
        round.largest_passed = 0;
        round.roster.look_again();
    }
    let has_persistent = has_queues && persistent_members(members) > 0;
    let in_store = has_persistent || {
        let shard = broker.store.lock(group.shard);
        let has_queue = has_queues && shard.group(&group.share).is_some();
        if !has_queue {
            // Clear the flag under the shard's lock, so that any later message sets it again.
            group.note_none(Waiting::Store);
        }
        has_queue
    };
    if round.set_in_store(in_store) && in_store && !has_persistent {
        // Publishers must know of the queue, which may have come with a snapshot.
        broker.routes.changed();
    }
    in_store
}

/// Gives messages in memory to members with room.
fn hand_out_from_memory(broker: &Broker, group: &LocalGroup, members: &GroupMembers) {
    let mut kept = group.memory_queue.lock();
    if group.has(Waiting::Transit) {
        return;
    }
    let mut round = group.round.lock();
    if round.in_store {
        // Another thread is about to move the messages, and the roster already uses the store's sequence numbers.
        return;
    }
    // The size of the largest message that did not fit a member, and the earliest scan start of such a member.
    let (largest, large_from) = (Cell::new(0), Cell::new(u64::MAX));
    let mut candidates = Candidates::all(members);
    while !kept.is_empty()
        && let Some((candidate, member, client)) = candidates.next(&round.roster)
    {
        let mut state = client.lock();
        let (mut next, mut is_served) = (candidate.next, false);
        if !has_room(&mut round.roster, member, &client, &mut state) {
            continue;
        }
        loop {
            let may_have = |message: &Arc<Message>| {
                let fits = fits(&state, member, message);
                if !fits {
                    largest.set(largest.get().max(message.size()));
                    large_from.set(large_from.get().min(candidate.next));
                }
                fits && state.may_have(message)
            };
            let first_unseen = |from| round.roster.first_unseen(client.id, from);
            let Some(waiting) = kept.take_from(&mut next, first_unseen, may_have) else { break };
            is_served = true;
            let now = broker.time.now_for(waiting.message.expires, broker.clock.now());
            if waiting.message.is_expired(now) {
                state.drops.note(DropReason::Expired, waiting.message.topic_bytes());
                continue;
            }
            let options =
                DeliveryOptions { share: Some(&group.share), ..options_for(member, waiting.qos, waiting.retain) };
            state.deliver(&MessageView::of_message(&waiting.message, now), &options, true);
            if !has_room(&mut round.roster, member, &client, &mut state) {
                break;
            }
        }
        if next == candidate.next {
            // This member found nothing new, so neither will the members after it.
            break;
        }
        round.roster.advance(client.id, next, is_served);
        round.progress.is_served |= is_served;
        client.schedule(&mut state);
    }
    round.largest_passed = round.largest_passed.max(largest.get());
    if largest.get() > 0 && !may_any_take(group, members, largest.get()) {
        let mut next = large_from.get();
        let is_for_none = |message: &Arc<Message>| is_too_large_for_all(broker, group, members, message);
        while let Some(waiting) = kept.take_from(&mut next, identity, is_for_none) {
            report_group_drop(broker, &group.share, DropReason::TooLarge, waiting.message.topic_bytes());
        }
    }
    if kept.is_empty() {
        group.note_none(Waiting::Memory);
    }
}

/// Lets members claim stored messages. The round stays open if any member claims one, or the backlog reader continues
/// it.
fn begin_round(broker: &Broker, group: &Arc<LocalGroup>, members: &GroupMembers, may_read_disk: bool) {
    let mut round = group.round.lock();
    let mut ready = ready_members(members, &mut round);
    if ready.is_empty() {
        round.is_open = false;
        return;
    }
    let (epoch, given_back, has_more) =
        (round.roster.epoch(), round.transits.given_back, ready.len() == MAX_MEMBERS_TRIED);
    drop(round);
    let mut ops = Vec::new();
    let search = find_messages(broker, group, members, &mut ready, may_read_disk);
    let mut round = group.round.lock();
    (round.unknown, round.takes_qos0) = (0, false);
    let mut unasked = None;
    if let Search::Done { queue, .. } = search {
        // The search has missed messages that were returned meanwhile, which may be older messages of the same session.
        let may_overtake = round.transits.given_back != given_back;
        unasked = reserve_found(broker, group, queue, &mut ready, may_overtake);
    }
    for ReadyMember { client, next, reserved, .. } in ready {
        // A message that was returned meanwhile may suit any member, so advance only within the same epoch.
        if round.roster.epoch() == epoch {
            round.roster.advance(client.id, next.min(unasked.unwrap_or(next)), !reserved.is_empty());
        }
        if let Some(first) = reserved.first() {
            ops.push((group.shard, group.take(first, reserved.iter())));
            round.takes_qos0 |= reserved.iter().any(|message| message.entry.qos == QoS::AtMostOnce);
            round.wanted.entry(client.id).or_default().extend(reserved);
            round.unknown += 1;
        }
    }
    let is_unfinished = match search {
        Search::Done { has_passed, .. } => round.is_outdated || unasked.is_some() || (has_passed && has_more),
        Search::Unfinished => true,
    };
    let goes_on = round.unknown == 0 && is_unfinished;
    round.is_open = round.unknown > 0 || goes_on;
    drop(round);
    if !ops.is_empty() {
        broker.store.submit_ops(&mut ops, None);
    }
    if goes_on {
        lanes::request_group(&broker.backlog_reader, group);
    }
}

/// Reserves window slots for the messages that were found. Returns the first sequence number whose member has no room
/// left, or `may_overtake` its own returned messages. That message and all later ones stay in the queue.
fn reserve_found(
    broker: &Broker,
    group: &LocalGroup,
    queue: SessionId,
    ready: &mut [ReadyMember<'_>],
    may_overtake: bool,
) -> Option<u64> {
    let first_unsent = broker.store.lock(group.shard).session(queue).map_or(0, Session::first_unsent);
    let mut unasked = Vec::new();
    for ReadyMember { member, client, entries, reserved, .. } in ready.iter_mut().filter(|of| !of.entries.is_empty()) {
        let mut state = client.lock();
        for entry in entries.drain(..) {
            if state.readiness_for(entry.qos.min(member.qos)) != Readiness::Ready
                || (may_overtake && member.handle.session.is_some())
            {
                unasked.push(entry.sequence);
                break;
            }
            let holder = dispatch::reserve(broker, group.number, member, client.id, &mut state, entry.qos);
            state.expect(entry.message.payload().len());
            let maybe_sent = entry.sequence < first_unsent;
            reserved.push(HeldMessage { queue, holder, entry, begun: false, maybe_sent });
        }
    }
    let unasked = unasked.into_iter().min()?;
    for ReadyMember { client, reserved, .. } in ready {
        let behind = reserved.extract_if(.., |message| message.entry.sequence > unasked);
        behind.for_each(|message| client.cancel_shared(message.holder.packet_id));
    }
    Some(unasked)
}

/// Assigns the oldest stored messages to the ready members, round robin. Each member examines a message only once, and
/// skips it if it cannot take it.
fn find_messages(
    broker: &Broker,
    group: &LocalGroup,
    members: &GroupMembers,
    ready: &mut [ReadyMember<'_>],
    may_read_disk: bool,
) -> Search {
    let wanted = ready.iter().map(|member| member.room).sum::<usize>().min(PAGE_ENTRIES);
    let (mut given, mut passed, mut turn, mut queue) = (0, 0, 0, SessionId(0));
    let (mut bytes, mut from, mut has_skipped) = (0, 0, false);
    loop {
        has_skipped |= skip_seen(&group.round.lock().roster, ready, &mut from);
        let mut page = Vec::new();
        let read = broker.store.read(group.shard, |shard, tables| {
            page.clear();
            let Some(waiting) = shard.group(&group.share).filter(|queue| queue.oldest_waiting().is_some()) else {
                // Clear the flag under the shard's lock, so that any later message sets it again.
                group.note_none(Waiting::Store);
                return Ok(Err(Search::Done { queue, has_passed: false }));
            };
            queue = waiting.id();
            let Some(from) = waiting.unheld_from(from) else {
                return Ok(Err(Search::Done { queue, has_passed: passed > 0 || has_skipped }));
            };
            let most = if passed == 0 { wanted - given } else { PAGE_ENTRIES };
            let end = if may_read_disk {
                shard.read_queue(tables, queue, from, most, PAGE_BYTES, &mut page)?
            } else {
                match shard.read_queue_from_memory(queue, from, most, PAGE_BYTES, &mut page) {
                    Some(end) => end,
                    // Dispatch the messages found so far before reading the disk.
                    None if given > 0 => return Ok(Err(Search::Done { queue, has_passed: passed > 0 })),
                    None => return Ok(Err(Search::Unfinished)),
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
                return Search::Done { queue, has_passed: false };
            }
        };
        for entry in page {
            let count = ready.len();
            let mut is_too_large = false;
            let taker = (turn..turn + count).find(|at| {
                let of = &ready[at % count];
                let may_have =
                    of.has_room() && of.next <= entry.sequence && of.member.handle.may_receive(entry.message.topic());
                let fits = may_have && fits(&of.client.lock(), of.member, &entry.message);
                is_too_large |= may_have && !fits;
                fits
            });
            ready.iter_mut().filter(|of| of.has_room()).for_each(|of| of.next = of.next.max(entry.sequence + 1));
            if let Some(at) = taker {
                bytes += entry.message.size();
                ready[at % count].entries.push(entry);
                turn = at % count + 1;
                given += 1;
            } else {
                passed += 1;
                if is_too_large && is_too_large_for_all(broker, group, members, &entry.message) {
                    if broker.undelivered.add((group.shard, queue), entry.sequence, Reason::TooLarge) {
                        report_group_drop(broker, &group.share, DropReason::TooLarge, entry.message.topic_bytes());
                    }
                } else if is_too_large {
                    let mut round = group.round.lock();
                    round.largest_passed = round.largest_passed.max(entry.message.size());
                }
            }
            if given == wanted || bytes >= PAGE_BYTES {
                return Search::Done { queue, has_passed: passed > 0 };
            }
        }
        from = end;
        if from >= next || (passed >= MAX_PASSED && given > 0) {
            return Search::Done { queue, has_passed: passed > 0 };
        }
        if passed >= MAX_PASSED {
            return Search::Unfinished;
        }
    }
}

/// Advances the members with room past the messages that they have examined, and sets `from` to their lowest position.
/// Returns whether any member skipped a message.
fn skip_seen(roster: &Roster, ready: &mut [ReadyMember<'_>], from: &mut u64) -> bool {
    let (mut has_skipped, mut first) = (false, u64::MAX);
    for member in ready.iter_mut().filter(|member| member.has_room()) {
        let next = member.next.max(*from);
        member.next = roster.first_unseen(member.client.id, next);
        has_skipped |= member.next > next;
        first = first.min(member.next);
    }
    *from = first;
    has_skipped
}

/// Whether any member is offline or accepts this [message size](Message::size), which is larger than the packet size.
fn may_any_take(group: &LocalGroup, members: &GroupMembers, size: usize) -> bool {
    is_any_away_or(group, members, |state, _| state.takes(size))
}

/// Whether no member will ever take a message [MQTT-3.1.2-25].
fn is_too_large_for_all(broker: &Broker, group: &LocalGroup, members: &GroupMembers, message: &Arc<Message>) -> bool {
    let routes = broker.cluster.remote_routes(message.topic());
    RemoteMembers::of(routes.as_deref(), &members.share).is_empty()
        && !is_any_away_or(group, members, |state, member| fits(state, member, message))
}

/// Whether any member `takes` the message, or is offline and may return with another Maximum Packet Size. The last
/// match is checked first, because it usually matches again.
fn is_any_away_or(group: &LocalGroup, members: &GroupMembers, takes: impl Fn(&SendState, &Member) -> bool) -> bool {
    let (members, first) = (&members.members, group.large_taker.load(Ordering::Relaxed));
    let may_take = |member: &Member| member.handle.client().as_ref().is_none_or(|client| takes(&client.lock(), member));
    let found = (first..first + members.len()).map(|at| at % members.len()).find(|&at| may_take(&members[at]));
    found.inspect(|&at| group.large_taker.store(at, Ordering::Relaxed)).is_some()
}

/// The first local members with room.
fn ready_members<'a>(members: &'a GroupMembers, round: &mut Round) -> Vec<ReadyMember<'a>> {
    let mut ready = Vec::new();
    let mut candidates = Candidates::all(members);
    while ready.len() < MAX_MEMBERS_TRIED
        && let Some((candidate, member, client)) = candidates.next(&round.roster)
    {
        if member.handle.session.is_some_and(|session| round.transits.holds_up(session)) {
            continue;
        }
        let mut state = client.lock();
        if has_room(&mut round.roster, member, &client, &mut state) {
            let room = if member.qos == QoS::AtMostOnce { PAGE_ENTRIES } else { state.out.room() };
            drop(state);
            let (entries, reserved) = (Vec::new(), Vec::new());
            ready.push(ReadyMember { member, client, room, entries, reserved, next: candidate.next });
        }
    }
    ready
}
