//! The sessions of removed users end, with their queues and wills: the next user of such a name is somebody else.
//!
//! They are in other shards than the users. So the log keeps the name, and keeps everybody of that name out, until the leader of
//! its shard has ended them all. After a crash the next leader goes on.

use crate::users::SHARD;
use crate::{Broker, groups};
use nightjar_base::{SessionId, ShardId};
use nightjar_dynsec::{Command, Id};
use nightjar_platform::task;
use nightjar_policy::is_bridge;
use nightjar_shard::Op;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// After this time an attempt is given up, and the next one begins.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a request that has removed users looks whether their sessions have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The name and number of a removed user.
type Removed = (Arc<str>, Id);

impl Broker {
    fn removed_users(&self) -> Vec<Removed> {
        self.dynsec.directory.read().removed().cloned().collect()
    }

    /// Begins to end the sessions of removed users, if that is up to this node and no `attempt` is under way.
    pub(super) fn see_to_removed(self: &Arc<Self>, attempt: &mut Option<JoinHandle<()>>) {
        let has_any = self.dynsec.directory.read().removed().next().is_some();
        let leads = || self.cluster.leads(SHARD) && self.cluster.may_acknowledge();
        if has_any && attempt.as_ref().is_none_or(JoinHandle::is_finished) && leads() {
            let broker = Arc::clone(self);
            let work = async move { while broker.end_sessions_of_removed().await {} };
            *attempt = Some(task::spawn(async { drop(task::timeout(ATTEMPT_TIMEOUT, work).await) }));
        }
    }

    /// Returns whether it has done so for any.
    async fn end_sessions_of_removed(&self) -> bool {
        let mut removed = self.removed_users();
        if removed.is_empty() {
            return false;
        }
        // Then no node lets them in, and this one knows the sessions that they have made before.
        self.cluster.subscription_barrier(&self.store).await;
        self.dynsec.backlog.followed().await;
        let mut sessions: Vec<_> = removed.iter().map(|user| (user.clone(), self.sessions_of(&user.0))).collect();
        // Another leader may have been quicker, and a new user may have made one of these.
        if !self.cluster.read_barrier(SHARD).await {
            return false;
        }
        let still = self.removed_users();
        sessions.retain(|(user, _)| still.binary_search(user).is_ok());
        removed.retain(|user| still.binary_search(user).is_ok());
        let mut ops = Vec::new();
        for (shard, session) in sessions.into_iter().flat_map(|(_, sessions)| sessions) {
            groups::redistribute_queue(self, shard, session, true).await;
            ops.push((shard, Op::End { session }));
        }
        let incarnation = self.cluster.incarnation();
        if !ops.is_empty() {
            self.store.wait(self.store.submit(&mut ops, None)).await;
        }
        // What a fenced process has submitted is dropped.
        if incarnation != self.cluster.incarnation() {
            return false;
        }
        let forget = Op::ChangeUsers { request: 0, commands: vec![Command::ForgetRemoved(removed)] };
        self.store.wait(self.store.submit(&mut vec![(SHARD, forget)], None)).await;
        true
    }

    /// The stored sessions of a user. Those of our bridges belong to the configuration.
    fn sessions_of(&self, user: &Arc<str>) -> Vec<(ShardId, SessionId)> {
        let all = self.dynsec.owners.of(Arc::clone(user)..=Arc::clone(user), usize::MAX);
        let stored = all.iter().filter(|of| !is_bridge(&of.client_id)).filter_map(|of| of.session);
        let is_its = |&(shard, id): &(ShardId, SessionId)| {
            self.store.lock(shard).session(id).is_some_and(|session| session.user() == Some(user))
        };
        stored.filter(is_its).collect()
    }

    /// Waits until the sessions of those have ended who are removed by now.
    pub(super) async fn removed_are_gone(&self) {
        let all = self.removed_users();
        while self.dynsec.directory.read().removed().any(|user| all.binary_search(user).is_ok()) {
            task::sleep(POLL_INTERVAL).await;
        }
    }
}
