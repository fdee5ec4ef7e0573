//! Finds ACLs that have no effect because an earlier ACL always matches first.
//!
//! Log entries cannot be applied during the search, so it examines a bounded number of users and ACLs.

use crate::access::{Act, covers};
use crate::effect::Effect;
use crate::model::{Acl, Group, HIGHEST_PRIORITY, Id, Role, User};
use crate::state::State;
use nightjar_mqtt::topic::{has_wildcard, levels};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// The maximum number of role holders or group members to examine.
const MAX_EXAMINED_USERS: usize = 10_000;
/// The maximum number of distinct role lists to examine for one group.
const MAX_EXAMINED_ROLE_LISTS: usize = 16;
/// The maximum number of ACLs in one role list to compare with each other.
const MAX_EXAMINED_ACLS: usize = 500;

const ROLE_ORDER_HINT: &str =
    "a user's own roles are checked before those of its groups, each by priority and then by name";

impl Acl {
    /// Whether this ACL matches every request that `other` matches.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.kind.act() == other.kind.act()
            && match self.kind.is_literal() {
                true => self.topic == other.topic && (other.kind.is_literal() || !has_wildcard(&other.topic)),
                false => covers(&self.topic, &other.topic),
            }
    }

    /// Whether this ACL allows some of what `other` denies.
    fn partly_overrides(&self, other: &Self) -> bool {
        self.allow && !other.allow && self.kind.act() == other.kind.act() && filters_overlap(&self.topic, &other.topic)
    }
}

/// Whether some topic matches both filters, for some values of the `%c` and `%u` placeholders.
pub(crate) fn filters_overlap(one: &str, other: &str) -> bool {
    if one.starts_with('$') != other.starts_with('$') {
        return false;
    }
    let is_variable = |level| matches!(level, "+" | "%u" | "%c");
    let (mut one, mut other) = (levels(one), levels(other));
    loop {
        match (one.next(), other.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(one), Some(other)) if one == other || is_variable(one) || is_variable(other) => {}
            _ => return false,
        }
    }
}

/// Describes the first ACL that an earlier role overrides. `only` limits the search to the ACLs of these roles.
pub(crate) fn describe_overridden_acl(roles: &[Arc<Role>], only: Option<&[Id]>) -> Option<String> {
    let acls = roles.iter().flat_map(|role| role.acls.iter().map(move |acl| (role, acl)));
    let acls: Vec<_> = acls.take(MAX_EXAMINED_ACLS).collect();
    acls.iter().filter(|(role, _)| only.is_none_or(|only| only.contains(&role.id))).find_map(|(role, acl)| {
        let (earlier, first) = acls.iter().find(|(_, other)| other.covers(acl))?;
        (earlier.id != role.id && first.allow != acl.allow).then(|| {
            let (role, earlier) = (&role.name, &earlier.name);
            format!(
                "`{acl}` of role {role} has no effect: `{first}` of role {earlier} matches first; {ROLE_ORDER_HINT}"
            )
        })
    })
}

impl State {
    /// Up to [`MAX_EXAMINED_USERS`] users that have this role directly, or are in this group.
    pub(crate) fn sample_holders(&self, id: Id) -> impl Iterator<Item = &User> {
        self.holders(id).take(MAX_EXAMINED_USERS).filter_map(|name| self.user(name)).map(|user| &**user)
    }

    /// A bounded selection of the users that have a role, directly or through a group.
    pub fn users_with_role<'s>(&'s self, role: &'s Role) -> impl Iterator<Item = &'s User> {
        let groups = self.groups.values().filter(|group| group.roles.iter().any(|held| held.id == role.id));
        self.sample_holders(role.id).chain(groups.flat_map(|group| self.sample_holders(group.id)))
    }

    /// Describes an ACL of `role` that another role overrides, in the group or for one of its members.
    pub(crate) fn describe_override_in_group(&self, group: &Group, role: &Role) -> Option<String> {
        let (only, mut seen) = ([role.id], HashSet::new());
        describe_overridden_acl(&self.group_roles(group), Some(&only)).or_else(|| {
            self.sample_holders(group.id)
                .map(|user| (user, self.all_roles_of(user)))
                .filter(|(_, roles)| seen.insert(roles.iter().map(|role| role.id).collect::<Vec<_>>()))
                .take(MAX_EXAMINED_ROLE_LISTS)
                .find_map(|(user, roles)| {
                    Some(format!("for user {}, {}", user.name, describe_overridden_acl(&roles, Some(&only))?))
                })
        })
    }

    /// Reports the ACLs that are evaluated before a new ACL and override it.
    pub(crate) fn explain_shadowing(&self, role: &Role, acl: &Acl, effect: &mut Effect) {
        let Some(at) = role.find_acl_index(acl.kind, &acl.topic) else { return };
        let (earlier, name) = (&role.acls[..at], &role.name);
        if let Some(first) = earlier.iter().find(|other| other.covers(acl)) {
            let fix = if first.allow == acl.allow {
                " and already gives the same result".to_owned()
            } else if first.kind != acl.kind || first.priority >= HIGHEST_PRIORITY {
                "; no priority overrides that ACL, so remove it".to_owned()
            } else {
                format!("; remove the new ACL (`role remove-acl`) and add it with --priority {}", first.priority + 1)
            };
            effect.no_effect = Some(format!("the ACL is stored, but `{first}` of role {name} matches first{fix}"));
            return;
        }
        if let Some(first) = earlier.iter().find(|other| other.partly_overrides(acl)) {
            effect.warnings.push(format!("`{first}` matches first and still allows part of {}", acl.topic));
        }
        if acl.allow && acl.kind.act() == Act::Subscribe && !role.allows_wildcards && has_wildcard(&acl.topic) {
            effect.warnings.push(format!("role {name} denies all wildcard subscriptions (allowwildcardsubs is false)"));
        }
        effect.warnings.extend(self.describe_override_for_holder(role, acl));
    }

    /// Names a holder of `role` for whom another role overrides `acl`.
    fn describe_override_for_holder(&self, role: &Role, acl: &Acl) -> Option<String> {
        let groups = self.groups.values().filter(|group| group.roles.iter().any(|held| held.id == role.id));
        let users = self.users_with_role(role).map(|user| ("user", &user.name, self.all_roles_of(user)));
        let holders = groups.map(|group| ("group", &group.name, self.group_roles(group))).chain(users);
        let mut holders = holders.take(MAX_EXAMINED_USERS).peekable();
        if holders.peek().is_none() && !acl.allow {
            return Some(format!("no user or group has role {} yet", role.name));
        }
        let mut first_match = HashMap::new();
        holders.find_map(|(kind, holder, roles)| {
            let (earlier, first) = roles.iter().take_while(|other| other.id != role.id).find_map(|other| {
                let search = || other.acls.iter().position(|first| first.covers(acl) || first.partly_overrides(acl));
                Some((&other.name, &other.acls[(*first_match.entry(other.id).or_insert_with(search))?]))
            })?;
            let extent = if first.covers(acl) { "has no effect" } else { "applies only in part" };
            (first.allow != acl.allow).then(|| {
                format!(
                    "the ACL {extent} for {kind} {holder}: `{first}` of role {earlier} matches first; {ROLE_ORDER_HINT}"
                )
            })
        })
    }
}
