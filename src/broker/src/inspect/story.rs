//! What this node knows of a client, a user, an address or a topic, in sentences.
//!
//! What holds now is told by one node: the one that the client is connected to, or else the one that was asked. What
//! happened is told by each node that it happened at.

use crate::incidents::{Kind, Run};
use crate::inspect::queues::{Queue, queue_settings};
use crate::inspect::{ClientFilter, SubscriptionOfClient, Time, Unnamed};
use crate::names::{is_cut, messages, named, short};
use crate::outbound::client::ClientHandle;
use crate::outbound::subscriber::Subscriber;
use crate::{Handle, retained, routes};
use nightjar_auth::shown_user;
use nightjar_base::Wall;
use nightjar_mqtt::{QoS, topic};
use nightjar_policy::{Action, Verdict, is_bridge};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::Arc;

/// Subscriptions, receivers or clients that are named; the rest is counted.
pub(super) const NAMED: usize = 8;
/// Subscriptions of one client that are compared with the rules.
const MAX_EXAMINED: usize = 1_000;

/// What is asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// A client identifier.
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

/// One sentence of an answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Sentence {
    /// What it is about. The sentences come in the order of these values.
    #[cfg_attr(feature = "openapi", schemars(extend("enum" = Sentence::ORDER)))]
    pub about: String,
    /// The sentence.
    pub text: String,
    /// `true` if all is well there, `false` if something is in the way; `null` if it is neither.
    pub ok: Option<bool>,
    /// When it happened last; `null` for what holds now.
    #[cfg_attr(feature = "openapi", schemars(with = "Option<super::Time>"))]
    pub at: Option<String>,
    /// The node that tells it; `null` on a standalone node.
    pub node: Option<String>,
    /// The client that it is about, for those who want to know more of it.
    pub client_id: Option<String>,
}

impl Sentence {
    /// All values of [`Self::about`], in the order in which things happen. The OpenAPI document lists them.
    pub const ORDER: &[&str] = &[
        "connection",
        "session",
        "clients",
        "published",
        "retained",
        "subscriptions",
        "matched",
        "receivers",
        "queue",
        "dropped",
        "refused_subscribe",
        "refused_publish",
        "refused_connect",
        "disconnected",
    ];

    /// A sentence about what holds now.
    #[must_use]
    pub fn new(about: &'static str, ok: impl Into<Option<bool>>, text: impl Into<String>) -> Self {
        let (about, text) = (about.to_owned(), text.into());
        Self { about, text, ok: ok.into(), at: None, node: None, client_id: None }
    }

    pub(super) fn of(self, client_id: &str) -> Self {
        Self { client_id: Some(short(client_id).into()), ..self }
    }

    pub(super) fn at(self, at: Wall) -> Self {
        Self { at: Some(Time(at).to_string()), ..self }
    }
}

/// What one node knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Story {
    /// Whether the client is connected here, or clients of the user or address are.
    pub is_here: bool,
    /// Whether this node knows anything of it.
    pub is_known: bool,
    /// What holds now.
    pub state: Vec<Sentence>,
    /// What happened here.
    pub events: Vec<Sentence>,
    /// What happened to a session or a queue in the store, and so at each node.
    pub replicated: Vec<Sentence>,
    /// The filters of the subscriptions that are named, of a client.
    pub filters: Vec<String>,
    /// The subscribers that are not named, of a topic.
    pub unnamed: Unnamed,
}

impl Handle {
    /// What this node knows of `subject`. `tells_absent`: it also tells of what is connected to no node.
    #[must_use]
    pub fn story(&self, subject: Subject<'_>, tells_absent: bool) -> Story {
        let mut story = match subject {
            Subject::Client(client_id) => self.client_story(client_id),
            Subject::User(user) => {
                let filter = ClientFilter { user: Some(user.to_owned()), ..ClientFilter::default() };
                let kept = short(user);
                let mut story = self.clients_story(&filter, |_, run| run.user.as_deref() == Some(&*kept));
                story.state.extend(self.user_sentence(user));
                story.is_known |= !story.state.is_empty();
                story
            }
            Subject::Address(address) => {
                let filter = ClientFilter { address: Some(address.to_string()), ..ClientFilter::default() };
                self.clients_story(&filter, |_, run| run.address.and_then(|of| of.ip()) == Some(address))
            }
            Subject::Topic(name) => self.topic_story(name, tells_absent),
            Subject::Share(share) => self.share_story(share, tells_absent),
        };
        let node = self.own_node();
        for sentence in story.state.iter_mut().chain(&mut story.events) {
            sentence.node.clone_from(&node);
        }
        story
    }

