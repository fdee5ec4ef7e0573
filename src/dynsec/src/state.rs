//! The in-memory state: users, groups and roles, with indexes for fast lookups.

use crate::model::{Group, Held, Id, PasswordHash, Role, Row, Settings, User};
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

/// The ID of the row that holds the settings.
const SETTINGS_ROW_ID: Id = 0;

/// The names of groups and roles, by ID.
pub(crate) type NamesById = HashMap<Id, Arc<str>>;

/// Users, groups and roles.
#[derive(Default)]
pub struct State {
    pub(crate) settings: Settings,
    pub(crate) users: BTreeMap<Arc<str>, Arc<User>>,
    pub(crate) groups: BTreeMap<Arc<str>, Arc<Group>>,
    pub(crate) roles: BTreeMap<Arc<str>, Arc<Role>>,
    /// The names of groups and roles by ID, shared with responses that are still being serialized.
    pub(crate) group_and_role_names: Arc<NamesById>,
    /// For each role, the users that have it directly. For each group, its members.
    holders_by_id: HashMap<Id, BTreeSet<Arc<str>>>,
    /// The users that have an expiry time, ordered by it.
    users_by_expiry: BTreeSet<(Wall, Arc<str>)>,
    /// Deleted users that may still have sessions.
    removed_users: BTreeSet<(Arc<str>, Id)>,
    /// Rows that are not yet written to the database; `None` for a row to delete.
    dirty_rows: BTreeMap<Id, Option<Row>>,
}

/// Prints only the numbers of users, groups and roles, because there may be very many users.
impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (users, groups, roles) = (self.users.len(), self.groups.len(), self.roles.len());
        f.debug_struct("State").field("users", &users).field("groups", &groups).field("roles", &roles).finish()
    }
}

/// The settings that determine whether a user may log in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The password hash. Without one, every password is wrong.
    pub password: Option<PasswordHash>,
    /// The only client identifier that the user may use, if any.
    pub client_id: Option<Arc<str>>,
    /// Whether the user is disabled.
    pub disabled: bool,
    /// The user's expiry time, if any.
    pub expires: Option<Wall>,
}

/// Why a user may not connect and has no rights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeptOut {
    /// The user is disabled.
    #[error("the user is disabled")]
    Disabled,
    /// The user expired at this time.
    #[error("the user expired at {}", .0.to_date_time())]
    Ended(Wall),
    /// The user is bound to a different client identifier.
    #[error("the user is bound to a different client ID")]
    Bound,
    /// A user with this name was deleted, and its sessions are still being removed.
    #[error("a user with this name was just deleted, and its sessions are still being removed")]
    BeingRemoved,
}

impl State {
    /// The global settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// All users, in the order of their names.
    pub fn users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// The users whose names sort after `name`, in order.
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

    /// The user's login settings; `None` if the user does not exist or dynamic security is disabled.
    #[must_use]
    pub fn login(&self, name: &str) -> Option<Login> {
        let user = self.users.get(name).filter(|_| self.settings.is_on)?;
        let (password, client_id) = (user.password.clone(), user.client_id.clone());
        Some(Login { password, client_id, disabled: user.disabled, expires: user.expires })
    }

    /// The reason why this user may not connect at `now` with this client identifier, if any. Applies to every
    /// authentication method.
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

    /// The users whose expiry time is in the interval `(after, until]`.
    pub(crate) fn users_expiring_between(&self, after: Wall, until: Wall) -> impl Iterator<Item = &Arc<str>> {
        let first = (Wall(after.0.saturating_add(1)), Arc::from(""));
        self.users_by_expiry.range(first..).take_while(move |(end, _)| *end <= until).map(|(_, name)| name)
    }

    /// The names and IDs of the deleted users that may still have sessions.
    pub fn removed(&self) -> impl Iterator<Item = &(Arc<str>, Id)> {
        self.removed_users.iter()
    }

