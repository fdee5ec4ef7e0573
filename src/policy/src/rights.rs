//! The access rights of one client, with a reason for each decision.

use crate::acl::AclRights;
use crate::filter_sets::{covers, overlaps};
use crate::roles::Layered;
use nightjar_dynsec::{Act, RoleRights};
use nightjar_mqtt::{QoS, topic};
use std::sync::Arc;

/// Bits for the actions in a rule.
pub(crate) mod bits {
    const PLAIN_PUBLISH: u8 = 1;
    pub(crate) const RETAIN: u8 = 2;
    const PLAIN_SUBSCRIBE: u8 = 4;
    pub(crate) const SHARE: u8 = 8;
    pub(crate) const RECEIVE: u8 = 16;
    /// Any PUBLISH.
    pub(crate) const PUBLISH: u8 = PLAIN_PUBLISH | RETAIN;
    /// Any SUBSCRIBE, and receiving its messages.
    pub(crate) const SUBSCRIBE: u8 = PLAIN_SUBSCRIBE | SHARE | RECEIVE;
    pub(crate) const ALL: u8 = PUBLISH | SUBSCRIBE;
    pub(crate) const ANY_QOS: u8 = 0b111;

    /// The actions of a rule that is limited to the levels `qos`. If it denies subscribing at some levels, a lower one is
    /// granted, whose messages must be delivered.
    pub(crate) fn at_qos(actions: u8, allow: bool, qos: u8) -> u8 {
        if allow || qos == ANY_QOS { actions } else { actions & !RECEIVE }
    }

    pub(crate) fn publish(retain: bool) -> u8 {
        if retain { RETAIN } else { PLAIN_PUBLISH }
    }

    pub(super) fn subscribe(shared: bool) -> u8 {
        if shared { SHARE } else { PLAIN_SUBSCRIBE }
    }
}

/// The location and text of a rule.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RuleSource {
    pub(crate) file: Arc<str>,
    pub(crate) line: usize,
    pub(crate) text: String,
}

/// One filter of one rule, for one client.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) allow: bool,
    pub(crate) actions: u8,
    pub(crate) qos: u8,
    pub(crate) filter: Arc<str>,
    /// Whether the filter is compared literally instead of matching topics.
    pub(crate) exact: bool,
    pub(crate) source: Arc<RuleSource>,
}

/// An action that needs a right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Publish a message.
    Publish {
        /// QoS of the message.
        qos: QoS,
        /// Whether it has the retain flag.
        retain: bool,
    },
    /// Subscribe to a filter.
    Subscribe {
        /// Requested QoS.
        qos: QoS,
        /// Whether it is a shared subscription.
        shared: bool,
    },
    /// Receive a message.
    Receive,
}

/// The rule behind a verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleRef {
    /// The rules file, or the role.
    pub file: Arc<str>,
    /// The line, counted from 1; 0 if the right comes from the credentials, or from a role.
    pub line: usize,
    /// The text of the rule.
    pub text: String,
}

/// A decision with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether it is allowed.
    pub allowed: bool,
    /// The rule that decided, if any.
    pub rule: Option<RuleRef>,
    /// The reason as a sentence.
    pub why: String,
}

/// The access rights of one client. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Rights(Inner);

#[derive(Clone, Debug)]
enum Inner {
    Open,
    Entries(Arc<[Entry]>),
    Mosquitto(Arc<AclRights>),
    Roles(Arc<Layered>),
    Mounted(Arc<Mounted>),
}

/// The rights of a client that receives only the topics below a prefix.
#[derive(Debug)]
struct Mounted {
    prefix: Arc<str>,
    rights: Rights,
}

impl Mounted {
    /// The filter `a/#` also matches `a` and `a/`, which have no name below the prefix `a/`.
    fn contains(&self, topic: &str) -> bool {
        topic.strip_prefix(&*self.prefix).is_some_and(|rest| !rest.is_empty())
    }
}

impl Rights {
    /// All rights.
    #[must_use]
    pub fn open() -> Self {
        Self(Inner::Open)
    }

