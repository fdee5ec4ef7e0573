//! Authentication with JSON Web Tokens.

mod claims;
mod keys;
mod provider;
mod signature;

use crate::{Denied, FileError, Identity, MethodResult, Proof, Refusal, http};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use claims::ClaimReader;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header, Validation, decode, decode_header};
use keys::{Key, LocalKeySources};
use nightjar_base::Tick;
use nightjar_config::{Audiences, TokenIn};
use parking_lot::Mutex;
use provider::Provider;
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;

/// The clock skew, in seconds, that is tolerated when checking a token's validity period.
const CLOCK_SKEW_SECONDS: u64 = 30;
/// How many leading characters are decoded to distinguish a token from a name. Every token header is longer.
const TOKEN_PREFIX_CHARS: usize = 12;
/// Size limit for tokens.
const MAX_TOKEN_BYTES: usize = 16 * 1024;

/// A user name in a form that is safe to display. Some clients send their token as the name, and a token is a secret.
#[must_use]
pub fn shown_user(name: &str) -> &str {
    if is_token(name) { "(a token)" } else { name }
}

/// Whether `text` is a token, or the beginning of one: its header is a JSON object in base64.
#[must_use]
pub fn is_token(text: &str) -> bool {
    let start = text.get(..TOKEN_PREFIX_CHARS).and_then(|start| URL_SAFE_NO_PAD.decode(start).ok());
    // Many ordinary names decode to a leading brace, so also require the opening quote of a field name.
    let names = start.as_ref().and_then(|json| json.trim_ascii_start().strip_prefix(b"{"));
    names.is_some_and(|names| names.trim_ascii_start().starts_with(b"\""))
}

/// Verifies tokens against the accepted keys and the required claims.
pub(crate) struct Jwt {
    local_key_sources: LocalKeySources,
    local_keys: Mutex<Arc<[Key]>>,
    provider: Option<Provider>,
    allowed_algorithms: Vec<Algorithm>,
    claim_reader: ClaimReader,
    token_location: TokenIn,
}

/// Why a token is refused.
enum TokenError {
    UnknownKey,
    Signature,
    /// The token is invalid regardless of the keys, for this reason.
    Invalid(String),
}

impl Jwt {
    /// Creates the verifier from the settings. Returns `None` if they specify neither keys nor a provider.
    pub(crate) fn new(
        settings: &nightjar_config::Auth,
        previous: Option<&Self>,
    ) -> Result<Option<Self>, Vec<FileError>> {
        let local = LocalKeySources {
            jwks_file: settings.jwks_file().map(Path::to_owned),
            public_key_file: settings.jwt_public_key.clone(),
            secret: settings.jwt_secret.clone(),
        };
        let local_keys = local.read()?;
        let provider = Provider::new(settings, previous.and_then(|previous| previous.provider.as_ref()));
        let provider = provider.map_err(|error| vec![error])?;
        if provider.is_some() && settings.jwt_audience == Audiences::Auto {
            let text = "expected the audience of this broker's tokens, because an identity provider also issues tokens \
                        for other applications; jwt_audience = \"any\" accepts all of them";
            return Err(vec![FileError { key: "auth.jwt_audience", text: text.to_owned() }]);
        }
        if local_keys.is_empty() && provider.is_none() {
            return Ok(None);
        }
        signature::install_crypto_provider();
        Ok(Some(Self {
            local_key_sources: local,
            local_keys: Mutex::new(local_keys),
            provider,
            // No name fails to parse, because the algorithm names were validated when the configuration was loaded.
            allowed_algorithms: settings.jwt_algorithms.iter().flatten().filter_map(|name| name.parse().ok()).collect(),
            claim_reader: ClaimReader::new(settings),
            token_location: settings.jwt_from,
        }))
    }

