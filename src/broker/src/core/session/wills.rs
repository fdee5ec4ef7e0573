//! Stores and publishes last will messages.
//!
//! A will is stored when its session is attached ([`Op::Attach`]). When the connection ends, the will is published
//! immediately or after a delay ([`Will::due_after`](nightjar_shard::Will::due_after)). The delay also applies after a
//! crash.
//!
//! The shard's leader publishes a due will together with `Detach` or `WillDone`, or before that operation in a cluster.
//! A unique publication number prevents duplicates. In a cluster, `cluster/reconcile` detaches the sessions of a dead
//! node, which makes their wills due.

use crate::Broker;
use crate::access::rights;
use crate::core::commit::{Committer, submit_housekeeping};
use crate::core::delays::DelayError;
use crate::core::limits::reached::LimitReached;
use crate::core::outbound::flush;
use crate::core::publish::delayed::OriginalPublisher;
use crate::core::publish::internal::InternalPublishOptions;
use crate::core::publish::{Origin, internal};
use crate::core::stats;
use crate::observe::topics::WILL_CLIENT_ID;
use nightjar_base::{ClientId, SessionId, ShardId, Wall};
use nightjar_mqtt::Message;
use nightjar_proposals::Publication;
use nightjar_shard::{Op, Publisher, Session};
use nightjar_telemetry::escape;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// A will that must be published now.
struct DueWill {
    connection_epoch: u64,
    /// When the will became due.
    due_at: Wall,
    client_id: ClientId,
    user: Option<Arc<str>>,
    /// The login data of the will's client. `None` if the will was stored before cluster protocol 5, or was imported.
    publisher: Option<Box<Publisher>>,
    message: Arc<Message>,
}

impl DueWill {
    fn from_session(session: &Session) -> Option<Self> {
        let message = Arc::clone(&session.will()?.message);
        let due = session.will_due()?;
        let client_id = Arc::clone(session.client_id());
        let user = session.user().cloned();
        let publisher = session.login().and_then(|login| login.will.clone());
        (!session.attached()).then(|| Self {
            connection_epoch: session.epoch(),
            due_at: due,
            client_id,
            user,
            publisher,
            message,
        })
    }
}

/// The bit that marks a session's publication number as that of a will.
const WILL_PUBLICATION_MARKER_BIT: u64 = 1 << 63;

/// The number of low bits of the connection epoch that a will's publication number contains. These bits suffice,
/// because successive connections on a node have consecutive epochs.
const PUBLICATION_NUMBER_EPOCH_BITS: u32 = 28;

/// Encodes a will's expiry interval as a time counted from 0. `Message::expires` holds this value until
/// [`with_expiry_from_now`] adds the publication time.
pub(crate) fn interval_as_expiry(seconds: u32) -> Wall {
    Wall::default().plus_seconds(seconds.into())
}

/// Computes the number by which shards deduplicate a will. The number is unique, and every node computes the same
/// value. It contains the due time, so that the deduplication entry can be removed later.
fn will_publication_number(epoch: u64, due: Wall) -> u64 {
    let seconds = (due.0 / 1_000) << PUBLICATION_NUMBER_EPOCH_BITS;
    WILL_PUBLICATION_MARKER_BIT | seconds | (epoch & ((1 << PUBLICATION_NUMBER_EPOCH_BITS) - 1))
}

/// Whether `number` belongs to a will that was due before `time`.
pub(super) fn is_will_due_before(number: u64, time: Wall) -> bool {
    number & WILL_PUBLICATION_MARKER_BIT != 0 && number < will_publication_number(0, time)
}

/// The will's message with its expiry interval starting at `now`.
fn with_expiry_from_now(will: &Arc<Message>, now: Wall) -> Arc<Message> {
    let Some(interval) = will.expires else { return Arc::clone(will) };
    let mut message = Message::clone(will);
    message.expires = Some(Wall(now.0.saturating_add(interval.0)));
    Arc::new(message)
}

