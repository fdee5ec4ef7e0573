//! Logins from a database, and their refresh while the client is connected.
//!
//! A refresh repeats the queries of the login, and compares the accounts. It therefore needs no password.

use super::{Callout, Service, cache_key};
use crate::cache::Digest;
use crate::database::{Account, Client, Database, PasswordCheck};
use crate::throttle::Guess;
use crate::verifier::PasswordVerifier;
use crate::{Auth, ConnectionDetails, Credentials, Denied, Identity, MethodResult, Refusal, fingerprint};
use nightjar_base::{Tick, millis};
use nightjar_config::internal::AuthMethod;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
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
    /// The tick at which the database was last asked.
    asked_at: AtomicU64,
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
    async fn look_up(&self, client: Client, login: Option<(&[u8], &Guess)>) -> Result<Vec<Account>, Denied> {
        let Service::Database(database) = &self.service else { return Ok(Vec::new()) };
        let (password, guess) =
            login.map(|(password, guess)| (Zeroizing::new(password.to_vec()), guess.clone())).unzip();
        let database = Arc::clone(database);
        self.run(guess, move || database.look_up(&client, password.as_deref().map(Vec::as_slice))).await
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
        let accounts = self.look_up(client.clone(), Some((password, guess))).await?;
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
                let stored =
                    Some(Arc::new(StoredLogin { client, cache_key, accounts_fingerprint, position, asked_at }));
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
    /// Whether the login was read from an SQL database or an LDAP directory.
    #[doc(hidden)]
    #[must_use]
    pub fn is_from_database(&self) -> bool {
        self.stored.is_some()
    }
}

impl Auth {
    fn databases(&self) -> impl Iterator<Item = &Callout> {
        self.callouts.iter().filter(|callout| matches!(callout.service, Service::Database(_)))
    }

    /// How often to search the connected clients for logins that need a refresh, and how many to refresh at once.
    /// Returns `None` if there is no database.
    #[doc(hidden)]
    #[must_use]
    pub fn refresh_pace(&self) -> Option<(Duration, usize)> {
        // Half of the connections stay available for logins.
        let concurrency = self.databases().next()?.pool.thread_count.div_ceil(2);
        Some((self.database_refresh / SEARCHES_PER_REFRESH, concurrency))
    }

    /// Whether `identity` comes from a database that should be asked again.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_refresh(&self, identity: &Identity) -> bool {
        let asked_at = identity.stored.as_ref().map(|stored| Tick(stored.asked_at.load(Ordering::Relaxed)));
        asked_at.is_some_and(|at| self.clock.tick().since(at) >= millis(age_for_refresh(self.database_refresh)))
    }

    /// Asks the database about a connected client again. Returns `None` if nothing has changed, or if the database has
    /// not answered.
    #[doc(hidden)]
    pub async fn refresh(&self, identity: &Identity) -> Option<LoginChange> {
        let stored = identity.stored.as_ref()?;
        let callout = self.databases().find(|callout| callout.method.name() == identity.method)?;
        let asked_at = self.clock.tick();
        let change = match callout.look_up(stored.client.clone(), None).await {
            Ok(accounts) if fingerprint_of(&accounts) != stored.accounts_fingerprint => Some(LoginChange::Revoked),
            Ok(accounts) => {
                let current = accounts.get(stored.position).and_then(|account| account.identity.as_ref().ok());
                let is_same =
                    |new: &Identity| (&new.grants, &new.assignment) == (&identity.grants, &identity.assignment);
                (!current.is_some_and(is_same)).then_some(LoginChange::Permissions)
            }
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
    #[doc(hidden)]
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
    #[doc(hidden)]
    pub async fn has_database_account(&self, user: &str, client_id: &str) -> Result<bool, Denied> {
        for callout in self.databases().filter(|callout| self.is_method_allowed(callout.method, None)) {
            if !callout.look_up(Client::from_names(user, client_id), None).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The identity that a client would get from a database if its password were correct. Returns `None` if no database
    /// knows the client.
    ///
    /// # Errors
    /// If a database fails, or would refuse the client.
    #[doc(hidden)]
    pub async fn look_up(
        &self,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
    ) -> Result<Option<Identity>, Refusal> {
        let allowed = self.method_order.iter().filter(|method| self.is_method_allowed(**method, attempt.methods));
        for callout in allowed.filter_map(|method| self.callout(*method)) {
            if let Some(account) = callout.look_up(Client::new(attempt, details, false), None).await?.into_iter().next()
            {
                let method = callout.method.name();
                let identity = account.identity.map_err(|why| Refusal::bad_credentials(format!("{method}: {why}")))?;
                return Ok(Some(Identity { method, ..identity }));
            }
        }
        Ok(None)
    }
}
