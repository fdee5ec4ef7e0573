//! The other nodes with transient subscribers for a topic.
//!
//! Shared subscriptions avoid nodes that the failure detector suspects, because a message would wait for such a node or be lost
//! with it. Suspicion is only a preference: the node keeps its clients for the grace period, and it is often just slow. It must
//! still get the messages that no other member can take.

use crate::cluster::api::ClusterRoutes;
use nightjar_base::IncarnationId;
use std::sync::Arc;

/// [`ClusterRoutes`], with the suspected nodes of each shared subscription listed separately.
pub(crate) struct RemoteRoutes {
    /// The nodes with subscriptions that are not shared.
    pub(crate) non_shared: Vec<IncarnationId>,
    /// The nodes of each `$share/GROUP/FILTER`.
    pub(crate) groups: Vec<(Arc<str>, RemoteMembers)>,
}

impl RemoteRoutes {
    pub(crate) fn new(routes: ClusterRoutes, suspected: &[IncarnationId]) -> Self {
        let groups = routes.groups.into_iter().map(|(share, nodes)| (share, RemoteMembers::new(nodes, suspected)));
        Self { non_shared: routes.plain, groups: groups.collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.non_shared.is_empty() && self.groups.is_empty()
    }
}

/// The other nodes with transient members of one shared subscription. A node is listed about once per member.
#[derive(Default)]
pub(crate) struct RemoteMembers {
    responsive: Vec<IncarnationId>,
    suspected: Vec<IncarnationId>,
}

impl RemoteMembers {
    pub(crate) const NONE: &Self = &Self { responsive: Vec::new(), suspected: Vec::new() };

    pub(crate) fn new(mut nodes: Vec<IncarnationId>, suspected: &[IncarnationId]) -> Self {
        let suspected = nodes.extract_if(.., |node| suspected.contains(node)).collect();
        Self { responsive: nodes, suspected }
    }

    /// The members of `share` in `routes`.
    #[inline]
    pub(crate) fn for_share<'a>(routes: Option<&'a RemoteRoutes>, share: &str) -> &'a Self {
        let group = routes.and_then(|routes| routes.groups.iter().find(|(name, _)| **name == *share));
        group.map_or(Self::NONE, |(_, members)| members)
    }

    /// The nodes that are not suspected of having failed. They share the load with this node's members.
    #[inline]
    pub(crate) fn responsive(&self) -> &[IncarnationId] {
        &self.responsive
    }

    pub(crate) fn suspected(&self) -> &[IncarnationId] {
        &self.suspected
    }

    /// The candidates for a message that no member on this node can take: the responsive nodes, or else the suspected ones.
    pub(crate) fn candidates(&self) -> &[IncarnationId] {
        if self.responsive.is_empty() { &self.suspected } else { &self.responsive }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.candidates().is_empty()
    }
}
