//! The handlers of `explain`, which ask all nodes about a client, user, address or topic.

use crate::api::audit::recent_admin_changes;
use crate::api::clients::not_on_this_node_error;
use crate::diagnostics::checklist::Checklist;
use crate::diagnostics::explain::{Answer, Kind};
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Query};
use crate::model::Missing;
use crate::state::AdminState;
use crate::state::attention::PEER_QUERY_WAIT;
use crate::state::peers::{Peer, parse_responses};
use axum::Extension;
use axum::extract::State;
use axum::http::Method;
use futures_util::future::{join, join_all};
use nightjar_base::Owner;
use nightjar_broker::inspect::Subject;
use nightjar_broker::{AuditEntry, BanTarget};
use nightjar_diagnostics::{Category, Report, Statement, named};
use nightjar_mqtt::topic;
use nightjar_policy::{Direction, TopicRule, overlaps};
use nightjar_telemetry::percent_encode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;

/// The subject of the query: either `about` alone, or one or both of `client` and `topic`.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ExplainQuery {
    /// A client ID.
    client: Option<String>,
    /// A topic.
    topic: Option<String>,
    /// A client ID, user, IP address, topic or shared subscription filter. Excludes the other parameters.
    about: Option<String>,
}

/// The diagnoses of all subjects with one name.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Answers {
    /// The name in the query.
    about: String,
    /// One entry for each known subject with that name.
    answers: Vec<Answer>,
    /// The nodes that did not respond.
    missing: Vec<Missing>,
}

/// An `Explanation` for a client and a topic, otherwise `Answers`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub(crate) enum Explained {
    Delivery(Checklist),
    About(Answers),
}

/// A peer node's request for what this node knows about a client, user, address or topic.
#[derive(Debug, Deserialize)]
pub(crate) struct FindingsQuery {
    kind: Kind,
    name: String,
    /// Whether to include offline sessions.
    absent: bool,
}

/// Parses the subject of a diagnosis. Returns `None` if `name` is not valid for this kind of subject.
fn parse_subject(kind: Kind, name: &str) -> Option<Subject<'_>> {
    match kind {
        Kind::Client => Some(Subject::Client(name)),
        Kind::User => Some(Subject::User(name)),
        Kind::Address => name.parse().ok().map(Subject::Address),
        Kind::Topic => topic::validate_name(name.as_bytes()).ok().map(Subject::Topic),
        Kind::Share => topic::is_shared(name).then_some(Subject::Share(name)),
    }
}

/// Returns what this node knows about a client, user, address or topic. Called by other nodes.
pub(crate) async fn local_findings(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<FindingsQuery>,
) -> ApiResult<Report> {
    let subject = parse_subject(query.kind, &query.name).ok_or_else(|| ApiError::not_found("subject"))?;
    let mut report = Report::of(
        state.handle.operator().findings(subject, query.absent),
        state.handle.operator().own_node().as_deref(),
    );
    let target = BanTarget::parse(json!(query.kind).as_str().unwrap_or_default(), &query.name);
    for (target, ban) in target.iter().flat_map(|target| state.handle.access().bans_of(target)) {
        // A ban comes first, because it is the verdict.
        let text = format!("By an operator's decision, {}.", ban.describe(&target));
        report.state.insert(0, Statement::new(Category::Connection, false, text));
        report.is_known = true;
    }
    Ok(Json(report))
}

/// For each topic filter, describes the last matching message on this node. Called by other nodes.
pub(crate) async fn local_last_matches(
    State(state): State<Arc<AdminState>>,
    Json(filters): Json<Vec<String>>,
) -> Json<Vec<Option<Statement>>> {
    let node = state.handle.operator().own_node();
    Json(
        filters
            .iter()
            .map(|filter| Some(Statement::of(state.handle.operator().last_match(filter)?, node.as_deref())))
            .collect(),
    )
}

/// Diagnoses a client, user, address or topic, or checks whether a client would receive a message on a topic.
pub(crate) async fn explain(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<ExplainQuery>,
) -> ApiResult<Explained> {
    let (about, kinds): (_, &[Kind]) = match (query.about, query.client, query.topic) {
        (None, Some(client), Some(topic)) => {
            return Ok(Json(Explained::Delivery(check_delivery(&state, &caller, &client, &topic).await?)));
        }
        (Some(about), None, None) => (about, &[Kind::Client, Kind::User, Kind::Address, Kind::Topic, Kind::Share]),
        (None, Some(client), None) => (client, &[Kind::Client]),
        (None, None, Some(topic)) => (topic, &[Kind::Topic]),
        _ => return Err(ApiError::invalid("specify either `about` alone, or one or both of `client` and `topic`")),
    };
    Ok(Json(Explained::About(diagnose_each_subject_kind(&state, about, kinds).await?)))
}

