//! Authenticates requests, and checks the caller's role against the table of operations.

use crate::api::login::{UNKNOWN_ACCOUNT_NAME, WRONG_TOKEN_DELAY};
use crate::http::caller::{Caller, CallerAddress, Credential, Principal};
use crate::http::cookie;
use crate::http::response::{ApiError, add_warning};
use crate::http::token::Token;
use crate::model::Role;
use crate::server::operations::Requirement;
use crate::server::{audited, masking, origin, revocable};
use crate::state::AdminState;
use crate::state::logins::MAX_LOGINS_PER_OWNER;
use crate::state::public_paths::is_public_path;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use nightjar_auth::is_token;
use nightjar_broker::AuditLog;
use nightjar_platform::task;
use std::sync::Arc;

/// The number of single sign-on tokens that a node remembers, so that it audits each login only once.
const MAX_REMEMBERED_SIGN_ONS: usize = 16 * MAX_LOGINS_PER_OWNER;

/// Middleware that authorizes a request.
pub(crate) async fn authorize(State(state): State<Arc<AdminState>>, mut request: Request, next: Next) -> Response {
    let from = match origin::check_request_origin(&state, &request) {
        Ok(from) => from,
        Err(failure) => return failure.into_response(),
    };
    request.extensions_mut().insert(from);
    let is_public = is_public_path(&state, request.uri().path());
    let caller = match authenticate(&state, from, request.headers(), is_public).await {
        Ok(Some(caller)) => caller,
        Ok(None) if is_public => return next.run(request).await,
        Ok(None) => {
            let text = match cookie::read_login_cookie(request.headers()) {
                Some(_) if !origin::is_same_origin(request.headers()) => {
                    "the Origin header differs from the Host header: a proxy must pass Host on unchanged"
                }
                Some(_) => "this login has ended: log in again",
                None => "a token is required: Authorization: Bearer …",
            };
            return ApiError::new(StatusCode::UNAUTHORIZED, text).into_response();
        }
        Err((method, failure)) => {
            let bearer = request.headers().get(header::AUTHORIZATION).and_then(parse_bearer_token);
            let expired_key = bearer.and_then(|text| state.name_of_api_key(text));
            let (account, method) = expired_key.map_or((UNKNOWN_ACCOUNT_NAME, method), |name| (name, "api_key"));
            state.audit_failed_login_throttled(account, method, from, failure.text());
            task::sleep(WRONG_TOKEN_DELAY).await;
            return failure.into_response();
        }
    };
    request.extensions_mut().insert(caller.clone());
    let route = request.extensions().get::<MatchedPath>().map(MatchedPath::as_str);
    let requirement = Requirement::of(request.method(), route.unwrap_or_default());
    if let Some(role) = requirement.role.filter(|role| !is_public && caller.principal.role < *role) {
        return audited::deny_and_audit(&state, &caller, requirement, request, missing_role_error(&caller, role)).await;
    }
    let masking_role = masking::masking_role(caller.principal.role, request.uri().path());
    let mut response = match requirement.action {
        Some(action) => audited::run_and_audit(&state, &caller, action, request, next).await,
        None => next.run(request).await,
    };
    caller.warnings.lock().drain(..).for_each(|warning| add_warning(response.headers_mut(), &warning));
    match masking_role {
        Some(role) => masking::mask_response(role, response).await,
        None => revocable::end_stream_on_revocation(state, caller, response),
    }
}

/// Builds the 403 error for a caller who lacks the `needed` role.
pub(crate) fn missing_role_error(caller: &Caller, needed: Role) -> ApiError {
    let Principal { name, role, method } = &caller.principal;
    let text = match *method {
        "token" if needed == Role::Viewer => "this token has the role monitor; to let it read payloads and the audit log, set admin.read_token_role = \"viewer\"".to_owned(),
        "token" => "this token is read-only".to_owned(),
        _ => format!("this request needs the role {}, but {name} has the role {}", needed.name(), role.name()),
    };
    ApiError::new(StatusCode::FORBIDDEN, text)
}

fn parse_bearer_token(value: &HeaderValue) -> Option<&str> {
    let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// The token that the single sign-on proxy has added.
fn sign_on_token<'h>(state: &AdminState, headers: &'h HeaderMap) -> Option<&'h str> {
    let value = headers.get(state.access.load().sso_header()?)?;
    parse_bearer_token(value).or(value.to_str().ok()).filter(|token| is_token(token))
}

/// Authenticates the caller. Returns `None` if the request has no credentials. An error includes the authentication
/// method that failed.
async fn authenticate(
    state: &Arc<AdminState>,
    from: CallerAddress,
    headers: &HeaderMap,
    is_public: bool,
) -> Result<Option<Caller>, (&'static str, ApiError)> {
    let sign_on = sign_on_token(state, headers);
    let authorization = headers.get(header::AUTHORIZATION);
    // A proxy with its own login passes the `Basic` header on. That header is not meant for the broker.
    let is_basic =
        |value: &&HeaderValue| value.as_bytes().get(..6).is_some_and(|it| it.eq_ignore_ascii_case(b"basic "));
    if let Some(value) = authorization.filter(|value| !is_basic(value)) {
        let text = parse_bearer_token(value).unwrap_or_default();
        match state.principal_of_bearer(text).await {
            Ok(principal) => return Ok(Some(Caller::new(from, principal, Credential::Bearer(text.into())))),
            Err(error) if sign_on.is_none() => return Err(("token", error)),
            // The single sign-on proxy may have set `Authorization`, so continue and check the proxy's token below.
            Err(_) => {}
        }
    }
    // The users of such a proxy do not become administrators if it connects to the Unix socket.
    if let CallerAddress::User(uid) = from
        && !authorization.iter().any(is_basic)
        && (uid == state.uid || uid == 0)
    {
        let principal = Principal { name: format!("uid {uid}").into(), role: Role::Administrator, method: "socket" };
        return Ok(Some(Caller::new(from, principal, Credential::Connection)));
    }
    // Browsers attach cookies automatically, so logins and single sign-on count only for same-origin requests (CSRF).
    if !origin::is_same_origin(headers) {
        return Ok(None);
    }
    if let Some(value) = cookie::read_login_cookie(headers) {
        state.wait_for_accounts().await;
        // Treat the cookie of an ended login as absent, not as an error. The dashboard then asks the user to log in
        // again.
        if let Some(principal) = state.principal_of_cookie(value).await {
            return Ok(Some(Caller::new(from, principal, Credential::Cookie(value.into()))));
        }
    }
    let Some(token) = sign_on else { return Ok(None) };
    match state.principal_of_sign_on(token).await {
        Ok(principal) => {
            let caller = Caller::new(from, principal, Credential::SignOn(token.into()));
            record_sign_on(state, &caller, token);
            Ok(Some(caller))
        }
        // Treat a failed sign-on as anonymous on public paths, so that the dashboard can load and then show the error.
        Err(_) if is_public => Ok(None),
        Err(error) => Err(("sso", error)),
    }
}

/// Writes a login to the audit log when this node first sees a single sign-on token.
fn record_sign_on(state: &AdminState, caller: &Caller, token: &str) {
    let digest = Token::new(token);
    let mut seen = state.audited_sign_ons.lock();
    if !seen.contains(&digest) {
        seen.truncate(MAX_REMEMBERED_SIGN_ONS - 1);
        seen.push_front(digest);
        state.audit(AuditLog::Logins, state.new_audit_entry(caller, "log in"), Some(caller));
    }
}
