//! Collects this node's findings about a client, user, address, topic or shared subscription.
//!
//! One node reports a client's current state: the node that it is connected to, or else the node that received the query.
//! Each node reports its own events.

use crate::access::bans;
use crate::core::groups::affinity;
use crate::core::limits::quotas::RateLimit;
use crate::core::names::{is_shortened, mqtt_version_name, shorten};
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::local_group::Member;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::{retained, routes};
use crate::history::edits::readers::parse_subscription;
use crate::observe::incidents::IncidentSeries;
use crate::operator::OperatorHandle;
use crate::operator::inspect::{ClientFilter, ClientSearch, SubscriptionOfClient};
use nightjar_auth::shown_user;
use nightjar_base::Owner;
use nightjar_config::SharedStrategy;
use nightjar_diagnostics::{Fact, Finding, Findings, IncidentKind, Login, Permission};
use nightjar_mqtt::{QoS, topic};
use nightjar_policy::{Name, Request, Rights, is_bridge, sent_client_id};
use std::net::IpAddr;
use std::sync::Arc;

/// The maximum number of subscriptions, receivers or clients that the findings list. Any further ones are only counted.
pub(super) const MAX_LISTED_ITEMS: usize = 8;
/// How many subscriptions of one client are checked against the access rules.
const MAX_EXAMINED_SUBSCRIPTIONS: usize = 1_000;

/// A throttled client is read between its pauses, so it counts as throttled for this long after a pause.
const THROTTLING_MEMORY_MS: u64 = 5_000;

