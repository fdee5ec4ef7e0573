//! Protects a bridge's backlog from an edit of its filter, and reports an edit that stops its messages.
//!
//! A message that was queued before an edit becomes a dead letter if the new filter rejects it, and an earlier filter
//! would have accepted it. The broker remembers the earlier filters.

use crate::BridgeConfig;
use crate::mqtt::selection::exclusion_reason;
use crate::queue::Queue;
use nightjar_base::{SessionId, Tick, Wall};
use nightjar_broker::{EarlierFilter, EditWatch, EditedSetting, FilterSettings, GRACE_PERIOD_MS, StoredEntry};
use nightjar_config::Bridge;
use nightjar_expression::Selector;
use nightjar_mqtt::Message;
use nightjar_policy::{Direction, overlaps};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// The description in the dead letter of a message that only the edited filter rejects.
pub(crate) const FILTER_CHANGED: &str =
    "filter or exclude has changed since the message was queued, and now rejects it";

/// A message with its direction, local topic and arrival time.
pub(crate) type Candidate<'a> = (Direction, &'a str, &'a Message, Wall);

/// The earlier filters of a bridge.
#[derive(Default)]
pub(crate) struct FilterHistory {
    /// The oldest filter comes first.
    earlier: Vec<(EarlierFilter, Option<Selector>)>,
    /// The watches of the last edit, indexed by [`Direction`].
    watches: Option<[Arc<EditWatch>; 2]>,
    has_remote_backlog_ended: AtomicBool,
    is_backlog_end_unsaved: AtomicBool,
}

/// Whether an earlier filter would not have discarded a message.
fn accepts(selector: Option<&Selector>, (direction, topic, message, arrival): Candidate<'_>) -> bool {
    !matches!(exclusion_reason(selector, direction, topic, message, arrival), Ok(Some(_)))
}

impl FilterHistory {
    /// Records the bridge's current settings, and loads its earlier filters.
    pub(crate) async fn update(queue: &Queue) {
        let (handle, bridge) = (&queue.node.handle, &queue.config.bridge);
        let topics = queue.config.subscriptions(Direction::Out).into_iter().map(|(filter, _)| filter).collect();
        let settings = FilterSettings { filter: bridge.filter.clone(), exclude: bridge.exclude.clone() };
        let edited_at = queue.status.filter_edited_at.lock().take();
        let earlier = handle.history().record_bridge_settings(&queue.client_id, topics, settings, edited_at).await;
        let until_ms = earlier.last().map(|last| last.watch_until_ms);
        if until_ms == queue.status.filter_history().earlier.last().map(|(last, _)| last.watch_until_ms) {
            return;
        }
        let compile = |earlier: EarlierFilter| {
            let FilterSettings { filter, exclude } = earlier.settings.clone();
            // A filter that no longer compiles accepts everything, so that no message is lost.
            let selector = Selector::new(&Bridge { filter, exclude, ..bridge.clone() }).ok().flatten();
            (earlier, selector.map(Selector::without_warnings))
        };
        let watch = |setting| handle.history().watch_edit(&queue.client_id, setting, until_ms);
        let watches = until_ms.map(|_| [EditedSetting::OutgoingFilter, EditedSetting::IncomingFilter].map(watch));
        let earlier = earlier.into_iter().map(compile).collect();
        queue.status.set_filter_history(Self { earlier, watches, ..Self::default() });
    }

    /// Records that the current filter has accepted a message.
    pub(crate) fn record_accepted(&self, direction: Direction) {
        self.watches.iter().for_each(|watches| watches[direction as usize].end());
    }

    /// Records that the `current` filter has rejected a message.
    pub(crate) fn record_rejected(&self, current: Option<&Selector>, candidate: Candidate<'_>, now: Tick) {
        let Some((watches, (_, previous))) = self.watches.as_ref().zip(self.earlier.last()) else { return };
        let watch = &watches[candidate.0 as usize];
        // A misspelled field has its own alert, which names the field.
        let is_misspelled = || current.is_some_and(|current| current.warning().is_some());
        if is_misspelled() {
            watch.end();
        } else if watch.awaits_miss() && accepts(previous.as_ref(), candidate) {
            watch.record_miss(candidate.1, now);
        }
    }

    /// Whether a rejected entry of the bridge's queue must become a dead letter.
    pub(crate) fn protects_queued(&self, queue: SessionId, entry: &StoredEntry, now: Wall) -> bool {
        let arrival = entry.arrived.map_or(now, |arrived| arrived.wall());
        let candidate = (Direction::Out, entry.message.topic(), &*entry.message, arrival);
        let mut earlier = self.earlier.iter();
        earlier.any(|(filter, selector)| filter.predates_edit(queue, entry) && accepts(selector.as_ref(), candidate))
    }

    /// Whether a rejected message from the remote's backlog must become a dead letter.
    pub(crate) fn protects_incoming(&self, candidate: Candidate<'_>) -> bool {
        let mut earlier = self.earlier.iter().filter(|_| !self.has_remote_backlog_ended.load(Relaxed));
        earlier.any(|(filter, selector)| filter.has_remote_backlog && accepts(selector.as_ref(), candidate))
    }

    pub(crate) fn record_remote_backlog_end(&self) {
        if !self.has_remote_backlog_ended.swap(true, Relaxed) {
            self.is_backlog_end_unsaved.store(!self.earlier.is_empty(), Relaxed);
        }
    }

    /// Returns true once after the remote's backlog has ended. The caller must then store that fact.
    pub(crate) fn take_unsaved_backlog_end(&self) -> bool {
        self.is_backlog_end_unsaved.load(Relaxed) && self.is_backlog_end_unsaved.swap(false, Relaxed)
    }
}

/// Watches an edit of the incoming rules. The remote no longer sends the messages of a removed rule, so they are
/// presumed to continue if the bridge has received a message within one grace period before the edit.
#[derive(Default)]
pub(crate) struct IncomingActivity {
    last_message_at: Option<Tick>,
    /// The remote filter of the removed rule, and its watch.
    watch: Option<(String, Arc<EditWatch>)>,
}

impl IncomingActivity {
    pub(crate) fn record_message(&mut self, now: Tick) {
        (self.last_message_at, self.watch) = (Some(now), None);
    }

    /// Handles a change to the rules of `new`. Call it while `queue` still has the old rules and their counters.
    pub(crate) fn on_rules_changed(queue: &mut Queue, new: &BridgeConfig) {
        let filters = new.subscriptions(Direction::In);
        let is_lost = |old: &str| !filters.iter().any(|(filter, _)| overlaps(filter, old));
        queue.incoming_activity.watch.take_if(|(filter, _)| !is_lost(filter));
        let (counts, now) = (queue.status.counts(), queue.node.clock.tick());
        let mut used = queue.config.rules.rules().iter().zip(&counts.rules);
        if queue.incoming_activity.last_message_at.is_some_and(|at| now.since(at) < GRACE_PERIOD_MS)
            && let Some((rule, _)) =
                used.find(|(rule, counts)| counts.received.messages.get() > 0 && is_lost(rule.remote_filter()))
        {
            let watch = queue.node.handle.history().watch_edit(&queue.client_id, EditedSetting::IncomingTopics, None);
            watch.record_miss(rule.remote_filter(), now);
            queue.incoming_activity.watch = Some((rule.remote_filter().to_owned(), watch));
        }
    }
}
