//! The authorization decision. `docs/access-rules.md` has its order of precedence as a table.

use crate::filter_sets::{covers, overlaps};
use crate::name::Name;
use crate::rights::{Entry, File, Rights, Sources, bits};
use nightjar_dynsec::{Acl, AclKind, Act, Decision as RoleDecision, RoleRights};
use nightjar_mqtt::{QoS, topic};

/// The only topics below `$SYS` to which a mosquitto ACL file can allow publishing. Bridges report their state there.
const WRITABLE_SYS_FILTER: &str = "$SYS/broker/connection/+/state";

/// The operation that a client requests on a topic or filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Publish a message or a will.
    Publish {
        /// The QoS of the message.
        qos: QoS,
        /// Whether it has the retain flag.
        retain: bool,
    },
    /// Subscribe at exactly this QoS.
    Subscribe(QoS),
    /// Unsubscribe.
    Unsubscribe,
    /// Receive a message.
    Receive,
}

/// The outcome of an authorization request, by the source of permissions that decided it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Decision<'r> {
    OutsideMountPoint,
    Credentials(&'r Entry),
    /// The client's permissions in a database allow only what they list, and do not list the request.
    NotInDatabase,
    /// A dynamic security role, or the default access of dynamic security, has decided. This is also the result if the
    /// roles leave the request undecided and no other source of permissions exists.
    Roles(RoleDecision<'r>),
    Superuser,
    File(&'r Entry),
    NoRules,
    /// The rules file does not restrict this kind of request.
    Unchecked,
    ReservedByMosquitto,
    NoMatch,
}

impl Decision<'_> {
    pub(crate) fn allows(self) -> bool {
        match self {
            Self::Credentials(entry) | Self::File(entry) => entry.allow,
            Self::Roles(decision) => decision.allows() == Some(true),
            Self::Superuser | Self::NoRules | Self::Unchecked => true,
            Self::OutsideMountPoint | Self::NotInDatabase | Self::ReservedByMosquitto | Self::NoMatch => false,
        }
    }
}

impl Rights {
    /// Decides a request by combining all sources of permissions. Every other method that allows, denies or explains a
    /// request calls this one.
    #[inline]
    pub(crate) fn decide(&self, request: Request, name: &Name<'_>) -> Decision<'_> {
        let Some(sources) = self.sources() else { return Decision::NoRules };
        let decision = sources.first_source_decision(request, name);
        if !name.is_shared() || sources.roles.is_empty() || !decision.allows() {
            return decision;
        }
        // Roles match the filter with its `$share/GROUP/` prefix, which could hide the topic from a deny rule.
        match sources.first_source_decision(request, &Name::routed(name.topic())) {
            unshared if unshared.allows() => decision,
            reserved @ Decision::Roles(RoleDecision::Reserved) => reserved,
            _ => {
                let allow = if let Decision::Roles(RoleDecision::ByAcl(_, acl)) = decision { Some(acl) } else { None };
                sources.find_shared_deny(request, name, allow).unwrap_or(decision)
            }
        }
    }
}

impl Sources {
    fn first_source_decision(&self, request: Request, name: &Name<'_>) -> Decision<'_> {
        // The filter `a/#` also matches `a` and `a/`, which have no name below the mount point `a/`.
        if request == Request::Receive
            && self.mount_point.is_some()
            && self.strip_mount_point(name).is_none_or(str::is_empty)
        {
            return Decision::OutsideMountPoint;
        }
        for restriction in self.restrictions.iter().filter(|_| request != Request::Unsubscribe) {
            match restriction.entries.iter().find(|entry| self.entry_applies(entry, request, name)) {
                Some(deny) if !deny.allow => return Decision::Credentials(deny),
                None if restriction.is_exclusive => return Decision::NotInDatabase,
                _ => {}
            }
        }
        let credentials = self.credential_rules.iter().find(|entry| self.entry_applies(entry, request, name));
        if let Some(deny) = credentials.filter(|entry| !entry.allow) {
            return Decision::Credentials(deny);
        }
        for roles in &self.roles {
            let decision = self.decide_by_roles(roles, request, name);
            if decision.allows().is_some() || matches!(self.file, File::Absent) {
                return Decision::Roles(decision);
            }
        }
        credentials.map_or_else(|| self.decide_by_file(request, name), Decision::Credentials)
    }

    pub(crate) fn decide_by_file(&self, request: Request, name: &Name<'_>) -> Decision<'_> {
        let is_reserved = || name.topic().starts_with("$SYS/") && !topic::matches(WRITABLE_SYS_FILTER, name.topic());
        match (&self.file, request) {
            (File::Unrestricted, _) => Decision::NoRules,
            (File::Superuser, _) => Decision::Superuser,
            (_, Request::Unsubscribe) | (File::Mosquitto(_), Request::Subscribe(_)) => Decision::Unchecked,
            (File::Mosquitto(_), Request::Publish { .. }) if is_reserved() => Decision::ReservedByMosquitto,
            (file, _) => file
                .entries()
                .iter()
                .find(|entry| self.entry_applies(entry, request, name))
                .map_or(Decision::NoMatch, Decision::File),
        }
    }

    fn decide_by_roles<'r>(&'r self, roles: &'r RoleRights, request: Request, name: &Name<'_>) -> RoleDecision<'r> {
        let decision = match request {
            Request::Publish { .. } => return roles.decide(Act::Send, name.topic()),
            Request::Subscribe(_) => return roles.decide(Act::Subscribe, name.stored()),
            Request::Unsubscribe => return roles.decide(Act::Unsubscribe, name.stored()),
            Request::Receive => roles.decide(Act::Receive, name.topic()),
        };
        // Roles allow receiving on the assumption that they authorized the subscription. That assumption is wrong if
        // the rules file granted the subscription, or if the subscription comes from a bridge's topic rule.
        let has_file = !matches!(self.file, File::Absent) && !self.may_be_exempt;
        let is_assumed = self.is_bridge || (decision == RoleDecision::Default && has_file);
        if decision.allows() != Some(true) || !is_assumed {
            return decision;
        }
        match roles.decide_subscription_to(name.topic()) {
            unshared if unshared.allows() == Some(true) => decision,
            unshared if self.is_bridge => unshared,
            _ if self.allows_shared_subscription(roles, name) => decision,
            _ => RoleDecision::Open,
        }
    }

    /// Whether an ACL allows a shared subscription that matches a topic.
    fn allows_shared_subscription(&self, roles: &RoleRights, name: &Name<'_>) -> bool {
        roles.acls().any(|(_, acl, filter)| {
            acl.allow
                && acl.kind.act() == Act::Subscribe
                && strip_share_prefix(&filter).is_some_and(|topics| topic::matches(topics, name.topic()))
                && self.find_shared_deny(Request::Receive, name, Some(acl)).is_none()
        })
    }

    /// Finds a deny rule for any topic of a shared subscription. `allow` is the ACL that matched the subscription with
    /// its `$share/GROUP/` prefix. That ACL overrides a later deny only if its filter is narrower than the deny's. For
    /// example, an ACL that allows `$share/g/jobs` overrides a later deny for `#`.
    fn find_shared_deny(&self, request: Request, name: &Name<'_>, allow: Option<&Acl>) -> Option<Decision<'_>> {
        let act = if request == Request::Unsubscribe { Act::Unsubscribe } else { Act::Subscribe };
        let is_exception = |allowed: Option<&str>, denied: &str| {
            allowed
                .and_then(strip_share_prefix)
                .is_some_and(|allowed| covers(denied, allowed) && !covers(allowed, denied))
        };
        let mut allowed = None;
        for (role, acl, filter) in
            self.roles.iter().flat_map(RoleRights::acls).filter(|(_, acl, _)| acl.kind.act() == act)
        {
            let matches = match acl.kind {
                AclKind::SubscribePattern | AclKind::UnsubscribePattern => overlaps(&filter, name.topic()),
                _ => request != Request::Receive && filter == name.topic(),
            };
            if allow.is_some_and(|allow| std::ptr::eq(allow, acl)) {
                allowed = Some(filter);
            } else if !acl.allow && matches && !is_exception(allowed.as_deref(), &filter) {
                return Some(Decision::Roles(RoleDecision::ByAcl(role, acl)));
            }
        }
        let matching =
            self.file.entries().iter().filter(|entry| !self.may_be_exempt && self.entry_applies(entry, request, name));
        matching
            .take_while(|entry| !entry.allow)
            .find(|deny| !is_exception(allowed.as_deref(), &deny.filter))
            .map(Decision::File)
    }

    #[inline]
    fn entry_applies(&self, entry: &Entry, request: Request, name: &Name<'_>) -> bool {
        let (action, qos) = match request {
            Request::Publish { qos, retain } => (bits::publish_bit(retain), 1 << qos as u8),
            Request::Subscribe(qos) => (bits::subscribe_bit(name.is_shared()), 1 << qos as u8),
            Request::Receive => (bits::RECEIVE, bits::ANY_QOS),
            Request::Unsubscribe => return false,
        };
        let matches = |text: &str| match request {
            _ if entry.exact => *entry.filter == *text,
            // With a mosquitto ACL file, a partly denied subscription is granted, and its messages are filtered.
            Request::Subscribe(_) if entry.allow || matches!(self.file, File::Mosquitto(_)) => {
                covers(&entry.filter, text)
            }
            Request::Subscribe(_) => overlaps(&entry.filter, text),
            _ => topic::matches(&entry.filter, text),
        };
        let is_other_group = |group: &str| action == bits::SHARE && name.stored().split('/').nth(1) != Some(group);
        if entry.actions & action == 0
            || entry.qos_mask & qos == 0
            || entry.share_group.as_deref().is_some_and(is_other_group)
        {
            return false;
        }
        let Some(mount_point) = self.mount_point.as_deref().filter(|_| entry.is_relative) else {
            return matches(name.topic());
        };
        // Earlier releases compared relative rules with the full topic, including the mount point. A deny rule that was
        // written with the mount point therefore still applies.
        let is_full_deny = !entry.allow && entry.filter.starts_with(mount_point);
        self.strip_mount_point(name).is_some_and(matches) || (is_full_deny && matches(name.topic()))
    }

    fn strip_mount_point<'n>(&self, name: &'n Name<'_>) -> Option<&'n str> {
        name.topic().strip_prefix(self.mount_point.as_deref()?)
    }
}

/// The filter of a shared-subscription ACL without its `$share/GROUP/` prefix. `$share/#` covers all topics.
pub(crate) fn strip_share_prefix(filter: &str) -> Option<&str> {
    filter.strip_prefix("$share/").map(|rest| rest.split_once('/').map_or(rest, |(_, topics)| topics))
}
