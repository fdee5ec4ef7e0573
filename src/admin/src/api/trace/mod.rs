//! The endpoint that streams live trace events.

mod collect;
pub(crate) mod polled;

use crate::api::sorting::NodesQuery;
use crate::http::response::{ApiError, Query};
use crate::state::AdminState;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use hyper::body::Frame;
use nightjar_broker::{TraceFilter, TraceStream, subscribe};
use nightjar_mqtt::topic;
use nightjar_platform::task;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// The maximum duration of a trace.
const MAX_DURATION_SECONDS: u64 = 86_400;
const DEFAULT_DURATION_SECONDS: u64 = 60;
/// An empty line is sent after this long without an event, so that both sides detect a lost connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The events to trace. An event must match all of the given conditions.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct TraceQuery {
    /// Trace only events of this client ID.
    client: Option<String>,
    /// Trace only events whose topic matches this topic filter.
    topic: Option<String>,
    /// Trace only events of clients from this IP address.
    address: Option<String>,
    /// The duration of the trace in seconds, from 1 to 86400 (one day). The default is 60.
    seconds: Option<u64>,
    /// The name or ID of the node to trace. The default is the node that serves the request.
    node: Option<String>,
}

impl TraceQuery {
    fn filter(&self) -> Result<TraceFilter, ApiError> {
        let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        let (client, filter, address) = (non_empty(&self.client), non_empty(&self.topic), non_empty(&self.address));
        if client.is_none() && filter.is_none() && address.is_none() {
            return Err(ApiError::invalid("expected at least one of client, topic and address"));
        }
        if let Some(filter) = &filter {
            topic::validate_filter(filter).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
        }
        let address: Option<IpAddr> = match address {
            Some(text) => Some(text.parse().map_err(|_| ApiError::invalid("address: expected an IP address"))?),
            None => None,
        };
        Ok(TraceFilter { client, topic: filter, address })
    }
}

/// Streams events as they happen, one JSON object per line.
pub(crate) async fn stream_trace_events(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<TraceQuery>,
    Query(nodes): Query<NodesQuery>,
) -> Result<Response, ApiError> {
    let (filter, all_nodes) = (query.filter()?, nodes.covers_all_nodes()?);
    let nodes = match query.node.as_deref().filter(|name| !name.is_empty()) {
        Some(name) => vec![state.find_node(name)?],
        None if all_nodes => state.node.cluster().map(|cluster| cluster.nodes).unwrap_or_default(),
        None => Vec::new(),
    };
    let seconds = query.seconds.unwrap_or(DEFAULT_DURATION_SECONDS).clamp(1, MAX_DURATION_SECONDS);
    // The first line tells the reader that the trace has started. That line is either empty or a node's `tracing`
    // event.
    let (source, first_keep_alive) = if nodes.is_empty() {
        let end = Box::pin(task::sleep(Duration::from_secs(seconds)));
        (TraceLineSource::Local { events: subscribe(filter), end }, Duration::ZERO)
    } else {
        (TraceLineSource::Nodes(collect::start(&state, nodes, &filter, seconds)), KEEP_ALIVE_INTERVAL)
    };
    let lines = TraceBody { source, keep_alive: Box::pin(task::sleep(first_keep_alive)) };
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, Body::new(lines)).into_response())
}

type Sleep = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Where the lines of a trace come from.
enum TraceLineSource {
    Local { events: TraceStream, end: Sleep },
    Nodes(mpsc::Receiver<Bytes>),
}

impl TraceLineSource {
    fn poll_line(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        match self {
            Self::Local { events, end } => match end.as_mut().poll(context) {
                Poll::Ready(()) => Poll::Ready(None),
                Poll::Pending => events.poll_next(context).map(|event| event.as_ref().map(to_json_line)),
            },
            Self::Nodes(lines) => lines.poll_recv(context),
        }
    }
}

/// The body of a trace response: one line per event, until the trace's duration has elapsed.
struct TraceBody {
    source: TraceLineSource,
    keep_alive: Sleep,
}

impl hyper::body::Body for TraceBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let line = match self.source.poll_line(context) {
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(line)) => line,
            Poll::Pending if self.keep_alive.as_mut().poll(context).is_ready() => Bytes::from_static(b"\n"),
            Poll::Pending => return Poll::Pending,
        };
        self.keep_alive = Box::pin(task::sleep(KEEP_ALIVE_INTERVAL));
        // Registers the task to be woken when the timer expires.
        let _ = self.keep_alive.as_mut().poll(context);
        Poll::Ready(Some(Ok(Frame::data(line))))
    }
}

fn to_json_line(event: &impl Serialize) -> Bytes {
    let mut line = serde_json::to_vec(event).unwrap_or_default();
    line.push(b'\n');
    line.into()
}
