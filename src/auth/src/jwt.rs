//! Authentication with JSON Web Tokens.

use super::{FileError, Identity, MethodResult, Proof, fingerprint, jwt_signature};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Validation, decode, decode_header};
use nightjar_base::Wall;
use nightjar_config::TokenIn;
use nightjar_platform::access;
use nightjar_policy::Grants;
use serde_json::{Map, Value};
use std::path::Path;
use std::sync::Arc;

/// Tolerated clock difference in seconds.
const LEEWAY_SECONDS: u64 = 30;
/// So many characters tell a token from a name. Its header, which names the algorithm, is longer.
const TOKEN_START: usize = 12;
/// Size limit for tokens.
const MAX_TOKEN_BYTES: usize = 16 * 1024;

/// The accepted keys and required claims.
pub(super) struct Jwt {
    keys: Vec<Key>,
    algorithms: Vec<Algorithm>,
    issuer: Option<String>,
    audience: Option<String>,
    user_claim: String,
    groups_claim: String,
    publish_claim: String,
    subscribe_claim: String,
    token_in: TokenIn,
}

/// A user name as it may be shown: some clients put their token there, which is as good as a password.
#[must_use]
pub fn shown_user(name: &str) -> &str {
    if is_token(name) { "(a token)" } else { name }
}

/// Whether `text` is a token, or the beginning of one: its header is a JSON object in base64.
pub(super) fn is_token(text: &str) -> bool {
    let start = text.get(..TOKEN_START).and_then(|start| URL_SAFE_NO_PAD.decode(start).ok());
    // Many words decode to something that begins with a brace, but to no name in quotes behind it.
    let names = start.as_ref().and_then(|json| json.trim_ascii_start().strip_prefix(b"{"));
    names.is_some_and(|names| names.trim_ascii_start().starts_with(b"\""))
}

struct Key {
    /// The `kid` that tokens refer to.
    id: Option<String>,
    family: AlgorithmFamily,
    key: DecodingKey,
    /// Identifies the key.
    fingerprint: u64,
}

