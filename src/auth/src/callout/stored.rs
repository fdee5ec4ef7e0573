//! Logins from a database, and their refresh while the client is connected.
//!
//! A refresh repeats the queries of the login, and compares the accounts. It needs the password only if a directory
//! shows nothing that changes with it.

use super::{Callout, Service, cache_key};
use crate::cache::{Digest, keyed_digest};
use crate::database::{Account, Client, Database, PasswordCheck, RowId};
use crate::throttle::Guess;
use crate::verifier::PasswordVerifier;
use crate::{Auth, ConnectionDetails, Credentials, Denied, Identity, MethodResult, Refusal, fingerprint};
use nightjar_base::{Tick, millis};
use nightjar_config::AuthMethod;
use nightjar_policy::Grants;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

/// How often the connected clients are searched for old logins during one `auth.database_refresh`.
const SEARCHES_PER_REFRESH: u32 = 10;

/// The age from which a login is refreshed. The remaining time is for finding the login, and for the queries.
pub(super) fn age_for_refresh(refresh: Duration) -> Duration {
    refresh - refresh / SEARCHES_PER_REFRESH * 2
}

/// What is needed to repeat the queries of a login.
pub(crate) struct StoredLogin {
    client: Client,
    cache_key: Digest,
    /// The fingerprint of all the client's accounts.
    accounts_fingerprint: u64,
    /// The position of the account whose password has matched.
    position: usize,
    grants: Option<Arc<Grants>>,
    row: Mutex<Option<RowId>>,
    hidden_password: Option<Arc<HiddenPassword>>,
    /// The tick at which the database was last asked.
    asked_at: AtomicU64,
}

/// A password that only a bind can check. All connections of a user share it, because a bind with an old password for
/// each of them would lock the account.
pub(super) struct HiddenPassword {
    password: Zeroizing<Vec<u8>>,
    /// Has one permit, for the connection that checks the password.
    checking: Semaphore,
    /// The [version](Account::version) of the entry that the password was last verified with. `None` once it is wrong.
    verified: Mutex<Option<u64>>,
}

impl std::fmt::Debug for StoredLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StoredLogin(***)")
    }
}

/// How a connected client's account has changed in its database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoginChange {
    /// The client could no longer log in with its credentials.
    Revoked,
    /// The client would get other permissions.
    Permissions,
}

fn fingerprint_of(accounts: &[Account]) -> u64 {
    fingerprint(&[&accounts.iter().flat_map(|account| account.fingerprint.to_le_bytes()).collect::<Vec<_>>()])
}

impl Callout {
    async fn look_up(
        &self,
        client: Client,
        password: Option<&[u8]>,
        guess: Option<&Guess>,
    ) -> Result<Vec<Account>, Denied> {
        let Service::Database(database) = &self.service else { return Ok(Vec::new()) };
        let (database, password) = (Arc::clone(database), password.map(|password| Zeroizing::new(password.to_vec())));
        self.run(guess.cloned(), move || database.look_up(&client, password.as_deref().map(Vec::as_slice))).await
    }

