//! Nightjar's access rules. The first rule that matches decides.

use crate::pattern::Pattern;
use crate::rights::{Entry, File, RuleSource};
use crate::{FileError, Subject, parse};
use core::net::IpAddr;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A rules file.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    pub(crate) rules: Vec<Rule>,
    pub(crate) groups: BTreeMap<String, Group>,
    /// Warnings about probable typos.
    pub(crate) typo_warnings: Vec<FileError>,
}

/// A group of users, merged from all `group` lines with its name.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    /// The number of the group's first line.
    pub(crate) line: usize,
    pub(crate) members: Vec<String>,
}

/// An `allow` or `deny` line of a rules file.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) allow: bool,
    /// Conditions that must all be met.
    pub(crate) conditions: Vec<Condition>,
    pub(crate) actions: u8,
    pub(crate) qos_mask: u8,
    /// The rule's topic filters, each with a flag that says whether it is compared literally.
    pub(crate) filters: Vec<(bool, Pattern)>,
    pub(crate) source: Arc<RuleSource>,
}

/// A condition that a client must meet for a rule to apply to it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Condition {
    Everyone,
    Anonymous,
    Authenticated,
    User(Name),
    Client(Name),
    Group(String),
    /// The client's address is in one of these networks.
    Address(Vec<IpNet>),
}

impl Rule {
    fn has_address_condition(&self) -> bool {
        self.conditions.iter().any(|condition| matches!(condition, Condition::Address(_)))
    }
}

impl Condition {
    pub(crate) fn matches_by_name(&self) -> bool {
        matches!(self, Self::User(_) | Self::Client(_) | Self::Group(_))
    }
}

/// A user name or client ID in a condition: either the whole name or a prefix of it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Name {
    Whole(String),
    Prefix(String),
}

impl Name {
    pub(crate) fn text(&self) -> &str {
        let (Self::Whole(text) | Self::Prefix(text)) = self;
        text
    }

    pub(crate) fn matches(&self, name: &str) -> bool {
        match self {
            Self::Whole(whole) => whole == name,
            Self::Prefix(prefix) => name.starts_with(&**prefix),
        }
    }
}

impl Rules {
    /// Parses `text`, the content of `file`.
    ///
    /// # Errors
    /// Returns an error for each invalid line.
    pub fn parse(file: &str, text: &str) -> Result<Self, Vec<FileError>> {
        parse::parse_rules(file, text)
    }

    /// The groups in this file that `user` is a member of.
    pub fn groups_of(&self, user: &str) -> impl Iterator<Item = &str> {
        let user = user.to_owned();
        self.groups.iter().filter(move |(_, group)| group.members.contains(&user)).map(|(name, _)| &**name)
    }

    pub(crate) fn names_users(&self) -> bool {
        let is_user = |condition: &Condition| matches!(condition, Condition::User(_) | Condition::Group(_));
        self.rules.iter().any(|rule| rule.conditions.iter().any(is_user) || rule.source.text.contains("%u"))
    }

    pub(crate) fn names_addresses(&self) -> bool {
        self.rules.iter().any(Rule::has_address_condition)
    }

    pub(crate) fn entries_for_client(&self, subject: &Subject<'_>, address: Option<IpAddr>) -> File {
        // A dual-stack socket reports an IPv4 client as `::ffff:a.b.c.d`.
        let address = address.map(|address| address.to_canonical());
        self.select_entries(subject, |rule| {
            rule.conditions.iter().all(|condition| self.is_met(condition, subject, address))
        })
    }

    /// Selects the allow rules that may apply to the client, and the deny rules that certainly apply.
    pub(crate) fn widest_entries(&self, subject: &Subject<'_>, any_group: bool) -> File {
        let is_unknown = |condition: &Condition| {
            matches!((condition, any_group), (Condition::Address(_), _) | (Condition::Group(_), true))
        };
        self.select_entries(subject, |rule| {
            rule.conditions
                .iter()
                .all(|condition| (rule.allow && is_unknown(condition)) || self.is_met(condition, subject, None))
        })
    }

    /// Selects the rules that name the client, its user or one of the user's groups. The client's address is unknown,
    /// so allow rules with an address condition are included, and deny rules with one are not.
    pub(crate) fn rules_naming_client(&self, subject: &Subject<'_>) -> File {
        let may_be_met =
            |condition: &Condition| matches!(condition, Condition::Address(_)) || self.is_met(condition, subject, None);
        self.select_entries(subject, |rule| {
            let counts = if rule.has_address_condition() {
                rule.allow
            } else {
                rule.conditions.iter().any(Condition::matches_by_name)
            };
            counts && rule.conditions.iter().all(may_be_met)
        })
    }

    fn select_entries(&self, subject: &Subject<'_>, applies: impl Fn(&Rule) -> bool) -> File {
        let mut entries = Vec::new();
        for rule in self.rules.iter().filter(|rule| applies(rule)) {
            let filters = rule
                .filters
                .iter()
                .filter_map(|(exact, pattern)| Some((*exact, pattern.for_rule(subject, rule.allow)?)));
            for (exact, filter) in filters {
                let (allow, actions, qos) = (rule.allow, rule.actions, rule.qos_mask);
                entries.push(Entry {
                    allow,
                    actions,
                    qos_mask: qos,
                    filter,
                    exact,
                    is_relative: false,
                    share_group: None,
                    source: Arc::clone(&rule.source),
                });
            }
        }
        File::Rules(entries.into())
    }

    fn is_met(&self, condition: &Condition, subject: &Subject<'_>, address: Option<IpAddr>) -> bool {
        match condition {
            Condition::Address(networks) => address.is_some_and(|ip| networks.iter().any(|net| net.contains(&ip))),
            Condition::Everyone => true,
            Condition::Anonymous => subject.user.is_none() || subject.is_claimed,
            Condition::Authenticated => subject.user.is_some() && !subject.is_claimed,
            Condition::User(name) => subject.user.is_some_and(|user| name.matches(user)),
            Condition::Client(name) => name.matches(subject.client_id),
            Condition::Group(group) => {
                let member = |user: &str| {
                    self.groups.get(group).is_some_and(|group| group.members.iter().any(|name| name == user))
                };
                subject.groups.iter().any(|name| **name == **group) || subject.user.is_some_and(member)
            }
        }
    }
}
