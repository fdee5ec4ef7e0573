//! Merges the nodes' findings about one client, user, address or topic, and selects the verdict that summarizes them.

use crate::diagnostics::alerts::Alert;
use crate::diagnostics::edit_alerts::denied_reader_alert;
use crate::model::Missing;
use nightjar_base::{Owner, Wall};
use nightjar_broker::{AuditEntry, AuditResult, DeniedReader};
use nightjar_diagnostics::{Category, OtherReceivers, Report, Statement, named};
use nightjar_policy::{HISTORY_PREFIX, STREAM_PREFIX};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// The verdict mentions that a connected client is silent after this many milliseconds without a message.
const SILENT_AFTER_MS: u64 = 120_000;

/// The kind of subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    Client,
    User,
    Address,
    Topic,
    Share,
}

/// The categories of findings, in the order in which they are considered for the verdict. Root causes come first.
const VERDICT_ORDER: [Category; 10] = [
    Category::Connection,
    Category::Clients,
    Category::RefusedConnect,
    Category::RefusedPublish,
    Category::RefusedSubscribe,
    Category::Subscriptions,
    Category::Queue,
    Category::Receivers,
    Category::Dropped,
    Category::Disconnected,
];

/// The maximum number of administrative changes that a diagnosis lists.
const MAX_LISTED_CHANGES: usize = 5;

/// For how many milliseconds a past event counts as a current problem.
const CURRENT_PROBLEM_WINDOW_MS: u64 = 600_000;

/// The diagnosis of one subject.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Answer {
    /// The kind of subject: `client`, `user`, `address`, `topic` or `share`.
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    kind: Kind,
    /// The name of the subject.
    name: String,
    /// The node that the client is connected to; `null` if it is offline, and on a standalone broker.
    node: Option<String>,
    /// Whether the subject is connected; `null` for a topic or shared subscription.
    connected: Option<bool>,
    /// `false` if there is a current problem, `true` if there is none, and `null` if the subject is offline or idle.
    ok: Option<bool>,
    /// The verdict in English: the most likely cause of a problem, if there is one.
    summary: String,
    /// All findings, sorted by category.
    sentences: Vec<Statement>,
}

impl Answer {
    /// Merges the nodes' reports into a diagnosis. The first report must be that of the queried node. Returns `None` if
    /// no node knows the subject.
    ///
    /// A client's current state comes from the node that it is connected to, or else from the queried node.
    pub(crate) fn merge(kind: Kind, name: &str, reports: Vec<(Option<String>, Report)>) -> Option<Self> {
        if !reports.iter().any(|(_, report)| report.is_known) {
            return None;
        }
        let here = reports.iter().position(|(_, report)| report.is_here);
        let node = here.and_then(|here| reports[here].0.clone()).filter(|_| kind == Kind::Client);
        let (mut all, mut replicated, mut others) = (Vec::<Statement>::new(), Vec::new(), OtherReceivers::default());
        for (index, (_, report)) in reports.into_iter().enumerate() {
            for statement in report.state.into_iter().filter(|_| kind != Kind::Client || index == here.unwrap_or(0)) {
                // Skip duplicates, because every node reports replicated state, such as a retained message.
                if !all.iter().any(|known| known.text == statement.text) {
                    all.push(statement);
                }
            }
            all.extend(report.events);
            if replicated.is_empty() {
                replicated = report.replicated;
            }
            others.served += report.other_receivers.served;
            others.hindered += report.other_receivers.hindered;
            others.unexamined += report.other_receivers.unexamined;
        }
        if here.is_some() && kind == Kind::Client {
            for lost in replicated.iter_mut().filter(|statement| statement.about == Category::Disconnected) {
                lost.ok = None;
                lost.text += " The client has since reconnected.";
            }
        }
        all.extend(replicated);
        let connected = (!matches!(kind, Kind::Topic | Kind::Share)).then_some(here.is_some());
        let name = name.to_owned();
        let mut answer = Self { kind, name, node, connected, ok: None, summary: String::new(), sentences: all };
        if kind == Kind::Topic {
            answer.add_topic_findings(others);
        }
        Some(answer)
    }

