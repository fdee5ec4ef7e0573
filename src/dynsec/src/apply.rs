//! Applies commands to the state. The result depends only on the log, so it is the same on every node.

use crate::access::Act;
use crate::answer::{Answers, Query, Told};
use crate::command::{
    AclSpec, Command, GroupDetails, List, Refusal, RoleDetails, UserDetails, apply_default_access_change,
};
use crate::concerned::Concerned;
use crate::endpoint::Endpoint;
use crate::model::{Acl, AclKind, Group, Held, Id, PasswordHash, Role, Texts, User};
use crate::state::State;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The result of a command: whether it changed anything, or why it was refused.
type CommandOutcome = Result<bool, Refusal>;
/// One result per command or query.
type Results<T> = Vec<Result<T, Refusal>>;

/// The name of the role that is created for the first administrator.
const ADMIN_ROLE_NAME: &str = "admin";

impl State {
    /// Applies the commands in order; each succeeds or fails independently. A query `(n, query)` is answered after the
    /// first `n` commands. Returns the commands' outcomes, the affected clients and the query results.
    pub(crate) fn apply_commands(
        &mut self,
        commands: Vec<Command>,
        queries: &[(usize, Query)],
    ) -> (Results<()>, Concerned, Results<Told>) {
        let (mut concerned, before) = (Concerned::default(), self.settings.clone());
        let (mut outcomes, mut answers) = (Vec::with_capacity(commands.len()), Answers::default());
        let (mut queries, mut cleared) = (queries.iter().peekable(), Vec::new());
        let (count, kept) = (commands.len(), self.kept_methods());
        for command in commands {
            while let Some((_, query)) = queries.next_if(|(position, _)| *position <= outcomes.len()) {
                answers.answer_query(self, query);
            }
            if command == Command::Clear && self.settings.is_on {
                cleared.extend(self.users().map(|user| (user.id, Arc::clone(&user.name))));
            }
            let outcome = self.apply_command(command, &mut concerned);
            if outcome == Err(Refusal::NOT_AUTHORIZED) {
                outcomes.resize(count, Err(Refusal::NOT_AUTHORIZED));
                answers.results.extend(queries.by_ref().map(|_| Err(Refusal::NOT_AUTHORIZED)));
                break;
            }
            self.settings.changes += u64::from(outcome == Ok(true));
            outcomes.push(outcome.map(drop));
        }
        cleared.retain(|(_, name)| !self.users.contains_key(name));
        cleared.iter().for_each(|(id, name)| self.reserve_removed_name(*id, name));
        // Creating or deleting an `@unrestricted-*` group changes the rights of clients that are not its members.
        concerned.affects_everyone |= self.kept_methods() != kept;
        if self.settings != before {
            self.mark_settings_changed();
        }
        queries.for_each(|(_, query)| answers.answer_query(self, query));
        (outcomes, concerned, answers.results)
    }

