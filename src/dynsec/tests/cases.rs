//! Compares responses with those recorded from mosquitto, apart from deliberate differences. `tests/dynsec` covers
//! sessions and connections.
#![allow(clippy::unwrap_used)]

use nightjar_base::Wall;
use nightjar_dynsec::{
    Act, Applied, Asker, AskingClient, Change, Command, Directory, Edition, PasswordHash, Refusal, Reply, Response,
    Task, is_control_topic, read_file, read_request,
};
use nightjar_platform::clock::thread_processor_time;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering};

const RECORDED_MOSQUITTO_CASES: &str = include_str!("cases.jsonl");

/// Deliberate differences from mosquitto: the case, the step, the reason, and Nightjar's response.
const DIFFERENCES_FROM_MOSQUITTO: &[(&str, usize, &str, &str)] = &[
    (
        "exchange/role-create-bad-acls-are-left-out",
        0,
        "an invalid ACL is an error, because a role without it would grant different access",
        r#"{"responses":[{"command":"createRole","error":"Invalid ACL 1: Unknown acltype"}]}"#,
    ),
    (
        "exchange/role-create-bad-acls-are-left-out",
        1,
        "so there is no such role",
        r#"{"responses":[{"command":"getRole","error":"Role not found"}]}"#,
    ),
    (
        "exchange/client-role-priority-bounds",
        5,
        "the lowest priority is a bound for every list",
        r#"{"responses":[{"command":"getClient","data":{"client":{"username":"u1",
            "roles":[{"rolename":"r1","priority":100000},{"rolename":"r2","priority":-100000}],"groups":[],"connections":[]}}}]}"#,
    ),
    (
        "exchange/anonymous-group",
        3,
        "an empty name unsets the anonymous group, for which mosquitto has no command",
        r#"{"responses":[{"command":"setAnonymousGroup"}]}"#,
    ),
];

fn cases_of_kind(kind: &str) -> Vec<Value> {
    let all = RECORDED_MOSQUITTO_CASES.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let found: Vec<Value> = all.filter(|case| case["kind"] == kind).collect();
    assert!(!found.is_empty(), "no case of the kind {kind}");
    found
}

/// A fake hash, because a real one is slow. No two are equal, as if they were salted.
fn fake_hash(password: &str) -> PasswordHash {
    static NEXT_SALT: AtomicU64 = AtomicU64::new(0);
    PasswordHash(format!("{} {password}", NEXT_SALT.fetch_add(1, Ordering::Relaxed)).into())
}

fn is_hash_of(hash: &PasswordHash, password: &str) -> bool {
    hash.0.split_once(' ').is_some_and(|(_, of)| of == password)
}

/// Creates a directory from the `dynamic-security.json` that mosquitto had when the cases were recorded.
fn initial_directory() -> Directory {
    let directory = Directory::default();
    let (commands, _) = read_file(&cases_of_kind("about")[0]["start_file"].to_string()).unwrap();
    assert!(directory.apply(0, commands).outcomes.iter().all(Result::is_ok));
    directory
}

/// Sends a request. Returns the response, and the result of applying its last change.
fn send_request(directory: &Directory, payload: &str) -> (Value, Option<Applied>) {
    let (mut replies, mut last) = (Vec::new(), None);
    for asked in read_request(payload.as_bytes()) {
        replies.push(match asked.task.clone() {
            Err(refusal) => Reply::changed(&asked, Err(refusal)),
            Ok(Task::Query(query)) => Reply::told(&asked, &query, directory.read().tell(&query)),
            Ok(Task::Change(Change { mut command, password })) => {
                password.iter().for_each(|password| command.set_password(fake_hash(&password.0)));
                let applied = directory.apply(1, vec![command]);
                let reply = Reply::changed(&asked, applied.outcomes[0].clone());
                last = Some(applied);
                reply
            }
        });
    }
    (json!(Response { responses: replies }), last)
}

fn apply_setup_commands(directory: &Directory, commands: &Value) {
    let (answer, _) = send_request(directory, &json!({"commands": commands}).to_string());
    assert!(!answer.to_string().contains("error"), "{answer}");
}

