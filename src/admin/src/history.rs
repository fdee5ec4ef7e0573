//! A day of figures for the charts of the dashboard, so that they are the same in each tab and reach back before it was
//! opened. About 200 kB for each node, in memory. The nodes of a cluster keep each other's: what happened before one of them
//! died is what an operator comes to see, and it has its own back when it starts.

use crate::access::Caller;
use crate::peers::{Missing, Peer, read_all};
use crate::response::{ApiResult, Json, Query};
use crate::routes::AdminState;
use axum::Extension;
use axum::extract::State;
use nightjar_base::Wall;
use nightjar_broker::Totals;
use nightjar_broker::inspect::{Snapshot, Time};
use nightjar_platform::task;
use nightjar_telemetry::percent_encode;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Seconds between two figures of the last hour, and of the day.
const FINE: u64 = 10;
const COARSE: u64 = 60;
/// For how many seconds they are kept.
const HOUR: u64 = 3_600;
const DAY: u64 = 86_400;
/// Seconds after their time by which all nodes have taken their figures.
const LATE: u64 = 2;
/// Other nodes whose figures are kept.
const NODES_KEPT: usize = 24;
/// Marks that are kept.
const MARKS_KEPT: usize = 64;
/// Seconds of the past by which it is judged how fast a disk fills, at most and at least.
const PACE_SECONDS: u64 = 6 * 3_600;
const SHORTEST_PACE_SECONDS: u64 = 1_800;
/// What a disk has to lose meanwhile: segments of the journal come and go.
const PACE_BYTES: f32 = 512.0 * 1_048_576.0;

/// How the values of several nodes make one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Together {
    Sum,
    /// All nodes have the same.
    Most,
    Least,
}

/// The figures, in the order of [`Figures`].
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
    // Each node drops the same from the queues of the store. It is shown as a part of "dropped".
    ("dropped", Together::Most),
];
const DISK: usize = 8;
const PROCESSORS: usize = 9;

type Figures = [f32; SERIES.len()];

/// By seconds since 1970, which are the same at all nodes: the figures of the time before.
type Points = BTreeMap<u64, Figures>;

/// What the counters had at the beginning of a span.
#[derive(Clone, Copy)]
struct Begin {
    at: Wall,
    totals: Totals,
    stored_drops: u64,
    processor: Duration,
}

/// Something that explains why a figure changed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct Mark {
    /// When.
    at: Time,
    /// What happened.
    what: String,
    /// At which node; `null` on a standalone node.
    node: Option<String>,
}

/// The past of one node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Past {
    fine: Points,
    coarse: Points,
    marks: BTreeSet<Mark>,
}

/// What a node knows of itself and of the others.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Known {
    own: Past,
    others: BTreeMap<String, Past>,
}

/// What this node remembers.
#[derive(Default)]
pub(super) struct History {
    known: Known,
    fine_begin: Option<Begin>,
    coarse_begin: Option<Begin>,
    /// When each of the others has last said what it knows, in seconds since 1970.
    heard: BTreeMap<String, u64>,
}

fn seconds(at: Wall) -> u64 {
    at.0 / 1_000
}

fn is_due(begin: Option<&Begin>, every: u64, now: Wall) -> bool {
    begin.is_none_or(|begin| seconds(begin.at) / every != seconds(now) / every)
}

/// The figures of the time since `before`; none if a clock was set meanwhile.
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

    /// Forgets what is too old, and what is of a future that a clock has left again.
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
    /// Whether it is time for the next figures.
    pub(super) fn is_due(&self, now: Wall) -> bool {
        is_due(self.fine_begin.as_ref(), FINE, now)
    }

    /// Adds the figures of this moment. `stored_drops` is how many of the dropped messages each node counts.
    pub(super) fn add(&mut self, snapshot: &Snapshot, stored_drops: u64, processor: Duration) {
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

    /// Remembers that something happened.
    pub(super) fn mark(&mut self, at: Time, what: String, node: Option<String>) {
        self.known.own.marks.insert(Mark { at, what, node });
        self.known.own.forget(seconds(at.0));
    }

    /// Takes what the node `from` knows. This one is called `own`.
    fn learn(&mut self, own: &str, from: String, known: Known, now: Wall) {
        self.heard.insert(from.clone(), seconds(now));
        for (node, past) in [(from, known.own)].into_iter().chain(known.others) {
            if node == own {
                self.known.own.add(past);
            } else if self.known.others.len() < NODES_KEPT || self.known.others.contains_key(&node) {
                self.known.others.entry(node).or_default().add(past);
            }
        }
    }

    /// How many processors were busy with this process during the last seconds.
    pub(super) fn processors(&self) -> f32 {
        self.known.own.fine.last_key_value().map_or(0.0, |(_, figures)| figures[PROCESSORS])
    }

    /// In how many hours the disk is full if it goes on to fill as it did lately; `None` if it does not fill.
    pub(super) fn full_in_hours(&self) -> Option<f64> {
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

/// Figures over time, of all nodes together.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct Charts {
    /// Seconds between two figures.
    step_seconds: u64,
    /// When the first ones were taken; `null` if there are none yet.
    since: Option<Time>,
    /// The figures by name; `null` where there were none. Rates are by the second.
    series: BTreeMap<&'static str, Vec<Option<f32>>>,
    /// What happened meanwhile: starts of nodes, and changes of settings.
    marks: Vec<Mark>,
    /// The times at which the figures lack a node.
    gaps: Vec<Gap>,
    /// Nodes that have not answered. What they have said before is in it.
    missing: Vec<Missing>,
}

/// A time of which no figures of a node are known: it did not run, or nobody has heard it.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct Gap {
    /// Its name.
    node: String,
    /// The first figures without it.
    since: Time,
    /// The last ones.
    until: Time,
}

