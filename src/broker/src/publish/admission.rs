//! Admission: checks that there is room for a message in every queue before anything else is done with it.
//!
//! So a refused message has changed nothing. An accepted one holds its places from then on, however many messages
//! arrive at once ([`nightjar_shard::Shard::reserve`]).

use crate::drop_reason::DropReason;
use crate::limits::overload::Lasting;
use crate::limits::reached::LimitReached;
use crate::message::MessageView;
use crate::outbound::client::ClientHandle;
use crate::outbound::drops::Drops;
use crate::routes::route::Route;
use crate::sys_topics::is_presence;
use crate::{Broker, stats};
use nightjar_base::ShardId;
use nightjar_mqtt::{Message, QoS};
use nightjar_shard::{GroupTarget, Overflow, QueueKey, QueueOwner, bytes_in_queue};
use nightjar_store::Full;
use std::sync::Arc;

/// The places that were reserved for a message.
#[derive(Default)]
pub(crate) struct Admitted {
    /// The shared subscriptions with a queue, each with the member that has room for the message.
    pub(crate) groups: Vec<(ShardId, GroupTarget)>,
    /// The members among them that are connected here, with the packet identifiers reserved for it.
    members: Vec<(Arc<ClientHandle>, u16)>,
    places: Vec<(ShardId, QueueKey, u64)>,
}

impl Admitted {
    /// The shared subscriptions in whose queues it will wait.
    pub(crate) fn queued_groups(&self) -> impl Iterator<Item = &Arc<str>> {
        self.groups.iter().filter(|(_, group)| group.holder.is_none()).map(|(_, group)| &group.share)
    }

    /// Whether places in queues were reserved.
    pub(crate) fn is_reserved(&self) -> bool {
        !self.places.is_empty()
    }
}

impl Broker {
    /// Reserves a place for a message of QoS 1 or 2 in every queue that must take it.
    ///
    /// # Errors
    /// When a limit leaves no room, and the publisher must be told. Nothing has changed then.
    pub(crate) fn admit(&self, source: &MessageView<'_>, route: &Route) -> Result<Admitted, LimitReached> {
        self.try_admit(source, route).inspect_err(|limit| limit.count_message())
    }

    /// The same for a message that a bridge has brought. Its publisher is at another broker and cannot be told, and
    /// other messages follow behind it: a full queue is skipped.
    pub(crate) fn admit_bridged(&self, source: &mut MessageView<'_>, route: &Route) -> Result<Admitted, LimitReached> {
        match self.try_admit(source, route) {
            Err(limit) if limit.is_of_one_queue() => {
                source.skip_full_queues = true;
                self.admit(source, route)
            }
            admitted => admitted.inspect_err(|limit| limit.count_message()),
        }
    }

    /// Whether a client repeats a QoS 2 message that some shard of the cluster has taken. No limit refuses it any more: that would
    /// end its exchange, and if the client did not hear of it, the next repetition would be delivered as a new message.
    fn was_accepted(&self, source: &MessageView<'_>) -> bool {
        source.publication.filter(|publication| publication.again).is_some_and(|publication| {
            (0..self.store.shard_count()).any(|shard| self.store.lock(ShardId(shard)).has_publication(publication.id))
        })
    }

    fn try_admit(&self, source: &MessageView<'_>, route: &Route) -> Result<Admitted, LimitReached> {
        if self.was_accepted(source) {
            return Ok(self.find_members(source, route));
        }
        if self.pressure.disk() && source.qos > QoS::AtMostOnce && route.has_queues() && !source.skip_full_queues {
            return Err(LimitReached::Disk);
        }
        let mut admitted = self.find_members(source, route);
        if route.may_refuse
            && source.qos > QoS::AtMostOnce
            && !source.skip_full_queues
            && let Err(limit) = self.reserve_all(source, route, &mut admitted)
        {
            self.withdraw(admitted);
            return Err(limit);
        }
        Ok(admitted)
    }

    /// Finds a member with room in each shared subscription, for a message of QoS 1 or 2 that is accepted in any case.
    pub(crate) fn find_members(&self, source: &MessageView<'_>, route: &Route) -> Admitted {
        let mut admitted = Admitted::default();
        if source.qos == QoS::AtMostOnce {
            return admitted;
        }
        for (group, limits) in route.plan().groups.iter().zip(&route.group_queues) {
            if let Some(limits) = limits {
                let remote_members = route.remote_routes.as_ref().map_or(&[][..], |routes| routes.group(&group.share));
                let (target, member) = self.offer_to_group(source, group, remote_members, *limits);
                admitted.members.extend(member);
                admitted.groups.push((self.store.shard_of(&group.share), target));
            }
        }
        admitted
    }

