//! A group with local members, and the messages of its queue.
//!
//! ```text
//! publisher ── a member has room ──► QueuedForGroup, with its holder ──► sent
//!     └────── no member has room ──► waits ─ hand_out ─► Take ─► Taken ─► sent ── acknowledged ──► removed
//!                                   ▲                                     └── session ends ──► Return
//!                                   └────────────────────────────────────────────────────────────┘
//! ```
//! A message is sent only when its holder is durable, so no two members get the same one. In a cluster, the log of the
//! queue's shard decides between nodes that want it at the same time.

use crate::Broker;
use crate::incidents::Incidents;
use crate::outbound::client::ClientHandle;
use crate::outbound::drops::Drops;
use crate::outbound::send_state::{DeliveryOptions, HeldMessage, HeldOutcome, SharedInFlight};
use crate::outbound::transient_queue::{TransientMessage, TransientQueue};
use crate::publish::message_view::MessageView;
use crate::session::subscriber::Subscriber;
use crate::shared_subscription::choose_member::{GroupMembers, persistent_members};
use crate::shared_subscription::hand_over::Progress;
use crate::shared_subscription::roster::Roster;
use crate::shared_subscription::transit::Transits;
use nightjar_base::{SessionId, ShardId, Tick, Wall};
use nightjar_flow::SharedMessage;
use nightjar_mqtt::{Message, QoS, SubscriptionOptions};
use nightjar_router::Recipient;
use nightjar_shard::{GroupEntry, Op, Overflow, Quantity, QueueLimits, Session, TakeResult};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// A shared subscription with members that are connected here, or with messages that they have left.
///
/// Lock order: `memory_queue`, `round`, then a shard or a client.
pub(crate) struct LocalGroup {
    /// `$share/group/filter`.
    pub(crate) share: Arc<str>,
    /// Unique in this process. Places in the windows of members are reserved under it.
    pub(crate) number: u64,
    pub(super) shard: ShardId,
    /// Waiting messages, if the group has no queue in the store.
    pub(super) memory_queue: Mutex<TransientQueue>,
    /// Where anything may wait: bits of [`Waiting`].
    waiting: AtomicU8,
    /// The backlog reader will look at it.
    is_requested: AtomicBool,
    pub(super) round: Mutex<Round>,
}

/// Where messages may wait. Each mark is taken away under a lock that whoever adds such a message needs.
#[derive(Clone, Copy)]
pub(super) enum Waiting {
    Memory = 1,
    Store = 2,
    /// See [`crate::shared_subscription::transit`].
    Transit = 4,
}

/// A round of handing out messages. The next one begins when the holders of this one's messages are known.
#[derive(Default)]
pub(super) struct Round {
    pub(super) is_open: bool,
    /// Something has changed since it began.
    pub(super) is_outdated: bool,
    /// Members of this round whose result is not known yet.
    pub(super) unknown: usize,
    /// They have asked for a message of QoS 0.
    pub(super) takes_qos0: bool,
    /// A message of QoS 0 may be on its way to the queue in the store.
    pub(super) expects_qos0: bool,
    /// By connection: the messages that it asked for, mostly in the order in which it will get them.
    pub(super) wanted: HashMap<u64, VecDeque<HeldMessage>>,
    pub(super) roster: Roster,
    pub(super) transits: Transits,
    pub(super) progress: Progress,
    /// Whether the queue is in the store, so that the roster has its sequences.
    in_store: bool,
    /// The members at the last look, and whether any has a persistent session.
    counted: Option<(Weak<[Member]>, bool)>,
}

pub(super) type Member = Recipient<Arc<Subscriber>>;

impl Round {
    /// Removes the message that `connection` asked for under this sequence and packet identifier.
    pub(super) fn take_wanted(&mut self, connection: u64, sequence: u64, packet_id: u16) -> Option<HeldMessage> {
        let wanted = self.wanted.get_mut(&connection)?;
        let is_this = |of: &HeldMessage| (of.entry.sequence, of.holder.packet_id) == (sequence, packet_id);
        let message = wanted.iter().position(is_this).and_then(|at| wanted.remove(at));
        if wanted.is_empty() {
            self.wanted.remove(&connection);
        }
        message
    }

    /// Whether any of `members` has a persistent session. They are counted once after each change.
    pub(super) fn has_persistent(&mut self, members: &GroupMembers) -> bool {
        let is_current = |(counted, _): &(Weak<[Member]>, bool)| std::ptr::eq(counted.as_ptr(), &*members.members);
        let count = || (Arc::downgrade(&members.members), persistent_members(members) > 0);
        let counted = self.counted.take().filter(is_current).unwrap_or_else(count);
        self.counted.insert(counted).1
    }

