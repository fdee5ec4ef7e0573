//! The permissions of one client from all sources, and the questions that the broker asks about them.

use crate::decide::{Decision, Request};
use crate::name::{Name, STREAM_PREFIX};
use crate::{Grants, Subject};
use nightjar_dynsec::{Act, Decision as RoleDecision, RoleRights};
use nightjar_mqtt::QoS;
use std::mem::discriminant;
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
    /// The `subscribe` action of a rule. It covers plain and shared subscriptions, and also receiving messages.
    pub(crate) const SUBSCRIBE: u8 = PLAIN_SUBSCRIBE | SHARE | RECEIVE;
    pub(crate) const ALL: u8 = PUBLISH | SUBSCRIBE;
    pub(crate) const ANY_QOS: u8 = 0b111;

    /// The effective actions of a rule that is limited to the QoS levels in the bit set `qos`. A deny for only some
    /// levels does not deny receiving, because the subscription is granted at a lower level and its messages must be
    /// delivered.
    pub(crate) fn actions_at_qos(actions: u8, allow: bool, qos: u8) -> u8 {
        if allow || qos == ANY_QOS { actions } else { actions & !RECEIVE }
    }

    pub(crate) fn publish_bit(retain: bool) -> u8 {
        if retain { RETAIN } else { PLAIN_PUBLISH }
    }

    pub(crate) fn subscribe_bit(shared: bool) -> u8 {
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
    pub(crate) qos_mask: u8,
    pub(crate) filter: Arc<str>,
    /// Whether the filter is compared literally instead of matching topics.
    pub(crate) exact: bool,
    /// Whether the filter is written without the client's mount point.
    pub(crate) is_relative: bool,
    /// The only group in which the entry applies to a shared subscription. `None` for all groups.
    pub(crate) share_group: Option<Arc<str>>,
    pub(crate) source: Arc<RuleSource>,
}

/// Rules that can only take access away. They deny a request if the first matching rule is a deny.
#[derive(Clone, Debug)]
pub(crate) struct Restriction {
    pub(crate) entries: Box<[Entry]>,
    /// Whether they also deny a request that no rule matches.
    pub(crate) is_exclusive: bool,
}

/// Identifies the access rule that has decided a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleRef {
    /// The name of the rules file, or of the role, that contains the rule.
    pub file: Arc<str>,
    /// The line, counted from 1; 0 if the right comes from the credentials, or from a role.
    pub line: usize,
    /// The text of the rule.
    pub text: String,
}

/// An authorization decision, with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the request is allowed.
    pub allowed: bool,
    /// The rule that decided, if any.
    pub rule: Option<RuleRef>,
    /// The reason as a sentence.
    pub why: String,
}

/// The access rights of one client. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Rights(Option<Arc<Sources>>);

/// All sources of permissions that can allow or deny a client's requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    pub(crate) mount_point: Option<Arc<str>>,
    /// The client's dynamic security roles. Empty while dynamic security is off.
    pub(crate) roles: Box<[RoleRights]>,
    /// The rules from a token, the login service or a database.
    pub(crate) credential_rules: Box<[Entry]>,
    /// The rules from databases for a client that has its permissions from elsewhere.
    pub(crate) restrictions: Vec<Restriction>,
    pub(crate) file: File,
    /// Whether the client is a bridge. Its subscriptions come from the configuration, so only its messages are
    /// authorized.
    pub(crate) is_bridge: bool,
    /// Whether the client may be on a listener without a rules file. If so, the file must not restrict anything that
    /// the client's roles allow.
    pub(crate) may_be_exempt: bool,
}

/// The entries of the rules file that apply to the client, or the reason why no file applies.
#[derive(Clone, Debug, Default)]
pub(crate) enum File {
    /// No rules file applies, and everything is allowed.
    #[default]
    Unrestricted,
    /// No rules file applies, and only roles allow anything.
    Absent,
    Superuser,
    Rules(Box<[Entry]>),
    Mosquitto(Box<[Entry]>),
}

