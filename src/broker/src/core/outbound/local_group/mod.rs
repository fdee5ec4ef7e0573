//! The local state of a shared subscription: its connected members and its backlog.
//!
//! ```text
//! publisher ── a member has room ──► QueuedForGroup, with its holder ──► sent
//!     └────── no member has room ──► waits ─ dispatch ─► Take ─► Taken ─► sent ── acknowledged ──► removed
//!                                   ▲                                     └── session ends ──► Return
//!                                   └────────────────────────────────────────────────────────────┘
//! ```
//! A message is sent only after its holder (the member that it is assigned to) is durable, so no two members get the
//! same message. In a cluster, the log of the queue's shard decides between nodes that claim a message concurrently.

pub(crate) mod progress;
pub(crate) mod roster;
pub(crate) mod transits;
pub(crate) mod turns;

use crate::core::message::MessageView;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::drops::RecentDrops;
use crate::core::outbound::lag::LagMark;
use crate::core::outbound::local_group::progress::QueueStallDetector;
use crate::core::outbound::local_group::roster::MemberRoster;
use crate::core::outbound::local_group::transits::Transits;
use crate::core::outbound::local_group::turns::Turns;
use crate::core::outbound::send_state::{DeliveryOptions, HeldMessage, SharedInFlight};
use crate::core::outbound::subscriber::Subscriber;
use crate::core::outbound::transient_queue::TransientQueue;
use nightjar_base::{SessionId, ShardId, Tick, Wall};
use nightjar_mqtt::Message;
use nightjar_platform::collections::HashMap;
use nightjar_router::{Recipient, SharedRecipients};
use nightjar_shard::{Op, Overflow, Quantity, QueueLimits};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// A shared subscription that has members connected to this node, or messages that former members have returned.
///
/// Lock order: `memory_queue`, `dispatch_round`, then a shard or a client.
pub(crate) struct LocalGroup {
    /// The shared subscription's full filter, `$share/group/filter`.
    pub(crate) share: Arc<str>,
    /// A number that identifies the group within this process. It labels the group's reservations in its members' send
    /// windows.
    pub(crate) local_id: u64,
    pub(crate) shard: ShardId,
    /// The waiting messages of a shared subscription that has no queue in the store.
    pub(crate) memory_queue: Mutex<TransientQueue>,
    /// A set of [`BacklogLocation`] bits for the locations that may have messages.
    backlog_location_bits: AtomicU8,
    /// Whether the group is queued for the backlog reader.
    is_dispatch_requested: AtomicBool,
    pub(crate) dispatch_round: Mutex<DispatchRound>,
    /// The index of the member that was last found to be offline, or to accept a message too large for others.
    pub(crate) large_message_member_index: AtomicUsize,
    pub(crate) lag: LagMark,
}

/// A location that may hold a shared subscription's backlog. A location's flag is cleared only under the lock that is
/// needed to add a message there.
#[derive(Clone, Copy)]
pub(crate) enum BacklogLocation {
    Memory = 1,
    Store = 2,
    /// Messages that are being moved by operations that are not applied yet. See [`transits`].
    Transit = 4,
}

/// The state of dispatching a shared subscription's backlog in rounds. A round starts once the store has decided which
/// members get the previous round's messages.
#[derive(Default)]
pub(crate) struct DispatchRound {
    pub(crate) is_open: bool,
    /// Whether another dispatch was requested during this round.
    pub(crate) needs_another_round: bool,
    /// The number of members that wait for the result of their `Take` operation, which claims messages.
    pub(crate) pending_take_results: usize,
    /// Whether any member has claimed a QoS 0 message in this round.
    pub(crate) has_claimed_qos0: bool,
    /// Whether a QoS 0 message may have been submitted to the stored queue, and not be applied yet.
    pub(crate) may_have_pending_qos0: bool,
    /// The messages that each connection has claimed, mostly in delivery order.
    pub(crate) claims_by_connection: HashMap<u64, VecDeque<HeldMessage>>,
    pub(crate) roster: MemberRoster,
    pub(crate) transits: Transits,
    pub(crate) turns: Turns,
    pub(crate) stall_detector: QueueStallDetector,
    /// The size of the largest message that some members skipped as too large. After a change of members, it may be too
    /// large for all of them.
    pub(crate) largest_skipped_bytes: usize,
    /// Whether the group's queue is in the store. The members' scan positions are then sequence numbers of that queue.
    pub(crate) is_queue_in_store: bool,
    /// The shared subscription's member list as it was at the last call of [`Self::members_changed`].
    last_seen_members: Option<Weak<[Member]>>,
}

