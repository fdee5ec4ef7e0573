//! Reads and changes the admin API's replicated key-value table.

use crate::users::USERS_SHARD;
use crate::{Handle, SubscriptionScope};
use nightjar_shard::internal::{Feature, Op, Record, RecordChange};
use std::sync::Arc;

impl Handle {
    /// This node's copy of a record, unless the record has expired.
    #[doc(hidden)]
    #[must_use]
    pub fn record(&self, key: &str) -> Option<Record> {
        let now = self.broker.clock.now();
        self.broker
            .store
            .lock(USERS_SHARD)
            .record(key)
            .filter(|record| record.expires.is_none_or(|at| at > now))
            .cloned()
    }

    /// Like [`Self::record`], for all keys that begin with `prefix`, in key order.
    #[doc(hidden)]
    #[must_use]
    pub fn records(&self, prefix: &str) -> Vec<(Arc<str>, Record)> {
        let now = self.broker.clock.now();
        let shard = self.broker.store.lock(USERS_SHARD);
        let current = shard.records(prefix).filter(|(_, record)| record.expires.is_none_or(|at| at > now));
        current.map(|(key, record)| (Arc::clone(key), record.clone())).collect()
    }

    /// Whether a change to the records or the audit log would be committed without waiting for a quorum or for disk space.
    #[doc(hidden)]
    #[must_use]
    pub fn can_store_admin_data(&self) -> bool {
        let cluster = &self.broker.cluster;
        cluster.supports(Feature::AdminData) && cluster.may_acknowledge() && self.broker.store.is_writable()
    }

    /// Applies each group of changes atomically if its conditions hold. Waits until the result is durable and applied
    /// on this node.
    ///
    /// # Errors
    /// If the node has no quorum, or another node runs an older release.
    #[doc(hidden)]
    pub async fn change_records(&self, groups: Vec<Vec<RecordChange>>) -> Result<(), String> {
        let now = self.broker.clock.now();
        super::submit_and_wait(&self.broker, groups.into_iter().map(|changes| Op::ChangeRecords { changes, now })).await
    }

    /// Waits until every node with a quorum has the records that this node has.
    #[doc(hidden)]
    pub async fn records_replicated(&self) {
        let scope = SubscriptionScope { session: Some(USERS_SHARD), ..Default::default() };
        self.broker.cluster.subscription_barrier_for(scope).await;
    }
}