    /// Whether everything is allowed, so that no checks are needed.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.0, Inner::Open)
    }

    pub(crate) fn from_entries(entries: Vec<Entry>) -> Self {
        Self(Inner::Entries(entries.into()))
    }

    pub(crate) fn from_acl(rights: AclRights) -> Self {
        Self(Inner::Mosquitto(Arc::new(rights)))
    }

    /// The rights by roles. Where these say nothing, `rest` is asked; without it, nothing else is allowed.
    #[must_use]
    pub fn with_roles(roles: RoleRights, rest: Option<Self>) -> Self {
        Self(Inner::Roles(Arc::new(Layered { roles, rest })))
    }

    /// These rights for a client with a mount point, which receives only the topics below `prefix`.
    #[must_use]
    pub fn mounted_at(self, prefix: Arc<str>) -> Self {
        Self(Inner::Mounted(Arc::new(Mounted { prefix, rights: self })))
    }

    /// The prefix that [`Self::mounted_at`] has set.
    #[must_use]
    #[inline]
    pub fn mount_point(&self) -> Option<&str> {
        match &self.0 {
            Inner::Mounted(mounted) => Some(&mounted.prefix),
            _ => None,
        }
    }

    /// The roles, if they count.
    pub(crate) fn layered(&self) -> Option<&Layered> {
        match &self.0 {
            Inner::Roles(layered) => Some(layered),
            Inner::Mounted(mounted) => mounted.rights.layered(),
            _ => None,
        }
    }

    /// Whether the client may publish to `topic`.
    #[must_use]
    pub fn publish(&self, topic: &str, qos: QoS, retain: bool) -> bool {
        match &self.0 {
            Inner::Open => true,
            Inner::Entries(entries) => is_allowed(find_publish_rule(entries, topic, qos, retain)),
            Inner::Mosquitto(rights) => find_publish_rule(&rights.grants, topic, qos, retain)
                .map_or_else(|| rights.write(topic).allowed, |grant| grant.allow),
            Inner::Roles(of) => of.allows(Act::Send, topic, |rest| rest.publish(topic, qos, retain)),
            Inner::Mounted(mounted) => mounted.rights.publish(topic, qos, retain),
        }
    }

    /// The highest QoS, up to `qos`, at which the client may subscribe to `filter` (without `$share/group/`). Roles judge shared
    /// subscriptions by all of their text: see [`subscribe_as_sent`](Self::subscribe_as_sent).
    #[must_use]
    pub fn subscribe(&self, filter: &str, shared: bool, qos: QoS) -> Option<QoS> {
        match &self.0 {
            // With mosquitto's rules every SUBSCRIBE is granted, and each delivery is checked.
            Inner::Open | Inner::Mosquitto(_) => Some(qos),
            Inner::Mounted(mounted) => mounted.rights.subscribe(filter, shared, qos),
            Inner::Roles(_) if shared => None,
            Inner::Roles(of) => of.subscribe(filter, qos),
            Inner::Entries(entries) => [QoS::ExactlyOnce, QoS::AtLeastOnce, QoS::AtMostOnce]
                .into_iter()
                .filter(|lower| *lower <= qos)
                .find(|lower| is_allowed(find_subscribe_rule(entries, filter, *lower, shared))),
        }
    }

    /// The filters of the rules that apply to this client, without those of its roles.
    #[doc(hidden)]
    #[must_use]
    pub fn rule_filters(&self) -> Vec<&str> {
        match &self.0 {
            Inner::Open => Vec::new(),
            Inner::Entries(entries) => entries.iter().map(|entry| &*entry.filter).collect(),
            Inner::Mosquitto(rights) => rights.filters(),
            Inner::Roles(layered) => layered.rest.as_ref().map(Self::rule_filters).unwrap_or_default(),
            Inner::Mounted(mounted) => mounted.rights.rule_filters(),
        }
    }

    /// Whether the client may receive messages on `topic`.
    #[must_use]
    pub fn receive(&self, topic: &str) -> bool {
        match &self.0 {
            Inner::Open => true,
            Inner::Entries(entries) => is_allowed(find_receive_rule(entries, topic)),
            Inner::Mosquitto(rights) => {
                find_receive_rule(&rights.grants, topic).map_or_else(|| rights.read(topic).allowed, |grant| grant.allow)
            }
            Inner::Roles(of) => of.allows(Act::Receive, topic, |rest| rest.receive(topic)),
            Inner::Mounted(mounted) => mounted.contains(topic) && mounted.rights.receive(topic),
        }
    }

    /// Decides and gives the reason. For a SUBSCRIBE, `topic` is the filter as it was sent: `$share/group/` included.
    #[must_use]
    pub fn explain(&self, action: Action, topic: &str) -> Verdict {
        let entry = match (&self.0, action) {
            (Inner::Open, _) => {
                return Verdict { allowed: true, rule: None, why: "there are no rules: everything is allowed".into() };
            }
            (Inner::Mounted(mounted), Action::Receive) if !mounted.contains(topic) => {
                let why = format!("the topic is outside the client's mount point, {}", mounted.prefix);
                return Verdict { allowed: false, rule: None, why };
            }
            (Inner::Mounted(mounted), action) => return mounted.rights.explain(action, topic),
            (Inner::Roles(of), action) => return of.explain(action, topic),
            (Inner::Mosquitto(rights), Action::Publish { qos, retain }) => {
                match find_publish_rule(&rights.grants, topic, qos, retain) {
                    None => return rights.write(topic).verdict(),
                    grant => grant,
                }
            }
            (Inner::Mosquitto(rights), Action::Receive) => match find_receive_rule(&rights.grants, topic) {
                None => return rights.read(topic).verdict(),
                grant => grant,
            },
            (Inner::Mosquitto(_), Action::Subscribe { .. }) => {
                let why =
                    "a mosquitto ACL file allows every SUBSCRIBE; read access is checked for each message on delivery";
                return Verdict { allowed: true, rule: None, why: why.into() };
            }
            (Inner::Entries(entries), Action::Publish { qos, retain }) => {
                find_publish_rule(entries, topic, qos, retain)
            }
            (Inner::Entries(entries), Action::Receive) => find_receive_rule(entries, topic),
            (Inner::Entries(entries), Action::Subscribe { qos, shared }) => {
                let filter = topic::parse_filter(topic).map_or(topic, |parsed| parsed.filter);
                find_subscribe_rule(entries, filter, qos, shared)
            }
        };
        let Some(entry) = entry else {
            return Verdict {
                allowed: false,
                rule: None,
                why: "no rule matches, so access is denied by default".into(),
            };
        };
        let verb = if entry.allow { "allows" } else { "denies" };
        let partly = matches!(action, Action::Subscribe { .. }) && !entry.allow && !covers(&entry.filter, topic);
        let why = if partly {
            format!("the rule {verb} {}, which overlaps the requested filter {topic}", entry.filter)
        } else {
            format!("the first matching rule {verb} {}", entry.filter)
        };
        Verdict { allowed: entry.allow, rule: Some(RuleRef::from(&*entry.source)), why }
    }
}

