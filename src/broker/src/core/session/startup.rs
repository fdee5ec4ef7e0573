//! Recovers from a crash, a shutdown or an upgrade before the broker accepts clients.

use crate::Broker;
use crate::core::commit::submit_housekeeping;
use crate::core::groups;
use crate::core::session::expiry::MAX_EXPIRY_SCAN_ENTRIES;
use crate::core::session::stored;
use nightjar_base::{SessionId, ShardId};
use nightjar_policy::is_bridge;
use nightjar_shard::{MIGRATION_NOTICE, OLDEST_SERVED_PROTOCOL, Op, STANDALONE, Session};

/// Migrates older data, and detaches the sessions of connections that no longer exist, so that their wills become due.
/// Also releases the shared-subscription messages of those sessions to other members, and applies the current limits to
/// the queues.
pub(crate) async fn recover_sessions(broker: &Broker) {
    if broker.cluster.is_standalone() {
        let is_old = broker.store.active_protocol() < OLDEST_SERVED_PROTOCOL;
        // Later operations follow these in the journal, so startup need not wait for them.
        broker.store.activate_protocol(OLDEST_SERVED_PROTOCOL);
        if is_old {
            tracing::info!("{MIGRATION_NOTICE}");
        }
    }
    let mut last = None;
    for shard in broker.shard_ids() {
        let now = broker.clock.now();
        let detach = |session: &Session| {
            let sent = stored::first_certainly_unsent(broker, session);
            let (session, epoch) = (session.id(), session.epoch());
            (shard, Op::Detach { session, epoch, expiry: None, discard_will: false, first_unsent: sent, now })
        };
        // In a cluster, other attached sessions may have live connections on other nodes.
        let attached = |session: &&Session| session.attached() && session.incarnation() == STANDALONE;
        let mut ops: Vec<_> = {
            let store = broker.store.lock(shard);
            let mut ops: Vec<_> = store.sessions_where(attached).map(detach).collect();
            if store.groups().any(|(_, queue)| queue.held().any(|(_, holder)| holder.incarnation == STANDALONE)) {
                ops.push((shard, Op::DetachIncarnation { incarnation: STANDALONE, now }));
            }
            ops
        };
        if !ops.is_empty() {
            last = Some(broker.store.submit(&mut ops, None));
        }
    }
    if let Some(position) = last {
        #[expect(clippy::disallowed_methods, reason = "it acknowledges nothing, and only keeps clients waiting")]
        broker.store.wait(position).await;
    }
    if broker.cluster.is_standalone() {
        for shard in broker.shard_ids() {
            upgrade_old_queues(broker, shard).await;
            drop_expired_messages(broker, shard).await;
        }
    }
}

/// Updates the queues of a shard that an older version has written.
async fn upgrade_old_queues(broker: &Broker, shard: ShardId) {
    stored::update_queue_limits(broker, shard);
    let window = broker.limits.load().max_inflight;
    let (ops, shared): (Vec<_>, Vec<SessionId>) = {
        let store = broker.store.lock(shard);
        // An older release did not record which messages were in flight.
        let lacks_window = |session: &&Session| {
            session.in_flight_end() == 0
                && session.first_unsent() > session.first_unfinished()
                && session.queued() > 0
                && session.waiting().0 == session.queued()
        };
        let set_window = |session: &Session| {
            (shard, Op::SetWindow { client_id: session.client_id().clone(), epoch: session.epoch(), window })
        };
        let shared = store.sessions_where(|session| session.may_have_shared()).map(Session::id).collect();
        (store.sessions_where(lacks_window).map(set_window).collect(), shared)
    };
    if !ops.is_empty() {
        submit_housekeeping(broker, ops).await;
    }
    for session in shared {
        groups::redistribute_queue(broker, shard, session, false).await;
    }
}

/// Drops the queued messages that expired while the broker was down. Otherwise a client that connects before the first
/// expiry tick would get the expired QoS 2 messages that may have been sent to it.
async fn drop_expired_messages(broker: &Broker, shard: ShardId) {
    let now = broker.trusted_time.bounds().earliest;
    let may_have_expired =
        |session: &&Session| session.may_have_expired_messages(now) && !is_bridge(session.client_id());
    let queues: Vec<_> = broker
        .store
        .lock(shard)
        .sessions_where(may_have_expired)
        .map(|session| (session.id(), session.queued()))
        .collect();
    let mut queues = queues.into_iter().peekable();
    while queues.peek().is_some() {
        let mut ops = Vec::new();
        let mut entries = 0;
        while let Some((session, queued)) = queues.next_if(|_| entries < MAX_EXPIRY_SCAN_ENTRIES) {
            ops.push((shard, Op::DropExpired { session, now }));
            entries += queued;
        }
        submit_housekeeping(broker, ops).await;
    }
}
