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

pub(crate) mod progress;
pub(crate) mod roster;
pub(crate) mod transits;

use crate::message::MessageView;
use crate::outbound::client::ClientHandle;
use crate::outbound::drops::Drops;
use crate::outbound::local_group::progress::Progress;
use crate::outbound::local_group::roster::Roster;
use crate::outbound::local_group::transits::Transits;
use crate::outbound::send_state::{DeliveryOptions, HeldMessage, SharedInFlight};
use crate::outbound::subscriber::Subscriber;
use crate::outbound::transient_queue::TransientQueue;
use nightjar_base::{SessionId, ShardId, Tick, Wall};
use nightjar_mqtt::Message;
use nightjar_platform::collections::HashMap;
use nightjar_router::{Recipient, SharedRecipients};
use nightjar_shard::internal::Op;
use nightjar_shard::{Overflow, Quantity, QueueLimits};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// A shared subscription with members that are connected here, or with messages that they have left.
///
/// Lock order: `memory_queue`, `round`, then a shard or a client.
pub(crate) struct LocalGroup {
    /// `$share/group/filter`.
    pub(crate) share: Arc<str>,
    /// Unique in this process. Places in the windows of members are reserved under it.
    pub(crate) number: u64,
    pub(crate) shard: ShardId,
    /// Waiting messages, if the group has no queue in the store.
    pub(crate) memory_queue: Mutex<TransientQueue>,
    /// Where anything may wait: bits of [`Waiting`].
    waiting: AtomicU8,
    /// The backlog reader will look at it.
    is_requested: AtomicBool,
    pub(crate) round: Mutex<Round>,
    /// The place of the member that was last found to be away, or to take a message that is too large for others.
    pub(crate) large_taker: AtomicUsize,
}

/// Where messages may wait. Each mark is taken away under a lock that whoever adds such a message needs.
#[derive(Clone, Copy)]
pub(crate) enum Waiting {
    Memory = 1,
    Store = 2,
    /// See [`transits`].
    Transit = 4,
}

/// A round of handing out messages. The next one begins when the holders of this one's messages are known.
#[derive(Default)]
pub(crate) struct Round {
    pub(crate) is_open: bool,
    /// Something has changed since it began.
    pub(crate) is_outdated: bool,
    /// Members of this round whose result is not known yet.
    pub(crate) unknown: usize,
    /// They have asked for a message of QoS 0.
    pub(crate) takes_qos0: bool,
    /// A message of QoS 0 may be on its way to the queue in the store.
    pub(crate) expects_qos0: bool,
    /// By connection: the messages that it asked for, mostly in the order in which it will get them.
    pub(crate) wanted: HashMap<u64, VecDeque<HeldMessage>>,
    pub(crate) roster: Roster,
    pub(crate) transits: Transits,
    pub(crate) progress: Progress,
    /// The size of the largest message that was too large for some members. It may be so for all, once the members change.
    pub(crate) largest_passed: usize,
    /// Whether the queue is in the store, so that the roster has its sequences.
    pub(crate) in_store: bool,
    /// The members at the last look.
    members: Option<Weak<[Member]>>,
}

pub(crate) type Member = Recipient<Arc<Subscriber>>;

impl Round {
    /// Removes the message that `connection` asked for under this sequence and packet identifier.
    pub(crate) fn take_wanted(&mut self, connection: u64, sequence: u64, packet_id: u16) -> Option<HeldMessage> {
        let wanted = self.wanted.get_mut(&connection)?;
        let is_this = |of: &HeldMessage| (of.entry.sequence, of.holder.packet_id) == (sequence, packet_id);
        let message = wanted.iter().position(is_this).and_then(|at| wanted.remove(at));
        if wanted.is_empty() {
            self.wanted.remove(&connection);
        }
        message
    }

    /// Whether `members` are others than at the last call.
    pub(crate) fn are_others(&mut self, members: &GroupMembers) -> bool {
        let are_others = self.members.as_ref().is_none_or(|last| !std::ptr::eq(last.as_ptr(), &*members.members));
        if are_others {
            self.members = Some(Arc::downgrade(&members.members));
        }
        are_others
    }

