//! Each request is one atomic log entry, is audited, and needs little memory regardless of the number of users.

use crate::fixture::{
    Admin, Fixture, REQUEST_TOPIC, create_role_command, create_user_command, http_request, password_login,
    recorded_cases, send_http,
};
use crate::support::bounds::assert_memory_growth;
use crate::support::service::wait_until_idle;
use crate::support::{Broker, Publish, secs, wait_until};
use serde_json::{Value, json};

#[test]
fn a_query_sees_earlier_changes_and_keeps_the_request_atomic() {
    let mut fixture = Fixture::start();
    let get = json!({"command": "getRole", "rolename": "r"});
    let commands = json!([get, create_role_command("r", "subscribePattern", "a"), get, {"command": "deleteRole", "rolename": "r"}, get]);
    let answer = fixture.admin.send_request(&json!({"commands": commands}).to_string());
    let is_done: Vec<bool> = answer["responses"].as_array().unwrap().iter().map(|one| one["error"].is_null()).collect();
    assert_eq!(is_done, [false, true, true, true, false], "{answer}");
    let request =
        |command| fixture.broker.wait_log(&["users changed", command]).rsplit_once("request=").unwrap().1.to_owned();
    assert_eq!(request("createRole"), request("deleteRole"));
    // Kill the broker while it hashes the passwords.
    let mut commands = vec![create_role_command("first", "subscribePattern", "a"), json!({"command": "listRoles"})];
    commands.extend((0..500).map(|number| create_user_command(&format!("u{number}"), "first")));
    fixture.admin.0.publish_as(Publish::new(REQUEST_TOPIC, json!({"commands": commands}).to_string()).qos(1));
    assert!(!fixture.broker.ctl(&["role", "list"]).contains("first"));
    fixture.broker.crash();
    assert!(!fixture.broker.ctl(&["role", "list"]).contains("first"));
}

