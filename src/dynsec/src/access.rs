//! Authorizes a client's actions by its roles, and reports the deciding role and ACL.
//!
//! The user's own roles are checked first, then those of its groups, each ordered by priority and name. The first
//! matching ACL decides. If none matches, the default access applies.

use crate::is_control_topic;
use crate::model::{Acl, AclKind, DefaultAccess, Group, Role, User};
use crate::state::{KeptOut, State};
use nightjar_base::Wall;
use nightjar_mqtt::topic::{has_wildcard, levels, matches};
use std::borrow::Cow;
use std::sync::Arc;

/// An action that a client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    /// Publish on a topic.
    Send,
    /// Receive a message on a topic.
    Receive,
    /// Subscribe to a filter, `$share/…` included.
    Subscribe,
    /// Unsubscribe from a filter.
    Unsubscribe,
}

impl AclKind {
    /// The action that ACLs of this kind decide.
    #[must_use]
    pub fn act(self) -> Act {
        match self {
            Self::PublishClientSend => Act::Send,
            Self::PublishClientReceive => Act::Receive,
            Self::SubscribeLiteral | Self::SubscribePattern => Act::Subscribe,
            Self::UnsubscribeLiteral | Self::UnsubscribePattern => Act::Unsubscribe,
        }
    }

    pub(crate) fn is_literal(self) -> bool {
        matches!(self, Self::SubscribeLiteral | Self::UnsubscribeLiteral)
    }
}

impl DefaultAccess {
    pub(crate) fn allows(self, act: Act) -> bool {
        match act {
            Act::Send => self.send,
            Act::Receive => self.receive,
            Act::Subscribe => self.subscribe,
            Act::Unsubscribe => self.unsubscribe,
        }
    }
}

/// An authorization decision and its cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision<'r> {
    /// This ACL of this role matched.
    ByAcl(&'r Role, &'r Acl),
    /// The role denies every filter with a wildcard.
    ByWildcard(&'r Role),
    /// No ACL matches, and the default access allows the action.
    Default,
    /// No ACL matches, and default access does not allow the action. Other sources of permissions may still allow it.
    Open,
    /// Dynamic security does not manage the user, so neither roles nor default access apply. Other sources of
    /// permissions may decide.
    Unknown,
    /// The topic is under `$CONTROL`, which requires an explicit ACL, and none matches.
    Reserved,
    /// The user may not connect, so every action is denied regardless of other sources of permissions.
    KeptOut(KeptOut),
}

impl Decision<'_> {
    /// Whether the action is allowed; `None` if other sources of permissions may decide.
    #[must_use]
    pub fn allows(&self) -> Option<bool> {
        match self {
            Self::ByAcl(_, acl) => Some(acl.allow),
            Self::Default => Some(true),
            Self::ByWildcard(_) | Self::Reserved | Self::KeptOut(_) => Some(false),
            Self::Open | Self::Unknown => None,
        }
    }
}

/// A snapshot of one client's roles and the default access.
#[derive(Clone, Debug)]
pub struct RoleRights {
    /// The roles in evaluation order.
    roles: Vec<Arc<Role>>,
    /// The default access; `None` for a user that dynamic security does not manage.
    defaults: Option<DefaultAccess>,
    kept_out: Option<KeptOut>,
    user: Option<Arc<str>>,
    client_id: Arc<str>,
}

impl State {
    /// The rights of a client; `None` if dynamic security is disabled. A client without a user name gets the roles of
    /// the anonymous group.
    #[must_use]
    pub fn rights(&self, user: Option<&str>, client_id: &str, now: Wall) -> Option<RoleRights> {
        let settings = self.settings();
        if !settings.is_on {
            return None;
        }
        let roles = match user {
            Some(name) => self.user(name).map(|user| self.all_roles_of(user)),
            None => Some(self.anonymous_group().map_or_else(Vec::new, |group| self.group_roles(group))),
        };
        Some(RoleRights {
            defaults: roles.is_some().then_some(settings.defaults),
            roles: roles.unwrap_or_default(),
            kept_out: user.and_then(|name| self.keeps_out(name, client_id, now)),
            user: user.map(Arc::from),
            client_id: client_id.into(),
        })
    }

    pub(crate) fn all_roles_of(&self, user: &User) -> Vec<Arc<Role>> {
        let own = self.resolve_roles(&user.roles).into_iter().map(|(role, _)| Arc::clone(role));
        let groups = self.resolve_groups(&user.groups).into_iter().flat_map(|(group, _)| self.group_roles(group));
        own.chain(groups).collect()
    }

