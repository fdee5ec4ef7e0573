//! Parses the keys that verify tokens.

use crate::{FileError, fingerprint};
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use nightjar_config::Secret;
use nightjar_platform::access;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Size limit for a key set or key file.
pub(super) const MAX_KEY_SET_BYTES: u64 = 4 << 20;

pub(super) struct Key {
    /// The key ID (`kid`) by which a token's header selects this key.
    pub(super) id: Option<String>,
    pub(super) key: DecodingKey,
    /// A hash of the key material, used to detect that the key has been removed or replaced.
    pub(super) fingerprint: u64,
}

/// The locally configured sources of verification keys: two files and a shared secret.
pub(super) struct LocalKeySources {
    pub(super) jwks_file: Option<PathBuf>,
    pub(super) public_key_file: Option<PathBuf>,
    pub(super) secret: Option<Secret>,
}

impl LocalKeySources {
    pub(super) fn read(&self) -> Result<Arc<[Key]>, Vec<FileError>> {
        let (mut keys, mut errors) = (Vec::new(), Vec::new());
        let mut read = |key, path: Option<&Path>, parse: fn(&str) -> Result<Vec<Key>, String>| {
            let Some(path) = path else { return };
            match access::read_text_limited(path, MAX_KEY_SET_BYTES).and_then(|text| parse(&text)) {
                Ok(found) => keys.extend(found),
                Err(cause) => errors.push(FileError { key, text: format!("{}: {cause}", path.display()) }),
            }
        };
        read("auth.jwt_jwks", self.jwks_file.as_deref(), |text| {
            parse_key_set(&serde_json::from_str(text).map_err(|error| format!("expected a JWKS: {error}"))?, true)
        });
        read("auth.jwt_public_key", self.public_key_file.as_deref(), parse_public_key);
        if let Some(secret) = self.secret.as_ref().map(|secret| secret.reveal().as_bytes()) {
            match DecodingKey::from_secret(secret) {
                Ok(key) => keys.push(Key { id: None, key, fingerprint: fingerprint(&[secret]) }),
                Err(_) => errors.push(FileError { key: "auth.jwt_secret", text: "the secret is empty".to_owned() }),
            }
        }
        if errors.is_empty() { Ok(keys.into()) } else { Err(errors) }
    }
}

/// Parses the usable keys of a JWKS. Symmetric keys are accepted only if `is_private`, since anyone who can read them
/// can sign tokens.
pub(super) fn parse_key_set(set: &Value, is_private: bool) -> Result<Vec<Key>, String> {
    let set = set["keys"].as_array().ok_or("expected a JWKS, an object with a list of `keys`")?;
    let (mut keys, mut first_error) = (Vec::new(), None);
    for (number, jwk) in (1..).zip(set) {
        match parse_jwk(jwk, is_private) {
            Ok(key) => keys.push(key),
            // Skip unusable keys: providers put keys for other purposes in the same set (RFC 7517 section 5).
            Err(cause) => {
                tracing::debug!(number, cause, "ignoring an unusable key in the JWKS");
                first_error.get_or_insert_with(|| format!("key {number}: {cause}; "));
            }
        }
    }
    if keys.is_empty() {
        return Err(first_error.unwrap_or_default() + "expected at least one key that verifies signatures");
    }
    Ok(keys)
}

fn parse_jwk(json: &Value, is_private: bool) -> Result<Key, String> {
    // Discard the library's error message, because it may quote part of the key.
    let jwk: Jwk = serde_json::from_value(json.clone()).map_err(|_| "the key is not supported")?;
    if jwk.common.public_key_use.as_ref().is_some_and(|purpose| *purpose != PublicKeyUse::Signature) {
        return Err("the key is not a signing key".to_owned());
    }
    if json["kty"] == "oct" && !is_private {
        return Err("a symmetric key must not be published".to_owned());
    }
    if json["k"] == "" {
        return Err("the key's secret (k) is empty, so anyone could sign tokens".to_owned());
    }
    let key = DecodingKey::from_jwk(&jwk).map_err(|error| error.to_string())?;
    // Fingerprint only the key material, so that changed metadata does not disconnect clients that used the key.
    let material = ["k", "n", "e", "x", "y"].map(|member| json[member].as_str().unwrap_or_default().as_bytes());
    Ok(Key { id: jwk.common.key_id, key, fingerprint: fingerprint(&material) })
}

fn parse_public_key(text: &str) -> Result<Vec<Key>, String> {
    let pem = text.trim().as_bytes();
    let parsers = [DecodingKey::from_rsa_pem, DecodingKey::from_ec_pem, DecodingKey::from_ed_pem];
    let key = parsers.iter().find_map(|parse| parse(pem).ok());
    let key = key.ok_or("expected a public key (RSA, EC or Ed25519) in PEM")?;
    Ok(vec![Key { id: None, key, fingerprint: fingerprint(&[pem]) }])
}
