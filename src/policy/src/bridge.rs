//! Topic rules of bridges: which topics are sent, and their names on the other side.
//!
//! A rule is a line in mosquitto's format: `PATTERN [out|in|both [QOS [LOCAL [REMOTE]]]]`. The local topic is `LOCAL`
//! followed by the pattern, the remote one `REMOTE` followed by the pattern, without a slash in between. The first rule
//! that matches a topic applies. `retain=drop` at the end removes retain flags.

use crate::filter_sets::{common_topic, overlaps};
use crate::tokens;
use nightjar_mqtt::{QoS, topic};
use std::fmt;
use std::str::FromStr;

/// The directions in which a topic rule forwards messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuleDirection {
    /// From this broker to the remote.
    Out,
    /// From the remote to this broker.
    In,
    /// Both directions.
    Both,
}

/// The direction of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From this broker to the remote.
    Out,
    /// From the remote to this broker.
    In,
}

impl Direction {
    /// The opposite direction.
    #[must_use]
    pub fn reverse(self) -> Self {
        match self {
            Self::Out => Self::In,
            Self::In => Self::Out,
        }
    }
}

/// A rule that selects the topics that a bridge forwards, and maps their names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicRule {
    pattern: String,
    direction: RuleDirection,
    qos: QoS,
    local_prefix: String,
    remote_prefix: String,
    drops_retain: bool,
    /// The prefix joined with the pattern, precomputed because every message is matched against it.
    local_filter: String,
    remote_filter: String,
}

impl FromStr for TopicRule {
    type Err = String;

    /// # Errors
    /// Returns a description of the expected syntax if the line is invalid.
    fn from_str(line: &str) -> Result<Self, String> {
        let mut words = tokens::split_words(line)?;
        let drops_retain = match words.last().and_then(|word| word.text.strip_prefix("retain=")) {
            None => false,
            Some("keep") => words.pop().is_none(),
            Some("drop") => words.pop().is_some(),
            Some(other) => return Err(format!("expected retain=keep or retain=drop, found {other:?}")),
        };
        if words.len() > 5 {
            return Err("expected PATTERN [out|in|both [QOS [LOCAL [REMOTE]]]] [retain=keep|drop]".to_owned());
        }
        let text = |at: usize| words.get(at).map_or("", |word| word.text.as_str());
        let direction = match text(1).to_ascii_lowercase().as_str() {
            "" | "out" => RuleDirection::Out,
            "in" => RuleDirection::In,
            "both" => RuleDirection::Both,
            other => return Err(format!("expected out, in or both, found {other:?}")),
        };
        let qos = match text(2) {
            "" | "0" => QoS::AtMostOnce,
            "1" => QoS::AtLeastOnce,
            "2" => QoS::ExactlyOnce,
            other => return Err(format!("expected QoS 0, 1 or 2, found {other:?}")),
        };
        let rule = Self {
            pattern: text(0).to_owned(),
            direction,
            qos,
            local_prefix: text(3).to_owned(),
            remote_prefix: text(4).to_owned(),
            drops_retain,
            local_filter: format!("{}{}", text(3), text(0)),
            remote_filter: format!("{}{}", text(4), text(0)),
        };
        rule.validate().map(|()| rule)
    }
}

impl fmt::Display for TopicRule {
    /// The rule as a line that can be parsed again.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = match self.direction {
            RuleDirection::Out => "out",
            RuleDirection::In => "in",
            RuleDirection::Both => "both",
        };
        let quoted = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
        let (pattern, local, remote) = (quoted(&self.pattern), quoted(&self.local_prefix), quoted(&self.remote_prefix));
        write!(f, "{pattern} {direction} {} {local} {remote}", self.qos as u8)?;
        if self.drops_retain { f.write_str(" retain=drop") } else { Ok(()) }
    }
}

impl TopicRule {
    fn validate(&self) -> Result<(), String> {
        for prefix in [&self.local_prefix, &self.remote_prefix] {
            if prefix.contains(['+', '#']) {
                return Err(format!("expected a prefix without wildcards, found {prefix:?}"));
            }
        }
        if self.pattern.is_empty() && (self.local_prefix.is_empty() || self.remote_prefix.is_empty()) {
            return Err("the pattern is empty, so both a local and a remote topic are required".to_owned());
        }
        for filter in [self.local_filter(), self.remote_filter()] {
            topic::validate_filter(filter).map_err(|error| format!("{filter:?}: {error}"))?;
            if filter.starts_with("$share/") {
                return Err(format!("{filter:?}: a bridge cannot use a shared subscription"));
            }
        }
        Ok(())
    }

    /// Whether the rule applies in this direction.
    #[must_use]
    pub fn carries(&self, direction: Direction) -> bool {
        match direction {
            Direction::Out => self.direction != RuleDirection::In,
            Direction::In => self.direction != RuleDirection::Out,
        }
    }

    /// The maximum QoS of messages that this rule forwards.
    #[must_use]
    pub fn qos(&self) -> QoS {
        self.qos
    }