#[test]
fn requests_are_answered_as_mosquitto_does() {
    let mut differences = DIFFERENCES_FROM_MOSQUITTO.to_vec();
    for case in cases_of_kind("exchange") {
        let (directory, id) = (initial_directory(), case["id"].as_str().unwrap());
        for (number, step) in case["steps"].as_array().unwrap().iter().enumerate() {
            let payload = step["payload"].as_str().map(str::to_owned);
            let payload = payload.unwrap_or_else(|| json!({"commands": step["commands"]}).to_string());
            let differs = differences.iter().position(|(of, at, ..)| (*of, *at) == (id, number));
            let expected = match differs.map(|at| differences.remove(at)) {
                Some((.., expected)) => serde_json::from_str(expected).unwrap(),
                None => step["answer"].clone(),
            };
            assert_eq!(send_request(&directory, &payload).0, expected, "{id}, step {number}: {payload}");
        }
    }
    assert_eq!(differences, [], "unused entries in DIFFERENCES");
}

/// Whether an authenticated client may perform `act` on `topic`.
fn is_allowed(directory: &Directory, client: &Value, act: Act, topic: &str) -> bool {
    let rights =
        directory.read().rights(client["username"].as_str(), client["clientid"].as_str().unwrap(), Wall(0)).unwrap();
    rights.decide(act, topic).allows().unwrap_or(false)
}

/// Whether a login is accepted.
fn may_connect(directory: &Directory, check: &Value) -> bool {
    if check["will"].as_str().is_some_and(is_control_topic) {
        return false;
    }
    let Some(name) = check["user"].as_str().filter(|name| !name.is_empty()) else { return true };
    let Some(login) = directory.read().login(name) else { return false };
    let password = check["password"].as_str().unwrap_or_default();
    let is_right = login.password.as_ref().is_some_and(|hash| is_hash_of(hash, password));
    is_right && directory.read().keeps_out(name, check["clientid"].as_str().unwrap_or("c1"), Wall(0)).is_none()
}

#[test]
fn rights_are_those_of_mosquitto() {
    let mut checked = 0;
    for case in cases_of_kind("access") {
        let (directory, client) = (initial_directory(), &case["client"]);
        apply_setup_commands(&directory, &case["setup"]);
        for check in case["checks"].as_array().unwrap() {
            let topic = check["topic"].as_str().unwrap_or_default();
            let allowed = match check["action"].as_str().unwrap() {
                "publish" => is_allowed(&directory, client, Act::Send, topic),
                "subscribe" => is_allowed(&directory, client, Act::Subscribe, topic),
                "unsubscribe" => is_allowed(&directory, client, Act::Unsubscribe, topic),
                "receive" => {
                    let via = check["via"].as_str().unwrap();
                    is_allowed(&directory, client, Act::Subscribe, via)
                        && is_allowed(&directory, client, Act::Receive, topic)
                }
                "connect" => may_connect(&directory, check),
                other => panic!("{other}"),
            };
            assert_eq!(allowed, check["expected"] == "allow", "{}: {check}", case["id"]);
            checked += 1;
        }
    }
    assert_eq!(checked, 111);
}

#[test]
fn a_change_disconnects_only_the_affected_clients() {
    let base = cases_of_kind("about").into_iter().find(|case| case["id"] == "change-base").unwrap();
    for case in cases_of_kind("change") {
        let directory = initial_directory();
        apply_setup_commands(&directory, &base["setup"]);
        let (answer, applied) = send_request(&directory, &json!({"commands": [case["command"]]}).to_string());
        assert_eq!(answer["responses"][0].get("error").unwrap_or(&Value::Null), &case["error"], "{}", case["id"]);
        let (concerned, state) = (applied.unwrap().concerned, directory.read());
        let clients = base["change_clients"].as_array().unwrap().iter();
        let ended = clients.filter(|client| concerned.ends(&state, client["username"].as_str()));
        let ended: Value = ended.map(|client| client["name"].clone()).collect();
        let expected = case.get("better").unwrap_or(&case["disconnected"]);
        assert_eq!(&ended, expected, "{}", case["id"]);
        // `Concerned::users` must agree with `Concerned::ends` on which users are affected.
        if let Some(users) = concerned.users(&state, usize::MAX) {
            let listed = expected.as_array().unwrap().iter().all(|name| users.contains(name.as_str().unwrap()));
            assert!(listed, "{}: {users:?}", case["id"]);
        }
    }
}

