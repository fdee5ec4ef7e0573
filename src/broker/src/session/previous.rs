//! Cleans up after a session's previous connection.

use crate::session::wills;
use crate::{Broker, groups};
use nightjar_base::{SessionId, ShardId};
use nightjar_shard::Session;
use nightjar_shard::internal::Op;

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
    broker.undeliverable_entries.wait_until_removed((shard, session)).await;
    if !resumes {
        groups::redistribute_queue(broker, shard, session, true).await;
    }
    let now = broker.clock.now();
    let is_pending =
        |session: &Session| session.owes_will(resumes, broker.trusted_time.now_for_expiry(session.will_due(), now));
    wills::publish_pending_will(broker, (shard, session), is_pending, ops, &mut None).await
}
