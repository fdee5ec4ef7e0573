//! Predicts how another configuration would affect the connected clients and the stored backlogs. It changes nothing.

use crate::consumer::Start;
use crate::listener::Ingress;
use crate::outbound::client::ClientHandle;
use crate::{Access, Handle, Limits, Listener, rights};
use nightjar_mqtt::{QoS, topic};
use nightjar_policy::{Direction, Rights, TopicRules, is_bridge};
use nightjar_shard::QueueLimits;
use std::collections::HashMap;
use std::sync::Arc;

/// The oldest messages of the longest queues are read, to see whether they could still be delivered.
const SAMPLED_QUEUES: usize = 1_000;
const SAMPLED_MESSAGES: usize = 128;

/// A configuration that is not in effect.
pub struct Candidate {
    /// Authentication and access rules.
    pub access: Access,
    /// Whether the access rules, or the listeners to which they apply, have changed.
    pub changes_rules: bool,
    /// The limits for clients.
    pub limits: Limits,
    /// The listeners.
    pub listeners: Vec<Arc<Listener>>,
    /// The bridges that this node has now, by client ID, each with its new rules and limits unless it is gone.
    pub bridges: HashMap<String, Option<(Arc<TopicRules>, QueueLimits)>>,
}

/// Names of clients or queues, each with what would happen to it.
type Effects = Vec<(String, String)>;

impl Handle {
    /// The connected clients that would lose access, and the backlogs that would be affected. It reads the disk.
    #[doc(hidden)]
    #[must_use]
    pub fn preview(&self, candidate: &Candidate) -> (Effects, Effects) {
        candidate.access.auth.use_directory(self.broker.dynsec.directory.clone());
        let describe = |client: &Arc<ClientHandle>| {
            Some((client.client_id.to_string(), self.effect_on_client(candidate, client)?))
        };
        let mut clients: Effects = self.broker.registry.clients().iter().filter_map(describe).collect();
        clients.sort();
        let mut queues = Vec::new();
        self.for_each_stored_queue(|name, queue| {
            queues.extend((queue.queued() > 0).then(|| (queue.queued(), Arc::clone(name))))
        });
        queues.sort_by(|one, other| other.cmp(one));
        let backlogs = queues.iter().enumerate().filter_map(|(rank, (queued, name))| {
            let effect = self.effect_on_backlog(candidate, name, rank < SAMPLED_QUEUES)?;
            Some((name.to_string(), format!("{effect} (queued: {queued})")))
        });
        (clients, backlogs.collect())
    }

    fn effect_on_client(&self, candidate: &Candidate, client: &ClientHandle) -> Option<String> {
        let own = &client.info.ingress;
        if own.listener.settings().known.is_none() {
            let same = candidate.listeners.iter().find(|listener| listener.name == own.listener.name);
            if same.is_some_and(|listener| !rights::has_same_mount_point(&candidate.access, client, listener)) {
                return Some("would be disconnected, and lose its session to another mount point".to_owned());
            }
            let accepts = |listener: &Arc<Listener>| {
                rights::accepts(&candidate.access, client, &Ingress { listener: Arc::clone(listener), ..own.clone() })
            };
            if !same.map_or_else(|| candidate.listeners.iter().any(accepts), accepts) {
                return Some("could no longer connect".to_owned());
            }
        }
        let subscriber = candidate.changes_rules.then(|| self.subscriber_of(&client.client_id)).flatten();
        let filters: Vec<Arc<str>> =
            subscriber.map(|subscriber| subscriber.filters().keys().cloned().collect()).unwrap_or_default();
        let rights = |access: &Access| {
            access.rights_at(own, &client.client_id, &client.info.identity, client.info.mount_point.as_ref())
        };
        candidate
            .changes_rules
            .then(|| lost_right(&rights(&self.broker.access.load()), &rights(&candidate.access), &filters))?
    }

    fn effect_on_backlog(&self, candidate: &Candidate, name: &str, is_sampled: bool) -> Option<String> {
        let (rules, limits) = match candidate.bridges.get(name) {
            Some(None) => return Some("would wait until its bridge returns or is removed".to_owned()),
            Some(Some((rules, limits))) => (Some(rules), *limits),
            None if is_bridge(name) => return None,
            None => (None, candidate.limits.queue()),
        };
        let (user, is_full) = {
            let shard = self.broker.store.lock(self.broker.store.shard_of(name));
            let session = shard.session_by_client(name)?;
            let is_full = |limits: &QueueLimits| limits.reached(session.queued(), session.queued_bytes(), 0).is_some();
            (session.user().cloned(), is_full(&limits) && !is_full(session.limits()))
        };
        if is_full {
            return Some("would exceed the new limit, and accept no new messages".to_owned());
        }
        if !(is_sampled && (rules.is_some() || candidate.changes_rules)) {
            return None;
        }
        let old = self.broker.access.load().rights_of_absent(name, user.as_deref());
        let new = candidate.access.rights_of_absent(name, user.as_deref());
        let is_lost = |topic: &&str| {
            (old.receive(topic) && !new.receive(topic))
                || rules.is_some_and(|rules| rules.map(Direction::Out, topic).is_none())
        };
        let sample = self.browse(name, Start::Sequence(0), SAMPLED_MESSAGES).ok()?;
        let topic = sample.iter().map(|entry| entry.message.topic()).find(is_lost)?;
        Some(format!("has messages that would become dead letters, such as those on {topic}"))
    }
}

/// Describes a permission that `new` lacks. It tries one topic for each subscription, and for each rule of both versions.
fn lost_right(old: &Rights, new: &Rights, subscriptions: &[Arc<str>]) -> Option<String> {
    let subscribed: Vec<&str> =
        subscriptions.iter().filter_map(|filter| Some(topic::parse_filter(filter).ok()?.filter)).collect();
    [subscribed.clone(), old.rule_filters(), new.rule_filters(), vec!["#"]].concat().into_iter().find_map(|filter| {
        let example = filter.replace(['+', '#'], "~");
        let publishes = |rights: &Rights| rights.publish(&example, QoS::AtLeastOnce, false);
        if old.receive(&example)
            && !new.receive(&example)
            && subscribed.iter().any(|filter| topic::matches(filter, &example))
        {
            return Some(format!("could no longer receive {filter}"));
        }
        (publishes(old) && !publishes(new)).then(|| format!("could no longer publish to {filter}"))
    })
}
