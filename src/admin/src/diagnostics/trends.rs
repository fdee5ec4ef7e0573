//! Tracks counters and states over time: whether messages are still being lost, and since when a bridge is down.

use crate::model::BridgeStatus;
use nightjar_base::Wall;
use nightjar_broker::Totals;
use nightjar_broker::inspect::{Streak, Time, Trouble};
use std::collections::BTreeMap;

/// A counter, and its last rise.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rise {
    value: u64,
    streak: Option<Streak>,
}

impl Rise {
    fn look(&mut self, value: u64, now: Wall) {
        // The counters of a bridge are reset when it is changed.
        let more = value.saturating_sub(std::mem::replace(&mut self.value, value));
        match &mut self.streak {
            _ if more == 0 => {}
            Some(streak) => streak.add(Streak::new(more, now)),
            None => self.streak = Some(Streak::new(more, now)),
        }
    }

    /// The rise, unless it is over.
    pub(crate) fn going_on(&self, now: Wall) -> Option<Streak> {
        self.streak.filter(|streak| streak.goes_on(now))
    }
}

/// What was seen of one bridge.
#[derive(Clone, Debug, Default)]
pub(crate) struct OfBridge {
    /// The bridge's own timestamp is reset by each connection attempt.
    pub(crate) down_since: Option<Time>,
    pub(crate) set_aside: Rise,
    pub(crate) not_taken: Rise,
}

/// What was seen at this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trends {
    pub(crate) queue_full: Rise,
    pub(crate) dropped: Rise,
    pub(crate) closed_connections: Rise,
    pub(crate) bridges: BTreeMap<String, OfBridge>,
}

impl Trends {
    /// Takes a sample. Called each second.
    pub(crate) fn look(&mut self, totals: &Totals, bridges: &[BridgeStatus], now: Wall) {
        self.queue_full.look(totals.dropped_with(Trouble::QueueFull), now);
        self.dropped.look(totals.dropped_with(Trouble::Dropped), now);
        self.closed_connections.look(totals.refused_connections, now);
        self.bridges.retain(|name, _| bridges.iter().any(|bridge| bridge.name == *name));
        for bridge in bridges {
            let of = self.bridges.entry(bridge.name.clone()).or_default();
            of.down_since = bridge.is_late().then(|| of.down_since.unwrap_or(bridge.since));
            let (aside, left) = (&bridge.set_aside, &bridge.not_taken);
            of.set_aside.look(aside.too_large + aside.refused + aside.closed_at, now);
            of.not_taken.look(left.too_large + left.refused, now);
        }
    }
}