pub(crate) type Member = Recipient<Arc<Subscriber>>;

impl DispatchRound {
    /// Removes the message that `connection` claimed with this sequence number and packet identifier.
    pub(crate) fn remove_claim(&mut self, connection: u64, sequence: u64, packet_id: u16) -> Option<HeldMessage> {
        let claims = self.claims_by_connection.get_mut(&connection)?;
        let matches = |claim: &HeldMessage| (claim.entry.sequence, claim.holder.packet_id) == (sequence, packet_id);
        let message = claims.iter().position(matches).and_then(|at| claims.remove(at));
        if claims.is_empty() {
            self.claims_by_connection.remove(&connection);
        }
        message
    }

    /// Whether `members` has changed since the last call.
    pub(crate) fn members_changed(&mut self, members: &GroupMembers) -> bool {
        let members_changed =
            self.last_seen_members.as_ref().is_none_or(|last| !std::ptr::eq(last.as_ptr(), &*members.members));
        if members_changed {
            self.last_seen_members = Some(Arc::downgrade(&members.members));
        }
        members_changed
    }

    /// Sets whether the shared subscription's queue is in the store. Returns true if that has changed.
    pub(crate) fn set_in_store(&mut self, in_store: bool) -> bool {
        let has_changed = std::mem::replace(&mut self.is_queue_in_store, in_store) != in_store;
        if has_changed {
            self.roster.reset_backlog_scans();
        }
        has_changed
    }
}

/// The shared subscriptions that have members on this node.
#[derive(Default)]
pub(crate) struct LocalGroups {
    by_share: Mutex<HashMap<Arc<str>, Arc<LocalGroup>>>,
    last_group_id: AtomicU64,
    /// The connections that belong to any group, by connection ID.
    members_by_connection: Mutex<HashMap<u64, Arc<ClientHandle>>>,
    /// The stored queues whose shared subscriptions have no members. Each entry has the time at which that was first
    /// seen, and the queue's message count at that time.
    pub(crate) abandoned_queues: Mutex<HashMap<(ShardId, SessionId), (Tick, u64)>>,
}

impl LocalGroups {
    /// The group called `share`, if it has local members or messages that former members have returned.
    pub(crate) fn get(&self, share: &str) -> Option<Arc<LocalGroup>> {
        self.by_share.lock().get(share).cloned()
    }

    pub(crate) fn member(&self, connection: u64) -> Option<Arc<ClientHandle>> {
        self.members_by_connection.lock().get(&connection).cloned()
    }

    /// The groups that may have a backlog.
    pub(crate) fn with_backlog(&self) -> Vec<Arc<LocalGroup>> {
        self.by_share.lock().values().filter(|group| group.has_backlog()).cloned().collect()
    }

    /// Returns the group called `share`, creating it if necessary.
    pub(crate) fn get_or_create(&self, share: &Arc<str>, shard: ShardId) -> Arc<LocalGroup> {
        let new = || LocalGroup {
            share: Arc::clone(share),
            local_id: self.last_group_id.fetch_add(1, Ordering::Relaxed),
            shard,
            memory_queue: Mutex::default(),
            backlog_location_bits: AtomicU8::new(BacklogLocation::Store as u8),
            is_dispatch_requested: AtomicBool::new(false),
            // QoS 0 messages submitted before the group existed were not tracked.
            dispatch_round: Mutex::new(DispatchRound { may_have_pending_qos0: true, ..DispatchRound::default() }),
            large_message_member_index: AtomicUsize::new(0),
            lag: LagMark::default(),
        };
        Arc::clone(self.by_share.lock().entry(Arc::clone(share)).or_insert_with(|| Arc::new(new())))
    }