    /// Whether a user with this name was deleted and may still have sessions.
    #[must_use]
    pub fn is_being_removed(&self, name: &str) -> bool {
        let first = || self.removed_users.range((Arc::from(name), 0)..).next();
        !self.removed_users.is_empty() && first().is_some_and(|(removed, _)| **removed == *name)
    }

    /// The roles in `held` that still exist, with their priorities, in evaluation order.
    pub(crate) fn resolve_roles(&self, held: &[Held]) -> Vec<(&Arc<Role>, i32)> {
        let mut found: Vec<_> = held
            .iter()
            .filter_map(|entry| Some((self.roles.get(self.group_and_role_names.get(&entry.id)?)?, entry.priority)))
            .collect();
        found.sort_unstable_by_key(|(role, priority)| (Reverse(*priority), &role.name));
        found
    }

    /// The groups in `held` that still exist, with their priorities, in evaluation order.
    pub(crate) fn resolve_groups(&self, held: &[Held]) -> Vec<(&Arc<Group>, i32)> {
        let mut found: Vec<_> = held
            .iter()
            .filter_map(|entry| Some((self.groups.get(self.group_and_role_names.get(&entry.id)?)?, entry.priority)))
            .collect();
        found.sort_unstable_by_key(|(group, priority)| (Reverse(*priority), &group.name));
        found
    }

    /// The group of connections without a user name.
    pub(crate) fn anonymous_group(&self) -> Option<&Arc<Group>> {
        self.groups.get(self.group_and_role_names.get(&self.settings.anonymous_group?)?)
    }

    /// The users that have this role directly, or are in this group.
    pub(crate) fn holders(&self, id: Id) -> impl Iterator<Item = &Arc<str>> {
        self.holders_by_id.get(&id).into_iter().flatten()
    }

    pub(crate) fn holder_count(&self, id: Id) -> usize {
        self.holders_by_id.get(&id).map_or(0, BTreeSet::len)
    }

    /// Whether a group or role with this ID exists.
    pub(crate) fn group_or_role_exists(&self, id: Id) -> bool {
        self.group_and_role_names.contains_key(&id)
    }

    pub(crate) fn allocate_id(&mut self) -> Id {
        self.settings.last_id += 1;
        self.settings.last_id
    }

    /// Inserts a user, replacing any user with the same name.
    pub(crate) fn put_user(&mut self, user: User) {
        let user = Arc::new(user);
        let before = self.users.insert(Arc::clone(&user.name), Arc::clone(&user));
        self.update_indexes(before.as_deref(), Some(&user));
        self.dirty_rows.insert(user.id, Some(Row::User(user)));
    }

    pub(crate) fn remove_user(&mut self, name: &str) -> bool {
        let Some(user) = self.users.remove(name) else { return false };
        self.update_indexes(Some(&user), None);
        self.dirty_rows.insert(user.id, None);
        self.reserve_removed_name(user.id, &user.name);
        true
    }

    /// Reserves the name of a deleted user, so that a new user of that name cannot take over its sessions. Does nothing
    /// while dynamic security is disabled, because its users then own no sessions.
    pub(crate) fn reserve_removed_name(&mut self, id: Id, name: &Arc<str>) {
        if self.settings.is_on {
            self.removed_users.insert((Arc::clone(name), id));
            self.dirty_rows.insert(id, Some(Row::Removed(Arc::clone(name))));
        }
    }

    /// Releases the name of a deleted user whose sessions have ended.
    pub(crate) fn release_removed_name(&mut self, user: &(Arc<str>, Id)) {
        if self.removed_users.remove(user) {
            self.dirty_rows.insert(user.1, None);
        }
    }

