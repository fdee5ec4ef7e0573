//! Explains why a command had no effect, or less effect than its sender probably expects.

use crate::access::{Act, covers};
use crate::command::{Command, Refusal, RefusalKind, UserDetails};
use crate::model::{Acl, AclKind, Held, Role, User};
use crate::shadowing::{describe_overridden_acl, filters_overlap};
use crate::state::State;
use crate::unrestricted::LoginMethod;
use nightjar_base::Wall;
use nightjar_mqtt::topic::levels;
use serde::Serialize;

/// What an operator should know about the outcome of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "DynsecEffect"))]
pub struct Effect {
    /// Why the command succeeded without changing anyone's access.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_effect: Option<String>,
    /// What limits the effect of the command, or explains its error.
    pub warnings: Vec<String>,
}

impl State {
    /// Explains the effect of a command that has just been applied. `outcome` says whether the command changed the
    /// stored data.
    #[must_use]
    pub fn effect_of(&self, command: &Command, outcome: Result<bool, &Refusal>, now: Wall) -> Effect {
        let mut effect = Effect::default();
        match outcome {
            Err(refusal) => effect.warnings.extend(self.explain_refusal(command, refusal)),
            Ok(has_changed) => {
                effect.no_effect = (!has_changed).then(|| describe_no_change(command));
                // Ignore `None`: there is nothing to warn about, or a later command has deleted the user, group or
                // role.
                let _ = self.add_warnings(command, now, &mut effect);
            }
        }
        effect
    }

    /// For a command that is about to remove an ACL, describes another ACL or the default access that will still give
    /// the same decision afterwards.
    #[must_use]
    pub fn fallback_of(&self, command: &Command) -> Option<String> {
        let Command::RemoveAcl(name, Ok(spec)) = command else { return None };
        let role = self.roles.get(name)?;
        let removed = &role.acls[role.find_acl_index(spec.kind, &spec.topic)?];
        let verb = if removed.allow { "allows" } else { "denies" };
        match role.acls.iter().find(|other| *other != removed && other.covers(removed)) {
            Some(other) => {
                (other.allow == removed.allow).then(|| format!("`{other}` of role {name} still {verb} {}", spec.topic))
            }
            None => {
                let by_default =
                    self.settings.defaults.allows(spec.kind.act()) && !crate::is_control_topic(&spec.topic);
                (removed.allow && by_default).then(|| format!("default access still allows {}", spec.topic))
            }
        }
    }

    fn explain_refusal(&self, command: &Command, refusal: &Refusal) -> Option<String> {
        match command {
            Command::AddAcl(name, Ok(acl)) if *refusal == Refusal::ACL_EXISTS => {
                let role = self.roles.get(name)?;
                let existing = &role.acls[role.find_acl_index(acl.kind, &acl.topic)?];
                let fix = if existing == acl { "" } else { "; remove that ACL first (`role remove-acl`)" };
                Some(format!("role {name} already has `{existing}`{fix}"))
            }
            Command::RemoveAcl(name, Ok(spec)) if refusal.kind == RefusalKind::Missing => {
                let is_similar =
                    |acl: &&Acl| acl.kind.act() == spec.kind.act() && filters_overlap(&acl.topic, &spec.topic);
                let similar = self.roles.get(name)?.acls.iter().find(is_similar)?;
                Some(format!("type and topic must match exactly; role {name} has `{similar}`"))
            }
            _ => None,
        }
    }