    /// Sets where the group's queue is. Returns whether that has changed.
    pub(super) fn set_in_store(&mut self, in_store: bool) -> bool {
        let has_changed = std::mem::replace(&mut self.in_store, in_store) != in_store;
        if has_changed {
            self.roster.look_again();
        }
        has_changed
    }
}

/// The shared subscriptions that have members here.
#[derive(Default)]
pub(crate) struct LocalGroups {
    by_share: Mutex<HashMap<Arc<str>, Arc<LocalGroup>>>,
    last_number: AtomicU64,
    /// The connections that are members of any, by their numbers.
    members: Mutex<HashMap<u64, Arc<ClientHandle>>>,
    /// Queues in the store whose groups have no members: since when, and how many messages they had then.
    pub(super) abandoned: Mutex<HashMap<(ShardId, SessionId), (Tick, u64)>>,
}

impl LocalGroups {
    /// The group called `share`, if it has local members.
    pub(crate) fn get(&self, share: &str) -> Option<Arc<LocalGroup>> {
        self.by_share.lock().get(share).cloned()
    }

    pub(crate) fn member(&self, connection: u64) -> Option<Arc<ClientHandle>> {
        self.members.lock().get(&connection).cloned()
    }

    /// The groups for which something may wait.
    pub(super) fn waiting(&self) -> Vec<Arc<LocalGroup>> {
        self.by_share.lock().values().filter(|group| group.has_waiting()).cloned().collect()
    }

    /// The group called `share`, which is made if there is none.
    pub(super) fn open(&self, share: &Arc<str>, shard: ShardId) -> Arc<LocalGroup> {
        let new = || LocalGroup {
            share: Arc::clone(share),
            number: self.last_number.fetch_add(1, Ordering::Relaxed),
            shard,
            memory_queue: Mutex::default(),
            waiting: AtomicU8::new(Waiting::Store as u8),
            is_requested: AtomicBool::new(false),
            round: Mutex::default(),
        };
        Arc::clone(self.by_share.lock().entry(Arc::clone(share)).or_insert_with(|| Arc::new(new())))
    }

    pub(super) fn join(&self, share: &Arc<str>, shard: ShardId, client: &Arc<ClientHandle>) -> Arc<LocalGroup> {
        self.members.lock().entry(client.id).or_insert_with(|| Arc::clone(client));
        self.open(share, shard)
    }

    /// Removes groups without local members and without messages.
    pub(super) fn sweep(&self) {
        self.by_share.lock().retain(|_, group| Arc::strong_count(group) > 1 || group.has_messages());
    }

    /// What waits is looked at from its beginning again: rights have changed.
    pub(crate) fn look_again(&self) {
        self.by_share.lock().values().for_each(|group| group.round.lock().roster.look_again());
    }

    /// Drops the open rounds and transits: their requests will never be applied.
    pub(crate) fn abandon_rounds(&self) {
        for group in self.by_share.lock().values() {
            let mut round = group.round.lock();
            *round = Round { roster: std::mem::take(&mut round.roster), ..Round::default() };
            round.roster.look_again();
            group.note(Waiting::Store);
            group.note_none(Waiting::Transit);
        }
    }

    /// The groups whose queues are in `shard`.
    pub(super) fn of_shard(&self, shard: ShardId) -> Vec<Arc<LocalGroup>> {
        self.by_share.lock().values().filter(|group| group.shard == shard).cloned().collect()
    }

    /// Removes a group without local members and without messages.
    fn close(&self, group: &Arc<LocalGroup>) {
        let mut by_share = self.by_share.lock();
        // The two are the map's and this one.
        if Arc::strong_count(group) == 2 && !group.has_messages() {
            by_share.remove(&group.share);
        }
    }
}

impl LocalGroup {
    /// Whether older messages may wait, so that a new one must not go to a member at once.
    pub(crate) fn has_waiting(&self) -> bool {
        self.waiting.load(Ordering::Acquire) != 0
    }

    pub(super) fn has(&self, waiting: Waiting) -> bool {
        self.waiting.load(Ordering::Acquire) & waiting as u8 != 0
    }

    pub(super) fn note(&self, waiting: Waiting) {
        if !self.has(waiting) {
            self.waiting.fetch_or(waiting as u8, Ordering::AcqRel);
        }
    }

