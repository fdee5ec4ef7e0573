//! Who receives a topic, who has published on it, and what has matched a filter.
//!
//! Each node tells of the clients that are connected to it. All know those that are away, so one is asked to tell of them.

use crate::Handle;
use crate::incidents::Kind;
use crate::inspect::story::{NAMED, by_rule};
use crate::inspect::{Sentence, Story};
use crate::names::{is_cut, named};
use crate::outbound::subscriber::Subscriber;
use crate::topics::{BY_API, BY_WILL};
use nightjar_base::Wall;
use nightjar_mqtt::topic;
use nightjar_policy::{Action, BRIDGE_PREFIX};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Subscribers that are looked at step by step for one question.
const MAX_EXAMINED: usize = 10_000;
/// Subscribers that are counted for one question, whatever the number of its topics.
const MAX_COUNTED: usize = 200_000;

/// Subscribers of a topic beside those that are named.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unnamed {
    /// Nothing is in their way.
    pub served: usize,
    /// Something is.
    pub hindered: usize,
    /// The rules allow it to them; more was not looked at.
    pub unexamined: usize,
}

impl Handle {
    /// The subscribers of a topic that this node tells of.
    fn own_subscribers(&self, name: &str, tells_absent: bool) -> (Vec<Arc<Subscriber>>, usize) {
        let mut all = self.subscribers(None, Some(name));
        let known = all.len();
        all.retain(|of| of.client().is_some() || (tells_absent && of.remote_incarnation().is_none()));
        (all, known)
    }

    /// Adds who has subscribed to a topic: a few of those whom it reaches, a few of those whom it does not, and numbers.
    pub(super) fn add_receivers(&self, story: &mut Story, name: &str, tells_absent: bool) {
        let (mut all, _) = self.own_subscribers(name, tells_absent);
        all.sort_by(|one, other| one.client_id.cmp(&other.client_id));
        let mut told = [0, 0];
        for (number, subscriber) in all.iter().enumerate() {
            if number >= MAX_EXAMINED && subscriber.may_receive(name) {
                story.unnamed.unexamined += 1;
                continue;
            }
            let sentence = self.receiver_sentence(subscriber, name);
            let is_hindered = sentence.ok == Some(false);
            if told[usize::from(is_hindered)] < NAMED {
                told[usize::from(is_hindered)] += 1;
                story.state.push(sentence);
            } else if is_hindered {
                story.unnamed.hindered += 1;
            } else {
                story.unnamed.served += 1;
            }
        }
    }

    /// What the steps between the topic and a subscriber come to.
    fn receiver_sentence(&self, subscriber: &Arc<Subscriber>, name: &str) -> Sentence {
        let (steps, id) = (self.steps(subscriber, name), &subscriber.client_id);
        let (who, gets) = match (id.strip_prefix(BRIDGE_PREFIX), subscriber.client().is_some()) {
            (Some(bridge), _) => (format!("The bridge {}", named(bridge)), "accepts this topic for forwarding"),
            (None, true) => (named(id), "receives this topic"),
            (None, false) => (named(id), "is offline. QoS 1 and 2 messages are queued"),
        };
        let (ok, text) = match (steps.obstacle(), steps.caveat()) {
            (Some(step), _) if step.what == "rights" => {
                let verdict = subscriber.rights().explain(Action::Receive, name);
                (
                    Some(false),
                    format!("{who} is subscribed, but is not authorized to receive this topic: {}.", by_rule(&verdict)),
                )
            }
            (Some(step), _) => (Some(false), format!("{who} is subscribed, but {}.", step.detail)),
            (None, Some(step)) => (None, format!("{who} {gets}, but {}.", step.detail)),
            (None, None) => (Some(true), format!("{who} {gets}.")),
        };
        Sentence::new("receivers", ok, text).of(id)
    }

    /// For each topic, how many of those that this node tells of have subscribed to it and may receive it; `None` if there
    /// are too many to count.
    #[must_use]
    pub fn count_receivers(&self, names: &[String], tells_absent: bool) -> Vec<Option<usize>> {
        let mut counted = 0;
        let count = |name: &String| {
            if counted > MAX_COUNTED || is_cut(name) || topic::validate_name(name.as_bytes()).is_err() {
                return None;
            }
            let (own, known) = self.own_subscribers(name, tells_absent);
            counted += known;
            Some(own.iter().filter(|subscriber| subscriber.may_receive(name)).count())
        };
        names.iter().map(count).collect()
    }

    /// Who published last on a topic at this node, if that is still known.
    pub(super) fn last_published(&self, name: &str) -> Option<Sentence> {
        let (client, at) = self.broker.topics.last(name)?;
        let client_id = self.client_by_hash(client);
        let text = format!("{} published last.", publisher(client_id.as_deref()));
        let client_id = client_id.filter(|id| id != BY_API && id != BY_WILL);
        Some(Sentence { client_id, ..Sentence::new("published", true, text).at(at) })
    }

    /// The last message at this node that has matched a filter. With wildcards that is known only of live topics.
    #[must_use]
    pub fn last_matched(&self, filter: &str) -> Option<Sentence> {
        let inner = topic::parse_filter(filter).ok()?.filter;
        let mut last: Option<(Wall, String, Option<String>)> = None;
        if topic::has_wildcard(inner) {
            self.broker.topics.for_each_moving(|name, moving| {
                if topic::matches(inner, name) && last.as_ref().is_none_or(|(at, ..)| *at < moving.at) {
                    last = Some((moving.at, name.to_owned(), Some(moving.client.to_string())));
                }
            });
        } else if let Some((client, at)) = self.broker.topics.last(inner) {
            last = Some((at, inner.to_owned(), self.client_by_hash(client)));
        }
        let (at, name, client_id) = last?;
        let text = format!("{} published last on {}.", publisher(client_id.as_deref()), named(&name));
        Some(Sentence { node: self.own_node(), ..Sentence::new("matched", None, text).at(at) })
    }

    /// The client identifier with this hash, of a client that is connected, has a session, or has left lately.
    fn client_by_hash(&self, hash: u64) -> Option<String> {
        let topics = &self.broker.topics;
        let mut found = [BY_API, BY_WILL].into_iter().find(|by| topics.hash(by) == hash).map(str::to_owned);
        self.broker.registry.for_each(|client| {
            if found.is_none() && topics.hash(&client.client_id) == hash {
                found = Some(client.client_id.to_string());
            }
        });
        let absent = || {
            let session = self.broker.routes.persistent().find(|subscriber| topics.hash(&subscriber.client_id) == hash);
            session.map(|subscriber| subscriber.client_id.to_string())
        };
        found.or_else(absent).or_else(|| {
            let mut gone = None;
            self.broker.incidents.for_each(|client_id, run| {
                if gone.is_none() && run.kind == Kind::Disconnected && topics.hash(client_id) == hash {
                    gone = Some(client_id.to_owned());
                }
            });
            gone
        })
    }
}

/// Who has published, at the beginning of a sentence.
fn publisher(client_id: Option<&str>) -> String {
    match client_id {
        Some(BY_API) => "The admin API".to_owned(),
        Some(BY_WILL) => "The broker (sending a client's last will)".to_owned(),
        Some(client_id) => named(client_id),
        None => "An unknown client".to_owned(),
    }
}
