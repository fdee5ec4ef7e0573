//! Reduces the cost of commit notices, the messages that tell a follower that entries are committed.
//!
//! openraft follows each entry with an append request that only moves the commit index. Such a notice needs no answer.
//! It is dropped if the next entries carry the same index, or if the answer to the follower's own proposal does.
//!
//! A notice is lost only with its connection. The follower then falls behind, and asks for the commit index.

use crate::raft::types::{Types, entry_id_of};
use futures_util::stream::{BoxStream, Fuse, Stream, StreamExt, unfold};
use nightjar_base::NodeId;
use nightjar_platform::task;
use openraft::Instant as _;
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::InstantOf;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

/// Entries that follow each other within this time form a burst. During a burst, more entries are expected soon.
const MAX_BURST_GAP: Duration = Duration::from_millis(5);
/// The longest time that a commit notice is held back in case another message carries its commit index.
const MAX_COMMIT_DELAY: Duration = Duration::from_millis(2);

type AppendRequest = AppendEntriesRequest<Types>;

/// The state of one follower's proposals to this leader: how many are unanswered, and the highest commit index that an
/// answer has carried.
#[derive(Debug, Default)]
pub(super) struct ProposerState {
    unanswered_proposals: usize,
    notified_commit_index: u64,
}

/// The proposal state of each member of a group.
#[derive(Debug, Default)]
pub(super) struct Proposers(Mutex<BTreeMap<NodeId, watch::Sender<ProposerState>>>);

impl Proposers {
    pub(super) fn for_node(&self, node: NodeId) -> watch::Sender<ProposerState> {
        self.0.lock().entry(node).or_default().clone()
    }

    /// Records an unanswered proposal from `node`. It counts as answered when the returned guard is dropped.
    pub(super) fn begin_proposal(&self, node: NodeId) -> PendingAnswer {
        let proposer = self.for_node(node);
        proposer.send_modify(|proposer| proposer.unanswered_proposals += 1);
        PendingAnswer { proposer, notified_commit_index: 0 }
    }
}

pub(super) struct PendingAnswer {
    proposer: watch::Sender<ProposerState>,
    /// The commit index that the answer to the proposal carries.
    pub(super) notified_commit_index: u64,
}

impl Drop for PendingAnswer {
    fn drop(&mut self) {
        self.proposer.send_modify(|proposer| {
            proposer.unanswered_proposals -= 1;
            proposer.notified_commit_index = proposer.notified_commit_index.max(self.notified_commit_index);
        });
    }
}

struct CommitNoticeFilter<S, F> {
    input: Fuse<S>,
    proposer: watch::Receiver<ProposerState>,
    send_notice: F,
    /// The time of the last request with entries.
    last_entries_at: Option<InstantOf<Types>>,
    is_burst: bool,
}

/// Removes the commit notices from the append requests in `input`, and passes those that the follower needs to
/// `send_notice`.
pub(super) fn divert_commit_notices(
    input: impl Stream<Item = AppendRequest> + Send + Unpin + 'static,
    proposer: watch::Receiver<ProposerState>,
    send_notice: impl Fn(AppendRequest) + Send + 'static,
) -> BoxStream<'static, AppendRequest> {
    let requests =
        CommitNoticeFilter { input: input.fuse(), proposer, send_notice, last_entries_at: None, is_burst: false };
    Box::pin(unfold(requests, CommitNoticeFilter::next))
}

impl<S: Stream<Item = AppendRequest> + Unpin, F: Fn(AppendRequest)> CommitNoticeFilter<S, F> {
    async fn next(mut self) -> Option<(AppendRequest, Self)> {
        loop {
            let mut request = self.input.next().await?;
            if request.entries.is_empty() {
                if self.last_entries_at.is_none() {
                    // No entries were sent yet, so this empty request may be a heartbeat or a probe, which needs a
                    // response.
                    return Some((request, self));
                }
                let _ = task::timeout(MAX_COMMIT_DELAY, self.wait_for_piggyback(&mut request)).await;
            }
            if !request.entries.is_empty() {
                self.is_burst = self.last_entries_at.is_some_and(|newest| newest.elapsed() < MAX_BURST_GAP);
                self.last_entries_at = Some(Types::now());
                return Some((request, self));
            }
            if self.proposer.borrow().notified_commit_index < entry_id_of(request.leader_commit).index {
                (self.send_notice)(request);
            }
        }
    }