impl File {
    pub(crate) fn entries(&self) -> &[Entry] {
        match self {
            Self::Rules(entries) | Self::Mosquitto(entries) => entries,
            Self::Unrestricted | Self::Absent | Self::Superuser => &[],
        }
    }
}

impl Rights {
    /// Rights that allow everything.
    #[must_use]
    pub fn open() -> Self {
        Self(None)
    }

    /// Whether everything is allowed, so that no checks are needed.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.is_none()
    }

    /// Whether these rights are a clone of `other`. Rights that were computed separately are not, unless they are open.
    #[must_use]
    pub fn is_clone_of(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    /// Whether both rights consist of the same rules. This quick check is false with roles or restrictions.
    #[must_use]
    pub fn has_same_rules(&self, other: &Self) -> bool {
        fn rules(entries: &[Entry]) -> impl Iterator<Item = impl PartialEq> {
            entries.iter().map(|e| (e.allow, e.actions, e.qos_mask, &e.filter, e.exact, e.is_relative, &e.share_group))
        }
        let (Some(one), Some(other)) = (self.sources(), other.sources()) else { return self.is_clone_of(other) };
        [one, other].iter().all(|sources| sources.roles.is_empty() && sources.restrictions.is_empty())
            && (&one.mount_point, discriminant(&one.file)) == (&other.mount_point, discriminant(&other.file))
            && rules(&one.credential_rules).eq(rules(&other.credential_rules))
            && rules(one.file.entries()).eq(rules(other.file.entries()))
    }

    /// Whether no source of permissions is needed to allow the client's requests.
    #[must_use]
    pub fn has_no_rules(&self) -> bool {
        self.sources().is_none_or(|sources| matches!(sources.file, File::Unrestricted) && sources.roles.is_empty())
    }

    pub(crate) fn new(credentials: Vec<Entry>, file: File) -> Self {
        Self(Some(Arc::new(Sources { credential_rules: credentials.into(), file, ..Sources::default() })))
    }

    #[inline]
    pub(crate) fn sources(&self) -> Option<&Sources> {
        self.0.as_deref()
    }

    fn sources_mut(&mut self) -> &mut Sources {
        Arc::make_mut(self.0.get_or_insert_default())
    }

    /// Rights based on roles. Requests that the roles do not decide fall back to `rest`, or are denied if it is `None`.
    #[must_use]
    pub fn with_roles(roles: RoleRights, rest: Option<Self>) -> Self {
        let mut rights = rest.unwrap_or_else(|| Self::new(Vec::new(), File::Absent));
        let sources = rights.sources_mut();
        sources.roles = std::iter::once(roles).chain(std::mem::take(&mut sources.roles)).collect();
        rights
    }

    /// These rights for a client with a mount point, which receives only the topics below `prefix`.
    #[must_use]
    pub fn mounted_at(mut self, prefix: Arc<str>) -> Self {
        self.sources_mut().mount_point = Some(prefix);
        self
    }

    /// These rights without what `grants` deny. Their allow rules are only exceptions to their own denials.
    #[must_use]
    pub fn restricted_by(mut self, grants: &Grants, subject: &Subject<'_>) -> Self {
        let restriction = Restriction { entries: grants.entries(subject).into(), is_exclusive: grants.is_exclusive };
        self.sources_mut().restrictions.push(restriction);
        self
    }

    /// Marks these rights as a bridge's. A bridge receives only the topics to which its user could subscribe, however
    /// wide its topic rules are.
    #[must_use]
    pub fn for_bridge(mut self) -> Self {
        self.sources_mut().is_bridge = true;
        self
    }

    /// Extends these rights with those that the client's roles would give it on a listener without a rules file.
    #[must_use]
    pub fn or_exempt(mut self) -> Self {
        self.sources_mut().may_be_exempt = true;
        self
    }

    /// The prefix that [`Self::mounted_at`] has set.
    #[must_use]
    #[inline]
    pub fn mount_point(&self) -> Option<&str> {
        self.sources()?.mount_point.as_deref()
    }

    /// Whether dynamic security takes part in decisions.
    #[must_use]
    pub fn has_roles(&self) -> bool {
        self.sources().is_some_and(|sources| !sources.roles.is_empty())
    }

    /// Whether a request is allowed.
    #[must_use]
    pub fn allows(&self, request: Request, name: &Name<'_>) -> bool {
        self.decide(request, name).allows()
    }

    /// Whether the client's credentials allow a request, whatever the rules file says.
    #[must_use]
    pub fn credentials_allow(&self, request: Request, name: &Name<'_>) -> bool {
        matches!(self.decide(request, name), Decision::Credentials(Entry { allow: true, .. }) | Decision::Superuser)
    }

    /// The highest QoS, up to `qos`, at which the client may subscribe.
    #[must_use]
    pub fn granted_qos(&self, name: &Name<'_>, qos: QoS) -> Option<QoS> {
        let levels = [QoS::ExactlyOnce, QoS::AtLeastOnce, QoS::AtMostOnce];
        levels.into_iter().find(|level| *level <= qos && self.allows(Request::Subscribe(*level), name))
    }

    /// Whether the client may receive messages on `topic`.
    #[must_use]
    pub fn receive(&self, topic: &str) -> bool {
        self.is_open() || self.allows(Request::Receive, &Name::routed(topic))
    }

    /// Whether the client may read a stream. That needs the rights for a subscription to the topic `$stream/NAME`,
    /// which no mount point changes.
    #[must_use]
    pub fn may_read_stream(&self, stream: &str) -> bool {
        self.decide_stream(stream, Self::allows)
    }

    /// Calls `decide` with the request that decides whether the client may read a stream.
    pub fn decide_stream<T>(&self, stream: &str, decide: impl FnOnce(&Self, Request, &Name<'_>) -> T) -> T {
        let (mut rights, topic) = (self.clone(), format!("{STREAM_PREFIX}{stream}"));
        if self.mount_point().is_some() {
            rights.sources_mut().mount_point = None;
        }
        let name = Name::routed(&topic);
        let request = match rights.granted_qos(&name, QoS::ExactlyOnce) {
            Some(_) => Request::Receive,
            None => Request::Subscribe(QoS::AtMostOnce),
        };
        decide(&rights, request, &name)
    }

    /// Whether an existing subscription is suspended, because it would be denied now. Only roles need this, because the
    /// other sources of permissions are checked for each message.
    #[must_use]
    pub fn mutes(&self, sent: &str) -> bool {
        let depends_on_roles = |sources: &Sources| {
            let manages_user = |roles: &RoleRights| roles.decide(Act::Subscribe, sent) != RoleDecision::Unknown;
            !sources.is_bridge && (matches!(sources.file, File::Absent) || sources.roles.iter().any(manages_user))
        };
        let is_denied = |rights: &Self| rights.granted_qos(&Name::subscribed(sent), QoS::ExactlyOnce).is_none();
        self.sources().filter(|sources| depends_on_roles(sources) && is_denied(self)).is_some_and(|sources| {
            sources.restrictions.is_empty()
                || is_denied(&Self(Some(Arc::new(Sources { restrictions: Vec::new(), ..sources.clone() }))))
        })
    }

    /// Whether an explicit ACL of a role allows the action, as `$CONTROL` topics require.
    #[must_use]
    pub fn allows_by_name(&self, act: Act, topic: &str) -> bool {
        let request = match act {
            Act::Send => Request::Publish { qos: QoS::AtMostOnce, retain: false },
            Act::Receive => Request::Receive,
            Act::Subscribe => Request::Subscribe(QoS::AtMostOnce),
            Act::Unsubscribe => Request::Unsubscribe,
        };
        matches!(self.decide(request, &Name::routed(topic)), Decision::Roles(RoleDecision::ByAcl(_, acl)) if acl.allow)
    }
}

impl From<&RuleSource> for RuleRef {
    fn from(source: &RuleSource) -> Self {
        Self { file: Arc::clone(&source.file), line: source.line, text: source.text.clone() }
    }
}
