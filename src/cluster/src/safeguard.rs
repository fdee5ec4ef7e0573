//! Safeguards that the simulation disables to prove that its checks detect the resulting violations. In production, all
//! are always enabled.

/// A rule without which the cluster violates a guarantee during some fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Safeguard {
    /// A node that lags or is installing a snapshot gets no lease.
    LeaseForFollowers,
    /// If two nodes cannot reach each other, one of them is denied its lease.
    SetAside,
    /// No live message is accepted from a process that the cluster has declared dead.
    FenceForwarded,
    /// A lagging node learns that a process was declared dead before it receives newer messages from that process's
    /// clients.
    AnnounceFences,
    /// A client's session does not move to another node until its forwarded messages have arrived.
    WaitForForwarded,
    /// A route change that timed out is retried before the next change.
    RepeatRoutes,
    /// A control operation that timed out is retried with a longer timeout.
    WaitLongerForControl,
    /// The log entries after a snapshot are retained until the follower has caught up.
    KeepLog,
    /// A leader completes a membership change that an earlier leader left in joint consensus.
    FinishJoint,
    /// Voters that stay down are replaced by other nodes.
    MoveVotes,
    /// A node becomes a voter only after it has replicated the log.
    CatchUpBeforeVoting,
    /// Timeouts scale with the sync time, and leadership is confirmed without disk access.
    FollowDisks,
    /// A node that is short of memory or disk space redirects its clients to nodes with more.
    LeaveToRoomier,
    /// A node whose submissions are stuck stops renewing its lease.
    GiveUpWhenStalled,
    /// A node stops renewing its lease if its checkpoints cause backpressure while another node keeps up.
    GiveUpWhenCheckpointsLag,
    /// The other voters replace a leader whose entries do not get through.
    ReplaceSlowLeader,
    /// The other voters replace a leader that their proposals do not reach.
    ReplaceAwaitedLeader,
    /// The other voters replace a leader whose round trips to most of them are too long for leases.
    ReplaceDistantLeader,
    /// A health report that arrives after a newer one is ignored.
    IgnoreOldReports,
    /// Some heartbeats are padded to a full packet.
    PadHeartbeats,
    /// A voter whose disk hangs is replaced by another node.
    MoveVotesOfHanging,
    /// A clock that is far behind the last recorded time does not determine the cluster time.
    RecordedTime,
    /// Nothing expires by the clock of a sole voter until another node has started.
    DistrustLoneClock,
    /// A group counts as leaderless if the disks of most of its voters hang.
    NoticeHangingMajority,
    /// Timeouts are extended while a large entry is in flight.
    AllowForLargeEntries,
    /// A follower that waits for committed entries makes the leader repeat the commit index.
    RequestCommitIndex,
    /// A node that has lost entries or votes helps no majority until it has caught up.
    DetectLostEntries,
    /// Publishers at every node wait before a majority runs out of disk space.
    LimitByMajority,
    /// A node discards a copy that fills its disk, if the other nodes have all of it.
    DiscardFullCopy,
}

#[cfg(test)]
thread_local! {
    /// The disabled safeguards. A thread-local is enough, because a simulated cluster runs on one thread.
    pub(crate) static DISABLED_SAFEGUARDS: std::cell::RefCell<Vec<Safeguard>> = const { std::cell::RefCell::new(Vec::new()) };
}

impl Safeguard {
    pub(crate) fn is_on(self) -> bool {
        cfg_select! {
            test => !DISABLED_SAFEGUARDS.with_borrow(|off| off.contains(&self)),
            _ => true,
        }
    }
}
