//! Reads requests: `{"commands":[{"command":"createRole","rolename":"r"}, …]}`.

use crate::answer::Query;
use crate::command::{AclSpec, Command, GroupDetails, List, Refusal, RoleDetails, UserDetails};
use crate::json::{Fields, validate_name};
use crate::model::{Acl, AclKind, DefaultAccess, PasswordHash};
use crate::schema::check_command_field_types;
use nightjar_base::{JsonSize, Wall};
use nightjar_mqtt::topic;
use serde_json::Value;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

/// The error text for an unknown command. Also used as the command name when replying to input that names no command.
pub(crate) const UNKNOWN_COMMAND_TEXT: &str = "Unknown command";

/// A plain-text password from a request.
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
    /// The new password, if any. Its hash must be set in the command before the command is proposed.
    pub password: Option<Password>,
}

/// What a command asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// A change of the state.
    Change(Change),
    /// A read-only query.
    Query(Query),
}

/// One command of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked<T = Task> {
    /// The command name, as sent.
    pub name: String,
    /// The `correlationData`, by which the sender identifies the reply.
    pub correlation: Option<String>,
    /// The parsed command, or the reason why it is invalid.
    pub task: Result<T, Refusal>,
}

impl<T> Asked<T> {
    fn refused(name: &str, text: &'static str) -> Self {
        Self { name: name.to_owned(), correlation: None, task: Err(Refusal::invalid(text)) }
    }
}

/// Parses a request about users, groups and roles. Invalid input becomes an entry with an error.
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
            check_command_field_types(fields).map_err(Refusal::invalid_because)?;
        }
        Ok(task)
    })
}

/// The limit on the estimated memory of a parsed request. It is enough for about 140,000 commands that create a user.
const MAX_PARSED_BYTES: u64 = 140 << 20;