    fn client_story(&self, client_id: &str) -> Story {
        // Alerts and events have a long identifier as it is kept.
        let whole = || routes::all_subscribers(&self.broker).into_iter().find(|of| short(&of.client_id) == client_id);
        let subscriber = self.subscriber_of(client_id).or_else(|| is_cut(client_id).then(whole)?);
        let client = subscriber.as_ref().and_then(|subscriber| subscriber.client().clone());
        let mut story = Story { is_here: client.is_some(), is_known: subscriber.is_some(), ..Story::default() };
        let mut names = vec![short(client_id).into_owned()];
        if let Some(subscriber) = &subscriber {
            story.state.push(match &client {
                Some(client) => connection_sentence(client),
                None => self.session_sentence(subscriber),
            });
            let subscriptions = self.filters_of(subscriber);
            self.add_subscriptions(&mut story, subscriber, &subscriptions);
            story.state.extend(client.as_deref().map(sent_sentence));
            story.state.push(self.queue_sentence(subscriber, client.as_deref()));
            for share in subscriptions.iter().filter(|of| of.share.is_some()).take(NAMED).map(|of| &of.filter) {
                let queue = self.queue_of_share(share).filter(|queue| queue.messages > 0);
                story.state.extend(queue.map(|queue| share_sentence(share, queue)));
                names.push(short(share).into_owned());
            }
        } else if topic::is_shared(client_id) {
            return story;
        }
        self.add_events(&mut story, |of, _| names.iter().any(|name| name == of));
        // All are about the same client.
        story.events.iter_mut().chain(&mut story.replicated).for_each(|event| event.client_id = None);
        story
    }

    fn session_sentence(&self, subscriber: &Subscriber) -> Sentence {
        let found = subscriber.session.and_then(|(shard, id)| {
            self.broker.store.lock(shard).session(id).map(|session| (session.attached(), session.expires()))
        });
        let text = match found {
            Some((true, _)) => "The client is connected to another node.".to_owned(),
            Some((false, Some(until))) => format!("The client is offline. Its session expires at {}.", Time(until)),
            Some((false, None)) => "The client is offline. Its session never expires.".to_owned(),
            None => "The client's session has just ended.".to_owned(),
        };
        Sentence::new("session", None, text)
    }

    /// Adds what it has subscribed to, and first what the rules keep from it.
    fn add_subscriptions(&self, story: &mut Story, subscriber: &Subscriber, all: &[SubscriptionOfClient]) {
        if all.is_empty() {
            return story.state.push(Sentence::new("subscriptions", None, "The client has no subscriptions."));
        }
        let ruled = if subscriber.rights().is_open() { Vec::new() } else { self.ruled_filters(subscriber) };
        let sentences = all.iter().take(MAX_EXAMINED).map(|of| (of, subscription_sentence(subscriber, of, &ruled)));
        let mut sentences: Vec<_> = sentences.collect();
        sentences.sort_by_key(|(_, sentence)| sentence.ok != Some(false));
        for (subscription, sentence) in sentences.into_iter().take(NAMED) {
            story.filters.push(subscription.filter.clone());
            story.state.push(sentence);
        }
        if all.len() > NAMED {
            let text = format!("Subscriptions not listed: {}.", all.len() - NAMED);
            story.state.push(Sentence::new("subscriptions", None, text));
        }
    }

    /// The filters of all rules and roles that may keep a message from this subscriber.
    fn ruled_filters(&self, subscriber: &Subscriber) -> Vec<Arc<str>> {
        let (access, user) = (self.broker.access.load(), subscriber.user());
        let client = nightjar_policy::Subject {
            user: user.as_deref(),
            client_id: &subscriber.client_id,
            ..nightjar_policy::Subject::default()
        };
        let mut filters = access.policy.receive_denials(&client);
        if let Some(directory) = access.auth.directory() {
            let state = directory.read();
            filters.extend(nightjar_policy::receive_denials_of_roles(state.roles(), &client));
        }
        filters.sort();
        filters.dedup();
        filters
    }

