//! Turns a removed user's messages into dead letters, so that a new user with that name inherits nothing.
//!
//! A line can disappear from the password file by mistake. Such a user's sessions are therefore only marked, and keep
//! queueing. They end if the name is added again with a different entry.

use crate::Broker;
use crate::access::rule_warnings::MAX_WARNINGS;
use crate::access::rules::Access;
use crate::core::commit::{CommitError, commit};
use crate::core::groups;
use crate::core::publish::delayed;
use crate::core::request_error::RequestError;
use crate::history::dead_letters::{self};
use crate::history::streams::inheritance::describe_inherited_history;
use nightjar_base::{QueueId, ShardId, fnv1a};
use nightjar_dynsec::LoginMethod;
use nightjar_mqtt::topic;
use nightjar_platform::task;
use nightjar_policy::Name;
use nightjar_shard::{DelayedMessage, Login, Op, PasswordEntry, Reason, Session};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

/// The number of delayed messages that are read together.
const DELAYED_MESSAGES_PER_READ: usize = 256;

pub(crate) type UserNames = BTreeSet<Arc<str>>;

/// The user names that reloads have added to the password file or removed from it, and whose sessions are not updated
/// yet.
#[derive(Default)]
pub(crate) struct PasswordFileChanges {
    /// Each user name, with an identifier of its removed password-file entry, if there was one.
    changed_users: Mutex<BTreeMap<Arc<str>, Option<u64>>>,
    on_change: Notify,
}

impl PasswordFileChanges {
    pub(crate) fn record_differences(&self, old: &Access, new: &Access) {
        let removed = old.auth.password_users().filter(|user| new.lacks_password_user(user));
        let added = new.auth.password_users().filter(|user| !old.auth.has_password_user(user));
        let mut names = self.changed_users.lock();
        for user in removed.chain(added) {
            let entry = names.entry(user.into()).or_default();
            *entry = entry.or(old.auth.password_entry(user));
        }
        self.on_change.notify_one();
    }
}

/// The task that applies changes of the password file to the stored sessions.
pub(crate) async fn run(broker: Arc<Broker>) {
    warn_if_authentication_is_missing(&broker);
    // A cluster node may start with an outdated password file, so a missing user does not prove a removal.
    let mut names = if broker.cluster.is_standalone() { changes_since_shutdown(&broker) } else { BTreeMap::new() };
    loop {
        while !names.is_empty() && apply_password_changes(&broker, &names).await.is_err() {
            task::sleep(dead_letters::BACKGROUND_CHECK_INTERVAL).await;
        }
        broker.password_file_changes.on_change.notified().await;
        names = std::mem::take(&mut *broker.password_file_changes.changed_users.lock());
    }
}

fn for_each_password_session(broker: &Broker, mut visit: impl FnMut(ShardId, &Session, &Arc<str>, PasswordEntry)) {
    for shard in broker.shard_ids() {
        for session in broker.store.lock(shard).sessions() {
            if let Some((user, entry)) = session.user().zip(session.login().and_then(|login| login.password_entry)) {
                visit(shard, session, user, entry);
            }
        }
    }
}

/// Warns if the stored sessions show that the broker used a password file, and it has now started without
/// authentication. The usual cause is a forgotten `--config`.
fn warn_if_authentication_is_missing(broker: &Broker) {
    if !broker.access.load().auth.is_empty() {
        return;
    }
    let mut sessions = 0_usize;
    for_each_password_session(broker, |_, _, _, _| sessions += 1);
    if sessions > 0 {
        tracing::warn!(
            sessions,
            "the data directory has sessions of password-file users, but authentication is not configured, so \
             anonymous clients may be able to read stored messages; if this is unintended, restart with --config FILE \
             or set auth.password_file"
        );
    }
}

fn changes_since_shutdown(broker: &Broker) -> BTreeMap<Arc<str>, Option<u64>> {
    let access = broker.access.load();
    let mut names = BTreeMap::new();
    if access.offers_login_method(LoginMethod::Password) {
        for_each_password_session(broker, |_, _, user, entry| match entry {
            PasswordEntry::Used(used) if access.lacks_password_user(user) => {
                names.extend([(Arc::clone(user), Some(used))])
            }
            PasswordEntry::Removed(_) if access.auth.has_password_user(user) => {
                names.extend([(Arc::clone(user), None)])
            }
            _ => {}
        });
    }
    names
}