/// Parses a request. `read` receives each command's name in lower case, and its fields.
pub(crate) fn read_commands<T>(payload: &[u8], read: impl Fn(&str, Fields<'_>) -> Result<T, Refusal>) -> Vec<Asked<T>> {
    if JsonSize::of(payload).memory() > MAX_PARSED_BYTES {
        return vec![Asked::refused(UNKNOWN_COMMAND_TEXT, "Request has too many JSON values: split it")];
    }
    // Parse only the first JSON value of the payload, and ignore any input after it.
    let mut values = serde_json::Deserializer::from_slice(payload).into_iter::<Value>();
    let Some(Ok(request)) = values.next() else {
        return vec![Asked::refused(UNKNOWN_COMMAND_TEXT, "Payload not valid JSON")];
    };
    let Some(commands) = Fields::from_value(&request).and_then(|fields| fields.list("commands")) else {
        return vec![Asked::refused(UNKNOWN_COMMAND_TEXT, "Invalid/missing commands")];
    };
    let mut all = Vec::with_capacity(commands.len());
    for command in commands {
        let asked = read_command(command, &read);
        let is_understood = asked.is_ok();
        all.push(asked.unwrap_or_else(|invalid| *invalid));
        if !is_understood {
            // Stop at a malformed command, because the following ones may depend on it.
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
    let fields = Fields::from_value(command).ok_or_else(|| refused(UNKNOWN_COMMAND_TEXT, "Command not an object"))?;
    let name = fields.text("command").ok_or_else(|| refused(UNKNOWN_COMMAND_TEXT, "Missing command"))?;
    let correlation = match fields.get("correlationData") {
        None => None,
        Some(Value::String(text)) => Some(text.clone()),
        Some(_) => return Err(refused(name, "Invalid correlationData data type.")),
    };
    Ok(Asked { name: name.to_owned(), correlation, task: read(&name.to_ascii_lowercase(), fields) })
}

fn read_task(command: &str, fields: Fields<'_>) -> Result<Task, Refusal> {
    let change = |command| Ok(Task::Change(Change { command, password: None }));
    let (user, group, role) = (|| read_user_name(fields), || read_group_name(fields), || read_role_name(fields));
    let priority = fields.priority();
    let modify = |name, details| change(Command::ModifyUser(name, Box::new(details)));
    match command {
        "createclient" => read_create_user(fields).map(Task::Change),
        "modifyclient" => read_modify_user(fields).map(Task::Change),
        "setclientpassword" => read_set_password(fields).map(Task::Change),
        "deleteclient" => change(Command::DeleteUser(user()?)),
        "setclientid" => {
            let (user, invalid) = (user()?, Refusal::invalid("Invalid/missing client ID"));
            let client_id = Some(read_client_id(fields, invalid)?.flatten());
            modify(user, UserDetails { client_id, ..UserDetails::default() })
        }
        "enableclient" => modify(user()?, UserDetails { disabled: Some(false), ..UserDetails::default() }),
        "disableclient" => modify(user()?, UserDetails { disabled: Some(true), ..UserDetails::default() }),
        "addclientrole" => change(Command::AddUserRole { user: user()?, role: role()?, priority }),
        "removeclientrole" => change(Command::RemoveUserRole { user: user()?, role: role()? }),
        "creategroup" => {
            change(Command::CreateGroup(require_non_empty(group()?, "Empty groupname")?, read_new_group(fields)?))
        }
        "modifygroup" => change(Command::ModifyGroup(group()?, read_changed_group(fields))),
        "deletegroup" => change(Command::DeleteGroup(group()?)),
        "addgroupclient" => change(Command::AddGroupUser { group: group()?, user: user()?, priority }),
        "removegroupclient" => change(Command::RemoveGroupUser { group: group()?, user: user()? }),
        "addgrouprole" => change(Command::AddGroupRole { group: group()?, role: role()?, priority }),
        "removegrouprole" => change(Command::RemoveGroupRole { group: group()?, role: role()? }),
        "createrole" => {
            change(Command::CreateRole(require_non_empty(role()?, "Empty rolename")?, read_new_role(fields)?))
        }
        "modifyrole" => change(Command::ModifyRole(role()?, read_changed_role(fields)?)),
        "deleterole" => change(Command::DeleteRole(role()?)),
        "addroleacl" => change(Command::AddAcl(role()?, read_acl(fields))),
        "removeroleacl" => change(Command::RemoveAcl(role()?, read_acl_spec(fields))),
        // An empty name unsets the anonymous group.
        "setanonymousgroup" => change(Command::SetAnonymousGroup(Some(group()?).filter(|name| !name.is_empty()))),
        "setdefaultaclaccess" => change(Command::SetDefaults(read_default_access(fields)?)),
        _ => read_query(command, fields).map(Task::Query),
    }
}

fn read_query(command: &str, fields: Fields<'_>) -> Result<Query, Refusal> {
    let count = fields.number("count").filter(|count| *count >= 0);
    // Treat a count of 0 as 1, because mosquitto returns one entry in that case.
    let count = count.map_or(usize::MAX, |count| usize::try_from(count).unwrap_or(usize::MAX).max(1));
    let offset = usize::try_from(fields.number("offset").unwrap_or(0).max(0)).unwrap_or(usize::MAX);
    let verbose = fields.flag("verbose").unwrap_or(false);
    Ok(match command {
        "getclient" => Query::User(read_user_name(fields)?),
        "getgroup" => Query::Group(read_group_name(fields)?),
        "getrole" => Query::Role(read_role_name(fields)?),
        "listclients" => Query::Users { verbose, count, offset },
        "listgroups" => Query::Groups { verbose, count, offset },
        "listroles" => Query::Roles { verbose, count, offset },
        "getanonymousgroup" => Query::AnonymousGroup,
        "getdefaultaclaccess" => Query::Defaults,
        "getdetails" => Query::Details,
        _ => return Err(Refusal::invalid(UNKNOWN_COMMAND_TEXT)),
    })
}

fn read_required_name(
    fields: Fields<'_>,
    field: &str,
    missing: &'static str,
    bad: &'static str,
) -> Result<Arc<str>, Refusal> {
    validate_name(fields.text(field).ok_or(Refusal::invalid(missing))?).ok_or(Refusal::invalid(bad))
}

fn read_user_name(fields: Fields<'_>) -> Result<Arc<str>, Refusal> {
    read_required_name(fields, "username", "Invalid/missing username", "Username not valid UTF-8")
}

fn read_group_name(fields: Fields<'_>) -> Result<Arc<str>, Refusal> {
    read_required_name(fields, "groupname", "Invalid/missing groupname", "Group name not valid UTF-8")
}

fn read_role_name(fields: Fields<'_>) -> Result<Arc<str>, Refusal> {
    read_required_name(fields, "rolename", "Invalid/missing rolename", "Role name not valid UTF-8")
}

fn require_non_empty(name: Arc<str>, text: &'static str) -> Result<Arc<str>, Refusal> {
    if name.is_empty() { Err(Refusal::invalid(text)) } else { Ok(name) }
}

/// Reads an optional string field. Any other type is an error.
fn read_optional_string(fields: Fields<'_>, field: &str, invalid: &'static str) -> Result<Option<Arc<str>>, Refusal> {
    match fields.get(field) {
        None => Ok(None),
        Some(value) => value.as_str().map(|text| Some(text.into())).ok_or(Refusal::invalid(invalid)),
    }
}

/// Reads the client identifier that a user is bound to. An empty string removes the binding.
fn read_client_id(fields: Fields<'_>, invalid: Refusal) -> Result<Option<Option<Arc<str>>>, Refusal> {
    let Some(value) = fields.get("clientid") else { return Ok(None) };
    let text = value.as_str().ok_or(invalid)?;
    let id = validate_name(text).ok_or(Refusal::invalid("Client ID not valid UTF-8"))?;
    Ok(Some(Some(id).filter(|id| !id.is_empty())))
}

fn read_disabled_flag(fields: Fields<'_>) -> Result<Option<bool>, Refusal> {
    let invalid = Refusal::invalid("disabled: expected true or false");
    fields.get("disabled").map(|value| value.as_bool().ok_or(invalid)).transpose()
}

/// Reads a user's expiry time: a date, or an empty string or `null` for never. Mosquitto has no such field.
pub(crate) fn read_expiry_time(fields: Fields<'_>) -> Result<Option<Option<Wall>>, Refusal> {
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

/// Reads the names in a list of objects. Returns `None` if the field is absent, and a malformed list if it is not a
/// list.
fn read_names(fields: Fields<'_>, list: &str, field: &str) -> Option<List> {
    let value = fields.get(list)?;
    let Some(entries) = value.as_array() else { return Some(List { members: Vec::new(), is_malformed: true }) };
    let entry = |entry| {
        let fields = Fields::from_value(entry)?;
        Some((validate_name(fields.text(field)?)?, fields.priority()))
    };
    let members: Vec<_> = entries.iter().map_while(entry).collect();
    let is_malformed = members.len() < entries.len();
    Some(List { members, is_malformed })
}

/// Like [`read_names`], but ignores a field that is not a list.
fn read_names_if_list(fields: Fields<'_>, list: &str, field: &str) -> Option<List> {
    fields.list(list).and_then(|_| read_names(fields, list, field))
}

fn read_create_user(fields: Fields<'_>) -> Result<Change, Refusal> {
    let name = require_non_empty(read_user_name(fields)?, "Empty username")?;
    let (details, password) = read_new_user(fields)?;
    Ok(with_password(Command::CreateUser(name, details), password.as_deref()))
}

/// Reads the attributes and the password of a new user.
fn read_new_user(fields: Fields<'_>) -> Result<(Box<UserDetails>, Option<Arc<str>>), Refusal> {
    let password = read_optional_string(fields, "password", "Invalid/missing password")?;
    let details = UserDetails {
        password: None,
        client_id: read_client_id(fields, Refusal::invalid("Invalid/missing client id"))?,
        text_name: read_optional_string(fields, "textname", "Invalid/missing textname")?,
        text_description: read_optional_string(fields, "textdescription", "Invalid/missing textdescription")?,
        disabled: read_disabled_flag(fields)?,
        expires: read_expiry_time(fields)?,
        roles: read_names(fields, "roles", "rolename"),
        groups: read_names_if_list(fields, "groups", "groupname"),
    };
    Ok((Box::new(details), password))
}

fn read_modify_user(fields: Fields<'_>) -> Result<Change, Refusal> {
    let user = read_user_name(fields)?;
    let optional = |field| fields.text(field).map(Arc::from);
    let details = UserDetails {
        password: None,
        client_id: match fields.text("clientid") {
            Some(_) => read_client_id(fields, Refusal::invalid("Invalid/missing client id"))?,
            None => None,
        },
        text_name: optional("textname"),
        text_description: optional("textdescription"),
        disabled: None,
        expires: read_expiry_time(fields)?,
        roles: read_names(fields, "roles", "rolename"),
        groups: read_names_if_list(fields, "groups", "groupname"),
    };
    Ok(with_password(Command::ModifyUser(user, Box::new(details)), fields.text("password")))
}

fn read_set_password(fields: Fields<'_>) -> Result<Change, Refusal> {
    let name = read_user_name(fields)?;
    let password = fields.text("password").ok_or(Refusal::invalid("Invalid/missing password"))?;
    if password.is_empty() {
        return Err(Refusal::invalid("Empty password is not allowed"));
    }
    Ok(with_password(Command::ModifyUser(name, Box::default()), Some(password)))
}

/// Combines a command with its password. An empty password counts as absent.
fn with_password(command: Command, password: Option<&str>) -> Change {
    let password = password.filter(|password| !password.is_empty()).map(|password| Password(password.to_owned()));
    Change { command, password }
}

fn read_new_group(fields: Fields<'_>) -> Result<Box<GroupDetails>, Refusal> {
    Ok(Box::new(GroupDetails {
        text_name: read_optional_string(fields, "textname", "Invalid/missing textname")?,
        text_description: read_optional_string(fields, "textdescription", "Invalid/missing textdescription")?,
        roles: read_names(fields, "roles", "rolename"),
        users: None,
    }))
}

fn read_changed_group(fields: Fields<'_>) -> Box<GroupDetails> {
    Box::new(GroupDetails {
        text_name: fields.text("textname").map(Arc::from),
        text_description: fields.text("textdescription").map(Arc::from),
        roles: read_names(fields, "roles", "rolename"),
        users: read_names_if_list(fields, "clients", "username"),
    })
}

fn read_new_role(fields: Fields<'_>) -> Result<Box<RoleDetails>, Refusal> {
    let allows_wildcards = match fields.get("allowwildcardsubs") {
        None => None,
        Some(value) => Some(value.as_bool().ok_or(Refusal::invalid("Invalid allowwildcardsubs"))?),
    };
    Ok(Box::new(RoleDetails {
        text_name: read_optional_string(fields, "textname", "Invalid/missing textname")?,
        text_description: read_optional_string(fields, "textdescription", "Invalid/missing textdescription")?,
        allows_wildcards,
        acls: read_acls(fields)?,
    }))
}

fn read_changed_role(fields: Fields<'_>) -> Result<Box<RoleDetails>, Refusal> {
    Ok(Box::new(RoleDetails {
        text_name: fields.text("textname").map(Arc::from),
        text_description: fields.text("textdescription").map(Arc::from),
        allows_wildcards: fields.flag("allowwildcardsubs"),
        acls: read_acls(fields)?,
    }))
}

/// Reads all ACLs of a role. An invalid ACL is an error that gives its position, whereas mosquitto would skip it.
pub(crate) fn read_acls(fields: Fields<'_>) -> Result<Option<Vec<Acl>>, Refusal> {
    let Some(entries) = fields.list("acls") else { return Ok(None) };
    let (mut acls, mut seen) = (Vec::with_capacity(entries.len()), HashMap::with_capacity(entries.len()));
    for (number, entry) in (1..).zip(entries) {
        let invalid = |text: &str| Refusal::invalid_because(format!("Invalid ACL {number}: {text}"));
        let fields = Fields::from_value(entry).ok_or_else(|| invalid("not an object"))?;
        let acl = read_acl(fields).map_err(|refusal| invalid(&refusal.text))?;
        match seen.insert((acl.kind, Arc::clone(&acl.topic)), (acl.priority, acl.allow)) {
            Some(same) if same == (acl.priority, acl.allow) => {}
            Some(_) => return Err(invalid("another ACL has the same acltype and topic")),
            None => acls.push(acl),
        }
    }
    Ok(Some(acls))
}

fn read_acl_spec(fields: Fields<'_>) -> Result<AclSpec, Refusal> {
    let kind = fields.text("acltype").ok_or(Refusal::invalid("Invalid/missing acltype"))?;
    let kind = AclKind::from_name(kind).ok_or(Refusal::invalid("Unknown acltype"))?;
    let text = fields.text("topic").ok_or(Refusal::invalid("Invalid/missing topic"))?;
    let topic = validate_name(text).ok_or(Refusal::invalid("Topic not valid UTF-8"))?;
    topic::validate_filter(&topic).map_err(|_| Refusal::invalid("Invalid ACL topic"))?;
    Ok(AclSpec { kind, topic })
}

fn read_acl(fields: Fields<'_>) -> Result<Acl, Refusal> {
    let AclSpec { kind, topic } = read_acl_spec(fields)?;
    Ok(Acl { kind, topic, priority: fields.acl_priority(), allow: fields.flag("allow").unwrap_or(false) })
}

fn read_default_access(fields: Fields<'_>) -> Result<[Option<bool>; 4], Refusal> {
    let entries = fields.list("acls").ok_or(Refusal::invalid("Missing/invalid actions array"))?;
    let (mut change, names) = ([None; 4], DefaultAccess::default().named_flags().map(|(name, _)| name));
    for fields in entries.iter().filter_map(Fields::from_value) {
        let kind = fields.text("acltype").unwrap_or_default();
        let at = names.iter().position(|name| name.eq_ignore_ascii_case(kind));
        if let (Some(at), Some(allow)) = (at, fields.flag("allow")) {
            change[at] = Some(allow);
        }
    }
    Ok(change)
}

/// The kind of object that [`Change::put`] creates or updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    /// A user.
    User,
    /// A group.
    Group,
    /// A role.
    Role,
}

/// Rejects fields that the command would otherwise ignore silently, so that a successful reply is never misleading.
/// Mosquitto ignores such fields.
fn reject_ignored_fields(kind: ObjectKind, fields: Fields<'_>) -> Result<(), Refusal> {
    let own: &[&str] = match kind {
        ObjectKind::User => {
            &["username", "password", "clientid", "disabled", "expires", "roles", "groups", "connections"]
        }
        ObjectKind::Group => &["groupname", "roles", "clients"],
        ObjectKind::Role => &["rolename", "allowwildcardsubs", "acls"],
    };
    let known = [own, &["textname", "textdescription"]].concat();
    let invalid = |text: String| Err(Refusal::invalid_because(text));
    if let Some(other) = fields.names().find(|name| !known.iter().any(|known| known.eq_ignore_ascii_case(name))) {
        return invalid(format!("{other:?} is not a known field: expected {}", known.join(", ")));
    }
    let is_no_list = |list: &&str| fields.get(list).is_some_and(|value| !value.is_array());
    if let Some(list) = ["roles", "groups", "clients", "acls"].into_iter().find(is_no_list) {
        return invalid(format!("{list}: expected a list"));
    }
    check_command_field_types(fields).map_err(Refusal::invalid_because)?;
    if fields.text("password") == Some("") {
        return Err(Refusal::invalid("Empty password is not allowed"));
    }
    Ok(())
}

impl Change {
    /// Creates an object, or updates the attributes that `object` specifies on the existing one.
    ///
    /// # Errors
    /// If the name or any field is invalid, or a field would be ignored.
    pub fn put(kind: ObjectKind, called: &str, object: &Value) -> Result<Self, Refusal> {
        let fields = Fields::from_value(object).ok_or(Refusal::invalid("expected an object"))?;
        reject_ignored_fields(kind, fields)?;
        let called = validate_name(called).filter(|name| !name.is_empty());
        let called = called.ok_or(Refusal::invalid("expected a name without control characters"))?;
        Ok(match kind {
            ObjectKind::User => {
                let (details, password) = read_new_user(fields)?;
                with_password(Command::PutUser(called, details), password.as_deref())
            }
            ObjectKind::Group => {
                let details =
                    GroupDetails { users: read_names(fields, "clients", "username"), ..*read_new_group(fields)? };
                with_password(Command::PutGroup(called, Box::new(details)), None)
            }
            ObjectKind::Role => with_password(Command::PutRole(called, read_new_role(fields)?), None),
        })
    }

    /// Enables dynamic security with this first administrator.
    ///
    /// # Errors
    /// If the name is empty or invalid, or the password is empty.
    pub fn initialize(user: &str, password: &str) -> Result<Self, Refusal> {
        let user =
            validate_name(user).filter(|name| !name.is_empty()).ok_or(Refusal::invalid("Invalid/missing username"))?;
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