    /// Adds the findings about a topic that depend on the reports of all nodes.
    fn add_topic_findings(&mut self, others: OtherReceivers) {
        let last = self.latest_finding(Category::Published).map(|published| published.at.clone());
        self.sentences.retain(|one| one.about != Category::Published || Some(&one.at) == last.as_ref());
        // Skip `$` topics, because the broker does not record the messages that it publishes itself.
        if !self.name.starts_with('$') {
            if let Some(refused) = self.last_refused_publish() {
                let who = refused.client_id.as_deref().map_or_else(|| "its publisher".to_owned(), named);
                let text = format!("The last message on this topic was not delivered: {who} was refused.");
                let mut statement = Statement::new(Category::Published, false, text);
                statement.client_id.clone_from(&refused.client_id);
                self.sentences.push(statement);
            } else if last.is_none() && self.latest_finding(Category::Retained).is_none() {
                self.add_finding(Category::Published, None, "The broker has no record of a message on this topic.");
            }
        }
        if self.latest_finding(Category::Receivers).is_none() {
            self.add_finding(Category::Receivers, Some(false), "The topic has no subscribers.");
        }
        for (count, ok, which) in [
            (others.hindered, Some(false), "with a delivery problem"),
            (others.served, None, "that receive this topic"),
            (others.unexamined, None, "that are authorized (delivery not checked)"),
        ] {
            if count > 0 {
                self.add_finding(Category::Receivers, ok, format!("Other subscribers {which}: {count}."));
            }
        }
    }

    fn add_finding(&mut self, category: Category, ok: Option<bool>, text: impl Into<String>) {
        self.sentences.push(Statement::new(category, ok, text));
    }

    pub(super) fn latest_finding(&self, category: Category) -> Option<&Statement> {
        self.sentences.iter().filter(|statement| statement.about == category).max_by_key(|statement| &statement.at)
    }

    /// Returns the finding about the last refused publish on the topic, unless a later publish was accepted.
    pub(super) fn last_refused_publish(&self) -> Option<&Statement> {
        let published = self.latest_finding(Category::Published).and_then(|published| published.at.as_ref());
        self.latest_finding(Category::RefusedPublish).filter(|refused| refused.at.as_ref() > published)
    }

    /// Adds the finding that the client's node did not respond, unless another node has reported the client's
    /// connection.
    pub(crate) fn add_unresponsive_node(&mut self, Missing { node, why }: &Missing) {
        if self.node.is_none() {
            (self.node, self.connected) = (Some(node.clone()), Some(true));
            self.add_finding(Category::Connection, Some(false), format!("The client's node {node} {why}."));
        }
    }

    /// Adds the finding that the client waits in a stream, or has skipped messages, because it has lost a permission.
    pub(crate) fn add_denied_reader(&mut self, reader: &DeniedReader) {
        self.add_finding(Category::Subscriptions, Some(false), denied_reader_alert(reader).text);
    }

