//! Pipelines append requests: sends a follower more entries while it is still writing earlier ones.
//!
//! A follower with a fast disk gets one request at a time, with all entries since the last one, which is cheapest. On a
//! slow disk, each entry would then wait for two syncs: the previous request's and its own. Further requests are
//! therefore sent after a short delay, so that one sync covers them all.

use crate::raft::codec;
use crate::raft::network::{PeerError, RaftPeer};
use crate::raft::types::{RaftEntry, RaftLogId, Types};
use crate::rpc::CallError;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, Fuse, FuturesOrdered, Stream, StreamExt as _, unfold};
use nightjar_platform::task;
use openraft::entry::RaftEntry as _;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::InstantOf;
use openraft::{EntryPayload, Instant as _};
use std::time::Duration;

/// The longest time for which a request is held back while the previous one is unanswered.
const MAX_REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of unanswered requests.
const MAX_IN_FLIGHT: usize = 16;

type AppendRequest = AppendEntriesRequest<Types>;
type PipelineResult = Result<AppendResult<Types>, RPCError<Types>>;

/// The outcome of one append request.
struct AppendOutcome {
    outcome: Result<AppendResult<Types>, PeerError>,
    /// The log ID of the entry that precedes the request's entries.
    prev_log_id: Option<RaftLogId>,
    last_log_id: Option<RaftLogId>,
    request_bytes: usize,
    /// Whether the request was sent before the previous one was answered.
    is_pipelined: bool,
    /// Whether this is one part of a split openraft request, with more parts to follow. openraft gets one response for
    /// all parts.
    has_more_parts: bool,
    elapsed: Duration,
    timeout: Duration,
}

struct AppendPipeline<'s, S> {
    peer: &'s mut RaftPeer,
    usual_timeout: Duration,
    requests: UnsentRequests<S>,
    in_flight: FuturesOrdered<BoxFuture<'static, AppendOutcome>>,
    bytes_in_flight: usize,
    last_sent_at: InstantOf<Types>,
    /// The last entry that the follower has acknowledged so far, while a request is being sent in several parts.
    last_acknowledged_part: Option<RaftLogId>,
    is_finished: bool,
}

/// Sends the append requests in `input`, split into parts of the size that the follower can handle. Returns the
/// responses in order, up to and including the first failure.
pub(super) fn send_pipelined<'s, S>(
    peer: &'s mut RaftPeer,
    input: S,
    usual_timeout: Duration,
) -> BoxStream<'s, PipelineResult>
where
    S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
{
    let pipeline = AppendPipeline {
        peer,
        usual_timeout,
        requests: UnsentRequests { input: input.fuse(), unsent_remainder: None },
        in_flight: FuturesOrdered::new(),
        bytes_in_flight: 0,
        last_sent_at: Types::now(),
        last_acknowledged_part: None,
        is_finished: false,
    };
    Box::pin(unfold(pipeline, AppendPipeline::next))
}