async fn apply_password_changes(broker: &Broker, names: &BTreeMap<Arc<str>, Option<u64>>) -> Result<(), RequestError> {
    let access = broker.access.load_full();
    let mut marks = Vec::new();
    let mut replaced = UserNames::new();
    let mut sessions = Vec::new();
    for_each_password_session(broker, |shard, session, user, entry| {
        let Some(&just_removed) = names.get(user) else { return };
        let current = access.auth.password_entry(user);
        let removed = match entry {
            PasswordEntry::Used(used) => just_removed.filter(|_| current != Some(used)),
            PasswordEntry::Removed(removed) => Some(removed),
        };
        let entry = match (removed, current) {
            (None, _) => return,
            (Some(removed), None) => PasswordEntry::Removed(removed),
            (Some(removed), Some(current)) if removed == current => PasswordEntry::Used(current),
            (Some(_), Some(_)) => {
                replaced.insert(Arc::clone(user));
                return sessions.push((shard, session.id()));
            }
        };
        let login = Login { password_entry: Some(entry), ..session.login().cloned().unwrap_or_default() };
        marks.push((shard, Op::SetLogin { client_id: Arc::clone(session.client_id()), epoch: session.epoch(), login }));
    });
    commit(broker, marks).await?;
    let removed_users =
        names.iter().filter(|(user, removed)| removed.is_some() && **removed != access.auth.password_entry(user));
    let removed_users: UserNames = removed_users.map(|(user, _)| Arc::clone(user)).collect();
    end_sessions(broker, &(&replaced | &removed_users), sessions).await?;
    cancel_delayed_messages(broker, &removed_users, |method| {
        method.is_empty() || LoginMethod::from_name(method) == Some(LoginMethod::Password)
    })
    .await
}

/// Ends `sessions`. Then ends the shared-subscription queues that belong to `users` and have no members left.
pub(crate) async fn end_sessions(
    broker: &Broker,
    users: &UserNames,
    sessions: Vec<QueueId>,
) -> Result<(), CommitError> {
    let mut ops = Vec::new();
    for (shard, session) in sessions {
        groups::redistribute_queue(broker, shard, session, true).await;
        dead_letters::end_session_keeping_messages(broker, (shard, session), Reason::UserRemoved, &mut ops);
    }
    commit(broker, std::mem::take(&mut ops)).await?;
    let templates: Vec<String> =
        broker.listeners.all().iter().filter_map(|listener| listener.limits().mount_point.clone()).collect();
    for shard in broker.shard_ids() {
        let queues: Vec<_> =
            broker.store.lock(shard).groups().map(|(share, queue)| (Arc::clone(share), queue.id())).collect();
        for (share, queue) in queues {
            if belongs_to_users(&share, users, &templates) && !share_has_remaining_members(broker, &share, users) {
                dead_letters::end_session_keeping_messages(broker, (shard, queue), Reason::UserRemoved, &mut ops);
            }
        }
    }
    commit(broker, ops).await
}

/// Whether a shared queue belongs to one of `users`. Shared queues have no owner, so this looks for the user name in
/// the filter, where `%u` in a rule or a mount point would put it.
fn belongs_to_users(share: &str, users: &UserNames, mount_points: &[String]) -> bool {
    let name = Name::subscribed(share);
    let tenant = |template: &String| name.topic().strip_prefix(template.split_once("%u")?.0)?.split('/').next();
    let tenants: Vec<&str> = mount_points.iter().filter_map(tenant).collect();
    // Ignore the levels below a tenant's mount point, because the tenant chooses them.
    let candidates = if tenants.is_empty() { topic::levels(name.topic()).collect() } else { tenants };
    candidates.into_iter().any(|level| users.contains(level))
}

/// Whether a shared subscription has members. The clean sessions of removed users do not count, because they are being
/// disconnected.
fn share_has_remaining_members(broker: &Broker, share: &str, removed: &UserNames) -> bool {
    broker.routes.members_of(share).is_some_and(|group| {
        group.members.iter().any(|member| {
            member.handle.session.is_some() || member.handle.user().is_none_or(|user| !removed.contains(&user))
        })
    })
}

