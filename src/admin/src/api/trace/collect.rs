//! Collects a trace from several nodes. Each node is polled by its own task, so an unresponsive node delays no other.

use super::to_json_line;
use crate::state::AdminState;
use crate::state::traces::TraceEventBatch;
use axum::body::Bytes;
use nightjar_broker::{Event, TraceFilter};
use nightjar_cluster::NodeStatus;
use nightjar_platform::{entropy, task};
use nightjar_telemetry::percent_encode;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// How often each node is polled for events. The interval is short enough for the output to appear live.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of lines buffered for the HTTP client. Further events stay buffered on the traced nodes, and each
/// node counts the events that it has to drop.
const MAX_WAITING_LINES: usize = 64;

/// Starts a trace on `nodes` and returns its lines. The channel closes after every node has been polled a last time.
pub(super) fn start(
    state: &Arc<AdminState>,
    nodes: Vec<NodeStatus>,
    filter: &TraceFilter,
    seconds: u64,
) -> mpsc::Receiver<Bytes> {
    let mut path = format!("/peer/trace?id={}", entropy::u64());
    let address = filter.address.map(|address| address.to_string());
    for (name, value) in [("client", &filter.client), ("topic", &filter.topic), ("address", &address)] {
        path.extend(value.as_ref().map(|value| format!("&{name}={}", percent_encode(value))));
    }
    let (lines, receiver) = mpsc::channel(MAX_WAITING_LINES);
    for node in nodes {
        let collector = NodeTraceCollector { state: Arc::clone(state), node, path: path.clone(), lines: lines.clone() };
        task::spawn_isolated(collector.run(seconds));
    }
    receiver
}

struct NodeTraceCollector {
    state: Arc<AdminState>,
    node: NodeStatus,
    path: String,
    lines: mpsc::Sender<Bytes>,
}

impl NodeTraceCollector {
    async fn run(self, seconds: u64) {
        let now = || self.state.handle.operator().totals().0;
        let (start, mut is_failing) = (now(), false);
        loop {
            let last = self.lines.is_closed() || now().since(start) >= seconds * 1000;
            if last && is_failing {
                return;
            }
            let batch = self.poll_node(last).await;
            let was_failing = std::mem::replace(&mut is_failing, batch.is_err());
            match batch {
                Ok(batch) => {
                    if batch.started || was_failing {
                        self.send_status_event("tracing", None).await;
                    }
                    for event in batch.events {
                        self.send_event(event).await;
                    }
                }
                Err(_) if was_failing => {}
                Err(why) => self.send_status_event("not_tracing", Some(why)).await,
            }
            if last {
                return;
            }
            task::sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll_node(&self, last: bool) -> Result<TraceEventBatch, String> {
        let batch = self.state.query_node_json(&self.node, format!("{}&last={last}", self.path)).await?;
        let batch = batch.ok_or("runs an older release: run the trace on that node")?;
        serde_json::from_value(batch).map_err(|error| format!("sent an invalid response: {error}"))
    }

    async fn send_status_event(&self, event: &'static str, detail: Option<String>) {
        self.send_event(json!(Event { at: self.state.handle.now().0.0, event, detail, ..Event::default() })).await;
    }

    async fn send_event(&self, event: Value) {
        let Value::Object(mut event) = event else { return };
        event.insert("node".to_owned(), self.node.name.as_str().into());
        // If the reader has disconnected, the next poll ends the trace.
        let _ = self.lines.send(to_json_line(&event)).await;
    }
}
