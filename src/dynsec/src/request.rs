//! Reads requests: `{"commands":[{"command":"createRole","rolename":"r"}, …]}`.

use crate::answer::Query;
use crate::command::{AclSpec, Command, GroupDetails, List, Refusal, RoleDetails, UserDetails};
use crate::json::{Fields, name};
use crate::model::{Acl, AclKind, DefaultAccess, PasswordHash};
use crate::schema::check_command;
use nightjar_base::Wall;
use nightjar_base::internal::JsonSize;
use nightjar_mqtt::topic;
use serde_json::Value;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

/// The name of what is no command.
pub(crate) const UNKNOWN: &str = "Unknown command";

/// A password as a request has it.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(***)")
    }
}

/// A change that a request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The change, without the password.
    pub command: Command,
    /// The password that it gives: its hash belongs into the command first.
    pub password: Option<Password>,
}

/// What a command asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Something is to change.
    Change(Change),
    /// Something is to be told.
    Query(Query),
}

/// One command of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked<T = Task> {
    /// Its name, as it was sent.
    pub name: String,
    /// What the asker knows the answer by.
    pub correlation: Option<String>,
    /// What it asks for, or why it cannot be understood.
    pub task: Result<T, Refusal>,
}

impl<T> Asked<T> {
    fn refused(name: &str, text: &'static str) -> Self {
        Self { name: name.to_owned(), correlation: None, task: Err(Refusal::invalid(text)) }
    }
}

/// Reads a request about users, groups and roles. What cannot be understood is an entry that says so.
#[must_use]
pub fn read_request(payload: &[u8]) -> Vec<Asked> {
    read_commands(payload, read_task)
}

/// Like [`read_request`], but refuses a change with a wrongly typed field, which mosquitto would ignore.
#[must_use]
pub fn read_typed_request(payload: &[u8]) -> Vec<Asked> {
    read_commands(payload, |command, fields| {
        let task = read_task(command, fields)?;
        if matches!(task, Task::Change(_)) {
            check_command(fields).map_err(Refusal::invalid_because)?;
        }
        Ok(task)
    })
}

/// Enough for about 140,000 commands that create a user.
const MAX_PARSED_BYTES: u64 = 140 << 20;