impl Jwt {
    /// The keys in the settings; `None` if there are none.
    pub(super) fn new(settings: &nightjar_config::Auth) -> Result<Option<Self>, Vec<FileError>> {
        let mut keys = Vec::new();
        let mut problems = Vec::new();
        let mut take = |result: Result<Vec<Key>, FileError>| match result {
            Ok(more) => keys.extend(more),
            Err(problem) => problems.push(problem),
        };
        if let Some(path) = &settings.jwt_jwks {
            take(key_set(path));
        }
        if let Some(path) = &settings.jwt_public_key {
            take(public_key(path));
        }
        if let Some(secret) = &settings.jwt_secret {
            let bytes = secret.reveal().as_bytes();
            let key = DecodingKey::from_secret(bytes);
            take(Ok(vec![Key { id: None, family: AlgorithmFamily::Hmac, key, fingerprint: fingerprint(&[bytes]) }]));
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        if keys.is_empty() {
            return Ok(None);
        }
        if settings.jwt_audience.is_none() {
            tracing::warn!(
                "auth.jwt_audience is not set: tokens that were issued for other services let their holders in here too"
            );
        }
        jwt_signature::install();
        // The configuration has validated the names.
        let named = settings.jwt_algorithms.iter().flatten().filter_map(|name| name.parse().ok()).collect();
        Ok(Some(Self {
            keys,
            algorithms: named,
            issuer: settings.jwt_issuer.clone(),
            audience: settings.jwt_audience.clone(),
            user_claim: settings.jwt_user_claim.clone(),
            groups_claim: settings.jwt_groups_claim.clone(),
            publish_claim: settings.jwt_publish_claim.clone(),
            subscribe_claim: settings.jwt_subscribe_claim.clone(),
            token_in: settings.jwt_from,
        }))
    }

    /// Whether tokens come as user names.
    pub(super) fn is_in_user_name(&self) -> bool {
        self.token_in == TokenIn::Username
    }

    /// Whether the key with this fingerprint is still accepted.
    pub(super) fn has_key(&self, mark: u64) -> bool {
        self.keys.iter().any(|key| key.fingerprint == mark)
    }

    /// Checks the token in the password or user name.
    pub(super) fn authenticate(&self, user: Option<&str>, password: Option<&[u8]>, client_id: &str) -> MethodResult {
        let token = match self.token_in {
            TokenIn::Password => password.and_then(|password| std::str::from_utf8(password).ok()),
            TokenIn::Username => user,
        };
        let Some(token) = token.filter(|token| token.len() <= MAX_TOKEN_BYTES) else { return MethodResult::Unknown };
        // Anything that is not a token is left to the next method.
        let Ok(header) = decode_header(token) else { return MethodResult::Unknown };
        if has_critical_extension(token) || (!self.algorithms.is_empty() && !self.algorithms.contains(&header.alg)) {
            return MethodResult::No;
        }
        let fits = |key: &&Key| {
            let named = header.kid.is_none() || key.id.is_none() || key.id == header.kid;
            named && key.family == header.alg.family()
        };
        for key in self.keys.iter().filter(fits) {
            if let Ok(data) = decode::<Map<String, Value>>(token, &key.key, &self.validation(header.alg)) {
                return self
                    .identity(&data.claims, key.fingerprint, client_id)
                    .map_or(MethodResult::No, MethodResult::Yes);
            }
        }
        MethodResult::No
    }

    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        let mut required = vec!["exp"];
        if let Some(issuer) = &self.issuer {
            validation.set_issuer(&[issuer]);
            required.push("iss");
        }
        match &self.audience {
            Some(audience) => {
                validation.set_audience(&[audience]);
                required.push("aud");
            }
            None => validation.validate_aud = false,
        }
        validation.set_required_spec_claims(&required);
        validation.validate_nbf = true;
        validation.leeway = LEEWAY_SECONDS;
        validation
    }

    fn identity(&self, claims: &Map<String, Value>, mark: u64, client_id: &str) -> Option<Identity> {
        let user = claims.get(&self.user_claim)?.as_str().filter(|user| !user.is_empty())?;
        // A token with a `client_id` is valid only for that client.
        if let Some(named) = claims.get("client_id")
            && named.as_str() != Some(client_id)
        {
            return None;
        }
        let seconds = claims.get("exp").and_then(Value::as_f64)?;
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "casts of floats saturate")]
        let expires = Wall(((seconds + LEEWAY_SECONDS as f64) * 1000.0) as u64);
        let filters = |claim: &str| match claims.get(claim) {
            None => Some(None),
            Some(list) => string_list(list).map(Some),
        };
        let (publish, subscribe) = (filters(&self.publish_claim)?, filters(&self.subscribe_claim)?);
        let grants = if publish.is_none() && subscribe.is_none() {
            None
        } else {
            let grants = Grants::new(&publish.unwrap_or_default(), &subscribe.unwrap_or_default()).ok()?;
            Some(Arc::new(grants))
        };
        let groups = claims.get(&self.groups_claim).and_then(string_list).unwrap_or_default();
        Some(Identity {
            user: Some(user.into()),
            groups: groups.into_iter().map(Into::into).collect(),
            grants,
            expires: Some(expires),
            method: "jwt",
            proof: Proof::Key(mark),
        })
    }
}

/// A list of strings, or a single string as a list.
pub(super) fn string_list(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::String(text) => Some(vec![text.clone()]),
        Value::Array(list) => list.iter().map(|one| one.as_str().map(str::to_owned)).collect(),
        _ => None,
    }
}

fn read_file(key: &'static str, path: &Path) -> Result<String, FileError> {
    access::read_text(path).map_err(|why| FileError { key, text: format!("{}: {why}", path.display()) })
}

