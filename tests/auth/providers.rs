//! Key sets from identity providers. The mocks follow each provider's documented URLs and claims.

use crate::support::http_server::HttpServer;
use crate::support::secrets::Authority;
use crate::support::{Broker, Connect, WAIT_TIMEOUT, wait_until};
use crate::{
    LISTENER_CONFIG, claims_with, connect_as_ann, login_reason_code, run_nightjar, start_with_auth, writable_topics,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use std::time::Instant;

type Signer = Box<dyn Fn(&[u8]) -> Vec<u8>>;

pub(crate) struct SigningKey {
    jwk: Value,
    algorithm: &'static str,
    signer: Signer,
}

impl SigningKey {
    pub(crate) fn ed25519(id: &str) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(format!("{id:32}").as_bytes()).unwrap();
        let jwk = json!({"kty": "OKP", "crv": "Ed25519", "kid": id, "x": BASE64.encode(pair.public_key())});
        Self { jwk, algorithm: "EdDSA", signer: Box::new(move |message| pair.sign(message).as_ref().to_vec()) }
    }

    /// An RSA key whose JWK has extra fields and no `alg`, like the keys of Microsoft Entra.
    fn rsa() -> Self {
        let der = PrivatePkcs8KeyDer::from_pem_slice(include_bytes!("../../src/auth/src/test_keys/rsa.pem")).unwrap();
        let pair = RsaKeyPair::from_pkcs8(der.secret_pkcs8_der()).unwrap();
        let RsaPublicKeyComponents::<Vec<u8>> { n, e } = pair.public().into();
        let jwk = json!({"kty": "RSA", "use": "sig", "kid": "rsa", "n": BASE64.encode(&n), "e": BASE64.encode(e),
            "x5t": "rsa", "x5c": ["MIID"], "issuer": "https://example.org"});
        let signer = move |message: &[u8]| {
            let mut signature = vec![0; n.len()];
            pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature).unwrap();
            signature
        };
        Self { jwk, algorithm: "RS256", signer: Box::new(signer) }
    }

    pub(crate) fn sign_token(&self, token_type: &str, changes: &Value) -> String {
        let header = json!({"alg": self.algorithm, "kid": self.jwk["kid"], "typ": token_type});
        let message = [header, claims_with(changes)].map(|part| BASE64.encode(part.to_string())).join(".");
        format!("{message}.{}", BASE64.encode((self.signer)(message.as_bytes())))
    }

    fn default_token(&self) -> String {
        self.sign_token("JWT", &json!({}))
    }
}

/// Runs the manual's recipe under `heading`, with a mock in place of the provider's host.
fn check_recipe(heading: &str, jwks_path: &str, token_type: &str, mut claims: Value, user: &str, group: &str) {
    let between = |text: &'static str, start: &str, end| text.split_once(start).unwrap().1.split_once(end).unwrap().0;
    let section = include_str!("../../docs/identity-providers.md").split_once(&format!("## {heading}\n")).unwrap().1;
    let recipe = between(section, "```toml\n", "```");
    let (host, path) = between(recipe, "jwt_issuer = \"https://", "\"").split_once('/').unwrap();

    let (ca, key) = (Authority::new(), SigningKey::rsa());
    let provider = HttpServer::start(Some(&ca.sign("localhost", 1)));
    claims["iss"] = format!("{}/{path}", provider.origin).into();
    let discovery = json!({"issuer": claims["iss"], "jwks_uri": format!("{}{jwks_path}", provider.origin)});
    provider.respond(&format!("/{path}/.well-known/openid-configuration").replace("//", "/"), 200, discovery);
    let encryption_key = json!({"kty": "RSA", "use": "enc", "alg": "RSA-OAEP", "kid": "enc", "n": "AQAB", "e": "AQAB"});
    provider.respond(jwks_path, 200, json!({"keys": [encryption_key, key.jwk]}));

    let recipe = recipe.replace(&format!("https://{host}"), &provider.origin);
    let rules = format!("allow user {user} and group {group} to publish on allowed");
    let config = format!("{LISTENER_CONFIG}{recipe}jwt_ca = \"{{folder}}/ca\"\n{}", crate::RULES_FILE_CONFIG);
    let broker = Broker::configured(&config, &[("ca", &ca.certificate()), ("rules", &rules)]);
    let mut client = connect_as_ann(&broker, "pump-1", &key.sign_token(token_type, &claims));
    assert_eq!(writable_topics(&mut client, &["allowed", "other"]), ["allowed"]);
    (claims["aud"], claims["client_id"]) = ("other".into(), "other".into());
    assert_eq!(login_reason_code(&broker, "pump-2", "jwt", &key.sign_token(token_type, &claims)), 0x86);
}

#[test]
fn the_keycloak_recipe_works() {
    let claims = json!({"aud": ["mqtt", "account"], "sub": "5f1c", "typ": "Bearer", "azp": "pumps",
        "client_id": "pumps", "scope": "profile email", "realm_access": {"roles": ["offline_access", "sensors"]}});
    check_recipe("Keycloak", "/realms/plant/protocol/openid-connect/certs", "JWT", claims, "5f1c", "sensors");
}

