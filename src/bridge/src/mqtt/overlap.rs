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

/// The subscription identifier that requests the remote's retained messages. No other subscription has it.
pub(crate) const REPLAY_IDENTIFIER: u32 = 268_435_455;
/// The highest subscription identifier that a filter may have [MQTT5 3.8.2.1.2]; the last one marks replays.
const MAX_FILTER_IDENTIFIER: u64 = REPLAY_IDENTIFIER as u64 - 1;

/// A subscription identifier that belongs to no list of overlapping filters.
const NON_OVERLAPPING_IDENTIFIER: u32 = 1;

/// The subscription identifier that replaces `identifier` while the remote replays its retained messages.
pub(crate) fn replay_identifier(identifier: u32) -> u32 {
    identifier % (REPLAY_IDENTIFIER - 1) + 1
}

/// The bridge's topic filters that overlap each other. The bridge subscribes to each one after the remote has granted
/// the previous one.
#[derive(Debug, Default)]
pub(crate) struct OverlappingFilters {
    filters: Vec<OverlappingFilter>,
    granted_count: usize,
    /// The filter lists of earlier rules, newest first.
    earlier_lists: Vec<FilterList>,
}

#[derive(Debug)]
struct OverlappingFilter {
    filter: String,
    options: SubscriptionOptions,
    identifier: u32,
}

impl OverlappingFilters {
    /// Removes from `filters` those that overlap another one, and returns them.
    pub(crate) fn extract_overlapping(filters: &mut Vec<(String, SubscriptionOptions)>) -> Self {
        let overlaps_other = |filter: &str| filters.iter().any(|(other, _)| other != filter && overlaps(other, filter));
        let (mut overlapping, others): (Vec<_>, Vec<_>) =
            filters.iter().cloned().partition(|(filter, _)| overlaps_other(filter));
        *filters = others;
        // Put the highest QoS first, because the bridge keeps the copy of a message from the first matching filter.
        overlapping.sort_by_key(|(_, options)| std::cmp::Reverse(options.qos));
        let to_entry = |(filter, options)| OverlappingFilter { filter, options, identifier: 0 };
        let filters = overlapping.into_iter().map(to_entry).collect();
        let mut found = Self { filters, granted_count: 0, earlier_lists: Vec::new() };
        found.assign_subscription_ids();
        found
    }

    /// The filters with their subscription identifiers, for the saved state.
    pub(crate) fn filter_list(&self) -> FilterList {
        self.filters.iter().map(|entry| (entry.filter.clone(), entry.identifier)).collect()
    }

    /// Adds earlier filter lists, for which the remote may still have queued messages.
    pub(crate) fn remember_earlier_lists(&mut self, earlier: impl Iterator<Item = FilterList>) {
        self.earlier_lists = earlier.collect();
    }

    /// Derives each filter's subscription identifier from that filter and all filters before it.
    fn assign_subscription_ids(&mut self) {
        let mut list = Vec::new();
        for entry in &mut self.filters {
            list.extend_from_slice(entry.filter.as_bytes());
            list.push(0);
            entry.identifier =
                u32::try_from(fnv1a(&list) % MAX_FILTER_IDENTIFIER + 1).expect("MAX_FILTER_IDENTIFIER fits 32 bits");
        }
    }

    /// The next filter to subscribe to, with its subscription identifier. `None` after the last one.
    pub(crate) fn next_filter(&self) -> Option<((String, SubscriptionOptions), u32)> {
        let entry = self.filters.get(self.granted_count)?;
        Some(((entry.filter.clone(), entry.options), entry.identifier))
    }

    /// The subscription identifier for filters that overlap no others, while subscriptions of an earlier list may still
    /// exist. A remote may send one copy for an old and a new filter. If that copy had only the old filter's
    /// identifier, the bridge would discard it.
    pub(crate) fn non_overlapping_identifier(&self) -> Option<u32> {
        self.earlier_lists.iter().skip(1).any(|list| !list.is_empty()).then_some(NON_OVERLAPPING_IDENTIFIER)
    }

    /// Whether other filters remain to be subscribed after the next one.
    pub(crate) fn has_more_filters(&self) -> bool {
        self.granted_count + 1 < self.filters.len()
    }

    /// Whether a retained message with this subscription identifier belongs to a replay.
    pub(crate) fn is_replay(&self, identifier: u32) -> bool {
        let earlier = self.earlier_lists.iter().flatten().map(|(_, known)| *known);
        let mut known = self.filters.iter().map(|entry| entry.identifier).chain(earlier);
        identifier == REPLAY_IDENTIFIER || known.any(|known| replay_identifier(known) == identifier)
    }

    /// All filters that the remote has granted, with their subscription identifiers.
    pub(crate) fn granted_filters(&self) -> Vec<((String, SubscriptionOptions), u32)> {
        let all = self.filters[..self.granted_count].iter();
        all.map(|entry| ((entry.filter.clone(), entry.options), entry.identifier)).collect()
    }

