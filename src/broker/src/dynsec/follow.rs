//! What a change does to those who are connected, and to those who are away.
//!
//! A connection ends if its user, or a role or group of the user, has changed: devices rely on that, since one that was refused
//! a SUBSCRIBE tries again when it reconnects. All other rights hold at once.
//!
//! A change that concerns few sessions is followed as a part of being applied. For many the log cannot wait: a task does it.

use crate::dynsec::{removed, requests};
use crate::outbound::client::CloseReason;
use crate::outbound::subscriber::Subscriber;
use crate::users::SHARD;
use crate::{Broker, rights, routes};
use nightjar_base::ShardId;
use nightjar_dynsec::Concerned;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// So many sessions are seen to while the log waits.
const MAX_AT_ONCE: usize = 256;
/// Up to so many users are looked up one by one; for more it is quicker to look at every session.
const MAX_LISTED: usize = 10_000;
/// Sessions that are looked at before others have their turn.
const AT_A_TIME: usize = 64;
/// How often to look for users whose end has come.
const PERIOD: Duration = Duration::from_millis(200);

/// The task that sees to those whom large changes concern, and to what time brings about.
pub(crate) async fn run(broker: Arc<Broker>) {
    let (backlog, directory) = (&broker.dynsec.backlog, &broker.dynsec.directory);
    let (mut before, mut removal, mut has_warned) = (backlog.since, None, false);
    loop {
        match directory.has_been_on() {
            true => drop(task::timeout(PERIOD, backlog.changed.notified()).await),
            false => backlog.changed.notified().await,
        }
        let now = broker.clock.now();
        let mut concerned = Concerned::by_time(&directory.read(), std::mem::replace(&mut before, now), now);
        let count = {
            let (waiting, count) = &mut *backlog.pending.lock();
            concerned.merge(std::mem::take(waiting));
            *count
        };
        if !concerned.is_empty() {
            in_turns(&broker, &concerned).await;
        }
        backlog.applied.send_replace(count);
        removed::see_to_removed(&broker, &mut removal);
        let note = requests::why_nobody_logs_in(&broker);
        if let (Some(note), false) = (note, std::mem::replace(&mut has_warned, note.is_some())) {
            tracing::warn!("{note}");
        }
    }
}

/// Gives those whom a change concerns at this node their new rights, now or soon.
pub(super) fn change(broker: &Broker, concerned: Concerned) {
    match few_concerned(broker, &concerned) {
        Some(few) => {
            if few.iter().filter(|subscriber| hold_to_roles(broker, subscriber, &concerned)).count() > 0 {
                rights::invalidate_decisions(broker);
            }
        }
        None => broker.dynsec.backlog.add(concerned),
    }
    // The routes of publishers that are not concerned may lack the check of rights.
    broker.routes.invalidate();
    broker.dynsec.backlog.changed.notify_one();
}

/// A snapshot of another node has replaced a shard. Its sessions may have other owners and logins now.
pub(crate) fn shard_replaced(broker: &Broker, shard: ShardId) {
    let all: Vec<_> = broker.routes.in_shard(shard).values().cloned().collect();
    all.iter().for_each(|subscriber| rights::on_login(broker, subscriber, false));
    if shard == SHARD && broker.dynsec.directory.has_been_on() {
        change(broker, Concerned::everyone());
    }
}

/// The sessions that a change may concern, if they are few.
fn few_concerned(broker: &Broker, concerned: &Concerned) -> Option<Vec<Arc<Subscriber>>> {
    let users = concerned.users(&broker.dynsec.directory.read(), MAX_AT_ONCE);
    let Some(users) = users else {
        let stored = broker.routes.persistent_count();
        return (stored + broker.registry.connected() <= MAX_AT_ONCE).then(|| routes::all_subscribers(broker));
    };
    let few = broker.dynsec.owners.sessions_of(&users, MAX_AT_ONCE + 1);
    (few.len() <= MAX_AT_ONCE).then_some(few)
}

async fn in_turns(broker: &Broker, concerned: &Concerned) {
    let users = concerned.users(&broker.dynsec.directory.read(), MAX_LISTED);
    let subscribers = match users {
        Some(users) => broker.dynsec.owners.sessions_of(&users, usize::MAX),
        None => routes::all_subscribers(broker),
    };
    for some in subscribers.chunks(AT_A_TIME) {
        for subscriber in some {
            hold_to_roles(broker, subscriber, concerned);
        }
        task::yield_now().await;
    }
    rights::invalidate_decisions(broker);
}

/// Gives a session the rights of its owner, and ends its connection if that is due. Returns whether it is concerned.
fn hold_to_roles(broker: &Broker, subscriber: &Arc<Subscriber>, concerned: &Concerned) -> bool {
    let (user, client) = (subscriber.user(), subscriber.client().clone());
    let has_changed = concerned.ends(&broker.dynsec.directory.read(), user.as_deref());
    if !has_changed && !concerned.renews(user.as_deref()) {
        return false;
    }
    // Operators have no user name either, and a bridge of our own goes on with its new rights.
    let is_ours = |method| matches!(method, "admin" | "bridge");
    if let Some(client) = client.filter(|client| has_changed && !is_ours(client.info.identity.method)) {
        broker.dynsec.close_after_response(&client, CloseReason::RightsChanged);
    }
    rights::enforce_access(broker, subscriber);
    true
}
