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

/// The interval between the samples of the last hour, in seconds.
pub(crate) const FINE_INTERVAL_SECONDS: u64 = 10;
/// The interval between the samples of the last day, in seconds.
pub(crate) const COARSE_INTERVAL_SECONDS: u64 = 60;
/// The retention period of the fine-grained samples, in seconds.
pub(crate) const HOUR_SECONDS: u64 = 3_600;
/// The retention period of the coarse samples and the chart events, in seconds.
pub(crate) const DAY_SECONDS: u64 = 86_400;
/// Every node takes a sample within this many seconds after it is due.
pub(crate) const MAX_SAMPLE_DELAY_SECONDS: u64 = 2;
/// The maximum number of other nodes whose history is kept.
const MAX_PEER_HISTORIES: usize = 24;
/// The maximum number of chart events ([`Mark`]s) that are kept per node.
const MAX_CHART_EVENTS: usize = 64;
/// The longest window for estimating how fast the disk fills, in seconds.
const MAX_GROWTH_WINDOW_SECONDS: u64 = 6 * 3_600;
/// The shortest window for estimating how fast the disk fills, in seconds.
const MIN_GROWTH_WINDOW_SECONDS: u64 = 1_800;
/// The minimum loss of free disk space that counts as growth. Smaller changes may only be journal segments being
/// recycled.
const MIN_GROWTH_BYTES: f32 = 512.0 * 1_048_576.0;

/// How the values of several nodes are aggregated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aggregation {
    Sum,
    /// Takes the maximum over all nodes. Used for values that are replicated to every node.
    Max,
    Min,
}

/// The name and aggregation of each chart series, in the order of the values in a [`Sample`].
const CHART_SERIES: [(&str, Aggregation); 11] = [
    ("publish_received", Aggregation::Sum),
    ("publish_sent", Aggregation::Sum),
    ("bytes_received", Aggregation::Sum),
    ("bytes_sent", Aggregation::Sum),
    ("dropped", Aggregation::Sum),
    ("connected", Aggregation::Sum),
    ("queued", Aggregation::Max),
    ("memory_bytes", Aggregation::Sum),
    ("disk_free_bytes", Aggregation::Min),
    ("processors", Aggregation::Sum),
    // Messages dropped from replicated queues. Every node counts the same drops, so they are added to "dropped" only
    // once.
    ("dropped", Aggregation::Max),
];
const DISK_SERIES_INDEX: usize = 8;
const CPU_SERIES_INDEX: usize = 9;

type Sample = [f32; CHART_SERIES.len()];

/// Samples by Unix time in seconds, aligned across nodes. Each sample covers the preceding interval.
type SamplesByTime = BTreeMap<u64, Sample>;

/// The counter values at the start of a sampling interval.
#[derive(Clone, Copy)]
struct CounterSnapshot {
    at: Wall,
    totals: Totals,
    stored_drops: u64,
    cpu_time: Duration,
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
pub(crate) struct NodeHistory {
    fine: SamplesByTime,
    coarse: SamplesByTime,
    marks: BTreeSet<Mark>,
}

/// A node's own history and its copies of other nodes' histories.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Histories {
    own: NodeHistory,
    others: BTreeMap<String, NodeHistory>,
}

/// The histories and sampling state of this node.
#[derive(Default)]
pub(crate) struct History {
    histories: Histories,
    fine_interval_start: Option<CounterSnapshot>,
    coarse_interval_start: Option<CounterSnapshot>,
    /// When each other node last sent its history, as Unix time in seconds.
    pub(crate) last_received: BTreeMap<String, u64>,
}

fn unix_seconds(at: Wall) -> u64 {
    at.0 / 1_000
}

fn is_sample_due(begin: Option<&CounterSnapshot>, interval: u64, now: Wall) -> bool {
    begin.is_none_or(|begin| unix_seconds(begin.at) / interval != unix_seconds(now) / interval)
}

