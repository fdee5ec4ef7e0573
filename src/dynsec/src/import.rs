//! Reads mosquitto's `dynamic-security.json`, as 2.0 and 2.1 write it.
//!
//! | | password |
//! | --- | --- |
//! | 2.0 | `password`, `salt`, `iterations`: PBKDF2-HMAC-SHA512 with a salt of 12 bytes |
//! | 2.1 | `encoded_password`: the same as `$7$iterations$salt$hash`, or argon2id; 2.0 does not read it |

use crate::command::{Command, GroupDetails, List, RoleDetails, UserDetails};
use crate::json::{Fields, name};
use crate::model::{Acl, AclKind, DefaultAccess, PasswordHash, Role};
use nightjar_base::Wall;
use nightjar_mqtt::topic::{levels, validate_filter};
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What a wildcard at the beginning of a pattern covers too with mosquitto 2.0.
const RESERVED: [&str; 3] = ["$SYS/#", "$CONTROL/#", "$share/#"];

/// What there is to say about a file besides its content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileNotes {
    /// What was left out or means something else, a line each.
    pub notes: Vec<String>,
}

impl FileNotes {
    pub(crate) fn add(&mut self, note: String) {
        self.notes.push(note);
    }
}

/// The commands that put the content of a file in the place of all users, groups and roles.
///
/// # Errors
/// When it is no such file. Single entries that mosquitto would ignore are left out, and noted.
pub fn read_file(text: &str) -> Result<(Vec<Command>, FileNotes), String> {
    let file = &Parts(serde_json::from_str(text).map_err(|error| match error.is_data() {
        true => "expected an object with clients, groups and roles".to_owned(),
        false => format!("expected JSON: {error}"),
    })?);
    if !["clients", "groups", "roles"].iter().any(|list| file.entries(list).is_some()) {
        return Err("expected clients, groups and roles, found none of them".to_owned());
    }
    let mut reader = Reader::new(file);
    let mut commands = vec![Command::Clear];
    reader.roles(file, &mut commands);
    reader.groups(file, &mut commands);
    reader.users(file, &mut commands);
    if reader.users.is_empty() {
        return Err("it has no user: nobody could change anything any more".to_owned());
    }
    let (anonymous, defaults) = (file.value("anonymousGroup"), file.value("defaultACLAccess"));
    let anonymous = anonymous.as_str().filter(|name| reader.groups.contains(*name));
    commands.push(Command::SetAnonymousGroup(anonymous.map(Arc::from)));
    let defaults = Fields::of(&defaults);
    let allowed = |name| Some(defaults.and_then(|fields| fields.flag(name)).unwrap_or(false));
    commands.push(Command::SetDefaults(DefaultAccess::default().each().map(|(name, _)| allowed(name))));
    commands.push(Command::Switch(true));
    Ok((commands, reader.notes))
}

/// The parts of a file. Its entries are read one by one: as a tree, a hundred thousand users take hundreds of megabytes.
struct Parts<'t>(BTreeMap<String, &'t RawValue>);

impl<'t> Parts<'t> {
    fn text(&self, name: &str) -> Option<&'t str> {
        self.0.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, part)| part.get())
    }

    fn value(&self, name: &str) -> Value {
        self.text(name).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    fn entries(&self, name: &str) -> Option<impl Iterator<Item = Value> + use<'t>> {
        let entries: Vec<&RawValue> = serde_json::from_str(self.text(name)?).ok()?;
        Some(entries.into_iter().map(|entry| serde_json::from_str(entry.get()).unwrap_or_default()))
    }
}

#[derive(Default)]
struct Reader {
    /// Whether mosquitto 2.0 has written the file.
    is_old: bool,
    /// The names of all users in it.
    listed: BTreeSet<Arc<str>>,
    notes: FileNotes,
    roles: BTreeSet<Arc<str>>,
    groups: BTreeSet<Arc<str>>,
    users: BTreeSet<Arc<str>>,
    /// The groups of each user, with their priorities.
    memberships: BTreeMap<Arc<str>, Vec<(Arc<str>, i32)>>,
}

fn text(fields: Fields<'_>, field: &str) -> Option<Arc<str>> {
    fields.text(field).map(Arc::from)
}

/// Whether an ACL covers topics that begin with `$` with mosquitto 2.0, and not here.
pub(crate) fn is_wide(acl: &Acl) -> bool {
    matches!(acl.kind, AclKind::SubscribePattern | AclKind::UnsubscribePattern) && matches!(&*acl.topic, "#" | "+/#")
}

/// Whether an ACL has `%c` or `%u`, which are letters to mosquitto 2.0.
pub(crate) fn has_name(acl: &Acl) -> bool {
    !matches!(acl.kind, AclKind::SubscribeLiteral | AclKind::UnsubscribeLiteral)
        && levels(&acl.topic).any(|level| matches!(level, "%c" | "%u"))
}

impl Reader {
    fn new(file: &Parts<'_>) -> Self {
        let (mut reader, mut has_old, mut has_new) = (Self::default(), false, false);
        for user in file.entries("clients").into_iter().flatten() {
            let Some(fields) = Fields::of(&user) else { continue };
            has_old |= fields.get("salt").is_some();
            has_new |= fields.get("encoded_password").is_some();
            reader.listed.extend(text(fields, "username"));
        }
        Self { is_old: has_old && !has_new, ..reader }
    }

