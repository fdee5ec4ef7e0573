//! Reads mosquitto's `dynamic-security.json`, as 2.0 and 2.1 write it.
//!
//! | | password |
//! | --- | --- |
//! | 2.0 | `password`, `salt`, `iterations`: PBKDF2-HMAC-SHA512 with a salt of 12 bytes |
//! | 2.1 | `encoded_password`: the same as `$7$iterations$salt$hash`, or argon2id; 2.0 does not read it |

use crate::command::{Command, GroupDetails, List, RoleDetails, UserDetails};
use crate::json::{Fields, validate_name};
use crate::model::{Acl, AclKind, DefaultAccess, PasswordHash, Role};
use crate::schema::{FILE_SCHEMA, Object, truncate_for_message};
use nightjar_base::Wall;
use nightjar_mqtt::topic::{levels, validate_filter};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The reserved topics that a leading wildcard also covers in mosquitto 2.0.
const RESERVED_TOPIC_FILTERS: [&str; 3] = ["$SYS/#", "$CONTROL/#", "$share/#"];

/// The maximum number of notes that are kept about a file, to bound memory. Further notes are only counted.
const MAX_NOTES_PER_FILE: usize = 10_000;
/// A longer note loses its middle.
const MAX_NOTE_BYTES: usize = 1_000;

/// Notes about an imported or exported file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileNotes {
    /// One line for each item that was skipped or has a different meaning.
    pub notes: Vec<String>,
    omitted_count: usize,
}

impl FileNotes {
    pub(crate) fn add(&mut self, note: String) {
        self.notes.push(note);
    }

    /// Adds a note about an imported file. The number and the length of these notes are limited, because an entry of
    /// two bytes can cause one, and a note can repeat a long name.
    pub fn add_bounded(&mut self, mut note: String) {
        if note.len() > MAX_NOTE_BYTES {
            let (head, tail) = (MAX_NOTE_BYTES / 2, note.len() - MAX_NOTE_BYTES / 2);
            note = format!("{}…{}", &note[..note.floor_char_boundary(head)], &note[note.ceil_char_boundary(tail)..]);
        }
        if self.notes.len() >= MAX_NOTES_PER_FILE {
            self.omitted_count += 1;
            self.notes.truncate(MAX_NOTES_PER_FILE);
            note = format!("{} further notes are omitted", self.omitted_count);
        }
        self.notes.push(note);
    }
}

/// Parses a file into the commands that replace all users, groups and roles with its content.
///
/// # Errors
/// When the text is not such a file, or has wrongly typed fields (one line each). Other entries that mosquitto would ignore
/// are skipped with a note.
pub fn read_file(text: &str) -> Result<(Vec<Command>, FileNotes), String> {
    let file = &Object::parse(text, FILE_SCHEMA).map_err(|error| match error.is_data() {
        true => "expected an object with clients, groups and roles".to_owned(),
        false => format!("expected JSON: {error}"),
    })?;
    file.check_file_field_types()?;
    if !["clients", "groups", "roles"].iter().any(|list| file.has_field(list)) {
        return Err("expected clients, groups and roles, found none of them".to_owned());
    }
    let mut reader = SecurityFileReader::new(file);
    let mut commands = vec![Command::Clear];
    reader.read_roles(file, &mut commands);
    reader.read_groups(file, &mut commands);
    reader.read_users(file, &mut commands);
    if reader.imported_user_names.is_empty() {
        return Err("the file has no users, so no administrator would remain".to_owned());
    }
    let mut anonymous = file.fields().text("anonymousGroup").filter(|name| !name.is_empty());
    if let Some(name) = anonymous.take_if(|name| !reader.imported_group_names.contains(*name)) {
        reader.add_note(format!("anonymousGroup is ignored: group {:?} does not exist", truncate_for_message(name)));
    }
    commands.push(Command::SetAnonymousGroup(anonymous.map(Arc::from)));
    let defaults = file.nested_object("defaultACLAccess");
    let defaults = defaults.as_ref().map(Object::fields);
    let allowed = |name| Some(defaults.and_then(|fields| fields.flag(name)).unwrap_or(false));
    commands.push(Command::SetDefaults(DefaultAccess::default().named_flags().map(|(name, _)| allowed(name))));
    commands.push(Command::Switch(true));
    Ok((commands, reader.notes))
}

#[derive(Default)]
struct SecurityFileReader {
    /// Whether mosquitto 2.0 wrote the file.
    is_from_mosquitto_20: bool,
    /// The names of all users in the file, collected in advance.
    listed_users: BTreeSet<Arc<str>>,
    notes: FileNotes,
    imported_role_names: BTreeSet<Arc<str>>,
    imported_group_names: BTreeSet<Arc<str>>,
    imported_user_names: BTreeSet<Arc<str>>,
    /// The groups of each user, with their priorities.
    memberships: BTreeMap<Arc<str>, Vec<(Arc<str>, i32)>>,
}

fn read_text_field(fields: Fields<'_>, field: &str) -> Option<Arc<str>> {
    fields.text(field).map(Arc::from)
}

