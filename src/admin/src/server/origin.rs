//! Checks where a request comes from: its transport, its `Host` and `Origin` headers, and the client behind a proxy.

use crate::http::caller::CallerAddress;
use crate::http::cookie::ArrivedOverTls;
use crate::http::response::ApiError;
use crate::model::access::AccessSettings;
use crate::state::AdminState;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use nightjar_transport::parse_hop;
use std::net::{IpAddr, SocketAddr};

/// The paths of health checks. Plain HTTP serves them even if HTTPS is enabled.
pub(super) const HEALTH_PATHS: [&str; 3] = ["/livez", "/readyz", "/startupz"];

/// Checks the request's transport and origin. Returns the caller's address, or the error with which to reject the
/// request.
pub(super) fn check_request_origin(state: &AdminState, request: &Request) -> Result<CallerAddress, ApiError> {
    let from = request.extensions().get::<CallerAddress>().copied().unwrap_or(CallerAddress::User(u32::MAX));
    let CallerAddress::Address(peer) = from else { return Ok(from) };
    let access = state.access.load();
    if !matches!(request.extensions().get(), Some(ArrivedOverTls(true))) {
        let path = request.uri().path();
        let needs_no_secret =
            HEALTH_PATHS.contains(&path) || (path == "/metrics" && state.settings.load().open_metrics);
        if access.tls.is_some() && !needs_no_secret {
            return Err(ApiError::new(StatusCode::BAD_REQUEST, "this port uses HTTPS: begin the URL with https://"));
        }
        if state.listens_on_loopback {
            check_host(request.headers(), &access.config.host_names)?;
        }
    }
    Ok(CallerAddress::Address(client_address(&access, peer, request.headers())))
}

/// Returns the client's address. If `peer` is a trusted proxy, that is the last address in `X-Forwarded-For` that is
/// not a trusted proxy. The client may have forged the earlier addresses.
fn client_address(access: &AccessSettings, peer: SocketAddr, headers: &HeaderMap) -> SocketAddr {
    let hops = headers.get_all("x-forwarded-for").iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let mut hops: Vec<_> = hops.collect();
    let mut address = peer;
    while access.trusts_proxy(address.ip())
        && let Some(ip) = hops.pop().and_then(parse_hop)
    {
        address = SocketAddr::new(ip, 0);
    }
    address
}

/// Whether the request's `Origin` header matches its `Host` header, or is absent.
pub(super) fn is_same_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return true };
    let host = headers.get(header::HOST).map(header::HeaderValue::as_bytes);
    let is_host = |scheme: &str| origin.as_bytes().strip_prefix(scheme.as_bytes()).is_some_and(|own| Some(own) == host);
    is_host("http://") || is_host("https://")
}

/// Accepts a `Host` header only if it is `localhost`, an IP address or one of `names`. This prevents DNS rebinding: a
/// foreign page could resolve its own name to a loopback address and send requests from the user's browser. With HTTPS,
/// the certificate prevents that. A missing `Host` is accepted, because browsers always send one, but load balancers
/// that probe with HTTP/1.0 do not.
fn check_host(headers: &HeaderMap, names: &[String]) -> Result<(), ApiError> {
    if headers.get(header::HOST).is_none_or(|host| host.to_str().is_ok_and(|host| is_own_host(host, names))) {
        return Ok(());
    }
    let text = "unknown host name for the admin API: use localhost, or add the name to admin.host_names";
    Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, text))
}

fn is_own_host(host: &str, names: &[String]) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !name.ends_with(':') => name,
        _ => host,
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok()
        || names.iter().any(|own| own.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_and_configured_host_names_are_accepted() {
        let names = ["mqtt.example".to_owned()];
        for host in ["localhost", "127.0.0.1", "127.0.0.1:9883", "[::1]:9883", "[::1]", "LOCALHOST:1", "MQTT.example:1"]
        {
            assert!(is_own_host(host, &names), "{host}");
        }
        for host in ["", "evil.example", "evil.example:9883", "localhost.evil.example", "127.0.0.1.evil.example:9883"] {
            assert!(!is_own_host(host, &names), "{host}");
        }
    }

    #[test]
    fn only_trusted_proxies_can_name_the_client() {
        let mut access = AccessSettings::default();
        access.config.trusted_proxies = vec!["10.0.0.0/8".parse().expect("it is a network")];
        for (peer, header, expected) in [
            ([10, 0, 0, 1], "192.0.2.9, 198.51.100.7, 10.0.0.2", "198.51.100.7"),
            ([10, 0, 0, 1], "192.0.2.9, unknown", "10.0.0.1"),
            ([192, 0, 2, 1], "198.51.100.7", "192.0.2.1"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("x-forwarded-for", header.parse().expect("it is a header"));
            assert_eq!(client_address(&access, (peer, 1).into(), &headers).ip().to_string(), expected, "{header}");
        }
    }
}