/// Reads a request. `read` gets the name of a command in lower case.
pub(crate) fn read_commands<T>(payload: &[u8], read: impl Fn(&str, Fields<'_>) -> Result<T, Refusal>) -> Vec<Asked<T>> {
    if JsonSize::of(payload).memory() > MAX_PARSED_BYTES {
        return vec![Asked::refused(UNKNOWN, "Request has too many JSON values: split it")];
    }
    // What follows the first value is ignored.
    let mut values = serde_json::Deserializer::from_slice(payload).into_iter::<Value>();
    let Some(Ok(request)) = values.next() else { return vec![Asked::refused(UNKNOWN, "Payload not valid JSON")] };
    let Some(commands) = Fields::of(&request).and_then(|fields| fields.list("commands")) else {
        return vec![Asked::refused(UNKNOWN, "Invalid/missing commands")];
    };
    let mut all = Vec::with_capacity(commands.len());
    for command in commands {
        let asked = read_command(command, &read);
        let is_understood = asked.is_ok();
        all.push(asked.unwrap_or_else(|wrong| *wrong));
        if !is_understood {
            // Nobody can tell what the rest means.
            break;
        }
    }
    all
}

fn read_command<T>(
    command: &Value,
    read: impl Fn(&str, Fields<'_>) -> Result<T, Refusal>,
) -> Result<Asked<T>, Box<Asked<T>>> {
    let refused = |name, why| Box::new(Asked::refused(name, why));
    let fields = Fields::of(command).ok_or_else(|| refused(UNKNOWN, "Command not an object"))?;
    let name = fields.text("command").ok_or_else(|| refused(UNKNOWN, "Missing command"))?;
    let correlation = match fields.get("correlationData") {
        None => None,
        Some(Value::String(text)) => Some(text.clone()),
        Some(_) => return Err(refused(name, "Invalid correlationData data type.")),
    };
    Ok(Asked { name: name.to_owned(), correlation, task: read(&name.to_ascii_lowercase(), fields) })
}

fn read_task(command: &str, fields: Fields<'_>) -> Result<Task, Refusal> {
    let change = |command| Ok(Task::Change(Change { command, password: None }));
    let (user, group, role) = (|| user_name(fields), || group_name(fields), || role_name(fields));
    let priority = fields.priority();
    let modify = |name, details| change(Command::ModifyUser(name, Box::new(details)));
    match command {
        "createclient" => create_user(fields).map(Task::Change),
        "modifyclient" => modify_user(fields).map(Task::Change),
        "setclientpassword" => set_password(fields).map(Task::Change),
        "deleteclient" => change(Command::DeleteUser(user()?)),
        "setclientid" => {
            let (user, wrong) = (user()?, Refusal::invalid("Invalid/missing client ID"));
            let client_id = Some(client_id(fields, wrong)?.flatten());
            modify(user, UserDetails { client_id, ..UserDetails::default() })
        }
        "enableclient" => modify(user()?, UserDetails { disabled: Some(false), ..UserDetails::default() }),
        "disableclient" => modify(user()?, UserDetails { disabled: Some(true), ..UserDetails::default() }),
        "addclientrole" => change(Command::AddUserRole { user: user()?, role: role()?, priority }),
        "removeclientrole" => change(Command::RemoveUserRole { user: user()?, role: role()? }),
        "creategroup" => change(Command::CreateGroup(not_empty(group()?, "Empty groupname")?, new_group(fields)?)),
        "modifygroup" => change(Command::ModifyGroup(group()?, changed_group(fields))),
        "deletegroup" => change(Command::DeleteGroup(group()?)),
        "addgroupclient" => change(Command::AddGroupUser { group: group()?, user: user()?, priority }),
        "removegroupclient" => change(Command::RemoveGroupUser { group: group()?, user: user()? }),
        "addgrouprole" => change(Command::AddGroupRole { group: group()?, role: role()?, priority }),
        "removegrouprole" => change(Command::RemoveGroupRole { group: group()?, role: role()? }),
        "createrole" => change(Command::CreateRole(not_empty(role()?, "Empty rolename")?, new_role(fields)?)),
        "modifyrole" => change(Command::ModifyRole(role()?, changed_role(fields)?)),
        "deleterole" => change(Command::DeleteRole(role()?)),
        "addroleacl" => change(Command::AddAcl(role()?, read_acl(fields))),
        "removeroleacl" => change(Command::RemoveAcl(role()?, read_acl_spec(fields))),
        // An empty name is that of no group.
        "setanonymousgroup" => change(Command::SetAnonymousGroup(Some(group()?).filter(|name| !name.is_empty()))),
        "setdefaultaclaccess" => change(Command::SetDefaults(read_defaults(fields)?)),
        _ => read_query(command, fields).map(Task::Query),
    }
}

fn read_query(command: &str, fields: Fields<'_>) -> Result<Query, Refusal> {
    let count = fields.number("count").filter(|count| *count >= 0);
    // Mosquitto gives one entry for none.
    let count = count.map_or(usize::MAX, |count| usize::try_from(count).unwrap_or(usize::MAX).max(1));
    let offset = usize::try_from(fields.number("offset").unwrap_or(0).max(0)).unwrap_or(usize::MAX);
    let verbose = fields.flag("verbose").unwrap_or(false);
    Ok(match command {
        "getclient" => Query::User(user_name(fields)?),
        "getgroup" => Query::Group(group_name(fields)?),
        "getrole" => Query::Role(role_name(fields)?),
        "listclients" => Query::Users { verbose, count, offset },
        "listgroups" => Query::Groups { verbose, count, offset },
        "listroles" => Query::Roles { verbose, count, offset },
        "getanonymousgroup" => Query::AnonymousGroup,
        "getdefaultaclaccess" => Query::Defaults,
        "getdetails" => Query::Details,
        _ => return Err(Refusal::invalid(UNKNOWN)),
    })
}

fn required(fields: Fields<'_>, field: &str, missing: &'static str, bad: &'static str) -> Result<Arc<str>, Refusal> {
    name(fields.text(field).ok_or(Refusal::invalid(missing))?).ok_or(Refusal::invalid(bad))
}

fn user_name(fields: Fields<'_>) -> Result<Arc<str>, Refusal> {
    required(fields, "username", "Invalid/missing username", "Username not valid UTF-8")
}

fn group_name(fields: Fields<'_>) -> Result<Arc<str>, Refusal> {
    required(fields, "groupname", "Invalid/missing groupname", "Group name not valid UTF-8")
}

fn role_name(fields: Fields<'_>) -> Result<Arc<str>, Refusal> {
    required(fields, "rolename", "Invalid/missing rolename", "Role name not valid UTF-8")
}

fn not_empty(name: Arc<str>, text: &'static str) -> Result<Arc<str>, Refusal> {
    if name.is_empty() { Err(Refusal::invalid(text)) } else { Ok(name) }
}

/// A text that may be left out, but not be anything else.
fn text(fields: Fields<'_>, field: &str, wrong: &'static str) -> Result<Option<Arc<str>>, Refusal> {
    match fields.get(field) {
        None => Ok(None),
        Some(value) => value.as_str().map(|text| Some(text.into())).ok_or(Refusal::invalid(wrong)),
    }
}

/// The client identifier that a user is bound to; an empty one binds it to none.
fn client_id(fields: Fields<'_>, wrong: Refusal) -> Result<Option<Option<Arc<str>>>, Refusal> {
    let Some(value) = fields.get("clientid") else { return Ok(None) };
    let text = value.as_str().ok_or(wrong)?;
    let id = name(text).ok_or(Refusal::invalid("Client ID not valid UTF-8"))?;
    Ok(Some(Some(id).filter(|id| !id.is_empty())))
}

fn disabled(fields: Fields<'_>) -> Result<Option<bool>, Refusal> {
    let wrong = Refusal::invalid("disabled: expected true or false");
    fields.get("disabled").map(|value| value.as_bool().ok_or(wrong)).transpose()
}

/// When a user ends: a date, or an empty text or `null` for never. Mosquitto's users have no end.
pub(crate) fn expires(fields: Fields<'_>) -> Result<Option<Option<Wall>>, Refusal> {
    match fields.get("expires") {
        None => Ok(None),
        Some(Value::Null) => Ok(Some(None)),
        Some(Value::String(text)) if text.is_empty() => Ok(Some(None)),
        Some(value) => value
            .as_str()
            .and_then(Wall::from_date_time)
            .map(|end| Some(Some(end)))
            .ok_or(Refusal::invalid("Invalid expires: expected a date, as 2027-01-31 or 2027-01-31T12:00:00Z")),
    }
}

/// The names in a list of objects. `None` if it is left out; malformed if it is no list.
fn names(fields: Fields<'_>, list: &str, field: &str) -> Option<List> {
    let value = fields.get(list)?;
    let Some(entries) = value.as_array() else { return Some(List { members: Vec::new(), is_malformed: true }) };
    let entry = |entry| {
        let fields = Fields::of(entry)?;
        Some((name(fields.text(field)?)?, fields.priority()))
    };
    let members: Vec<_> = entries.iter().map_while(entry).collect();
    let is_malformed = members.len() < entries.len();
    Some(List { members, is_malformed })
}

/// The same where anything that is no list is ignored.
fn names_if_list(fields: Fields<'_>, list: &str, field: &str) -> Option<List> {
    fields.list(list).and_then(|_| names(fields, list, field))
}

fn create_user(fields: Fields<'_>) -> Result<Change, Refusal> {
    let name = not_empty(user_name(fields)?, "Empty username")?;
    let (details, password) = new_user(fields)?;
    Ok(with_password(Command::CreateUser(name, details), password.as_deref()))
}

/// All that is said of a new user, and its password.
fn new_user(fields: Fields<'_>) -> Result<(Box<UserDetails>, Option<Arc<str>>), Refusal> {
    let password = text(fields, "password", "Invalid/missing password")?;
    let details = UserDetails {
        password: None,
        client_id: client_id(fields, Refusal::invalid("Invalid/missing client id"))?,
        text_name: text(fields, "textname", "Invalid/missing textname")?,
        text_description: text(fields, "textdescription", "Invalid/missing textdescription")?,
        disabled: disabled(fields)?,
        expires: expires(fields)?,
        roles: names(fields, "roles", "rolename"),
        groups: names_if_list(fields, "groups", "groupname"),
    };
    Ok((Box::new(details), password))
}

fn modify_user(fields: Fields<'_>) -> Result<Change, Refusal> {
    let user = user_name(fields)?;
    let optional = |field| fields.text(field).map(Arc::from);
    let details = UserDetails {
        password: None,
        client_id: match fields.text("clientid") {
            Some(_) => client_id(fields, Refusal::invalid("Invalid/missing client id"))?,
            None => None,
        },
        text_name: optional("textname"),
        text_description: optional("textdescription"),
        disabled: None,
        expires: expires(fields)?,
        roles: names(fields, "roles", "rolename"),
        groups: names_if_list(fields, "groups", "groupname"),
    };
    Ok(with_password(Command::ModifyUser(user, Box::new(details)), fields.text("password")))
}

fn set_password(fields: Fields<'_>) -> Result<Change, Refusal> {
    let name = user_name(fields)?;
    let password = fields.text("password").ok_or(Refusal::invalid("Invalid/missing password"))?;
    if password.is_empty() {
        return Err(Refusal::invalid("Empty password is not allowed"));
    }
    Ok(with_password(Command::ModifyUser(name, Box::default()), Some(password)))
}

/// An empty password is none.
fn with_password(command: Command, password: Option<&str>) -> Change {
    let password = password.filter(|password| !password.is_empty()).map(|password| Password(password.to_owned()));
    Change { command, password }
}

fn new_group(fields: Fields<'_>) -> Result<Box<GroupDetails>, Refusal> {
    Ok(Box::new(GroupDetails {
        text_name: text(fields, "textname", "Invalid/missing textname")?,
        text_description: text(fields, "textdescription", "Invalid/missing textdescription")?,
        roles: names(fields, "roles", "rolename"),
        users: None,
    }))
}

fn changed_group(fields: Fields<'_>) -> Box<GroupDetails> {
    Box::new(GroupDetails {
        text_name: fields.text("textname").map(Arc::from),
        text_description: fields.text("textdescription").map(Arc::from),
        roles: names(fields, "roles", "rolename"),
        users: names_if_list(fields, "clients", "username"),
    })
}

fn new_role(fields: Fields<'_>) -> Result<Box<RoleDetails>, Refusal> {
    let allows_wildcards = match fields.get("allowwildcardsubs") {
        None => None,
        Some(value) => Some(value.as_bool().ok_or(Refusal::invalid("Invalid allowwildcardsubs"))?),
    };
    Ok(Box::new(RoleDetails {
        text_name: text(fields, "textname", "Invalid/missing textname")?,
        text_description: text(fields, "textdescription", "Invalid/missing textdescription")?,
        allows_wildcards,
        acls: read_acls(fields)?,
    }))
}

fn changed_role(fields: Fields<'_>) -> Result<Box<RoleDetails>, Refusal> {
    Ok(Box::new(RoleDetails {
        text_name: fields.text("textname").map(Arc::from),
        text_description: fields.text("textdescription").map(Arc::from),
        allows_wildcards: fields.flag("allowwildcardsubs"),
        acls: read_acls(fields)?,
    }))
}

/// All ACLs of a role. One that cannot be kept is refused by its place in the list, where mosquitto would leave it out.
pub(crate) fn read_acls(fields: Fields<'_>) -> Result<Option<Vec<Acl>>, Refusal> {
    let Some(entries) = fields.list("acls") else { return Ok(None) };
    let (mut acls, mut seen) = (Vec::with_capacity(entries.len()), HashMap::with_capacity(entries.len()));
    for (number, entry) in (1..).zip(entries) {
        let wrong = |text: &str| Refusal::invalid_because(format!("Invalid ACL {number}: {text}"));
        let fields = Fields::of(entry).ok_or_else(|| wrong("not an object"))?;
        let acl = read_acl(fields).map_err(|refusal| wrong(&refusal.text))?;
        match seen.insert((acl.kind, Arc::clone(&acl.topic)), (acl.priority, acl.allow)) {
            Some(same) if same == (acl.priority, acl.allow) => {}
            Some(_) => return Err(wrong("another ACL has the same acltype and topic")),
            None => acls.push(acl),
        }
    }
    Ok(Some(acls))
}

fn read_acl_spec(fields: Fields<'_>) -> Result<AclSpec, Refusal> {
    let kind = fields.text("acltype").ok_or(Refusal::invalid("Invalid/missing acltype"))?;
    let kind = AclKind::from_name(kind).ok_or(Refusal::invalid("Unknown acltype"))?;
    let text = fields.text("topic").ok_or(Refusal::invalid("Invalid/missing topic"))?;
    let topic = name(text).ok_or(Refusal::invalid("Topic not valid UTF-8"))?;
    topic::validate_filter(&topic).map_err(|_| Refusal::invalid("Invalid ACL topic"))?;
    Ok(AclSpec { kind, topic })
}

fn read_acl(fields: Fields<'_>) -> Result<Acl, Refusal> {
    let AclSpec { kind, topic } = read_acl_spec(fields)?;
    Ok(Acl { kind, topic, priority: fields.acl_priority(), allow: fields.flag("allow").unwrap_or(false) })
}

fn read_defaults(fields: Fields<'_>) -> Result<[Option<bool>; 4], Refusal> {
    let entries = fields.list("acls").ok_or(Refusal::invalid("Missing/invalid actions array"))?;
    let (mut change, names) = ([None; 4], DefaultAccess::default().each().map(|(name, _)| name));
    for fields in entries.iter().filter_map(Fields::of) {
        let kind = fields.text("acltype").unwrap_or_default();
        let at = names.iter().position(|name| name.eq_ignore_ascii_case(kind));
        if let (Some(at), Some(allow)) = (at, fields.flag("allow")) {
            change[at] = Some(allow);
        }
    }
    Ok(change)
}

/// What an object is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    /// A user.
    User,
    /// A group.
    Group,
    /// A role.
    Role,
}

/// Refuses what a command would ignore, as mosquitto does: an answer of success would not be true then.
fn check_fields(kind: ObjectKind, fields: Fields<'_>) -> Result<(), Refusal> {
    let own: &[&str] = match kind {
        ObjectKind::User => {
            &["username", "password", "clientid", "disabled", "expires", "roles", "groups", "connections"]
        }
        ObjectKind::Group => &["groupname", "roles", "clients"],
        ObjectKind::Role => &["rolename", "allowwildcardsubs", "acls"],
    };
    let known = [own, &["textname", "textdescription"]].concat();
    let wrong = |text: String| Err(Refusal::invalid_because(text));
    if let Some(other) = fields.names().find(|name| !known.iter().any(|known| known.eq_ignore_ascii_case(name))) {
        return wrong(format!("{other:?} is not a known field: expected {}", known.join(", ")));
    }
    let is_no_list = |list: &&str| fields.get(list).is_some_and(|value| !value.is_array());
    if let Some(list) = ["roles", "groups", "clients", "acls"].into_iter().find(is_no_list) {
        return wrong(format!("{list}: expected a list"));
    }
    check_command(fields).map_err(Refusal::invalid_because)?;
    if fields.text("password") == Some("") {
        return Err(Refusal::invalid("Empty password is not allowed"));
    }
    Ok(())
}

impl Change {
    /// Makes an object, or changes what `object` says of the one that there is.
    ///
    /// # Errors
    /// When anything in it would not be done.
    pub fn put(kind: ObjectKind, called: &str, object: &Value) -> Result<Self, Refusal> {
        let fields = Fields::of(object).ok_or(Refusal::invalid("expected an object"))?;
        check_fields(kind, fields)?;
        let called = name(called).filter(|name| !name.is_empty());
        let called = called.ok_or(Refusal::invalid("expected a name without control characters"))?;
        Ok(match kind {
            ObjectKind::User => {
                let (details, password) = new_user(fields)?;
                with_password(Command::PutUser(called, details), password.as_deref())
            }
            ObjectKind::Group => {
                let details = GroupDetails { users: names(fields, "clients", "username"), ..*new_group(fields)? };
                with_password(Command::PutGroup(called, Box::new(details)), None)
            }
            ObjectKind::Role => with_password(Command::PutRole(called, new_role(fields)?), None),
        })
    }

    /// Switches users, groups and roles on, with this first administrator.
    ///
    /// # Errors
    /// When the name or the password is none.
    pub fn initialize(user: &str, password: &str) -> Result<Self, Refusal> {
        let user = name(user).filter(|name| !name.is_empty()).ok_or(Refusal::invalid("Invalid/missing username"))?;
        if password.is_empty() {
            return Err(Refusal::invalid("Empty password is not allowed"));
        }
        let command = Command::Initialize { user, password: PasswordHash("".into()) };
        Ok(Self { command, password: Some(Password(password.to_owned())) })
    }
}

#[cfg(test)]
#[test]
fn a_request_with_too_many_values_is_refused_before_it_is_parsed() {
    let request = format!(r#"{{"commands":[],"padding":[{}0]}}"#, r#"{"":0},"#.repeat(200_000));
    assert!(matches!(&read_request(request.as_bytes())[..], [Asked { task: Err(_), .. }]));
}
