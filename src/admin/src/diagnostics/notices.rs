//! Decides when to announce that an alert has begun or cleared, and tracks which destinations still need each notice.
//!
//! The notices are not replicated through Raft, because the most important ones concern the loss of the quorum. Nodes
//! merge each other's lists instead. Merging is idempotent and commutative, so both sides of a partition may add
//! notices.

use crate::diagnostics::alerts::Alert;
use crate::model::Missing;
use nightjar_base::{Tick, Wall, fnv1a};
use nightjar_broker::inspect::Time;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// An alert must last this long to be announced, in milliseconds.
const ANNOUNCE_AFTER_MS: u64 = 9_000;
/// The delay for the absence of a node. It allows for a restart, but still announces a dead node within 30 s.
const ABSENCE_ANNOUNCE_AFTER_MS: u64 = 19_000;
/// The delay for the alerts of a node that is starting. It includes 30 s for outdated DNS answers.
const STARTUP_ANNOUNCE_AFTER_MS: u64 = 44_000;
/// The delay for under-replicated shards. It is longer, because that alert can span the restarts of all nodes.
const ROLLING_RESTART_ANNOUNCE_AFTER_MS: u64 = 299_000;
/// An alert must be absent this long to be cleared, in milliseconds. Each recurrence within an hour doubles the time,
/// up to [`MAX_CLEAR_AFTER_MS`].
const CLEAR_AFTER_MS: u64 = 19_000;
/// The longest time for which a recurring alert must be absent to be cleared, in milliseconds.
const MAX_CLEAR_AFTER_MS: u64 = 900_000;
const HOUR_MS: u64 = 3_600_000;
/// How long a notice is kept and retried. The latest notice of an active alert is always kept.
const NOTICE_RETENTION_MS: u64 = 24 * HOUR_MS;
/// The number of notices above which the oldest are removed early. The latest notice of an active alert is kept.
const MAX_NOTICES: usize = 500;

/// The announcement that an alert has begun or cleared. Nodes exchange it, so the field names must not change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Notice {
    pub(crate) key: String,
    /// The position among the notices with this key, starting at 1. Odd numbers announce that the alert began, and even
    /// numbers that it cleared.
    pub(crate) number: u64,
    pub(crate) at: Time,
    pub(crate) began_at: Time,
    pub(crate) alert: Alert,
    /// The destinations that have not received the notice yet.
    pub(crate) undelivered: BTreeSet<String>,
}

impl Notice {
    pub(crate) fn announces_start(&self) -> bool {
        self.number % 2 == 1
    }

    pub(crate) fn state(&self) -> &'static str {
        if self.announces_start() { "began" } else { "cleared" }
    }
}

/// The key that identifies an alert over time. It includes the subject only for alerts about a bridge, a node, a
/// certificate or a webhook. The subject of other alerts can change: an alert about clients or queues names whichever
/// one is currently the worst.
fn alert_key(alert: &Alert) -> String {
    let has_fixed_subject =
        ["bridge_", "node_", "certificate_", "webhook_"].iter().any(|start| alert.kind.starts_with(start));
    let subject = alert.subject.as_deref().filter(|_| has_fixed_subject).unwrap_or_default();
    // Omit the node for bridge alerts, so that the key stays the same when the bridge fails over.
    let node = alert.node.as_deref().filter(|_| !alert.kind.starts_with("bridge_")).unwrap_or_default();
    format!("{}/{node}/{subject}", alert.kind)
}

/// Alerts that began or cleared too recently to be announced. Maps each alert's key to the time of that change.
#[derive(Default)]
pub(crate) struct PendingAlertChanges(BTreeMap<String, Tick>);

/// The alerts that one periodic check found, and the circumstances of that check.
pub(crate) struct AlertObservation<'a> {
    pub(crate) alerts: &'a [Alert],
    pub(crate) missing: &'a [Missing],
    /// Whether absent alerts may be announced as cleared. False shortly after startup, when some alerts may not have
    /// been detected again yet.
    pub(crate) may_clear: bool,
    /// Whether this node is starting or stopping. Its view of the cluster is then unreliable.
    pub(crate) is_restarting: bool,
    pub(crate) tick: Tick,
    pub(crate) now: Time,
}

