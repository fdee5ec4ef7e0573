//! The dashboard's login: the user enters the token once, then a cookie replaces it.

use super::access::{Caller, CallerAddress, Scope};
use super::routes::AdminState;
use super::token::{Token, random};
use crate::response::{ApiError, Json};
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use nightjar_base::Tick;
use nightjar_platform::task;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The cookie's name, before the port.
const COOKIE: &str = "nightjar";
/// How long a login is valid, in seconds.
const LOGIN_SECONDS: u64 = 12 * 3_600;
/// The maximum number of logins. Beyond it, the oldest login is revoked.
const MAX_LOGINS: usize = 64;
/// Delay before a login with a wrong token is answered.
const WRONG_TOKEN_DELAY: Duration = Duration::from_millis(250);

/// The cookie's name, which includes the port that the browser sees. Browsers share cookies between all ports of a host
/// (RFC 6265 section 8.5), so logging in to one node would otherwise overwrite the cookie of another.
pub(super) fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    match host.rsplit_once(':') {
        Some((_, port)) if !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()) => {
            format!("{COOKIE}-{port}")
        }
        _ => COOKIE.to_owned(),
    }
}

/// The active logins.
#[derive(Default)]
pub(super) struct Logins(VecDeque<Login>);

struct Login {
    id: Token,
    scope: Scope,
    until: Tick,
}

impl Logins {
    fn add(&mut self, scope: Scope, now: Tick) -> String {
        let id = random();
        if self.0.len() >= MAX_LOGINS {
            self.0.pop_front();
        }
        self.0.push_back(Login { id: Token::new(&id), scope, until: now.plus_millis(LOGIN_SECONDS * 1000) });
        id
    }

    /// The scope of the login with this id, if it is valid.
    pub(super) fn scope_of(&mut self, id: &str, now: Tick) -> Option<Scope> {
        self.0.retain(|login| login.until > now);
        let id = Token::new(id);
        self.0.iter().find(|login| login.id.matches(&id)).map(|login| login.scope)
    }

    /// Revokes all logins. Called when the tokens change.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// The body of a login request.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct LoginBody {
    /// The admin API token, either full-access or read-only.
    token: String,
}

/// The permissions of a login.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(super) struct LoggedIn {
    /// `full` for full access, or `read` for read-only access.
    scope: &'static str,
}

/// Logs in: returns a cookie that replaces the token.
pub(super) async fn login(
    State(state): State<Arc<AdminState>>,
    Extension(from): Extension<CallerAddress>,
    headers: HeaderMap,
    Json(body): Json<LoginBody>,
) -> Result<Response, ApiError> {
    let Some(scope) = state.tokens.load().scope_of(&body.token) else {
        task::sleep(WRONG_TOKEN_DELAY).await;
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, "wrong token"));
    };
    let id = state.logins.lock().add(scope, state.handle.totals().0);
    tracing::info!(address = %from, scope = scope.name(), "admin login");
    let cookie = format!("{}={id}; Path=/; Max-Age={LOGIN_SECONDS}; HttpOnly; SameSite=Strict", cookie_name(&headers));
    Ok((set_cookie(&cookie), Json(LoggedIn { scope: scope.name() })).into_response())
}

/// The scope of the current caller.
pub(super) async fn current_login(caller: Option<Extension<Caller>>) -> Result<Json<LoggedIn>, ApiError> {
    let Some(Extension(caller)) = caller else { return Err(ApiError::new(StatusCode::UNAUTHORIZED, "not logged in")) };
    Ok(Json(LoggedIn { scope: caller.scope.name() }))
}

/// Deletes the cookie. (A copy of it stays valid until the login expires.)
pub(super) async fn logout(headers: HeaderMap) -> Response {
    let gone = format!("{}=; Path=/; Max-Age=0; HttpOnly; SameSite=Strict", cookie_name(&headers));
    (StatusCode::NO_CONTENT, set_cookie(&gone)).into_response()
}

fn set_cookie(cookie: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    // The cookie consists of ASCII letters, digits and separators, so it is a valid header.
    if let Ok(value) = HeaderValue::from_str(cookie) {
        headers.insert(header::SET_COOKIE, value);
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_expires() {
        let mut logins = Logins::default();
        let id = logins.add(Scope::Read, Tick(0));
        assert_eq!(logins.scope_of(&id, Tick(LOGIN_SECONDS * 1000 - 1)), Some(Scope::Read));
        assert_eq!(logins.scope_of("another", Tick(0)), None);
        assert_eq!(logins.scope_of(&id, Tick(LOGIN_SECONDS * 1000)), None);
    }

    #[test]
    fn the_oldest_login_ends_at_the_limit() {
        let mut logins = Logins::default();
        let first = logins.add(Scope::Full, Tick(0));
        let rest: Vec<_> = (0..MAX_LOGINS).map(|_| logins.add(Scope::Full, Tick(0))).collect();
        assert_eq!(logins.scope_of(&first, Tick(1)), None);
        assert!(rest.iter().all(|id| logins.scope_of(id, Tick(1)).is_some()));
    }
}
