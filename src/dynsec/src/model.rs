//! Users, groups, roles and their ACLs.
//!
//! The database stores these structs, so their fields must not change.

use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

/// The ID of a user, group or role. IDs are never reused, so a new object inherits nothing from a deleted one of the
/// same name.
pub type Id = u64;

/// The value for an unspecified priority. Responses omit it.
pub(crate) const NO_PRIORITY: i32 = -1;
/// The highest priority; its negative is the lowest.
pub(crate) const HIGHEST_PRIORITY: i32 = 100_000;

/// A password hash in the format of the password file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub Arc<str>);

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(***)")
    }
}

/// The display name and description of a user, group or role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Texts {
    /// A display name.
    pub name: Option<Arc<str>>,
    /// A description.
    pub description: Option<Arc<str>>,
}

/// A role that a user or group has, or a group that a user is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The ID of the role or group.
    pub id: Id,
    /// Higher priorities are evaluated first.
    pub priority: i32,
}

/// A dynamic security user, which mosquitto calls a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user's ID.
    pub id: Id,
    /// The user name.
    pub name: Arc<str>,
    /// The password hash. Without one, the user cannot log in by password.
    pub password: Option<PasswordHash>,
    /// The only client identifier that the user may use, if any.
    pub client_id: Option<Arc<str>>,
    /// The display name and description.
    pub texts: Texts,
    /// Whether the user is disabled.
    pub disabled: bool,
    /// The user's expiry time, if any.
    pub expires: Option<Wall>,
    /// The user's own roles.
    pub roles: Vec<Held>,
    /// The user's groups.
    pub groups: Vec<Held>,
}

impl User {
    /// Whether both users have the same settings for logging in.
    pub(crate) fn has_same_credentials(&self, other: &Self) -> bool {
        let credentials = |user: &Self| (user.password.clone(), user.client_id.clone(), user.disabled, user.expires);
        credentials(self) == credentials(other)
    }
}

/// A group of users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The group's ID.
    pub id: Id,
    /// The group name.
    pub name: Arc<str>,
    /// The display name and description.
    pub texts: Texts,
    /// The group's roles.
    pub roles: Vec<Held>,
}

/// A role: a named list of ACLs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// The role's ID.
    pub id: Id,
    /// The role name.
    pub name: Arc<str>,
    /// The display name and description.
    pub texts: Texts,
    /// Whether the ACLs apply to filters with wildcards. If not, such filters are denied.
    pub allows_wildcards: bool,
    /// The ACLs in evaluation order: by kind, then by priority, then oldest first.
    pub acls: Vec<Acl>,
}

impl Role {
    /// Inserts an ACL in evaluation order. Returns false if the role already has one of the same kind and topic.
    pub(crate) fn add_acl(&mut self, acl: Acl) -> bool {
        if self.find_acl_index(acl.kind, &acl.topic).is_some() {
            return false;
        }
        let at = self.acls.partition_point(|other| other.evaluation_order_key() <= acl.evaluation_order_key());
        self.acls.insert(at, acl);
        true
    }

    /// Sorts ACLs into evaluation order, keeping only the first of each kind and topic.
    pub(crate) fn sort_and_dedup_acls(mut acls: Vec<Acl>) -> Vec<Acl> {
        let mut seen = HashSet::with_capacity(acls.len());
        acls.retain(|acl| seen.insert((acl.kind, Arc::clone(&acl.topic))));
        acls.sort_by_key(Acl::evaluation_order_key);
        acls
    }

    pub(crate) fn find_acl_index(&self, kind: AclKind, topic: &str) -> Option<usize> {
        self.acls.iter().position(|acl| acl.kind == kind && *acl.topic == *topic)
    }
}

/// The action that an ACL applies to. A role's ACLs are sorted in the order of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AclKind {
    /// A message from the client.
    PublishClientSend,
    /// A message to the client.
    PublishClientReceive,
    /// SUBSCRIBE with exactly this filter.
    SubscribeLiteral,
    /// SUBSCRIBE with a filter that this one covers.
    SubscribePattern,
    /// UNSUBSCRIBE with exactly this filter.
    UnsubscribeLiteral,
    /// UNSUBSCRIBE with a filter that this one covers.
    UnsubscribePattern,
}

impl AclKind {
    /// All kinds. The OpenAPI document lists them.
    pub(crate) const ALL: [Self; 6] = [
        Self::PublishClientSend,
        Self::PublishClientReceive,
        Self::SubscribeLiteral,
        Self::SubscribePattern,
        Self::UnsubscribeLiteral,
        Self::UnsubscribePattern,
    ];

    /// The kind's name in commands and files.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::PublishClientSend => "publishClientSend",
            Self::PublishClientReceive => "publishClientReceive",
            Self::SubscribeLiteral => "subscribeLiteral",
            Self::SubscribePattern => "subscribePattern",
            Self::UnsubscribeLiteral => "unsubscribeLiteral",
            Self::UnsubscribePattern => "unsubscribePattern",
        }
    }

    /// The kind with this name, ignoring case.
    #[must_use]
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name().eq_ignore_ascii_case(name))
    }
}

/// One access rule of a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acl {
    /// The action that the ACL applies to.
    pub kind: AclKind,
    /// A topic filter.
    pub topic: Arc<str>,
    /// Among ACLs of one kind, higher priorities are evaluated first.
    pub priority: i32,
    /// Whether the ACL allows or denies the action.
    pub allow: bool,
}

impl Acl {
    fn evaluation_order_key(&self) -> (AclKind, Reverse<i32>) {
        (self.kind, Reverse(self.priority))
    }
}

impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.allow { "allow" } else { "deny" };
        write!(f, "{} {verb} {}", self.kind.name(), self.topic)?;
        if self.priority == 0 { Ok(()) } else { write!(f, " (priority {})", self.priority) }
    }
}

/// The access that applies if no ACL matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultAccess {
    /// Whether clients may publish messages.
    pub send: bool,
    /// Whether clients may receive messages.
    pub receive: bool,
    /// Whether clients may subscribe.
    pub subscribe: bool,
    /// Whether clients may unsubscribe.
    pub unsubscribe: bool,
}

impl DefaultAccess {
    /// The four flags with their names in commands and files, in the order that responses use.
    pub(crate) fn named_flags(&mut self) -> [(&'static str, &mut bool); 4] {
        [
            ("publishClientSend", &mut self.send),
            ("publishClientReceive", &mut self.receive),
            ("subscribe", &mut self.subscribe),
            ("unsubscribe", &mut self.unsubscribe),
        ]
    }
}

impl Default for DefaultAccess {
    fn default() -> Self {
        Self { send: false, receive: true, subscribe: false, unsubscribe: true }
    }
}

/// The global settings and counters of dynamic security.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Whether dynamic security is enabled.
    pub is_on: bool,
    /// The number of commands that have changed something.
    pub changes: u64,
    /// The most recently assigned ID.
    pub last_id: Id,
    /// The access that applies if no ACL matches.
    pub defaults: DefaultAccess,
    /// The group of connections without a user name.
    pub anonymous_group: Option<Id>,
    /// Whether dynamic security has ever been enabled.
    pub has_been_on: bool,
}

/// A database row, keyed by the ID of its object. [`Settings`] has the ID 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Row {
    /// The settings.
    Settings(Settings),
    /// A user.
    User(Arc<User>),
    /// A group.
    Group(Arc<Group>),
    /// A role.
    Role(Arc<Role>),
    /// The name of a deleted user, kept until its sessions have ended.
    Removed(Arc<str>),
}