impl AlertObservation<'_> {
    /// How long `alert` must last to be announced. An announced outage shows that a missing node is not routine.
    fn announce_delay_ms(&self, alert: &Alert, is_outage_announced: bool) -> u64 {
        // A node of any release reports `not_serving` until its startup is complete.
        let node = if alert.kind == "node_missing" { &alert.subject } else { &alert.node };
        let is_of_starting_node =
            node.is_some() && self.alerts.iter().any(|other| other.kind == "not_serving" && other.node == *node);
        match alert.kind.as_str() {
            "shard_without_replica" if !is_outage_announced => ROLLING_RESTART_ANNOUNCE_AFTER_MS,
            _ if self.is_restarting || is_of_starting_node => STARTUP_ANNOUNCE_AFTER_MS,
            "node_missing" | "node_unheard" | "shard_without_leader" | "bridge_nowhere" if !is_outage_announced => {
                ABSENCE_ANNOUNCE_AFTER_MS
            }
            _ => ANNOUNCE_AFTER_MS,
        }
    }
}

/// The recent notices, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Notices(Vec<Notice>);

impl Notices {
    fn latest_by_key(&self) -> BTreeMap<&str, &Notice> {
        let mut latest: BTreeMap<&str, &Notice> = BTreeMap::new();
        for notice in &self.0 {
            let known = latest.entry(&notice.key).or_insert(notice);
            if notice.number > known.number {
                *known = notice;
            }
        }
        latest
    }

    fn clear_delay_ms(&self, key: &str, now: Time) -> u64 {
        let is_recent = |notice: &&Notice| notice.key == key && now.0.0.saturating_sub(notice.at.0.0) < HOUR_MS;
        let recurrences = self.0.iter().filter(is_recent).filter(|notice| !notice.announces_start()).count();
        (CLEAR_AFTER_MS << recurrences.min(8)).min(MAX_CLEAR_AFTER_MS)
    }

    /// Adds and returns the notices that are due. `destinations` selects the recipients of an alert.
    pub(crate) fn observe(
        &mut self,
        debounce: &mut PendingAlertChanges,
        observation: &AlertObservation<'_>,
        destinations: impl Fn(&Alert) -> BTreeSet<String>,
    ) -> Vec<Notice> {
        let latest = self.latest_by_key();
        let current: BTreeMap<String, &Alert> =
            observation.alerts.iter().rev().map(|alert| (alert_key(alert), alert)).collect();
        let is_active = |key: &str| latest.get(key).is_some_and(|notice| notice.announces_start());
        let is_outage_announced = current
            .iter()
            .any(|(key, alert)| matches!(alert.kind.as_str(), "node_missing" | "not_acknowledging") && is_active(key));
        let begun = current.iter().filter(|(key, _)| !is_active(key));
        let begun =
            begun.map(|(key, alert)| (key.as_str(), *alert, observation.announce_delay_ms(alert, is_outage_announced)));
        // Do not clear the alerts of an unresponsive node, because its problems may still exist. Bridge alerts are an
        // exception, because a bridge fails over to another node.
        let is_unknown = |alert: &Alert| {
            !alert.kind.starts_with("bridge_")
                && observation.missing.iter().any(|silent| alert.node.as_ref() == Some(&silent.node))
        };
        let gone = latest.values().filter(|notice| {
            observation.may_clear
                && notice.announces_start()
                && !current.contains_key(&notice.key)
                && !is_unknown(&notice.alert)
        });
        let gone =
            gone.map(|notice| (notice.key.as_str(), &notice.alert, self.clear_delay_ms(&notice.key, observation.now)));
        let previous = std::mem::take(&mut debounce.0);
        let mut due = Vec::new();
        for (key, alert, delay) in begun.chain(gone) {
            let since = previous.get(key).copied().unwrap_or(observation.tick);
            let waited = observation.tick.since(since);
            if waited < delay {
                debounce.0.insert(key.to_owned(), since);
                continue;
            }
            let last = latest.get(key);
            // Give the new notice a later time than the alert's previous notice, which may have come from a node with a
            // faster clock. The list is sorted by time.
            let at = last.map_or(observation.now, |last| observation.now.max(Time(Wall(last.at.0.0 + 1))));
            let first_seen = Time(Wall(observation.now.0.0.saturating_sub(waited)));
            due.push(Notice {
                key: key.to_owned(),
                number: last.map_or(1, |last| last.number + 1),
                at,
                began_at: last.filter(|last| last.announces_start()).map_or(first_seen, |last| last.began_at),
                alert: alert.clone(),
                undelivered: destinations(alert),
            });
        }
        self.merge(Self(due.clone()));
        due
    }