    /// Adds the last message on any node that matched `filter`.
    pub(crate) fn add_last_match<'a>(&mut self, filter: &str, of_nodes: impl Iterator<Item = &'a Statement>) {
        match of_nodes.max_by_key(|statement| &statement.at) {
            Some(last) => self.sentences.push(last.clone()),
            // Wildcards are matched only against topics with current traffic, so the absence of a match proves nothing.
            // No message is published on the name of a stream.
            None if nightjar_mqtt::topic::has_wildcard(filter)
                || [STREAM_PREFIX, HISTORY_PREFIX].iter().any(|prefix| filter.starts_with(prefix)) => {}
            None => {
                let text = format!("The broker has no record of a message on {}.", named(filter));
                self.add_finding(Category::Matched, None, text);
            }
        }
    }

    /// Returns the bridge's name, if this diagnosis is about a bridge.
    fn bridge_name(&self) -> Option<&str> {
        Owner::bridge_name(&self.name).filter(|_| self.kind == Kind::Client)
    }

    /// If this diagnosis is about a connected client, returns the name of its node. The name is empty on a standalone
    /// broker.
    pub(crate) fn node_of_client(&self) -> Option<&str> {
        let is_client = self.kind == Kind::Client && self.connected == Some(true) && self.bridge_name().is_none();
        is_client.then(|| self.node.as_deref().unwrap_or_default())
    }

    /// Whether the diagnosis is about a bridge, or lists a bridge as a subscriber. If so, [`Self::add_bridge_alert`]
    /// may add a finding.
    pub(crate) fn depends_on_bridges(&self) -> bool {
        self.bridge_name().is_some()
            || self.sentences.iter().any(|statement| subscribing_bridge_name(statement).is_some())
    }

    /// Adds the latest audit log entries about a subject to its diagnosis. If no node knows the subject (`answer` is
    /// `None`), creates a diagnosis that contains only those entries.
    pub(crate) fn with_changes(answer: Option<Self>, kind: Kind, name: &str, changes: &[AuditEntry]) -> Option<Self> {
        let statements = changes.iter().rev().filter_map(|change| statement_from_audit_entry(kind, name, change));
        let statements: Vec<_> = statements.take(MAX_LISTED_CHANGES).collect();
        let mut answer = answer.or_else(|| {
            let connected = matches!(kind, Kind::Client | Kind::User).then_some(false);
            let (name, summary, sentences) = (name.to_owned(), String::new(), Vec::new());
            (!statements.is_empty()).then_some(Self { kind, name, node: None, connected, ok: None, summary, sentences })
        })?;
        answer.sentences.extend(statements);
        Some(answer)
    }

    /// Adds a bridge's alert to the diagnosis, because a bridge accepts messages even if its remote broker is down.
    /// `used` lists the bridges that forward a topic of the client.
    pub(crate) fn add_bridge_alert(&mut self, alert: &Alert, used: &[String]) {
        let Some(name) = alert.subject.as_deref() else { return };
        for statement in self.sentences.iter_mut().filter(|statement| subscribing_bridge_name(statement) == Some(name))
        {
            (statement.ok, statement.text) = (Some(false), format!("{} {}", statement.text, alert.text));
        }
        if self.bridge_name() == Some(name) {
            self.add_finding(Category::Connection, Some(false), &alert.text);
        } else if used.iter().any(|bridge| bridge == name) {
            self.add_finding(
                Category::Receivers,
                None,
                format!("A bridge problem may affect this client: {}", alert.text),
            );
        }
    }

    /// Sorts the findings and selects the verdict.
    pub(crate) fn sort_and_select_verdict(mut self, now: Wall) -> Self {
        self.sentences.sort_by_cached_key(|statement| {
            let problems_first = matches!(statement.about, Category::Published | Category::Receivers);
            (statement.about, problems_first && statement.ok != Some(false), Reverse(statement.at.clone()))
        });
        (self.ok, self.summary) = self.verdict(now);
        self
    }

    fn verdict(&self, now: Wall) -> (Option<bool>, String) {
        let problems =
            || self.sentences.iter().filter(|one| one.ok == Some(false) && self.is_current_problem(one, now));
        if let Some(problem) = VERDICT_ORDER.iter().find_map(|about| problems().find(|one| one.about == *about)) {
            return (Some(false), problem.text.clone());
        }
        let idle = match self.connected {
            Some(true) => {
                // Many clients publish rarely, so silence is reported but is not a problem.
                let last = self.latest_finding(Category::Published).and_then(|last| last.at.as_deref());
                let is_old = |at: &&str| Wall::from_date_time(at).is_some_and(|at| at.0 + SILENT_AFTER_MS < now.0);
                if let Some(at) = last.filter(is_old) {
                    return (None, format!("The client is connected, but has not published since {at}."));
                }
                None
            }
            Some(false) => {
                let [disconnect, session] =
                    [Category::Disconnected, Category::Session].map(|about| self.latest_finding(about));
                // Among the session findings, only administrative changes have a time.
                let later_change = session.filter(|change| change.at > disconnect.and_then(|event| event.at.clone()));
                let known = later_change.or(disconnect).or(session);
                Some(known.map_or("No client is connected.", |statement| &statement.text))
            }
            None => self.latest_finding(Category::Published).filter(|last| last.ok.is_none()).map(|last| &*last.text),
        };
        idle.map_or_else(|| (Some(true), "No problem found.".to_owned()), |text| (None, text.to_owned()))
    }

    /// Whether a problem still applies. This check is needed because the findings include problems that were fixed long
    /// ago.
    fn is_current_problem(&self, problem: &Statement, now: Wall) -> bool {
        let Some(at) = problem.at.as_deref().and_then(Wall::from_date_time) else { return true };
        let is_recent = now.0.saturating_sub(at.0) < CURRENT_PROBLEM_WINDOW_MS;
        match (problem.about, self.kind, self.connected) {
            (Category::RefusedPublish, Kind::Topic, _) => self.last_refused_publish() == Some(problem),
            (Category::RefusedConnect, Kind::Client, Some(true)) => false,
            // The last connection event explains why a client is offline, however old it is.
            (Category::RefusedConnect | Category::Disconnected, _, Some(false)) => {
                let events = [Category::RefusedConnect, Category::Disconnected].map(|about| self.latest_finding(about));
                events.iter().flatten().all(|event| event.at <= problem.at)
            }
            _ => is_recent,
        }
    }
}

