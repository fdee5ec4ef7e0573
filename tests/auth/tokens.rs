//! The claims of tokens, and the reasons for refusing one.

use crate::support::secrets::{in_seconds, token};
use crate::support::{Broker, Connect, WAIT_TIMEOUT, wait_until};
use crate::{
    JWT_SECRET, RULES_FILE_CONFIG, claims_with, connect_as_ann, login_reason_code, observe_full_topic, run_nightjar,
    signed_token, writable_topics,
};
use serde_json::{Value, json};

fn start_with_jwt(auth: &str, rules: &str) -> Broker {
    crate::start_with_auth(&format!("jwt_secret = \"{JWT_SECRET}\"\n{auth}"), &[("rules", rules)])
}

#[test]
fn an_outer_tenant_is_disconnected_when_it_is_no_longer_allowed() {
    let broker = start_with_jwt("jwt_mount_point_claim = 'org'\n[access]\nparent_mount_points = ['a/']", "");
    let [mut outer, mut inner] =
        ["a", "a/b"].map(|org| connect_as_ann(&broker, org, &signed_token(&json!({"org": org}))));
    broker.configure(&std::fs::read_to_string(broker.config_path()).unwrap().replace("['a/']", "[]"));
    broker.reload();
    outer.expect_disconnect(&[0x87]);
    inner.ping();
}

#[test]
fn the_claims_of_emqx_restrict_a_token_without_a_setting() {
    let (broker, topics) = (start_with_jwt("", ""), ["own/c", "own/fixed", "other"]);
    let rules = json!([{"permission": "allow", "action": "all", "topic": "own/${clientid}"}]);
    for (claims, expected) in [
        (json!({"acl": {"pub": ["own/${clientid}"]}}), &topics[..1]),
        (json!({"acl": rules}), &topics[..1]),
        (json!({"acl": rules, "clientid_override": "fixed"}), &topics[1..2]),
        (json!({"acl": []}), &[]),
        (json!({}), &topics),
    ] {
        assert_eq!(
            writable_topics(&mut connect_as_ann(&broker, "c", &signed_token(&claims)), &topics),
            expected,
            "{claims}"
        );
    }
    let foreign = signed_token(&json!({"acl": "editor"}));
    assert_eq!(login_reason_code(&broker, "c", "", &foreign), 0x86);
    broker.wait_log(&["refused", "auth.jwt_acl_claim"]);
    assert_eq!(login_reason_code(&start_with_jwt("jwt_acl_claim = 'none'", ""), "c", "", &foreign), 0);
}

#[test]
fn a_token_for_another_application_needs_an_explicit_setting() {
    let tokens = [json!(null), json!(["web", "mqtt"]), json!("wiki")].map(|aud| signed_token(&json!({"aud": aud})));
    for (setting, expected) in [("", [0, 0, 0x86]), ("jwt_audience = 'any'", [0; 3])] {
        let broker = start_with_jwt(setting, "");
        assert_eq!(tokens.each_ref().map(|token| login_reason_code(&broker, "c", "", token)), expected, "{setting}");
    }
    let refusal =
        crate::check_login(&start_with_jwt("", ""), "ann", "pw", &["auth.jwt_jwks=http://127.0.0.1:1/keys"], 2);
    assert!(refusal.contains("auth.jwt_audience: expected the audience"), "{refusal}");
}

#[test]
fn an_offline_session_queues_what_its_next_token_allows() {
    let broker = start_with_jwt("", "");
    let login =
        |claims: Value| Connect::v5("c").user("ann", Some(signed_token(&claims).as_bytes())).persistent().open(&broker);
    let mut client = login(json!({}));
    assert_eq!(client.subscribe("a", 1), 1);
    client.disconnect();
    login(json!({"subscribe": ["b"]})).disconnect();
    wait_until("the session is offline", WAIT_TIMEOUT, || broker.ctl_json(&["clients", "list"]) == json!([]));
    assert_eq!(connect_as_ann(&broker, "p", &signed_token(&json!({}))).publish("a", "kept", 1), 0);
    login(json!({})).expect_payload("kept");
}