    fn apply_command(&mut self, command: Command, concerned: &mut Concerned) -> CommandOutcome {
        self.check_enabling(&command)?;
        match command {
            Command::CreateUser(name, details) => self.create_user(name, *details, concerned),
            Command::ModifyUser(name, details) => self.modify_user(&name, *details, concerned),
            Command::DeleteUser(name) => {
                if !self.remove_user(&name) {
                    return Err(Refusal::USER_NOT_FOUND);
                }
                concerned.changed_users.insert(name);
                Ok(true)
            }
            Command::AddUserRole { user, role, priority } => {
                let (user, role) = (self.find_user(&user)?, self.find_role(&role)?.id);
                let added =
                    self.change_user(&user, concerned, |user| add_role_or_group(&mut user.roles, role, priority));
                // mosquitto reports a duplicate role as "Internal error", and existing tools expect that text.
                if added { Ok(true) } else { Err(Refusal::exists("Internal error")) }
            }
            Command::RemoveUserRole { user, role } => {
                let (user, role) = (self.find_user(&user)?, self.find_role(&role)?.id);
                Ok(self.change_user(&user, concerned, |user| remove_role_or_group(&mut user.roles, role)))
            }
            Command::CreateGroup(name, details) => self.create_group(name, *details, concerned),
            Command::ModifyGroup(name, details) => self.modify_group(&name, *details, concerned),
            Command::DeleteGroup(name) => self.delete_group(&name, concerned),
            Command::AddGroupUser { group, user, priority } => {
                let (user, group) = (self.find_user(&user)?, self.find_group(&group)?.id);
                let added =
                    self.change_user(&user, concerned, |user| add_role_or_group(&mut user.groups, group, priority));
                if added { Ok(true) } else { Err(Refusal::exists("Client is already in this group")) }
            }
            Command::RemoveGroupUser { group, user } => {
                let (user, group) = (self.find_user(&user)?, self.find_group(&group)?.id);
                Ok(self.change_user(&user, concerned, |user| remove_role_or_group(&mut user.groups, group)))
            }
            Command::AddGroupRole { group, role, priority } => {
                let (group, role) = (self.find_group(&group)?, self.find_role(&role)?.id);
                let added =
                    self.change_group_roles(&group, concerned, |roles| add_role_or_group(roles, role, priority));
                if added { Ok(true) } else { Err(Refusal::exists("Group is already in this role")) }
            }
            Command::RemoveGroupRole { group, role } => {
                let (group, role) = (self.find_group(&group)?, self.find_role(&role)?.id);
                Ok(self.change_group_roles(&group, concerned, |roles| remove_role_or_group(roles, role)))
            }
            Command::CreateRole(name, details) => self.create_role(name, *details),
            Command::ModifyRole(name, details) => self.modify_role(&name, *details, concerned),
            Command::DeleteRole(name) => {
                let role = self.roles.remove(&name).ok_or(Refusal::ROLE_NOT_FOUND)?;
                self.mark_groups_with_role_changed(role.id, concerned);
                concerned.former_holders.push(Arc::new(self.remove_group_or_role(role.id)));
                Ok(true)
            }
            Command::AddAcl(name, acl) => self.add_acl(&name, acl, concerned),
            Command::RemoveAcl(name, acl) => self.remove_acl(&name, acl, concerned),
            Command::SetAnonymousGroup(group) => {
                let group = group.map(|group| self.find_group(&group).map(|group| group.id)).transpose()?;
                let has_changed = std::mem::replace(&mut self.settings.anonymous_group, group) != group;
                concerned.affects_anonymous |= has_changed;
                Ok(has_changed)
            }
            Command::SetDefaults(change) => {
                let defaults = apply_default_access_change(self.settings.defaults, change);
                let has_changed = std::mem::replace(&mut self.settings.defaults, defaults) != defaults;
                concerned.affects_everyone |= has_changed;
                Ok(has_changed)
            }
            Command::Initialize { user, password } => self.initialize(user, password, concerned),
            Command::Switch(on) => Ok(self.set_enabled(on, concerned)),
            Command::Clear => {
                let users: Vec<Arc<str>> = self.users.keys().cloned().collect();
                concerned.former_holders.push(Arc::new(users.into_iter().collect()));
                (concerned.affects_everyone, concerned.affects_anonymous) = (true, true);
                self.clear();
                Ok(true)
            }
            Command::AskedBy(asker) => self.may_make_changes(&asker).then_some(false).ok_or(Refusal::NOT_AUTHORIZED),
            Command::PutUser(name, details) => match self.users.contains_key(&name) {
                true => self.modify_user(&name, *details, concerned),
                false => self.create_user(name, *details, concerned),
            },
            Command::PutGroup(name, details) => match self.groups.contains_key(&name) {
                true => self.modify_group(&name, *details, concerned),
                false => self.create_group(name, *details, concerned),
            },
            Command::PutRole(name, details) => match self.roles.contains_key(&name) {
                true => self.modify_role(&name, *details, concerned),
                false => self.create_role(name, *details),
            },
            Command::ForgetRemoved(users) => {
                users.iter().for_each(|user| self.release_removed_name(user));
                // A new user may have one of these names, and a bridge may run as that user, so refresh its rights.
                concerned.users_to_refresh.extend(users.into_iter().map(|(name, _)| name));
                Ok(false)
            }
        }
    }

