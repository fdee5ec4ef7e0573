//! Login services that were written for EMQX 4 and EMQX 5.

use crate::support::http_server::HttpServer;
use crate::support::secrets::in_seconds;
use crate::support::{Connect, Publish};
use crate::{
    RULES_FILE_CONFIG, connect_as_ann, login_reason_code, observe_full_topic, start_with_login_service, writable_topics,
};
use serde_json::{Value, json};

const CLOSED_WITHOUT_CONNACK: u8 = Connect::CLOSED;
/// The `http_format` values for EMQX 4 services. Earlier releases recommended the second one.
const EMQX_4_FORMATS: [&str; 2] = ["emqx4", "go-auth-status"];

fn respond_with_allow(service: &HttpServer, mut fields: Value) {
    fields["result"] = "allow".into();
    service.respond("/", 200, fields);
}

#[test]
fn version_4_approves_with_the_status() {
    for (column, format) in EMQX_4_FORMATS.into_iter().enumerate() {
        let (service, broker) = start_with_login_service(format, "", "");
        for (status, body, codes) in [
            (200, "", [0, 0]),
            (200, "welcome", [0, 0]),
            (200, "ignore", [0x86, 0x86]),
            (200, "ignore\n", [0x86, 0x86]),
            (200, r#"{"result": "deny"}"#, [0x86, 0]),
            (201, "", [CLOSED_WITHOUT_CONNACK, 0]),
            (204, "", [0x86, 0]),
            (400, "", [0x86, 0x86]),
            (401, "", [0x86, 0x86]),
            (403, "", [0x86, 0x86]),
            (404, "", [0x86, 0x86]),
            (429, "", [0x86, CLOSED_WITHOUT_CONNACK]),
            (500, "", [CLOSED_WITHOUT_CONNACK, CLOSED_WITHOUT_CONNACK]),
        ] {
            service.respond("/", status, body);
            assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), codes[column], "{format}: {status} {body}");
        }
    }
}

#[test]
fn version_4_confines_a_client_to_its_mountpoint() {
    for format in EMQX_4_FORMATS {
        let (service, broker) = start_with_login_service(format, "", "");
        let [mut root, mut a, mut b] = ["", "a/", "b-"].map(|prefix| {
            service.respond("/", 200, json!({"mountpoint": prefix}));
            connect_as_ann(&broker, &format!("{prefix}client"), "pw")
        });
        assert_eq!(a.subscribe("#", 1), 1);
        assert_eq!([&mut b, &mut a].map(|client| observe_full_topic(client, &mut root)), ["b-x", "a/x"], "{format}");
        root.publish("a/y", "last", 1);
        assert_eq!(["where", "last"].map(|payload| a.expect_payload(payload).topic), ["x", "y"], "{format}");
        for invalid in [r#""%c/""#, r#""+/""#, r#""$SYS/""#, "7", "unquoted/"] {
            service.respond("/", 200, format!(r#"{{"mountpoint": {invalid}}}"#));
            assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), CLOSED_WITHOUT_CONNACK, "{format}: {invalid}");
        }
    }
}

#[test]
fn a_superuser_is_exempt_from_all_rules() {
    let (service, broker) =
        start_with_login_service("emqx", "", &format!("{RULES_FILE_CONFIG}[mqtt]\nclient_events = ['connected']"));
    let acl = json!([{"permission": "deny", "action": "all", "topic": "a"}]);
    for (values, code) in
        [(json!([false, "false", 0, "0", -1, "", "yes", null, []]), 0x87), (json!([true, "true", 1, "1", 2]), 1)]
    {
        for value in values.as_array().unwrap() {
            respond_with_allow(&service, json!({"is_superuser": value, "acl": acl}));
            let mut client = connect_as_ann(&broker, "c", "pw");
            assert_eq!(
                ["a", "b", "$SYS/x", "$events/#"].map(|filter| client.subscribe(filter, 1)),
                [code; 4],
                "{value}"
            );
        }
    }
    let mut monitor = connect_as_ann(&broker, "monitor", "pw");
    monitor.subscribe("$events/#", 1);
    let _pump = connect_as_ann(&broker, "pump", "pw");
    let event =
        std::iter::repeat_with(|| monitor.expect_publish()).find(|event| event.text().contains("pump")).unwrap();
    assert_eq!(monitor.publish(&event.topic, "x", 1), 0x87, "only the broker publishes events");
}

