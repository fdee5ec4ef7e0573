//! Selects one copy of a message that matches several of the bridge's subscriptions at the remote.
//!
//! An MQTT 5 server may send one copy for each matching subscription, with that subscription's identifier
//! [MQTT-3.3.4-4]. The bridge orders the overlapping filters, and derives each identifier from *the filter and all
//! filters before it*. An identifier thus proves that those subscriptions existed when the copy was created. If an
//! earlier filter also matches, that filter has produced the preferred copy.
//!
//! Queued copies may carry the identifiers of earlier rules, so earlier filter lists are remembered. During a replay,
//! each filter has a second identifier with the same meaning.

use crate::mqtt::memory::FilterList;
use nightjar_base::fnv1a;
use nightjar_mqtt::{SubscriptionOptions, topic};
use nightjar_policy::overlaps;

/// The subscription identifier of a replay. No other subscription has it.
pub(crate) const REPLAY_IDENTIFIER: u32 = 268_435_455;
/// The highest subscription identifier that a filter may have [MQTT5 3.8.2.1.2]; the last one marks replays.
const MAX_IDENTIFIER: u64 = REPLAY_IDENTIFIER as u64 - 1;

/// An identifier that belongs to no filter list.
const PLAIN_IDENTIFIER: u32 = 1;

/// The identifier that replaces `identifier` during a replay.
pub(crate) fn of_replay(identifier: u32) -> u32 {
    identifier % (REPLAY_IDENTIFIER - 1) + 1
}

/// Overlapping filters. The bridge subscribes to each one after the remote has granted the previous one.
#[derive(Debug, Default)]
pub(crate) struct Overlaps {
    filters: Vec<OverlappingFilter>,
    granted: usize,
    /// The filter lists of earlier rules, newest first.
    earlier: Vec<FilterList>,
}

#[derive(Debug)]
struct OverlappingFilter {
    filter: String,
    options: SubscriptionOptions,
    identifier: u32,
}

impl Overlaps {
    /// Removes from `filters` those that overlap another one, and returns them.
    pub(crate) fn take_from(filters: &mut Vec<(String, SubscriptionOptions)>) -> Self {
        let overlaps_other = |filter: &str| filters.iter().any(|(other, _)| other != filter && overlaps(other, filter));
        let (mut overlapping, others): (Vec<_>, Vec<_>) =
            filters.iter().cloned().partition(|(filter, _)| overlaps_other(filter));
        *filters = others;
        // The preferred copy has the highest QoS.
        overlapping.sort_by_key(|(_, options)| std::cmp::Reverse(options.qos));
        let asked = |(filter, options)| OverlappingFilter { filter, options, identifier: 0 };
        let filters = overlapping.into_iter().map(asked).collect();
        let mut found = Self { filters, granted: 0, earlier: Vec::new() };
        found.assign_identifiers();
        found
    }

    /// The filters with their identifiers, for the saved state.
    pub(crate) fn list(&self) -> FilterList {
        self.filters.iter().map(|asked| (asked.filter.clone(), asked.identifier)).collect()
    }

    /// Adds earlier filter lists, for which the remote may still have queued messages.
    pub(crate) fn remember(&mut self, earlier: impl Iterator<Item = FilterList>) {
        self.earlier = earlier.collect();
    }

    /// Derives each identifier from the list of filters up to this one.
    fn assign_identifiers(&mut self) {
        let mut list = Vec::new();
        for asked in &mut self.filters {
            list.extend_from_slice(asked.filter.as_bytes());
            list.push(0);
            asked.identifier = u32::try_from(fnv1a(&list) % MAX_IDENTIFIER + 1).expect("HIGHEST fits 32 bits");
        }
    }

    /// The next filter to subscribe to, with its subscription identifier. `None` after the last one.
    pub(crate) fn next(&self) -> Option<((String, SubscriptionOptions), u32)> {
        let asked = self.filters.get(self.granted)?;
        Some(((asked.filter.clone(), asked.options), asked.identifier))
    }

    /// The identifier for filters that overlap no others, while subscriptions of an earlier list may still exist. A
    /// remote may send one copy for an old and a new filter. With only the old filter's identifier, that copy would be
    /// discarded.
    pub(crate) fn plain_identifier(&self) -> Option<u32> {
        self.earlier.iter().skip(1).any(|list| !list.is_empty()).then_some(PLAIN_IDENTIFIER)
    }

    /// Whether more filters follow the next one.
    pub(crate) fn has_more(&self) -> bool {
        self.granted + 1 < self.filters.len()
    }

    /// Whether a retained message with this subscription identifier belongs to a replay.
    pub(crate) fn is_replay(&self, identifier: u32) -> bool {
        let earlier = self.earlier.iter().flatten().map(|(_, known)| *known);
        let mut known = self.filters.iter().map(|asked| asked.identifier).chain(earlier);
        identifier == REPLAY_IDENTIFIER || known.any(|known| of_replay(known) == identifier)
    }

