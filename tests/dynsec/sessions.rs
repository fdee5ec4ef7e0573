//! The effect of user changes on sessions, queues and wills.

use crate::fixture::{Admin, Fixture, REQUEST_TOPIC, create_role_command, create_user_command, password_login};
use crate::support::secrets::{in_seconds, token};
use crate::support::{Broker, Client, Connect, Publish, Will, secs, wait_until};
use nightjar_base::Wall;
use serde_json::json;

const JWT_SECRET: &str = "a secret that signs tokens";

/// Starts a broker with dynamic security, tokens and a rules file. The latter two could wrongly grant permissions that
/// were revoked.
fn start_with_tokens_and_rules() -> Fixture {
    let config = format!(
        "[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\nanonymous = true\n[auth]\njwt_secret = \"{JWT_SECRET}\"\n\
         [access]\nrules = \"{{folder}}/rules\"\n"
    );
    let rules = "allow anonymous to publish on #\nallow everyone to all on open/#\n";
    Fixture::with_broker(Broker::configured(&config, &[("rules", rules)]))
}

fn connect_sender(fixture: &Fixture) -> Client {
    fixture.broker.v5("sender")
}

/// Follows the manual on a broker that already has sessions.
#[test]
fn a_user_can_resume_an_anonymous_session() {
    let broker = Broker::start();
    let mut device = Connect::v5("dev").persistent().open(&broker);
    device.subscribe("cmd/dev", 1);
    device.disconnect();
    let mut fixture = Fixture::with_broker(broker);
    let roles = [
        create_role_command("reads", "subscribePattern", "cmd/#"),
        create_role_command("sends", "publishClientSend", "#"),
    ];
    fixture.admin.apply_commands(&json!([
        roles[0],
        roles[1],
        create_user_command("dev", "reads"),
        create_user_command("s", "sends")
    ]));
    let mut device = password_login("dev").persistent().open(&fixture.broker);
    assert!(device.session_present);
    assert_eq!(password_login("s").open(&fixture.broker).publish("cmd/dev", "go", 1), 0);
    device.expect_payload("go");
}

