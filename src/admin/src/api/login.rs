//! Logging in and out: the user presents a password or a token once, and then a cookie replaces it.

use crate::api::accounts::hash_password;
use crate::http::caller::{Caller, CallerAddress, Credential, Principal};
use crate::http::cookie::{self, ArrivedOverTls};
use crate::http::response::{ApiError, Json, Query};
use crate::http::token::random_token;
use crate::model::Role;
use crate::state::AdminState;
use crate::state::accounts::Account;
use crate::state::logins::{LOGIN_LIFETIME_SECONDS, Login, LoginQuery};
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use nightjar_auth::Denied;
use nightjar_broker::AuditLog;
use nightjar_platform::task;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The delay before a request with a wrong token or password is answered.
pub(crate) const WRONG_TOKEN_DELAY: Duration = Duration::from_millis(250);
/// The account name that is logged for a failed login if no account has the given name.
pub(crate) const UNKNOWN_ACCOUNT_NAME: &str = "(unknown)";
const WRONG_PASSWORD_ERROR: &str = "wrong account name or password";

/// The credentials of a login: either `username` and `password`, or `token`.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct LoginBody {
    /// The name of an account.
    username: Option<String>,
    /// The account's password.
    password: Option<String>,
    /// `admin.token` or `admin.read_token`.
    token: Option<String>,
}

/// The caller and its permissions.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct LoggedIn {
    /// `full` for an administrator, `operate` for an operator, `read` for a viewer, or `monitor`.
    scope: &'static str,
    /// The caller's role.
    role: Role,
    /// The name of the account, API key or single sign-on user. `null` for a shared token and the Unix socket.
    account: Option<String>,
    /// How the caller was identified: `password`, `api_key`, `sso`, `token` or `socket`.
    method: &'static str,
    /// Where a single sign-on user logs out. Otherwise `null`.
    logout_url: Option<String>,
}

impl LoggedIn {
    fn new(state: &AdminState, Principal { name, role, method }: &Principal) -> Self {
        Self {
            scope: role.legacy_scope_name(),
            role: *role,
            account: (!matches!(*method, "token" | "socket")).then(|| name.to_string()),
            method,
            logout_url: state.access.load().config.sso_logout_url.clone().filter(|_| *method == "sso"),
        }
    }
}

/// Returns the account if the password is correct and the account is enabled.
async fn verify_password(
    state: &AdminState,
    from: CallerAddress,
    name: &str,
    password: &str,
) -> Result<Account, ApiError> {
    state.wait_for_accounts().await;
    let account = state.handle.operator().records::<Account>().get(name);
    let shown = if account.is_some() { name } else { UNKNOWN_ACCOUNT_NAME };
    let hash = account.as_ref().map(|account| account.password_hash.as_str());
    let why = match state.handle.access().rules().auth.check_account_password(name, hash, password, from.ip()).await {
        Ok(()) => match account.filter(|account| !account.disabled) {
            Some(account) => return Ok(account),
            None => "this account is disabled: ask an administrator to enable it",
        },
        Err(Denied::Banned { millis }) => {
            state.audit_failed_login_throttled(shown, "password", from, "too many failed logins");
            let text = format!("too many failed logins: try again in {} seconds", millis.div_ceil(1000));
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, text));
        }
        Err(busy @ Denied::Busy) => return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, busy.to_string())),
        Err(_) => WRONG_PASSWORD_ERROR,
    };
    state.audit_failed_login(shown, "password", from, why.to_owned());
    // Delay the response, because a repeated wrong password is rejected from a cache and is not throttled.
    task::sleep(WRONG_TOKEN_DELAY).await;
    Err(ApiError::new(StatusCode::UNAUTHORIZED, why))
}

/// Logs in, and returns a cookie that every node accepts.
pub(crate) async fn login(
    State(state): State<Arc<AdminState>>,
    Extension(from): Extension<CallerAddress>,
    Extension(encrypted): Extension<ArrivedOverTls>,
    headers: HeaderMap,
    Json(body): Json<LoginBody>,
) -> Result<Response, ApiError> {
    let (principal, epoch) = match body {
        LoginBody { token: Some(token), username: None, .. } => {
            let Some(principal) = state.tokens.load().find_principal(&token, state.access.load().read_token_role())
            else {
                state.audit_failed_login_throttled(UNKNOWN_ACCOUNT_NAME, "token", from, "wrong token");
                task::sleep(WRONG_TOKEN_DELAY).await;
                return Err(ApiError::new(StatusCode::UNAUTHORIZED, "wrong token"));
            };
            (principal, String::new())
        }
        LoginBody { username: Some(name), password: Some(password), token: None } => {
            let account = verify_password(&state, from, name.trim(), &password).await?;
            (Principal { name: name.trim().into(), role: account.role, method: "password" }, account.login_epoch)
        }
        _ => return Err(ApiError::invalid("expected either username and password, or token")),
    };
    // This fails if the password was changed while it was being verified.
    let value = state.begin_login(&principal.name, &epoch);
    let value = value.ok_or_else(|| ApiError::new(StatusCode::UNAUTHORIZED, WRONG_PASSWORD_ERROR))?;
    let caller = Caller::new(from, principal, Credential::Connection);
    state.audit(AuditLog::Logins, state.new_audit_entry(&caller, "log in"), Some(&caller));
    state.flush_outbox().await;
    let cookie = cookie::set_cookie_header(&headers, encrypted, &value, LOGIN_LIFETIME_SECONDS);
    Ok((cookie, Json(LoggedIn::new(&state, &caller.principal))).into_response())
}

