//! Removed and disabled users, and permissions that are known only to a client's connection or to another node.

use crate::CONDITION_TIMEOUT;
use crate::endpoint::Endpoint;
use crate::site::{
    DEFAULT_CLIENT_ADDRESS, DISCONNECT_WITH_WILL, JWT_SECRET, NOT_AUTHORIZED, NodeSetup, Site, USER_PASSWORD,
    password_login, publish, role_acl, token_login,
};
use crate::support::{Connect, Will, wait_until};
use serde_json::json;

fn setup_with_rules(text: &str) -> NodeSetup<'_> {
    NodeSetup { rules: Some(text), ..NodeSetup::default() }
}

fn check_delayed_messages(mut site: Site, user: &str, remove: impl Fn(&Site), restore: impl Fn(&Site)) {
    let reader = password_login("backend", "reader").persistent();
    site.connect_subscriber(0, "plain", &reader, "x").disconnect();
    let mut client = site.connect(site.last_node(), "plain", &password_login(user, "author"));
    publish(&mut client, "$delayed/600/x", "later");
    // The broker must remember which user published the delayed message across a restart.
    site.kill_and_restart();
    publish(&mut site.connect(site.last_node(), "plain", &password_login(user, "author")), "$delayed/4/x", "soon");
    remove(&site);
    site.publish("$delayed/4/x", "marker");
    site.wait_for_dead_letters("user_removed", 2);
    site.kill_and_restart();
    let mut reader = site.connect(0, "plain", &reader);
    reader.expect_payload("marker");
    let replay = || site.cluster.ctl(0, &["dead-letters", "replay", "--reason", "user_removed"]);
    assert_eq!(replay(), json!({"replayed": 0, "kept": {"publish_denied": 2}}));
    restore(&site);
    assert_eq!(
        site.replay_dead_letters(),
        json!({"replayed": 0, "kept": {"user_removed": 2}}),
        "the name may have a new owner"
    );
    assert_eq!(replay(), json!({"replayed": 2, "kept": {}}));
    reader.expect_payload("soon");
    site.wait_for_item_count("delayed", 1);
    site.wait_for_dead_letters("user_removed", 0);
}

