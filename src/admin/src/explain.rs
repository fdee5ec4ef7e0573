//! Why a device gets nothing, or gets nothing through: what all nodes know of a client, a user, an address or a topic, in
//! the order in which things happen.

use crate::access::Caller;
use crate::attention::PATIENT;
use crate::clients::not_on_this_node;
use crate::peers::{Missing, Peer, read_all};
use crate::response::{ApiError, ApiResult, Json, Query};
use crate::routes::AdminState;
use axum::Extension;
use axum::extract::State;
use axum::http::Method;
use futures_util::future::{join as join_two, join_all};
use nightjar_broker::BRIDGE_PREFIX;
use nightjar_broker::inspect::{Sentence, Story, Subject, Unnamed, named};
use nightjar_mqtt::topic;
use nightjar_telemetry::percent_encode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;

/// What is asked. `about` alone, or a client and a topic.
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct ExplainQuery {
    /// The client identifier.
    client: Option<String>,
    /// The topic.
    topic: Option<String>,
    /// A client identifier, a user, an IP address, a topic or the filter of a shared subscription. It stands alone.
    about: Option<String>,
}

/// What is known of one subject.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct Answer {
    /// What it is: `client`, `user`, `address`, `topic` or `share`.
    kind: &'static str,
    /// Its name.
    name: String,
    /// The node that the client is connected to; `null` if it is connected to none, or on a standalone node.
    node: Option<String>,
    /// Whether it is connected; `null` for a topic and a shared subscription.
    connected: Option<bool>,
    /// What holds now, and then what happened, in the order in which a message meets it.
    sentences: Vec<Sentence>,
}

/// Everything that is known of a name.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct Answers {
    /// What was asked.
    about: String,
    /// The subjects that the name may mean.
    answers: Vec<Answer>,
    /// Nodes that have not said what they know.
    missing: Vec<Missing>,
}

/// The subject that a query of another node names.
fn subject<'a>(kind: &str, name: &'a str) -> Option<Subject<'a>> {
    match kind {
        "client" => Some(Subject::Client(name)),
        "user" => Some(Subject::User(name)),
        "address" => name.parse().ok().map(Subject::Address),
        "topic" => topic::validate_name(name.as_bytes()).ok().map(Subject::Topic),
        "share" => topic::is_shared(name).then_some(Subject::Share(name)),
        _ => None,
    }
}

/// A question of another node.
#[derive(Debug, Deserialize)]
pub(super) struct StoryQuery {
    kind: String,
    name: String,
    /// Whether it also tells of what is connected to no node.
    absent: bool,
}

/// What this node knows, for another one.
pub(super) async fn story(State(state): State<Arc<AdminState>>, Query(query): Query<StoryQuery>) -> ApiResult<Story> {
    let subject = subject(&query.kind, &query.name).ok_or_else(|| ApiError::not_found("subject"))?;
    Ok(Json(state.handle.story(subject, query.absent)))
}

/// The last message at this node for each of these filters, for another one.
pub(super) async fn matched(
    State(state): State<Arc<AdminState>>,
    Json(filters): Json<Vec<String>>,
) -> Json<Vec<Option<Sentence>>> {
    Json(filters.iter().map(|filter| state.handle.last_matched(filter)).collect())
}

