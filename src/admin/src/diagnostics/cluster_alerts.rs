//! The alerts of the whole cluster, as a pure function of the nodes' [`Report`]s.
//!
//! A client may try one node after another, so its incidents on all nodes are added up before a threshold applies.
//! Alerts about incidents use the past tense and give the time of the last one. Only current state uses the present
//! tense.

use super::drift;
use crate::diagnostics::alerts::{Alert, Other, alert, shell_quote, sort_by_severity};
use crate::model::Missing;
use crate::model::config::ConfigReport;
use nightjar_base::{Owner, Wall};
use nightjar_broker::inspect::{FullQueue, Streak, Trouble};
use nightjar_diagnostics::{Cause, messages, named, queue_settings};
use nightjar_telemetry::percent_encode;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A node reports at most this many full queues, and this many clients for each kind of incident.
const MAX_REPORT_ENTRIES: usize = 200;
/// The maximum number of further affected subjects in an alert's `others` field.
const MAX_OTHER_SUBJECTS: usize = 20;
const MAX_SUBJECTS_IN_TEXT: usize = 3;
/// This many refused or dropped packets raise an alert.
const PACKET_INCIDENT_THRESHOLD: u64 = 3;
/// This many refused connections or takeovers raise an alert. An occasional one is normal.
const CONNECTION_INCIDENT_THRESHOLD: u64 = 5;

/// The data that one node contributes to the cluster's alerts. Nodes of different releases exchange this type, so the
/// field names must not change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The node's name; `None` on a standalone broker.
    pub(crate) node: Option<String>,
    /// The node's own alerts.
    pub(crate) alerts: Vec<Alert>,
    pub(crate) full_queues: Vec<FullQueue>,
    pub(crate) troubled: Vec<Troubled>,
    /// By name of each bridge that should be running: whether this node runs that bridge.
    pub(crate) bridges: BTreeMap<String, bool>,
    pub(crate) publishes_presence: bool,
    /// The state of the node's configuration.
    pub(crate) config: ConfigReport,
}

/// A client's repeated incidents of one kind: the broker's [`Troubled`](nightjar_broker::inspect::Troubled), plus the
/// cause of the last incident.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Troubled {
    trouble: Trouble,
    name: Option<String>,
    user: Option<String>,
    address: Option<String>,
    topic: Option<String>,
    reason: String,
    /// The cause of the last incident.
    cause: Cause,
    streak: Streak,
}

impl Troubled {
    pub(crate) fn new((troubled, cause): (nightjar_broker::inspect::Troubled, Cause)) -> Self {
        let nightjar_broker::inspect::Troubled { trouble, name, user, address, topic, reason, streak } = troubled;
        Self { trouble, name, user, address, topic, reason, cause, streak }
    }

    /// Creates an entry for lost messages that were counted but not attributed to a client. Such losses also raise an
    /// alert.
    pub(crate) fn unattributed(trouble: Trouble, streak: Streak) -> Self {
        let reason = match trouble {
            Trouble::QueueFull => "a queue was full",
            _ => "the subscriber was too slow, or the messages were too large",
        };
        let (reason, cause) = (reason.to_owned(), Cause::Other);
        Self { trouble, name: None, user: None, address: None, topic: None, reason, cause, streak }
    }
}

impl Report {
    /// Limits the report's size, keeping the longest full queues and the clients with the most relevant incidents.
    pub(crate) fn truncated(mut self) -> Self {
        self.full_queues.sort_by(|one, other| (other.messages, &one.name).cmp(&(one.messages, &other.name)));
        self.full_queues.truncate(MAX_REPORT_ENTRIES);
        self.troubled
            .sort_by_key(|entry| Reverse((entry.streak.count.min(CONNECTION_INCIDENT_THRESHOLD), entry.streak.last)));
        let mut counts: BTreeMap<Trouble, usize> = BTreeMap::new();
        self.troubled.retain(|entry| {
            let count = counts.entry(entry.trouble).or_default();
            *count += 1;
            *count <= MAX_REPORT_ENTRIES
        });
        self
    }
}