    fn reserve_all(
        &self,
        source: &MessageView<'_>,
        route: &Route,
        admitted: &mut Admitted,
    ) -> Result<(), LimitReached> {
        let limits = self.limits.load();
        let most = limits.total();
        if limits.waiting.policy == Overflow::Refuse {
            let in_memory = route.plan().groups.iter().zip(&route.group_queues).filter(|(_, queue)| queue.is_none());
            for group in in_memory.filter_map(|(group, _)| self.groups.get(&group.share)) {
                let (now, mut drops) = (self.clock.now(), Drops::default());
                let room = group.check_room(source, &limits.waiting, now, &mut drops);
                self.incidents.collect_of_share(&group.share, drops);
                room.inspect_err(|_| self.incidents.queue_refused(&group.share, now))
                    .map_err(LimitReached::of_transient_queue)?;
            }
        }
        for receiver in route.plan().receivers.iter().filter(|receiver| receiver.qos > QoS::AtMostOnce) {
            let Some((shard, session)) = receiver.handle.session else { continue };
            let bytes = size_in_queue(source, receiver.identifiers.as_slice().len());
            let place = QueueKey::Session(session);
            if let Err(full) = self.store.reserve(shard, &place, receiver.handle.as_queue_owner(), bytes, &most) {
                return Err(self.refused_by(&receiver.handle.client_id, full));
            }
            admitted.places.push((shard, place, bytes));
        }
        for (shard, group) in admitted.groups.iter().filter(|(_, group)| group.holder.is_none()) {
            let (place, bytes) = (QueueKey::Group(Arc::clone(&group.share)), size_in_queue(source, 0));
            let reserved = self.store.reserve(*shard, &place, QueueOwner::Group(group.limits), bytes, &most);
            reserved.map_err(|full| self.refused_by(&group.share, full))?;
            admitted.places.push((*shard, place, bytes));
        }
        Ok(())
    }

    /// The limit that has left no room in the queue of this client or shared subscription.
    #[cold]
    fn refused_by(&self, name: &str, full: Full) -> LimitReached {
        let limit = LimitReached::from(full);
        if limit.is_of_one_queue() {
            self.incidents.queue_refused(name, self.clock.now());
        }
        limit
    }

    /// Releases what was reserved for a message that will not be published.
    pub(crate) fn withdraw(&self, admitted: Admitted) {
        for (shard, place, bytes) in admitted.places {
            self.store.cancel(shard, &place, bytes);
        }
        for (member, packet_id) in admitted.members {
            member.cancel_shared(packet_id);
        }
    }

    /// Reserves a place for one copy, of a will or a message of QoS 0: each recipient is handled by itself. Returns
    /// false if there is no room; the copy is then dropped and counted.
    pub(crate) fn reserve_one(
        &self,
        source: &MessageView<'_>,
        shard: ShardId,
        place: &QueueKey,
        receiver: QueueOwner,
        identifiers: usize,
    ) -> bool {
        let bytes = size_in_queue(source, identifiers);
        let taken = self.store.reserve(shard, place, receiver, bytes, &self.limits.load().total()).is_ok();
        if !taken {
            stats::dropped(DropReason::QueueFull);
        }
        taken
    }

    /// Reserves room for a message that will be its topic's retained one. The caller must submit it then.
    ///
    /// # Errors
    /// When a limit forbids it. A message that replaces a larger one, or removes it, is always accepted.
    pub(crate) fn admit_retained(&self, source: &MessageView<'_>) -> Result<(), LimitReached> {
        if self.was_accepted(source) {
            return Ok(());
        }
        self.try_admit_retained(source.message()).inspect_err(|limit| limit.count_message())
    }

    fn try_admit_retained(&self, message: &Message) -> Result<(), LimitReached> {
        let most = self.limits.load().total();
        let (memory, disk) = (!self.has_memory_for(Lasting::RetainedTopic, message.size()), self.pressure.disk());
        if (memory || disk)
            && !message.payload().is_empty()
            && !self.store.lock(self.store.shard_of(message.topic())).has_retained(message.topic())
        {
            return Err(if memory { LimitReached::Memory } else { LimitReached::Disk });
        }
        let is_limited = most.retained != u64::MAX || most.retained_bytes != u64::MAX;
        if is_limited && self.store.reserve_retained(message, &most).is_err() && !is_presence(message.topic()) {
            // The limits are for what clients retain.
            self.store.reserve_retained(message, &self.presence_topics.beside(most))?;
        }
        Ok(())
    }
}

fn size_in_queue(source: &MessageView<'_>, identifiers: usize) -> u64 {
    let parts = source.parts();
    bytes_in_queue(parts.topic.len(), parts.properties.len(), parts.payload.len(), identifiers)
}
