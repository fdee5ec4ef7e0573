//! Decides whether this node may take part in a Raft group, given that it may have lost entries or votes.
//!
//! ```text
//!              a loss is detected           the others tell what it may have lost         its log has all of that
//! Complete ───────────────────────► Unknown ─────────────────────────────────────► Behind ───────────────────────► Complete
//!                                   silent                                         follows, and votes only for such a log
//! ```
//! Only another node can know that this node runs from an older copy of its data. Raft messages are therefore exchanged
//! with a node only after its heartbeat has been checked.

use crate::safeguard::Safeguard;
use nightjar_base::{NodeId, ShardId};
use nightjar_platform::task;
use nightjar_store::{EntryId, ProgressMark};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;

/// How long a request waits for the first heartbeat of a node.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether this node's log of a group has everything that the node has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Complete,
    /// The node may have lost anything.
    Unknown,
    /// Whatever the node has lost is in a log that ends with this entry.
    Behind(EntryId),
}

#[derive(Debug, Default)]
struct TrustState {
    /// This node's progress at its start, and the nodes that remembered no more. `None` if no check is needed.
    checked: Option<(ProgressMark, BTreeSet<NodeId>)>,
    /// During a repair, the groups for which it is known what was lost.
    repair: Option<BTreeMap<ShardId, Standing>>,
    /// The highest progress that another node has remembered of this one.
    remembered: ProgressMark,
    /// Whether this node is silent in all groups, in order to find out whether they work without it.
    is_withdrawn: bool,
}

impl TrustState {
    fn has_checked(&self, peer: NodeId) -> bool {
        self.checked.as_ref().is_none_or(|(_, checked)| checked.contains(&peer))
    }
}

/// This node's standing in all groups. The default trusts the node's data without a check.
#[derive(Debug, Default)]
pub(crate) struct LogTrust(watch::Sender<TrustState>);

impl LogTrust {
    /// For a node that restarts with this progress.
    pub(crate) fn after_restart(progress: ProgressMark, is_incomplete: bool) -> Self {
        let is_on = Safeguard::DetectLostEntries.is_on();
        let repair = (is_on && is_incomplete).then(BTreeMap::new);
        let checked = (is_on && !is_incomplete).then(|| (progress, BTreeSet::new()));
        Self(watch::Sender::new(TrustState { checked, repair, ..TrustState::default() }))
    }

    /// Compares this node's `progress` with what `peer` remembers of it. Returns whether that has revealed a loss.
    pub(crate) fn check(&self, peer: NodeId, remembered: ProgressMark, progress: ProgressMark) -> bool {
        let mut is_lost = false;
        self.0.send_if_modified(|state| {
            state.remembered = state.remembered.max(remembered);
            // The peer has heard nothing from this process before its first check. Catching up from another node in
            // the meantime must not hide the loss.
            let first =
                state.checked.as_mut().and_then(|(at_start, checked)| checked.insert(peer).then_some(*at_start));
            is_lost = remembered > first.unwrap_or(progress)
                && state.repair.is_none()
                && Safeguard::DetectLostEntries.is_on();
            if is_lost {
                (state.checked, state.repair) = (None, Some(BTreeMap::new()));
            }
            first.is_some() || is_lost
        });
        is_lost
    }

    /// Whether this node may report its progress to `peer`.
    pub(crate) fn may_report_to(&self, peer: NodeId) -> bool {
        let state = self.0.borrow();
        state.repair.is_none() && state.has_checked(peer)
    }

    pub(crate) fn has_checked(&self, peer: NodeId) -> bool {
        self.0.borrow().has_checked(peer)
    }

    /// Waits briefly for the first heartbeat of `peer`, and returns whether it has arrived.
    pub(crate) async fn wait_until_checked(&self, peer: NodeId) -> bool {
        let mut state = self.0.subscribe();
        let checked = async { state.wait_for(|state| state.has_checked(peer)).await.is_ok() };
        self.has_checked(peer) || task::timeout(FIRST_HEARTBEAT_TIMEOUT, checked).await == Ok(true)
    }

    pub(crate) fn standing(&self, group: ShardId) -> Standing {
        let state = self.0.borrow();
        match &state.repair {
            _ if state.is_withdrawn => Standing::Unknown,
            Some(groups) => groups.get(&group).copied().unwrap_or(Standing::Unknown),
            None => Standing::Complete,
        }
    }

    pub(crate) fn set_standing(&self, group: ShardId, standing: Standing) {
        self.0.send_modify(|state| state.repair.iter_mut().for_each(|groups| groups.extend([(group, standing)])));
    }

    pub(crate) fn is_in_repair(&self) -> bool {
        self.0.borrow().repair.is_some()
    }

    /// The highest progress that another node has remembered of this one.
    pub(crate) fn remembered(&self) -> ProgressMark {
        self.0.borrow().remembered
    }

    pub(crate) fn end_repair(&self) {
        self.0.send_modify(|state| state.repair = None);
    }

    pub(crate) fn set_withdrawn(&self, is_withdrawn: bool) {
        self.0.send_modify(|state| state.is_withdrawn = is_withdrawn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: ShardId = ShardId(0);

    #[test]
    fn the_first_heartbeat_is_compared_with_the_progress_at_the_start() {
        let trust = LogTrust::after_restart(ProgressMark(10), false);
        assert!(!trust.may_report_to(NodeId(1)));
        assert!(!trust.check(NodeId(1), ProgressMark(10), ProgressMark(10)));
        assert!(!trust.check(NodeId(1), ProgressMark(20), ProgressMark(20)));
        assert!(trust.may_report_to(NodeId(1)) && !trust.has_checked(NodeId(2)));
        assert_eq!(trust.standing(GROUP), Standing::Complete);

        assert!(trust.check(NodeId(2), ProgressMark(11), ProgressMark(20)));
        assert!(!trust.may_report_to(NodeId(1)));
        assert_eq!(trust.standing(GROUP), Standing::Unknown);
    }

    #[test]
    fn a_process_that_resumes_from_an_older_state_is_detected() {
        let trust = LogTrust::default();
        assert!(!trust.check(NodeId(1), ProgressMark(5), ProgressMark(5)));
        assert!(trust.check(NodeId(1), ProgressMark(9), ProgressMark(5)) && trust.is_in_repair());
    }
}
