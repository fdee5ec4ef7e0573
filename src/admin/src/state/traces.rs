//! The buffers of the traces that other nodes poll.

use nightjar_base::Tick;
use nightjar_broker::{TraceFilter, TraceStream, subscribe};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::task::{Context, Poll};

/// The maximum number of concurrent traces. Each trace adds work to every packet.
const MAX_TRACES: usize = 48;
/// A trace that is not polled for this long is dropped: the polling node may have died.
const IDLE_TIMEOUT_MS: u64 = 10_000;
/// A batch of events ends once it exceeds this size, which is well below the size limit of a response between nodes.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The trace events that a node has recorded since the previous poll.
#[derive(Serialize, Deserialize)]
pub(crate) struct TraceEventBatch {
    /// Whether this poll started the trace, so that earlier events were not recorded.
    pub(crate) started: bool,
    pub(crate) events: Vec<Value>,
}

/// The running traces by ID, each with the time of its last poll.
#[derive(Default)]
pub(crate) struct PolledTraces(BTreeMap<u64, (TraceStream, Tick)>);

impl PolledTraces {
    /// Drops abandoned traces.
    pub(crate) fn drop_abandoned(&mut self, now: Tick) {
        self.0.retain(|_, (_, polled)| now.since(*polled) < IDLE_TIMEOUT_MS);
    }

    /// Takes the buffered events, starting the trace if necessary. Returns `None` if there are too many traces.
    pub(crate) fn take_events(
        &mut self,
        poll: &TracePollQuery,
        filter: &TraceFilter,
        now: Tick,
        context: &mut Context<'_>,
    ) -> Option<TraceEventBatch> {
        let running = self.0.remove(&poll.id);
        if self.0.len() >= MAX_TRACES {
            return None;
        }
        let mut batch = TraceEventBatch { started: running.is_none(), events: Vec::new() };
        let mut stream = running.map_or_else(|| subscribe(filter.clone()), |(stream, _)| stream);
        let mut bytes = 0;
        while bytes < MAX_BATCH_BYTES
            && let Poll::Ready(Some(event)) = stream.poll_next(context)
        {
            bytes += serde_json::to_vec(&event).map_or(0, |line| line.len());
            batch.events.push(json!(event));
        }
        if !poll.last {
            self.0.insert(poll.id, (stream, now));
        }
        Some(batch)
    }
}

/// Identifies the trace that is polled.
#[derive(Deserialize)]
pub(crate) struct TracePollQuery {
    id: u64,
    /// Whether the trace ends with this poll.
    last: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    fn poll_starts_trace(traces: &mut PolledTraces, id: u64, last: bool) -> Option<bool> {
        let context = &mut Context::from_waker(Waker::noop());
        traces
            .take_events(&TracePollQuery { id, last }, &TraceFilter::default(), Tick(0), context)
            .map(|batch| batch.started)
    }

    #[test]
    fn traces_are_limited_and_end_with_the_last_poll_or_when_abandoned() {
        let (mut traces, limit) = (PolledTraces::default(), MAX_TRACES as u64);
        assert!((0..limit).all(|id| poll_starts_trace(&mut traces, id, false) == Some(true)));
        traces.drop_abandoned(Tick(IDLE_TIMEOUT_MS - 1));
        assert_eq!(poll_starts_trace(&mut traces, limit, false), None);
        assert_eq!(poll_starts_trace(&mut traces, 0, true), Some(false));
        assert_eq!(poll_starts_trace(&mut traces, limit, false), Some(true));
        traces.drop_abandoned(Tick(IDLE_TIMEOUT_MS));
        assert!(traces.0.is_empty());
    }
}
