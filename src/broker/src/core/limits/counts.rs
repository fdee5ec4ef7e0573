//! Node-wide connection counts, which enforce the connection limits. Each listener also has its own counts.

use crate::core::limits::Limits;
use crate::core::limits::quotas::{QuotaExceeded, QuotaLimits, QuotaTable, UserQuota};
use nightjar_auth::Identity;
use nightjar_platform::clock::Clock;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// The number of connections by address and by user, and of half-open connections.
#[derive(Default)]
pub(crate) struct ConnectionCounts {
    pub(crate) by_address: Arc<QuotaTable<IpAddr>>,
    by_user: Arc<QuotaTable<Arc<str>>>,
    /// Sockets whose CONNECT has not been accepted yet.
    pub(crate) half_open_connections: AtomicUsize,
    /// Half-open connections that wait only because the disk is full.
    pub(crate) waiting_for_disk: AtomicUsize,
}

impl ConnectionCounts {
    /// Counts a connection against its user's quota, if there is one. If `replaces` is set, the connection takes over
    /// another connection, and may exceed the limit.
    pub(crate) fn acquire_user_quota(
        &self,
        identity: &Identity,
        limits: &Limits,
        connections: usize,
        replaces: bool,
        clock: &Clock,
    ) -> Result<UserQuota, QuotaExceeded> {
        let quota_limits =
            QuotaLimits { max_connections: connections, connection_rate: 0, publish_rate: limits.user_publish_rate };
        let Some(user) = identity.owner().filter(|_| !quota_limits.is_unlimited()) else { return Ok(None) };
        self.by_user.add_connection(Arc::clone(user), &quota_limits, replaces, clock.tick()).map(Some)
    }

    /// Counts a client that connected before user quotas were enabled. It is never rejected.
    pub(crate) fn count_existing_connection(&self, identity: &Identity, limits: &Limits, clock: &Clock) -> UserQuota {
        self.acquire_user_quota(identity, limits, usize::MAX, false, clock).ok().flatten()
    }
}
