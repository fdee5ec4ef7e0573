//! Who asks for a change, and the change in words. Both come out of the log, so every node that applies a change can tell of it,
//! whatever has become of whoever asked.

use crate::access::Act;
use crate::command::{AclSpec, Command, GroupDetails, List, RoleDetails, UserDetails};
use crate::endpoint::Endpoint;
use crate::model::{DefaultAccess, NO_PRIORITY};
use crate::state::{Login, State};
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::sync::Arc;

/// Members of a list that are named in a line.
const NAMED: usize = 100;

/// Who asks for changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asker {
    /// The user and the client, or how an operator has shown who it is.
    pub who: String,
    /// Where it comes from.
    pub address: String,
    /// When the request went to the log.
    pub at: Wall,
    /// The client, if it is one. Operators need no role.
    pub client: Option<AskingClient>,
}

/// A client that asks for changes, with what has let it in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskingClient {
    /// Its user name.
    pub user: Option<Arc<str>>,
    /// Its client identifier.
    pub client_id: Arc<str>,
    /// The login of its user, as its node knows it.
    pub login: Option<Login>,
}

/// What a request has asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audit {
    /// Who has asked.
    pub asker: Asker,
    /// The name of each command behind [`Command::AskedBy`] and all that it says, never a password. An import is one.
    pub commands: Vec<(&'static str, String)>,
}

impl Audit {
    /// That of a request; `None` if it does not say who asks.
    pub(crate) fn of(request: &[Command]) -> Option<Self> {
        let [Command::AskedBy(asker), commands @ ..] = request else { return None };
        let commands = match commands.first() {
            Some(Command::Clear) => vec![("import", counts(commands))],
            _ => commands.iter().map(Command::describe).collect(),
        };
        Some(Self { asker: Asker::clone(asker), commands })
    }
}

impl State {
    /// Whether `asker` may change anything at this place in the log. Its own node may have been behind, or slow.
    pub(crate) fn serves(&self, asker: &Asker) -> bool {
        let Some(AskingClient { user, client_id, login }) = &asker.client else { return true };
        let rights = self.rights(user.as_deref(), client_id, asker.at);
        user.as_ref().and_then(|user| self.login(user)) == *login
            && rights.is_some_and(|rights| rights.decide(Act::Send, Endpoint::Users.topic()).allows() == Some(true))
    }
}

fn counts(commands: &[Command]) -> String {
    let count = |is: fn(&Command) -> bool| commands.iter().filter(|command| is(command)).count();
    format!(
        "{} users, {} groups and {} roles, replacing all existing ones",
        count(|command| matches!(command, Command::CreateUser(..))),
        count(|command| matches!(command, Command::CreateGroup(..))),
        count(|command| matches!(command, Command::CreateRole(..))),
    )
}

impl Command {
    /// Its name, and all that it says.
    #[doc(hidden)]
    #[must_use]
    pub fn describe(&self) -> (&'static str, String) {
        match self {
            Self::CreateUser(name, details) => ("createClient", user(name, details)),
            Self::ModifyUser(name, details) => (name_of_change(details), user(name, details)),
            Self::PutUser(name, details) => ("putClient", user(name, details)),
            Self::DeleteUser(name) => ("deleteClient", format!("user {name}")),
            Self::AddUserRole { user, role, priority } => {
                ("addClientRole", format!("user {user}, role {}", held(role, *priority)))
            }
            Self::RemoveUserRole { user, role } => ("removeClientRole", format!("user {user}, role {role}")),
            Self::CreateGroup(name, details) => ("createGroup", group(name, details)),
            Self::ModifyGroup(name, details) => ("modifyGroup", group(name, details)),
            Self::PutGroup(name, details) => ("putGroup", group(name, details)),
            Self::DeleteGroup(name) => ("deleteGroup", format!("group {name}")),
            Self::AddGroupUser { group, user, priority } => {
                ("addGroupClient", format!("group {}, user {user}", held(group, *priority)))
            }
            Self::RemoveGroupUser { group, user } => ("removeGroupClient", format!("group {group}, user {user}")),
            Self::AddGroupRole { group, role, priority } => {
                ("addGroupRole", format!("group {group}, role {}", held(role, *priority)))
            }
            Self::RemoveGroupRole { group, role } => ("removeGroupRole", format!("group {group}, role {role}")),
            Self::CreateRole(name, details) => ("createRole", role(name, details)),
            Self::ModifyRole(name, details) => ("modifyRole", role(name, details)),
            Self::PutRole(name, details) => ("putRole", role(name, details)),
            Self::DeleteRole(name) => ("deleteRole", format!("role {name}")),
            Self::AddAcl(role, Ok(acl)) => ("addRoleACL", format!("role {role}, {acl}")),
            Self::AddAcl(role, Err(_)) => ("addRoleACL", format!("role {role}")),
            Self::RemoveAcl(role, Ok(AclSpec { kind, topic })) => {
                ("removeRoleACL", format!("role {role}, {} {topic}", kind.name()))
            }
            Self::RemoveAcl(role, Err(_)) => ("removeRoleACL", format!("role {role}")),
            Self::SetAnonymousGroup(group) => {
                ("setAnonymousGroup", format!("group {}", group.as_deref().unwrap_or("(none)")))
            }
            Self::SetDefaults(change) => ("setDefaultACLAccess", defaults(*change)),
            Self::Initialize { user, .. } => ("init", format!("user {user}")),
            Self::Switch(on) => ("switch", if *on { "on" } else { "off" }.to_owned()),
            Self::Clear => ("clear", "all users, groups and roles".to_owned()),
            Self::AskedBy(asker) => ("askedBy", asker.who.clone()),
            Self::ForgetRemoved(users) => ("forgetRemoved", listed(users.iter().map(|(name, _)| name))),
        }
    }
}