#[test]
fn a_file_is_read_and_written_without_loss() {
    for case in cases_of_kind("import") {
        let directory = Directory::default();
        let (commands, notes) = read_file(&case["file"].to_string()).unwrap();
        assert!(directory.apply(0, commands).outcomes.iter().all(Result::is_ok));
        for missing in ["not-there", "twice", "no-password"] {
            assert!(notes.notes.iter().any(|note| note.contains(missing)), "{missing}: {notes:?}");
        }
        let ask = |directory: &Directory, command: &str| {
            let request = json!({"commands": [{"command": command, "verbose": true}]}).to_string();
            send_request(directory, &request).0["responses"][0]["data"].clone()
        };
        let mut users = case["listClients"].clone();
        users.as_array_mut().unwrap().iter_mut().for_each(|user| user["connections"] = json!([]));
        assert_eq!(ask(&directory, "listClients")["clients"], users);
        assert_eq!(ask(&directory, "listGroups"), case["listGroups"]);
        assert_eq!(ask(&directory, "getAnonymousGroup"), case["getAnonymousGroup"]);
        let (file, _) = directory.read().to_file(Edition::V21, Wall(0));
        let again = Directory::default();
        again.apply(0, read_file(&json!(file).to_string()).unwrap().0);
        let hashes = |directory: &Directory| -> Vec<_> {
            directory.read().users().map(|user| (user.name.clone(), user.password.clone())).collect()
        };
        assert_eq!(hashes(&again), hashes(&directory));
        for question in ["listClients", "listGroups", "listRoles", "getAnonymousGroup", "getDefaultACLAccess"] {
            assert_eq!(ask(&again, question), ask(&directory, question));
        }
    }
}

/// Guards against a bug of mosquitto 2.1, where the holder of a deleted role received the next role that was created.
#[test]
fn a_recreated_role_or_group_has_no_holders() {
    let directory = initial_directory();
    let role = json!({"command": "createRole", "rolename": "r", "acls": [{"acltype": "publishClientSend", "topic": "a", "allow": true}]});
    apply_setup_commands(
        &directory,
        &json!([
            role, {"command": "createGroup", "groupname": "g", "roles": [{"rolename": "r"}]},
            {"command": "createClient", "username": "u", "roles": [{"rolename": "r"}], "groups": [{"groupname": "g"}]},
            {"command": "deleteRole", "rolename": "r"}, {"command": "deleteGroup", "groupname": "g"},
            role, {"command": "createGroup", "groupname": "g", "roles": [{"rolename": "r"}]},
        ]),
    );
    assert!(!is_allowed(&directory, &json!({"username": "u", "clientid": "c"}), Act::Send, "a"));
    let user = directory.read().user("u").unwrap().clone();
    assert_eq!(json!(directory.read().user_view(&user, &Default::default()))["roles"], json!([]));
}

#[test]
fn a_role_may_have_an_acl_for_each_of_many_devices() {
    let directory = initial_directory();
    let acl = |number| json!({"acltype": "publishClientSend", "topic": format!("device/{number}/#"), "allow": true});
    let acls: Vec<Value> = (0..100_000).map(acl).collect();
    let before = thread_processor_time();
    apply_setup_commands(&directory, &json!([{"command": "createRole", "rolename": "all", "acls": acls}]));
    apply_setup_commands(&directory, &json!([{"command": "modifyRole", "rolename": "all", "acls": acls}]));
    // Applying the command blocks the replicated log. Comparing each ACL with every other would take a minute.
    let used = thread_processor_time() - before;
    assert!(used < std::time::Duration::from_secs(10), "{used:?}");
}

fn list_verbose(directory: &Directory, command: &str) -> Value {
    let request = json!({"commands": [{"command": command, "verbose": true}]}).to_string();
    send_request(directory, &request).0["responses"][0]["data"].take()
}

