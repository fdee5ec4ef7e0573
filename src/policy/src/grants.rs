//! Permissions from the client's credentials: claims of a token, the response of an HTTP service, or rows
//! of a database.

use crate::Subject;
use crate::pattern::Pattern;
use crate::rights::{Entry, RuleSource, bits};
use std::sync::Arc;

/// Rules that come with a client's credentials. They are checked in order, before the rules file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    rules: Vec<ParsedGrant>,
    /// Whether every request that these rules do not allow is denied, regardless of the rules file.
    pub(crate) is_exclusive: bool,
    pub(crate) is_superuser: bool,
}

/// One rule for [`Grants::add`]. The default allows no action.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Grant {
    /// Whether the rule denies its actions.
    pub deny: bool,
    /// Whether the rule covers publishing.
    pub publish: bool,
    /// Whether the rule covers subscribing and receiving.
    pub subscribe: bool,
    /// Whether the rule covers receiving, if that differs from `subscribe`.
    #[doc(hidden)]
    pub receive: Option<bool>,
    /// The QoS levels that the rule covers, indexed by level; `None` for all.
    pub qos: Option<[bool; 3]>,
    /// The retain flag of the messages that the rule covers; `None` for both.
    pub retain: Option<bool>,
    /// Whether the filter is compared literally, without wildcards and placeholders.
    pub literal: bool,
    /// Whether the filter is written without the client's mount point, as in EMQX.
    pub relative: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ParsedGrant {
    allow: bool,
    actions: u8,
    qos_mask: u8,
    exact: bool,
    is_relative: bool,
    pattern: Pattern,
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
    #[doc(hidden)]
    #[must_use]
    pub fn superuser() -> Self {
        Self { is_superuser: true, ..Self::default() }
    }

    /// Appends a rule.
    ///
    /// # Errors
    /// If the filter is invalid.
    pub fn add(&mut self, grant: Grant, filter: &str) -> Result<(), String> {
        let (allow, exact) = (!grant.deny, grant.literal);
        let pattern = Pattern::parse(filter)?;
        let pattern = if exact { pattern.without_placeholders() } else { pattern };
        let qos = grant.qos.map_or(bits::ANY_QOS, |levels| (0..3).map(|qos| u8::from(levels[qos]) << qos).sum());
        let publish = if grant.publish { grant.retain.map_or(bits::PUBLISH, bits::publish_bit) } else { 0 };
        let subscribe = if grant.subscribe { bits::SUBSCRIBE & !bits::RECEIVE } else { 0 };
        let receive = if grant.receive.unwrap_or(grant.subscribe) { bits::RECEIVE } else { 0 };
        let actions = bits::actions_at_qos(publish | subscribe | receive, allow, qos);
        let rule =
            ParsedGrant { allow, actions, qos_mask: qos, exact, is_relative: grant.relative, pattern, source: None };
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

    /// Names the origin of the rules that were added since the last call, for explanations.
    #[doc(hidden)]
    pub fn name_new_rules(&mut self, method: &str, text: String) {
        let source = Arc::new(RuleSource { file: method.into(), line: 0, text });
        let unnamed = self.rules.iter_mut().rev().take_while(|rule| rule.source.is_none());
        unnamed.for_each(|rule| rule.source = Some(Arc::clone(&source)));
    }

    /// Describes each rule in one line. Returns `None` for a superuser.
    #[doc(hidden)]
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
    #[doc(hidden)]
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
            Some(Entry { allow, actions, qos_mask: qos, filter, exact, is_relative, source })
        };
        self.rules.iter().filter_map(entry).collect()
    }
}

/// The widest filter that covers `filter`: `#`, or `$NAME/#` for a filter below `$NAME`, which `#` does not match.
fn widest_filter(filter: &str) -> Arc<str> {
    let reserved = filter.split_once('/').filter(|_| filter.starts_with('$'));
    reserved.map_or_else(|| "#".into(), |(first, _)| format!("{first}/#").into())
}
