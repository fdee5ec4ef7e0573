//! Cleans up after a session's previous connection.

use crate::Broker;
use crate::core::groups;
use crate::core::session::wills;
use nightjar_base::{SessionId, ShardId, Wall};
use nightjar_shard::{Op, Reason, Session};

/// The time that decides whether a client's session has expired or can be resumed. A downtime that is not trusted yet
/// protects only the sessions that were offline during it.
pub(crate) fn time_for_resuming(broker: &Broker, client_id: &str) -> Wall {
    let (time, since_startup) = (broker.trusted_time.bounds(), broker.trusted_time.observe_clocks().expired_before());
    let has_left_since = |session: &Session| {
        session.expires().is_some_and(|at| at >= time.steady_since.plus_seconds(session.expiry().into()))
    };
    let is_protected = time.earliest < time.steady_since
        && !broker
            .store
            .lock(broker.store.shard_of(client_id))
            .session_by_client(client_id)
            .is_some_and(has_left_since);
    if is_protected { time.earliest } else { since_startup }
}

/// Reports the expired messages that may have been sent before a downtime. Until the downtime is trusted, they stay in
/// their queue, and a new connection would resend those with QoS 2.
fn report_expired_messages(broker: &Broker, shard: ShardId, id: SessionId) {
    let time = broker.trusted_time.bounds();
    if time.earliest < time.steady_since {
        let now = broker.trusted_time.observe_clocks().expired_before();
        let state = broker.store.lock(shard);
        let Some(session) = state.session(id) else { return };
        for sequence in session.expired_entries(now).filter(|sequence| *sequence < session.first_unsent()) {
            broker.undeliverable_entries.add((shard, id), sequence, Reason::Expired);
        }
    }
}

/// Cleans up after the previous connection, before its session is resumed or ended. Publishes the will if it is due, or
/// if the session ends now [MQTT-3.1.3-9]. Redistributes the shared-subscription messages of an ending session to other
/// members. Returns false if this node cannot currently publish the will.
pub(crate) async fn clean_up_previous_connection(
    broker: &Broker,
    shard: ShardId,
    session: SessionId,
    resumes: bool,
    ops: &mut Vec<(ShardId, Op)>,
) -> bool {
    report_expired_messages(broker, shard, session);
    broker.undeliverable_entries.wait_until_removed((shard, session)).await;
    if !resumes {
        groups::redistribute_queue(broker, shard, session, true).await;
    }
    let now = broker.clock.now();
    let is_pending =
        |session: &Session| session.owes_will(resumes, broker.trusted_time.now_for_expiry(session.will_due(), now));
    wills::publish_pending_will(broker, (shard, session), is_pending, ops, &mut None).await
}