    fn share_hidden_password(&self, fingerprint: u64, password: &[u8], version: u64) -> Arc<HiddenPassword> {
        let (key, mut all) = (keyed_digest(&[&fingerprint.to_le_bytes(), password]), self.hidden_passwords.lock());
        let shared = all.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (password, checking) = (password.to_vec().into(), Semaphore::new(1));
            Arc::new(HiddenPassword { password, checking, verified: Mutex::default() })
        });
        *shared.verified.lock() = Some(version);
        all.insert(key, Arc::downgrade(&shared));
        shared
    }

    /// Binds again if the entry has changed since the password was last verified.
    async fn is_still_correct(
        &self,
        hidden: &HiddenPassword,
        client: &Client,
        account: &Account,
    ) -> Result<bool, Denied> {
        let _permit = hidden.checking.try_acquire().map_err(|_| Denied::Busy)?;
        let verified = *hidden.verified.lock();
        if verified.is_none() || verified == account.version || account.counts_failures {
            return Ok(verified.is_some());
        }
        let checked = self.look_up(client.clone(), Some(&hidden.password), None).await?;
        let is_correct = checked.iter().any(|account| matches!(account.password, PasswordCheck::Correct));
        *hidden.verified.lock() = verified.filter(|_| is_correct);
        if is_correct {
            // The directory may have recorded this login in the entry, which must not cause another one.
            let version = self.look_up(client.clone(), None, None).await?.pop().and_then(|account| account.version);
            *hidden.verified.lock() = version.or(verified);
        }
        Ok(is_correct)
    }

    async fn find_change(&self, identity: &Identity, stored: &StoredLogin) -> Result<Option<LoginChange>, Denied> {
        let accounts = self.look_up(stored.client.clone(), None, None).await?;
        let account =
            accounts.get(stored.position).filter(|_| fingerprint_of(&accounts) == stored.accounts_fingerprint);
        let Some(account) = account else { return Ok(Some(LoginChange::Revoked)) };
        if let Some(hidden) = &stored.hidden_password
            && !self.is_still_correct(hidden, &stored.client, account).await?
        {
            return Ok(Some(LoginChange::Revoked));
        }
        *stored.row.lock() = account.row;
        let is_same = |new: &Identity| {
            new.assignment == identity.assignment
                && match (&new.grants, &stored.grants) {
                    (Some(new), Some(old)) => new.has_same_effect(old),
                    (new, old) => new.is_none() && old.is_none(),
                }
        };
        Ok((!account.identity.as_ref().is_ok_and(is_same)).then_some(LoginChange::Permissions))
    }

    pub(super) async fn ask_database(
        &self,
        database: &Arc<dyn Database>,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
        guess: &mut Guess,
        verifier: &PasswordVerifier,
    ) -> Result<MethodResult, Denied> {
        let Some(password) = attempt.password.filter(|password| !password.is_empty()) else {
            return Ok(MethodResult::Unknown(Some("the password is missing or empty")));
        };
        let (client, asked_at) = (Client::new(attempt, details, database.needs_password()), self.clock.tick());
        let accounts = self.look_up(client.clone(), Some(password), Some(guess)).await?;
        let (accounts_fingerprint, mut first_cause) = (fingerprint_of(&accounts), None);
        let refusal =
            |why: String| MethodResult::Rejected(Refusal::bad_credentials(format!("{}: {why}", self.method.name())));
        for (position, account) in accounts.into_iter().enumerate() {
            let cause = match account.password {
                PasswordCheck::Correct => None,
                PasswordCheck::Wrong(why) => Some(why),
                PasswordCheck::Slow(hash) => {
                    let is_correct = verifier.verify(account.fingerprint, || Some(hash), Some(password), guess).await?;
                    (!is_correct).then(|| "wrong password".to_owned())
                }
            };
            if cause.is_none() {
                let (cache_key, asked_at) = (cache_key(attempt, details), asked_at.0.into());
                let stored = Some(Arc::new(StoredLogin {
                    client,
                    cache_key,
                    accounts_fingerprint,
                    position,
                    grants: account.identity.as_ref().ok().and_then(|identity| identity.grants.clone()),
                    row: account.row.into(),
                    hidden_password: (account.version)
                        .map(|version| self.share_hidden_password(account.fingerprint, password, version)),
                    asked_at,
                }));
                return Ok(account
                    .identity
                    .map_or_else(refusal, |found| MethodResult::Accepted(Identity { stored, ..found })));
            }
            first_cause = first_cause.or(cause);
        }
        let unknown = match self.method {
            AuthMethod::Ldap => "auth.ldap_filter matches no entry",
            _ => "auth.sql_login_query returns no row for this user and client ID",
        };
        Ok(first_cause.map_or(MethodResult::Unknown(Some(unknown)), refusal))
    }
}

impl Identity {
    /// The client's row or entry at its login or its last refresh, if the database identifies it.
    #[must_use]
    pub fn database_row(&self) -> Option<RowId> {
        *self.stored.as_ref()?.row.lock()
    }
}

