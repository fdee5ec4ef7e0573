//! Finds the principal of a credential, and notices when a credential is revoked.

use crate::http::caller::{Caller, Credential, Principal};
use crate::http::response::ApiError;
use crate::state::AdminState;
use crate::state::accounts::ApiKey;
use axum::http::StatusCode;
use nightjar_auth::NameKind;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

/// How often a streamed response rechecks its caller's credential. Polling is needed because credentials can also
/// expire without any event.
const CREDENTIAL_RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a cluster node that has just started waits to receive the account changes that it missed while offline.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

fn unauthorized_error(why: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::UNAUTHORIZED, why)
}

impl AdminState {
    /// Waits until this node has received the account changes that it missed before it started, or has timed out for
    /// lack of a quorum.
    pub(crate) async fn wait_for_accounts(&self) {
        let _ = self.has_caught_up.subscribe().wait_for(|has_caught_up| *has_caught_up).await;
    }

    /// The name of the API key `text`, even if it has expired.
    pub(crate) fn name_of_api_key<'t>(&self, text: &'t str) -> Option<&'t str> {
        ApiKey::parse_name(text)
            .filter(|name| self.handle.operator().records::<ApiKey>().get(name).is_some_and(|key| key.matches(text)))
    }

    pub(crate) async fn principal_of_bearer(&self, text: &str) -> Result<Principal, ApiError> {
        if let Some(principal) = self.tokens.load().find_principal(text, self.access.load().read_token_role()) {
            return Ok(principal);
        }
        let name = ApiKey::parse_name(text).ok_or_else(|| unauthorized_error("wrong token"))?;
        self.wait_for_accounts().await;
        let key = self.handle.operator().records::<ApiKey>().get(name).filter(|key| key.matches(text));
        let key = key.ok_or_else(|| unauthorized_error("this API key is wrong, or has been removed"))?;
        match key.expires_at.filter(|at| *at <= self.handle.now()) {
            Some(at) => {
                Err(unauthorized_error(format!("this API key expired at {at}: ask an administrator for a new one")))
            }
            None => Ok(Principal { name: name.into(), role: key.role, method: "api_key" }),
        }
    }

    pub(crate) async fn principal_of_sign_on(&self, token: &str) -> Result<Principal, ApiError> {
        let signed_on = self.handle.access().rules().auth.sign_on(token).await;
        let person = signed_on.map_err(|why| unauthorized_error(format!("single sign-on failed: {why}")))?;
        let role = self.access.load().role_of(&person).ok_or_else(|| {
            let by_name = match person.name_kind {
                NameKind::UnverifiedEmail => "admin.sso_users does not apply, because the e-mail address is not verified",
                NameKind::VerifiedEmail | NameKind::Other => "the user is not in admin.sso_users",
            };
            let text = format!(
                "{} has no role: none of the token's groups ({} in all) is in admin.sso_viewers, admin.sso_operators or \
                 admin.sso_administrators, and {by_name}",
                person.name,
                person.groups.len()
            );
            ApiError::new(StatusCode::FORBIDDEN, text)
        })?;
        Ok(Principal { name: person.name, role, method: "sso" })
    }

    /// Completes when the caller's credential is no longer valid, or its role has been lowered.
    pub(crate) async fn wait_until_revoked(self: Arc<Self>, caller: Caller) {
        loop {
            task::sleep(CREDENTIAL_RECHECK_INTERVAL).await;
            let current = match &caller.credential {
                Credential::Connection => return std::future::pending().await,
                Credential::Bearer(text) => self.principal_of_bearer(text).await.ok(),
                Credential::Cookie(cookie) => self.principal_of_cookie(cookie).await,
                Credential::SignOn(token) => self.principal_of_sign_on(token).await.ok(),
            };
            if current.is_none_or(|current| current.role < caller.principal.role) {
                return;
            }
        }
    }
}

pub(crate) async fn catch_up_on_accounts(state: Arc<AdminState>) {
    let caught_up = async {
        while state.handle.catch_up().await.is_err() {
            task::sleep(CREDENTIAL_RECHECK_INTERVAL).await;
        }
    };
    // Without a quorum, the node uses its local copy of the accounts.
    let _ = task::timeout(CATCH_UP_TIMEOUT, caught_up).await;
    state.has_caught_up.send_replace(true);
}