    /// Adds another node's notices. A destination has received a notice if either node has delivered it.
    pub(crate) fn merge(&mut self, other: Self) {
        for notice in other.0 {
            match self.0.iter_mut().find(|known| (&known.key, known.number) == (&notice.key, notice.number)) {
                Some(known) => known.undelivered.retain(|name| notice.undelivered.contains(name)),
                None => self.0.push(notice),
            }
        }
        self.0.sort_by_key(|notice| notice.at);
    }

    /// Removes old notices. Returns the number of removed notices that had not reached every destination.
    pub(crate) fn prune(&mut self, now: Time) -> usize {
        let active = self.latest_by_key().into_values().filter(|notice| notice.announces_start());
        let active: BTreeSet<(String, u64)> = active.map(|notice| (notice.key.clone(), notice.number)).collect();
        let mut surplus = self.0.len().saturating_sub(MAX_NOTICES);
        let removed = self.0.extract_if(.., |notice| {
            let is_old = surplus > 0 || now.0.0.saturating_sub(notice.at.0.0) > NOTICE_RETENTION_MS;
            let is_removed = is_old && !active.contains(&(notice.key.clone(), notice.number));
            surplus = surplus.saturating_sub(is_removed.into());
            is_removed
        });
        removed.filter(|notice| !notice.undelivered.is_empty()).count()
    }

    /// Hashes the list of notices. Two nodes with the same hash do not need to merge their lists.
    pub(crate) fn digest(&self) -> u64 {
        let hash =
            |notice: &Notice| fnv1a(format!("{:?}", (&notice.key, notice.number, &notice.undelivered)).as_bytes());
        self.0.iter().map(hash).fold(0, u64::wrapping_add)
    }

    /// The notices that a destination has not received, oldest first.
    pub(crate) fn undelivered(&self, destination: &str) -> impl Iterator<Item = &Notice> {
        self.0.iter().filter(move |notice| notice.undelivered.contains(destination))
    }

    /// The oldest notice that a destination has not received.
    pub(crate) fn next_undelivered(&self, destination: &str) -> Option<Notice> {
        self.undelivered(destination).next().cloned()
    }

    pub(crate) fn mark_delivered(&mut self, delivered: &Notice, destination: &str) {
        let same =
            self.0.iter_mut().filter(|notice| (&notice.key, notice.number) == (&delivered.key, delivered.number));
        same.for_each(|notice| drop(notice.undelivered.take(destination)));
    }

