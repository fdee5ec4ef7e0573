//! Hands out waiting messages of a shared subscription to local members with room.
//!
//! That happens in rounds: the next begins when it is known who holds the messages of the last. Messages on disk are
//! read by the backlog reader, so that no event loop waits for them.

use crate::outbound::backlog;
use crate::outbound::client::ClientHandle;
use crate::outbound::drops::Reason;
use crate::outbound::flush;
use crate::outbound::send_state::{DeliveryOptions, HeldMessage, Readiness, SharedInFlight};
use crate::publish::message_view::MessageView;
use crate::session::subscriber::Subscriber;
use crate::shared_subscription::choose_member::{GroupMembers, MAX_MEMBERS_TRIED, fits};
use crate::shared_subscription::local_group::LocalGroup;
use crate::{Broker, access};
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::{Message, QoS};
use nightjar_router::{Recipient, SharedRecipients};
use nightjar_shard::{Entry, Holder, Op, Session};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Entries and bytes that are read together, and entries that are handed out together.
const PAGE_ENTRIES: usize = 256;
const PAGE_BYTES: usize = 1 << 20;
/// Messages that no ready member may have, before others go first. The search goes on behind them.
const MAX_PASSED: usize = 4096;

/// A member with room, and the messages that it gets.
struct ReadyMember<'a> {
    member: &'a Recipient<Arc<Subscriber>>,
    client: Arc<ClientHandle>,
    room: usize,
    entries: Vec<Entry>,
    /// What waits before this sequence is not for it.
    next: u64,
}

impl ReadyMember<'_> {
    fn has_room(&self) -> bool {
        self.entries.len() < self.room
    }
}

/// The result of a search for messages.
enum Search {
    /// The queue that was searched.
    Done(SessionId),
    /// It has to go on, or to read the disk: that is left to the backlog reader.
    Unfinished,
}

impl Broker {
    /// Hands out waiting messages of a group to local members with room.
    pub(crate) fn hand_out(&self, group: &Arc<LocalGroup>) {
        let Some(members) = self.members_of(&group.share) else { return };
        let has_queue = self.group_queue_with(&group.share, Some(&members)).is_some();
        group.set_in_store(has_queue);
        if !has_queue {
            return self.hand_out_from_memory(group, &members);
        }
        // The group has a queue in the store by now, and the messages in memory go there.
        self.redistribute_memory_queue(group);
        if std::mem::replace(&mut group.round.lock().is_open, true) {
            return;
        }
        if !self.begin_round(group, &members, false) {
            group.round.lock().is_open = false;
        }
    }

    /// Gives the messages of a connection that has ended to other members of their groups. Very many may end together, so
    /// the messages are handed out later, those of all at a time.
    pub(crate) fn return_to_groups(
        &self,
        mut messages: Vec<SharedInFlight>,
        leaver: u64,
        ops: &mut Vec<(ShardId, Op)>,
        now: Wall,
    ) {
        messages.sort_by(|one, other| one.share.cmp(&other.share));
        for of_group in messages.chunk_by(|one, next| one.share == next.share) {
            // If its queue is in the store, they go there from memory.
            if let Some(group) = self.groups.get(&of_group[0].share) {
                group.keep_returned(of_group);
                backlog::request_returned(&self.backlog_reader, &group);
                continue;
            }
            for returned in of_group {
                self.redistribute(returned, Some(leaver), None, ops, now);
            }
        }
    }

    /// Hands out messages that came back to a group. Called by the backlog reader.
    pub(crate) fn hand_out_returned(&self, group: &Arc<LocalGroup>) {
        if self.members_of(&group.share).is_some() {
            self.hand_out(group);
        } else {
            // All members here have left meanwhile.
            self.redistribute_memory_queue(group);
        }
        flush::flush();
    }

    /// The same for messages on disk. Called by the backlog reader.
    pub(crate) fn hand_out_from_disk(&self, group: &Arc<LocalGroup>) {
        let begun = self.members_of(&group.share).is_some_and(|members| self.begin_round(group, &members, true));
        if !begun {
            group.round.lock().is_open = false;
        }
        flush::flush();
    }

