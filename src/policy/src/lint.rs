//! Finds rules that are valid, but cannot do what their author probably meant.

use crate::FileError;
use crate::filter_sets::covers;
use crate::rights::bits;
use crate::rules::{Condition, Name, Rule, Rules};
use nightjar_mqtt::topic;
use std::collections::{BTreeSet, HashMap, HashSet};

/// How many filters with the same condition and literal prefix are checked for shadowing later ones. The limit keeps
/// the search linear.
const MAX_SHADOWING_CANDIDATES: usize = 64;

/// A warning if a name or filter uses syntax that has no special meaning in access rules, such as `*` or `${user}`.
pub(crate) fn suspicious_text_warning(text: &str) -> Option<String> {
    const QUOTE_CHARACTERS: [char; 8] = ['\'', '"', '`', '‘', '’', '“', '”', '„'];
    let cause = if text.starts_with(QUOTE_CHARACTERS) || text.ends_with(QUOTE_CHARACTERS) {
        "these quotes are part of the text; remove them"
    } else if text.contains('*') {
        "* is not a wildcard here; topic filters use + and #"
    } else if text.contains("${")
        || text.split('/').any(|level| matches!(level.as_bytes(), b"%U" | b"%C" | [b'{', .., b'}']))
    {
        "the only placeholders are %u and %c"
    } else if text.split('/').next().is_some_and(|first| first != "$SYS" && first.eq_ignore_ascii_case("$SYS")) {
        "topics are case-sensitive; write $SYS"
    } else if text.starts_with('!') {
        "! does not negate; write a deny rule"
    } else if text.ends_with(';') {
        "the semicolon is part of the text; remove it"
    } else if text.contains(['\u{200b}', '\u{200e}', '\u{2060}']) {
        "it contains an invisible character; type it again"
    } else if [" #", "\t#", " //", " ;"].iter().any(|marker| text.contains(marker)) {
        "a comment needs # with white space on both sides"
    } else {
        return None;
    };
    Some(format!("{text:?} is matched literally: {cause}"))
}

/// Where a topic filter is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterUse {
    /// In an access rule, which has placeholders.
    Rule,
    /// In a stream, where no quotes show that a space is intended.
    Stream,
    /// In another setting.
    Setting,
}

/// A warning if a valid topic filter is probably a mistake, such as a list or a filter with `*`.
#[must_use]
pub fn topic_filter_warning(filter: &str, usage: FilterUse) -> Option<String> {
    let is_placeholder = |level: &str| {
        ["%u", "%c", "%U", "%C", "${"].iter().any(|mark| level.contains(mark))
            || matches!(level.as_bytes(), [b'{', .., b'}'] | [b'<', .., b'>'])
    };
    let cause = if usage != FilterUse::Rule && topic::levels(filter).any(is_placeholder) {
        "there are no placeholders here; write + for any one level"
    } else if usage != FilterUse::Rule && filter.starts_with('!') {
        "! does not negate"
    } else if let Some(warning) = suspicious_text_warning(filter) {
        return Some(warning);
    } else if filter.contains(',') {
        "a comma does not separate filters; write each filter separately"
    } else if topic::levels(filter).any(|level| level.trim() != level) {
        "a level begins or ends with a space; remove it"
    } else if usage == FilterUse::Stream && filter.contains(char::is_whitespace) {
        "it matches only topics that contain this space; a stream takes one filter in each entry, without options"
    } else {
        return None;
    };
    Some(format!("{filter:?} is matched literally: {cause}"))
}

/// The warnings about the settings `topics` and `exclude` of a bridge. Each begins with the setting's name.
#[must_use]
pub fn bridge_filter_warnings(rules: &[String], exclude: &[String]) -> Vec<String> {
    let check = |filter: &str| topic_filter_warning(filter, FilterUse::Setting);
    let rules = rules.iter().filter_map(|line| line.parse::<crate::TopicRule>().ok());
    let in_rules = rules.filter_map(|rule| check(rule.local_filter()).or_else(|| check(rule.remote_filter())));
    let excluded = exclude.iter().filter_map(|filter| check(filter)).map(|warning| format!("exclude: {warning}"));
    in_rules.map(|warning| format!("topics: {warning}")).chain(excluded).collect()
}