/// All alerts of the cluster, most severe first. An alert that several nodes report is listed once.
pub(crate) fn compute_cluster_alerts(reports: &[Report], missing: &[Missing], now: Wall) -> Vec<Alert> {
    let mut found: Vec<Alert> = Vec::new();
    for alert in reports.iter().flat_map(|report| &report.alerts) {
        if !found
            .iter()
            .any(|entry| (&entry.kind, &entry.subject, &entry.node) == (&alert.kind, &alert.subject, &alert.node))
        {
            found.push(alert.clone());
        }
    }
    let is_down =
        |node: &String| found.iter().any(|entry| entry.kind == "node_missing" && entry.subject.as_ref() == Some(node));
    let unreported: Vec<Alert> =
        missing.iter().filter(|entry| !is_down(&entry.node)).map(unresponsive_node_alert).collect();
    // Report bridges as not running only if every live node responded, because a silent node may be running them.
    found.extend(if unreported.is_empty() { bridges_not_running(reports) } else { unreported });
    found.extend(presence_mismatch_alert(reports));
    found.extend(drift::config_drift_alerts(
        &reports.iter().map(|report| (report.node.as_deref().unwrap_or_default(), &report.config)).collect(),
    ));
    let queues = full_queues(reports);
    found.extend(full_queue_alert(&queues));
    // Each cause has its own advice, and therefore its own alert.
    let reported = reports.iter().flat_map(|report| &report.troubled);
    for (trouble, cause) in reported.map(|one| (one.trouble, one.cause)).collect::<BTreeSet<_>>() {
        let mut all = clients_with_incidents(reports, trouble, cause, now);
        if trouble == Trouble::QueueFull && !queues.is_empty() {
            all.retain(|entry| entry.name.as_ref().is_some_and(|name| queues.iter().all(|queue| queue.name != *name)));
        }
        found.extend(incident_alert(&all));
    }
    sort_by_severity(&mut found);
    found
}

fn unresponsive_node_alert(Missing { node, why }: &Missing) -> Alert {
    let next = "The node's alerts are missing from this list. Query the node directly.";
    alert("node_unheard", format!("{} {why}.", named(node)), next)
        .subject(node)
        .command("nightjar ctl nodes")
        .link("#/nodes")
}

fn bridges_not_running(reports: &[Report]) -> Vec<Alert> {
    let all: BTreeSet<&String> = reports.iter().flat_map(|report| report.bridges.keys()).collect();
    let is_run = |name: &String| reports.iter().any(|report| report.bridges.get(name) == Some(&true));
    let next = "If its node is unreachable, the bridge fails over after cluster.grace_period. Otherwise, \
         configure the bridge on every node.";
    let alert = |name: &String| {
        alert("bridge_nowhere", format!("The bridge {} is not running on any node.", named(name)), next)
            .for_bridge(name)
    };
    all.into_iter().filter(|name| !is_run(name)).map(alert).collect()
}

fn presence_mismatch_alert(reports: &[Report]) -> Option<Alert> {
    let off = reports.iter().find(|report| !report.publishes_presence)?.node.as_deref()?;
    let on = reports.iter().find(|report| report.publishes_presence)?.node.as_deref()?;
    let text = format!(
        "sys.presence is enabled on {} but not on {}, so some presence topics are incorrect.",
        named(on),
        named(off)
    );
    let alert =
        alert("presence_differs", text, "Use the same value on every node, and restart the nodes that you change.");
    Some(alert.subject(off).command(format!("nightjar ctl --node {} config", shell_quote(off))).link("#/nodes"))
}

/// Returns the full queues that the nodes report, longest first.
fn full_queues(reports: &[Report]) -> Vec<&FullQueue> {
    let by_name: BTreeMap<&String, &FullQueue> =
        reports.iter().flat_map(|report| &report.full_queues).map(|queue| (&queue.name, queue)).collect();
    let mut all: Vec<&FullQueue> = by_name.into_values().collect();
    all.sort_by_key(|queue| Reverse(queue.messages));
    all
}

fn full_queue_alert(all: &[&FullQueue]) -> Option<Alert> {
    let (first, others) = all.split_first()?;
    let subject = Subject::Named(&first.name);
    let text = format!(
        "The queue of {} is full with {}: {}.",
        subject.to_phrase(),
        messages(first.messages),
        first.consequence
    );
    let settings: BTreeSet<String> =
        all.iter().take(1 + MAX_SUBJECTS_IN_TEXT).map(|queue| queue_settings(&queue.name, queue.is_stored)).collect();
    let settings = Vec::from_iter(settings).join("; ");
    let next = format!("Check whether the consumer is offline or too slow, or raise the limit ({settings}).");
    Some(
        subject.apply_to(
            alert("queue_full", text, next),
            others.iter().map(|queue| Subject::Named(&queue.name)).collect(),
        ),
    )
}

