//! Verifies the retained messages that only outgoing rules cover.
//!
//! A remote that crashes may restart with older values and still have the bridge's session. No replay reveals that on
//! these topics. Resending every value at each connection would repair it, but would also repeat the values to the
//! remote's subscribers after every network failure. The bridge therefore subscribes briefly to each of its own topics,
//! one page at a time, and resends only the values that the remote does not return.

use super::messages::{stamp_of, topic_and_payload_hashes};
use super::{ReconcilerTask, RetainedReconciler};
use crate::mqtt::memory::{OUTGOING_ONLY_FLAG, hash_payload};
use nightjar_base::{Tick, Wall};
use nightjar_mqtt::PublishRef;
use nightjar_policy::{Direction, Published, TopicRules};
use std::collections::HashMap;
use std::mem::take;

/// How long the bridge waits for an expected retained message after subscribing to its topic at the remote. Some
/// remotes look up retained messages asynchronously.
const MISSING_VALUE_WAIT_MS: u64 = 500;

/// A retained message that the remote has acknowledged, and should therefore return to a new subscription.
#[derive(Debug)]
pub(crate) struct ExpectedValue {
    pub(crate) local_topic: String,
    pub(crate) remote_topic: String,
    value_hash: u32,
    published: Option<Published>,
}

/// The progress of checking that the remote has the retained messages of outgoing-only topics.
#[derive(Debug, Default)]
pub(super) enum Verification {
    #[default]
    Off,
    /// The retained messages of these filters will be verified once the remote has acknowledged this broker's backlog.
    Waiting(Vec<String>),
    Listing(VerificationPage),
    Subscribed {
        page: VerificationPage,
        until: Tick,
    },
    /// The bridge waits for UNSUBACK. The remote sends all retained messages that it has for this page before that.
    Unsubscribing {
        page: VerificationPage,
        packet_id: Option<u16>,
    },
    Finished,
}

/// One page of the retained messages to verify at the remote, together with the position of the next page.
#[derive(Debug, Default)]
pub(super) struct VerificationPage {
    /// The expected retained messages by their remote topic. `None` once the remote has returned the message.
    values: HashMap<String, Option<ExpectedValue>>,
    /// The outgoing filters whose topics are not all verified yet. `cursor` is the position within the last filter.
    filters: Vec<String>,
    cursor: Option<String>,
}

impl RetainedReconciler {
    pub(super) fn start_verification(&mut self) {
        // A remote that is known to have lost data gets all retained messages again anyway.
        if let Verification::Waiting(filters) = take(&mut self.verification)
            && !self.gaps.has_lost_data
            && self.tracker.remote_hashes.has_outgoing_only()
        {
            self.verification = Verification::Listing(VerificationPage { filters, ..VerificationPage::default() });
        }
    }

    /// Whether the bridge is currently subscribed at the remote to verify retained messages.
    pub(crate) fn is_verifying(&self) -> bool {
        matches!(self.verification, Verification::Subscribed { .. } | Verification::Unsubscribing { .. })
    }

    pub(crate) fn has_finished_verification(&self) -> bool {
        matches!(self.verification, Verification::Finished)
    }

