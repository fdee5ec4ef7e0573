//! The HTTP client for the authentication service, identity providers and alert webhooks.

use crate::FileError;
use nightjar_config::shown_address;
use nightjar_platform::access;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use ureq::http::{Response, Uri};
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, TlsProvider, parse_pem};
use ureq::{Agent, Body, Proxy};

const MAX_ERROR_BODY_BYTES: u64 = 64 << 10;

/// Checks a URL before it is used.
///
/// # Errors
/// If it is not an HTTP URL, or contains credentials.
pub fn check_url(url: &str) -> Result<(), String> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    if rest.and_then(|rest| rest.split('/').next()).is_some_and(|authority| authority.contains('@')) {
        // Reject credentials in the URL, because the URL appears in logs and errors.
        return Err("expected a URL without a user name or password".to_owned());
    }
    if rest.is_none() || url.parse::<Uri>().is_err() {
        return Err(format!("expected a URL that begins with http:// or https://, found {:?}", shown_address(url)));
    }
    Ok(())
}

pub(crate) fn is_https(url: &str) -> bool {
    url.starts_with("https://")
}

/// Whether the host of `url` is `localhost` or a loopback address.
pub(crate) fn is_loopback(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Builds an HTTP client for `url` that follows no redirects. The client trusts the CAs in the file `ca`, or else those
/// of the system.
pub(crate) fn build_agent(
    url: &str,
    timeout: Duration,
    ca_setting: &'static str,
    ca: Option<&Path>,
) -> Result<Agent, FileError> {
    let mut config = Agent::config_builder()
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(proxy_for(url, |name| std::env::var(name).ok()))
        .user_agent(concat!("nightjar/", env!("CARGO_PKG_VERSION")));
    if is_https(url) {
        let roots = ca
            .map_or_else(load_system_root_certificates, load_root_certificates)
            .map_err(|text| FileError { key: ca_setting, text })?;
        let tls = TlsConfig::builder()
            .provider(TlsProvider::Rustls)
            .unversioned_rustls_crypto_provider(nightjar_crypto::tls_provider())
            .root_certs(RootCerts::from(roots));
        config = config.tls_config(tls.build());
    }
    Ok(config.build().into())
}

/// Sends a blocking POST request. Only an unsuccessful response is returned with the start of its body.
///
/// # Errors
/// If there is no response. The error omits the path of the URL, which is the secret of many webhooks.
pub fn post(
    url: &str,
    headers: &[(&str, String)],
    body: &[u8],
    timeout: Duration,
) -> Result<Response<Vec<u8>>, String> {
    let request = build_agent(url, timeout, "", None).map_err(|error| error.text)?.post(url);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, value.as_bytes()));
    let response = request.send(body).map_err(|error| match &error {
        ureq::Error::Io(cause)
            if let Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) =
                cause.get_ref().and_then(|inner| inner.downcast_ref()) =>
        {
            "the server does not speak TLS: check the port, or use http://".to_owned()
        }
        _ => error.to_string().replace(url, "the URL"),
    })?;
    let ((head, body), mut start) = (response.into_parts(), Vec::new());
    if !head.status.is_success() {
        // The status is valid even if the body is incomplete.
        let _ = body.into_reader().take(MAX_ERROR_BODY_BYTES).read_to_end(&mut start);
    }
    Ok(Response::from_parts(head, start))
}

/// Reads the status and body of the response from `url`. Error messages omit the secret parts of the URL.
pub(crate) fn read_response(
    response: Result<Response<Body>, ureq::Error>,
    url: &str,
    max_bytes: u64,
) -> Result<(u16, Vec<u8>), String> {
    let describe = |error: ureq::Error| error.to_string().replace(url, &shown_address(url));
    let mut response = response.map_err(describe)?;
    let body = response.body_mut().with_config().limit(max_bytes).read_to_vec().map_err(describe)?;
    Ok((response.status().as_u16(), body))
}

fn load_system_root_certificates() -> Result<Vec<Certificate<'static>>, String> {
    let roots = rustls_native_certs::load_native_certs().certs;
    if roots.is_empty() {
        return Err("the system trust store is empty: install ca-certificates, or specify a CA file".to_owned());
    }
    Ok(roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect())
}

