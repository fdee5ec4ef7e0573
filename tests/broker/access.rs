//! Authorization by access rules or a mosquitto ACL: publishing, subscribing, delivery, wills, and messages that were
//! stored before a rule changed.

use crate::support::broker::free_port;
use crate::support::secrets::password_line;
use crate::support::wire::PUBREC;
use crate::support::{Broker, Connect, Publish, Stream, V5, V31, V311, VERSIONS, Will, prop};

const LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
const PASSWORD_FILE_CONFIG: &str = "[auth]\npassword_file = \"{folder}/passwords\"\n";
const RULES_FILE_CONFIG: &str = "[access]\nrules = \"{folder}/rules\"\n";
const MOSQUITTO_ACL_CONFIG: &str = "[access]\nmosquitto_acl = \"{folder}/rules\"\n";

/// A broker with the users `ann`, `bob` and `root`. Each password is the user's name.
#[track_caller]
fn start_with_rules(access: &str, rules: &str) -> Broker {
    let users: String = ["ann", "bob", "root"].iter().map(|user| password_line(user, user)).collect();
    Broker::configured(
        &format!("{LISTENER_CONFIG}{PASSWORD_FILE_CONFIG}{access}"),
        &[("passwords", &users), ("rules", rules)],
    )
}

fn connect_as(version: u8, user: &str) -> Connect {
    Connect::of(version, &format!("{user}-client")).user(user, Some(user.as_bytes()))
}

/// Replaces the rules and reloads them.
#[track_caller]
fn reload_rules(broker: &Broker, rules: &str) {
    broker.write("rules", rules);
    let line = broker.reload();
    assert!(!line.contains("not reloaded"), "{line}");
}

const ROOT_AND_ANN_RULES: &str = "allow user root to all on # $SYS/#\nallow user ann to all on open/#\n";
const ROOT_AND_ANN_ACL: &str = "user root\ntopic #\ntopic $SYS/#\nuser ann\ntopic open/#\n";

#[test]
fn forbidden_messages_are_not_delivered() {
    for (access, rules) in [(RULES_FILE_CONFIG, ROOT_AND_ANN_RULES), (MOSQUITTO_ACL_CONFIG, ROOT_AND_ANN_ACL)] {
        let broker = start_with_rules(access, rules);
        let mut root = connect_as(V5, "root").open(&broker);
        root.subscribe("#", 2);
        for version in VERSIONS {
            let mut ann = connect_as(version, "ann").open(&broker);
            let refused = if version == V5 { 0x87 } else { 0 };
            for qos in 0..3 {
                for retain in [false, true] {
                    let mut denied = Publish::new("closed/1", "denied").qos(qos);
                    denied.retain = retain;
                    assert_eq!(ann.publish_as(denied), if qos == 0 { 0 } else { refused }, "QoS {qos}");
                    assert_eq!(ann.publish_as(Publish::new("open/1", "allowed").qos(qos)), 0);
                    root.expect_payload("allowed");
                }
            }
            root.expect_nothing();
        }
        // The forbidden messages were not retained either.
        root.subscribe("closed/#", 1);
        root.expect_nothing();
    }
}

#[test]
fn a_refused_publish_frees_its_identifier_and_its_quota() {
    let broker = start_with_rules(RULES_FILE_CONFIG, ROOT_AND_ANN_RULES);
    let mut ann = connect_as(V5, "ann").open(&broker);
    for _ in 0..3_000 {
        ann.send_publish(Publish::new("closed", "x").qos(2).id(7));
        assert_eq!(ann.expect_ack(PUBREC, 7), 0x87);
    }
    assert_eq!(ann.publish_as(Publish::new("open/x", "x").qos(2).id(7)), 0x10);
}

#[test]
fn a_topic_alias_does_not_bypass_the_rules() {
    let broker = start_with_rules(RULES_FILE_CONFIG, "allow user root to all on #\nallow user ann to publish on a\n");
    let mut root = connect_as(V5, "root").open(&broker);
    root.subscribe("#", 1);
    let mut ann = connect_as(V5, "ann").open(&broker);
    let alias = || prop::topic_alias(1);
    assert_eq!(ann.publish_as(Publish::new("b", "denied").qos(1).prop(alias())), 0x87);
    assert_eq!(ann.publish_as(Publish::new("", "denied").qos(1).prop(alias())), 0x87);
    assert_eq!(ann.publish_as(Publish::new("a", "1").qos(1).prop(alias())), 0);
    assert_eq!(ann.publish_as(Publish::new("", "2").qos(1).prop(alias())), 0);
    root.expect_payload("1");
    root.expect_payload("2");
    root.expect_nothing();
}

