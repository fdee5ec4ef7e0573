//! Remembers the earlier topics and filters of a bridge. They are stored, because the edit may arrive with a restart,
//! or with a failover to a node that has another configuration.

use super::storage::{self, EditRecord};
use super::watch::{EditedSetting, Scope};
use crate::Broker;
use crate::core::commit::check_writable;
use crate::core::time::GRACE_PERIOD_MS;
use crate::history::HistoryHandle;
use nightjar_base::SessionId;
use nightjar_policy::covers;
use nightjar_shard::StoredEntry;
use serde::{Deserialize, Serialize};

/// The number of earlier filters that are remembered for a bridge.
const MAX_EARLIER_FILTERS: usize = 16;

/// A bridge's `filter` and `exclude`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterSettings {
    /// The expression.
    pub filter: Option<String>,
    /// The excluded topic filters.
    pub exclude: Vec<String>,
}

/// Filter settings that an edit has replaced.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EarlierFilter {
    /// The settings before the edit.
    pub settings: FilterSettings,
    /// The bridge's session, and the next sequence number of its queue at the time of the edit.
    queue_end: (SessionId, u64),
    /// Whether the remote may still have messages that it queued before the edit.
    pub has_remote_backlog: bool,
    /// The running time until which the edit is watched.
    pub watch_until_ms: u64,
}

impl EarlierFilter {
    /// Whether an entry of `queue` was queued before the edit. A replayed dead letter counts from its first position.
    #[must_use]
    pub fn predates_edit(&self, queue: SessionId, entry: &StoredEntry) -> bool {
        let first = entry.history.as_ref().map_or((queue, entry.sequence), |first| (first.queue, first.sequence));
        first.0 == self.queue_end.0 && first.1 < self.queue_end.1
    }
}

/// The settings with which a bridge last ran.
#[derive(Serialize, Deserialize)]
struct BridgeHistory {
    outgoing_topics: Vec<String>,
    filter: FilterSettings,
    /// The oldest filter comes first.
    earlier_filters: Vec<EarlierFilter>,
}

impl EditRecord for BridgeHistory {
    const KIND: &'static str = "bridge";
}

/// An edit that has removed outgoing topics. Every node watches it, because publishers may connect to any node.
#[derive(Serialize, Deserialize)]
struct TopicEdit {
    lost: Vec<String>,
    current: Vec<String>,
    /// The filters that the edit has added, or all current ones if it has added none.
    expected: Vec<String>,
    until_ms: u64,
}

impl EditRecord for TopicEdit {
    const KIND: &'static str = "topics";
}

impl TopicEdit {
    /// Describes a change of the outgoing topics, if it removes any. `pending` is an earlier, watched edit.
    fn new(old: &[String], new: &[String], pending: Option<Self>, until_ms: u64) -> Option<Self> {
        let mut lost = [old, &pending.map(|edit| edit.lost).unwrap_or_default()].concat();
        lost.retain(|lost| !new.iter().any(|filter| covers(filter, lost)));
        lost.sort();
        lost.dedup();
        let added: Vec<_> = new.iter().filter(|filter| !old.contains(filter)).cloned().collect();
        let expected = if added.is_empty() { new.to_vec() } else { added };
        (!lost.is_empty()).then(|| Self { lost, current: new.to_vec(), expected, until_ms })
    }
}

/// Makes this node's watches follow the stored edits. A node whose watch has ended removes the edit, which ends the
/// watches of the other nodes.
pub(super) fn watch_lost_topics(broker: &Broker) {
    let mut watches = broker.edits.watches.topic_watches();
    for (client_id, _, edit) in storage::list::<TopicEdit>(broker) {
        let watch = watches.remove(&*client_id).filter(|watch| watch.until_ms == edit.until_ms);
        let is_over = watch.as_ref().is_some_and(|watch| watch.has_ended())
            || broker.trusted_time.running_ms() >= edit.until_ms
            || !storage::owner_exists(broker, (&client_id, ""));
        if is_over && check_writable(broker).is_ok() {
            let removal = storage::set::<TopicEdit>(broker, (&client_id, ""), None);
            broker.store.submit(&mut Vec::from_iter(removal), None);
        } else if !is_over && watch.is_none() {
            let TopicEdit { lost, current, expected, until_ms } = edit;
            let filters = [&lost[..], &expected].concat();
            let key = (client_id.into(), EditedSetting::OutgoingTopics);
            broker.edits.watches.start(broker, key, (Scope::Topics { current, expected }, filters), until_ms);
        }
    }
    watches.into_keys().for_each(|client_id| broker.edits.watches.remove(&(client_id, EditedSetting::OutgoingTopics)));
}

impl HistoryHandle {
    /// Durably records the settings with which a bridge is about to run, and returns its earlier filters. The bridge's
    /// session must exist. `edited_at` is the queue's next sequence number when the filter was edited, if known.
    pub async fn record_bridge_settings(
        &self,
        client_id: &str,
        outgoing_topics: Vec<String>,
        filter: FilterSettings,
        edited_at: Option<u64>,
    ) -> Vec<EarlierFilter> {
        let (broker, owner) = (&*self.broker, (client_id, ""));
        let until_ms = broker.trusted_time.running_ms() + GRACE_PERIOD_MS;
        let (mut earlier_filters, mut topic_op) = (Vec::new(), None);
        if let Some(old) = storage::get::<BridgeHistory>(broker, owner) {
            earlier_filters = old.earlier_filters;
            let shard = broker.store.lock(broker.store.shard_of(client_id));
            let queue_end = shard
                .session_by_client(client_id)
                .map(|session| (session.id(), edited_at.unwrap_or(session.next_sequence())));
            drop(shard);
            if let Some(queue_end) = queue_end.filter(|_| old.filter != filter) {
                let settings = old.filter;
                let earlier = EarlierFilter { settings, queue_end, has_remote_backlog: true, watch_until_ms: until_ms };
                earlier_filters.push(earlier);
            }
            if earlier_filters.len() > MAX_EARLIER_FILTERS {
                // The forgotten filter may have accepted any message.
                earlier_filters.remove(0);
                earlier_filters[0].settings = FilterSettings::default();
            }
            if old.outgoing_topics != outgoing_topics {
                let edit =
                    TopicEdit::new(&old.outgoing_topics, &outgoing_topics, storage::get(broker, owner), until_ms);
                topic_op = storage::set(broker, owner, edit.as_ref());
            }
        }
        let history = BridgeHistory { outgoing_topics, filter, earlier_filters };
        if let Err(error) = storage::save(broker, [storage::set(broker, owner, Some(&history)), topic_op]).await {
            // The bridge's next owner finds the old settings, and detects the edit again.
            tracing::warn!(client = client_id, %error, "cannot store the bridge's topics and filter");
        }
        history.earlier_filters
    }

    /// Records that a bridge has received everything that its remote had queued before the last edit of its filter.
    pub async fn record_remote_backlog_end(&self, client_id: &str) {
        let (broker, owner) = (&*self.broker, (client_id, ""));
        if let Some(mut history) = storage::get::<BridgeHistory>(broker, owner) {
            history.earlier_filters.iter_mut().for_each(|earlier| earlier.has_remote_backlog = false);
            // After a failure, the next backlog is only protected once more.
            let _ = storage::save(broker, [storage::set(broker, owner, Some(&history))]).await;
        }
    }
}