    fn set_enabled(&mut self, on: bool, concerned: &mut Concerned) -> bool {
        let has_changed = std::mem::replace(&mut self.settings.is_on, on) != on;
        self.settings.has_been_on |= on;
        concerned.affects_everyone |= has_changed;
        has_changed
    }

    fn find_user(&self, name: &str) -> Result<Arc<User>, Refusal> {
        self.users.get(name).cloned().ok_or(Refusal::USER_NOT_FOUND)
    }

    fn find_group(&self, name: &str) -> Result<Arc<Group>, Refusal> {
        self.groups.get(name).cloned().ok_or(Refusal::GROUP_NOT_FOUND)
    }

    fn find_role(&self, name: &str) -> Result<Arc<Role>, Refusal> {
        self.roles.get(name).cloned().ok_or(Refusal::ROLE_NOT_FOUND)
    }

    /// Resolves the role names in `list`. For a repeated name, the first priority applies.
    fn find_roles(&self, list: &List, malformed: Refusal) -> Result<Vec<Held>, Refusal> {
        let mut held = Vec::with_capacity(list.members.len());
        for (name, priority) in &list.members {
            add_role_or_group(&mut held, self.find_role(name)?.id, *priority);
        }
        if list.is_malformed { Err(malformed) } else { Ok(held) }
    }

    /// Resolves the group names in `list`. Fails with `missing` if a group does not exist.
    fn find_groups(&self, list: &List, missing: Refusal) -> Result<Vec<Held>, Refusal> {
        let mut held = Vec::with_capacity(list.members.len());
        for (name, priority) in &list.members {
            add_role_or_group(&mut held, self.groups.get(name).ok_or_else(|| missing.clone())?.id, *priority);
        }
        let malformed = Refusal::invalid("'groups' contains an object with an invalid 'groupname'");
        if list.is_malformed { Err(malformed) } else { Ok(held) }
    }

    /// Checks whether a user could be created.
    pub fn check_new_user(&self, name: &str, details: &UserDetails) -> Result<(), Refusal> {
        self.roles_and_groups_of_new_user(name, details).map(drop)
    }

    fn roles_and_groups_of_new_user(&self, name: &str, details: &UserDetails) -> Result<[Vec<Held>; 2], Refusal> {
        if self.users.contains_key(name) {
            return Err(Refusal::exists("Client already exists"));
        }
        let roles =
            details.roles.as_ref().map(|list| self.find_roles(list, Refusal::MALFORMED_ROLE_LIST)).transpose()?;
        let groups =
            details.groups.as_ref().map(|list| self.find_groups(list, Refusal::GROUP_NOT_FOUND)).transpose()?;
        Ok([roles, groups].map(Option::unwrap_or_default))
    }

    fn create_user(&mut self, name: Arc<str>, details: UserDetails, concerned: &mut Concerned) -> CommandOutcome {
        let [roles, groups] = self.roles_and_groups_of_new_user(&name, &details)?;
        let user = User {
            id: self.allocate_id(),
            name: Arc::clone(&name),
            password: details.password,
            client_id: details.client_id.flatten(),
            texts: Texts { name: details.text_name, description: details.text_description },
            disabled: details.disabled.unwrap_or(false),
            expires: details.expires.flatten(),
            roles,
            groups,
        };
        self.put_user(user);
        // A client may have logged in under this name by another method, and the new user changes its rights.
        concerned.changed_users.insert(name);
        Ok(true)
    }

