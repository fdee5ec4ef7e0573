//! Mosquitto's `dynamic-security.json`, as 2.0 and 2.1 write it.
//!
//! | | password |
//! | --- | --- |
//! | 2.0 | `password`, `salt`, `iterations`: PBKDF2-HMAC-SHA512 with a salt of 12 bytes |
//! | 2.1 | `encoded_password`: the same as `$7$iterations$salt$hash`, or argon2id; 2.0 does not read it |

use crate::answer::{named, role_to_json, with_priority};
use crate::command::{Command, GroupDetails, List, RoleDetails, UserDetails};
use crate::json::{Fields, name};
use crate::model::{Acl, AclKind, DefaultAccess, PasswordHash, User};
use crate::state::State;
use nightjar_mqtt::topic::{levels, validate_filter};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The base64 text of 12 bytes of salt, which is all that mosquitto 2.0 takes.
const SHORT_SALT: usize = 16;

/// Which mosquitto writes or reads a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edition {
    /// Mosquitto 2.0.
    V20,
    /// Mosquitto 2.1.
    V21,
}

/// What there is to say about a file besides its content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileNotes {
    /// What was left out or means something else, a line each.
    pub notes: Vec<String>,
}

impl FileNotes {
    fn add(&mut self, note: String) {
        self.notes.push(note);
    }
}

/// The commands that put the content of a file in the place of all users, groups and roles.
///
/// # Errors
/// When it is no such file. Single entries that mosquitto would ignore are left out, and noted.
pub fn read_file(text: &str) -> Result<(Vec<Command>, FileNotes), String> {
    let value: Value = serde_json::from_str(text).map_err(|error| format!("expected JSON: {error}"))?;
    let file = Fields::of(&value).ok_or("expected an object with clients, groups and roles")?;
    let lists = ["clients", "groups", "roles"];
    if !lists.iter().any(|list| file.list(list).is_some()) {
        return Err("expected clients, groups and roles, found none of them".to_owned());
    }
    let mut reader = Reader { is_old: is_old(file), notes: FileNotes::default(), ..Reader::default() };
    let mut commands = vec![Command::Clear];
    reader.roles(file, &mut commands);
    reader.groups(file, &mut commands);
    reader.users(file, &mut commands);
    if reader.users.is_empty() {
        return Err("it has no user: nobody could change anything any more".to_owned());
    }
    let anonymous = file.text("anonymousGroup").filter(|name| reader.groups.contains(*name));
    commands.push(Command::SetAnonymousGroup(anonymous.map(Arc::from)));
    let defaults = file.get("defaultACLAccess").and_then(Fields::of);
    let allowed = |name| Some(defaults.and_then(|fields| fields.flag(name)).unwrap_or(false));
    commands.push(Command::SetDefaults(DefaultAccess::default().each().map(|(name, _)| allowed(name))));
    commands.push(Command::Switch(true));
    Ok((commands, reader.notes))
}

/// Whether mosquitto 2.0 has written the file.
fn is_old(file: Fields<'_>) -> bool {
    let users = || file.list("clients").into_iter().flatten().filter_map(Fields::of);
    users().any(|user| user.get("salt").is_some()) && !users().any(|user| user.get("encoded_password").is_some())
}

#[derive(Default)]
struct Reader {
    is_old: bool,
    notes: FileNotes,
    roles: BTreeSet<Arc<str>>,
    groups: BTreeSet<Arc<str>>,
    users: BTreeSet<Arc<str>>,
    /// The groups of each user, with their priorities.
    memberships: BTreeMap<Arc<str>, Vec<(Arc<str>, i32)>>,
}

/// The objects of a list that have a name of their own.
fn entries<'j>(
    file: Fields<'j>,
    list: &'static str,
    field: &'static str,
    seen: &mut BTreeSet<Arc<str>>,
    notes: &mut FileNotes,
) -> Vec<(Arc<str>, Fields<'j>)> {
    let mut found = Vec::new();
    for (number, value) in (1..).zip(file.list(list).into_iter().flatten()) {
        let fields = Fields::of(value);
        let named =
            fields.and_then(|fields| Some((name(fields.text(field)?).filter(|name| !name.is_empty())?, fields)));
        match named {
            None => notes.add(format!("{list}: entry {number} has no {field} that can be one: left out")),
            Some((name, _)) if seen.contains(&name) => {
                notes.add(format!("{list}: {name:?} is there twice: the first one counts"));
            }
            Some((name, fields)) => {
                seen.insert(Arc::clone(&name));
                found.push((name, fields));
            }
        }
    }
    found
}

