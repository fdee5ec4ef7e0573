//! Everything that is known of users, groups and roles, with the indexes that make it cheap to ask.

use crate::model::{Group, Held, Id, PasswordHash, Role, Row, Settings, User};
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

/// The number of the row that holds the settings.
const SETTINGS: Id = 0;

/// The names of groups and roles.
pub(crate) type Names = HashMap<Id, Arc<str>>;

/// Users, groups and roles.
#[derive(Default)]
pub struct State {
    pub(crate) settings: Settings,
    pub(crate) users: BTreeMap<Arc<str>, Arc<User>>,
    pub(crate) groups: BTreeMap<Arc<str>, Arc<Group>>,
    pub(crate) roles: BTreeMap<Arc<str>, Arc<Role>>,
    /// Shared with answers that are being written.
    pub(crate) names: Arc<Names>,
    /// The users that have a role of their own, or are in a group.
    holders: HashMap<Id, BTreeSet<Arc<str>>>,
    /// The users that have an end, by that.
    ends: BTreeSet<(Wall, Arc<str>)>,
    /// Users that were removed, and may have sessions yet.
    removed: BTreeSet<(Arc<str>, Id)>,
    /// Rows that differ from the tables; `None` for those to delete.
    changed: BTreeMap<Id, Option<Row>>,
}

/// Shows numbers only, since there may be very many users.
impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (users, groups, roles) = (self.users.len(), self.groups.len(), self.roles.len());
        f.debug_struct("State").field("users", &users).field("groups", &groups).field("roles", &roles).finish()
    }
}

/// What decides whether a user may come in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The hash of the password. Without one, no password is right.
    pub password: Option<PasswordHash>,
    /// The only client identifier that it may use.
    pub client_id: Option<Arc<str>>,
    /// Whether it is kept out.
    pub disabled: bool,
    /// When it ends.
    pub expires: Option<Wall>,
}

/// Why a user has no rights, and may not come in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeptOut {
    /// It is disabled.
    #[error("the user is disabled")]
    Disabled,
    /// Its end has come.
    #[error("the user expired at {}", .0.to_date_time())]
    Ended(Wall),
    /// It may use another client identifier only.
    #[error("the user is bound to a different client ID")]
    Bound,
    /// A user of this name was removed a moment ago.
    #[error("a user with this name was just deleted, and its sessions are still being removed")]
    BeingRemoved,
}

