//! Endpoints for personal accounts and API keys.

use crate::http::caller::{Caller, FULL_TOKEN_NAME, READ_TOKEN_NAME};
use crate::http::response::{ApiError, ApiResult, Json};
use crate::http::token::{Token, random_token};
use crate::model::Role;
use crate::state::AdminState;
use crate::state::accounts::{Account, ApiKey};
use crate::state::records::check_record_name;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use nightjar_base::Wall;
use nightjar_broker::inspect::{Page, Time};
use nightjar_dynsec::Password;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::Arc;

const PASSWORD_LENGTH_RANGE: RangeInclusive<usize> = 12..=1_024;
/// The allowed lifetime of an API key: from one second to a hundred years.
const KEY_LIFETIME_SECONDS: RangeInclusive<u64> = 1..=100 * 365 * 86_400;

pub(crate) async fn hash_password(state: &AdminState, password: String) -> Result<String, ApiError> {
    if !PASSWORD_LENGTH_RANGE.contains(&password.chars().count()) {
        return Err(ApiError::invalid("password: expected 12 to 1,024 characters"));
    }
    let hash = state.handle.access().rules().auth.hash_password(Password(password)).await;
    hash.map(|hash| hash.0.to_string()).map_err(|busy| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, busy.to_string()))
}

/// A personal account.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct AccountView {
    /// The name with which the person logs in.
    name: String,
    /// The account's role.
    role: Role,
    /// Whether logins are blocked.
    disabled: bool,
    /// When the account was created.
    created_at: Time,
    /// Who created it.
    created_by: String,
    /// The number of active logins.
    logins: usize,
}

impl AccountView {
    fn new(state: &AdminState, name: String, account: Account) -> Self {
        let logins = state.count_logins(&name, &account);
        let Account { role, disabled, created_at, created_by, .. } = account;
        Self { name, role, disabled, created_at, created_by, logins }
    }
}

/// Lists all accounts.
pub(crate) async fn list_accounts(State(state): State<Arc<AdminState>>) -> Json<Page<AccountView>> {
    let accounts = state.handle.operator().records().list("");
    let items = accounts.into_iter().map(|(name, account)| AccountView::new(&state, name, account)).collect();
    Json(Page { items, next: None })
}

/// A new account.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewAccount {
    /// Up to 64 letters, digits, `.`, `_`, `@` and `-`.
    name: String,
    /// The account's role.
    role: Role,
    /// The password, with at least 12 characters.
    password: String,
}

/// Creates an account.
pub(crate) async fn add_account(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(NewAccount { name, role, password }): Json<NewAccount>,
) -> ApiResult<AccountView> {
    check_record_name(&name)?;
    caller.audit_target(&name);
    caller.audit_detail(format!("role {}", role.name()));
    if [FULL_TOKEN_NAME, READ_TOKEN_NAME].contains(&&*name) {
        return Err(ApiError::invalid("name: this name is reserved for a shared token"));
    }
    let account = Account {
        role,
        password_hash: hash_password(&state, password).await?,
        disabled: false,
        login_epoch: random_token(),
        created_at: state.handle.now(),
        created_by: caller.principal.name.to_string(),
    };
    state.create_record(&name, account.clone()).await?;
    Ok(Json(AccountView::new(&state, name, account)))
}

/// Changes to an account. Omitted fields are unchanged.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct AccountChange {
    /// The new role. It also applies to existing logins.
    role: Option<Role>,
    /// The new password. It ends the account's logins.
    password: Option<String>,
    /// `true` ends the account's logins and blocks new ones.
    disabled: Option<bool>,
}