/// Computes the sample for the interval since `before`. Returns `None` if the system clock jumped in that interval.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "charts show three digits")]
fn compute_sample(
    snapshot: &Snapshot,
    (before, now): (&CounterSnapshot, &CounterSnapshot),
    interval: u64,
) -> Option<Sample> {
    let millis =
        Some(now.at.0.saturating_sub(before.at.0)).filter(|millis| (1..=10 * interval * 1_000).contains(millis))?;
    let rate = |read: fn(&CounterSnapshot) -> u64| {
        (read(now).saturating_sub(read(before)) as f64 * 1_000.0 / millis as f64) as f32
    };
    let used = now.cpu_time.saturating_sub(before.cpu_time).as_secs_f64() * 1_000.0 / millis as f64;
    Some([
        rate(|counters| counters.totals.publish_received),
        rate(|counters| counters.totals.publish_sent),
        rate(|counters| counters.totals.bytes_received),
        rate(|counters| counters.totals.bytes_sent),
        rate(|counters| {
            counters.totals.dropped().map(|(_, count)| count).sum::<u64>().saturating_sub(counters.stored_drops)
        }),
        snapshot.clients.connected as f32,
        snapshot.queued.messages as f32,
        snapshot.memory.resident_bytes as f32,
        snapshot.disk_free.unwrap_or_default() as f32,
        used as f32,
        rate(|counters| counters.stored_drops),
    ])
}

impl NodeHistory {
    fn entries_since(&self, since: u64) -> Self {
        let later = |points: &SamplesByTime| points.range(since..).map(|(at, sample)| (*at, *sample)).collect();
        let marks = self.marks.iter().filter(|mark| unix_seconds(mark.at.0) >= since).cloned().collect();
        Self { fine: later(&self.fine), coarse: later(&self.coarse), marks }
    }

    fn merge(&mut self, more: Self) {
        self.fine.extend(more.fine);
        self.coarse.extend(more.coarse);
        self.marks.extend(more.marks);
    }

    /// Removes expired entries, and samples that lie in the future because the clock was set back.
    fn prune(&mut self, now: u64) {
        self.fine.retain(|at, _| (now.saturating_sub(HOUR_SECONDS)..now + HOUR_SECONDS).contains(at));
        self.coarse.retain(|at, _| (now.saturating_sub(DAY_SECONDS)..now + HOUR_SECONDS).contains(at));
        self.marks.retain(|mark| unix_seconds(mark.at.0) + DAY_SECONDS >= now);
        while self.marks.len() > MAX_CHART_EVENTS {
            self.marks.pop_first();
        }
    }
}

impl History {
    /// Whether the next sample is due.
    pub(crate) fn is_sample_due(&self, now: Wall) -> bool {
        is_sample_due(self.fine_interval_start.as_ref(), FINE_INTERVAL_SECONDS, now)
    }

    /// Records a sample. `stored_drops` is the number of drops from replicated queues, which every node counts.
    pub(crate) fn record_sample(&mut self, snapshot: &Snapshot, stored_drops: u64, cpu_time: Duration) {
        let now = CounterSnapshot { at: snapshot.now, totals: snapshot.totals, stored_drops, cpu_time };
        let Histories { own, others } = &mut self.histories;
        for (begin, points, interval) in [
            (&mut self.fine_interval_start, &mut own.fine, FINE_INTERVAL_SECONDS),
            (&mut self.coarse_interval_start, &mut own.coarse, COARSE_INTERVAL_SECONDS),
        ] {
            if is_sample_due(begin.as_ref(), interval, now.at)
                && let Some(before) = begin.replace(now)
                && let Some(sample) = compute_sample(snapshot, (&before, &now), interval)
            {
                points.insert(unix_seconds(now.at) / interval * interval, sample);
            }
        }
        others.values_mut().chain([own]).for_each(|node_history| node_history.prune(unix_seconds(now.at)));
        others.retain(|_, node_history| {
            !(node_history.fine.is_empty() && node_history.coarse.is_empty() && node_history.marks.is_empty())
        });
    }

    /// Records an event that the dashboard marks on its charts.
    pub(crate) fn add_chart_event(&mut self, at: Time, what: String, node: Option<String>) {
        self.histories.own.marks.insert(Mark { at, what, node });
        self.histories.own.prune(unix_seconds(at.0));
    }

    /// Merges the histories received from the node `from`. `own` is this node's name.
    pub(crate) fn merge_from_peer(&mut self, own: &str, from: String, known: Histories, now: Wall) {
        self.last_received.insert(from.clone(), unix_seconds(now));
        for (node, node_history) in [(from, known.own)].into_iter().chain(known.others) {
            if node == own {
                self.histories.own.merge(node_history);
            } else if self.histories.others.len() < MAX_PEER_HISTORIES || self.histories.others.contains_key(&node) {
                self.histories.others.entry(node).or_default().merge(node_history);
            }
        }
    }