#[test]
fn a_configured_claim_that_is_missing_grants_nothing() {
    for (setting, claim) in [
        ("jwt_publish_claim = \"acl.pbu\"", "acl"),
        ("jwt_subscribe_claim = \"subscribe\"", "other"),
        ("jwt_acl_claim = \"acls\"", "acl"),
    ] {
        let broker = start_with_jwt(setting, "");
        let mut client = connect_as_ann(&broker, "c", &signed_token(&json!({claim: {"pub": ["a"]}})));
        assert_eq!((client.publish("a", "x", 1), client.subscribe("a", 1)), (0x87, 0x87), "{setting}");
        broker.wait_log(&["WARN", "lacks the configured permission claim"]);
    }
    assert_eq!(connect_as_ann(&start_with_jwt("", ""), "c", &signed_token(&json!({}))).subscribe("#", 1), 1);
}

#[test]
fn claims_may_be_nested_and_have_dots_in_their_names() {
    let auth = format!(
        "jwt_publish_claim = \"acl.pub\"\njwt_groups_claim = \"https://example.org/mqtt.roles\"\n{RULES_FILE_CONFIG}"
    );
    let broker = start_with_jwt(&auth, "allow group ops to publish on ops");
    let token =
        signed_token(&json!({"acl": {"pub": ["up/${clientid}"]}, "https://example.org/mqtt": {"roles": ["ops"]}}));
    assert_eq!(writable_topics(&mut connect_as_ann(&broker, "c", &token), &["up/c", "up/d", "ops"]), ["up/c", "ops"]);
}

#[test]
fn both_acl_formats_of_emqx_are_enforced() {
    let list = signed_token(&json!({"acl": [
        {"permission": "deny", "action": "all", "topic": "open/${clientid}"},
        {"permission": "deny", "action": "publish", "topic": "t/#", "retain": true},
        {"permission": "allow", "action": "publish", "topic": "t/#", "qos": [1]},
        {"permission": "allow", "action": "subscribe", "topic": "eq t/#"},
    ]}));
    for (setting, rules) in [("rules", "allow everyone to all on open/#"), ("mosquitto_acl", "pattern open/#")] {
        let broker =
            start_with_jwt(&format!("jwt_acl_claim = \"acl\"\n[access]\n{setting} = \"{{folder}}/rules\""), rules);
        let topics = ["t/ann", "t/bob", "open/c", "open/c/d", "other"];
        let object = signed_token(&json!({"acl": {"all": ["t/${username}"]}}));
        assert_eq!(writable_topics(&mut connect_as_ann(&broker, "c", &object), &topics), ["t/ann"]);
        assert_eq!(connect_as_ann(&broker, "c/d", &list).publish("open/c/d", "x", 1), 0x87);
        let mut client = connect_as_ann(&broker, "c", &list);
        assert_eq!(writable_topics(&mut client, &topics), ["t/ann", "t/bob", "open/c/d"]);
        assert_eq!((client.retain("t/1", "x", 1), client.publish("t/1", "x", 2)), (0x87, 0x87));
        assert_eq!((client.subscribe("t/#", 1), client.publish("t/1", "delivered", 1)), (1, 0));
        client.expect_payload("delivered");
        for rule in [json!({"permission": "Deny", "action": "all", "topic": "#"}), json!("#")] {
            assert_eq!(login_reason_code(&broker, "c", "", &signed_token(&json!({"acl": [rule]}))), 0x86);
        }
    }
}

#[test]
fn the_binding_to_the_client_identifier_is_a_setting() {
    let tokens = [json!({}), json!({"client_id": "c"}), json!({"client_id": "app", "scope": "mqtt", "device": "c"})];
    for (setting, accepted) in [("auto", [true, true, false]), ("none", [true; 3]), ("device", [false, false, true])] {
        let broker = start_with_jwt(&format!("jwt_client_id_claim = \"{setting}\""), "");
        assert_eq!(
            tokens.each_ref().map(|token| login_reason_code(&broker, "c", "", &signed_token(token)) == 0),
            accepted,
            "{setting}"
        );
    }
}