    pub(super) fn note_none(&self, waiting: Waiting) {
        if self.has(waiting) {
            self.waiting.fetch_and(!(waiting as u8), Ordering::AcqRel);
        }
    }

    /// Whether there are messages that this node must still send, or pass on.
    fn has_messages(&self) -> bool {
        self.has(Waiting::Memory) || self.has(Waiting::Transit) || !self.round.lock().wanted.is_empty()
    }

    /// Sets whether the backlog reader will look at it. Returns whether that has changed.
    pub(crate) fn set_requested(&self, is_requested: bool) -> bool {
        self.is_requested.swap(is_requested, Ordering::AcqRel) != is_requested
    }

    /// Keeps messages that a member had and did not complete, before all that wait. They were accepted, so no limit applies.
    pub(super) fn keep_returned(&self, returned: &[SharedInFlight]) {
        // Under one lock: nobody is handed the newest before the oldest is back.
        let mut kept = self.memory_queue.lock();
        // They are older than what others have passed.
        self.round.lock().roster.look_again();
        self.note(Waiting::Memory);
        for SharedInFlight { message, qos, .. } in returned.iter().rev() {
            let options = DeliveryOptions { qos: *qos, retain: message.retain, identifiers: &[], share: None };
            kept.push_front(message, &options);
        }
    }

    /// Messages that a member had wait in the store again.
    pub(crate) fn note_returned(&self) {
        self.round.lock().roster.look_again();
        self.note(Waiting::Store);
    }

    /// Takes messages for the connection that `first` is for, as all others are.
    pub(super) fn take<'a>(&self, first: &HeldMessage, messages: impl Iterator<Item = &'a HeldMessage>) -> Op {
        let entry = |message: &HeldMessage| (message.entry.sequence, message.holder.packet_id, message.holder.qos);
        let (queue, holder, entries) = (first.queue, Box::new(first.holder), messages.map(entry).collect());
        Op::Take { queue, share: Arc::clone(&self.share), holder, entries }
    }

    /// Checks that there is room in memory for a message that waits.
    ///
    /// # Errors
    /// When there is none: the limit that is reached.
    pub(crate) fn check_room(
        &self,
        source: &MessageView<'_>,
        limits: &QueueLimits,
        now: Wall,
        incidents: &Incidents,
    ) -> Result<(), Quantity> {
        let mut drops = Drops::default();
        let room = self.memory_queue.lock().check_room(source.message(), limits, now, &mut drops);
        incidents.collect_of_share(&self.share, drops);
        room.inspect_err(|_| incidents.queue_refused(&self.share, now))
    }

    /// How many messages wait in memory, and their bytes.
    pub(crate) fn waiting_in_memory(&self) -> (usize, u64) {
        self.memory_queue.lock().size()
    }

    /// The message that has waited longest in memory.
    pub(super) fn oldest_in_memory(&self) -> Option<Arc<Message>> {
        let mut kept = self.memory_queue.lock();
        let TransientMessage { message, qos, retain, .. } = kept.pop()?;
        kept.push_front(&message, &DeliveryOptions { qos, retain, identifiers: &[], share: None });
        Some(message)
    }

    /// Queues a message in memory until a member has room. Returns false if it was dropped. If the policy is to refuse,
    /// the publisher was asked before ([`Self::check_room`]).
    pub(crate) fn keep(
        &self,
        source: &MessageView<'_>,
        limits: &QueueLimits,
        now: Wall,
        incidents: &Incidents,
    ) -> bool {
        let options = DeliveryOptions { qos: source.qos, retain: source.retain, identifiers: &[], share: None };
        let (mut kept, mut drops) = (self.memory_queue.lock(), Drops::default());
        let (messages, bytes) = kept.size();
        let limits = match limits.policy {
            Overflow::Refuse if !source.skip_full_queues => QueueLimits::UNLIMITED,
            // Messages came back, or the limits have become smaller: what was accepted stays, as in the store.
            Overflow::DropOldest if messages as u64 > limits.messages || bytes > limits.bytes => {
                QueueLimits { policy: Overflow::DropNewest, ..*limits }
            }
            _ => *limits,
        };
        self.note(Waiting::Memory);
        let is_kept = kept.push(source.message(), &options, &limits, now, &mut drops);
        drop(kept);
        incidents.collect_of_share(&self.share, drops);
        is_kept
    }
}

