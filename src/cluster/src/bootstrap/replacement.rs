//! Decides whether a new node automatically replaces the lost member that had the same address.

use crate::control_group::ControlClient;
use crate::health::timeouts::REQUEST_TIMEOUT;
use nightjar_base::{NodeId, Tick, Wall, millis};
use nightjar_control::Node;
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use std::time::Duration;

/// Returns the member at `address` if it has been down for `delay` and every group has a majority without it.
pub(super) async fn find_lost_member(
    clock: &Clock,
    control: &ControlClient,
    delay: Duration,
    address: &str,
) -> Option<NodeId> {
    let now = clock.now();
    let uptime = clock.tick();
    let is_lost = |node: &&Node| **node.address() == *address && has_been_down_for(node, delay, now, uptime);
    let id = control.state().members().find(is_lost)?.id();
    // The member may still return, for example if its disk is only unmounted, but a replacement makes its data
    // unusable. So require that every shard has a majority without that member.
    let has_majorities = task::timeout(REQUEST_TIMEOUT, control.barriers.read_barrier_all()).await == Ok(true);
    has_majorities.then_some(id)
}

/// Whether `node` has been down for at least `delay`. Only the `uptime` of this process counts, so the delay starts
/// again after all nodes were shut down.
fn has_been_down_for(node: &Node, delay: Duration, now: Wall, uptime: Tick) -> bool {
    node.incarnation().is_none() && now.0.saturating_sub(node.since().0).min(uptime.0) >= millis(delay)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::{apply_control_op, formed_control};
    use nightjar_base::IncarnationId;
    use nightjar_control::ControlOp;

    #[test]
    fn only_downtime_that_this_process_has_seen_counts() {
        let mut control = formed_control(2);
        apply_control_op(
            &mut control,
            ControlOp::NodeDown { id: NodeId(1), incarnation: IncarnationId(1), now: Wall(5_000) },
        );
        let is_lost = |id, now, uptime| {
            let node = control.node(NodeId(id)).expect("it is a member");
            has_been_down_for(node, Duration::from_secs(10), Wall(now), Tick(uptime))
        };
        assert!(is_lost(1, 15_000, 10_000));
        assert!(!is_lost(1, 14_999, 99_000) && !is_lost(1, 99_000, 9_999) && !is_lost(1, 0, 99_000));
        assert!(!is_lost(2, 99_000, 99_000), "it is up");
    }
}
