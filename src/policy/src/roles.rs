//! The rights of a client whose roles are asked first, and the rules only where no role says anything.

use crate::rights::{Action, Rights, RuleRef, Verdict};
use nightjar_dynsec::{Act, Decision, RoleRights};
use nightjar_mqtt::{QoS, topic};

/// Roles, and whoever is asked behind them.
#[derive(Debug)]
pub(crate) struct Layered {
    pub(crate) roles: RoleRights,
    pub(crate) rest: Option<Rights>,
}

impl Layered {
    /// Default access allows receiving on the assumption that roles have checked the subscription. If only the rules can have
    /// granted it, they decide about its messages too: mosquitto's ACL file checks nothing else.
    fn decide(&self, act: Act, topic: &str) -> Decision<'_> {
        let is_left_to_rest =
            || act == Act::Receive && self.rest.is_some() && !self.roles.allows_subscription_to(topic);
        match self.roles.decide(act, topic) {
            Decision::Default if is_left_to_rest() => Decision::Open,
            decision => decision,
        }
    }

    pub(crate) fn allows(&self, act: Act, topic: &str, ask_rest: impl FnOnce(&Rights) -> bool) -> bool {
        self.decide(act, topic).allows().unwrap_or_else(|| self.rest.as_ref().is_some_and(ask_rest))
    }

    pub(crate) fn subscribe(&self, sent: &str, qos: QoS) -> Option<QoS> {
        match self.roles.decide(Act::Subscribe, sent).allows() {
            Some(allowed) => allowed.then_some(qos),
            None => self.rest.as_ref()?.subscribe_as_sent(sent, qos),
        }
    }

    pub(crate) fn explain(&self, action: Action, topic: &str) -> Verdict {
        let act = match action {
            Action::Publish { .. } => Act::Send,
            Action::Receive => Act::Receive,
            Action::Subscribe { .. } => Act::Subscribe,
        };
        self.explain_act(act, topic, |rest| rest.explain(action, topic))
    }

    fn explain_act(&self, act: Act, topic: &str, ask_rest: impl FnOnce(&Rights) -> Verdict) -> Verdict {
        let decision = self.decide(act, topic);
        let rule = |role: &str, text: String| Some(RuleRef { file: format!("role {role}").into(), line: 0, text });
        let (rule, why) = match decision {
            Decision::ByAcl(role, acl) => {
                (rule(&role.name, acl.to_string()), "this is the first matching ACL, in order of role and priority")
            }
            Decision::ByWildcard(role) => {
                (rule(&role.name, "allowwildcardsubs false".to_owned()), "the role denies filters with wildcards")
            }
            Decision::Default => (None, "no ACL matches, and default access allows it"),
            Decision::Reserved => (None, "$CONTROL topics require an ACL that names them explicitly, and none matches"),
            Decision::KeptOut(why) => return Verdict { allowed: false, rule: None, why: why.to_string() },
            Decision::Open | Decision::Unknown => match &self.rest {
                Some(rest) => {
                    let verdict = ask_rest(rest);
                    return Verdict {
                        why: format!("no role decides this, so the other permissions apply: {}", verdict.why),
                        ..verdict
                    };
                }
                None if decision == Decision::Unknown => {
                    (None, "dynamic security does not manage this user, and there are no access rules")
                }
                None => (None, "no ACL matches, and default access denies it"),
            },
        };
        Verdict { allowed: decision.allows().unwrap_or(false), rule, why: why.to_owned() }
    }
}

impl Rights {
    /// The highest QoS, up to `qos`, at which the client may subscribe to a filter, as it was sent: `$share/group/` included.
    #[must_use]
    pub fn subscribe_as_sent(&self, sent: &str, qos: QoS) -> Option<QoS> {
        if let Some(layered) = self.layered() {
            return layered.subscribe(sent, qos);
        }
        let parsed = topic::parse_filter(sent).ok()?;
        self.subscribe(parsed.filter, parsed.share.is_some(), qos)
    }

    /// Whether the client may unsubscribe from a filter, as it was sent. Only roles deny that.
    #[must_use]
    pub fn unsubscribe(&self, sent: &str) -> bool {
        self.layered().is_none_or(|layered| layered.allows(Act::Unsubscribe, sent, |rest| rest.unsubscribe(sent)))
    }

    /// The same, with the reason.
    #[must_use]
    pub fn explain_unsubscribe(&self, sent: &str) -> Verdict {
        match self.layered() {
            Some(layered) => layered.explain_act(Act::Unsubscribe, sent, |rest| rest.explain_unsubscribe(sent)),
            None => Verdict { allowed: true, rule: None, why: "access rules do not restrict UNSUBSCRIBE".to_owned() },
        }
    }

    /// Whether a subscription that there is brings nothing any more, since neither roles nor what is behind them allow it now.
    /// Where no roles count, the rules look at each message instead.
    #[must_use]
    pub fn mutes(&self, sent: &str) -> bool {
        let is_muted = |layered: &Layered| match layered.roles.decide(Act::Subscribe, sent).allows() {
            Some(allowed) => !allowed,
            None => layered.rest.as_ref().is_none_or(|rest| rest.subscribe_as_sent(sent, QoS::AtMostOnce).is_none()),
        };
        self.layered().is_some_and(is_muted)
    }

    /// Whether roles decide.
    #[must_use]
    pub fn has_roles(&self) -> bool {
        self.layered().is_some()
    }

    /// Whether an ACL allows this by the name of the topic, as `$CONTROL` needs it. Nobody else can.
    #[must_use]
    pub fn allows_by_name(&self, act: Act, topic: &str) -> bool {
        let is_allowed = |layered: &Layered| match layered.roles.decide(act, topic) {
            Decision::ByAcl(_, acl) => acl.allow,
            _ => false,
        };
        self.layered().is_some_and(is_allowed)
    }
}
