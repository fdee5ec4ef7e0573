//! Namespaces for client IDs, changes of mount points, and the limits that tenants share.

use crate::site::{
    DEFAULT_CLIENT_ADDRESS, JWT_SECRET, NOT_AUTHORIZED, NodeSetup, Site, password_login, publish, token_login,
};
use crate::support::command::nightjar;
use crate::support::{Client, Connect, Publish, burst};
use serde_json::json;

const NAMESPACE_SETTINGS: &str = "mount_point = 't/%u/'\nclient_id_namespace = 'mount_point'";
const TENANTS: [&str; 2] = ["ann", "bob"];
const BAD_CREDENTIALS: u8 = 0x86;
const SESSION_TAKEN_OVER: u8 = 0x8e;
const QUOTA_EXCEEDED: u8 = 0x97;

fn setup_with_tenant_listener(lines: &str) -> NodeSetup<'_> {
    NodeSetup { tenant_listener_config: lines, ..NodeSetup::default() }
}

fn sensor_login(user: &str) -> Connect {
    password_login(user, "sensor-1").persistent()
}

/// Creates an offline session `sensor-1` with one queued message for each tenant.
fn queue_for_tenants(site: &Site) {
    for user in TENANTS {
        site.connect_subscriber(0, "tenant", &sensor_login(user), "#").disconnect();
    }
    TENANTS.into_iter().for_each(|user| site.publish(&format!("t/{user}/x"), user));
}

fn resume_tenant_sessions(site: &Site, node: usize) -> [Client; 2] {
    TENANTS.map(|user| {
        let mut client = site.connect(node, "tenant", &sensor_login(user));
        assert!(client.session_present, "{user}");
        assert_eq!(client.expect_payload(user).topic, "x");
        site.publish(&format!("t/{user}/x"), "marker");
        client.expect_payload("marker");
        client
    })
}

#[test]
fn tenants_share_a_client_id_and_rules_see_it_without_the_namespace() {
    let rules = Some("allow client sensor-1 to all on t/%u/%c/#\n");
    for namespace in ["'mount_point'", "'user'"] {
        let site = Site::start(&[NodeSetup {
            rules,
            ..setup_with_tenant_listener(&NAMESPACE_SETTINGS.replace("'mount_point'", namespace))
        }]);
        let mut clients = TENANTS.map(|user| site.connect_subscriber(0, "tenant", &sensor_login(user), "sensor-1/#"));
        let (_, code) = password_login("ann", "$tenant/ann:sensor-1").open_any_over(site.open_proxied_stream(
            0,
            "plain",
            DEFAULT_CLIENT_ADDRESS,
        ));
        assert_eq!(code, NOT_AUTHORIZED);
        for (user, client) in TENANTS.into_iter().zip(&mut clients) {
            assert_eq!(client.publish("sensor-2/x", user, 1), NOT_AUTHORIZED);
            publish(client, "sensor-1/x", user);
            client.expect_payload(user);
            let verdict =
                site.call_api(&format!("GET rules/test?user={user}&client=sensor-1&action=publish&topic=sensor-1/x"));
            assert!(verdict["allowed"] == true && verdict["topic"] == format!("t/{user}/sensor-1/x"), "{verdict}");
        }
    }
}

#[test]
fn a_user_is_bound_to_a_client_id_without_the_namespace() {
    let site = Site::start(&[setup_with_tenant_listener(NAMESPACE_SETTINGS)]);
    site.enable_roles("");
    let clients = ["kim", "lee"].map(|user| {
        site.add_member_user(user);
        site.api_put(&format!("users/{user}"), json!({"clientid": "sensor-1"}));
        (user, site.connect_subscriber(0, "tenant", &sensor_login(user), "#"))
    });
    // A reload checks the logins again.
    site.reload_config(setup_with_tenant_listener(NAMESPACE_SETTINGS));
    for (user, mut client) in clients {
        assert_eq!(
            password_login(user, "sensor-2")
                .open_any_over(site.open_proxied_stream(0, "tenant", DEFAULT_CLIENT_ADDRESS))
                .1,
            BAD_CREDENTIALS
        );
        publish(&mut client, "x", user);
        client.expect_payload(user);
    }
}

#[test]
fn namespaces_on_three_nodes_survive_a_kill_and_confine_a_takeover() {
    let mut site = Site::start(&[setup_with_tenant_listener(NAMESPACE_SETTINGS); 3]);
    queue_for_tenants(&site);
    site.kill_and_restart();
    let [mut ann, mut bob] = resume_tenant_sessions(&site, 1);
    assert!(site.connect(2, "tenant", &sensor_login("ann")).session_present);
    ann.expect_disconnect(&[SESSION_TAKEN_OVER]);
    site.publish("t/bob/x", "still connected");
    bob.expect_payload("still connected");
}