/// Puts together what the nodes know. What holds now of a client is told by its node, or else by the one that was asked, which
/// is the first.
fn join(kind: &'static str, name: &str, stories: Vec<(Option<String>, Story)>) -> Option<Answer> {
    if !stories.iter().any(|(_, story)| story.is_known) {
        return None;
    }
    let here = stories.iter().position(|(_, story)| story.is_here);
    let node = here.and_then(|here| stories[here].0.clone()).filter(|_| kind == "client");
    let (mut sentences, mut replicated, mut unnamed) = (Vec::<Sentence>::new(), Vec::new(), Unnamed::default());
    for (index, (_, story)) in stories.into_iter().enumerate() {
        for sentence in story.state.into_iter().filter(|_| kind != "client" || index == here.unwrap_or(0)) {
            // Each node has the retained messages.
            if !sentences.iter().any(|known| known.text == sentence.text) {
                sentences.push(sentence);
            }
        }
        sentences.extend(story.events);
        if replicated.is_empty() {
            replicated = story.replicated;
        }
        unnamed.served += story.unnamed.served;
        unnamed.hindered += story.unnamed.hindered;
        unnamed.unexamined += story.unnamed.unexamined;
    }
    if here.is_some() && kind == "client" {
        for lost in replicated.iter_mut().filter(|sentence| sentence.about == "disconnected") {
            (lost.ok, lost.text) = (None, format!("{} The client has since reconnected.", lost.text));
        }
    }
    sentences.extend(replicated);
    // Each node knows who published last there.
    let last =
        sentences.iter().filter(|sentence| sentence.about == "published").map(|sentence| sentence.at.clone()).max();
    sentences.retain(|sentence| sentence.about != "published" || Some(&sentence.at) == last.as_ref());
    // What the broker publishes by itself is not noted.
    if kind == "topic" && !name.starts_with('$') {
        sentences.extend(why_nothing_arrives(&sentences, last.flatten().as_deref()));
    }
    if kind == "topic" && !sentences.iter().any(|sentence| sentence.about == "receivers") {
        sentences.push(Sentence::new("receivers", false, "The topic has no subscribers."));
    }
    for (count, ok, what) in [
        (unnamed.hindered, Some(false), "with a delivery problem"),
        (unnamed.served, None, "that receive this topic"),
        (unnamed.unexamined, None, "that are authorized (delivery not checked)"),
    ] {
        sentences
            .extend((count > 0).then(|| Sentence::new("receivers", ok, format!("Other subscribers {what}: {count}."))));
    }
    let connected = (!["topic", "share"].contains(&kind)).then_some(here.is_some());
    Some(Answer { kind, name: name.to_owned(), node, connected, sentences })
}

/// What the subscribers of a topic wait for in vain, whatever is said of them. `published`: the time of its last message.
fn why_nothing_arrives(sentences: &[Sentence], published: Option<&str>) -> Option<Sentence> {
    match refused_since(sentences, published) {
        Some(refused) => {
            let who = refused.client_id.as_deref().map_or_else(|| "its publisher".to_owned(), named);
            let text = format!("The last message on this topic was not delivered: {who} was refused.");
            Some(Sentence { client_id: refused.client_id.clone(), ..Sentence::new("published", false, text) })
        }
        None if sentences.iter().any(|of| of.about == "retained") => None,
        None => published
            .is_none()
            .then(|| Sentence::new("published", None, "The broker has no record of a message on this topic.")),
    }
}

/// The last publisher that was refused, if no message was accepted after that.
fn refused_since<'a>(sentences: &'a [Sentence], published: Option<&str>) -> Option<&'a Sentence> {
    let refused = sentences.iter().filter(|of| of.about == "refused_publish").max_by_key(|of| &of.at);
    refused.filter(|refused| refused.at.as_deref() > published)
}

/// Puts sentences into the order in which things happen. Among publishers and receivers those come first that have a problem.
fn sort(sentences: &mut [Sentence]) {
    sentences.sort_by_cached_key(|sentence| {
        let place = Sentence::ORDER.iter().position(|about| *about == sentence.about);
        let is_behind = ["published", "receivers"].contains(&&*sentence.about) && sentence.ok != Some(false);
        (place, is_behind, std::cmp::Reverse(sentence.at.clone()))
    });
}

/// What all nodes know of one subject.
async fn ask(state: &Arc<AdminState>, kind: &'static str, name: &str) -> (Option<Answer>, Vec<Missing>) {
    if subject(kind, name).is_none() {
        return (None, Vec::new());
    }
    let path =
        |node: Peer<'_>| Some(format!("/peer/story?kind={kind}&absent={}&name={}", node.this, percent_encode(name)));
    let (mut stories, missing) = read_all::<Story>(state.ask_each(path, None).await);
    let own = state.handle.own_node();
    stories.sort_by_key(|(node, _)| *node != own);
    let told = stories.iter().find(|(_, story)| story.is_here).or(stories.first());
    let filters = told.map(|(_, story)| story.filters.clone()).unwrap_or_default();
    let silent_node = silent_node_of(state, name, &missing).filter(|_| kind == "client");
    stories.iter_mut().for_each(|(_, story)| story.is_known |= silent_node.is_some());
    let Some(mut answer) = join(kind, name, stories) else { return (None, missing) };
    if let Some(Missing { node, why }) = silent_node.filter(|_| answer.node.is_none()) {
        (answer.node, answer.connected) = (Some(node.clone()), Some(true));
        answer.sentences.push(Sentence::new("connection", false, format!("The client's node {node} {why}.")));
    }
    answer.sentences.extend(last_matched(state, &filters, &missing).await);
    add_bridge_alerts(state, &mut answer).await;
    sort(&mut answer.sentences);
    (Some(answer), missing)
}

