//! Access rules, rate limits and loop detection, as pure values.
//!
//! | file | what it does |
//! | --- | --- |
//! | `filter_sets` | filters as sets of topics: which covers or overlaps which |
//! | `tokens`, `filter_list`, `parse`, `rules` | our rules file, from text to rules |
//! | `lines` | the lines of both file formats |
//! | `lint` | warnings about rules that cannot match |
//! | `acl` | mosquitto's ACL file |
//! | `grants` | rights from a token or an HTTP service |
//! | `rights` | all of these for one client, with the reason of each verdict |
//! | `roles` | its roles, if users, groups and roles are on, before all others |
//! | `withheld` | which messages of a subscription the rights keep back |
//! | `bridge` | topic rules of a bridge |
//! | `bridge_names` | its client identifier, and its topics under `$SYS` |
//! | `stamps` | where and when a message was published |
//! | `loops` | messages that go around between bridged brokers |
//! | `bucket` | token buckets |

mod acl;
mod bridge;
mod bridge_names;
mod bucket;
mod compat;
mod filter_list;
mod filter_sets;
mod grants;
mod lines;
mod lint;
mod loops;
mod parse;
mod pattern;
mod rights;
mod roles;
mod rules;
mod stamps;
mod tokens;
mod withheld;

pub use crate::filter_sets::{common_topic, covers, overlaps};
pub use acl::Acl;
pub use bridge::{Direction, RuleDirection, TopicRule, TopicRules};
pub use bridge_names::{
    BRIDGE_PREFIX, bridge_of, bridge_session_topic, bridge_state_topic, bridge_subscriptions_topic,
    bridge_values_topic, is_bridge,
};
pub use bucket::Bucket;
pub use grants::{Grant, Grants};
pub use loops::{LoopGuard, PublisherKind, Quality, Way};
pub use rights::{Action, Rights, RuleRef, Verdict};
pub use rules::Rules;
pub use stamps::{Published, Stamp};
pub use withheld::receive_denials_of_roles;

use core::net::IpAddr;
use nightjar_mqtt::QoS;
use std::fmt;
use std::sync::Arc;

/// The access rules in effect.
#[derive(Debug)]
pub enum Policy {
    /// No rules: every client may do everything.
    Open,
    /// Our own rules file.
    Rules(Rules),
    /// Mosquitto's ACL file.
    Mosquitto(Acl),
}

/// The client that a rule is checked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Subject<'a> {
    /// The user name.
    pub user: Option<&'a str>,
    /// Whether the client only claims to be this user.
    pub is_claimed: bool,
    /// The client identifier.
    pub client_id: &'a str,
    /// Groups from the credentials, in addition to those in the rules file.
    pub groups: &'a [Arc<str>],
    /// Access rights from the credentials.
    pub grants: Option<&'a Grants>,
}

impl Policy {
    /// The access rights of a client that has connected from `address`.
    #[must_use]
    pub fn rights_from(&self, subject: &Subject<'_>, address: Option<IpAddr>) -> Rights {
        if let Some(grants) = subject.grants.filter(|grants| grants.is_exclusive || matches!(self, Self::Open)) {
            return Rights::from_entries(grants.entries(subject));
        }
        match self {
            Self::Open => Rights::open(),
            Self::Rules(rules) => rules.rights(subject, address),
            Self::Mosquitto(acl) => acl.rights(subject),
        }
    }

    /// Warnings about rules that can never match, by line. `external_groups`: tokens or an HTTP service can assign groups.
    #[must_use]
    pub fn warnings(&self, external_groups: bool) -> Vec<FileError> {
        match self {
            Self::Open => Vec::new(),
            Self::Rules(rules) => lint::warnings(rules, external_groups),
            Self::Mosquitto(acl) => acl.typos.clone(),
        }
    }

    /// Whether it matters to these rules which user a client is.
    #[must_use]
    pub fn names_users(&self) -> bool {
        match self {
            Self::Open => false,
            Self::Rules(rules) => rules.names_users(),
            Self::Mosquitto(acl) => acl.names_users(),
        }
    }

    /// The lines of the rules that have a filter starting with `prefix`.
    #[must_use]
    pub fn lines_with_prefix(&self, prefix: &str) -> Vec<usize> {
        let Self::Rules(rules) = self else { return Vec::new() };
        let found = rules.rules.iter().filter(|rule| rule.filters.iter().any(|(_, of)| of.text().starts_with(prefix)));
        found.map(|rule| rule.source.line).collect()
    }

    /// Whether a client's address matters to these rules.
    #[must_use]
    pub fn names_addresses(&self) -> bool {
        matches!(self, Self::Rules(rules) if rules.names_addresses())
    }

    /// Whether what a client was once allowed to publish is denied to it now. Of its credentials only the user is known any
    /// more: rights that came with a token or a group of it cannot be looked up again. So nothing but a rule that names
    /// the client, its user or a group of the user takes them back.
    #[must_use]
    pub fn withdraws(&self, subject: &Subject<'_>, topic: &str, qos: QoS, retain: bool) -> bool {
        match self {
            Self::Open => false,
            Self::Rules(rules) => {
                let verdict = rules.rights_by_name(subject).explain(Action::Publish { qos, retain }, topic);
                !verdict.allowed && verdict.rule.is_some()
            }
            Self::Mosquitto(acl) => !acl.rights(subject).publish(topic, qos, retain),
        }
    }
}

/// A mistake in a rules file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct FileError {
    /// The line, counted from 1.
    pub line: usize,
    /// What is wrong and what was expected.
    pub problem: String,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.problem)
    }
}
