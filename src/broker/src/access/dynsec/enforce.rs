//! Applies changes of users, groups and roles to connected and offline sessions.
//!
//! A connection is closed if its user, or a role or group of that user, has changed. Devices rely on this, because they
//! retry a refused SUBSCRIBE only when they reconnect. All other rights take effect immediately.
//!
//! A change that affects few sessions is enforced while its log entry is applied. A background task enforces larger
//! changes, so that they do not stall the log.

use crate::Broker;
use crate::access::dynsec::{removed, requests};
use crate::access::rights;
use crate::access::users::USERS_SHARD;
use crate::core::outbound::client::CloseReason;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::routes;
use nightjar_base::ShardId;
use nightjar_dynsec::Concerned;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of sessions that are updated while a log entry is applied.
const MAX_INLINE_SESSIONS: usize = 256;
/// The maximum number of affected users whose sessions are looked up individually. For more users, scanning all
/// sessions is faster.
const MAX_USER_LOOKUPS: usize = 10_000;
/// The number of sessions that are updated before the task yields.
const SESSIONS_PER_YIELD: usize = 64;
/// How often to check for expired users.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The background task that enforces changes that affect many sessions. It also enforces the expiry of users.
pub(crate) async fn run(broker: Arc<Broker>) {
    let (backlog, directory) = (&broker.dynsec.change_backlog, &broker.dynsec.directory);
    let mut last_check = backlog.started_at;
    let mut removal = None;
    let mut has_warned = false;
    loop {
        match directory.has_been_on() {
            true => drop(task::timeout(EXPIRY_CHECK_INTERVAL, backlog.on_change_added.notified()).await),
            false => backlog.on_change_added.notified().await,
        }
        let now = broker.clock.now();
        let mut affected = Concerned::by_time(&directory.read(), std::mem::replace(&mut last_check, now), now);
        let count = {
            let (pending, count) = &mut *backlog.affected_users_and_count.lock();
            affected.merge(std::mem::take(pending));
            *count
        };
        if !affected.is_empty() {
            enforce_in_batches(&broker, &affected).await;
        }
        backlog.applied_change_count.send_replace(count);
        removed::start_session_cleanup(&broker, &mut removal);
        let note = requests::password_login_warning(&broker);
        if let (Some(note), false) = (note, std::mem::replace(&mut has_warned, note.is_some())) {
            tracing::warn!("{note}");
        }
    }
}

/// Updates the rights of the affected sessions on this node, immediately or in the background.
pub(super) fn enforce_user_change(broker: &Broker, affected: Concerned) {
    match affected_sessions_if_few(broker, &affected) {
        Some(sessions) => {
            if sessions.iter().filter(|subscriber| enforce_on_session(broker, subscriber, &affected)).count() > 0 {
                rights::invalidate_routes_and_scans(broker);
            }
        }
        None => broker.dynsec.change_backlog.add(affected),
    }
    // The cached routes of unaffected publishers may have been built without checking the subscribers' rights.
    broker.routes.invalidate();
    broker.dynsec.change_backlog.on_change_added.notify_one();
}

/// Updates rights after a snapshot has replaced a shard, whose sessions may then have other owners and logins.
pub(crate) fn on_shard_replaced(broker: &Broker, shard: ShardId) {
    let all: Vec<_> = broker.routes.lock_shard_subscribers(shard).values().cloned().collect();
    all.iter().for_each(|subscriber| rights::on_login(broker, subscriber, false));
    if shard == USERS_SHARD && broker.dynsec.directory.has_been_on() {
        enforce_user_change(broker, Concerned::everyone());
    }
}

/// The sessions that a change may affect, or `None` if there are too many to update inline.
fn affected_sessions_if_few(broker: &Broker, affected: &Concerned) -> Option<Vec<Arc<Subscriber>>> {
    let users = affected.users(&broker.dynsec.directory.read(), MAX_INLINE_SESSIONS);
    let Some(users) = users else {
        let stored = broker.routes.persistent_subscriber_count();
        return (stored + broker.registry.connection_count() <= MAX_INLINE_SESSIONS)
            .then(|| routes::all_subscribers(broker));
    };
    let sessions = broker.dynsec.sessions_by_owner.sessions_of(&users, MAX_INLINE_SESSIONS + 1);
    (sessions.len() <= MAX_INLINE_SESSIONS).then_some(sessions)
}

async fn enforce_in_batches(broker: &Broker, affected: &Concerned) {
    let users = affected.users(&broker.dynsec.directory.read(), MAX_USER_LOOKUPS);
    let subscribers = match users {
        Some(users) => broker.dynsec.sessions_by_owner.sessions_of(&users, usize::MAX),
        None => routes::all_subscribers(broker),
    };
    for batch in subscribers.chunks(SESSIONS_PER_YIELD) {
        for subscriber in batch {
            enforce_on_session(broker, subscriber, affected);
        }
        task::yield_now().await;
    }
    rights::invalidate_routes_and_scans(broker);
}

/// Updates a session's rights, and closes its connection if necessary. Returns whether the change affects the session.
fn enforce_on_session(broker: &Broker, subscriber: &Arc<Subscriber>, affected: &Concerned) -> bool {
    let user = subscriber.user();
    let client = subscriber.client().clone();
    let has_changed = affected.ends(&broker.dynsec.directory.read(), user.as_deref());
    if !has_changed && !affected.renews(user.as_deref()) {
        return false;
    }
    // Operators have no user name, but are not anonymous clients. This broker's bridges continue with their new rights.
    let is_internal = |method| matches!(method, "admin" | "bridge");
    if let Some(client) = client.filter(|client| has_changed && !is_internal(client.info.identity.method)) {
        broker.dynsec.close_after_response(&client, CloseReason::RightsChanged);
    }
    rights::apply_edited_rights(broker, subscriber);
    true
}