    fn modify_user(&mut self, name: &str, details: UserDetails, concerned: &mut Concerned) -> CommandOutcome {
        let old = self.find_user(name)?;
        let missing = Refusal::missing("'groups' contains an object with a 'groupname' that does not exist");
        let roles =
            details.roles.as_ref().map(|list| self.find_roles(list, Refusal::MALFORMED_ROLE_LIST)).transpose()?;
        let groups = details.groups.as_ref().map(|list| self.find_groups(list, missing)).transpose()?;
        let mut user = User::clone(&old);
        user.password = details.password.or(user.password);
        user.client_id = details.client_id.unwrap_or(user.client_id);
        user.texts.name = details.text_name.or(user.texts.name);
        user.texts.description = details.text_description.or(user.texts.description);
        user.disabled = details.disabled.unwrap_or(user.disabled);
        user.expires = details.expires.unwrap_or(user.expires);
        user.roles = roles.unwrap_or(user.roles);
        user.groups = groups.unwrap_or(user.groups);
        Ok(self.replace_user(&old, user, concerned))
    }

    /// Replaces `old` with `new` if they differ, and returns whether they did.
    fn replace_user(&mut self, old: &User, mut new: User, concerned: &mut Concerned) -> bool {
        // Ignore references to deleted roles and groups when comparing.
        let existing =
            |held: &[Held]| held.iter().filter(|held| self.group_or_role_exists(held.id)).copied().collect::<Vec<_>>();
        (new.roles, new.groups) = (existing(&new.roles), existing(&new.groups));
        let has_same_rights = have_same_entries(&existing(&old.roles), &new.roles)
            && have_same_entries(&existing(&old.groups), &new.groups);
        if !has_same_rights || !new.has_same_credentials(old) {
            concerned.changed_users.insert(Arc::clone(&new.name));
        } else if new.texts == old.texts {
            return false;
        }
        self.put_user(new);
        true
    }

    fn change_user(&mut self, user: &User, concerned: &mut Concerned, change: impl FnOnce(&mut User) -> bool) -> bool {
        let mut new = user.clone();
        change(&mut new) && self.replace_user(user, new, concerned)
    }

    fn create_group(&mut self, name: Arc<str>, details: GroupDetails, concerned: &mut Concerned) -> CommandOutcome {
        if self.groups.contains_key(&name) {
            return Err(Refusal::exists("Group already exists"));
        }
        let malformed = Refusal::invalid("Internal error");
        let roles = details.roles.as_ref().map(|list| self.find_roles(list, malformed)).transpose()?;
        details.users.iter().try_for_each(|list| self.check_members_exist(list))?;
        let texts = Texts { name: details.text_name, description: details.text_description };
        let id = self.allocate_id();
        self.put_group(Group { id, name, texts, roles: roles.unwrap_or_default() });
        if let Some(list) = details.users {
            self.set_members(id, list, concerned);
        }
        Ok(true)
    }

    fn check_members_exist(&self, list: &List) -> Result<(), Refusal> {
        if list.members.iter().any(|(name, _)| !self.users.contains_key(name)) {
            return Err(Refusal::missing("'clients' contains an object with a 'username' that does not exist"));
        }
        if list.is_malformed {
            return Err(Refusal::invalid("'clients' contains an object with an invalid 'username'"));
        }
        Ok(())
    }

    fn modify_group(&mut self, name: &str, details: GroupDetails, concerned: &mut Concerned) -> CommandOutcome {
        let old = self.find_group(name)?;
        let roles =
            details.roles.as_ref().map(|list| self.find_roles(list, Refusal::MALFORMED_ROLE_LIST)).transpose()?;
        details.users.iter().try_for_each(|list| self.check_members_exist(list))?;
        let mut group = Group::clone(&old);
        group.texts.name = details.text_name.or(group.texts.name);
        group.texts.description = details.text_description.or(group.texts.description);
        group.roles = roles.unwrap_or(group.roles);
        group.roles.retain(|held| self.group_or_role_exists(held.id));
        let old_roles: Vec<Held> =
            old.roles.iter().filter(|held| self.group_or_role_exists(held.id)).copied().collect();
        let mut has_changed = group.texts != old.texts;
        if !have_same_entries(&old_roles, &group.roles) {
            concerned.changed_roles_and_groups.insert(group.id);
            has_changed = true;
        }
        if has_changed {
            self.put_group(group);
        }
        if let Some(list) = details.users {
            has_changed |= self.set_members(old.id, list, concerned);
        }
        Ok(has_changed)
    }

