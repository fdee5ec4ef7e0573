//! Writes mosquitto's `dynamic-security.json`. Where mosquitto cannot express a setting, the exported file is more
//! restrictive if possible, and a note describes the difference.

use crate::import::{FileNotes, covers_reserved_in_v20, has_placeholder};
use crate::model::{Acl, Group, NO_PRIORITY, PasswordHash, Role, User};
use crate::state::{NamesById, State};
use crate::view::{GroupView, Member, RoleView, sorted_members};
use nightjar_base::Wall;
use nightjar_mqtt::topic::levels;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The base64 length of a 12-byte salt, the only size that mosquitto 2.0 accepts.
const V20_SALT_CHARS: usize = 16;

/// The mosquitto version for which a file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edition {
    /// Mosquitto 2.0.
    V20,
    /// Mosquitto 2.1.
    V21,
}

/// A consistent snapshot of all users, groups and roles.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "MosquittoFile"))]
pub struct File {
    /// The group of clients without a user name, if there is one.
    #[serde(rename = "anonymousGroup", skip_serializing_if = "Option::is_none")]
    anonymous_group: Option<Arc<str>>,
    /// The number of commands that have changed something. Omitted for mosquitto 2.0.
    #[serde(rename = "changeIndex", skip_serializing_if = "Option::is_none")]
    changes: Option<u64>,
    /// The users.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<Entry>"))]
    clients: Users,
    /// The default access for each ACL type, which applies if no rule matches.
    #[serde(rename = "defaultACLAccess")]
    defaults: BTreeMap<&'static str, bool>,
    /// The groups.
    groups: Vec<GroupView>,
    /// The roles.
    roles: Vec<RoleView>,
}

/// The users of a file. Each is converted to an entry only during serialization, to save memory.
#[derive(Debug)]
struct Users {
    users: Vec<Arc<User>>,
    group_and_role_names: Arc<NamesById>,
    edition: Edition,
    now: Wall,
}

/// A user in the file, with the hash of its password if it has one.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "MosquittoUser"))]
struct Entry<'u> {
    /// The user name.
    username: &'u str,
    /// A display name.
    #[serde(skip_serializing_if = "Option::is_none")]
    textname: Option<&'u str>,
    /// A description.
    #[serde(skip_serializing_if = "Option::is_none")]
    textdescription: Option<&'u str>,
    /// The only client identifier that the user may use, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    clientid: Option<&'u str>,
    /// Present and `true` if the user is disabled or has expired.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disabled: bool,
    /// Present and `true` if `disabled` is set only because the user has expired. Mosquitto does not support expiry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disabled_by_end: bool,
    /// When the user expires, if ever.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    /// The user's own roles.
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<crate::view::schema::HeldRole>"))]
    roles: Vec<Member>,
    #[serde(flatten)]
    password: Option<FilePassword<'u>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(untagged)]
enum FilePassword<'u> {
    Old {
        /// The PBKDF2 hash, as base64.
        password: &'u str,
        /// The salt, as base64.
        salt: &'u str,
        /// The number of PBKDF2 iterations.
        iterations: u64,
    },
    New {
        /// The hash with its algorithm and salt, as mosquitto 2.1 writes it.
        encoded_password: &'u str,
    },
}

impl<'u> FilePassword<'u> {
    /// The user's password in the format of `edition`; `None` if there is none, or if that version cannot read its
    /// hash.
    fn from_user(user: &'u User, edition: Edition) -> Option<Self> {
        let PasswordHash(hash) = user.password.as_ref()?;
        match (edition, &hash.split('$').collect::<Vec<_>>()[..]) {
            (Edition::V21, _) => Some(Self::New { encoded_password: hash }),
            (Edition::V20, &["", "7", iterations, salt, password]) if salt.len() == V20_SALT_CHARS => {
                Some(Self::Old { password, salt, iterations: iterations.parse().ok()? })
            }
            (Edition::V20, _) => None,
        }
    }
}

impl Serialize for Users {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.users.iter().map(|user| {
            let has_ended = user.expires.is_some_and(|end| end <= self.now);
            Entry {
                username: &user.name,
                textname: user.texts.name.as_deref(),
                textdescription: user.texts.description.as_deref(),
                clientid: user.client_id.as_deref(),
                disabled: user.disabled || has_ended,
                disabled_by_end: has_ended && !user.disabled,
                expires: user.expires.map(Wall::to_date_time),
                roles: sorted_members("rolename", &user.roles, &self.group_and_role_names),
                password: FilePassword::from_user(user, self.edition),
            }
        }))
    }
}