fn load_root_certificates(path: &Path) -> Result<Vec<Certificate<'static>>, String> {
    let text = access::read_text(path).map_err(|cause| format!("{}: {cause}", path.display()))?;
    let certificate = |item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    };
    let roots: Vec<_> = parse_pem(text.as_bytes()).filter_map(certificate).collect();
    if roots.is_empty() {
        return Err(format!("{}: expected certificates in PEM, found none", path.display()));
    }
    Ok(roots)
}

/// The proxy for `url` according to the environment, read as curl does, with one variable per scheme. Loopback URLs use
/// no proxy.
fn proxy_for(url: &str, variable: impl Fn(&str) -> Option<String>) -> Option<Proxy> {
    let uri: Uri = url.parse().ok()?;
    let host = uri.host()?.trim_matches(['[', ']']);
    if is_loopback(url) {
        return None;
    }
    let names =
        if uri.scheme_str() == Some("https") { ["https_proxy", "HTTPS_PROXY"] } else { ["http_proxy", "HTTP_PROXY"] };
    let first_of = |names: &[&str]| names.iter().filter_map(|name| variable(name)).find(|found| !found.is_empty());
    let address = first_of(&names).or_else(|| first_of(&["all_proxy", "ALL_PROXY"]))?;
    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
    let excluded = first_of(&["no_proxy", "NO_PROXY"]).unwrap_or_default();
    if excluded.split([',', ' ']).any(|entry| no_proxy_matches(entry.trim(), host, port)) {
        return None;
    }
    tunnelling_proxy(&address).ok()
}

/// The proxy at `address`, which gets every request through CONNECT. Otherwise its own answer to a plain HTTP request,
/// such as a login page or a 403, would count as the decision of the authentication service.
fn tunnelling_proxy(address: &str) -> Result<Proxy, ureq::Error> {
    let parsed = Proxy::new(address)?;
    let mut proxy = Proxy::builder(parsed.protocol()).host(parsed.host()).port(parsed.port()).force_tunnel(true);
    if let Some(user) = parsed.username() {
        proxy = proxy.username(user);
    }
    if let Some(password) = parsed.password() {
        proxy = proxy.password(password);
    }
    proxy.build()
}

/// Whether a `NO_PROXY` entry matches the host. An entry is `*`, a network, or an address or domain with an optional
/// port.
fn no_proxy_matches(entry: &str, host: &str, port: u16) -> bool {
    if let Some((network, length)) = entry.split_once('/') {
        let (differing, bits) = match (network.trim_matches(['[', ']']).parse(), host.parse()) {
            (Ok(IpAddr::V4(one)), Ok(IpAddr::V4(other))) => (u128::from(one.to_bits() ^ other.to_bits()) << 96, 32),
            (Ok(IpAddr::V6(one)), Ok(IpAddr::V6(other))) => (one.to_bits() ^ other.to_bits(), 128),
            _ => return false,
        };
        return length.parse().is_ok_and(|length: u32| length <= bits && differing.leading_zeros() >= length);
    }
    let name = match entry.rsplit_once(':').filter(|_| entry.parse::<IpAddr>().is_err() && !entry.ends_with(']')) {
        Some((name, entry_port)) if entry_port.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    let domain = name.trim_matches(['[', ']']).trim_start_matches('*').trim_start_matches('.').to_ascii_lowercase();
    let is_below = |above: &str| above.is_empty() || above.ends_with('.');
    name == "*" || (!domain.is_empty() && host.to_ascii_lowercase().strip_suffix(&domain).is_some_and(is_below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_variables_apply_per_scheme_and_respect_no_proxy() {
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

    #[test]
    fn plain_requests_are_tunnelled_through_the_proxy_with_its_credentials() {
        for (address, expected) in [
            ("proxy:3128", ("proxy", 3128, None, None)),
            ("https://[fd00::1]", ("[fd00::1]", 443, None, None)),
            ("http://a%40b:p%3Aw@proxy:1", ("proxy", 1, Some("a@b"), Some("p:w"))),
        ] {
            let proxy = proxy_for("http://auth.example/", |name| (name == "http_proxy").then(|| address.to_owned()));
            let proxy = proxy.expect(address);
            assert!(proxy.force_tunnel(), "{address}");
            assert_eq!((proxy.host(), proxy.port(), proxy.username(), proxy.password()), expected);
        }
    }
}
