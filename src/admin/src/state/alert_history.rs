//! When alerts began and cleared, as observed by this node.

use crate::diagnostics::alerts::Alert;
use crate::model::Missing;
use nightjar_broker::inspect::Time;
use serde::Serialize;
use std::collections::VecDeque;

/// The number of cleared alerts that are kept.
const MAX_CLEARED_ALERTS: usize = 200;

/// One occurrence of an alert.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct AlertOccurrence {
    /// When the problem began, or when this node first saw the alert if that is unknown.
    began_at: Time,
    /// When this node first saw that the alert had cleared. `null` while the alert is active.
    cleared_at: Option<Time>,
    /// The alert as it was last seen.
    alert: Alert,
}

#[derive(Debug, Default)]
pub(crate) struct AlertHistory {
    active: Vec<AlertOccurrence>,
    /// The most recently cleared alert is first.
    cleared: VecDeque<AlertOccurrence>,
}

impl AlertHistory {
    /// Updates the history from the current alerts: adds the new alerts, and marks the absent ones as cleared.
    pub(crate) fn observe(&mut self, alerts: &[Alert], missing: &[Missing], now: Time) {
        let mut previous = std::mem::take(&mut self.active);
        for alert in alerts {
            let is_same = |other: &Alert| {
                (&other.kind, &other.node, &other.subject) == (&alert.kind, &alert.node, &alert.subject)
            };
            let known = previous.extract_if(.., |occurrence| is_same(&occurrence.alert)).next();
            let since = || alert.since.as_deref().and_then(Time::parse).map_or(now, |since| since.min(now));
            let began_at = known.map_or_else(since, |occurrence| occurrence.began_at);
            self.active.push(AlertOccurrence { began_at, cleared_at: None, alert: alert.clone() });
        }
        for occurrence in previous {
            // Do not clear the alerts of an unresponsive node, because its problems may still exist.
            if missing.iter().any(|silent| occurrence.alert.node.as_ref() == Some(&silent.node)) {
                self.active.push(occurrence);
            } else {
                self.cleared.push_front(AlertOccurrence { cleared_at: Some(now), ..occurrence });
            }
        }
        self.cleared.truncate(MAX_CLEARED_ALERTS);
    }

    /// The active alerts, followed by the cleared ones.
    pub(crate) fn occurrences(&self) -> Vec<AlertOccurrence> {
        self.active.iter().chain(&self.cleared).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::alerts::alert;
    use nightjar_base::Wall;

    fn began_and_cleared_times(history: &AlertHistory) -> Vec<(u64, Option<u64>)> {
        let period = |occurrence: &AlertOccurrence| (occurrence.began_at.0.0, occurrence.cleared_at.map(|at| at.0.0));
        history.occurrences().iter().map(period).collect()
    }

    #[test]
    fn an_alert_keeps_its_start_while_its_text_changes() {
        let mut history = AlertHistory::default();
        let down = |text: &str| [alert("bridge_down", text, "").for_bridge("hub")];
        history.observe(&down("refused"), &[], Time(Wall(10)));
        history.observe(&down("timed out"), &[], Time(Wall(20)));
        history.observe(&[], &[], Time(Wall(30)));
        history.observe(&down("refused").map(|alert| alert.since(Time(Wall(35)))), &[], Time(Wall(40)));
        assert_eq!(began_and_cleared_times(&history), [(35, None), (10, Some(30))]);
        assert_eq!(history.occurrences()[1].alert.text, "timed out");
    }

    #[test]
    fn the_alert_of_an_unresponsive_node_stays_active() {
        let mut history = AlertHistory::default();
        history.observe(&[alert("disk_filling", "", "").at_node(Some("n2"))], &[], Time(Wall(10)));
        history.observe(&[], &[Missing { node: "n2".into(), why: "does not answer".into() }], Time(Wall(20)));
        assert_eq!(began_and_cleared_times(&history), [(10, None)]);
        history.observe(&[], &[], Time(Wall(30)));
        assert_eq!(began_and_cleared_times(&history), [(10, Some(30))]);
    }

    #[test]
    fn only_the_latest_cleared_alerts_are_kept() {
        let mut history = AlertHistory::default();
        for number in 0..1_000 {
            history.observe(&[alert("queue_full", "", "").subject(number.to_string())], &[], Time(Wall(number)));
        }
        let periods = began_and_cleared_times(&history);
        assert_eq!((periods.len(), periods[1]), (MAX_CLEARED_ALERTS + 1, (998, Some(999))));
    }
}
