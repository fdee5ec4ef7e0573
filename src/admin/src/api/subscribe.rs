//! Receives messages over HTTP: a live subscription, and the reply to a request.
//!
//! Both connect to the listener of the dashboard's console, so they have its permissions and its limits.

use crate::api::publish::PublishBody;
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::model::message::ReceivedMessage;
use crate::state::AdminState;
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use nightjar_base::{Wall, millis, parse_duration};
use nightjar_broker::{AdoptedSocket, CommitError, LocalClient, LocalClientError};
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_mqtt::{Message, Publish, QoS, ReasonCode, RetainHandling, SubscriptionOptions, topic};
use nightjar_platform::{entropy, net, task};
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The path of requests. Its handler limits its own duration.
pub(crate) const REQUEST_PATH: &str = "/api/v1/request";
const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// A waiting request holds a connection even after its caller has left.
const MAX_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for connecting and subscribing, which in a cluster needs a quorum.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_FILTERS: usize = 100;
/// How often a subscription reports new drops. Without any, it sends an empty line, so that both sides detect a lost
/// connection.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

const CLOSED_REASON: &str = "the node is stopping, or the messages were not read for limits.write_timeout";

/// A subscription.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct SubscribeBody {
    /// Up to 100 topic filters, including any mount point.
    filters: Vec<String>,
    /// Whether to omit the retained messages that exist when the subscription begins.
    #[serde(default)]
    skip_retained: bool,
    /// Ends the subscription after this many seconds, once the caller has read the messages of that time.
    seconds: Option<u32>,
}

/// A line of a subscription.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum SubscriptionEvent {
    /// The first line. Every message that is published after it is received or counted as dropped.
    Subscribed,
    /// A message.
    Message(ReceivedMessage),
    /// The broker has dropped messages, because the caller reads too slowly.
    Dropped {
        /// The number of messages since the last such line.
        messages: u64,
    },
    /// `seconds` have passed. This is the last line.
    Finished,
    /// The broker has ended the subscription. This is the last line.
    Ended {
        /// The reason.
        reason: String,
    },
}

/// A request to a device.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct RequestBody {
    /// The topic filter on which the reply arrives. The default is `response_topic`, which by default is a new topic
    /// below `replies/`. Set it for a device that replies on a fixed topic, or that has a mount point.
    reply_topic: Option<String>,
    /// How long to wait for the reply, such as `500ms`. The default is `10s`, and the maximum is `60s`. It is also the
    /// default of the request's expiry.
    timeout: Option<String>,
    #[serde(flatten)]
    message: PublishBody,
}

fn check_filter(state: &AdminState, field: &str, filter: &str) -> Result<(), ApiError> {
    let invalid = |problem: &dyn std::fmt::Display| ApiError::invalid(format!("{field}: {problem}"));
    topic::validate_filter(filter).map_err(|error| invalid(&error))?;
    state.handle.check_filter(filter).map_err(|problem| invalid(&problem))?;
    if topic::is_shared(&state.handle.operator().routed_filter(filter)) {
        return Err(invalid(&"a shared subscription would take messages from its members: use its plain filter"));
    }
    Ok(())
}

/// Connects a new client and subscribes. Also returns its client ID.
async fn connect(
    state: &AdminState,
    filters: Vec<String>,
    retain_handling: RetainHandling,
) -> Result<(LocalClient, String), ApiError> {
    let (ours, theirs) = net::socket_pair().map_err(|error| ApiError::internal(&error))?;
    state.node.adopt(AdoptedSocket::Pair(theirs));
    // The ID is short, because `mqtt.max_client_id_length` applies.
    let client_id = format!("ctl-{:08x}", entropy::u64() >> 32);
    let options = SubscriptionOptions { qos: QoS::ExactlyOnce, retain_handling, ..SubscriptionOptions::default() };
    let filters = filters.into_iter().map(|filter| (filter, options)).collect();
    let why = match task::timeout(SUBSCRIBE_TIMEOUT, LocalClient::subscribe(ours, &client_id, filters)).await {
        Ok(Ok(client)) => return Ok((client, client_id)),
        Ok(Err(LocalClientError::Rejected(reason))) => reason.to_string(),
        Ok(Err(LocalClientError::Closed(_))) => {
            "this node is not ready for clients, or has too many consoles, subscriptions and requests".to_owned()
        }
        Err(_) => "it did not respond in time".to_owned(),
    };
    let text = format!("the broker did not accept the subscription: {why}");
    Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text))
}

