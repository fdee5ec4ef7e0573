//! Asks an HTTP service about credentials, with a timeout, a cache and limited concurrency.

use super::jwt::string_list;
use super::pool::Pool;
use super::{Credentials, Denied, FileError, Identity, MethodResult, Proof, fingerprint};
use crate::cache::VerdictCache;
use nightjar_base::{Tick, Wall};
use nightjar_platform::access;
use nightjar_policy::Grants;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, TlsProvider, parse_pem};
use ureq::{Agent, Proxy};

/// Requests that may wait, for each thread.
const QUEUED_PER_THREAD: usize = 64;
/// Size limit for a response.
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;

/// The HTTP service.
pub(super) struct Callout {
    agent: Agent,
    url: Arc<str>,
    bearer: Option<Arc<str>>,
    pool: Arc<Pool>,
    cache_duration: Duration,
    cache: VerdictCache<Verdict>,
}

/// The service's answer.
#[derive(Clone)]
enum Verdict {
    Yes(Identity),
    No,
    Unknown,
}

impl Callout {
    /// The service in the settings, if there is one.
    pub(super) fn new(settings: &nightjar_config::Auth, previous: Option<&Self>) -> Result<Option<Self>, FileError> {
        let Some(url) = &settings.http_url else { return Ok(None) };
        let problem = |text: String| FileError { key: "auth.http_url", text };
        let is_https = url.starts_with("https://");
        let authority = url.split_once("://").map_or(&**url, |(_, rest)| rest).split('/').next().unwrap_or_default();
        if authority.contains('@') {
            // The URL appears in logs and errors.
            let text = "expected an address without user and password: put secrets into auth.http_token";
            return Err(problem(text.to_owned()));
        }
        if !is_https && !url.starts_with("http://") {
            return Err(problem(format!(
                "expected an address that begins with http:// or https://, found {:?}",
                nightjar_config::shown_address(url)
            )));
        }
        let mut agent = Agent::config_builder()
            .timeout_global(Some(settings.http_timeout))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(proxy_for(url, |name| std::env::var(name).ok()))
            .user_agent(concat!("nightjar/", env!("CARGO_PKG_VERSION")));
        if is_https {
            agent = agent.tls_config(tls_config(settings.http_ca.as_deref())?);
        }
        let threads = settings.http_concurrency;
        let pool = match previous.filter(|previous| previous.pool.threads == threads) {
            Some(previous) => Arc::clone(&previous.pool),
            None => Arc::new(
                Pool::new("auth-http", threads, threads * QUEUED_PER_THREAD)
                    .map_err(|error| problem(error.to_string()))?,
            ),
        };
        Ok(Some(Self {
            agent: agent.build().into(),
            url: url.as_str().into(),
            bearer: settings.http_token.as_ref().map(|token| format!("Bearer {}", token.reveal()).into()),
            pool,
            cache_duration: settings.http_cache,
            cache: VerdictCache::new(settings.http_cache_size),
        }))
    }

    /// Identifies the service, to notice a change of its URL.
    pub(super) fn fingerprint(&self) -> u64 {
        fingerprint(&[self.url.as_bytes()])
    }

    pub(super) async fn authenticate(
        &self,
        attempt: &Credentials<'_>,
        now: Tick,
        wall: Wall,
    ) -> Result<MethodResult, Denied> {
        let address = attempt.address.map(|address| address.to_string()).unwrap_or_default();
        let digest = self.cache.digest(&[
            attempt.client_id.as_bytes(),
            attempt.user.unwrap_or_default().as_bytes(),
            attempt.password.unwrap_or_default(),
            address.as_bytes(),
            attempt.listener.as_bytes(),
        ]);
        let is_valid = |verdict: &Verdict| match verdict {
            Verdict::Yes(identity) => identity.expires.is_none_or(|expires| expires > wall),
            _ => true,
        };
        let verdict = match self.cache.get(&digest, now).filter(is_valid) {
            Some(verdict) => verdict,
            None => {
                let verdict = self.request_verdict(attempt, &address, wall).await?;
                self.cache.insert(digest, verdict.clone(), self.cache_duration, now);
                verdict
            }
        };
        Ok(match verdict {
            Verdict::Yes(identity) => {
                MethodResult::Yes(Identity { proof: Proof::Service(self.fingerprint()), ..identity })
            }
            Verdict::No => MethodResult::No,
            Verdict::Unknown => MethodResult::Unknown,
        })
    }