/// Puts the pasts of several nodes together, time by time, for the last `span` seconds.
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
    // Three digits are what a chart shows.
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

/// Where there are figures, and none of this node.
fn gaps(node: &str, own: &Points, all: &Points) -> Vec<Gap> {
    let times: Vec<u64> = all.keys().copied().collect();
    let spans = times.chunk_by(|one, next| own.contains_key(one) == own.contains_key(next));
    let gap = |span: &[u64]| Gap { node: node.to_owned(), since: moment(span[0]), until: moment(span[span.len() - 1]) };
    spans.filter(|span| !own.contains_key(&span[0])).map(gap).collect()
}

/// The part of the past that is asked for.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct HistoryQuery {
    /// How many seconds; an hour by default, a day at most.
    span: Option<u64>,
}

/// From when on another node wants to know, in seconds since 1970.
#[derive(Debug, Deserialize)]
pub(super) struct SinceQuery {
    since: u64,
    /// The name of that node, which wants its own past too.
    of: String,
}

/// What this node knows of itself, of the one that asks, and of those that are down.
pub(super) async fn known_past(State(state): State<Arc<AdminState>>, Query(query): Query<SinceQuery>) -> Json<Known> {
    let nodes = state.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default();
    let is_wanted = |name: &String| *name == query.of || !nodes.iter().any(|node| node.name == *name && node.up);
    let known = &state.history.lock().known;
    let others = known
        .others
        .iter()
        .filter(|(name, _)| is_wanted(name))
        .map(|(name, past)| (name.clone(), past.since(query.since)));
    Json(Known { own: known.own.since(query.since), others: others.collect() })
}

/// Asks the other nodes for what is new. Returns those that have not answered.
async fn hear_others(state: &Arc<AdminState>) -> Vec<Missing> {
    let Some(own) = state.node.cluster().map(|cluster| cluster.name) else { return Vec::new() };
    let heard = state.history.lock().heard.clone();
    let path = |node: Peer<'_>| {
        let since = heard.get(node.name).map_or(0, |at| at.saturating_sub(2 * COARSE));
        (!node.this).then(|| format!("/peer/history?since={since}&of={}", percent_encode(&own)))
    };
    let (answers, missing) = read_all(state.ask_each(path, None).await);
    for (node, known) in answers {
        state.history.lock().learn(&own, node.unwrap_or_default(), known, state.handle.now().0);
    }
    missing
}

/// Keeps the figures of the other nodes, whether somebody looks or not.
pub(super) async fn exchange(state: Arc<AdminState>) {
    while state.node.cluster().is_some() {
        // When all have taken their next figures.
        let now = state.handle.now().0.0;
        task::sleep(Duration::from_millis(FINE * 1_000 - now.saturating_sub(LATE * 1_000) % (FINE * 1_000))).await;
        hear_others(&state).await;
    }
}

/// Figures over the last hours, of all nodes together. To another node this one tells of itself.
pub(super) async fn history(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<HistoryQuery>,
) -> ApiResult<Charts> {
    let (span, now) = (query.span.unwrap_or(HOUR).clamp(60, DAY), state.handle.now().0);
    let missing = if caller.is_peer() { Vec::new() } else { hear_others(&state).await };
    let own = state.node.cluster().map(|cluster| cluster.name).unwrap_or_default();
    let (history, nothing) = (state.history.lock(), Past::default());
    let mut pasts: BTreeMap<&str, &Past> = missing.iter().map(|of| (of.node.as_str(), &nothing)).collect();
    pasts.extend(history.known.others.iter().filter(|_| !caller.is_peer()).map(|(node, past)| (node.as_str(), past)));
    pasts.insert(&own, &history.known.own);
    Ok(Json(together(&pasts.into_iter().collect::<Vec<_>>(), span, now, missing.clone())))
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