/// The subject of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// A client ID.
    Client(&'a str),
    /// A user.
    User(&'a str),
    /// An IP address.
    Address(IpAddr),
    /// A topic.
    Topic(&'a str),
    /// A shared subscription, by its whole filter.
    Share(&'a str),
}

impl OperatorHandle {
    /// Collects this node's findings about `subject`. All nodes know the offline sessions, so only one node should set
    /// `include_offline`.
    #[must_use]
    pub fn findings(&self, subject: Subject<'_>, include_offline: bool) -> Findings {
        match subject {
            Subject::Client(client_id) => self.client_findings(client_id),
            Subject::User(user) => {
                let filter = ClientFilter { user: Some(user.to_owned()), ..ClientFilter::default() };
                let key = shorten(user);
                let mut findings = self.findings_of_clients(&filter, |_, run| run.user.as_deref() == Some(&*key));
                findings.state.extend(self.login_status(user).map(|login| Fact::User(user.to_owned(), login).into()));
                findings.is_known |= !findings.state.is_empty();
                findings
            }
            Subject::Address(address) => {
                let filter = ClientFilter { address: Some(address.to_string()), ..ClientFilter::default() };
                self.findings_of_clients(&filter, |_, run| run.address.and_then(|from| from.ip()) == Some(address))
            }
            Subject::Topic(name) => self.topic_findings(name, include_offline),
            Subject::Share(share) => self.shared_subscription_findings(share, include_offline),
        }
    }

    fn client_findings(&self, client_id: &str) -> Findings {
        // Alerts and events refer to a long client ID by its shortened form.
        let by_short_id =
            || routes::all_subscribers(&self.broker).into_iter().find(|other| shorten(&other.client_id) == client_id);
        let subscriber = self.subscriber_of(client_id).or_else(|| is_shortened(client_id).then(by_short_id)?);
        let client = subscriber.as_ref().and_then(|subscriber| subscriber.client().clone());
        let mut findings = Findings::default();
        (findings.is_here, findings.is_known) = (client.is_some(), subscriber.is_some());
        let mut keys = vec![shorten(client_id).into_owned()];
        if let Some(subscriber) = &subscriber {
            findings
                .state
                .push(client.as_deref().map_or_else(|| self.session_fact(subscriber), connection_fact).into());
            findings.state.extend(client.as_deref().and_then(|client| self.throttling_finding(client)));
            let subscriptions = self.subscriptions_of(subscriber);
            self.add_subscription_findings(&mut findings, subscriber, &subscriptions);
            findings.state.extend(client.as_deref().map(|client| Fact::Sent(client.lock().sent_publishes).into()));
            findings.state.push(self.queue_fact(subscriber, client.as_deref()).into());
            let shared = subscriptions.iter().filter(|subscription| subscription.share.is_some());
            for SubscriptionOfClient { filter, .. } in shared.take(MAX_LISTED_ITEMS) {
                let queue = self.queue_of_share(filter).filter(|queue| queue.messages > 0);
                findings.state.extend(queue.map(|queue| Fact::SharedQueue(filter.clone(), queue).into()));
                keys.push(shorten(filter).into_owned());
            }
        } else if let Owner::Group(_) = Owner::of_name(client_id) {
            return findings;
        } else {
            self.add_namespaced_clients(&mut findings, client_id);
        }
        let offline = || self.broker.incidents.last_message_time(client_id);
        let last_message = client.map_or_else(offline, |client| client.activity.last_message_time());
        findings.events.extend(last_message.map(|at| Finding::new(Fact::LastMessage, Some(at), None)));
        self.add_incident_findings(&mut findings, |name, _| keys.iter().any(|key| key == name));
        // Remove the client ID from each event, because it would only link back to the queried client.
        findings.events.iter_mut().chain(&mut findings.replicated).for_each(|event| event.client_id = None);
        findings
    }

    /// Reports a client that a rate limit pauses, or has just paused, with the limits that apply to it.
    fn throttling_finding(&self, client: &ClientHandle) -> Option<Finding> {
        let now = self.broker.clock.now();
        let until =
            client.activity.throttled_until().filter(|until| until.0.saturating_add(THROTTLING_MEMORY_MS) > now.0)?;
        let limits = client.info.ingress.listener.limits();
        let (configured, user) = (limits.client_publish_rate, limits.user_publish_rate);
        let own = bans::publish_rate(&self.broker, client, configured);
        let source = |setting, is_configured| if is_configured { setting } else { "ctl ban limit" };
        let user = if client.info.identity.user.is_some() { user } else { RateLimit::default() };
        let all = [
            (own.messages, "messages", source("publish_rate", own.messages == configured.messages)),
            (own.bytes, "bytes", source("publish_bytes", own.bytes == configured.bytes)),
            (user.messages, "messages", "limits.user_publish_rate"),
            (user.bytes, "bytes", "limits.user_publish_bytes"),
        ];
        let limits = all
            .into_iter()
            .filter(|(rate, ..)| *rate > 0)
            .map(|(rate, unit, source)| format!("{rate} {unit}/s ({source})"));
        Some(Fact::Throttled { client_id: client.client_id.to_string(), limits: limits.collect(), until }.into())
    }

    /// Lists the connected clients that sent `sent_id` in CONNECT, but whose full client ID also includes a namespace.
    fn add_namespaced_clients(&self, findings: &mut Findings, sent_id: &str) {
        let clients = self.broker.registry.clients();
        for client in
            clients.iter().filter(|client| sent_client_id(&client.client_id) == sent_id).take(MAX_LISTED_ITEMS)
        {
            let fact = Fact::Client {
                client_id: client.client_id.to_string(),
                user: client.info.identity.user.as_deref().map(|user| shown_user(user).to_owned()),
                address: client.info.ingress.client_address.to_string(),
                since: client.info.connected_at,
            };
            findings.state.push(Finding::new(fact, None, Some(shorten(&client.client_id).into_owned())));
            (findings.is_here, findings.is_known) = (true, true);
        }
    }

    fn session_fact(&self, subscriber: &Subscriber) -> Fact {
        let session = subscriber.session.and_then(|(shard, id)| {
            self.broker.store.lock(shard).session(id).map(|session| (session.attached(), session.expires()))
        });
        match session {
            Some((true, _)) => Fact::ConnectedElsewhere,
            Some((false, expires)) => Fact::Offline(expires),
            None => Fact::SessionEnded,
        }
    }

    /// Adds the client's subscriptions, starting with those that the access rules restrict.
    fn add_subscription_findings(
        &self,
        findings: &mut Findings,
        subscriber: &Subscriber,
        all: &[SubscriptionOfClient],
    ) {
        if all.is_empty() {
            return findings.state.push(Fact::NoSubscriptions.into());
        }
        let denied = subscriber.rights().filters(false);
        let examine = |subscription @ SubscriptionOfClient { filter, qos, .. }: &SubscriptionOfClient| {
            (
                filter.clone(),
                Fact::Subscription(filter.clone(), *qos, subscription_permission(subscriber, subscription, &denied)),
            )
        };
        let mut facts: Vec<_> = all.iter().take(MAX_EXAMINED_SUBSCRIPTIONS).map(examine).collect();
        facts.sort_by_key(|(_, fact)| fact.is_ok() != Some(false));
        for (filter, fact) in facts.into_iter().take(MAX_LISTED_ITEMS) {
            findings.filters.push(filter);
            findings.state.push(fact.into());
        }
        if all.len() > MAX_LISTED_ITEMS {
            findings.state.push(Fact::MoreSubscriptions(all.len() - MAX_LISTED_ITEMS).into());
        }
    }

    fn queue_fact(&self, subscriber: &Subscriber, client: Option<&ClientHandle>) -> Fact {
        let Some(queue) = self.describe_client_queue(subscriber) else { return Fact::NoQueue };
        if queue.is_full {
            return Fact::QueueFull(subscriber.client_id.to_string(), queue);
        }
        let Some(client) = client else { return Fact::Queued(queue.messages) };
        let (stats, is_slow) = {
            let state = client.lock();
            (state.send_stats(), state.is_slow_reader())
        };
        if is_slow {
            return Fact::SlowReader(stats.outbox_bytes);
        }
        // A stored queue may not know yet which messages are in flight.
        let stored = subscriber
            .session
            .and_then(|(shard, id)| self.broker.store.lock(shard).session(id).map(nightjar_shard::Session::queued));
        let queued = stored.map_or(queue.messages, |all| all.saturating_sub(stats.in_flight_messages as u64));
        if stats.in_flight_messages >= stats.send_window_size {
            return Fact::WindowFull { in_flight: stats.in_flight_messages, size: stats.send_window_size, queued };
        }
        Fact::Queued(queued)
    }

    /// Findings about the connected clients that match `filter`, and about the incidents that match `is_selected`.
    fn findings_of_clients(
        &self,
        filter: &ClientFilter,
        is_selected: impl Fn(&str, &IncidentSeries) -> bool,
    ) -> Findings {
        let search = ClientSearch { filter: filter.clone(), ..ClientSearch::default() };
        let clients = self.search_clients(None, &search, None, MAX_LISTED_ITEMS + 1).items;
        let mut findings = Findings::default();
        let has_more = clients.len() > MAX_LISTED_ITEMS;
        (findings.is_here, findings.is_known) = (!clients.is_empty(), !clients.is_empty());
        let connections = clients.iter().filter_map(|client| self.broker.registry.find(&client.client_id));
        findings.state.extend(connections.filter_map(|client| self.throttling_finding(&client)));
        findings.state.extend(clients.into_iter().take(MAX_LISTED_ITEMS).map(|client| {
            let link = shorten(&client.client_id).into_owned();
            let since = client.connected_at.0;
            let fact = Fact::Client { client_id: client.client_id, user: client.user, address: client.address, since };
            Finding::new(fact, None, Some(link))
        }));
        findings.state.extend(has_more.then(|| Fact::MoreClients.into()));
        self.add_incident_findings(&mut findings, is_selected);
        findings
    }

    /// Whether a dynamic security user can log in; `None` if there is no such user.
    fn login_status(&self, name: &str) -> Option<Login> {
        let state = self.broker.dynsec.directory.read();
        let client_id = state.user(name)?.client_id.as_deref();
        Some(match (state.keeps_out(name, client_id.unwrap_or_default(), self.broker.clock.now()), client_id) {
            _ if !state.settings().is_on => Login::Inactive,
            (Some(error), _) => Login::Refused(error.to_string()),
            (None, Some(client_id)) => Login::OnlyAs(client_id.to_owned()),
            (None, None) => Login::Allowed,
        })
    }

    fn topic_findings(&self, name: &str, include_offline: bool) -> Findings {
        let mut findings = Findings::default();
        findings.events.extend(self.last_publisher_finding(name));
        let key = shorten(name);
        self.add_incident_findings(&mut findings, |_, run| match run.kind {
            IncidentKind::PublishRefused | IncidentKind::Dropped => *run.topic == *key,
            IncidentKind::SubscribeRefused => {
                topic::parse_filter(&run.topic).is_ok_and(|parsed| topic::matches(parsed.filter, name))
            }
            _ => false,
        });
        if let Some((retained, _)) = retained::read_retained_message(&self.broker, name) {
            findings.state.push(Fact::Retained(retained.payload().len()).into());
        }
        self.add_receiver_findings(&mut findings, name, include_offline);
        findings.is_known = !findings.events.is_empty() || !findings.state.is_empty();
        findings
    }

    fn shared_subscription_findings(&self, share: &str, include_offline: bool) -> Findings {
        let mut findings = Findings::default();
        let queue = self.queue_of_share(share);
        let members = self.broker.routes.members_of(share);
        findings.is_known = queue.is_some() || members.is_some();
        let reported = queue.filter(|queue| include_offline || !queue.is_stored);
        findings.state.extend(reported.map(|queue| Fact::SharedQueue(share.to_owned(), queue).into()));
        if include_offline && affinity::strategy_of(&self.broker.limits.load(), share) != SharedStrategy::RoundRobin {
            let backlog = |member: &Member| {
                let subscriber = &member.handle;
                let client_id = member.handle.client_id.to_string();
                let queue =
                    self.describe_client_queue(subscriber).filter(|queue| queue.is_stored && queue.messages > 0)?;
                Some(Finding::new(Fact::MemberQueue(client_id.clone(), queue.messages), None, Some(client_id)))
            };
            let members = members.iter().flat_map(|group| group.members.iter());
            findings.state.extend(members.filter_map(backlog).take(MAX_LISTED_ITEMS));
        }
        let key = shorten(share);
        self.add_incident_findings(&mut findings, |name, _| name == key);
        findings
    }
}

/// Checks a subscription against the access rules. `denied` has the filters in which to look for an example of a denied
/// topic.
fn subscription_permission(
    subscriber: &Subscriber,
    subscription: &SubscriptionOfClient,
    denied: &[Arc<str>],
) -> Permission {
    let rights = subscriber.rights();
    let whole = &subscription.filter;
    if is_bridge(&subscriber.client_id) && rights.is_open() {
        return Permission::Bridge;
    }
    if let Some((stream, filter)) = parse_subscription(whole).filter(|(stream, _)| rights.may_read_stream(stream)) {
        return match (rights.withholds_all(&filter), rights.withheld(&filter, denied)) {
            (Some(verdict), _) => Permission::Denied(verdict),
            (None, Some((name, verdict))) => Permission::PartlyDenied(name, verdict),
            (None, None) => Permission::Allowed(rights.decide_stream(&stream, Rights::verdict)),
        };
    }
    let name = Name::subscribed(whole);
    let filter = name.topic();
    let verdict = if topic::has_wildcard(filter) || rights.mutes(whole) {
        let qos = QoS::from_bits(subscription.qos).unwrap_or(QoS::AtMostOnce);
        rights.verdict(Request::Subscribe(qos), &name)
    } else {
        rights.verdict(Request::Receive, &Name::routed(filter))
    };
    match rights.withheld(filter, denied) {
        // An existing subscription delivers its allowed topics, even if a new SUBSCRIBE would be refused.
        Some((name, why)) if !rights.mutes(whole) && rights.withholds_all(filter).is_none() => {
            Permission::PartlyDenied(name, why)
        }
        _ if !verdict.allowed => Permission::Denied(verdict),
        Some((name, verdict)) => Permission::PartlyDenied(name.to_string(), verdict),
        None => Permission::Allowed(verdict),
    }
}

fn connection_fact(client: &ClientHandle) -> Fact {
    let info = &client.info;
    Fact::Connected {
        since: info.connected_at,
        user: info.identity.user.as_deref().map(|user| shown_user(user).to_owned()),
        address: info.ingress.client_address.to_string(),
        listener: info.ingress.listener.name.to_string(),
        version: mqtt_version_name(client.version),
        published: client.activity.publish_count(),
    }
}
