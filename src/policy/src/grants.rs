//! Permissions from the client's credentials: claims of a token, or the response of an HTTP service.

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
        let actions = bits::actions_at_qos(publish | if grant.subscribe { bits::SUBSCRIBE } else { 0 }, allow, qos);
        let rule = ParsedGrant { allow, actions, qos_mask: qos, exact, is_relative: grant.relative, pattern };
        if allow && exact && grant.subscribe {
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

    pub(crate) fn entries(&self, subject: &Subject<'_>) -> Vec<Entry> {
        let source = |text: &str| Arc::new(RuleSource { file: "credentials".into(), line: 0, text: text.into() });
        let granted = source("granted by the credentials");
        let entry = |&ParsedGrant { allow, actions, qos_mask: qos, exact, is_relative, ref pattern }: &ParsedGrant| {
            // A client must not escape a deny rule by choosing an identifier that does not fit into the filter.
            let filter = pattern.for_subject(subject).or_else(|| (!allow).then(|| widest_filter(pattern.text())))?;
            let source = if allow { Arc::clone(&granted) } else { source("denied by the credentials") };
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
