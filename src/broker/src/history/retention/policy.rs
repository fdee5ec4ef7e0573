//! Decides how much of a stream, or of the dead letters, to delete. This module does no I/O.
//!
//! Only three things justify a deletion:
//!
//! 1. The age limit in effect, measured up to the earliest possible true time.
//! 2. The size limit in effect.
//! 3. While disks are short, an equal amount of new data. The tables reuse freed space instead of returning it to the
//!    file system, so deleting more would not end the shortage.

use crate::history::stream_catalog::definition::StreamLimits;
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A stream is trimmed in steps of a hundredth of its limits, which saves disk syncs. These are the largest steps.
const MAX_AGE_STEP_MS: u64 = 60_000;
const MAX_SIZE_STEP_BYTES: u64 = 1 << 20;
/// A stream or the dead letters may reach this size even on a short disk. Otherwise an empty stream would lose every
/// message before its readers get it.
pub(super) const MIN_SIZE_CAP_BYTES: u64 = 1 << 20;
/// A topic or filter counts as large if it has at least this percentage of a stream's size.
const LARGE_TOPIC_PERCENT: usize = 15;
const MAX_LARGE_TOPICS: usize = 3;
/// Filters with more levels than this are not reported as large.
const MAX_FILTER_LEVELS: usize = 16;

/// Why messages are deleted before their age limit. This is a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SizeCause {
    /// They exceed the size limit.
    Limit,
    /// New messages replace them, because disks are short.
    DiskShortage,
}

/// The size of the oldest messages to delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Excess {
    pub(super) bytes: u64,
    pub(super) cause: SizeCause,
}

impl Excess {
    /// Whether the next message, of this size, is deleted. If so, the excess shrinks by that size.
    pub(super) fn take(&mut self, bytes: u64) -> bool {
        let is_taken = match self.cause {
            SizeCause::Limit => self.bytes > 0,
            SizeCause::DiskShortage => self.bytes >= bytes,
        };
        self.bytes -= if is_taken { bytes.min(self.bytes) } else { 0 };
        is_taken
    }

    /// Extends the excess over a stream's size limit to a whole step.
    pub(super) fn with_step(self, limits: StreamLimits) -> Self {
        let step = if self.cause == SizeCause::Limit { (limits.max_bytes / 100).min(MAX_SIZE_STEP_BYTES) } else { 0 };
        Self { bytes: self.bytes + step, ..self }
    }
}

/// The size at which a disk shortage has stopped the growth of a stream, or of the dead letters.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizeCap {
    initial_bytes: u64,
    peak_queued_bytes: u64,
    bytes: u64,
}

impl SizeCap {
    pub(super) fn new(present_bytes: u64) -> Self {
        let bytes = present_bytes.max(MIN_SIZE_CAP_BYTES);
        Self { initial_bytes: bytes, peak_queued_bytes: 0, bytes }
    }

    /// Lets the dead letters grow into the space that queues have freed. A backlog that becomes dead letters needs no
    /// more space than before.
    pub(super) fn follow_queues(&mut self, present_bytes: u64, queued_bytes: u64) {
        self.peak_queued_bytes = self.peak_queued_bytes.max(queued_bytes);
        let available = self.initial_bytes + (self.peak_queued_bytes - queued_bytes);
        self.bytes = self.bytes.max(present_bytes.min(available));
    }
}

/// The part of `bytes` that exceeds the size limit or the cap of a disk shortage.
pub(super) fn excess(bytes: u64, limits: StreamLimits, cap: Option<&SizeCap>) -> Option<Excess> {
    let (allowed, cause) = match cap {
        Some(cap) if cap.bytes < limits.max_bytes => (cap.bytes, SizeCause::DiskShortage),
        _ => (limits.max_bytes, SizeCause::Limit),
    };
    (bytes > allowed).then(|| Excess { bytes: bytes - allowed, cause })
}

/// Messages from before the result exceed the age limit at the time `at`.
pub(super) fn oldest_kept(limits: StreamLimits, at: Wall) -> Wall {
    Wall(at.0.saturating_sub(limits.max_age_ms))
}

/// The milliseconds between two trims of a stream by age.
pub(super) fn age_step_ms(limits: StreamLimits) -> u64 {
    (limits.max_age_ms / 100).min(MAX_AGE_STEP_MS)
}