    /// All filters that the remote has granted, with their subscription identifiers.
    pub(crate) fn granted(&self) -> Vec<((String, SubscriptionOptions), u32)> {
        let all = self.filters[..self.granted].iter();
        all.map(|asked| ((asked.filter.clone(), asked.options), asked.identifier)).collect()
    }

    /// Records the SUBACK for `filter`. Returns false if this is not the filter that was requested last.
    pub(crate) fn on_answer(&mut self, filter: &str, granted: bool) -> bool {
        if self.filters.get(self.granted).is_none_or(|asked| asked.filter != filter) {
            return false;
        }
        if granted {
            self.granted += 1;
        } else {
            self.filters.remove(self.granted);
            self.assign_identifiers();
        }
        true
    }

    /// Whether the remote also sends a preferred copy of the message with this topic `name` and these `identifiers`.
    pub(crate) fn has_better(&self, name: &str, identifiers: impl Iterator<Item = u32>) -> bool {
        if self.filters.is_empty() && self.earlier.is_empty() {
            return false;
        }
        let mut some = false;
        for identifier in identifiers {
            some = true;
            if !self.comes_by_earlier_filter(name, identifier) {
                return false;
            }
        }
        some
    }

    /// Whether `name` matches a filter that precedes the filter with this identifier in its list.
    fn comes_by_earlier_filter(&self, name: &str, identifier: u32) -> bool {
        let is_it = |known: u32| known == identifier || of_replay(known) == identifier;
        if let Some(place) = self.filters.iter().position(|asked| is_it(asked.identifier)) {
            return self.filters[..place].iter().any(|asked| topic::matches(&asked.filter, name));
        }
        let mut places = self.earlier.iter().filter_map(|list| {
            let place = list.iter().position(|(_, known)| is_it(*known))?;
            Some(&list[..place])
        });
        places.next().is_some_and(|before| before.iter().any(|(filter, _)| topic::matches(filter, name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_mqtt::QoS;

    fn overlaps_of(filters: &[(&str, QoS)]) -> (Overlaps, Vec<(String, SubscriptionOptions)>) {
        let options = |qos| SubscriptionOptions { qos, ..SubscriptionOptions::default() };
        let mut rest = filters.iter().map(|&(filter, qos)| (filter.to_owned(), options(qos))).collect();
        (Overlaps::take_from(&mut rest), rest)
    }

    /// Grants all filters except `refused`. Returns the identifier that each one was requested with.
    fn ask(overlaps: &mut Overlaps, refused: &[&str]) -> Vec<(String, u32)> {
        let mut all = Vec::new();
        while let Some(((filter, _), identifier)) = overlaps.next() {
            overlaps.on_answer(&filter, !refused.contains(&filter.as_str()));
            all.push((filter, identifier));
        }
        all
    }

    const FILTERS: [(&str, QoS); 4] =
        [("#", QoS::AtMostOnce), ("a/#", QoS::AtLeastOnce), ("a/b", QoS::ExactlyOnce), ("$SYS/x", QoS::AtMostOnce)];

    #[test]
    fn the_copy_with_the_highest_qos_is_preferred() {
        let (mut overlaps, rest) = overlaps_of(&FILTERS);
        assert_eq!(rest.len(), 1, "what overlaps nothing is asked for as ever");
        let asked = ask(&mut overlaps, &[]);
        let [(b, of_b), (a, of_a), (all, of_all)] = &asked[..] else { panic!("{asked:?}") };
        assert_eq!([b, a, all], ["a/b", "a/#", "#"]);
        let has_better = |name, identifiers: &[&u32]| overlaps.has_better(name, identifiers.iter().map(|id| **id));
        assert!(!has_better("a/b", &[of_b]) && has_better("a/b", &[of_a]) && has_better("a/b", &[of_all]));
        assert!(!has_better("a/c", &[of_a]) && has_better("a/c", &[of_all]));
        assert!(!has_better("c", &[of_all]));
        assert!(!has_better("a/c", &[&of_replay(*of_a)]) && has_better("a/c", &[&of_replay(*of_all)]));
        assert!(overlaps.is_replay(of_replay(*of_a)) && !overlaps.is_replay(*of_a));
        assert!(!has_better("a/b", &[of_all, of_b]), "one copy for all of them");
        assert!(!has_better("a/b", &[]) && !has_better("a/b", &[&7]), "of a time when other rules held");
    }

    #[test]
    fn a_refused_filter_produces_no_copy() {
        let (mut overlaps, _) = overlaps_of(&FILTERS);
        let asked = ask(&mut overlaps, &["a/b"]);
        let [_, (a, of_a), (_, of_all)] = &asked[..] else { panic!("{asked:?}") };
        assert_eq!(a, "a/#");
        assert!(!overlaps.has_better("a/b", [*of_a].into_iter()));
        assert!(overlaps.has_better("a/b", [*of_all].into_iter()));
        let (mut full, _) = overlaps_of(&FILTERS);
        assert!(ask(&mut full, &[]).iter().all(|(_, identifier)| identifier != of_a), "that one stands for a/b too");
    }
}