    /// Waits for another message that carries the commit index of `notice`, if one is expected. A later append request
    /// overwrites `notice`.
    async fn wait_for_piggyback(&mut self, notice: &mut AppendRequest) {
        if !self.is_burst {
            let index = entry_id_of(notice.leader_commit).index;
            let _ = self
                .proposer
                .wait_for(|proposer| proposer.unanswered_proposals == 0 || proposer.notified_commit_index >= index)
                .await;
        }
        while self.is_burst
            && notice.entries.is_empty()
            && let Some(next) = self.input.next().await
        {
            *notice = next;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::raft::types::{Proposal, RaftEntry, log_id_of, new_vote};
    use bytes::Bytes;
    use nightjar_store::EntryId;
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry as _;
    use tokio::sync::mpsc;

    /// Creates an append request that commits all entries before `index`. With `has_entry`, it also carries the entry
    /// `index`.
    fn append_request(index: u64, has_entry: bool) -> AppendRequest {
        let before = log_id_of(EntryId { term: 1, index: index - 1 });
        let payload = EntryPayload::Normal(Proposal(Bytes::new()));
        let entry = RaftEntry::new(log_id_of(EntryId { term: 1, index }).unwrap(), payload);
        let entries = if has_entry { vec![entry] } else { Vec::new() };
        AppendRequest { vote: new_vote(1, 1, true), prev_log_id: before, entries, leader_commit: before }
    }

    /// Filters append requests, each given as (delay in milliseconds, index, has an entry). Returns the indexes of the
    /// requests that pass the filter, and of the commit notices that are sent.
    async fn run_notice_filter(proposers: &Proposers, appends: &[(u64, u64, bool)]) -> (Vec<u64>, Vec<u64>) {
        let index = |request: AppendRequest| entry_id_of(request.prev_log_id).index + 1;
        let input = futures_util::stream::iter(appends.to_owned()).then(async |(delay, index, has_entry)| {
            task::sleep(Duration::from_millis(delay)).await;
            append_request(index, has_entry)
        });
        let (sender, mut notices) = mpsc::channel(16);
        let send_notice = move |notice| sender.try_send(index(notice)).unwrap();
        let passed = divert_commit_notices(Box::pin(input), proposers.for_node(NodeId(2)).subscribe(), send_notice)
            .map(index)
            .collect()
            .await;
        (passed, std::iter::from_fn(|| notices.try_recv().ok()).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_gets_an_answer_and_a_notice_does_not() {
        let appends = [(0, 1, false), (9, 1, true), (0, 2, false), (9, 2, true), (0, 3, false)];
        assert_eq!(run_notice_filter(&Proposers::default(), &appends).await, (vec![1, 1, 2], vec![2, 3]));
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_entries_of_a_burst_carry_the_commit_index() {
        let appends = [(0, 1, true), (0, 2, true), (0, 3, false), (1, 3, true), (0, 4, false), (9, 4, true)];
        assert_eq!(run_notice_filter(&Proposers::default(), &appends).await, (vec![1, 2, 3, 4], vec![4]));
    }

    #[tokio::test(start_paused = true)]
    async fn the_proposer_is_not_notified_twice() {
        for (notified_commit_index, notices) in [(1, vec![]), (0, vec![2])] {
            let proposers = Proposers::default();
            let mut pending = proposers.begin_proposal(NodeId(2));
            let answer = async {
                task::sleep(Duration::from_millis(1)).await;
                pending.notified_commit_index = notified_commit_index;
                drop(pending);
            };
            assert_eq!(
                tokio::join!(run_notice_filter(&proposers, &[(0, 1, true), (0, 2, false)]), answer).0,
                (vec![1], notices)
            );
        }
    }
}
