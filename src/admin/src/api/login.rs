//! The dashboard's login: the user enters the token once, then a cookie replaces it.

use crate::http::caller::{Caller, CallerAddress};
use crate::http::response::{ApiError, Json};
use crate::state::AdminState;
use crate::state::logins::{LOGIN_SECONDS, cookie_name};
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use nightjar_platform::task;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Delay before a login with a wrong token is answered.
const WRONG_TOKEN_DELAY: Duration = Duration::from_millis(250);

/// The body of a login request.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct LoginBody {
    /// The admin API token, either full-access or read-only.
    token: String,
}

/// The permissions of a login.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct LoggedIn {
    /// `full` for full access, or `read` for read-only access.
    scope: &'static str,
}

/// Logs in: returns a cookie that replaces the token.
pub(crate) async fn login(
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
pub(crate) async fn current_login(caller: Option<Extension<Caller>>) -> Result<Json<LoggedIn>, ApiError> {
    let Some(Extension(caller)) = caller else { return Err(ApiError::new(StatusCode::UNAUTHORIZED, "not logged in")) };
    Ok(Json(LoggedIn { scope: caller.scope.name() }))
}

/// Deletes the cookie. (A copy of it stays valid until the login expires.)
pub(crate) async fn logout(headers: HeaderMap) -> Response {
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