async fn diagnose_each_subject_kind(
    state: &Arc<AdminState>,
    about: String,
    kinds: &[Kind],
) -> Result<Answers, ApiError> {
    let (mut answers, mut missing) = (Vec::new(), Vec::new());
    let name = |kind| {
        if kind == Kind::Share { state.handle.operator().routed_filter(&about).into_owned() } else { about.clone() }
    };
    let mut subjects: Vec<(Kind, String)> = kinds.iter().map(|kind| (*kind, name(*kind))).collect();
    if kinds.len() > 1 && state.node.bridges().iter().any(|bridge| bridge.name == about) {
        subjects.insert(0, (Kind::Client, Owner::Bridge(&about).client_id()));
    }
    let changes = recent_admin_changes(state).await;
    let diagnoses = subjects.iter().map(|(kind, name)| diagnose_subject(state, *kind, name, &changes));
    for (answer, unresponsive) in join_all(diagnoses).await {
        answers.extend(answer);
        if !unresponsive.is_empty() {
            missing = unresponsive;
        }
    }
    if answers.is_empty() {
        let what = "client, user, address or topic: the name matches no connection, session or recent activity. \
                    If a device fails the TLS handshake, look it up by IP address";
        return Err(ApiError::not_found(what).with_missing_nodes(missing));
    }
    Ok(Answers { about, answers, missing })
}

/// Queries all nodes about one client, user, address or topic, and merges their findings into a diagnosis.
async fn diagnose_subject(
    state: &Arc<AdminState>,
    kind: Kind,
    name: &str,
    changes: &[AuditEntry],
) -> (Option<Answer>, Vec<Missing>) {
    if parse_subject(kind, name).is_none() {
        return (None, Vec::new());
    }
    let query = format!("kind={}&name={}", json!(kind).as_str().unwrap_or_default(), percent_encode(name));
    let path = |node: Peer<'_>| Some(format!("/peer/story?{query}&absent={}", node.this));
    let (mut reports, missing) = parse_responses::<Report>(state.query_each_node(path, None).await);
    let own = state.handle.operator().own_node();
    reports.sort_by_key(|(node, _)| *node != own);
    let with_state = reports.iter().find(|(_, report)| report.is_here).or(reports.first());
    let filters = with_state.map(|(_, report)| report.filters.clone()).unwrap_or_default();
    let unresponsive = unresponsive_node_of(state, name, &missing).filter(|_| kind == Kind::Client);
    reports.iter_mut().for_each(|(_, report)| report.is_known |= unresponsive.is_some());
    if kind == Kind::Topic {
        add_last_recording(state, name, &mut reports).await;
    }
    let answer = Answer::with_changes(Answer::merge(kind, name, reports), kind, name, changes);
    let Some(mut answer) = answer else { return (None, missing) };
    if let Some(node) = unresponsive {
        answer.add_unresponsive_node(node);
    }
    if kind == Kind::Client {
        let readers = state.handle.history().denied_readers();
        readers.iter().filter(|reader| reader.client_id == name).for_each(|reader| answer.add_denied_reader(reader));
    }
    if !filters.is_empty() {
        let path = |node: Peer<'_>| missing.iter().all(|down| down.node != node.name).then(|| "/peer/matched".into());
        let (matches, _) =
            parse_responses::<Vec<Option<Statement>>>(state.query_each_node(path, Some(&json!(filters))).await);
        for (index, filter) in filters.iter().enumerate() {
            answer.add_last_match(filter, matches.iter().filter_map(|(_, of_node)| of_node.get(index)?.as_ref()));
        }
    }
    let used = match answer.node_of_client().filter(|_| unresponsive.is_none()) {
        Some(node) => bridges_of_client(state, node, name, &filters).await,
        None => Vec::new(),
    };
    if !used.is_empty() || answer.depends_on_bridges() {
        let alerts = state.collect_active_alerts(PEER_QUERY_WAIT).await.alerts;
        alerts
            .iter()
            .filter(|alert| alert.kind.starts_with("bridge_"))
            .for_each(|one| answer.add_bridge_alert(one, &used));
    }
    (Some(answer.sort_and_select_verdict(state.handle.now().0)), missing)
}