    /// When [`Self::poll_verification`] is due without further input.
    pub(crate) fn verification_wake_at(&self, now: Tick) -> Option<Tick> {
        match self.verification {
            Verification::Listing(_) => Some(now),
            Verification::Subscribed { until, .. } => Some(until),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn poll_verification(&mut self, now: Tick) -> Option<ReconcilerTask> {
        match &mut self.verification {
            Verification::Listing(page) => {
                let Some(filter) = page.filters.last() else {
                    self.verification = Verification::Finished;
                    return None;
                };
                Some(ReconcilerTask::SubscribePage { filter: filter.clone(), cursor: page.cursor.take() })
            }
            Verification::Subscribed { page, until } if now >= *until || page.values.values().all(Option::is_none) => {
                Some(ReconcilerTask::UnsubscribePage(page.values.keys().cloned().collect()))
            }
            _ => None,
        }
    }

    /// The retained message to verify on `topic`. `None` unless the remote should have it, no incoming rule covers the
    /// topic, and its outgoing rule has `filter`.
    pub(crate) fn expected_value(&self, rules: &TopicRules, topic: String, filter: &str) -> Option<ExpectedValue> {
        let (number, remote_topic) = rules.map(Direction::Out, &topic)?;
        let ours = self.tracker.local_value(&topic).filter(|_| rules.rules()[number].local_filter() == filter)?;
        let (key, value) = topic_and_payload_hashes(rules, (&remote_topic, &topic), ours.message.payload());
        // After a crash of this broker, the saved hash may be older than a message that has already left the queue.
        let is_delivered = |recorded| recorded == value || self.tracker.predates_replay(&ours);
        let is_expected = key & OUTGOING_ONLY_FLAG != 0
            && self.tracker.remote_hashes.get_by_topic_hash(key).is_some_and(is_delivered);
        is_expected.then_some(ExpectedValue {
            local_topic: topic,
            remote_topic,
            value_hash: value,
            published: ours.published,
        })
    }

    /// Records that the link has subscribed to the topics of `values`. `next` is the cursor of the next page.
    pub(crate) fn on_page_subscribed(&mut self, values: Vec<ExpectedValue>, next: Option<String>, now: Tick) {
        let Verification::Listing(page) = &mut self.verification else { return };
        if next.is_none() {
            page.filters.pop();
        }
        page.cursor = next;
        page.values = values.into_iter().map(|value| (value.remote_topic.clone(), Some(value))).collect();
        if !page.values.is_empty() {
            self.verification =
                Verification::Subscribed { page: take(page), until: now.plus_millis(MISSING_VALUE_WAIT_MS) };
        }
    }

    /// Handles a message that matches no incoming rule. Returns whether it arrived for a subscription that verifies
    /// retained messages.
    pub(crate) fn on_unmatched_message(&mut self, topic: &str, publish: &PublishRef<'_>, now: Wall) -> bool {
        let (Verification::Subscribed { page, .. } | Verification::Unsubscribing { page, .. }) = &mut self.verification
        else {
            return false;
        };
        let Some(awaited) = page.values.get_mut(topic) else { return false };
        let published = stamp_of(publish).and_then(|stamp| stamp.published(now));
        awaited.take_if(|expected| {
            // Another Nightjar broker may publish on the same topic.
            let is_newer = published.zip(expected.published).is_some_and(|(theirs, ours)| theirs > ours);
            publish.retain && (hash_payload(publish.payload) == expected.value_hash || is_newer)
        });
        true
    }

    pub(crate) fn on_page_unsubscribed(&mut self, packet_id: Option<u16>) {
        if let Verification::Subscribed { page, .. } = &mut self.verification {
            self.verification = Verification::Unsubscribing { page: take(page), packet_id };
        }
    }

    /// Handles UNSUBACK. Returns the local topics whose retained messages must be resent, because the remote has not
    /// returned them.
    pub(crate) fn on_unsuback(&mut self, acknowledged: u16) -> Vec<String> {
        let mut page = match &mut self.verification {
            Verification::Unsubscribing { page, packet_id } if *packet_id == Some(acknowledged) => take(page),
            _ => return Vec::new(),
        };
        let missing = take(&mut page.values).into_values().flatten();
        self.verification = Verification::Listing(page);
        // If the local retained message has changed, the newer one is already queued.
        let is_current = |expected: &ExpectedValue| {
            let ours = self.tracker.local_value(&expected.local_topic);
            ours.is_some_and(|ours| hash_payload(ours.message.payload()) == expected.value_hash)
        };
        missing.filter(is_current).map(|expected| expected.local_topic).collect()
    }
}
