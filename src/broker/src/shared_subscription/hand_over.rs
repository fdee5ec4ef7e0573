//! Moves the messages that wait in the memory of this node to where others can take them: all at once, in their order. They
//! were accepted, so no limit is asked again.

use crate::Broker;
use crate::cluster::forward_targets::{ForwardTargets, HANDED_OVER};
use crate::drop_reason::DropReason;
use crate::message::MessageView;
use crate::outbound::backlog;
use crate::outbound::local_group::progress::Progress;
use crate::outbound::local_group::transits::Transit;
use crate::outbound::local_group::{LocalGroup, Waiting, persistent_members};
use crate::outbound::send_state::SharedInFlight;
use crate::outbound::transient_queue::{TransientMessage, TransientQueue};
use crate::publish::queued::QueuedDeliveries;
use nightjar_base::Wall;
use nightjar_shard::{GroupTarget, QueueLimits};
use std::sync::Arc;

/// For how many milliseconds the members of one node may leave a message waiting before those of other nodes get a chance.
const MAX_STALL_MS: u64 = 1_000;

fn view_of(waiting: &TransientMessage, now: Wall) -> MessageView<'_> {
    let mut source = MessageView::of_message(&waiting.message, now);
    source.qos = waiting.qos;
    source
}

impl Broker {
    /// Gives the messages of a connection that has ended back to their groups. Very many may end together, so the messages
    /// are handed out later, those of all at a time.
    pub(crate) fn return_to_groups(&self, mut messages: Vec<SharedInFlight>) {
        messages.sort_by(|one, other| one.share.cmp(&other.share));
        for of_group in messages.chunk_by(|one, next| one.share == next.share) {
            let share = &of_group[0].share;
            let group = self.groups.open(share, self.store.shard_of(share));
            group.keep_returned(of_group);
            backlog::request_returned(&self.backlog_reader, &group);
        }
    }

    /// Takes all messages out of a queue. Those that have expired are dropped.
    fn take_all(&self, group: &LocalGroup, kept: &mut TransientQueue, now: Wall) -> Vec<TransientMessage> {
        let is_alive = |TransientMessage { message, .. }: &TransientMessage| {
            let is_expired = message.is_expired(self.time.now_for(message.expires, now));
            if is_expired {
                self.incidents.dropped_for_share(&group.share, DropReason::Expired, message.topic_bytes());
            }
            !is_expired
        };
        std::mem::take(kept).into_messages().filter(is_alive).collect()
    }

    /// Moves the messages to the group's queue in the store. When it returns they are submitted, by this thread or another one.
    pub(super) fn move_to_store(&self, group: &Arc<LocalGroup>) {
        if !group.has(Waiting::Memory) {
            return;
        }
        let mut kept = group.memory_queue.lock();
        let (now, mut ops) = (self.clock.now(), Vec::new());
        for waiting in self.take_all(group, &mut kept, now) {
            // Each new message brings the limits of the queue.
            let (share, limits) = (Arc::clone(&group.share), QueueLimits::UNLIMITED);
            let mut queued = QueuedDeliveries::at(now);
            queued
                .add_group(group.shard, GroupTarget { share, qos: waiting.qos, limits, holder: None, incarnation: 0 });
            queued.into_ops(&view_of(&waiting, now), now, &mut ops);
        }
        let mut round = group.round.lock();
        round.progress = Progress::default();
        if !ops.is_empty() {
            self.begin_transit(group, &mut round, ops, Transit::default());
        }
        group.note_none(Waiting::Memory);
    }

    /// Gives the messages to other members, when none is connected here any more.
    pub(super) fn hand_over(&self, group: &Arc<LocalGroup>) {
        if !group.has(Waiting::Memory) {
            return;
        }
        let members = self.routes.members_of(&group.share);
        if self.group_queue_with(&group.share, members.as_ref()).is_some() {
            return self.move_to_store(group);
        }
        if members.as_ref().is_some_and(|members| persistent_members(members) < members.members.len() as u64) {
            // One is about to join.
            return;
        }
        let (mut kept, now) = (group.memory_queue.lock(), self.clock.now());
        let messages = self.take_all(group, &mut kept, now);
        group.note_none(Waiting::Memory);
        if members.is_none() {
            // Under the lock, so that they arrive in their order.
            return messages.iter().for_each(|waiting| self.forward_accepted(group, &view_of(waiting, now)));
        }
        drop(kept);
        // With older nodes in the cluster, groups have no queue in the store.
        let mut ops = Vec::new();
        for TransientMessage { message, qos, .. } in messages {
            self.redistribute(
                &SharedInFlight { message, qos, share: Arc::clone(&group.share) },
                None,
                None,
                &mut ops,
                now,
            );
        }
        if !ops.is_empty() {
            self.store.submit(&mut ops, None);
        }
    }

    fn forward_accepted(&self, group: &LocalGroup, source: &MessageView<'_>) {
        let Some(routes) = self.cluster.remote_routes(source.message().topic()) else { return };
        let Some(incarnation) = routes.group(&group.share).first() else { return };
        let mut targets = ForwardTargets::default();
        targets.add(*incarnation, Some(&group.share));
        self.forward(source, targets, if self.cluster.knows_handing_over() { HANDED_OVER } else { 0 });
    }

    /// Gives the group a queue in the store, from which the members of all nodes take, if those of this node have stopped.
    pub(super) fn move_if_stalled(&self, group: &Arc<LocalGroup>) {
        // An older leader ends a queue without persistent members, with the messages that members hold.
        if self.cluster.is_standalone() || !self.cluster.knows_handing_over() || self.pressure.disk() {
            return;
        }
        let Some(oldest) = group.oldest_in_memory() else { return };
        let stalled_for = group.round.lock().progress.stalled_for(&oldest, self.clock.tick());
        let has_others =
            || self.cluster.remote_routes(oldest.topic()).is_some_and(|routes| !routes.group(&group.share).is_empty());
        if stalled_for >= MAX_STALL_MS && has_others() {
            self.move_to_store(group);
        }
    }
}