fn key_set(path: &Path) -> Result<Vec<Key>, FileError> {
    let setting = "auth.jwt_jwks";
    let problem = |why: String| FileError { key: setting, text: format!("{}: {why}", path.display()) };
    let text = read_file(setting, path)?;
    let set: Value = serde_json::from_str(&text).map_err(|error| problem(format!("expected a JWKS: {error}")))?;
    let Some(set) = set.get("keys").and_then(Value::as_array) else {
        return Err(problem("expected a JWKS, an object with a list of `keys`".to_owned()));
    };
    let (mut keys, mut unusable) = (Vec::new(), Vec::new());
    for (index, jwk) in set.iter().enumerate() {
        match key_of_set(jwk) {
            Ok(key) => keys.push(key),
            Err(why) => unusable.push(format!("key {}: {why}", index + 1)),
        }
    }
    if keys.is_empty() {
        unusable.push("expected at least one key that verifies signatures".to_owned());
        return Err(problem(unusable.join("; ")));
    }
    // Providers have keys for other purposes in the same set (RFC 7517 section 5).
    unusable.iter().for_each(|why| tracing::info!(file = %path.display(), why, "a key of the JWKS is not used"));
    Ok(keys)
}

fn key_of_set(written: &Value) -> Result<Key, String> {
    // The library's error may repeat a part of the key.
    let jwk: Jwk = serde_json::from_value(written.clone()).map_err(|_| "its members make no key".to_owned())?;
    if jwk.common.public_key_use.as_ref().is_some_and(|purpose| *purpose != PublicKeyUse::Signature) {
        return Err("it is not for signatures".to_owned());
    }
    let key = DecodingKey::from_jwk(&jwk).map_err(|error| error.to_string())?;
    let fingerprint = fingerprint(&[written.to_string().as_bytes()]);
    Ok(Key { id: jwk.common.key_id, family: key.family(), key, fingerprint })
}

/// Whether the token's header demands something that is not understood here, which is everything (RFC 7515 section
/// 4.1.11).
fn has_critical_extension(token: &str) -> bool {
    let header = token.split('.').next().and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
    let header: Option<Value> = header.and_then(|json| serde_json::from_slice(&json).ok());
    header.is_some_and(|header| header.get("crit").is_some())
}