fn text(fields: Fields<'_>, field: &str) -> Option<Arc<str>> {
    fields.text(field).map(Arc::from)
}

impl Reader {
    fn roles(&mut self, file: Fields<'_>, commands: &mut Vec<Command>) {
        for (name, fields) in entries(file, "roles", "rolename", &mut self.roles, &mut self.notes) {
            let acls: Vec<Acl> =
                fields.list("acls").into_iter().flatten().filter_map(|acl| self.acl(&name, acl)).collect();
            self.note_other_meanings(&name, &acls);
            let details = RoleDetails {
                text_name: text(fields, "textname"),
                text_description: text(fields, "textdescription"),
                allows_wildcards: fields.flag("allowwildcardsubs"),
                acls: Some(acls),
            };
            commands.push(Command::CreateRole(name, Box::new(details)));
        }
    }

    fn acl(&mut self, role: &str, value: &Value) -> Option<Acl> {
        let read = |fields: Fields<'_>| {
            let kind = AclKind::from_name(fields.text("acltype")?)?;
            let topic = name(fields.text("topic")?).filter(|topic| validate_filter(topic).is_ok())?;
            Some(Acl { kind, topic, priority: fields.acl_priority(), allow: fields.flag("allow").unwrap_or(false) })
        };
        let acl = Fields::of(value).and_then(read);
        if acl.is_none() {
            self.notes.add(format!("role {role:?}: {value} can match nothing: left out"));
        }
        acl
    }

    /// Mosquitto 2.0 compares filters in another way.
    fn note_other_meanings(&mut self, role: &str, acls: &[Acl]) {
        let is_wide = |acl: &&Acl| {
            matches!(acl.kind, AclKind::SubscribePattern | AclKind::UnsubscribePattern)
                && matches!(&*acl.topic, "#" | "+/#")
        };
        let has_name = |acl: &&Acl| levels(&acl.topic).any(|level| matches!(level, "%c" | "%u"));
        if !self.is_old {
            return;
        }
        if let Some(acl) = acls.iter().find(is_wide) {
            self.notes.add(format!(
                "role {role:?}: {acl} reached $SYS, $CONTROL and $share as well with mosquitto 2.0; here they need ACLs of \
                 their own"
            ));
        }
        if let Some(acl) = acls.iter().find(has_name) {
            self.notes
                .add(format!("role {role:?}: {acl}: %c and %u are names of the client here, and were letters before"));
        }
    }

    /// Names in a list, without those that there are not.
    fn known(
        &mut self,
        fields: Fields<'_>,
        (list, field): (&'static str, &'static str),
        is_known: impl Fn(&Self, &str) -> bool,
        of: &str,
    ) -> Vec<(Arc<str>, i32)> {
        let mut known = Vec::new();
        for entry in fields.list(list).into_iter().flatten() {
            let named = Fields::of(entry).and_then(|entry| Some((name(entry.text(field)?)?, entry.priority())));
            match named {
                Some((name, priority)) if is_known(self, &name) => known.push((name, priority)),
                _ => self.notes.add(format!("{of}: {list}: {entry} is not there: left out")),
            }
        }
        known
    }

    fn groups(&mut self, file: Fields<'_>, commands: &mut Vec<Command>) {
        let users: BTreeSet<String> = (file.list("clients").into_iter().flatten())
            .filter_map(|user| Some(Fields::of(user)?.text("username")?.to_owned()))
            .collect();
        for (name, fields) in entries(file, "groups", "groupname", &mut self.groups, &mut self.notes) {
            let of = format!("group {name:?}");
            let roles = self.known(fields, ("roles", "rolename"), |reader, role| reader.roles.contains(role), &of);
            for (user, priority) in self.known(fields, ("clients", "username"), |_, user| users.contains(user), &of) {
                self.memberships.entry(user).or_default().push((Arc::clone(&name), priority));
            }
            let details = GroupDetails {
                text_name: text(fields, "textname"),
                text_description: text(fields, "textdescription"),
                roles: Some(List { members: roles, is_malformed: false }),
                users: None,
            };
            commands.push(Command::CreateGroup(name, Box::new(details)));
        }
    }

    fn users(&mut self, file: Fields<'_>, commands: &mut Vec<Command>) {
        for (name, fields) in entries(file, "clients", "username", &mut self.users, &mut self.notes) {
            let of = format!("user {name:?}");
            let roles = self.known(fields, ("roles", "rolename"), |reader, role| reader.roles.contains(role), &of);
            let password = password(fields);
            if password.is_none() {
                self.notes.add(format!("{of} has no password, and cannot log in until it gets one"));
            }
            let details = UserDetails {
                password,
                client_id: Some(text(fields, "clientid").filter(|id| !id.is_empty())),
                text_name: text(fields, "textname"),
                text_description: text(fields, "textdescription"),
                disabled: fields.flag("disabled"),
                expires: None,
                roles: Some(List { members: roles, is_malformed: false }),
                groups: self.memberships.remove(&name).map(|members| List { members, is_malformed: false }),
            };
            commands.push(Command::CreateUser(name, Box::new(details)));
        }
    }
}

