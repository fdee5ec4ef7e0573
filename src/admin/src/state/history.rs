//! The last 24 hours of statistics, for the dashboard's charts.
//!
//! The history is kept on the server, so every browser tab shows the same charts, including the time before it was
//! opened. It uses about 200 kB of memory per node. Cluster nodes keep copies of each other's history. An operator can
//! therefore see what preceded a node failure, and a restarted node recovers its own history.

use crate::model::Missing;
use nightjar_base::Wall;
use nightjar_broker::Totals;
use nightjar_broker::inspect::{Snapshot, Time};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The sampling intervals in seconds, for the last hour and for the last day.
pub(crate) const FINE: u64 = 10;
pub(crate) const COARSE: u64 = 60;
/// The retention periods of the two resolutions, in seconds.
pub(crate) const HOUR: u64 = 3_600;
pub(crate) const DAY: u64 = 86_400;
/// Seconds after a sample is due by which every node has taken it.
pub(crate) const LATE: u64 = 2;
/// The maximum number of other nodes whose history is kept.
const NODES_KEPT: usize = 24;
/// The maximum number of marks kept per node.
const MARKS_KEPT: usize = 64;
/// The longest and shortest window for estimating how fast the disk fills, in seconds.
const PACE_SECONDS: u64 = 6 * 3_600;
const SHORTEST_PACE_SECONDS: u64 = 1_800;
/// The minimum loss of free space in that window. Smaller changes may only be journal segments being recycled.
const PACE_BYTES: f32 = 512.0 * 1_048_576.0;

/// How the values of several nodes are aggregated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Together {
    Sum,
    /// The maximum, for values that are replicated to every node.
    Most,
    Least,
}

/// The series, in the order of [`Figures`].
const SERIES: [(&str, Together); 11] = [
    ("publish_received", Together::Sum),
    ("publish_sent", Together::Sum),
    ("bytes_received", Together::Sum),
    ("bytes_sent", Together::Sum),
    ("dropped", Together::Sum),
    ("connected", Together::Sum),
    ("queued", Together::Most),
    ("memory_bytes", Together::Sum),
    ("disk_free_bytes", Together::Least),
    ("processors", Together::Sum),
    // Drops from replicated queues, which every node counts. They are added to "dropped" once.
    ("dropped", Together::Most),
];
const DISK: usize = 8;
const PROCESSORS: usize = 9;

type Figures = [f32; SERIES.len()];

/// Samples by Unix time in seconds, aligned across nodes. Each sample covers the preceding interval.
type Points = BTreeMap<u64, Figures>;

/// The counter values at the start of a sampling interval.
#[derive(Clone, Copy)]
struct Begin {
    at: Wall,
    totals: Totals,
    stored_drops: u64,
    processor: Duration,
}

/// An event that may explain a change in the statistics.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Mark {
    /// When the event occurred.
    at: Time,
    /// A description of the event.
    what: String,
    /// The name of the node on which the event occurred. `null` on a standalone node.
    node: Option<String>,
}

/// The history of one node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Past {
    fine: Points,
    coarse: Points,
    marks: BTreeSet<Mark>,
}

/// A node's own history and its copies of other nodes' histories.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Known {
    own: Past,
    others: BTreeMap<String, Past>,
}

/// The histories and sampling state of this node.
#[derive(Default)]
pub(crate) struct History {
    known: Known,
    fine_begin: Option<Begin>,
    coarse_begin: Option<Begin>,
    /// When each other node last sent its history, as Unix time in seconds.
    pub(crate) heard: BTreeMap<String, u64>,
}

fn seconds(at: Wall) -> u64 {
    at.0 / 1_000
}

fn is_due(begin: Option<&Begin>, every: u64, now: Wall) -> bool {
    begin.is_none_or(|begin| seconds(begin.at) / every != seconds(now) / every)
}

