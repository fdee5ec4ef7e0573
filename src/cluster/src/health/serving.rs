//! Decides whether this node serves, delays or redirects its clients. The broker, the cluster status and `/readyz` all
//! use the result.

use crate::health::timeouts::{Timeouts, UNREADY_AFTER_MS};
use crate::health::view::HealthView;
use crate::safeguard::Safeguard;
use nightjar_base::NodeId;
use nightjar_broker::Shortage;
use nightjar_control::Control;

/// How a node treats its clients. A node that regains its lease returns to `Serving` from any state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServingState {
    /// The node has its lease.
    Serving,
    /// The node has just lost its lease, and delays acknowledgements and new connections.
    Waiting,
    /// The node still delays acknowledgements and new connections, and `/readyz` fails.
    Unready,
    /// The node disconnects its clients.
    Redirecting,
}

/// The facts about a lost lease that determine the [`ServingState`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseLoss {
    /// The time since the lease ended; `None` if this process never had one.
    pub(crate) elapsed_ms: Option<u64>,
    /// Whether the control group's leader has denied the last lease request.
    pub(crate) is_denied: bool,
    /// The milliseconds since this process last resumed from a pause. The pause does not use up the grace period,
    /// because the process could not request a lease.
    pub(crate) ms_since_resume: u64,
}

impl LeaseLoss {
    pub(crate) fn serving_state(self, timeouts: Timeouts) -> ServingState {
        match self.elapsed_ms {
            Some(..UNREADY_AFTER_MS) if !self.is_denied => ServingState::Waiting,
            Some(elapsed) if elapsed.min(self.ms_since_resume) < timeouts.redirect_after_ms() => ServingState::Unready,
            _ => ServingState::Redirecting,
        }
    }
}

/// Returns the serving nodes that have more memory or disk space than this one. The result is empty on the node with
/// the most, so that node always accepts clients.
pub(crate) fn nodes_with_more_capacity(view: &HealthView, control: &Control) -> Vec<NodeId> {
    let own = view.node(view.own_id).report.condition.shortage;
    let roomier = view
        .reachable_peer_reports()
        .filter(|(_, report)| !report.condition.lacks_quorum && report.condition.shortage < own);
    let serves = |id: &NodeId| control.node(*id).is_some_and(|node| view.accepts_clients(node));
    roomier.map(|(id, _)| id).filter(|id| serves(id) && Safeguard::LeaveToRoomier.is_on()).collect()
}

/// Whether another node accepts messages without delay, and is no shorter of memory or disk space than this node.
pub(crate) fn another_accepts_publishers(view: &HealthView, control: &Control) -> bool {
    let own = view.node(view.own_id).report.condition.shortage;
    view.reachable_peer_reports().any(|(id, report)| {
        let condition = &report.condition;
        id != view.own_id
            && condition.is_healthy()
            && !condition.blocks_publishers
            && condition.shortage <= own
            && control.node(id).is_some_and(|node| view.accepts_clients(node))
    })
}

/// The reason to redirect clients if this node is short of memory or disk space and other nodes have more.
pub(crate) fn lack_of_room(view: &HealthView, control: &Control) -> Option<&'static str> {
    let why = match view.node(view.own_id).report.condition.shortage {
        Shortage::None => return None,
        Shortage::RetainedTopics | Shortage::Subscriptions => {
            "its memory is near limits.memory_high_watermark, and other nodes have more room"
        }
        Shortage::Messages => "its disk is below limits.disk_low_watermark, and other nodes have more room",
        Shortage::Connections => "its memory is above limits.memory_high_watermark, and other nodes have more room",
    };
    (!nodes_with_more_capacity(view, control).is_empty()).then_some(why)
}

#[cfg(test)]
mod tests {
    use super::ServingState::{Redirecting, Unready, Waiting};
    use super::*;

    fn state_after_loss(elapsed_ms: u64, is_denied: bool, ms_since_resume: u64) -> ServingState {
        let timeouts = Timeouts { grace_period_ms: 15_000, ..Timeouts::default() };
        LeaseLoss { elapsed_ms: Some(elapsed_ms), is_denied, ms_since_resume }.serving_state(timeouts)
    }

    #[test]
    fn clients_stay_for_the_grace_period() {
        let states = [0, 1_499, 1_500, 14_999, 15_000].map(|elapsed| state_after_loss(elapsed, false, u64::MAX));
        assert_eq!(states, [Waiting, Waiting, Unready, Unready, Redirecting]);
        assert_eq!(state_after_loss(0, true, u64::MAX), Unready);
    }

    #[test]
    fn a_pause_does_not_count_as_part_of_the_grace_period() {
        assert_eq!(
            [0, 14_999, 15_000].map(|running| state_after_loss(60_000, false, running)),
            [Unready, Unready, Redirecting]
        );
    }
}