    /// Whether messages lose their retain flag.
    #[must_use]
    pub fn drops_retain(&self) -> bool {
        self.drops_retain
    }

    /// The topic filter at this broker.
    #[must_use]
    pub fn local_filter(&self) -> &str {
        &self.local_filter
    }

    /// The topic filter at the remote.
    #[must_use]
    pub fn remote_filter(&self) -> &str {
        &self.remote_filter
    }

    /// The topic that a message on `name` gets at the receiving broker; `None` if the rule does not apply.
    #[must_use]
    pub fn map(&self, direction: Direction, name: &str) -> Option<String> {
        self.carries(direction).then(|| self.map_topic(direction, name))?
    }

    /// The inverse of [`Self::map`]: the topic that this rule maps to `name`; `None` if the rule does not apply. Used
    /// for response topics.
    #[must_use]
    pub(crate) fn map_back(&self, direction: Direction, name: &str) -> Option<String> {
        self.carries(direction).then(|| self.map_topic(direction.reverse(), name))?
    }

    /// Replaces the prefix of `name` for a message that travels in `direction`; `None` if the filter does not match.
    fn map_topic(&self, direction: Direction, name: &str) -> Option<String> {
        let (filter, from, to) = match direction {
            Direction::Out => (&self.local_filter, &self.local_prefix, &self.remote_prefix),
            Direction::In => (&self.remote_filter, &self.remote_prefix, &self.local_prefix),
        };
        if !topic::matches(filter, name) {
            return None;
        }
        // `a/#` also matches `a`, which is shorter than the prefix `a/`.
        match name.strip_prefix(from.as_str()) {
            Some(rest) => Some([to, rest].concat()).filter(|name| !name.is_empty()),
            None => to.strip_suffix('/').filter(|name| !name.is_empty()).map(str::to_owned),
        }
    }

    /// Whether messages that `self` sends return through the rule `back` under another topic and are sent again. Such a
    /// loop is endless, and loop detection cannot be relied on to stop it.
    fn loops_with(&self, back: &Self) -> bool {
        let meets =
            overlaps(&self.remote_filter, &back.remote_filter) && overlaps(&back.local_filter, &self.local_filter);
        self.carries(Direction::Out) && back.carries(Direction::In) && meets && !self.is_undone_by(back)
    }

    /// Whether `back` restores the original topic of the messages that `self` forwards.
    fn is_undone_by(&self, back: &Self) -> bool {
        let extends_both_prefixes = |one: &Self, other: &Self| {
            let rest = one.local_prefix.strip_prefix(other.local_prefix.as_str());
            rest.is_some() && rest == one.remote_prefix.strip_prefix(other.remote_prefix.as_str())
        };
        extends_both_prefixes(self, back) || extends_both_prefixes(back, self)
    }
}

/// The topic rules of a bridge, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicRules(Vec<TopicRule>);

impl TopicRules {
    /// Creates a rule list without duplicates, and checks that the rules form no loop.
    ///
    /// # Errors
    /// When two rules form a loop.
    pub fn new(rules: Vec<TopicRule>) -> Result<Self, String> {
        let mut unique: Vec<TopicRule> = Vec::with_capacity(rules.len());
        for rule in rules {
            if !unique.contains(&rule) {
                unique.push(rule);
            }
        }
        for out in &unique {
            if let Some(back) = unique.iter().find(|back| out.loops_with(back)) {
                return Err(format!(
                    "messages forwarded by {out} return through {back} on a different topic and are forwarded again"
                ));
            }
        }
        let rules = Self(unique);
        match rules.find_endless_loop() {
            Some(name) => Err(format!(
                "messages on the local topic {name:?} are forwarded and return on different \
                             topics in an endless loop"
            )),
            None => Ok(rules),
        }
    }

    /// A topic for which several rules together form an endless loop.
    fn find_endless_loop(&self) -> Option<String> {
        let rules_for = |direction| self.0.iter().filter(move |rule: &&TopicRule| rule.carries(direction));
        let pairs = rules_for(Direction::Out).flat_map(|out| rules_for(Direction::In).map(move |back| (out, back)));
        let mut topics = pairs.filter_map(|(out, back)| common_topic(&out.local_filter, &back.local_filter));
        topics.find(|topic| {
            let mut name = topic.clone();
            // A topic cannot keep getting shorter for this many round trips, so one that still changes loops forever.
            (0..self.0.len() + topic.len()).all(|_| {
                let back =
                    self.map(Direction::Out, &name).and_then(|(_, remote_name)| self.map(Direction::In, &remote_name));
                back.is_some_and(|(_, back)| std::mem::replace(&mut name, back) != name)
            })
        })
    }

    /// The rules, in order.
    #[must_use]
    pub fn rules(&self) -> &[TopicRule] {
        &self.0
    }

    /// The index of the first rule that maps the topic `name`, and the topic at the receiving broker.
    #[must_use]
    pub fn map(&self, direction: Direction, name: &str) -> Option<(usize, String)> {
        self.0.iter().enumerate().find_map(|(number, rule)| Some((number, rule.map(direction, name)?)))
    }