    /// Returns the samples and events from the time `since` on, for this node and for the other nodes that `is_wanted`
    /// selects.
    pub(crate) fn entries_since(&self, since: u64, is_wanted: impl Fn(&str) -> bool) -> Histories {
        let others = self.histories.others.iter().filter(|(name, _)| is_wanted(name));
        let others = others.map(|(name, node_history)| (name.clone(), node_history.entries_since(since))).collect();
        Histories { own: self.histories.own.entries_since(since), others }
    }

    /// The charts of the last `span` seconds, for the node `own` and optionally for all other nodes.
    pub(crate) fn charts(&self, own: &str, with_others: bool, span: u64, now: Wall, missing: &[Missing]) -> Charts {
        let empty = NodeHistory::default();
        let mut histories: BTreeMap<&str, &NodeHistory> =
            missing.iter().map(|down| (down.node.as_str(), &empty)).collect();
        histories.extend(
            self.histories
                .others
                .iter()
                .filter(|_| with_others)
                .map(|(node, node_history)| (node.as_str(), node_history)),
        );
        histories.insert(own, &self.histories.own);
        aggregate_into_charts(&histories.into_iter().collect::<Vec<_>>(), span, now, missing.to_vec())
    }

    /// The CPU usage of this process in the latest sample, in cores.
    pub(crate) fn cpu_cores_used(&self) -> f32 {
        self.histories.own.fine.last_key_value().map_or(0.0, |(_, sample)| sample[CPU_SERIES_INDEX])
    }