/// The clients with ongoing incidents of this kind and cause, summed over all nodes, highest count first.
fn clients_with_incidents(reports: &[Report], trouble: Trouble, cause: Cause, now: Wall) -> Vec<Troubled> {
    let threshold = match trouble {
        Trouble::QueueFull => 1,
        Trouble::Connect | Trouble::TakenOver => CONNECTION_INCIDENT_THRESHOLD,
        _ => PACKET_INCIDENT_THRESHOLD,
    };
    let all = reports
        .iter()
        .flat_map(|report| &report.troubled)
        .filter(|one| (one.trouble, one.cause) == (trouble, cause))
        .cloned();
    let (with_name, mut rest): (Vec<_>, Vec<_>) = all.partition(|entry| entry.name.is_some());
    let (mut found, below_threshold): (Vec<_>, Vec<_>) = sum_by_key(with_name, |entry| entry.name.clone())
        .into_iter()
        .partition(|entry| entry.streak.count >= threshold);
    let is_refusal = !matches!(trouble, Trouble::TakenOver | Trouble::QueueFull | Trouble::Dropped);
    if is_refusal {
        // Sum the refusals below the threshold by address and user, because a program may use a new client ID each
        // time.
        rest.extend(below_threshold.into_iter().map(|entry| Troubled { name: None, ..entry }));
    } else if found.iter().any(|entry| entry.streak.goes_on(now)) {
        // Report losses that have no known client only if no specific client has ongoing losses.
        rest.clear();
    }
    found.extend(sum_by_key(rest, |entry| (entry.address.clone(), entry.user.clone())));
    found.retain(|entry| entry.streak.count >= threshold && entry.streak.goes_on(now));
    found.sort_by_key(|entry| Reverse(entry.streak.count));
    found
}

/// Merges incident entries with the same key. Each merged entry has the topic and the reason of its latest incident.
fn sum_by_key<K: Ord>(mut all: Vec<Troubled>, key: impl Fn(&Troubled) -> K) -> Vec<Troubled> {
    all.sort_by_key(|entry| Reverse(entry.streak.last));
    let mut sums: BTreeMap<K, Troubled> = BTreeMap::new();
    for one in all {
        match sums.get_mut(&key(&one)) {
            // Stored queues are replicated, so every node has counted the same drops.
            Some(sum) if one.trouble == Trouble::QueueFull => sum.streak.count = sum.streak.count.max(one.streak.count),
            Some(sum) => sum.streak.join(one.streak),
            None => drop(sums.insert(key(&one), one)),
        }
    }
    sums.into_values().collect()
}

fn incident_alert(all: &[Troubled]) -> Option<Alert> {
    let (first, others) = all.split_first()?;
    let Troubled { trouble, topic, reason, cause, streak, .. } = first;
    let (subject, count, last) = (Subject::of(first), streak.count, streak.last);
    let on = topic.as_deref().map_or_else(String::new, |topic| format!(" on {}", named(topic)));
    let who = subject.to_phrase();
    let advice = cause.advice();
    let (kind, what, next) = match trouble {
        Trouble::Publish => ("client_refused", format!("failed to publish {count} times, most recently{on}"), advice),
        Trouble::Subscribe => {
            ("client_refused", format!("failed to subscribe {count} times, most recently{on}"), advice)
        }
        Trouble::Connect => ("client_refused", format!("failed to connect {count} times, most recently"), advice),
        Trouble::ThrownOut => ("client_refused", format!("was disconnected {count} times, most recently"), advice),
        Trouble::TakenOver => (
            "client_taken_over",
            format!("was disconnected {count} times, most recently"),
            Cause::DuplicateClientId.advice(),
        ),
        Trouble::QueueFull => (
            "queue_full",
            format!("missed {}, most recently{on}", messages(count)),
            "Check whether the consumer was offline or too slow, or raise the queue limit.",
        ),
        Trouble::Dropped => (
            "messages_dropped",
            format!("missed {}, most recently{on}", messages(count)),
            "Check that the client reads fast enough and that the messages fit its Maximum Packet Size.",
        ),
    };
    let (head, tail) = who.split_at(if matches!(subject, Subject::Named(name) if who == named(name)) { 0 } else { 1 });
    let text = format!("{}{tail} {what} at {last}: {reason}.", head.to_uppercase());
    Some(subject.apply_to(alert(kind, text, next).since(streak.since), others.iter().map(Subject::of).collect()))
}

