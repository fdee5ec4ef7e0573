//! Single sign-on with the tokens that a proxy passes on.

use crate::http::{AdminClient, bearer_header};
use crate::support::http_server::HttpServer;
use crate::support::secrets::in_seconds;
use crate::support::{Connect, WAIT_TIMEOUT};
use crate::team::{Credential, expect_success};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

/// An identity provider that issues tokens both to people and to devices.
struct IdentityProvider {
    server: HttpServer,
    key: Ed25519KeyPair,
}

impl IdentityProvider {
    fn start(seed: u8) -> Self {
        let (server, key) = (HttpServer::start(None), Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap());
        let discovery = json!({"issuer": server.origin, "jwks_uri": format!("{}/keys", server.origin)});
        server.respond("/.well-known/openid-configuration", 200, discovery);
        let jwk = json!({"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": BASE64.encode(key.public_key())});
        server.respond("/keys", 200, json!({"keys": [jwk]}));
        Self { server, key }
    }

    fn issue_token(&self, changes: &Value) -> String {
        let mut claims = json!({"iss": self.server.origin, "aud": "dashboard", "exp": in_seconds(600), "sub": "1",
            "email": "alice@example.org", "groups": ["staff", "oncall"]});
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let message =
            [json!({"alg": "EdDSA", "kid": "1"}), claims].map(|part| BASE64.encode(part.to_string())).join(".");
        format!("{message}.{}", BASE64.encode(self.key.sign(message.as_bytes())))
    }

    fn token_credential(&self, changes: &Value) -> Credential {
        [bearer_header(&self.issue_token(changes))]
    }

    /// Returns a broker configuration that accepts the tokens of devices, and with `sso` also those of people.
    fn broker_config(&self, sso: Option<&str>) -> String {
        let issuer = &self.server.origin;
        let sso = sso.map(|roles| format!("sso_issuer = \"{issuer}\"\nsso_audience = \"dashboard\"\n{roles}"));
        format!(
            "[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\n\
             [auth]\njwt_issuer = \"{issuer}\"\njwt_discovery = true\njwt_audience = \"mqtt\"\n[admin]\n{}",
            sso.unwrap_or_default()
        )
    }
}

const SSO_ROLES_CONFIG: &str =
    "sso_viewers = [\"staff\"]\nsso_operators = [\"oncall\"]\nsso_administrators = [\"root\"]\n";

#[test]
fn groups_decide_the_role_and_the_audit_log_names_the_person() {
    let provider = IdentityProvider::start(1);
    let admin = AdminClient::start_with_config(&provider.broker_config(Some(SSO_ROLES_CONFIG)));
    for (groups, role) in [(json!(["staff"]), "viewer"), (json!(["root", "staff"]), "administrator")] {
        let who = expect_success(admin.request(
            "GET",
            "/api/v1/login",
            &provider.token_credential(&json!({"groups": groups})),
            None,
        ))
        .json();
        assert_eq!([&who["role"], &who["account"], &who["method"]], [role, "alice@example.org", "sso"]);
    }
    assert_eq!(admin.http_status_for(&provider.token_credential(&json!({"groups": ["sales"]}))), 403);

    let operator = provider.token_credential(&json!({}));
    assert_eq!(admin.request("POST", "/api/v1/backup", &operator, None).status, 403);
    // The proxy adds the token to every request of a browser, including those that a foreign page causes.
    let foreign = [operator[0].clone(), "Origin: http://other.example".to_owned()];
    assert_eq!(admin.request("POST", "/api/v1/reload", &foreign, None).status, 401);
    expect_success(admin.request("POST", "/api/v1/reload", &operator, None));
    assert_eq!(admin.audit_lines().last().unwrap(), "alice@example.org: reload: ok");

    let streams = admin.open_trace_and_console(&operator);
    admin.broker.configure(&provider.broker_config(Some("sso_viewers = [\"staff\"]\n")));
    admin.broker.reload();
    streams.expect_closed();
}

#[test]
fn a_user_gets_a_role_only_by_a_verified_address() {
    let provider = IdentityProvider::start(1);
    let roles = "sso_users = [\"Alice@example.org=administrator\"]\nsso_monitors = [\"staff\"]\n";
    let admin = AdminClient::start_with_config(&provider.broker_config(Some(roles)));
    for (claims, role, account) in [
        (json!({"email_verified": true, "groups": null}), "administrator", "alice@example.org"),
        (json!({"email_verified": "true"}), "administrator", "alice@example.org"),
        (json!({"email_verified": true, "email": "bob@example.org"}), "monitor", "bob@example.org"),
        (json!({}), "monitor", "alice@example.org"),
        (json!({"email_verified": false}), "monitor", "sub:1"),
    ] {
        let login = admin.request("GET", "/api/v1/login", &provider.token_credential(&claims), None).json();
        assert_eq!([&login["role"], &login["account"]], [role, account], "{claims}");
    }
    assert_eq!(admin.http_status_for(&provider.token_credential(&json!({"groups": null}))), 403);
}

#[test]
fn tokens_of_devices_and_invalid_tokens_are_rejected() {
    let provider = IdentityProvider::start(1);
    let admin = AdminClient::start_with_config(&provider.broker_config(Some(SSO_ROLES_CONFIG)));
    let connects = |changes: Value| {
        let token = provider.issue_token(&changes);
        Connect::v5("c").user("1", Some(token.as_bytes())).try_open(admin.broker.port(), WAIT_TIMEOUT).is_some()
    };
    assert!(connects(json!({"aud": "mqtt"})) && !connects(json!({})));
    assert_eq!(admin.http_status_for(&provider.token_credential(&json!({}))), 200);
    for changes in [
        json!({"aud": "mqtt"}),
        json!({"aud": ["dashboard", "mqtt"]}),
        json!({"aud": null}),
        json!({"iss": "https://other.example"}),
        json!({"exp": in_seconds(-600)}),
        json!({"email": null}),
    ] {
        assert_eq!(admin.http_status_for(&provider.token_credential(&changes)), 401, "{changes}");
    }
    assert_eq!(
        admin.http_status_for(&IdentityProvider::start(2).token_credential(&json!({"iss": provider.server.origin}))),
        401
    );
}

#[test]
fn single_sign_on_is_off_by_default() {
    let provider = IdentityProvider::start(1);
    let admin = AdminClient::start_with_config(&provider.broker_config(None));
    for audience in ["mqtt", "dashboard"] {
        assert_eq!(admin.http_status_for(&provider.token_credential(&json!({"aud": audience}))), 401);
    }
}
