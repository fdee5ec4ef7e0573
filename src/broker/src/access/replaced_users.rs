//! Notices that a database has given a user name to someone else, who must not inherit the former user's messages.
//!
//! The broker cannot see a row being deleted. It therefore stores the row of each user that may leave messages behind,
//! and compares it at the next login.

use crate::Broker;
use crate::access::former_users::{self, UserNames};
use crate::access::users::USERS_SHARD;
use crate::core::commit::check_writable;
use crate::core::outbound::client::{ClientHandle, CloseReason};
use crate::core::records::{Records, StoredRecord};
use crate::core::request_error::RequestError;
use nightjar_auth::{Identity, RowId};
use nightjar_policy::{is_bridge, sent_client_id};
use nightjar_shard::{Expected, Session};
use nightjar_telemetry::escape;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The [`RowId`] of a user's last login.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct LastRow {
    id: u64,
    password: Option<u32>,
}

impl StoredRecord for LastRow {
    const KEY_PREFIX: &'static str = "database-user/";
    const KIND_NAME: &'static str = "database user";
}

impl LastRow {
    /// A new password keeps the row, and a program that rewrites a table keeps the passwords.
    fn is_same_user(self, other: Self) -> bool {
        self.id == other.id || (self.password.is_some() && self.password == other.password)
    }
}

/// A client ID cannot contain a NUL.
fn record_name(method: &str, user: &str, only_client: Option<&str>) -> String {
    format!("{method}/{user}\0{}", only_client.unwrap_or_default())
}

async fn store(broker: &Broker, name: &str, expected: Expected, row: Option<LastRow>) -> Result<(), RequestError> {
    check_writable(broker)?;
    let records = Records::new(broker, USERS_SHARD);
    Ok(records.commit(vec![vec![records.change(name, expected, row.as_ref())]]).await?)
}

/// Ends the sessions of an earlier user with the client's name. `may_store` says whether the client can leave messages
/// behind. After an error, the client must try again.
pub(crate) async fn admit(
    broker: &Broker,
    identity: &Identity,
    client_id: &str,
    may_store: bool,
) -> Result<(), RequestError> {
    let Some(user) = identity.owner() else { return Ok(()) };
    let (access, records) = (broker.access.load_full(), Records::<LastRow>::new(broker, USERS_SHARD));
    let other_methods: Vec<_> = access.auth.database_methods().filter(|method| *method != identity.method).collect();
    for method in other_methods {
        let name = record_name(method, user, None);
        let Some(last) = records.get(&name) else { continue };
        match access.auth.has_account_in(method, user, sent_client_id(client_id)).await {
            // The same user has two ways to log in, and may give up the row.
            Ok(true) => drop(store(broker, &name, Expected::Any, None).await),
            Ok(false) => replace_user(broker, (method, user, None), last, None).await?,
            Err(why) => return Err(RequestError::Unreadable(why.to_string())),
        }
    }
    let Some(RowId { id, password, is_per_client }) = identity.database_row() else { return Ok(()) };
    let (row, only_client) = (LastRow { id, password }, is_per_client.then(|| sent_client_id(client_id)));
    let name = record_name(identity.method, user, only_client);
    // After a failure to store the record, the next login tries again. A full disk must not keep the client out.
    match records.get(&name) {
        None if may_store => drop(store(broker, &name, Expected::Absent, Some(row)).await),
        Some(last) if last != row && last.is_same_user(row) => {
            drop(store(broker, &name, Expected::Any, Some(row)).await)
        }
        Some(last) if last != row => {
            // The login may come from the cache, and belong to the former user.
            if access.auth.refresh(identity).await.is_some() {
                return Err(RequestError::ConcurrentChange(LastRow::KIND_NAME));
            }
            replace_user(broker, (identity.method, user, only_client), last, Some(row)).await?;
        }
        _ => {}
    }
    Ok(())
}

/// Stores the new ID of a connected client whose row was rewritten, but still has its password. Otherwise a later change
/// of the password would look like another user.
pub(crate) async fn follow_row(broker: &Broker, identity: &Identity, client_id: &str, before: RowId) {
    let (Some(row), Some(user)) = (identity.database_row().filter(|row| *row != before), identity.owner()) else {
        return;
    };
    let name = record_name(identity.method, user, row.is_per_client.then(|| sent_client_id(client_id)));
    if Records::<LastRow>::new(broker, USERS_SHARD).get(&name).is_some_and(|last| last.id == before.id) {
        let _ = store(broker, &name, Expected::Any, Some(LastRow { id: row.id, password: row.password })).await;
    }
}

/// Ends the sessions of the user whose row was `last`, and then stores `new`.
async fn replace_user(
    broker: &Broker,
    (method, user, only_client): (&str, &Arc<str>, Option<&str>),
    last: LastRow,
    new: Option<LastRow>,
) -> Result<(), RequestError> {
    broker.cluster.subscription_barrier(&broker.store).await;
    let is_inherited = |session: &&Session| {
        session.user() == Some(user)
            && !is_bridge(session.client_id())
            && only_client.is_none_or(|only| sent_client_id(session.client_id()) == only)
    };
    let mut sessions = Vec::new();
    for shard in broker.shard_ids() {
        sessions.extend(broker.store.lock(shard).sessions().filter(is_inherited).map(|session| (shard, session.id())));
    }
    // If another login of the new user has finished first, some of these sessions may be its own.
    let (records, name) = (Records::<LastRow>::new(broker, USERS_SHARD), record_name(method, user, only_client));
    records.prepare_change().await?;
    match records.get(&name) {
        current if current == new => return Ok(()),
        current if current != Some(last) => return Err(RequestError::ConcurrentChange(LastRow::KIND_NAME)),
        _ => {}
    }
    tracing::warn!(
        user = %escape(user), method, sessions = sessions.len(),
        "the name no longer belongs to its row or entry; the messages of the former user become dead letters"
    );
    // Other nodes disconnect the former user's clients at their next refresh.
    let is_former = |client: &&Arc<ClientHandle>| {
        let other = &client.info.identity;
        other.owner() == Some(user) && other.database_row().is_some_and(|other| other.id == last.id)
    };
    for client in broker.registry.clients().iter().filter(is_former) {
        client.close(CloseReason::Revoked);
        client.wait_closed().await;
    }
    let users: UserNames = only_client.is_none().then(|| Arc::clone(user)).into_iter().collect();
    former_users::end_sessions(broker, &users, sessions).await?;
    former_users::cancel_delayed_messages(broker, &users, |method| method != "anonymous").await?;
    store(broker, &name, Expected::Any, new).await
}
