//! The calls in flight on one connection. Calls can be queued before the connection is established. They fail when the
//! connection is lost or the connection attempt fails.

use crate::rpc::api::{CallError, MAX_PAYLOAD_BYTES, RemoteError, Request};
use crate::rpc::grpc::RpcSettings;
use crate::rpc::proto;
use crate::rpc::send_queue::{PushError, SendQueue};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The ID of a request that needs no answer.
pub(crate) const NO_ANSWER_ID: u64 = 0;

type CallOutcome = Result<Bytes, CallError>;

/// The queued requests of one outbound connection, and the calls that wait for an answer.
#[derive(Debug)]
pub(crate) struct PendingCalls {
    send_queue: Arc<SendQueue<proto::Request>>,
    calls: Mutex<CallTable>,
}

#[derive(Debug)]
struct CallTable {
    next_id: u64,
    /// The total size of the requests queued since the last answer arrived.
    unanswered_bytes: usize,
    /// The calls that wait for an answer, by request ID. `None` once the connection is closed.
    answer_senders: Option<HashMap<u64, oneshot::Sender<CallOutcome>, foldhash::fast::RandomState>>,
}

impl PendingCalls {
    pub(crate) fn new() -> Arc<Self> {
        let calls = CallTable { next_id: 1, unanswered_bytes: 0, answer_senders: Some(HashMap::default()) };
        Arc::new(Self { send_queue: SendQueue::new(), calls: Mutex::new(calls) })
    }

    pub(crate) fn send_queue(&self) -> &Arc<SendQueue<proto::Request>> {
        &self.send_queue
    }

    /// Queues a request; the returned call receives its answer.
    pub(crate) fn call(self: &Arc<Self>, request: Request, settings: &RpcSettings) -> Result<Call, CallError> {
        let (sender, outcome) = oneshot::channel();
        let id = {
            let mut calls = self.calls.lock();
            let id = calls.next_id;
            let waiting = calls.answer_senders.as_mut().ok_or(CallError::Unreachable)?;
            if waiting.len() >= settings.max_in_flight {
                return Err(CallError::Full);
            }
            waiting.insert(id, sender);
            calls.next_id += 1;
            calls.unanswered_bytes += request.payload.len();
            id
        };
        // Create the `Call` before queueing the request, so that its `Drop` removes the waiting entry on failure.
        let call = Call { pending_calls: Arc::clone(self), id, outcome };
        self.push(id, request, settings)?;
        Ok(call)
    }

    pub(crate) fn push(&self, id: u64, request: Request, settings: &RpcSettings) -> Result<(), CallError> {
        let Request { group, kind, payload } = request;
        if payload.len() > MAX_PAYLOAD_BYTES {
            return Err(CallError::TooLarge);
        }
        let request = proto::Request { id, group: group.into(), kind: kind.into(), payload };
        self.send_queue.push(request, settings.max_queued_bytes).map_err(|closed| match closed {
            PushError::Full => CallError::Full,
            PushError::Closed => CallError::Unreachable,
        })
    }

    /// Delivers a response to its call, or discards it if the call was dropped.
    pub(crate) fn complete(&self, answer: proto::Answer) {
        let waiting = {
            let mut calls = self.calls.lock();
            calls.unanswered_bytes = 0;
            calls.answer_senders.as_mut().and_then(|waiting| waiting.remove(&answer.id))
        };
        if let Some(waiting) = waiting {
            let _ = waiting.send(decode_outcome(answer.outcome));
        }
    }

    /// The total size of the requests queued since the last answer arrived.
    pub(crate) fn unanswered_bytes(&self) -> usize {
        self.calls.lock().unanswered_bytes
    }

    /// Fails all calls in flight, and all later ones.
    pub(crate) fn close(&self) {
        let waiting = self.calls.lock().answer_senders.take();
        self.send_queue.close();
        for call in waiting.into_iter().flat_map(HashMap::into_values) {
            let _ = call.send(Err(CallError::Unreachable));
        }
    }
}

fn decode_outcome(outcome: Option<proto::answer::Outcome>) -> CallOutcome {
    match outcome {
        Some(proto::answer::Outcome::Payload(payload)) => Ok(payload),
        Some(proto::answer::Outcome::Refusal(refusal)) => Err(to_call_error(refusal)),
        // The response is malformed, because even an empty payload would be `Some`.
        None => Err(CallError::Refused(RemoteError::new(RemoteError::NOT_UNDERSTOOD, "the response has no result"))),
    }
}

/// Converts the other node's refusal to a [`CallError`].
pub(crate) fn to_call_error(refusal: proto::Refusal) -> CallError {
    match refusal.code {
        RemoteError::TOO_LARGE => CallError::TooLarge,
        code => CallError::Refused(RemoteError { code, text: refusal.text }),
    }
}

/// A call in flight. Dropping it frees its place under the connection's limit of concurrent calls.
#[derive(Debug)]
pub(crate) struct Call {
    pending_calls: Arc<PendingCalls>,
    id: u64,
    outcome: oneshot::Receiver<CallOutcome>,
}

impl Call {
    pub(crate) async fn outcome(mut self) -> CallOutcome {
        // The sender is dropped only with the connection or with this call.
        (&mut self.outcome).await.unwrap_or(Err(CallError::Unreachable))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(waiting) = self.pending_calls.calls.lock().answer_senders.as_mut() {
            waiting.remove(&self.id);
        }
    }
}