    pub(crate) fn join(&self, share: &Arc<str>, shard: ShardId, client: &Arc<ClientHandle>) -> Arc<LocalGroup> {
        self.members_by_connection.lock().entry(client.id).or_insert_with(|| Arc::clone(client));
        self.get_or_create(share, shard)
    }

    /// Removes a connection that no longer belongs to any group.
    pub(crate) fn forget_member(&self, connection: u64) {
        self.members_by_connection.lock().remove(&connection);
    }

    /// Removes groups without local members and without messages.
    pub(crate) fn remove_unused(&self) {
        self.by_share.lock().retain(|_, group| Arc::strong_count(group) > 1 || group.has_messages());
    }

    /// Makes the members of all shared subscriptions rescan their backlogs from the start, after a change of rights.
    pub(crate) fn reset_backlog_scans(&self) {
        self.by_share.lock().values().for_each(|group| group.dispatch_round.lock().roster.reset_backlog_scans());
    }

    /// Drops the open dispatch rounds and the tracked moves of messages, because their operations will never be
    /// applied.
    pub(crate) fn abandon_dispatch_rounds(&self) {
        for group in self.by_share.lock().values() {
            let mut round = group.dispatch_round.lock();
            *round = DispatchRound { roster: std::mem::take(&mut round.roster), ..DispatchRound::default() };
            round.roster.reset_backlog_scans();
            group.mark_backlog(BacklogLocation::Store);
            group.clear_backlog(BacklogLocation::Transit);
        }
    }

    /// The groups whose queues are in `shard`.
    pub(crate) fn in_shard(&self, shard: ShardId) -> Vec<Arc<LocalGroup>> {
        self.by_share.lock().values().filter(|group| group.shard == shard).cloned().collect()
    }

    /// Removes a group without local members and without messages.
    pub(crate) fn remove_if_unused(&self, group: &Arc<LocalGroup>) {
        let mut by_share = self.by_share.lock();
        // The only references are the map's and the caller's.
        if Arc::strong_count(group) == 2 && !group.has_messages() {
            by_share.remove(&group.share);
        }
    }
}

impl LocalGroup {
    /// Whether there may be a backlog, which a new message must not overtake.
    pub(crate) fn has_backlog(&self) -> bool {
        self.backlog_location_bits.load(Ordering::Acquire) != 0
    }

    pub(crate) fn has_backlog_in(&self, location: BacklogLocation) -> bool {
        self.backlog_location_bits.load(Ordering::Acquire) & location as u8 != 0
    }

    pub(crate) fn mark_backlog(&self, location: BacklogLocation) {
        if !self.has_backlog_in(location) {
            self.backlog_location_bits.fetch_or(location as u8, Ordering::AcqRel);
        }
    }

    pub(crate) fn clear_backlog(&self, location: BacklogLocation) {
        if self.has_backlog_in(location) {
            self.backlog_location_bits.fetch_and(!(location as u8), Ordering::AcqRel);
        }
    }

    /// Whether there are messages that this node must still send, or pass on.
    fn has_messages(&self) -> bool {
        self.has_backlog_in(BacklogLocation::Memory)
            || self.has_backlog_in(BacklogLocation::Transit)
            || !self.dispatch_round.lock().claims_by_connection.is_empty()
    }

    /// Sets whether the group is queued for the backlog reader. Returns whether that has changed.
    pub(crate) fn set_dispatch_requested(&self, is_requested: bool) -> bool {
        self.is_dispatch_requested.swap(is_requested, Ordering::AcqRel) != is_requested
    }

