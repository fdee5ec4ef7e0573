//! Tracks the clients that changes affect: those whose password, client ID binding or roles have changed.

use crate::model::Id;
use crate::state::State;
use nightjar_base::Wall;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The clients whose connections must be rechecked after a change to users, groups or roles.
///
/// A role may have 100,000 holders, so this type records the changed role instead of listing its holders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Concerned {
    /// Users whose own settings have changed.
    pub(crate) changed_users: BTreeSet<Arc<str>>,
    /// Users whose rights must be looked up again. Their clients stay connected if they may still log in.
    pub(crate) users_to_refresh: BTreeSet<Arc<str>>,
    /// The changed roles and groups, including the groups that have a changed role.
    pub(crate) changed_roles_and_groups: BTreeSet<Id>,
    /// The former holders of each deleted role or group, and the users that [`Clear`](crate::Command::Clear) deleted.
    pub(crate) former_holders: Vec<Arc<BTreeSet<Arc<str>>>>,
    /// Whether connections without a user name are affected.
    pub(crate) affects_anonymous: bool,
    /// Whether every client's rights must be looked up again. Clients stay connected if they may still log in.
    pub(crate) affects_everyone: bool,
}

impl Concerned {
    /// Creates a set of all clients. Their rights are refreshed, and only clients that may no longer log in are
    /// disconnected.
    #[must_use]
    pub fn everyone() -> Self {
        Self { affects_everyone: true, ..Self::default() }
    }

    /// Creates the set of users whose expiry time lies between `one` and `other`, which may be in either order.
    #[must_use]
    pub fn by_time(state: &State, one: Wall, other: Wall) -> Self {
        Self {
            users_to_refresh: state.users_expiring_between(one.min(other), one.max(other)).cloned().collect(),
            ..Self::default()
        }
    }

    /// Whether no client is affected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether this user's rights must be looked up again, even if its connections need not [end](Self::ends).
    #[must_use]
    pub fn renews(&self, user: Option<&str>) -> bool {
        self.affects_everyone || user.is_some_and(|user| self.users_to_refresh.contains(user))
    }

    /// Adds the clients that another change affects.
    pub fn merge(&mut self, other: Self) {
        self.changed_users.extend(other.changed_users);
        self.users_to_refresh.extend(other.users_to_refresh);
        self.changed_roles_and_groups.extend(other.changed_roles_and_groups);
        self.former_holders.extend(other.former_holders);
        self.affects_anonymous |= other.affects_anonymous;
        self.affects_everyone |= other.affects_everyone;
    }

    /// Lists the affected users. Returns `None` if there are more than `most`, or if other clients are affected too.
    #[must_use]
    pub fn users(&self, state: &State, most: usize) -> Option<BTreeSet<Arc<str>>> {
        let count = self.changed_users.len()
            + self.users_to_refresh.len()
            + self.changed_roles_and_groups.iter().map(|id| state.holder_count(*id)).sum::<usize>()
            + self.former_holders.iter().map(|users| users.len()).sum::<usize>();
        if self.affects_everyone || self.concerns_anonymous(state) || count > most {
            return None;
        }
        let holders = self.changed_roles_and_groups.iter().flat_map(|id| state.holders(*id));
        let former_holders = self.former_holders.iter().flat_map(|users| users.iter());
        Some(
            self.changed_users
                .iter()
                .chain(&self.users_to_refresh)
                .chain(holders)
                .chain(former_holders)
                .cloned()
                .collect(),
        )
    }

    /// Whether the connections of this user must be closed. `None` selects the connections without a user name.
    #[must_use]
    pub fn ends(&self, state: &State, user: Option<&str>) -> bool {
        let Some(name) = user else { return self.concerns_anonymous(state) };
        if self.changed_users.contains(name) || self.former_holders.iter().any(|users| users.contains(name)) {
            return true;
        }
        let Some(user) = state.user(name).filter(|_| !self.changed_roles_and_groups.is_empty()) else { return false };
        user.roles.iter().chain(&user.groups).any(|held| self.changed_roles_and_groups.contains(&held.id))
    }

    fn concerns_anonymous(&self, state: &State) -> bool {
        let group = state.settings().anonymous_group;
        self.affects_anonymous || group.is_some_and(|id| self.changed_roles_and_groups.contains(&id))
    }
}
