//! Answers questions about a client's access to whole filters by checking example topics. A decision can change only at
//! the boundary of a rule, so the examples are derived from the client's rules.

use crate::decide::{Request, strip_share_prefix};
use crate::filter_sets::{common_topic, intersection};
use crate::name::Name;
use crate::{Rights, Verdict};
use nightjar_dynsec::RoleRights;
use nightjar_mqtt::{QoS, topic};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of regions into which [`Rights::regions_of`] divides a filter.
const MAX_REGIONS: usize = 512;
/// Replacements for the wildcards of a region, which no narrower rule is expected to match.
const ANY_LEVEL: &str = "\u{1}";
const ANY_LEVELS: &str = "+/+/+/+/+/+/+/+";

/// Example topics that match `filter`: first topics that also match one of `rules`, then arbitrary ones.
pub(crate) fn example_topics<'a>(filter: &'a str, rules: &'a [Arc<str>]) -> impl Iterator<Item = String> + 'a {
    let valid = rules.iter().map(|rule| &**rule).filter(|rule| topic::validate_filter(rule).is_ok());
    // `a/#` also matches `a`, but `a/x` is the better example.
    let variants = valid.chain([filter]).flat_map(|within| [within.replace('#', "+"), within.to_owned()]);
    variants.filter_map(|within| common_topic(filter, &within))
}

impl Rights {
    /// The filters of the client's allow rules, or of its deny rules, from all sources. They include the mount point.
    #[must_use]
    pub fn filters(&self, allow: bool) -> Vec<Arc<str>> {
        let Some(sources) = self.sources() else { return Vec::new() };
        let acls = sources.roles.iter().flat_map(RoleRights::acls).filter(|(_, acl, _)| acl.allow == allow);
        let restricting = sources.restrictions.iter().flat_map(|restriction| &restriction.entries);
        let entries = restricting.chain(&sources.credential_rules).chain(sources.file.entries());
        let entries = entries.filter(|entry| entry.allow == allow);
        let mounted = entries.map(|entry| match self.mount_point().filter(|_| entry.is_relative) {
            Some(mount_point) => format!("{mount_point}{}", entry.filter).into(),
            None => Arc::clone(&entry.filter),
        });
        acls.map(|(.., filter)| strip_share_prefix(&filter).unwrap_or(&filter).into()).chain(mounted).collect()
    }

    /// Finds a topic of `filter` (without `$share`) that the client may not receive, and the reason. Tries topics that
    /// match `denials`, then an arbitrary topic, which catches denial by default.
    #[must_use]
    pub fn withheld(&self, filter: &str, denials: &[Arc<str>]) -> Option<(String, Verdict)> {
        let name =
            example_topics(filter, denials).find(|name| self.is_below_mount_point(name) && !self.receive(name))?;
        let verdict = self.verdict(Request::Receive, &Name::routed(&name));
        Some((name, verdict))
    }

    /// The reason for the denial, if the client may receive no topic of `filter`.
    #[must_use]
    pub fn withholds_all(&self, filter: &str) -> Option<Verdict> {
        let receives_some = example_topics(filter, &self.filters(true)).any(|name| self.receive(&name));
        self.withheld(filter, &[]).filter(|_| !receives_some).map(|(_, verdict)| verdict)
    }

    /// Finds a request that these rights allow but the rights `new` deny. Returns the request and its topic filter.
    /// Receiving is checked only for the topics of `subscriptions`.
    #[must_use]
    pub fn lost_in(&self, new: &Self, subscriptions: &[Arc<str>]) -> Option<(Request, Arc<str>)> {
        let subscribed: Vec<Arc<str>> =
            subscriptions.iter().map(|filter| Name::subscribed(filter).topic().into()).collect();
        let reachable: [Arc<str>; 1] = [format!("{}#", self.mount_point().unwrap_or_default()).into()];
        let rules = [&subscribed[..], &self.filters(true), &new.filters(false), &reachable].concat();
        let is_lost = |request, name: String| {
            self.is_below_mount_point(&name)
                && self.allows(request, &Name::routed(&name))
                && !new.allows(request, &Name::routed(&name))
        };
        let publish = Request::Publish { qos: QoS::AtLeastOnce, retain: false };
        rules.into_iter().find_map(|rule| {
            let is_subscribed = |name: &String| subscribed.iter().any(|filter| topic::matches(filter, name));
            if example_topics(&rule, &subscribed).filter(is_subscribed).any(|name| is_lost(Request::Receive, name)) {
                return Some((Request::Receive, rule));
            }
            let loses_publish = example_topics(&rule, &reachable).any(|name| is_lost(publish, name));
            loses_publish.then_some((publish, rule))
        })
    }

