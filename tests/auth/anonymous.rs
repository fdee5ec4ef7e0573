//! The login service and clients without credentials.

use crate::support::{Broker, Connect};
use crate::{connect_as_ann, start_with_login_service, writable_topics};
use serde_json::{Value, json};

const ALLOW_RESPONSE: &str = r#"{"result": "allow"}"#;

fn accepts_anonymous_client(broker: &Broker) -> bool {
    Connect::v5("probe").open_any(broker).1 == 0
}

fn edit_config_and_reload(broker: &Broker, old: &str, new: &str) {
    broker.configure(&std::fs::read_to_string(broker.config_path()).unwrap().replace(old, new));
    let result = broker.reload();
    assert!(!result.contains("not reloaded"), "{result}");
}

#[test]
fn the_service_decides_only_if_the_listener_allows_anonymous_clients() {
    for (format, user, approval, abstention) in [
        ("emqx", json!(""), ALLOW_RESPONSE, r#"{"result": "ignore"}"#),
        ("emqx4", json!("undefined"), "", "ignore"),
        ("vernemq", json!(null), r#"{"result": "ok"}"#, r#"{"result": "next"}"#),
    ] {
        for anonymous in [true, false] {
            let (service, broker) = start_with_login_service(format, &format!("anonymous = {anonymous}"), "");
            let responses = [
                (200, approval, true),
                (200, abstention, format == "emqx4"),
                (403, "", false),
                (404, "", false),
                (500, "", false),
            ];
            for (status, body, admits) in responses {
                service.respond("/", status, body);
                assert_eq!(
                    accepts_anonymous_client(&broker),
                    anonymous && admits,
                    "{format}, {anonymous}: {status} {body}"
                );
            }
            let sent =
                service.requests().first().map(|request| request.body.parse::<Value>().unwrap()["username"].take());
            assert_eq!(sent.as_ref(), anonymous.then_some(&user), "{format}");
        }
    }
}

#[test]
fn other_formats_and_listeners_skip_the_service_for_anonymous_clients() {
    for (format, listener) in [("nightjar", ""), ("go-auth-status", ""), ("emqx", "authentication = []")] {
        let (service, broker) = start_with_login_service(format, &format!("anonymous = true\n{listener}"), "");
        assert!(accepts_anonymous_client(&broker) && service.requests().is_empty(), "{format}");
    }
}

#[test]
fn each_anonymous_client_gets_its_own_permissions() {
    let (service, broker) = start_with_login_service("emqx", "anonymous = true", "");
    let clients = ["a", "b"].map(|name| {
        service.respond("/", 200, json!({"result": "allow", "acl": {"pub": [name]}}));
        broker.v5(name)
    });
    assert_eq!(clients.map(|mut client| writable_topics(&mut client, &["a", "b"])), [["a"], ["b"]]);
}

#[test]
fn a_reload_applies_the_anonymous_setting() {
    // The second service gives the client a user name.
    for (format, approval) in
        [("emqx", ALLOW_RESPONSE), ("vernemq", r#"{"result": "ok", "modifiers": {"username": "bob"}}"#)]
    {
        let (service, broker) = start_with_login_service(format, "anonymous = true", "");
        service.respond("/", 200, approval);
        let (mut guest, mut user) = (broker.v5("guest"), connect_as_ann(&broker, "user", "pw"));
        broker.reload();
        guest.ping();
        edit_config_and_reload(&broker, "anonymous = true", "anonymous = false");
        guest.expect_closed();
        user.ping();
        assert!(!accepts_anonymous_client(&broker), "{format}");
        edit_config_and_reload(&broker, "anonymous = false", "anonymous = true");
        assert!(accepts_anonymous_client(&broker), "{format}");
    }
}

#[test]
fn a_reload_disconnects_clients_that_now_need_an_approval() {
    let (_service, broker) = start_with_login_service("go-auth-status", "anonymous = true", "");
    let mut guest = broker.v5("guest");
    edit_config_and_reload(&broker, "go-auth-status", "emqx4");
    guest.expect_closed();
    assert!(!accepts_anonymous_client(&broker));
}
