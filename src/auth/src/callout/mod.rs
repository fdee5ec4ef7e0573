//! Asks another service about credentials: an HTTP service, an SQL database or an LDAP directory. All three use the
//! same timeout, cache, bounded queue and report of outages.

mod database_rules;
mod emqx;
mod endpoint;
mod format;
mod stored;
mod vernemq;

pub(crate) use database_rules::DatabaseRules;
pub use stored::LoginChange;
pub(crate) use stored::StoredLogin;

use crate::cache::{Digest, RecentMap, keyed_digest};
use crate::database::{self, Database};
use crate::pool::Pool;
use crate::throttle::Guess;
use crate::verifier::PasswordVerifier;
use crate::{ConnectionDetails, Credentials, Denied, FileError, Identity, MethodResult, Proof, Refusal, fingerprint};
use endpoint::Endpoint;
use nightjar_base::{Tick, millis};
use nightjar_config::{self as config, AuthMethod, HttpFormat};
use nightjar_platform::clock::Clock;
use nightjar_telemetry::{LogThrottle, escape_whole};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The maximum number of queued requests per thread.
const MAX_QUEUED_PER_THREAD: usize = 64;
/// For how long a failure is reported if no further request is made.
const FAILURE_REPORT_MS: u64 = 300_000;

/// The client of one service, with its thread pool and verdict cache.
pub(crate) struct Callout {
    pub(crate) method: AuthMethod,
    service: Service,
    pool: Arc<Pool>,
    clock: Clock,
    cache_ttl_millis: u64,
    /// The service's most recent verdict for each client, keyed by [`cache_key`].
    verdict_cache: Mutex<RecentMap<Digest, CachedVerdict>>,
    /// The passwords of the connected clients that only a bind can check, by user and password.
    hidden_passwords: Mutex<RecentMap<Digest, Weak<stored::HiddenPassword>>>,
    /// When and why the last request has failed.
    failure: Mutex<Option<(Tick, String)>>,
    failure_log: LogThrottle,
}

enum Service {
    Http(Arc<Endpoint>),
    Database(Arc<dyn Database>),
}

struct CachedVerdict {
    /// The fingerprint of the client ID.
    client_id_fingerprint: u64,
    password_digest: Digest,
    expires: Tick,
    verdict: MethodResult,
}

impl Callout {
    /// Creates the client for `method`. Returns `None` if that method is not a configured service.
    pub(crate) fn new(
        method: AuthMethod,
        settings: &config::Auth,
        clock: &Clock,
        previous: Option<&Self>,
    ) -> Result<Option<Self>, FileError> {
        let service = match (method, &settings.http_url, &settings.sql_url, &settings.ldap_url) {
            (AuthMethod::Http, Some(url), ..) => Service::Http(Arc::new(Endpoint::new(settings, url)?)),
            (AuthMethod::Sql, _, Some(url), _) => Service::Database(database::open_sql(settings, url, clock)?.into()),
            (AuthMethod::Ldap, .., Some(url)) => Service::Database(database::open_ldap(settings, url, clock)?.into()),
            _ => return Ok(None),
        };
        let cache_ttl = match service {
            Service::Http(_) => settings.http_cache,
            Service::Database(_) => settings.http_cache.min(stored::age_for_refresh(settings.database_refresh)),
        };
        let (threads, pool) = (settings.http_concurrency, previous.map(|previous| &previous.pool));
        let name = format!("auth-{}", method.name());
        let pool = Pool::reuse_or_start(pool, &name, threads, threads * MAX_QUEUED_PER_THREAD);
        Ok(Some(Self {
            method,
            service,
            pool: pool.map_err(|cause| FileError { key: "auth.http_concurrency", text: cause.to_string() })?,
            clock: clock.clone(),
            cache_ttl_millis: millis(cache_ttl),
            verdict_cache: Mutex::new(RecentMap::new(settings.http_cache_size)),
            hidden_passwords: Mutex::new(RecentMap::new(settings.http_cache_size)),
            failure: Mutex::default(),
            failure_log: LogThrottle::new(Duration::from_secs(60)),
        }))
    }

    /// What a login through this service depends on. A reload that changes it revokes the login. The settings of a
    /// database are not part of it, because its logins are checked again anyway.
    pub(crate) fn fingerprint(&self) -> u64 {
        match &self.service {
            Service::Http(endpoint) => fingerprint(&[endpoint.url.as_bytes()]),
            Service::Database(_) => fingerprint(&[self.method.name().as_bytes()]),
        }
    }

    /// Why the last request has failed, if it was recent.
    pub(crate) fn failure(&self) -> Option<String> {
        let (at, why) = self.failure.lock().clone()?;
        (self.clock.tick().since(at) < FAILURE_REPORT_MS).then_some(why)
    }

    /// Drops the cached verdicts for `client_id`, and for the empty client ID: a client whose ID the broker assigned
    /// has logged in with an empty one.
    pub(crate) fn forget_cached_verdicts(&self, client_id: &str) {
        let client_ids = [client_id, ""].map(|id| fingerprint(&[id.as_bytes()]));
        self.verdict_cache.lock().retain(|cached| !client_ids.contains(&cached.client_id_fingerprint));
    }

    /// Whether the service is also asked about clients without credentials. EMQX and VerneMQ do that, so HTTP services
    /// in their formats expect it.
    pub(crate) fn decides_anonymous_logins(&self) -> bool {
        matches!(self.http_format(), Some(HttpFormat::Emqx | HttpFormat::Emqx4 | HttpFormat::VerneMq))
    }

    fn http_format(&self) -> Option<HttpFormat> {
        if let Service::Http(endpoint) = &self.service { Some(endpoint.format) } else { None }
    }

