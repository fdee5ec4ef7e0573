//! Looks up retained messages in the store.

use crate::Broker;
use nightjar_base::{ShardId, Wall};
use nightjar_mqtt::{Message, topic};
use nightjar_shard::RetainedMessage;
use std::sync::Arc;

/// Returns the retained message of `topic`, and the time at which it was retained. This may read the disk, so do not
/// call it on an event loop.
pub(crate) fn read_retained_message(broker: &Broker, topic: &str) -> Option<(Arc<Message>, Wall)> {
    let mut found = Vec::new();
    let read = broker.store.read(broker.store.shard_of(topic), |shard, tables| {
        found.clear();
        shard.retained_page(tables, topic, None, 1, 1, &mut found)
    });
    read.ok()?;
    let RetainedMessage { message, at, .. } = found.pop()?;
    let is_live = !message.is_expired(broker.trusted_time.now_for_expiry(message.expires, broker.clock.now()));
    is_live.then_some((message, at))
}

/// Whether a replay of `filter` would certainly find nothing: no matching message is retained, and no operation is
/// pending. A wildcard filter qualifies only if there are no retained messages at all.
pub(crate) fn certainly_has_no_match(broker: &Broker, filter: &str) -> bool {
    if filter.starts_with('$') || broker.store.submitted() != broker.store.applied() {
        return false;
    }
    if !topic::has_wildcard(filter) {
        return !broker.store.lock(broker.store.shard_of(filter)).has_retained(filter);
    }
    (0..broker.store.shard_count()).all(|shard| broker.store.lock(ShardId(shard)).retained_count() == 0)
}