    /// What waits for a client.
    fn queue_sentence(&self, subscriber: &Subscriber, client: Option<&ClientHandle>) -> Sentence {
        let Some(queue) = self.queue_of(subscriber) else {
            return Sentence::new("queue", None, "The client has no queue.");
        };
        let sending = client.map(|client| {
            let state = client.lock();
            (state.send_stats(), state.is_slow())
        });
        let (waiting, are) = (messages(queue.messages), if queue.messages == 1 { "is" } else { "are" });
        let (ok, text) = match sending {
            _ if queue.is_full => {
                let settings = queue_settings(&subscriber.client_id, queue.is_stored);
                (Some(false), format!("The queue is full with {waiting}: {} ({settings}).", queue.consequence))
            }
            Some((stats, true)) => {
                let bytes = stats.outbox_bytes;
                (
                    Some(false),
                    format!("The client reads too slowly ({bytes} unsent bytes), so QoS 0 messages are dropped."),
                )
            }
            Some((stats, false)) => {
                // A queue in the store may not know yet what is in flight.
                let stored = subscriber.session.and_then(|(shard, id)| {
                    self.broker.store.lock(shard).session(id).map(nightjar_shard::Session::queued)
                });
                let more = stored.map_or(queue.messages, |all| all.saturating_sub(stats.in_flight as u64));
                match (more, stats.in_flight, stats.window) {
                    (_, in_flight, window) if in_flight >= window => {
                        let text =
                            format!("The in-flight window is full ({in_flight} of {window}), with {more} more queued");
                        (Some(false), format!("{text}. Check that the client acknowledges messages."))
                    }
                    (0, ..) => (Some(true), "No messages are queued.".to_owned()),
                    (1, ..) => (None, "1 message is queued.".to_owned()),
                    _ => (None, format!("{more} messages are queued.")),
                }
            }
            None if queue.messages == 0 => (Some(true), "No messages are queued.".to_owned()),
            None => (None, format!("{waiting} {are} queued.")),
        };
        Sentence::new("queue", ok, text)
    }

    /// Connected clients, and what happened to those that are meant.
    fn clients_story(&self, filter: &ClientFilter, is_meant: impl Fn(&str, &Run) -> bool) -> Story {
        let page = self.clients(filter, None, NAMED + 1);
        let state = page.items.iter().take(NAMED).map(|client| {
            let user = client.user.as_deref().map_or_else(String::new, |user| format!(" as {}", named(user)));
            let (id, since, address) = (named(&client.client_id), client.connected_at, &client.address);
            let text = format!("{id} has been connected{user} from {address} since {since}.");
            Sentence::new("clients", true, text).of(&client.client_id)
        });
        let mut state: Vec<Sentence> = state.collect();
        if page.items.len() > NAMED {
            state.push(Sentence::new("clients", None, "More clients match. See the client list."));
        }
        let mut story = Story { is_here: !state.is_empty(), is_known: !state.is_empty(), state, ..Story::default() };
        self.add_events(&mut story, is_meant);
        story
    }

    /// What is known of a user that changes while the broker runs.
    fn user_sentence(&self, name: &str) -> Option<Sentence> {
        let state = self.directory().read();
        let only = state.user(name)?.client_id.as_deref();
        let (ok, text) = match (state.keeps_out(name, only.unwrap_or_default(), self.broker.clock.now()), only) {
            _ if !state.settings().is_on => (None, "exists, but dynamic security is disabled".to_owned()),
            (Some(why), _) => (Some(false), format!("cannot log in: {why}")),
            (None, Some(only)) => (Some(true), format!("can log in only with the client ID {}", named(only))),
            (None, None) => (Some(true), "can log in".to_owned()),
        };
        Some(Sentence::new("clients", ok, format!("The user {} {text}.", named(name))))
    }