/// How to report that nobody is logged in.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct CurrentLoginQuery {
    /// Whether a request without credentials gets status 204 instead of 401, which a browser logs as an error.
    #[serde(default)]
    optional: bool,
}

/// Returns the identity and role of the current caller.
pub(crate) async fn current_login(
    State(state): State<Arc<AdminState>>,
    caller: Option<Extension<Caller>>,
    Query(CurrentLoginQuery { optional }): Query<CurrentLoginQuery>,
    headers: HeaderMap,
) -> Response {
    let has_failed_sign_on = state.access.load().sso_header().is_some_and(|name| headers.contains_key(name));
    match caller {
        Some(Extension(caller)) => Json(LoggedIn::new(&state, &caller.principal)).into_response(),
        None if optional && !has_failed_sign_on => StatusCode::NO_CONTENT.into_response(),
        None => ApiError::new(StatusCode::UNAUTHORIZED, "not logged in").into_response(),
    }
}

/// Ends the login on every node, and deletes the cookie.
pub(crate) async fn logout(
    State(state): State<Arc<AdminState>>,
    caller: Option<Extension<Caller>>,
    Extension(encrypted): Extension<ArrivedOverTls>,
    headers: HeaderMap,
) -> Response {
    if let Some(Extension(caller)) = &caller
        && let Credential::Cookie(value) = &caller.credential
    {
        state.audit(AuditLog::Logins, state.new_audit_entry(caller, "log out"), Some(caller));
        state.end_login(value).await;
        state.flush_outbox().await;
    }
    (StatusCode::NO_CONTENT, cookie::set_cookie_header(&headers, encrypted, "", 0)).into_response()
}

/// A change of the caller's own password.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct PasswordChange {
    /// The current password.
    current_password: String,
    /// The new password, with at least 12 characters.
    password: String,
}

/// Changes the caller's own password, and ends the account's other logins.
pub(crate) async fn change_password(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Extension(encrypted): Extension<ArrivedOverTls>,
    headers: HeaderMap,
    Json(change): Json<PasswordChange>,
) -> Result<Response, ApiError> {
    let name = &*caller.principal.name;
    caller.audit_target(name);
    if caller.principal.method != "password" {
        return Err(ApiError::invalid("only a caller who has logged in with a password can change it"));
    }
    let verified = verify_password(&state, caller.from, name, &change.current_password).await;
    // Return 403, because the dashboard treats 401 as an expired login.
    let verified = verified.map_err(|error| match error.status() {
        StatusCode::UNAUTHORIZED => ApiError::new(StatusCode::FORBIDDEN, "the current password is wrong"),
        _ => error,
    })?;
    let (password_hash, epoch) = (hash_password(&state, change.password).await?, random_token());
    let update = |account: Option<Account>| {
        let unchanged = account.filter(|account| account.login_epoch == verified.login_epoch);
        let account = unchanged.ok_or_else(|| ApiError::new(StatusCode::UNAUTHORIZED, "this login has ended"))?;
        Ok(Some(Account { password_hash, login_epoch: epoch.clone(), ..account }))
    };
    state.update_record(name, update).await?;
    let value = state.begin_login(name, &epoch).unwrap_or_default();
    Ok((StatusCode::NO_CONTENT, cookie::set_cookie_header(&headers, encrypted, &value, LOGIN_LIFETIME_SECONDS))
        .into_response())
}

/// Returns this node's copy of a dashboard login to a peer node. If the peer reports a logout, records that first.
pub(crate) async fn local_login(
    State(state): State<Arc<AdminState>>,
    Json(LoginQuery { key, ended }): Json<LoginQuery>,
) -> Json<Option<Login>> {
    if let Some(ended) = ended {
        state.outbox.add_login(key.clone(), ended);
    }
    Json(state.local_login(&key))
}