/// The node that has the connection of `client`, if it has not answered.
fn silent_node_of<'a>(state: &AdminState, client: &str, missing: &'a [Missing]) -> Option<&'a Missing> {
    let node = state.handle.node_of(client)?;
    missing.iter().find(|silent| silent.node == *node)
}

/// For each filter the last message at any node, as far as that is known.
async fn last_matched(state: &Arc<AdminState>, filters: &[String], missing: &[Missing]) -> Vec<Sentence> {
    if filters.is_empty() {
        return Vec::new();
    }
    let path = |node: Peer<'_>| missing.iter().all(|of| of.node != node.name).then(|| "/peer/matched".to_owned());
    let (answers, _) = read_all::<Vec<Option<Sentence>>>(state.ask_each(path, Some(&json!(filters))).await);
    let last = |(index, filter): (usize, &String)| {
        let found = answers.iter().filter_map(|(_, sentences)| sentences.get(index)?.as_ref()).max_by_key(|of| &of.at);
        let none =
            || Sentence::new("matched", None, format!("The broker has no record of a message on {}.", named(filter)));
        found.cloned().or_else(|| (!topic::has_wildcard(filter)).then(none))
    };
    filters.iter().enumerate().filter_map(last).collect()
}

/// A bridge takes a message whether its remote will or not: adds what is wrong with it.
async fn add_bridge_alerts(state: &Arc<AdminState>, answer: &mut Answer) {
    let receiver = |sentence: &Sentence| {
        let name = sentence.client_id.as_deref().filter(|_| sentence.about == "receivers")?.strip_prefix(BRIDGE_PREFIX);
        name.map(str::to_owned)
    };
    let itself = answer.name.strip_prefix(BRIDGE_PREFIX).filter(|_| answer.kind == "client");
    // On which topics a client publishes is not known, so any bridge may be on the way of its messages.
    let may_use_one = answer.kind == "client" && answer.connected == Some(true) && !state.node.bridges().is_empty();
    if !may_use_one && itself.is_none() && !answer.sentences.iter().any(|sentence| receiver(sentence).is_some()) {
        return;
    }
    for alert in state.attention(PATIENT).await.alerts.iter().filter(|alert| alert.kind.starts_with("bridge_")) {
        let Some(name) = alert.subject.as_deref() else { continue };
        for sentence in answer.sentences.iter_mut().filter(|sentence| receiver(sentence).as_deref() == Some(name)) {
            (sentence.ok, sentence.text) = (Some(false), format!("{} {}", sentence.text, alert.text));
        }
        if itself == Some(name) {
            answer.sentences.push(Sentence::new("connection", false, alert.text.clone()));
        } else if may_use_one && itself.is_none() {
            let text = format!("A bridge problem may affect this client: {}", alert.text);
            answer.sentences.push(Sentence::new("receivers", None, text));
        }
    }
}

/// An `Explanation` for a client and a topic, otherwise `Answers`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub(super) enum Explained {
    Pair(#[cfg_attr(feature = "openapi", schemars(with = "nightjar_broker::inspect::Explanation"))] Pair),
    About(Answers),
}

/// Explains what happens to a client, a user, an address or a topic; or whether a client would receive a message on a topic.
pub(super) async fn explain(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<ExplainQuery>,
) -> ApiResult<Explained> {
    let (about, kinds) = match (query.about, query.client, query.topic) {
        (None, Some(client), Some(topic)) => {
            return Ok(Json(Explained::Pair(explain_pair(&state, caller, &client, &topic).await?)));
        }
        (Some(about), None, None) => (about, &["client", "user", "address", "topic", "share"][..]),
        (None, Some(client), None) => (client, &["client"][..]),
        (None, None, Some(topic)) => (topic, &["topic"][..]),
        _ => return Err(ApiError::invalid("specify either `about` alone, or one or both of `client` and `topic`")),
    };
    Ok(Json(Explained::About(explain_about(&state, about, kinds).await?)))
}

