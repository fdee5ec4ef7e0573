//! Queries and responses: `{"responses":[{"command":"listRoles","data":{…}}, …]}`.

use crate::command::Refusal;
use crate::effect::Effect;
use crate::model::{DefaultAccess, User};
use crate::request::Asked;
use crate::state::{NamesById, State};
use crate::view::{GroupView, RoleView, UserConnections, UserView};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Once a response holds this many users, members and ACLs, the request's remaining queries are refused. Without a
/// limit, each query of a request could add the whole directory.
const MAX_RESPONSE_ITEMS: usize = 200_000;
const RESPONSE_TOO_LARGE: Refusal =
    Refusal::invalid("The response is too large: send this command in a separate request");

/// A read-only command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Gets the user with this name.
    User(Arc<str>),
    /// Gets the group with this name.
    Group(Arc<str>),
    /// Gets the role with this name.
    Role(Arc<str>),
    /// Lists one page of users.
    Users {
        /// Whether to return full details instead of names.
        verbose: bool,
        /// The maximum number of entries.
        count: usize,
        /// The number of entries to skip.
        offset: usize,
    },
    /// Lists one page of groups.
    Groups {
        /// Whether to return full details instead of names.
        verbose: bool,
        /// The maximum number of entries.
        count: usize,
        /// The number of entries to skip.
        offset: usize,
    },
    /// Lists one page of roles.
    Roles {
        /// Whether to return full details instead of names.
        verbose: bool,
        /// The maximum number of entries.
        count: usize,
        /// The number of entries to skip.
        offset: usize,
    },
    /// Gets the group that applies to connections without a user name.
    AnonymousGroup,
    /// Gets the default access, which applies if no ACL matches.
    Defaults,
    /// Gets the numbers of users, groups, roles and changes.
    Details,
}

impl Query {
    /// The command name to use in a successful reply.
    fn name(&self) -> &'static str {
        match self {
            Self::User(_) => "getClient",
            Self::Group(_) => "getGroup",
            Self::Role(_) => "getRole",
            Self::Users { .. } => "listClients",
            Self::Groups { .. } => "listGroups",
            Self::Roles { .. } => "listRoles",
            Self::AnonymousGroup => "getAnonymousGroup",
            Self::Defaults => "getDefaultACLAccess",
            Self::Details => "getDetails",
        }
    }
}

/// The result of one command.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "DynsecReply"))]
pub struct Reply {
    /// The name of the command.
    command: String,
    /// The command's `correlationData`, if it had any.
    #[serde(rename = "correlationData", skip_serializing_if = "Option::is_none")]
    correlation: Option<String>,
    /// The requested data, in mosquitto's format.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "serde_json::Map<String, Value>"))]
    data: Option<Told>,
    /// The error. Omitted if the command succeeded.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "serialize_error_text")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<String>"))]
    error: Option<Refusal>,
    /// What the command achieved. Present only with `explain=true`, and only if there is something to report.
    #[serde(skip_serializing_if = "Option::is_none")]
    effect: Option<Effect>,
}

fn serialize_error_text<S: serde::Serializer>(error: &Option<Refusal>, serializer: S) -> Result<S::Ok, S::Error> {
    error.as_ref().map(|refusal| &refusal.text).serialize(serializer)
}