/// Streams the messages that match topic filters, one JSON object per line.
pub(crate) async fn stream_messages(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(SubscribeBody { filters, skip_retained, seconds }): Json<SubscribeBody>,
) -> Result<Response, ApiError> {
    if !(1..=MAX_FILTERS).contains(&filters.len()) {
        return Err(ApiError::invalid(format!("filters: expected 1 to {MAX_FILTERS} topic filters")));
    }
    filters.iter().try_for_each(|filter| check_filter(&state, "filters", filter))?;
    caller.audit_target(filters.join(" "));
    let retain_handling = if skip_retained { RetainHandling::Never } else { RetainHandling::default() };
    let (mut client, client_id) = connect(&state, filters, retain_handling).await?;
    // The backlog of a slow caller stays in the broker, within the limits of a clean session.
    let (sender, mut lines) = mpsc::channel(1);
    task::spawn_isolated(async move {
        let duration = seconds.map_or(Duration::MAX, |seconds| Duration::from_secs(seconds.into()));
        relay_messages(&state, (&mut client, &client_id), duration, &sender).await;
        client.disconnect().await;
    });
    let body = stream::poll_fn(move |context| lines.poll_recv(context).map(|line| line.map(Ok::<_, Infallible>)));
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, Body::from_stream(body)).into_response())
}

/// Sends the lines of a subscription until it is finished, the caller leaves or the broker ends the connection.
async fn relay_messages(
    state: &AdminState,
    (client, id): (&mut LocalClient, &str),
    duration: Duration,
    lines: &mpsc::Sender<Bytes>,
) {
    let (mut reports, mut deadline) = (task::interval(REPORT_INTERVAL), pin!(task::sleep(duration)));
    // `total` is the number of messages that had matched at the deadline.
    let (mut relayed, mut reported, mut total) = (0, 0, None);
    let mut event = Some(SubscriptionEvent::Subscribed);
    loop {
        let mut line = event.iter().flat_map(serde_json::to_vec).next().unwrap_or_default();
        line.push(b'\n');
        let is_last = matches!(event, Some(SubscriptionEvent::Finished | SubscriptionEvent::Ended { .. }));
        if lines.send(line.into()).await.is_err() || is_last {
            return;
        }
        let is_complete = total.is_some_and(|total| relayed + reported >= total);
        // The first drop is reported at once, because the caller may leave before the next report.
        let has_first_drop = reported == 0 && state.handle.operator().accepted_and_dropped(id).1 > 0;
        let mut new_drops = || {
            let messages = state.handle.operator().accepted_and_dropped(id).1.saturating_sub(reported);
            reported += messages;
            (messages > 0).then_some(SubscriptionEvent::Dropped { messages })
        };
        event = tokio::select! {
            biased;
            () = lines.closed() => return,
            () = ready(()), if is_complete => Some(SubscriptionEvent::Finished),
            () = ready(()), if has_first_drop => new_drops(),
            () = &mut deadline, if total.is_none() => {
                let (accepted, dropped) = state.handle.operator().accepted_and_dropped(id);
                total = Some(accepted + dropped);
                new_drops()
            }
            _ = reports.tick() => new_drops(),
            message = client.next_message() => Some(match message {
                Ok(message) => {
                    client.acknowledge(message.qos, message.packet_id).await;
                    relayed += 1;
                    SubscriptionEvent::Message(ReceivedMessage::new(message, state.handle.now().0))
                }
                Err(LocalClientError::Rejected(reason)) => SubscriptionEvent::Ended { reason: reason.to_string() },
                Err(LocalClientError::Closed(_)) => SubscriptionEvent::Ended { reason: CLOSED_REASON.to_owned() },
            }),
        };
    }
}