    /// Puts a member's unacknowledged messages at the front of the queue. They were already accepted, so no limit
    /// applies.
    pub(crate) fn requeue_returned_messages(&self, returned: &[SharedInFlight]) {
        // Hold the lock for all messages, so that no member gets the newest message before the oldest one is back in
        // the queue.
        let mut queue = self.memory_queue.lock();
        let mut round = self.dispatch_round.lock();
        self.mark_backlog(BacklogLocation::Memory);
        for SharedInFlight { message, qos, .. } in returned.iter().rev() {
            let options = DeliveryOptions {
                qos: *qos,
                retain: message.retain,
                subscription_ids: &[],
                share: None,
                topic_prefix: None,
            };
            round.roster.record_returned_message(queue.push_front(message, &options));
        }
    }

    /// Records that a message that a member held is back in the stored queue, so that other members can take it.
    pub(crate) fn record_returned_message(&self, sequence: u64) {
        self.dispatch_round.lock().roster.record_returned_message(sequence);
        self.mark_backlog(BacklogLocation::Store);
    }

    /// Builds the store operation by which a member claims `messages`. All messages must be for the same connection as
    /// `first`.
    pub(crate) fn build_claim_op<'a>(
        &self,
        first: &HeldMessage,
        messages: impl Iterator<Item = &'a HeldMessage>,
    ) -> Op {
        let entry = |message: &HeldMessage| (message.entry.sequence, message.holder.packet_id, message.holder.qos);
        let queue = first.group_queue_id;
        let holder = Box::new(first.holder);
        let entries = messages.map(entry).collect();
        Op::Take { queue, share: Arc::clone(&self.share), holder, entries }
    }

    /// Checks that the in-memory queue has room for a message.
    ///
    /// # Errors
    /// Returns the limit that is reached.
    pub(crate) fn check_memory_queue_room(
        &self,
        source: &MessageView<'_>,
        limits: &QueueLimits,
        now: Wall,
        drops: &mut RecentDrops,
    ) -> Result<(), Quantity> {
        self.memory_queue.lock().check_room(source.message(), limits, now, drops)
    }

    /// The number of messages in the in-memory queue, and their total size.
    pub(crate) fn memory_queue_size(&self) -> (usize, u64) {
        self.memory_queue.lock().message_count_and_bytes()
    }

    /// The message that has waited longest in memory.
    pub(crate) fn oldest_in_memory(&self) -> Option<Arc<Message>> {
        self.memory_queue.lock().oldest().cloned()
    }

    /// Queues a message in memory until a member has room. Returns false only if the `Refuse` policy has dropped the
    /// message. With that policy, admission has already called [`Self::check_memory_queue_room`], unless the message
    /// skips full queues.
    pub(crate) fn enqueue(
        &self,
        source: &MessageView<'_>,
        limits: &QueueLimits,
        now: Wall,
        drops: &mut RecentDrops,
    ) -> bool {
        let options = DeliveryOptions {
            qos: source.qos,
            retain: source.retain,
            subscription_ids: &[],
            share: None,
            topic_prefix: None,
        };
        let mut queue = self.memory_queue.lock();
        let (messages, bytes) = queue.message_count_and_bytes();
        let limits = match limits.policy {
            Overflow::Refuse if !source.skip_full_queues => QueueLimits::UNLIMITED,
            // Returned messages or lowered limits have overfilled the queue. Keep the messages that were already
            // accepted, as a stored queue does.
            Overflow::DropOldest if messages as u64 > limits.messages || bytes > limits.bytes => {
                QueueLimits { policy: Overflow::DropNewest, ..*limits }
            }
            _ => *limits,
        };
        self.mark_backlog(BacklogLocation::Memory);
        queue.push(source.message(), &options, &limits, now, drops)
    }
}

/// The members of a group, with a counter for rotation.
pub(crate) type GroupMembers = SharedRecipients<Arc<Subscriber>>;

/// How many members of a group have persistent sessions.
pub(crate) fn persistent_member_count(group: &GroupMembers) -> u64 {
    group.count_once(|member| member.session.is_some()) as u64
}
