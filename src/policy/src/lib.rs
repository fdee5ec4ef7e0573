//! Access rules, rate limits and loop detection, as pure values.
//!
//! | module | purpose |
//! | --- | --- |
//! | `filter_sets` | filters as sets of topics: which covers or overlaps which |
//! | `tokens`, `filter_list`, `parse`, `rules` | our rules file, from text to rules |
//! | `lines` | the lines of both file formats |
//! | `acl` | mosquitto's ACL file |
//! | `grants` | rights from a token, an HTTP service or a database |
//! | `name`, `client_ids` | prefixes and mount points; namespaces for client IDs |
//! | `rights` | all sources of permissions for one client |
//! | `decide`, `explain` | the authorization decision and its explanation |
//! | `examples` | questions about whole filters |
//! | `lint`, `warnings` | mistakes within a rules file; mistakes that any source of rules can have |
//! | `bridge` | topic rules of a bridge |
//! | `bridge_names` | a bridge's client identifier and its topics under `$SYS` |
//! | `stamps` | where and when a message was published |
//! | `loops` | detection of messages that loop between bridged brokers |
//! | `bucket` | token buckets |

mod acl;
mod bridge;
mod bridge_names;
mod bucket;
mod client_ids;
mod decide;
mod examples;
mod explain;
mod filter_list;
mod filter_sets;
mod grants;
mod lines;
mod lint;
mod loops;
mod name;
mod parse;
mod pattern;
mod rights;
mod rules;
mod stamps;
mod tokens;
mod warnings;

pub use crate::client_ids::{qualified_client_id, sent_client_id};
pub use crate::decide::Request;
pub use crate::filter_sets::{common_topic, covers, intersection, overlaps};
pub use crate::lint::{FilterUse, bridge_filter_warnings, topic_filter_warning};
pub use crate::name::{HISTORY_PREFIX, Name, Prefix, Resolver, STREAM_PREFIX, history_stream};
pub use crate::warnings::{Reach, mount_point_warning};
pub use acl::Acl;
pub use bridge::{Direction, TopicRule, TopicRules};
pub use bridge_names::{
    BRIDGE_PREFIX, bridge_of, bridge_session_topic, bridge_state_topic, bridge_subscriptions_topic,
    bridge_values_topic, is_bridge,
};
pub use bucket::Bucket;
pub use grants::{Grant, Grants};
pub use loops::{LoopGuard, PublisherKind, Quality, Way};
pub use rights::{Rights, RuleRef, Verdict};
pub use rules::Rules;
pub use stamps::{Published, Stamp};

use crate::decide::Decision;
use crate::rights::File;
use core::net::IpAddr;
use nightjar_mqtt::QoS;
use std::fmt;
use std::sync::Arc;

/// The access rules in effect.
#[derive(Clone, Debug)]
pub enum Policy {
    /// No rules: every client may do everything.
    Open,
    /// A rules file in Nightjar's own format.
    Rules(Rules),
    /// Mosquitto's ACL file.
    Mosquitto(Acl),
}

/// The client that a rule is checked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Subject<'a> {
    /// The user name.
    pub user: Option<&'a str>,
    /// Whether the user name is unverified.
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
        let file = match (self, subject.grants) {
            (Self::Open, None) => return Rights::open(),
            (_, Some(grants)) if grants.is_superuser => File::Superuser,
            (_, Some(grants)) if grants.is_exclusive => File::Rules(Box::default()),
            (Self::Open, Some(_)) => File::Rules(Box::default()),
            (Self::Rules(rules), _) => rules.entries_for_client(subject, address),
            (Self::Mosquitto(acl), _) => acl.entries_for_client(subject),
        };
        Rights::new(subject.grants.map_or_else(Vec::new, |grants| grants.entries(subject)), file)
    }

    /// The widest rights that the rules can give a client with an unknown address. With `any_group`, its groups are
    /// unknown too.
    #[must_use]
    pub fn widest_rights(&self, subject: &Subject<'_>, any_group: bool) -> Rights {
        match self {
            Self::Rules(rules) => Rights::new(Vec::new(), rules.widest_entries(subject, any_group)),
            _ => self.rights_from(subject, None),
        }
    }

    /// Warnings about rules that can never match, ordered by line. `external_groups` says that tokens or an HTTP
    /// service can assign groups.
    #[must_use]
    pub fn warnings(&self, external_groups: bool) -> Vec<FileError> {
        match self {
            Self::Open => Vec::new(),
            Self::Rules(rules) => lint::rules_file_warnings(rules, external_groups),
            Self::Mosquitto(acl) => acl.warnings(),
        }
    }

    /// Whether any rule depends on the user name.
    #[must_use]
    pub fn names_users(&self) -> bool {
        match self {
            Self::Open => false,
            Self::Rules(rules) => rules.names_users(),
            Self::Mosquitto(acl) => acl.names_users(),
        }
    }

    /// Whether any rule depends on the client's address.
    #[must_use]
    pub fn names_addresses(&self) -> bool {
        matches!(self, Self::Rules(rules) if rules.names_addresses())
    }

    /// Whether the current rules revoke a publish that was authorized earlier. Only the client's user name is still
    /// known: permissions and groups from its token cannot be looked up again. In a rules file, therefore, only a rule
    /// that names the client, its user or one of the user's groups revokes the permission.
    #[must_use]
    pub fn withdraws(&self, subject: &Subject<'_>, topic: &str, qos: QoS, retain: bool) -> bool {
        let request = Request::Publish { qos, retain };
        let name = Name::routed(topic);
        let Self::Rules(rules) = self else {
            return !matches!(self, Self::Open) && !self.rights_from(subject, None).allows(request, &name);
        };
        matches!(Rights::new(Vec::new(), rules.rules_naming_client(subject)).decide(request, &name), Decision::File(rule) if !rule.allow)
    }
}

/// A mistake in a rules file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct FileError {
    /// The line number, counted from 1.
    pub line: usize,
    /// What is wrong and what was expected.
    pub problem: String,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.problem)
    }
}
