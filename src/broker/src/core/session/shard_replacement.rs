//! Maintains sessions and routes while a snapshot replaces a shard on a node that has fallen too far behind.
//!
//! ```text
//! disconnect clients, keep routes ─► clear and refill the shard ─► add new routes ─► remove stale routes
//! ```
//! A message that is routed in between still reaches every session that had subscribed before.

use crate::Broker;
use crate::core::routes;
use crate::core::session::stored;
use nightjar_base::{SessionId, ShardId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The sessions of a shard with their filters.
type SessionFilters = Vec<(SessionId, Vec<Arc<str>>)>;

/// The shards that a snapshot is currently replacing, each with the sessions that it had before.
#[derive(Default)]
pub(crate) struct ReplacedShards(Mutex<BTreeMap<ShardId, SessionFilters>>);

impl ReplacedShards {
    /// Whether a snapshot is replacing this shard, so that its sessions may be temporarily missing from the store.
    pub(crate) fn contains(&self, shard: ShardId) -> bool {
        self.0.lock().contains_key(&shard)
    }
}

/// Disconnects the clients whose sessions are in this shard, and keeps the routes to those sessions.
pub(crate) fn begin_shard_replacement(broker: &Broker, shard: ShardId) {
    let mut sessions: SessionFilters = {
        let store = broker.store.lock(shard);
        let filters =
            |session: &nightjar_shard::Session| session.subscriptions().map(|(filter, _)| filter.clone()).collect();
        store.sessions().map(|session| (session.id(), filters(session))).collect()
    };
    for (session, filters) in &mut sessions {
        let Some(subscriber) = broker.routes.subscriber(shard, *session) else { continue };
        // The connection's newest subscriptions may not be in the store yet.
        filters.extend(subscriber.filters().keys().cloned());
        if let Some(client) = &*subscriber.client() {
            client.fence_and_close();
        }
    }
    broker.replaced_shards.0.lock().insert(shard, sessions);
}

/// An injected fault that the simulation must detect: removes a shard's routes as soon as a snapshot has emptied the
/// shard.
#[cfg(feature = "simulation")]
pub(crate) fn drop_routes_too_early(broker: &Broker) {
    let shards: Vec<ShardId> = broker.replaced_shards.0.lock().keys().copied().collect();
    for shard in shards.into_iter().filter(|shard| broker.store.lock(*shard).applied() == 0) {
        end_shard_replacement(broker, shard);
    }
}

/// Adds the routes of the snapshot's sessions, and removes stale routes.
pub(crate) fn end_shard_replacement(broker: &Broker, shard: ShardId) {
    stored::load_subscribers_and_routes(broker, shard);
    let sessions = broker.replaced_shards.0.lock().remove(&shard).unwrap_or_default();
    for (session, mut filters) in sessions {
        let exists = {
            let store = broker.store.lock(shard);
            let current = store.session(session);
            filters.retain(|filter| current.is_none_or(|session| session.subscription(filter).is_none()));
            current.is_some()
        };
        if !exists {
            routes::remove_subscriber(broker, shard, session, &filters);
        } else if let Some(subscriber) = broker.routes.subscriber(shard, session) {
            filters.iter().for_each(|filter| routes::remove(broker, &subscriber, filter));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::core::publish;
    use crate::core::session::expiry::tests::{connect_and_disconnect, new_test_broker};
    use nightjar_mqtt::SubscriptionOptions;
    use nightjar_shard::{Op, Subscription};
    use std::time::Duration;

    #[test]
    fn routes_survive_until_the_snapshot_is_installed() {
        let directory = tempfile::tempdir().unwrap();
        let shard = ShardId(0);
        let (broker, clock) = new_test_broker(directory.path());
        connect_and_disconnect(&broker, "away", 600);
        let session = broker.store.lock(shard).session_id_by_client("away").unwrap();
        let subscriptions =
            vec![Subscription { filter: "t".into(), options: SubscriptionOptions::default(), replay: false }];
        let subscribe = Op::Subscribe { session, subscriptions, now: clock.now() };
        let position = broker.store.submit(&mut vec![(shard, subscribe)], None);
        assert!(broker.store.wait_blocking(position, Duration::from_secs(30)));
        stored::load_subscribers_and_routes(&broker, shard);
        let receivers = || publish::find_route(&broker, "t", 0).recipients().receivers.len();

        for (is_in_snapshot, expected) in [(true, 1), (false, 0)] {
            begin_shard_replacement(&broker, shard);
            if !is_in_snapshot {
                broker.store.lock(shard).clear();
            }
            assert_eq!(receivers(), 1, "a message that is routed now must reach it");
            end_shard_replacement(&broker, shard);
            assert_eq!(receivers(), expected);
        }
        broker.store.clone().stop();
    }
}