    async fn request_verdict(&self, attempt: &Credentials<'_>, address: &str, wall: Wall) -> Result<Verdict, Denied> {
        let mut request = json!({
            "client_id": attempt.client_id,
            "user": attempt.user,
            "address": address,
            "listener": attempt.listener,
        });
        match attempt.password.map(std::str::from_utf8) {
            Some(Ok(password)) => request["password"] = password.into(),
            Some(Err(_)) => {
                use base64::Engine as _;
                let encoded = base64::engine::general_purpose::STANDARD.encode(attempt.password.unwrap_or_default());
                request["password_base64"] = encoded.into();
            }
            None => {}
        }
        let user: Option<Arc<str>> = attempt.user.map(Into::into);
        let (agent, url, bearer) = (self.agent.clone(), Arc::clone(&self.url), self.bearer.clone());
        let answer = self.pool.run(move || post(&agent, &url, bearer.as_deref(), &request)).await;
        let (status, body) = answer.map_err(|_| Denied::Busy)?.map_err(Denied::Unavailable)?;
        match status {
            200 => parse_verdict(&body, user, wall).map_err(Denied::Unavailable),
            401 | 403 => Ok(Verdict::No),
            204 | 404 => Ok(Verdict::Unknown),
            other => Err(Denied::Unavailable(format!("unexpected status {other}"))),
        }
    }
}

fn post(agent: &Agent, url: &str, bearer: Option<&str>, question: &Value) -> Result<(u16, Vec<u8>), String> {
    let mut request = agent.post(url);
    if let Some(bearer) = bearer {
        request = request.header("Authorization", bearer);
    }
    // The error may contain the URL, never the request.
    let mut response = request
        .send_json(question)
        .map_err(|error| error.to_string().replace(url, &nightjar_config::shown_address(url)))?;
    let body =
        response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec().map_err(|error| error.to_string())?;
    Ok((response.status().as_u16(), body))
}

/// Parses `{"allow": true, "user": …, "groups": […], "publish": […], "subscribe": […], "expires_in": seconds}`.
fn parse_verdict(body: &[u8], user: Option<Arc<str>>, wall: Wall) -> Result<Verdict, String> {
    let answer: Value = serde_json::from_slice(body).map_err(|_| "expected JSON".to_owned())?;
    match answer.get("allow").and_then(Value::as_bool) {
        Some(true) => {}
        Some(false) => return Ok(Verdict::No),
        None => return Err("expected \"allow\" to be true or false".to_owned()),
    }
    let list = |key: &str| match answer.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(value) => string_list(value).map(Some).ok_or_else(|| format!("expected {key:?} to be a list of texts")),
    };
    let (publish, subscribe) = (list("publish")?, list("subscribe")?);
    let grants = if publish.is_none() && subscribe.is_none() {
        None
    } else {
        Some(Arc::new(Grants::new(&publish.unwrap_or_default(), &subscribe.unwrap_or_default())?))
    };
    let expires = match answer.get("expires_in") {
        None | Some(Value::Null) => None,
        Some(seconds) => {
            Some(wall.plus_seconds(seconds.as_u64().ok_or("expected \"expires_in\" to be a number of seconds")?))
        }
    };
    let named = answer.get("user").and_then(Value::as_str).map(Into::into);
    let groups = list("groups")?.unwrap_or_default().into_iter().map(Into::into).collect();
    Ok(Verdict::Yes(Identity { user: named.or(user), groups, grants, expires, method: "http", proof: Proof::None }))
}