#[test]
fn older_clients_can_be_disconnected_for_a_forbidden_publish() {
    let broker = start_with_rules(&format!("{RULES_FILE_CONFIG}denied_publish = \"disconnect\"\n"), ROOT_AND_ANN_RULES);
    for version in [V31, V311] {
        let mut ann = connect_as(version, "ann").open(&broker);
        ann.send_publish(Publish::new("closed", "denied").qos(1));
        assert_eq!(ann.expect_closed(), []);
    }
    let mut ann = connect_as(V5, "ann").open(&broker);
    assert_eq!(ann.publish("closed", "denied", 1), 0x87, "v5 gets a reason code instead");
    ann.ping();
}

#[test]
fn retain_qos_and_share_are_separate_permissions() {
    let rules = "allow user root to all on #\ndeny user ann to retain, share on t/#\n\
        allow user ann to all at qos 0-1 on t/#\n";
    let broker = start_with_rules(RULES_FILE_CONFIG, rules);
    let mut ann = connect_as(V5, "ann").open(&broker);
    assert_eq!(ann.subscribe_many(&[("t/a", 2), ("$share/g/t/a", 1), ("t/#", 0)], &[]), [1, 0x87, 0]);
    assert_eq!(ann.publish("t/b", "x", 1), 0);
    assert_eq!(ann.publish("t/b", "x", 2), 0x87);
    assert_eq!(ann.retain("t/b", "x", 1), 0x87);
    let mut root = connect_as(V5, "root").open(&broker);
    root.subscribe("t/#", 1);
    root.expect_nothing();
}

#[test]
fn placeholders_in_a_rule_are_replaced_by_the_clients_names() {
    let rules = "allow authenticated to all on u/%u/# c/%c/#\nallow user root to all on #\n\
        allow anonymous to subscribe on public\n";
    let broker = start_with_rules(RULES_FILE_CONFIG, rules);
    let mut ann = connect_as(V5, "ann").open(&broker);
    let filters = [("u/ann/x", 0), ("u/bob/x", 0), ("c/ann-client/#", 0), ("c/+/x", 0), ("u/+/x", 0), ("public", 0)];
    assert_eq!(ann.subscribe_many(&filters, &[]), [0, 0x87, 0, 0x87, 0x87, 0x87]);
    let mut anonymous = broker.v5("ann-client-2");
    assert_eq!(anonymous.subscribe_many(&[("public", 1), ("u//x", 0), ("c/ann-client-2/x", 0)], &[]), [1, 0x87, 0x87]);
    // A client identifier with a wildcard gets no rights from a rule with `%c`.
    let mut wildcard_client = Connect::v5("+").user("ann", Some(b"ann")).open(&broker);
    assert_eq!(wildcard_client.subscribe_many(&[("c/+/x", 0), ("c/ann-client/x", 0)], &[]), [0x87, 0x87]);
}

#[test]
fn a_connect_with_a_forbidden_will_is_refused() {
    let broker = start_with_rules(RULES_FILE_CONFIG, ROOT_AND_ANN_RULES);
    let mut root = connect_as(V5, "root").open(&broker);
    root.subscribe("#", 1);
    for version in VERSIONS {
        let (mut ann, code) = connect_as(version, "ann").will(Will::new("closed", "will")).open_any(&broker);
        assert_eq!(code, if version == V5 { 0x87 } else { 5 });
        ann.expect_closed();
        connect_as(version, "ann").will(Will::new("open/will", "will")).open(&broker).fin();
        root.expect_payload("will");
    }
    root.expect_nothing();
}

#[test]
fn mosquittos_acl_accepts_a_forbidden_will_and_drops_it_later() {
    let broker = start_with_rules(MOSQUITTO_ACL_CONFIG, ROOT_AND_ANN_ACL);
    let mut root = connect_as(V5, "root").open(&broker);
    root.subscribe("#", 1);
    for version in VERSIONS {
        connect_as(version, "ann").will(Will::new("closed", "no")).open(&broker).fin();
        connect_as(version, "ann").will(Will::new("open/will", "yes")).open(&broker).fin();
        root.expect_payload("yes");
    }
    root.expect_nothing();
}