    fn add_warnings(&self, command: &Command, now: Wall, effect: &mut Effect) -> Option<()> {
        match command {
            Command::CreateUser(name, details) | Command::ModifyUser(name, details) => {
                let user = self.user(name)?;
                effect.warnings.extend(login_warning(user, details, now));
                if details.roles.is_some() || details.groups.is_some() {
                    effect.warnings.extend(describe_overridden_acl(&self.all_roles_of(user), None));
                }
            }
            Command::AddUserRole { user, role, .. } => {
                let (user, role) = (self.user(user)?, self.roles.get(role)?);
                effect
                    .warnings
                    .extend(self.describe_inheritance(user, role).into_iter().chain(empty_role_warning(role)));
                effect.warnings.extend(describe_overridden_acl(&self.all_roles_of(user), Some(&[role.id])));
            }
            Command::RemoveUserRole { user, role } => {
                effect.no_effect = Some(self.describe_inheritance(self.user(user)?, self.roles.get(role)?)?);
            }
            Command::AddGroupUser { group, .. } | Command::AddGroupRole { group, .. }
                if LoginMethod::from_group(group).is_some() =>
            {
                effect.warnings.push(format!(
                    "group {group} takes effect just by existing: its members and roles do not change \
                     which clients are unrestricted"
                ));
            }
            Command::AddGroupUser { group, user, .. } => {
                let roles: Vec<_> = self.group_roles(self.groups.get(group)?).iter().map(|role| role.id).collect();
                effect.warnings.extend(roles.is_empty().then(|| format!("group {group} has no roles yet")));
                effect.warnings.extend(describe_overridden_acl(&self.all_roles_of(self.user(user)?), Some(&roles)));
            }
            Command::RemoveGroupUser { group, user } if effect.no_effect.is_none() => {
                let (lost, left) = (self.group_roles(self.groups.get(group)?), self.all_roles_of(self.user(user)?));
                let kept = &lost.iter().find(|role| left.iter().any(|other| other.id == role.id))?.name;
                effect.warnings.push(format!("user {user} still has role {kept}, directly or through another group"));
            }
            Command::AddGroupRole { group, role, .. } => {
                let (group, role) = (self.groups.get(group)?, self.roles.get(role)?);
                effect
                    .warnings
                    .extend(empty_role_warning(role).or_else(|| self.describe_override_in_group(group, role)));
            }
            Command::RemoveGroupRole { group, role } => {
                let (group, role) = (self.groups.get(group)?, self.roles.get(role)?);
                let has_role = |user: &&User| self.all_roles_of(user).iter().any(|other| other.id == role.id);
                let (user, role) = (&self.sample_holders(group.id).find(has_role)?.name, &role.name);
                effect.warnings.push(format!("member {user} still has role {role}, directly or through another group"));
            }
            Command::SetAnonymousGroup(Some(group)) if self.group_roles(self.groups.get(group)?).is_empty() => {
                effect.warnings.push(format!("group {group} has no roles yet"));
            }
            Command::AddAcl(role, Ok(acl)) => {
                let role = self.roles.get(role)?;
                effect.warnings.extend(acl.typo());
                self.explain_shadowing(role, acl, effect);
                effect.warnings.extend(self.missing_counterpart_warning(role, acl));
            }
            _ => {}
        }
        Some(())
    }

    /// Names a group through which the user has the role.
    fn describe_inheritance(&self, user: &User, role: &Role) -> Option<String> {
        let is_role = |held: &Held| held.id == role.id;
        let (group, _) =
            self.resolve_groups(&user.groups).into_iter().find(|(group, _)| group.roles.iter().any(is_role))?;
        Some(format!("user {} has role {} through group {}", user.name, role.name, group.name))
    }

    /// Warns if an ACL for subscribing or receiving is not enough by itself, because delivery needs both permissions.
    fn missing_counterpart_warning(&self, role: &Role, acl: &Acl) -> Option<String> {
        let (defaults, topic) = (self.settings.defaults, &acl.topic);
        let allowing = |act| {
            role.acls
                .iter()
                .filter(move |other| other.allow && other.kind.act() == act && filters_overlap(&other.topic, topic))
        };
        let is_allowed = |act| defaults.allows(act) || allowing(act).next().is_some();
        match (acl.kind.act(), acl.allow) {
            (Act::Subscribe, false) => {
                let is_receive = |other: &&Acl| other.kind.act() == Act::Receive && covers(&other.topic, topic);
                let receives = role.acls.iter().find(is_receive).map_or(defaults.receive, |other| other.allow);
                let wider = allowing(Act::Subscribe).find(|other| !acl.covers(other)).map(|other| &*other.topic);
                let wider = wider.or((defaults.subscribe && &**topic != "#" && covers("#", topic)).then_some("#"))?;
                receives.then(|| format!("a subscription to {wider} still receives {topic}; deny `receive` as well"))
            }
            (Act::Subscribe, true) if !is_allowed(Act::Receive) && !topic.starts_with("$share/") => {
                Some(format!("neither this role nor default access allows receiving {topic}; allow `receive` as well"))
            }
            (Act::Receive, true) if !is_allowed(Act::Subscribe) => Some(format!(
                "neither this role nor default access allows subscribing to {topic}; allow `subscribe` as well"
            )),
            _ => None,
        }
    }
}