impl Reply {
    /// The error, if the command failed.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        self.error.as_ref()
    }

    fn new<T>(asked: &Asked<T>, name: &str, result: Result<Option<Told>, Refusal>) -> Self {
        let (command, data, error) = match result {
            Ok(data) => (name.to_owned(), data, None),
            Err(refusal) => (asked.name.clone(), None, Some(refusal)),
        };
        Self { command, correlation: asked.correlation.clone(), data, error, effect: None }
    }

    /// Attaches an explanation of the command's effect to this reply, unless the explanation is empty.
    #[must_use]
    pub fn with_effect(self, effect: Effect) -> Self {
        Self { effect: Some(effect).filter(|effect| *effect != Effect::default()), ..self }
    }

    /// Creates the reply to a command that changes the state.
    #[must_use]
    pub fn changed(asked: &Asked, result: Result<(), Refusal>) -> Self {
        Self::new(asked, &asked.name, result.map(|()| None))
    }

    /// The reply to a query.
    #[must_use]
    pub fn told(asked: &Asked, query: &Query, result: Result<Told, Refusal>) -> Self {
        Self::new(asked, query.name(), result.map(Some))
    }

    /// Creates the reply to a query on `$CONTROL/broker/v1`. `asked.task` holds the command name and the reply's data.
    pub(crate) fn for_broker_query(asked: &Asked<(&'static str, Value)>) -> Self {
        let name = asked.task.as_ref().map_or("", |(name, _)| name);
        Self::new(asked, name, asked.task.clone().map(|(_, told)| Some(Told::Small(told))))
    }
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "DynsecResponse"))]
pub struct Response {
    /// The result of each command.
    pub responses: Vec<Reply>,
}

impl Response {
    /// Whether the request was refused because its sender is not authorized.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        self.responses.iter().any(|reply| reply.error == Some(Refusal::NOT_AUTHORIZED))
    }

    /// Serializes the response as JSON.
    #[must_use]
    pub fn to_text(&self) -> String {
        serde_json::to_string(self).expect("all keys are strings")
    }
}

/// An inclusive range of user names.
pub type UserRange = RangeInclusive<Arc<str>>;

/// The result of a query: a snapshot taken at one position in the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Told {
    /// The result of a query for one user.
    User {
        /// The user's details.
        client: UserView,
    },
    /// The result of a query for one group.
    Group {
        /// The group's details.
        group: GroupView,
    },
    /// The result of a query for one role.
    Role {
        /// The role's details.
        role: RoleView,
    },
    /// A page of users, groups or roles.
    Page(Page),
    /// Any other result, already as JSON.
    Small(Value),
}

/// One page of a list of users, groups or roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    json_key: &'static str,
    items: PageItems,
    total_count: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PageItems {
    Names(Vec<Arc<str>>),
    /// Users with full details. Each is converted to a view only during serialization, to save memory.
    Users(Vec<Arc<User>>, Arc<NamesById>, UserConnections),
    Groups(Vec<GroupView>),
    Roles(Vec<RoleView>),
}

impl Serialize for Page {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeMap as _;
        let mut object = serializer.serialize_map(None)?;
        object.serialize_entry(self.json_key, &self.items)?;
        object.serialize_entry("totalCount", &self.total_count)?;
        object.end()
    }
}

impl Serialize for PageItems {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Names(names) => names.serialize(serializer),
            Self::Users(users, names, connections) => {
                serializer.collect_seq(users.iter().map(|user| UserView::from_user(user, names, connections)))
            }
            Self::Groups(groups) => groups.serialize(serializer),
            Self::Roles(roles) => roles.serialize(serializer),
        }
    }
}

impl Told {
    /// The range of users whose connections this result must list.
    #[must_use]
    pub fn users(&self) -> Option<UserRange> {
        let (first, last) = match self {
            Self::User { client } => (&client.username, &client.username),
            Self::Page(Page { items: PageItems::Users(users, ..), .. }) => (&users.first()?.name, &users.last()?.name),
            _ => return None,
        };
        Some(Arc::clone(first)..=Arc::clone(last))
    }

    /// Adds the connection addresses of the users in the range that [`Self::users`] returns.
    pub fn set_connections(&mut self, connections: UserConnections) {
        match self {
            Self::User { client } => client.set_connections(&connections),
            Self::Page(Page { items: PageItems::Users(.., slot), .. }) => *slot = connections,
            _ => {}
        }
    }