fn public_key(path: &Path) -> Result<Vec<Key>, FileError> {
    let setting = "auth.jwt_public_key";
    let text = read_file(setting, path)?;
    let pem = text.as_bytes();
    let makers = [DecodingKey::from_rsa_pem, DecodingKey::from_ec_pem, DecodingKey::from_ed_pem];
    let key = makers.iter().find_map(|make| make(pem).ok()).ok_or_else(|| FileError {
        key: setting,
        text: format!("{}: expected a public key (RSA, EC or Ed25519) in PEM", path.display()),
    })?;
    Ok(vec![Key { id: None, family: key.family(), key, fingerprint: fingerprint(&[pem]) }])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use nightjar_platform::clock::Clock;
    use ring::{hmac, rand, signature};
    use rustls_pki_types::PrivatePkcs8KeyDer;
    use rustls_pki_types::pem::PemObject as _;
    use serde_json::json;

    const SECRET: &str = "a secret of some length";

    type Signer<'a> = &'a dyn Fn(&[u8]) -> Vec<u8>;

    fn jwt(settings: impl FnOnce(&mut nightjar_config::Auth)) -> Jwt {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("secret");
        std::fs::write(&file, SECRET).unwrap();
        let environment = vec![("NIGHTJAR_AUTH__JWT_SECRET_FILE".into(), file.into_os_string())];
        let sources = nightjar_config::Sources { environment, ..nightjar_config::Sources::default() };
        let mut auth = nightjar_config::Config::load(&sources).unwrap().config.auth;
        settings(&mut auth);
        Jwt::new(&auth).unwrap().unwrap()
    }

    fn exp(seconds: i64) -> i64 {
        i64::try_from(Clock::machine().now().0 / 1000).unwrap() + seconds
    }

    fn token(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
        let encode = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let signed = format!("{}.{}", encode(header), encode(claims));
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(sign(signed.as_bytes())))
    }

    fn with_secret(name: &str, algorithm: hmac::Algorithm, secret: &str, claims: &Value) -> String {
        let key = hmac::Key::new(algorithm, secret.as_bytes());
        token(&json!({"alg": name}), claims, |signed| hmac::sign(&key, signed).as_ref().to_vec())
    }

    fn sign(claims: &Value) -> String {
        with_secret("HS256", hmac::HMAC_SHA256, SECRET, claims)
    }

    fn ask(jwt: &Jwt, token: &str) -> MethodResult {
        jwt.authenticate(Some("ignored"), Some(token.as_bytes()), "c1")
    }

    #[test]
    fn claims_become_an_identity() {
        let jwt = jwt(|_| {});
        let claims = json!({"sub": "ann", "exp": exp(60), "groups": ["ops"], "publish": ["up/%c"], "client_id": "c1"});
        let MethodResult::Yes(identity) = ask(&jwt, &sign(&claims)) else { panic!("it is hers") };
        assert_eq!((identity.user.as_deref(), identity.groups.len()), (Some("ann"), 1));
        assert!(identity.grants.is_some() && identity.expires > Some(Clock::machine().now()));
        let Proof::Key(mark) = identity.proof else { panic!("a key has signed it") };
        assert!(jwt.has_key(mark) && !jwt.has_key(mark + 1));
    }

    #[test]
    fn invalid_tokens_are_refused() {
        let jwt = jwt(|auth| {
            auth.jwt_issuer = Some("us".into());
            auth.jwt_audience = Some("mqtt".into());
            auth.jwt_algorithms = Some(vec!["HS256".into()]);
        });
        let good = json!({"sub": "ann", "exp": exp(60), "iss": "us", "aud": "mqtt"});
        assert!(matches!(ask(&jwt, &sign(&good)), MethodResult::Yes(_)));
        let with = |key: &str, value: Value| {
            let mut claims = good.clone();
            claims[key] = value;
            sign(&claims)
        };
        let other_key = with_secret("HS256", hmac::HMAC_SHA256, "another", &good);
        let other_hash = with_secret("HS512", hmac::HMAC_SHA512, SECRET, &good);
        for token in [
            with("exp", json!(exp(-120))),
            with("exp", Value::Null),
            with("exp", json!("tomorrow")),
            with("nbf", json!(exp(120))),
            with("iss", json!("them")),
            with("aud", json!("http")),
            with("sub", json!("")),
            with("sub", json!(7)),
            with("client_id", json!("c2")),
            with("publish", json!(["a/#/b"])),
            with("publish", json!({"a": 1})),
            other_key,
            other_hash,
        ] {
            assert!(matches!(ask(&jwt, &token), MethodResult::No), "{token}");
        }
        assert!(matches!(ask(&jwt, "a password"), MethodResult::Unknown));
        let extended = json!({"alg": "HS256", "crit": ["b64"], "b64": true});
        let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
        let extended = token(&extended, &good, |signed| hmac::sign(&key, signed).as_ref().to_vec());
        assert!(matches!(ask(&jwt, &extended), MethodResult::No), "RFC 7515 section 4.1.11");
        let unsigned = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhbm4ifQ.";
        assert!(!matches!(ask(&jwt, unsigned), MethodResult::Yes(_)));
    }

    #[test]
    fn every_supported_key_type_works() {
        use signature::{ECDSA_P256_SHA256_FIXED_SIGNING as P256, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};
        let random = rand::SystemRandom::new();
        let ed = Ed25519KeyPair::from_pkcs8(Ed25519KeyPair::generate_pkcs8(&random).unwrap().as_ref()).unwrap();
        let ec = EcdsaKeyPair::generate_pkcs8(&P256, &random).unwrap();
        let ec = EcdsaKeyPair::from_pkcs8(&P256, ec.as_ref(), &random).unwrap();
        let private = PrivatePkcs8KeyDer::from_pem_slice(include_bytes!("test_keys/rsa.pem")).unwrap();
        let rsa = signature::RsaKeyPair::from_pkcs8(private.secret_pkcs8_der()).unwrap();
        let rsa_public: signature::RsaPublicKeyComponents<Vec<u8>> = rsa.public().into();
        let b64 = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let point = ec.public_key().as_ref();
        let set = json!({"keys": [
            {"kty": "OKP", "crv": "Ed25519", "alg": "EdDSA", "kid": "ed", "x": b64(ed.public_key().as_ref())},
            {"kty": "EC", "crv": "P-256", "alg": "ES256", "kid": "ec", "x": b64(&point[1..33]), "y": b64(&point[33..])},
            {"kty": "RSA", "alg": "RS256", "kid": "rsa", "n": b64(&rsa_public.n), "e": b64(&rsa_public.e)},
            {"kty": "OKP", "crv": "X25519", "use": "enc", "kid": "ed", "x": b64(&[1; 32])},
            {"kty": "AKP", "alg": "ML-DSA-65", "kid": "new", "pub": b64(&[1; 64])},
        ]});
        let folder = tempfile::tempdir().unwrap();
        let (path, public) = (folder.path().join("jwks.json"), folder.path().join("rsa.pub.pem"));
        std::fs::write(&path, set.to_string()).unwrap();
        std::fs::write(&public, include_bytes!("test_keys/rsa.pub.pem")).unwrap();
        let key_set_auth = jwt(|auth| (auth.jwt_secret, auth.jwt_jwks) = (None, Some(path)));
        let pem_auth = jwt(|auth| (auth.jwt_secret, auth.jwt_public_key) = (None, Some(public)));
        let sign_rsa = |padding: &'static dyn signature::RsaEncoding, message: &[u8]| {
            let mut signature = vec![0; rsa.public().modulus_len()];
            rsa.sign(padding, &random, message, &mut signature).unwrap();
            signature
        };
        let with_rsa = |message: &[u8]| sign_rsa(&signature::RSA_PKCS1_SHA256, message);
        let with_pss = |message: &[u8]| sign_rsa(&signature::RSA_PSS_SHA512, message);
        let with_ec = |message: &[u8]| ec.sign(&random, message).unwrap().as_ref().to_vec();
        let with_ed = |message: &[u8]| ed.sign(message).as_ref().to_vec();
        let claims = json!({"sub": "ann", "exp": exp(60)});
        let signers: [(&str, &str, Signer<'_>); 4] = [
            ("ed", "EdDSA", &with_ed),
            ("ec", "ES256", &with_ec),
            ("rsa", "RS256", &with_rsa),
            ("rsa", "PS512", &with_pss),
        ];
        for (kid, algorithm, signer) in signers {
            let signed = token(&json!({"alg": algorithm, "kid": kid}), &claims, signer);
            assert!(matches!(ask(&key_set_auth, &signed), MethodResult::Yes(_)), "{algorithm}");
            assert_eq!(matches!(ask(&pem_auth, &signed), MethodResult::Yes(_)), kid == "rsa", "{algorithm}");
            let unknown = token(&json!({"alg": algorithm, "kid": "unknown"}), &claims, signer);
            assert!(matches!(ask(&key_set_auth, &unknown), MethodResult::No), "{algorithm}");
            let damaged = token(&json!({"alg": algorithm, "kid": kid}), &claims, |_| signer(b"something else"));
            assert!(matches!(ask(&key_set_auth, &damaged), MethodResult::No), "{algorithm}");
        }
    }
}