    /// Warnings about settings that accept more tokens than the operator probably intends.
    pub(crate) fn warnings(&self, settings: &nightjar_config::Auth) -> Vec<&'static str> {
        let mut warnings = Vec::new();
        if settings.jwt_audience == Audiences::Any {
            warnings.push("auth.jwt_audience is \"any\": tokens that were issued for other services are accepted");
        }
        if self.provider.is_some() && settings.jwt_issuer.is_none() {
            warnings.push("auth.jwt_issuer is not set: a provider may sign other tenants' tokens with the same keys");
        }
        if self.downloads_keys_without_tls() {
            warnings.push("the JWT key set is downloaded without TLS, so it can be forged in transit: use https");
        }
        warnings
    }

    pub(crate) fn downloads_keys_without_tls(&self) -> bool {
        self.provider.as_ref().map(Provider::url).is_some_and(|url| !http::is_https(url) && !http::is_loopback(url))
    }

    /// Whether clients send their token in the user name field.
    pub(crate) fn expects_token_in_user_name(&self) -> bool {
        self.token_location == TokenIn::Username
    }

    pub(crate) fn reload_key_files(&self) -> Result<(), Vec<FileError>> {
        self.local_key_sources.read().map(|keys| *self.local_keys.lock() = keys)
    }

    pub(crate) fn use_cache_file(&self, path: &Path) {
        self.provider.iter().for_each(|provider| provider.use_cache_file(path));
    }

    pub(crate) fn poll_keys(&self, now: Tick) -> bool {
        self.provider.as_ref().is_some_and(|provider| provider.poll_key_download(now))
    }

    pub(crate) fn download_error(&self) -> Option<String> {
        self.provider.as_ref()?.download_error()
    }

    /// Whether the key with this fingerprint is still accepted.
    pub(crate) fn has_key(&self, fingerprint: u64) -> bool {
        self.key_sets().any(|(keys, _)| keys.iter().any(|key| key.fingerprint == fingerprint))
    }

    /// The local and the downloaded key set, each with a flag that is true for the downloaded one.
    fn key_sets(&self) -> impl Iterator<Item = (Arc<[Key]>, bool)> {
        let local = (Arc::clone(&self.local_keys.lock()), false);
        std::iter::once(local).chain(self.provider.iter().map(|provider| (provider.keys(), true)))
    }

    /// Verifies the token in the password or user name. If that field holds no token, the next authentication method
    /// decides.
    pub(crate) async fn authenticate(
        &self,
        user: Option<&str>,
        password: Option<&[u8]>,
        client_id: &str,
        now: Tick,
    ) -> MethodResult {
        let (user, password) =
            (user.unwrap_or_default(), str::from_utf8(password.unwrap_or_default()).unwrap_or_default());
        let (token, other_field) = if self.expects_token_in_user_name() { (user, password) } else { (password, user) };
        // A token that was read from a file often ends with a line break.
        let token = token.trim_ascii();
        let Some(header) = (token.len() <= MAX_TOKEN_BYTES).then(|| decode_header(token).ok()).flatten() else {
            return MethodResult::Unknown(diagnose_unreadable_token(token, other_field));
        };
        let mut result = self.verify(token, &header, client_id);
        if let (Err(TokenError::UnknownKey | TokenError::Signature), Some(provider)) = (&result, &self.provider) {
            provider.refresh_keys(now).await;
            result = self.verify(token, &header, client_id);
        }
        result
            .map_or_else(|error| MethodResult::Rejected(self.refusal_for_error(error, &header)), MethodResult::Accepted)
    }

    fn verify(&self, token: &str, header: &Header, client_id: &str) -> Result<Identity, TokenError> {
        let invalid = |reason: &str| Err(TokenError::Invalid(format!("the token {reason}")));
        // A token with critical header extensions must be rejected unless they are understood (RFC 7515 section
        // 4.1.11).
        if header.crit.is_some() {
            return invalid("requires a header extension (crit), and none is supported");
        }
        if !self.allowed_algorithms.is_empty() && !self.allowed_algorithms.contains(&header.alg) {
            return invalid(&format!("uses the algorithm {:?}, which is not in auth.jwt_algorithms", header.alg));
        }
        let mut validation = Validation::new(header.alg);
        (validation.validate_aud, validation.validate_nbf, validation.leeway) = (false, true, CLOCK_SKEW_SECONDS);
        let fits = |key: &&Key| {
            (header.kid.is_none() || key.id.is_none() || key.id == header.kid)
                && key.key.family() == header.alg.family()
        };
        let mut error = TokenError::UnknownKey;
        for (keys, is_from_provider) in self.key_sets() {
            for key in keys.iter().filter(fits) {
                match decode::<Value>(token, &key.key, &validation).map_err(jsonwebtoken::errors::Error::into_kind) {
                    Ok(token) => {
                        let identity = self.claim_reader.read_identity(&token.claims, client_id, is_from_provider);
                        return Ok(Identity {
                            proof: Proof::Key(key.fingerprint),
                            ..identity.map_err(TokenError::Invalid)?
                        });
                    }
                    Err(ErrorKind::ExpiredSignature) => return invalid("has expired"),
                    Err(ErrorKind::ImmatureSignature) => return invalid("is not valid yet (nbf); check the clocks"),
                    Err(ErrorKind::MissingRequiredClaim(name) | ErrorKind::InvalidClaimFormat(name)) => {
                        return invalid(&format!("has no valid {name} claim"));
                    }
                    Err(ErrorKind::Json(_)) => return invalid("has malformed claims"),
                    Err(_) => error = TokenError::Signature,
                }
            }
        }
        Err(error)
    }

    fn refusal_for_error(&self, error: TokenError, header: &Header) -> Refusal {
        match (error, self.download_error()) {
            (TokenError::Invalid(reason), _) => Refusal::bad_credentials(reason),
            (TokenError::Signature, _) => Refusal::bad_credentials("the token's signature is invalid"),
            // The key set is unavailable, so the token may well be valid. Tell the client to try again.
            (TokenError::UnknownKey, Some(cause)) => Refusal {
                reason: format!("the token has an unknown key, and the key set cannot be downloaded: {cause}"),
                denied: Denied::Unavailable(cause),
            },
            (TokenError::UnknownKey, None) => {
                let id: String = header.kid.iter().flat_map(|id| id.chars()).take(64).collect();
                Refusal::bad_credentials(format!(
                    "the token is signed with an unknown key ({:?}, kid {id:?})",
                    header.alg
                ))
            }
        }
    }
}

/// Describes the client's probable mistake, if it seems to have sent a token that cannot be parsed.
fn diagnose_unreadable_token(field: &str, other_field: &str) -> Option<&'static str> {
    if field.strip_prefix("Bearer ").is_some_and(is_token) {
        Some("the token must be sent without the prefix Bearer")
    } else if is_token(field) {
        Some("the token is malformed, exceeds 16 KiB, or uses an unsupported algorithm")
    } else {
        is_token(other_field).then_some("the token is in the wrong field of CONNECT (auth.jwt_from)")
    }
}

#[cfg(test)]
mod tests;