fn start_with_dynsec_user_kim(setups: &[NodeSetup<'_>]) -> Site {
    let site = Site::start(setups);
    site.enable_roles("");
    site.add_member_user("kim");
    site
}

fn remove_user_kim(site: &Site) {
    site.call_api("DELETE users/kim");
}

/// Sets the password of `ann` in the file, or removes that user.
fn set_password_of_ann(site: &Site, password: Option<&str>) {
    site.write_passwords(password);
    site.reload_config(NodeSetup::default());
}

#[test]
fn delayed_messages_of_a_removed_dynsec_user_wait_for_a_replay() {
    for nodes in [1, 3] {
        check_delayed_messages(
            start_with_dynsec_user_kim(&vec![NodeSetup::default(); nodes]),
            "kim",
            remove_user_kim,
            |site| site.add_member_user("kim"),
        );
    }
}

#[test]
fn delayed_messages_of_a_removed_password_user_wait_for_a_replay() {
    for nodes in [1, 3] {
        let site = Site::start(&vec![NodeSetup::default(); nodes]);
        check_delayed_messages(
            site,
            "ann",
            |site| set_password_of_ann(site, None),
            |site| set_password_of_ann(site, Some(USER_PASSWORD)),
        );
    }
}

/// The client ID, filter and topic of a user's two queues. The second queue is shared.
fn queues_of_user(user: &str) -> [(&'static str, String, String); 2] {
    [("own", ""), ("shared", "$share/g/")]
        .map(|(id, prefix)| (id, format!("{prefix}{user}/{id}"), format!("{user}/{id}")))
}

fn fill_queues(site: &Site, user: &str) {
    for (id, filter, topic) in queues_of_user(user) {
        site.connect_subscriber(0, "plain", &password_login(user, id).persistent(), &filter).disconnect();
        site.publish(&topic, "old");
    }
}

fn expect_no_inheritance(site: &Site, user: &str, password: &str) {
    site.wait_for_dead_letters("user_removed", 2);
    for (id, filter, topic) in queues_of_user(user) {
        // The broker refuses the user name until it has finished removing the previous user of that name.
        let mut client =
            site.cluster.connect_client(0, &Connect::v5(id).user(user, Some(password.as_bytes())).persistent());
        assert!(!client.session_present, "{id}");
        assert_eq!(client.subscribe(&filter, 1), 1);
        site.publish(&topic, "marker");
        client.expect_payload("marker");
    }
}

#[test]
fn a_new_dynsec_user_of_the_same_name_inherits_no_queue() {
    let mut site = start_with_dynsec_user_kim(&[NodeSetup::default()]);
    fill_queues(&site, "kim");
    remove_user_kim(&site);
    site.kill_and_restart();
    site.add_member_user("kim");
    expect_no_inheritance(&site, "kim", USER_PASSWORD);
}

/// Starts a broker, fills both queues of `ann`, and then removes that user from the password file.
fn start_and_remove_ann(is_killed: bool) -> Site {
    let mut site = Site::start(&[NodeSetup::default()]);
    fill_queues(&site, "ann");
    set_password_of_ann(&site, None);
    if is_killed {
        site.kill_and_restart();
    }
    site
}

#[test]
fn a_new_password_user_of_the_same_name_inherits_no_queue() {
    for is_killed in [false, true] {
        let site = start_and_remove_ann(is_killed);
        set_password_of_ann(&site, Some("another"));
        expect_no_inheritance(&site, "ann", "another");
    }
}

#[test]
fn a_restored_password_line_keeps_the_queues() {
    for is_killed in [false, true] {
        let site = start_and_remove_ann(is_killed);
        set_password_of_ann(&site, Some(USER_PASSWORD));
        for (id, ..) in queues_of_user("ann") {
            let mut client = site.connect(0, "plain", &password_login("ann", id).persistent());
            assert!(client.session_present, "{id}");
            client.expect_payload("old");
        }
        assert_eq!(site.count_list_items("dead-letters/messages"), 0);
    }
}

#[test]
fn an_unrelated_address_rule_gives_a_disabled_user_no_will_and_no_messages() {
    let site = start_with_dynsec_user_kim(&[setup_with_rules(
        "allow address 127.0.9.0/24 to all on z\nallow user backend to all on #\n",
    )]);
    site.add_member_user("lee");
    let mut witness = site.connect_subscriber(0, "plain", &password_login("backend", "witness"), "will");
    let clients = [("kim", 3), ("lee", 4)].map(|(user, delay)| {
        site.connect_subscriber(
            0,
            "plain",
            &password_login(user, user).persistent().will(Will::new("will", user).delay(delay)),
            "x",
        )
    });
    clients.into_iter().for_each(|client| client.disconnect_with(DISCONNECT_WITH_WILL, &[]));
    site.publish("x", "before");
    site.api_put("users/kim", json!({"disabled": true}));
    site.publish("x", "while disabled");
    witness.expect_payload("lee");
    site.api_put("users/kim", json!({"disabled": false}));
    site.publish("x", "after");
    let mut kim = site.connect(0, "plain", &password_login("kim", "kim").persistent());
    kim.expect_payload("before");
    kim.expect_payload("after");
}

#[test]
fn a_sink_keeps_its_access_across_user_init_and_raises_an_alert_without_it() {
    let endpoint = Endpoint::start(200);
    let tables = &format!("[bridges.out]\naddress = '{}'\ntopics = ['t/# out 1']\nlocal_user = 'sink'\n", endpoint.url);
    let site = Site::start(&[NodeSetup { extra_config_tables: tables, ..NodeSetup::default() }]);
    let forward = |number: u64| {
        site.publish("t/n", &number.to_string());
        wait_until("the sink forwards the message", CONDITION_TIMEOUT, || {
            endpoint.accepted_payload_numbers().contains(&number)
        });
    };
    forward(0);
    site.enable_roles("");
    forward(1);
    site.api_put("roles/member", json!({"acls": []}));
    site.add_member_user("sink");
    site.wait_for_alert("bridge_refused", true);
    site.publish("t/n", "2");
    site.api_put("roles/member", json!({"acls": [role_acl("subscribePattern", "t/#", true)]}));
    site.wait_for_alert("bridge_refused", false);
    forward(3);
    assert_eq!(endpoint.accepted_payload_numbers(), [0, 1, 3]);
}

#[test]
fn the_rules_of_a_tenants_node_decide_although_other_nodes_differ() {
    let older = "allow user backend to all on #\n";
    let newer =
        format!("{older}deny user ann to receive on m/private\nallow address {DEFAULT_CLIENT_ADDRESS} to all on m/#\n");
    let site = Site::start(
        &[&newer, older, older]
            .map(|text| NodeSetup { tenant_listener_config: "mount_point = 'm/'", ..setup_with_rules(text) }),
    );
    // A reload waits until the nodes have exchanged their rules.
    assert!(site.cluster.ctl_output(0, &["reload", "--all"]).status.success());
    let ann = password_login("ann", "ann").persistent();
    for (node, address) in [(1, DEFAULT_CLIENT_ADDRESS), (0, "127.0.2.1")] {
        assert_eq!(ann.open_over(site.open_proxied_stream(node, "tenant", address)).subscribe("#", 1), NOT_AUTHORIZED);
    }
    for filter in ["#", "$share/g/#"] {
        let publish_all = || ["m/private", "m", "x", "m/x"].map(|topic| site.publish(topic, topic));
        let mut client = site.connect_subscriber(0, "tenant", &ann, filter);
        publish_all();
        client.expect_payload("m/x");
        client.disconnect();
        publish_all();
        let mut client = site.connect(0, "tenant", &ann);
        assert_eq!(client.expect_payload("m/x").topic, "x");
        assert_eq!(client.unsubscribe(filter), 0);
        client.disconnect();
    }
    // A shard's leader publishes delayed messages and delayed wills, whatever its own rules are.
    let mut witness = site.connect_subscriber(2, "plain", &password_login("backend", "witness"), "m/#");
    let mut client = site.connect(0, "tenant", &ann.will(Will::new("will", "will").delay(1)));
    for topic in ["a", "b", "c", "d"] {
        publish(&mut client, &format!("$delayed/0/{topic}"), topic);
        witness.expect_payload(topic);
    }
    client.disconnect_with(DISCONNECT_WITH_WILL, &[]);
    assert_eq!(witness.expect_payload("will").topic, "m/will");
}

#[test]
fn a_replay_follows_the_token_of_its_destination() {
    let auth = &format!("jwt_secret = '{JWT_SECRET}'");
    let mut site =
        Site::start(&[NodeSetup { auth_config: auth, ..setup_with_rules("allow user backend to all on #\n") }]);
    let reader = |filter: &str| token_login("reader", json!({"subscribe": [filter]})).persistent();
    site.connect_subscriber(0, "plain", &reader("t/#"), "t/#").disconnect();
    ["t/a", "t/b"].into_iter().for_each(|topic| site.publish(topic, topic));
    let client = site.connect(0, "plain", &reader("t/other"));
    site.wait_for_dead_letters("denied", 2);
    assert_eq!(site.replay_dead_letters(), json!({"replayed": 0, "kept": {"denied": 2}}));
    client.disconnect();
    let mut client = site.connect(0, "plain", &reader("t/b"));
    assert_eq!(site.replay_dead_letters(), json!({"replayed": 1, "kept": {"denied": 1}}));
    client.expect_payload("t/b");
    client.disconnect();
    // After a restart, the broker does not know the client's token, so it authorizes the message on delivery.
    site.cluster.terminate(0);
    site.start_again();
    assert_eq!(site.replay_dead_letters(), json!({"replayed": 1, "kept": {}}));
    site.connect(0, "plain", &reader("t/#")).expect_payload("t/a");
}

#[test]
fn the_rules_file_keeps_nothing_out_of_the_queue_of_an_exempt_dynsec_user() {
    let mut site = start_with_dynsec_user_kim(&[NodeSetup {
        has_exempt_listener: true,
        ..setup_with_rules("allow user backend to all on #\n")
    }]);
    // Without a rules file, this deny does not restrict a wider subscription.
    site.api_put(
        "roles/member",
        json!({"acls": [role_acl("subscribePattern", "x", false), role_acl("subscribePattern", "#", true)]}),
    );
    let kim = password_login("kim", "kim").persistent();
    let mut client = site.connect_subscriber(0, "exempt", &kim, "#");
    site.publish("x", "online");
    client.expect_payload("online");
    client.disconnect();
    // Like another node, a restarted broker does not know the client's listener.
    site.cluster.terminate(0);
    site.start_again();
    site.publish("x", "offline");
    site.publish("y", "marker");
    site.connect(0, "exempt", &kim).expect_payload("offline");
}
