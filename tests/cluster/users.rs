//! Dynamic security users, groups and roles stay consistent on all nodes while nodes fail.

use crate::Cluster;
use crate::support::bounds::check_speed;
use crate::support::secrets::{in_seconds, token};
use crate::support::{Client, Connect, Packet, Publish, WAIT_TIMEOUT, Will, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const DYNSEC_REQUEST_TOPIC: &str = "$CONTROL/dynamic-security/v1";
/// The number of requests, each of which makes two changes.
const REQUEST_COUNT: usize = 500;

/// Creates the first administrator through this node.
fn create_first_administrator(cluster: &Cluster, node: usize) {
    cluster[node].write("password", "first\n");
    let file = cluster[node].scratch().join("password");
    let done = cluster.ctl(node, &["user", "init", "admin", "--password-file", file.to_str().unwrap()]);
    assert_eq!(done["on"], true, "{done}");
}

fn connect_administrator(cluster: &Cluster, node: usize) -> Client {
    let name = format!("admin-{node}");
    let mut admin = cluster.connect_client(node, &Connect::v5(&name).user("admin", Some(b"first")));
    assert!(admin.subscribe(&format!("{DYNSEC_REQUEST_TOPIC}/response"), 0) < 0x80);
    admin
}

fn send_commands(admin: &mut Client, commands: &Value) -> Vec<Value> {
    admin.publish(DYNSEC_REQUEST_TOPIC, json!({"commands": commands}).to_string(), 1);
    let answer: Value = serde_json::from_slice(&admin.expect_publish().payload).unwrap();
    answer["responses"].as_array().unwrap().clone()
}

/// The names of the test's users and roles at the administrator's node, without their prefixes.
fn user_and_role_names(admin: &mut Client) -> [BTreeSet<String>; 2] {
    let responses = send_commands(admin, &json!([{"command": "listClients"}, {"command": "listRoles"}]));
    [("clients", "user-"), ("roles", "role-")].map(|(list, prefix)| {
        let lists = responses.iter().filter_map(|one| one["data"][list].as_array());
        let names = lists.flatten().filter_map(|name| name.as_str()?.strip_prefix(prefix));
        names.map(str::to_owned).collect()
    })
}

#[test]
fn token_clients_of_other_nodes_keep_their_access() {
    const JWT_SECRET: &str = "a secret that signs tokens";
    let cluster = Cluster::start_with_settings(3, &[&format!("auth.jwt_secret={JWT_SECRET}")]);
    let connect = |node, name: &str| {
        let claims = format!(r#"{{"sub":"{name}","exp":{}}}"#, in_seconds(600));
        cluster.connect_client(node, &Connect::v5(name).user(name, Some(token(JWT_SECRET, &claims).as_bytes())))
    };
    let mut reader = connect(1, "lee");
    assert_eq!(reader.subscribe("t", 1), 1);
    create_first_administrator(&cluster, 0);
    assert!(connect(2, "kim").publish("t", "after", 1) < 0x80);
    reader.expect_payload("after");
}

#[test]
fn acknowledged_changes_are_atomic_and_reach_all_nodes() {
    let mut cluster = Cluster::start(3);
    create_first_administrator(&cluster, 0);
    let mut admin = connect_administrator(&cluster, 0);
    let (mut acknowledged, mut refused) = (BTreeSet::new(), 0);
    for number in 0..REQUEST_COUNT {
        // Kill each of the other nodes once, so that the leader either dies or loses a follower.
        match number {
            100 => cluster.kill(1),
            250 => cluster.start_again(1),
            350 => cluster.kill(2),
            _ => {}
        }
        let (role, user) = (format!("role-{number}"), format!("user-{number}"));
        let commands = json!([
            {"command": "createRole", "rolename": role},
            {"command": "createClient", "username": user, "roles": [{"rolename": role}]},
        ]);
        let errors = send_commands(&mut admin, &commands).iter().filter(|one| !one["error"].is_null()).count();
        assert!(errors == 0 || errors == 2, "one half was done and answered: {number}");
        if errors == 0 {
            acknowledged.insert(number.to_string());
        } else {
            refused += 1;
        }
    }
    assert!(refused < REQUEST_COUNT / 10, "{refused} of {REQUEST_COUNT} were not done in time");
    cluster.start_again(2);
    let mut admins: Vec<Client> = (0..3).map(|node| connect_administrator(&cluster, node)).collect();
    let mut all = Vec::new();
    wait_until("all nodes know the same", WAIT_TIMEOUT, || {
        all = admins.iter_mut().map(user_and_role_names).collect();
        all.windows(2).all(|pair| pair[0] == pair[1])
    });
    let [users, roles] = &all[0];
    assert_eq!(users, roles, "a request is half done");
    assert!(acknowledged.is_subset(users), "lost: {:?}", acknowledged.difference(users));
}

#[test]
fn a_new_cluster_keeps_the_users_of_its_first_node() {
    let mut cluster = Cluster::prepare(3);
    cluster.configure_standalone(1);
    cluster.start_again(1);
    wait_until("the node's admin API is open", WAIT_TIMEOUT, || !cluster.ctl(1, &["user", "list"]).is_null());
    create_first_administrator(&cluster, 1);
    cluster.terminate(1);
    cluster.write_config(1);
    cluster.launch_all();
    cluster.wait_until_all_serving();
    for node in 0..3 {
        wait_until("the administrator comes in", WAIT_TIMEOUT, || {
            let login = Connect::v5("c").user("admin", Some(b"first"));
            login.open_any(&cluster[node]).1 == 0
        });
        assert_eq!(cluster.connect_client(node, &Connect::v5("nobody")).publish("t", "x", 1), 0x87);
    }
}

#[test]
fn a_change_ends_connections_at_every_node() {
    let cluster = Cluster::start(3);
    create_first_administrator(&cluster, 0);
    let mut admin = connect_administrator(&cluster, 0);
    let users: Vec<Value> = (0..3)
        .map(|node| json!({"command": "createClient", "username": format!("u{node}"), "password": "p"}))
        .collect();
    send_commands(&mut admin, &json!(users));
    let mut clients: Vec<Client> = (0..3)
        .map(|node| {
            let login = Connect::v5(&format!("c{node}")).user(&format!("u{node}"), Some(b"p"));
            cluster.connect_client(node, &login)
        })
        .collect();
    let responses = send_commands(&mut admin, &json!([{"command": "listClients", "verbose": true}]));
    let connections = |name: &str| {
        let user = responses[0]["data"]["clients"].as_array().unwrap().iter().find(|user| user["username"] == name);
        user.unwrap()["connections"].as_array().unwrap().len()
    };
    assert_eq!(["u0", "u1", "u2"].map(connections), [1; 3], "those at other nodes are told too: {responses:?}");
    let disable: Vec<Value> =
        (0..3).map(|node| json!({"command": "disableClient", "username": format!("u{node}")})).collect();
    let begin = Instant::now();
    send_commands(&mut admin, &json!(disable));
    clients.iter_mut().for_each(|client| client.expect_disconnect(&[0x98]));
    check_speed("ending the connections", begin.elapsed(), Duration::from_secs(1));
}

/// Starts three nodes, and connects the administrator to the first. The user `sender` may publish to all topics, and
/// `device` may subscribe to them.
fn start_with_users() -> (Cluster, Client) {
    let cluster = Cluster::start(3);
    create_first_administrator(&cluster, 0);
    let mut admin = connect_administrator(&cluster, 0);
    for (name, kind) in [("sender", "publishClientSend"), ("device", "subscribePattern")] {
        let role = json!({"command": "createRole", "rolename": name, "acls": [{"acltype": kind, "topic": "#", "allow": true}]});
        let user = json!({"command": "createClient", "username": name, "password": "p", "roles": [{"rolename": name}]});
        apply_commands(&mut admin, &json!([role, user]));
    }
    (cluster, admin)
}

#[track_caller]
fn apply_commands(admin: &mut Client, commands: &Value) {
    let answers = send_commands(admin, commands);
    assert!(answers.iter().all(|one| one["error"].is_null()), "{answers:?}");
}

fn password_login(name: &str) -> Connect {
    Connect::v5(name).user(name, Some(b"p"))
}

/// A node that can be paused briefly: neither the first node nor the leader of the control group.
fn pick_follower(cluster: &Cluster) -> usize {
    if cluster.control_group_leader(0) == Some(1) { 2 } else { 1 }
}

#[test]
fn a_permission_change_applies_on_every_node_once_acknowledged() {
    let (mut cluster, mut admin) = start_with_users();
    let mut device = cluster.connect_client(0, &password_login("device").persistent());
    assert_eq!(device.subscribe("t", 1), 1);
    device.disconnect();
    let sender = |node| cluster.connect_client(node, &Connect::v5("").user("sender", Some(b"p")));
    let mut senders = [sender(1), sender(2)];
    for round in 0..30 {
        for (command, code) in [("disableClient", 0x10), ("enableClient", 0)] {
            apply_commands(&mut admin, &json!([{"command": command, "username": "device"}]));
            assert_eq!(senders[round % 2].publish("t", round.to_string(), 1), code, "{command} {round}");
        }
    }
    cluster.kill(0);
    let mut device = cluster.connect_client(1, &password_login("device").persistent());
    (0..30).for_each(|round| drop(device.expect_payload(round.to_string())));
}

#[test]
fn a_resumed_node_does_not_use_stale_credentials_or_permissions() {
    let (cluster, mut admin) = start_with_users();
    let paused = pick_follower(&cluster);
    apply_commands(
        &mut admin,
        &json!([{"command": "createClient", "username": "eve", "password": "p", "roles": [{"rolename": "admin"}]}]),
    );
    let mut eve = cluster.connect_client(paused, &password_login("eve"));
    // This login puts the password into the node's cache.
    cluster.connect_client(paused, &password_login("device")).disconnect();
    cluster.pause(paused);
    let withdrawal = json!([
        {"command": "disableClient", "username": "eve"},
        {"command": "setClientPassword", "username": "device", "password": "new"},
    ]);
    wait_until("the others have done it", WAIT_TIMEOUT, || {
        send_commands(&mut admin, &withdrawal)[0]["error"].is_null()
    });
    let mut device = cluster.connect_client(0, &Connect::v5("device").user("device", Some(b"new")).persistent());
    assert_eq!(device.subscribe("#", 1), 1);
    let enable = json!({"commands": [{"command": "enableClient", "username": "eve"}]});
    eve.send_publish(Publish::new(DYNSEC_REQUEST_TOPIC, enable.to_string()));
    let mut intruder = password_login("device").will(Will::new("will", "gone")).send_to(&cluster[paused]);
    cluster.resume(paused);
    let answer = intruder.recv();
    assert!(matches!(answer, Packet::Connack { code: 0x80.., .. }), "{answer:?}");
    eve.expect_closed();
    device.ping();
    // This change is ordered after everything that the paused node has proposed.
    let mut there = connect_administrator(&cluster, paused);
    apply_commands(&mut there, &json!([{"command": "createRole", "rolename": "behind"}]));
    assert_eq!(
        send_commands(&mut there, &json!([{"command": "getClient", "username": "eve"}]))[0]["data"]["client"]["disabled"],
        true
    );
}

#[test]
fn every_node_logs_a_change_that_commits_after_its_timeout() {
    let (cluster, _) = start_with_users();
    [1, 2].into_iter().for_each(|node| cluster.pause(node));
    assert_eq!(cluster.ctl(0, &["user", "disable", "device"]), Value::Null);
    cluster[0].wait_log(&["dynamic security request timed out"]);
    [1, 2].into_iter().for_each(|node| cluster.resume(node));
    // This change is ordered after the change that timed out, if the cluster commits that one at all.
    wait_until("changes are taken", WAIT_TIMEOUT, || !cluster.ctl(0, &["user", "disable", "sender"]).is_null());
    let is_done = cluster.ctl(0, &["user", "show", "device"])["disabled"] == true;
    for node in 0..3 {
        cluster[node].wait_log(&["users changed", "user sender, disabled true"]);
        let log = cluster[node].log();
        let (requests, lines): (Vec<&str>, Vec<&str>) = log
            .lines()
            .filter(|line| line.contains("user device, disabled true"))
            .partition(|line| line.contains("admin change"));
        assert!(requests.iter().all(|line| line.contains("result=\"unknown\"")), "{requests:?}");
        assert!(
            lines.len() == usize::from(is_done) && lines.iter().all(|line| line.contains("users changed")),
            "{lines:?}"
        );
    }
}

#[test]
fn a_bridge_has_the_permissions_of_its_new_user_on_every_node() {
    let remote = crate::support::Broker::start();
    let mut remote_subscriber = remote.v5("far");
    remote_subscriber.subscribe("t", 1);
    let (cluster, _) = start_with_users();
    for user in ["sender", "device"] {
        for node in 0..3 {
            cluster.write_config(node);
            cluster.add_bridge(node, remote.port(), r#"["t out 1"]"#, &format!("local_user = \"{user}\"\n"));
        }
        assert!(!cluster.ctl(0, &["reload", "--all"]).is_null());
        cluster.wait_for_bridge_owner(&[0, 1, 2]);
    }
    for node in 0..3 {
        let mut sender = cluster.connect_client(node, &password_login("sender"));
        wait_until("the node routes to the bridge", WAIT_TIMEOUT, || sender.publish("t", node.to_string(), 1) == 0);
        remote_subscriber.expect_payload(node.to_string());
    }
}
