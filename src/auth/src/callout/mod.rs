//! Asks an HTTP service about credentials, with a timeout, a cache and limited concurrency.

mod emqx;
mod format;
mod vernemq;

use crate::cache::{Digest, RecentMap, keyed_digest};
use crate::pool::Pool;
use crate::throttle::Guess;
use crate::{
    ConnectionDetails, Credentials, Denied, FileError, Identity, MethodResult, Proof, Refusal, fingerprint, http,
};
use format::Verdict;
use nightjar_base::{Tick, millis};
use nightjar_config::internal::AuthMethod;
use nightjar_config::{HttpBody, HttpFormat, shown_address};
use nightjar_platform::clock::Clock;
use nightjar_telemetry::LogThrottle;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::sync::Arc;
use std::time::Duration;
use ureq::Agent;

/// The maximum number of queued requests per thread.
const MAX_QUEUED_PER_THREAD: usize = 64;
/// The maximum size of the HTTP authentication service's response.
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;
const NOT_FOUND_MESSAGE: &str = "the authentication service returned 404: auth.http_url is probably wrong";

/// The client of the HTTP authentication service, with its thread pool and verdict cache.
pub(crate) struct Callout {
    endpoint: Arc<Endpoint>,
    pool: Arc<Pool>,
    cache_ttl_millis: u64,
    /// The service's most recent verdict for each client, keyed by [`cache_key`].
    verdict_cache: Mutex<RecentMap<Digest, CachedVerdict>>,
    not_found_log: LogThrottle,
}

struct Endpoint {
    agent: Agent,
    url: String,
    authorization_header: Option<String>,
    format: HttpFormat,
    body_encoding: HttpBody,
    mount_point_field: Option<String>,
}

struct CachedVerdict {
    /// The fingerprint of the client ID.
    client_id_fingerprint: u64,
    password_digest: Digest,
    expires: Tick,
    verdict: Verdict,
}

impl Callout {
    /// Creates the client for `auth.http_url`. Returns `None` if that setting is absent.
    pub(crate) fn new(
        settings: &nightjar_config::internal::Auth,
        previous: Option<&Self>,
    ) -> Result<Option<Self>, FileError> {
        let Some(url) = &settings.http_url else { return Ok(None) };
        let error = |text: String| FileError { key: "auth.http_url", text };
        let hint = if url.contains('@') { "; set secrets in auth.http_token" } else { "" };
        http::check_url(url).map_err(|cause| error(cause + hint))?;
        let endpoint = Endpoint {
            agent: http::build_agent(url, settings.http_timeout, "auth.http_ca", settings.http_ca.as_deref())?,
            url: url.clone(),
            authorization_header: settings.http_token.as_ref().map(|token| format!("Bearer {}", token.reveal())),
            format: settings.http_format,
            body_encoding: settings.http_body,
            mount_point_field: settings.http_mount_point_field.clone(),
        };
        let (threads, pool) = (settings.http_concurrency, previous.map(|previous| &previous.pool));
        let pool = Pool::reuse_or_start(pool, "auth-http", threads, threads * MAX_QUEUED_PER_THREAD);
        Ok(Some(Self {
            endpoint: Arc::new(endpoint),
            pool: pool.map_err(|cause| error(cause.to_string()))?,
            cache_ttl_millis: millis(settings.http_cache),
            verdict_cache: Mutex::new(RecentMap::new(settings.http_cache_size)),
            not_found_log: LogThrottle::new(Duration::from_secs(600)),
        }))
    }

    /// A hash of the service's URL, used to detect that a reload has changed the URL.
    pub(crate) fn url_fingerprint(&self) -> u64 {
        fingerprint(&[self.endpoint.url.as_bytes()])
    }

    /// Drops the cached verdicts for `client_id`, and for the empty client ID: a client whose ID the broker assigned
    /// has logged in with an empty one.
    pub(crate) fn forget_cached_verdicts(&self, client_id: &str) {
        let client_ids = [client_id, ""].map(|id| fingerprint(&[id.as_bytes()]));
        self.verdict_cache.lock().retain(|cached| !client_ids.contains(&cached.client_id_fingerprint));
    }

    /// Whether the service is also asked about clients without credentials. EMQX and VerneMQ do that, so services in
    /// their formats expect it.
    pub(crate) fn decides_anonymous_logins(&self) -> bool {
        matches!(self.endpoint.format, HttpFormat::Emqx | HttpFormat::Emqx4 | HttpFormat::VerneMq)
    }

    /// Asks the service about a client without credentials. The client stays anonymous unless the service names a user.
    pub(crate) async fn authenticate_anonymous(
        &self,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
        guess: Guess,
        clock: &Clock,
    ) -> Result<Identity, Refusal> {
        let identity = match self.authenticate(attempt, details, &guess, clock).await? {
            MethodResult::Accepted(identity) => identity,
            // If the service does not know the client, only EMQX 4 falls back to its `allow_anonymous` setting.
            MethodResult::Unknown(None) if self.endpoint.format == HttpFormat::Emqx4 => Identity::default(),
            MethodResult::Unknown(Some(cause)) => return Err(Refusal::bad_credentials(cause)),
            _ => {
                return Err(Refusal::bad_credentials(
                    "the authentication service did not approve this client without credentials",
                ));
            }
        };
        let method = if identity.user.is_some() { AuthMethod::Http.name() } else { "anonymous" };
        Ok(Identity { method, proof: Proof::Service(self.url_fingerprint()), lacks_credentials: true, ..identity })
    }