fn describe_no_change(command: &Command) -> String {
    match command {
        Command::ModifyUser(name, details) => match details.disabled {
            Some(true) => format!("user {name} is already disabled"),
            Some(false) => format!("user {name} is already enabled"),
            None if **details == UserDetails::default() => "the command specifies nothing to change".to_owned(),
            None => format!("user {name} already has these settings"),
        },
        Command::RemoveUserRole { user, role } => format!("user {user} does not have role {role}"),
        Command::RemoveGroupUser { group, user } => format!("user {user} is not a member of group {group}"),
        Command::RemoveGroupRole { group, role } => format!("group {group} does not have role {role}"),
        Command::SetAnonymousGroup(Some(group)) => format!("{group} is already the anonymous group"),
        Command::SetAnonymousGroup(None) => "no anonymous group is set".to_owned(),
        Command::SetDefaults([None, None, None, None]) => "the command names no known acltype".to_owned(),
        Command::SetDefaults(_) => "default access already has this value".to_owned(),
        _ => "these values are already set".to_owned(),
    }
}

fn empty_role_warning(role: &Role) -> Option<String> {
    role.acls.is_empty().then(|| format!("role {} has no ACLs yet", role.name))
}

/// Why a user cannot log in after a change that was not meant to lock it out.
fn login_warning(user: &User, change: &UserDetails, now: Wall) -> Option<String> {
    let why = match user.expires {
        _ if change.disabled == Some(true) => return None,
        _ if user.disabled => "it is disabled".to_owned(),
        Some(end) if end <= now => format!("it expired at {}", end.to_date_time()),
        _ if change.disabled.is_some() && user.password.is_none() => "it has no password".to_owned(),
        _ => return None,
    };
    Some(format!("user {} cannot log in: {why}", user.name))
}

impl Acl {
    /// Returns a warning if the ACL's filter is valid, but probably does not match what its author meant.
    #[must_use]
    pub fn typo(&self) -> Option<String> {
        const QUOTE_CHARACTERS: [char; 7] = ['\'', '"', '`', '‘', '’', '“', '”'];
        let topic = &*self.topic;
        let has_placeholder = |text: &str| text.contains("%u") || text.contains("%c");
        let why = if topic.contains('*') {
            "`*` is not a wildcard and matches only itself; use + for one level or # for all remaining levels"
        } else if topic.starts_with(QUOTE_CHARACTERS) || topic.ends_with(QUOTE_CHARACTERS) {
            "the quotes are part of the filter"
        } else if topic.trim() != topic {
            "the surrounding whitespace is part of the filter"
        } else if self.kind.is_literal() && has_placeholder(topic) {
            "%u and %c are not replaced in a literal ACL"
        } else if levels(topic).any(|level| level.len() > 2 && has_placeholder(level)) {
            "%u and %c are replaced only as a whole level"
        } else if topic.contains("${") {
            "${…} is not replaced; use %u for the user name or %c for the client ID"
        } else if topic.starts_with("$share/") && self.kind <= AclKind::PublishClientReceive {
            "messages are matched by their topic, without $share/GROUP/"
        } else {
            return None;
        };
        Some(format!("{topic:?} probably never matches: {why}"))
    }
}
