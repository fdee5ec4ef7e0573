//! The modifiers of VerneMQ's `auth_on_register` webhook.

use crate::support::Connect;
use crate::support::http_server::HttpServer;
use crate::{connect_as_ann, login_reason_code, start_with_login_service};
use serde_json::{Value, json};

const DEFAULT_MOUNT_POINT_SETTING: &str = "mount_point = 'default/'";

fn respond_with_modifiers(service: &HttpServer, modifiers: &Value) {
    service.respond("/", 200, json!({"result": "ok", "modifiers": modifiers}));
}

#[test]
fn each_mountpoint_has_its_own_topics_and_client_ids() {
    let (service, broker) = start_with_login_service("vernemq", DEFAULT_MOUNT_POINT_SETTING, "");
    let mut clients = ["", "a", "ab"].map(|tree| {
        respond_with_modifiers(&service, &json!({"mountpoint": tree}));
        let mut client = connect_as_ann(&broker, "sensor-1", "pw");
        assert_eq!(client.subscribe("#", 1), 1);
        (tree, client)
    });
    for topic in ["a/x", "b/x", "default/x", "last"] {
        for (tree, client) in &mut clients {
            client.publish(topic, *tree, 1);
            assert_eq!(client.expect_payload(*tree).topic, topic);
        }
    }
    let [(_, default), (_, a), (_, ab)] = &mut clients;
    for (modifiers, replaced) in [
        (json!({"subscriber_id": {"mountpoint": "a", "client_id": "sensor-1"}}), a),
        (json!({"mountpoint": "ab", "client_id": "sensor-1"}), ab),
    ] {
        respond_with_modifiers(&service, &modifiers);
        connect_as_ann(&broker, "other", "pw");
        replaced.expect_disconnect(&[0x8e]);
    }
    default.ping();
}

#[test]
fn the_listener_must_enforce_each_restriction() {
    for (listener, modifier, accepted, refused, advice) in [
        ("", "max_message_size", json!(0), json!(1024), "a max_packet_size"),
        ("max_packet_size = 1024", "max_message_size", json!(1024), json!(1023), "a max_packet_size"),
        ("", "max_message_rate", json!(0), json!(10), "a publish_rate"),
        ("publish_rate = 10", "max_message_rate", json!(10), json!(9), "a publish_rate"),
        ("", "mountpoint", json!(""), json!("a"), "a different mount_point"),
        ("mount_point = '%u/'", "mountpoint", json!(""), json!("a"), "a different mount_point"),
        (DEFAULT_MOUNT_POINT_SETTING, "mountpoint", json!("def"), json!("default"), "a different mount_point"),
    ] {
        let (service, broker) = start_with_login_service("vernemq", listener, "");
        for (value, code) in [(accepted, 0), (refused, 0x87)] {
            respond_with_modifiers(&service, &json!({modifier: value}));
            assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), code, "{listener}: {modifier} {value}");
        }
        broker.wait_log(&[modifier, advice]);
    }
}

#[test]
fn an_unknown_or_invalid_modifier_fails_the_login() {
    let (service, broker) = start_with_login_service("vernemq", DEFAULT_MOUNT_POINT_SETTING, "");
    let harmless = json!([null, [], {}, {"retry_interval": 20, "allow_publish": false}]);
    let invalid = json!([{"max_topics": 1}, {"mountpoint": "a/b"}, {"mountpoint": "+"}, {"subscriber_id": ["a", "c"]},
        {"max_message_size": "small"}, [{"mountpoint": "a"}]]);
    for (cases, code) in [(harmless, 0), (invalid, Connect::CLOSED)] {
        for modifiers in cases.as_array().unwrap() {
            respond_with_modifiers(&service, modifiers);
            assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), code, "{modifiers}");
        }
    }
    broker.wait_log(&["max_topics", "is not supported"]);
}
