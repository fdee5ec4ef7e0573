//! Tests the verification of token signatures and claims.
#![allow(clippy::unwrap_used)]
use super::*;
use nightjar_platform::clock::Clock;
use ring::{hmac, rand, signature};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::json;

const HMAC_SECRET: &str = "a secret of some length";

type Signer<'a> = &'a dyn Fn(&[u8]) -> Vec<u8>;

fn jwt_with_settings(settings: impl FnOnce(&mut nightjar_config::Auth)) -> Jwt {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    std::fs::write(&file, HMAC_SECRET).unwrap();
    let environment = vec![("NIGHTJAR_AUTH__JWT_SECRET_FILE".into(), file.into_os_string())];
    let sources = nightjar_config::Sources { environment, ..nightjar_config::Sources::default() };
    let mut auth = nightjar_config::Config::load(&sources).unwrap().config.auth;
    settings(&mut auth);
    Jwt::new(&auth, None).unwrap().unwrap()
}

fn expiry_in(seconds: i64) -> i64 {
    i64::try_from(Clock::machine().now().0 / 1000).unwrap() + seconds
}

fn build_token(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let encode = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
    let signed = format!("{}.{}", encode(header), encode(claims));
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(sign(signed.as_bytes())))
}

fn hmac_token(name: &str, algorithm: hmac::Algorithm, secret: &str, claims: &Value) -> String {
    let key = hmac::Key::new(algorithm, secret.as_bytes());
    build_token(&json!({"alg": name}), claims, |signed| hmac::sign(&key, signed).as_ref().to_vec())
}

fn sign(claims: &Value) -> String {
    hmac_token("HS256", hmac::HMAC_SHA256, HMAC_SECRET, claims)
}

fn authenticate_token(jwt: &Jwt, token: &str) -> MethodResult {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(jwt.authenticate(Some("ignored"), Some(token.as_bytes()), "c1", Tick(0)))
}

#[test]
fn claims_become_an_identity() {
    let jwt = jwt_with_settings(|_| {});
    let claims =
        json!({"sub": "ann", "exp": expiry_in(60), "groups": ["ops"], "publish": ["up/%c"], "client_id": "c1"});
    let MethodResult::Accepted(identity) = authenticate_token(&jwt, &sign(&claims)) else {
        panic!("the token is valid")
    };
    assert_eq!((identity.user.as_deref(), identity.groups.len()), (Some("ann"), 1));
    assert!(identity.grants.is_some() && identity.expires > Some(Clock::machine().now()));
    let Proof::Key(fingerprint) = identity.proof else { panic!("a key has signed it") };
    assert!(jwt.has_key(fingerprint) && !jwt.has_key(fingerprint + 1));
}

#[test]
fn invalid_tokens_are_refused() {
    let jwt = jwt_with_settings(|auth| {
        auth.jwt_issuer = Some("us".into());
        auth.jwt_audience = Audiences::OneOf(vec!["web".into(), "mqtt".into()]);
        auth.jwt_algorithms = Some(vec!["HS256".into()]);
    });
    let good = json!({"sub": "ann", "exp": expiry_in(60), "iss": "us", "aud": "mqtt"});
    assert!(matches!(authenticate_token(&jwt, &sign(&good)), MethodResult::Accepted(_)));
    let with = |key: &str, value: Value| {
        let mut claims = good.clone();
        claims[key] = value;
        sign(&claims)
    };
    let other_key = hmac_token("HS256", hmac::HMAC_SHA256, "another", &good);
    let other_hash = hmac_token("HS512", hmac::HMAC_SHA512, HMAC_SECRET, &good);
    for token in [
        with("exp", json!(expiry_in(-120))),
        with("exp", Value::Null),
        with("exp", json!("tomorrow")),
        with("nbf", json!(expiry_in(120))),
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
        assert!(matches!(authenticate_token(&jwt, &token), MethodResult::Rejected(_)), "{token}");
    }
    assert!(matches!(authenticate_token(&jwt, "a password"), MethodResult::Unknown(None)));
    let extended = json!({"alg": "HS256", "crit": ["b64"], "b64": true});
    let key = hmac::Key::new(hmac::HMAC_SHA256, HMAC_SECRET.as_bytes());
    let extended = build_token(&extended, &good, |signed| hmac::sign(&key, signed).as_ref().to_vec());
    assert!(matches!(authenticate_token(&jwt, &extended), MethodResult::Rejected(_)), "RFC 7515 section 4.1.11");
    let unsigned = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhbm4ifQ.";
    assert!(!matches!(authenticate_token(&jwt, unsigned), MethodResult::Accepted(_)));
}

