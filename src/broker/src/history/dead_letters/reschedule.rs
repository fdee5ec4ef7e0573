//! Replays dead letters that were delayed messages. They have not been published yet, so they become pending again.

use super::replay::{CAUSE_EXPIRED, CAUSE_QUEUE_FULL, Replay, ReplayOutcome, has_expired, without_expiry};
use super::scan::DeadLetterQueue;
use crate::Broker;
use crate::core::commit::{CommitError, commit};
use crate::core::message::MessageView;
use crate::core::publish;
use crate::core::publish::delayed::{self, OriginalPublisher};
use nightjar_base::ShardId;
use nightjar_policy::{Name, Request};
use nightjar_shard::{DelayedMessage, Op, Publisher, StoredEntry};
use std::sync::Arc;

/// Takes the delayed messages out of a page of dead letters, and schedules those that their user may publish.
pub(super) async fn reschedule_delayed_messages(
    broker: &Broker,
    source: &DeadLetterQueue,
    replay: &Replay,
    page: &mut Vec<StoredEntry>,
    outcome: &mut ReplayOutcome,
) -> Result<(), CommitError> {
    let mut ops = Vec::new();
    let mut sequences = Vec::new();
    page.retain(|entry| {
        let Some(mut pending) = DelayedMessage::of_dead_letter(source.owner(), entry) else { return true };
        if replay.include_expired {
            pending.message = without_expiry(pending.message);
        }
        match schedule_delayed_message(broker, pending, source.user.as_ref(), &mut ops) {
            Ok(()) => sequences.push(entry.sequence),
            Err(cause) => *outcome.kept.entry(cause).or_default() += 1,
        }
        false
    });
    if sequences.is_empty() {
        return Ok(());
    }
    // A dead letter is normally in the shard of its topic. Only an imported dead letter can be in another shard.
    if ops.iter().any(|(shard, _)| *shard != source.id.shard) {
        commit(broker, std::mem::take(&mut ops)).await?;
    }
    let count = sequences.len() as u64;
    ops.push((source.id.shard, Op::RemoveDeadLetters { queue: source.id.queue, sequences, reason: None }));
    commit(broker, ops).await.map(|()| outcome.replayed += count)
}

/// Whether the user who has sent a message can no longer log in.
pub(super) fn is_user_gone(broker: &Broker, client_id: &str, user: Option<&str>) -> bool {
    let access = broker.access.load();
    user.is_some_and(|name| !access.auth.is_empty() && !access.is_dynsec_user(name))
        && access.possible_login_methods(client_id, user).next().is_none()
}

fn schedule_delayed_message(
    broker: &Broker,
    pending: DelayedMessage,
    user: Option<&Arc<str>>,
    ops: &mut Vec<(ShardId, Op)>,
) -> Result<(), &'static str> {
    let DelayedMessage { message, due, client_id, .. } = pending;
    let client_id = client_id.unwrap_or_default();
    let access = broker.access.load();
    let name = user.map(|user| &**user);
    // The original login is unknown. Assume that it may have allowed topics that no rule covers, but that it did not
    // override a deny rule.
    let request = Request::Publish { qos: message.qos, retain: message.retain };
    let verdict = access.offline_rights(&client_id, name).verdict(request, &Name::routed(message.topic()));
    let has_deny = !verdict.allowed && verdict.rule.is_some();
    if has_deny
        || is_user_gone(broker, &client_id, name)
        || !access.any_login_could_publish(&client_id, name, message.topic(), message.qos, message.retain)
    {
        return Err("publish_denied");
    }
    // The stored due time is rounded, so it can be later than the expiry time.
    if has_expired(broker, &message) || message.is_expired(due) {
        return Err(CAUSE_EXPIRED);
    }
    let publisher = Publisher::vouched_for(user.cloned());
    let author = OriginalPublisher { client_id: &client_id, publisher: Some(&publisher) };
    let source = MessageView::from_message(&message, broker.clock.now());
    let reason = delayed::accept_delayed_message(
        broker,
        &source,
        &publish::find_route(broker, message.topic(), 0),
        due,
        Some(author),
        ops,
    );
    match reason.delay_error {
        Some(error) => Err(error.text()),
        None if reason.code.is_error() => Err(CAUSE_QUEUE_FULL),
        None => Ok(()),
    }
}