/// Converts an audit entry to a finding, if the entry records a successful change to the subject called `name`.
fn statement_from_audit_entry(kind: Kind, name: &str, change: &AuditEntry) -> Option<Statement> {
    let AuditEntry { action, target, account, address, detail, .. } = change;
    let is_target = target == name;
    let (category, what) = match (kind, action.as_str()) {
        _ if change.result != AuditResult::Ok => return None,
        (Kind::Client, "end session") if is_target => (Category::Session, "deleted the session".to_owned()),
        (Kind::Client, "disconnect client") if is_target => (Category::Session, "disconnected the client".to_owned()),
        (Kind::Client, "change bridge") if Owner::bridge_name(name) == Some(target) => {
            (Category::Session, format!("changed the bridge ({})", named(detail.as_deref().unwrap_or_default())))
        }
        (Kind::Topic, "edit retained message") if is_target => {
            (Category::Retained, "edited the retained message".into())
        }
        (Kind::Topic, "remove retained message") if is_target => {
            (Category::Retained, "deleted the retained message".into())
        }
        (Kind::User, "change user") if is_target => (Category::Session, "changed the user".to_owned()),
        (Kind::User, "remove user") if is_target => (Category::Session, "removed the user".to_owned()),
        // The target of a dynamic security command starts with `user NAME`.
        (Kind::User, _) if target.split(", ").next()?.strip_prefix("user ") == Some(name) => {
            (Category::Session, format!("ran {action} on the user"))
        }
        _ => return None,
    };
    let text = match change.method.as_str() {
        "socket" => format!("The local user with {account} {what}, over the Unix socket."),
        "api_key" => format!("The API key {} {what}, from {address}.", named(account)),
        "token" => format!("A caller with {account} {what}, from {address}."),
        _ => format!("The account {} {what}, from {address}.", named(account)),
    };
    let mut statement = Statement::new(category, None, text);
    (statement.at, statement.node) = (Some(change.at.to_string()), change.node.clone());
    Some(statement)
}

