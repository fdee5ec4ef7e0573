//! Ends the sessions of removed users, including their queues and wills, so that a new user with that name inherits
//! nothing.
//!
//! The sessions may be in other shards than the users. The users' shard therefore keeps a removed name, and refuses its
//! logins, until the shard's leader has ended all its sessions. After a crash, the next leader continues.

use crate::Broker;
use crate::access::former_users;
use crate::access::users::USERS_SHARD;
use crate::core::commit::commit;
use nightjar_base::{SessionId, ShardId};
use nightjar_dynsec::{Command, Id};
use nightjar_platform::task;
use nightjar_policy::is_bridge;
use nightjar_shard::Op;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// The time after which an attempt to end the sessions of removed users is abandoned, and the next one begins.
const CLEANUP_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a request that has removed users checks whether their sessions have ended.
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The name and ID of a removed user.
type RemovedUser = (Arc<str>, Id);

fn removed_users(broker: &Broker) -> Vec<RemovedUser> {
    broker.dynsec.directory.read().removed().cloned().collect()
}

/// Starts ending the sessions of removed users, if this node leads the users' shard and no `attempt` is running.
pub(super) fn start_session_cleanup(broker: &Arc<Broker>, attempt: &mut Option<JoinHandle<()>>) {
    let has_any = broker.dynsec.directory.read().removed().next().is_some();
    let leads = || broker.cluster.leads_shard(USERS_SHARD) && broker.cluster.may_acknowledge();
    if has_any && attempt.as_ref().is_none_or(JoinHandle::is_finished) && leads() {
        let broker = Arc::clone(broker);
        let work = async move { while end_sessions_of_removed(&broker).await {} };
        *attempt = Some(task::spawn(async { drop(task::timeout(CLEANUP_ATTEMPT_TIMEOUT, work).await) }));
    }
}

/// Ends the sessions of all removed users. Returns false if there were no such users, or the attempt failed.
async fn end_sessions_of_removed(broker: &Broker) -> bool {
    let mut removed = removed_users(broker);
    if removed.is_empty() {
        return false;
    }
    // After the barrier, no node accepts these users, and this node knows all their sessions.
    broker.cluster.subscription_barrier(&broker.store).await;
    broker.dynsec.change_backlog.wait_until_applied().await;
    let mut sessions: Vec<_> = removed.iter().map(|user| (user.clone(), stored_sessions_of(broker, &user.0))).collect();
    // Another leader may have finished first, so one of these sessions may belong to a new user with the same name.
    if !broker.cluster.read_barrier(USERS_SHARD).await {
        return false;
    }
    let still_removed = removed_users(broker);
    sessions.retain(|(user, _)| still_removed.binary_search(user).is_ok());
    removed.retain(|user| still_removed.binary_search(user).is_ok());
    let users = removed.iter().map(|(name, _)| Arc::clone(name)).collect();
    let sessions = sessions.into_iter().flat_map(|(_, sessions)| sessions).collect();
    if former_users::end_sessions(broker, &users, sessions).await.is_err()
        || former_users::cancel_delayed_messages(broker, &users, |method| method != "anonymous").await.is_err()
    {
        return false;
    }
    let forget = Op::ChangeUsers { request: 0, commands: vec![Command::ForgetRemoved(removed)] };
    commit(broker, vec![(USERS_SHARD, forget)]).await.is_ok()
}

/// The stored sessions of a user, except those of this broker's bridges, which the configuration owns.
fn stored_sessions_of(broker: &Broker, user: &Arc<str>) -> Vec<(ShardId, SessionId)> {
    let all = broker.dynsec.sessions_by_owner.sessions_in_user_range(Arc::clone(user)..=Arc::clone(user), usize::MAX);
    let stored =
        all.iter().filter(|subscriber| !is_bridge(&subscriber.client_id)).filter_map(|subscriber| subscriber.session);
    let belongs_to_user = |&(shard, id): &(ShardId, SessionId)| {
        broker.store.lock(shard).session(id).is_some_and(|session| session.user() == Some(user))
    };
    stored.filter(belongs_to_user).collect()
}

/// Waits until the sessions of all currently removed users have ended.
pub(super) async fn wait_for_cleanup(broker: &Broker) {
    let all = removed_users(broker);
    while broker.dynsec.directory.read().removed().any(|user| all.binary_search(user).is_ok()) {
        task::sleep(CLEANUP_POLL_INTERVAL).await;
    }
}