    /// The number of users, members and ACLs in this result.
    fn item_count(&self) -> usize {
        match self {
            Self::User { .. } | Self::Small(_) => 1,
            Self::Group { group } => 1 + group.clients.len(),
            Self::Role { role } => 1 + role.acls.len(),
            Self::Page(page) => match &page.items {
                PageItems::Names(names) => names.len(),
                PageItems::Users(users, ..) => users.len(),
                PageItems::Groups(groups) => groups.iter().map(|group| 1 + group.clients.len()).sum(),
                PageItems::Roles(roles) => roles.iter().map(|role| 1 + role.acls.len()).sum(),
            },
        }
    }
}

/// The results of one request's queries.
#[derive(Default)]
pub(crate) struct Answers {
    pub(crate) results: Vec<Result<Told, Refusal>>,
    item_count: usize,
}

impl Answers {
    pub(crate) fn answer_query(&mut self, state: &State, query: &Query) {
        let told = if self.item_count < MAX_RESPONSE_ITEMS { state.tell(query) } else { Err(RESPONSE_TOO_LARGE) };
        self.item_count += told.as_ref().map_or(0, Told::item_count);
        self.results.push(told);
    }
}

impl State {
    /// Answers a query. This must take little time and memory, because log entries cannot be applied meanwhile.
    ///
    /// # Errors
    /// When there is no such user, group or role.
    pub fn tell(&self, query: &Query) -> Result<Told, Refusal> {
        let page = |field, items, total| Told::Page(Page { json_key: field, items, total_count: total });
        Ok(match *query {
            Query::User(ref name) => Told::User {
                client: self.user_view(self.user(name).ok_or(Refusal::USER_NOT_FOUND)?, &UserConnections::new()),
            },
            Query::Group(ref name) => {
                Told::Group { group: self.group_view(self.groups.get(name).ok_or(Refusal::GROUP_NOT_FOUND)?) }
            }
            Query::Role(ref name) => {
                Told::Role { role: RoleView::of(self.roles.get(name).ok_or(Refusal::ROLE_NOT_FOUND)?) }
            }
            Query::Users { verbose, count, offset } => {
                let users = self.users().skip(offset).take(count);
                let items = match verbose {
                    true => PageItems::Users(
                        users.cloned().collect(),
                        Arc::clone(&self.group_and_role_names),
                        UserConnections::new(),
                    ),
                    false => PageItems::Names(users.map(|user| Arc::clone(&user.name)).collect()),
                };
                page("clients", items, self.users.len())
            }
            Query::Groups { verbose, count, offset } => {
                let groups = self.groups().skip(offset).take(count);
                let items = match verbose {
                    true => PageItems::Groups(groups.map(|group| self.group_view(group)).collect()),
                    false => PageItems::Names(groups.map(|group| Arc::clone(&group.name)).collect()),
                };
                page("groups", items, self.groups.len())
            }
            Query::Roles { verbose, count, offset } => {
                let roles = self.roles().skip(offset).take(count);
                let items = match verbose {
                    true => PageItems::Roles(roles.map(|role| RoleView::of(role)).collect()),
                    false => PageItems::Names(roles.map(|role| Arc::clone(&role.name)).collect()),
                };
                page("roles", items, self.roles.len())
            }
            Query::AnonymousGroup => {
                let name = self.anonymous_group().map_or("", |group| &*group.name);
                Told::Small(json!({"group": {"groupname": name}}))
            }
            Query::Defaults => Told::Small(defaults_to_json(self.settings.defaults)),
            Query::Details => {
                let ((users, groups, roles), changes) = (self.counts(), self.settings.changes);
                Told::Small(
                    json!({"clientCount": users, "groupCount": groups, "roleCount": roles, "changeIndex": changes}),
                )
            }
        })
    }
}

fn defaults_to_json(mut defaults: DefaultAccess) -> Value {
    let acls = defaults.named_flags().map(|(kind, allow)| json!({"acltype": kind, "allow": *allow}));
    json!({"acls": acls})
}
