//! The commands that the replicated log stores. Applying them is deterministic: it needs no randomness or clock, and
//! passwords are already hashed. Variants and fields may only be appended.

use crate::audit::Asker;
use crate::model::{Acl, AclKind, DefaultAccess, Id, PasswordHash};
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::sync::Arc;

/// A list of user, group or role names, each with a priority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The names, each with its priority.
    pub members: Vec<(Arc<str>, i32)>,
    /// Whether an invalid entry followed these names. As in mosquitto, the names are looked up before that error is
    /// reported.
    pub is_malformed: bool,
}

impl List {
    /// Creates a list of these names without priorities.
    pub(crate) fn of(names: impl IntoIterator<Item = Arc<str>>) -> Self {
        Self { members: names.into_iter().map(|name| (name, crate::NO_PRIORITY)).collect(), is_malformed: false }
    }
}

/// The attributes that a command sets on a user. `None` leaves an attribute unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserDetails {
    /// The hash of the user's new password.
    pub password: Option<PasswordHash>,
    /// The only client identifier that the user may use; `Some(None)` removes the binding.
    pub client_id: Option<Option<Arc<str>>>,
    /// A display name.
    pub text_name: Option<Arc<str>>,
    /// A description.
    pub text_description: Option<Arc<str>>,
    /// Whether the user is disabled.
    pub disabled: Option<bool>,
    /// The expiry time; `Some(None)` removes it.
    pub expires: Option<Option<Wall>>,
    /// The complete list of the user's own roles.
    pub roles: Option<List>,
    /// The complete list of the user's groups.
    pub groups: Option<List>,
}

/// The attributes that a command sets on a group. `None` leaves an attribute unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDetails {
    /// A display name.
    pub text_name: Option<Arc<str>>,
    /// A description.
    pub text_description: Option<Arc<str>>,
    /// The complete list of the group's roles.
    pub roles: Option<List>,
    /// The complete list of the group's members.
    pub users: Option<List>,
}

/// The attributes that a command sets on a role. `None` leaves an attribute unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleDetails {
    /// A display name.
    pub text_name: Option<Arc<str>>,
    /// A description.
    pub text_description: Option<Arc<str>>,
    /// Whether the ACLs apply to filters with wildcards. If not, such filters are denied.
    pub allows_wildcards: Option<bool>,
    /// The complete list of ACLs, in the order in which they were added.
    pub acls: Option<Vec<Acl>>,
}

/// Identifies an ACL within a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclSpec {
    /// The ACL type.
    pub kind: AclKind,
    /// The topic filter.
    pub topic: Arc<str>,
}

/// One change to the users, groups, roles or settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Creates a user.
    CreateUser(Arc<str>, Box<UserDetails>),
    /// Changes a user.
    ModifyUser(Arc<str>, Box<UserDetails>),
    /// Removes a user.
    DeleteUser(Arc<str>),
    /// Gives a user a role.
    AddUserRole {
        /// The user.
        user: Arc<str>,
        /// The role.
        role: Arc<str>,
        /// The priority that the role has for the user.
        priority: i32,
    },
    /// Removes a role from a user.
    RemoveUserRole {
        /// The user.
        user: Arc<str>,
        /// The role.
        role: Arc<str>,
    },
    /// Creates a group.
    CreateGroup(Arc<str>, Box<GroupDetails>),
    /// Changes a group.
    ModifyGroup(Arc<str>, Box<GroupDetails>),
    /// Deletes a group, but not the users in it.
    DeleteGroup(Arc<str>),
    /// Adds a user to a group.
    AddGroupUser {
        /// The group.
        group: Arc<str>,
        /// The user.
        user: Arc<str>,
        /// The priority that the group has for the user.
        priority: i32,
    },
    /// Removes a user from a group.
    RemoveGroupUser {
        /// The group.
        group: Arc<str>,
        /// The user.
        user: Arc<str>,
    },
    /// Gives a group a role.
    AddGroupRole {
        /// The group.
        group: Arc<str>,
        /// The role.
        role: Arc<str>,
        /// The priority that the role has in the group.
        priority: i32,
    },
    /// Removes a role from a group.
    RemoveGroupRole {
        /// The group.
        group: Arc<str>,
        /// The role.
        role: Arc<str>,
    },
    /// Creates a role.
    CreateRole(Arc<str>, Box<RoleDetails>),
    /// Changes a role.
    ModifyRole(Arc<str>, Box<RoleDetails>),
    /// Deletes a role, and removes it from all users and groups.
    DeleteRole(Arc<str>),
    /// Adds an ACL to a role. An invalid ACL is reported only if the role exists.
    AddAcl(Arc<str>, Result<Acl, Refusal>),
    /// Removes an ACL from a role. An invalid ACL is reported only if the role exists.
    RemoveAcl(Arc<str>, Result<AclSpec, Refusal>),
    /// Sets the group of connections without a user name; `None` for none.
    SetAnonymousGroup(Option<Arc<str>>),
    /// Sets the default access for sending, receiving, subscribing and unsubscribing, in that order.
    SetDefaults([Option<bool>; 4]),
    /// Enables dynamic security, and creates the first administrator and the role `admin`.
    Initialize {
        /// The administrator's user name.
        user: Arc<str>,
        /// The administrator's password.
        password: PasswordHash,
    },
    /// Enables or disables dynamic security. Users, groups and roles are kept.
    Switch(bool),
    /// Deletes all users, groups and roles. A user that the same request creates again keeps its sessions.
    Clear,
    /// Names the sender of the following commands. If the sender is an MQTT client that has lost its permission to make
    /// changes, all those commands are refused.
    AskedBy(Box<Asker>),
    /// Creates a user, or updates the existing one.
    PutUser(Arc<str>, Box<UserDetails>),
    /// Creates a group with its members, or updates the existing one.
    PutGroup(Arc<str>, Box<GroupDetails>),
    /// Creates a role, or updates the existing one.
    PutRole(Arc<str>, Box<RoleDetails>),
    /// Releases the names of these deleted users, whose sessions have ended.
    ForgetRemoved(Vec<(Arc<str>, Id)>),
}