/// Computes the sample for the interval since `before`. Returns `None` if the system clock jumped in that interval.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "charts show three digits")]
fn figures(snapshot: &Snapshot, (before, now): (&Begin, &Begin), every: u64) -> Option<Figures> {
    let millis =
        Some(now.at.0.saturating_sub(before.at.0)).filter(|millis| (1..=10 * every * 1_000).contains(millis))?;
    let rate = |of: fn(&Begin) -> u64| (of(now).saturating_sub(of(before)) as f64 * 1_000.0 / millis as f64) as f32;
    let used = now.processor.saturating_sub(before.processor).as_secs_f64() * 1_000.0 / millis as f64;
    Some([
        rate(|of| of.totals.publish_received),
        rate(|of| of.totals.publish_sent),
        rate(|of| of.totals.bytes_received),
        rate(|of| of.totals.bytes_sent),
        rate(|of| of.totals.dropped().map(|(_, count)| count).sum::<u64>().saturating_sub(of.stored_drops)),
        snapshot.clients.connected as f32,
        snapshot.queued.messages as f32,
        snapshot.memory.resident_bytes as f32,
        snapshot.disk_free.unwrap_or_default() as f32,
        used as f32,
        rate(|of| of.stored_drops),
    ])
}

impl Past {
    fn since(&self, since: u64) -> Self {
        let later = |points: &Points| points.range(since..).map(|(at, figures)| (*at, *figures)).collect();
        let marks = self.marks.iter().filter(|mark| seconds(mark.at.0) >= since).cloned().collect();
        Self { fine: later(&self.fine), coarse: later(&self.coarse), marks }
    }

    fn add(&mut self, more: Self) {
        self.fine.extend(more.fine);
        self.coarse.extend(more.coarse);
        self.marks.extend(more.marks);
    }

    /// Removes expired entries, and samples that lie in the future because the clock was set back.
    fn forget(&mut self, now: u64) {
        self.fine.retain(|at, _| (now.saturating_sub(HOUR)..now + HOUR).contains(at));
        self.coarse.retain(|at, _| (now.saturating_sub(DAY)..now + HOUR).contains(at));
        self.marks.retain(|mark| seconds(mark.at.0) + DAY >= now);
        while self.marks.len() > MARKS_KEPT {
            self.marks.pop_first();
        }
    }
}

impl History {
    /// Whether the next sample is due.
    pub(crate) fn is_due(&self, now: Wall) -> bool {
        is_due(self.fine_begin.as_ref(), FINE, now)
    }

    /// Records a sample. `stored_drops` is the number of drops from replicated queues, which every node counts.
    pub(crate) fn add(&mut self, snapshot: &Snapshot, stored_drops: u64, processor: Duration) {
        let now = Begin { at: snapshot.now, totals: snapshot.totals, stored_drops, processor };
        let Known { own, others } = &mut self.known;
        for (begin, points, every) in
            [(&mut self.fine_begin, &mut own.fine, FINE), (&mut self.coarse_begin, &mut own.coarse, COARSE)]
        {
            if is_due(begin.as_ref(), every, now.at)
                && let Some(before) = begin.replace(now)
                && let Some(figures) = figures(snapshot, (&before, &now), every)
            {
                points.insert(seconds(now.at) / every * every, figures);
            }
        }
        others.values_mut().chain([own]).for_each(|past| past.forget(seconds(now.at)));
        others.retain(|_, past| !(past.fine.is_empty() && past.coarse.is_empty() && past.marks.is_empty()));
    }

    /// Records an event.
    pub(crate) fn mark(&mut self, at: Time, what: String, node: Option<String>) {
        self.known.own.marks.insert(Mark { at, what, node });
        self.known.own.forget(seconds(at.0));
    }

    /// Merges the histories received from the node `from`. `own` is this node's name.
    pub(crate) fn learn(&mut self, own: &str, from: String, known: Known, now: Wall) {
        self.heard.insert(from.clone(), seconds(now));
        for (node, past) in [(from, known.own)].into_iter().chain(known.others) {
            if node == own {
                self.known.own.add(past);
            } else if self.known.others.len() < NODES_KEPT || self.known.others.contains_key(&node) {
                self.known.others.entry(node).or_default().add(past);
            }
        }
    }

    /// This node's history since `since`, and the copies for the nodes that `is_wanted` selects.
    pub(crate) fn since(&self, since: u64, is_wanted: impl Fn(&str) -> bool) -> Known {
        let others = self.known.others.iter().filter(|(name, _)| is_wanted(name));
        let others = others.map(|(name, past)| (name.clone(), past.since(since))).collect();
        Known { own: self.known.own.since(since), others }
    }

