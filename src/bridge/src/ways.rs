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
struct Way {
    bridge: String,
    remote: String,
    rules: Arc<TopicRules>,
    /// Whether the bridge sends retain flags.
    sends_retain: bool,
}

/// The connected bridges of this broker.
#[derive(Debug, Default)]
pub(crate) struct Ways {
    all: Mutex<Vec<Way>>,
    /// The number of connected bridges, readable without the lock.
    count: AtomicUsize,
}

impl Ways {
    pub(crate) fn connected(&self, bridge: &str, remote: &str, rules: &Arc<TopicRules>, sends_retain: bool) {
        let mut all = self.all.lock();
        all.retain(|way| way.bridge != bridge);
        all.push(Way { bridge: bridge.to_owned(), remote: remote.to_owned(), rules: Arc::clone(rules), sends_retain });
        self.count.store(all.len(), Ordering::Relaxed);
    }

    pub(crate) fn disconnected(&self, bridge: &str) {
        let mut all = self.all.lock();
        all.retain(|way| way.bridge != bridge);
        self.count.store(all.len(), Ordering::Relaxed);
    }
}

/// One bridge's view of the bridges that run in parallel to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnWay {
    pub(crate) ways: Arc<Ways>,
    pub(crate) bridge: String,
    pub(crate) remote: String,
}

impl OwnWay {
    /// Whether these `rules` forward a message at QoS 0, while another bridge forwards it at a higher QoS. `topics` are
    /// its source and destination. `retain`: this bridge would keep the retain flag.
    #[inline]
    pub(crate) fn has_better(
        &self,
        rules: &TopicRules,
        direction: Direction,
        topics: (&str, &str),
        retain: bool,
    ) -> bool {
        self.ways.count.load(Ordering::Relaxed) > 1 && self.look_for_better(rules, direction, topics, retain)
    }

    fn look_for_better(
        &self,
        rules: &TopicRules,
        direction: Direction,
        (from, to): (&str, &str),
        retain: bool,
    ) -> bool {
        let carries = |rules: &TopicRules| {
            let matching = rules.rules().iter().filter(|rule| rule.map(direction, from).as_deref() == Some(to));
            matching.map(|rule| rule.qos()).max().unwrap_or_default() > QoS::AtMostOnce
        };
        let retains = |way: &Way| {
            let keeps = way.rules.map(direction, from).is_some_and(|(rule, _)| !way.rules.rules()[rule].drops_retain());
            keeps && (direction == Direction::In || way.sends_retain)
        };
        let all = self.ways.all.lock();
        let mut others = all.iter().filter(|way| way.remote == self.remote && way.bridge != self.bridge).peekable();
        others.peek().is_some() && !carries(rules) && others.any(|way| carries(&way.rules) && (!retain || retains(way)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qos_0_is_left_out_where_another_bridge_does_better() {
        let rules =
            |line: &str| Arc::new(TopicRules::new(vec![line.parse().expect("a rule")]).expect("one is no loop"));
        let (all, alarms) = (rules("# in 0"), rules("alarm/# in 1"));
        let ways = Arc::new(Ways::default());
        let way =
            |bridge: &str| OwnWay { ways: Arc::clone(&ways), bridge: bridge.to_owned(), remote: "hub".to_owned() };
        let of_all = |topic| way("all").has_better(&all, Direction::In, (topic, topic), true);
        ways.connected("all", "hub", &all, true);
        assert!(!of_all("alarm/1"), "there is no other");
        ways.connected("alarms", "hub", &alarms, true);
        assert!(of_all("alarm/1") && !of_all("other"));
        assert!(!way("alarms").has_better(&alarms, Direction::In, ("alarm/1", "alarm/1"), true));
        assert!(!way("all").has_better(&all, Direction::In, ("alarm/1", "renamed"), true));
        assert!(!way("all").has_better(&all, Direction::Out, ("alarm/1", "alarm/1"), true));
        for (line, sends_retain, direction) in
            [("alarm/# in 1 retain=drop", true, Direction::In), ("alarm/# out 1", false, Direction::Out)]
        {
            ways.connected("alarms", "hub", &rules(line), sends_retain);
            let has_better =
                |retain| way("all").has_better(&rules("# both 0"), direction, ("alarm/1", "alarm/1"), retain);
            assert!(has_better(false) && !has_better(true), "{line}");
        }
        ways.connected("alarms", "elsewhere", &alarms, true);
        assert!(!of_all("alarm/1"));
        ways.disconnected("alarms");
        assert!(!of_all("alarm/1"));
    }
}
