//! Downloads the key set of an identity provider. The last good set stays in use during an outage, also across restarts.

use super::keys::{Key, MAX_KEY_SET_BYTES, parse_key_set};
use crate::{FileError, fingerprint, http};
use nightjar_base::{Tick, millis};
use nightjar_config::shown_address;
use nightjar_platform::{access, atomic_file, task};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The timeout for each HTTP request to the identity provider.
const KEY_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum interval between unscheduled downloads, which follow a token with an unknown key or a failed download.
const MIN_DOWNLOAD_INTERVAL_MILLIS: u64 = 5_000;

pub(super) struct Provider {
    source: KeySetSource,
    refresh_interval_millis: u64,
    /// The time of the next scheduled key download. A configuration reload resets this time.
    next_refresh_tick: AtomicU64,
    /// The downloaded keys and the download status. They survive a configuration reload if the URL stays the same.
    state: Arc<Mutex<DownloadState>>,
    /// A semaphore with one permit, which the download thread holds while it runs.
    download_permit: Arc<tokio::sync::Semaphore>,
}

#[derive(Clone)]
struct KeySetSource {
    /// The URL of the key set, or of the discovery document of `issuer`.
    url: String,
    issuer: Option<String>,
    ca_file: Option<PathBuf>,
}

#[derive(Default)]
struct DownloadState {
    keys: Arc<[Key]>,
    /// Whether `keys` has changed since the last poll.
    have_keys_changed: bool,
    /// Why the last download failed.
    download_error: Option<String>,
    /// The earliest tick at which an unknown key or a failed download may trigger another download.
    earliest_unscheduled_tick: u64,
    cache_file: Option<PathBuf>,
}

impl Provider {
    /// Creates the provider from the settings, without downloading anything. Returns `None` if none is configured.
    pub(super) fn new(settings: &nightjar_config::Auth, previous: Option<&Self>) -> Result<Option<Self>, FileError> {
        let error = |text: &str| Err(FileError { key: "auth.jwt_discovery", text: text.to_owned() });
        let (key, url, issuer) = match (settings.jwt_discovery, settings.jwks_url(), &settings.jwt_issuer) {
            (false, None, _) => return Ok(None),
            (false, Some(url), _) => ("auth.jwt_jwks", url.to_owned(), None),
            (true, None, Some(issuer)) => {
                let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
                ("auth.jwt_issuer", url, Some(issuer.clone()))
            }
            (true, None, None) => return error("expected auth.jwt_issuer to be set to the provider's issuer URL"),
            (true, Some(_), _) => return error("expected either discovery or a URL in auth.jwt_jwks, found both"),
        };
        http::check_url(issuer.as_ref().unwrap_or(&url)).map_err(|text| FileError { key, text })?;
        let source = KeySetSource { url, issuer, ca_file: settings.jwt_ca.clone() };
        source.build_http_agent(&source.url)?;
        let (state, download_permit) = match previous.filter(|previous| previous.source.url == source.url) {
            Some(previous) => (Arc::clone(&previous.state), Arc::clone(&previous.download_permit)),
            None => (Arc::default(), Arc::new(tokio::sync::Semaphore::new(1))),
        };
        Ok(Some(Self {
            source,
            refresh_interval_millis: millis(settings.jwt_refresh),
            next_refresh_tick: 0.into(),
            state,
            download_permit,
        }))
    }

    pub(super) fn url(&self) -> &str {
        &self.source.url
    }

    pub(super) fn keys(&self) -> Arc<[Key]> {
        Arc::clone(&self.state.lock().keys)
    }

    /// Why the last download failed, if it did.
    pub(super) fn download_error(&self) -> Option<String> {
        self.state.lock().download_error.clone()
    }

    /// Loads the keys that an earlier process stored in `path`, and stores future downloads there.
    pub(super) fn use_cache_file(&self, path: &Path) {
        let mut state = self.state.lock();
        if state.cache_file.is_none() {
            state.cache_file = Some(path.to_owned());
            state.keys = self.source.read_cache(path).unwrap_or_default().into();
        }
    }

    /// Starts a download if one is due. Returns whether the keys have changed since the last call.
    pub(super) fn poll_key_download(&self, now: Tick) -> bool {
        if now.0 >= self.next_refresh_tick.load(Ordering::Relaxed) && self.start_download() {
            self.next_refresh_tick.store(now.0 + self.refresh_interval_millis, Ordering::Relaxed);
        } else if self.download_error().is_some() {
            self.start_unscheduled_download(now);
        }
        std::mem::take(&mut self.state.lock().have_keys_changed)
    }

    /// Downloads the keys if the rate limit allows it, and waits for any download in progress.
    pub(super) async fn refresh_keys(&self, now: Tick) {
        self.start_unscheduled_download(now);
        drop(self.download_permit.acquire().await);
    }