    /// Updates the `holders_by_id` and `users_by_expiry` indexes for a changed user.
    fn update_indexes(&mut self, before: Option<&User>, after: Option<&User>) {
        let end = |user: Option<&User>| user.and_then(|user| Some((user.expires?, Arc::clone(&user.name))));
        if let Some(old) = end(before) {
            self.users_by_expiry.remove(&old);
        }
        self.users_by_expiry.extend(end(after));
        let held = |user: Option<&User>| -> BTreeSet<Id> {
            user.into_iter().flat_map(|user| user.roles.iter().chain(&user.groups)).map(|held| held.id).collect()
        };
        let (old, new) = (held(before), held(after));
        for id in old.difference(&new) {
            if let (Some(users), Some(user)) = (self.holders_by_id.get_mut(id), before) {
                users.remove(&user.name);
            }
        }
        for id in new.difference(&old) {
            if let Some(user) = after {
                self.holders_by_id.entry(*id).or_default().insert(Arc::clone(&user.name));
            }
        }
    }

    /// Inserts a group, replacing any group with the same name.
    pub(crate) fn put_group(&mut self, group: Group) {
        let group = Arc::new(group);
        Arc::make_mut(&mut self.group_and_role_names).insert(group.id, Arc::clone(&group.name));
        self.dirty_rows.insert(group.id, Some(Row::Group(Arc::clone(&group))));
        self.groups.insert(Arc::clone(&group.name), group);
    }

    /// Inserts a role, replacing any role with the same name.
    pub(crate) fn put_role(&mut self, role: Role) {
        let role = Arc::new(role);
        Arc::make_mut(&mut self.group_and_role_names).insert(role.id, Arc::clone(&role.name));
        self.dirty_rows.insert(role.id, Some(Row::Role(Arc::clone(&role))));
        self.roles.insert(Arc::clone(&role.name), role);
    }

    /// Removes a group or role from the indexes, and returns the users that held it. Those users keep the dangling ID,
    /// because rewriting each of their database rows would be slow.
    pub(crate) fn remove_group_or_role(&mut self, id: Id) -> BTreeSet<Arc<str>> {
        Arc::make_mut(&mut self.group_and_role_names).remove(&id);
        self.dirty_rows.insert(id, None);
        self.holders_by_id.remove(&id).unwrap_or_default()
    }

    pub(crate) fn mark_settings_changed(&mut self) {
        self.dirty_rows.insert(SETTINGS_ROW_ID, Some(Row::Settings(self.settings.clone())));
    }

    /// Removes all users, groups and roles.
    pub(crate) fn clear(&mut self) {
        let users = std::mem::take(&mut self.users).into_values().map(|user| user.id);
        let groups = std::mem::take(&mut self.groups).into_values().map(|group| group.id);
        let roles = std::mem::take(&mut self.roles).into_values().map(|role| role.id);
        self.dirty_rows.extend(users.chain(groups).chain(roles).map(|id| (id, None)));
        (self.group_and_role_names, self.holders_by_id, self.users_by_expiry) = Default::default();
        self.settings.anonymous_group = None;
    }

    /// The number of rows that are not yet written to the database.
    pub(crate) fn dirty_row_count(&self) -> usize {
        self.dirty_rows.len()
    }

    pub(crate) fn take_dirty_rows(&mut self) -> Vec<(Id, Option<Row>)> {
        std::mem::take(&mut self.dirty_rows).into_iter().collect()
    }

    /// Loads a row from the database. Returns false if its ID is wrong or another row has the same name.
    pub(crate) fn restore_row(&mut self, id: Id, row: Row) -> bool {
        match row {
            Row::Settings(settings) => {
                self.settings = settings;
                id == SETTINGS_ROW_ID
            }
            Row::User(user) => {
                self.update_indexes(None, Some(&user));
                user.id == id && self.users.insert(Arc::clone(&user.name), user).is_none()
            }
            Row::Group(group) => {
                Arc::make_mut(&mut self.group_and_role_names).insert(id, Arc::clone(&group.name));
                group.id == id && self.groups.insert(Arc::clone(&group.name), group).is_none()
            }
            Row::Role(role) => {
                Arc::make_mut(&mut self.group_and_role_names).insert(id, Arc::clone(&role.name));
                role.id == id && self.roles.insert(Arc::clone(&role.name), role).is_none()
            }
            Row::Removed(name) => self.removed_users.insert((name, id)),
        }
    }
}
