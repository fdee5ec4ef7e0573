//! The other nodes with transient subscribers for a topic.
//!
//! Shared subscriptions avoid nodes that the failure detector suspects, because a message would wait for such a node or be lost
//! with it. Suspicion is only a preference: the node keeps its clients for the grace period, and it is often just slow. It must
//! still get the messages that no other member can take.

use crate::core::cluster::api::ClusterRoutes;
use nightjar_base::IncarnationId;
use std::sync::Arc;

/// [`ClusterRoutes`], with the suspected nodes of each shared subscription listed separately.
pub(crate) struct RemoteRoutes {
    /// The nodes with subscriptions that are not shared.
    pub(crate) non_shared_nodes: Vec<IncarnationId>,
    /// Each shared subscription (`$share/GROUP/FILTER`), with the other nodes to which its members are connected.
    pub(crate) members_by_share: Vec<(Arc<str>, RemoteMembers)>,
}

impl RemoteRoutes {
    pub(crate) fn new(routes: ClusterRoutes, suspected: &[IncarnationId]) -> Self {
        let groups = routes.groups.into_iter().map(|(share, nodes)| (share, RemoteMembers::new(nodes, suspected)));
        Self { non_shared_nodes: routes.plain, members_by_share: groups.collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.non_shared_nodes.is_empty() && self.members_by_share.is_empty()
    }
}

/// The other nodes with transient members of one shared subscription. A node is listed about once per member.
#[derive(Default)]
pub(crate) struct RemoteMembers {
    responsive_nodes: Vec<IncarnationId>,
    suspected_nodes: Vec<IncarnationId>,
}

impl RemoteMembers {
    pub(crate) const NONE: &Self = &Self { responsive_nodes: Vec::new(), suspected_nodes: Vec::new() };

    pub(crate) fn new(mut nodes: Vec<IncarnationId>, suspected: &[IncarnationId]) -> Self {
        let suspected = nodes.extract_if(.., |node| suspected.contains(node)).collect();
        Self { responsive_nodes: nodes, suspected_nodes: suspected }
    }

    /// Looks up the other nodes that have members of the shared subscription `share`.
    #[inline]
    pub(crate) fn for_share<'a>(routes: Option<&'a RemoteRoutes>, share: &str) -> &'a Self {
        let group = routes.and_then(|routes| routes.members_by_share.iter().find(|(name, _)| **name == *share));
        group.map_or(Self::NONE, |(_, members)| members)
    }

    /// The nodes that are not suspected of having failed. They share the load with this node's members.
    #[inline]
    pub(crate) fn responsive_nodes(&self) -> &[IncarnationId] {
        &self.responsive_nodes
    }

    pub(crate) fn suspected_nodes(&self) -> &[IncarnationId] {
        &self.suspected_nodes
    }

    /// The nodes that may get a message that no member on this node can take. Nodes that are suspected of having failed
    /// are returned only if no node is responsive.
    pub(crate) fn candidate_nodes(&self) -> &[IncarnationId] {
        if self.responsive_nodes.is_empty() { &self.suspected_nodes } else { &self.responsive_nodes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.candidate_nodes().is_empty()
    }
}