    /// Replaces the members of a group with `list`. Returns whether anything changed.
    fn set_members(&mut self, group: Id, list: List, concerned: &mut Concerned) -> bool {
        let listed: BTreeSet<&Arc<str>> = list.members.iter().map(|(name, _)| name).collect();
        let leaving = self.holders(group).filter(|name| !listed.contains(name));
        let leaving: Vec<Arc<User>> = leaving.filter_map(|name| self.users.get(name).cloned()).collect();
        let mut has_changed = false;
        for user in leaving {
            has_changed |= self.change_user(&user, concerned, |user| remove_role_or_group(&mut user.groups, group));
        }
        for (name, priority) in list.members {
            let Some(user) = self.users.get(&name).cloned() else { continue };
            let held = Held { id: group, priority };
            has_changed |= !user.groups.contains(&held)
                && self.change_user(&user, concerned, |user| {
                    remove_role_or_group(&mut user.groups, group);
                    add_role_or_group(&mut user.groups, group, priority)
                });
        }
        has_changed
    }

    fn delete_group(&mut self, name: &str, concerned: &mut Concerned) -> CommandOutcome {
        let group = self.find_group(name)?;
        if self.settings.anonymous_group == Some(group.id) {
            return Err(Refusal::invalid("Deleting the anonymous group is forbidden"));
        }
        self.groups.remove(name);
        concerned.former_holders.push(Arc::new(self.remove_group_or_role(group.id)));
        Ok(true)
    }

    fn change_group_roles(
        &mut self,
        group: &Group,
        concerned: &mut Concerned,
        change: impl FnOnce(&mut Vec<Held>) -> bool,
    ) -> bool {
        let mut new = group.clone();
        new.roles.retain(|held| self.group_or_role_exists(held.id));
        if !change(&mut new.roles) {
            return false;
        }
        concerned.changed_roles_and_groups.insert(group.id);
        self.put_group(new);
        true
    }

    fn create_role(&mut self, name: Arc<str>, details: RoleDetails) -> CommandOutcome {
        if self.roles.contains_key(&name) {
            return Err(Refusal::exists("Role already exists"));
        }
        let texts = Texts { name: details.text_name, description: details.text_description };
        let (id, allows_wildcards) = (self.allocate_id(), details.allows_wildcards.unwrap_or(true));
        let acls = Role::sort_and_dedup_acls(details.acls.unwrap_or_default());
        self.put_role(Role { id, name, texts, allows_wildcards, acls });
        Ok(true)
    }

    fn modify_role(&mut self, name: &str, details: RoleDetails, concerned: &mut Concerned) -> CommandOutcome {
        let old = self.roles.get(name).cloned().ok_or(Refusal::missing("Role does not exist"))?;
        let mut role = Role::clone(&old);
        role.texts.name = details.text_name.or(role.texts.name);
        role.texts.description = details.text_description.or(role.texts.description);
        role.allows_wildcards = details.allows_wildcards.unwrap_or(role.allows_wildcards);
        role.acls = details.acls.map_or(role.acls, Role::sort_and_dedup_acls);
        Ok(self.replace_role(&old, role, concerned))
    }

    fn mark_groups_with_role_changed(&self, role: Id, concerned: &mut Concerned) {
        let groups = self.groups.values().filter(|group| contains_id(&group.roles, role));
        concerned.changed_roles_and_groups.extend(groups.map(|group| group.id));
    }

    fn replace_role(&mut self, old: &Role, new: Role, concerned: &mut Concerned) -> bool {
        if (old.allows_wildcards, &old.acls) != (new.allows_wildcards, &new.acls) {
            if concerned.changed_roles_and_groups.insert(new.id) {
                self.mark_groups_with_role_changed(new.id, concerned);
            }
        } else if old.texts == new.texts {
            return false;
        }
        self.put_role(new);
        true
    }