    /// Whether a subscription gets a message under these rights that it does not get under the rights `new`.
    #[must_use]
    pub fn loses_messages_in(&self, new: &Self, subscription: &str) -> bool {
        let (rules, is_muted) = ([self.filters(true), new.filters(false)].concat(), new.mutes(subscription));
        let is_lost = |name: String| self.receive(&name) && (is_muted || !new.receive(&name));
        !self.mutes(subscription) && example_topics(Name::subscribed(subscription).topic(), &rules).any(is_lost)
    }

    /// Divides `filter` at the boundaries of the client's rules, and returns each region with an example topic. A topic
    /// gets the same decisions as the example of the narrowest region that matches it.
    #[must_use]
    pub fn regions_of(&self, filter: &str) -> Vec<(String, String)> {
        let mounted = self.mount_point().map(|prefix| format!("{prefix}#").into());
        let rules = mounted.into_iter().chain(self.filters(true)).chain(self.filters(false));
        let mut regions = BTreeSet::from([filter.to_owned()]);
        for rule in rules.filter(|rule| topic::validate_filter(rule).is_ok()) {
            let parts = regions.iter().filter_map(|region| intersection(region, &rule));
            regions.extend(parts.take(MAX_REGIONS - regions.len()).collect::<Vec<_>>());
        }
        let example = |region: &str| region.replace('#', ANY_LEVELS).replace('+', ANY_LEVEL);
        regions.iter().map(|region| (region.clone(), example(region))).collect()
    }

    /// Whether a topic is below the client's mount point, if it has one.
    pub(crate) fn is_below_mount_point(&self, topic: &str) -> bool {
        topic.strip_prefix(self.mount_point().unwrap_or_default()).is_some_and(|rest| !rest.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use crate::{Acl, Policy, Rules, Subject};

    fn first_withheld_topic(policy: &Policy, user: &str, filter: &str) -> Option<(String, Option<usize>)> {
        let subject = Subject { user: Some(user), client_id: "c", ..Subject::default() };
        let rights = policy.rights_from(&subject, None);
        let found = rights.withheld(filter, &rights.filters(false));
        found.map(|(name, verdict)| (name, verdict.rule.map(|rule| rule.line)))
    }

    #[test]
    fn withheld_finds_a_denied_topic_and_its_rule() {
        let text = "deny user display to receive on hall/oven/#\nallow everyone to subscribe on hall/#\n";
        let rules = Policy::Rules(Rules::parse("rules", text).expect("valid rules"));
        assert_eq!(first_withheld_topic(&rules, "display", "hall/#"), Some(("hall/oven/x".into(), Some(1))));
        assert_eq!(first_withheld_topic(&rules, "display", "hall/+/temp"), Some(("hall/oven/temp".into(), Some(1))));
        assert_eq!(
            (first_withheld_topic(&rules, "display", "hall/lamp/#"), first_withheld_topic(&rules, "other", "hall/#")),
            (None, None)
        );
        let text = "user u\npattern read a/#\ntopic read b/1\npattern deny a/%u\n";
        let acl = Policy::Mosquitto(Acl::parse("acl", text).expect("valid ACL"));
        assert_eq!(first_withheld_topic(&acl, "u", "a/+"), Some(("a/u".into(), Some(4))));
        assert_eq!(first_withheld_topic(&acl, "u", "b/+"), Some(("b/x".into(), None)));
    }
}