    /// Asks the service about a client without credentials. The client stays anonymous unless the service names a user.
    pub(crate) async fn authenticate_anonymous(
        &self,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
        mut guess: Guess,
        verifier: &PasswordVerifier,
    ) -> Result<Identity, Refusal> {
        let identity = match self.authenticate(attempt, details, &mut guess, verifier).await? {
            MethodResult::Accepted(identity) => identity,
            // If the service does not know the client, only EMQX 4 falls back to its `allow_anonymous` setting.
            MethodResult::Unknown(None) if self.http_format() == Some(HttpFormat::Emqx4) => Identity::default(),
            MethodResult::Unknown(Some(cause)) => return Err(Refusal::bad_credentials(cause)),
            _ => {
                return Err(Refusal::bad_credentials(
                    "the authentication service did not approve this client without credentials",
                ));
            }
        };
        let method = if identity.user.is_some() { AuthMethod::Http.name() } else { "anonymous" };
        Ok(Identity { method, proof: Proof::Service(self.fingerprint()), lacks_credentials: true, ..identity })
    }

    /// Checks credentials against the cache or the service. An accepted identity has a user name only if the service
    /// returned one.
    pub(crate) async fn authenticate(
        &self,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
        guess: &mut Guess,
        verifier: &PasswordVerifier,
    ) -> Result<MethodResult, Denied> {
        guess.check_not_throttled()?;
        let client = cache_key(attempt, details);
        let password = keyed_digest(&[&client, attempt.password.unwrap_or_default()]);
        let verdict = match self.cached_verdict(client, password) {
            Some(verdict) => verdict,
            None => {
                let expires = self.clock.tick().plus_millis(self.cache_ttl_millis);
                let verdict = self.ask(attempt, details, guess, verifier).await?;
                let identity = if let MethodResult::Accepted(identity) = &verdict { Some(identity) } else { None };
                // A new row must work at once, also for a device that has already tried to log in.
                if identity.is_some() || self.http_format().is_some() {
                    let assigned = identity.and_then(|identity| identity.assignment()?.client_id.as_deref());
                    let cached = CachedVerdict {
                        client_id_fingerprint: fingerprint(&[assigned.unwrap_or(attempt.client_id).as_bytes()]),
                        password_digest: password,
                        expires,
                        verdict: verdict.clone(),
                    };
                    self.verdict_cache.lock().insert(client, cached);
                }
                verdict
            }
        };
        Ok(match verdict {
            MethodResult::Accepted(identity) if identity.expires.is_some_and(|expires| expires < self.clock.now()) => {
                MethodResult::Rejected(Refusal::bad_credentials(
                    "the authentication service returned an expiry in the past",
                ))
            }
            MethodResult::Accepted(identity) => MethodResult::Accepted(Identity {
                method: self.method.name(),
                proof: Proof::Service(self.fingerprint()),
                ..identity
            }),
            other => other,
        })
    }

    fn cached_verdict(&self, client: Digest, password: Digest) -> Option<MethodResult> {
        let mut cache = self.verdict_cache.lock();
        let cached = cache.get(client)?;
        let has_expired = |identity: &Identity| identity.expires.is_some_and(|expires| expires <= self.clock.now());
        let is_stale = cached.expires <= self.clock.tick()
            || matches!(&cached.verdict, MethodResult::Accepted(identity) if has_expired(identity));
        if cached.password_digest == password && !is_stale {
            return Some(cached.verdict.clone());
        }
        // Evict the entry. Otherwise, while the service is down, an attacker could test passwords against the cache
        // without throttling, because failed requests do not count as wrong guesses.
        cache.remove(client);
        None
    }

    async fn ask(
        &self,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
        guess: &mut Guess,
        verifier: &PasswordVerifier,
    ) -> Result<MethodResult, Denied> {
        match &self.service {
            Service::Http(endpoint) => {
                let (fields, endpoint) = (endpoint.request_fields(attempt, details), Arc::clone(endpoint));
                let clock = self.clock.clone();
                self.run(Some(guess.clone()), move || endpoint.ask(&fields, &clock)).await.map(endpoint::result_of)
            }
            Service::Database(database) => self.ask_database(database, attempt, details, guess, verifier).await,
        }
    }

    /// Runs a request on the service's threads, and records whether the service has failed.
    async fn run<T: Send + 'static>(
        &self,
        guess: Option<Guess>,
        request: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, Denied> {
        // Check the throttling limits again, because the requests queued before this one may have reached one of them.
        let job = move || guess.iter().try_for_each(Guess::check_not_throttled).map(|()| request());
        let (result, now) = (self.pool.run(job).await.map_err(|_| Denied::Busy)??, self.clock.tick());
        *self.failure.lock() = result.as_ref().err().map(|why| (now, why.clone()));
        result.map_err(|why| {
            // Without this line, nothing would be logged while no client logs in.
            if self.http_format().is_none() && self.failure_log.admit(now).is_some() {
                let (method, error) = (self.method.name(), escape_whole(&why));
                tracing::warn!(method, %error, "cannot read logins: connected clients keep their permissions");
            }
            Denied::Unavailable(why)
        })
    }
}

/// A digest of everything that identifies a client to the service, except the password.
fn cache_key(attempt: &Credentials<'_>, details: &ConnectionDetails) -> Digest {
    let address = attempt.address.map(|address| address.to_string());
    let parts = [
        Some(attempt.client_id),
        Some(attempt.listener),
        attempt.user,
        address.as_deref(),
        attempt.certificate_user,
        details.certificate_subject.as_deref(),
        details.certificate_common_name.as_deref(),
    ];
    keyed_digest(&parts.map(|part| part.unwrap_or_default().as_bytes()))
}

#[cfg(test)]
mod tests;