#[test]
fn rule_fields_are_loosely_typed() {
    let (service, broker) = start_with_login_service("emqx", "", RULES_FILE_CONFIG);
    let message = |qos| Publish::new("a", "x").qos(qos);
    // Whether QoS 1, QoS 2 and retained QoS 1 are allowed; `None` if the login fails.
    for (field, values, expected) in [
        ("qos", json!([null, "1,2", [1, "2"]]), Some([true; 3])),
        ("qos", json!([1, "1", "0,1", ["1"]]), Some([true, false, true])),
        ("qos", json!([3, "high", [-1], true]), None),
        ("retain", json!([null, "all"]), Some([true; 3])),
        ("retain", json!([true, "true", 1, "1"]), Some([false, false, true])),
        ("retain", json!([false, "false", 0, "0"]), Some([true, true, false])),
        ("retain", json!([2, "yes"]), None),
        ("action", json!(["pub", "all"]), Some([true; 3])),
        ("action", json!(["sub"]), Some([false; 3])),
        ("topics", json!([null, 7, ["${zone}"]]), None),
        ("id", json!([7]), Some([true; 3])),
        ("ipaddr", json!([null]), Some([true; 3])),
        ("ipaddr", json!(["127.0.0.2"]), None),
    ] {
        for value in values.as_array().unwrap() {
            let mut rule = json!({"permission": "allow", "action": "publish", "topics": ["a"]});
            rule[field] = value.clone();
            respond_with_allow(&service, json!({"acl": [rule]}));
            let (mut client, code) = Connect::v5("c").user("ann", Some(b"pw")).open_any(&broker);
            let messages = [message(1), message(2), message(1).retain()];
            let allowed = (code == 0).then(|| messages.map(|message| client.publish_as(message) < 0x80));
            assert_eq!(allowed, expected, "{rule}");
        }
    }
}

#[test]
fn a_response_may_be_form_encoded() {
    let (service, broker) = start_with_login_service("emqx", "", RULES_FILE_CONFIG);
    for (is_superuser, expected) in [(false, &["open/a"][..]), (true, &["open/a", "b"])] {
        service.respond("/", 200, format!("result=allow&is_superuser={is_superuser}"));
        assert_eq!(writable_topics(&mut connect_as_ann(&broker, "c", "pw"), &["open/a", "b"]), expected);
    }
    for (body, code) in [
        ("result=deny", 0x86),
        ("result=ignore", 0x86),
        ("is_superuser=true", CLOSED_WITHOUT_CONNACK),
        ("result=allow&acl=a", CLOSED_WITHOUT_CONNACK),
    ] {
        service.respond("/", 200, body);
        assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), code, "{body}");
    }
}

#[test]
fn rules_are_relative_to_the_mount_point() {
    let (service, broker) = start_with_login_service("emqx", "mount_point = 't/%u/'", RULES_FILE_CONFIG);
    let rule = |permission, topic| json!({"permission": permission, "action": "all", "topic": topic});
    for acl in [
        json!({"all": ["a/${clientid}"]}),
        json!([rule("allow", "eq a/c"), rule("allow", "t/ann/#")]),
        json!([rule("deny", "a/secret"), rule("allow", "a/#")]),
        // A deny that was written for the full topic still holds.
        json!([rule("deny", "t/ann/a/secret"), rule("allow", "a/#")]),
    ] {
        respond_with_allow(&service, json!({"acl": acl}));
        let (mut client, topics) = (connect_as_ann(&broker, "c", "pw"), ["a/c", "a/secret", "b"]);
        assert_eq!(topics.map(|filter| client.subscribe(filter, 1)), [1, 0x87, 0x87], "{acl}");
        assert_eq!(writable_topics(&mut client, &topics), ["a/c"], "{acl}");
        assert_eq!(client.expect_publish().topic, "a/c");
    }
}

#[test]
fn clientid_override_applies_to_sessions_and_rules() {
    let (service, broker) = start_with_login_service("emqx", "", "");
    respond_with_allow(&service, json!({"clientid_override": "pump", "acl": {"pub": ["${clientid}"]}}));
    let mut first = connect_as_ann(&broker, "sent", "pw");
    assert_eq!(writable_topics(&mut first, &["sent", "pump"]), ["pump"]);
    respond_with_allow(&service, json!({"clientid_override": ""}));
    connect_as_ann(&broker, "sent", "pw");
    first.ping();
    connect_as_ann(&broker, "pump", "pw");
    first.expect_disconnect(&[0x8e]);
}

#[test]
fn a_field_that_cannot_be_enforced_fails_the_login() {
    for (field, valid, invalid, cause) in [
        ("zone_override", json!(""), json!("slow"), "zone_override cannot be enforced"),
        ("expire_at", json!(in_seconds(600)), json!(in_seconds(600) * 1_000), "not milliseconds"),
        ("clientid_override", json!("hub"), json!("$bridge/hub"), "assigned client ID is not valid"),
    ] {
        let (service, broker) = start_with_login_service("emqx", "", "");
        for (value, code) in [(valid, 0), (invalid, CLOSED_WITHOUT_CONNACK)] {
            respond_with_allow(&service, json!({field: value}));
            assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), code, "{field}: {value}");
        }
        broker.wait_log(&[cause]);
    }
}