fn password(fields: Fields<'_>) -> Option<PasswordHash> {
    if let Some(encoded) = fields.text("encoded_password") {
        return Some(PasswordHash(encoded.into()));
    }
    let (hash, salt) = (fields.text("password")?, fields.text("salt")?);
    let iterations = fields.number("iterations").filter(|iterations| *iterations > 0)?;
    Some(PasswordHash(format!("$7${iterations}${salt}${hash}").into()))
}

impl State {
    /// The file that mosquitto reads, and what it cannot hold.
    #[must_use]
    pub fn to_file(&self, edition: Edition) -> (Value, FileNotes) {
        let mut notes = FileNotes::default();
        let clients: Vec<Value> = self.users().map(|user| self.user_to_file(user, edition, &mut notes)).collect();
        let groups: Vec<Value> = self.groups().map(|group| self.group_to_file(group)).collect();
        let roles = self.roles().map(|role| {
            let mut role = role_to_json(role);
            if let (Edition::V20, Some(fields)) = (edition, role.as_object_mut()) {
                fields.remove("allowwildcardsubs");
            }
            role
        });
        let mut defaults = self.settings().defaults;
        let defaults: serde_json::Map<_, _> =
            defaults.each().into_iter().map(|(name, allow)| (name.to_owned(), Value::from(*allow))).collect();
        let mut file = json!({
            "defaultACLAccess": defaults,
            "clients": clients,
            "groups": groups,
            "roles": roles.collect::<Vec<_>>(),
        });
        if let Some(group) = self.anonymous_group() {
            file["anonymousGroup"] = (*group.name).into();
        }
        if edition == Edition::V21 {
            file["changeIndex"] = self.settings().changes.into();
        }
        (file, notes)
    }

    fn user_to_file(&self, user: &User, edition: Edition, notes: &mut FileNotes) -> Value {
        let mut fields = named("username", &user.name, &user.texts);
        if let Some(client_id) = &user.client_id {
            fields.insert("clientid".to_owned(), (**client_id).into());
        }
        if user.disabled {
            fields.insert("disabled".to_owned(), true.into());
        }
        if let Some(end) = user.expires {
            notes.add(format!("user {:?} ends at {}, which mosquitto does not know", user.name, end.to_date_time()));
        }
        fields.insert("roles".to_owned(), self.roles_to_json(&user.roles));
        let hash = user.password.as_ref().map(|PasswordHash(hash)| &**hash);
        match (edition, hash) {
            (_, None) => {}
            (Edition::V21, Some(hash)) => {
                if hash.starts_with("$argon2id$") {
                    notes.add(format!("user {:?}: only a mosquitto 2.1 that has argon2 reads the password", user.name));
                }
                fields.insert("encoded_password".to_owned(), hash.into());
            }
            (Edition::V20, Some(hash)) => match hash.split('$').collect::<Vec<_>>()[..] {
                ["", "7", iterations, salt, hash] if salt.len() == SHORT_SALT => {
                    fields.insert("password".to_owned(), hash.into());
                    fields.insert("salt".to_owned(), salt.into());
                    fields.insert("iterations".to_owned(), iterations.parse::<u64>().unwrap_or_default().into());
                }
                _ => {
                    notes.add(format!("user {:?} needs a new password: mosquitto 2.0 cannot read this hash", user.name))
                }
            },
        }
        Value::Object(fields)
    }

    fn group_to_file(&self, group: &crate::Group) -> Value {
        let mut fields = named("groupname", &group.name, &group.texts);
        let priority = |user: &User| user.groups.iter().find(|held| held.id == group.id).map(|held| held.priority);
        let users = self
            .holders(group.id)
            .filter_map(|name| Some(with_priority("username", name, priority(self.user(name)?)?)));
        fields.insert("clients".to_owned(), users.collect());
        fields.insert("roles".to_owned(), self.roles_to_json(&group.roles));
        Value::Object(fields)
    }
}
