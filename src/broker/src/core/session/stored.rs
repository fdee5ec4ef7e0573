//! Stored sessions: their subscribers and routes, their send positions, and their queue limits.

use crate::Broker;
use crate::core::routes;
use nightjar_base::{SessionId, ShardId};
use nightjar_policy::is_bridge;
use nightjar_shard::{Op, Session};

/// The maximum number of sessions whose limits one operation changes.
const SESSIONS_PER_OP: usize = 10_000;

/// Creates the subscribers and routes of a shard's sessions.
pub(crate) fn load_subscribers_and_routes(broker: &Broker, shard: ShardId) {
    let store = broker.store.lock(shard);
    for session in store.sessions_where(|session| broker.cluster.is_standalone() || is_persistent(session)) {
        let subscriber = routes::add_subscriber(broker, shard, session.id(), session.client_id(), session.user());
        broker.expected_bridges.apply_stored_options(&subscriber, session.bridge_options());
        subscriber.record_first_unsent(first_certainly_unsent(broker, session));
        subscriber.set_remote_incarnation(broker.cluster.remote_incarnation(session));
        for (filter, subscribed) in session.subscriptions() {
            routes::add(broker, &subscriber, filter, subscribed.options);
        }
    }
}

/// The first sequence of a session's queue that was certainly never sent. After a crash, the send position is unknown,
/// because acknowledgements may not have reached the disk. All queued messages then carry DUP, which means that they
/// may have been sent [MQTT-3.3.1-1]. For a bridge, the uncertain range is limited to one further window.
pub(crate) fn first_certainly_unsent(broker: &Broker, session: &nightjar_shard::Session) -> u64 {
    let next = session.next_sequence();
    let sent = match session.attached() {
        false => 0,
        true if is_bridge(session.client_id()) => {
            let window = u64::from(broker.limits.load().max_inflight);
            next.min(session.first_unfinished().max(session.in_flight_end()) + window)
        }
        true => next,
    };
    session.first_unsent().max(sent)
}

/// Applies the current queue limits to all of a shard's sessions except bridges, including offline sessions.
pub(crate) fn update_queue_limits(broker: &Broker, shard: ShardId) {
    let limits = broker.limits.load().queue;
    let has_outdated_limits = |session: &&Session| *session.limits() != limits && !is_bridge(session.client_id());
    let sessions: Vec<SessionId> =
        broker.store.lock(shard).sessions_where(has_outdated_limits).map(Session::id).collect();
    let op = |sessions: &[SessionId]| (shard, Op::SetLimits { sessions: sessions.to_vec(), limits });
    let mut ops: Vec<_> = sessions.chunks(SESSIONS_PER_OP).map(op).collect();
    if !ops.is_empty() {
        broker.store.submit(&mut ops, None);
    }
}

/// Whether a session may outlive its connection. Other sessions are stored only to ensure one connection per client ID
/// in the cluster.
pub(super) fn is_persistent(session: &Session) -> bool {
    session.expiry() > 0 || session.subscription_count() > 0
}