    /// Checks credentials against the cache or the service. An accepted identity has a user name only if the service
    /// returned one.
    pub(crate) async fn authenticate(
        &self,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
        guess: &Guess,
        clock: &Clock,
    ) -> Result<MethodResult, Denied> {
        guess.check_not_throttled()?;
        let client = cache_key(attempt, details);
        let password = keyed_digest(&[&client, attempt.password.unwrap_or_default()]);
        let verdict = match self.cached_verdict(client, password, clock) {
            Some(verdict) => verdict,
            None => {
                let expires = clock.tick().plus_millis(self.cache_ttl_millis);
                let verdict = self
                    .send_request(format::build_request_fields(self.endpoint.format, attempt, details), guess, clock)
                    .await?;
                let client_id = fingerprint(&[verdict.assigned_client_id().unwrap_or(attempt.client_id).as_bytes()]);
                self.verdict_cache.lock().insert(
                    client,
                    CachedVerdict {
                        client_id_fingerprint: client_id,
                        password_digest: password,
                        expires,
                        verdict: verdict.clone(),
                    },
                );
                verdict
            }
        };
        Ok(match verdict {
            Verdict::Allow(identity) if identity.expires.is_some_and(|expires| expires < clock.now()) => {
                MethodResult::Rejected(Refusal::bad_credentials(
                    "the authentication service returned an expiry in the past",
                ))
            }
            Verdict::Allow(identity) => MethodResult::Accepted(Identity {
                method: AuthMethod::Http.name(),
                proof: Proof::Service(self.url_fingerprint()),
                ..identity
            }),
            Verdict::Deny => {
                MethodResult::Rejected(Refusal::bad_credentials("the authentication service refused the credentials"))
            }
            Verdict::UnknownUser => MethodResult::Unknown(None),
            Verdict::NotFound => MethodResult::Unknown(Some(NOT_FOUND_MESSAGE)),
        })
    }

    fn cached_verdict(&self, client: Digest, password: Digest, clock: &Clock) -> Option<Verdict> {
        let mut cache = self.verdict_cache.lock();
        let cached = cache.get(client)?;
        let has_expired = |identity: &Identity| identity.expires.is_some_and(|expires| expires <= clock.now());
        let is_stale = cached.expires <= clock.tick()
            || matches!(&cached.verdict, Verdict::Allow(identity) if has_expired(identity));
        if cached.password_digest == password && !is_stale {
            return Some(cached.verdict.clone());
        }
        // Evict the entry. Otherwise, while the service is down, an attacker could test passwords against the cache
        // without throttling, because failed requests do not count as wrong guesses.
        cache.remove(client);
        None
    }

    async fn send_request(&self, fields: Map<String, Value>, guess: &Guess, clock: &Clock) -> Result<Verdict, Denied> {
        let (endpoint, guess) = (Arc::clone(&self.endpoint), guess.clone());
        // Check the throttling limits again, because the requests queued before this one may have reached one of them.
        let job =
            move || guess.check_not_throttled().and_then(|()| endpoint.post(&fields).map_err(Denied::Unavailable));
        let (status, body) = self.pool.run(job).await.map_err(|_| Denied::Busy)??;
        if status == 404 && self.not_found_log.admit(clock.tick()).is_some() {
            tracing::warn!(url = shown_address(&self.endpoint.url), "{NOT_FOUND_MESSAGE}");
        }
        let Endpoint { format, mount_point_field, .. } = &*self.endpoint;
        format::interpret_response(*format, mount_point_field.as_deref(), status, &body, clock.now())
            .map_err(Denied::Unavailable)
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

impl Endpoint {
    fn post(&self, fields: &Map<String, Value>) -> Result<(u16, Vec<u8>), String> {
        let send = || {
            let mut request = self.agent.post(&self.url);
            if let Some(bearer) = &self.authorization_header {
                request = request.header("Authorization", bearer);
            }
            if matches!(self.format, HttpFormat::VerneMq | HttpFormat::Auto) {
                request = request.header("vernemq-hook", "auth_on_register");
            }
            if self.body_encoding == HttpBody::Json {
                return request.send_json(fields);
            }
            let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            request
                .send_form(fields.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| (name, text(value))))
        };
        let response = match send() {
            // Retry once, because the service may close an idle connection just as it is reused.
            Err(ureq::Error::Io(error)) if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {
                send()
            }
            response => response,
        };
        http::read_response(response, &self.url, MAX_RESPONSE_BYTES)
    }
}

#[cfg(test)]
mod tests;
