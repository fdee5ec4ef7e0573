//! The JSON form of users, groups and roles in responses and files, with mosquitto's field names.
//!
//! There may be 100,000 users, and a tree of JSON values takes kilobytes for each. These types are therefore serialized
//! directly.

use crate::model::{Acl, Group, Held, NO_PRIORITY, Role, User};
use crate::state::{NamesById, State};
use serde::Serialize;
use serde::ser::{SerializeMap as _, Serializer};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

/// The addresses of each user's connections, by user name.
pub type UserConnections = HashMap<String, Vec<String>>;

/// A list item that names a role, group or user. Its fields are the JSON key for the name, the name, and the priority.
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

/// The three forms in which a [`Member`] is written.
#[cfg(feature = "openapi")]
#[allow(dead_code, reason = "only their schemas are used")]
pub(crate) mod schema {
    /// A role that a user or group has.
    #[derive(schemars::JsonSchema)]
    pub(crate) struct HeldRole {
        /// The role.
        rolename: String,
        /// Higher priorities are evaluated first. Omitted if the role has none.
        #[schemars(skip_serializing_if = "is_unset")]
        priority: i32,
    }

    /// A group that a user is in.
    #[derive(schemars::JsonSchema)]
    pub(crate) struct UserGroup {
        /// The group.
        groupname: String,
        /// The group's priority for this user; higher ones are evaluated first. Omitted if there is none.
        #[schemars(skip_serializing_if = "is_unset")]
        priority: i32,
    }

    /// A user that is in a group.
    #[derive(schemars::JsonSchema)]
    pub(crate) struct GroupMember {
        /// The user name.
        username: String,
        /// The priority of the group for this user, if it has one. Only in mosquitto's file.
        #[schemars(skip_serializing_if = "is_unset")]
        priority: i32,
    }

    fn is_unset(priority: &i32) -> bool {
        *priority == super::NO_PRIORITY
    }
}

/// The roles or groups in `held` that still exist, in evaluation order.
pub(crate) fn sorted_members(field: &'static str, held: &[Held], names: &NamesById) -> Vec<Member> {
    let member = |held: &Held| Some(Member(field, Arc::clone(names.get(&held.id)?), held.priority));
    let mut found: Vec<Member> = held.iter().filter_map(member).collect();
    found.sort_unstable_by(|one, other| (Reverse(one.2), &one.1).cmp(&(Reverse(other.2), &other.1)));
    found
}

/// A user. The password is never included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "User"))]
pub struct UserView {
    /// The only client ID that the user may use, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    clientid: Option<Arc<str>>,
    /// The user's connections on all nodes.
    connections: Vec<Connection>,
    /// Present and `true` if the user is disabled.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disabled: bool,
    /// When the user expires, if ever.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    /// The user's groups, in evaluation order.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<schema::UserGroup>"))]
    groups: Vec<Member>,
    /// The user's own roles, in evaluation order.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<schema::HeldRole>"))]
    roles: Vec<Member>,
    /// A description.
    #[serde(skip_serializing_if = "Option::is_none")]
    textdescription: Option<Arc<str>>,
    /// A display name.
    #[serde(skip_serializing_if = "Option::is_none")]
    textname: Option<Arc<str>>,
    /// The user name.
    pub(crate) username: Arc<str>,
}

/// A connection of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "UserConnection"))]
struct Connection {
    /// The client's address.
    address: String,
}

impl UserView {
    /// A user that dynamic security does not manage.
    #[must_use]
    pub fn unmanaged(username: Arc<str>, connections: &UserConnections) -> Self {
        let addresses = connections.get(&*username).into_iter().flatten();
        Self {
            clientid: None,
            connections: addresses.map(|address| Connection { address: address.clone() }).collect(),
            disabled: false,
            expires: None,
            groups: Vec::new(),
            roles: Vec::new(),
            textdescription: None,
            textname: None,
            username,
        }
    }

    pub(crate) fn from_user(user: &User, names: &NamesById, connections: &UserConnections) -> Self {
        let mut view = Self {
            clientid: user.client_id.clone(),
            connections: Vec::new(),
            disabled: user.disabled,
            expires: user.expires.map(nightjar_base::Wall::to_date_time),
            groups: sorted_members("groupname", &user.groups, names),
            roles: sorted_members("rolename", &user.roles, names),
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

/// A group of users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "UserGroupDetail"))]
pub struct GroupView {
    /// The members.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<schema::GroupMember>"))]
    pub(crate) clients: Vec<Member>,
    /// The group name.
    groupname: Arc<str>,
    /// The group's roles, in evaluation order.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<schema::HeldRole>"))]
    roles: Vec<Member>,
    /// A description.
    #[serde(skip_serializing_if = "Option::is_none")]
    textdescription: Option<Arc<str>>,
    /// A display name.
    #[serde(skip_serializing_if = "Option::is_none")]
    textname: Option<Arc<str>>,
}

/// A role: a named set of ACLs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Role"))]
pub struct RoleView {
    /// The ACLs, in evaluation order.
    pub(crate) acls: Vec<AclView>,
    /// Whether the ACLs apply to filters with wildcards. If not, such filters are denied. Omitted for
    /// mosquitto 2.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) allowwildcardsubs: Option<bool>,
    /// The role name.
    rolename: Arc<str>,
    /// A description.
    #[serde(skip_serializing_if = "Option::is_none")]
    textdescription: Option<Arc<str>>,
    /// A display name.
    #[serde(skip_serializing_if = "Option::is_none")]
    textname: Option<Arc<str>>,
}

/// One ACL of a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "RoleAcl"))]
pub(crate) struct AclView {
    /// The ACL type: the action that it applies to.
    #[cfg_attr(feature = "openapi", schemars(extend("enum" = crate::AclKind::ALL.map(crate::AclKind::name))))]
    acltype: &'static str,
    /// `true` to allow the action, `false` to deny it.
    allow: bool,
    /// Among ACLs of one type, higher priorities are evaluated first.
    priority: i32,
    /// A topic filter.
    topic: Arc<str>,
}

impl RoleView {
    /// Creates the view of a role.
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
    /// The view of a user for a response.
    #[must_use]
    pub fn user_view(&self, user: &User, connections: &UserConnections) -> UserView {
        UserView::from_user(user, &self.group_and_role_names, connections)
    }

    /// The view of a group for a response.
    #[must_use]
    pub fn group_view(&self, group: &Group) -> GroupView {
        self.group_view_with_priorities(group, |_| NO_PRIORITY)
    }

    /// Like [`Self::group_view`], with a priority for each member.
    pub(crate) fn group_view_with_priorities(&self, group: &Group, priority: impl Fn(&str) -> i32) -> GroupView {
        GroupView {
            clients: self.holders(group.id).map(|name| Member("username", Arc::clone(name), priority(name))).collect(),
            groupname: Arc::clone(&group.name),
            roles: sorted_members("rolename", &group.roles, &self.group_and_role_names),
            textdescription: group.texts.description.clone(),
            textname: group.texts.name.clone(),
        }
    }
}