#[test]
fn mosquittos_acl_grants_subscriptions_and_checks_each_delivery() {
    let acl = "topic read public\npattern readwrite u/%u/#\npattern read c/%c\nuser root\ntopic #\nuser ann\n\
        topic read news/#\ntopic deny news/secret\n";
    let broker = start_with_rules(MOSQUITTO_ACL_CONFIG, acl);
    let mut root = connect_as(V5, "root").open(&broker);
    assert_eq!(root.retain("news/secret", "no", 1), 0);
    assert_eq!(root.retain("news/old", "retained", 1), 0);
    for version in [V311, V5] {
        let mut ann = connect_as(version, "ann").open(&broker);
        assert_eq!(ann.subscribe_many(&[("#", 1), ("$share/g/news/secret", 1)], &[]), [1, 1]);
        ann.expect_payload("retained");
        let mut anonymous = broker.client(version, "nobody");
        assert_eq!(anonymous.subscribe("#", 1), 1);
        for topic in ["news/1", "news/secret", "u/ann/1", "u/bob/1", "c/ann-client", "c/other", "public"] {
            root.publish(topic, topic, 1);
        }
        for topic in ["news/1", "u/ann/1", "c/ann-client"] {
            ann.expect_payload(topic);
        }
        ann.expect_nothing();
        anonymous.expect_payload("public");
        anonymous.expect_nothing();
        let refused = if version == V5 { 0x87 } else { 0 };
        assert_eq!(ann.publish("news/1", "x", 1), refused);
        assert_eq!(ann.publish("public", "x", 1), refused);
        assert_eq!(anonymous.publish("public", "x", 1), refused);
    }
    let empty = start_with_rules(MOSQUITTO_ACL_CONFIG, "");
    let mut nobody = empty.v5("nobody");
    assert_eq!((nobody.subscribe("a", 1), nobody.publish("a", "x", 1)), (1, 0x87));
    nobody.expect_nothing();
}

#[test]
fn receiving_can_be_denied_below_a_granted_filter() {
    let rules = "deny user ann to receive on a/secret\nallow everyone to all on #\n";
    let broker = start_with_rules(RULES_FILE_CONFIG, rules);
    let mut root = connect_as(V5, "root").open(&broker);
    for (topic, text) in [("a/secret", "no"), ("a/open", "retained")] {
        root.retain(topic, text, 1);
    }
    for version in [V311, V5] {
        let mut ann = connect_as(version, "ann").persistent().open(&broker);
        assert_eq!(ann.subscribe("a/#", 1), 1);
        ann.expect_payload("retained");
        for qos in 0..3 {
            root.publish("a/secret", "no", qos);
            root.publish("a/1", "yes", qos);
            ann.expect_payload("yes");
        }
        ann.expect_nothing();
        // Denied messages are not queued while the client is offline either.
        ann.disconnect();
        root.publish("a/secret", "no", 1);
        root.publish("a/1", "queued", 1);
        let mut ann = connect_as(version, "ann").persistent().open(&broker);
        ann.expect_payload("queued");
        ann.expect_nothing();
        ann.unsubscribe("a/#");
        ann.disconnect();
        connect_as(version, "ann").open(&broker).disconnect();
    }
}

#[test]
fn messages_that_a_session_may_not_receive_are_not_queued() {
    // Mosquitto's ACL grants every subscription, but forbidden messages must not be queued.
    for (access, rules) in [
        (MOSQUITTO_ACL_CONFIG, ROOT_AND_ANN_ACL),
        (
            RULES_FILE_CONFIG,
            "deny user ann to receive on #\nallow user ann to subscribe on #\nallow user root to all on #\n",
        ),
    ] {
        let full = format!("[session]\nqueue_messages = 1\nqueue_overflow = \"refuse\"\n{access}");
        let mut broker = start_with_rules(&full, rules);
        for restart in [false, true] {
            let mut ann = connect_as(V5, "ann").persistent().open(&broker);
            assert_eq!(ann.subscribe("#", 1), 1);
            ann.disconnect();
            if restart {
                broker.crash();
            }
            let mut root = connect_as(V5, "root").open(&broker);
            for _ in 0..3 {
                assert_eq!(root.publish("closed/1", "x", 1), 0x10, "nobody receives it");
            }
            connect_as(V5, "ann").persistent().open(&broker).expect_nothing();
        }
    }
}

