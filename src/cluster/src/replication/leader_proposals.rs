//! Deduplicates proposals to the groups that this node leads. On a slow disk, a proposer may retry while the first
//! attempt is still being committed. The retry then waits for the same result.

use crate::raft::{Group, GroupError};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, Shared, WeakShared};
use nightjar_base::ShardId;
use nightjar_platform::task;
use nightjar_proposals::{Batch, first_batch};
use nightjar_store::{EntryId, Store};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The number of tracked (shard, proposing process) pairs at which the pairs without a proposal in progress are
/// dropped.
const MAX_TRACKED_PROPOSERS: usize = 4096;

type ProposalFuture = BoxFuture<'static, Result<EntryId, GroupError>>;

/// The proposals of one process for one shard.
#[derive(Default)]
struct ProcessProposals {
    /// The highest batch sequence number that the process has proposed.
    highest_sequence: u64,
    in_progress: BTreeMap<u64, WeakShared<ProposalFuture>>,
}

/// Appends proposals to the groups that this node leads, and merges retries with the attempt in progress.
pub(super) struct LeaderProposals {
    store: Store,
    /// The proposed batches, by shard and incarnation ID of the proposing process.
    batch_proposals: Mutex<HashMap<(ShardId, u64), ProcessProposals>>,
    /// The operations of the control group that are being committed.
    control_proposals: Mutex<HashMap<Bytes, WeakShared<ProposalFuture>>>,
}

fn is_in_progress(proposal: &WeakShared<ProposalFuture>) -> bool {
    proposal.upgrade().is_some_and(|proposal| proposal.peek().is_none())
}

fn spawn_proposal(group: &Arc<Group>, entry: Bytes) -> Shared<ProposalFuture> {
    let group = Arc::clone(group);
    let proposal: ProposalFuture = Box::pin(async move { group.propose(entry).await });
    let proposal = proposal.shared();
    // Run the proposal in its own task, so that it continues even if all its waiters are cancelled.
    drop(task::spawn(proposal.clone()));
    proposal
}

impl LeaderProposals {
    pub(super) fn new(store: Store) -> Self {
        Self { store, batch_proposals: Mutex::default(), control_proposals: Mutex::default() }
    }

    /// Proposes a control operation, or joins an identical proposal in progress.
    pub(super) async fn propose_control(&self, control: &Arc<Group>, entry: Bytes) -> Result<EntryId, GroupError> {
        let proposal = {
            let mut proposals = self.control_proposals.lock();
            proposals.retain(|_, proposal| is_in_progress(proposal));
            let known = proposals.get(&entry).and_then(WeakShared::upgrade);
            known.unwrap_or_else(|| {
                let proposal = spawn_proposal(control, entry.clone());
                proposals.extend(proposal.downgrade().map(|weak| (entry, weak)));
                proposal
            })
        };
        proposal.await
    }

    /// Proposes a batch to a shard, unless the batch is already in progress or applied. Returns the ID of the batch's
    /// log entry or of a later one.
    pub(super) async fn propose_batch(&self, group: &Arc<Group>, entry: Bytes) -> Result<EntryId, GroupError> {
        let Some(Batch { incarnation, sequence }) = first_batch(&entry) else { return group.propose(entry).await };
        let shard = group.id();
        let proposal = {
            let mut batches = self.batch_proposals.lock();
            if batches.len() >= MAX_TRACKED_PROPOSERS {
                batches.retain(|_, proposals| proposals.in_progress.values().any(is_in_progress));
            }
            let proposals = batches.entry((shard, incarnation)).or_default();
            proposals.in_progress.retain(|_, proposal| is_in_progress(proposal));
            let known = proposals.in_progress.get(&sequence).and_then(WeakShared::upgrade);
            let is_repeated = sequence <= proposals.highest_sequence;
            proposals.highest_sequence = proposals.highest_sequence.max(sequence);
            if known.is_none() && is_repeated && self.store.proposed(shard, incarnation) >= sequence {
                return Ok(self.store.applied_state(shard).point);
            }
            known.unwrap_or_else(|| {
                let proposal = spawn_proposal(group, entry);
                proposals.in_progress.extend(proposal.downgrade().map(|weak| (sequence, weak)));
                proposal
            })
        };
        proposal.await
    }
}