#[test]
fn a_put_request_is_atomic() {
    let fixture = Fixture::start();
    let put = |path: &str, body: Value| http_request(&fixture.broker, "PUT", path, &body);
    let (status, created) = put("users/x", json!({"password": "p", "Disabled": true}));
    assert!(status == 200 && created.contains(r#""disabled":true"#), "{created}");
    assert_eq!(put("users/x", json!({"textname": "X"})).0, 200);
    assert_eq!(password_login("x").open_any(&fixture.broker).1, 0x86);
    for wrong in [json!({"password": ""}), json!({"disable": true}), json!({"textname": 5}), json!({"groups": "g"})] {
        assert_eq!(put("users/x", wrong.clone()).0, 422, "{wrong}");
    }
    assert_eq!(put("groups/g", json!({"clients": [{"username": "x"}, {"username": "nobody"}]})).0, 422);
    assert_eq!(http_request(&fixture.broker, "GET", "groups/g", &Value::Null).0, 404);
    assert!(put("groups/g", json!({"clients": [{"username": "x"}]})).1.contains(r#"[{"username":"x"}]"#));
    assert_eq!(fixture.broker.log().lines().filter(|line| line.contains("user x")).count(), 2, "a line for each");
}

#[test]
fn each_change_is_logged_in_full_at_every_log_level() {
    let mut fixture = Fixture::start();
    fixture.broker.ctl(&["log", "set", "error"]);
    // The client disconnects before the passwords of these users are hashed.
    let commands: Vec<Value> = (0..40).map(|number| create_user_command(&format!("u{number}"), "admin")).collect();
    let gone = send_http(&fixture.broker, "POST", "dynsec", &json!({"commands": commands}).to_string());
    fixture
        .admin
        .apply_commands(&json!([create_user_command("meanwhile", "admin"), create_user_command("and", "admin")]));
    drop(gone);
    // The time for 40 hashes depends on the load of the machine, so no fixed timeout fits.
    wait_until_idle(&fixture.broker);
    fixture.broker.wait_log(&["users changed", "operator", "createClient", "user u39, a password, roles [admin]"]);
    fixture.broker.v5("stranger").publish(REQUEST_TOPIC, "{}", 1);
    fixture.broker.wait_log(&["dynamic security request denied", "stranger"]);
    fixture.admin.apply_commands(&json!([
        {"command": "modifyClient", "username": "u1", "expires": "2099-01-01", "roles": []},
        {"command": "modifyClient", "username": "u2", "textname": "x".repeat(2_000), "textdescription": "the end"},
        {"command": "setDefaultACLAccess", "acls": [{"acltype": "subscribe", "allow": true}]},
    ]));
    fixture.broker.kill();
    let log = fixture.broker.log();
    for expected_text in
        ["user u1, expires 2099-01-01T00:00:00.000Z, roles []", "textdescription the end", "subscribe allow"]
    {
        assert!(
            log.lines().any(|line| line.contains(expected_text) && line.contains("user admin")),
            "{expected_text}: {log}"
        );
    }
}

#[test]
fn exporting_and_listing_many_users_needs_little_memory() {
    const USER_COUNT: usize = 20_000;
    let broker = Broker::start();
    let mut file = recorded_cases("about")[0]["start_file"].take();
    let admin = file["clients"][0].clone();
    file["clients"].as_array_mut().unwrap().extend((0..USER_COUNT).map(|number| {
        let mut user = admin.clone();
        user["username"] = format!("user-{number}").into();
        user
    }));
    broker.write("users.json", &file.to_string());
    broker.ctl(&["user", "import", broker.scratch().join("users.json").to_str().unwrap()]);
    // Changed users are checkpointed within 10 s, which would count as memory that the requests use.
    broker.checkpoint();
    let mut admin = Admin::connect(&broker);
    let before = broker.resident_kib();
    assert!(broker.ctl(&["user", "export"]).contains("user-19999"));
    let list = json!({"command": "listClients", "verbose": true});
    assert_eq!(
        admin.apply_commands(&json!([list]))["responses"][0]["data"]["clients"].as_array().unwrap().len(),
        USER_COUNT + 1
    );
    assert_memory_growth(before, broker.resident_kib(), 30);
    let again =
        http_request(&broker, "POST", "dynsec", &json!({"commands": vec![json!({"command": "listClients"}); 12]})).1;
    assert_eq!(again.matches("The response is too large").count(), 2);
}

#[test]
fn request_bodies_are_limited_and_never_quoted_in_errors() {
    let broker = Broker::with(&["admin.max_body=16KiB"]);
    let (status, text) = http_request(&broker, "POST", "dynsec", &"x".repeat(17_000).into());
    assert!(status == 413 && text.contains("admin.max_body"), "{text}");
    assert_eq!(
        http_request(&broker, "POST", "login", &json!({"token": "x".repeat(9_000)})).0,
        413,
        "anybody can send this"
    );
    for body in [json!({"username": "a", "password": 98_765_432}), json!("98765432")] {
        let (status, text) = http_request(&broker, "POST", "dynsec/init", &body);
        assert!(status == 422 && text.contains("expected") && !text.contains("98765432"), "{text}");
    }
}

#[test]
fn init_creates_a_working_administrator_or_fails() {
    let broker = Broker::start();
    let init = || http_request(&broker, "POST", "dynsec/init", &json!({"username": "admin", "password": "admin"}));
    let added = broker.ctl_output(&["role", "add", "admin"]);
    assert!(String::from_utf8_lossy(&added.stderr).contains("dynamic security is off"), "{added:?}");
    assert!(init().1.contains("$CONTROL"));
    broker.ctl(&["role", "remove", "admin"]);
    // In the second round, dynamic security is still on, but its last user was deleted.
    for _ in 0..2 {
        assert_eq!((init().0, init().0), (200, 409));
        Admin::connect(&broker).apply_commands(&json!([{"command": "deleteClient", "username": "admin"}]));
    }
}

#[test]
fn the_configured_admin_password_enables_dynamic_security_only_once() {
    let open = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
    let mut broker = Broker::configured(open, &[]);
    broker.ctl(&["user", "add", "ann", "--no-password"]);
    broker.configure(&format!("{open}[auth]\nadmin_password = \"admin\"\n"));
    broker.restart();
    wait_until("users are on", secs(10), || broker.v5("c").subscribe("#", 0) == 0x87);
    Admin::connect(&broker).apply_commands(&json!([{"command": "listClients"}]));
    broker.ctl(&["user", "off"]);
    broker.restart();
    broker.wait_log(&["WARN", "dynamic security was disabled"]);
}