/// The subject of an alert.
#[derive(Clone, Copy)]
enum Subject<'a> {
    /// A client, a bridge or a shared subscription.
    Named(&'a str),
    /// The clients that connect from an address, optionally limited to one user name.
    From(&'a str, Option<&'a str>),
    /// An unidentified subscriber. Its lost messages were counted, but not attributed to a client.
    Unknown,
}

impl<'a> Subject<'a> {
    fn of(troubled: &'a Troubled) -> Self {
        match (&troubled.name, &troubled.address) {
            (Some(name), _) => Self::Named(name),
            (None, Some(address)) => Self::From(address, troubled.user.as_deref()),
            (None, None) => Self::Unknown,
        }
    }

    fn to_phrase(self) -> String {
        match self {
            Self::Named(name) => match Owner::of_name(name) {
                Owner::Bridge(bridge) => format!("the bridge {}", named(bridge)),
                Owner::Group(_) => format!("the shared subscription {}", named(name)),
                _ => named(name),
            },
            Self::From(address, None) => format!("a client at {address}"),
            Self::From(address, Some(user)) => format!("a client at {address} (user {})", named(user)),
            Self::Unknown => "a subscriber".to_owned(),
        }
    }

    /// The subject's name and the link to its dashboard page.
    fn name_and_link(self) -> Option<Other> {
        let (name, page) = match self {
            Self::Named(name) => match Owner::of_name(name) {
                Owner::Bridge(bridge) => (bridge, "#/bridges/"),
                Owner::Group(_) => (name, "#/explain?about="),
                _ => (name, "#/clients/"),
            },
            Self::From(address, _) => (address, "#/explain?about="),
            Self::Unknown => return None,
        };
        Some(Other { name: name.to_owned(), link: format!("{page}{}", percent_encode(name)) })
    }

    /// Like [`Self::name_and_link`], but prefers the user name, because several listed subjects may share an address.
    fn to_list_entry(self) -> Option<Other> {
        match self {
            Self::From(_, Some(user)) => Self::From(user, None).name_and_link(),
            _ => self.name_and_link(),
        }
    }

