//! Adds broker-level warnings to the explanation of a command: other login methods, listeners and access rules.

use crate::Broker;
use crate::access::rule_warnings;
use crate::history::streams::inheritance::describe_inherited_history;
use nightjar_dynsec::{Command, Effect, LoginMethod, Refusal, RefusalKind};
use nightjar_policy::Policy;

/// Explains a command that has just been applied. `outcome` says whether it changed the stored data.
pub(super) fn explain_applied_command(broker: &Broker, command: &Command, outcome: Result<bool, &Refusal>) -> Effect {
    let mut effect = broker.dynsec.directory.read().effect_of(command, outcome, broker.clock.now());
    match outcome {
        Ok(_) => {
            effect
                .warnings
                .extend(command_warnings(broker, command).into_iter().chain(permission_warnings(broker, command)));
            effect.warnings.extend(
                rule_warnings::denied_bridges(broker).iter().map(|(name, problem)| format!("bridge {name}: {problem}")),
            );
        }
        Err(refusal) if refusal.kind == RefusalKind::Missing => {
            effect.warnings.extend(password_file_hint(broker, command))
        }
        Err(_) => {}
    }
    effect
}

fn password_file_hint(broker: &Broker, command: &Command) -> Option<String> {
    let (Command::ModifyUser(user, _)
    | Command::DeleteUser(user)
    | Command::AddUserRole { user, .. }
    | Command::RemoveUserRole { user, .. }
    | Command::AddGroupUser { user, .. }
    | Command::RemoveGroupUser { user, .. }) = command
    else {
        return None;
    };
    let is_managed = broker.dynsec.directory.read().user(user).is_some();
    (!is_managed && broker.access.load().auth.has_password_user(user))
        .then(|| format!("{user} is in the password file, not in dynamic security; use `nightjar passwd`"))
}

fn command_warnings(broker: &Broker, command: &Command) -> Vec<String> {
    let access = broker.access.load();
    let kept = broker.dynsec.directory.read().kept_methods();
    let accepts_anonymous = || {
        broker.listeners.all().iter().any(|listener| {
            let settings = listener.settings().clone();
            settings.known.is_none() && settings.anonymous && !access.auth.closes(&listener.name)
        })
    };
    match command {
        Command::DeleteUser(user) => {
            let history = describe_inherited_history(broker, &access, user);
            describe_remaining_logins(broker, user)
                .into_iter()
                .chain(dead_letter_note(broker, user))
                .chain(history)
                .collect()
        }
        Command::DeleteGroup(group) => {
            let lost = |method: LoginMethod| format!("{} no longer have unrestricted access", method.clients());
            LoginMethod::from_group(group).map(lost).into_iter().collect()
        }
        Command::CreateGroup(group, _)
            if group.starts_with("@unrestricted") && LoginMethod::from_group(group).is_none() =>
        {
            let reserved: Vec<_> = LoginMethod::all().map(LoginMethod::group).collect();
            vec![format!("this is an ordinary group; the reserved names are {}", reserved.join(", "))]
        }
        Command::CreateUser(user, _) if access.auth.has_password_user(user) => {
            vec![format!("the password file also has {user}; that entry is ignored while dynamic security is on")]
        }
        Command::SetAnonymousGroup(Some(_)) if !accepts_anonymous() => {
            vec!["the group has no effect yet: no listener accepts anonymous clients (set `anonymous`)".to_owned()]
        }
        Command::SetDefaults(change) if change.contains(&Some(false)) => match access.policy {
            Policy::Open => {
                let exempt = |method: &LoginMethod| {
                    format!("this does not restrict {} while group {} exists", method.clients(), method.group())
                };
                kept.iter().map(exempt).collect()
            }
            _ => vec!["access rules can still allow what default access denies".to_owned()],
        },
        _ => Vec::new(),
    }
}

/// Returns warnings about the command's ACLs that can never match. Also warns about deny rules in the rules file that
/// the affected users' roles override.
fn permission_warnings(broker: &Broker, command: &Command) -> Vec<String> {
    use Command::{
        AddAcl, AddGroupRole, AddGroupUser, AddUserRole, CreateRole, CreateUser, ModifyRole, PutRole, PutUser,
    };
    let state = broker.dynsec.directory.read();
    let mut warnings = Vec::new();
    let users = match command {
        AddAcl(name, _)
        | AddGroupRole { role: name, .. }
        | CreateRole(name, _)
        | ModifyRole(name, _)
        | PutRole(name, _) => {
            let Some(role) = state.roles().find(|role| role.name == *name) else { return warnings };
            match command {
                // Skip an ACL with a typo, because the explanation from the user directory already mentions it.
                AddAcl(_, Ok(acl)) => warnings
                    .extend(broker.limits.load().reachable_topics.acl_warning(acl).filter(|_| acl.typo().is_none())),
                AddGroupRole { .. } => {}
                _ => warnings.extend(rule_warnings::role_warnings(broker, role)),
            }
            rule_warnings::one_user_per_role_set(state.users_with_role(role))
        }
        AddGroupUser { user, .. }
        | AddUserRole { user, .. }
        | CreateUser(user, _)
        | PutUser(user, _)
        | Command::ModifyUser(user, _) => {
            rule_warnings::one_user_per_role_set(state.user(user).map(|user| &**user).into_iter())
        }
        Command::SetDefaults(_) => rule_warnings::one_user_per_role_set(state.users().map(|user| &**user)),
        _ => Vec::new(),
    };
    drop(state);
    [warnings, rule_warnings::overridden_deny_warnings(broker, &users)].concat()
}

/// Describes how a removed user can still log in.
pub(super) fn describe_remaining_logins(broker: &Broker, user: &str) -> Vec<String> {
    const DISABLE_USER_ADVICE: &str = "add the user again and disable it";
    let access = broker.access.load();
    let describe = |method| {
        let (how, fix) = match method {
            LoginMethod::Password => ("through the password file", "use `nightjar passwd remove` and reload"),
            LoginMethod::Certificate => ("with a client certificate", DISABLE_USER_ADVICE),
            LoginMethod::Jwt => ("with a token", DISABLE_USER_ADVICE),
            LoginMethod::Http => ("through the HTTP callout", DISABLE_USER_ADVICE),
            LoginMethod::Sql => ("through the SQL database", DISABLE_USER_ADVICE),
            LoginMethod::Ldap => ("through the LDAP directory", DISABLE_USER_ADVICE),
            _ => ("with another login method", DISABLE_USER_ADVICE),
        };
        let is_kept = access.has_listener_without_rules() && broker.dynsec.directory.read().keeps_access(method);
        let extent = if is_kept { ", with unrestricted access" } else { "" };
        format!("{user} can still log in {how}{extent}; to prevent that, {fix}")
    };
    access.possible_login_methods("", Some(user)).map(describe).collect()
}

/// Describes how many messages of a removed user are dead letters.
fn dead_letter_note(broker: &Broker, user: &str) -> Option<String> {
    let count = |shard| -> u64 {
        let state = broker.store.lock(shard);
        let owned = state.dead_letters_by_age(true).filter(|queue| queue.user().is_some_and(|owner| **owner == *user));
        owned.map(nightjar_shard::Session::queued).sum()
    };
    let messages: u64 = broker.shard_ids().map(count).sum();
    (messages > 0).then(|| format!("the backlog of {user} is kept as dead letters (messages: {messages})"))
}
