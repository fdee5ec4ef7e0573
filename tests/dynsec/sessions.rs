//! What becomes of sessions, queues and wills when their owners change.

use crate::fixture::{Admin, Bench, REQUEST, login, role, told, user};
use crate::support::secrets::{in_seconds, token};
use crate::support::{Broker, Client, Connect, Publish, Will, secs, wait_until};
use nightjar_base::Wall;
use serde_json::json;

const SECRET: &str = "a secret that signs tokens";

/// With tokens and rules beside the users, since either may stand in for rights that are gone.
fn start() -> Bench {
    let config = format!(
        "[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\nanonymous = true\n[auth]\njwt_secret = \"{SECRET}\"\n\
         [access]\nrules = \"{{folder}}/rules\"\n"
    );
    let rules = "allow anonymous to publish on #\nallow everyone to all on open/#\n";
    Bench::of(Broker::configured(&config, &[("rules", rules)]))
}

fn sender(bench: &Bench) -> Client {
    bench.broker.v5("sender")
}

/// The way of the manual, on a broker that is in use.
#[test]
fn a_session_that_was_made_without_a_name_goes_on_with_a_user() {
    let broker = Broker::start();
    let mut device = Connect::v5("dev").persistent().open(&broker);
    device.subscribe("cmd/dev", 1);
    device.disconnect();
    let mut bench = Bench::of(broker);
    let roles = [role("reads", "subscribePattern", "cmd/#"), role("sends", "publishClientSend", "#")];
    bench.admin.change(&json!([roles[0], roles[1], user("dev", "reads"), user("s", "sends")]));
    let mut device = login("dev").persistent().open(&bench.broker);
    assert!(device.session_present);
    assert_eq!(login("s").open(&bench.broker).publish("cmd/dev", "go", 1), 0);
    device.expect_payload("go");
}

