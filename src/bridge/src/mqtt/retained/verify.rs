//! Verifies the retained messages that only outgoing rules cover.
//!
//! A remote that crashes may restart with older values and still have the bridge's session. No replay reveals that on
//! these topics. Resending every value at each connection would repair it, but would also repeat the values to the
//! remote's subscribers after every network failure. The bridge therefore subscribes briefly to each of its own topics,
//! one page at a time, and resends only the values that the remote does not return.

use super::messages::{stamp_of, value_entry};
use super::{Reconciler, Task};
use crate::mqtt::memory::{OUT_ONLY, hash_value};
use nightjar_base::{Tick, Wall};
use nightjar_mqtt::PublishRef;
use nightjar_policy::{Direction, Published, TopicRules};
use std::collections::HashMap;
use std::mem::take;

/// How long the subscriptions remain if a value is missing. Some remotes look up retained messages asynchronously.
const WAIT_MS: u64 = 500;

/// A value that the remote has acknowledged.
#[derive(Debug)]
pub(crate) struct ExpectedValue {
    pub(crate) local_topic: String,
    pub(crate) remote_topic: String,
    value: u32,
    published: Option<Published>,
}

/// The states of the verification.
#[derive(Debug, Default)]
pub(super) enum Verification {
    #[default]
    Off,
    /// These filters are verified once the remote has acknowledged this broker's backlog.
    Waiting(Vec<String>),
    Listing(Page),
    Subscribed {
        page: Page,
        until: Tick,
    },
    /// The remote's values precede the response to this UNSUBSCRIBE.
    Unsubscribing {
        page: Page,
        packet_id: Option<u16>,
    },
    Finished,
}

/// One page of values, and the position of the next.
#[derive(Debug, Default)]
pub(super) struct Page {
    /// The values by their remote topic. `None` once the remote has returned the value.
    values: HashMap<String, Option<ExpectedValue>>,
    /// The filters that are not completely listed. The cursor belongs to the last one.
    filters: Vec<String>,
    cursor: Option<String>,
}

impl Reconciler {
    pub(super) fn start_verification(&mut self) {
        // A remote that is known to have lost data gets all values anyway.
        if let Verification::Waiting(filters) = take(&mut self.verification)
            && !self.gaps.has_lost_data
            && self.tracker.values.has_outgoing_only()
        {
            self.verification = Verification::Listing(Page { filters, ..Page::default() });
        }
    }

    /// Whether the remote has a subscription of the verification.
    pub(crate) fn is_verifying(&self) -> bool {
        matches!(self.verification, Verification::Subscribed { .. } | Verification::Unsubscribing { .. })
    }

    pub(crate) fn has_verified(&self) -> bool {
        matches!(self.verification, Verification::Finished)
    }

    /// When [`Self::poll_verification`] is due without further input.
    pub(crate) fn wake_at(&self, now: Tick) -> Option<Tick> {
        match self.verification {
            Verification::Listing(_) => Some(now),
            Verification::Subscribed { until, .. } => Some(until),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn poll_verification(&mut self, now: Tick) -> Option<Task> {
        match &mut self.verification {
            Verification::Listing(page) => {
                let Some(filter) = page.filters.last() else {
                    self.verification = Verification::Finished;
                    return None;
                };
                Some(Task::SubscribePage { filter: filter.clone(), cursor: page.cursor.take() })
            }
            Verification::Subscribed { page, until } if now >= *until || page.values.values().all(Option::is_none) => {
                Some(Task::UnsubscribePage(page.values.keys().cloned().collect()))
            }
            _ => None,
        }
    }

    /// The value of `topic`, if the remote should have it, no incoming rule covers it, and `filter` selects its rule.
    pub(crate) fn expected_value(&self, rules: &TopicRules, topic: String, filter: &str) -> Option<ExpectedValue> {
        let (number, remote_topic) = rules.map(Direction::Out, &topic)?;
        let ours = self.tracker.local_value(&topic).filter(|_| rules.rules()[number].local_filter() == filter)?;
        let (key, value) = value_entry(rules, (&remote_topic, &topic), ours.message.payload());
        // After a local crash, the record may lag behind a value that has left the queue.
        let is_delivered = |recorded| recorded == value || self.tracker.predates_replay(&ours);
        let is_expected = key & OUT_ONLY != 0 && self.tracker.values.get_entry(key).is_some_and(is_delivered);
        is_expected.then_some(ExpectedValue { local_topic: topic, remote_topic, value, published: ours.published })
    }

    /// The link has subscribed to these values. `next` is the cursor of the next page.
    pub(crate) fn on_page_subscribed(&mut self, values: Vec<ExpectedValue>, next: Option<String>, now: Tick) {
        let Verification::Listing(page) = &mut self.verification else { return };
        if next.is_none() {
            page.filters.pop();
        }
        page.cursor = next;
        page.values = values.into_iter().map(|value| (value.remote_topic.clone(), Some(value))).collect();
        if !page.values.is_empty() {
            self.verification = Verification::Subscribed { page: take(page), until: now.plus_millis(WAIT_MS) };
        }
    }

    /// Handles a message that matches no incoming rule. Returns whether the verification has requested it.
    pub(crate) fn on_unmatched(&mut self, topic: &str, publish: &PublishRef<'_>, now: Wall) -> bool {
        let (Verification::Subscribed { page, .. } | Verification::Unsubscribing { page, .. }) = &mut self.verification
        else {
            return false;
        };
        let Some(awaited) = page.values.get_mut(topic) else { return false };
        let published = stamp_of(publish).and_then(|stamp| stamp.published(now));
        awaited.take_if(|expected| {
            // Another Nightjar broker may publish on the same topic.
            let is_newer = published.zip(expected.published).is_some_and(|(theirs, ours)| theirs > ours);
            publish.retain && (hash_value(publish.payload) == expected.value || is_newer)
        });
        true
    }

    pub(crate) fn on_page_unsubscribed(&mut self, packet_id: Option<u16>) {
        if let Verification::Subscribed { page, .. } = &mut self.verification {
            self.verification = Verification::Unsubscribing { page: take(page), packet_id };
        }
    }

    /// Returns the local topics whose values must be resent, because the remote has not returned them.
    pub(crate) fn on_unsuback(&mut self, acknowledged: u16) -> Vec<String> {
        let mut page = match &mut self.verification {
            Verification::Unsubscribing { page, packet_id } if *packet_id == Some(acknowledged) => take(page),
            _ => return Vec::new(),
        };
        let missing = take(&mut page.values).into_values().flatten();
        self.verification = Verification::Listing(page);
        // If the local value has changed, the newer one is already queued.
        let is_current = |expected: &ExpectedValue| {
            let ours = self.tracker.local_value(&expected.local_topic);
            ours.is_some_and(|ours| hash_value(ours.message.payload()) == expected.value)
        };
        missing.filter(is_current).map(|expected| expected.local_topic).collect()
    }
}