/// Whether an ACL covers `$` topics in mosquitto 2.0, but not in Nightjar.
pub(crate) fn covers_reserved_in_v20(acl: &Acl) -> bool {
    matches!(acl.kind, AclKind::SubscribePattern | AclKind::UnsubscribePattern) && matches!(&*acl.topic, "#" | "+/#")
}

/// Whether an ACL has a `%c` or `%u` placeholder, which mosquitto 2.0 matches literally.
pub(crate) fn has_placeholder(acl: &Acl) -> bool {
    !acl.kind.is_literal() && levels(&acl.topic).any(|level| matches!(level, "%c" | "%u"))
}

impl SecurityFileReader {
    fn new(file: &Object<'_>) -> Self {
        let (mut reader, mut has_old, mut has_new) = (Self::default(), false, false);
        file.for_each_in("clients", |user| {
            let fields = user.fields();
            has_old |= fields.get("salt").is_some();
            has_new |= fields.get("encoded_password").is_some();
            reader.listed_users.extend(read_text_field(fields, "username"));
        });
        Self { is_from_mosquitto_20: has_old && !has_new, ..reader }
    }

    fn add_note(&mut self, note: String) {
        self.notes.add_bounded(note);
    }

    /// Calls `read` for each entry of a list that has a valid, unique name in `field`. Returns the names.
    fn read_named_entries(
        &mut self,
        file: &Object<'_>,
        (list, field): (&'static str, &'static str),
        mut read: impl FnMut(&mut Self, Arc<str>, &Object<'_>),
    ) -> BTreeSet<Arc<str>> {
        let (mut seen, mut number) = (BTreeSet::new(), 0_usize);
        file.for_each_in(list, |entry| {
            number += 1;
            match entry.fields().text(field).and_then(validate_name).filter(|name| !name.is_empty()) {
                None => self.add_note(format!("{list}: entry {number} is skipped: it has no valid {field}")),
                Some(name) if seen.insert(Arc::clone(&name)) => {
                    if let Some(unknown) = entry.first_unknown_field.as_deref().map(truncate_for_message) {
                        self.add_note(format!(
                            "{list}: {:?}: the unknown field {unknown:?} is ignored",
                            truncate_for_message(&name)
                        ));
                    }
                    read(self, name, entry);
                }
                Some(name) => self
                    .add_note(format!("{list}: {name:?} is listed more than once: only the first entry is imported")),
            }
        });
        seen
    }

    fn read_roles(&mut self, file: &Object<'_>, commands: &mut Vec<Command>) {
        self.imported_role_names = self.read_named_entries(file, ("roles", "rolename"), |reader, name, entry| {
            let fields = entry.fields();
            let mut acls = Vec::new();
            entry.for_each_in("acls", |acl| acls.extend(reader.read_acl(truncate_for_message(&name), acl)));
            let details = RoleDetails {
                text_name: read_text_field(fields, "textname"),
                text_description: read_text_field(fields, "textdescription"),
                allows_wildcards: fields.flag("allowwildcardsubs"),
                acls: Some(if reader.is_from_mosquitto_20 { reader.convert_v20_acls(&name, acls) } else { acls }),
            };
            commands.push(Command::CreateRole(name, Box::new(details)));
        });
    }

    fn read_acl(&mut self, role: &str, value: &Object<'_>) -> Option<Acl> {
        let read = |fields: Fields<'_>| {
            let kind = AclKind::from_name(fields.text("acltype")?)?;
            let topic = validate_name(fields.text("topic")?).filter(|topic| validate_filter(topic).is_ok())?;
            Some(Acl { kind, topic, priority: fields.acl_priority(), allow: fields.flag("allow").unwrap_or(false) })
        };
        let acl = read(value.fields());
        if acl.is_none() {
            self.add_note(format!(
                "role {role:?}: the ACL {value} is skipped: its acltype or topic is missing or invalid"
            ));
        }
        acl
    }

    /// Converts a role's ACLs from mosquitto 2.0, which matches filters differently. The conversion ensures that
    /// everything that was denied stays denied.
    fn convert_v20_acls(&mut self, role: &str, old: Vec<Acl>) -> Vec<Acl> {
        if let Some(acl) = old.iter().find(|acl| has_placeholder(acl)) {
            self.add_note(format!(
                "role {role:?}: {acl}: Nightjar replaces %c with the client ID and %u with the user name; \
                 mosquitto 2.0 matched them literally"
            ));
        }
        if let Some(acl) = old.iter().find(|acl| covers_reserved_in_v20(acl) && acl.allow) {
            self.add_note(format!(
                "role {role:?}: {acl} also matched $SYS, $CONTROL and $share in mosquitto 2.0; in Nightjar, add \
                 separate ACLs to allow those topics"
            ));
        }
        let mut acls = Vec::with_capacity(old.len());
        for acl in Role::sort_and_dedup_acls(old) {
            acls.push(acl.clone());
            if covers_reserved_in_v20(&acl) && !acl.allow {
                self.add_note(format!(
                    "role {role:?}: {acl} also matched reserved topics in mosquitto 2.0, so deny ACLs are added for {}",
                    RESERVED_TOPIC_FILTERS.join(", ")
                ));
                acls.extend(
                    ["#"]
                        .into_iter()
                        .chain(RESERVED_TOPIC_FILTERS)
                        .map(|topic| Acl { topic: topic.into(), ..acl.clone() }),
                );
            }
        }
        acls
    }