    fn topic_story(&self, name: &str, tells_absent: bool) -> Story {
        let mut story = Story::default();
        story.events.extend(self.last_published(name));
        let kept = short(name);
        self.add_events(&mut story, |_, run| match run.kind {
            Kind::PublishRefused | Kind::Dropped => *run.topic == *kept,
            Kind::SubscribeRefused => {
                topic::parse_filter(&run.topic).is_ok_and(|parsed| topic::matches(parsed.filter, name))
            }
            Kind::ConnectRefused | Kind::Disconnected => false,
        });
        if let Some((retained, _)) = retained::message(&self.broker, name) {
            let bytes = retained.payload().len();
            let text = format!("New subscribers receive a retained message of {bytes} bytes.");
            story.state.push(Sentence::new("retained", None, text));
        }
        self.add_receivers(&mut story, name, tells_absent);
        story.is_known = !story.events.is_empty() || !story.state.is_empty();
        story
    }

    fn share_story(&self, share: &str, tells_absent: bool) -> Story {
        let queue = self.queue_of_share(share);
        let mut story = Story { is_known: queue.is_some(), ..Story::default() };
        let told = queue.filter(|queue| tells_absent || !queue.is_stored);
        story.state.extend(told.map(|queue| share_sentence(share, queue)));
        let kept = short(share);
        self.add_events(&mut story, |of, _| of == kept);
        story
    }
}

/// A subscription, the rule that allows it, and a rule that keeps some of its messages back. `ruled` has where to look.
fn subscription_sentence(subscriber: &Subscriber, of: &SubscriptionOfClient, ruled: &[Arc<str>]) -> Sentence {
    let (rights, begin) = (subscriber.rights(), format!("Subscribed to {} with QoS {}", named(&of.filter), of.qos));
    if is_bridge(&subscriber.client_id) && rights.is_open() {
        return Sentence::new("subscriptions", true, format!("{begin}, as configured in the bridge's rules."));
    }
    let filter = topic::parse_filter(&of.filter).map_or(&*of.filter, |parsed| parsed.filter);
    let verdict = if topic::has_wildcard(filter) || rights.mutes(&of.filter) {
        let qos = QoS::from_bits(of.qos).unwrap_or(QoS::AtMostOnce);
        rights.explain(Action::Subscribe { qos, shared: of.share.is_some() }, &of.filter)
    } else {
        rights.explain(Action::Receive, filter)
    };
    let (ok, text) = match rights.withheld(filter, ruled) {
        _ if !verdict.allowed => {
            (false, format!("{begin}, but not authorized to receive messages: {}.", by_rule(&verdict)))
        }
        Some((name, verdict)) => {
            (false, format!("{begin}, but some topics are denied, such as {}: {}.", named(&name), by_rule(&verdict)))
        }
        None => (true, format!("{begin}, which is allowed: {}.", by_rule(&verdict))),
    };
    Sentence::new("subscriptions", ok, text)
}

fn sent_sentence(client: &ClientHandle) -> Sentence {
    let sent = client.lock().sent;
    match sent {
        0 => Sentence::new("matched", None, "The broker has sent no messages on this connection."),
        _ => Sentence::new("matched", true, format!("The broker has sent {} on this connection.", messages(sent))),
    }
}

fn share_sentence(share: &str, queue: Queue) -> Sentence {
    let text = format!("The queue of the shared subscription {} has {}", named(share), messages(queue.messages));
    match queue.is_full {
        true => {
            let text =
                format!("{text} and is full: {} ({}).", queue.consequence, queue_settings(share, queue.is_stored));
            Sentence::new("queue", false, text)
        }
        false => Sentence::new("queue", (queue.messages == 0).then_some(true), format!("{text}.")),
    }
}

fn connection_sentence(client: &ClientHandle) -> Sentence {
    let info = &client.info;
    let user =
        info.identity.user.as_deref().map_or_else(String::new, |user| format!(" as {}", named(shown_user(user))));
    let version = super::clients::version(client.version);
    let text = format!(
        "Connected since {}{user}, from {} on listener {}, using MQTT {version}. The client has sent {} to the broker.",
        Time(info.since),
        info.ingress.client_address,
        info.ingress.listener.name,
        messages(client.received())
    );
    Sentence::new("connection", true, text)
}

/// The rule of a verdict with its place, or why there is none.
pub(super) fn by_rule(verdict: &Verdict) -> String {
    match &verdict.rule {
        Some(rule) if rule.line > 0 => format!("{}:{}: {}", rule.file, rule.line, rule.text),
        Some(rule) if &*rule.file == "credentials" => rule.text.clone(),
        Some(rule) => format!("{}: {}", rule.file, rule.text),
        None => verdict.why.clone(),
    }
}