impl State {
    /// What concerns everybody.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// All users, in the order of their names.
    pub fn users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// The users behind this one, in the order of their names.
    pub fn users_behind(&self, name: &str) -> impl Iterator<Item = &Arc<User>> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.users.range::<str, _>((Excluded(name), Unbounded)).map(|(_, user)| user)
    }

    /// All groups, in the order of their names.
    pub fn groups(&self) -> impl Iterator<Item = &Arc<Group>> {
        self.groups.values()
    }

    /// All roles, in the order of their names.
    pub fn roles(&self) -> impl Iterator<Item = &Arc<Role>> {
        self.roles.values()
    }

    /// How many users, groups and roles there are.
    #[must_use]
    pub fn counts(&self) -> (usize, usize, usize) {
        (self.users.len(), self.groups.len(), self.roles.len())
    }

    /// The user of this name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// What decides whether this user may come in; `None` if nothing is known of it here.
    #[must_use]
    pub fn login(&self, name: &str) -> Option<Login> {
        let user = self.users.get(name).filter(|_| self.settings.is_on)?;
        let (password, client_id) = (user.password.clone(), user.client_id.clone());
        Some(Login { password, client_id, disabled: user.disabled, expires: user.expires })
    }

    /// What keeps this user out at `now` with this client identifier, however it has shown who it is.
    #[must_use]
    pub fn keeps_out(&self, name: &str, client_id: &str, now: Wall) -> Option<KeptOut> {
        if !self.settings.is_on {
            return None;
        }
        if self.is_being_removed(name) {
            return Some(KeptOut::BeingRemoved);
        }
        let user = self.users.get(name)?;
        match user.expires {
            _ if user.disabled => Some(KeptOut::Disabled),
            Some(end) if end <= now => Some(KeptOut::Ended(end)),
            _ => user.client_id.as_ref().filter(|only| ***only != *client_id).map(|_| KeptOut::Bound),
        }
    }

    /// The users whose end lies behind `after`, and not behind `until`.
    pub(crate) fn ending(&self, after: Wall, until: Wall) -> impl Iterator<Item = &Arc<str>> {
        let first = (Wall(after.0.saturating_add(1)), Arc::from(""));
        self.ends.range(first..).take_while(move |(end, _)| *end <= until).map(|(_, name)| name)
    }

    /// The users that were removed and may have sessions yet, each with its number.
    pub fn removed(&self) -> impl Iterator<Item = &(Arc<str>, Id)> {
        self.removed.iter()
    }

    /// Whether a user of this name was removed, and may have sessions yet.
    #[must_use]
    pub fn is_being_removed(&self, name: &str) -> bool {
        let first = || self.removed.range((Arc::from(name), 0)..).next();
        !self.removed.is_empty() && first().is_some_and(|(removed, _)| **removed == *name)
    }

    /// The roles among `held` that there are, in the order in which they are asked, with their priorities.
    pub(crate) fn roles_of(&self, held: &[Held]) -> Vec<(&Arc<Role>, i32)> {
        let mut found: Vec<_> =
            held.iter().filter_map(|of| Some((self.roles.get(self.names.get(&of.id)?)?, of.priority))).collect();
        found.sort_unstable_by_key(|(role, priority)| (Reverse(*priority), &role.name));
        found
    }

    /// The same for groups.
    pub(crate) fn groups_of(&self, held: &[Held]) -> Vec<(&Arc<Group>, i32)> {
        let mut found: Vec<_> =
            held.iter().filter_map(|of| Some((self.groups.get(self.names.get(&of.id)?)?, of.priority))).collect();
        found.sort_unstable_by_key(|(group, priority)| (Reverse(*priority), &group.name));
        found
    }

    /// The group of connections without a user name.
    pub(crate) fn anonymous_group(&self) -> Option<&Arc<Group>> {
        self.groups.get(self.names.get(&self.settings.anonymous_group?)?)
    }

    /// The users that have this role of their own, or are in this group.
    pub(crate) fn holders(&self, id: Id) -> impl Iterator<Item = &Arc<str>> {
        self.holders.get(&id).into_iter().flatten()
    }

    pub(crate) fn holder_count(&self, id: Id) -> usize {
        self.holders.get(&id).map_or(0, BTreeSet::len)
    }

    /// Whether there is a group or role with this number.
    pub(crate) fn exists(&self, id: Id) -> bool {
        self.names.contains_key(&id)
    }

    pub(crate) fn next_id(&mut self) -> Id {
        self.settings.last_id += 1;
        self.settings.last_id
    }

    /// Puts a user in the place of the one of its name.
    pub(crate) fn put_user(&mut self, user: User) {
        let user = Arc::new(user);
        let before = self.users.insert(Arc::clone(&user.name), Arc::clone(&user));
        self.index(before.as_deref(), Some(&user));
        self.changed.insert(user.id, Some(Row::User(user)));
    }

    pub(crate) fn remove_user(&mut self, name: &str) -> bool {
        let Some(user) = self.users.remove(name) else { return false };
        self.index(Some(&user), None);
        self.changed.insert(user.id, None);
        self.note_removed(user.id, &user.name);
        true
    }

    /// Keeps the name of a removed user, so that the next one does not find its sessions. While users do not count, sessions are
    /// not theirs.
    pub(crate) fn note_removed(&mut self, id: Id, name: &Arc<str>) {
        if self.settings.is_on {
            self.removed.insert((Arc::clone(name), id));
            self.changed.insert(id, Some(Row::Removed(Arc::clone(name))));
        }
    }

    /// The sessions of a removed user have ended.
    pub(crate) fn forget_removed(&mut self, user: &(Arc<str>, Id)) {
        if self.removed.remove(user) {
            self.changed.insert(user.1, None);
        }
    }

    /// Corrects who holds what, and who ends when.
    fn index(&mut self, before: Option<&User>, after: Option<&User>) {
        let end = |user: Option<&User>| user.and_then(|user| Some((user.expires?, Arc::clone(&user.name))));
        if let Some(old) = end(before) {
            self.ends.remove(&old);
        }
        self.ends.extend(end(after));
        let held = |user: Option<&User>| -> BTreeSet<Id> {
            user.into_iter().flat_map(|user| user.roles.iter().chain(&user.groups)).map(|held| held.id).collect()
        };
        let (old, new) = (held(before), held(after));
        for id in old.difference(&new) {
            if let (Some(users), Some(user)) = (self.holders.get_mut(id), before) {
                users.remove(&user.name);
            }
        }
        for id in new.difference(&old) {
            if let Some(user) = after {
                self.holders.entry(*id).or_default().insert(Arc::clone(&user.name));
            }
        }
    }

    /// Puts a group in the place of the one of its name.
    pub(crate) fn put_group(&mut self, group: Group) {
        let group = Arc::new(group);
        Arc::make_mut(&mut self.names).insert(group.id, Arc::clone(&group.name));
        self.changed.insert(group.id, Some(Row::Group(Arc::clone(&group))));
        self.groups.insert(Arc::clone(&group.name), group);
    }

    /// Puts a role in the place of the one of its name.
    pub(crate) fn put_role(&mut self, role: Role) {
        let role = Arc::new(role);
        Arc::make_mut(&mut self.names).insert(role.id, Arc::clone(&role.name));
        self.changed.insert(role.id, Some(Row::Role(Arc::clone(&role))));
        self.roles.insert(Arc::clone(&role.name), role);
    }

    /// Forgets a group or role. Its holders keep the number, which means nothing any more: to write each of them anew
    /// would take long. Returns who they were.
    pub(crate) fn remove_id(&mut self, id: Id) -> BTreeSet<Arc<str>> {
        Arc::make_mut(&mut self.names).remove(&id);
        self.changed.insert(id, None);
        self.holders.remove(&id).unwrap_or_default()
    }

    pub(crate) fn note_settings(&mut self) {
        self.changed.insert(SETTINGS, Some(Row::Settings(self.settings.clone())));
    }

    /// Removes all users, groups and roles.
    pub(crate) fn clear(&mut self) {
        let users = std::mem::take(&mut self.users).into_values().map(|user| user.id);
        let groups = std::mem::take(&mut self.groups).into_values().map(|group| group.id);
        let roles = std::mem::take(&mut self.roles).into_values().map(|role| role.id);
        self.changed.extend(users.chain(groups).chain(roles).map(|id| (id, None)));
        (self.names, self.holders, self.ends) = Default::default();
        self.settings.anonymous_group = None;
    }

    /// How many rows differ from the tables.
    pub(crate) fn changed_count(&self) -> usize {
        self.changed.len()
    }

    pub(crate) fn take_changed(&mut self) -> Vec<(Id, Option<Row>)> {
        std::mem::take(&mut self.changed).into_iter().collect()
    }

    /// Takes in a row of the tables. False if another row has the same name.
    pub(crate) fn restore(&mut self, id: Id, row: Row) -> bool {
        match row {
            Row::Settings(settings) => {
                self.settings = settings;
                id == SETTINGS
            }
            Row::User(user) => {
                self.index(None, Some(&user));
                user.id == id && self.users.insert(Arc::clone(&user.name), user).is_none()
            }
            Row::Group(group) => {
                Arc::make_mut(&mut self.names).insert(id, Arc::clone(&group.name));
                group.id == id && self.groups.insert(Arc::clone(&group.name), group).is_none()
            }
            Row::Role(role) => {
                Arc::make_mut(&mut self.names).insert(id, Arc::clone(&role.name));
                role.id == id && self.roles.insert(Arc::clone(&role.name), role).is_none()
            }
            Row::Removed(name) => self.removed.insert((name, id)),
        }
    }
}
