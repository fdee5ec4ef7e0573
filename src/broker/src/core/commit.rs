//! Commits operations, and reports whether they took effect.
//!
//! `Store::wait` also returns if the cluster has fenced this process and dropped its operations. Clippy therefore
//! rejects it elsewhere. Connections need no such check, because fencing closes them first.

use crate::core::outbound::flush;
use crate::{Broker, Handle};
use nightjar_base::{Position, ShardId};
use nightjar_mqtt::ReasonCode;
use nightjar_platform::task;
use nightjar_shard::Op;
use std::time::Duration;

/// How often a commit checks for a lease, or for the end of congestion. Neither sends a notification.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a change was not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// Nothing was submitted, because this node has no lease.
    #[error("this node has no quorum: repeat the command on another node, or see `nightjar ctl status`")]
    NoQuorum,
    /// Nothing was submitted, because an operation needs the newest protocol version.
    #[error("the upgrade is not finalized: run `nightjar ctl upgrade finalize`, after which you cannot roll back")]
    NotFinalized,
    /// Nothing was submitted, because the disk is full.
    #[error("the disk is full: free some space on this node, and try again")]
    DiskFull,
    /// The cluster fenced this process after the submission. The outcome is unknown.
    #[error("this node lost contact with the cluster, so the change may not have been applied: check on another node")]
    Fenced,
    /// The caller stopped waiting. The outcome is unknown.
    #[error("the change was not committed in time, but may still be applied")]
    TimedOut,
}

impl CommitError {
    /// Whether the change may have taken effect.
    #[must_use]
    pub fn is_outcome_unknown(self) -> bool {
        matches!(self, Self::Fenced | Self::TimedOut)
    }

    /// The code with which [`Handle::publish`] reports this error.
    pub(crate) fn reason_code(self) -> ReasonCode {
        if self.is_outcome_unknown() { ReasonCode::UnspecifiedError } else { ReasonCode::ServerUnavailable }
    }

    /// The error that [`Handle::publish`] has reported with this code, if any.
    #[must_use]
    pub fn from_reason_code(code: ReasonCode) -> Option<Self> {
        [Self::NoQuorum, Self::Fenced].into_iter().find(|error| error.reason_code() == code)
    }
}

/// Commits operations on behalf of one incarnation of this process.
#[derive(Clone, Copy)]
pub(crate) struct Committer<'a> {
    broker: &'a Broker,
    incarnation: u64,
}

impl<'a> Committer<'a> {
    /// For operations that are submitted even without a quorum. It can miss a fencing that is already in progress.
    pub(crate) fn without_lease(broker: &'a Broker) -> Self {
        Self { broker, incarnation: broker.cluster.incarnation() }
    }

    /// Waits briefly for the lease. This node then knows every acknowledged subscription.
    pub(crate) async fn with_lease(broker: &'a Broker) -> Result<Self, CommitError> {
        // Read the incarnation first, because a new one gets a lease only after the old operations are dropped.
        let committer = Self::without_lease(broker);
        let has_lease = broker.cluster.wait_for_lease().await && !committer.is_fenced();
        has_lease.then_some(committer).ok_or(CommitError::NoQuorum)
    }

    /// Waits for the lease and for the shard's latest state, without a time limit.
    pub(crate) async fn with_latest_state(broker: &'a Broker, shard: ShardId) -> Self {
        loop {
            match Self::with_lease(broker).await {
                Ok(committer) if broker.cluster.read_barrier(shard).await => return committer,
                _ => task::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn is_fenced(self) -> bool {
        self.incarnation != self.broker.cluster.incarnation()
    }

    /// Submits operations if the active protocol version has them, and waits until they are durable and applied. On a
    /// full disk, it waits for space.
    pub(crate) async fn commit(self, mut ops: Vec<(ShardId, Op)>) -> Result<(), CommitError> {
        if ops.iter().any(|(_, op)| op.min_protocol() > self.broker.cluster.protocol()) {
            return Err(CommitError::NotFinalized);
        }
        let position = self.broker.store.submit(&mut ops, None);
        flush::flush();
        self.confirm(position).await
    }

    /// Waits until the submissions up to `position` are durable and applied.
    pub(crate) async fn confirm(self, position: Position) -> Result<(), CommitError> {
        #[expect(clippy::disallowed_methods, reason = "the next line checks for fencing")]
        self.broker.store.wait(position).await;
        if self.is_fenced() { Err(CommitError::Fenced) } else { Ok(()) }
    }
}

/// Waits for the lease, and [commits](Committer::commit) operations.
pub(crate) async fn commit(broker: &Broker, ops: Vec<(ShardId, Op)>) -> Result<(), CommitError> {
    if ops.is_empty() {
        return Ok(());
    }
    // Moved messages stay in memory until a checkpoint, so wait while the store is congested, as a publisher would. Do
    // not wait on a full disk, because a bridge must get past its undeliverable messages to free any space.
    let copies_messages = ops.iter().any(|(_, op)| {
        matches!(
            op,
            Op::SetAside { .. }
                | Op::Requeue { .. }
                | Op::SetDelayedAside { .. }
                | Op::DelayFor { .. }
                | Op::KeepUnmatched { .. }
                | Op::QueueFromStream { .. }
                | Op::RequeueIf { .. }
        )
    });
    while copies_messages && broker.store.congested() && !broker.store.lacks_space() {
        task::sleep(POLL_INTERVAL).await;
    }
    Committer::with_lease(broker).await?.commit(ops).await
}

/// Submits operations whose success is reported to nobody, and waits for them. After fencing, `nightjar-proposals`
/// proposes those again that would otherwise never be repeated.
pub(crate) async fn submit_housekeeping(broker: &Broker, mut ops: Vec<(ShardId, Op)>) {
    #[expect(clippy::disallowed_methods, reason = "it acknowledges nothing")]
    broker.store.wait(broker.store.submit(&mut ops, None)).await;
}

/// Fails if a change would wait for a quorum or for disk space.
pub(crate) fn check_writable(broker: &Broker) -> Result<(), CommitError> {
    // Check the disk first, because a full disk also costs the node its lease.
    if !broker.store.is_writable() {
        Err(CommitError::DiskFull)
    } else if !broker.cluster.may_acknowledge() {
        Err(CommitError::NoQuorum)
    } else {
        Ok(())
    }
}

impl Handle {
    /// Waits until this node has applied everything that the cluster has committed.
    ///
    /// # Errors
    /// When this node has no quorum.
    pub async fn catch_up(&self) -> Result<(), CommitError> {
        for shard in self.broker.shard_ids() {
            if !self.broker.cluster.read_barrier(shard).await {
                return Err(CommitError::NoQuorum);
            }
        }
        Ok(())
    }
}