#[test]
fn jobs_wait_for_a_worker_whose_token_allows_them() {
    let mut fixture = start_with_tokens_and_rules();
    let claims = format!(r##"{{"sub":"w","exp":{},"subscribe":["jobs/#"]}}"##, in_seconds(600));
    let worker = Connect::v5("w").user("w", Some(token(JWT_SECRET, &claims).as_bytes())).persistent();
    let mut client = worker.open(&fixture.broker);
    assert_eq!(client.subscribe("$share/g/jobs/#", 1), 1);
    client.disconnect();
    fixture.broker.restart();
    assert_eq!(connect_sender(&fixture).publish("jobs/1", "job", 1), 0);
    fixture.broker.crash();
    worker.open(&fixture.broker).expect_payload("job");
}

#[test]
fn a_muted_shared_subscription_works_again_without_a_new_connection() {
    let mut fixture = start_with_tokens_and_rules();
    let default =
        |allow| json!([{"command": "setDefaultACLAccess", "acls": [{"acltype": "subscribe", "allow": allow}]}]);
    fixture.admin.apply_commands(&default(true));
    let worker = Connect::v5("w").persistent();
    assert_eq!(worker.open(&fixture.broker).subscribe("$share/g/jobs", 1), 1);
    fixture.admin.apply_commands(&default(false));
    let mut client = worker.open(&fixture.broker);
    assert_eq!(connect_sender(&fixture).publish("jobs", "muted", 1), 0x10);
    fixture.admin.apply_commands(&default(true));
    assert_eq!(connect_sender(&fixture).publish("jobs", "job", 1), 0);
    client.expect_payload("job");
}

/// The default access lets every client receive, so a reader needs a role only to subscribe.
#[test]
fn messages_queued_only_by_a_revoked_subscription_are_not_sent() {
    let mut fixture = start_with_tokens_and_rules();
    fixture.admin.apply_commands(&json!([
        create_role_command("reader", "subscribePattern", "plant/#"),
        create_user_command("ann", "reader")
    ]));
    let mut ann = password_login("ann").persistent().open(&fixture.broker);
    assert_eq!(ann.subscribe_many(&[("plant/#", 1), ("open/#", 1)], &[]), [1, 1]);
    ann.disconnect();
    for topic in ["plant/1", "open/1"] {
        assert_eq!(connect_sender(&fixture).publish(topic, topic, 1), 0);
    }
    fixture.broker.ctl(&["user", "revoke", "ann", "reader"]);
    password_login("ann").persistent().open(&fixture.broker).expect_payload("open/1");
}

/// There are more sessions than the broker updates in the step that applies the change.
#[test]
fn a_permission_change_applies_to_many_sessions_once_acknowledged() {
    let mut fixture = start_with_tokens_and_rules();
    fixture.admin.apply_commands(&json!([
        create_role_command("reader", "subscribePattern", "plant/#"),
        create_user_command("fleet", "reader")
    ]));
    let device = |number: usize| Connect::v5(&format!("d{number}")).user("fleet", Some(b"p")).persistent();
    device(0).open(&fixture.broker);
    let mut all: Vec<Client> = (0..300).map(|number| device(number).send_to(&fixture.broker)).collect();
    all.iter_mut().for_each(|client| drop(client.recv()));
    assert_eq!(all[299].subscribe("plant/last", 1), 1);
    drop(all);
    let mut sender = connect_sender(&fixture);
    for (command, code) in [("disableClient", 0x10), ("enableClient", 0)] {
        fixture.admin.apply_commands(&json!([{"command": command, "username": "fleet"}]));
        assert_eq!(sender.publish("plant/last", command, 1), code);
    }
    device(299).open(&fixture.broker).expect_payload("enableClient");
}

/// Creates offline sessions, each with a queued message and a will that is due in `delay` seconds.
fn create_offline_sessions(fixture: &Fixture, names: &[&str], delay: u32) {
    let connect = |name: &&str| {
        let will = Will::new(&format!("open/wills/{name}"), "gone").delay(delay);
        let mut client = password_login(name).persistent().will(will).open(&fixture.broker);
        assert_eq!(client.subscribe(&format!("open/{name}"), 1), 1);
        client
    };
    // Log in all clients before closing any, so that slow password hashing does not use up the will delays.
    let clients: Vec<Client> = names.iter().map(connect).collect();
    for (client, name) in clients.into_iter().zip(names) {
        client.fin();
        wait_until("the client is offline", secs(10), || {
            !fixture.broker.ctl(&["clients", "list", "--user", name]).contains(name)
        });
        assert_eq!(connect_sender(fixture).publish(&format!("open/{name}"), "queued", 1), 0);
    }
}

#[test]
fn removed_disabled_and_expired_users_get_no_messages_and_publish_no_wills() {
    let mut fixture = start_with_tokens_and_rules();
    let names = ["removed", "disabled", "ended", "stays"];
    fixture.admin.apply_commands(&names.map(|name| create_user_command(name, "admin")).into_iter().collect());
    let mut watcher = fixture.broker.v5("watcher");
    watcher.subscribe("open/wills/#", 1);
    create_offline_sessions(&fixture, &names, 4);
    let soon = Wall(u64::try_from(in_seconds(1)).unwrap() * 1_000).to_date_time();
    fixture.admin.apply_commands(&json!([
        {"command": "deleteClient", "username": "removed"},
        {"command": "disableClient", "username": "disabled"},
        {"command": "modifyClient", "username": "ended", "expires": soon},
    ]));
    assert_eq!(watcher.expect_publish().topic, "open/wills/stays", "the others were due before it");
    watcher.expect_nothing();
    let codes = names.map(|name| connect_sender(&fixture).publish(&format!("open/{name}"), "more", 1));
    assert_eq!(codes, [0x10, 0x10, 0x10, 0]);
    // The client gets a generic refusal, while the operator sees the cause.
    for (name, cause) in [("disabled", "the user is disabled"), ("ended", "the user expired at")] {
        assert_eq!(password_login(name).open_any(&fixture.broker).1, 0x86);
        fixture.broker.wait_log(&["refused", cause]);
        assert!(fixture.broker.ctl(&["acl", "test", name, name, "unsubscribe", "open/a"]).contains(cause));
        assert!(fixture.broker.ctl(&["explain", name]).contains(cause));
    }
    fixture.admin.apply_commands(&json!([{"command": "enableClient", "username": "disabled"}]));
    password_login("disabled").persistent().open(&fixture.broker).expect_payload("queued");
    assert!(!Connect::v5("removed").persistent().open(&fixture.broker).session_present, "its identifier is free");
}

/// The broker is killed before the request, before the sessions are deleted, or after the response.
#[test]
fn a_recreated_user_inherits_no_sessions_even_after_a_crash() {
    let mut fixture = start_with_tokens_and_rules();
    for round in 0..4 {
        let name = format!("ann{round}");
        fixture.admin.apply_commands(&json!([create_user_command(&name, "admin")]));
        create_offline_sessions(&fixture, &[&name], 600);
        let again = json!({"command": "createClient", "username": name, "textname": "the next"});
        let commands = json!([{"command": "deleteClient", "username": name}, again]);
        if round == 0 {
            fixture.admin.apply_commands(&commands);
        } else {
            fixture.admin.0.publish_as(Publish::new(REQUEST_TOPIC, json!({"commands": commands}).to_string()).qos(1));
            std::thread::sleep(crate::support::ms(round - 1));
        }
        fixture.broker.crash();
        fixture.admin = Admin::connect(&fixture.broker);
        let is_next = fixture.broker.ctl(&["user", "show", &name]).contains("the next");
        assert!(is_next || round > 0);
        fixture.admin.apply_commands(&json!([{"command": "setClientPassword", "username": name, "password": "p"}]));
        assert_eq!(password_login(&name).persistent().open(&fixture.broker).session_present, !is_next, "round {round}");
    }
}

#[test]
fn an_import_deletes_only_the_sessions_of_omitted_users() {
    let mut fixture = start_with_tokens_and_rules();
    fixture.admin.apply_commands(&json!([create_user_command("stays", "admin")]));
    fixture.broker.write("users.json", &fixture.broker.ctl(&["user", "export"]));
    fixture.admin.apply_commands(&json!([create_user_command("goes", "admin")]));
    ["stays", "goes"].into_iter().for_each(|name| create_offline_sessions(&fixture, &[name], 600));
    fixture.broker.ctl(&["user", "import", fixture.broker.scratch().join("users.json").to_str().unwrap()]);
    password_login("stays").persistent().open(&fixture.broker).expect_payload("queued");
    assert!(!Connect::v5("goes").persistent().open(&fixture.broker).session_present);
}