    /// Reads the names and priorities in a list of referenced roles or users. Skips names that the file does not
    /// define, with a note.
    fn read_references(
        &mut self,
        owner: &Object<'_>,
        (list, field): (&'static str, &'static str),
        is_known: impl Fn(&Self, &str) -> bool,
        context: &str,
    ) -> Vec<(Arc<str>, i32)> {
        let mut known = Vec::new();
        owner.for_each_in(list, |entry| {
            let named =
                entry.fields().text(field).and_then(validate_name).map(|name| (name, entry.fields().priority()));
            match named {
                Some((name, priority)) if is_known(self, &name) => known.push((name, priority)),
                _ => self.add_note(format!("{context}: {list}: {entry} is skipped: the file does not define it")),
            }
        });
        known
    }

    fn read_groups(&mut self, file: &Object<'_>, commands: &mut Vec<Command>) {
        self.imported_group_names = self.read_named_entries(file, ("groups", "groupname"), |reader, name, entry| {
            let fields = entry.fields();
            let context = format!("group {:?}", truncate_for_message(&name));
            let roles = reader.read_references(
                entry,
                ("roles", "rolename"),
                |reader, role| reader.imported_role_names.contains(role),
                &context,
            );
            let users = reader.read_references(
                entry,
                ("clients", "username"),
                |reader, user| reader.listed_users.contains(user),
                &context,
            );
            for (user, priority) in users {
                reader.memberships.entry(user).or_default().push((Arc::clone(&name), priority));
            }
            let details = GroupDetails {
                text_name: read_text_field(fields, "textname"),
                text_description: read_text_field(fields, "textdescription"),
                roles: Some(List { members: roles, is_malformed: false }),
                users: None,
            };
            commands.push(Command::CreateGroup(name, Box::new(details)));
        });
    }

    fn read_users(&mut self, file: &Object<'_>, commands: &mut Vec<Command>) {
        self.imported_user_names = self.read_named_entries(file, ("clients", "username"), |reader, name, entry| {
            let fields = entry.fields();
            let context = format!("user {:?}", truncate_for_message(&name));
            let roles = reader.read_references(
                entry,
                ("roles", "rolename"),
                |reader, role| reader.imported_role_names.contains(role),
                &context,
            );
            reader.note_unlisted_groups(&name, entry, &context);
            let password = read_password_hash(fields);
            if password.is_none() {
                reader.add_note(format!("{context} has no password and cannot log in until one is set"));
            }
            let (disabled, expires) = reader.read_disabled_and_expiry(fields, &context);
            let details = UserDetails {
                password,
                client_id: Some(read_text_field(fields, "clientid").filter(|id| !id.is_empty())),
                text_name: read_text_field(fields, "textname"),
                text_description: read_text_field(fields, "textdescription"),
                disabled: Some(disabled),
                expires: Some(expires),
                roles: Some(List { members: roles, is_malformed: false }),
                groups: reader.memberships.remove(&name).map(|members| List { members, is_malformed: false }),
            };
            commands.push(Command::CreateUser(name, Box::new(details)));
        });
    }

    /// Notes each group that a user's entry names, but whose `clients` list lacks the user. As in mosquitto, only that
    /// list defines membership.
    fn note_unlisted_groups(&mut self, name: &str, user: &Object<'_>, context: &str) {
        let joined: BTreeSet<_> =
            self.memberships.get(name).into_iter().flatten().map(|(group, _)| Arc::clone(group)).collect();
        user.for_each_in("groups", |group| {
            if group.fields().text("groupname").is_none_or(|group| !joined.contains(group)) {
                self.add_note(format!("{context}: groups: {group} is ignored: list the user in the group's clients"));
            }
        });
    }

    /// Reads whether a user is disabled, and its expiry time.
    fn read_disabled_and_expiry(&mut self, fields: Fields<'_>, context: &str) -> (bool, Option<Wall>) {
        let is_set = |field| fields.flag(field) == Some(true);
        match crate::request::read_expiry_time(fields) {
            Ok(Some(Some(end))) => (is_set("disabled") && !is_set("disabled_by_end"), Some(end)),
            Ok(_) => (is_set("disabled"), None),
            Err(refusal) => {
                self.add_note(format!("{context} is disabled: {refusal}"));
                (true, None)
            }
        }
    }
}

fn read_password_hash(fields: Fields<'_>) -> Option<PasswordHash> {
    if let Some(encoded) = fields.text("encoded_password") {
        return Some(PasswordHash(encoded.into()));
    }
    let (hash, salt) = (fields.text("password")?, fields.text("salt")?);
    let iterations = fields.number("iterations").filter(|iterations| *iterations > 0)?;
    Some(PasswordHash(format!("$7${iterations}${salt}${hash}").into()))
}
