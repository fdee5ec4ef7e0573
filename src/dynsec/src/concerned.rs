//! Whom changes concern: those whose password, binding or roles are not what they were.

use crate::model::Id;
use crate::state::State;
use nightjar_base::Wall;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Whose connections are to be looked at after a change.
///
/// A role may have a hundred thousand holders, so they are not listed here one by one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Concerned {
    /// Users that have changed themselves.
    pub(crate) users: BTreeSet<Arc<str>>,
    /// Users whose rights have to be looked up again, and of whom nobody is disconnected who may still come in.
    pub(crate) renewed: BTreeSet<Arc<str>>,
    /// Roles and groups that have changed; with a role the groups that have it.
    pub(crate) changed: BTreeSet<Id>,
    /// Those who had what was deleted.
    pub(crate) former: Vec<Arc<BTreeSet<Arc<str>>>>,
    /// Connections without a user name.
    pub(crate) anonymous: bool,
    /// The rights of all have to be looked up again, and nobody is disconnected who may still come in.
    pub(crate) everyone: bool,
}

impl Concerned {
    /// All, of whom only those are disconnected who may not come in any more.
    #[must_use]
    pub fn everyone() -> Self {
        Self { everyone: true, ..Self::default() }
    }

    /// Those whose end lies between two times: to them that is a change like any other.
    #[must_use]
    pub fn by_time(state: &State, one: Wall, other: Wall) -> Self {
        Self { renewed: state.ending(one.min(other), one.max(other)).cloned().collect(), ..Self::default() }
    }

    /// Whether it concerns nobody.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the rights of this user have to be looked up again, even if its connections are not to [end](Self::ends).
    #[must_use]
    pub fn renews(&self, user: Option<&str>) -> bool {
        self.everyone || user.is_some_and(|user| self.renewed.contains(user))
    }

    /// Adds those of another change.
    pub fn merge(&mut self, other: Self) {
        self.users.extend(other.users);
        self.renewed.extend(other.renewed);
        self.changed.extend(other.changed);
        self.former.extend(other.former);
        self.anonymous |= other.anonymous;
        self.everyone |= other.everyone;
    }

    /// The users, if these are all that it concerns, and no more than `most`.
    #[must_use]
    pub fn users(&self, state: &State, most: usize) -> Option<BTreeSet<Arc<str>>> {
        let count = self.users.len()
            + self.renewed.len()
            + self.changed.iter().map(|id| state.holder_count(*id)).sum::<usize>()
            + self.former.iter().map(|users| users.len()).sum::<usize>();
        if self.everyone || self.concerns_anonymous(state) || count > most {
            return None;
        }
        let holders = self.changed.iter().flat_map(|id| state.holders(*id));
        let former = self.former.iter().flat_map(|users| users.iter());
        Some(self.users.iter().chain(&self.renewed).chain(holders).chain(former).cloned().collect())
    }

    /// Whether the connections of this user, or those without a user name, are to end.
    #[must_use]
    pub fn ends(&self, state: &State, user: Option<&str>) -> bool {
        let Some(name) = user else { return self.concerns_anonymous(state) };
        if self.users.contains(name) || self.former.iter().any(|users| users.contains(name)) {
            return true;
        }
        let Some(user) = state.user(name).filter(|_| !self.changed.is_empty()) else { return false };
        user.roles.iter().chain(&user.groups).any(|held| self.changed.contains(&held.id))
    }

    fn concerns_anonymous(&self, state: &State) -> bool {
        let group = state.settings().anonymous_group;
        self.anonymous || group.is_some_and(|id| self.changed.contains(&id))
    }
}
