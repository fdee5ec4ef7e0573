//! Suppresses duplicates between parallel bridges to one remote.
//!
//! If one bridge forwards a topic at QoS 0 and another at a higher QoS, the QoS 0 copy is dropped, because it could
//! only duplicate the other. This does not apply if only the QoS 0 copy would keep the retain flag.

use nightjar_mqtt::QoS;
use nightjar_policy::{Direction, TopicRules};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A bridge that is connected, with all its subscriptions.
#[derive(Debug)]
struct ConnectedBridge {
    bridge_name: String,
    remote: String,
    rules: Arc<TopicRules>,
    /// Whether the bridge sends retain flags.
    sends_retain: bool,
}

/// The connected bridges of this broker.
#[derive(Debug, Default)]
pub(crate) struct ParallelBridges {
    bridges: Mutex<Vec<ConnectedBridge>>,
    /// The number of connected bridges, readable without the lock.
    connected_count: AtomicUsize,
}

impl ParallelBridges {
    pub(crate) fn register_connected(&self, bridge: &str, remote: &str, rules: &Arc<TopicRules>, sends_retain: bool) {
        let mut bridges = self.bridges.lock();
        bridges.retain(|other| other.bridge_name != bridge);
        bridges.push(ConnectedBridge {
            bridge_name: bridge.to_owned(),
            remote: remote.to_owned(),
            rules: Arc::clone(rules),
            sends_retain,
        });
        self.connected_count.store(bridges.len(), Ordering::Relaxed);
    }

    pub(crate) fn unregister(&self, bridge: &str) {
        let mut bridges = self.bridges.lock();
        bridges.retain(|other| other.bridge_name != bridge);
        self.connected_count.store(bridges.len(), Ordering::Relaxed);
    }
}

/// One bridge's view of the bridges that run in parallel to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ParallelView {
    pub(crate) parallel_bridges: Arc<ParallelBridges>,
    pub(crate) bridge_name: String,
    pub(crate) remote: String,
}

impl ParallelView {
    /// Whether these `rules` forward a message at QoS 0, while another bridge forwards it at a higher QoS. `topics` are
    /// its source and destination topics, and `retain` says that this bridge would keep the retain flag.
    #[inline]
    pub(crate) fn has_preferred_copy(
        &self,
        rules: &TopicRules,
        direction: Direction,
        topics: (&str, &str),
        retain: bool,
    ) -> bool {
        self.parallel_bridges.connected_count.load(Ordering::Relaxed) > 1
            && self.has_better_bridge(rules, direction, topics, retain)
    }

    fn has_better_bridge(
        &self,
        rules: &TopicRules,
        direction: Direction,
        (from, to): (&str, &str),
        retain: bool,
    ) -> bool {
        let has_qos = |rules: &TopicRules| {
            let matching = rules.rules().iter().filter(|rule| rule.map(direction, from).as_deref() == Some(to));
            matching.map(|rule| rule.qos()).max().unwrap_or_default() > QoS::AtMostOnce
        };
        let retains = |other: &ConnectedBridge| {
            let keeps =
                other.rules.map(direction, from).is_some_and(|(rule, _)| !other.rules.rules()[rule].drops_retain());
            keeps && (direction == Direction::In || other.sends_retain)
        };
        let bridges = self.parallel_bridges.bridges.lock();
        let mut others = bridges
            .iter()
            .filter(|other| other.remote == self.remote && other.bridge_name != self.bridge_name)
            .peekable();
        others.peek().is_some()
            && !has_qos(rules)
            && others.any(|other| has_qos(&other.rules) && (!retain || retains(other)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_qos0_copy_is_dropped_if_a_parallel_bridge_has_a_higher_qos() {
        let rules =
            |line: &str| Arc::new(TopicRules::new(vec![line.parse().expect("a rule")]).expect("the rule is valid"));
        let (all, alarms) = (rules("# in 0"), rules("alarm/# in 1"));
        let parallel_bridges = Arc::new(ParallelBridges::default());
        let view = |bridge: &str| ParallelView {
            parallel_bridges: Arc::clone(&parallel_bridges),
            bridge_name: bridge.to_owned(),
            remote: "hub".to_owned(),
        };
        let has_better_copy = |topic| view("all").has_preferred_copy(&all, Direction::In, (topic, topic), true);
        parallel_bridges.register_connected("all", "hub", &all, true);
        assert!(!has_better_copy("alarm/1"), "there is no other bridge");
        parallel_bridges.register_connected("alarms", "hub", &alarms, true);
        assert!(has_better_copy("alarm/1") && !has_better_copy("other"));
        assert!(!view("alarms").has_preferred_copy(&alarms, Direction::In, ("alarm/1", "alarm/1"), true));
        assert!(!view("all").has_preferred_copy(&all, Direction::In, ("alarm/1", "renamed"), true));
        assert!(!view("all").has_preferred_copy(&all, Direction::Out, ("alarm/1", "alarm/1"), true));
        for (line, sends_retain, direction) in
            [("alarm/# in 1 retain=drop", true, Direction::In), ("alarm/# out 1", false, Direction::Out)]
        {
            parallel_bridges.register_connected("alarms", "hub", &rules(line), sends_retain);
            let has_preferred_copy =
                |retain| view("all").has_preferred_copy(&rules("# both 0"), direction, ("alarm/1", "alarm/1"), retain);
            assert!(has_preferred_copy(false) && !has_preferred_copy(true), "{line}");
        }
        parallel_bridges.register_connected("alarms", "elsewhere", &alarms, true);
        assert!(!has_better_copy("alarm/1"));
        parallel_bridges.unregister("alarms");
        assert!(!has_better_copy("alarm/1"));
    }
}