    /// The charts of the last `span` seconds, for the node `own` and optionally for all other nodes.
    pub(crate) fn charts(&self, own: &str, with_others: bool, span: u64, now: Wall, missing: &[Missing]) -> Charts {
        let nothing = Past::default();
        let mut pasts: BTreeMap<&str, &Past> = missing.iter().map(|down| (down.node.as_str(), &nothing)).collect();
        pasts.extend(self.known.others.iter().filter(|_| with_others).map(|(node, past)| (node.as_str(), past)));
        pasts.insert(own, &self.known.own);
        together(&pasts.into_iter().collect::<Vec<_>>(), span, now, missing.to_vec())
    }

    /// The CPU usage of this process in the latest sample, in cores.
    pub(crate) fn processors(&self) -> f32 {
        self.known.own.fine.last_key_value().map_or(0.0, |(_, figures)| figures[PROCESSORS])
    }

    /// Hours until the disk is full at the recent growth rate, or `None` if usage is not growing.
    pub(crate) fn full_in_hours(&self) -> Option<f64> {
        let points = &self.known.own.coarse;
        let (end, now) = points.last_key_value().map(|(at, figures)| (*at, figures[DISK]))?;
        let (begin, then) = points.range(end.saturating_sub(PACE_SECONDS)..).next().map(|(at, of)| (*at, of[DISK]))?;
        let seconds = end - begin;
        if seconds < SHORTEST_PACE_SECONDS || then - now < PACE_BYTES {
            return None;
        }
        #[allow(clippy::cast_precision_loss, reason = "a few hours")]
        let hours = seconds as f64 / 3_600.0;
        Some(f64::from(now) / f64::from(then - now) * hours)
    }
}

/// Time series of statistics, aggregated over all nodes.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Charts {
    /// The interval between samples, in seconds.
    step_seconds: u64,
    /// The time of the first sample. `null` if there are no samples yet.
    since: Option<Time>,
    /// The samples of each statistic, oldest first. A value is `null` if no node has a sample for that time.
    ///
    /// `publish_received`, `publish_sent` and `dropped` are in messages per second, `bytes_received` and `bytes_sent`
    /// in bytes per second, and `processors` in CPU cores. `connected` counts clients, and `queued` counts messages.
    /// `memory_bytes` is the total resident memory, and `disk_free_bytes` is the lowest free space of any node.
    series: BTreeMap<&'static str, Vec<Option<f32>>>,
    /// Events during the period: node starts and configuration changes.
    marks: Vec<Mark>,
    /// Periods in which the samples do not include one of the nodes.
    gaps: Vec<Gap>,
    /// The nodes that did not respond. Samples that they sent earlier are included.
    missing: Vec<Missing>,
}

/// A period without samples from a node, because the node was down or unreachable.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct Gap {
    /// The name of the node.
    node: String,
    /// The time of the first sample without this node.
    since: Time,
    /// The time of the last sample without this node.
    until: Time,
}

/// Aggregates the histories of several nodes, sample by sample, for the last `span` seconds.
fn together(pasts: &[(&str, &Past)], span: u64, now: Wall, missing: Vec<Missing>) -> Charts {
    let (step, begin) = (if span <= HOUR { FINE } else { COARSE }, seconds(now).saturating_sub(span));
    let points = |past: &'_ Past| -> Points {
        let all = if step == FINE { &past.fine } else { &past.coarse };
        all.range(begin..=seconds(now).saturating_sub(LATE).max(begin)).map(|(at, figures)| (*at, *figures)).collect()
    };
    let of_nodes: Vec<(&str, Points)> = pasts.iter().map(|(node, past)| (*node, points(past))).collect();
    let mut all = Points::new();
    for (at, more) in of_nodes.iter().flat_map(|(_, points)| points) {
        all.entry(*at).and_modify(|known| add(known, more)).or_insert(*more);
    }
    let (first, last) = (all.keys().next().copied(), all.keys().next_back().copied());
    let times = || first.into_iter().flat_map(|first| (first..=last.unwrap_or(first)).step_by(step as usize));
    // Charts show only three digits.
    let rounded = |value: f32| if value >= 100.0 { value.round() } else { (value * 100.0).round() / 100.0 };
    let value = |name: &str, figures: &Figures| {
        rounded(SERIES.iter().zip(figures).filter(|((of, _), _)| *of == name).map(|(_, value)| value).sum())
    };
    let series =
        SERIES.iter().map(|(name, _)| (*name, times().map(|at| all.get(&at).map(|of| value(name, of))).collect()));
    let marks = pasts.iter().flat_map(|(_, past)| &past.marks).filter(|mark| seconds(mark.at.0) >= begin);
    Charts {
        step_seconds: step,
        since: first.map(moment),
        series: series.collect(),
        marks: marks.cloned().collect::<BTreeSet<_>>().into_iter().collect(),
        gaps: of_nodes.iter().flat_map(|(node, points)| gaps(node, points, &all)).collect(),
        missing,
    }
}