    /// Reads the objects of a list that have a name of their own. Returns the names.
    fn each(
        &mut self,
        file: &Parts<'_>,
        (list, field): (&'static str, &'static str),
        mut read: impl FnMut(&mut Self, Arc<str>, Fields<'_>),
    ) -> BTreeSet<Arc<str>> {
        let mut seen = BTreeSet::new();
        for (number, value) in (1..).zip(file.entries(list).into_iter().flatten()) {
            let fields = Fields::of(&value);
            let named =
                fields.and_then(|fields| Some((name(fields.text(field)?).filter(|name| !name.is_empty())?, fields)));
            match named {
                None => self.notes.add(format!("{list}: entry {number} has no {field} that can be one: left out")),
                Some((name, fields)) if seen.insert(Arc::clone(&name)) => read(self, name, fields),
                Some((name, _)) => self.notes.add(format!("{list}: {name:?} is there twice: the first one counts")),
            }
        }
        seen
    }

    fn roles(&mut self, file: &Parts<'_>, commands: &mut Vec<Command>) {
        self.roles = self.each(file, ("roles", "rolename"), |reader, name, fields| {
            let acls = fields.list("acls").into_iter().flatten().filter_map(|acl| reader.acl(&name, acl)).collect();
            let details = RoleDetails {
                text_name: text(fields, "textname"),
                text_description: text(fields, "textdescription"),
                allows_wildcards: fields.flag("allowwildcardsubs"),
                acls: Some(if reader.is_old { reader.acls_of_old(&name, acls) } else { acls }),
            };
            commands.push(Command::CreateRole(name, Box::new(details)));
        });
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

    /// Mosquitto 2.0 compares filters in another way. What it has denied stays denied.
    fn acls_of_old(&mut self, role: &str, old: Vec<Acl>) -> Vec<Acl> {
        if let Some(acl) = old.iter().find(|acl| has_name(acl)) {
            self.notes
                .add(format!("role {role:?}: {acl}: %c and %u are names of the client here, and were letters before"));
        }
        if let Some(acl) = old.iter().find(|acl| is_wide(acl) && acl.allow) {
            self.notes.add(format!(
                "role {role:?}: {acl} reached $SYS, $CONTROL and $share as well with mosquitto 2.0; here they need ACLs of \
                 their own"
            ));
        }
        let mut acls = Vec::with_capacity(old.len());
        for acl in Role::sorted(old) {
            acls.push(acl.clone());
            if is_wide(&acl) && !acl.allow {
                self.notes.add(format!("role {role:?}: {acl} has got ACLs beside it for {}", RESERVED.join(", ")));
                acls.extend(["#"].into_iter().chain(RESERVED).map(|topic| Acl { topic: topic.into(), ..acl.clone() }));
            }
        }
        acls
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

    fn groups(&mut self, file: &Parts<'_>, commands: &mut Vec<Command>) {
        self.groups = self.each(file, ("groups", "groupname"), |reader, name, fields| {
            let of = format!("group {name:?}");
            let roles = reader.known(fields, ("roles", "rolename"), |reader, role| reader.roles.contains(role), &of);
            let users = reader.known(fields, ("clients", "username"), |reader, user| reader.listed.contains(user), &of);
            for (user, priority) in users {
                reader.memberships.entry(user).or_default().push((Arc::clone(&name), priority));
            }
            let details = GroupDetails {
                text_name: text(fields, "textname"),
                text_description: text(fields, "textdescription"),
                roles: Some(List { members: roles, is_malformed: false }),
                users: None,
            };
            commands.push(Command::CreateGroup(name, Box::new(details)));
        });
    }

    fn users(&mut self, file: &Parts<'_>, commands: &mut Vec<Command>) {
        self.users = self.each(file, ("clients", "username"), |reader, name, fields| {
            let of = format!("user {name:?}");
            let roles = reader.known(fields, ("roles", "rolename"), |reader, role| reader.roles.contains(role), &of);
            let password = password(fields);
            if password.is_none() {
                reader.notes.add(format!("{of} has no password, and cannot log in until it gets one"));
            }
            let (disabled, expires) = reader.end(fields, &of);
            let details = UserDetails {
                password,
                client_id: Some(text(fields, "clientid").filter(|id| !id.is_empty())),
                text_name: text(fields, "textname"),
                text_description: text(fields, "textdescription"),
                disabled: Some(disabled),
                expires: Some(expires),
                roles: Some(List { members: roles, is_malformed: false }),
                groups: reader.memberships.remove(&name).map(|members| List { members, is_malformed: false }),
            };
            commands.push(Command::CreateUser(name, Box::new(details)));
        });
    }

    /// Whether a user is disabled, and when it ends.
    fn end(&mut self, fields: Fields<'_>, of: &str) -> (bool, Option<Wall>) {
        let is_set = |field| fields.flag(field) == Some(true);
        match crate::request::expires(fields) {
            Ok(Some(Some(end))) => (is_set("disabled") && !is_set("disabled_by_end"), Some(end)),
            Ok(_) => (is_set("disabled"), None),
            Err(refusal) => {
                self.notes.add(format!("{of} is disabled: {refusal}"));
                (true, None)
            }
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
