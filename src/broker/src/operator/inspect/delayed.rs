//! Lists and cancels delayed messages.

use crate::core::commit::{CommitError, Committer};
use crate::core::publish::delayed;
use crate::operator::OperatorHandle;
use crate::operator::inspect::retained::preview;
use crate::operator::inspect::{Page, Time};
use nightjar_base::{ShardId, Wall};
use nightjar_mqtt::topic;
use nightjar_shard::{DelayedId, DelayedMessage, Op, TablesError};
use serde::Serialize;

/// The maximum number of delayed messages that are read together.
const MESSAGES_PER_READ: usize = 256;
/// The maximum number of reads for one page of delayed messages.
const BATCHES_PER_PAGE: usize = 16;

/// A pending delayed message.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DelayedSummary {
    /// The ID by which the message can be cancelled.
    pub id: String,
    /// The topic to which the message will be published.
    pub topic: String,
    /// When the message is due.
    pub publish_at: Time,
    /// The client ID of the publisher. `null` if the message came from the API.
    pub client_id: Option<String>,
    /// The QoS level: 0, 1 or 2.
    pub qos: u8,
    /// Whether the message has the retain flag.
    pub retain: bool,
    /// The payload size, in bytes.
    pub bytes: usize,
    /// Up to the first 120 bytes of the payload. `null` if they are not text.
    pub payload_preview: Option<String>,
}

/// The sort key of a message across all shards.
type DelayedMessageKey = (DelayedId, ShardId);

fn format_delayed_id((id, shard): DelayedMessageKey) -> String {
    format!("{}-{}-{}", id.due.0, id.number, shard.0)
}

fn parse_delayed_id(text: &str) -> Option<DelayedMessageKey> {
    let (due, rest) = text.split_once('-')?;
    let (number, shard) = rest.split_once('-')?;
    Some((DelayedId::new(Wall(due.parse().ok()?), number.parse().ok()?), ShardId(shard.parse().ok()?)))
}

impl DelayedSummary {
    fn new(position: DelayedMessageKey, DelayedMessage { message, due, client_id, .. }: &DelayedMessage) -> Self {
        Self {
            id: format_delayed_id(position),
            topic: message.topic().to_owned(),
            publish_at: Time(*due),
            client_id: client_id.as_deref().map(str::to_owned),
            qos: message.qos as u8,
            retain: message.retain,
            bytes: message.payload().len(),
            payload_preview: preview(message.payload()),
        }
    }
}

impl OperatorHandle {
    /// The number of pending delayed messages.
    #[must_use]
    pub fn delayed_count(&self) -> u64 {
        delayed::pending_message_count(&self.broker)
    }

    /// Pending delayed messages in the order in which they are due, optionally only those whose topics match `filter`.
    /// A page examines a limited number of messages, so it can be short without being the last.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub async fn delayed(
        &self,
        filter: Option<&str>,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<Page<DelayedSummary>, TablesError> {
        let mut after = cursor.and_then(parse_delayed_id);
        let mut items = Vec::new();
        for _ in 0..BATCHES_PER_PAGE {
            let positions = self.delayed_keys_after(
                after,
                if filter.is_some() { MESSAGES_PER_READ } else { MESSAGES_PER_READ.min(limit.max(1)) },
            );
            if positions.is_empty() {
                return Ok(Page { items, next: None });
            }
            after = positions.last().copied();
            for (position, summary) in self.read_delayed_summaries(positions).await? {
                items.extend(filter.is_none_or(|filter| topic::matches(filter, &summary.topic)).then_some(summary));
                if items.len() >= limit {
                    let has_more = !self.delayed_keys_after(Some(position), 1).is_empty();
                    return Ok(Page { items, next: has_more.then(|| format_delayed_id(position)) });
                }
            }
        }
        Ok(Page { items, next: after.map(format_delayed_id) })
    }

    fn delayed_keys_after(&self, after: Option<DelayedMessageKey>, count: usize) -> Vec<DelayedMessageKey> {
        let mut positions = Vec::new();
        for shard in self.broker.shard_ids() {
            // Start just before the cursor's ID, because a later shard may have a message with the same ID.
            let before = after.map(|(id, _)| DelayedId::new(id.due, id.number.saturating_sub(1)));
            let state = self.broker.store.lock(shard);
            positions
                .extend(state.delayed_ids(before).map(|id| (id, shard)).filter(|at| Some(*at) > after).take(count));
        }
        positions.sort_unstable();
        positions.truncate(count);
        positions
    }

    async fn read_delayed_summaries(
        &self,
        positions: Vec<DelayedMessageKey>,
    ) -> Result<Vec<(DelayedMessageKey, DelayedSummary)>, TablesError> {
        let mut found = Vec::new();
        for shard in self.broker.shard_ids() {
            let mut ids: Vec<_> = positions.iter().filter(|(_, other)| *other == shard).map(|(id, _)| *id).collect();
            while !ids.is_empty() {
                let wanted = ids.clone();
                let read = self
                    .broker
                    .store
                    .read_in_task(shard, move |state, tables| state.read_delayed(tables, wanted.clone()));
                let page = read.await?;
                ids.retain(|id| page.last().is_some_and(|(last, _)| id > last));
                found.extend(
                    page.iter().map(|(id, delayed)| ((*id, shard), DelayedSummary::new((*id, shard), delayed))),
                );
            }
        }
        found.sort_unstable_by_key(|(position, _)| *position);
        Ok(found)
    }

    /// Cancels delayed messages by their IDs, and waits until that is durable. Returns how many of them were pending.
    ///
    /// # Errors
    /// When the commit fails.
    pub async fn cancel_delayed(&self, ids: &[&str]) -> Result<usize, CommitError> {
        let (store, cluster) = (&self.broker.store, &self.broker.cluster);
        let committer = Committer::with_lease(&self.broker).await?;
        let positions: Vec<DelayedMessageKey> = ids.iter().filter_map(|id| parse_delayed_id(id)).collect();
        let mut ops = Vec::new();
        let mut count = 0;
        for shard in (0..store.shard_count()).map(ShardId) {
            let mut ids: Vec<_> = positions.iter().filter(|(_, other)| *other == shard).map(|(id, _)| *id).collect();
            if !ids.is_empty() && !cluster.read_barrier(shard).await {
                return Err(CommitError::NoQuorum);
            }
            let state = store.lock(shard);
            ids.retain(|id| state.has_delayed(*id));
            count += ids.len();
            ops.extend((!ids.is_empty()).then_some((shard, Op::RemoveDelayed { ids })));
        }
        if !ops.is_empty() {
            committer.commit(ops).await?;
        }
        Ok(count)
    }
}