/// Whether a stream that keeps only `kept_ms` of history is far below its age limit.
pub(super) fn is_cut_short(limits: StreamLimits, kept_ms: u64) -> bool {
    limits.max_age_ms != u64::MAX && kept_ms < limits.max_age_ms / 2
}

/// The size to which the largest destinations must shrink to free `excess` bytes. `sizes` is in descending order.
pub(super) fn fair_size(sizes: &[u64], excess: u64) -> u64 {
    let mut total = 0;
    for (count, size) in (1..).zip(sizes) {
        total += size;
        let level = total.saturating_sub(excess) / count;
        if sizes.get(count as usize).is_none_or(|next| level >= *next) {
            return level;
        }
    }
    0
}

/// The narrowest topics and filters that match a large part of `samples`, each with its percentage, largest first.
pub(super) fn largest_topics(samples: &[String]) -> Vec<(String, usize)> {
    let (mut rest, mut largest): (Vec<&String>, Vec<_>) = (samples.iter().collect(), Vec::new());
    while largest.len() < MAX_LARGE_TOPICS {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for topic in &rest {
            let parents = topic.match_indices('/').take(MAX_FILTER_LEVELS).map(|(at, _)| &topic[..=at]);
            let prefixes = parents.filter(|parent| parent.len() < topic.len()).chain([topic.as_str()]);
            prefixes.for_each(|prefix| *counts.entry(prefix).or_default() += 1);
        }
        let large = counts.into_iter().filter(|(_, count)| count * 100 >= LARGE_TOPIC_PERCENT * samples.len());
        let Some((prefix, count)) = large.max_by_key(|(prefix, _)| prefix.len()) else { break };
        let is_filter = prefix.ends_with('/');
        largest.push((if is_filter { format!("{prefix}#") } else { prefix.to_owned() }, count * 100 / samples.len()));
        rest.retain(|topic| *topic != prefix && !(is_filter && topic.starts_with(prefix)));
    }
    largest.sort_by_key(|(_, percent)| std::cmp::Reverse(*percent));
    largest
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const LIMITS: StreamLimits = StreamLimits { max_age_ms: 1_000, max_bytes: 100 * MIB };

    #[test]
    fn a_shortage_deletes_at_most_the_new_data() {
        let cap = SizeCap::new(10 * MIB);
        assert_eq!(excess(10 * MIB, LIMITS, Some(&cap)), None);
        let mut excess = excess(10 * MIB + 250, LIMITS, Some(&cap)).expect("the stream has grown").with_step(LIMITS);
        assert_eq!([100, 100, 100].map(|bytes| excess.take(bytes)), [true, true, false]);
    }

    #[test]
    fn a_limit_is_met_exactly() {
        let mut excess = excess(100 * MIB + 150, LIMITS, None).expect("the limit is exceeded");
        assert_eq!([100, 100, 100].map(|bytes| excess.take(bytes)), [true, true, false]);
    }

    #[test]
    fn a_backlog_that_becomes_dead_letters_is_not_growth() {
        let mut cap = SizeCap::new(2 * MIB);
        let mut check = |dead, queued| {
            cap.follow_queues(dead * MIB, queued * MIB);
            excess(dead * MIB, LIMITS, Some(&cap)).map_or(0, |excess| excess.bytes / MIB)
        };
        assert_eq!([check(2, 30), check(32, 0), check(32, 20), check(33, 20)], [0, 0, 0, 1]);
    }

    #[test]
    fn the_largest_destinations_shrink_first() {
        let levels = [0, 30, 40, 60, 158, 500].map(|excess| fair_size(&[100, 60, 1], excess));
        assert_eq!(levels, [100, 70, 60, 50, 1, 0]);
    }

    #[test]
    fn many_small_topics_are_named_by_their_filter() {
        let spread = (0..30).map(|number| format!("tenants/ann/orders/{number}"));
        let samples: Vec<_> =
            spread.chain(vec!["tenants/bob/debug".to_owned(); 65]).chain(vec!["a".into(); 5]).collect();
        let expected = [("tenants/bob/debug".to_owned(), 65), ("tenants/ann/orders/#".to_owned(), 30)];
        assert_eq!(largest_topics(&samples), expected);
    }
}