/// Returns a message from its holder, if that still has it. `sent`: it may have been sent. Those of one holder in a row
/// share an operation.
pub(super) fn give_back(
    (shard, queue): (ShardId, SessionId),
    holder: (u64, u64),
    sequence: u64,
    sent: bool,
    ops: &mut Vec<(ShardId, Op)>,
) {
    match ops.last_mut() {
        Some((at, Op::Return { queue: of, holder: last, sequences, maybe_sent }))
            if (*at, *of, *last, *maybe_sent) == (shard, queue, holder, sent) =>
        {
            sequences.push(sequence);
        }
        _ => ops.push((shard, Op::Return { queue, holder, sequences: vec![sequence], maybe_sent: sent })),
    }
}

impl Broker {
    /// A client that is connected here is a member of `share` from now on.
    pub(crate) fn join_group(&self, share: &Arc<str>, client: &Arc<ClientHandle>) {
        let group = self.groups.join(share, self.store.shard_of(share), client);
        if let Some(subscriber) = client.subscriber.upgrade() {
            group.round.lock().roster.join(client.id, subscriber.id);
        }
        let mut state = client.lock();
        if !state.groups().iter().any(|of| Arc::ptr_eq(of, &group)) {
            state.groups_mut().push(group);
        }
    }

    /// A member whose window was full has acknowledged something.
    pub(crate) fn note_room(&self, client: &ClientHandle) {
        let groups = client.lock().groups().to_vec();
        groups.iter().for_each(|group| group.round.lock().roster.note_room(client.id));
    }

    /// Removes a client from a group, after it has unsubscribed. Its session keeps the messages that it holds.
    pub(crate) fn leave_group(&self, share: &str, client: &Arc<ClientHandle>, ops: &mut Vec<(ShardId, Op)>) {
        let shard = self.store.shard_of(share);
        let queue = self.store.lock(shard).group(share).map(Session::id);
        let left = {
            let state = client.lock();
            let held = state.shared_messages();
            let has_some = |queue: &SessionId| held.iter().any(|message| message.queue == (shard, *queue));
            queue.filter(has_some).zip(state.session)
        };
        ops.extend(left.map(|(queue, session)| (shard, Op::Leave { queue, session })));
        let left = {
            let mut state = client.lock();
            let groups = state.groups_mut();
            groups.iter().position(|group| *group.share == *share).map(|at| groups.swap_remove(at))
        };
        if let Some(group) = left {
            self.leave(&group, client);
        }
    }

    /// Removes a client from its groups when its connection ends. Its session keeps the messages that were sent, if it
    /// `goes_on`.
    pub(crate) fn leave_groups(&self, client: &Arc<ClientHandle>, goes_on: bool, ops: &mut Vec<(ShardId, Op)>) {
        let (groups, held) = {
            let mut state = client.lock();
            if !state.is_member() {
                return;
            }
            (std::mem::take(state.groups_mut()), state.shared_messages())
        };
        let holder = (self.cluster.incarnation(), client.id);
        let held = held.into_iter().filter(|_| !goes_on);
        held.for_each(|message| give_back(message.queue, holder, message.sequence, true, ops));
        self.groups.members.lock().remove(&client.id);
        groups.iter().for_each(|group| self.leave(group, client));
    }