/// The proxy that the environment names for `url`, as curl and others read it: one variable for each scheme, and none for
/// services on this machine.
fn proxy_for(url: &str, variable: impl Fn(&str) -> Option<String>) -> Option<Proxy> {
    let uri: ureq::http::Uri = url.parse().ok()?;
    let host = uri.host()?.trim_matches(['[', ']']);
    if host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
    {
        return None;
    }
    let names =
        if uri.scheme_str() == Some("https") { ["https_proxy", "HTTPS_PROXY"] } else { ["http_proxy", "HTTP_PROXY"] };
    let first_of = |names: &[&str]| names.iter().filter_map(|name| variable(name)).find(|found| !found.is_empty());
    let address = first_of(&names).or_else(|| first_of(&["all_proxy", "ALL_PROXY"]))?;
    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
    let excluded = first_of(&["no_proxy", "NO_PROXY"]).unwrap_or_default();
    if excluded.split([',', ' ']).any(|entry| excludes(entry.trim(), host, port)) {
        return None;
    }
    Proxy::new(&address).ok()
}

/// Whether an entry of `NO_PROXY` means this host: `*`, a network, or an address or domain, perhaps with a port.
fn excludes(entry: &str, host: &str, port: u16) -> bool {
    if let Some((network, length)) = entry.split_once('/') {
        let (differing, bits) = match (network.trim_matches(['[', ']']).parse(), host.parse()) {
            (Ok(IpAddr::V4(one)), Ok(IpAddr::V4(other))) => (u128::from(one.to_bits() ^ other.to_bits()) << 96, 32),
            (Ok(IpAddr::V6(one)), Ok(IpAddr::V6(other))) => (one.to_bits() ^ other.to_bits(), 128),
            _ => return false,
        };
        return length.parse().is_ok_and(|length: u32| length <= bits && differing.leading_zeros() >= length);
    }
    let name = match entry.rsplit_once(':').filter(|_| entry.parse::<IpAddr>().is_err() && !entry.ends_with(']')) {
        Some((name, theirs)) if theirs.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    let domain = name.trim_matches(['[', ']']).trim_start_matches('*').trim_start_matches('.').to_ascii_lowercase();
    let is_below = |above: &str| above.is_empty() || above.ends_with('.');
    name == "*" || (!domain.is_empty() && host.to_ascii_lowercase().strip_suffix(&domain).is_some_and(is_below))
}

fn tls_config(ca: Option<&Path>) -> Result<TlsConfig, FileError> {
    let path = ca.unwrap_or(Path::new("/etc/ssl/certs/ca-certificates.crt"));
    let problem = |why: String| FileError { key: "auth.http_ca", text: format!("{}: {why}", path.display()) };
    let text = access::read_text(path).map_err(problem)?;
    let certificate = |item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    };
    let roots: Vec<Certificate<'static>> = parse_pem(text.as_bytes()).filter_map(certificate).collect();
    if roots.is_empty() {
        return Err(problem("expected certificates in PEM, found none".to_owned()));
    }
    Ok(TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(nightjar_crypto::tls_provider())
        .root_certs(RootCerts::from(roots))
        .build())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use nightjar_platform::task;
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// A service that gives everybody the same answer and counts the requests.
    fn service(answer: &'static str) -> (String, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/auth", listener.local_addr().unwrap());
        let requests = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&requests);
        task::thread("service", move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut request = Vec::new();
                let mut buffer = [0; 4096];
                while !request.ends_with(b"}") {
                    let got = stream.read(&mut buffer).unwrap();
                    request.extend_from_slice(&buffer[..got]);
                }
                count.fetch_add(1, Ordering::SeqCst);
                let _ = stream.write_all(answer.as_bytes());
            }
        })
        .unwrap();
        (url, requests)
    }

    fn callout(url: &str) -> Callout {
        let settings = nightjar_config::Auth {
            http_url: Some(url.to_owned()),
            http_timeout: Duration::from_millis(500),
            ..nightjar_config::Auth::default()
        };
        Callout::new(&settings, None).unwrap().unwrap()
    }

    fn attempt<'a>(password: &'a [u8]) -> Credentials<'a> {
        Credentials {
            client_id: "c1",
            user: Some("ann"),
            password: Some(password),
            address: None,
            listener: "main",
            certificate_user: None,
            anonymous: false,
            methods: None,
        }
    }

    #[test]
    fn a_proxy_of_the_environment_is_for_its_scheme() {
        let environment = |name: &str| match name {
            "HTTPS_PROXY" => Some("http://secure:3128".to_owned()),
            "http_proxy" => Some("http://plain:3128".to_owned()),
            "NO_PROXY" => Some("inside.example, .lan,10.0.0.7,172.16.0.0/12,10.9.0.1:8000,fd00::/8,fe::1".to_owned()),
            "no_proxy" => Some(String::new()),
            _ => None,
        };
        for (url, proxy) in [
            ("https://auth.example/x", Some("secure")),
            ("http://auth.example/x", Some("plain")),
            ("http://notinside.example/x", Some("plain")),
            ("http://127.0.0.1:8080/x", None),
            ("https://localhost/x", None),
            ("http://[::1]:8080/x", None),
            ("https://inside.example/x", None),
            ("https://a.inside.example/x", None),
            ("http://auth.lan/x", None),
            ("http://10.0.0.7/x", None),
            ("http://172.31.0.1/x", None),
            ("http://172.32.0.1/x", Some("plain")),
            ("http://10.9.0.1:8000/x", None),
            ("http://10.9.0.1/x", Some("plain")),
            ("http://[fd12::1]/x", None),
            ("http://[fe::1]/x", None),
            ("http://[fe::2]/x", Some("plain")),
        ] {
            let found = proxy_for(url, environment);
            assert_eq!(found.as_ref().map(Proxy::host), proxy, "{url}");
        }
        let everything = |name: &str| (name == "ALL_PROXY").then(|| "http://any:1".to_owned());
        assert!(proxy_for("https://auth.example/", everything).is_some());
    }

    #[tokio::test]
    async fn verdicts_of_the_service_are_cached() {
        let body = r#"{"allow":true,"groups":["ops"],"publish":["up/#"],"expires_in":60}"#;
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
        let (url, requests) = service(answer.leak());
        let callout = callout(&url);
        for _ in 0..3 {
            let MethodResult::Yes(identity) = callout.authenticate(&attempt(b"pw"), Tick(0), Wall(0)).await.unwrap()
            else {
                panic!("it is her")
            };
            assert_eq!((identity.user.as_deref(), identity.expires), (Some("ann"), Some(Wall(60_000))));
            assert!(identity.grants.is_some() && &*identity.groups[0] == "ops");
        }
        assert_eq!(requests.load(Ordering::SeqCst), 1);
        callout.authenticate(&attempt(b"other"), Tick(0), Wall(0)).await.unwrap();
        callout.authenticate(&attempt(b"pw"), Tick(60_000), Wall(60_000)).await.unwrap();
        assert_eq!(requests.load(Ordering::SeqCst), 3);
    }

    #[tokio::test]
    async fn only_a_valid_response_authenticates() {
        for (answer, yes, no, unknown) in [
            ("HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n", false, true, false),
            ("HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n", false, false, true),
            ("HTTP/1.1 500 Oops\r\nContent-Length: 0\r\nConnection: close\r\n\r\n", false, false, false),
            ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}", false, false, false),
            ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: close\r\n\r\ntrue", false, false, false),
            (
                "HTTP/1.1 302 Found\r\nLocation: http://x/\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
                false,
                false,
                false,
            ),
            ("garbage", false, false, false),
        ] {
            let (url, _) = service(answer);
            let result = callout(&url).authenticate(&attempt(b"canary"), Tick(0), Wall(0)).await;
            assert_eq!(matches!(result, Ok(MethodResult::Yes(_))), yes, "{answer}");
            assert_eq!(matches!(result, Ok(MethodResult::No)), no, "{answer}");
            assert_eq!(matches!(result, Ok(MethodResult::Unknown)), unknown, "{answer}");
            if let Err(denied) = result {
                assert!(!denied.to_string().contains("canary"), "{denied}");
            }
        }
        let gone = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let result = callout(&format!("http://{gone}/")).authenticate(&attempt(b"pw"), Tick(0), Wall(0)).await;
        assert!(matches!(result, Err(Denied::Unavailable(_))));
    }
}
