//! Which messages of a subscription its client may not receive. They are left out when a route is drawn, without a trace, so
//! an operator who asks is told from the rules.

use crate::acl::fill_in;
use crate::filter_sets::common_topic;
use crate::rights::bits;
use crate::{Action, Policy, Rights, Subject, Verdict};
use nightjar_dynsec::{AclKind, Role};
use nightjar_mqtt::topic;
use std::sync::Arc;

impl Policy {
    /// The filters of all rules that deny receiving, as they read for this client, whether they apply to it or not.
    #[must_use]
    pub fn receive_denials(&self, subject: &Subject<'_>) -> Vec<Arc<str>> {
        match self {
            Self::Open => Vec::new(),
            Self::Rules(rules) => {
                let denials = rules.rules.iter().filter(|rule| !rule.allow && rule.actions & bits::RECEIVE != 0);
                denials.flat_map(|rule| &rule.filters).filter_map(|(_, filter)| filter.for_subject(subject)).collect()
            }
            Self::Mosquitto(acl) => acl.denials(subject),
        }
    }
}

/// The same for the ACLs of roles.
pub fn receive_denials_of_roles<'r>(
    roles: impl Iterator<Item = &'r Arc<Role>>,
    subject: &Subject<'_>,
) -> Vec<Arc<str>> {
    let denials =
        roles.flat_map(|role| &role.acls).filter(|acl| !acl.allow && acl.kind == AclKind::PublishClientReceive);
    denials.filter_map(|acl| fill_in(&acl.topic, subject)).map(Arc::from).collect()
}

impl Rights {
    /// A topic of `filter` (without `$share`) that may not be received, and why. It is looked for within `denials`, and
    /// where nothing allows it.
    #[must_use]
    pub fn withheld(&self, filter: &str, denials: &[Arc<str>]) -> Option<(String, Verdict)> {
        let valid = denials.iter().map(|denial| &**denial).filter(|denial| topic::validate_filter(denial).is_ok());
        // `a/#` has `a` too, but `a/x` is the better example.
        let examples = valid.chain([filter]).flat_map(|within| [within.replace('#', "+"), within.to_owned()]);
        let name = examples.filter_map(|within| common_topic(filter, &within)).find(|name| !self.receive(name))?;
        let verdict = self.explain(Action::Receive, &name);
        Some((name, verdict))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Acl, Rules};

    fn withheld(policy: &Policy, user: &str, filter: &str) -> Option<(String, Option<usize>)> {
        let subject = Subject { user: Some(user), client_id: "c", ..Subject::default() };
        let found = policy.rights_from(&subject, None).withheld(filter, &policy.receive_denials(&subject));
        found.map(|(name, verdict)| (name, verdict.rule.map(|rule| rule.line)))
    }

    #[test]
    fn a_topic_that_is_kept_back_is_found_with_its_rule() {
        let text = "deny user display to receive on hall/oven/#\nallow everyone to subscribe on hall/#\n";
        let rules = Policy::Rules(Rules::parse("rules", text).expect("they are right"));
        assert_eq!(withheld(&rules, "display", "hall/#"), Some(("hall/oven/x".into(), Some(1))));
        assert_eq!(withheld(&rules, "display", "hall/+/temp"), Some(("hall/oven/temp".into(), Some(1))));
        assert_eq!((withheld(&rules, "display", "hall/lamp/#"), withheld(&rules, "other", "hall/#")), (None, None));
        let text = "user u\npattern read a/#\ntopic read b/1\npattern deny a/%u\n";
        let acl = Policy::Mosquitto(Acl::parse("acl", text).expect("it is right"));
        assert_eq!(withheld(&acl, "u", "a/+"), Some(("a/u".into(), Some(4))));
        assert_eq!(withheld(&acl, "u", "b/+"), Some(("b/x".into(), None)));
    }
}
