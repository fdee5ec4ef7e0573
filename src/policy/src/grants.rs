//! Permissions from the client's credentials: claims of a token, the response of an HTTP service, or rows
//! of a database.

use crate::Subject;
use crate::pattern::Pattern;
use crate::rights::{Entry, RuleSource, bits};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Rules that come with a client's credentials. They are checked in order, before the rules file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    rules: Vec<ParsedGrant>,
    /// Whether every request that these rules do not allow is denied, regardless of the rules file.
    pub(crate) is_exclusive: bool,
    pub(crate) is_superuser: bool,
    /// A description of each stored rule that cannot be applied as it is written.
    notes: Vec<String>,
}

/// One rule for [`Grants::add`]. The default allows no action.
#[derive(Clone, Copy, Debug, Default)]
pub struct Grant {
    /// Whether the rule denies its actions.
    pub deny: bool,
    /// Whether the rule covers publishing.
    pub publish: bool,
    /// Whether the rule covers subscribing and receiving.
    pub subscribe: bool,
    /// Whether the rule covers receiving, if that differs from `subscribe`.
    pub receive: Option<bool>,
    /// The QoS levels that the rule covers, indexed by level; `None` for all.
    pub qos: Option<[bool; 3]>,
    /// The retain flag of the messages that the rule covers; `None` for both.
    pub retain: Option<bool>,
    /// Whether the filter is compared literally, without wildcards and placeholders.
    pub literal: bool,
    /// Whether the filter is written without the client's mount point, as in EMQX.
    pub relative: bool,
    /// Whether `%%` in the filter stands for a percent sign, so that `%%c` is no placeholder.
    pub has_escapes: bool,
    /// Whether the filter is compared with the whole filter of a subscription, including `$share/GROUP/`.
    pub includes_share_prefix: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ParsedGrant {
    allow: bool,
    actions: u8,
    qos_mask: u8,
    exact: bool,
    is_relative: bool,
    pattern: Pattern,
    /// The only group in which the rule applies to a shared subscription.
    share_group: Option<Pattern>,
    /// The row or attribute that contains the rule.
    source: Option<Arc<RuleSource>>,
}

impl Grants {
    /// Allows publishing and subscribing with these filters, which may contain `%u` and `%c`.
    ///
    /// # Errors
    /// Returns a description of the first invalid filter.
    pub fn new(publish: &[String], subscribe: &[String]) -> Result<Self, String> {
        let mut grants = Self::default();
        publish.iter().try_for_each(|filter| grants.add(Grant { publish: true, ..Grant::default() }, filter))?;
        subscribe.iter().try_for_each(|filter| grants.add(Grant { subscribe: true, ..Grant::default() }, filter))?;
        Ok(grants)
    }

    /// Allows everything, regardless of the rules file.
    #[must_use]
    pub fn superuser() -> Self {
        Self { is_superuser: true, ..Self::default() }
    }

    /// Appends a rule.
    ///
    /// # Errors
    /// If the filter is invalid.
    pub fn add(&mut self, grant: Grant, filter: &str) -> Result<(), String> {
        if !grant.includes_share_prefix {
            return self.add_rule(grant, filter, None, u8::MAX);
        }
        if !filter.starts_with("$share/") {
            self.add_rule(grant, filter, None, !bits::SHARE)?;
        }
        // These brokers let a wildcard match `$share` too.
        let shared = match filter.split_once('/').unwrap_or((filter, "")) {
            ("#", "") | ("$share" | "+", "#") => Some(("+", "#")),
            ("$share" | "+", rest) => rest.split_once('/').filter(|(_, topics)| !topics.is_empty()),
            _ => None,
        };
        let Some((group, topics)) = shared.filter(|_| grant.subscribe) else { return Ok(()) };
        let actions = if grant.deny { bits::SHARE } else { bits::SHARE | bits::RECEIVE };
        self.add_rule(grant, topics, Some(group).filter(|group| *group != "+"), actions)
    }

    /// Appends a rule for those actions of `grant` that are in the bit set `only`.
    fn add_rule(&mut self, grant: Grant, filter: &str, share_group: Option<&str>, only: u8) -> Result<(), String> {
        let (allow, exact) = (!grant.deny, grant.literal);
        let parse = |text| {
            Pattern::parse(text).map(|pattern| match (exact, grant.has_escapes) {
                (true, _) => pattern.without_placeholders(),
                (false, true) => pattern.with_escapes(),
                (false, false) => pattern,
            })
        };
        let (pattern, share_group) = (parse(filter)?, share_group.map(parse).transpose()?);
        let qos = grant.qos.map_or(bits::ANY_QOS, |levels| (0..3).map(|qos| u8::from(levels[qos]) << qos).sum());
        let publish = if grant.publish { grant.retain.map_or(bits::PUBLISH, bits::publish_bit) } else { 0 };
        let subscribe = if grant.subscribe { bits::SUBSCRIBE & !bits::RECEIVE } else { 0 };
        let receive = if grant.receive.unwrap_or(grant.subscribe) { bits::RECEIVE } else { 0 };
        let actions = bits::actions_at_qos(publish | subscribe | receive, allow, qos) & only;
        let is_relative = grant.relative;
        let rule =
            ParsedGrant { allow, actions, qos_mask: qos, exact, is_relative, pattern, share_group, source: None };
        if allow && exact && receive != 0 {
            // The subscription must equal the filter literally, but the topics of its messages only match the filter.
            self.rules.push(ParsedGrant { actions: bits::RECEIVE, exact: false, ..rule.clone() });
        }
        self.rules.push(rule);
        Ok(())
    }