impl Entry {
    fn matches(&self, topic: &str) -> bool {
        if self.exact { *self.filter == *topic } else { topic::matches(&self.filter, topic) }
    }

    /// Whether it decides about a SUBSCRIBE to `filter`: an allow rule must cover all of it, a deny rule any part.
    fn decides(&self, filter: &str) -> bool {
        match (self.exact, self.allow) {
            (true, _) => *self.filter == *filter,
            (false, true) => covers(&self.filter, filter),
            (false, false) => overlaps(&self.filter, filter),
        }
    }
}

impl From<&RuleSource> for RuleRef {
    fn from(source: &RuleSource) -> Self {
        Self { file: Arc::clone(&source.file), line: source.line, text: source.text.clone() }
    }
}

fn is_allowed(entry: Option<&Entry>) -> bool {
    entry.is_some_and(|entry| entry.allow)
}

/// The first entry that matches, which decides.
fn find_publish_rule<'e>(entries: &'e [Entry], topic: &str, qos: QoS, retain: bool) -> Option<&'e Entry> {
    let (action, qos) = (bits::publish(retain), 1 << qos as u8);
    entries.iter().find(|entry| entry.actions & action != 0 && entry.qos & qos != 0 && entry.matches(topic))
}

fn find_receive_rule<'e>(entries: &'e [Entry], topic: &str) -> Option<&'e Entry> {
    entries.iter().find(|entry| entry.actions & bits::RECEIVE != 0 && entry.matches(topic))
}

/// A filter is allowed if an entry covers all of it and no earlier one denies a part.
fn find_subscribe_rule<'e>(entries: &'e [Entry], filter: &str, qos: QoS, shared: bool) -> Option<&'e Entry> {
    let (action, qos) = (bits::subscribe(shared), 1 << qos as u8);
    entries.iter().find(|entry| entry.actions & action != 0 && entry.qos & qos != 0 && entry.decides(filter))
}