/// Changes an account.
pub(crate) async fn change_account(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(AccountChange { role, password, disabled }): Json<AccountChange>,
) -> ApiResult<AccountView> {
    let details = [
        role.map(|role| format!("role {}", role.name())),
        password.as_ref().map(|_| "new password".to_owned()),
        disabled.map(|is_disabled| if is_disabled { "disabled" } else { "enabled" }.to_owned()),
    ];
    caller.audit_detail(details.into_iter().flatten().collect::<Vec<_>>().join(", "));
    let password_hash = match password {
        Some(password) => Some(hash_password(&state, password).await?),
        None => None,
    };
    let ends_logins = password_hash.is_some() || disabled == Some(true);
    let change = |account: Option<Account>| {
        let old = account.ok_or_else(|| ApiError::not_found("account"))?;
        Ok(Some(Account {
            role: role.unwrap_or(old.role),
            disabled: disabled.unwrap_or(old.disabled),
            password_hash: password_hash.unwrap_or(old.password_hash),
            login_epoch: if ends_logins { random_token() } else { old.login_epoch },
            ..old
        }))
    };
    let account = state.update_record(&name, change).await?.ok_or_else(|| ApiError::not_found("account"))?;
    Ok(Json(AccountView::new(&state, name, account)))
}

/// Ends all logins of an account.
pub(crate) async fn end_logins(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let change = |account: Option<Account>| {
        Ok(Some(Account { login_epoch: random_token(), ..account.ok_or_else(|| ApiError::not_found("account"))? }))
    };
    state.update_record(&name, change).await.map(|_| StatusCode::NO_CONTENT)
}

/// What a removed account leaves behind.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct RemovedAccount {
    /// The API keys that the account created. They remain valid, because programs may depend on them.
    api_keys: Vec<String>,
}

/// Removes an account.
pub(crate) async fn remove_account(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
) -> ApiResult<RemovedAccount> {
    state.remove_record::<Account>(&name).await?;
    let created =
        state.handle.operator().records::<ApiKey>().list("").into_iter().filter(|(_, key)| key.created_by == name);
    Ok(Json(RemovedAccount { api_keys: created.map(|(name, _)| name).collect() }))
}

/// An API key.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ApiKeyView {
    /// The name that the audit log records.
    name: String,
    /// The key's role.
    role: Role,
    /// When the key was created.
    created_at: Time,
    /// Who created it.
    created_by: String,
    /// When the key expires. `null` if it never does.
    expires_at: Option<Time>,
    /// The bearer token. Only the response that creates the key contains it.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

impl ApiKeyView {
    fn new((name, ApiKey { role, created_at, created_by, expires_at, .. }): (String, ApiKey)) -> Self {
        Self { name, role, created_at, created_by, expires_at, key: None }
    }
}

/// Lists all API keys.
pub(crate) async fn list_api_keys(State(state): State<Arc<AdminState>>) -> Json<Page<ApiKeyView>> {
    Json(Page {
        items: state.handle.operator().records().list("").into_iter().map(ApiKeyView::new).collect(),
        next: None,
    })
}

/// A new API key.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewApiKey {
    /// Up to 64 letters, digits, `.`, `_`, `@` and `-`.
    name: String,
    /// The key's role.
    role: Role,
    /// The key's lifetime. By default, it never expires.
    expires_in_seconds: Option<u64>,
}

/// Creates an API key.
pub(crate) async fn add_api_key(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(NewApiKey { name, role, expires_in_seconds }): Json<NewApiKey>,
) -> ApiResult<ApiKeyView> {
    check_record_name(&name)?;
    caller.audit_target(&name);
    caller.audit_detail(format!("role {}", role.name()));
    if expires_in_seconds.is_some_and(|seconds| !KEY_LIFETIME_SECONDS.contains(&seconds)) {
        return Err(ApiError::invalid("expires_in_seconds: expected one second to 100 years"));
    }
    let (text, now) = (ApiKey::generate(&name), state.handle.now());
    let key = ApiKey {
        role,
        digest: Token::new(&text).to_hex(),
        expires_at: expires_in_seconds.map(|seconds| Time(Wall(now.0.0 + seconds * 1000))),
        created_at: now,
        created_by: caller.principal.name.to_string(),
    };
    state.create_record(&name, key.clone()).await?;
    Ok(Json(ApiKeyView { key: Some(text), ..ApiKeyView::new((name, key)) }))
}

/// Removes an API key.
pub(crate) async fn remove_api_key(
    State(state): State<Arc<AdminState>>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    state.remove_record::<ApiKey>(&name).await.map(|()| StatusCode::NO_CONTENT)
}