    /// Denies everything that these rules do not allow, regardless of the rules file.
    pub fn make_exclusive(&mut self) {
        self.is_exclusive = true;
    }

    /// Records that a stored rule cannot be applied as it is written.
    pub fn add_note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// The texts from [`Self::add_note`].
    #[must_use]
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Whether these are the grants of [`Self::superuser`].
    #[must_use]
    pub fn is_superuser(&self) -> bool {
        self.is_superuser
    }

    /// Whether these grants say nothing about any request.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.notes.is_empty() && !self.is_exclusive && !self.is_superuser
    }

    /// Whether both decide every request alike, wherever their rules are stored. The order of adjacent rules matters
    /// only between an allow and a deny.
    #[must_use]
    pub fn has_same_effect(&self, other: &Self) -> bool {
        fn runs(grants: &Grants) -> impl Iterator<Item = BTreeSet<impl Ord>> {
            fn effect(rule: &ParsedGrant) -> impl Ord {
                (
                    rule.allow,
                    rule.actions,
                    rule.qos_mask,
                    rule.exact,
                    rule.is_relative,
                    &rule.pattern,
                    &rule.share_group,
                )
            }
            grants.rules.chunk_by(|one, next| one.allow == next.allow).map(|run| run.iter().map(effect).collect())
        }
        (self.is_exclusive, self.is_superuser) == (other.is_exclusive, other.is_superuser) && runs(self).eq(runs(other))
    }

    /// Names the origin of the rules that were added since the last call, for explanations.
    pub fn name_new_rules(&mut self, method: &str, text: String) {
        let source = Arc::new(RuleSource { file: method.into(), line: 0, text });
        let unnamed = self.rules.iter_mut().rev().take_while(|rule| rule.source.is_none());
        unnamed.for_each(|rule| rule.source = Some(Arc::clone(&source)));
    }

    /// Describes each rule in one line. Returns `None` for a superuser.
    #[must_use]
    pub fn describe(&self) -> Option<Vec<String>> {
        let describe = |rule: &ParsedGrant| match &rule.source {
            Some(source) => source.text.clone(),
            None => {
                let actions = [(bits::PUBLISH, " publish"), (bits::SUBSCRIBE, " subscribe")];
                let actions: String =
                    actions.iter().filter(|(bit, _)| rule.actions & bit != 0).map(|one| one.1).collect();
                format!("{}{actions} {}", if rule.allow { "allow" } else { "deny" }, rule.pattern.text())
            }
        };
        let mut lines: Vec<_> = self.rules.iter().map(describe).collect();
        lines.dedup();
        (!self.is_superuser).then_some(lines)
    }

    /// Whether the rules file is ignored for requests that these rules do not decide.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    pub(crate) fn entries(&self, subject: &Subject<'_>) -> Vec<Entry> {
        let source = |text: &str| Arc::new(RuleSource { file: "credentials".into(), line: 0, text: text.into() });
        let granted = source("granted by the credentials");
        let entry = |rule: &ParsedGrant| {
            let &ParsedGrant { allow, actions, qos_mask: qos, exact, is_relative, ref pattern, .. } = rule;
            // A client must not escape a deny rule by choosing an identifier that does not fit into the filter.
            let filter = pattern.for_subject(subject).or_else(|| (!allow).then(|| widest_filter(pattern.text())))?;
            let unnamed = || if allow { Arc::clone(&granted) } else { source("denied by the credentials") };
            let source = rule.source.clone().unwrap_or_else(unnamed);
            let share_group = rule.share_group.as_ref().and_then(|group| group.for_subject(subject));
            let lacks_group = allow && share_group.is_none() && rule.share_group.is_some();
            (!lacks_group).then_some(Entry {
                allow,
                actions,
                qos_mask: qos,
                filter,
                exact,
                is_relative,
                share_group,
                source,
            })
        };
        self.rules.iter().filter_map(entry).collect()
    }
}

/// The widest filter that covers `filter`: `#`, or `$NAME/#` for a filter below `$NAME`, which `#` does not match.
fn widest_filter(filter: &str) -> Arc<str> {
    let reserved = filter.split_once('/').filter(|_| filter.starts_with('$'));
    reserved.map_or_else(|| "#".into(), |(first, _)| format!("{first}/#").into())
}