/// Adds the stream that has a topic to the first report. Its last message stands in for a publisher that no node
/// remembers.
async fn add_last_recording(state: &AdminState, name: &str, reports: &mut [(Option<String>, Report)]) {
    let Some((at, stream)) = state.handle.history().last_recording(name).await else { return };
    let knows_publisher = reports.iter().any(|(_, report)| {
        report.state.iter().chain(&report.events).any(|statement| statement.about == Category::Published)
    });
    let Some((_, report)) = reports.first_mut() else { return };
    report.is_known = true;
    let text = format!("The stream {} has messages on this topic. Its readers are not listed.", named(&stream));
    report.state.push(Statement::new(Category::Receivers, None, text));
    if !knows_publisher {
        let text = format!("The stream {} has recorded the last message on this topic.", named(&stream));
        let mut statement = Statement::new(Category::Published, None, text);
        statement.at = Some(at.to_date_time());
        report.events.push(statement);
    }
}

/// The bridges that forward the client's last topic, or import topics to which the client subscribes.
async fn bridges_of_client(state: &Arc<AdminState>, node: &str, client: &str, filters: &[String]) -> Vec<String> {
    let bridges = state.node.bridges();
    if bridges.is_empty() {
        return Vec::new();
    }
    let path =
        |peer: Peer<'_>| (peer.name == node).then(|| format!("/api/v1/clients/-?name={}", percent_encode(client)));
    let (details, _) = parse_responses::<Value>(state.query_each_node(path, None).await);
    let last_topic = details.first().and_then(|(_, details)| details["last_topic"].as_str());
    let is_used = |rule: TopicRule| {
        let local = rule.local_filter();
        (rule.carries(Direction::Out) && last_topic.is_some_and(|name| topic::matches(local, name)))
            || (rule.carries(Direction::In) && filters.iter().any(|filter| overlaps(local, filter)))
    };
    let used = bridges.into_iter().filter(|bridge| bridge.rules.iter().flat_map(|rule| rule.line.parse()).any(is_used));
    used.map(|bridge| bridge.name).collect()
}

/// Returns the entry in `missing` for the node that `client` is connected to, if that node did not respond.
fn unresponsive_node_of<'a>(state: &AdminState, client: &str, missing: &'a [Missing]) -> Option<&'a Missing> {
    let node = state.handle.operator().node_of(client)?;
    missing.iter().find(|down| down.node == *node)
}

async fn check_delivery(
    state: &Arc<AdminState>,
    caller: &Caller,
    client: &str,
    name: &str,
) -> Result<Checklist, ApiError> {
    topic::validate_name(name.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    if caller.is_peer() {
        return local_checklist(state, client, name).ok_or_else(|| not_on_this_node_error(state, client, "client"));
    }
    // Only the client's node knows the state of the connection.
    let remote = async { remote_checklist(state, &state.handle.operator().node_of(client)?, client, name).await };
    let (remote, (topic, missing)) = join(remote, diagnose_subject(state, Kind::Topic, name, &[])).await;
    if let Some(node) = unresponsive_node_of(state, client, &missing).filter(|_| remote.is_none()) {
        return Ok(Checklist::for_unresponsive_node(node));
    }
    let Some(mut checklist) = remote.or_else(|| local_checklist(state, client, name)) else {
        return Err(match state.handle.operator().node_of(client) {
            Some(_) => not_on_this_node_error(state, client, "client"),
            None => {
                let what = "client: it is offline and has no session; omit the topic to see its recent events";
                ApiError::not_found(what).with_missing_nodes(missing)
            }
        });
    };
    if let Some(topic) = &topic {
        checklist.add_publisher(topic);
    }
    missing.iter().for_each(|node| checklist.add_missing_node(node));
    Ok(checklist)
}

fn local_checklist(state: &AdminState, client: &str, name: &str) -> Option<Checklist> {
    let delivery = state.handle.operator().delivery(client, name)?;
    let drops = state.handle.operator().client(client).map(|found| found.drops).unwrap_or_default();
    let mut checklist = Checklist::new(&delivery, &drops);
    if let Some(cluster) = state.node.cluster().filter(|cluster| !cluster.has_quorum) {
        checklist.add_lost_quorum(&cluster.name);
    }
    Some(checklist)
}

async fn remote_checklist(state: &Arc<AdminState>, node: &str, client: &str, name: &str) -> Option<Checklist> {
    let path = format!("/api/v1/explain?client={}&topic={}", percent_encode(client), percent_encode(name));
    let response = state.forward_to_node(node, &Method::GET, &path, None).await.ok()?;
    let is_success = response.status().is_success();
    let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.ok()?;
    let mut checklist: Checklist = serde_json::from_slice(&body).ok().filter(|_| is_success)?;
    checklist.add_remote_node(node);
    Some(checklist)
}