impl Auth {
    fn databases(&self) -> impl Iterator<Item = &Callout> {
        self.callouts.iter().filter(|callout| matches!(callout.service, Service::Database(_)))
    }

    /// How often to search the connected clients for logins that need a refresh, and how many to refresh at once.
    /// Returns `None` if there is no database.
    #[must_use]
    pub fn refresh_pace(&self) -> Option<(Duration, usize)> {
        // Half of the connections stay available for logins.
        let concurrency = self.databases().next()?.pool.thread_count.div_ceil(2);
        Some((self.database_refresh / SEARCHES_PER_REFRESH, concurrency))
    }

    /// Whether a database that was asked at this time should be asked again.
    #[must_use]
    pub fn is_refresh_due(&self, asked_at: Tick) -> bool {
        self.clock.tick().since(asked_at) >= millis(age_for_refresh(self.database_refresh))
    }

    /// Whether `identity` comes from a database that should be asked again.
    #[must_use]
    pub fn needs_refresh(&self, identity: &Identity) -> bool {
        identity
            .stored
            .as_ref()
            .is_some_and(|stored| self.is_refresh_due(Tick(stored.asked_at.load(Ordering::Relaxed))))
    }

    /// Asks the database about a connected client again. Returns `None` if nothing has changed, or if the database has
    /// not answered.
    pub async fn refresh(&self, identity: &Identity) -> Option<LoginChange> {
        let stored = identity.stored.as_ref()?;
        let callout = self.databases().find(|callout| callout.method.name() == identity.method)?;
        let asked_at = self.clock.tick();
        let change = match callout.find_change(identity, stored).await {
            Ok(change) => change,
            // Try again at the next search.
            Err(Denied::Busy) => return None,
            Err(_) => None,
        };
        match change {
            Some(_) => callout.verdict_cache.lock().remove(stored.cache_key),
            None => stored.asked_at.store(asked_at.0, Ordering::Relaxed),
        }
        change
    }

    /// Whether a listener with these `methods` would ask a database about `user`.
    #[must_use]
    pub fn asks_database(&self, user: &str, methods: Option<&[String]>) -> bool {
        self.databases().any(|callout| self.is_method_allowed(callout.method, methods))
            && !self.is_dynsec_user(user)
            && !self.databases().all(|callout| self.is_shadowed_by_password_file(callout.method, user, methods))
    }

    /// Whether any database has an account for a client, even one that is disabled.
    ///
    /// # Errors
    /// If a database fails.
    pub async fn has_database_account(&self, user: &str, client_id: &str) -> Result<bool, Denied> {
        for callout in self.databases().filter(|callout| self.is_method_allowed(callout.method, None)) {
            if self.has_account_in(callout.method.name(), user, client_id).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The login methods that read a database.
    pub fn database_methods(&self) -> impl Iterator<Item = &'static str> {
        self.databases().map(|callout| callout.method.name())
    }

    /// Whether the database of `method` has an account for a client, even one that is disabled.
    ///
    /// # Errors
    /// If the database fails.
    pub async fn has_account_in(&self, method: &str, user: &str, client_id: &str) -> Result<bool, Denied> {
        let Some(callout) = self.databases().find(|callout| callout.method.name() == method) else { return Ok(false) };
        Ok(!callout.look_up(Client::from_names(user, client_id), None, None).await?.is_empty())
    }

    /// The identity that a client would get from a database if its password were correct. Returns `None` if no database
    /// knows the client.
    ///
    /// # Errors
    /// If a database fails, or would refuse the client.
    pub async fn look_up(
        &self,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
    ) -> Result<Option<Identity>, Refusal> {
        let allowed = self.method_order.iter().filter(|method| self.is_method_allowed(**method, attempt.methods));
        for callout in allowed.filter_map(|method| self.callout(*method)) {
            if let Some(account) =
                callout.look_up(Client::new(attempt, details, false), None, None).await?.into_iter().next()
            {
                let method = callout.method.name();
                let identity = account.identity.map_err(|why| Refusal::bad_credentials(format!("{method}: {why}")))?;
                return Ok(Some(Identity { method, ..identity }));
            }
        }
        Ok(None)
    }
}