#[test]
fn an_export_disables_expired_users_and_round_trips() {
    let (directory, now) = (initial_directory(), Wall::from_date_time("2030-01-01").unwrap());
    for (end, disabled) in
        ["", "2020-01-01", "2040-01-01T12:00:00.5Z"].into_iter().flat_map(|end| [(end, false), (end, true)])
    {
        let name = format!("{end} {disabled}");
        apply_setup_commands(
            &directory,
            &json!([{"command": "createClient", "username": name, "expires": end, "disabled": disabled}]),
        );
    }
    for edition in [Edition::V20, Edition::V21] {
        let (file, again) = (json!(directory.read().to_file(edition, now).0), Directory::default());
        for user in file["clients"].as_array().unwrap() {
            let name = user["username"].as_str().unwrap();
            assert_eq!(user["disabled"] == true, directory.read().keeps_out(name, "c", now).is_some(), "{user}");
        }
        again.apply(0, read_file(&file.to_string()).unwrap().0);
        assert_eq!(list_verbose(&again, "listClients"), list_verbose(&directory, "listClients"));
    }
    let (commands, notes) = read_file(r#"{"clients": [{"username": "u", "expires": "soon"}]}"#).unwrap();
    directory.apply(0, commands);
    assert!(directory.read().user("u").unwrap().disabled && notes.notes.iter().any(|note| note.contains("expires")));
}

#[test]
fn denials_survive_import_from_and_export_to_mosquitto_2_0() {
    let acl = |kind: &str, topic: &str, allow: bool| json!({"acltype": kind, "topic": topic, "allow": allow});
    let old = json!({
        "defaultACLAccess": {"subscribe": true},
        "clients": [{"username": "u", "password": "", "salt": "", "iterations": 1, "roles": [{"rolename": "r"}]}],
        "roles": [{"rolename": "r", "acls": [acl("subscribePattern", "$SYS/a", true), acl("subscribePattern", "#", false)]}],
    });
    let directory = Directory::default();
    directory.apply(0, read_file(&old.to_string()).unwrap().0);
    let is_allowed =
        |filter| is_allowed(&directory, &json!({"username": "u", "clientid": "c"}), Act::Subscribe, filter);
    assert_eq!(["$SYS/a", "$SYS/#", "$share/g/z", "z"].map(is_allowed), [true, false, false, false]);
    let acls = [
        acl("publishClientSend", "d/%u/config", false),
        acl("publishClientSend", "own/%u", true),
        acl("subscribePattern", "#", true),
    ];
    apply_setup_commands(
        &directory,
        &json!([{"command": "modifyRole", "rolename": "r", "allowwildcardsubs": false, "acls": acls}]),
    );
    let (file, notes) = directory.read().to_file(Edition::V20, Wall(0));
    assert_eq!(json!(file)["roles"][0]["acls"][0]["topic"], "d/+/config");
    for about in ["allowwildcardsubs", "d/%u/config", "own/%u", "$SYS"] {
        assert!(notes.notes.iter().any(|note| note.contains(about)), "{about}: {notes:?}");
    }
}

/// The check at the client's node is not enough: that node may have stale state, or may have spent a long time hashing
/// passwords.
#[test]
fn a_sender_is_authorized_again_when_its_request_is_applied() {
    for (withdrawal, is_served) in [
        (json!({"command": "modifyClient", "username": "admin", "textname": "Ann"}), true),
        (json!({"command": "deleteClient", "username": "admin"}), false),
        (json!({"command": "disableClient", "username": "admin"}), false),
        (json!({"command": "setClientPassword", "username": "admin", "password": "new"}), false),
        (json!({"command": "removeClientRole", "username": "admin", "rolename": "admin"}), false),
    ] {
        let directory = initial_directory();
        let login = directory.read().login("admin");
        let client = Some(AskingClient { user: Some("admin".into()), client_id: "c".into(), login });
        let asker = Asker { who: String::new(), address: String::new(), at: Wall(0), client };
        apply_setup_commands(&directory, &json!([withdrawal]));
        directory.ask_within(5, vec![(1, nightjar_dynsec::Query::Details)]);
        let applied = directory
            .apply(5, vec![Command::AskedBy(Box::new(asker)), Command::CreateUser("x".into(), Box::default())]);
        let expected = if is_served { Ok(()) } else { Err(Refusal::NOT_AUTHORIZED) };
        assert_eq!((&applied.outcomes[1], applied.told[0].is_ok()), (&expected, is_served), "{withdrawal}");
        assert_eq!(directory.read().user("x").is_some(), is_served);
    }
}