#[test]
fn namespaces_survive_a_kill_a_restore_and_an_import() {
    let mut site = Site::start(&[setup_with_tenant_listener(NAMESPACE_SETTINGS)]);
    queue_for_tenants(&site);
    let [backup, export] = ["backup", "export"].map(|name| site.cluster[0].scratch().join(name).display().to_string());
    let store = |arguments: &[&str]| {
        let output = nightjar().arg("store").args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    site.kill_and_restart();
    assert!(site.cluster.ctl_output(0, &["backup", &backup]).status.success());
    resume_tenant_sessions(&site, 0);
    std::fs::write(&export, store(&["export", "--backup", &backup])).unwrap();
    let data = site.cluster[0].data().display().to_string();
    for arguments in [&["restore", &backup][..], &["import", &export, "--shards", "2"]] {
        site.cluster.terminate(0);
        std::fs::remove_dir_all(&data).unwrap();
        store(&[arguments, &["--data", &data]].concat());
        site.start_again();
        resume_tenant_sessions(&site, 0);
    }
}

/// Asserts that `ann` gets a new session, and that it works below `mount_point`.
#[track_caller]
fn expect_new_session(site: &Site, node: usize, mount_point: &str) {
    let mut client = site.connect_subscriber(node, "tenant", &sensor_login("ann"), "#");
    assert!(!client.session_present, "the session was resumed below {mount_point:?}");
    site.publish(&format!("{mount_point}x"), "marker");
    assert_eq!(client.expect_payload("marker").topic, "x");
    client.disconnect();
}

#[test]
fn an_added_shortened_or_removed_mount_point_replaces_the_session() {
    for is_killed in [false, true] {
        let mut site = Site::start(&[NodeSetup::default()]);
        // This filter is inside each of the later mount points.
        site.connect_subscriber(0, "tenant", &sensor_login("ann"), "t/a/#").disconnect();
        for (count, (setting, mount_point)) in (1..).zip([("t/a/", "t/a/"), ("t/", "t/"), ("none", "")]) {
            site.publish("t/a/x", "old");
            site.reload_config(setup_with_tenant_listener(&format!("mount_point = '{setting}'")));
            if is_killed {
                site.kill_and_restart();
            }
            expect_new_session(&site, 0, mount_point);
            site.wait_for_dead_letters("session_replaced", count);
        }
    }
}

#[test]
fn only_a_node_with_another_mount_point_replaces_the_session() {
    let mut site = Site::start(
        &["mount_point = 't/a/'", "mount_point = 't/a/'", "mount_point = 't/'"].map(setup_with_tenant_listener),
    );
    site.connect_subscriber(0, "tenant", &sensor_login("ann"), "#").disconnect();
    site.publish("t/a/x", "old");
    site.kill_and_restart();
    let mut client = site.connect(1, "tenant", &sensor_login("ann").manual());
    assert!(client.session_present);
    assert_eq!(client.expect_payload("old").topic, "x");
    expect_new_session(&site, 2, "t/");
    site.wait_for_dead_letters("session_replaced", 1);
    expect_new_session(&site, 0, "t/a/");
}

#[test]
fn delayed_messages_count_against_the_total_limits() {
    for tables in ["[limits]\nqueued_messages_total = 3", "[limits]\nqueued_bytes_total = '35KiB'"] {
        let mut site =
            Site::start(&[NodeSetup { extra_config_tables: tables, ..setup_with_tenant_listener(NAMESPACE_SETTINGS) }]);
        let delay = |site: &Site, user| {
            site.connect(0, "tenant", &password_login(user, "")).publish("$delayed/600/x", [0; 10_240], 1)
        };
        assert_eq!(["ann", "ann", "bob", "bob"].map(|user| delay(&site, user)), [0, 0, 0, QUOTA_EXCEEDED], "{tables}");
        site.kill_and_restart();
        assert_eq!(delay(&site, "bob"), QUOTA_EXCEEDED, "{tables}");
        site.call_api("DELETE delayed?filter=t/ann/#");
        assert_eq!(delay(&site, "bob"), 0, "{tables}");
    }
}

#[test]
fn due_messages_wait_while_their_copies_exceed_the_total_limit() {
    let site = Site::start(&[NodeSetup {
        extra_config_tables: "[limits]\nqueued_messages_total = 12",
        ..NodeSetup::default()
    }]);
    let readers = ["a", "b", "c", "d", "e"].map(|id| password_login("ann", id).persistent());
    readers.iter().for_each(|reader| site.connect_subscriber(0, "plain", reader, "x").disconnect());
    let mut client = site.connect_subscriber(0, "plain", &password_login("bob", "bob"), "marker");
    let messages = (0..10).map(|number| Publish::new("$delayed/2/x", number.to_string()));
    assert_eq!(burst::publish_all(&mut client, messages.chain([Publish::new("$delayed/3/marker", "due")])), 0);
    // The marker message needs no queue space, so the other delayed messages must not hold it up.
    client.expect_payload("due");
    // The third message has exceeded the total queue limit, so the other seven keep waiting.
    site.wait_for_item_count("delayed", 7);
    assert_eq!(site.call_api("GET queues/a")["queued"], 3);
    let mut readers = readers.map(|reader| site.connect(0, "plain", &reader));
    for number in 0..10 {
        for reader in &mut readers {
            reader.expect_payload(number.to_string());
        }
    }
}

#[test]
fn a_nested_tenant_is_refused_on_every_node_and_after_a_kill() {
    for nodes in [1, 3] {
        let auth = format!("jwt_secret = '{JWT_SECRET}'\njwt_mount_point_claim = 'tenant'");
        let mut site = Site::start(&vec![NodeSetup { auth_config: &auth, ..NodeSetup::default() }; nodes]);
        let admits = |site: &Site, node, tenant: &str| {
            let stream = site.open_proxied_stream(node, "plain", DEFAULT_CLIENT_ADDRESS);
            token_login("device", json!({"tenant": tenant})).open_any_over(stream).1 == 0
        };
        assert_eq!(["acme", "beta/labs"].map(|tenant| admits(&site, 0, tenant)), [true; 2]);
        let check = |site: &Site| {
            let tenants = ["acme/labs", "beta", "acme", "beta/labs", "acme-labs", "beta/lab"];
            assert_eq!(tenants.map(|tenant| admits(site, nodes - 1, tenant)), [false, false, true, true, true, true]);
        };
        check(&site);
        site.kill_and_restart();
        check(&site);
    }
}