fn subscribing_bridge_name(statement: &Statement) -> Option<&str> {
    Owner::bridge_name(statement.client_id.as_deref().filter(|_| statement.about == Category::Receivers)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::checklist::Checklist;
    use nightjar_diagnostics::Delivery;
    use serde_json::json;

    const MINUTE_MS: u64 = 60_000;

    fn event_statement(about: Category, ok: Option<bool>, text: &str, minute: u64) -> Statement {
        let mut statement = Statement::new(about, ok, text);
        statement.at = Some(Wall(minute * MINUTE_MS).to_date_time());
        statement
    }

    fn node_report(is_here: bool, state: Vec<Statement>, events: Vec<Statement>) -> Report {
        let mut report = Report::default();
        (report.is_here, report.is_known, report.state, report.events) = (is_here, true, state, events);
        report
    }

    fn merge_and_conclude(kind: Kind, reports: Vec<(Option<String>, Report)>, minute: u64) -> Answer {
        Answer::merge(kind, "name", reports)
            .expect("the subject is known")
            .sort_and_select_verdict(Wall(minute * MINUTE_MS))
    }

    fn statement_texts(answer: &Answer) -> Vec<&str> {
        answer.sentences.iter().map(|statement| &*statement.text).collect()
    }

    fn verdict_of_report(kind: Kind, report: Report, minute: u64) -> (Option<bool>, String) {
        let answer = merge_and_conclude(kind, vec![(None, report)], minute);
        (answer.ok, answer.summary)
    }

    #[test]
    fn the_node_of_a_client_reports_its_state() {
        let of_node = |node: &str, is_here, state: &str, end: &str| {
            let state = vec![Statement::new(Category::Connection, None, state)];
            let mut report = node_report(is_here, state, vec![event_statement(Category::Disconnected, None, end, 1)]);
            report.replicated = vec![event_statement(Category::Dropped, None, node, 2)];
            (Some(node.to_owned()), report)
        };
        let reports = vec![of_node("n1", false, "offline", "a"), of_node("n2", true, "here", "b")];
        let answer = merge_and_conclude(Kind::Client, reports, 2);
        assert_eq!(statement_texts(&answer), ["here", "n1", "a", "b"]);
        assert_eq!((answer.node.as_deref(), answer.connected), (Some("n2"), Some(true)));
        assert!(Answer::merge(Kind::Client, "x", vec![(None, Report::default())]).is_none());
    }

    #[test]
    fn a_failed_node_is_no_problem_after_the_client_has_reconnected() {
        let mut back = node_report(true, Vec::new(), Vec::new());
        back.replicated = vec![Statement::new(Category::Disconnected, false, "Lost.")];
        let answer = merge_and_conclude(Kind::Client, vec![(None, back)], 0);
        assert_eq!(
            (answer.ok, statement_texts(&answer)),
            (Some(true), vec!["Lost. The client has since reconnected."])
        );
    }

    #[test]
    fn topic_sums_receivers_and_keeps_only_the_latest_publisher() {
        let of_node = |name: &str, ok, minute: u64| {
            let published = event_statement(Category::Published, Some(true), &minute.to_string(), minute);
            let mut report = node_report(false, vec![Statement::new(Category::Receivers, ok, name)], vec![published]);
            report.other_receivers.served = 194;
            (None, report)
        };
        let answer = merge_and_conclude(Kind::Topic, vec![of_node("fine", true, 1), of_node("denied", false, 2)], 2);
        assert_eq!(
            statement_texts(&answer),
            ["2", "denied", "fine", "Other subscribers that receive this topic: 388."]
        );
        assert_eq!((answer.ok, &*answer.summary), (Some(false), "denied"));
    }

    #[test]
    fn the_verdict_for_a_connected_client_ignores_resolved_problems_and_unrelated_bridges() {
        let events = vec![
            event_statement(Category::RefusedConnect, Some(false), "wrong password", 4),
            event_statement(Category::Dropped, Some(false), "dropped", 5),
            event_statement(Category::RefusedPublish, Some(false), "denied", 1),
        ];
        let state = vec![Statement::new(Category::Receivers, None, "a bridge is down")];
        let at = |minute| verdict_of_report(Kind::Client, node_report(true, state.clone(), events.clone()), minute);
        assert_eq!(at(5), (Some(false), "denied".into()));
        assert_eq!(at(12), (Some(false), "dropped".into()));
        assert_eq!(at(60), (Some(true), "No problem found.".into()));
    }

    #[test]
    fn the_verdict_for_a_connected_client_mentions_a_long_silence() {
        let events = vec![event_statement(Category::Published, None, "last message", 1)];
        let at = |minute| verdict_of_report(Kind::Client, node_report(true, Vec::new(), events.clone()), minute);
        assert_eq!(at(2), (Some(true), "No problem found.".into()));
        assert_eq!(
            at(4),
            (None, "The client is connected, but has not published since 1970-01-01T00:01:00.000Z.".into())
        );
    }

    #[test]
    fn the_verdict_for_an_offline_client_is_its_last_connection_event() {
        let refused = event_statement(Category::RefusedConnect, Some(false), "wrong password", 2);
        let left_at = |minute| {
            let events = vec![refused.clone(), event_statement(Category::Disconnected, None, "left", minute)];
            verdict_of_report(Kind::Client, node_report(false, Vec::new(), events), 600)
        };
        assert_eq!(left_at(1), (Some(false), "wrong password".into()));
        assert_eq!(left_at(3), (None, "left".into()));
    }

    #[test]
    fn a_refused_publisher_is_the_verdict_until_a_message_is_accepted() {
        let refused = event_statement(Category::RefusedPublish, Some(false), "press-1 was refused", 1);
        let check = |events| {
            let state = vec![Statement::new(Category::Receivers, true, "panel")];
            let topic = merge_and_conclude(Kind::Topic, vec![(None, node_report(false, state, events))], 600);
            let mut checklist = Checklist::new(&Delivery::default(), &[]);
            checklist.add_publisher(&topic);
            let checklist = json!(checklist);
            (topic.summary, checklist["summary"].clone(), checklist["steps"][0]["ok"].as_bool())
        };
        let caveat = "deliverable with a caveat (publishers): press-1 was refused";
        assert_eq!(check(vec![refused.clone()]), (refused.text.clone(), caveat.into(), None));
        let accepted = event_statement(Category::Published, Some(true), "press-2 published last.", 2);
        let fine = ("No problem found.".into(), "all delivery checks pass".into(), Some(true));
        assert_eq!(check(vec![refused, accepted]), fine);
    }
}