    /// Records the SUBACK for `filter`. Returns false if this is not the filter that was requested last.
    pub(crate) fn on_suback(&mut self, filter: &str, granted: bool) -> bool {
        if self.filters.get(self.granted_count).is_none_or(|entry| entry.filter != filter) {
            return false;
        }
        if granted {
            self.granted_count += 1;
        } else {
            self.filters.remove(self.granted_count);
            self.assign_subscription_ids();
        }
        true
    }

    /// Whether the remote also sends a preferred copy of the message with this topic `name` and these `identifiers`.
    pub(crate) fn has_preferred_copy(&self, name: &str, identifiers: impl Iterator<Item = u32>) -> bool {
        if self.filters.is_empty() && self.earlier_lists.is_empty() {
            return false;
        }
        let mut has_identifier = false;
        for identifier in identifiers {
            has_identifier = true;
            if !self.matches_preceding_filter(name, identifier) {
                return false;
            }
        }
        has_identifier
    }

    /// Whether `name` matches a filter that precedes the filter with this identifier in its list.
    fn matches_preceding_filter(&self, name: &str, identifier: u32) -> bool {
        let is_match = |known: u32| known == identifier || replay_identifier(known) == identifier;
        if let Some(position) = self.filters.iter().position(|entry| is_match(entry.identifier)) {
            return self.filters[..position].iter().any(|entry| topic::matches(&entry.filter, name));
        }
        let mut preceding_lists = self.earlier_lists.iter().filter_map(|list| {
            let position = list.iter().position(|(_, known)| is_match(*known))?;
            Some(&list[..position])
        });
        preceding_lists.next().is_some_and(|before| before.iter().any(|(filter, _)| topic::matches(filter, name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_mqtt::QoS;

    fn extract_overlaps(filters: &[(&str, QoS)]) -> (OverlappingFilters, Vec<(String, SubscriptionOptions)>) {
        let options = |qos| SubscriptionOptions { qos, ..SubscriptionOptions::default() };
        let mut rest = filters.iter().map(|&(filter, qos)| (filter.to_owned(), options(qos))).collect();
        (OverlappingFilters::extract_overlapping(&mut rest), rest)
    }

    /// Grants all filters except `refused`. Returns the subscription identifier that each filter was requested with.
    fn subscribe_all(overlaps: &mut OverlappingFilters, refused: &[&str]) -> Vec<(String, u32)> {
        let mut all = Vec::new();
        while let Some(((filter, _), identifier)) = overlaps.next_filter() {
            overlaps.on_suback(&filter, !refused.contains(&filter.as_str()));
            all.push((filter, identifier));
        }
        all
    }

    const SAMPLE_FILTERS: [(&str, QoS); 4] =
        [("#", QoS::AtMostOnce), ("a/#", QoS::AtLeastOnce), ("a/b", QoS::ExactlyOnce), ("$SYS/x", QoS::AtMostOnce)];

    #[test]
    fn the_copy_with_the_highest_qos_is_preferred() {
        let (mut overlaps, rest) = extract_overlaps(&SAMPLE_FILTERS);
        assert_eq!(rest.len(), 1, "a filter without overlap is subscribed normally");
        let subscribed = subscribe_all(&mut overlaps, &[]);
        let [(b, id_b), (a, id_a), (all, id_all)] = &subscribed[..] else { panic!("{subscribed:?}") };
        assert_eq!([b, a, all], ["a/b", "a/#", "#"]);
        let has_preferred_copy =
            |name, identifiers: &[&u32]| overlaps.has_preferred_copy(name, identifiers.iter().map(|id| **id));
        assert!(
            !has_preferred_copy("a/b", &[id_b])
                && has_preferred_copy("a/b", &[id_a])
                && has_preferred_copy("a/b", &[id_all])
        );
        assert!(!has_preferred_copy("a/c", &[id_a]) && has_preferred_copy("a/c", &[id_all]));
        assert!(!has_preferred_copy("c", &[id_all]));
        assert!(
            !has_preferred_copy("a/c", &[&replay_identifier(*id_a)])
                && has_preferred_copy("a/c", &[&replay_identifier(*id_all)])
        );
        assert!(overlaps.is_replay(replay_identifier(*id_a)) && !overlaps.is_replay(*id_a));
        assert!(!has_preferred_copy("a/b", &[id_all, id_b]), "one copy for all of them");
        assert!(!has_preferred_copy("a/b", &[]) && !has_preferred_copy("a/b", &[&7]), "identifiers of earlier rules");
    }

    #[test]
    fn a_refused_filter_produces_no_copy() {
        let (mut overlaps, _) = extract_overlaps(&SAMPLE_FILTERS);
        let subscribed = subscribe_all(&mut overlaps, &["a/b"]);
        let [_, (a, id_a), (_, id_all)] = &subscribed[..] else { panic!("{subscribed:?}") };
        assert_eq!(a, "a/#");
        assert!(!overlaps.has_preferred_copy("a/b", [*id_a].into_iter()));
        assert!(overlaps.has_preferred_copy("a/b", [*id_all].into_iter()));
        let (mut full, _) = extract_overlaps(&SAMPLE_FILTERS);
        assert!(
            subscribe_all(&mut full, &[]).iter().all(|(_, identifier)| identifier != id_a),
            "the identifier also depends on a/b"
        );
    }
}