fn moment(seconds: u64) -> Time {
    Time(Wall(seconds * 1_000))
}

fn add(known: &mut Figures, more: &Figures) {
    for ((known, more), (_, how)) in known.iter_mut().zip(more).zip(SERIES) {
        *known = match how {
            Together::Sum => *known + more,
            Together::Most => known.max(*more),
            Together::Least => known.min(*more),
        };
    }
}

/// Finds the periods in which `all` has samples but `own` does not.
fn gaps(node: &str, own: &Points, all: &Points) -> Vec<Gap> {
    let times: Vec<u64> = all.keys().copied().collect();
    let spans = times.chunk_by(|one, next| own.contains_key(one) == own.contains_key(next));
    let gap = |span: &[u64]| Gap { node: node.to_owned(), since: moment(span[0]), until: moment(span[span.len() - 1]) };
    spans.filter(|span| !own.contains_key(&span[0])).map(gap).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn past(points: &[(u64, f32)]) -> Past {
        Past { fine: points.iter().map(|(at, value)| (*at, [*value; SERIES.len()])).collect(), ..Past::default() }
    }

    #[test]
    fn nodes_are_added_up_time_by_time() {
        let (one, mut two) = (past(&[(110, 1.0), (120, 1.0)]), past(&[(120, 3.0), (140, 5.0), (150, 9.0)]));
        two.marks = [5, 105].map(|at| Mark { at: moment(at), what: "started".into(), node: None }).into();
        let charts = together(&[("n1", &one), ("n2", &two)], 60, Wall(151_000), Vec::new());
        assert_eq!(charts.series["connected"], [Some(1.0), Some(4.0), None, Some(5.0)]);
        assert_eq!(charts.series["queued"], [Some(1.0), Some(3.0), None, Some(5.0)]);
        assert_eq!(charts.series["disk_free_bytes"], [Some(1.0), Some(1.0), None, Some(5.0)]);
        assert_eq!(charts.series["dropped"][1], Some(4.0 + 3.0), "what each node drops alike counts once");
        assert_eq!((charts.since, charts.marks.len()), (Some(moment(110)), 1), "a start comes before the first figure");
        let gap = |node: &str, at| Gap { node: node.into(), since: moment(at), until: moment(at) };
        assert_eq!(charts.gaps, [gap("n1", 140), gap("n2", 110)]);
        assert_eq!(together(&[], 60, Wall(0), Vec::new()).since, None);
    }

    #[test]
    fn a_node_that_starts_has_its_past_back() {
        let mut history = History::default();
        let others = [("n1".to_owned(), past(&[(10, 20.0)])), ("n3".to_owned(), past(&[(10, 3.0)]))].into();
        history.learn("n1", "n2".into(), Known { own: past(&[(10, 2.0)]), others }, Wall(0));
        assert_eq!((history.known.own.fine[&10][0], history.known.others.len()), (20.0, 2));
    }

    #[test]
    fn a_disk_is_full_when_its_pace_says_so() {
        let disk = |lost: f32| {
            let mut history = History::default();
            for minute in 0..=60_u16 {
                let mut figures = Figures::default();
                figures[DISK] = 10e9 - lost * f32::from(minute) / 60.0;
                history.known.own.coarse.insert(u64::from(minute) * 60, figures);
            }
            history.full_in_hours()
        };
        assert_eq!(disk(0.0), None);
        assert_eq!(disk(1e6), None);
        assert!(disk(1e9).is_some_and(|hours| (hours - 9.0).abs() < 0.01), "{:?}", disk(1e9));
    }
}
