//! Authorization of requests.
//!
//! A token gives full access or read-only access. It comes with each request (`Authorization: Bearer …`), or once at
//! the login, after which a cookie replaces it. On the Unix socket the broker's own user needs none.

use crate::http::caller::{Caller, CallerAddress, Scope};
use crate::http::response::ApiError;
use crate::server::masking;
use crate::state::AdminState;
use crate::state::logins::cookie_name;
use crate::state::public_paths::is_public;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use nightjar_platform::task;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// Delay before a request with a wrong token is answered.
const WRONG_TOKEN_DELAY: Duration = Duration::from_millis(250);

/// Middleware that authorizes a request.
pub(crate) async fn authorize(State(state): State<Arc<AdminState>>, mut request: Request, next: Next) -> Response {
    let from = request.extensions().get::<CallerAddress>().copied().unwrap_or(CallerAddress::User(u32::MAX));
    if let Err(failure) = check_host(&state, from, request.headers()) {
        return failure.into_response();
    }
    match identify(&state, from, request.headers()) {
        Ok(Some(caller)) => {
            let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
            if !is_read && caller.scope == Scope::Read && !is_public(&state, request.uri().path()) {
                return ApiError::new(StatusCode::FORBIDDEN, "this token is read-only").into_response();
            }
            request.extensions_mut().insert(caller);
            let must_mask = !caller.is_full() && masking::has_addresses(request.uri().path());
            let response = next.run(request).await;
            if must_mask { masking::mask_addresses(response).await } else { response }
        }
        Ok(None) if is_public(&state, request.uri().path()) => next.run(request).await,
        Ok(None) => {
            ApiError::new(StatusCode::UNAUTHORIZED, "a token is required: Authorization: Bearer …").into_response()
        }
        Err(failure) => {
            task::sleep(WRONG_TOKEN_DELAY).await;
            failure.into_response()
        }
    }
}

/// Authenticates the caller; `None` if the request has no credentials.
fn identify(state: &AdminState, from: CallerAddress, headers: &HeaderMap) -> Result<Option<Caller>, ApiError> {
    let caller = |scope, by| Some(Caller { from, scope, method: by });
    let wrong = || ApiError::new(StatusCode::UNAUTHORIZED, "wrong token");
    if let Some(value) = headers.get(header::AUTHORIZATION) {
        let text = value.to_str().ok().and_then(|text| text.split_once(' '));
        let token = text.filter(|(kind, _)| kind.eq_ignore_ascii_case("bearer")).map(|(_, token)| token.trim());
        let scope = token.and_then(|token| state.tokens.load().scope_of(token)).ok_or_else(wrong)?;
        return Ok(caller(scope, "token"));
    }
    if let CallerAddress::User(uid) = from
        && (uid == state.uid || uid == 0)
    {
        return Ok(caller(Scope::Full, "user"));
    }
    let Some(id) = cookie(headers) else { return Ok(None) };
    // Browsers send the cookie by themselves, so only accept it from our own pages.
    let same_origin = headers.get(header::ORIGIN).is_none_or(|origin| is_same_origin(origin.as_bytes(), headers));
    // An expired login is not an error: the page asks for the token again.
    Ok(state
        .logins
        .lock()
        .scope_of(id, state.handle.totals().0)
        .filter(|_| same_origin)
        .and_then(|scope| caller(scope, "login")))
}

fn cookie(headers: &HeaderMap) -> Option<&str> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let name = cookie_name(headers);
    all.flat_map(|value| value.split(';')).find_map(|pair| pair.trim().strip_prefix(&*name)?.strip_prefix('='))
}

/// Whether `origin` is the address that the request was sent to.
fn is_same_origin(origin: &[u8], headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).map(header::HeaderValue::as_bytes);
    ["http://", "https://"]
        .iter()
        .any(|scheme| origin.strip_prefix(scheme.as_bytes()).is_some_and(|own| Some(own) == host))
}

/// On a loopback address, accepts only host names of this machine. Any other name was made to resolve to it, so that a
/// foreign page can send requests from the user's browser (DNS rebinding). Browsers always name a host; load balancers that
/// probe by HTTP/1.0 do not.
fn check_host(state: &AdminState, from: CallerAddress, headers: &HeaderMap) -> Result<(), ApiError> {
    if !state.loopback || !matches!(from, CallerAddress::Address(_)) {
        return Ok(());
    }
    let Some(host) = headers.get(header::HOST) else { return Ok(()) };
    if host.to_str().is_ok_and(is_local) {
        return Ok(());
    }
    Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, "unknown host name for the admin API: use localhost"))
}

fn is_local(host: &str) -> bool {
    let bare = |host: &str| host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !name.ends_with(':') => bare(name),
        _ => bare(host),
    };
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_local() {
        for host in ["localhost", "localhost:9883", "127.0.0.1", "127.0.0.1:9883", "[::1]:9883", "[::1]", "LOCALHOST:1"]
        {
            assert!(is_local(host), "{host}");
        }
        for host in ["", "evil.example", "evil.example:9883", "localhost.evil.example", "127.0.0.1.evil.example:9883"] {
            assert!(!is_local(host), "{host}");
        }
    }

    #[test]
    fn the_cookie_is_found_among_others() {
        let mut headers = HeaderMap::new();
        headers.append(header::COOKIE, "a=b; nightjar=xyz; c=d".parse().expect("it is a header"));
        assert_eq!(cookie(&headers), Some("xyz"));
        headers.insert(header::COOKIE, "nightjars=xyz".parse().expect("it is a header"));
        assert_eq!(cookie(&headers), None);
        headers.insert(header::COOKIE, "nightjar-9881=one; nightjar-9882=two".parse().expect("it is a header"));
        for (host, expected) in [("localhost:9882", Some("two")), ("[::1]:9881", Some("one")), ("[::1]", None)] {
            headers.insert(header::HOST, host.parse().expect("it is a header"));
            assert_eq!(cookie(&headers), expected, "{host}");
        }
    }
}
