//! Safeguards that the simulation switches off, to show that its checks miss them. In the program all are on, always.

/// A rule without which a cluster breaks its word while a fault lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Safeguard {
    /// A node that lacks what was committed a while ago, or installs a snapshot, has no lease.
    LeaseForFollowers,
    /// Of two nodes that miss each other one has no lease.
    SetAside,
    /// Nothing is forwarded from a process that was fenced.
    FenceForwarded,
    /// A node that lags is told of a fence ahead of newer messages.
    AnnounceFences,
    /// A client keeps its session until its live messages have reached the other nodes.
    WaitForForwarded,
    /// A change of routes that has timed out is proposed again before the next one.
    RepeatRoutes,
    /// An operation for the control group that has timed out has more time when it is repeated.
    WaitLongerForControl,
    /// The log behind a snapshot stays until the follower has caught up.
    KeepLog,
    /// A leader takes the second step of a change of voters that another one began.
    FinishJoint,
    /// The votes of nodes that stay away move to others.
    MoveVotes,
    /// A node gets a vote when it has the log.
    CatchUpBeforeVoting,
    /// Time-outs follow from what a sync takes, and a leader is confirmed without the disk.
    FollowDisks,
    /// A node that is short of memory or disk leaves its clients to those with more room.
    LeaveToRoomier,
    /// A node whose submissions are stuck does without its lease.
    GiveUpWhenStalled,
    /// So does one whose checkpoints hold publishers back, while those of another node do not.
    GiveUpWhenCheckpointsLag,
    /// The other voters replace a leader whose entries do not get through.
    ReplaceSlowLeader,
    /// They also replace one that their proposals do not reach.
    ReplaceAwaitedLeader,
    /// And one whose round trips to most of them are too long for leases.
    ReplaceDistantLeader,
    /// A health report that a newer one has overtaken does not count.
    IgnoreOldReports,
    /// Some heartbeats are as large as a packet can be.
    PadHeartbeats,
    /// The votes of a node whose disk hangs move to others.
    MoveVotesOfHanging,
    /// A clock that is far behind what the cluster has recorded does not decide the time.
    RecordedTime,
    /// Nothing expires by the clock of the only voter, while no other node has started.
    DistrustLoneClock,
    /// A group whose voters mostly have disks that hang counts as one without a leader.
    NoticeHangingMajority,
    /// Nodes have more time while a large entry is on its way.
    AllowForLargeEntries,
    /// A snapshot that a follower does not need is answered when the log that has its entries is on the disk.
    SyncLogForSnapshot,
    /// A follower that waits for committed entries makes the leader repeat the commit index.
    RequestCommitIndex,
}

#[cfg(test)]
thread_local! {
    /// A simulated cluster runs on one thread.
    pub(crate) static SWITCHED_OFF: std::cell::RefCell<Vec<Safeguard>> = const { std::cell::RefCell::new(Vec::new()) };
}

impl Safeguard {
    pub(crate) fn is_on(self) -> bool {
        #[cfg(test)]
        if SWITCHED_OFF.with_borrow(|off| off.contains(&self)) {
            return false;
        }
        true
    }
}