/// The warnings for a rules file, ordered by line. `external_groups` says that credentials can name groups that the
/// file does not define.
pub(crate) fn rules_file_warnings(rules: &Rules, external_groups: bool) -> Vec<FileError> {
    let mut warnings = rules.typo_warnings.clone();
    warnings.extend(group_warnings(rules, external_groups));
    let mut earlier = EarlierRules::new(rules);
    for (name, parents) in rules.groups.keys().filter_map(|name| Some((name, earlier.groups_by_user.get(&**name)?))) {
        // If a group lists its own name as a member, that name is also a user's, so listing it in another group is no
        // mistake.
        if !parents.contains(&&**name) {
            let problem = format!("{name:?} is read as a user name: a group cannot contain another group");
            warnings.push(FileError { line: rules.groups[parents[0]].line, problem });
        }
    }
    for rule in &rules.rules {
        let problem = contradiction_warning(rule).or_else(|| earlier.shadowing_warning(rule));
        warnings.extend(problem.map(|problem| FileError { line: rule.source.line, problem }));
        earlier.add(rule);
    }
    warnings.sort_by_key(|warning| warning.line);
    warnings
}

fn group_warnings(rules: &Rules, external_groups: bool) -> Vec<FileError> {
    let (mut used, mut unknown) = (HashSet::new(), Vec::new());
    for rule in &rules.rules {
        for condition in &rule.conditions {
            let Condition::Group(name) = condition else { continue };
            used.insert(name);
            if !rules.groups.contains_key(name) {
                let problem = format!("this rule never matches: group {name:?} is unknown; define it in this file");
                unknown.push(FileError { line: rule.source.line, problem });
            }
        }
    }
    if unknown.is_empty() || !external_groups {
        return unknown;
    }
    // A token can name any group, so the only sign of a misspelled group name is that the intended group is unused.
    let unused = rules.groups.iter().filter(|(name, _)| !used.contains(name));
    let problem = |name| format!("no rule uses group {name:?}; check the spelling of the groups in the rules");
    unused.map(|(name, group)| FileError { line: group.line, problem: problem(name) }).collect()
}

fn contradiction_warning(rule: &Rule) -> Option<String> {
    use Condition::{Address, Anonymous, Authenticated, Client, User};
    let is_exclusive = |pair: &[Condition]| match pair {
        [Anonymous, Authenticated] | [Authenticated, Anonymous] => true,
        [User(one), User(other)] | [Client(one), Client(other)] => {
            !one.matches(other.text()) && !other.matches(one.text())
        }
        [Address(one), Address(other)] => {
            !one.iter().any(|one| other.iter().any(|other| one.contains(other) || other.contains(one)))
        }
        _ => false,
    };
    if rule.conditions.windows(2).any(is_exclusive) {
        return Some("this rule never matches: no client meets all its conditions; write one rule for each".to_owned());
    }
    let (_, literal) = rule.filters.iter().find(|(exact, filter)| *exact && topic::has_wildcard(filter.text()))?;
    let is_about_subscribing = rule.actions & bits::SUBSCRIBE & !bits::RECEIVE != 0;
    (!is_about_subscribing).then(|| format!("={} never matches the topic of a message; remove the =", literal.text()))
}

/// One filter of a rule.
struct EarlierFilter<'r> {
    rule: &'r Rule,
    exact: bool,
    filter: &'r str,
}

/// The rules above the one that is being checked.
struct EarlierRules<'r> {
    /// The filters of earlier rules, indexed by one condition of their rule, then by the levels before the first
    /// wildcard.
    filters: HashMap<&'r Condition, HashMap<&'r str, Vec<EarlierFilter<'r>>>>,
    groups_by_user: HashMap<&'r str, Vec<&'r str>>,
    /// The lengths of the prefixes in all `user NAME*` and `client NAME*` conditions so far.
    prefix_lengths: BTreeSet<usize>,
}

impl<'r> EarlierRules<'r> {
    fn new(rules: &'r Rules) -> Self {
        let mut groups_by_user = HashMap::<&str, Vec<&str>>::new();
        for (name, group) in &rules.groups {
            group.members.iter().for_each(|user| groups_by_user.entry(user).or_default().push(name));
        }
        Self { filters: HashMap::new(), groups_by_user, prefix_lengths: BTreeSet::new() }
    }

