//! Predicts how another configuration would affect the connected clients and the stored backlogs. It changes nothing.

use crate::access::rights;
use crate::core::consumer::Start;
use crate::core::listener::ConnectionIngress;
use crate::core::outbound::client::ClientHandle;
use crate::history::edits::readers::parse_subscription;
use crate::history::stream_catalog::KnownStream;
use crate::operator::OperatorHandle;
use crate::{Access, Limits, Listener};
use nightjar_policy::{Direction, Request, TopicRules, intersection, is_bridge};
use nightjar_shard::QueueLimits;
use std::collections::HashMap;
use std::sync::Arc;

/// The number of the longest queues whose oldest messages are sampled, to see whether those could still be delivered.
const MAX_SAMPLED_QUEUES: usize = 1_000;
const SAMPLED_MESSAGES_PER_QUEUE: usize = 128;

/// A proposed configuration, whose effects are to be predicted.
pub struct Candidate {
    /// The proposed authentication and access rules.
    pub access: Access,
    /// Whether the access rules, or the listeners to which they apply, have changed.
    pub changes_rules: bool,
    /// The proposed limits for clients.
    pub limits: Limits,
    /// The proposed listeners.
    pub listeners: Vec<Arc<Listener>>,
    /// This node's current bridges by client ID, each with its new rules and limits, or `None` if it would be removed.
    pub bridges: HashMap<String, Option<(Arc<TopicRules>, QueueLimits)>>,
}

/// The names of clients or queues, each with a description of how the proposed configuration would affect it.
type EffectsByName = Vec<(String, String)>;

impl OperatorHandle {
    /// Returns the connected clients that would lose access under `candidate`, and the backlogs that would be affected.
    /// This reads from disk.
    #[must_use]
    pub fn preview(&self, candidate: &Candidate) -> (EffectsByName, EffectsByName) {
        candidate.access.auth.use_directory(self.broker.dynsec.directory.clone());
        let describe = |client: &Arc<ClientHandle>| {
            Some((client.client_id.to_string(), self.effect_on_client(candidate, client)?))
        };
        let mut clients: EffectsByName = self.broker.registry.clients().iter().filter_map(describe).collect();
        clients.sort();
        let mut queues = Vec::new();
        self.for_each_stored_queue(|name, queue| {
            queues.extend((queue.queued() > 0).then(|| (queue.queued(), Arc::clone(name))))
        });
        queues.sort_by(|one, other| other.cmp(one));
        let backlogs = queues.iter().enumerate().filter_map(|(rank, (queued, name))| {
            let effect = self.effect_on_backlog(candidate, name, rank < MAX_SAMPLED_QUEUES)?;
            Some((name.to_string(), format!("{effect} (queued: {queued})")))
        });
        (clients, backlogs.collect())
    }

    fn effect_on_client(&self, candidate: &Candidate, client: &ClientHandle) -> Option<String> {
        let ingress = &client.info.ingress;
        if ingress.listener.settings().known.is_none() {
            let same_listener = candidate.listeners.iter().find(|listener| listener.name == ingress.listener.name);
            if same_listener.is_some_and(|listener| !rights::has_same_placement(&candidate.access, client, listener)) {
                return Some(
                    "would be disconnected, and lose its session to another mount point or namespace".to_owned(),
                );
            }
            let accepts = |listener: &Arc<Listener>| {
                rights::listener_would_accept(
                    &candidate.access,
                    client,
                    &ConnectionIngress { listener: Arc::clone(listener), ..ingress.clone() },
                )
            };
            if !same_listener.map_or_else(|| candidate.listeners.iter().any(accepts), accepts) {
                return Some("could no longer connect".to_owned());
            }
        }
        let subscriber = candidate.changes_rules.then(|| self.subscriber_of(&client.client_id)).flatten();
        let mut filters: Vec<Arc<str>> =
            subscriber.map(|subscriber| subscriber.filters().keys().cloned().collect()).unwrap_or_default();
        filters.extend(filters.iter().flat_map(|filter| self.topics_read_from_stream(filter)).collect::<Vec<_>>());
        let rights = |access: &Access| {
            access.rights_for_ingress(
                ingress,
                &client.client_id,
                &client.info.identity,
                client.info.mount_point.as_ref(),
            )
        };
        let lost = || rights(&self.broker.access.load()).lost_in(&rights(&candidate.access), &filters);
        let (request, filter) = candidate.changes_rules.then(lost)??;
        Some(format!("could no longer {} {filter}", if request == Request::Receive { "receive" } else { "publish to" }))
    }

    /// The topic filters that a subscription reads from a stream. An ordinary subscription has none.
    fn topics_read_from_stream(&self, subscription: &str) -> Vec<Arc<str>> {
        let Some((name, filter)) = parse_subscription(subscription) else { return Vec::new() };
        let streams = self.broker.stream_catalog.all();
        let recorded = streams.get(&name).into_iter().flat_map(KnownStream::recorded_filters);
        recorded.filter_map(|topics| intersection(topics, &filter)).map(Arc::from).collect()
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
        let old = self.broker.access.load().offline_rights(name, user.as_deref());
        let new = candidate.access.offline_rights(name, user.as_deref());
        let is_lost = |topic: &&str| {
            (old.receive(topic) && !new.receive(topic))
                || rules.is_some_and(|rules| rules.map(Direction::Out, topic).is_none())
        };
        let sample = self.browse(name, Start::Sequence(0), SAMPLED_MESSAGES_PER_QUEUE).ok()?;
        let topic = sample.iter().map(|entry| entry.message.topic()).find(is_lost)?;
        Some(format!("has messages that would become dead letters, such as those on {topic}"))
    }
}