impl Users {
    /// Adds one note for each difference in mosquitto's behaviour, listing the affected users.
    fn note_differences(&self, notes: &mut FileNotes) {
        let mut note = |what: &str, concerns: &dyn Fn(&User) -> bool| {
            let users = self.users.iter().filter(|user| concerns(user));
            let names = users.fold(String::new(), |names, user| names + &format!(" {:?}", user.name));
            if !names.is_empty() {
                notes.add(format!("{what}:{names}"));
            }
        };
        note("mosquitto does not support expiry, and will accept these users after they expire", &|user| {
            !user.disabled && user.expires.is_some_and(|end| self.now < end)
        });
        match self.edition {
            Edition::V21 => {
                note("the password hashes of these users require mosquitto 2.1 with argon2 support", &|user| {
                    user.password.as_ref().is_some_and(|PasswordHash(hash)| hash.starts_with("$argon2id$"))
                })
            }
            Edition::V20 => {
                note("these users need a new password, since mosquitto 2.0 cannot read their hashes", &|user| {
                    user.password.is_some() && FilePassword::from_user(user, Edition::V20).is_none()
                })
            }
        }
    }
}

impl State {
    /// Exports the state as a file for mosquitto, with notes on everything that behaves differently in mosquitto.
    #[must_use]
    pub fn to_file(&self, edition: Edition, now: Wall) -> (File, FileNotes) {
        let mut notes = FileNotes::default();
        let clients = Users {
            users: self.users().cloned().collect(),
            group_and_role_names: Arc::clone(&self.group_and_role_names),
            edition,
            now,
        };
        clients.note_differences(&mut notes);
        let role = |role: &Arc<Role>| match edition {
            Edition::V20 => role_for_v20(role, &mut notes),
            Edition::V21 => RoleView::of(role),
        };
        let mut defaults = self.settings.defaults;
        let file = File {
            anonymous_group: self.anonymous_group().map(|group| Arc::clone(&group.name)),
            changes: (edition == Edition::V21).then_some(self.settings.changes),
            clients,
            defaults: defaults.named_flags().into_iter().map(|(name, allow)| (name, *allow)).collect(),
            groups: self.groups().map(|group| self.exported_group_view(group)).collect(),
            roles: self.roles().map(role).collect(),
        };
        (file, notes)
    }

    fn exported_group_view(&self, group: &Group) -> GroupView {
        self.group_view_with_priorities(group, |name| {
            let held = self.user(name).and_then(|user| user.groups.iter().find(|held| held.id == group.id));
            held.map_or(NO_PRIORITY, |held| held.priority)
        })
    }
}

/// Converts a role for mosquitto 2.0, which matches filters differently.
fn role_for_v20(role: &Role, notes: &mut FileNotes) -> RoleView {
    let mut note = |text: String| notes.add(format!("role {:?}: {text}", role.name));
    if !role.allows_wildcards {
        note("mosquitto 2.0 does not support allowwildcardsubs and allows wildcard subscriptions".to_owned());
    }
    let mut acls = Vec::with_capacity(role.acls.len());
    for acl in &role.acls {
        let mut acl = acl.clone();
        if has_placeholder(&acl) && acl.allow {
            note(format!("{acl} will not match the intended topics: mosquitto 2.0 matches %c and %u literally"));
        } else if has_placeholder(&acl) {
            let any = levels(&acl.topic).map(|level| if matches!(level, "%c" | "%u") { "+" } else { level });
            let topic: Arc<str> = any.collect::<Vec<_>>().join("/").into();
            note(format!("{acl} is written as {topic}: mosquitto 2.0 matches %c and %u literally"));
            acl = Acl { topic, ..acl };
        } else if covers_reserved_in_v20(&acl) {
            note(format!("{acl} also matches $SYS, $CONTROL and $share in mosquitto 2.0"));
        }
        acls.push(acl);
    }
    let mut view = RoleView::of(&Role { acls: Role::sort_and_dedup_acls(acls), ..role.clone() });
    view.allowwildcardsubs = None;
    view
}
