//! Would this client receive a message on that topic, and why: each thing that stands between them, in order.

use crate::Handle;
use crate::inspect::DroppedRun;
use crate::inspect::queues::Queue;
use crate::outbound::client::ClientHandle;
use crate::outbound::subscriber::Subscriber;
use nightjar_mqtt::{QoS, topic};
use nightjar_policy::Action;
use nightjar_shard::Overflow;
use serde::Serialize;
use std::sync::Arc;

/// The answer, and how it comes about.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Explanation {
    /// Whether it would receive the message, at once or when it comes back.
    pub receives: bool,
    /// The answer in a sentence.
    pub summary: String,
    /// What was looked at, in the order in which a message meets it.
    pub steps: Vec<Step>,
    /// What the client lost of late.
    pub drops: Vec<DroppedRun>,
}

/// One thing between a message and a client.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Step {
    /// The name of the step.
    pub what: &'static str,
    /// Whether it lets the message through; `null` if that depends on the message.
    pub ok: Option<bool>,
    /// How it stands.
    pub detail: String,
}

/// The steps so far.
#[derive(Default)]
pub(super) struct Steps(Vec<Step>);

/// The step of a queue that is at its limit says so.
const FULL: &str = "queue is full";

impl Steps {
    /// The step at which the message stops, or else the one at which messages are lost: a full queue.
    pub(super) fn obstacle(&self) -> Option<&Step> {
        let is_full = |step: &&Step| step.what == "queue" && step.detail.contains(FULL);
        self.0.iter().find(|step| step.ok == Some(false)).or_else(|| self.0.iter().find(is_full))
    }

    /// The last step that depends on the message, or on what the client does. Not those that hold for many clients alike.
    pub(super) fn caveat(&self) -> Option<&Step> {
        self.0.iter().rev().find(|step| step.ok.is_none() && !["client", "quality", "no local"].contains(&step.what))
    }

    fn add(&mut self, what: &'static str, ok: impl Into<Option<bool>>, detail: impl Into<String>) {
        self.0.push(Step { what, ok: ok.into(), detail: detail.into() });
    }

    fn conclude(self, drops: Vec<DroppedRun>) -> Explanation {
        let stopped = self.0.iter().find(|step| step.ok == Some(false));
        let receives = stopped.is_none();
        let summary = match stopped {
            Some(step) => format!("{}: {}", step.what, step.detail),
            None => match self.obstacle().or_else(|| self.0.iter().rev().find(|step| step.ok.is_none())) {
                Some(step) => format!("deliverable with a caveat ({}): {}", step.what, step.detail),
                None => "nothing stands between them".to_owned(),
            },
        };
        Explanation { receives, summary, steps: self.0, drops }
    }
}

impl Handle {
    /// Whether, and why, `client_id` would receive a message on `name`; `None` if there is neither a connection nor a
    /// session of it.
    #[must_use]
    pub fn explain(&self, client_id: &str, name: &str) -> Option<Explanation> {
        let subscriber = self.subscriber_of(client_id)?;
        let steps = self.steps(&subscriber, name);
        Some(steps.conclude(self.client(client_id).map(|client| client.drops).unwrap_or_default()))
    }

    /// All that stands between a message on `name` and a subscriber.
    pub(super) fn steps(&self, subscriber: &Arc<Subscriber>, name: &str) -> Steps {
        let client = subscriber.client().clone();
        let node = if client.is_none() { self.node_of(&subscriber.client_id) } else { None };
        let mut steps = Steps::default();
        match (&client, &node) {
            (Some(_), _) => steps.add("client", true, "connected"),
            (None, Some(node)) => steps.add("client", true, format!("connected to node {node}")),
            (None, None) => steps.add("client", None, "offline, with a persistent session"),
        }
        let highest = self.subscriptions_step(subscriber, name, &mut steps);
        rights_step(subscriber, name, &mut steps);
        let Some(qos) = highest else { return steps };
        match (&client, node) {
            (Some(client), _) => connection_steps(client, self.queue_of(subscriber), qos, &mut steps),
            (None, Some(node)) => {
                steps.add("connection", None, format!("the connection state is available only on node {node}"));
            }
            (None, None) => self.queue_step(subscriber, qos, &mut steps),
        }
        steps
    }