/// Publishes a will. Full queues are skipped. If a retained-message limit is reached, the will is delivered but not
/// retained.
pub(crate) fn publish(
    broker: &Broker,
    author: OriginalPublisher<'_>,
    will: &Arc<Message>,
    publication: Option<Publication>,
    ops: &mut Vec<(ShardId, Op)>,
    now: Wall,
) {
    // The will's topic may have become reserved, if client events were enabled after the will was accepted.
    if broker.client_events.reserves_topic(will.topic()) {
        return;
    }
    broker.topic_activity.record_internal_message(will, WILL_CLIENT_ID, now);
    let options = InternalPublishOptions { publication, origin: Origin::Broker, ..InternalPublishOptions::default() };
    let reason = internal::publish_or_delay(broker, &with_expiry_from_now(will, now), Some(author), options, ops, now);
    if reason.code.is_error() {
        let why = reason.delay_error.map(DelayError::text).or(reason.limit.map(LimitReached::setting_name));
        tracing::warn!(client = %escape(author.client_id), topic = %escape(will.topic()), why, "a last will was refused");
    }
}

/// Publishes the will of a closed connection if `is_pending` is true for its session, and appends `WillDone`. In a
/// cluster, the function returns only after all shards have stored the will, and those shards then ignore a repetition.
/// Returns false if this node has no lease or was fenced meanwhile, in which case the will may still be pending.
///
/// Also waits until the will has reached the other nodes, because the client's next messages could overtake it.
/// `permit` is released before that wait, so that a slow link delays no other will.
pub(super) async fn publish_pending_will(
    broker: &Broker,
    (shard, session): (ShardId, SessionId),
    is_pending: impl Fn(&Session) -> bool,
    ops: &mut Vec<(ShardId, Op)>,
    permit: &mut Option<OwnedSemaphorePermit>,
) -> bool {
    let pending_will = || {
        broker.store.lock(shard).session(session).filter(|session| is_pending(session)).and_then(DueWill::from_session)
    };
    if pending_will().is_none() {
        return true;
    }
    let Ok(committer) = Committer::with_lease(broker).await else { return false };
    // Check again: with a lease, this node knows whether another node has published the will.
    let Some(DueWill { connection_epoch: epoch, due_at: due, client_id, user, publisher, message }) = pending_will()
    else {
        return true;
    };
    let name = broker.limits.load().topic_resolver(None).topic(message.topic());
    let author = OriginalPublisher { client_id: &client_id, publisher: publisher.as_deref() };
    let is_allowed = match author.publisher {
        Some(publisher) => rights::may_still_publish(broker, &client_id, publisher, &message, &name),
        None => broker.access.load().any_login_could_publish(
            &client_id,
            user.as_deref(),
            name.topic(),
            message.qos,
            message.retain,
        ),
    };
    stats::add(|s| &s.denied_publish, u64::from(!is_allowed));
    if is_allowed && broker.cluster.is_standalone() {
        publish(broker, author, &message, None, ops, broker.clock.now());
    } else if is_allowed {
        let publication = Publication::new((shard, session), will_publication_number(epoch, due), &message, true);
        let mut published = Vec::new();
        publish(broker, author, &message, Some(publication), &mut published, broker.clock.now());
        flush::flush();
        let position = broker.store.submit(&mut published, None);
        let forwarded = broker.cluster.wait_for_forwarded();
        if committer.confirm(position).await.is_err() {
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

/// Publishes a delayed will, unless its client has reconnected. The will is published exactly once even after a crash.
/// On a standalone node, the will and its `WillDone` operation become durable together. In a cluster, the shards ignore
/// a repetition.
pub(super) async fn publish_delayed_will(
    broker: &Broker,
    shard: ShardId,
    session: SessionId,
    client_id: &ClientId,
    epoch: u64,
    permit: &mut Option<OwnedSemaphorePermit>,
) {
    let _client_lock = broker.registry.lock_client(client_id).await;
    let mut ops = Vec::new();
    // Retry here, because the deadline fires only once on this node, which may remain the leader.
    while !publish_pending_will(broker, (shard, session), |session| session.epoch() == epoch, &mut ops, permit).await {}
    if !ops.is_empty() {
        submit_housekeeping(broker, ops).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn will_numbers_are_unique_and_ordered_by_due_time() {
        let (due, later) = (Wall(1_800_000_000_000), Wall(1_800_000_001_000));
        let numbers = [
            will_publication_number(6, due),
            will_publication_number(7, due),
            will_publication_number(u64::MAX, due),
            will_publication_number(0, later),
        ];
        assert!(numbers.is_sorted_by(|one, other| one < other), "{numbers:x?}");
        assert_eq!(numbers.map(|number| is_will_due_before(number, later)), [true, true, true, false]);
        assert!(!is_will_due_before(u64::from(u16::MAX), later), "a packet identifier");
    }
}