#[test]
fn a_reload_revokes_access_to_queued_messages() {
    const ALLOW_ALL_RULE: &str = "allow everyone to all on #\n";
    let restricted = format!("deny user ann to all on secret/#\n{ALLOW_ALL_RULE}");
    for version in [V311, V5] {
        for restart in [false, true] {
            let mut broker = start_with_rules(RULES_FILE_CONFIG, ALLOW_ALL_RULE);
            let mut ann = connect_as(version, "ann").persistent().open(&broker);
            assert_eq!(ann.subscribe_many(&[("secret/#", 1), ("open", 2), ("$share/g/secret/s", 1)], &[]), [1, 2, 1]);
            ann.disconnect();
            let mut root = connect_as(V5, "root").open(&broker);
            for n in 0..20 {
                assert_eq!(root.publish("secret/1", format!("secret {n}"), 1), 0);
                assert_eq!(root.publish("open", format!("open {n}"), 1 + n % 2), 0);
            }
            if restart {
                broker.write("rules", &restricted);
                broker.crash();
            } else {
                reload_rules(&broker, &restricted);
            }
            let mut root = connect_as(V5, "root").open(&broker);
            root.publish("secret/1", "later", 1);
            assert_eq!(root.publish("open", "open 20", 1), 0);
            let mut ann = connect_as(version, "ann").persistent().open(&broker);
            for n in 0..21 {
                ann.expect_payload(format!("open {n}"));
            }
            ann.expect_nothing();
            // When the right is granted again, new messages arrive.
            reload_rules(&broker, ALLOW_ALL_RULE);
            assert_eq!(root.publish("secret/1", "again", 1), 0);
            ann.expect_payload("again");
            ann.expect_nothing();
        }
    }
}

#[test]
fn a_reload_revokes_permissions_of_connected_clients() {
    const ALLOW_ALL_RULE: &str = "allow everyone to all on #\n";
    let broker = start_with_rules(RULES_FILE_CONFIG, ALLOW_ALL_RULE);
    let mut root = connect_as(V5, "root").open(&broker);
    let open = |version| Connect::of(version, &format!("ann-{version}")).user("ann", Some(b"ann")).open(&broker);
    let mut clients = VERSIONS.map(open);
    for client in &mut clients {
        client.subscribe("secret/#", 1);
        client.subscribe("open", 1);
        client.publish("warm", "x", 0);
        client.ping();
    }
    root.publish("secret/1", "before", 1);
    clients.iter_mut().for_each(|client| drop(client.expect_payload("before")));
    root.retain("secret/2", "retained", 1);
    clients.iter_mut().for_each(|client| drop(client.expect_payload("retained")));
    reload_rules(&broker, &format!("deny user ann to all on secret/# warm\n{ALLOW_ALL_RULE}"));
    root.publish("secret/1", "after", 1);
    root.publish("open", "open", 1);
    for client in &mut clients {
        client.expect_payload("open");
        client.expect_nothing();
        let v5 = client.version() == V5;
        assert_eq!(client.publish("warm", "x", 1), if v5 { 0x87 } else { 0 }, "the route is cached");
        assert_eq!(client.subscribe("secret/2", 1), if v5 { 0x87 } else { 0x80 });
        client.expect_nothing();
    }
}

#[test]
fn a_delayed_will_is_authorized_when_it_is_published() {
    const ALLOW_ALL_RULE: &str = "allow everyone to all on #\n";
    let broker = start_with_rules(RULES_FILE_CONFIG, ALLOW_ALL_RULE);
    let mut root = connect_as(V5, "root").open(&broker);
    root.subscribe("will/#", 1);
    let drop_with_will = |topic: &str| {
        let connect = Connect::v5(topic).user("ann", Some(b"ann")).persistent();
        connect.will(Will::new(topic, topic).qos(1).delay(2)).open(&broker).fin();
    };
    drop_with_will("will/secret");
    drop_with_will("will/open");
    broker.wait_log(&["disconnected", "will/open"]);
    reload_rules(&broker, &format!("deny user ann to publish on will/secret\n{ALLOW_ALL_RULE}"));
    root.expect_payload("will/open");
    root.expect_nothing();
}

