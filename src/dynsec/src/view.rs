//! Users, groups and roles as answers and files show them, with mosquitto's names for the fields.
//!
//! There may be a hundred thousand users, and a tree of JSON values takes kilobytes for each. So these are written as they are.

use crate::model::{Acl, Group, Held, NO_PRIORITY, Role, User};
use crate::state::{Names, State};
use serde::Serialize;
use serde::ser::{SerializeMap as _, Serializer};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

/// The addresses of connections, by user.
pub type UserConnections = HashMap<String, Vec<String>>;

/// A role, group or user in a list: the field of its name, the name, and its priority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member(&'static str, Arc<str>, i32);

impl Serialize for Member {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(field, name, priority) = self;
        let mut object = serializer.serialize_map(None)?;
        object.serialize_entry(field, name)?;
        if *priority != NO_PRIORITY {
            object.serialize_entry("priority", priority)?;
        }
        object.end()
    }
}

/// The roles or groups among `held` that there are, in the order in which they are asked.
pub(crate) fn members(field: &'static str, held: &[Held], names: &Names) -> Vec<Member> {
    let member = |held: &Held| Some(Member(field, Arc::clone(names.get(&held.id)?), held.priority));
    let mut found: Vec<Member> = held.iter().filter_map(member).collect();
    found.sort_unstable_by(|one, other| (Reverse(one.2), &one.1).cmp(&(Reverse(other.2), &other.1)));
    found
}

/// A user as answers show it, never with its password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UserView {
    #[serde(skip_serializing_if = "Option::is_none")]
    clientid: Option<Arc<str>>,
    connections: Vec<Connection>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disabled: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    groups: Vec<Member>,
    roles: Vec<Member>,
    #[serde(skip_serializing_if = "Option::is_none")]
    textdescription: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    textname: Option<Arc<str>>,
    pub(crate) username: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Connection {
    address: String,
}

impl UserView {
    pub(crate) fn of(user: &User, names: &Names, connections: &UserConnections) -> Self {
        let mut view = Self {
            clientid: user.client_id.clone(),
            connections: Vec::new(),
            disabled: user.disabled,
            expires: user.expires.map(nightjar_base::Wall::to_date_time),
            groups: members("groupname", &user.groups, names),
            roles: members("rolename", &user.roles, names),
            textdescription: user.texts.description.clone(),
            textname: user.texts.name.clone(),
            username: Arc::clone(&user.name),
        };
        view.set_connections(connections);
        view
    }

    pub(crate) fn set_connections(&mut self, all: &UserConnections) {
        let addresses = all.get(&*self.username).into_iter().flatten();
        self.connections = addresses.map(|address| Connection { address: address.clone() }).collect();
    }
}

/// A group as answers show it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GroupView {
    pub(crate) clients: Vec<Member>,
    groupname: Arc<str>,
    roles: Vec<Member>,
    #[serde(skip_serializing_if = "Option::is_none")]
    textdescription: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    textname: Option<Arc<str>>,
}

/// A role as answers show it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RoleView {
    pub(crate) acls: Vec<AclView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) allowwildcardsubs: Option<bool>,
    rolename: Arc<str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    textdescription: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    textname: Option<Arc<str>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct AclView {
    acltype: &'static str,
    allow: bool,
    priority: i32,
    topic: Arc<str>,
}

impl RoleView {
    /// That of a role.
    #[must_use]
    pub fn of(role: &Role) -> Self {
        let acl = |Acl { kind, topic, priority, allow }: &Acl| AclView {
            acltype: kind.name(),
            allow: *allow,
            priority: *priority,
            topic: Arc::clone(topic),
        };
        Self {
            acls: role.acls.iter().map(acl).collect(),
            allowwildcardsubs: Some(role.allows_wildcards),
            rolename: Arc::clone(&role.name),
            textdescription: role.texts.description.clone(),
            textname: role.texts.name.clone(),
        }
    }
}

impl State {
    /// A user as answers show it.
    #[must_use]
    pub fn user_view(&self, user: &User, connections: &UserConnections) -> UserView {
        UserView::of(user, &self.names, connections)
    }

    /// A group as answers show it.
    #[must_use]
    pub fn group_view(&self, group: &Group) -> GroupView {
        self.group_view_with(group, |_| NO_PRIORITY)
    }

    /// The same with a priority for each member.
    pub(crate) fn group_view_with(&self, group: &Group, priority: impl Fn(&str) -> i32) -> GroupView {
        GroupView {
            clients: self.holders(group.id).map(|name| Member("username", Arc::clone(name), priority(name))).collect(),
            groupname: Arc::clone(&group.name),
            roles: members("rolename", &group.roles, &self.names),
            textdescription: group.texts.description.clone(),
            textname: group.texts.name.clone(),
        }
    }
}