    /// The subscriptions that match; the highest quality of service among them.
    fn subscriptions_step(&self, subscriber: &Arc<Subscriber>, name: &str, steps: &mut Steps) -> Option<QoS> {
        let all = self.filters_of(subscriber);
        let inner = |filter: &str| topic::parse_filter(filter).map(|parsed| topic::matches(parsed.filter, name));
        let matching: Vec<_> = all.iter().filter(|one| inner(&one.filter) == Ok(true)).collect();
        if matching.is_empty() {
            steps.add(
                "subscription",
                false,
                format!("no subscription matches the topic (the client has {})", all.len()),
            );
            return None;
        }
        if matching.iter().all(|one| subscriber.mutes(&one.filter)) {
            let filters: Vec<&str> = matching.iter().map(|one| &*one.filter).collect();
            let action = Action::Subscribe { qos: QoS::AtMostOnce, shared: matching[0].share.is_some() };
            let why = subscriber.rights().explain(action, filters[0]).why;
            let detail = format!(
                "the client's roles do not allow {}, so the subscription is suspended ({why})",
                filters.join(", ")
            );
            steps.add("subscription", false, detail);
            return None;
        }
        let told: Vec<String> = matching.iter().map(|one| format!("{} at QoS {}", one.filter, one.qos)).collect();
        steps.add("subscription", true, told.join(", "));
        if matching.iter().all(|one| one.share.is_some()) {
            let detail = "a shared subscription delivers each message to only one member";
            steps.add("shared", None, detail);
        }
        for one in matching.iter().filter(|one| one.share.is_some()) {
            if let Some(queue) = self.queue_of_share(&one.filter).filter(|queue| queue.is_full) {
                let (waiting, consequence) = (queue.messages, queue.consequence);
                steps.add(
                    "queue",
                    None,
                    format!("the shared subscription's {FULL} ({waiting} messages): {consequence}"),
                );
            }
        }
        if matching.iter().all(|one| one.no_local) {
            steps.add("no local", None, "the client does not receive its own messages");
        }
        matching.iter().map(|one| one.qos).max().and_then(QoS::from_bits)
    }

    /// What happens to a message for a session without a connection.
    fn queue_step(&self, subscriber: &Subscriber, qos: QoS, steps: &mut Steps) {
        let limits = self.broker.limits.load();
        let keeps_qos0 = limits.queue_qos0 || subscriber.bridge_queue_policy().is_some_and(|of| of.keeps_qos0());
        if qos == QoS::AtMostOnce && !keeps_qos0 {
            steps.add("queue", false, "QoS 0 messages are not queued for offline clients (session.queue_qos0)");
            return;
        }
        if qos > QoS::AtMostOnce && !keeps_qos0 {
            steps.add("quality", None, "messages published at QoS 0 are not queued while the client is offline");
        }
        let Some((shard, id)) = subscriber.session else { return };
        let store = self.broker.store.lock(shard);
        let Some(session) = store.session(id) else { return };
        let queue = Queue::stored(session);
        let detail = format!("{} messages ({} bytes) are queued", session.queued(), session.queued_bytes());
        if queue.is_full {
            let makes_room = matches!(session.limits().policy, Overflow::DropOldest | Overflow::ReplaceOldest);
            let consequence = match session.limits().policy {
                Overflow::DropOldest | Overflow::ReplaceOldest => "the oldest messages are dropped",
                Overflow::DropNewest => "new messages are dropped",
                Overflow::Refuse => "publishers are refused",
            };
            steps.add("queue", (!makes_room).then_some(false), format!("{detail} and the {FULL}: {consequence}"));
        } else {
            steps.add("queue", true, detail);
        }
        let (stored, most) = (self.broker.store.stored(), limits.total());
        if stored.queued >= most.queued || stored.queued_bytes >= most.queued_bytes || self.broker.pressure.disk() {
            steps.add("limits", false, "the broker has reached its total queue limit or is low on disk space");
        }
    }
}

fn rights_step(subscriber: &Subscriber, name: &str, steps: &mut Steps) {
    let verdict = subscriber.rights().explain(Action::Receive, name);
    let rule = verdict.rule.map(|rule| match rule.line {
        0 => format!("{}: {}; ", rule.file, rule.text),
        line => format!("{}:{line}: {}; ", rule.file, rule.text),
    });
    let rule = rule.unwrap_or_default();
    if !verdict.allowed && subscriber.may_have_more_rights() {
        return steps.add(
            "rights",
            None,
            format!("delivery depends on the permissions in the client's credentials; {rule}{}", verdict.why),
        );
    }
    steps.add("rights", subscriber.may_receive(name), format!("{rule}{}", verdict.why));
}

fn connection_steps(client: &ClientHandle, queue: Option<Queue>, qos: QoS, steps: &mut Steps) {
    let (send_stats, slow, lagging) = {
        let state = client.lock();
        (state.send_stats(), state.is_slow(), state.session.is_some() && state.lagging)
    };
    if slow {
        let waits = format!(
            "the client reads too slowly ({} unsent bytes), so QoS 0 messages are dropped",
            send_stats.outbox_bytes
        );
        steps.add("outbox", None, waits);
    } else {
        steps.add("outbox", true, format!("{} unsent bytes", send_stats.outbox_bytes));
    }
    if qos > QoS::AtMostOnce {
        let detail = format!("{} of at most {} messages are in flight", send_stats.in_flight, send_stats.window);
        if send_stats.in_flight >= send_stats.window {
            steps.add("window", None, format!("{detail}: delivery resumes when the client acknowledges a message"));
        } else {
            steps.add("window", true, detail);
        }
        if let Some(Queue { messages, consequence, .. }) = queue.filter(|queue| queue.is_full) {
            steps.add("queue", None, format!("{messages} messages are queued and the {FULL}: {consequence}"));
        } else if lagging {
            steps.add("queue", None, "the client's backlog is delivered first");
        } else if send_stats.waiting > 0 {
            steps.add("queue", None, format!("{} queued messages are delivered first", send_stats.waiting));
        }
    }
    if let Some(most) = send_stats.maximum_packet {
        steps.add(
            "packet size",
            None,
            format!("packets above {most} bytes exceed the client's Maximum Packet Size and are dropped"),
        );
    }
}
