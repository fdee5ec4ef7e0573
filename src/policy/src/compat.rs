//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::acl::substitute_placeholders;
use crate::decide::Request;
use crate::name::{Name, Resolver};
use crate::rights::bits;
use crate::{Action, Policy, Rights, Subject, Verdict};
use nightjar_dynsec::{AclKind, Role};
use nightjar_mqtt::QoS;
use std::sync::Arc;

impl Policy {
    /// The access rights of a client without a known address.
    #[must_use]
    pub fn rights(&self, subject: &Subject<'_>) -> Rights {
        self.rights_from(subject, None)
    }

    /// The lines of the rules that have a filter starting with `prefix`.
    #[must_use]
    pub fn lines_with_prefix(&self, prefix: &str) -> Vec<usize> {
        let Self::Rules(rules) = self else { return Vec::new() };
        let found = rules.rules.iter().filter(|rule| rule.filters.iter().any(|(_, of)| of.text().starts_with(prefix)));
        found.map(|rule| rule.source.line).collect()
    }

    /// The filters of all rules that deny receiving, as they read for this client, whether they apply to it or not.
    #[must_use]
    pub fn receive_denials(&self, subject: &Subject<'_>) -> Vec<Arc<str>> {
        match self {
            Self::Open => Vec::new(),
            Self::Rules(rules) => {
                let denials = rules.rules.iter().filter(|rule| !rule.allow && rule.actions & bits::RECEIVE != 0);
                denials.flat_map(|rule| &rule.filters).filter_map(|(_, filter)| filter.for_subject(subject)).collect()
            }
            Self::Mosquitto(_) => self.rights(&Subject { grants: None, ..*subject }).filters(false),
        }
    }
}

/// The filters of all ACLs in `roles` that deny receiving, with their placeholders filled in for this client.
pub fn receive_denials_of_roles<'r>(
    roles: impl Iterator<Item = &'r Arc<Role>>,
    subject: &Subject<'_>,
) -> Vec<Arc<str>> {
    let denials =
        roles.flat_map(|role| &role.acls).filter(|acl| !acl.allow && acl.kind == AclKind::PublishClientReceive);
    denials.filter_map(|acl| substitute_placeholders(&acl.topic, subject)).map(Arc::from).collect()
}

impl Rights {
    /// Whether the client may publish to `topic`.
    #[must_use]
    pub fn publish(&self, topic: &str, qos: QoS, retain: bool) -> bool {
        self.allows(Request::Publish { qos, retain }, &Name::routed(topic))
    }

    /// The highest QoS, up to `qos`, at which the client may subscribe to `filter` (without `$share/group/`). Roles need
    /// the group of a shared subscription: see [`subscribe_as_sent`](Self::subscribe_as_sent).
    #[must_use]
    pub fn subscribe(&self, filter: &str, shared: bool, qos: QoS) -> Option<QoS> {
        let name = if shared { Name::shared(filter) } else { Name::routed(filter) };
        self.granted_qos(&name, qos).filter(|_| !(shared && self.has_roles()))
    }

    /// The highest QoS, up to `qos`, at which the client may subscribe to a filter, `$share/group/` included.
    #[must_use]
    pub fn subscribe_as_sent(&self, sent: &str, qos: QoS) -> Option<QoS> {
        self.granted_qos(&Resolver::default().filter(sent).ok()?, qos)
    }

    /// Whether the client may unsubscribe from a filter. Only roles deny that.
    #[must_use]
    pub fn unsubscribe(&self, sent: &str) -> bool {
        self.allows(Request::Unsubscribe, &Name::subscribed(sent))
    }

    /// The same, with the reason.
    #[must_use]
    pub fn explain_unsubscribe(&self, sent: &str) -> Verdict {
        self.verdict(Request::Unsubscribe, &Name::subscribed(sent))
    }

    /// Decides and gives the reason. For a SUBSCRIBE, `topic` includes `$share/group/`.
    #[must_use]
    pub fn explain(&self, action: Action, topic: &str) -> Verdict {
        match action {
            Action::Publish { qos, retain } => self.verdict(Request::Publish { qos, retain }, &Name::routed(topic)),
            Action::Receive => self.verdict(Request::Receive, &Name::routed(topic)),
            Action::Subscribe { qos, shared } => {
                let name = Some(Name::subscribed(topic)).filter(|name| name.is_shared() || !shared);
                self.verdict(Request::Subscribe(qos), &name.unwrap_or_else(|| Name::shared(topic)))
            }
        }
    }
}
