//! Sends a member the next entries while it still writes the ones before.
//!
//! A member with a fast disk gets one request at a time: each has all that has come since the last, which costs least. On a slow
//! disk an entry would wait for two syncs at every member, that of the request before and its own. So more requests follow
//! after a moment, and one sync writes them all.

use crate::raft::codec;
use crate::raft::network::{PeerError, RaftPeer};
use crate::raft::types::{RaftEntry, RaftLogId, Types};
use crate::rpc::CallError;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, Fuse, FuturesOrdered, Stream, StreamExt as _, unfold};
use nightjar_platform::task;
use openraft::entry::RaftEntry as _;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use openraft::type_config::{TypeConfigExt as _, alias::InstantOf};
use openraft::{EntryPayload, Instant as _};
use std::time::Duration;

/// The longest time that a request waits for the answer to the previous one.
const MAX_SPACING: Duration = Duration::from_millis(100);
/// The most requests that wait for an answer.
const MAX_IN_FLIGHT: usize = 16;

type Append = AppendEntriesRequest<Types>;
type AppendResult = Result<StreamAppendResult<Types>, RPCError<Types>>;

/// The answer to a request, or why there is none.
struct Answer {
    outcome: Result<AppendEntriesResponse<Types>, PeerError>,
    /// The entry before those of the request, and the last of them.
    before: Option<RaftLogId>,
    last: Option<RaftLogId>,
    bytes: usize,
    /// Whether it was sent before the one in front of it was answered.
    is_early: bool,
    /// Whether the next one belongs to the same request of openraft, which gets one answer.
    has_rest: bool,
    elapsed: Duration,
    timeout: Duration,
}

struct AppendPipeline<'s, S> {
    peer: &'s mut RaftPeer,
    usual_timeout: Duration,
    requests: Requests<S>,
    in_flight: FuturesOrdered<BoxFuture<'static, Answer>>,
    bytes_in_flight: usize,
    last_sent: InstantOf<Types>,
    /// The last entry of the parts of the current request that were answered.
    partial: Option<RaftLogId>,
    is_over: bool,
}

/// Sends the requests in `input`, in as many parts as the pace of the member asks for. Returns its answers in order, up to the
/// first that is not a success.
pub(super) fn send<'s, S>(peer: &'s mut RaftPeer, input: S, usual_timeout: Duration) -> BoxStream<'s, AppendResult>
where
    S: Stream<Item = Append> + Send + Unpin + 'static,
{
    let pipeline = AppendPipeline {
        peer,
        usual_timeout,
        requests: Requests { input: input.fuse(), rest: None },
        in_flight: FuturesOrdered::new(),
        bytes_in_flight: 0,
        last_sent: Types::now(),
        partial: None,
        is_over: false,
    };
    Box::pin(unfold(pipeline, AppendPipeline::next))
}

impl<S: Stream<Item = Append> + Unpin> AppendPipeline<'_, S> {
    async fn next(mut self) -> Option<(AppendResult, Self)> {
        while !self.is_over {
            let max_bytes = self.peer.pace.max_bytes();
            if self.in_flight.is_empty() {
                let request = self.requests.next(max_bytes).await?;
                self.send(request);
            }
            let has_room = self.in_flight.len() < MAX_IN_FLIGHT && self.bytes_in_flight < max_bytes;
            let pause = self.spacing().saturating_sub(self.last_sent.elapsed());
            tokio::select! {
                biased;
                Some(answer) = self.in_flight.next() => {
                    if let Some(result) = self.handle(answer) {
                        return Some((result, self));
                    }
                }
                request = self.requests.next_after(pause, max_bytes), if has_room && !self.requests.is_empty() => {
                    request.into_iter().for_each(|request| self.send(request));
                }
            }
        }
        None
    }

    /// The time between requests that do not wait for an answer. An answer takes up to two syncs.
    fn spacing(&self) -> Duration {
        self.peer.slow_sync().map_or(MAX_SPACING, |sync| (2 * sync / MAX_IN_FLIGHT as u32).min(MAX_SPACING))
    }

    fn send(&mut self, request: Append) {
        let (begin, timeout) = (Types::now(), self.peer.pace.timeout(self.usual_timeout));
        let (before, is_early, has_rest) =
            (request.prev_log_id, !self.in_flight.is_empty(), self.requests.rest.is_some());
        let last = request.entries.last().map(RaftEntry::log_id).or(before);
        let request = codec::encode_append(request);
        let bytes = request.len();
        let answer = self.peer.append(request, timeout);
        self.in_flight.push_back(Box::pin(async move {
            let outcome = answer.await;
            Answer { outcome, before, last, bytes, is_early, has_rest, elapsed: begin.elapsed(), timeout }
        }));
        self.bytes_in_flight += bytes;
        self.last_sent = begin;
    }

    /// The answer for openraft, if that was the last part of its request.
    fn handle(&mut self, answer: Answer) -> Option<AppendResult> {
        let Answer { mut outcome, before, last, bytes, is_early, has_rest, elapsed, timeout } = answer;
        self.bytes_in_flight -= bytes;
        match &outcome {
            // What carries no entries says little of the disk: it only waits for what is being written.
            _ if before == last => {}
            Ok(_) => self.peer.pace.answered(elapsed),
            Err(PeerError::Call(CallError::TimedOut)) => self.peer.pace.timed_out(timeout),
            Err(_) => {}
        }
        if is_early && matches!(outcome, Ok(AppendEntriesResponse::Conflict)) {
            outcome = Err(PeerError::Overtaken);
        }
        let partial = self.partial.take();
        let result = match outcome {
            Ok(AppendEntriesResponse::Success) if has_rest => {
                self.partial = last;
                return None;
            }
            // The member has the parts before.
            Err(_) if partial.is_some() => Ok(Ok(partial)),
            outcome => outcome.map(|answer| answer.into_stream_result(before, last)),
        };
        self.is_over = !matches!(&result, Ok(Ok(matching)) if *matching == last);
        Some(result.map_err(Into::into))
    }
}

/// The requests that are not sent yet.
struct Requests<S> {
    input: Fuse<S>,
    /// Entries that were too many for one request.
    rest: Option<Append>,
}

impl<S: Stream<Item = Append> + Unpin> Requests<S> {
    fn is_empty(&self) -> bool {
        self.rest.is_none() && self.input.is_done()
    }

    /// The next request, with entries of about `max_bytes`. If the wait for it ends early, nothing is lost.
    async fn next(&mut self, max_bytes: usize) -> Option<Append> {
        let mut request = match self.rest.take() {
            Some(rest) => rest,
            None => self.input.next().await?,
        };
        let entries = split_off(&mut request.entries, max_bytes);
        if !entries.is_empty() {
            let prev_log_id = request.entries.last().map(RaftEntry::log_id);
            self.rest = Some(Append { vote: request.vote, prev_log_id, entries, leader_commit: request.leader_commit });
        }
        Some(request)
    }

    async fn next_after(&mut self, pause: Duration, max_bytes: usize) -> Option<Append> {
        task::sleep(pause).await;
        self.next(max_bytes).await
    }
}

/// Leaves the first entries, at least one, up to about `max_bytes`. Returns the others.
fn split_off(entries: &mut Vec<RaftEntry>, max_bytes: usize) -> Vec<RaftEntry> {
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
