//! Tracks counters and states over time: whether messages are still being lost, and since when a bridge is down.

use crate::model::BridgeStatus;
use nightjar_base::Wall;
use nightjar_broker::Totals;
use nightjar_broker::inspect::{Streak, Time, Trouble};
use std::collections::BTreeMap;

/// A counter, and its most recent streak of increases.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CounterTrend {
    value: u64,
    streak: Option<Streak>,
}

impl CounterTrend {
    fn sample(&mut self, value: u64, now: Wall) {
        // The subtraction saturates, because a bridge's counters are reset when its settings change.
        let increase = value.saturating_sub(std::mem::replace(&mut self.value, value));
        match &mut self.streak {
            _ if increase == 0 => {}
            Some(streak) => streak.add(Streak::new(increase, now)),
            None => self.streak = Some(Streak::new(increase, now)),
        }
    }

    /// The streak of increases, if the counter has increased recently.
    pub(crate) fn active_streak(&self, now: Wall) -> Option<Streak> {
        self.streak.filter(|streak| streak.goes_on(now))
    }
}

/// The trends of one bridge.
#[derive(Clone, Debug, Default)]
pub(crate) struct BridgeTrends {
    /// When the bridge went down. The bridge's own timestamp is reset by each connection attempt.
    pub(crate) down_since: Option<Time>,
    pub(crate) undeliverable_outgoing: CounterTrend,
    pub(crate) rejected_incoming: CounterTrend,
}

/// The trends of this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trends {
    pub(crate) queue_full: CounterTrend,
    pub(crate) dropped: CounterTrend,
    pub(crate) refused_connections: CounterTrend,
    pub(crate) bridges: BTreeMap<String, BridgeTrends>,
}

impl Trends {
    /// Samples the node's counters and bridge states. Called each second.
    pub(crate) fn sample(&mut self, totals: &Totals, bridges: &[BridgeStatus], now: Wall) {
        self.queue_full.sample(totals.dropped_with(Trouble::QueueFull), now);
        self.dropped.sample(totals.dropped_with(Trouble::Dropped), now);
        self.refused_connections.sample(totals.refused_connections, now);
        self.bridges.retain(|name, _| bridges.iter().any(|bridge| bridge.name == *name));
        for bridge in bridges {
            let is_new = !self.bridges.contains_key(&bridge.name);
            let trends = self.bridges.entry(bridge.name.clone()).or_default();
            trends.down_since = bridge.is_down().then(|| trends.down_since.unwrap_or(bridge.since));
            let (letters, rejected) = (&bridge.set_aside, &bridge.not_taken);
            let undeliverable = letters.too_large + letters.refused + letters.closed_at;
            // The count is durable and replicated, but a node reports only what happens while it runs the bridge.
            if is_new || bridge.state == "elsewhere" {
                trends.undeliverable_outgoing.value = undeliverable;
            }
            trends.undeliverable_outgoing.sample(undeliverable, now);
            trends.rejected_incoming.sample(rejected.too_large + rejected.refused, now);
        }
    }
}
