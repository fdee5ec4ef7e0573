//! Wills, from CONNECT to publication.
//!
//! A will is stored with the attachment of its session ([`Op::Attach`]). When the connection ends, it is published at
//! once or waits, as [`Will::due_after`](nightjar_shard::Will::due_after) says; after a crash it waits too. The leader of
//! the shard publishes it when it is due, with `Detach` or `WillDone` (in a cluster: before), and under a publication number of
//! its own, so it is published once. In a cluster, `cluster/reconcile` detaches the sessions of a dead node, which makes
//! their wills due.

use crate::delays::DelayError;
use crate::limits::reached::LimitReached;
use crate::outbound::flush;
use crate::publish::delayed::Author;
use crate::publish::internal;
use crate::publish::internal::InternalPublish;
use crate::topics::BY_WILL;
use crate::{Broker, rights, stats};
use nightjar_base::{ClientId, SessionId, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_proposals::Publication;
use nightjar_shard::Session;
use nightjar_shard::internal::{Op, Publisher};
use nightjar_telemetry::escape;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// A will that must be published now.
struct DueWill {
    epoch: u64,
    /// When it was due.
    due: Wall,
    client_id: ClientId,
    user: Option<Arc<str>>,
    /// `None` if the will was stored before cluster protocol 5, or imported.
    publisher: Option<Box<Publisher>>,
    message: Arc<Message>,
}

impl DueWill {
    fn of(session: &Session) -> Option<Self> {
        let (message, due) = (Arc::clone(&session.will()?.message), session.will_due()?);
        let (client_id, user) = (Arc::clone(session.client_id()), session.user().cloned());
        let publisher = session.login().and_then(|login| login.will.clone());
        (!session.attached()).then(|| Self { epoch: session.epoch(), due, client_id, user, publisher, message })
    }
}

/// Among the numbers of a session's publications, wills have this bit.
const WILL_NUMBER: u64 = 1 << 63;

/// Bits of the epoch in the number of a will: connections that follow each other at a node have epochs that do.
const EPOCH_BITS: u32 = 28;

/// A will's expiry interval, as a time since 0. `Message::expires` holds it until the will is published;
/// [`as_published`] then adds the time.
pub(crate) fn interval_as_expiry(seconds: u32) -> Wall {
    Wall::default().plus_seconds(seconds.into())
}

/// The publication number of a will: the same on whichever node publishes it, and no other will's. It contains the time
/// when the will was due, so that its deduplication entry can be removed later.
fn will_number(epoch: u64, due: Wall) -> u64 {
    let seconds = (due.0 / 1_000) << EPOCH_BITS;
    WILL_NUMBER | seconds | (epoch & ((1 << EPOCH_BITS) - 1))
}

/// Whether it is the number of a will that was due before `time`.
pub(super) fn is_will_before(number: u64, time: Wall) -> bool {
    number & WILL_NUMBER != 0 && number < will_number(0, time)
}

/// The will's message as it is published at `now`: its expiry interval begins.
fn as_published(will: &Arc<Message>, now: Wall) -> Arc<Message> {
    let Some(interval) = will.expires else { return Arc::clone(will) };
    let mut message = Message::clone(will);
    message.expires = Some(Wall(now.0.saturating_add(interval.0)));
    Arc::new(message)
}

/// Publishes a will. Full queues are skipped. If no more messages may be retained, only the subscribers get it.
pub(crate) fn publish(
    broker: &Broker,
    author: Author<'_>,
    will: &Arc<Message>,
    publication: Option<Publication>,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) {
    // The broker may have accepted the will before client events were enabled.
    if broker.events.reserves(will.topic()) {
        return;
    }
    broker.topics.record_internal(will, BY_WILL, now);
    let options = InternalPublish { publication, skip_full_queues: true, ..InternalPublish::default() };
    let reason = internal::publish_or_delay(broker, &as_published(will, now), Some(author), options, ops, now);
    if reason.code.is_error() {
        let why = reason.delay_error.map(DelayError::text).or(reason.limit.map(LimitReached::setting));
        tracing::warn!(client = %escape(author.client_id), topic = %escape(will.topic()), why, "a last will was refused");
    }
}

/// Publishes the will of a connection that has ended, if its session `owes` it, and appends the operation that records that. In a
/// cluster all shards have the will by then, and a repeated will is ignored. False if this node has no lease, or was fenced
/// meanwhile: the will may still be owed.
///
/// The will has also reached the other nodes, or what its client publishes next could overtake it. `permit` is given back before
/// that wait, so that a slow link holds up no other will.
pub(super) async fn publish_owed(
    broker: &Broker,
    (shard, session): (ShardId, SessionId),
    owes: impl Fn(&Session) -> bool,
    ops: &mut Vec<(ShardId, Op)>,
    permit: &mut Option<OwnedSemaphorePermit>,
) -> bool {
    let owed = || broker.store.lock(shard).session(session).filter(|of| owes(of)).and_then(DueWill::of);
    if owed().is_none() {
        return true;
    }
    let Some(incarnation) = broker.cluster.leased_incarnation().await else { return false };
    // With its lease this node knows whether another one has published it.
    let Some(DueWill { epoch, due, client_id, user, publisher, message }) = owed() else { return true };
    let name = broker.limits.load().resolver(None).topic(message.topic());
    let author = Author { client_id: &client_id, publisher: publisher.as_deref() };
    let is_allowed = match author.publisher {
        Some(publisher) => rights::may_still_publish(broker, &client_id, publisher, &message, &name),
        None => {
            broker.access.load().could_publish(&client_id, user.as_deref(), name.topic(), message.qos, message.retain)
        }
    };
    stats::add(|s| &s.denied_publish, u64::from(!is_allowed));
    if is_allowed && broker.cluster.is_standalone() {
        publish(broker, author, &message, None, ops, broker.clock.now());
    } else if is_allowed {
        let publication = Publication::new((shard, session), will_number(epoch, due), &message, true);
        let mut published = Vec::new();
        publish(broker, author, &message, Some(publication), &mut published, broker.clock.now());
        flush::flush();
        let (position, forwarded) = (broker.store.submit_ops(&mut published, None), broker.cluster.forwarded());
        broker.store.wait(position).await;
        if incarnation != broker.cluster.incarnation() {
            return false;
        }
        if let Some(forwarded) = forwarded {
            *permit = None;
            forwarded.await;
        }
    }
    ops.push((shard, Op::WillDone { session, epoch }));
    true
}

/// Publishes a delayed will, unless its client has come back. The will and the operation that records it become
/// durable together, so it is published once even after a crash.
pub(super) async fn publish_delayed(
    broker: &Broker,
    shard: ShardId,
    session: SessionId,
    client_id: &ClientId,
    epoch: u64,
    permit: &mut Option<OwnedSemaphorePermit>,
) {
    let _client_lock = broker.registry.lock_client(client_id).await;
    let mut ops = Vec::new();
    // The deadline does not come again at this node, which may stay the leader.
    while !publish_owed(broker, (shard, session), |of| of.epoch() == epoch, &mut ops, permit).await {}
    if !ops.is_empty() {
        let position = broker.store.submit_ops(&mut ops, None);
        broker.store.wait(position).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_will_has_a_number_of_its_own_that_says_when_it_was_due() {
        let (due, later) = (Wall(1_800_000_000_000), Wall(1_800_000_001_000));
        let numbers = [will_number(6, due), will_number(7, due), will_number(u64::MAX, due), will_number(0, later)];
        assert!(numbers.is_sorted_by(|one, other| one < other), "{numbers:x?}");
        assert_eq!(numbers.map(|number| is_will_before(number, later)), [true, true, true, false]);
        assert!(!is_will_before(u64::from(u16::MAX), later), "a packet identifier");
    }
}
