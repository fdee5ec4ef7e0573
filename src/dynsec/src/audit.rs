//! Audit records: who requested a change, and what was changed. They are derived from the replicated log, so every node
//! that applies a change can report it, even if the requester's node has failed.

use crate::access::Act;
use crate::command::{AclSpec, Command, GroupDetails, List, RoleDetails, UserDetails};
use crate::endpoint::Endpoint;
use crate::model::{DefaultAccess, NO_PRIORITY};
use crate::state::{Login, State};
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::sync::Arc;

/// The maximum number of list members that an audit line names.
const MAX_LISTED_MEMBERS: usize = 100;

/// The sender of a request for changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asker {
    /// Identifies the sender: an MQTT client by its user name and client ID, or an operator by its authentication
    /// method.
    pub who: String,
    /// The sender's address.
    pub address: String,
    /// When the request was proposed to the log.
    pub at: Wall,
    /// The MQTT client that sent the request; `None` for an operator, who needs no role.
    pub client: Option<AskingClient>,
}

/// An MQTT client that requests changes, with the login settings under which it was authenticated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskingClient {
    /// The user name.
    pub user: Option<Arc<str>>,
    /// The client identifier.
    pub client_id: Arc<str>,
    /// The user's login settings, as known to the client's node.
    pub login: Option<Login>,
}

/// The audit record of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audit {
    /// The sender of the request.
    pub asker: Asker,
    /// The requested commands in order, each as its name and a description of its arguments without passwords. The
    /// leading [`Command::AskedBy`] is omitted. All commands of an import are summarized in one entry.
    pub commands: Vec<(&'static str, String)>,
}

impl Audit {
    /// Creates the audit record of a request; `None` if the request does not name its sender.
    pub(crate) fn from_request(request: &[Command]) -> Option<Self> {
        let [Command::AskedBy(asker), commands @ ..] = request else { return None };
        let commands = match commands.first() {
            Some(Command::Clear) => vec![("import", describe_import(commands))],
            _ => commands.iter().map(Command::describe).collect(),
        };
        Some(Self { asker: Asker::clone(asker), commands })
    }
}

impl State {
    /// Whether `asker` may make changes at this position in the log. The node that received the request has checked
    /// this too, but possibly against stale state.
    pub(crate) fn may_make_changes(&self, asker: &Asker) -> bool {
        let Some(AskingClient { user, client_id, login }) = &asker.client else { return true };
        let rights = self.rights(user.as_deref(), client_id, asker.at);
        user.as_ref().and_then(|user| self.login(user)) == *login
            && rights.is_some_and(|rights| rights.decide(Act::Send, Endpoint::Users.topic()).allows() == Some(true))
    }
}

fn describe_import(commands: &[Command]) -> String {
    let count = |is: fn(&Command) -> bool| commands.iter().filter(|command| is(command)).count();
    format!(
        "{} users, {} groups and {} roles, replacing all existing ones",
        count(|command| matches!(command, Command::CreateUser(..))),
        count(|command| matches!(command, Command::CreateGroup(..))),
        count(|command| matches!(command, Command::CreateRole(..))),
    )
}