#[test]
fn every_supported_key_type_works() {
    use signature::{ECDSA_P256_SHA256_FIXED_SIGNING as P256, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};
    let random = rand::SystemRandom::new();
    let ed = Ed25519KeyPair::from_pkcs8(Ed25519KeyPair::generate_pkcs8(&random).unwrap().as_ref()).unwrap();
    let ec = EcdsaKeyPair::generate_pkcs8(&P256, &random).unwrap();
    let ec = EcdsaKeyPair::from_pkcs8(&P256, ec.as_ref(), &random).unwrap();
    let private = PrivatePkcs8KeyDer::from_pem_slice(include_bytes!("../test_keys/rsa.pem")).unwrap();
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
    let dir = tempfile::tempdir().unwrap();
    let (path, public) = (dir.path().join("jwks.json"), dir.path().join("rsa.pub.pem"));
    std::fs::write(&path, set.to_string()).unwrap();
    std::fs::write(&public, include_bytes!("../test_keys/rsa.pub.pem")).unwrap();
    let key_set_auth = jwt_with_settings(|auth| (auth.jwt_secret, auth.jwt_jwks) = (None, Some(path)));
    let pem_auth = jwt_with_settings(|auth| (auth.jwt_secret, auth.jwt_public_key) = (None, Some(public)));
    let sign_rsa = |padding: &'static dyn signature::RsaEncoding, message: &[u8]| {
        let mut signature = vec![0; rsa.public().modulus_len()];
        rsa.sign(padding, &random, message, &mut signature).unwrap();
        signature
    };
    let with_rsa = |message: &[u8]| sign_rsa(&signature::RSA_PKCS1_SHA256, message);
    let with_pss = |message: &[u8]| sign_rsa(&signature::RSA_PSS_SHA512, message);
    let with_ec = |message: &[u8]| ec.sign(&random, message).unwrap().as_ref().to_vec();
    let with_ed = |message: &[u8]| ed.sign(message).as_ref().to_vec();
    let claims = json!({"sub": "ann", "exp": expiry_in(60)});
    let signers: [(&str, &str, Signer<'_>); 4] = [
        ("ed", "EdDSA", &with_ed),
        ("ec", "ES256", &with_ec),
        ("rsa", "RS256", &with_rsa),
        ("rsa", "PS512", &with_pss),
    ];
    for (kid, algorithm, signer) in signers {
        let signed = build_token(&json!({"alg": algorithm, "kid": kid}), &claims, signer);
        assert!(matches!(authenticate_token(&key_set_auth, &signed), MethodResult::Accepted(_)), "{algorithm}");
        assert_eq!(
            matches!(authenticate_token(&pem_auth, &signed), MethodResult::Accepted(_)),
            kid == "rsa",
            "{algorithm}"
        );
        let unknown = build_token(&json!({"alg": algorithm, "kid": "unknown"}), &claims, signer);
        assert!(matches!(authenticate_token(&key_set_auth, &unknown), MethodResult::Rejected(_)), "{algorithm}");
        let damaged = build_token(&json!({"alg": algorithm, "kid": kid}), &claims, |_| signer(b"something else"));
        assert!(matches!(authenticate_token(&key_set_auth, &damaged), MethodResult::Rejected(_)), "{algorithm}");
    }
}

#[test]
fn a_key_with_an_empty_secret_is_unusable() {
    let set = json!({"keys": [{"kty": "oct", "k": ""}]});
    let error = super::keys::parse_key_set(&set, true).err().unwrap();
    assert!(error.starts_with("key 1: the key's secret (k) is empty"), "{error}");
}