/// Turns the delayed messages of `users` into dead letters, if they were published after a login with one of the
/// selected methods.
pub(crate) async fn cancel_delayed_messages(
    broker: &Broker,
    users: &UserNames,
    is_selected: fn(&str) -> bool,
) -> Result<(), RequestError> {
    let hashes: BTreeSet<u64> = users.iter().map(|user| fnv1a(user.as_bytes())).collect();
    let is_affected = |message: &DelayedMessage| {
        message.user().is_some_and(|user| users.contains(user))
            && message.publisher.as_ref().is_some_and(|publisher| is_selected(&publisher.method))
    };
    for shard in broker.shard_ids() {
        let mut ids: VecDeque<_> = broker
            .store
            .lock(shard)
            .delayed_users()
            .filter(|(_, hash)| hashes.contains(hash))
            .map(|(id, _)| id)
            .collect();
        while !ids.is_empty() {
            let batch: Vec<_> = ids.iter().take(DELAYED_MESSAGES_PER_READ).copied().collect();
            let end = batch.last().copied();
            let read = broker.store.read_in_task(shard, move |state, tables| state.read_delayed(tables, batch.clone()));
            let page = read.await.map_err(|error| RequestError::Unreadable(error.to_string()))?;
            let end = page.last().map(|(id, _)| *id).or(end);
            ids.drain(..ids.partition_point(|id| Some(*id) <= end));
            let now = broker.clock.now();
            let affected = page.iter().filter(|(_, message)| is_affected(message));
            let ops = affected
                .map(|(id, message)| (shard, delayed::dead_letter_op(*id, message, Reason::UserRemoved, now)))
                .collect();
            commit(broker, ops).await?;
        }
    }
    Ok(())
}

/// Describes what reloading the access settings `new` would do to the stored data of password-file users, by user name.
pub(crate) fn preview_reload_effects(broker: &Broker, new: &Access) -> BTreeMap<Arc<str>, &'static str> {
    let old = broker.access.load();
    let mut effects = BTreeMap::new();
    let removed: BTreeMap<u64, &str> = old
        .auth
        .password_users()
        .filter(|user| new.lacks_password_user(user))
        .map(|user| (fnv1a(user.as_bytes()), user))
        .collect();
    for shard in broker.shard_ids().filter(|_| !removed.is_empty()) {
        let state = broker.store.lock(shard);
        let publishers = state.delayed_users().filter_map(|(_, hash)| removed.get(&hash));
        effects
            .extend(publishers.map(|user| ((*user).into(), "is removed, so its delayed messages become dead letters")));
    }
    if new.auth.password_users().any(|user| !old.auth.has_password_user(user)) {
        for_each_password_session(broker, |_, _, user, entry| {
            if let (PasswordEntry::Removed(before), Some(now)) = (entry, new.auth.password_entry(user))
                && before != now
                && !old.auth.has_password_user(user)
            {
                let effect = "returns with another password hash, so its old sessions end and their messages become \
                              dead letters";
                effects.insert(Arc::clone(user), effect);
            }
        });
    }
    effects
}

/// Warnings about the history of the password-file users that the access settings `new` no longer have.
pub(crate) fn history_warnings(broker: &Broker, new: &Access) -> Vec<String> {
    let old = broker.access.load();
    let warning = |user| {
        let history = describe_inherited_history(broker, new, user)?;
        Some(format!("auth.password_file: user {user} is removed, and {history}"))
    };
    old.auth
        .password_users()
        .filter(|user| new.lacks_password_user(user))
        .filter_map(warning)
        .take(MAX_WARNINGS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_within_another_tenants_topics_does_not_count() {
        let is_dans = |share| belongs_to_users(share, &["dan".into()].into(), &["t/x-%u/".to_owned()]);
        assert_eq!(
            ["$share/g/t/x-dan/j", "$share/g/t/x-ann/dan", "$share/g/dan/j", "$share/dan/j"].map(is_dans),
            [true, false, true, false]
        );
    }
}
