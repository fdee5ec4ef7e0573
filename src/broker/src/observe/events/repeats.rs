//! Limits the rate of denial and drop events, which a client can cause with every packet.
//!
//! Within one window, the first occurrence of an event is published at once, and its repetitions are only counted. Events
//! beyond the limits are counted in summaries that omit the fields in which they differ. The counts always add up.

use crate::observe::events::event::{EventClient, EventDetail, QueuedEvent};
use std::collections::BTreeMap;

/// The maximum number of different events for one client ID or address in one rate-limit window.
const MAX_EVENTS_PER_SOURCE: usize = 16;
const MAX_EVENTS_PER_WINDOW: usize = 1_024;
/// The source key under which the events beyond [`MAX_EVENTS_PER_WINDOW`] are summarized. It cannot collide with a real
/// source, because no client ID or address is empty.
const OVERFLOW_SUMMARY_SOURCE: &str = "";

/// The events of the current window by source, which is a client ID or an address. The count of each entry is the number
/// of occurrences that are not published yet.
#[derive(Default)]
pub(super) struct RepeatedEventLimiter {
    events_by_source: BTreeMap<Box<str>, Vec<QueuedEvent>>,
    len: usize,
}

impl RepeatedEventLimiter {
    /// Returns the event if it should be published now. Otherwise the event is counted.
    pub(super) fn admit_or_count_event(&mut self, source: &str, mut event: QueuedEvent) -> Option<QueuedEvent> {
        if self.count_repetition(source, &event) {
            return None;
        }
        let is_full = self.len >= MAX_EVENTS_PER_WINDOW;
        if !is_full && self.events_by_source.get(source).map_or(0, Vec::len) < MAX_EVENTS_PER_SOURCE {
            self.insert(source, QueuedEvent { occurrence_count: 0, ..event.clone() });
            return Some(event);
        }
        event.topic = None;
        if let EventDetail::LoginDenied { description, .. } = &mut event.detail {
            (event.client.id, event.client.user, *description) = (None, None, None);
        }
        if is_full {
            event.client = EventClient::default();
        }
        let source = if is_full { OVERFLOW_SUMMARY_SOURCE } else { source };
        if !self.count_repetition(source, &event) {
            self.insert(source, event);
        }
        None
    }

    /// Removes and returns the counted repetitions of one client ID or address. That source's rate limit still applies
    /// until the window ends.
    pub(super) fn take_counted_repetitions(&mut self, source: &str) -> Vec<QueuedEvent> {
        let counted =
            self.events_by_source.get_mut(source).into_iter().flatten().filter(|event| event.occurrence_count > 0);
        counted
            .map(|event| QueuedEvent { occurrence_count: std::mem::take(&mut event.occurrence_count), ..event.clone() })
            .collect()
    }

    /// Starts a new window, and returns the counted occurrences of the previous one.
    pub(super) fn end_rate_limit_window(&mut self) -> Vec<QueuedEvent> {
        std::mem::take(self)
            .events_by_source
            .into_values()
            .flatten()
            .filter(|event| event.occurrence_count > 0)
            .collect()
    }

    fn count_repetition(&mut self, source: &str, event: &QueuedEvent) -> bool {
        let mut known = self.events_by_source.get_mut(source).into_iter().flatten();
        let Some(known) = known.find(|known| is_repetition(known, event)) else { return false };
        known.occurrence_count += event.occurrence_count;
        (known.at, known.client.address) = (event.at, event.client.address);
        true
    }

    fn insert(&mut self, source: &str, event: QueuedEvent) {
        self.events_by_source.entry(source.into()).or_default().push(event);
        self.len += 1;
    }
}

/// Whether `event` repeats `known`. The client's port is ignored, because a client that retries uses a new port each
/// time.
fn is_repetition(known: &QueuedEvent, event: &QueuedEvent) -> bool {
    let ip = |event: &QueuedEvent| event.client.address.map(|address| address.ip());
    (&known.detail, &known.topic, ip(known)) == (&event.detail, &event.topic, ip(event))
        && (&known.client.id, &known.client.user) == (&event.client.id, &event.client.user)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::events::event::RequestedAction;
    use nightjar_base::Wall;

    fn denial_event(client: &str, topic: &str) -> QueuedEvent {
        let client = EventClient::new(Some(client), None, None);
        let detail = EventDetail::Denied(RequestedAction::Publish);
        QueuedEvent { at: Wall(1), client, topic: Some(topic.into()), detail, occurrence_count: 1 }
    }

    #[test]
    fn repetitions_are_counted_once() {
        let mut repeats = RepeatedEventLimiter::default();
        assert_eq!((0..10).filter_map(|_| repeats.admit_or_count_event("a", denial_event("a", "t"))).count(), 1);
        assert_eq!(
            repeats.take_counted_repetitions("a"),
            [QueuedEvent { occurrence_count: 9, ..denial_event("a", "t") }]
        );
        assert_eq!(repeats.admit_or_count_event("a", denial_event("a", "t")), None);
        assert_eq!(repeats.end_rate_limit_window(), [denial_event("a", "t")]);
        assert_eq!(repeats.admit_or_count_event("a", denial_event("a", "t")), Some(denial_event("a", "t")));
    }

    #[test]
    fn a_flood_is_bounded_and_its_counts_add_up() {
        for (clients, limit) in [(1, MAX_EVENTS_PER_SOURCE + 1), (5_000, MAX_EVENTS_PER_WINDOW + 1)] {
            let mut repeats = RepeatedEventLimiter::default();
            let mut published = Vec::new();
            for number in 0..20_000 {
                let client = (number % clients).to_string();
                published.extend(repeats.admit_or_count_event(&client, denial_event(&client, &number.to_string())));
            }
            published.extend(repeats.end_rate_limit_window());
            assert_eq!(published.len(), limit);
            assert_eq!(published.iter().map(|event| event.occurrence_count).sum::<u64>(), 20_000);
        }
    }
}