    fn add_acl(&mut self, name: &str, acl: Result<Acl, Refusal>, concerned: &mut Concerned) -> CommandOutcome {
        let old = self.find_role(name)?;
        let mut role = Role::clone(&old);
        if !role.add_acl(acl?) {
            return Err(Refusal::ACL_EXISTS);
        }
        Ok(self.replace_role(&old, role, concerned))
    }

    fn remove_acl(&mut self, name: &str, acl: Result<AclSpec, Refusal>, concerned: &mut Concerned) -> CommandOutcome {
        let old = self.find_role(name)?;
        let AclSpec { kind, topic } = acl?;
        let mut role = Role::clone(&old);
        let at = role.find_acl_index(kind, &topic).ok_or(Refusal::missing("ACL not found"))?;
        role.acls.remove(at);
        Ok(self.replace_role(&old, role, concerned))
    }

    /// Checks the preconditions of a command that enables dynamic security. Other commands pass.
    ///
    /// # Errors
    /// When the command would be refused.
    pub fn check_enabling(&self, command: &Command) -> Result<(), Refusal> {
        let admin_role_lacks_control = |user| {
            self.roles.get(ADMIN_ROLE_NAME).is_some_and(|role| !role.allows(user, Act::Send, Endpoint::Users.topic()))
        };
        match command {
            Command::Switch(true) if self.users.is_empty() => {
                Err(Refusal::invalid("no users exist yet: create the first administrator"))
            }
            Command::Initialize { .. } if self.settings.is_on && !self.users.is_empty() => {
                Err(Refusal::exists("dynamic security is already enabled: an administrator can create more users"))
            }
            Command::Initialize { user, .. } if self.users.contains_key(user) => {
                Err(Refusal::exists("Client already exists"))
            }
            // Refuse rather than add the missing permission, which every holder of the `admin` role would gain.
            Command::Initialize { user, .. } if admin_role_lacks_control(user) => Err(Refusal::invalid(
                "the existing role `admin` lacks permission to publish to $CONTROL/#: grant it, or remove the role",
            )),
            _ => Ok(()),
        }
    }

    fn initialize(&mut self, user: Arc<str>, password: PasswordHash, concerned: &mut Concerned) -> CommandOutcome {
        if !self.roles.contains_key(ADMIN_ROLE_NAME) {
            self.create_role(
                ADMIN_ROLE_NAME.into(),
                RoleDetails { acls: Some(admin_acls()), ..RoleDetails::default() },
            )?;
        }
        let roles = Some(List::of([ADMIN_ROLE_NAME.into()]));
        self.create_user(user, UserDetails { password: Some(password), roles, ..UserDetails::default() }, concerned)?;
        self.set_enabled(true, concerned);
        Ok(true)
    }
}

/// The ACLs of the first administrator, who may subscribe to everything but publish only under `$CONTROL`.
fn admin_acls() -> Vec<Acl> {
    use AclKind::{PublishClientReceive, PublishClientSend, SubscribePattern, UnsubscribePattern};
    let acl = |kind, topic: &str| Acl { kind, topic: topic.into(), priority: 0, allow: true };
    let mut acls = vec![acl(PublishClientSend, "$CONTROL/#")];
    for topic in ["$CONTROL/#", "$SYS/#", "#"] {
        acls.extend([PublishClientReceive, SubscribePattern, UnsubscribePattern].map(|kind| acl(kind, topic)));
    }
    acls
}

fn contains_id(held: &[Held], id: Id) -> bool {
    held.iter().any(|held| held.id == id)
}

fn add_role_or_group(held: &mut Vec<Held>, id: Id, priority: i32) -> bool {
    let is_new = !contains_id(held, id);
    if is_new {
        held.push(Held { id, priority });
    }
    is_new
}

fn remove_role_or_group(held: &mut Vec<Held>, id: Id) -> bool {
    let before = held.len();
    held.retain(|held| held.id != id);
    held.len() < before
}

/// Whether two lists have the same entries, in any order.
fn have_same_entries(one: &[Held], other: &[Held]) -> bool {
    one.len() == other.len() && one.iter().all(|held| other.contains(held))
}