    pub(crate) fn group_roles(&self, group: &Group) -> Vec<Arc<Role>> {
        self.resolve_roles(&group.roles).into_iter().map(|(role, _)| Arc::clone(role)).collect()
    }
}

impl Role {
    /// Whether this role alone allows `user` to perform `act` on `topic`.
    pub(crate) fn allows(self: &Arc<Self>, user: &Arc<str>, act: Act, topic: &str) -> bool {
        let (roles, user) = (vec![Arc::clone(self)], Some(Arc::clone(user)));
        let rights = RoleRights { roles, defaults: None, kept_out: None, user, client_id: "".into() };
        rights.decide(act, topic).allows() == Some(true)
    }
}

impl RoleRights {
    /// Returns these rights without the restriction of the user to one client identifier.
    #[must_use]
    pub fn unbound(self) -> Self {
        Self { kept_out: self.kept_out.filter(|why| *why != KeptOut::Bound), ..self }
    }

    /// Decides whether the client may perform `act` on `topic`.
    #[must_use]
    pub fn decide(&self, act: Act, topic: &str) -> Decision<'_> {
        if let Some(why) = self.kept_out {
            return Decision::KeptOut(why);
        }
        for role in &self.roles {
            if act == Act::Subscribe && !role.allows_wildcards && has_wildcard(topic) {
                return Decision::ByWildcard(role);
            }
            // ACLs are sorted by kind, so literal ACLs are checked before patterns.
            if let Some(acl) = role.acls.iter().find(|acl| self.acl_matches(acl, act, topic)) {
                return Decision::ByAcl(role, acl);
            }
        }
        let default = self.defaults.map(|defaults| defaults.allows(act));
        match default {
            _ if is_control_topic(topic) => Decision::Reserved,
            Some(true) => Decision::Default,
            Some(false) => Decision::Open,
            None => Decision::Unknown,
        }
    }

    /// The ACLs that can match for this client, in order, each with its role and its filter without placeholders.
    pub fn acls(&self) -> impl Iterator<Item = (&Role, &Acl, Cow<'_, str>)> {
        let all = self.roles.iter().flat_map(|role| role.acls.iter().map(move |acl| (&**role, acl)));
        all.filter_map(|(role, acl)| {
            Some((role, acl, if acl.kind.is_literal() { Cow::from(&*acl.topic) } else { self.filter_of(acl)? }))
        })
    }

    /// Decides whether the client may have any unshared subscription that matches `topic`.
    #[must_use]
    pub fn decide_subscription_to(&self, topic: &str) -> Decision<'_> {
        let decides = |acl: &&Acl| match acl.kind {
            // A literal deny ACL does not decide, because the client could still use another filter for the topic.
            AclKind::SubscribeLiteral => acl.allow && matches(&acl.topic, topic),
            _ => self.acl_matches(acl, Act::Subscribe, topic),
        };
        let first = self.roles.iter().find_map(|role| Some(Decision::ByAcl(role, role.acls.iter().find(decides)?)));
        let by_default = self.defaults.is_some_and(|defaults| defaults.subscribe);
        first.unwrap_or(if by_default { Decision::Default } else { Decision::Open })
    }

    fn acl_matches(&self, acl: &Acl, act: Act, topic: &str) -> bool {
        let pattern =
            |compare: fn(&str, &str) -> bool| self.filter_of(acl).is_some_and(|pattern| compare(&pattern, topic));
        match (acl.kind, act) {
            (AclKind::PublishClientSend, Act::Send) | (AclKind::PublishClientReceive, Act::Receive) => pattern(matches),
            (AclKind::SubscribeLiteral, Act::Subscribe) | (AclKind::UnsubscribeLiteral, Act::Unsubscribe) => {
                *acl.topic == *topic
            }
            (AclKind::SubscribePattern, Act::Subscribe) | (AclKind::UnsubscribePattern, Act::Unsubscribe) => {
                pattern(covers)
            }
            _ => false,
        }
    }

    /// The filter of an ACL with its placeholders filled in, if the ACL applies to this client.
    fn filter_of<'a>(&self, acl: &'a Acl) -> Option<Cow<'a, str>> {
        let fill = |level: &str| match level {
            "%c" => Some(self.client_id.to_string()),
            "%u" => self.user.as_deref().map(str::to_owned),
            plain => Some(plain.to_owned()),
        };
        let for_deny = || filter_for_deny(&acl.topic, fill).map(Cow::Owned);
        self.substitute_placeholders(&acl.topic).or_else(|| (!acl.allow).then(for_deny)?)
    }

    /// Substitutes the client identifier for each `%c` level of an ACL's filter, and the user name for each `%u` level.
    /// Returns `None` if the name is missing or is not a plain topic level.
    fn substitute_placeholders<'a>(&self, pattern: &'a str) -> Option<Cow<'a, str>> {
        if !levels(pattern).any(|level| matches!(level, "%c" | "%u")) {
            return Some(Cow::Borrowed(pattern));
        }
        let mut filled = String::with_capacity(pattern.len() + 32);
        for (at, level) in levels(pattern).enumerate() {
            let level = match level {
                "%c" => &*self.client_id,
                "%u" => self.user.as_deref()?,
                plain => {
                    filled.extend([if at > 0 { "/" } else { "" }, plain]);
                    continue;
                }
            };
            // A client ID or user name must not add levels, act as a wildcard, or begin a reserved `$` topic.
            if level.contains(['/', '+', '#']) || (at == 0 && level.starts_with('$')) {
                return None;
            }
            filled.extend([if at > 0 { "/" } else { "" }, level]);
        }
        Some(Cow::Owned(filled))
    }
}

