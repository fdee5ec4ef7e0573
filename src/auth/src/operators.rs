//! Authenticates the people who use the admin API: by password, or by the token of a single sign-on proxy.
//!
//! This module never consults the authentication methods for MQTT clients, so MQTT credentials grant no access to the
//! admin API.

use crate::chain::Auth;
use crate::hash::StoredHash;
use crate::jwt::Jwt;
use crate::permissions::parse_string_list;
use crate::throttle::LoginSource;
use crate::{Denied, FileError, MethodResult, fingerprint};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nightjar_config::{Audiences, Config};
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;

/// Separates the throttling of operators from that of MQTT clients with the same name and address.
const ADMIN_THROTTLE_SOURCE: &str = "\0admin";

/// Verifies the tokens that a single sign-on proxy passes on.
pub(crate) struct SingleSignOn {
    pub(crate) jwt: Jwt,
    /// The audiences of MQTT clients' tokens. The admin API rejects a token that has any of them.
    mqtt_client_audiences: Vec<String>,
    /// Whether `admin.sso_user_claim` is `email`.
    is_named_by_email: bool,
}

/// A person whom the identity provider has authenticated.
#[derive(Clone, Debug)]
pub struct SignedOn {
    /// The value of `admin.sso_user_claim`. The token's subject replaces an e-mail address that the provider marks as
    /// unverified, because the user may have entered another person's address.
    pub name: Arc<str>,
    /// Whether `name` identifies the person.
    pub name_kind: NameKind,
    /// The values of `admin.sso_groups_claim`.
    pub groups: Vec<Arc<str>>,
}

/// What a single sign-on token says about the user's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameKind {
    /// The name is the claim `email`, and the token has `email_verified`.
    VerifiedEmail,
    /// The name is the claim `email`, but the token does not confirm that address.
    UnverifiedEmail,
    /// The name is another claim.
    Other,
}

impl SignedOn {
    /// Whether the identity provider vouches that this person has the name `expected`.
    #[must_use]
    pub fn has_verified_name(&self, expected: &str) -> bool {
        match self.name_kind {
            NameKind::VerifiedEmail => self.name.eq_ignore_ascii_case(expected),
            NameKind::UnverifiedEmail => false,
            NameKind::Other => *self.name == *expected,
        }
    }

    fn new(name: Arc<str>, groups: Vec<Arc<str>>, claims: &Value, is_email: bool) -> Self {
        // Amazon Cognito writes this flag as a string.
        let flag = &claims["email_verified"];
        let is_verified = flag.as_bool().or_else(|| flag.as_str()?.parse().ok());
        let (name, name_kind) = match is_verified {
            _ if !is_email => (name, NameKind::Other),
            Some(true) => (name, NameKind::VerifiedEmail),
            Some(false) => {
                (format!("sub:{}", claims["sub"].as_str().unwrap_or_default()).into(), NameKind::UnverifiedEmail)
            }
            None => (name, NameKind::UnverifiedEmail),
        };
        Self { name, name_kind, groups }
    }
}

/// Rewrites the `auth.jwt_*` setting names in an error of the JWT code to their `admin.sso_*` counterparts.
pub(crate) fn rename_settings_for_sso(text: &str) -> String {
    text.replace("; use auth.jwt_discovery", "; remove admin.sso_jwks").replace("auth.jwt_", "admin.sso_")
}

fn into_sso_error(FileError { key, text }: FileError) -> FileError {
    let key = match key {
        "auth.jwt_ca" => "admin.sso_ca",
        "auth.jwt_jwks" => "admin.sso_jwks",
        _ => "admin.sso_issuer",
    };
    FileError { key, text: rename_settings_for_sso(&text) }
}

/// The claims of a token whose signature has been verified.
fn read_claims(token: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()
}

