//! What has happened at this node, in sentences.

use crate::Handle;
use crate::incidents::{Cause, Kind, Run, host, node_lost};
use crate::inspect::story::by_rule;
use crate::inspect::{Sentence, Story};
use crate::names::{messages, named};
use nightjar_mqtt::{QoS, ReasonCode, topic};
use nightjar_policy::Action;
use std::collections::BTreeMap;

/// Events of one kind that are told, the last ones.
const TOLD: usize = 12;

impl Handle {
    /// Adds what happened to those that are meant: the last things of each kind.
    pub(super) fn add_events(&self, story: &mut Story, is_meant: impl Fn(&str, &Run) -> bool) {
        self.collect_drops();
        let mut runs: Vec<(String, Run)> = Vec::new();
        self.broker.incidents.for_each(|name, run| {
            if is_meant(name, run) {
                runs.push((name.to_owned(), run.clone()));
            }
        });
        runs.sort_by_key(|(_, run)| std::cmp::Reverse(run.streak.last));
        story.is_known |= !runs.is_empty();
        let mut told: BTreeMap<&str, usize> = BTreeMap::new();
        for (name, run) in &runs {
            let count = told.entry(about(run.kind)).or_default();
            *count += 1;
            if *count <= TOLD {
                let is_replicated = matches!(run.cause, Cause::DroppedFromStore(_) | Cause::NodeLost(_));
                let all = if is_replicated { &mut story.replicated } else { &mut story.events };
                all.push(self.event_sentence(name, run));
            }
        }
    }

    fn event_sentence(&self, name: &str, run: &Run) -> Sentence {
        let who = if name.is_empty() { "An unidentified client".to_owned() } else { named(name) };
        let (count, cause) = (run.streak.count, run.why());
        let times = if count == 1 { String::new() } else { format!(" {count} times since {}", run.streak.since) };
        let on =
            |word: &str| if run.topic.is_empty() { String::new() } else { format!(" {word} {}", named(&run.topic)) };
        let from = run.address.map_or_else(String::new, |address| format!(" from {}", host(&address)));
        let user = run.user.as_deref().map_or_else(String::new, |user| format!(" as {}", named(user)));
        let rule = self.deciding_rule(name, run).unwrap_or_default();
        let were = if count == 1 { "was" } else { "were" };
        let lost_node = match &run.cause {
            Cause::NodeLost(incarnation) => self.broker.cluster.former_node_name(*incarnation),
            _ => None,
        };
        let cause = lost_node.as_ref().map_or(cause, |node| node_lost(Some(node)));
        let text = match run.kind {
            Kind::PublishRefused => {
                format!("{who} was refused{times} when trying to publish{}: {cause}{rule}.", on("on"))
            }
            Kind::SubscribeRefused => {
                format!("{who} was refused{times} when trying to subscribe{}: {cause}{rule}.", on("to"))
            }
            Kind::Dropped if run.cause == Cause::QueueRefused => {
                format!("{} for {who} {were} rejected at publish time: {cause}.", messages(count))
            }
            Kind::Dropped => format!("{}{} for {who} {were} dropped: {cause}.", messages(count), on("on")),
            Kind::ConnectRefused => format!("{who} failed to connect{from}{user}{times}: {cause}."),
            Kind::Disconnected => format!("The connection of {who}{from}{user} ended{times}: {cause}."),
        };
        // One end may be anything; again and again is a reason to look.
        let is_usual =
            run.kind == Kind::Disconnected && lost_node.is_none() && (count < 3 || cause == "client disconnected");
        let sentence = Sentence::new(about(run.kind), (!is_usual).then_some(false), text).at(run.streak.last.0);
        if name.is_empty() || topic::is_shared(name) { sentence } else { sentence.of(name) }
    }

    /// The rule that refuses it now, and for what. The rules may have changed since.
    fn deciding_rule(&self, client_id: &str, run: &Run) -> Option<String> {
        let Cause::Refused(reason) = &run.cause else { return None };
        if reason.limit.is_some() || reason.code != ReasonCode::NotAuthorized {
            return None;
        }
        let rights = match self.subscriber_of(client_id) {
            Some(subscriber) => subscriber.rights(),
            None => self.broker.access.load().rights_of_absent(client_id, run.user.as_deref()),
        };
        if run.kind == Kind::SubscribeRefused {
            let shared = topic::parse_filter(&run.topic).ok()?.share.is_some();
            let verdict = rights.explain(Action::Subscribe { qos: QoS::AtLeastOnce, shared }, &run.topic);
            return (!verdict.allowed).then(|| format!(" ({})", by_rule(&verdict)));
        }
        let verdict = |qos, retain| rights.explain(Action::Publish { qos, retain }, &run.topic);
        let all = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];
        [false, true].into_iter().find_map(|retain| {
            let denied: Vec<QoS> = all.into_iter().filter(|qos| !verdict(*qos, retain).allowed).collect();
            let first = *denied.first()?;
            let qos = if denied.len() < all.len() { format!(" with QoS {}", first as u8) } else { String::new() };
            let flag = if retain { " with the retain flag" } else { "" };
            Some(format!("{qos}{flag} ({})", by_rule(&verdict(first, retain))))
        })
    }
}

fn about(kind: Kind) -> &'static str {
    match kind {
        Kind::ConnectRefused => "refused_connect",
        Kind::Disconnected => "disconnected",
        Kind::PublishRefused => "refused_publish",
        Kind::SubscribeRefused => "refused_subscribe",
        Kind::Dropped => "dropped",
    }
}