impl Command {
    /// The command's name, and a description of its arguments without passwords.
    #[must_use]
    pub fn describe(&self) -> (&'static str, String) {
        match self {
            Self::CreateUser(name, details) => ("createClient", describe_user(name, details)),
            Self::ModifyUser(name, details) => (modify_user_command_name(details), describe_user(name, details)),
            Self::PutUser(name, details) => ("putClient", describe_user(name, details)),
            Self::DeleteUser(name) => ("deleteClient", format!("user {name}")),
            Self::AddUserRole { user, role, priority } => {
                ("addClientRole", format!("user {user}, role {}", format_with_priority(role, *priority)))
            }
            Self::RemoveUserRole { user, role } => ("removeClientRole", format!("user {user}, role {role}")),
            Self::CreateGroup(name, details) => ("createGroup", describe_group(name, details)),
            Self::ModifyGroup(name, details) => ("modifyGroup", describe_group(name, details)),
            Self::PutGroup(name, details) => ("putGroup", describe_group(name, details)),
            Self::DeleteGroup(name) => ("deleteGroup", format!("group {name}")),
            Self::AddGroupUser { group, user, priority } => {
                ("addGroupClient", format!("group {}, user {user}", format_with_priority(group, *priority)))
            }
            Self::RemoveGroupUser { group, user } => ("removeGroupClient", format!("group {group}, user {user}")),
            Self::AddGroupRole { group, role, priority } => {
                ("addGroupRole", format!("group {group}, role {}", format_with_priority(role, *priority)))
            }
            Self::RemoveGroupRole { group, role } => ("removeGroupRole", format!("group {group}, role {role}")),
            Self::CreateRole(name, details) => ("createRole", describe_role(name, details)),
            Self::ModifyRole(name, details) => ("modifyRole", describe_role(name, details)),
            Self::PutRole(name, details) => ("putRole", describe_role(name, details)),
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
            Self::SetDefaults(change) => ("setDefaultACLAccess", describe_defaults(*change)),
            Self::Initialize { user, .. } => ("init", format!("user {user}")),
            Self::Switch(on) => ("switch", if *on { "on" } else { "off" }.to_owned()),
            Self::Clear => ("clear", "all users, groups and roles".to_owned()),
            Self::AskedBy(asker) => ("askedBy", asker.who.clone()),
            Self::ForgetRemoved(users) => ("forgetRemoved", format_list(users.iter().map(|(name, _)| name))),
        }
    }
}

/// The name of the mosquitto command for this change. Some changes of a user have a dedicated command.
fn modify_user_command_name(details: &UserDetails) -> &'static str {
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

fn describe_user(name: &str, details: &UserDetails) -> String {
    let UserDetails { password, client_id, text_name, text_description, disabled, expires, roles, groups } = details;
    join_fields([
        format_field("user", Some(name)),
        password.as_ref().map(|_| "a password".to_owned()),
        format_field("clientid", client_id.as_ref().map(|id| id.as_deref().unwrap_or("(any)"))),
        format_field("disabled", *disabled),
        format_field("expires", expires.map(|end| end.map_or_else(|| "never".to_owned(), Wall::to_date_time))),
        format_field("roles", roles.as_ref().map(describe_members)),
        format_field("groups", groups.as_ref().map(describe_members)),
        format_field("textname", text_name.as_ref()),
        format_field("textdescription", text_description.as_ref()),
    ])
}

fn describe_group(name: &str, GroupDetails { text_name, text_description, roles, users }: &GroupDetails) -> String {
    join_fields([
        format_field("group", Some(name)),
        format_field("roles", roles.as_ref().map(describe_members)),
        format_field("clients", users.as_ref().map(describe_members)),
        format_field("textname", text_name.as_ref()),
        format_field("textdescription", text_description.as_ref()),
    ])
}

fn describe_role(
    name: &str,
    RoleDetails { text_name, text_description, allows_wildcards, acls }: &RoleDetails,
) -> String {
    join_fields([
        format_field("role", Some(name)),
        format_field("allowwildcardsubs", *allows_wildcards),
        format_field("acls", acls.as_ref().map(|acls| format_list(acls.iter()))),
        format_field("textname", text_name.as_ref()),
        format_field("textdescription", text_description.as_ref()),
    ])
}

fn describe_defaults(change: [Option<bool>; 4]) -> String {
    let names = DefaultAccess::default().named_flags().map(|(name, _)| name);
    let verb = |allow| if allow { "allow" } else { "deny" };
    join_fields(names.into_iter().zip(change).map(|(name, allow)| format_field(name, allow.map(verb))))
}

fn format_field(name: &str, value: Option<impl Display>) -> Option<String> {
    value.map(|value| format!("{name} {value}"))
}

fn join_fields(fields: impl IntoIterator<Item = Option<String>>) -> String {
    fields.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn format_with_priority(name: &str, priority: i32) -> String {
    if priority == NO_PRIORITY { name.to_owned() } else { format!("{name} (priority {priority})") }
}

fn describe_members(list: &List) -> String {
    format_list(list.members.iter().map(|(name, priority)| format_with_priority(name, *priority)))
}

fn format_list(all: impl ExactSizeIterator<Item = impl Display>) -> String {
    let more =
        all.len().checked_sub(MAX_LISTED_MEMBERS).filter(|more| *more > 0).map(|more| format!("and {more} more"));
    format!("[{}]", join_fields(all.take(MAX_LISTED_MEMBERS).map(|one| Some(one.to_string())).chain([more])))
}