/// The filter of a deny rule for a client whose name does not fit into one topic level. `fill` substitutes the names in
/// one level of `pattern`, or returns `None` if the client lacks a name.
///
/// A name with slashes becomes several levels. No topic can contain a wildcard, so a level in which the name has one
/// denies every value.
#[must_use]
pub fn filter_for_deny(pattern: &str, fill: impl Fn(&str) -> Option<String>) -> Option<String> {
    let widen = |level: &str| if level.contains(['+', '#', '\0']) { "+".to_owned() } else { level.to_owned() };
    let fill_level = |level: &str| match fill(level)? {
        unchanged if unchanged == level => Some(unchanged),
        filled => Some(levels(&filled).map(widen).collect::<Vec<_>>().join("/")),
    };
    Some(levels(pattern).map(fill_level).collect::<Option<Vec<_>>>()?.join("/"))
}

/// Whether `pattern` covers `filter` level by level, as in mosquitto 2.1: a leading wildcard covers nothing that begins
/// with `$`, and `+/#` does not cover `#`.
pub(crate) fn covers(pattern: &str, filter: &str) -> bool {
    if filter.starts_with('$') && pattern.starts_with(['+', '#']) {
        return false;
    }
    let (mut pattern, mut filter) = (levels(pattern), levels(filter));
    loop {
        match (pattern.next(), filter.next()) {
            (Some("#"), _) | (None, None) => return true,
            (Some("+"), Some(level)) if level != "#" => {}
            (Some(one), Some(other)) if one == other => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_cover_filters_level_by_level() {
        for (pattern, covered, others) in [
            ("a/#", &["a", "a/b", "a/+/c", "a/#"][..], &["#", "+", "ab", "+/b"][..]),
            ("b/+", &["b/c", "b/+", "b/"], &["b", "b/#", "b/c/d"]),
            ("#", &["a", "+", "#", "/"], &["$SYS", "$SYS/#", "$share/g/a"]),
            ("+/#", &["a", "+/+", "/", "+/#"], &["#", "$SYS/#"]),
            ("$SYS/#", &["$SYS", "$SYS/a"], &["#", "$SYSTEM"]),
        ] {
            covered.iter().for_each(|filter| assert!(covers(pattern, filter), "{pattern} {filter}"));
            others.iter().for_each(|filter| assert!(!covers(pattern, filter), "{pattern} {filter}"));
        }
    }

    #[test]
    fn placeholders_expand_to_one_unreserved_level() {
        let rights = |user: Option<&str>, client_id: &str| RoleRights {
            roles: Vec::new(),
            defaults: None,
            kept_out: None,
            user: user.map(Arc::from),
            client_id: client_id.into(),
        };
        let client = rights(Some("ann"), "c1");
        let filled = |pattern| client.substitute_placeholders(pattern).map(Cow::into_owned);
        assert_eq!(filled("d/%c/%u/#").as_deref(), Some("d/c1/ann/#"));
        assert_eq!(filled("%u").as_deref(), Some("ann"));
        assert_eq!(filled("f/a%c").as_deref(), Some("f/a%c"), "a placeholder within a level is literal");
        for (pattern, client) in
            [("%c/#", rights(None, "$SYS")), ("x/%u", rights(None, "c")), ("x/%c", rights(None, "#"))]
        {
            assert_eq!(client.substitute_placeholders(pattern), None, "{pattern}");
        }
    }
}