    fn add(&mut self, rule: &'r Rule) {
        for condition in &rule.conditions {
            if let Condition::User(Name::Prefix(prefix)) | Condition::Client(Name::Prefix(prefix)) = condition {
                self.prefix_lengths.insert(prefix.len());
            }
        }
        let subject =
            rule.conditions.iter().find(|condition| condition.matches_by_name()).unwrap_or(&rule.conditions[0]);
        for (exact, pattern) in &rule.filters {
            let filter = pattern.text();
            let prefix = filter.find(['+', '#']).map_or(filter, |wildcard| &filter[..wildcard.saturating_sub(1)]);
            let candidates = self.filters.entry(subject).or_default().entry(prefix).or_default();
            if candidates.len() < MAX_SHADOWING_CANDIDATES {
                candidates.push(EarlierFilter { rule, exact: *exact, filter });
            }
        }
    }

    /// A warning if earlier rules decide every request for a filter of `rule`, and one of them has the opposite effect.
    fn shadowing_warning(&self, rule: &Rule) -> Option<String> {
        let implied = self.implied_conditions(rule);
        rule.filters.iter().find_map(|(exact, pattern)| {
            let (mut undecided, mut opposite) = (operation_bits(rule), None);
            for earlier in self.covering_rules(&implied, *exact, pattern.text()) {
                if undecided & operation_bits(earlier) != 0 && earlier.allow != rule.allow {
                    opposite.get_or_insert(earlier.source.line);
                }
                undecided &= !operation_bits(earlier);
            }
            let line = opposite.filter(|_| undecided == 0)?;
            let (kind, verb) = if rule.allow { ("allow", "denies") } else { ("deny", "allows") };
            Some(format!(
                "this {kind} rule is shadowed for {:?}: line {line} {verb} it first; move this rule above line {line}",
                pattern.text()
            ))
        })
    }

    /// The rules that cover `filter` for every client that meets the `implied` conditions, in file order.
    fn covering_rules(&self, implied: &HashSet<Condition>, exact: bool, filter: &str) -> Vec<&'r Rule> {
        let prefixes = || filter.match_indices('/').map(|(slash, _)| &filter[..slash]).chain(["", filter]);
        let mut rules: Vec<_> = (implied.iter().filter_map(|condition| self.filters.get(condition)))
            .flat_map(|by_prefix| prefixes().filter_map(|prefix| by_prefix.get(prefix)).flatten())
            .filter(|earlier| match earlier.exact {
                true => exact && earlier.filter == filter,
                false => covers(earlier.filter, filter),
            })
            .map(|earlier| earlier.rule)
            .filter(|earlier| earlier.conditions.iter().all(|condition| implied.contains(condition)))
            .collect();
        rules.sort_by_key(|rule| rule.source.line);
        rules
    }

    /// Conditions that hold for every client that `rule` applies to.
    fn implied_conditions(&self, rule: &Rule) -> HashSet<Condition> {
        let prefixes = |name: &Name| -> Vec<Name> {
            let prefix = |length: &usize| Some(Name::Prefix(name.text().get(..*length)?.to_owned()));
            self.prefix_lengths.iter().filter_map(prefix).collect()
        };
        let mut implied: HashSet<_> = rule.conditions.iter().cloned().chain([Condition::Everyone]).collect();
        for condition in &rule.conditions {
            match condition {
                Condition::User(name) => implied.extend(prefixes(name).into_iter().map(Condition::User)),
                Condition::Client(name) => implied.extend(prefixes(name).into_iter().map(Condition::Client)),
                _ => {}
            }
            if let Condition::User(Name::Whole(user)) = condition {
                let groups = self.groups_by_user.get(user.as_str()).into_iter().flatten();
                implied.extend(groups.map(|group| Condition::Group((*group).to_owned())));
            }
            if matches!(condition, Condition::User(_) | Condition::Group(_)) && !implied.contains(&Condition::Anonymous)
            {
                implied.insert(Condition::Authenticated);
            }
        }
        implied
    }
}

/// One bit for each pair of action and QoS that a rule covers.
fn operation_bits(rule: &Rule) -> u32 {
    (0..3).filter(|qos| rule.qos_mask >> qos & 1 == 1).map(|qos| u32::from(rule.actions) << (8 * qos)).sum()
}