async fn explain_about(state: &Arc<AdminState>, about: String, kinds: &[&'static str]) -> Result<Answers, ApiError> {
    let mut answers = Vec::new();
    let mut missing = Vec::new();
    let mut subjects: Vec<(&'static str, String)> = kinds.iter().map(|kind| (*kind, about.clone())).collect();
    if kinds.len() > 1 && state.node.bridges().iter().any(|bridge| bridge.name == about) {
        subjects.insert(0, ("client", format!("{BRIDGE_PREFIX}{about}")));
    }
    for (answer, silent) in join_all(subjects.iter().map(|(kind, name)| ask(state, kind, name))).await {
        answers.extend(answer);
        if !silent.is_empty() {
            missing = silent;
        }
    }
    if answers.is_empty() {
        let what = "client, user, address or topic: the name matches no connection, session or recent activity. \
                    If a device fails the TLS handshake, look it up by IP address";
        return Err(ApiError::not_found(what).without(missing));
    }
    Ok(Answers { about, answers, missing })
}

/// [`Explanation`](nightjar_broker::inspect::Explanation), perhaps of another node, with its fields in their order.
#[derive(Serialize, Deserialize)]
pub(super) struct Pair {
    receives: bool,
    summary: String,
    steps: Vec<PairStep>,
    drops: Value,
}

impl Pair {
    fn blame_node(&mut self, detail: String) {
        (self.receives, self.summary) = (false, detail.clone());
        self.steps.push(PairStep { what: "node".into(), ok: Some(false), detail });
    }
}

/// A step of it.
#[derive(Serialize, Deserialize)]
struct PairStep {
    what: String,
    ok: Option<bool>,
    detail: String,
}

/// The old question: would this client receive a message on that topic?
async fn explain_pair(state: &Arc<AdminState>, caller: Caller, client: &str, name: &str) -> Result<Pair, ApiError> {
    topic::validate_name(name.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    if caller.is_peer() {
        return own_explanation(state, client, name)?.ok_or_else(|| not_on_this_node(state, client, "client"));
    }
    // Only its node knows how its connection stands.
    let elsewhere = async { ask_node(state, &state.handle.node_of(client)?, client, name).await };
    let (elsewhere, (answer, missing)) = join_two(elsewhere, ask(state, "topic", name)).await;
    if let Some(Missing { node, why }) = silent_node_of(state, client, &missing).filter(|_| elsewhere.is_none()) {
        let mut pair = Pair { receives: false, summary: String::new(), steps: Vec::new(), drops: json!([]) };
        pair.blame_node(format!("the client is connected to node {node}, which {why}"));
        return Ok(pair);
    }
    let pair = if elsewhere.is_some() { elsewhere } else { own_explanation(state, client, name)? };
    let Some(mut pair) = pair else {
        return Err(match state.handle.node_of(client) {
            Some(_) => not_on_this_node(state, client, "client"),
            None => ApiError::not_found("client").without(missing),
        });
    };
    add_publishers(&mut pair, &answer.map(|answer| answer.sentences).unwrap_or_default());
    for Missing { node, why } in missing {
        pair.steps.push(PairStep {
            what: "node".into(),
            ok: None,
            detail: format!("{node} {why}, so this result may be incomplete"),
        });
    }
    Ok(pair)
}

fn own_explanation(state: &AdminState, client: &str, name: &str) -> Result<Option<Pair>, ApiError> {
    let pair = serde_json::to_value(state.handle.explain(client, name)).and_then(serde_json::from_value);
    let mut pair: Option<Pair> = pair.map_err(|error| ApiError::internal(&error))?;
    if let Some(pair) = pair.as_mut().filter(|pair| pair.receives)
        && let Some(cluster) = state.node.cluster().filter(|cluster| !cluster.has_quorum)
    {
        pair.blame_node(format!("node {} has no quorum, so only its own QoS 0 messages are delivered", cluster.name));
    }
    Ok(pair)
}

/// The explanation of the node that the client is connected to.
async fn ask_node(state: &Arc<AdminState>, node: &str, client: &str, name: &str) -> Option<Pair> {
    let path = format!("/api/v1/explain?client={}&topic={}", percent_encode(client), percent_encode(name));
    let answer = state.forward(node, &Method::GET, &path, None).await.ok()?;
    let is_success = answer.status().is_success();
    let body = axum::body::to_bytes(answer.into_body(), 1 << 20).await.ok()?;
    let mut pair: Pair = serde_json::from_slice(&body).ok().filter(|_| is_success)?;
    let detail = format!("connected to node {node}");
    pair.steps.insert(0, PairStep { what: "node".into(), ok: Some(true), detail });
    Some(pair)
}

/// Adds who published on the topic and who was refused: a client that gets nothing may miss what was never accepted.
fn add_publishers(pair: &mut Pair, sentences: &[Sentence]) {
    let published = sentences.iter().find(|sentence| sentence.about == "published" && sentence.at.is_some());
    let (ok, detail) = match (refused_since(sentences, published.and_then(|last| last.at.as_deref())), published) {
        (Some(refused), _) => (None, refused.text.clone()),
        (None, Some(last)) => (Some(true), format!("{} (at {})", last.text, last.at.as_deref().unwrap_or_default())),
        (None, None) => return,
    };
    if ok.is_none() && pair.summary == "nothing stands between them" {
        pair.summary = format!("deliverable with a caveat (publishers): {detail}");
    }
    pair.steps.push(PairStep { what: "publishers".into(), ok, detail });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sentence(about: &str, text: &str, at: Option<&str>) -> Sentence {
        let at = at.map(str::to_owned);
        Sentence { about: about.into(), text: text.into(), ok: None, at, node: None, client_id: None }
    }

    #[test]
    fn the_node_of_the_client_tells_what_holds_now() {
        let story = |node: &str, is_here, text: &str, event: &str| {
            let state = vec![sentence("connection", text, None)];
            let (events, replicated) =
                (vec![sentence("disconnected", event, Some("1"))], vec![sentence("dropped", node, Some("2"))]);
            (Some(node.to_owned()), Story { is_here, is_known: true, state, events, replicated, ..Story::default() })
        };
        let stories = vec![story("n1", false, "away", "a"), story("n2", true, "here", "b")];
        let mut answer = join("client", "lamp", stories).expect("it is known");
        assert_eq!(texts(&mut answer), ["here", "n1", "a", "b"]);
        let replicated = vec![Sentence::new("disconnected", false, "Lost.")];
        let back = Story { is_here: true, is_known: true, replicated, ..Story::default() };
        let told = join("client", "lamp", vec![(None, back)]).expect("it is known").sentences;
        assert_eq!(told, [Sentence::new("disconnected", None, "Lost. The client has since reconnected.")]);
        assert_eq!((answer.node.as_deref(), answer.connected), (Some("n2"), Some(true)));
        assert!(join("client", "x", vec![(None, Story::default())]).is_none());
    }

    fn texts(answer: &mut Answer) -> Vec<String> {
        sort(&mut answer.sentences);
        answer.sentences.iter().map(|sentence| sentence.text.clone()).collect()
    }

    #[test]
    fn the_receivers_of_all_nodes_are_added_up_and_one_has_published_last() {
        let story = |name: &str, ok, at| {
            let (state, events) =
                (vec![Sentence::new("receivers", ok, name)], vec![sentence("published", at, Some(at))]);
            let unnamed = Unnamed { served: 194, ..Unnamed::default() };
            (None, Story { is_known: true, state, events, unnamed, ..Story::default() })
        };
        let mut answer =
            join("topic", "t", vec![story("fine", true, "1"), story("denied", false, "2")]).expect("it is known");
        assert_eq!(texts(&mut answer), ["2", "denied", "fine", "Other subscribers that receive this topic: 388."]);
    }

    #[test]
    fn a_refused_publisher_is_named_unless_somebody_has_published_since() {
        let nothing = "nothing stands between them";
        let explanation =
            || Pair { receives: true, summary: nothing.into(), steps: Vec::new(), drops: Value::Array(Vec::new()) };
        let (old, new) = (Some("2026-01-01"), Some("2026-01-02"));
        let refused = sentence("refused_publish", "press-1 was refused", old);
        let mut only = explanation();
        add_publishers(&mut only, std::slice::from_ref(&refused));
        assert_eq!(only.summary, "deliverable with a caveat (publishers): press-1 was refused");
        let mut both = explanation();
        add_publishers(&mut both, &[sentence("published", "press-2 published last.", new), refused]);
        assert_eq!((both.summary.as_str(), both.steps[0].ok), (nothing, Some(true)));
    }
}