    /// Forgets the destinations that no longer exist.
    pub(crate) fn retain_destinations(&mut self, exists: impl Fn(&str) -> bool) {
        self.0.iter_mut().for_each(|notice| notice.undelivered.retain(|name| exists(name)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::alerts::alert;

    #[derive(Default)]
    struct SimulatedNode {
        notices: Notices,
        debounce: PendingAlertChanges,
        missing: Vec<Missing>,
        is_restarting: bool,
    }

    impl SimulatedNode {
        /// Observes the alerts every five simulated seconds. Returns each resulting notice as its time in seconds and
        /// its state.
        fn run(
            &mut self,
            seconds: std::ops::Range<u64>,
            alerts: impl Fn(u64) -> Vec<Alert>,
        ) -> Vec<(u64, &'static str)> {
            let mut announced = Vec::new();
            for second in seconds.step_by(5) {
                let (tick, now) = (Tick(second * 1000), Time(Wall(second * 1000)));
                let observation = AlertObservation {
                    alerts: &alerts(second),
                    missing: &self.missing,
                    may_clear: true,
                    is_restarting: self.is_restarting,
                    tick,
                    now,
                };
                let due = self.notices.observe(&mut self.debounce, &observation, |_| ["chat".to_owned()].into());
                announced.extend(due.iter().map(|notice| (second, notice.state())));
                self.notices.prune(now);
            }
            announced
        }
    }

    fn bridge_down_alert_if(is_down: bool) -> Vec<Alert> {
        is_down.then(|| alert("bridge_down", "down", "").for_bridge("hub")).into_iter().collect()
    }

    #[test]
    fn only_persistent_alerts_are_announced_and_only_once() {
        assert_eq!(
            SimulatedNode::default().run(0..600, |second| bridge_down_alert_if(second < 100)),
            [(10, "began"), (120, "cleared")]
        );
        assert_eq!(SimulatedNode::default().run(0..600, |second| bridge_down_alert_if(second % 30 < 10)), []);
    }

    #[test]
    fn a_rolling_restart_is_not_announced() {
        // Each node is down for 20 s, and then starts for 20 s.
        let alerts = |second: u64| {
            let node = format!("n{}", second / 40);
            let mut alerts = vec![alert("node_missing", "", "").subject(&node), alert("shard_without_replica", "", "")];
            if second % 40 >= 20 {
                alerts
                    .extend(["not_serving", "not_acknowledging"].map(|kind| alert(kind, "", "").at_node(Some(&node))));
                alerts.push(alert("shard_without_leader", "", ""));
            }
            alerts
        };
        assert_eq!(SimulatedNode::default().run(0..200, alerts), []);
    }

    #[test]
    fn a_node_that_stays_down_is_announced_with_its_consequences() {
        let alerts = |_| vec![alert("node_missing", "", "").subject("n2"), alert("shard_without_replica", "", "")];
        assert_eq!(SimulatedNode::default().run(0..600, alerts), [(20, "began"), (25, "began")]);
    }

    #[test]
    fn a_lost_quorum_is_held_back_only_during_startup() {
        let alerts = |_| vec![alert("not_acknowledging", "", "").at_node(Some("n1")), alert("node_missing", "", "")];
        assert_eq!(SimulatedNode::default().run(0..600, alerts), [(10, "began"), (15, "began")]);
        let mut starting = SimulatedNode { is_restarting: true, ..SimulatedNode::default() };
        assert_eq!(starting.run(0..600, alerts), [(45, "began"); 2]);
    }

    #[test]
    fn a_flapping_alert_stays_active() {
        let announced = SimulatedNode::default().run(0..3_000, |second| bridge_down_alert_if(second % 120 < 30));
        assert!(announced.len() <= 7 && announced.last().is_some_and(|(_, state)| *state == "began"), "{announced:?}");
    }

    #[test]
    fn a_change_of_the_worst_client_keeps_the_same_alert() {
        let alerts = |second: u64| vec![alert("queue_full", "", "").subject((second / 15).to_string())];
        assert_eq!(SimulatedNode::default().run(0..600, alerts), [(10, "began")]);
    }

    #[test]
    fn the_alert_of_an_unresponsive_node_is_not_cleared() {
        let mut node = SimulatedNode::default();
        node.run(0..20, |_| vec![alert("disk_filling", "", "").at_node(Some("n2"))]);
        node.missing.push(Missing { node: "n2".into(), why: "does not answer".into() });
        assert_eq!(node.run(20..600, |_| Vec::new()), []);
    }

    #[test]
    fn another_node_continues_without_repeating_a_notice() {
        let (mut first, mut second) = (SimulatedNode::default(), SimulatedNode::default());
        first.run(0..20, |_| bridge_down_alert_if(true));
        second.notices.merge(first.notices.clone());
        let notice = first.notices.next_undelivered("chat").expect("it is undelivered");
        first.notices.mark_delivered(&notice, "chat");
        assert_ne!(first.notices.digest(), second.notices.digest());
        second.notices.merge(first.notices.clone());
        assert_eq!((second.notices.digest(), second.notices.next_undelivered("chat")), (first.notices.digest(), None));
        assert_eq!(second.run(20..200, |second| bridge_down_alert_if(second < 100)), [(120, "cleared")]);
    }

    #[test]
    fn old_notices_are_removed_unless_their_alert_is_active() {
        let mut node = SimulatedNode::default();
        let bridges = |second: u64| vec![alert("bridge_down", "", "").for_bridge(&(second / 20).to_string())];
        node.run(0..8_000, |second| [bridges(second), vec![alert("disk_filling", "", "")]].concat());
        assert_eq!(node.notices.0.len(), MAX_NOTICES);
        node.notices.prune(Time(Wall(3 * NOTICE_RETENTION_MS)));
        assert!(node.notices.0.iter().all(Notice::announces_start) && node.notices.0[0].alert.kind == "disk_filling");
    }
}