impl<S: Stream<Item = AppendRequest> + Unpin> AppendPipeline<'_, S> {
    async fn next(mut self) -> Option<(PipelineResult, Self)> {
        while !self.is_finished {
            let max_bytes = self.peer.pace.max_request_bytes();
            if self.in_flight.is_empty() {
                let request = self.requests.next(max_bytes).await?;
                self.send_request(request);
            }
            let has_room = self.in_flight.len() < MAX_IN_FLIGHT && self.bytes_in_flight < max_bytes;
            let pause = self.request_interval().saturating_sub(self.last_sent_at.elapsed());
            tokio::select! {
                biased;
                Some(answer) = self.in_flight.next() => {
                    if let Some(result) = self.handle_response(answer) {
                        return Some((result, self));
                    }
                }
                request = self.requests.next_after_pause(pause, max_bytes), if has_room && !self.requests.is_empty() => {
                    request.into_iter().for_each(|request| self.send_request(request));
                }
            }
        }
        None
    }

    /// The delay between pipelined requests. It spreads the maximum number of requests over two disk syncs, which is
    /// how long a response can take.
    fn request_interval(&self) -> Duration {
        self.peer
            .sync_time_if_slow()
            .map_or(MAX_REQUEST_INTERVAL, |sync| (2 * sync / MAX_IN_FLIGHT as u32).min(MAX_REQUEST_INTERVAL))
    }

    fn send_request(&mut self, request: AppendRequest) {
        let begin = Types::now();
        let timeout = self.peer.pace.timeout(self.usual_timeout);
        let (prev_log_id, last_log_id) = log_range(&request);
        let is_pipelined = !self.in_flight.is_empty();
        let has_more_parts = self.requests.unsent_remainder.is_some();
        let request = codec::encode_append_request(request);
        let bytes = request.len();
        let answer = self.peer.send_append(request, (prev_log_id, last_log_id), timeout);
        self.in_flight.push_back(Box::pin(async move {
            let outcome = answer.await;
            AppendOutcome {
                outcome,
                prev_log_id,
                last_log_id,
                request_bytes: bytes,
                is_pipelined,
                has_more_parts,
                elapsed: begin.elapsed(),
                timeout,
            }
        }));
        self.bytes_in_flight += bytes;
        self.last_sent_at = begin;
    }

    /// Handles a response. Returns the result for openraft, unless more parts of its request follow.
    fn handle_response(&mut self, answer: AppendOutcome) -> Option<PipelineResult> {
        let AppendOutcome {
            mut outcome,
            prev_log_id,
            last_log_id,
            request_bytes: bytes,
            is_pipelined,
            has_more_parts,
            elapsed,
            timeout,
        } = answer;
        self.bytes_in_flight -= bytes;
        match &outcome {
            // Do not adapt the pace to a request without entries, whose response time says little about the disk.
            _ if prev_log_id == last_log_id => {}
            Ok(_) => self.peer.pace.record_response(elapsed),
            Err(PeerError::Call(CallError::TimedOut)) => self.peer.pace.record_timeout(timeout),
            Err(_) => {}
        }
        if is_pipelined && matches!(outcome, Ok(Err(AppendError::Conflict { .. }))) {
            outcome = Err(PeerError::Overtaken);
        }
        let partial = self.last_acknowledged_part.take();
        let result = match outcome {
            Ok(Ok(matching)) if has_more_parts && matching == last_log_id => {
                self.last_acknowledged_part = last_log_id;
                return None;
            }
            // Report a partial success, because the follower has stored the earlier parts of this request.
            Err(_) if partial.is_some() => Ok(Ok(partial)),
            outcome => outcome,
        };
        self.is_finished = !matches!(&result, Ok(Ok(matching)) if *matching == last_log_id);
        Some(result.map_err(Into::into))
    }
}

/// The requests that are not sent yet.
struct UnsentRequests<S> {
    input: Fuse<S>,
    /// The remainder of a request that exceeded the size limit.
    unsent_remainder: Option<AppendRequest>,
}

impl<S: Stream<Item = AppendRequest> + Unpin> UnsentRequests<S> {
    fn is_empty(&self) -> bool {
        self.unsent_remainder.is_none() && self.input.is_done()
    }

    /// Returns the next request, with at most about `max_bytes` of entries. This method is cancel safe.
    async fn next(&mut self, max_bytes: usize) -> Option<AppendRequest> {
        let mut request = match self.unsent_remainder.take() {
            Some(rest) => rest,
            None => self.input.next().await?,
        };
        let entries = split_off_excess_entries(&mut request.entries, max_bytes);
        if !entries.is_empty() {
            let prev_log_id = request.entries.last().map(RaftEntry::log_id);
            self.unsent_remainder =
                Some(AppendRequest { vote: request.vote, prev_log_id, entries, leader_commit: request.leader_commit });
        }
        Some(request)
    }

    async fn next_after_pause(&mut self, pause: Duration, max_bytes: usize) -> Option<AppendRequest> {
        task::sleep(pause).await;
        self.next(max_bytes).await
    }
}

/// The ID of the entry that precedes the request, and the ID of its last entry. They are equal if it has no entries.
pub(super) fn log_range(request: &AppendRequest) -> (Option<RaftLogId>, Option<RaftLogId>) {
    (request.prev_log_id, request.entries.last().map(RaftEntry::log_id).or(request.prev_log_id))
}

/// Truncates `entries` to `max_bytes`, keeping at least one entry, and returns the removed entries.
fn split_off_excess_entries(entries: &mut Vec<RaftEntry>, max_bytes: usize) -> Vec<RaftEntry> {
    let mut bytes = 0;
    let exceeds = |entry: &RaftEntry| {
        if let EntryPayload::Normal(proposal) = &entry.payload {
            bytes += proposal.0.len();
        }
        bytes > max_bytes
    };
    let fits = entries.iter().position(exceeds).unwrap_or(entries.len());
    entries.split_off(fits.max(1).min(entries.len()))
}