    /// Gives messages in memory to members with room.
    fn hand_out_from_memory(&self, group: &LocalGroup, members: &GroupMembers) {
        let mut kept = group.memory_queue.lock();
        let mut round = group.round.lock();
        let is_large = Cell::new(false);
        for member in members.members.iter().take(if kept.is_empty() { 0 } else { usize::MAX }) {
            let current = member.handle.client();
            let Some(client) = &*current else { continue };
            let mut state = client.lock();
            let next = round.passed.entry(client.id).or_default();
            while state.readiness_for(member.qos) == Readiness::Ready {
                let may_have = |message: &Arc<Message>| {
                    let fits = fits(&state, member, message);
                    is_large.set(is_large.get() || !fits);
                    fits && state.may_have(message)
                };
                let Some(waiting) = kept.take_from(next, may_have) else { break };
                let now = self.now_for(waiting.message.expires, self.clock.now());
                if waiting.message.is_expired(now) {
                    state.drops.note(Reason::Expired, waiting.message.topic_bytes());
                    continue;
                }
                let copy = DeliveryOptions {
                    qos: waiting.qos.min(member.qos),
                    retain: waiting.retain && member.retain_as_published,
                    identifiers: member.identifiers.as_slice(),
                    share: Some(&group.share),
                };
                state.deliver(&MessageView::of_message(&waiting.message, now), &copy, true);
            }
            client.schedule(&mut state);
        }
        // Each message is passed once by a member, so this is rare.
        while is_large.get()
            && let Some(waiting) = kept.take_from(&mut 0, |message| self.is_too_large_for_all(members, message))
        {
            self.incidents.dropped_for_share(&group.share, Reason::TooLarge, waiting.message.topic_bytes());
        }
        if kept.is_empty() {
            group.note_empty();
        }
    }

    /// Lets members take messages from the store. Returns whether any does, or the backlog reader goes on.
    fn begin_round(&self, group: &Arc<LocalGroup>, members: &GroupMembers, may_read_disk: bool) -> bool {
        let (mut ready, returns) = {
            let round = group.round.lock();
            (ready_members(members, &round.passed), round.returns)
        };
        if ready.is_empty() {
            return false;
        }
        let mut ops = Vec::new();
        let search = self.find_messages(group, members, &mut ready, may_read_disk, &mut ops);
        let first_unsent = self.store.lock(group.shard).group(&group.share).map_or(0, Session::first_unsent);
        let mut unasked = u64::MAX;
        let mut passed = Vec::with_capacity(ready.len());
        let mut takes = Vec::new();
        for ReadyMember { member, client, entries, next, .. } in ready {
            passed.push((client.id, next));
            let Search::Done(queue) = search else { continue };
            let mut state = client.lock();
            let mut messages = Vec::with_capacity(entries.len());
            for entry in entries {
                let qos = entry.qos.min(member.qos);
                if state.readiness_for(qos) != Readiness::Ready {
                    unasked = unasked.min(entry.sequence);
                    break;
                }
                let packet_id = if qos > QoS::AtMostOnce { state.out.reserve_shared() } else { 0 };
                let (incarnation, session) = (self.own_incarnation(), member.handle.session);
                let holder = Holder { incarnation, connection: client.id, session, packet_id, qos, left: false };
                let maybe_sent = entry.sequence < first_unsent;
                messages.push(HeldMessage { queue, holder, entry, begun: false, maybe_sent });
            }
            drop(state);
            if !messages.is_empty() {
                takes.push((group.shard, group.want(&client, messages)));
            }
        }
        let is_unfinished = matches!(search, Search::Unfinished);
        let begun = !takes.is_empty() || is_unfinished;
        {
            let mut round = group.round.lock();
            round.unknown = takes.len();
            // What was returned meanwhile may be for anybody.
            if round.returns == returns {
                round.passed.extend(passed.into_iter().map(|(client, next)| (client, next.min(unasked))));
            }
        }
        ops.append(&mut takes);
        if !ops.is_empty() {
            self.store.submit(&mut ops, None);
        }
        if is_unfinished {
            backlog::request_group(&self.backlog_reader, group);
        }
        begun
    }

