//! A node that is short of memory or disk leaves its clients to nodes that are less so. So the node with most room always takes
//! clients, and it alone refuses what it has no room for.

use crate::member::Member;
use crate::safeguard::Safeguard;
use nightjar_base::NodeId;
use nightjar_broker::Shortage;
use nightjar_control::Control;

impl Member {
    /// What this node refuses for want of memory or disk.
    pub(crate) fn shortage(&self) -> Shortage {
        self.broker().map_or(Shortage::None, |broker| broker.shortage())
    }

    /// The nodes that serve, and have more room than this one.
    pub(crate) fn roomier_nodes(&self, control: &Control) -> Vec<NodeId> {
        let (own, now) = (self.shortage(), self.clock.tick());
        let has_more_room = |node: &NodeId| {
            self.failure_detector.condition(*node, now).is_some_and(|other| !other.lacks_quorum && other.shortage < own)
        };
        let serving = control.members().filter(|node| node.is_serving() && Safeguard::LeaveToRoomier.is_on());
        serving.map(nightjar_control::Node::id).filter(has_more_room).collect()
    }

    /// Why clients are better off at other nodes, if that is for want of room.
    pub(crate) fn lack_of_room(&self, control: &Control) -> Option<&'static str> {
        let why = match self.shortage() {
            Shortage::None => return None,
            Shortage::RetainedTopics | Shortage::Subscriptions => {
                "its memory is near limits.memory_high_watermark, and other nodes have more room"
            }
            Shortage::Messages => "its disk is below limits.disk_low_watermark, and other nodes have more room",
            Shortage::Connections => "its memory is above limits.memory_high_watermark, and other nodes have more room",
        };
        (!self.roomier_nodes(control).is_empty()).then_some(why)
    }
}