    /// Sets the alert's subject, command and link, and lists the other affected subjects.
    fn apply_to(self, mut alert: Alert, others: Vec<Self>) -> Alert {
        alert.others = others.iter().filter_map(|other| other.to_list_entry()).take(MAX_OTHER_SUBJECTS).collect();
        let mut names: Vec<String> =
            alert.others.iter().take(MAX_SUBJECTS_IN_TEXT).map(|other| named(&other.name)).collect();
        match others.len() - names.len() {
            0 => {}
            more if others.len() + 1 >= MAX_REPORT_ENTRIES => names.push(format!("and at least {more} more")),
            more => names.push(format!("and {more} more")),
        }
        if !alert.others.is_empty() {
            alert.text += &format!(" Also affected: {}.", names.join(", "));
        }
        let Some(Other { name, link }) = self.name_and_link() else {
            return alert.command("nightjar ctl status --figures");
        };
        if link.starts_with("#/bridges/") {
            return alert.for_bridge(&name);
        }
        let end_of_options = if name.starts_with('-') { "-- " } else { "" };
        alert.command(format!("nightjar ctl explain {end_of_options}{}", shell_quote(&name))).subject(name).link(link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client_incidents(trouble: Trouble, name: Option<&str>, count: u64) -> Troubled {
        let (name, address, topic) = (name.map(str::to_owned), Some("10.0.0.1".into()), Some("hall/press 1".into()));
        Troubled {
            trouble,
            name,
            user: None,
            address,
            topic,
            reason: "why".into(),
            cause: Cause::Other,
            streak: Streak::new(count, Wall(0)),
        }
    }

    fn alert_texts(by_node: Vec<Vec<Troubled>>, now: u64) -> Vec<String> {
        let reports: Vec<Report> =
            by_node.into_iter().map(|troubled| Report { troubled, ..Report::default() }).collect();
        let found = compute_cluster_alerts(&reports, &[], Wall(now));
        found.into_iter().map(|alert| alert.text.replace("1970-01-01T00:00:00.000Z", "T")).collect()
    }

    #[test]
    fn client_incidents_are_summed_over_nodes_and_expire() {
        let twin = || vec![vec![client_incidents(Trouble::TakenOver, Some("twin"), 2)]; 3];
        assert_eq!(alert_texts(twin(), 0), ["twin was disconnected 6 times, most recently at T: why."]);
        assert_eq!(alert_texts(twin(), 120_000), [""; 0]);
        let lost = vec![vec![client_incidents(Trouble::QueueFull, Some("$bridge/hub"), 100)]; 3];
        assert_eq!(
            alert_texts(lost, 0),
            ["The bridge hub missed 100 messages, most recently on \"hall/press 1\" at T: why."]
        );
    }

    #[test]
    fn clients_with_changing_ids_are_grouped_by_address() {
        let each = |trouble| vec![(0..5).map(|id| client_incidents(trouble, Some(&id.to_string()), 1)).collect()];
        assert_eq!(
            alert_texts(each(Trouble::Connect), 0),
            ["A client at 10.0.0.1 failed to connect 5 times, most recently at T: why."]
        );
        assert_eq!(
            alert_texts(each(Trouble::TakenOver), 0),
            [""; 0],
            "devices behind one address may reconnect occasionally"
        );
    }

    #[test]
    fn advice_follows_the_cause() {
        let advice = |troubled| {
            let report = Report { troubled: vec![troubled], ..Report::default() };
            compute_cluster_alerts(&[report], &[], Wall(0)).remove(0).next
        };
        let refused =
            Troubled { reason: "wrong password".into(), ..client_incidents(Trouble::Connect, Some("meter"), 5) };
        let at_limit = Troubled { cause: Cause::NodeConnections, ..refused };
        assert!(advice(at_limit).contains("limits.max_connections"));
    }

    #[test]
    fn an_alert_links_to_each_affected_bridge_client_and_group() {
        let queue =
            |name: &str, messages| FullQueue { name: name.into(), messages, consequence: "c".into(), is_stored: true };
        let full_queues = vec![queue("$bridge/cloud", 9), queue("archiver", 5), queue("$share/g/a", 2)];
        let report = Report {
            full_queues,
            troubled: vec![client_incidents(Trouble::QueueFull, Some("archiver"), 7)],
            ..Report::default()
        };
        let [alert] = &compute_cluster_alerts(&[report.clone(), report], &[], Wall(0))[..] else { panic!("one alert") };
        assert_eq!(
            alert.text,
            "The queue of the bridge cloud is full with 9 messages: c. Also affected: archiver, $share/g/a."
        );
        for setting in ["bridges.cloud.queue_messages", "session.queue_messages"] {
            assert!(alert.next.contains(setting), "{}", alert.next);
        }
        let links: Vec<&str> =
            alert.link.iter().chain(alert.others.iter().map(|entry| &entry.link)).map(String::as_str).collect();
        assert_eq!(links, ["#/bridges/cloud", "#/clients/archiver", "#/explain?about=%24share%2Fg%2Fa"]);
    }

    #[test]
    fn cluster_wide_alerts_combine_the_reports_of_all_nodes() {
        let report = |node: &str, publishes_presence| Report {
            node: Some(node.into()),
            alerts: vec![
                alert("node_missing", "x.", "y.").subject("n3"),
                alert("disk_filling", "x.", "y.").at_node(Some(node)),
            ],
            bridges: [("hub".into(), false), ("cloud".into(), publishes_presence)].into(),
            publishes_presence,
            ..Report::default()
        };
        let kinds = |missing: &[&str]| -> Vec<String> {
            let missing: Vec<_> =
                missing.iter().map(|node| Missing { node: (*node).into(), why: "is silent".into() }).collect();
            compute_cluster_alerts(&[report("n1", true), report("n2", false)], &missing, Wall(0))
                .into_iter()
                .map(|alert| alert.kind)
                .collect()
        };
        assert_eq!(
            kinds(&["n3"]),
            ["node_missing", "disk_filling", "disk_filling", "bridge_nowhere", "presence_differs"]
        );
        assert_eq!(
            kinds(&["n3", "n4"]),
            ["node_missing", "disk_filling", "disk_filling", "node_unheard", "presence_differs"]
        );
    }
}
