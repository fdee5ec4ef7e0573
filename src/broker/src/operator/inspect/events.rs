//! Turns this node's recorded incidents into findings.

use crate::observe::incidents::{IncidentReason, IncidentSeries, address_without_port};
use crate::operator::OperatorHandle;
use nightjar_base::Owner;
use nightjar_diagnostics::{Denial, Fact, Finding, Findings, Incident, IncidentKind, Reason};
use nightjar_mqtt::QoS;
use nightjar_policy::{Name, Request};
use std::collections::BTreeMap;

/// How many of the newest events of each kind are reported.
const MAX_EVENTS_PER_KIND: usize = 12;

impl OperatorHandle {
    /// Adds findings for the newest incidents of each kind that match `is_selected`.
    pub(super) fn add_incident_findings(
        &self,
        findings: &mut Findings,
        is_selected: impl Fn(&str, &IncidentSeries) -> bool,
    ) {
        self.collect_connection_drops();
        let mut runs: Vec<(String, IncidentSeries)> = Vec::new();
        self.broker.incidents.for_each_example(|name, run| {
            if is_selected(name, run) {
                runs.push((name.to_owned(), run.clone()));
            }
        });
        runs.sort_by_key(|(_, run)| std::cmp::Reverse(run.streak.last));
        findings.is_known |= !runs.is_empty();
        let mut counts: BTreeMap<IncidentKind, usize> = BTreeMap::new();
        for (name, run) in &runs {
            let count = counts.entry(run.kind).or_default();
            *count += 1;
            if *count <= MAX_EVENTS_PER_KIND {
                let is_replicated =
                    matches!(run.reason, IncidentReason::DroppedFromStore(_) | IncidentReason::NodeLost(_));
                let list = if is_replicated { &mut findings.replicated } else { &mut findings.events };
                list.push(self.incident_finding(name, run));
            }
        }
    }

    fn incident_finding(&self, name: &str, run: &IncidentSeries) -> Finding {
        let reason = match &run.reason {
            IncidentReason::NodeLost(incarnation) => {
                Reason::NodeFailed(self.broker.cluster.former_node_name(*incarnation).as_deref().map(str::to_owned))
            }
            _ => run.reason(),
        };
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let mut incident = Incident::new(run.kind, reason, run.streak.count, run.streak.since.0);
        (incident.client, incident.topic) = (non_empty(name), non_empty(&run.topic));
        (incident.user, incident.host) =
            (run.user.as_deref().map(str::to_owned), run.address.as_ref().map(address_without_port));
        if matches!(incident.reason, Reason::PublishDenied | Reason::SubscribeDenied) {
            incident.denial = self.currently_denying_rule(name, run);
        }
        let link = non_empty(name).filter(|name| !matches!(Owner::of_name(name), Owner::Group(_)));
        Finding::new(Fact::Incident(incident), Some(run.streak.last.0), link)
    }

    /// The access rule that would deny the incident's request now, if any.
    fn currently_denying_rule(&self, client_id: &str, run: &IncidentSeries) -> Option<Denial> {
        let rights = match self.subscriber_of(client_id) {
            Some(subscriber) => subscriber.rights(),
            None => self.broker.access.load().offline_rights(client_id, run.user.as_deref()),
        };
        if run.kind == IncidentKind::SubscribeRefused {
            let verdict = rights.verdict(Request::Subscribe(QoS::AtLeastOnce), &Name::subscribed(&run.topic));
            return (!verdict.allowed).then(|| Denial::new(verdict, None, false));
        }
        let verdict = |qos, retain| rights.verdict(Request::Publish { qos, retain }, &Name::routed(&run.topic));
        let all = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];
        [false, true].into_iter().find_map(|retain| {
            let denied: Vec<QoS> = all.into_iter().filter(|qos| !verdict(*qos, retain).allowed).collect();
            let lowest = *denied.first()?;
            Some(Denial::new(verdict(lowest, retain), (denied.len() < all.len()).then_some(lowest), retain))
        })
    }
}