impl Auth {
    /// Adds single sign-on for the admin API, if it is configured. The downloaded keys of `previous` are kept.
    ///
    /// # Errors
    /// Returns every error in the single sign-on settings and files.
    pub fn with_single_sign_on(mut self, config: &Config, previous: Option<&Self>) -> Result<Self, Vec<FileError>> {
        let admin = &config.admin;
        let (Some(issuer), Some(audience)) = (&admin.sso_issuer, &admin.sso_audience) else { return Ok(self) };
        let settings = nightjar_config::Auth {
            jwt_issuer: Some(issuer.clone()),
            jwt_audience: Audiences::OneOf(vec![audience.clone()]),
            jwt_discovery: admin.sso_jwks.is_none(),
            jwt_jwks: admin.sso_jwks.clone(),
            jwt_ca: admin.sso_ca.clone(),
            jwt_user_claim: admin.sso_user_claim.clone(),
            jwt_groups_claim: admin.sso_groups_claim.clone(),
            jwt_client_id_claim: None,
            jwt_acl_claim: None,
            ..Default::default()
        };
        let previous = previous.and_then(|previous| Some(&previous.sso.as_ref()?.jwt));
        let jwt =
            Jwt::new(&settings, previous).map_err(|all| all.into_iter().map(into_sso_error).collect::<Vec<_>>())?;
        let mqtt_client_audiences = config.auth.jwt_audience.named().to_vec();
        self.sso = jwt.map(|jwt| SingleSignOn {
            jwt,
            mqtt_client_audiences,
            is_named_by_email: admin.sso_user_claim == "email",
        });
        Ok(self)
    }

    /// Warnings about single sign-on settings that probably do not do what the operator intends.
    #[must_use]
    pub fn sign_on_warnings(&self, config: &Config) -> Vec<String> {
        let admin = &config.admin;
        match &self.sso {
            None if admin.sso_audience.is_some() => {
                vec!["admin.sso_audience has no effect without admin.sso_issuer".to_owned()]
            }
            Some(sso) if sso.jwt.downloads_keys_without_tls() => {
                vec![
                    "the keys for single sign-on are downloaded without TLS, so they can be forged: use https"
                        .to_owned(),
                ]
            }
            _ => Vec::new(),
        }
    }

    /// Verifies the token of a single sign-on proxy.
    ///
    /// # Errors
    /// Returns the reason for rejecting the token.
    pub async fn sign_on(&self, token: &str) -> Result<SignedOn, String> {
        let sso = self.sso.as_ref().ok_or("single sign-on is not configured")?;
        let identity = match sso.jwt.authenticate(None, Some(token.as_bytes()), "", self.clock.tick()).await {
            MethodResult::Accepted(identity) => identity,
            MethodResult::Rejected(refusal) => return Err(rename_settings_for_sso(&refusal.reason)),
            MethodResult::Unknown(cause) => return Err(cause.unwrap_or("the token is not a JWT").to_owned()),
        };
        let claims = read_claims(token).unwrap_or_default();
        let is_for_clients = |audience: &&str| sso.mqtt_client_audiences.iter().any(|other| other == audience);
        if parse_string_list(&claims["aud"]).map_or(true, |all| all.iter().any(is_for_clients)) {
            return Err("the token was issued for MQTT clients too: its audience is in auth.jwt_audience".to_owned());
        }
        Ok(SignedOn::new(identity.user.unwrap_or_default(), identity.groups, &claims, sso.is_named_by_email))
    }

    /// Reads the key file for single sign-on again.
    ///
    /// # Errors
    /// If the file is invalid. The previous keys then stay in use.
    pub fn reload_sign_on_keys(&self) -> Result<(), Vec<FileError>> {
        self.sso.as_ref().map_or(Ok(()), |sso| sso.jwt.reload_key_files())
    }

    /// Why the last download of the keys for single sign-on failed, if it did.
    #[must_use]
    pub fn sign_on_download_error(&self) -> Option<String> {
        self.sso.as_ref()?.jwt.download_error().as_deref().map(rename_settings_for_sso)
    }

    /// Checks the password of a dashboard account, with the same throttling as for MQTT clients. `hash` is `None` for
    /// an unknown account, in which case the check takes equally long.
    ///
    /// # Errors
    /// If the password is wrong, or cannot be checked now.
    pub async fn check_account_password(
        &self,
        name: &str,
        hash: Option<&str>,
        password: &str,
        address: Option<IpAddr>,
    ) -> Result<(), Denied> {
        let source =
            LoginSource { address, certificate: Some(ADMIN_THROTTLE_SOURCE), client_id: ADMIN_THROTTLE_SOURCE };
        let password = Some(password.as_bytes());
        let mut guess = self.throttle.begin_attempt(source, Some(name), password);
        let account = fingerprint(&[ADMIN_THROTTLE_SOURCE, name, hash.unwrap_or_default()].map(str::as_bytes));
        if self.password_verifier.verify(account, || StoredHash::parse(hash?).ok(), password, &mut guess).await? {
            return guess.record_success();
        }
        guess.record_failure().and(Err(Denied::BadCredentials))
    }
}