    /// Hours until the disk is full at the recent growth rate. Returns `None` if the samples cover less than
    /// `MIN_GROWTH_WINDOW_SECONDS`, or if usage has grown by less than `MIN_GROWTH_BYTES`.
    pub(crate) fn hours_until_disk_full(&self) -> Option<f64> {
        let points = &self.histories.own.coarse;
        let (end, now) = points.last_key_value().map(|(at, sample)| (*at, sample[DISK_SERIES_INDEX]))?;
        let (begin, then) = points
            .range(end.saturating_sub(MAX_GROWTH_WINDOW_SECONDS)..)
            .next()
            .map(|(at, sample)| (*at, sample[DISK_SERIES_INDEX]))?;
        let seconds = end - begin;
        if seconds < MIN_GROWTH_WINDOW_SECONDS || then - now < MIN_GROWTH_BYTES {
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
fn aggregate_into_charts(histories: &[(&str, &NodeHistory)], span: u64, now: Wall, missing: Vec<Missing>) -> Charts {
    let (step, begin) = (
        if span <= HOUR_SECONDS { FINE_INTERVAL_SECONDS } else { COARSE_INTERVAL_SECONDS },
        unix_seconds(now).saturating_sub(span),
    );
    let points = |node_history: &'_ NodeHistory| -> SamplesByTime {
        let all = if step == FINE_INTERVAL_SECONDS { &node_history.fine } else { &node_history.coarse };
        all.range(begin..=unix_seconds(now).saturating_sub(MAX_SAMPLE_DELAY_SECONDS).max(begin))
            .map(|(at, sample)| (*at, *sample))
            .collect()
    };
    let points_by_node: Vec<(&str, SamplesByTime)> =
        histories.iter().map(|(node, node_history)| (*node, points(node_history))).collect();
    let mut all = SamplesByTime::new();
    for (at, more) in points_by_node.iter().flat_map(|(_, points)| points) {
        all.entry(*at).and_modify(|known| add_node_sample(known, more)).or_insert(*more);
    }
    let (first, last) = (all.keys().next().copied(), all.keys().next_back().copied());
    let times = || first.into_iter().flat_map(|first| (first..=last.unwrap_or(first)).step_by(step as usize));
    // Round the values, because the charts show only three digits.
    let rounded = |value: f32| if value >= 100.0 { value.round() } else { (value * 100.0).round() / 100.0 };
    let value = |name: &str, sample: &Sample| {
        rounded(
            CHART_SERIES.iter().zip(sample).filter(|((series, _), _)| *series == name).map(|(_, value)| value).sum(),
        )
    };
    let series = CHART_SERIES
        .iter()
        .map(|(name, _)| (*name, times().map(|at| all.get(&at).map(|sample| value(name, sample))).collect()));
    let marks = histories
        .iter()
        .flat_map(|(_, node_history)| &node_history.marks)
        .filter(|mark| unix_seconds(mark.at.0) >= begin);
    Charts {
        step_seconds: step,
        since: first.map(time_from_seconds),
        series: series.collect(),
        marks: marks.cloned().collect::<BTreeSet<_>>().into_iter().collect(),
        gaps: points_by_node.iter().flat_map(|(node, points)| find_gaps(node, points, &all)).collect(),
        missing,
    }
}

fn time_from_seconds(seconds: u64) -> Time {
    Time(Wall(seconds * 1_000))
}

fn add_node_sample(known: &mut Sample, more: &Sample) {
    for ((known, more), (_, how)) in known.iter_mut().zip(more).zip(CHART_SERIES) {
        *known = match how {
            Aggregation::Sum => *known + more,
            Aggregation::Max => known.max(*more),
            Aggregation::Min => known.min(*more),
        };
    }
}

/// Finds the periods in which `all` has samples but `own` does not.
fn find_gaps(node: &str, own: &SamplesByTime, all: &SamplesByTime) -> Vec<Gap> {
    let times: Vec<u64> = all.keys().copied().collect();
    let spans = times.chunk_by(|one, next| own.contains_key(one) == own.contains_key(next));
    let gap = |span: &[u64]| Gap {
        node: node.to_owned(),
        since: time_from_seconds(span[0]),
        until: time_from_seconds(span[span.len() - 1]),
    };
    spans.filter(|span| !own.contains_key(&span[0])).map(gap).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_history(points: &[(u64, f32)]) -> NodeHistory {
        NodeHistory {
            fine: points.iter().map(|(at, value)| (*at, [*value; CHART_SERIES.len()])).collect(),
            ..NodeHistory::default()
        }
    }

    #[test]
    fn samples_with_the_same_time_are_aggregated() {
        let (one, mut two) =
            (node_history(&[(110, 1.0), (120, 1.0)]), node_history(&[(120, 3.0), (140, 5.0), (150, 9.0)]));
        two.marks = [5, 105].map(|at| Mark { at: time_from_seconds(at), what: "started".into(), node: None }).into();
        let charts = aggregate_into_charts(&[("n1", &one), ("n2", &two)], 60, Wall(151_000), Vec::new());
        assert_eq!(charts.series["connected"], [Some(1.0), Some(4.0), None, Some(5.0)]);
        assert_eq!(charts.series["queued"], [Some(1.0), Some(3.0), None, Some(5.0)]);
        assert_eq!(charts.series["disk_free_bytes"], [Some(1.0), Some(1.0), None, Some(5.0)]);
        assert_eq!(charts.series["dropped"][1], Some(4.0 + 3.0), "drops from replicated queues count once");
        assert_eq!(
            (charts.since, charts.marks.len()),
            (Some(time_from_seconds(110)), 1),
            "the mark of a start precedes the first sample"
        );
        let gap =
            |node: &str, at| Gap { node: node.into(), since: time_from_seconds(at), until: time_from_seconds(at) };
        assert_eq!(charts.gaps, [gap("n1", 140), gap("n2", 110)]);
        assert_eq!(aggregate_into_charts(&[], 60, Wall(0), Vec::new()).since, None);
    }

    #[test]
    fn restarted_node_recovers_its_history_from_a_peer() {
        let mut history = History::default();
        let others =
            [("n1".to_owned(), node_history(&[(10, 20.0)])), ("n3".to_owned(), node_history(&[(10, 3.0)]))].into();
        history.merge_from_peer("n1", "n2".into(), Histories { own: node_history(&[(10, 2.0)]), others }, Wall(0));
        assert_eq!((history.histories.own.fine[&10][0], history.histories.others.len()), (20.0, 2));
    }

    #[test]
    fn time_until_disk_is_full_follows_the_growth_rate() {
        let disk = |lost: f32| {
            let mut history = History::default();
            for minute in 0..=60_u16 {
                let mut sample = Sample::default();
                sample[DISK_SERIES_INDEX] = 10e9 - lost * f32::from(minute) / 60.0;
                history.histories.own.coarse.insert(u64::from(minute) * 60, sample);
            }
            history.hours_until_disk_full()
        };
        assert_eq!(disk(0.0), None);
        assert_eq!(disk(1e6), None);
        assert!(disk(1e9).is_some_and(|hours| (hours - 9.0).abs() < 0.01), "{:?}", disk(1e9));
    }
}