impl Command {
    /// Sets the password that the command gives to its user.
    pub fn set_password(&mut self, hash: PasswordHash) {
        match self {
            Self::CreateUser(_, details) | Self::ModifyUser(_, details) | Self::PutUser(_, details) => {
                details.password = Some(hash);
            }
            Self::Initialize { password, .. } => *password = hash,
            _ => {}
        }
    }

    /// The approximate size of the command in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        const COMMAND_OVERHEAD_BYTES: usize = 256;
        let list = |list: &Option<List>| list.as_ref().map_or(0, |list| list.members.len() * 48);
        COMMAND_OVERHEAD_BYTES
            + match self {
                Self::CreateUser(_, details) | Self::ModifyUser(_, details) | Self::PutUser(_, details) => {
                    COMMAND_OVERHEAD_BYTES + list(&details.roles) + list(&details.groups)
                }
                Self::CreateGroup(_, details) | Self::ModifyGroup(_, details) | Self::PutGroup(_, details) => {
                    list(&details.roles) + list(&details.users)
                }
                Self::CreateRole(_, details) | Self::ModifyRole(_, details) | Self::PutRole(_, details) => {
                    details.acls.iter().flatten().map(|acl| 64 + acl.topic.len()).sum()
                }
                Self::ForgetRemoved(users) => users.len() * 48,
                _ => 0,
            }
    }
}

/// The default access after a [`Command::SetDefaults`] with this `change`.
pub(crate) fn apply_default_access_change(mut defaults: DefaultAccess, change: [Option<bool>; 4]) -> DefaultAccess {
    for ((_, value), new) in defaults.named_flags().into_iter().zip(change) {
        *value = new.unwrap_or(*value);
    }
    defaults
}

/// The category of a [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalKind {
    /// There is no such user, group, role or ACL.
    Missing,
    /// The object already exists.
    Exists,
    /// The command is invalid.
    Invalid,
}

/// Why a command was refused. The texts are mosquitto's, because tools parse them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// The category of the error.
    pub kind: RefusalKind,
    /// The error message.
    pub text: Cow<'static, str>,
}

impl Refusal {
    /// The sender is not authorized.
    pub const NOT_AUTHORIZED: Self = Self::invalid("Not authorized");
    /// The change was submitted, but not confirmed.
    pub const NOT_COMMITTED: Self = Self::invalid(
        "the change could not be committed in time (no quorum, or the disk is full); it may still be applied",
    );
    pub(crate) const USER_NOT_FOUND: Self = Self::missing("Client not found");
    pub(crate) const GROUP_NOT_FOUND: Self = Self::missing("Group not found");
    pub(crate) const ROLE_NOT_FOUND: Self = Self::missing("Role not found");
    pub(crate) const MALFORMED_ROLE_LIST: Self = Self::invalid("'roles' not an array or missing/invalid rolename");
    pub(crate) const ACL_EXISTS: Self = Self::exists("ACL with this topic already exists");

    /// Whether the command may have taken effect.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        *self == Self::NOT_COMMITTED
    }

    /// A refusal because an object does not exist.
    #[must_use]
    pub(crate) const fn missing(text: &'static str) -> Self {
        Self { kind: RefusalKind::Missing, text: Cow::Borrowed(text) }
    }

    /// A refusal because an object already exists.
    #[must_use]
    pub(crate) const fn exists(text: &'static str) -> Self {
        Self { kind: RefusalKind::Exists, text: Cow::Borrowed(text) }
    }

    /// A refusal because the command is invalid.
    #[must_use]
    pub const fn invalid(text: &'static str) -> Self {
        Self { kind: RefusalKind::Invalid, text: Cow::Borrowed(text) }
    }

    /// Like [`Self::invalid`], with a formatted message.
    #[must_use]
    pub fn invalid_because(text: String) -> Self {
        Self { kind: RefusalKind::Invalid, text: Cow::Owned(text) }
    }
}