#[test]
fn a_will_published_after_a_crash_is_authorized_again() {
    let mut broker = start_with_rules(RULES_FILE_CONFIG, "allow everyone to all on #\n");
    let mut root = connect_as(V5, "root").persistent().open(&broker);
    root.subscribe("will/#", 1);
    let held = ["will/secret", "will/open"]
        .map(|topic| Connect::v311(topic).user("ann", Some(b"ann")).will(Will::new(topic, topic).qos(1)).open(&broker));
    broker.write("rules", "deny user ann to publish on will/secret\nallow everyone to all on #\n");
    broker.crash();
    drop(held);
    let mut root = connect_as(V5, "root").persistent().open(&broker);
    root.expect_payload("will/open");
    root.expect_nothing();
}

#[test]
fn messages_denied_to_one_group_member_do_not_block_other_messages() {
    let broker =
        start_with_rules(RULES_FILE_CONFIG, "deny user ann to receive on t/secret\nallow everyone to all on #\n");
    let root = connect_as(V5, "root").persistent();
    let mut client = root.open(&broker);
    client.subscribe("$share/g/t/#", 1);
    client.disconnect();
    let mut ann = connect_as(V5, "ann").persistent().receive_maximum(1).open(&broker);
    ann.subscribe("$share/g/t/#", 1);
    let mut bob = connect_as(V5, "bob").open(&broker);
    (0..5).for_each(|_| assert_eq!(bob.publish("t/secret", "secret", 1), 0));
    for n in 0..5 {
        bob.publish("t/open", n.to_string(), 1);
        ann.expect_payload(n.to_string());
    }
    let mut client = root.open(&broker);
    (0..5).for_each(|_| drop(client.expect_payload("secret")));
}

#[test]
fn an_offline_session_queues_by_the_rules_of_its_unauthenticated_user_name() {
    let rules = "user ann\ntopic t/#\nuser bob\ntopic t/bob\n";
    let mut broker = Broker::configured(&format!("{LISTENER_CONFIG}{MOSQUITTO_ACL_CONFIG}"), &[("rules", rules)]);
    let session = |user| connect_as(V5, user).persistent().clean(false);
    for user in ["ann", "bob"] {
        let mut client = session(user).open(&broker);
        client.subscribe("t/#", 1);
        client.disconnect();
    }
    let publish =
        |broker: &Broker, topic| Connect::v5("writer").user("ann", None).open(broker).publish(topic, topic, 1);
    broker.reload();
    assert_eq!(publish(&broker, "t/reloaded"), 0);
    broker.crash();
    assert_eq!((publish(&broker, "t/restarted"), publish(&broker, "t/bob")), (0, 0));
    let mut ann = session("ann").open(&broker);
    for text in ["t/reloaded", "t/restarted", "t/bob"] {
        ann.expect_payload(text);
    }
    assert_eq!(session("bob").open(&broker).expect_publish().text(), "t/bob");
}

#[test]
fn a_listener_can_disable_access_rules() {
    let port = free_port();
    let config = |rules: bool| {
        format!(
            "{LISTENER_CONFIG}{MOSQUITTO_ACL_CONFIG}[listeners.inner]\naddress = \"127.0.0.1:{port}\"\naccess_rules = {rules}\n"
        )
    };
    let mut broker = Broker::configured(&config(false), &[("rules", "topic open/#\n")]);
    let inner = |connect: Connect| connect.open_over(Stream::tcp(port));
    let session = |id| Connect::v5(id).persistent().clean(false);
    for mut client in [inner(session("inner")), session("outer").open(&broker)] {
        client.subscribe("#", 1);
        client.disconnect();
    }
    assert_eq!(broker.v5("outside").publish("closed", "denied", 1), 0x87);
    // After a reload or a restart, the broker does not know on which listener a session's client will reconnect.
    broker.reload();
    assert_eq!(inner(Connect::v5("writer")).publish("closed", "one", 1), 0);
    broker.crash();
    assert_eq!(inner(Connect::v5("writer")).publish("closed", "two", 1), 0);
    broker.v5("outside").publish("open/1", "for both", 1);
    let (mut within, mut outside) = (inner(session("inner")), session("outer").open(&broker));
    for text in ["one", "two", "for both"] {
        within.expect_payload(text);
    }
    assert_eq!(outside.expect_publish().text(), "for both");
    outside.expect_nothing();

    broker.configure(&config(true));
    broker.reload();
    assert_eq!(within.publish("closed", "denied", 1), 0x87);
}
