//! Changes in plain form, as the log holds them: nothing in them is random or says what time it is, and passwords are
//! hashes already. Variants and fields are only ever appended.

use crate::audit::Asker;
use crate::model::{Acl, AclKind, DefaultAccess, Id, PasswordHash};
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::sync::Arc;

/// Names with priorities.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The names.
    pub members: Vec<(Arc<str>, i32)>,
    /// Whether something followed them that is no name. The names before it are looked up first, as mosquitto does.
    pub is_malformed: bool,
}

impl List {
    /// These names, without priorities of their own.
    pub fn of(names: impl IntoIterator<Item = Arc<str>>) -> Self {
        Self { members: names.into_iter().map(|name| (name, crate::NO_PRIORITY)).collect(), is_malformed: false }
    }
}

/// What a command says about a user. What it leaves out stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserDetails {
    /// The password.
    pub password: Option<PasswordHash>,
    /// The client identifier that it is bound to, or that it is bound to none.
    pub client_id: Option<Option<Arc<str>>>,
    /// What people call it.
    pub text_name: Option<Arc<str>>,
    /// A description.
    pub text_description: Option<Arc<str>>,
    /// Whether it is kept out.
    pub disabled: Option<bool>,
    /// When it ends, or that it does not.
    pub expires: Option<Option<Wall>>,
    /// All roles of its own.
    pub roles: Option<List>,
    /// All its groups.
    pub groups: Option<List>,
}

/// What a command says about a group. What it leaves out stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDetails {
    /// What people call it.
    pub text_name: Option<Arc<str>>,
    /// A description.
    pub text_description: Option<Arc<str>>,
    /// All its roles.
    pub roles: Option<List>,
    /// All its members.
    pub users: Option<List>,
}

/// What a command says about a role. What it leaves out stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleDetails {
    /// What people call it.
    pub text_name: Option<Arc<str>>,
    /// A description.
    pub text_description: Option<Arc<str>>,
    /// Whether filters with wildcards are looked up in its ACLs.
    pub allows_wildcards: Option<bool>,
    /// All its ACLs, in the order in which they were added.
    pub acls: Option<Vec<Acl>>,
}

/// The ACL that a command names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclSpec {
    /// Its kind.
    pub kind: AclKind,
    /// Its topic.
    pub topic: Arc<str>,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Makes a user.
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
    /// Takes a role from a user.
    RemoveUserRole {
        /// The user.
        user: Arc<str>,
        /// The role.
        role: Arc<str>,
    },
    /// Makes a group.
    CreateGroup(Arc<str>, Box<GroupDetails>),
    /// Changes a group.
    ModifyGroup(Arc<str>, Box<GroupDetails>),
    /// Removes a group. Its members stay.
    DeleteGroup(Arc<str>),
    /// Puts a user into a group.
    AddGroupUser {
        /// The group.
        group: Arc<str>,
        /// The user.
        user: Arc<str>,
        /// The priority that the group has for the user.
        priority: i32,
    },
    /// Takes a user out of a group.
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
    /// Takes a role from a group.
    RemoveGroupRole {
        /// The group.
        group: Arc<str>,
        /// The role.
        role: Arc<str>,
    },
    /// Makes a role.
    CreateRole(Arc<str>, Box<RoleDetails>),
    /// Changes a role.
    ModifyRole(Arc<str>, Box<RoleDetails>),
    /// Removes a role, and takes it from all who have it.
    DeleteRole(Arc<str>),
    /// Adds an ACL to a role. A mistake in the ACL counts only if there is the role.
    AddAcl(Arc<str>, Result<Acl, Refusal>),
    /// Removes an ACL from a role. A mistake in it counts only if there is the role.
    RemoveAcl(Arc<str>, Result<AclSpec, Refusal>),
    /// Sets the group of connections without a user name; `None` for none.
    SetAnonymousGroup(Option<Arc<str>>),
    /// Sets what is allowed where no ACL says anything: messages from clients, messages to them, SUBSCRIBE, UNSUBSCRIBE.
    SetDefaults([Option<bool>; 4]),
    /// Switches all of this on, with a first administrator and the role `admin`.
    Initialize {
        /// The user.
        user: Arc<str>,
        /// Its password.
        password: PasswordHash,
    },
    /// Switches all of this on or off. What there is stays.
    Switch(bool),
    /// Removes all users, groups and roles. A user that the same request makes again keeps its sessions.
    Clear,
    /// Says who asks for the commands behind it. If that is a client that may not any more, they are all refused.
    AskedBy(Box<Asker>),
    /// Makes a user, or changes the one that there is.
    PutUser(Arc<str>, Box<UserDetails>),
    /// Makes a group with its members, or changes the one that there is.
    PutGroup(Arc<str>, Box<GroupDetails>),
    /// Makes a role, or changes the one that there is.
    PutRole(Arc<str>, Box<RoleDetails>),
    /// The sessions of these removed users have ended: their names are free.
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

    /// Bytes that it takes, roughly.
    #[must_use]
    pub fn weight(&self) -> usize {
        const PLAIN: usize = 256;
        let list = |list: &Option<List>| list.as_ref().map_or(0, |list| list.members.len() * 48);
        PLAIN
            + match self {
                Self::CreateUser(_, details) | Self::ModifyUser(_, details) | Self::PutUser(_, details) => {
                    PLAIN + list(&details.roles) + list(&details.groups)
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

/// The default access that a [`Command::SetDefaults`] leaves behind.
pub(crate) fn changed_defaults(mut defaults: DefaultAccess, change: [Option<bool>; 4]) -> DefaultAccess {
    for ((_, value), new) in defaults.each().into_iter().zip(change) {
        *value = new.unwrap_or(*value);
    }
    defaults
}

/// What kind of mistake it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalKind {
    /// There is no such user, group, role or ACL.
    Missing,
    /// It is there already.
    Exists,
    /// The command is not as it should be.
    Invalid,
}

/// Why a command has done nothing. Tools look into the texts, so they are mosquitto's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// What kind of mistake it is.
    pub kind: RefusalKind,
    /// The mistake.
    pub text: Cow<'static, str>,
}

impl Refusal {
    /// Whoever asks may not, or not any more.
    pub const NOT_AUTHORIZED: Self = Self::invalid("Not authorized");
    pub(crate) const NO_USER: Self = Self::missing("Client not found");
    pub(crate) const NO_GROUP: Self = Self::missing("Group not found");
    pub(crate) const NO_ROLE: Self = Self::missing("Role not found");
    pub(crate) const BAD_ROLES: Self = Self::invalid("'roles' not an array or missing/invalid rolename");
    pub(crate) const ACL_EXISTS: Self = Self::exists("ACL with this topic already exists");

    /// Something is not there.
    #[must_use]
    pub const fn missing(text: &'static str) -> Self {
        Self { kind: RefusalKind::Missing, text: Cow::Borrowed(text) }
    }

    /// Something is there already.
    #[must_use]
    pub const fn exists(text: &'static str) -> Self {
        Self { kind: RefusalKind::Exists, text: Cow::Borrowed(text) }
    }

    /// The command is not as it should be.
    #[must_use]
    pub const fn invalid(text: &'static str) -> Self {
        Self { kind: RefusalKind::Invalid, text: Cow::Borrowed(text) }
    }

    /// The same, in words that were put together.
    #[must_use]
    pub fn invalid_because(text: String) -> Self {
        Self { kind: RefusalKind::Invalid, text: Cow::Owned(text) }
    }
}
