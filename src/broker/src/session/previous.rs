//! What an earlier connection has left behind in its session.

use crate::session::wills;
use crate::session::wills::DueWill;
use crate::{Broker, groups};
use nightjar_base::{SessionId, ShardId};
use nightjar_shard::Op;
use std::sync::Arc;

/// Finishes what an earlier connection left behind, before its session is resumed or ended. Publishes its will if
/// that is due, or if the session ends now [MQTT-3.1.3-9]. Gives the messages of shared subscriptions in the queue
/// of an ending session to other members.
pub(crate) async fn finish(
    broker: &Broker,
    shard: ShardId,
    session: SessionId,
    resumes: bool,
    ops: &mut Vec<(ShardId, Op)>,
) {
    if !resumes {
        groups::redistribute_queue(broker, shard, session, true).await;
    }
    let now = broker.clock.now();
    let due = {
        let store = broker.store.lock(shard);
        let fires = |session: &&nightjar_shard::Session| {
            !session.attached() && session.owes_will(resumes, broker.time.now_for(session.will_due(), now))
        };
        let session = store.session(session).filter(fires);
        session.and_then(|session| {
            let message = Arc::clone(&session.will()?.message);
            let (epoch, due, client_id) = (session.epoch(), session.will_due()?, Arc::clone(session.client_id()));
            let (session, user) = (session.id(), session.user().cloned());
            Some(DueWill { shard, session, epoch, due, client_id, user, message })
        })
    };
    if let Some(due) = due {
        wills::publish_due(broker, &due, ops, now, &mut None).await;
        ops.push((shard, Op::WillDone { session, epoch: due.epoch }));
    }
}