    /// Finds the oldest messages that wait in the store for members that are ready, in rotation. Each member looks at a
    /// message once: what is not for it is passed, until something is returned to the queue.
    fn find_messages(
        &self,
        group: &LocalGroup,
        members: &GroupMembers,
        ready: &mut [ReadyMember<'_>],
        may_read_disk: bool,
        ops: &mut Vec<(ShardId, Op)>,
    ) -> Search {
        let wanted = ready.iter().map(|member| member.room).sum::<usize>().min(PAGE_ENTRIES);
        let (mut given, mut passed, mut turn, mut queue) = (0, 0, 0, SessionId(0));
        let mut from = ready.iter().map(|member| member.next).min().unwrap_or(0);
        loop {
            let mut page = Vec::new();
            let read = self.store.read(group.shard, |shard, tables| {
                page.clear();
                let waiting = shard.group(&group.share).and_then(|queue| Some((queue, queue.oldest_waiting()?)));
                let Some((waiting, oldest)) = waiting else {
                    // Under the lock, so that a message that is queued from here on sets the mark again.
                    group.note_empty();
                    return Ok(Err(Search::Done(SessionId(0))));
                };
                queue = waiting.id();
                let from = from.max(oldest);
                let most = if passed == 0 { wanted - given } else { PAGE_ENTRIES };
                let end = if may_read_disk {
                    shard.read_queue(tables, queue, from, most, PAGE_BYTES, &mut page)?
                } else {
                    match shard.read_queue_from_memory(queue, from, most, PAGE_BYTES, &mut page) {
                        Some(end) => end,
                        // What was found so far is handed out first.
                        None if given > 0 => return Ok(Err(Search::Done(queue))),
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
                    tracing::error!(%error, share = %nightjar_telemetry::escape(&group.share), "a queue cannot be read");
                    return Search::Done(queue);
                }
            };
            for entry in page {
                let count = ready.len();
                let mut is_too_large = false;
                let taker = (turn..turn + count).find(|at| {
                    let of = &ready[at % count];
                    let may_have = of.has_room()
                        && of.next <= entry.sequence
                        && access::may_receive(&of.member.handle, entry.message.topic());
                    let fits = may_have && fits(&of.client.lock(), of.member, &entry.message);
                    is_too_large |= may_have && !fits;
                    fits
                });
                ready.iter_mut().filter(|of| of.has_room()).for_each(|of| of.next = of.next.max(entry.sequence + 1));
                if let Some(at) = taker {
                    ready[at % count].entries.push(entry);
                    turn = at % count + 1;
                    given += 1;
                } else {
                    passed += 1;
                    if is_too_large && self.is_too_large_for_all(members, &entry.message) {
                        self.incidents.dropped_for_share(&group.share, Reason::TooLarge, entry.message.topic_bytes());
                        ops.push((group.shard, Op::RemoveEntries { session: queue, sequences: vec![entry.sequence] }));
                    }
                }
                if given == wanted {
                    return Search::Done(queue);
                }
            }
            from = end;
            if from >= next {
                return Search::Done(queue);
            }
            if passed >= MAX_PASSED {
                return if given > 0 { Search::Done(queue) } else { Search::Unfinished };
            }
        }
    }

    /// Whether no member will ever take a message [MQTT-3.1.2-25]. One that is away may come back with another Maximum
    /// Packet Size.
    fn is_too_large_for_all(&self, members: &GroupMembers, message: &Arc<Message>) -> bool {
        let refuses = |member: &Recipient<Arc<Subscriber>>| {
            member.handle.client().as_ref().is_some_and(|client| !fits(&client.lock(), member, message))
        };
        let routes = self.remote_routes(message.topic());
        routes.is_none_or(|routes| routes.group(&members.share).is_empty()) && members.members.iter().all(refuses)
    }
}

/// The local members with room, in rotation. `passed`: what waits before this sequence is not for the connection.
fn ready_members<'a>(
    members: &'a SharedRecipients<Arc<Subscriber>>,
    passed: &std::collections::HashMap<u64, u64>,
) -> Vec<ReadyMember<'a>> {
    let (start, count) = (members.next_member.fetch_add(1, Ordering::Relaxed), members.members.len());
    let in_turn = (0..count).map(|offset| &members.members[start.wrapping_add(offset) % count]);
    let ready = in_turn.filter_map(|member| {
        let client = member.handle.client().clone()?;
        let room = {
            let state = client.lock();
            match (state.readiness_for(member.qos), member.qos) {
                (Readiness::Ready, QoS::AtMostOnce) => PAGE_ENTRIES,
                (Readiness::Ready, _) => state.out.room(),
                _ => 0,
            }
        };
        let next = passed.get(&client.id).copied().unwrap_or(0);
        (room > 0).then(|| ReadyMember { member, client, room, entries: Vec::new(), next })
    });
    ready.take(MAX_MEMBERS_TRIED).collect()
}