#[test]
fn the_auth0_recipe_works_with_both_token_profiles() {
    for (token_type, application) in [("JWT", "azp"), ("at+jwt", "client_id")] {
        let claims = json!({"aud": "https://mqtt.example.org", "sub": "K1AU@clients", application: "K1AU",
            "scope": "write:readings", "permissions": ["write:readings"]});
        check_recipe("Auth0", "/.well-known/jwks.json", token_type, claims, "K1AU@clients", "write:readings");
    }
}

#[test]
fn the_entra_recipe_works() {
    let claims = json!({"aud": "API_CLIENT_ID", "sub": "HKZp", "oid": "6902", "azp": "75db", "tid": "TENANT_ID",
        "ver": "2.0", "roles": ["sensors"]});
    check_recipe("Microsoft Entra ID", "/TENANT_ID/discovery/v2.0/keys", "JWT", claims, "6902", "sensors");
}

#[test]
fn the_cognito_recipe_works() {
    let claims = json!({"aud": null, "sub": "a1b2", "client_id": "APP_CLIENT_ID", "token_use": "access",
        "scope": "openid", "username": "ann", "cognito:groups": ["sensors"]});
    check_recipe("Amazon Cognito", "/USER_POOL_ID/.well-known/jwks.json", "JWT", claims, "a1b2", "sensors");
}

fn start_with_key(key: &SigningKey) -> (HttpServer, Broker) {
    let provider = HttpServer::start(None);
    provider.respond("/keys", 200, json!({"keys": [key.jwk]}));
    let broker = start_with_auth(
        &format!("jwt_jwks = \"{}/keys\"\njwt_audience = \"mqtt\"\njwt_refresh = \"10s\"", provider.origin),
        &[],
    );
    (provider, broker)
}

#[test]
fn a_new_key_works_at_once_and_a_withdrawn_key_disconnects_its_clients() {
    let [old, new] = ["old", "new"].map(SigningKey::ed25519);
    let (provider, broker) = start_with_key(&old);
    let mut with_old = connect_as_ann(&broker, "old", &old.default_token());
    provider.respond("/keys", 200, json!({"keys": [old.jwk, new.jwk]}));
    let mut with_new = connect_as_ann(&broker, "new", &new.default_token());
    with_old.ping();
    provider.respond("/keys", 200, json!({"keys": [new.jwk]}));
    with_old.expect_closed_within(2 * WAIT_TIMEOUT);
    with_new.ping();
}

#[test]
fn downloads_for_unknown_keys_are_rate_limited() {
    let started = Instant::now();
    let (provider, broker) = start_with_key(&SigningKey::ed25519("known"));
    for number in 0..100 {
        assert_eq!(
            login_reason_code(&broker, "c", "jwt", &SigningKey::ed25519(&number.to_string()).default_token()),
            0x86
        );
    }
    let (downloads, seconds) = (provider.requests().len() as u64, started.elapsed().as_secs());
    // Allow the first download, one per five seconds for unknown keys, and a scheduled one per ten seconds.
    assert!(downloads <= 1 + (1 + seconds / 5) + (1 + seconds / 10), "{downloads} in {seconds} s");
}

#[test]
fn the_last_good_keys_survive_an_outage_and_a_crash() {
    let [old, new] = ["old", "new"].map(SigningKey::ed25519);
    let (provider, mut broker) = start_with_key(&old);
    connect_as_ann(&broker, "c", &old.default_token());
    for (status, body) in [(503, ""), (200, "<html>"), (200, r#"{"keys": []}"#)] {
        provider.respond("/keys", status, body);
        broker.crash();
        assert_eq!(login_reason_code(&broker, "c", "jwt", &new.default_token()), Connect::CLOSED, "{status} {body}");
        broker.reload();
        connect_as_ann(&broker, "c", &old.default_token());
    }
    provider.respond("/keys", 200, json!({"keys": [new.jwk]}));
    wait_until("the new key works", WAIT_TIMEOUT, || login_reason_code(&broker, "c", "jwt", &new.default_token()) == 0);
    broker.configure(&format!(
        "{LISTENER_CONFIG}[auth]\njwt_audience = \"mqtt\"\njwt_jwks = \"{}/other\"",
        provider.origin
    ));
    broker.crash();
    assert_eq!(
        login_reason_code(&broker, "c", "jwt", &new.default_token()),
        Connect::CLOSED,
        "the cached keys belong to another URL"
    );
}

#[test]
fn discovery_requires_the_configured_issuer() {
    let (provider, key) = (HttpServer::start(None), SigningKey::ed25519("key"));
    let origin = &provider.origin;
    let discovery = json!({"issuer": format!("{origin}/"), "jwks_uri": format!("{origin}/keys")});
    provider.respond("/.well-known/openid-configuration", 200, discovery);
    provider.respond("/keys", 200, json!({"keys": [key.jwk]}));
    let broker =
        start_with_auth(&format!("jwt_discovery = true\njwt_audience = \"mqtt\"\njwt_issuer = \"{origin}\""), &[]);
    assert_eq!(
        login_reason_code(&broker, "c", "jwt", &key.sign_token("JWT", &json!({"iss": origin}))),
        Connect::CLOSED
    );
    broker.wait_log(&["WARN", "auth.jwt_issuer must equal"]);
    wait_until("the status has an alert", WAIT_TIMEOUT, || {
        run_nightjar(&broker, &["ctl", "status"]).contains("[auth] cannot be refreshed")
    });
}
