//! Roles control access to client events.

use crate::fixture::{Fixture, create_role_command, create_user_command, password_login};
use crate::support::Broker;
use serde_json::{Value, json};

#[test]
fn only_a_role_that_names_the_events_can_subscribe_to_them() {
    let mut fixture = Fixture::with_broker(Broker::with(&["mqtt.client_events=denied"]));
    let acl = |kind: &str, allow: bool| json!({"acltype": kind, "topic": "$events/#", "allow": allow});
    let acls = [acl("subscribePattern", true), acl("publishClientReceive", true), acl("unsubscribePattern", false)];
    fixture.admin.apply_commands(&json!([
        {"command": "createRole", "rolename": "events", "acls": acls},
        create_role_command("wildcard", "subscribePattern", "#"),
        create_user_command("monitor", "events"),
        create_user_command("curious", "wildcard"),
    ]));
    let mut monitor = password_login("monitor").open(&fixture.broker);
    assert_eq!(monitor.subscribe("$events/#", 1), 1);
    assert_eq!(password_login("curious").open(&fixture.broker).subscribe("$events/#", 1), 0x87);
    assert_eq!(monitor.unsubscribe("$events/#"), 0x87);
    for expected in [["curious", "subscribe"], ["monitor", "unsubscribe"]] {
        let event: Value = serde_json::from_slice(&monitor.expect_publish().payload).unwrap();
        assert_eq!(json!([event["username"], event["action"]]), json!(expected));
    }
}