    /// Sets where the group's queue is. Returns whether that has changed.
    pub(crate) fn set_in_store(&mut self, in_store: bool) -> bool {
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
    pub(crate) abandoned: Mutex<HashMap<(ShardId, SessionId), (Tick, u64)>>,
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
    pub(crate) fn waiting(&self) -> Vec<Arc<LocalGroup>> {
        self.by_share.lock().values().filter(|group| group.has_waiting()).cloned().collect()
    }

    /// The group called `share`, which is made if there is none.
    pub(crate) fn open(&self, share: &Arc<str>, shard: ShardId) -> Arc<LocalGroup> {
        let new = || LocalGroup {
            share: Arc::clone(share),
            number: self.last_number.fetch_add(1, Ordering::Relaxed),
            shard,
            memory_queue: Mutex::default(),
            waiting: AtomicU8::new(Waiting::Store as u8),
            is_requested: AtomicBool::new(false),
            // Nobody has noted what was sent on its way before.
            round: Mutex::new(Round { expects_qos0: true, ..Round::default() }),
            large_taker: AtomicUsize::new(0),
        };
        Arc::clone(self.by_share.lock().entry(Arc::clone(share)).or_insert_with(|| Arc::new(new())))
    }

    pub(crate) fn join(&self, share: &Arc<str>, shard: ShardId, client: &Arc<ClientHandle>) -> Arc<LocalGroup> {
        self.members.lock().entry(client.id).or_insert_with(|| Arc::clone(client));
        self.open(share, shard)
    }

    /// The connection is a member of no group any more.
    pub(crate) fn forget_member(&self, connection: u64) {
        self.members.lock().remove(&connection);
    }

    /// Removes groups without local members and without messages.
    pub(crate) fn sweep(&self) {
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
    pub(crate) fn of_shard(&self, shard: ShardId) -> Vec<Arc<LocalGroup>> {
        self.by_share.lock().values().filter(|group| group.shard == shard).cloned().collect()
    }

    /// Removes a group without local members and without messages.
    pub(crate) fn close(&self, group: &Arc<LocalGroup>) {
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

    pub(crate) fn has(&self, waiting: Waiting) -> bool {
        self.waiting.load(Ordering::Acquire) & waiting as u8 != 0
    }

    pub(crate) fn note(&self, waiting: Waiting) {
        if !self.has(waiting) {
            self.waiting.fetch_or(waiting as u8, Ordering::AcqRel);
        }
    }

    pub(crate) fn note_none(&self, waiting: Waiting) {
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
    pub(crate) fn keep_returned(&self, returned: &[SharedInFlight]) {
        // Under one lock: nobody is handed the newest before the oldest is back.
        let mut kept = self.memory_queue.lock();
        let mut round = self.round.lock();
        self.note(Waiting::Memory);
        for SharedInFlight { message, qos, .. } in returned.iter().rev() {
            let options = DeliveryOptions { qos: *qos, retain: message.retain, identifiers: &[], share: None };
            round.roster.note_returned(kept.push_front(message, &options));
        }
    }

    /// A message that a member had waits in the store again.
    pub(crate) fn note_returned(&self, sequence: u64) {
        self.round.lock().roster.note_returned(sequence);
        self.note(Waiting::Store);
    }

    /// Takes messages for the connection that `first` is for, as all others are.
    pub(crate) fn take<'a>(&self, first: &HeldMessage, messages: impl Iterator<Item = &'a HeldMessage>) -> Op {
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
        drops: &mut Drops,
    ) -> Result<(), Quantity> {
        self.memory_queue.lock().check_room(source.message(), limits, now, drops)
    }

    /// How many messages wait in memory, and their bytes.
    pub(crate) fn waiting_in_memory(&self) -> (usize, u64) {
        self.memory_queue.lock().size()
    }

    /// The message that has waited longest in memory.
    pub(crate) fn oldest_in_memory(&self) -> Option<Arc<Message>> {
        self.memory_queue.lock().oldest().cloned()
    }

    /// Queues a message in memory until a member has room. Returns false if it was dropped. If the policy is to refuse,
    /// the publisher was asked before ([`Self::check_room`]).
    pub(crate) fn keep(&self, source: &MessageView<'_>, limits: &QueueLimits, now: Wall, drops: &mut Drops) -> bool {
        let options = DeliveryOptions { qos: source.qos, retain: source.retain, identifiers: &[], share: None };
        let mut kept = self.memory_queue.lock();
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
        kept.push(source.message(), &options, &limits, now, drops)
    }
}

/// The members of a group, with a counter for rotation.
pub(crate) type GroupMembers = SharedRecipients<Arc<Subscriber>>;

/// How many members of a group have persistent sessions.
pub(crate) fn persistent_members(group: &GroupMembers) -> u64 {
    group.count_once(|member| member.session.is_some()) as u64
}