/// Mosquitto has commands of their own for some changes of a user.
fn name_of_change(details: &UserDetails) -> &'static str {
    let nothing = UserDetails::default;
    match details.disabled {
        Some(true) => "disableClient",
        Some(false) => "enableClient",
        None if *details == nothing() => "modifyClient",
        None if *details == (UserDetails { password: details.password.clone(), ..nothing() }) => "setClientPassword",
        None if *details == (UserDetails { client_id: details.client_id.clone(), ..nothing() }) => "setClientId",
        None => "modifyClient",
    }
}

fn user(name: &str, details: &UserDetails) -> String {
    let UserDetails { password, client_id, text_name, text_description, disabled, expires, roles, groups } = details;
    sentence([
        field("user", Some(name)),
        password.as_ref().map(|_| "a password".to_owned()),
        field("clientid", client_id.as_ref().map(|id| id.as_deref().unwrap_or("(any)"))),
        field("disabled", *disabled),
        field("expires", expires.map(|end| end.map_or_else(|| "never".to_owned(), Wall::to_date_time))),
        field("roles", roles.as_ref().map(members)),
        field("groups", groups.as_ref().map(members)),
        field("textname", text_name.as_ref()),
        field("textdescription", text_description.as_ref()),
    ])
}

fn group(name: &str, GroupDetails { text_name, text_description, roles, users }: &GroupDetails) -> String {
    sentence([
        field("group", Some(name)),
        field("roles", roles.as_ref().map(members)),
        field("clients", users.as_ref().map(members)),
        field("textname", text_name.as_ref()),
        field("textdescription", text_description.as_ref()),
    ])
}

fn role(name: &str, RoleDetails { text_name, text_description, allows_wildcards, acls }: &RoleDetails) -> String {
    sentence([
        field("role", Some(name)),
        field("allowwildcardsubs", *allows_wildcards),
        field("acls", acls.as_ref().map(|acls| listed(acls.iter()))),
        field("textname", text_name.as_ref()),
        field("textdescription", text_description.as_ref()),
    ])
}

fn defaults(change: [Option<bool>; 4]) -> String {
    let names = DefaultAccess::default().each().map(|(name, _)| name);
    let verb = |allow| if allow { "allow" } else { "deny" };
    sentence(names.into_iter().zip(change).map(|(name, allow)| field(name, allow.map(verb))))
}

fn field(name: &str, value: Option<impl Display>) -> Option<String> {
    value.map(|value| format!("{name} {value}"))
}

fn sentence(fields: impl IntoIterator<Item = Option<String>>) -> String {
    fields.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn held(name: &str, priority: i32) -> String {
    if priority == NO_PRIORITY { name.to_owned() } else { format!("{name} (priority {priority})") }
}

fn members(list: &List) -> String {
    listed(list.members.iter().map(|(name, priority)| held(name, *priority)))
}

fn listed(all: impl ExactSizeIterator<Item = impl Display>) -> String {
    let more = all.len().checked_sub(NAMED).filter(|more| *more > 0).map(|more| format!("and {more} more"));
    format!("[{}]", sentence(all.take(NAMED).map(|one| Some(one.to_string())).chain([more])))
}
