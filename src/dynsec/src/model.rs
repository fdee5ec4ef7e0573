//! Users, groups, roles and their ACLs.
//!
//! The tables hold these structs, so their fields are never changed.

use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

/// The number of a user, group or role, by which others refer to it. It is never used again, so what was deleted leaves
/// nothing behind for its namesake.
pub type Id = u64;

/// The priority of what was given none. Answers leave it out.
pub const NO_PRIORITY: i32 = -1;
/// The highest priority; its negative is the lowest.
pub const HIGHEST_PRIORITY: i32 = 100_000;

/// The hash of a password, as a password file has it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub Arc<str>);

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(***)")
    }
}

/// What people call something.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Texts {
    /// A name.
    pub name: Option<Arc<str>>,
    /// A description.
    pub description: Option<Arc<str>>,
}

/// A role that a user or group has, or a group that a user is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// Which.
    pub id: Id,
    /// The highest comes first.
    pub priority: i32,
}

/// A user name with a password. Mosquitto calls it a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Its number.
    pub id: Id,
    /// The user name.
    pub name: Arc<str>,
    /// Without one, the user cannot log in by password.
    pub password: Option<PasswordHash>,
    /// The only client identifier that it may use.
    pub client_id: Option<Arc<str>>,
    /// What people call it.
    pub texts: Texts,
    /// Whether it is kept out.
    pub disabled: bool,
    /// When it ends.
    pub expires: Option<Wall>,
    /// Roles of its own, by number.
    pub roles: Vec<Held>,
    /// Its groups, by number.
    pub groups: Vec<Held>,
}

impl User {
    /// Whether the same logins are let in.
    pub(crate) fn has_credentials_of(&self, other: &Self) -> bool {
        let credentials = |user: &Self| (user.password.clone(), user.client_id.clone(), user.disabled, user.expires);
        credentials(self) == credentials(other)
    }
}

/// A group of users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Its number.
    pub id: Id,
    /// Its name.
    pub name: Arc<str>,
    /// What people call it.
    pub texts: Texts,
    /// Its roles, by number.
    pub roles: Vec<Held>,
}

/// A list of ACLs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// Its number.
    pub id: Id,
    /// Its name.
    pub name: Arc<str>,
    /// What people call it.
    pub texts: Texts,
    /// Whether filters with wildcards are looked up in the ACLs. Otherwise they are denied.
    pub allows_wildcards: bool,
    /// In the order in which they are asked: by kind, then by priority, then by age.
    pub acls: Vec<Acl>,
}

impl Role {
    /// Adds an ACL in its place, unless there is one of the same kind and topic.
    pub(crate) fn add(&mut self, acl: Acl) -> bool {
        if self.find(acl.kind, &acl.topic).is_some() {
            return false;
        }
        let at = self.acls.partition_point(|other| other.rank() <= acl.rank());
        self.acls.insert(at, acl);
        true
    }

    /// These ACLs in the order in which they are asked. The first of each kind and topic counts.
    pub(crate) fn sorted(mut acls: Vec<Acl>) -> Vec<Acl> {
        let mut seen = HashSet::with_capacity(acls.len());
        acls.retain(|acl| seen.insert((acl.kind, Arc::clone(&acl.topic))));
        acls.sort_by_key(Acl::rank);
        acls
    }

    pub(crate) fn find(&self, kind: AclKind, topic: &str) -> Option<usize> {
        self.acls.iter().position(|acl| acl.kind == kind && *acl.topic == *topic)
    }
}

/// What an ACL is about, in the order in which they are listed.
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
    /// The OpenAPI document lists them.
    pub(crate) const ALL: [Self; 6] = [
        Self::PublishClientSend,
        Self::PublishClientReceive,
        Self::SubscribeLiteral,
        Self::SubscribePattern,
        Self::UnsubscribeLiteral,
        Self::UnsubscribePattern,
    ];

    /// Its name in commands and files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::PublishClientSend => "publishClientSend",
            Self::PublishClientReceive => "publishClientReceive",
            Self::SubscribeLiteral => "subscribeLiteral",
            Self::SubscribePattern => "subscribePattern",
            Self::UnsubscribeLiteral => "unsubscribeLiteral",
            Self::UnsubscribePattern => "unsubscribePattern",
        }
    }

    /// The kind of this name, in upper or lower case.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name().eq_ignore_ascii_case(name))
    }
}

/// One line of a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acl {
    /// What it is about.
    pub kind: AclKind,
    /// A topic filter.
    pub topic: Arc<str>,
    /// The highest of a kind comes first.
    pub priority: i32,
    /// Whether it allows or denies.
    pub allow: bool,
}

impl Acl {
    fn rank(&self) -> (AclKind, Reverse<i32>) {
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

/// What is allowed where no ACL says anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultAccess {
    /// Messages from clients.
    pub send: bool,
    /// Messages to clients.
    pub receive: bool,
    /// SUBSCRIBE.
    pub subscribe: bool,
    /// UNSUBSCRIBE.
    pub unsubscribe: bool,
}

impl DefaultAccess {
    /// The four by their names in commands and files, in the order of answers.
    pub(crate) fn each(&mut self) -> [(&'static str, &mut bool); 4] {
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

/// What concerns everybody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Whether any of this counts.
    pub is_on: bool,
    /// Commands that have changed something.
    pub changes: u64,
    /// The last number that was given.
    pub last_id: Id,
    /// What is allowed where no ACL says anything.
    pub defaults: DefaultAccess,
    /// The group of connections without a user name.
    pub anonymous_group: Option<Id>,
    /// Whether it has ever counted.
    pub has_been_on: bool,
}

/// A row of the tables, by the number of what it holds; [`Settings`] have the number 0.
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
    /// The name of a user who was removed, until its sessions have ended.
    Removed(Arc<str>),
}
