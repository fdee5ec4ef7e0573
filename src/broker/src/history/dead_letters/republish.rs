//! Replays the messages that an MQTT 3 bridge was not authorized to publish. They go to all subscribers, if the bridge
//! may publish them now.

use super::incoming::publish_for_bridge;
use super::replay::{CAUSE_EXPIRED, CAUSE_QUEUE_FULL, Replay, ReplayOutcome, has_expired, without_expiry};
use super::reschedule::is_user_gone;
use super::scan::DeadLetterQueue;
use crate::Broker;
use crate::core::commit::{CommitError, Committer, POLL_INTERVAL, commit};
use crate::core::publish::RoutingOutcome;
use crate::core::publish::delayed::is_reserved_target_topic;
use nightjar_base::ShardId;
use nightjar_platform::task;
use nightjar_policy::{Name, Request};
use nightjar_shard::{Op, StoredEntry};

pub(super) async fn republish_denied_messages(
    broker: &Broker,
    source: &DeadLetterQueue,
    replay: &Replay,
    page: Vec<StoredEntry>,
    outcome: &mut ReplayOutcome,
) -> Result<(), CommitError> {
    while broker.store.congested() {
        if broker.store.lacks_space() {
            return Err(CommitError::DiskFull);
        }
        task::sleep(POLL_INTERVAL).await;
    }
    // Without its lease, this node may not know all subscriptions.
    let committer = Committer::with_lease(broker).await?;
    let (ops, sequences) = publish_allowed(broker, source, replay, page, outcome);
    if sequences.is_empty() {
        return Ok(());
    }
    // The recipients may be in other shards, so their copies must be durable before the dead letters are removed.
    committer.commit(ops).await?;
    let count = sequences.len() as u64;
    let remove = Op::RemoveDeadLetters { queue: source.id.queue, sequences, reason: None };
    commit(broker, vec![(source.id.shard, remove)]).await.map(|()| outcome.replayed += count)
}

/// Returns the operations that publish the allowed messages, and the sequences of those dead letters.
fn publish_allowed(
    broker: &Broker,
    source: &DeadLetterQueue,
    replay: &Replay,
    page: Vec<StoredEntry>,
    outcome: &mut ReplayOutcome,
) -> (Vec<(ShardId, Op)>, Vec<u64>) {
    let (client_id, user, access) = (&*source.destination, source.user.as_deref(), broker.access.load());
    let connected = broker.registry.find(client_id).filter(|client| client.info.identity.user == source.user);
    let connected = connected.and_then(|client| client.subscriber.upgrade());
    // If the bridge is not connected here, use its offline rights, unless a login could give it different ones.
    let rights = connected.as_ref().map(|bridge| bridge.rights()).or_else(|| {
        let is_known = access.widest_next_login_rights(client_id, user, true).is_none();
        is_known.then(|| access.offline_rights(client_id, user))
    });
    // The subscriber ID keeps the messages from returning to the bridge.
    let shard = broker.store.shard_of(client_id);
    let session = broker.store.lock(shard).session_by_client(client_id).map(|session| session.id());
    let publisher = connected.or_else(|| broker.routes.subscriber(shard, session?)).map_or(0, |bridge| bridge.id);
    let is_gone = is_user_gone(broker, client_id, user);
    let (mut ops, mut sequences) = (Vec::new(), Vec::new());
    let mut publish = |entry: StoredEntry| {
        let message = if replay.include_expired { without_expiry(entry.entry.message) } else { entry.entry.message };
        let (topic, request) = (message.topic(), Request::Publish { qos: message.qos, retain: false });
        if is_gone
            || !rights.as_ref().ok_or("not_connected")?.allows(request, &Name::routed(topic))
            || is_reserved_target_topic(broker, topic)
        {
            return Err("publish_denied");
        } else if has_expired(broker, &message) {
            return Err(CAUSE_EXPIRED);
        }
        match publish_for_bridge(broker, (client_id, publisher), topic, &message, &mut ops) {
            RoutingOutcome::Refused(_) => Err(CAUSE_QUEUE_FULL),
            _ => Ok(()),
        }
    };
    for entry in page {
        let sequence = entry.sequence;
        match publish(entry) {
            Ok(()) => sequences.push(sequence),
            Err(cause) => *outcome.kept.entry(cause).or_default() += 1,
        }
    }
    (ops, sequences)
}