#[test]
fn a_token_needs_one_of_the_audiences() {
    let audiences = [json!("web"), json!(["account", "app"]), json!("web,app"), json!([]), json!(null)];
    let tokens = audiences.map(|audience| signed_token(&json!({"aud": audience})));
    for (setting, accepted) in [
        ("['web', 'app']", [true, true, false, false, false]),
        ("'web,app'", [false, false, true, false, false]),
        ("'any'", [true; 5]),
    ] {
        let broker = start_with_jwt(&format!("jwt_audience = {setting}"), "");
        assert_eq!(
            tokens.each_ref().map(|token| login_reason_code(&broker, "c", "", token) == 0),
            accepted,
            "{setting}"
        );
    }
}

#[test]
fn a_configured_mount_point_claim_is_required() {
    let broker = start_with_jwt("jwt_mount_point_claim = 'org.id'\n[access]\nparent_mount_points = ['7/']", "");
    let token_for = |tenant: &Value| signed_token(&json!({"org": {"id": tenant}}));
    let mut observer = connect_as_ann(&broker, "observer", &token_for(&json!(7)));
    for (tenant, topic) in [("7", "x"), ("7/a", "a/x"), ("7/b/", "b/x")] {
        assert_eq!(
            observe_full_topic(&mut connect_as_ann(&broker, "c", &token_for(&tenant.into())), &mut observer),
            topic
        );
    }
    for invalid in json!([null, "", true, ["a"], "+", "a/#", "$SYS", "%c"]).as_array().unwrap() {
        assert_eq!(login_reason_code(&broker, "c", "", &token_for(invalid)), 0x86, "{invalid}");
    }
    broker.wait_log(&["refused", "org.id", "mount point"]);
    assert_eq!(login_reason_code(&broker, "c", "", &token_for(&"7/a/x".into())), 0x87);
    broker.wait_log(&["refused", "access.parent_mount_points", "7/a/"]);
    let is_raised = || broker.ctl_text(&["alerts", "--json"]).contains("mount_points_nested");
    wait_until("the alert is raised", WAIT_TIMEOUT, is_raised);
}

#[test]
fn only_the_configured_claim_makes_a_superuser() {
    let values = [json!(true), json!("1"), json!(false), json!("false"), json!(null)];
    let tokens = values.map(|value| signed_token(&json!({"is_superuser": value})));
    for (setting, allowed) in
        [("jwt_superuser_claim = 'is_superuser'", [true, true, false, false, false]), ("", [false; 5])]
    {
        let broker = start_with_jwt(&format!("{setting}\n{RULES_FILE_CONFIG}"), "deny everyone to all on secret");
        let may_subscribe = |token: &String| connect_as_ann(&broker, "c", token).subscribe("secret", 1) == 1;
        assert_eq!(tokens.each_ref().map(may_subscribe), allowed, "{setting}");
    }
}

#[test]
fn the_log_and_explain_give_the_reason_for_a_refusal() {
    let broker = start_with_jwt("jwt_issuer = \"tests\"\njwt_audience = \"mqtt\"", "");
    for (number, (token, reason)) in (0..).zip([
        (signed_token(&json!({"exp": in_seconds(-600)})), "has expired"),
        (signed_token(&json!({"nbf": in_seconds(600)})), "not valid yet"),
        (signed_token(&json!({"exp": null})), "no valid exp"),
        (signed_token(&json!({"aud": ["account"]})), "audience does not match"),
        (signed_token(&json!({"aud": null})), "has no audience"),
        (signed_token(&json!({"iss": "other"})), "issuer does not match"),
        (signed_token(&json!({"sub": null})), "auth.jwt_user_claim"),
        (signed_token(&json!({"client_id": "app"})), "auth.jwt_client_id_claim"),
        (token("another secret", &claims_with(&json!({})).to_string()), "signature is invalid"),
        (crate::providers::SigningKey::ed25519("k").sign_token("JWT", &json!({})), "unknown key"),
        (format!("Bearer {}", signed_token(&json!({}))), "without the prefix"),
        ("opaque".to_owned(), "contain no JWT"),
    ]) {
        let client_id = format!("device{number:02}");
        assert_eq!(login_reason_code(&broker, &client_id, "jwt", &token), 0x86);
        assert!(!broker.wait_log(&["refused", &client_id, reason]).contains("eyJ"));
        let explained = run_nightjar(&broker, &["ctl", "explain", &client_id]);
        assert!(explained.contains(reason), "{reason}: {explained}");
    }
}