    fn start_unscheduled_download(&self, now: Tick) {
        let mut state = self.state.lock();
        // The first download does not count against the rate limit, so that a key rotation right after startup is
        // noticed.
        let is_first = state.keys.is_empty() && state.download_error.is_none();
        if now.0 >= state.earliest_unscheduled_tick && self.start_download() && !is_first {
            state.earliest_unscheduled_tick = now.0 + MIN_DOWNLOAD_INTERVAL_MILLIS;
        }
    }

    /// Starts downloading the key set on a new thread. Returns false if a download is already in progress, or no thread
    /// can be started.
    fn start_download(&self) -> bool {
        let Ok(permit) = Arc::clone(&self.download_permit).try_acquire_owned() else { return false };
        let (source, state) = (self.source.clone(), Arc::clone(&self.state));
        let download = move || {
            source.download_and_store(&state);
            drop(permit);
        };
        task::isolated_thread("auth-jwks", download).is_ok()
    }
}

impl KeySetSource {
    fn build_http_agent(&self, url: &str) -> Result<ureq::Agent, FileError> {
        http::build_agent(url, KEY_DOWNLOAD_TIMEOUT, "auth.jwt_ca", self.ca_file.as_deref())
    }

    fn download_and_store(&self, state: &Mutex<DownloadState>) {
        let url = shown_address(&self.url);
        let (set, keys) = match self.download() {
            Ok(downloaded) => downloaded,
            Err(error) => {
                let mut state = state.lock();
                if state.download_error.as_ref() != Some(&error) {
                    tracing::warn!(url, error, cached_keys = state.keys.len(), "cannot download the key set; retrying");
                }
                state.download_error = Some(error);
                return;
            }
        };
        let cache_file = state.lock().cache_file.clone();
        if let Some(path) = cache_file
            && let Err(error) = self.write_cache(&path, &set)
        {
            tracing::warn!(file = %path.display(), %error, "cannot store the key set");
        }
        let mut state = state.lock();
        let has_changed = !state.keys.iter().map(|key| key.fingerprint).eq(keys.iter().map(|key| key.fingerprint));
        if state.download_error.take().is_some() || has_changed {
            tracing::info!(url, keys = keys.len(), "downloaded the key set");
        }
        state.have_keys_changed |= has_changed;
        state.keys = keys.into();
    }

    fn download(&self) -> Result<(Value, Vec<Key>), String> {
        let mut set = self.get_json(&self.url)?;
        match (&self.issuer, set["jwks_uri"].as_str()) {
            (None, None) => {}
            (None, Some(_)) => return Err("the URL has a discovery document; use auth.jwt_discovery".to_owned()),
            (Some(_), None) => return Err("the discovery document has no jwks_uri".to_owned()),
            // The document must name the expected issuer (OpenID Connect Discovery 1.0, section 4.3).
            (Some(issuer), Some(_)) if set["issuer"] != **issuer => {
                return Err(format!("auth.jwt_issuer must equal the provider's issuer, {}", set["issuer"]));
            }
            (Some(issuer), Some(url)) if http::is_https(issuer) && !http::is_https(url) => {
                return Err("the jwks_uri of the discovery document does not use https".to_owned());
            }
            (Some(_), Some(url)) => {
                set = self.get_json(url).map_err(|cause| format!("{}: {cause}", shown_address(url)))?
            }
        }
        self.parse(&set).map(|keys| (set, keys))
    }

    fn get_json(&self, url: &str) -> Result<Value, String> {
        http::check_url(url)?;
        let request =
            self.build_http_agent(url).map_err(|error| error.text)?.get(url).header("Accept", "application/json, */*");
        match http::read_response(request.call(), url, MAX_KEY_SET_BYTES)? {
            (200, body) => serde_json::from_slice(&body).map_err(|error| format!("expected JSON: {error}")),
            (status @ 300..=399, _) => Err(format!("status {status}: redirects are not followed; use the final URL")),
            (status, _) => Err(format!("unexpected status {status}")),
        }
    }

    fn parse(&self, set: &Value) -> Result<Vec<Key>, String> {
        parse_key_set(set, http::is_loopback(&self.url))
    }

    /// A hash of the URL. The cache file records it instead of the URL, which may contain a secret.
    fn url_fingerprint(&self) -> String {
        format!("{:016x}", fingerprint(&[self.url.as_bytes()]))
    }

    fn read_cache(&self, path: &Path) -> Option<Vec<Key>> {
        let set: Value = serde_json::from_str(&access::read_text(path).ok()?).ok()?;
        self.parse(&set).ok().filter(|_| set["source"] == self.url_fingerprint())
    }

    fn write_cache(&self, path: &Path, set: &Value) -> std::io::Result<()> {
        let text = json!({"source": self.url_fingerprint(), "keys": set["keys"]}).to_string();
        if access::read_text(path).is_ok_and(|stored| stored == text) {
            return Ok(());
        }
        atomic_file::write_atomic(path, text.as_bytes())
    }
}