    /// The inverse of [`Self::map`]: the topic that the first matching rule maps to `name`.
    #[must_use]
    pub fn map_back(&self, direction: Direction, name: &str) -> Option<String> {
        self.0.iter().find_map(|rule| rule.map_back(direction, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_rules(lines: &[&str]) -> Result<TopicRules, String> {
        TopicRules::new(lines.iter().map(|line| line.parse().expect("a rule")).collect())
    }

    fn map(line: &str, direction: Direction, name: &str) -> Option<String> {
        line.parse::<TopicRule>().expect("a rule").map(direction, name)
    }

    #[test]
    fn prefixes_are_added_and_removed() {
        let line = "sensors/# both 1 site/ plant7/";
        assert_eq!(map(line, Direction::Out, "site/sensors/a").as_deref(), Some("plant7/sensors/a"));
        assert_eq!(map(line, Direction::In, "plant7/sensors/a").as_deref(), Some("site/sensors/a"));
        assert_eq!(map(line, Direction::Out, "sensors/a"), None);
        assert_eq!(map("s/# in 1 site/ \"\"", Direction::In, "s/1").as_deref(), Some("site/s/1"));
        assert_eq!(map("s/# in 1 site/ \"\"", Direction::Out, "site/s/1"), None);
        assert_eq!(map("/# OUT 2 a \"\"", Direction::Out, "a/b").as_deref(), Some("/b"));
    }

    #[test]
    fn an_empty_pattern_renames_one_topic() {
        let line = "\"\" both 0 here/it there/it";
        assert_eq!(map(line, Direction::Out, "here/it").as_deref(), Some("there/it"));
        assert_eq!(map(line, Direction::In, "there/it").as_deref(), Some("here/it"));
        assert_eq!(map(line, Direction::Out, "here/it/s"), None);
    }

    #[test]
    fn the_parent_level_of_a_wildcard_is_mapped_too() {
        assert_eq!(map("# out 0 here/ there/", Direction::Out, "here").as_deref(), Some("there"));
        assert_eq!(map("# out 0 here/ \"\"", Direction::Out, "here"), None);
    }

    #[test]
    fn the_first_matching_rule_maps_the_topic() {
        let rules = parse_rules(&["a/# out 1 \"\" x/", "a/b out 2 \"\" y/"]).expect("compatible rules");
        assert_eq!(rules.map(Direction::Out, "a/b"), Some((0, "x/a/b".to_owned())));
        assert_eq!(rules.map(Direction::In, "a/b"), None);
    }

    #[test]
    fn invalid_rules_are_explained() {
        for (line, expected) in [
            ("a sideways", "out, in or both"),
            ("a out 3", "QoS 0, 1 or 2"),
            ("\"\" out 0 x", "a local and a remote topic"),
            ("a out 0 +/ \"\"", "without wildcards"),
            ("a/#/b", "a/#/b"),
            ("$share/g/a in", "cannot use a shared subscription"),
            ("a out 0 b c d", "PATTERN"),
            ("a out 0 b c retain=later", "retain=keep"),
        ] {
            let error = line.parse::<TopicRule>().expect_err(line);
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn a_rule_round_trips_through_its_text() {
        for line in ["# both 2", "\"a b/#\" in 1 \"\" \"x\\\"y/\"", "a", "a out 1 b/ retain=drop", "a retain=keep"] {
            let rule: TopicRule = line.parse().expect("a rule");
            assert_eq!(rule.to_string().parse(), Ok(rule));
        }
    }

    #[test]
    fn response_topics_are_mapped_back() {
        let rules = parse_rules(&["ask/# out 1 \"\" hub/", "answer/# in 1 here/ hub/"]).expect("compatible rules");
        assert_eq!(rules.map_back(Direction::In, "here/answer/7").as_deref(), Some("hub/answer/7"));
        assert_eq!(rules.map_back(Direction::In, "ask/7"), None);
        assert_eq!(rules.map_back(Direction::Out, "hub/ask/7").as_deref(), Some("ask/7"));
    }

    #[test]
    fn loops_under_other_names_are_rejected() {
        assert!(parse_rules(&["# both 1"]).is_ok());
        assert!(parse_rules(&["# both 1", "# both 1"]).is_ok_and(|rules| rules.rules().len() == 1));
        assert!(parse_rules(&["# out 1", "cmd/# in 1"]).is_ok());
        assert!(parse_rules(&["s/# out 1 \"\" site/", "# in 1 hub/ \"\""]).is_ok());
        assert!(parse_rules(&["b/# out 1 a/ x/", "# in 1 a/b/ x/b/"]).is_ok());
        let four = ["# out 1 a/ p/", "# in 1 b/ p/", "# out 1 b/ q/", "# in 1 a/ q/"];
        assert!(parse_rules(&four[..3]).is_ok());
        assert!(parse_rules(&four).expect_err("a loop").contains("endless loop"));
        let error = parse_rules(&["# out 1 \"\" a/", "# in 1 b/ \"\""]).expect_err("a loop");
        assert!(error.contains("on a different topic"), "{error}");
    }
}