#[test]
fn jobs_wait_for_a_worker_whose_token_allows_them() {
    let mut bench = start();
    let claims = format!(r##"{{"sub":"w","exp":{},"subscribe":["jobs/#"]}}"##, in_seconds(600));
    let worker = Connect::v5("w").user("w", Some(token(SECRET, &claims).as_bytes())).persistent();
    let mut client = worker.open(&bench.broker);
    assert_eq!(client.subscribe("$share/g/jobs/#", 1), 1);
    client.disconnect();
    bench.broker.restart();
    assert_eq!(sender(&bench).publish("jobs/1", "job", 1), 0);
    bench.broker.crash();
    worker.open(&bench.broker).expect_payload("job");
}

#[test]
fn a_muted_shared_subscription_works_again_without_a_new_connection() {
    let mut bench = start();
    let default =
        |allow| json!([{"command": "setDefaultACLAccess", "acls": [{"acltype": "subscribe", "allow": allow}]}]);
    bench.admin.change(&default(true));
    let worker = Connect::v5("w").persistent();
    assert_eq!(worker.open(&bench.broker).subscribe("$share/g/jobs", 1), 1);
    bench.admin.change(&default(false));
    let mut client = worker.open(&bench.broker);
    assert_eq!(sender(&bench).publish("jobs", "muted", 1), 0x10);
    bench.admin.change(&default(true));
    assert_eq!(sender(&bench).publish("jobs", "job", 1), 0);
    client.expect_payload("job");
}

/// Default access lets everybody receive, so the subscription is all that a reader needs a role for.
#[test]
fn what_only_a_withdrawn_subscription_has_queued_is_not_sent() {
    let mut bench = start();
    bench.admin.change(&json!([role("reader", "subscribePattern", "plant/#"), user("ann", "reader")]));
    let mut ann = login("ann").persistent().open(&bench.broker);
    assert_eq!(ann.subscribe_many(&[("plant/#", 1), ("open/#", 1)], &[]), [1, 1]);
    ann.disconnect();
    for topic in ["plant/1", "open/1"] {
        assert_eq!(sender(&bench).publish(topic, topic, 1), 0);
    }
    told(&bench.broker, &["user", "revoke", "ann", "reader"]);
    login("ann").persistent().open(&bench.broker).expect_payload("open/1");
}

/// More than are seen to while the change is applied.
#[test]
fn a_right_holds_for_very_many_sessions_when_it_is_answered() {
    let mut bench = start();
    bench.admin.change(&json!([role("reader", "subscribePattern", "plant/#"), user("fleet", "reader")]));
    let device = |number: usize| Connect::v5(&format!("d{number}")).user("fleet", Some(b"p")).persistent();
    device(0).open(&bench.broker);
    let mut all: Vec<Client> = (0..300).map(|number| device(number).send_to(&bench.broker)).collect();
    all.iter_mut().for_each(|client| drop(client.recv()));
    assert_eq!(all[299].subscribe("plant/last", 1), 1);
    drop(all);
    let mut sender = sender(&bench);
    for (command, code) in [("disableClient", 0x10), ("enableClient", 0)] {
        bench.admin.change(&json!([{"command": command, "username": "fleet"}]));
        assert_eq!(sender.publish("plant/last", command, 1), code);
    }
    device(299).open(&bench.broker).expect_payload("enableClient");
}

/// Leaves sessions that each have a message, and a will that is due in `delay` seconds.
fn leave_sessions(bench: &Bench, names: &[&str], delay: u32) {
    let connect = |name: &&str| {
        let will = Will::new(&format!("open/wills/{name}"), "gone").delay(delay);
        let mut client = login(name).persistent().will(will).open(&bench.broker);
        assert_eq!(client.subscribe(&format!("open/{name}"), 1), 1);
        client
    };
    // Password hashing is slow, so no delay starts before the last login.
    let clients: Vec<Client> = names.iter().map(connect).collect();
    for (client, name) in clients.into_iter().zip(names) {
        client.fin();
        wait_until("it is offline", secs(10), || {
            !told(&bench.broker, &["clients", "list", "--user", name]).contains(name)
        });
        assert_eq!(sender(bench).publish(&format!("open/{name}"), "queued", 1), 0);
    }
}

#[test]
fn who_is_removed_disabled_or_has_ended_is_sent_nothing_and_says_nothing() {
    let mut bench = start();
    let names = ["removed", "disabled", "ended", "stays"];
    bench.admin.change(&names.map(|name| user(name, "admin")).into_iter().collect());
    let mut watcher = bench.broker.v5("watcher");
    watcher.subscribe("open/wills/#", 1);
    leave_sessions(&bench, &names, 4);
    let soon = Wall(u64::try_from(in_seconds(1)).unwrap() * 1_000).to_date_time();
    bench.admin.change(&json!([
        {"command": "deleteClient", "username": "removed"},
        {"command": "disableClient", "username": "disabled"},
        {"command": "modifyClient", "username": "ended", "expires": soon},
    ]));
    assert_eq!(watcher.expect_publish().topic, "open/wills/stays", "the others were due before it");
    watcher.expect_nothing();
    let codes = names.map(|name| sender(&bench).publish(&format!("open/{name}"), "more", 1));
    assert_eq!(codes, [0x10, 0x10, 0x10, 0]);
    // The client learns nothing, the operator the cause.
    for (name, cause) in [("disabled", "the user is disabled"), ("ended", "the user expired at")] {
        assert_eq!(login(name).open_any(&bench.broker).1, 0x86);
        bench.broker.wait_log(&["refused", cause]);
        assert!(told(&bench.broker, &["acl", "test", name, name, "unsubscribe", "open/a"]).contains(cause));
        assert!(told(&bench.broker, &["explain", name]).contains(cause));
    }
    bench.admin.change(&json!([{"command": "enableClient", "username": "disabled"}]));
    login("disabled").persistent().open(&bench.broker).expect_payload("queued");
    assert!(!Connect::v5("removed").persistent().open(&bench.broker).session_present, "its identifier is free");
}

/// Wherever the broker is killed: before the request, between it and the end of the sessions, or behind the answer.
#[test]
fn the_next_user_of_a_name_never_finds_the_sessions_of_the_last() {
    let mut bench = start();
    for round in 0..4 {
        let name = format!("ann{round}");
        bench.admin.change(&json!([user(&name, "admin")]));
        leave_sessions(&bench, &[&name], 600);
        let again = json!({"command": "createClient", "username": name, "textname": "the next"});
        let commands = json!([{"command": "deleteClient", "username": name}, again]);
        if round == 0 {
            bench.admin.change(&commands);
        } else {
            bench.admin.0.publish_as(Publish::new(REQUEST, json!({"commands": commands}).to_string()).qos(1));
            std::thread::sleep(crate::support::ms(round - 1));
        }
        bench.broker.crash();
        bench.admin = Admin::connect(&bench.broker);
        let is_next = told(&bench.broker, &["user", "show", &name]).contains("the next");
        assert!(is_next || round > 0);
        bench.admin.change(&json!([{"command": "setClientPassword", "username": name, "password": "p"}]));
        assert_eq!(login(&name).persistent().open(&bench.broker).session_present, !is_next, "round {round}");
    }
}

#[test]
fn an_import_ends_the_sessions_of_those_alone_who_are_not_in_it() {
    let mut bench = start();
    bench.admin.change(&json!([user("stays", "admin")]));
    bench.broker.write("users.json", &told(&bench.broker, &["user", "export"]));
    bench.admin.change(&json!([user("goes", "admin")]));
    ["stays", "goes"].into_iter().for_each(|name| leave_sessions(&bench, &[name], 600));
    told(&bench.broker, &["user", "import", bench.broker.scratch().join("users.json").to_str().unwrap()]);
    login("stays").persistent().open(&bench.broker).expect_payload("queued");
    assert!(!Connect::v5("goes").persistent().open(&bench.broker).session_present);
}
