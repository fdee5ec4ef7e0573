//! Turns the claims of a correctly signed token into an identity.

use super::CLOCK_SKEW_SECONDS;
use crate::Identity;
use crate::assignment::read_required_mount_point;
use crate::permissions::{add_acl, add_filters, find_json_field, is_superuser, parse_string_list};
use nightjar_base::Wall;
use nightjar_config::{Audiences, AuthMethod};
use nightjar_policy::Grants;
use serde_json::Value;
use std::sync::{Arc, Once};

/// The value of a `jwt_*_claim` setting that means: use the claim with the conventional name, if the token has it.
const AUTO_CLAIM_NAME: &str = "auto";
/// The audience that is accepted unless `auth.jwt_audience` names another.
const DEFAULT_AUDIENCE: &str = "mqtt";

/// Extracts the user name, groups and permissions from a token's claims, according to the `auth.jwt_*` settings.
pub(super) struct ClaimReader {
    settings: nightjar_config::Auth,
    missing_groups_log: Once,
    missing_permissions_log: Once,
}

impl ClaimReader {
    pub(super) fn new(settings: &nightjar_config::Auth) -> Self {
        Self { settings: settings.clone(), missing_groups_log: Once::new(), missing_permissions_log: Once::new() }
    }

    /// Builds the client's identity from `claims`, or returns the reason for refusing the token. `is_from_provider` is
    /// true if the signing key was downloaded from an identity provider.
    pub(super) fn read_identity(
        &self,
        claims: &Value,
        client_id: &str,
        is_from_provider: bool,
    ) -> Result<Identity, String> {
        let settings = &self.settings;
        require_claim(claims, "issuer", "iss", settings.jwt_issuer.as_slice())?;
        require_claim(claims, "audience", &settings.jwt_audience_claim, settings.jwt_audience.named())?;
        if settings.jwt_audience == Audiences::Auto
            && let Some(found) = find_json_field(claims, &settings.jwt_audience_claim).filter(|found| !found.is_null())
            && !parse_string_list(found).is_ok_and(|audiences| audiences.contains(&DEFAULT_AUDIENCE))
        {
            let found = parse_string_list(found).unwrap_or_default().join(", ");
            return Err(format!(
                "the token is for another audience ({found}): name this broker's in auth.jwt_audience, or set \
                 auth.jwt_audience = 'any'"
            ));
        }
        let name = &settings.jwt_user_claim;
        let user = find_json_field(claims, name).and_then(Value::as_str).filter(|user| !user.is_empty());
        let user =
            user.ok_or_else(|| format!("the token has no user name in the claim {name} (auth.jwt_user_claim)"))?;
        let binding = match settings.jwt_client_id_claim.as_deref() {
            // Ignore `client_id` in a provider's token: in OAuth it names the application (RFC 9068 section 2.2).
            Some(AUTO_CLAIM_NAME) => Some("client_id").filter(|name| !is_from_provider && claims.get(name).is_some()),
            other => other,
        };
        if let Some(name) = binding.filter(|name| find_json_field(claims, name).is_none_or(|bound| bound != client_id))
        {
            return Err(format!(
                "the token's {name} claim does not match the client ID; set auth.jwt_client_id_claim = \"none\" to \
                 skip this check"
            ));
        }
        let seconds = claims["exp"].as_f64().unwrap_or_default();
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "casts of floats saturate")]
        let expires = Wall(((seconds + CLOCK_SKEW_SECONDS as f64) * 1000.0) as u64);
        let mut identity = Identity {
            user: Some(user.into()),
            groups: self.read_groups(claims)?,
            grants: self.read_grants(claims)?.map(Arc::new),
            expires: Some(expires),
            method: AuthMethod::Jwt.name(),
            ..Identity::default()
        };
        // In EMQX, this claim decides what `${clientid}` means in the token's ACL.
        if let Some(assigned) = claims["clientid_override"].as_str().filter(|id| !id.is_empty()) {
            identity.assignment_mut().client_id = Some(assigned.into());
        }
        if let Some(name) = &settings.jwt_mount_point_claim {
            let prefix = read_required_mount_point(claims, name).map_err(|cause| invalid_claim_error(name, &cause))?;
            identity.assignment_mut().mount_point = Some(prefix);
        }
        Ok(identity)
    }

    fn read_groups(&self, claims: &Value) -> Result<Vec<Arc<str>>, String> {
        let name = self.settings.jwt_groups_claim.as_str();
        let groups = match (name, find_json_field(claims, name)) {
            // Tolerate a missing or malformed claim with the default name, since it may be meant for another
            // application.
            ("groups", groups) => groups.and_then(|groups| parse_string_list(groups).ok()).unwrap_or_default(),
            (_, None | Some(Value::Null)) => {
                self.missing_groups_log
                    .call_once(|| tracing::warn!(claim = name, "a token lacks the configured groups claim"));
                Vec::new()
            }
            // Scopes are one space-separated string (RFC 8693 section 4.2).
            ("scope" | "scp", Some(Value::String(scopes))) => scopes.split_whitespace().collect(),
            (_, Some(groups)) => parse_string_list(groups).map_err(|cause| invalid_claim_error(name, &cause))?,
        };
        Ok(groups.into_iter().map(Into::into).collect())
    }

    /// The token's permissions; `None` if it does not restrict the client.
    fn read_grants(&self, claims: &Value) -> Result<Option<Grants>, String> {
        if self
            .settings
            .jwt_superuser_claim
            .as_ref()
            .and_then(|name| find_json_field(claims, name))
            .is_some_and(is_superuser)
        {
            return Ok(Some(Grants::superuser()));
        }
        let acl_claim = self.settings.jwt_acl_claim.as_deref();
        let lists = [("publish", &*self.settings.jwt_publish_claim), ("subscribe", &self.settings.jwt_subscribe_claim)];
        let mut grants = None;
        // Add the ACL before the lists of allowed filters, so that its deny rules take precedence.
        let acl_name = acl_claim.and_then(|setting| match setting {
            // A setting such as `acl.pub` says how the operator wants that claim to be read.
            AUTO_CLAIM_NAME => lists.iter().all(|(_, name)| name.split('.').next() != Some("acl")).then_some("acl"),
            name => Some(name),
        });
        if let Some((name, acl)) = acl_name.and_then(|name| Some((name, find_json_field(claims, name)?))) {
            add_acl(grants.get_or_insert_default(), acl).map_err(|cause| {
                let advice = "if the claim is meant for another application, set auth.jwt_acl_claim = 'none'";
                invalid_claim_error(name, &format!("{cause}; {advice}"))
            })?;
        }
        for (action, setting) in lists {
            let name = if setting == AUTO_CLAIM_NAME { action } else { setting };
            if let Some(filters) = find_json_field(claims, name) {
                add_filters(grants.get_or_insert_default(), action, filters)
                    .map_err(|cause| invalid_claim_error(name, &cause))?;
            }
        }
        let configured = acl_claim.into_iter().chain(lists.map(|(_, name)| name)).find(|name| *name != AUTO_CLAIM_NAME);
        if let (None, Some(claim)) = (&grants, configured) {
            self.missing_permissions_log.call_once(|| {
                tracing::warn!(
                    claim,
                    "a token lacks the configured permission claim; only access rules can grant \
                     permissions to the client"
                );
            });
            return Ok(Some(Grants::default()));
        }
        Ok(grants)
    }
}

/// Checks that the claim `name` is or contains one of the `expected` issuers or audiences.
fn require_claim(claims: &Value, what: &str, name: &str, expected: &[String]) -> Result<(), String> {
    match find_json_field(claims, name) {
        _ if expected.is_empty() => Ok(()),
        Some(found)
            if parse_string_list(found).is_ok_and(|values| expected.iter().any(|one| values.contains(&&**one))) =>
        {
            Ok(())
        }
        Some(found) => Err(format!("the token's {what} does not match auth.jwt_{what}: it is {found}")),
        None => Err(format!("the token has no {what}: auth.jwt_{what} requires the claim {name}")),
    }
}

fn invalid_claim_error(name: &str, cause: &str) -> String {
    format!("the token's {name} claim is invalid: {cause}")
}
