//! Live traces.

use crate::access::{Caller, CallerAddress, Tokens};
use crate::response::{ApiError, Query};
use crate::routes::AdminState;
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use hyper::body::Frame;
use nightjar_broker::{Event, TraceFilter, TraceStream, subscribe};
use nightjar_mqtt::topic;
use nightjar_platform::task;
use serde::Deserialize;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// Maximum and default duration of a trace.
const MAX_SECONDS: u64 = 86_400;
const DEFAULT_SECONDS: u64 = 60;
/// After so long without an event an empty line is sent, so that both sides notice a lost connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// What to trace; all given conditions must match.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct TraceQuery {
    /// Only events of this client identifier.
    client: Option<String>,
    /// Only events on topics that this filter matches.
    topic: Option<String>,
    /// Only events of clients from this IP address.
    address: Option<String>,
    /// For how many seconds; 60 by default, a day at most.
    seconds: Option<u64>,
}

/// Streams events as they happen, one JSON object a line.
pub(super) async fn trace(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<TraceQuery>,
) -> Result<Response, ApiError> {
    let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
    let (client, filter, address) = (non_empty(query.client), non_empty(query.topic), non_empty(query.address));
    if client.is_none() && filter.is_none() && address.is_none() {
        return Err(ApiError::invalid("expected one of client, topic and address"));
    }
    if let Some(filter) = &filter {
        topic::validate_filter(filter).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    }
    let address: Option<IpAddr> = match address {
        Some(text) => Some(text.parse().map_err(|_| ApiError::invalid("address: expected an IP address"))?),
        None => None,
    };
    let seconds = query.seconds.unwrap_or(DEFAULT_SECONDS).clamp(1, MAX_SECONDS);
    let tokens = matches!(caller.from, CallerAddress::Address(_)).then(|| state.tokens.load_full());
    let lines = TraceBody {
        state,
        tokens,
        events: subscribe(TraceFilter { client, topic: filter, address }),
        end: Box::pin(task::sleep(Duration::from_secs(seconds))),
        keep_alive: Box::pin(task::sleep(Duration::ZERO)),
    };
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, Body::new(lines)).into_response())
}

type Sleep = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The body of a trace response: one line for each event, until its time is over.
struct TraceBody {
    state: Arc<AdminState>,
    /// The tokens at the time of the request, unless it needed none. The trace ends when they change.
    tokens: Option<Arc<Tokens>>,
    events: TraceStream,
    end: Sleep,
    keep_alive: Sleep,
}

impl hyper::body::Body for TraceBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let replaced = |tokens: &Arc<Tokens>| **tokens != **self.state.tokens.load();
        if self.tokens.as_ref().is_some_and(replaced) || self.end.as_mut().poll(context).is_ready() {
            return Poll::Ready(None);
        }
        let line = match self.events.poll_next(context) {
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(event)) => line(&event),
            Poll::Pending if self.keep_alive.as_mut().poll(context).is_ready() => Bytes::from_static(b"\n"),
            Poll::Pending => return Poll::Pending,
        };
        self.keep_alive = Box::pin(task::sleep(KEEP_ALIVE_INTERVAL));
        // Registers the task to be woken when the timer expires.
        let _ = self.keep_alive.as_mut().poll(context);
        Poll::Ready(Some(Ok(Frame::data(line))))
    }
}

fn line(event: &Event) -> Bytes {
    let mut line = serde_json::to_vec(event).unwrap_or_default();
    line.push(b'\n');
    line.into()
}
