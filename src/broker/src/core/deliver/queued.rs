//! Collects the stored queues that get one message, and builds the store operations for them.

use crate::core::cluster::forward_targets::ForwardTargets;
use crate::core::message::MessageView;
use crate::core::outbound::bridge_queue::with_queue_age;
use crate::core::outbound::send_state::DeliveryOptions;
use crate::core::outbound::subscriber::Subscriber;
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_mqtt::QoS;
use nightjar_proposals::Publication;
use nightjar_shard::{GroupTarget, Op, PublishDetails, Target};
use smallvec::SmallVec;
use std::sync::Arc;

/// The stored queues that get one message, grouped by shard.
#[derive(Default)]
pub(crate) struct QueuedDeliveries {
    /// Whether QoS 0 messages are queued for offline sessions.
    pub(crate) queues_offline_qos0: bool,
    /// Whether live subscribers have already received the message.
    pub(crate) skips_live_subscribers: bool,
    /// The processes of other nodes to which the message is forwarded.
    pub(crate) forward_targets: ForwardTargets,
    /// The token of the message's queue reservations, or 0 if there are none.
    pub(crate) reservation_token: u64,
    /// Whether admission has reserved queue space for the recipients that subscribed with QoS 1 or 2.
    pub(crate) was_admitted: bool,
    /// `None` until a queue is added. Most messages enter no queue, and then there is nothing to initialise or drop.
    queues: Option<TargetQueues>,
    now: Wall,
}

#[derive(Default)]
struct TargetQueues {
    session_targets_by_shard: SmallVec<(ShardId, Vec<Target>), 1>,
    shared_subscription_queues: Vec<(ShardId, GroupTarget)>,
    /// Recipients that keep the message only until the given time.
    age_limited_targets: Vec<(ShardId, Target, Wall)>,
}

impl TargetQueues {
    #[inline]
    fn add(&mut self, shard: ShardId, target: Target) {
        match self.session_targets_by_shard.iter_mut().find(|(other, _)| *other == shard) {
            Some((_, targets)) => targets.push(target),
            None => self.session_targets_by_shard.push((shard, vec![target])),
        }
    }
}

impl QueuedDeliveries {
    pub(crate) fn new(now: Wall) -> Self {
        Self { now, ..Self::default() }
    }

    /// Whether no queue gets the message.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_none()
    }

    pub(crate) fn now(&self) -> Wall {
        self.now
    }

    /// Adds the queue of a shared subscription.
    pub(crate) fn add_group_queue(&mut self, shard: ShardId, target: GroupTarget) {
        self.queues.get_or_insert_default().shared_subscription_queues.push((shard, target));
    }

    pub(crate) fn add_session_queue(
        &mut self,
        subscriber: &Subscriber,
        (shard, session): (ShardId, SessionId),
        options: DeliveryOptions<'_>,
    ) {
        let DeliveryOptions { qos, retain, subscription_ids: identifiers, share, .. } = options;
        let target = Target { session, qos, retain, identifiers: identifiers.to_vec(), share: share.cloned() };
        let queues = self.queues.get_or_insert_default();
        if let Some(age_deadline) = subscriber.bridge_queue_policy().and_then(|policy| policy.age_deadline(self.now)) {
            queues.age_limited_targets.push((shard, target, age_deadline));
            return;
        }
        queues.add(shard, target);
    }

    pub(crate) fn add_stream(&mut self, (shard, session): (ShardId, SessionId), qos: QoS, retain: bool) {
        self.queues
            .get_or_insert_default()
            .add(shard, Target { session, qos, retain, identifiers: Vec::new(), share: None });
    }

    /// Appends the store operations that queue the message. If shards deduplicate the message, it must use only one
    /// operation per shard, because a second operation would count as a duplicate.
    pub(crate) fn into_ops(self, source: &MessageView<'_>, now: Wall, ops: &mut Vec<(ShardId, Op)>) {
        let Self { queues, reservation_token, .. } = self;
        let Some(TargetQueues {
            session_targets_by_shard: mut shards,
            shared_subscription_queues: groups,
            age_limited_targets: age_limited,
        }) = queues
        else {
            return;
        };
        let is_plain = groups.is_empty() && reservation_token == 0;
        if is_plain && age_limited.is_empty() && source.publication.is_none() {
            for (shard, targets) in shards {
                ops.push((shard, Op::Enqueue { message: Arc::clone(source.message()), targets, now }));
            }
            return;
        }
        for shard in age_limited.iter().map(|(shard, ..)| shard).chain(groups.iter().map(|(shard, _)| shard)) {
            if !shards.iter().any(|(other, _)| other == shard) {
                shards.push((*shard, Vec::new()));
            }
        }
        for (shard, targets) in shards {
            let in_shard = age_limited.iter().filter(|(other, ..)| *other == shard);
            let variants = in_shard.map(|(_, target, age_deadline)| {
                (with_queue_age(source.message(), *age_deadline), vec![target.clone()])
            });
            let message = Arc::clone(source.message());
            let groups: Vec<GroupTarget> =
                groups.iter().filter(|(other, _)| *other == shard).map(|(_, group)| group.clone()).collect();
            let publication = source.publication.map(|Publication { id, digest, .. }| (id, digest));
            ops.push((
                shard,
                match publication {
                    Some((id, digest)) if is_plain => {
                        Op::EnqueueOnce { id, digest, message, targets, variants: variants.collect(), now }
                    }
                    _ => {
                        let details =
                            PublishDetails { publication, variants: variants.collect(), groups, reservation_token };
                        Op::Publish { message, targets, details: Box::new(details), now }
                    }
                },
            ));
        }
    }
}