    /// Returns the messages that an ended session held, so that they wait for other members. The leader of the queue's
    /// shard does it. A QoS 2 message is left out, since its connection may still say that it was never sent;
    /// [`Self::sweep_groups`] finds the rest.
    pub(crate) fn session_ended<'a>(
        &self,
        session: (ShardId, SessionId),
        shares: impl Iterator<Item = &'a Arc<str>>,
        ops: &mut Vec<(ShardId, Op)>,
    ) {
        for share in shares {
            let shard = self.store.shard_of(share);
            if !self.cluster.leads(shard) {
                continue;
            }
            if let Some(queue) = self.store.lock(shard).group(share) {
                let lost = queue.held_by(session).filter(|(_, holder)| holder.qos != QoS::ExactlyOnce);
                for (sequence, holder) in lost {
                    let from = (holder.incarnation, holder.connection);
                    give_back((shard, queue.id()), from, sequence, true, ops);
                }
            }
        }
    }

    fn leave(&self, group: &Arc<LocalGroup>, client: &ClientHandle) {
        let was_last = {
            let mut round = group.round.lock();
            round.roster.leave(client.id);
            round.roster.is_empty()
        };
        if was_last {
            self.hand_over(group);
            self.groups.close(group);
        }
    }

    /// Handles a new message in the queue of a shared subscription: sends it to its holder. Appends operations that
    /// follow to `ops`. Returns a group with messages to hand out.
    pub(crate) fn on_queued_for_group(
        &self,
        shard: ShardId,
        queued: GroupEntry,
        ops: &mut Vec<(ShardId, Op)>,
    ) -> Option<Arc<LocalGroup>> {
        let GroupEntry { queue, share, entry, holder, incarnation } = queued;
        let own = self.cluster.incarnation();
        let Some(holder) = holder else {
            let group = self.groups.get(&share)?;
            group.note(Waiting::Store);
            return Some(group).filter(|_| incarnation == 0 || incarnation == own);
        };
        if holder.incarnation == own {
            self.send_held(
                (shard, queue),
                &share,
                HeldMessage { queue, holder, entry, begun: false, maybe_sent: false },
                ops,
            );
        }
        None
    }

    /// Handles the result of a member's request for messages.
    pub(crate) fn on_take_result(
        &self,
        shard: ShardId,
        taken: &TakeResult,
        ops: &mut Vec<(ShardId, Op)>,
    ) -> Option<Arc<LocalGroup>> {
        let TakeResult { queue, share, holder, entries } = taken;
        if holder.incarnation != self.cluster.incarnation() {
            return None;
        }
        let group = self.groups.get(share);
        let mut returned = Vec::new();
        let mut is_of_round = false;
        for &(sequence, packet_id, is_taken) in entries {
            let take = |group: &Arc<LocalGroup>| group.round.lock().take_wanted(holder.connection, sequence, packet_id);
            let wanted = group.as_ref().and_then(take);
            is_of_round |= wanted.is_some();
            match wanted {
                Some(message) if is_taken => self.send_held((shard, *queue), share, message, ops),
                // It stays with its session: see `confirm_resumed`.
                None if is_taken && holder.session.is_some() => {}
                None if is_taken => returned.push(sequence),
                _ => self.groups.member(holder.connection).iter().for_each(|client| client.cancel_shared(packet_id)),
            }
        }
        if !returned.is_empty() {
            let holder = (holder.incarnation, holder.connection);
            ops.push((shard, Op::Return { queue: *queue, holder, sequences: returned, maybe_sent: false }));
        }
        let group = group?;
        {
            let mut round = group.round.lock();
            round.unknown = round.unknown.saturating_sub(usize::from(is_of_round));
            if !is_of_round || round.unknown > 0 {
                return None;
            }
            round.is_open = false;
        }
        Some(group).filter(|group| group.has_waiting())
    }

    pub(super) fn send_held(
        &self,
        queue: (ShardId, SessionId),
        share: &Arc<str>,
        message: HeldMessage,
        ops: &mut Vec<(ShardId, Op)>,
    ) {
        let (shard, session) = queue;
        let sequence = message.entry.sequence;
        let now = self.now_for(message.entry.message.expires, self.clock.now());
        let client = self.groups.member(message.holder.connection);
        let options = client.as_ref().and_then(|client| client.subscriber.upgrade()?.filters().get(&**share).copied());
        // A message that was sent is completed, even if the client has unsubscribed since.
        let options = options.or_else(|| message.begun.then(SubscriptionOptions::default));
        let outcome = match (client, options) {
            (Some(client), Some(options)) => {
                let mut state = client.lock();
                let outcome = state.send_held(SharedMessage { queue, sequence }, &message, options, now);
                client.schedule(&mut state);
                outcome
            }
            (Some(client), None) => {
                client.cancel_shared(message.holder.packet_id);
                HeldOutcome::Returned
            }
            (None, _) => HeldOutcome::Returned,
        };
        match outcome {
            HeldOutcome::Sent => {}
            // An earlier connection was sent it: it stays with the session, for the next one.
            HeldOutcome::Returned if message.begun => {}
            HeldOutcome::Done => ops.push((shard, Op::RemoveEntries { session, sequences: vec![sequence] })),
            HeldOutcome::Returned if message.holder.session.is_some() => {
                let group = self.groups.open(share, shard);
                self.give_back_unsent(
                    &group,
                    &mut group.round.lock(),
                    SharedMessage { queue, sequence },
                    &message.holder,
                );
            }
            HeldOutcome::Returned | HeldOutcome::TooLarge => {
                let holder = (message.holder.incarnation, message.holder.connection);
                give_back(queue, holder, sequence, message.begun, ops);
            }
        }
    }
}
