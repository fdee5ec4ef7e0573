//! Limits the rate of denial and drop events, which a client can cause with every packet.
//!
//! Within one window, the first occurrence of an event is published at once, and its repetitions are only counted. Events
//! beyond the limits are counted in summaries that omit the fields in which they differ. The counts always add up.

use crate::events::event::{Detail, EventClient, QueuedEvent};
use std::collections::BTreeMap;

/// The maximum number of different events in one rate-limit window: for one client ID or address, and in total.
const MAX_EVENTS_PER_SOURCE: usize = 16;
const MAX_EVENTS_PER_WINDOW: usize = 1_024;
/// The key under which the events beyond [`MAX_EVENTS_PER_WINDOW`] are summarized. No client ID or address is empty.
const ANY_SOURCE: &str = "";

/// The events of the current window by source, which is a client ID or an address. The count of each entry is the number
/// of occurrences that are not published yet.
#[derive(Default)]
pub(super) struct Repeats {
    sources: BTreeMap<Box<str>, Vec<QueuedEvent>>,
    len: usize,
}

impl Repeats {
    /// Returns the event if it should be published now. Otherwise the event is counted.
    pub(super) fn admit(&mut self, source: &str, mut event: QueuedEvent) -> Option<QueuedEvent> {
        if self.count_repetition(source, &event) {
            return None;
        }
        let is_full = self.len >= MAX_EVENTS_PER_WINDOW;
        if !is_full && self.sources.get(source).map_or(0, Vec::len) < MAX_EVENTS_PER_SOURCE {
            self.insert(source, QueuedEvent { count: 0, ..event.clone() });
            return Some(event);
        }
        event.topic = None;
        if let Detail::LoginDenied { description, .. } = &mut event.detail {
            (event.client.id, event.client.user, *description) = (None, None, None);
        }
        if is_full {
            event.client = EventClient::default();
        }
        let source = if is_full { ANY_SOURCE } else { source };
        if !self.count_repetition(source, &event) {
            self.insert(source, event);
        }
        None
    }

    /// Removes and returns the counted occurrences of one source. Its limit still applies until the window ends.
    pub(super) fn take_counts(&mut self, source: &str) -> Vec<QueuedEvent> {
        let counted = self.sources.get_mut(source).into_iter().flatten().filter(|event| event.count > 0);
        counted.map(|event| QueuedEvent { count: std::mem::take(&mut event.count), ..event.clone() }).collect()
    }

    /// Starts a new window, and returns the counted occurrences of the previous one.
    pub(super) fn end_window(&mut self) -> Vec<QueuedEvent> {
        std::mem::take(self).sources.into_values().flatten().filter(|event| event.count > 0).collect()
    }

    fn count_repetition(&mut self, source: &str, event: &QueuedEvent) -> bool {
        let mut known = self.sources.get_mut(source).into_iter().flatten();
        let Some(known) = known.find(|known| is_repetition(known, event)) else { return false };
        known.count += event.count;
        (known.at, known.client.address) = (event.at, event.client.address);
        true
    }

    fn insert(&mut self, source: &str, event: QueuedEvent) {
        self.sources.entry(source.into()).or_default().push(event);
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
    use crate::events::event::Action;
    use nightjar_base::Wall;

    fn denial(client: &str, topic: &str) -> QueuedEvent {
        let client = EventClient::new(Some(client), None, None);
        let detail = Detail::Denied(Action::Publish);
        QueuedEvent { at: Wall(1), client, topic: Some(topic.into()), detail, count: 1 }
    }

    #[test]
    fn repetitions_are_counted_once() {
        let mut repeats = Repeats::default();
        assert_eq!((0..10).filter_map(|_| repeats.admit("a", denial("a", "t"))).count(), 1);
        assert_eq!(repeats.take_counts("a"), [QueuedEvent { count: 9, ..denial("a", "t") }]);
        assert_eq!(repeats.admit("a", denial("a", "t")), None);
        assert_eq!(repeats.end_window(), [denial("a", "t")]);
        assert_eq!(repeats.admit("a", denial("a", "t")), Some(denial("a", "t")));
    }

    #[test]
    fn a_flood_is_bounded_and_its_counts_add_up() {
        for (clients, limit) in [(1, MAX_EVENTS_PER_SOURCE + 1), (5_000, MAX_EVENTS_PER_WINDOW + 1)] {
            let mut repeats = Repeats::default();
            let mut published = Vec::new();
            for number in 0..20_000 {
                let client = (number % clients).to_string();
                published.extend(repeats.admit(&client, denial(&client, &number.to_string())));
            }
            published.extend(repeats.end_window());
            assert_eq!(published.len(), limit);
            assert_eq!(published.iter().map(|event| event.count).sum::<u64>(), 20_000);
        }
    }
}