fn parse_timeout(text: Option<&str>) -> Result<Duration, ApiError> {
    let timeout = text.map_or(Some(DEFAULT_REPLY_TIMEOUT), |text| parse_duration(text).ok());
    timeout
        .filter(|timeout| !timeout.is_zero() && *timeout <= MAX_REPLY_TIMEOUT)
        .ok_or_else(|| ApiError::invalid("timeout: expected a duration of at most 60s, such as 500ms or 5s"))
}

fn correlation_data(properties: &[u8]) -> Option<&[u8]> {
    forwarded_in(properties).find_map(|property| match property {
        Forwarded::CorrelationData(data) => Some(data),
        _ => None,
    })
}

/// Whether a message answers `request`. A message without correlation data does, because MQTT 3.1.1 has none. The
/// reply filter may match requests too, which have a response topic.
fn is_reply_to(request: &Message, message: &Publish) -> bool {
    let is_request = message.topic == request.topic()
        && forwarded_in(&message.properties).any(|property| matches!(property, Forwarded::ResponseTopic(_)));
    !is_request
        && correlation_data(&message.properties).is_none_or(|it| Some(it) == correlation_data(request.properties()))
}

/// Publishes a request, and returns the first reply.
pub(crate) async fn send_request(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(RequestBody { reply_topic, timeout, message: mut body }): Json<RequestBody>,
) -> ApiResult<ReceivedMessage> {
    let timeout = parse_timeout(timeout.as_deref())?;
    if let Some(problem) = body.describe_unknown_fields().next() {
        return Err(ApiError::invalid(format!("{problem}, reply_topic, timeout")));
    }
    if body.retain {
        return Err(ApiError::invalid("retain: a device would get a retained request again at each subscription"));
    }
    let id = format!("{:016x}", entropy::u64());
    let fixed_topic = reply_topic.clone().filter(|filter| !topic::has_wildcard(filter));
    let response_topic = body
        .response_topic
        .take()
        .filter(|name| !name.is_empty())
        .or(fixed_topic)
        .unwrap_or_else(|| format!("replies/{id}"));
    let field = if reply_topic.is_some() { "reply_topic" } else { "response_topic" };
    let reply_topic = reply_topic.unwrap_or_else(|| response_topic.clone());
    check_filter(&state, field, &reply_topic)?;
    body.response_topic = Some(response_topic);
    if body.correlation_data_base64.is_none() {
        body.correlation_data.get_or_insert(id);
    }
    let expires_with_timeout = body.message_expiry_seconds.is_none();
    let mut request = body.into_message(&state, &caller)?;
    let (mut client, _) = connect(&state, vec![reply_topic.clone()], RetainHandling::Never).await?;
    // An offline device must not carry out the request after the caller has been told that it got no reply.
    if expires_with_timeout {
        request.expires = Some(Wall(state.handle.now().0.0 + millis(timeout)));
    }
    let reply = task::timeout(timeout, publish_and_wait(&state, &mut client, request)).await;
    client.disconnect().await;
    let advice =
        if field == "reply_topic" { "" } else { ". If it replies on a fixed topic, give that as the reply topic" };
    let text =
        format!("no reply arrived on {reply_topic} within {timeout:?}; the device may have got the request{advice}");
    let reply = reply.map_err(|_| ApiError::new(StatusCode::GATEWAY_TIMEOUT, text))??;
    Ok(Json(ReceivedMessage::new(reply, state.handle.now().0)))
}

async fn publish_and_wait(state: &AdminState, client: &mut LocalClient, request: Message) -> Result<Publish, ApiError> {
    let reason = state.handle.publish(request.clone()).await;
    if reason == ReasonCode::NoMatchingSubscribers {
        return Err(ApiError::new(StatusCode::NOT_FOUND, "no client subscribes to the topic of the request"));
    }
    if reason.is_error() {
        let rejected = || ApiError::new(StatusCode::CONFLICT, format!("the broker rejected the request: {reason}"));
        return Err(CommitError::from_reason_code(reason).map_or_else(rejected, ApiError::from));
    }
    loop {
        let message = client.next_message().await.map_err(|error| {
            let text = format!("the request was published, but the subscription for its reply has ended: {error}");
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text).with_outcome_unknown(true)
        })?;
        client.acknowledge(message.qos, message.packet_id).await;
        if is_reply_to(&request, &message) {
            return Ok(message);
        }
    }
}
